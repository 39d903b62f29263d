//! Multiplexes many channels over one connection between two nodes, with flow control and pings.
//!
//! A [`Link`] is one end of the connection, driven by one task. Either end opens channels, which carry messages in both
//! directions. A message has a small body, encoded by the higher layer, and an optional bulk: a run of data blocks.
//!
//! A channel is either a *call* or a *stream*. A link allows a limited number of each kind, so an open channel occupies
//! a *slot*. A call completes without waiting for an S3 client, so callers may wait for a slot. A stream lasts as long
//! as a client needs it, and is rejected if no slot is free. No slot is thus awaited that a client can hold
//! indefinitely, which rules out deadlock, on one link or across several.
//!
//! Guarantees:
//! - A channel whose messages are not received blocks neither other channels nor pings.
//! - A small message waits for at most one frame of a long message.
//! - Blocks are read directly into the buffer that the receiver gets.
//! - The memory that a peer can make this node use is bounded, and a protocol violation ([`Fault`]) disconnects it.
//! - A peer that neither answers pings nor uses a channel for a second counts as down, even if its kernel still
//!   acknowledges TCP segments.
//!
//! Not handled here: authentication, the meaning of messages, and block checksums ([`crate::frame`]).

mod frame;
mod table;
mod task;

use std::cell::{Cell, OnceCell, RefCell};
use std::future::poll_fn;
use std::io;
use std::ops::{AddAssign, Deref};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

pub use frame::Fault;
use table::{Outgoing, Table};
use task::Task;

use crate::buf::Buf;
use crate::drives::{DiskFault, DriveStatus, NodeDrives};
use crate::io::{Event, Permit, Semaphore, Stream, spawn_urgent};
use crate::limits::{
    LINK_BODY_BYTES, LINK_BULK_BYTES, LINK_BYTES_PER_SECOND, LINK_CALLS, LINK_CONGESTED_INTERVALS,
    LINK_QUEUEING_DELAY, LINK_STREAMS, QUEUE_TIMEOUT,
};

/// A message of a channel.
#[derive(Debug)]
pub struct Message<B = Buf> {
    /// The message kind, defined by the higher layer.
    pub kind: u16,
    /// At most [`LINK_BODY_BYTES`].
    pub body: Vec<u8>,
    /// Blocks, at most [`LINK_BULK_BYTES`]; [`Buf::empty`] if there are none.
    pub bulk: B,
}

impl<B: Into<Bulk>> Message<B> {
    fn into_outgoing(self) -> Message<Bulk> {
        Message {
            kind: self.kind,
            body: self.body,
            bulk: self.bulk.into(),
        }
    }
}

/// The bulk of a message that is being sent.
pub enum Bulk {
    /// Blocks that only this message needs.
    Owned(Buf),
    /// Blocks that are shared with other users.
    Shared(Arc<Buf>),
}

impl From<Buf> for Bulk {
    fn from(blocks: Buf) -> Bulk {
        Bulk::Owned(blocks)
    }
}

impl From<Arc<Buf>> for Bulk {
    fn from(blocks: Arc<Buf>) -> Bulk {
        Bulk::Shared(blocks)
    }
}

impl Deref for Bulk {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Bulk::Owned(blocks) => blocks,
            Bulk::Shared(blocks) => blocks,
        }
    }
}

/// Why nothing more can be sent to a channel, or received from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum End {
    /// The other end has sent its last message.
    #[error("the other node has finished sending")]
    Finished,
    /// The other end has dropped the channel.
    #[error("the other node has closed the channel")]
    Dropped,
    /// The link is broken.
    #[error("the connection to the other node is broken")]
    Broken,
    /// The link has no free slot. Nothing was sent.
    #[error("all channels to the other node are in use")]
    Busy,
}

/// Bytes transferred over a connection, excluding TLS overhead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Bytes sent by this end.
    pub sent: u64,
    /// Bytes received by this end.
    pub received: u64,
}

impl AddAssign for Traffic {
    fn add_assign(&mut self, other: Traffic) {
        self.sent += other.sent;
        self.received += other.received;
    }
}

/// The two kinds of channels, each with its own slots.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ChannelKind {
    /// One request and its reply.
    Call,
    /// Any number of messages in both directions.
    Stream,
}

/// The position of a message among those that one end sends on a channel.
#[derive(Clone, Copy)]
enum Position {
    /// Opens the channel, and more messages may follow.
    First,
    Middle,
    /// Ends this direction of the channel.
    Last,
    /// Opens the channel and ends this direction of it.
    Only,
}

/// The state shared by the link's task and all users of the link.
struct LinkState {
    table: RefCell<Table>,
    /// Calls and streams that this end may still open.
    calls: Semaphore,
    streams: Semaphore,
    /// The latest and the shortest round-trip time of a ping.
    round_trip: Cell<Option<Duration>>,
    min_round_trip: Cell<Duration>,
    /// The number of ping intervals that have ended with a ping unanswered, since a ping was last answered promptly.
    late_intervals: Cell<u32>,
    /// The drives whose status this end reports in its pongs.
    drives: OnceCell<Arc<NodeDrives>>,
    /// The status of the other end's drives in its last pong; `None` before the first.
    peer_drives: RefCell<Option<Vec<u8>>>,
    /// The fault of the disk with the other end's metadata in its last pong.
    peer_fault: Cell<Option<DiskFault>>,
    traffic: Cell<Traffic>,
    reason: OnceCell<Rc<io::Error>>,
    broke: Event,
}

impl LinkState {
    fn record_round_trip(&self, round_trip: Duration) {
        let is_first = self.round_trip.replace(Some(round_trip)).is_none();
        if is_first || round_trip < self.min_round_trip.get() {
            self.min_round_trip.set(round_trip);
        }
        if round_trip < self.min_round_trip.get() + LINK_QUEUEING_DELAY {
            self.late_intervals.set(0);
        }
    }

    fn bandwidth_delay(&self) -> usize {
        (self.min_round_trip.get().as_secs_f64() * LINK_BYTES_PER_SECOND as f64) as usize
    }
}

/// One end of a connection between two nodes. The connection is closed when all clones and channels are dropped.
#[derive(Clone)]
pub struct Link(Rc<LinkState>);

impl Link {
    /// Starts a link on a connection; the other end must do the same. `serve` is called with every channel that the
    /// other end opens. It must not block, nor own this link, which would form a reference cycle.
    pub fn start(connection: Stream, serve: impl Fn(Channel) + 'static) -> Link {
        let shared = Rc::new(LinkState {
            table: RefCell::new(Table::new()),
            calls: Semaphore::new(LINK_CALLS),
            streams: Semaphore::new(LINK_STREAMS),
            round_trip: Cell::new(None),
            min_round_trip: Cell::default(),
            late_intervals: Cell::default(),
            drives: OnceCell::new(),
            peer_fault: Cell::default(),
            peer_drives: RefCell::default(),
            traffic: Cell::default(),
            reason: OnceCell::new(),
            broke: Event::new(),
        });
        spawn_urgent(Task::new(shared.clone(), connection, serve).run());
        Link(shared)
    }

    /// Opens a stream with its first message.
    ///
    /// # Errors
    /// Returns [`End::Busy`] if [`LINK_STREAMS`] streams are already open, and [`End::Broken`] if the link is broken.
    ///
    /// # Panics
    /// Panics if the message is too long, as does every method that sends a message.
    pub async fn open(&self, first: Message) -> Result<Channel, End> {
        let slot = self.0.streams.try_acquire(1).ok_or(End::Busy)?;
        self.begin(slot, first, ChannelKind::Stream).await
    }

    /// Sends a request and returns its reply, which the other end sends with [`Channel::finish`]. If both are small,
    /// the call takes only two frames.
    ///
    /// # Errors
    /// Returns [`End::Dropped`] if the other end does not reply, [`End::Busy`] if no slot becomes free within
    /// [`QUEUE_TIMEOUT`], and [`End::Broken`] if the link is broken.
    pub async fn call(&self, request: Message<impl Into<Bulk>>) -> Result<Message, End> {
        self.begin_call(request).await?.receive().await
    }

    /// Sends a request as [`Link::call`] does, but returns the channel on which the reply will arrive. Once this method
    /// has returned, no later message can overtake the request.
    ///
    /// # Errors
    /// Returns the errors of [`Link::call`].
    pub async fn send(&self, request: Message) -> Result<Channel, End> {
        let channel = self.begin_call(request).await?;
        // Wait until the whole request has been handed to the connection. If the channel has ended, the caller finds
        // out when it receives.
        channel.wait_for_window(0).await.ok();
        Ok(channel)
    }

    async fn begin_call(&self, request: Message<impl Into<Bulk>>) -> Result<Channel, End> {
        let slot = self
            .0
            .calls
            .acquire_within(1, QUEUE_TIMEOUT)
            .await
            .ok_or(End::Busy)?;
        self.begin(slot, request, ChannelKind::Call).await
    }

    async fn begin(
        &self,
        slot: Permit,
        first: Message<impl Into<Bulk>>,
        kind: ChannelKind,
    ) -> Result<Channel, End> {
        if self.is_broken() {
            return Err(End::Broken);
        }

        let id = self.0.table.borrow_mut().open(slot, kind);
        let channel = Channel {
            link: self.clone(),
            id,
        };

        let position = match kind {
            ChannelKind::Call => Position::Only,
            ChannelKind::Stream => Position::First,
        };
        channel.push(first, position).await?;
        Ok(channel)
    }

    /// How long the last answered ping took.
    pub fn round_trip(&self) -> Option<Duration> {
        self.0.round_trip.get()
    }

    /// The shortest time that a ping took, which excludes queueing; zero before the first.
    pub fn min_round_trip(&self) -> Duration {
        self.0.min_round_trip.get()
    }

    /// Whether pings have been delayed by queueing for some seconds, because more is sent than the
    /// network carries. Slow disks on the other node cannot cause this, because pings do not wait
    /// for them.
    pub fn is_congested(&self) -> bool {
        self.0.late_intervals.get() >= LINK_CONGESTED_INTERVALS
    }

    /// Whether pings are answered without queueing delay. A single late ping interval is tolerated.
    pub fn is_prompt(&self) -> bool {
        self.0.late_intervals.get() <= 1
    }

    /// The bytes that must be in flight to use [`LINK_BYTES_PER_SECOND`]: the bandwidth-delay product.
    pub fn bandwidth_delay(&self) -> usize {
        self.0.bandwidth_delay()
    }

    /// Reports the status of these drives to the other end from now on.
    pub fn report_drives(&self, drives: &Arc<NodeDrives>) {
        self.0.drives.get_or_init(|| drives.clone());
    }

    /// The fault of the disk with the other node's metadata when it last answered a ping.
    pub fn disk_fault(&self) -> Option<DiskFault> {
        self.0.peer_fault.get()
    }

    /// The status of one of the other node's drives when it last answered a ping. Before the first
    /// answer, a drive counts as working and unverified.
    pub fn drive_status(&self, number: u16) -> DriveStatus {
        match &*self.0.peer_drives.borrow() {
            Some(report) => DriveStatus::in_report(report, number),
            None => DriveStatus::default(),
        }
    }

    /// Returns the bytes sent and received on this link.
    pub fn traffic(&self) -> Traffic {
        self.0.traffic.get()
    }

    /// Closes the connection and all of its channels.
    pub fn close(&self) {
        self.0
            .reason
            .get_or_init(|| Rc::new(io::ErrorKind::ConnectionAborted.into()));
        let task = self.0.table.borrow_mut().task.take();
        if let Some(task) = task {
            task.wake();
        }
    }

    /// Whether the connection has ended.
    pub fn is_broken(&self) -> bool {
        self.0.reason.get().is_some()
    }

    /// Whether the connection has ended other than by [`Link::close`].
    pub fn has_failed(&self) -> bool {
        self.0
            .reason
            .get()
            .is_some_and(|reason| reason.kind() != io::ErrorKind::ConnectionAborted)
    }

    /// Waits until the connection has ended, and returns the reason: a socket error, [`io::ErrorKind::TimedOut`] if the
    /// peer stopped responding, or [`io::ErrorKind::InvalidData`] with a [`Fault`] if it violated the protocol.
    pub async fn broken(&self) -> Rc<io::Error> {
        loop {
            if let Some(reason) = self.0.reason.get() {
                return reason.clone();
            }
            self.0.broke.wait().await;
            // A waiter consumes the notification, so pass it on to the next.
            self.0.broke.notify();
        }
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        // The only other reference belongs to the link's task. Wake the task, so that it sees that
        // the link has no users and ends.
        if Rc::strong_count(&self.0) == 2
            && let Some(task) = self.0.table.borrow_mut().task.take()
        {
            task.wake();
        }
    }
}

/// One end of a channel. Dropping it cancels the messages in flight; the other end notices when it next sends or
/// receives.
pub struct Channel {
    link: Link,
    id: u64,
}

impl Channel {
    /// The link that carries the channel.
    pub fn link(&self) -> &Link {
        &self.link
    }

    /// Sends a message. Waits while the flow-control window is full.
    ///
    /// # Errors
    /// Fails if the other end has stopped receiving.
    pub async fn send(&mut self, message: Message) -> Result<(), End> {
        self.push(message, Position::Middle).await
    }

    /// Sends the last message, and waits until it has been handed to the connection.
    ///
    /// # Errors
    /// Fails if the other end has stopped receiving.
    pub async fn finish(self, last: Message) -> Result<(), End> {
        self.push(last, Position::Last).await?;
        self.wait_for_window(0).await
    }

    /// Receives the next message.
    ///
    /// # Errors
    /// Returns the reason why the channel ended. Messages that arrived before an [`End::Dropped`] are discarded.
    pub async fn receive(&mut self) -> Result<Message, End> {
        poll_fn(|cx| self.link.0.table.borrow_mut().poll_receive(self.id, cx)).await
    }

    async fn push(&self, message: Message<impl Into<Bulk>>, position: Position) -> Result<(), End> {
        let message = message.into_outgoing();
        let body = message.body.len();
        let bulk = message.bulk.len();
        assert!(
            body <= LINK_BODY_BYTES && bulk <= LINK_BULK_BYTES,
            "a message with {body} body bytes and {bulk} bulk bytes is too long for a link"
        );

        self.wait_for_window(table::cost(body, bulk)).await?;
        self.link.0.table.borrow_mut().send(Outgoing {
            channel: self.id,
            message,
            opens: matches!(position, Position::First | Position::Only),
            last: matches!(position, Position::Last | Position::Only),
            sent: 0,
        });
        Ok(())
    }

    async fn wait_for_window(&self, bytes: usize) -> Result<(), End> {
        poll_fn(|cx| self.link.0.table.borrow_mut().poll_room(self.id, bytes, cx)).await
    }
}

impl Drop for Channel {
    fn drop(&mut self) {
        self.link.0.table.borrow_mut().release(self.id);
    }
}

#[cfg(test)]
mod tests;
