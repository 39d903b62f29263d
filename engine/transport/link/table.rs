//! The state machine of one end of a link: its channels, their flow-control windows, and the send queue. It does no I/O
//! and reads no clock.
//!
//! Each end closes a channel once, by sending its last message or by dropping it. When both ends have closed it, the
//! channel's slot is released. Ids are never reused, so a late frame cannot be mistaken for part of a newer channel.
//!
//! A channel's *window* limits the bytes that it may have sent before the receiver has consumed them. A small part of
//! the window is the channel's own *share*. The rest comes from a *pool* that all channels of one direction compete
//! for. A channel's *owner* is the local holder of its `Channel`.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::task::{Context, Poll, Waker};

use hashbrown::HashMap;

use super::frame::{self, Fault, FrameType, Head};
use super::{Bulk, ChannelKind, End, Message};
use crate::FixedState;
use crate::buf::Buf;
use crate::io::{ALIGNMENT, Permit, Semaphore};
use crate::limits::{
    LINK_BULK_BYTES, LINK_CALLS, LINK_FRAME_BYTES, LINK_POOL_BYTES, LINK_QUEUE_BYTES,
    LINK_SHARE_BYTES, LINK_STREAM_SHARE_BYTES, LINK_STREAMS, LINK_WINDOW_BYTES,
    LINK_WINDOW_MAX_BYTES,
};

/// Messages up to this size are copied into one queue and written together, which is cheaper than a write for each.
const SMALL_BYTES: usize = 16 << 10;
/// The memory that an empty message occupies, rounded up.
const MESSAGE_BYTES: usize = 128;

/// The bit of a channel's id that marks a stream.
pub const STREAM: u64 = 1 << 63;

/// Returns the part of a channel's window that is reserved for it and not drawn from the shared pool, in bytes.
fn share(channel: u64) -> usize {
    if channel & STREAM == 0 {
        LINK_SHARE_BYTES
    } else {
        LINK_STREAM_SHARE_BYTES
    }
}

/// Returns how many of a channel's `bytes` in flight are drawn from the shared pool.
fn pooled(channel: u64, bytes: usize) -> usize {
    bytes.saturating_sub(share(channel))
}

/// Returns the bytes of window that a message uses. This is at least the memory that the message needs at the receiver.
pub fn cost(body: usize, bulk: usize) -> usize {
    MESSAGE_BYTES + body + bulk.next_multiple_of(ALIGNMENT)
}

/// A message that is being sent.
pub struct Outgoing {
    /// The message's channel.
    pub channel: u64,
    pub message: Message<Bulk>,
    /// Whether the message opens the channel.
    pub opens: bool,
    /// Whether this end sends no further message on the channel.
    pub last: bool,
    /// Bytes of the message's bulk that have already been put into frames.
    pub sent: usize,
}

impl Outgoing {
    /// Appends the next frame to `out`. A large part of the bulk is not copied. Returns the range of the bulk that the
    /// caller must still write after `out`.
    fn encode_frame(&mut self, out: &mut Vec<u8>) -> Range<usize> {
        let Message { kind, body, bulk } = &self.message;
        let start = self.sent;
        let part = (bulk.len() - start).min(LINK_FRAME_BYTES);
        self.sent += part;

        let head = Head {
            frame: if start == 0 {
                FrameType::Message
            } else {
                FrameType::Continuation
            },
            opens: self.opens && start == 0,
            last: self.last && self.sent == bulk.len(),
            kind: *kind,
            channel: self.channel,
            bulk: bulk.len(),
            part,
        };
        frame::encode(&head, if start == 0 { body } else { &[] }, out);

        let copied = start + if part <= SMALL_BYTES { part } else { 0 };
        out.extend_from_slice(&bulk[start..copied]);
        copied..self.sent
    }
}

/// A message whose bulk is still being received.
pub struct Arriving {
    message: Message,
    /// Bytes of the bulk received so far.
    pub filled: usize,
}

impl Arriving {
    /// Returns the buffer for the next `length` bytes.
    pub fn space(&mut self, length: usize) -> &mut [u8] {
        &mut self.message.bulk[self.filled..self.filled + length]
    }
}

#[derive(Default)]
struct Entry {
    slot: Option<Permit>,
    /// Whether the local owner has dropped the channel.
    dropped: bool,
    /// Whether this end has opened the channel but not yet sent a frame for it.
    unannounced: bool,
    /// Whether this end has closed the channel.
    local_closed: bool,
    /// How the other end closed the channel, if it has.
    remote_end: Option<End>,
    /// Whether the other end has stopped receiving.
    send_refused: bool,
    /// Whether a message is being sent.
    sending: bool,
    /// Bytes sent and not yet returned by a window update.
    in_flight: usize,
    arriving: Option<Arriving>,
    arrived: VecDeque<Message>,
    /// Bytes received and not yet returned by a window update.
    held: usize,
    /// Bytes of the message that the owner received last and may still be using.
    in_use: usize,
    /// Bytes that the owner has consumed since the last window update.
    consumed: usize,
    sender: Option<Waker>,
    receiver: Option<Waker>,
}

impl Entry {
    fn new(slot: Permit) -> Entry {
        Entry {
            slot: Some(slot),
            ..Entry::default()
        }
    }

    fn is_closed(&self) -> bool {
        self.local_closed && self.remote_end.is_some()
    }

    /// Records that the other end will neither send nor receive again.
    fn end(&mut self, reason: End) {
        self.send_refused = true;
        if self.remote_end.is_none() {
            self.remote_end = Some(reason);
            self.arriving = None;
        }
        wake(&mut self.sender);
        wake(&mut self.receiver);
    }

    /// Begins to receive a message.
    fn begin(&mut self, head: &Head, body: &[u8], pool: &mut Pool) -> Result<(), Fault> {
        if self.dropped {
            return Ok(());
        }
        if self.remote_end.is_some() || self.arriving.is_some() || head.part > head.bulk {
            return Err(Fault::Order);
        }

        let cost = cost(body.len(), head.bulk);
        if head.bulk > LINK_BULK_BYTES || !pool.has_room(head.channel, self.held, cost) {
            return Err(Fault::Window);
        }
        pool.change(head.channel, &mut self.held, |held| held + cost);

        let mut bulk = Buf::empty();
        if head.bulk > 0 {
            bulk = Buf::with_capacity(head.bulk);
            bulk.set_len(head.bulk);
        }
        let message = Message {
            kind: head.kind,
            body: body.to_vec(),
            bulk,
        };
        self.arriving = Some(Arriving { message, filled: 0 });
        Ok(())
    }
}

/// The shared window of one direction: the bytes that all channels have in flight beyond their reserved shares.
struct Pool {
    used: usize,
    /// The window of each channel.
    window: usize,
    /// The window while more than half of the pool is in use, so that a few stalled channels cannot take all of it.
    crowded_window: usize,
}

impl Pool {
    /// Whether a channel with `bytes` in flight may add `more_bytes`.
    fn has_room(&self, channel: u64, bytes: usize, more_bytes: usize) -> bool {
        let extra = pooled(channel, bytes + more_bytes) - pooled(channel, bytes);
        let window = if self.used > LINK_POOL_BYTES / 2 {
            self.crowded_window
        } else {
            self.window
        };
        let fits_window = more_bytes == 0 || bytes + more_bytes <= window;
        let fits_pool = extra == 0 || self.used + extra <= LINK_POOL_BYTES;
        fits_window && fits_pool
    }

    /// Updates a channel's bytes in flight, and the pool with them.
    fn change(&mut self, channel: u64, bytes: &mut usize, change: impl FnOnce(usize) -> usize) {
        let new_bytes = change(*bytes);
        self.used = self.used + pooled(channel, new_bytes) - pooled(channel, *bytes);
        *bytes = new_bytes;
    }
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

type Entries = HashMap<u64, Entry, FixedState>;

fn entry_of(entries: &mut Entries, channel: u64) -> &mut Entry {
    entries
        .get_mut(&channel)
        .expect("an entry outlives its channel")
}

/// The channels of one end.
pub struct Table {
    entries: Entries,
    /// The channel that this end opened last.
    last_opened: u64,
    /// Calls and streams that the other end may still open.
    calls: Semaphore,
    streams: Semaphore,
    /// The shared window for sending.
    outgoing: Pool,
    /// The shared window for receiving.
    incoming: Pool,
    /// The channels whose senders wait for room.
    blocked: BTreeSet<u64>,
    /// Encoded frames, which are sent next.
    queue: Vec<u8>,
    /// Long messages, which are sent round-robin, one frame at a time.
    long_messages: VecDeque<Outgoing>,
    /// The link's task, while it waits.
    pub task: Option<Waker>,
}

impl Table {
    /// Creates a table without channels.
    pub fn new() -> Table {
        Table {
            entries: HashMap::with_hasher(FixedState),
            // All channels that this end opens have odd ids.
            last_opened: 1,
            calls: Semaphore::new(LINK_CALLS),
            streams: Semaphore::new(LINK_STREAMS),
            outgoing: Pool {
                used: 0,
                window: LINK_WINDOW_BYTES,
                crowded_window: LINK_WINDOW_BYTES,
            },
            incoming: Pool {
                used: 0,
                window: LINK_WINDOW_MAX_BYTES,
                crowded_window: LINK_WINDOW_MAX_BYTES,
            },
            blocked: BTreeSet::new(),
            queue: Vec::new(),
            long_messages: VecDeque::new(),
            task: None,
        }
    }

    fn entry(&mut self, channel: u64) -> &mut Entry {
        entry_of(&mut self.entries, channel)
    }

    /// Sizes the window for sending by the bandwidth-delay product, up to the peer's limit `max_window`; both are
    /// bytes.
    pub fn set_window(&mut self, bandwidth_delay: usize, max_window: usize) {
        self.outgoing.window = LINK_WINDOW_BYTES
            .saturating_add(bandwidth_delay)
            .min(max_window)
            .max(LINK_WINDOW_BYTES);
        self.wake_blocked();
    }

    /// Opens a channel and returns its id.
    pub fn open(&mut self, slot: Permit, kind: ChannelKind) -> u64 {
        self.last_opened += 2;
        let channel = match kind {
            ChannelKind::Call => self.last_opened,
            ChannelKind::Stream => self.last_opened | STREAM,
        };
        self.entries.insert(
            channel,
            Entry {
                unannounced: true,
                ..Entry::new(slot)
            },
        );
        channel
    }

    /// Waits until the previous message is sent and the window has room for `bytes`.
    pub fn poll_room(
        &mut self,
        channel: u64,
        bytes: usize,
        cx: &Context<'_>,
    ) -> Poll<Result<(), End>> {
        let entry = self.entry(channel);
        if entry.send_refused
            && let Some(end) = entry.remote_end
        {
            return Poll::Ready(Err(end));
        }

        let sending = entry.sending;
        let in_flight = entry.in_flight;
        if !sending && self.outgoing.has_room(channel, in_flight, bytes) {
            return Poll::Ready(Ok(()));
        }

        self.entry(channel).sender = Some(cx.waker().clone());
        if !sending {
            self.blocked.insert(channel);
        }
        Poll::Pending
    }

    /// Sends a message for which there is room.
    pub fn send(&mut self, mut outgoing: Outgoing) {
        let body = outgoing.message.body.len();
        let bulk = outgoing.message.bulk.len();
        let entry = entry_of(&mut self.entries, outgoing.channel);
        self.outgoing
            .change(outgoing.channel, &mut entry.in_flight, |bytes| {
                bytes + cost(body, bulk)
            });
        entry.sending = true;

        if body + bulk <= SMALL_BYTES && self.queue.len() < LINK_QUEUE_BYTES {
            entry.unannounced = false;
            outgoing.encode_frame(&mut self.queue);
            self.frame_sent(outgoing);
        } else {
            self.long_messages.push_back(outgoing);
        }
        wake(&mut self.task);
    }

    /// Queues a control frame, which carries no message.
    pub fn send_control(&mut self, frame: FrameType, channel: u64, bytes: usize) {
        let head = Head {
            frame,
            opens: false,
            last: false,
            kind: 0,
            channel,
            bulk: bytes,
            part: 0,
        };
        frame::encode(&head, &[], &mut self.queue);
        wake(&mut self.task);
    }

    /// Queues a pong with this node's disk fault and the status of its drives.
    pub fn send_pong(&mut self, fault: u8, drives: &[u8]) {
        let head = Head {
            frame: FrameType::Pong,
            opens: false,
            last: false,
            kind: 0,
            channel: 0,
            bulk: fault.into(),
            part: 0,
        };
        frame::encode(&head, drives, &mut self.queue);
        wake(&mut self.task);
    }

    /// Whether the send queue is so long that the peer has evidently stopped reading.
    pub fn is_unread(&self) -> bool {
        self.queue.len() > 2 * LINK_QUEUE_BYTES
    }

    /// Replaces `out` with the next frames to send: the queued frames, and then frames of long messages, round-robin.
    /// It stops at the first frame whose part of the bulk is too large to copy. It then returns that message, and the
    /// range of its bulk that must be written after `out`.
    pub fn next(&mut self, out: &mut Vec<u8>) -> Option<(Outgoing, Range<usize>)> {
        out.clear();
        out.shrink_to(LINK_QUEUE_BYTES);
        std::mem::swap(out, &mut self.queue);

        while let Some(mut outgoing) = self.long_messages.pop_front() {
            match self.entries.get_mut(&outgoing.channel) {
                Some(entry) if !entry.send_refused && !entry.dropped => entry.unannounced = false,
                _ => continue,
            }
            let rest = outgoing.encode_frame(out);
            if !rest.is_empty() {
                return Some((outgoing, rest));
            }
            self.frame_sent(outgoing);
            if out.len() > LINK_QUEUE_BYTES {
                break;
            }
        }
        None
    }

    /// Records that a frame of a message has been sent.
    pub fn frame_sent(&mut self, outgoing: Outgoing) {
        if outgoing.sent < outgoing.message.bulk.len() {
            self.long_messages.push_back(outgoing);
        } else if let Some(entry) = self.entries.get_mut(&outgoing.channel) {
            entry.sending = false;
            entry.local_closed |= outgoing.last;
            wake(&mut entry.sender);
            self.release_if_closed(outgoing.channel);
        }
    }

    /// Polls for the next message of a channel.
    pub fn poll_receive(&mut self, channel: u64, cx: &Context<'_>) -> Poll<Result<Message, End>> {
        let entry = entry_of(&mut self.entries, channel);

        // Asking for the next message shows that the owner has consumed the previous one.
        entry.consumed += std::mem::take(&mut entry.in_use);
        let received = match entry.arrived.pop_front() {
            Some(message) => {
                entry.in_use = cost(message.body.len(), message.bulk.len());
                Poll::Ready(Ok(message))
            }
            None if let Some(end) = entry.remote_end => Poll::Ready(Err(end)),
            None => {
                entry.receiver = Some(cx.waker().clone());
                Poll::Pending
            }
        };

        // Return the consumed bytes to the sender in batches, rather than with one frame for each message.
        if entry.consumed >= share(channel) / 2 && entry.remote_end.is_none() {
            let consumed_bytes = std::mem::take(&mut entry.consumed);
            self.incoming
                .change(channel, &mut entry.held, |held| held - consumed_bytes);
            self.send_control(FrameType::WindowUpdate, channel, consumed_bytes);
        }
        received
    }

    /// Records that the owner has dropped a channel.
    pub fn release(&mut self, channel: u64) {
        let entry = self.entry(channel);
        entry.dropped = true;
        entry.arriving = None;
        entry.arrived = VecDeque::new();

        if entry.unannounced {
            // The other end has never heard of this channel, so it will never close it.
            entry.local_closed = true;
            entry.remote_end = Some(End::Dropped);
        } else if !entry.is_closed() {
            entry.local_closed = true;
            self.send_control(FrameType::Dropped, channel, 0);
        }

        self.release_if_closed(channel);
    }

    fn release_if_closed(&mut self, channel: u64) {
        if let Some(entry) = self
            .entries
            .get_mut(&channel)
            .filter(|entry| entry.is_closed())
        {
            entry.slot = None;
            self.incoming.change(channel, &mut entry.held, |_| 0);
            self.outgoing.change(channel, &mut entry.in_flight, |_| 0);
            if entry.dropped {
                self.entries.remove(&channel);
            }
            self.wake_blocked();
        }
    }

    /// Wakes the senders that may have waited for room in the pool.
    fn wake_blocked(&mut self) {
        for channel in std::mem::take(&mut self.blocked) {
            if let Some(entry) = self.entries.get_mut(&channel) {
                wake(&mut entry.sender);
            }
        }
    }

    /// Processes the header and body of a received frame, but not its part of the bulk.
    ///
    /// # Errors
    /// Returns the [`Fault`] if the frame violates the protocol.
    pub fn receive(&mut self, head: &Head, body: &[u8]) -> Result<(), Fault> {
        match (head.frame, self.entries.get_mut(&head.channel)) {
            // Channels that the other end opens have even ids.
            (FrameType::Message, None) if head.opens && head.channel.is_multiple_of(2) => {
                let slots = if head.channel & STREAM == 0 {
                    &self.calls
                } else {
                    &self.streams
                };
                let mut entry = Entry::new(slots.try_acquire(1).ok_or(Fault::Channels)?);
                entry.begin(head, body, &mut self.incoming)?;
                self.entries.insert(head.channel, entry);
            }
            (FrameType::Message, Some(entry)) if !head.opens => {
                entry.begin(head, body, &mut self.incoming)?
            }
            (FrameType::Continuation, Some(entry)) if !head.opens => match &entry.arriving {
                Some(Arriving { message, filled }) if head.part <= message.bulk.len() - filled => {}
                None if entry.dropped => {}
                _ => return Err(Fault::Order),
            },
            (FrameType::WindowUpdate, Some(entry)) => {
                self.outgoing
                    .change(head.channel, &mut entry.in_flight, |bytes| {
                        bytes.saturating_sub(head.bulk)
                    });
                wake(&mut entry.sender);
                self.wake_blocked();
            }
            (FrameType::Dropped, Some(entry)) => {
                if entry.remote_end.is_none() {
                    entry.arrived.clear();
                }
                entry.end(End::Dropped);

                // If this end opened the channel, close it now. Its owner may be waiting for a slow client, and must
                // not keep its part of the pool for that long.
                let is_opener = !head.channel.is_multiple_of(2);
                if is_opener && !entry.local_closed {
                    entry.local_closed = true;
                    self.send_control(FrameType::Dropped, head.channel, 0);
                }
                self.release_if_closed(head.channel);
            }
            // The peer sent these before it knew that the channel was closed.
            (FrameType::WindowUpdate | FrameType::Dropped, None) => {}
            _ => return Err(Fault::Order),
        }
        Ok(())
    }

    /// Returns a channel's incomplete message; `None` if there is none or it is being discarded.
    pub fn arriving(&mut self, channel: u64) -> Option<&mut Arriving> {
        self.entries.get_mut(&channel)?.arriving.as_mut()
    }

    /// Records that a frame, including its part of the bulk, has been received completely.
    pub fn complete(&mut self, head: &Head) {
        let Some(entry) = self.entries.get_mut(&head.channel) else {
            return;
        };

        if let Some(whole) = entry
            .arriving
            .take_if(|arriving| arriving.filled == arriving.message.bulk.len())
        {
            entry.arrived.push_back(whole.message);
            wake(&mut entry.receiver);
        }

        if head.last {
            entry.remote_end = Some(End::Finished);
            wake(&mut entry.receiver);
            self.release_if_closed(head.channel);
        }
    }

    /// Ends all channels, because the link is broken.
    pub fn end(&mut self) {
        self.queue = Vec::new();
        self.long_messages = VecDeque::new();
        for entry in self.entries.values_mut() {
            entry.end(End::Broken);
            entry.slot = None;
        }
    }
}
