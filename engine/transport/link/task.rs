//! The task that drives a link (a multiplexed connection between two nodes): it reads and writes frames, and pings the
//! peer.

use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use super::frame::{self, Fault, FrameType, HEAD_BYTES, Head};
use super::table::Outgoing;
use super::{Channel, Link, LinkState, Traffic};
use crate::drives::DiskFault;
use crate::io::{Instant, Sleep, Stream, now, sleep, yield_if_needed};
use crate::limits::{LINK_BODY_BYTES, LINK_PING_INTERVAL, LINK_TIMEOUT_INTERVALS};

/// Size of one buffered read, in bytes. Any bulk data in it is copied.
const READ_BYTES: usize = 16 << 10;
/// Bulk data is read directly into the message's buffer while at least this many bytes of the frame are missing.
const DIRECT_BYTES: usize = 4096;

/// A ping whose pong has not arrived yet.
struct UnansweredPing {
    sent_at: Instant,
    /// The number of timer ticks since the ping was sent, or since the peer last used a channel.
    ticks: u32,
}

/// Reads and writes one connection.
pub struct Task<S> {
    link: Rc<LinkState>,
    stream: Stream,
    serve: S,
    /// The read buffer. The range `read` is received but not yet parsed.
    input: Box<[u8]>,
    read: Range<usize>,
    /// The largest window that the peer accepts; `None` before its greeting.
    window_max: Option<usize>,
    /// The frame whose part of the bulk is being read, and how many bytes of that part are still missing.
    frame: Option<(Head, usize)>,
    /// Whether more of a long message probably comes next.
    expects_more: bool,
    /// The frames being written, of which the first `written` bytes have been sent.
    output: Vec<u8>,
    written: usize,
    /// The bulk that follows the frames in `output`.
    bulk: Option<(Outgoing, Range<usize>)>,
    /// Whether the socket refused the last write.
    is_full: bool,
    ping: Option<UnansweredPing>,
    /// The time of the next tick, and the timer that wakes the task at that time.
    next_tick: Instant,
    alarm: Sleep,
}

impl<S: Fn(Channel)> Task<S> {
    pub fn new(link: Rc<LinkState>, stream: Stream, serve: S) -> Task<S> {
        Task {
            link,
            stream,
            serve,
            input: vec![0; HEAD_BYTES + LINK_BODY_BYTES + READ_BYTES].into(),
            read: 0..0,
            window_max: None,
            frame: None,
            expects_more: false,
            output: frame::greeting(),
            written: 0,
            bulk: None,
            is_full: false,
            ping: None,
            next_tick: now(),
            alarm: sleep(LINK_PING_INTERVAL),
        }
    }

    /// Runs until the link is broken or has no users.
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

    /// Reads and writes the connection. Returns `Ready` after any progress, or on an error.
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
        self.tick(cx)?;
        Poll::Pending
    }

    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut table = self.link.table.borrow_mut();
        if table.is_unread() {
            return Poll::Ready(Err(Fault::Unread.into()));
        }

        // Read a large bulk directly into its message's buffer, and everything else into `input`.
        let arriving = match &mut self.frame {
            Some((head, missing)) if *missing >= DIRECT_BYTES => table
                .arriving(head.channel)
                .map(|arriving| (arriving, missing)),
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
            // If a long message probably continues, read only the next header. The bulk after that header can then be
            // read directly into the message's buffer.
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
        self.add_traffic(Traffic {
            sent: 0,
            received: count as u64,
        });
        Poll::Ready(self.parse_input())
    }

    /// Processes all complete frames in the input, and any bulk data received so far.
    fn parse_input(&mut self) -> io::Result<()> {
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
                    (self.serve)(Channel {
                        link: Link(self.link.clone()),
                        id: head.channel,
                    });
                }
                self.frame = None;
            } else if self.window_max.is_none() {
                let Some((length, window)) = frame::decode_greeting(bytes)? else {
                    return Ok(());
                };
                self.read.start += length;
                self.window_max = Some(window);
            } else {
                let Some((mut head, body)) = frame::decode(bytes)? else {
                    return Ok(());
                };

                // The lowest bit means "opened by this end", so it must be flipped between sender and receiver.
                head.channel ^= 1;
                self.read.start += HEAD_BYTES + body.len();
                match head.frame {
                    FrameType::Ping => match self.link.drives.get() {
                        Some(drives) => table
                            .send_pong(DiskFault::encode(drives.system.fault()), &drives.report()),
                        None => table.send_pong(0, &[]),
                    },
                    FrameType::Pong => {
                        body.clone_into(self.link.peer_drives.borrow_mut().get_or_insert_default());
                        self.link.peer_fault.set(DiskFault::decode(head.bulk as u8));
                        if let Some(ping) = self.ping.take() {
                            self.link.record_round_trip(ping.sent_at.elapsed());
                            table.set_window(
                                self.link.bandwidth_delay(),
                                self.window_max.unwrap_or_default(),
                            );
                        }
                    }
                    _ => {
                        // The pong may be queued behind blocks. A peer that still sends on its channels is busy, not
                        // down, so restart the ping's timeout.
                        if let Some(ping) = &mut self.ping {
                            ping.ticks = 1;
                        }
                        table.receive(&head, body)?;
                    }
                }

                if matches!(head.frame, FrameType::Message | FrameType::Continuation) {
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
            // Waiting for writability is cheaper than attempting another write that would block.
            ready!(self.stream.poll_writable(cx));
        }

        // This stays set if the write below returns `Pending`.
        self.is_full = true;
        if self.written < self.output.len() {
            let count = ready!(self.stream.poll_write(cx, &self.output[self.written..]))?;
            self.written += count;
            self.add_traffic(Traffic {
                sent: count as u64,
                received: 0,
            });
        } else if let Some((outgoing, rest)) = &mut self.bulk {
            let count = ready!(
                self.stream
                    .poll_write(cx, &outgoing.message.bulk[rest.clone()])
            )?;
            rest.start += count;
            if rest.start == rest.end
                && let Some((outgoing, _)) = self.bulk.take()
            {
                self.link.table.borrow_mut().frame_sent(outgoing);
            }
            self.add_traffic(Traffic {
                sent: count as u64,
                received: 0,
            });
        }

        self.is_full = false;
        Poll::Ready(Ok(()))
    }

    fn add_traffic(&self, more: Traffic) {
        let mut traffic = self.link.traffic.get();
        traffic += more;
        self.link.traffic.set(traffic);
    }

    /// Sends a ping when it is due, and detects a ping timeout. Called only when there is nothing to read, so that a
    /// stall of this core is not mistaken for a stall of the peer.
    fn tick(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let now = now();
        if now < self.next_tick {
            return Ok(());
        }

        match &mut self.ping {
            Some(ping) if ping.ticks == LINK_TIMEOUT_INTERVALS => {
                return Err(io::ErrorKind::TimedOut.into());
            }
            Some(ping) => {
                ping.ticks += 1;
                self.link
                    .late_intervals
                    .update(|count| count.saturating_add(1));
            }
            None => {
                self.ping = Some(UnansweredPing {
                    sent_at: now,
                    ticks: 1,
                });
                self.link
                    .table
                    .borrow_mut()
                    .send_control(FrameType::Ping, 0, 0);
            }
        }

        self.next_tick = now + LINK_PING_INTERVAL;
        self.alarm = sleep(LINK_PING_INTERVAL);
        // Poll the timer once to register the waker, which is the same at every poll of a task.
        let _ = Pin::new(&mut self.alarm).poll(cx);
        Ok(())
    }
}
