//! The task that reads and writes a link's connection.

use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use super::frame::{self, Fault, FrameType, HEAD_BYTES, Head};
use super::table::Turn;
use super::{Channel, Link, Shared, Traffic};
use crate::io::{DiskFault, Instant, Sleep, Stream, now, sleep, yield_if_needed};
use crate::limits::{LINK_BODY_BYTES, LINK_PING_INTERVAL, LINK_PING_PATIENCE};

/// Bytes that one read of small frames may take. What they hold of a bulk is copied.
const READ_BYTES: usize = 16 << 10;
/// A part of the bulk is read straight to its place while at least so much of it is missing, bytes.
const DIRECT_BYTES: usize = 4096;

/// Reads and writes one connection.
pub struct Task<S> {
    link: Rc<Shared>,
    stream: Stream,
    serve: S,
    /// Bytes that were read and are not yet understood: those of `read` in `input`.
    input: Box<[u8]>,
    read: Range<usize>,
    greeted: bool,
    /// The frame whose part of the bulk is being read, and how much of that is missing.
    frame: Option<(Head, usize)>,
    /// Whether more of a long message probably comes next.
    expects_more: bool,
    /// Frames being written, and how much of them is.
    output: Vec<u8>,
    written: usize,
    /// The bulk that follows them.
    bulk: Option<(Turn, Range<usize>)>,
    /// Whether the socket refused the last write.
    is_full: bool,
    /// Since when a ping is unanswered, and how often the clock has been looked at since the peer last sent a frame.
    pinged: Option<(Instant, u32)>,
    /// When to look at the clock, and what wakes the task then.
    look_at: Instant,
    alarm: Sleep,
}

impl<S: Fn(Channel)> Task<S> {
    pub fn new(link: Rc<Shared>, stream: Stream, serve: S) -> Task<S> {
        Task {
            link,
            stream,
            serve,
            input: vec![0; HEAD_BYTES + LINK_BODY_BYTES + READ_BYTES].into(),
            read: 0..0,
            greeted: false,
            frame: None,
            expects_more: false,
            output: frame::greeting(),
            written: 0,
            bulk: None,
            is_full: false,
            pinged: None,
            look_at: now(),
            alarm: sleep(LINK_PING_INTERVAL),
        }
    }

    /// Runs until the link is broken or nobody uses it.
    pub async fn run(mut self) {
        let reason = loop {
            match std::future::poll_fn(|cx| self.poll(cx)).await {
                Ok(()) => yield_if_needed().await,
                Err(reason) => break reason,
            }
        };
        let _ = self.link.reason.set(Rc::new(reason));
        self.link.table.borrow_mut().end();
        self.link.broke.notify();
    }

    /// Ready after some progress.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if Rc::strong_count(&self.link) == 1 || self.link.reason.get().is_some() {
            return Poll::Ready(Err(io::ErrorKind::NotConnected.into()));
        }
        let read = self.poll_read(cx)?;
        let written = self.poll_write(cx)?;
        if read.is_ready() || written.is_ready() {
            return Poll::Ready(Ok(()));
        }
        self.link.table.borrow_mut().task = Some(cx.waker().clone());
        self.look_at_clock(cx)?;
        Poll::Pending
    }

    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut table = self.link.table.borrow_mut();
        if table.is_unread() {
            return Poll::Ready(Err(Fault::Unread.into()));
        }
        let arriving = match &mut self.frame {
            Some((head, missing)) if *missing >= DIRECT_BYTES => {
                table.arriving(head.channel).map(|arriving| (arriving, missing))
            }
            _ => None,
        };
        let count = if let Some((arriving, missing)) = arriving {
            let count = ready!(self.stream.poll_read(cx, arriving.space(*missing)))?;
            arriving.filled += count;
            *missing -= count;
            count
        } else {
            self.input.copy_within(self.read.clone(), 0);
            self.read = 0..self.read.len();
            // The head alone, so that the bulk behind it can be read straight to its place.
            let is_head = self.expects_more && self.frame.is_none() && self.read.is_empty();
            let length = if is_head { HEAD_BYTES } else { READ_BYTES };
            let space = &mut self.input[self.read.end..][..length];
            let count = ready!(self.stream.poll_read(cx, space))?;
            self.read.end += count;
            count
        };
        drop(table);
        if count == 0 {
            return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
        }
        self.count(Traffic { sent: 0, received: count as u64 });
        Poll::Ready(self.understand())
    }

    /// Takes all whole frames from the input, and what is there of a bulk.
    fn understand(&mut self) -> io::Result<()> {
        loop {
            let bytes = &self.input[self.read.clone()];
            let mut table = self.link.table.borrow_mut();
            if let Some((head, missing)) = &mut self.frame {
                let count = bytes.len().min(*missing);
                if let Some(arriving) = table.arriving(head.channel) {
                    arriving.space(count).copy_from_slice(&bytes[..count]);
                    arriving.filled += count;
                }
                self.read.start += count;
                *missing -= count;
                if *missing > 0 {
                    return Ok(());
                }
                table.complete(head);
                self.expects_more = table.arriving(head.channel).is_some();
                drop(table);
                if head.opens {
                    (self.serve)(Channel { link: Link(self.link.clone()), id: head.channel });
                }
                self.frame = None;
            } else if !self.greeted {
                let Some(length) = frame::greeting_length(bytes)? else { return Ok(()) };
                self.read.start += length;
                self.greeted = true;
            } else {
                let Some((mut head, body)) = frame::decode(bytes)? else { return Ok(()) };
                // What the sender opened, the receiver did not.
                head.channel ^= 1;
                self.read.start += HEAD_BYTES + body.len();
                match head.frame {
                    FrameType::Ping => table.notify(FrameType::Pong, 0, self.disk_state()),
                    FrameType::Pong => {
                        self.link.is_full_there.set(head.bulk & 1 != 0);
                        self.link.fault_there.set(DiskFault::decode(head.bulk as u8 >> 1));
                        if let Some((at, _)) = self.pinged.take() {
                            self.link.round_trip.set(Some(at.elapsed()));
                        }
                    }
                    _ => {
                        // The pong may be queued behind blocks. A peer that works on channels is busy, not down.
                        if let Some((_, looks)) = &mut self.pinged {
                            *looks = 1;
                        }
                        table.receive(&head, body)?;
                    }
                }
                if matches!(head.frame, FrameType::Message | FrameType::More) {
                    self.frame = Some((head, head.part));
                }
            }
        }
    }

    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.written == self.output.len() && self.bulk.is_none() {
            self.written = 0;
            self.bulk = self.link.table.borrow_mut().next(&mut self.output);
            if self.output.is_empty() {
                ready!(self.stream.poll_flush(cx))?;
                return Poll::Pending;
            }
        }
        if self.is_full {
            // Cheaper than another write in vain.
            ready!(self.stream.poll_writable(cx));
        }
        self.is_full = true;
        if self.written < self.output.len() {
            let count = ready!(self.stream.poll_write(cx, &self.output[self.written..]))?;
            self.written += count;
            self.count(Traffic { sent: count as u64, received: 0 });
        } else if let Some((turn, rest)) = &mut self.bulk {
            let count = ready!(self.stream.poll_write(cx, &turn.message.bulk[rest.clone()]))?;
            rest.start += count;
            if rest.start == rest.end
                && let Some((turn, _)) = self.bulk.take()
            {
                self.link.table.borrow_mut().left(turn);
            }
            self.count(Traffic { sent: count as u64, received: 0 });
        }
        self.is_full = false;
        Poll::Ready(Ok(()))
    }

    /// The state of this node's disk, as a pong carries it.
    fn disk_state(&self) -> usize {
        let Some(disk) = self.link.disk.get() else { return 0 };
        usize::from(disk.is_full()) | usize::from(DiskFault::encode(disk.fault())) << 1
    }

    fn count(&self, more: Traffic) {
        let mut traffic = self.link.traffic.get();
        traffic += more;
        self.link.traffic.set(traffic);
    }

    /// Pings the other end when it is time. Called when there is nothing to read, so a stall of this core is not taken for
    /// one of the other end.
    fn look_at_clock(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let now = now();
        if now < self.look_at {
            return Ok(());
        }
        match &mut self.pinged {
            Some((_, LINK_PING_PATIENCE)) => return Err(io::ErrorKind::TimedOut.into()),
            Some((_, looks)) => *looks += 1,
            None => {
                self.pinged = Some((now, 1));
                self.link.table.borrow_mut().notify(FrameType::Ping, 0, 0);
            }
        }
        self.look_at = now + LINK_PING_INTERVAL;
        self.alarm = sleep(LINK_PING_INTERVAL);
        // It keeps the waker, which is the same at every poll of a task.
        let _ = Pin::new(&mut self.alarm).poll(cx);
        Ok(())
    }
}
