//! The channels of a link as one of its ends knows them, and what they send next. No I/O and no time.
//!
//! Each end ends a channel once: by its last message, or by dropping it. When both have, the channel gives back its slot.
//! Ids are never used again, so nothing that arrives late can be taken for part of a newer channel.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::task::{Context, Poll, Waker};

use hashbrown::HashMap;

use super::frame::{self, Fault, FrameType, Head};
use super::{End, Message};
use crate::FixedState;
use crate::buf::Buf;
use crate::io::{ALIGNMENT, Permit, Semaphore};
use crate::limits::{
    LINK_BULK_BYTES, LINK_CALLS, LINK_FRAME_BYTES, LINK_POOL_BYTES, LINK_QUEUE_BYTES, LINK_SHARE_BYTES,
    LINK_STREAM_SHARE_BYTES, LINK_STREAMS, LINK_WINDOW_BYTES,
};

/// A message of at most so many bytes is copied to the other small ones, to be written together with them: that costs less
/// than a write of its own.
const SMALL_BYTES: usize = 16 << 10;
/// So much of a long message is copied behind its head, which would otherwise travel as a packet of its own, bytes.
const LEAD_BYTES: usize = 4096;
/// Memory that an empty message takes, rounded up.
const MESSAGE_BYTES: usize = 128;

/// The bit of a channel's id that marks a stream.
pub const STREAM: u64 = 1 << 63;

/// The part of its window that a channel has to itself, bytes.
fn share(channel: u64) -> usize {
    if channel & STREAM == 0 { LINK_SHARE_BYTES } else { LINK_STREAM_SHARE_BYTES }
}

/// What a message takes of its channel's window: at least the memory that it needs at the receiver, bytes.
pub fn cost(body: usize, bulk: usize) -> usize {
    MESSAGE_BYTES + body + bulk.next_multiple_of(ALIGNMENT)
}

/// A message on its way out.
pub struct Turn {
    /// Its channel.
    pub channel: u64,
    /// The message.
    pub message: Message,
    /// Whether it opens the channel.
    pub opens: bool,
    /// Whether it is the last one that this end sends there.
    pub last: bool,
    /// Bytes of its bulk that are in frames already.
    pub sent: usize,
}

impl Turn {
    /// Appends the next frame to `out`, but for the end of its part of the bulk, whose place it returns.
    fn put(&mut self, out: &mut Vec<u8>) -> Range<usize> {
        let Message { kind, body, bulk } = &self.message;
        let start = self.sent;
        let part = (bulk.len() - start).min(LINK_FRAME_BYTES);
        self.sent += part;
        let head = Head {
            frame: if start == 0 { FrameType::Message } else { FrameType::More },
            opens: self.opens && start == 0,
            last: self.last && self.sent == bulk.len(),
            kind: *kind,
            channel: self.channel,
            bulk: bulk.len(),
            part,
        };
        frame::encode(&head, if start == 0 { body } else { &[] }, out);
        let copied = start + if part <= SMALL_BYTES { part } else { LEAD_BYTES };
        out.extend_from_slice(&bulk[start..copied]);
        copied..self.sent
    }
}

/// A message whose bulk is not complete.
pub struct Arriving {
    message: Message,
    /// Bytes of the bulk that are there.
    pub filled: usize,
}

impl Arriving {
    /// Where the next `length` bytes go.
    pub fn space(&mut self, length: usize) -> &mut [u8] {
        &mut self.message.bulk[self.filled..self.filled + length]
    }
}

#[derive(Default)]
struct Entry {
    slot: Option<Permit>,
    /// Whether its owner here has dropped the channel.
    dropped: bool,
    /// Whether this end has opened it, and no frame has told the other end yet.
    unannounced: bool,
    /// Whether this end has ended it.
    said: bool,
    /// How the other end has ended it.
    heard: Option<End>,
    /// Whether the other end takes nothing more.
    deaf: bool,
    /// Whether a message is on its way out.
    sending: bool,
    /// What was sent and the other end is not known to have finished with, bytes.
    in_flight: usize,
    arriving: Option<Arriving>,
    arrived: VecDeque<Message>,
    /// What has arrived, but for what the other end was told to be finished with, bytes.
    held: usize,
    /// The message that the owner received last and may still be using, bytes.
    in_use: usize,
    /// What the owner has finished with since the other end was told, bytes.
    finished: usize,
    sender: Option<Waker>,
    receiver: Option<Waker>,
}

impl Entry {
    fn new(slot: Permit) -> Entry {
        Entry { slot: Some(slot), ..Entry::default() }
    }

    fn is_over(&self) -> bool {
        self.said && self.heard.is_some()
    }

    /// Notes that the other end neither sends nor takes anything more.
    fn end(&mut self, how: End) {
        self.deaf = true;
        if self.heard.is_none() {
            self.heard = Some(how);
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
        if self.heard.is_some() || self.arriving.is_some() || head.part > head.bulk {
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
        let message = Message { kind: head.kind, body: body.to_vec(), bulk };
        self.arriving = Some(Arriving { message, filled: 0 });
        Ok(())
    }
}

/// What all channels have under way in one direction beyond their shares, bytes.
#[derive(Default)]
struct Pool(usize);

impl Pool {
    /// Whether a channel that has `bytes` under way may have `more`.
    fn has_room(&self, channel: u64, bytes: usize, more: usize) -> bool {
        let pooled = |bytes: usize| bytes.saturating_sub(share(channel));
        let extra = pooled(bytes + more) - pooled(bytes);
        bytes + more <= LINK_WINDOW_BYTES && (extra == 0 || self.0 + extra <= LINK_POOL_BYTES)
    }

    /// Changes what a channel has under way.
    fn change(&mut self, channel: u64, bytes: &mut usize, change: impl FnOnce(usize) -> usize) {
        let to = change(*bytes);
        self.0 = self.0 + to.saturating_sub(share(channel)) - bytes.saturating_sub(share(channel));
        *bytes = to;
    }
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

type Entries = HashMap<u64, Entry, FixedState>;

fn known(entries: &mut Entries, channel: u64) -> &mut Entry {
    entries.get_mut(&channel).unwrap_or_else(|| unreachable!("it stays until its owner drops it"))
}

/// The channels of one end.
pub struct Table {
    entries: Entries,
    /// The channel that this end opened last.
    opened: u64,
    /// Calls and streams that the other end may still open.
    calls: Semaphore,
    streams: Semaphore,
    /// Of what is in flight.
    outgoing: Pool,
    /// Of what is held.
    incoming: Pool,
    /// The channels whose senders wait for room.
    blocked: BTreeSet<u64>,
    /// Whole frames, which leave next.
    queue: Vec<u8>,
    /// Long messages that are on their way, the next one first.
    turns: VecDeque<Turn>,
    /// The link's task, while it waits.
    pub task: Option<Waker>,
}

impl Table {
    /// No channels.
    pub fn new() -> Table {
        Table {
            entries: HashMap::with_hasher(FixedState),
            // Odd, as all channels that this end opens.
            opened: 1,
            calls: Semaphore::new(LINK_CALLS),
            streams: Semaphore::new(LINK_STREAMS),
            outgoing: Pool::default(),
            incoming: Pool::default(),
            blocked: BTreeSet::new(),
            queue: Vec::new(),
            turns: VecDeque::new(),
            task: None,
        }
    }

    fn entry(&mut self, channel: u64) -> &mut Entry {
        known(&mut self.entries, channel)
    }

    /// Begins a channel.
    pub fn open(&mut self, slot: Permit, is_stream: bool) -> u64 {
        self.opened += 2;
        let channel = if is_stream { self.opened | STREAM } else { self.opened };
        self.entries.insert(channel, Entry { unannounced: true, ..Entry::new(slot) });
        channel
    }

    /// Waits until the last message has left and there is room for one that costs `bytes`.
    pub fn poll_room(&mut self, channel: u64, bytes: usize, cx: &Context<'_>) -> Poll<Result<(), End>> {
        let entry = self.entry(channel);
        if let Some(end) = entry.heard.filter(|_| entry.deaf) {
            return Poll::Ready(Err(end));
        }
        let (sending, in_flight) = (entry.sending, entry.in_flight);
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
    pub fn send(&mut self, mut turn: Turn) {
        let (body, bulk) = (turn.message.body.len(), turn.message.bulk.len());
        let entry = known(&mut self.entries, turn.channel);
        self.outgoing.change(turn.channel, &mut entry.in_flight, |bytes| bytes + cost(body, bulk));
        entry.sending = true;
        if body + bulk <= SMALL_BYTES && self.queue.len() < LINK_QUEUE_BYTES {
            entry.unannounced = false;
            turn.put(&mut self.queue);
            self.left(turn);
        } else {
            self.turns.push_back(turn);
        }
        wake(&mut self.task);
    }

    /// Sends a frame without a message.
    pub fn notify(&mut self, frame: FrameType, channel: u64, bytes: usize) {
        let head = Head { frame, opens: false, last: false, kind: 0, channel, bulk: bytes, part: 0 };
        frame::encode(&head, &[], &mut self.queue);
        wake(&mut self.task);
    }

    /// Whether more is queued than for any node that reads what it is sent.
    pub fn is_unread(&self) -> bool {
        self.queue.len() > 2 * LINK_QUEUE_BYTES
    }

    /// Replaces `out` by the frames that leave next: all small ones, then one of a long message. The end of that one's part
    /// follows them: its place in the bulk is returned.
    pub fn next(&mut self, out: &mut Vec<u8>) -> Option<(Turn, Range<usize>)> {
        out.clear();
        out.shrink_to(LINK_QUEUE_BYTES);
        std::mem::swap(out, &mut self.queue);
        while let Some(mut turn) = self.turns.pop_front() {
            match self.entries.get_mut(&turn.channel) {
                Some(entry) if !entry.deaf && !entry.dropped => entry.unannounced = false,
                _ => continue,
            }
            let rest = turn.put(out);
            if !rest.is_empty() {
                return Some((turn, rest));
            }
            self.left(turn);
            if out.len() > LINK_QUEUE_BYTES {
                break;
            }
        }
        None
    }

    /// Notes that a frame of a message has left.
    pub fn left(&mut self, turn: Turn) {
        if turn.sent < turn.message.bulk.len() {
            self.turns.push_back(turn);
        } else if let Some(entry) = self.entries.get_mut(&turn.channel) {
            entry.sending = false;
            entry.said |= turn.last;
            wake(&mut entry.sender);
            self.settle(turn.channel);
        }
    }

    /// The next message.
    pub fn poll_receive(&mut self, channel: u64, cx: &Context<'_>) -> Poll<Result<Message, End>> {
        let entry = known(&mut self.entries, channel);
        entry.finished += std::mem::take(&mut entry.in_use);
        let received = match entry.arrived.pop_front() {
            Some(message) => {
                entry.in_use = cost(message.body.len(), message.bulk.len());
                Poll::Ready(Ok(message))
            }
            None if let Some(end) = entry.heard => Poll::Ready(Err(end)),
            None => {
                entry.receiver = Some(cx.waker().clone());
                Poll::Pending
            }
        };
        if entry.finished >= share(channel) / 2 && entry.heard.is_none() {
            let finished = std::mem::take(&mut entry.finished);
            self.incoming.change(channel, &mut entry.held, |held| held - finished);
            self.notify(FrameType::Taken, channel, finished);
        }
        received
    }

    /// Notes that the owner has dropped a channel.
    pub fn release(&mut self, channel: u64) {
        let entry = self.entry(channel);
        entry.dropped = true;
        entry.arriving = None;
        entry.arrived = VecDeque::new();
        if entry.unannounced {
            // The other end will never end a channel that it does not know.
            (entry.said, entry.heard) = (true, Some(End::Dropped));
        } else if !entry.is_over() {
            entry.said = true;
            self.notify(FrameType::Dropped, channel, 0);
        }
        self.settle(channel);
    }

    fn settle(&mut self, channel: u64) {
        if let Some(entry) = self.entries.get_mut(&channel).filter(|entry| entry.is_over()) {
            entry.slot = None;
            self.incoming.change(channel, &mut entry.held, |_| 0);
            self.outgoing.change(channel, &mut entry.in_flight, |_| 0);
            if entry.dropped {
                self.entries.remove(&channel);
            }
            self.make_room();
        }
    }

    /// Wakes the senders that may have waited for room in the pool.
    fn make_room(&mut self) {
        for channel in std::mem::take(&mut self.blocked) {
            if let Some(entry) = self.entries.get_mut(&channel) {
                wake(&mut entry.sender);
            }
        }
    }

    /// Takes a frame of the other end, but for its part of the bulk.
    ///
    /// # Errors
    /// The rule that it breaks.
    pub fn receive(&mut self, head: &Head, body: &[u8]) -> Result<(), Fault> {
        match (head.frame, self.entries.get_mut(&head.channel)) {
            // The id must be one of the other end's.
            (FrameType::Message, None) if head.opens && head.channel.is_multiple_of(2) => {
                let slots = if head.channel & STREAM == 0 { &self.calls } else { &self.streams };
                let mut entry = Entry::new(slots.try_acquire(1).ok_or(Fault::Channels)?);
                entry.begin(head, body, &mut self.incoming)?;
                self.entries.insert(head.channel, entry);
            }
            (FrameType::Message, Some(entry)) if !head.opens => {
                entry.begin(head, body, &mut self.incoming)?
            }
            (FrameType::More, Some(entry)) if !head.opens => match &entry.arriving {
                Some(Arriving { message, filled }) if head.part <= message.bulk.len() - filled => {}
                None if entry.dropped => {}
                _ => return Err(Fault::Order),
            },
            (FrameType::Taken, Some(entry)) => {
                self.outgoing
                    .change(head.channel, &mut entry.in_flight, |bytes| bytes.saturating_sub(head.bulk));
                wake(&mut entry.sender);
                self.make_room();
            }
            (FrameType::Dropped, Some(entry)) => {
                if entry.heard.is_none() {
                    entry.arrived.clear();
                }
                entry.end(End::Dropped);
                // The opener may be waiting for a slow client, and must not keep its part of the pool until then.
                if !head.channel.is_multiple_of(2) && !std::mem::replace(&mut entry.said, true) {
                    self.notify(FrameType::Dropped, head.channel, 0);
                }
                self.settle(head.channel);
            }
            // They were sent before the other end knew that the channel is over.
            (FrameType::Taken | FrameType::Dropped, None) => {}
            _ => return Err(Fault::Order),
        }
        Ok(())
    }

    /// The unfinished message of a channel, unless nobody wants it.
    pub fn arriving(&mut self, channel: u64) -> Option<&mut Arriving> {
        self.entries.get_mut(&channel)?.arriving.as_mut()
    }

    /// Notes that all of a frame with a part of a message has arrived.
    pub fn complete(&mut self, head: &Head) {
        let Some(entry) = self.entries.get_mut(&head.channel) else { return };
        if let Some(whole) = entry.arriving.take_if(|it| it.filled == it.message.bulk.len()) {
            entry.arrived.push_back(whole.message);
            wake(&mut entry.receiver);
        }
        if head.last {
            entry.heard = Some(End::Finished);
            wake(&mut entry.receiver);
            self.settle(head.channel);
        }
    }

    /// Ends all channels, because the link is broken.
    pub fn end(&mut self) {
        self.queue = Vec::new();
        self.turns = VecDeque::new();
        for entry in self.entries.values_mut() {
            entry.end(End::Broken);
            entry.slot = None;
        }
    }
}
