//! An S3 client over the simulated network: real requests, byte for byte.
//!
//! The client may pipeline requests, and it sabotages some on purpose: it truncates them at a framing boundary, changes
//! a byte that a signature or checksum covers, or uses an expired presigned URL. The server must not execute a
//! sabotaged request.

mod exchange;
mod message;
mod request;
mod response;

use std::collections::VecDeque;
use std::io::{Error, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;

use engine::io::sim::control::{self, fault_count, record_fault};
use engine::io::sim::{Fault, Random};
use engine::io::{Stream, timeout, unix_ms};
use exchange::{Exchange, Pacing};
use message::{Code, Message};
use request::Auth;
pub use request::{Payload, Request};
pub use response::{Response, element, elements, http_date, text_of};

use crate::machine::{machine_at, serving};

/// How long a client waits while the server neither reads nor sends anything.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// Usually one request in this many is slow.
pub const SLOW_ONE_IN: u64 = 8;
/// The number of bytes that a slow client sends at a time.
const SLOW_SEND_BYTES: usize = 16 << 10;
/// A request larger than this may be sent slowly but steadily, for longer than the server's stall timeout.
const STEADY_BYTES: usize = 100 << 10;
const STEADY_STOPS: usize = 25;
/// By default, one request in this many is corrupted, one is truncated, and one has a very short timeout.
pub const SABOTAGE_ONE_IN: u64 = 50;
/// The maximum number of bytes that are sent one at a time.
const BYTEWISE_MAX: usize = 1500;
/// The minimum remaining lifetime of a valid URL, in seconds: longer than all responses of a connection take.
const URL_LEFT_S: u64 = 1000;
/// The longest lifetime of a URL.
const URL_VALID_S: u64 = 7 * 24 * 3600;
/// The error code for an expired URL.
const EXPIRED: Code = "AccessDenied";

/// Why a request has no usable response.
#[derive(Clone, Debug, PartialEq)]
pub enum Failed {
    /// The received bytes are malformed, or are not a valid response to this request.
    Malformed(String),
    /// Nothing was sent, so the request was not executed.
    NotSent,
    /// The request cannot have been executed: it was sabotaged, or followed the last request that the server read.
    NotExecuted,
    /// The request may have been executed.
    Lost,
    /// The request may have been executed, and the server closed the connection before or during its response.
    Aborted,
    /// The request may have been executed, and the server stopped responding.
    TimedOut,
}

/// A request whose response is outstanding.
#[derive(Clone, Copy)]
struct Awaited {
    head_only: bool,
    /// 100 Continue may precede the response.
    expects: bool,
    /// If the request was sabotaged, the error code that it must get; an empty code accepts any error.
    refusal: Option<Code>,
}

/// A client's connection, reopened after it is lost.
pub struct Client {
    /// The servers to choose from for each connection.
    servers: Vec<SocketAddr>,
    stream: Option<Stream>,
    random: Random,
    /// How far the server's clock is ahead of the client's, from the Date of the last 403 response.
    skew_seconds: i64,
    /// The server's clock when the requests were sent.
    clock: Clock,
    /// The request id in the last response.
    last_id: String,
    exchange: Option<Exchange>,
    awaited: VecDeque<Awaited>,
    timeout: Duration,
    /// The outcome of the requests that are still outstanding when the connection closes.
    on_close: Failed,
    /// The server's address, and the number of its process unless that process was stopping.
    server: (SocketAddr, Option<u64>),
    /// The received part of the last response, if it was aborted.
    pub partial: Option<Response>,
    /// Whether the client sometimes half-closes the connection and then waits for the response.
    pub half_closes: bool,
    /// Each kind of sabotage hits one request in this many; `None` disables sabotage.
    pub sabotage_one_in: Option<u64>,
    /// One request in this many is sent slowly, and one response in this many is read slowly.
    pub slow_one_in: u64,
}

impl Client {
    /// Creates a client of the servers at these addresses.
    pub fn new(servers: Vec<SocketAddr>, random: Random) -> Client {
        Client {
            server: (servers[0], None),
            clock: Clock::at(servers[0]),
            servers,
            stream: None,
            random,
            skew_seconds: 0,
            last_id: String::new(),
            exchange: None,
            awaited: VecDeque::new(),
            timeout: IDLE_TIMEOUT,
            on_close: Failed::NotSent,
            partial: None,
            half_closes: false,
            sabotage_one_in: None,
            slow_one_in: SLOW_ONE_IN,
        }
    }

    /// Opens a connection if there is none. False if the server does not accept it.
    pub async fn connect(&mut self) -> bool {
        if self.stream.is_none() {
            // With one server, no random number is drawn, so that old seeds replay unchanged.
            let place = if self.servers.len() > 1 {
                self.random.index(self.servers.len())
            } else {
                0
            };
            let address = self.servers[place];
            self.server = (address, serving(address));
            let connected = timeout(IDLE_TIMEOUT, Stream::connect(address)).await;
            self.stream = connected.ok().and_then(Result::ok);
        }
        self.stream.is_some()
    }

    /// The server of the last connection.
    pub fn server(&self) -> SocketAddr {
        self.server.0
    }

    /// Whether the process that accepted the connection is still serving.
    fn is_served(&self) -> bool {
        let (address, process) = self.server;
        process.is_some() && process == serving(address)
    }

    /// Begins to send pipelined requests. [`Client::receive`] returns their responses in order.
    pub async fn send(&mut self, requests: &[Request]) {
        self.exchange = None;
        self.awaited.clear();
        self.connect().await;
        let Some(stream) = self.stream.take() else {
            return;
        };
        let mut out = Message::default();
        let mut cut = false;
        for (at, request) in requests.iter().enumerate() {
            let (mut message, mut refusal) = self.sign(request);
            if refusal.is_none() && self.sabotages() {
                refusal = self.corrupt(&mut message);
            }
            cut = at + 1 == requests.len() && self.sabotages();
            if cut && self.truncate(&mut message) {
                refusal = Some("");
            }
            let head_only = request.method == "HEAD";
            let expects = request.expect;
            self.awaited.push_back(Awaited {
                head_only,
                expects,
                refusal,
            });
            out.append(&message, 0..message.bytes.len());
        }
        let manner = self.pacing(&out, cut);
        self.clock = Clock::at(self.server());
        // Some clients time out almost immediately.
        let hasty = self.sabotages() || (cut && !manner.half_close);
        self.timeout = if hasty {
            Duration::from_millis(self.random.between(1, 200))
        } else {
            IDLE_TIMEOUT
        };
        // A client that pipelines does not wait for 100 Continue.
        let waits = requests.len() == 1 && requests[0].expect;
        self.exchange = Some(Exchange::new(stream, out.bytes, waits, manner));
    }

    /// Receives the response to the oldest outstanding request.
    pub async fn receive(&mut self) -> Result<Response, Failed> {
        let Some(awaited) = self.awaited.pop_front() else {
            return Err(Failed::NotSent);
        };
        let Some(mut exchange) = self.exchange.take() else {
            return Err(self.on_close.clone());
        };
        let last = self.awaited.is_empty();
        let answered = loop {
            let moved = exchange.transferred;
            let answered = timeout(self.timeout, exchange.next(awaited, last)).await;
            if answered.is_ok() || self.timeout < IDLE_TIMEOUT || exchange.transferred == moved {
                break answered;
            }
        };
        let response = match answered {
            Ok(Ok(response)) => response,
            failed => {
                self.on_close = Failed::Lost;
                self.partial = exchange.partial();
                if failed.is_err() && self.timeout == IDLE_TIMEOUT {
                    return Err(Failed::TimedOut);
                }
                let error = failed.ok().and_then(Result::err);
                let begun = error
                    .as_ref()
                    .is_some_and(|error| error.kind() == ErrorKind::UnexpectedEof);
                return Err(match awaited.failure(error) {
                    // A server may close a connection on which nothing was sent, and a stopping server may close any.
                    Failed::Aborted if exchange.transferred == 0 => Failed::NotSent,
                    Failed::Aborted if !begun && !self.is_served() => Failed::Lost,
                    failed => failed,
                });
            }
        };
        self.validate_head(&response).map_err(Failed::Malformed)?;
        // As the SDKs do: adopt the server's time.
        if response.status == 403
            && let Some(date) = response.header("date").and_then(http_date)
        {
            self.skew_seconds = date - unix_seconds();
        }
        if response.closes() {
            // The server reads no further (RFC 9112, 9.6).
            self.on_close = Failed::NotExecuted;
        } else if !last {
            self.exchange = Some(exchange);
        } else if exchange.is_reusable() && !self.drops_connection() {
            self.stream = Some(exchange.stream);
        }
        awaited.validate(response)
    }

    /// Validates the Date and the request id, which every response must have.
    fn validate_head(&mut self, response: &Response) -> Result<(), String> {
        let before = self.clock;
        let after = Clock::at(self.server());
        let date = response.header("date").and_then(http_date);
        if before.moves == after.moves
            && !date.is_some_and(|date| (before.unix_s..=after.unix_s).contains(&date))
        {
            return Err(format!(
                "a response made between {before:?} and {after:?} has the date {date:?}"
            ));
        }
        let id = response.header("x-amz-request-id").unwrap_or_default();
        let repeated = response.error_element("RequestId");
        if id.is_empty() || id == self.last_id || !["", id].contains(&repeated.as_str()) {
            return Err(format!(
                "the response after {} has the id {id:?}: {}",
                self.last_id,
                response.text()
            ));
        }
        id.clone_into(&mut self.last_id);
        Ok(())
    }

    /// Signs a request, sometimes as a presigned URL. Also returns the expected error code if that URL has expired.
    fn sign(&mut self, request: &Request) -> (Message, Option<Code>) {
        // The clients of a cluster know the clock of each node, so that their requests reach a node whose clock is
        // wrong.
        let now_s = if control::nodes() > 1 {
            Clock::at(self.server()).unix_s
        } else {
            unix_seconds() + self.skew_seconds
        };
        if request.payload != Payload::Unsigned || !self.random.one_in(6) {
            return (request.encode(now_s, Auth::Header), None);
        }
        let valid_s = self.random.between(URL_LEFT_S + 1, URL_VALID_S);
        let expired = self.sabotage_one_in.is_some() && self.random.one_in(6);
        let age_s = if expired {
            valid_s + 1
        } else {
            self.random.below(valid_s - URL_LEFT_S)
        };
        let proof = Auth::Url {
            age_s: age_s.cast_signed(),
            valid_s: valid_s.cast_signed(),
        };
        (request.encode(now_s, proof), expired.then_some(EXPIRED))
    }

    /// Draws whether to close a reusable connection. The clients of a cluster change nodes often.
    fn drops_connection(&mut self) -> bool {
        let one_in = if self.servers.len() > 1 { 3 } else { 20 };
        self.random.one_in(one_in)
    }

    /// Draws whether to apply one kind of sabotage.
    fn sabotages(&mut self) -> bool {
        self.sabotage_one_in
            .is_some_and(|count| self.random.one_in(count))
    }

    /// Changes a protected byte, if there is one. Returns the error code that the server must respond with.
    fn corrupt(&mut self, message: &mut Message) -> Option<Code> {
        let (at, code) = *message
            .protected
            .get(self.random.index(message.protected.len()))?;
        let byte = &mut message.bytes[at];
        // Hexadecimal and Base64 digits stay valid digits.
        *byte = if *byte == b'a' { b'b' } else { b'a' };
        Some(code)
    }

    /// Truncates a request within one byte of a framing boundary. Returns whether the request is now incomplete.
    fn truncate(&mut self, message: &mut Message) -> bool {
        let boundary = message.boundaries[self.random.index(message.boundaries.len())];
        let end = boundary + self.random.index(3) - 1;
        let incomplete = end + message.optional_tail < message.bytes.len();
        if incomplete {
            message.bytes.truncate(end);
        }
        incomplete
    }

    /// Draws the pacing for sending `out` and reading the responses.
    fn pacing(&mut self, out: &Message, cut: bool) -> Pacing {
        let length = out.bytes.len();
        let slow = if self.random.one_in(self.slow_one_in) {
            self.random.between(1, 800)
        } else {
            0
        };
        let (stops, pause_us) = match self.random.below(60) {
            // Byte by byte.
            0 => (
                (1..length.min(BYTEWISE_MAX)).collect(),
                self.random.below(1000),
            ),
            // Within one byte of each framing boundary.
            1..6 => {
                let few = out.boundaries.len() < 50;
                let beside = self.random.index(3);
                // A client that stalls there may lose its buffers when they are neither full nor empty.
                let longest_us = if few && self.random.one_in(4) {
                    400_000
                } else {
                    2000
                };
                (
                    out.boundaries
                        .iter()
                        .map(|seam| seam + beside - 1)
                        .collect(),
                    self.random.below(longest_us),
                )
            }
            // Takes more than a minute, but never stalls long enough to time out.
            _ if length > STEADY_BYTES && self.random.one_in(4 * self.slow_one_in) => (
                (0..length).step_by(length / STEADY_STOPS).collect(),
                1000 * self.random.between(3000, 4000),
            ),
            _ if self.random.one_in(self.slow_one_in) => (
                (0..length).step_by(SLOW_SEND_BYTES).collect(),
                1000 * self.random.between(1, 400),
            ),
            _ => (VecDeque::new(), 0),
        };
        let half_closes = self.half_closes && self.random.one_in(4);
        if half_closes {
            record_fault(Fault::HalfClose, "a client");
        }
        Pacing {
            stops,
            pause: Duration::from_micros(pause_us),
            read_pause: Duration::from_millis(slow),
            half_close: half_closes || (cut && self.random.one_in(2)),
            truncated: cut,
        }
    }
}

/// The wall clock of the server.
#[derive(Clone, Copy, Debug)]
struct Clock {
    unix_s: i64,
    /// How often it was moved, and how far it is ahead.
    moves: (u64, i64),
}

impl Clock {
    fn at(server: SocketAddr) -> Clock {
        let (unix_ms, ahead_ms) = control::wall_clock(machine_at(server));
        Clock {
            unix_s: (unix_ms / 1000).cast_signed(),
            moves: (fault_count(Fault::Clock), ahead_ms),
        }
    }
}

impl Awaited {
    /// Classifies a request that got no response, from the I/O error if there was one.
    fn failure(self, error: Option<Error>) -> Failed {
        match error {
            Some(error) if error.kind() == ErrorKind::InvalidData => {
                Failed::Malformed(error.to_string())
            }
            // After a clock jump, an expired URL may be valid again.
            _ if self.refusal.is_some_and(|code| code != EXPIRED) => Failed::NotExecuted,
            Some(_) => Failed::Aborted,
            None => Failed::Lost,
        }
    }

    /// Returns the response, or `NotExecuted` if it is the error expected for a sabotaged request.
    fn validate(self, response: Response) -> Result<Response, Failed> {
        let Some(code) = self.refusal else {
            return Ok(response);
        };
        if code == EXPIRED && fault_count(Fault::Clock) > 0 {
            return Ok(response);
        }
        if response.status < 400 {
            let what = if code.is_empty() {
                "IncompleteBody"
            } else {
                code
            };
            return Err(Failed::Malformed(format!(
                "got {} instead of {what}",
                response.status
            )));
        }
        let fits = code.is_empty()
            || code == response.code()
            || (self.head_only && response.status == 403);
        if fits {
            Err(Failed::NotExecuted)
        } else {
            Ok(response)
        }
    }
}

fn unix_seconds() -> i64 {
    i64::try_from(unix_ms() / 1000).unwrap_or_default()
}
