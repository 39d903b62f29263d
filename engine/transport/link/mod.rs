//! Many channels over one connection between two nodes.
//!
//! A [`Link`] is one end of the connection. Either end opens channels, on which messages go both ways: a small body that
//! the layer above encodes, and perhaps a run of blocks. One task per end reads and writes.
//!
//! A channel is a call or a stream, and each kind has its own slots. A call ends without help from a client, so callers may
//! wait for a slot. A stream lasts as long as a client takes, and is refused if no slot is free. So no cycle of waits can
//! form, on one link or across several.
//!
//! Promises: a channel whose messages are not taken holds up neither other channels nor pings; a small message waits for
//! at most one frame of long ones; blocks are received into the buffer that the receiver gets; what the other node can
//! make this one hold is bounded, and it is disconnected when it breaks a rule ([`Fault`]); a node that neither answers
//! pings nor uses a channel for a second counts as gone, even if its kernel still acknowledges what it is sent.
//!
//! Left to others: who the other node is, what the messages mean, and whether the blocks are intact
//! ([`crate::frame`]).

mod frame;
mod table;
mod task;

use std::cell::{Cell, OnceCell, RefCell};
use std::future::poll_fn;
use std::ops::AddAssign;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

pub use frame::Fault;
use table::{Table, Turn};
use task::Task;

use crate::buf::Buf;
use crate::io::{DiskFault, DiskSpace, Event, Permit, Semaphore, Stream, spawn};
use crate::limits::{LINK_BODY_BYTES, LINK_BULK_BYTES, LINK_CALLS, LINK_STREAMS, QUEUE_TIMEOUT};

/// A message of a channel.
#[derive(Debug)]
pub struct Message {
    /// What it is, for the layer above.
    pub kind: u16,
    /// At most [`LINK_BODY_BYTES`].
    pub body: Vec<u8>,
    /// Blocks, at most [`LINK_BULK_BYTES`]; [`Buf::empty`] if there are none.
    pub bulk: Buf,
}

/// Why nothing more can be sent to a channel, or received from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The other end has sent its last message.
    Finished,
    /// The other end has dropped the channel.
    Dropped,
    /// The link is broken.
    Broken,
    /// The link has no free slot. Nothing was sent.
    Busy,
}

impl fmt::Display for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            End::Finished => "the other node has finished",
            End::Dropped => "the other node has given up",
            End::Broken => "the connection to the other node is broken",
            End::Busy => "all channels to the other node are in use",
        })
    }
}

impl std::error::Error for End {}

/// Bytes that went over a connection, but for what TLS adds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// From this end.
    pub sent: u64,
    /// To this end.
    pub received: u64,
}

impl AddAssign for Traffic {
    fn add_assign(&mut self, other: Traffic) {
        self.sent += other.sent;
        self.received += other.received;
    }
}

/// What the link's task shares with everybody who uses the link.
struct Shared {
    table: RefCell<Table>,
    /// Calls and streams that this end may still open.
    calls: Semaphore,
    streams: Semaphore,
    round_trip: Cell<Option<Duration>>,
    /// The disk whose state this end reports in its pongs.
    disk: OnceCell<Arc<DiskSpace>>,
    /// The state of the other end's disk in its last pong.
    is_full_there: Cell<bool>,
    fault_there: Cell<Option<DiskFault>>,
    traffic: Cell<Traffic>,
    reason: OnceCell<Rc<io::Error>>,
    broke: Event,
}

/// One end of a connection between two nodes. The connection is closed when all clones and channels are dropped.
#[derive(Clone)]
pub struct Link(Rc<Shared>);

impl Link {
    /// Begins to use a connection whose other end does the same. `serve` gets every channel that the other end opens. It
    /// must not block, nor own this link, which keeps it.
    pub fn start(connection: Stream, serve: impl Fn(Channel) + 'static) -> Link {
        let shared = Rc::new(Shared {
            table: RefCell::new(Table::new()),
            calls: Semaphore::new(LINK_CALLS),
            streams: Semaphore::new(LINK_STREAMS),
            round_trip: Cell::new(None),
            disk: OnceCell::new(),
            fault_there: Cell::default(),
            is_full_there: Cell::default(),
            traffic: Cell::default(),
            reason: OnceCell::new(),
            broke: Event::new(),
        });
        spawn(Task::new(shared.clone(), connection, serve).run());
        Link(shared)
    }

    /// Opens a stream with its first message.
    ///
    /// # Errors
    /// [`End::Busy`] if [`LINK_STREAMS`] are open, [`End::Broken`].
    ///
    /// # Panics
    /// If the message is too long; so do all that send one.
    pub async fn open(&self, first: Message) -> Result<Channel, End> {
        if crate::canary!("hold-waits-for-a-second-channel") {
            return self.begin(self.0.calls.acquire(1).await, first, false).await;
        }
        let slot = self.0.streams.try_acquire(1).ok_or(End::Busy)?;
        self.begin(slot, first, false).await
    }

    /// Sends a request and returns its reply, which the other end sends by [`Channel::finish`]: two frames in all, if they
    /// are small.
    ///
    /// # Errors
    /// [`End::Dropped`] if there is no reply, [`End::Busy`] after [`QUEUE_TIMEOUT`] without a slot, [`End::Broken`].
    pub async fn call(&self, request: Message) -> Result<Message, End> {
        let slot = self.0.calls.acquire_within(1, QUEUE_TIMEOUT).await.ok_or(End::Busy)?;
        self.begin(slot, request, true).await?.receive().await
    }

    async fn begin(&self, slot: Permit, first: Message, last: bool) -> Result<Channel, End> {
        if self.is_broken() {
            return Err(End::Broken);
        }
        let id = self.0.table.borrow_mut().open(slot, !last);
        let channel = Channel { link: self.clone(), id };
        channel.push(first, true, last).await?;
        Ok(channel)
    }

    /// How long the last answered ping took.
    pub fn round_trip(&self) -> Option<Duration> {
        self.0.round_trip.get()
    }

    /// Reports the state of this disk to the other end from now on.
    pub fn report_disk(&self, disk: &Arc<DiskSpace>) {
        self.0.disk.get_or_init(|| disk.clone());
    }

    /// The fault of the other node's disk when it last answered a ping.
    pub fn disk_fault(&self) -> Option<DiskFault> {
        self.0.fault_there.get()
    }

    /// Whether the other node's disk was full when it last answered a ping.
    pub fn is_full(&self) -> bool {
        self.0.is_full_there.get()
    }

    /// What has gone over it.
    pub fn traffic(&self) -> Traffic {
        self.0.traffic.get()
    }

    /// Ends the connection and all of its channels.
    pub fn close(&self) {
        self.0.reason.get_or_init(|| Rc::new(io::ErrorKind::ConnectionAborted.into()));
        let task = self.0.table.borrow_mut().task.take();
        task.into_iter().for_each(std::task::Waker::wake);
    }

    /// Whether the connection has ended.
    pub fn is_broken(&self) -> bool {
        self.0.reason.get().is_some()
    }

    /// Waits until the connection has ended, and says why: an error of the connection, [`io::ErrorKind::TimedOut`] if the
    /// other node fell silent, [`io::ErrorKind::InvalidData`] with a [`Fault`] if it broke a rule.
    pub async fn broken(&self) -> Rc<io::Error> {
        loop {
            if let Some(reason) = self.0.reason.get() {
                return reason.clone();
            }
            self.0.broke.wait().await;
            // One of those who wait consumes a notification.
            self.0.broke.notify();
        }
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        // The link's task has the other reference, and ends once it has the only one.
        if Rc::strong_count(&self.0) == 2
            && let Some(task) = self.0.table.borrow_mut().task.take()
        {
            task.wake();
        }
    }
}

/// One end of a channel. Dropping it cancels what is under way: the other end learns it when it next sends or receives.
pub struct Channel {
    link: Link,
    id: u64,
}

impl Channel {
    /// The link that carries the channel.
    pub fn link(&self) -> &Link {
        &self.link
    }

    /// Sends a message. It waits while the other end has taken too little of what was sent before.
    ///
    /// # Errors
    /// The other end takes no more.
    pub async fn send(&mut self, message: Message) -> Result<(), End> {
        self.push(message, false, false).await
    }

    /// Sends the last message. It returns when that has left.
    ///
    /// # Errors
    /// The other end takes no more.
    pub async fn finish(self, last: Message) -> Result<(), End> {
        self.push(last, false, true).await?;
        self.room(0).await
    }

    /// Receives the next message.
    ///
    /// # Errors
    /// How the channel ended. What had arrived before a [`End::Dropped`] is discarded.
    pub async fn receive(&mut self) -> Result<Message, End> {
        poll_fn(|cx| self.link.0.table.borrow_mut().poll_receive(self.id, cx)).await
    }

    async fn push(&self, message: Message, opens: bool, last: bool) -> Result<(), End> {
        let (body, bulk) = (message.body.len(), message.bulk.len());
        assert!(body <= LINK_BODY_BYTES && bulk <= LINK_BULK_BYTES, "message of {body} and {bulk} bytes");
        self.room(table::cost(body, bulk)).await?;
        self.link.0.table.borrow_mut().send(Turn { channel: self.id, message, opens, last, sent: 0 });
        Ok(())
    }

    async fn room(&self, bytes: usize) -> Result<(), End> {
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
