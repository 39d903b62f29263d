//! The two byte streams of a connection: received bytes that are not yet consumed, and bytes to send.

use std::cell::RefCell;
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use engine::budget::{Class, Demand, Held, Holder};
use engine::io::{Stream, now, yield_now};
use engine::limits::FREE_INPUT_BYTES;

use crate::http::head::HEAD_BYTES_MAX;
use crate::limits::BODY_BYTES_PER_SECOND;
use crate::service::deadline::Slot;

/// The most bytes read at once while a head or framed content is awaited. They are copied, unlike content that is read
/// straight into its place.
const SCRATCH_BYTES: usize = 16 << 10;
/// The most bytes read at once while the header of a chunk is awaited whose content will be read into its place.
const CHUNK_HEADER_BYTES: usize = 4 << 10;
/// The number of free input buffers that a core keeps.
const FREE_BUFFERS: usize = 256;
/// How many bytes one connection may move before it lets others run. A read or write counts for at least so many.
const TURN_BYTES: usize = 1 << 20;
const LEAST_TURN_BYTES: usize = TURN_BYTES / 32;

thread_local! {
    static SCRATCH: RefCell<Vec<u8>> = RefCell::new(vec![0; SCRATCH_BYTES]);
    static FREE: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
}

/// The result of waiting for the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Moved {
    /// This many bytes were read or written.
    Bytes(usize),
    /// The client does nothing and memory is short: the caller must give back what can be restored, and then wait on.
    Shrink,
}

/// How fast the client sends or takes a body.
#[derive(Default)]
struct Pace {
    waited: Duration,
    bytes: u64,
}

impl Pace {
    /// How long to wait for the next bytes, after a wait of `waiting` for them: a client that moves a byte now and then
    /// gains no time.
    fn patience(&self, stall: Duration, waiting: Duration) -> Duration {
        let earned = Duration::from_millis(self.bytes.saturating_mul(1000) / BODY_BYTES_PER_SECOND);
        (stall + earned).saturating_sub(self.waited + waiting).min(stall)
    }

    fn note(&mut self, waited: Duration, count: usize) {
        self.waited += waited;
        self.bytes += count as u64;
    }
}

/// A connection's bytes.
pub(crate) struct Wire {
    stream: Stream,
    slot: Rc<Slot>,
    holder: Rc<Holder>,
    input: Vec<u8>,
    start: usize,
    /// The length of the head of the current request.
    head_bytes: usize,
    /// The memory for the input and the head, if they are long.
    input_held: Option<Held>,
    turn: usize,
    /// A read or write without progress for this long ends the connection.
    stall: Duration,
    /// The paces of the request body and of the reply.
    pace_in: Pace,
    pace_out: Pace,
    /// Bytes consumed of what was received, and bytes written, since the connection began.
    pub(crate) bytes_in: u64,
    pub(crate) bytes_out: u64,
}

impl Wire {
    pub(crate) fn new(stream: Stream, slot: Rc<Slot>, holder: Rc<Holder>, stall: Duration) -> Wire {
        Wire {
            stream,
            slot,
            holder,
            input: Vec::new(),
            start: 0,
            head_bytes: 0,
            input_held: None,
            turn: 0,
            stall,
            pace_in: Pace::default(),
            pace_out: Pace::default(),
            bytes_in: 0,
            bytes_out: 0,
        }
    }

    /// The holder of this connection's memory.
    pub(crate) fn holder(&self) -> &Rc<Holder> {
        &self.holder
    }

    /// The bytes received and not yet consumed.
    pub(crate) fn buffered(&self) -> &[u8] {
        &self.input[self.start..]
    }

    /// Consumes the first `count` buffered bytes.
    pub(crate) fn consume(&mut self, count: usize) {
        self.start += count;
        self.bytes_in += count as u64;
        debug_assert!(self.start <= self.input.len());
        if self.start == self.input.len() {
            self.start = 0;
            self.input.clear();
            if self.input.capacity() > SCRATCH_BYTES {
                self.input = Vec::new();
            } else if self.input.capacity() > 0 {
                recycle(std::mem::take(&mut self.input));
            }
            self.give_input_back(self.head_bytes);
        }
    }

    /// Says that the head of the last request is in memory no longer.
    pub(crate) fn end_request(&mut self) {
        self.head_bytes = 0;
        self.give_input_back(self.input.len());
    }

    /// Gives back what accounts for more than `bytes` of input.
    fn give_input_back(&mut self, bytes: usize) {
        if bytes <= FREE_INPUT_BYTES {
            self.input_held = None;
        } else if let Some(held) = &mut self.input_held {
            held.shrink(bytes);
        }
    }

    /// Waits for more bytes and buffers them; 0 at the end of the stream. The caller sets the deadline.
    pub(crate) async fn fill(&mut self) -> io::Result<usize> {
        loop {
            if let Moved::Bytes(count) = self.fill_once(SCRATCH_BYTES, false).await? {
                return Ok(count);
            }
        }
    }

    /// Drops the head that is arriving, up to its blank line or the greatest length of a head.
    pub(crate) async fn skip_head(&mut self) -> io::Result<()> {
        const END: &[u8] = b"\r\n\r\n";
        engine::reach!("head-skipped");
        let mut skipped = 0;
        while skipped < HEAD_BYTES_MAX {
            let end = self.buffered().windows(END.len()).position(|bytes| bytes == END);
            // The blank line may have begun.
            let count = end.map_or(self.buffered().len().saturating_sub(END.len() - 1), |at| at + END.len());
            self.consume(count);
            if end.is_some() {
                break;
            }
            skipped += count;
            self.compact();
            self.give_input_back(self.input.len());
            if self.fill().await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(())
    }

    async fn fill_once(&mut self, room: usize, shrinks: bool) -> io::Result<Moved> {
        self.take_turn().await;
        if self.input.capacity() > FREE_INPUT_BYTES && !self.input.is_empty() {
            self.compact();
            // The rest may take long to arrive. If it arrives byte by byte, it must not be copied for each.
            if self.input.capacity() > 2 * self.input.len() {
                self.input.shrink_to_fit();
            }
        }
        let room = if self.holder.input_is_short() { room.min(FREE_INPUT_BYTES / 2) } else { room };
        let (stream, input, holder) = (&mut self.stream, &mut self.input, &self.holder);
        let moved = self
            .slot
            .guard(|cx| {
                let polled = SCRATCH.with_borrow_mut(|scratch| {
                    stream.poll_read(cx, &mut scratch[..room]).map_ok(|count| {
                        if input.capacity() == 0 {
                            *input = FREE.with_borrow_mut(Vec::pop).unwrap_or_default();
                        }
                        input.extend_from_slice(&scratch[..count]);
                        count
                    })
                });
                or_shrink(polled, holder, shrinks, cx)
            })
            .await;
        let (moved, waited) = self.settle(moved)?;
        self.pace_in.note(waited, moved.bytes());
        self.hold_input()?;
        Ok(moved)
    }

    /// Like [`Wire::fill`], but within a body: gives up a client that sends nothing for too long. `only_header` says
    /// that the header of a chunk is all that is wanted.
    pub(crate) async fn fill_body(&mut self, only_header: bool) -> io::Result<Moved> {
        self.await_client(&self.pace_in);
        self.fill_once(if only_header { CHUNK_HEADER_BYTES } else { SCRATCH_BYTES }, true).await
    }

    /// Sets the deadline of the next read or write of a body.
    fn await_client(&self, pace: &Pace) {
        self.slot.extend(pace.patience(self.stall, self.holder.waiting()));
    }

    /// Begins a request with a head of `head_bytes`: no time has been spent waiting yet.
    pub(crate) fn begin(&mut self, head_bytes: usize) -> io::Result<()> {
        (self.pace_in, self.pace_out) = (Pace::default(), Pace::default());
        self.holder.start();
        self.head_bytes = head_bytes;
        self.hold_input()
    }

    /// Accounts for the input that is kept.
    fn hold_input(&mut self) -> io::Result<()> {
        let bytes = self.input.len() + self.head_bytes;
        self.give_input_back(bytes);
        if bytes > FREE_INPUT_BYTES && self.input_held.as_ref().is_none_or(|held| held.bytes() < bytes) {
            self.input_held = None;
            self.input_held = self.holder.try_acquire(Class::Input, bytes);
            if self.input_held.is_none() {
                return Err(io::ErrorKind::ResourceBusy.into());
            }
        }
        Ok(())
    }

    /// Waits until the client may have sent something, without taking memory for it.
    pub(crate) async fn readable(&mut self) -> io::Result<()> {
        self.await_client(&self.pace_in);
        let (stream, holder) = (&mut self.stream, &self.holder);
        let ready = self.slot.guard(|cx| {
            let polled = stream.poll_readable(cx).map(|()| Ok(0));
            or_shrink(polled, holder, false, cx)
        });
        let moved = ready.await;
        let (_, waited) = self.settle(moved)?;
        self.pace_in.note(waited, 0);
        Ok(())
    }

    /// Waits until the client may take something, without taking memory for it; 0 bytes mean that it may.
    pub(crate) async fn writable(&mut self) -> io::Result<Moved> {
        self.await_client(&self.pace_out);
        let (stream, holder) = (&mut self.stream, &self.holder);
        let ready = self.slot.guard(|cx| {
            let polled = stream.poll_writable(cx).map(|()| Ok(0));
            or_shrink(polled, holder, true, cx)
        });
        let moved = ready.await;
        let (moved, waited) = self.settle(moved)?;
        self.pace_out.note(waited, 0);
        Ok(moved)
    }

    /// Notes that the wait is over, and returns how long it was. It continues after memory was given back.
    fn settle(&mut self, moved: io::Result<Moved>) -> io::Result<(Moved, Duration)> {
        let waited = match &moved {
            Ok(Moved::Shrink) => Duration::ZERO,
            Ok(Moved::Bytes(count)) => {
                self.turn += count;
                self.holder.moved(*count)
            }
            Err(_) => {
                self.holder.start();
                Duration::ZERO
            }
        };
        moved.map(|moved| (moved, waited))
    }

    /// Reads and drops `count` bytes of an unwanted body.
    pub(crate) async fn discard(&mut self, mut count: u64) -> io::Result<()> {
        engine::reach!("rest-of-a-body-discarded", count > 0);
        while count > 0 {
            if self.buffered().is_empty() && self.fill_body(false).await? == Moved::Bytes(0) {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let used = self.buffered().len().min(usize::try_from(count).unwrap_or(usize::MAX));
            self.consume(used);
            count -= used as u64;
        }
        Ok(())
    }

    /// Drops the consumed bytes at the front, so that the buffer does not grow.
    pub(crate) fn compact(&mut self) {
        if self.start > 0 {
            self.input.drain(..self.start + usize::from(engine::canary!("rest-without-its-front")));
            self.start = 0;
        }
    }

    /// Reads bytes of a body: first those buffered, then from the socket straight into `dst`.
    pub(crate) async fn read(&mut self, dst: &mut [u8]) -> io::Result<Moved> {
        let buffered = self.buffered();
        if !buffered.is_empty() {
            let count = buffered.len().min(dst.len());
            dst[..count].copy_from_slice(&buffered[..count]);
            self.consume(count);
            return Ok(Moved::Bytes(count));
        }
        self.take_turn().await;
        self.await_client(&self.pace_in);
        let (stream, holder) = (&mut self.stream, &self.holder);
        let read = self.slot.guard(|cx| or_shrink(stream.poll_read(cx, dst), holder, true, cx));
        let moved = read.await;
        let (moved, waited) = self.settle(moved)?;
        let ignored = engine::canary!("received-bytes-do-not-count");
        self.pace_in.note(waited, if ignored { 0 } else { moved.bytes() });
        self.bytes_in += moved.bytes() as u64;
        Ok(moved)
    }

    /// Writes some of `bytes`. A client that takes too little is given up.
    pub(crate) async fn write(&mut self, bytes: &[u8]) -> io::Result<Moved> {
        self.write_some(bytes, true).await
    }

    async fn write_some(&mut self, bytes: &[u8], shrinks: bool) -> io::Result<Moved> {
        self.take_turn().await;
        self.await_client(&self.pace_out);
        let (stream, holder) = (&mut self.stream, &self.holder);
        let written = self.slot.guard(|cx| or_shrink(stream.poll_write(cx, bytes), holder, shrinks, cx));
        let moved = written.await;
        let (moved, waited) = self.settle(moved)?;
        self.pace_out.note(waited, moved.bytes());
        self.bytes_out += moved.bytes() as u64;
        if moved == Moved::Bytes(0) { Err(io::ErrorKind::WriteZero.into()) } else { Ok(moved) }
    }

    /// Writes all of `bytes`.
    pub(crate) async fn write_all(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let moved = self.write_some(bytes, false).await?;
            bytes = &bytes[moved.bytes()..];
        }
        self.flush().await
    }

    /// Sends what TLS still buffers.
    pub(crate) async fn flush(&mut self) -> io::Result<()> {
        if self.stream.is_encrypted() {
            self.await_client(&self.pace_out);
            let began = now();
            let stream = &mut self.stream;
            self.slot.guard(|cx| stream.poll_flush(cx)).await?;
            self.pace_out.note(began.elapsed(), 0);
        }
        Ok(())
    }

    /// Moves the connection's deadline.
    pub(crate) fn extend(&self, after: Duration) {
        self.slot.extend(after);
    }

    /// Says that the connection waits between two requests, for at most `patience`.
    pub(crate) fn begin_idle(&self, patience: Duration) {
        self.slot.extend(patience);
        self.slot.set_idle(true);
    }

    /// Says that a request has begun.
    pub(crate) fn end_idle(&self) {
        self.slot.set_idle(false);
    }

    /// Closes the sending side and reads what the client still sends for a moment: closing with unread bytes would
    /// reset the connection and could destroy the reply on its way.
    pub(crate) async fn linger(&mut self, limit_bytes: usize, wait: Duration) {
        // TLS says goodbye by a message, for which the client has to leave room.
        self.await_client(&self.pace_out);
        let closed = {
            let mut close = pin!(self.stream.close());
            self.slot.guard(|cx| close.as_mut().poll(cx)).await
        };
        if closed.is_err() {
            return;
        }
        self.consume(self.buffered().len());
        self.slot.extend(wait);
        let mut left = limit_bytes;
        while left > 0 {
            match self.fill().await {
                Ok(0) | Err(_) => return,
                Ok(count) => {
                    left = left.saturating_sub(count);
                    self.consume(self.buffered().len());
                }
            }
        }
    }

    /// A socket that is always ready never waits, so the others would starve.
    async fn take_turn(&mut self) {
        self.turn += LEAST_TURN_BYTES;
        if self.turn > TURN_BYTES {
            self.turn = 0;
            yield_now().await;
        }
    }
}

impl Moved {
    /// The number of bytes.
    pub(crate) fn bytes(self) -> usize {
        match self {
            Moved::Bytes(count) => count,
            Moved::Shrink => 0,
        }
    }
}

/// Returns the result of the poll if it is ready; otherwise polls for a request to give back memory. A caller that
/// cannot shrink waits on until it has to end.
fn or_shrink(
    polled: Poll<io::Result<usize>>,
    holder: &Holder,
    shrinks: bool,
    cx: &Context<'_>,
) -> Poll<io::Result<Moved>> {
    if polled.is_ready() {
        return polled.map_ok(Moved::Bytes);
    }
    loop {
        match holder.poll_demand(cx) {
            Poll::Pending => return Poll::Pending,
            Poll::Ready(Demand::End) => return Poll::Ready(Err(io::ErrorKind::ResourceBusy.into())),
            Poll::Ready(Demand::Shrink) if shrinks => return Poll::Ready(Ok(Moved::Shrink)),
            Poll::Ready(Demand::Shrink) => {}
        }
    }
}

fn recycle(buffer: Vec<u8>) {
    FREE.with_borrow_mut(|free| {
        if free.len() < FREE_BUFFERS {
            free.push(buffer);
        }
    });
}

#[cfg(test)]
mod tests;
