//! An S3 client over the simulated network: real requests, byte for byte.
//!
//! It may send several before it reads the first answer, and it spoils some on purpose: it cuts them off where a piece
//! of their framing ends, changes a byte that a signature or checksum covers, or uses a URL that has expired. None of
//! these may be executed.

mod answer;
mod exchange;
mod message;
mod request;

use std::collections::VecDeque;
use std::io::{Error, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;

pub use answer::{Answer, element, elements, http_date, text_of};
use engine::io::sim::control::{self, count, counted};
use engine::io::sim::{Fault, Random};
use engine::io::{Stream, timeout, unix_ms};
use exchange::{Exchange, Manner};
use message::{Code, Message};
use request::Proof;
pub use request::{Payload, Request};

use crate::machine::{machine_at, serving};

/// How long a client waits while the server neither takes nor sends anything.
const PATIENCE: Duration = Duration::from_secs(90);
/// Usually one request in this many is slow.
pub const SLOW_ONE_IN: u64 = 8;
/// A slow client sends so much at a time.
const DRIBBLE_BYTES: usize = 16 << 10;
/// A body of so many bytes may take longer than a server waits for one that stalls.
const STEADY_BYTES: usize = 100 << 10;
const STEADY_STOPS: usize = 25;
/// Usually one request in this many is damaged, one is cut off, and one has a client that soon gives up.
pub const SPOILT_ONE_IN: u64 = 50;
/// At most so much is sent byte by byte.
const SINGLE_BYTES: usize = 1500;
/// A URL that is to be valid has so many seconds left: more than all answers of a connection take.
const URL_LEFT_S: u64 = 1000;
/// The longest lifetime of a URL.
const URL_VALID_S: u64 = 7 * 24 * 3600;
/// The code of the refusal of an expired URL.
const EXPIRED: Code = "AccessDenied";

/// Why there is no answer.
#[derive(Clone, Debug, PartialEq)]
pub enum Failed {
    /// What came is not one answer, or not one to this request.
    Garbled(String),
    /// Nothing was sent, so the request was not executed.
    NotSent,
    /// The request can't have been executed: it was spoilt on purpose, or followed the last one that the server read.
    NotExecuted,
    /// The request may have been executed.
    Lost,
    /// The request may have been executed, and the server ended the connection before or within its answer.
    BrokenOff,
    /// The request may have been executed, and the server fell silent.
    Silent,
}

/// A request whose answer is still to come.
#[derive(Clone, Copy)]
struct Awaited {
    head_only: bool,
    /// 100 Continue may come before it.
    expects: bool,
    /// It was spoilt, so that it must be refused with this code, or with any if this one is empty.
    refusal: Option<Code>,
}

/// A client's connection, reopened after it is lost.
pub struct Client {
    /// The servers, of which it uses any.
    servers: Vec<SocketAddr>,
    stream: Option<Stream>,
    random: Random,
    /// How far the server's clock is ahead of the client's, from what the server last said.
    skew_seconds: i64,
    /// What the server's clock showed when it was sent the requests.
    clock: Clock,
    /// The id of the last answer.
    last_id: String,
    exchange: Option<Exchange>,
    awaited: VecDeque<Awaited>,
    patience: Duration,
    /// What became of the requests that are still awaited when the connection has ended.
    rest: Failed,
    /// Where it is connected, and the process there, unless that was stopping.
    server: (SocketAddr, Option<u64>),
    /// What came of the last answer, if it was broken off.
    pub begun: Option<Answer>,
    /// Whether it sometimes half-closes the connection and waits for its answer.
    pub half_closes: bool,
    /// One request in this many is spoilt in each way; `None`: none is spoilt on purpose.
    pub spoils_one_in: Option<u64>,
    /// One request in this many is sent slowly, and one answer in this many is read slowly.
    pub slow_one_in: u64,
}

impl Client {
    /// A client of the servers at these addresses.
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
            patience: PATIENCE,
            rest: Failed::NotSent,
            begun: None,
            half_closes: false,
            spoils_one_in: None,
            slow_one_in: SLOW_ONE_IN,
        }
    }

    /// Opens a connection if there is none. False if the server does not accept it.
    pub async fn connect(&mut self) -> bool {
        if self.stream.is_none() {
            // With one server, nothing is drawn, so that old seeds stay what they were.
            let place = if self.servers.len() > 1 { self.random.index(self.servers.len()) } else { 0 };
            let address = self.servers[place];
            self.server = (address, serving(address));
            let connected = timeout(PATIENCE, Stream::connect(address)).await;
            self.stream = connected.ok().and_then(Result::ok);
        }
        self.stream.is_some()
    }

    /// The server of the last connection.
    pub fn server(&self) -> SocketAddr {
        self.server.0
    }

    /// Whether the process that accepted the connection goes on.
    fn is_served(&self) -> bool {
        let (address, process) = self.server;
        process.is_some() && process == serving(address)
    }

    /// Begins to send requests, one behind the other. [`Client::answer`] returns the answer to each, in order.
    pub async fn send(&mut self, requests: &[Request]) {
        self.exchange = None;
        self.awaited.clear();
        self.connect().await;
        let Some(stream) = self.stream.take() else { return };
        let mut out = Message::default();
        let mut cut = false;
        for (at, request) in requests.iter().enumerate() {
            let (mut message, mut refusal) = self.sign(request);
            if refusal.is_none() && self.spoils() {
                refusal = self.damage(&mut message);
            }
            cut = at + 1 == requests.len() && self.spoils();
            if cut && self.cut(&mut message) {
                refusal = Some("");
            }
            let (head_only, expects) = (request.method == "HEAD", request.expect);
            self.awaited.push_back(Awaited { head_only, expects, refusal });
            out.append(&message, 0..message.bytes.len());
        }
        let manner = self.manner(&out, cut);
        self.clock = Clock::at(self.server());
        // Some clients give up almost at once.
        let hasty = self.spoils() || cut && !manner.ends;
        self.patience = if hasty { Duration::from_millis(self.random.between(1, 200)) } else { PATIENCE };
        // Who sends more at once does not wait for a 100 Continue.
        let waits = requests.len() == 1 && requests[0].expect;
        self.exchange = Some(Exchange::new(stream, out.bytes, waits, manner));
    }

    /// The answer to the first request that has none yet.
    pub async fn answer(&mut self) -> Result<Answer, Failed> {
        let Some(awaited) = self.awaited.pop_front() else { return Err(Failed::NotSent) };
        let Some(mut exchange) = self.exchange.take() else { return Err(self.rest.clone()) };
        let last = self.awaited.is_empty();
        let answered = loop {
            let moved = exchange.moved;
            let answered = timeout(self.patience, exchange.next(awaited, last)).await;
            if answered.is_ok() || self.patience < PATIENCE || exchange.moved == moved {
                break answered;
            }
        };
        let answer = match answered {
            Ok(Ok(answer)) => answer,
            failed => {
                self.rest = Failed::Lost;
                self.begun = exchange.begun();
                if failed.is_err() && self.patience == PATIENCE {
                    return Err(Failed::Silent);
                }
                let error = failed.ok().and_then(Result::err);
                let begun = error.as_ref().is_some_and(|error| error.kind() == ErrorKind::UnexpectedEof);
                return Err(match awaited.without_answer(error) {
                    // A server may end a connection on which nothing was sent, and one that stops ends others.
                    Failed::BrokenOff if exchange.moved == 0 => Failed::NotSent,
                    Failed::BrokenOff if !begun && !self.is_served() => Failed::Lost,
                    failed => failed,
                });
            }
        };
        self.judge_head(&answer).map_err(Failed::Garbled)?;
        // As the SDKs do: adopt the server's time.
        if answer.status == 403
            && let Some(date) = answer.header("date").and_then(http_date)
        {
            self.skew_seconds = date - unix_seconds();
        }
        if answer.closes() {
            // The server reads no further (RFC 9112, 9.6).
            self.rest = Failed::NotExecuted;
        } else if !last {
            self.exchange = Some(exchange);
        } else if exchange.is_done() && !self.random.one_in(if self.servers.len() > 1 { 3 } else { 20 }) {
            self.stream = Some(exchange.stream);
        }
        awaited.judge(answer)
    }

    /// Checks what every answer says about itself: when it was made, and its id.
    fn judge_head(&mut self, answer: &Answer) -> Result<(), String> {
        let (before, after) = (self.clock, Clock::at(self.server()));
        let date = answer.header("date").and_then(http_date);
        if before.moves == after.moves
            && !date.is_some_and(|date| (before.unix_s..=after.unix_s).contains(&date))
        {
            return Err(format!("an answer made between {before:?} and {after:?} has the date {date:?}"));
        }
        let id = answer.header("x-amz-request-id").unwrap_or_default();
        let repeated = answer.of_error("RequestId");
        if id.is_empty() || id == self.last_id || !["", id].contains(&repeated.as_str()) {
            return Err(format!("an answer after {} has the id {id:?}: {}", self.last_id, answer.text()));
        }
        id.clone_into(&mut self.last_id);
        Ok(())
    }

    /// Signs a request, some in their URL. One that has expired must be refused.
    fn sign(&mut self, request: &Request) -> (Message, Option<Code>) {
        // The clients of a cluster know the clock of each node, so that their requests reach a node whose clock is wrong.
        let now_s = if control::nodes() > 1 {
            Clock::at(self.server()).unix_s
        } else {
            unix_seconds() + self.skew_seconds
        };
        if request.payload != Payload::Unsigned || !self.random.one_in(6) {
            return (request.encode(now_s, Proof::Header), None);
        }
        let valid_s = self.random.between(URL_LEFT_S + 1, URL_VALID_S);
        let expired = self.spoils_one_in.is_some() && self.random.one_in(6);
        let age_s = if expired { valid_s + 1 } else { self.random.below(valid_s - URL_LEFT_S) };
        let proof = Proof::Url { age_s: age_s.cast_signed(), valid_s: valid_s.cast_signed() };
        (request.encode(now_s, proof), expired.then_some(EXPIRED))
    }

    /// Whether the next request is to be spoilt in some way.
    fn spoils(&mut self) -> bool {
        self.spoils_one_in.is_some_and(|count| self.random.one_in(count))
    }

    /// Changes a byte on its way, if there is one that must not change.
    fn damage(&mut self, message: &mut Message) -> Option<Code> {
        let (at, code) = *message.seals.get(self.random.index(message.seals.len()))?;
        let byte = &mut message.bytes[at];
        // Digits stay digits.
        *byte = if *byte == b'a' { b'b' } else { b'a' };
        Some(code)
    }

    /// Cuts a request off where a piece of its framing ends, or a byte before or after that. Returns whether it is
    /// incomplete.
    fn cut(&mut self, message: &mut Message) -> bool {
        let seam = message.seams[self.random.index(message.seams.len())];
        let end = seam + self.random.index(3) - 1;
        let incomplete = end + message.spare < message.bytes.len();
        if incomplete {
            message.bytes.truncate(end);
        }
        incomplete
    }

    /// How to send `out`, and how to read the answers.
    fn manner(&mut self, out: &Message, cut: bool) -> Manner {
        let length = out.bytes.len();
        let slow = if self.random.one_in(self.slow_one_in) { self.random.between(1, 800) } else { 0 };
        let (stops, pause_us) = match self.random.below(60) {
            // Byte by byte.
            0 => ((1..length.min(SINGLE_BYTES)).collect(), self.random.below(1000)),
            // Where a piece of framing ends, or a byte before or after that.
            1..6 => {
                let (few, beside) = (out.seams.len() < 50, self.random.index(3));
                // A client that stalls there may lose its buffers when they are neither full nor empty.
                let longest_us = if few && self.random.one_in(4) { 400_000 } else { 2000 };
                (out.seams.iter().map(|seam| seam + beside - 1).collect(), self.random.below(longest_us))
            }
            // It takes more than a minute, but is never too slow.
            _ if length > STEADY_BYTES && self.random.one_in(4 * self.slow_one_in) => {
                ((0..length).step_by(length / STEADY_STOPS).collect(), 1000 * self.random.between(3000, 4000))
            }
            _ if self.random.one_in(self.slow_one_in) => {
                ((0..length).step_by(DRIBBLE_BYTES).collect(), 1000 * self.random.between(1, 400))
            }
            _ => (VecDeque::new(), 0),
        };
        let half_closes = self.half_closes && self.random.one_in(4);
        if half_closes {
            count(Fault::HalfClose, "a client");
        }
        Manner {
            stops,
            pause: Duration::from_micros(pause_us),
            slow: Duration::from_millis(slow),
            ends: half_closes || cut && self.random.one_in(2),
            cut,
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
        Clock { unix_s: (unix_ms / 1000).cast_signed(), moves: (counted(Fault::Clock), ahead_ms) }
    }
}

impl Awaited {
    /// What became of it if there is no answer, but perhaps an error.
    fn without_answer(self, error: Option<Error>) -> Failed {
        match error {
            Some(error) if error.kind() == ErrorKind::InvalidData => Failed::Garbled(error.to_string()),
            // By a clock that jumps, an expired URL may be valid again.
            _ if self.refusal.is_some_and(|code| code != EXPIRED) => Failed::NotExecuted,
            Some(_) => Failed::BrokenOff,
            None => Failed::Lost,
        }
    }

    /// The answer, unless it is the refusal that the request was spoilt for.
    fn judge(self, answer: Answer) -> Result<Answer, Failed> {
        let Some(code) = self.refusal else { return Ok(answer) };
        if code == EXPIRED && counted(Fault::Clock) > 0 {
            return Ok(answer);
        }
        if answer.status < 400 {
            let what = if code.is_empty() { "IncompleteBody" } else { code };
            return Err(Failed::Garbled(format!("answered {} instead of {what}", answer.status)));
        }
        let fits = code.is_empty() || code == answer.code() || self.head_only && answer.status == 403;
        if fits { Err(Failed::NotExecuted) } else { Ok(answer) }
    }
}

fn unix_seconds() -> i64 {
    i64::try_from(unix_ms() / 1000).unwrap_or_default()
}
