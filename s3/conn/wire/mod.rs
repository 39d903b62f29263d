//! Buffered socket I/O for one client connection. [`Wire`] enforces the timeouts and the minimum
//! transfer rate, charges buffered input to the memory budget, and yields so that a fast client
//! cannot starve other tasks.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use engine::budget::{BudgetClass, BudgetHolder, BudgetPermit, Demand};
use engine::io::{Stream, now, yield_if_needed, yield_now};
use engine::limits::FREE_INPUT_BYTES;
use raft::CancellationToken;

use crate::http::head::HEAD_BYTES_MAX;
use crate::limits::BODY_BYTES_PER_SECOND;
use crate::service::deadline::Deadline;

/// The maximum size of a buffered read, used for heads and framed content. These bytes are copied;
/// other content is read straight into the caller's buffer.
const SCRATCH_BYTES: usize = 16 << 10;
/// The maximum size of a read for a chunk header, when the chunk's content will go straight into
/// the caller's buffer.
const CHUNK_HEADER_BYTES: usize = 4 << 10;
/// The maximum number of bytes between the contents of two signed chunks: a line end, a length, a signature and another
/// line end.
const SIGNED_CHUNK_HEADER_BYTES: usize = 96;
/// The number of free input buffers that a core keeps.
const FREE_BUFFERS: usize = 256;
/// How many bytes a connection may transfer before it yields. Each read or write also counts as
/// `YIELD_BYTES_PER_IO`.
const YIELD_BYTES: usize = 1 << 20;
const YIELD_BYTES_PER_IO: usize = YIELD_BYTES / 32;

thread_local! {
    static SCRATCH: RefCell<Vec<u8>> = RefCell::new(vec![0; SCRATCH_BYTES]);
    static FREE: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
}

/// The result of waiting for the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Transfer {
    /// This many bytes were read or written.
    Bytes(usize),
    /// The client is stalled and memory is low: the caller must release the buffers that it can
    /// restore, then wait again.
    Shrink,
}

/// What a wait for the client does when the memory budget demands that buffers be released.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnShrink {
    /// End the wait with [`Transfer::Shrink`].
    Return,
    /// Keep waiting, because the caller has nothing to release.
    KeepWaiting,
}

/// Measures how fast the client sends or receives a body, to enforce the minimum rate.
#[derive(Default)]
struct RateMeter {
    waited: Duration,
    bytes: u64,
}

impl RateMeter {
    /// Returns the timeout for the next transfer, given that the current wait has lasted `waiting`.
    /// Time is earned per byte, so a client cannot extend its deadline by trickling bytes.
    fn timeout(&self, stall: Duration, waiting: Duration) -> Duration {
        let earned_time =
            Duration::from_millis(self.bytes.saturating_mul(1000) / BODY_BYTES_PER_SECOND);
        (stall + earned_time)
            .saturating_sub(self.waited + waiting)
            .min(stall)
    }

    fn record(&mut self, waited: Duration, count: usize) {
        self.waited += waited;
        self.bytes += count as u64;
    }
}

/// The socket of a client connection, with its input buffer and its deadline.
pub(crate) struct Wire {
    stream: Stream,
    deadline: Rc<Deadline>,
    holder: Rc<BudgetHolder>,
    input: Vec<u8>,
    /// The offset of the first byte of `input` that has not been consumed.
    start: usize,
    /// The length of the head of the current request.
    head_bytes: usize,
    /// The memory charged for the input and the head, if they are large.
    input_held: Option<BudgetPermit>,
    bytes_since_yield: usize,
    /// The connection is closed if a read or write makes no progress for this long.
    stall: Duration,
    /// The transfer rates of the request body and of the reply.
    rate_in: RateMeter,
    rate_out: RateMeter,
    /// Cancels this connection's Raft commands. Created when the first command is proposed.
    cancellation: Option<CancellationToken>,
    /// Input bytes consumed and output bytes written since the connection began.
    pub(crate) bytes_in: u64,
    pub(crate) bytes_out: u64,
}

impl Wire {
    pub(crate) fn new(
        stream: Stream,
        deadline: Rc<Deadline>,
        holder: Rc<BudgetHolder>,
        stall: Duration,
    ) -> Wire {
        Wire {
            stream,
            deadline,
            holder,
            input: Vec::new(),
            start: 0,
            head_bytes: 0,
            input_held: None,
            bytes_since_yield: 0,
            stall,
            rate_in: RateMeter::default(),
            rate_out: RateMeter::default(),
            cancellation: None,
            bytes_in: 0,
            bytes_out: 0,
        }
    }

    /// Returns this connection's handle to the memory budget.
    pub(crate) fn holder(&self) -> &Rc<BudgetHolder> {
        &self.holder
    }

    pub(crate) fn deadline(&self) -> &Rc<Deadline> {
        &self.deadline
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
            self.release_input(self.head_bytes);
        }
    }

    /// Releases the memory charged for the last request's head.
    pub(crate) fn end_request(&mut self) {
        self.head_bytes = 0;
        self.release_input(self.input.len());
        // Discard a cancelled token: a client that has closed only its sending half may have pipelined further
        // requests.
        self.cancellation.take_if(|token| token.is_cancelled());
    }

    /// Returns the token that [`Wire::cancel_if_disconnected`] cancels.
    pub(crate) fn cancellation(&mut self) -> CancellationToken {
        self.cancellation
            .get_or_insert_with(CancellationToken::cancellable)
            .clone()
    }

    /// Cancels the current request's commands if the client has closed the connection, or only its sending half: TCP
    /// cannot distinguish the two. Does not wait.
    pub(crate) async fn cancel_if_disconnected(&mut self) {
        // Another request is already buffered, and reading past it would need memory.
        if !self.buffered().is_empty() {
            return;
        }

        let mut byte = [0];
        let polled = poll_fn(|cx| Poll::Ready(self.stream.poll_read(cx, &mut byte))).await;
        match polled {
            Poll::Pending => {}
            Poll::Ready(Ok(0) | Err(_)) => {
                engine::reach!("client-left-during-its-commit");
                self.cancellation().cancel();
            }
            Poll::Ready(Ok(_)) => append(&mut self.input, &byte),
        }
    }

    /// Reduces the memory charged for input to `bytes`. Input of at most [`FREE_INPUT_BYTES`] is not charged at all.
    fn release_input(&mut self, bytes: usize) {
        if bytes <= FREE_INPUT_BYTES {
            self.input_held = None;
        } else if let Some(permit) = &mut self.input_held {
            permit.shrink(bytes);
        }
    }

    /// Waits for more bytes and buffers them. Returns their number, or 0 at the end of the stream. The caller sets the
    /// deadline.
    pub(crate) async fn fill(&mut self) -> io::Result<usize> {
        loop {
            if let Transfer::Bytes(count) =
                self.fill_once(SCRATCH_BYTES, OnShrink::KeepWaiting).await?
            {
                return Ok(count);
            }
        }
    }

    /// Discards the incoming head, up to its blank line or the maximum head length.
    pub(crate) async fn skip_head(&mut self) -> io::Result<()> {
        const END: &[u8] = b"\r\n\r\n";
        engine::reach!("head-skipped");

        let mut skipped = 0;
        while skipped < HEAD_BYTES_MAX {
            let end = self
                .buffered()
                .windows(END.len())
                .position(|bytes| bytes == END);
            // Keep the last bytes: they may be the start of the blank line.
            let count = match end {
                Some(offset) => offset + END.len(),
                None => self.buffered().len().saturating_sub(END.len() - 1),
            };
            self.consume(count);
            if end.is_some() {
                break;
            }

            skipped += count;
            self.compact();
            self.release_input(self.input.len());
            if self.fill().await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(())
    }

    /// Waits for at most `max_bytes` more bytes and buffers them.
    async fn fill_once(&mut self, max_bytes: usize, on_shrink: OnShrink) -> io::Result<Transfer> {
        self.maybe_yield().await;

        if self.input.capacity() > FREE_INPUT_BYTES && !self.input.is_empty() {
            self.compact();
            // The rest of the input may take long to arrive, so release spare capacity. Do that only if the buffer is
            // half empty, so that it is not copied for every byte that trickles in.
            if self.input.capacity() > 2 * self.input.len() {
                self.input.shrink_to_fit();
            }
        }

        let max_bytes = if self.holder.input_is_low() {
            max_bytes.min(FREE_INPUT_BYTES / 2)
        } else {
            max_bytes
        };

        let stream = &mut self.stream;
        let input = &mut self.input;
        let holder = &self.holder;
        let transfer = self
            .deadline
            .guard(|cx| {
                let polled = SCRATCH.with_borrow_mut(|scratch| {
                    stream
                        .poll_read(cx, &mut scratch[..max_bytes])
                        .map_ok(|count| {
                            append(input, &scratch[..count]);
                            count
                        })
                });
                or_shrink(polled, holder, on_shrink, cx)
            })
            .await;

        let (transfer, waited) = self.end_wait(transfer)?;
        self.rate_in.record(waited, transfer.bytes());
        self.charge_input()?;
        Ok(transfer)
    }

    /// Like [`Wire::fill`], but within a body: times out if the client is too slow. With
    /// `only_header`, reads little more than a chunk header.
    pub(crate) async fn fill_body(&mut self, only_header: bool) -> io::Result<Transfer> {
        // Tiny chunks cost far more CPU time than their size suggests, so yielding after a number of bytes is not
        // enough.
        yield_if_needed().await;

        self.set_body_deadline(&self.rate_in);
        let max_bytes = if only_header {
            CHUNK_HEADER_BYTES
        } else {
            SCRATCH_BYTES
        };
        self.fill_once(max_bytes, OnShrink::Return).await
    }

    /// Sets the deadline of the next read or write of a body.
    fn set_body_deadline(&self, rate: &RateMeter) {
        self.deadline
            .extend(rate.timeout(self.stall, self.holder.waiting()));
    }

    /// Begins a request with a head of `head_bytes`, and resets the rate meters.
    pub(crate) fn begin(&mut self, head_bytes: usize) -> io::Result<()> {
        self.rate_in = RateMeter::default();
        self.rate_out = RateMeter::default();
        self.holder.reset_stall();
        self.head_bytes = head_bytes;
        self.charge_input()
    }

    /// Charges the buffered input and the head to the memory budget. Fails with `ResourceBusy` if
    /// the budget is exhausted.
    fn charge_input(&mut self) -> io::Result<()> {
        let bytes = self.input.len() + self.head_bytes;
        self.release_input(bytes);

        let charged_bytes = self.input_held.as_ref().map_or(0, |permit| permit.bytes());
        if bytes > FREE_INPUT_BYTES && charged_bytes < bytes {
            // Release the old permit first, so that its bytes count as free.
            self.input_held = None;
            self.input_held = self.holder.try_acquire(BudgetClass::Input, bytes);
            if self.input_held.is_none() {
                return Err(io::ErrorKind::ResourceBusy.into());
            }
        }
        Ok(())
    }

    /// Waits until the socket is readable, without allocating a buffer.
    pub(crate) async fn readable(&mut self) -> io::Result<()> {
        self.set_body_deadline(&self.rate_in);
        let stream = &mut self.stream;
        let holder = &self.holder;
        let ready = self.deadline.guard(|cx| {
            let polled = stream.poll_readable(cx).map(|()| Ok(0));
            or_shrink(polled, holder, OnShrink::KeepWaiting, cx)
        });
        let transfer = ready.await;
        let (_, waited) = self.end_wait(transfer)?;
        self.rate_in.record(waited, 0);
        Ok(())
    }

    /// Waits until the socket is writable, without allocating a buffer. Returns `Bytes(0)` when it
    /// is.
    pub(crate) async fn writable(&mut self) -> io::Result<Transfer> {
        self.set_body_deadline(&self.rate_out);
        let stream = &mut self.stream;
        let holder = &self.holder;
        let ready = self.deadline.guard(|cx| {
            let polled = stream.poll_writable(cx).map(|()| Ok(0));
            or_shrink(polled, holder, OnShrink::Return, cx)
        });
        let transfer = ready.await;
        let (transfer, waited) = self.end_wait(transfer)?;
        self.rate_out.record(waited, 0);
        Ok(transfer)
    }

    /// Records the end of a wait for the client, and returns the transfer with the duration of the wait. After `Shrink`
    /// the caller waits again, so the wait has not ended, and its duration is reported as zero.
    fn end_wait(&mut self, transfer: io::Result<Transfer>) -> io::Result<(Transfer, Duration)> {
        let waited = match &transfer {
            Ok(Transfer::Shrink) => Duration::ZERO,
            Ok(Transfer::Bytes(count)) => {
                self.bytes_since_yield += count;
                self.holder.record_transfer(*count)
            }
            Err(_) => {
                self.holder.reset_stall();
                Duration::ZERO
            }
        };
        transfer.map(|transfer| (transfer, waited))
    }

    /// Reads and drops `count` bytes of an unwanted body.
    pub(crate) async fn discard(&mut self, mut count: u64) -> io::Result<()> {
        engine::reach!("rest-of-a-body-discarded", count > 0);
        let only_header = false;
        while count > 0 {
            if self.buffered().is_empty()
                && self.fill_body(only_header).await? == Transfer::Bytes(0)
            {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let used = self
                .buffered()
                .len()
                .min(usize::try_from(count).unwrap_or(usize::MAX));
            self.consume(used);
            count -= used as u64;
        }
        Ok(())
    }

    /// Drops the consumed bytes at the front, so that the buffer does not grow.
    pub(crate) fn compact(&mut self) {
        if self.start > 0 {
            self.input.drain(..self.start);
            self.start = 0;
        }
    }

    /// Reads bytes of a body: first from the input buffer, then from the socket straight into `dst`. If `dst` reaches
    /// the end of a chunk (`ends_chunk`), the same system call also buffers the next chunk's header.
    pub(crate) async fn read(&mut self, dst: &mut [u8], ends_chunk: bool) -> io::Result<Transfer> {
        let buffered = self.buffered();
        if !buffered.is_empty() {
            let count = buffered.len().min(dst.len());
            dst[..count].copy_from_slice(&buffered[..count]);
            self.consume(count);
            return Ok(Transfer::Bytes(count));
        }

        self.maybe_yield().await;
        self.set_body_deadline(&self.rate_in);

        let stream = &mut self.stream;
        let holder = &self.holder;
        let mut header = [0; SIGNED_CHUNK_HEADER_BYTES];
        let read = self.deadline.guard(|cx| {
            let polled = if ends_chunk {
                stream.poll_read_vectored(cx, dst, &mut header)
            } else {
                stream.poll_read(cx, dst)
            };
            or_shrink(polled, holder, OnShrink::Return, cx)
        });
        let transfer = read.await;
        let (mut transfer, waited) = self.end_wait(transfer)?;
        self.rate_in.record(waited, transfer.bytes());

        // Bytes beyond `dst` belong to the next chunk's header.
        if let Some(count @ 1..) = transfer.bytes().checked_sub(dst.len()) {
            append(&mut self.input, &header[..count]);
            transfer = Transfer::Bytes(dst.len());
        }
        self.bytes_in += transfer.bytes() as u64;
        Ok(transfer)
    }

    /// Writes some bytes from consecutive slices, none of which may be empty. Times out if the client reads too slowly.
    pub(crate) async fn write(&mut self, bytes: &[IoSlice<'_>]) -> io::Result<Transfer> {
        self.write_some(bytes, OnShrink::Return).await
    }

    async fn write_some(
        &mut self,
        bytes: &[IoSlice<'_>],
        on_shrink: OnShrink,
    ) -> io::Result<Transfer> {
        self.maybe_yield().await;
        self.set_body_deadline(&self.rate_out);

        let stream = &mut self.stream;
        let holder = &self.holder;
        let written = self
            .deadline
            .guard(|cx| or_shrink(stream.poll_write_vectored(cx, bytes), holder, on_shrink, cx));
        let transfer = written.await;
        let (transfer, waited) = self.end_wait(transfer)?;

        self.rate_out.record(waited, transfer.bytes());
        self.bytes_out += transfer.bytes() as u64;
        if transfer == Transfer::Bytes(0) {
            Err(io::ErrorKind::WriteZero.into())
        } else {
            Ok(transfer)
        }
    }

    /// Writes all of `bytes`.
    pub(crate) async fn write_all(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let transfer = self
                .write_some(&[IoSlice::new(bytes)], OnShrink::KeepWaiting)
                .await?;
            bytes = &bytes[transfer.bytes()..];
        }
        self.flush().await
    }

    /// Sends the bytes that TLS still buffers. The deadline is extended whenever the client has received some of them.
    pub(crate) async fn flush(&mut self) -> io::Result<()> {
        let mut is_flushed = !self.stream.is_encrypted();
        while !is_flushed {
            self.set_body_deadline(&self.rate_out);
            let began = now();
            let stream = &mut self.stream;
            let sent_before = stream.encrypted_bytes_sent();
            let progress = self.deadline.guard(|cx| {
                is_flushed = stream.poll_flush(cx)?.is_ready();
                if is_flushed || stream.encrypted_bytes_sent() > sent_before {
                    Poll::Ready(Ok(()))
                } else {
                    Poll::Pending
                }
            });
            progress.await?;
            self.rate_out.record(began.elapsed(), 0);
        }
        Ok(())
    }

    /// Moves the connection's deadline.
    pub(crate) fn extend(&self, after: Duration) {
        self.deadline.extend(after);
    }

    /// Marks the connection as idle between two requests, for at most `timeout`.
    pub(crate) fn begin_idle(&self, timeout: Duration) {
        self.deadline.extend(timeout);
        self.deadline.set_idle(true);
    }

    /// Marks the connection as busy with a request.
    pub(crate) fn end_idle(&self) {
        self.deadline.set_idle(false);
    }

    /// Closes the sending side, and then briefly reads and discards whatever the client still sends. Closing a socket
    /// with unread bytes would reset the connection, which could destroy the reply before the client has read it.
    pub(crate) async fn linger(&mut self, limit_bytes: usize, wait: Duration) {
        // Sending TLS close_notify blocks if the client does not read, so it needs a deadline.
        self.set_body_deadline(&self.rate_out);
        let closed = {
            let mut close = pin!(self.stream.close());
            self.deadline.guard(|cx| close.as_mut().poll(cx)).await
        };
        if closed.is_err() {
            return;
        }

        self.consume(self.buffered().len());
        self.deadline.extend(wait);
        let mut bytes_left = limit_bytes;
        while bytes_left > 0 {
            match self.fill().await {
                Ok(0) | Err(_) => return,
                Ok(count) => {
                    bytes_left = bytes_left.saturating_sub(count);
                    self.consume(self.buffered().len());
                }
            }
        }
    }

    /// Yields after `YIELD_BYTES`. A socket that is always ready would otherwise starve the other
    /// tasks.
    async fn maybe_yield(&mut self) {
        self.bytes_since_yield += YIELD_BYTES_PER_IO;
        if self.bytes_since_yield > YIELD_BYTES {
            self.bytes_since_yield = 0;
            yield_now().await;
        }
    }
}

impl Transfer {
    /// The number of bytes.
    pub(crate) fn bytes(self) -> usize {
        match self {
            Transfer::Bytes(count) => count,
            Transfer::Shrink => 0,
        }
    }
}

/// Returns the result of the poll if it is ready; otherwise polls for a demand to release memory. A
/// caller that cannot shrink keeps waiting until the budget aborts it.
fn or_shrink(
    polled: Poll<io::Result<usize>>,
    holder: &BudgetHolder,
    on_shrink: OnShrink,
    cx: &Context<'_>,
) -> Poll<io::Result<Transfer>> {
    if polled.is_ready() {
        return polled.map_ok(Transfer::Bytes);
    }

    loop {
        match holder.poll_demand(cx) {
            Poll::Pending => return Poll::Pending,
            Poll::Ready(Demand::Evict) => {
                return Poll::Ready(Err(io::ErrorKind::ResourceBusy.into()));
            }
            Poll::Ready(Demand::Shrink) if on_shrink == OnShrink::Return => {
                return Poll::Ready(Ok(Transfer::Shrink));
            }
            Poll::Ready(Demand::Shrink) => {}
        }
    }
}

/// Appends to an input buffer, which is first taken from the free list if it has no memory.
fn append(input: &mut Vec<u8>, bytes: &[u8]) {
    if input.capacity() == 0 {
        *input = FREE.with_borrow_mut(Vec::pop).unwrap_or_default();
    }
    input.extend_from_slice(bytes);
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
