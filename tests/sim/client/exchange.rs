//! Sends requests and receives responses concurrently on one connection, since a server may respond before it has read
//! the whole request.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::{Error, ErrorKind, Result};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use engine::io::{Sleep, Stream, sleep};

use super::Awaited;
use super::response::{Response, malformed, parse, parse_head};

/// How long a client waits for 100 Continue before it sends the body.
const CONTINUE_TIMEOUT: Duration = Duration::from_secs(1);

/// How a client sends and reads.
#[derive(Default)]
pub struct Pacing {
    /// The offsets at which sending pauses, in order. The bytes between two offsets are sent without a pause.
    pub stops: VecDeque<usize>,
    /// The length of each pause.
    pub pause: Duration,
    /// The pause after each read of a response.
    pub read_pause: Duration,
    /// Half-closes the connection once all is sent.
    pub half_close: bool,
    /// The last request is truncated, so the connection cannot be reused.
    pub truncated: bool,
}

/// The send and receive state of one connection.
pub struct Exchange {
    pub stream: Stream,
    pacing: Pacing,
    out: Vec<u8>,
    sent: usize,
    /// The pause at a stop.
    paused: Option<Sleep>,
    /// A write failed: the server no longer reads.
    broken: bool,
    /// Until 100 Continue arrives or this timer expires, only the first head is sent.
    continue_timer: Option<Sleep>,
    head: usize,
    received: Vec<u8>,
    /// The read buffer.
    piece: Box<[u8]>,
    /// Bytes received and sent so far, including earlier responses.
    pub transferred: usize,
    /// The pause before the next piece is read.
    read_timer: Option<Sleep>,
}

impl Exchange {
    /// Begins to send `out`, which must be a single request if the client `waits` for 100 Continue.
    pub fn new(stream: Stream, out: Vec<u8>, waits: bool, pacing: Pacing) -> Exchange {
        Exchange {
            stream,
            pacing,
            head: head_end(&out).unwrap_or(out.len()),
            out,
            sent: 0,
            paused: None,
            broken: false,
            continue_timer: waits.then(|| sleep(CONTINUE_TIMEOUT)),
            received: Vec::new(),
            piece: vec![0; 16 << 10].into(),
            transferred: 0,
            read_timer: None,
        }
    }

    /// Whether the connection can be reused once all responses have arrived.
    pub fn is_reusable(&self) -> bool {
        self.sent == self.out.len()
            && !self.broken
            && !self.pacing.half_close
            && !self.pacing.truncated
    }

    /// Returns the received part of the next response, if its head is complete.
    pub fn partial(&self) -> Option<Response> {
        let Ok(Some((mut response, start))) = parse_head(&self.received) else {
            return None;
        };
        response.body = self.received[start..].to_vec();
        Some(response)
    }

    /// Receives the next response. No bytes may follow the `last` response.
    pub async fn next(&mut self, mut awaited: Awaited, last: bool) -> Result<Response> {
        poll_fn(|cx| self.poll(&mut awaited, last, cx)).await
    }

    fn poll(
        &mut self,
        awaited: &mut Awaited,
        last: bool,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Response>> {
        loop {
            self.send(cx);
            if self.pacing.half_close && self.sent == self.out.len() {
                ready!(pin!(self.stream.close()).poll(cx))?;
            }
            if awaited.expects && interim(&mut self.received) {
                awaited.expects = false;
                self.continue_timer = None;
                continue;
            }
            if let Some((response, end)) = parse(&self.received, awaited.head_only)? {
                self.received.drain(..end);
                // A server that rejects a head without parsing it cannot know that the method was HEAD, and sends a
                // body.
                let unread = awaited.head_only && response.status == 400 && response.closes();
                if last && !self.received.is_empty() && !unread {
                    let count = self.received.len();
                    let status = response.status;
                    return Poll::Ready(Err(malformed(format!(
                        "{count} bytes follow the response {status}"
                    ))));
                }
                return Poll::Ready(Ok(response));
            }
            if waits(&mut self.read_timer, cx) {
                return Poll::Pending;
            }
            let count = ready!(self.stream.poll_read(cx, &mut self.piece))?;
            self.received.extend_from_slice(&self.piece[..count]);
            self.transferred += count;
            if count == 0 {
                let begun = !self.received.is_empty();
                let kind = if begun {
                    ErrorKind::UnexpectedEof
                } else {
                    ErrorKind::ConnectionAborted
                };
                return Poll::Ready(Err(Error::from(kind)));
            }
            if !self.pacing.read_pause.is_zero() {
                self.read_timer = Some(sleep(self.pacing.read_pause));
            }
        }
    }

    /// Sends as much as the pacing and the socket allow.
    fn send(&mut self, cx: &mut Context<'_>) {
        while !self.broken {
            let most = if waits(&mut self.continue_timer, cx) {
                self.head
            } else {
                self.out.len()
            };
            let stop = self.pacing.stops.front().copied().unwrap_or(usize::MAX);
            if self.sent < most.min(stop) {
                match self
                    .stream
                    .poll_write(cx, &self.out[self.sent..most.min(stop)])
                {
                    Poll::Ready(Ok(count)) => {
                        self.sent += count;
                        self.transferred += count;
                    }
                    Poll::Ready(Err(_)) => self.broken = true,
                    Poll::Pending => return,
                }
            } else if self.sent < stop {
                return;
            } else {
                self.paused.get_or_insert_with(|| sleep(self.pacing.pause));
                if waits(&mut self.paused, cx) {
                    return;
                }
                self.pacing.stops.pop_front();
            }
        }
    }
}

fn waits(sleep: &mut Option<Sleep>, cx: &mut Context<'_>) -> bool {
    let waits = sleep
        .as_mut()
        .is_some_and(|sleep| Pin::new(sleep).poll(cx).is_pending());
    if !waits {
        *sleep = None;
    }
    waits
}

/// Where a head ends.
fn head_end(bytes: &[u8]) -> Option<usize> {
    Some(bytes.windows(4).position(|window| window == b"\r\n\r\n")? + 4)
}

/// Removes a leading 100 Continue response. Returns whether there was one.
fn interim(received: &mut Vec<u8>) -> bool {
    if !received.starts_with(b"HTTP/1.1 100") {
        return false;
    }
    let Some(end) = head_end(received) else {
        return false;
    };
    received.drain(..end);
    true
}
