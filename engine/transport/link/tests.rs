use std::net::SocketAddr;

use futures_lite::future::{poll_once, zip};
use proptest::prelude::*;

use super::frame::{self, FrameType, Head};
use super::*;
use crate::io::spawn;
use crate::io::{Listener, block_on, now, sleep, yield_now};
use crate::limits::{
    LINK_FRAME_BYTES, LINK_POOL_BYTES, LINK_STREAM_SHARE_BYTES, LINK_WINDOW_BYTES, SMALL_BLOB_BYTES,
};

/// Message kinds. `ECHO` is sent back; `COUNT` sums the lengths of messages up to an empty one; `KEEP` keeps the
/// channel open without reading it.
const ECHO: u16 = 1;
const COUNT: u16 = 2;
const KEEP: u16 = 3;

/// Creates a message whose contents are determined by its length.
fn message(kind: u16, length: usize) -> Message {
    let mut bulk = Buf::with_capacity(length);
    bulk.set_len(length);
    let pattern: Vec<u8> = (0..251).map(|at| at ^ length as u8).collect();
    bulk.chunks_mut(251)
        .for_each(|chunk| chunk.copy_from_slice(&pattern[..chunk.len()]));
    Message {
        kind,
        body: length.to_le_bytes().to_vec(),
        bulk,
    }
}

fn assert_intact(message: &Message) {
    let expected = self::message(message.kind, message.bulk.len());
    assert!(message.body == expected.body && message.bulk[..] == expected.bulk[..]);
}

type Kept = Rc<RefCell<Vec<Channel>>>;

async fn respond(mut channel: Channel, kept: Kept) -> Result<(), End> {
    let first = channel.receive().await?;
    match first.kind {
        KEEP => {
            kept.borrow_mut().push(channel);
            Ok(())
        }
        ECHO => {
            assert_intact(&first);
            let _ = channel.finish(first).await;
            Ok(())
        }
        _ => {
            assert_intact(&first);
            let mut bytes = first.bulk.len();
            loop {
                let next = channel.receive().await?;
                assert_intact(&next);
                bytes += next.bulk.len();
                if next.bulk.is_empty() {
                    let body = bytes.to_le_bytes().to_vec();
                    let _ = channel
                        .finish(Message {
                            kind: COUNT,
                            body,
                            bulk: Buf::empty(),
                        })
                        .await;
                    return Ok(());
                }
            }
        }
    }
}

fn start(connection: Stream) -> (Link, Kept) {
    let kept = Kept::default();
    let keeper = kept.clone();
    let serve = move |channel| drop(spawn(respond(channel, keeper.clone())));
    (Link::start(connection, serve), kept)
}

async fn connection() -> (Stream, Stream) {
    let address: SocketAddr = "127.0.0.1:0".parse().expect("address");
    let listener = Listener::bind(address).expect("listen");
    let dialled = Stream::connect(listener.local_addr().expect("address"))
        .await
        .expect("connected");
    (dialled, listener.accept().await.expect("accepted"))
}

/// Returns both ends of a link, and the channels that the second end keeps open.
async fn link() -> (Link, Link, Kept) {
    let (here, there) = connection().await;
    let (there, kept) = start(there);
    (start(here).0, there, kept)
}

/// Runs a test as a task, so that it can also run in a simulated world.
fn run(test: impl Future<Output = ()> + 'static) {
    block_on(async { spawn(test).await })
        .expect("executor")
        .expect("it ended");
}

async fn send_many(link: Link) {
    let mut channel = link
        .open(message(COUNT, LINK_BULK_BYTES))
        .await
        .expect("open");
    let mut bytes = LINK_BULK_BYTES;
    for length in [
        LINK_BULK_BYTES,
        1,
        5000,
        LINK_BULK_BYTES - 1,
        LINK_FRAME_BYTES + 1,
        LINK_BULK_BYTES,
        0,
    ] {
        channel.send(message(COUNT, length)).await.expect("sent");
        bytes += length;
    }
    assert_eq!(
        channel.receive().await.expect("the count").body,
        bytes.to_le_bytes()
    );
    assert_eq!(channel.receive().await.err(), Some(End::Finished));
}

async fn call_often(link: Link) {
    for length in (0..40).map(|call| call * 997).chain([LINK_BULK_BYTES]) {
        let reply = link.call(message(ECHO, length)).await.expect("reply");
        assert!(reply.bulk.len() == length);
        assert_intact(&reply);
    }
}

#[test]
fn calls_and_long_transfers_go_both_ways_at_once() {
    run(async {
        // Both ends must stay alive: an end without users closes the connection.
        let (here, there, _) = link().await;
        let tasks: Vec<_> = [&here, &there]
            .into_iter()
            .flat_map(|link| {
                let callers = (0..5).map({
                    let link = link.clone();
                    move |_| spawn(call_often(link.clone()))
                });
                let senders = [(); 2].map(|()| spawn(send_many(link.clone())));
                callers.chain(senders).collect::<Vec<_>>()
            })
            .collect();
        for task in tasks {
            task.await.expect("it did not panic");
        }
    });
}

#[test]
fn an_unread_channel_blocks_no_other_channel() {
    run(async {
        let (link, _there, kept) = link().await;
        let mut stalled = link.open(message(KEEP, 0)).await.expect("open");
        let mut sent = 0;
        let mut waiting = loop {
            let mut send = Box::pin(async {
                let result = stalled.send(message(KEEP, LINK_BULK_BYTES)).await;
                (result, &mut stalled)
            });
            // If later calls complete while the send is pending, the send is blocked and not just slow.
            let mut result = poll_once(&mut send).await;
            for _ in 0..20 {
                if result.is_none() {
                    link.call(message(ECHO, LINK_FRAME_BYTES))
                        .await
                        .expect("reply");
                    result = poll_once(&mut send).await;
                }
            }
            match result {
                Some((result, _)) => result.expect("sent"),
                None => break send,
            }
            sent += 1;
        };
        assert_eq!(sent, 2);
        let mut other = kept.borrow_mut().pop().expect("the other end has it");
        assert_intact(&other.receive().await.expect("a message"));
        assert!(
            poll_once(&mut waiting).await.is_none(),
            "the message may still be in use"
        );
        assert_intact(&other.receive().await.expect("the next one"));
        (&mut waiting).await.0.expect("there is room again");
    });
}

#[test]
fn all_channels_together_hold_a_bounded_amount_and_small_messages_still_pass() {
    run(async {
        let (link, _there, kept) = link().await;
        let mut stalled = Vec::new();
        let waiting = loop {
            let mut channel = link.open(message(KEEP, 0)).await.expect("open");
            let mut send = Box::pin(async move {
                channel
                    .send(message(KEEP, LINK_BULK_BYTES))
                    .await
                    .expect("sent");
                channel
            });
            let mut sent = poll_once(&mut send).await;
            for _ in 0..20 {
                if sent.is_none() {
                    link.call(message(ECHO, SMALL_BLOB_BYTES))
                        .await
                        .expect("reply");
                    sent = poll_once(&mut send).await;
                }
            }
            match sent {
                Some(channel) => stalled.push(channel),
                None => break send,
            }
        };
        assert_eq!(
            stalled.len(),
            LINK_POOL_BYTES / (LINK_BULK_BYTES - LINK_STREAM_SHARE_BYTES)
        );
        drop((stalled.remove(0), kept.borrow_mut().remove(0)));
        waiting.await;
    });
}

/// Regression: streams and calls shared their slots, so downloads that each held a stream deadlocked on making a call.
#[test]
fn calls_pass_while_all_streams_are_open_and_one_more_stream_is_refused() {
    run(async {
        let (link, _there, _kept) = link().await;
        let mut streams = Vec::new();
        for _ in 0..LINK_STREAMS {
            let first = Message {
                kind: KEEP,
                body: Vec::new(),
                bulk: Buf::empty(),
            };
            let open = crate::io::timeout(QUEUE_TIMEOUT, link.open(first));
            streams.push(open.await.expect("a stream has a slot").expect("open"));
        }
        assert_eq!(link.open(message(KEEP, 0)).await.err(), Some(End::Busy));
        let call = |link: Link| spawn(async move { link.call(message(ECHO, 9)).await });
        for call in vec![link; LINK_CALLS + 1]
            .into_iter()
            .map(call)
            .collect::<Vec<_>>()
        {
            assert_intact(&call.await.expect("ran").expect("reply"));
        }
    });
}

#[test]
fn an_idle_stream_that_the_other_end_has_dropped_holds_nothing_of_the_pool() {
    run(async {
        let (link, _there, kept) = link().await;
        let mut idle = Vec::new();
        for _ in 0..=LINK_POOL_BYTES / LINK_BULK_BYTES {
            let open = crate::io::timeout(QUEUE_TIMEOUT, link.open(message(KEEP, LINK_BULK_BYTES)));
            idle.push(open.await.expect("the pool has room").expect("open"));
            while kept.take().is_empty() {
                yield_now().await;
            }
        }
    });
}

#[test]
fn each_end_learns_that_the_other_has_dropped_a_channel() {
    run(async {
        let (link, _there, kept) = link().await;
        let open = async || {
            let channel = link.open(message(KEEP, 0)).await.expect("open");
            while kept.borrow().is_empty() {
                yield_now().await;
            }
            (
                channel,
                kept.borrow_mut().pop().expect("the other end has it"),
            )
        };
        let (mut here, there) = open().await;
        here.send(message(KEEP, LINK_BULK_BYTES))
            .await
            .expect("sent");
        drop(there);
        assert_eq!(here.receive().await.err(), Some(End::Dropped));
        assert_eq!(here.send(message(KEEP, 1)).await, Err(End::Dropped));

        let (mut here, mut there) = open().await;
        here.send(message(KEEP, 9)).await.expect("sent");
        drop(here);
        while there.send(message(KEEP, 1)).await.is_ok() {
            yield_now().await;
        }
        assert_eq!(
            there.receive().await.err(),
            Some(End::Dropped),
            "queued messages are discarded"
        );

        let (mut here, there) = open().await;
        there
            .finish(message(KEEP, LINK_BULK_BYTES))
            .await
            .expect("sent");
        while here.send(message(KEEP, 1)).await.is_ok() {
            yield_now().await;
        }
        assert_intact(&here.receive().await.expect("the last message"));
        assert_eq!(here.receive().await.err(), Some(End::Finished));
    });
}

#[test]
fn channels_that_were_dropped_at_any_moment_leave_room_for_others() {
    run(async {
        let (link, _there, _) = link().await;
        for round in 0..3 * LINK_CALLS {
            let mut call = Box::pin(link.call(message(ECHO, round * 1000 % LINK_BULK_BYTES)));
            for _ in 0..round % 7 {
                if let Some(reply) = poll_once(&mut call).await {
                    assert_intact(&reply.expect("reply"));
                    break;
                }
                yield_now().await;
            }
        }
    });
}

/// Regression: a call that was cancelled before its first frame was sent leaked its slot.
#[test]
fn unsent_calls_release_their_slots() {
    run(async {
        let (link, _there, _) = link().await;
        for _ in 0..=LINK_CALLS {
            assert!(
                poll_once(link.call(message(ECHO, SMALL_BLOB_BYTES)))
                    .await
                    .is_none()
            );
        }
        link.call(message(ECHO, 0)).await.expect("reply");
    });
}

/// Encodes a frame as sent by the end that opens the channel.
fn raw_frame(frame: FrameType, opens: bool, channel: u64, [bulk, part]: [usize; 2]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let head = Head {
        frame,
        opens,
        last: false,
        kind: KEEP,
        channel,
        bulk,
        part,
    };
    frame::encode(&head, &[], &mut bytes);
    bytes
}

#[test]
fn a_node_that_breaks_a_rule_is_disconnected() {
    let message = |opens, channel, lengths| raw_frame(FrameType::Message, opens, channel, lengths);
    let mut damaged = message(true, 1, [0, 0]);
    damaged[2] ^= 1;
    let mut long = message(true, 1, [0, 0]);
    long[7] = 1;
    let cases = [
        (Fault::Checksum, damaged),
        (Fault::TooLong, long),
        (Fault::Order, message(false, 1, [0, 0])),
        (
            Fault::Order,
            [message(true, 1, [0, 0]), message(true, 1, [0, 0])].concat(),
        ),
        (
            Fault::Order,
            [message(true, 1, [9, 0]), message(false, 1, [0, 0])].concat(),
        ),
        (Fault::Order, message(true, 1, [1, 2])),
        (Fault::Order, message(true, 2, [0, 0])),
        (
            Fault::Order,
            [
                message(true, 1, [9, 0]),
                raw_frame(FrameType::Continuation, true, 1, [9, 0]),
            ]
            .concat(),
        ),
        (
            Fault::Order,
            [
                message(true, 1, [9, 0]),
                raw_frame(FrameType::Continuation, false, 1, [9, 10]),
            ]
            .concat(),
        ),
        (Fault::Window, message(true, 1, [LINK_WINDOW_BYTES, 0])),
        (Fault::Window, message(true, 1, [LINK_BULK_BYTES + 1, 0])),
        (
            Fault::Channels,
            (0..=LINK_STREAMS as u64)
                .flat_map(|id| message(true, table::STREAM + 1 + 2 * id, [0, 0]))
                .collect(),
        ),
        (Fault::Window, message(true, 1, [u32::MAX as usize, 0])),
        (
            Fault::Channels,
            (0..=LINK_CALLS as u64)
                .flat_map(|id| message(true, 1 + 2 * id, [0, 0]))
                .collect(),
        ),
    ];
    for (fault, bytes) in cases {
        run(async move {
            let (mut peer, connection) = connection().await;
            let (link, _kept) = start(connection);
            peer.write_all(&frame::greeting()).await.expect("written");
            peer.write_all(&bytes).await.expect("written");
            let reason = link.broken().await;
            let found = reason
                .get_ref()
                .and_then(|reason| reason.downcast_ref::<Fault>());
            assert_eq!(found, Some(&fault), "{reason}");
            assert_eq!(
                link.call(self::message(ECHO, 0)).await.err(),
                Some(End::Broken)
            );
            // Drain the connection until it closes.
            while peer.read(&mut [0; 100]).await.is_ok_and(|count| count > 0) {}
        });
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]
    /// A panic would stop the whole node.
    #[test]
    fn no_frames_make_the_other_end_panic(
        frames in prop::collection::vec(
            (prop::sample::select(vec![1, 1, 2, 2, 2, 3, 4, 5, 6]), 0u8..8, 1u64..4, 0usize..4, 0usize..4),
            1..30,
        ),
    ) {
        run(async move {
            let take_all = |mut channel: Channel| async move { while channel.receive().await.is_ok() {} };
            let (mut peer, connection) = connection().await;
            let link = Link::start(connection, move |channel| drop(spawn(take_all(channel))));
            spawn(take_all(link.open(message(KEEP, 9)).await.expect("open")));
            let mut bytes = frame::greeting();
            let mut opened = vec![2];
            for (frame, flags, channel, bulk, part) in frames {
                let frame = [
                    FrameType::Message,
                    FrameType::Continuation,
                    FrameType::WindowUpdate,
                    FrameType::Dropped,
                    FrameType::Ping,
                    FrameType::Pong,
                ][frame - 1];
                // Mostly valid, so that the link survives several frames.
                let opens = (frame == FrameType::Message && !opened.contains(&channel)) ^ (flags == 0);
                opened.push(channel);
                let head = Head { frame, opens, last: flags % 4 == 1, kind: 0, channel, bulk, part: part.min(bulk) };
                frame::encode(&head, &[], &mut bytes);
                bytes.resize(bytes.len() + head.part, 7);
            }
            let _ = peer.write_all(&bytes).await;
            let _ = peer.close().await;
            // Closing with unread bytes would reset the connection and discard the frames.
            while peer.read(&mut [0; 1000]).await.is_ok_and(|count| count > 0) {}
            link.broken().await;
        });
    }
}

#[test]
fn a_node_that_does_not_read_what_it_asks_for_is_disconnected() {
    run(async {
        let (mut peer, connection) = connection().await;
        let (link, _) = start(connection);
        peer.write_all(&frame::greeting()).await.expect("written");
        // It even answers pings without having read them.
        let frames =
            [FrameType::Ping, FrameType::Pong].map(|frame| raw_frame(frame, false, 0, [0, 0]));
        while peer.write_all(&frames.concat().repeat(1000)).await.is_ok() {}
        let reason = link.broken().await;
        assert_eq!(
            reason.get_ref().and_then(|it| it.downcast_ref()),
            Some(&Fault::Unread),
            "{reason}"
        );
    });
}

#[test]
fn a_link_breaks_when_the_other_end_falls_silent() {
    run(async {
        let (here, _silent) = connection().await;
        let (link, _) = start(here);
        let began = now();
        let call = |number| {
            let link = link.clone();
            spawn(async move { link.call(message(ECHO, number * 1000)).await.err() })
        };
        // The last one waits for a slot.
        let calls: Vec<_> = (0..=LINK_CALLS).map(call).collect();
        let (reason, _) = zip(link.broken(), link.broken()).await;
        assert_eq!(reason.kind(), io::ErrorKind::TimedOut);
        let waited = began.elapsed();
        for call in calls {
            assert_eq!(call.await, Some(Some(End::Broken)));
        }
        assert!(waited >= Duration::from_secs(1), "{waited:?}");
    });
}

/// Regression: under load, pongs waited behind blocks, and links between healthy nodes broke.
#[test]
fn a_link_lives_without_pongs_while_messages_arrive() {
    run(async {
        let (mut peer, connection) = connection().await;
        let (link, _kept) = start(connection);
        peer.write_all(&frame::greeting()).await.expect("written");
        for number in 0..20 {
            peer.write_all(&raw_frame(FrameType::Message, number == 0, 1, [0, 0]))
                .await
                .expect("written");
            sleep(Duration::from_millis(100)).await;
        }
        assert!(!link.is_broken());
        assert_eq!(link.broken().await.kind(), io::ErrorKind::TimedOut);
    });
}

#[test]
fn an_idle_link_lives_and_knows_its_round_trip() {
    run(async {
        let (link, there, _) = link().await;
        sleep(Duration::from_millis(1500)).await;
        assert!(!link.is_broken() && !there.is_broken());
        assert!(
            link.round_trip()
                .is_some_and(|time| time < Duration::from_secs(1))
        );
    });
}

#[test]
fn the_connection_is_closed_when_the_link_and_its_channels_are_dropped() {
    run(async {
        let (here, there) = connection().await;
        let here = start(here).0;
        let (there, _) = start(there);
        let shared = Rc::downgrade(&here.0);
        let mut channel = here.open(message(COUNT, 0)).await.expect("open");
        drop(here);
        channel.send(message(COUNT, 0)).await.expect("sent");
        channel.receive().await.expect("the count");
        drop(channel);
        assert_ne!(there.broken().await.kind(), io::ErrorKind::TimedOut);
        assert_eq!(shared.strong_count(), 0);
    });
}

#[test]
fn small_messages_go_first_and_long_ones_round_robin() {
    let mut table = Table::new();
    let slots = Semaphore::new(9);
    let send = |table: &mut Table, length| {
        let channel = table.open(slots.try_acquire(1).expect("a slot"), ChannelKind::Call);
        table.send(Outgoing {
            channel,
            message: message(KEEP, length).into_outgoing(),
            opens: true,
            last: false,
            sent: 0,
        });
        channel
    };
    let long = [3 * LINK_FRAME_BYTES, 2 * LINK_FRAME_BYTES].map(|length| send(&mut table, length));
    let mut out = Vec::new();
    let mut order = Vec::new();
    for round in 0..5 {
        let small = send(&mut table, 0);
        let (turn, rest) = table.next(&mut out).expect("a long one");
        assert!(
            rest.len() == LINK_FRAME_BYTES && rest.end == turn.sent,
            "round {round}"
        );
        assert_eq!(
            frame::decode(&out)
                .expect("a frame")
                .expect("whole")
                .0
                .channel,
            small
        );
        order.push(turn.channel);
        table.frame_sent(turn);
    }
    assert_eq!(order, [long[0], long[1], long[0], long[1], long[0]]);
    assert!(table.next(&mut out).is_none() && out.is_empty());
}

#[test]
fn requests_that_are_sent_in_turn_arrive_in_that_order() {
    run(async {
        let (here, there) = connection().await;
        let arrived = Rc::new(RefCell::new(Vec::new()));
        let noted = arrived.clone();
        let note = move |mut channel: Channel| {
            let noted = noted.clone();
            spawn(async move {
                let request = channel.receive().await.expect("a request");
                noted.borrow_mut().push(request.bulk.len());
                channel.finish(message(ECHO, 0)).await
            });
        };
        let here = start(here).0;
        let _there = Link::start(there, note);
        let lengths = [
            LINK_BULK_BYTES,
            1,
            3 * LINK_FRAME_BYTES,
            LINK_FRAME_BYTES,
            0,
        ];
        let mut channels = Vec::new();
        for length in lengths {
            channels.push(here.send(message(ECHO, length)).await.expect("sent"));
        }
        for mut channel in channels {
            channel.receive().await.expect("a reply");
        }
        assert_eq!(*arrived.borrow(), lengths);
    });
}

#[test]
fn the_window_grows_with_the_delay_but_not_beyond_the_peers_limit() {
    let most = crate::limits::LINK_WINDOW_MAX_BYTES;
    for (bandwidth_delay, limit, messages) in [
        (0, most, 2),
        (6_250_000, most, 7),
        (1 << 40, most, 10),
        (1 << 40, LINK_WINDOW_BYTES, 2),
    ] {
        let mut table = Table::new();
        let cx = std::task::Context::from_waker(std::task::Waker::noop());
        table.set_window(bandwidth_delay, limit);
        let channel = table.open(
            Semaphore::new(1).try_acquire(1).expect("a slot"),
            ChannelKind::Stream,
        );
        let mut sent = 0;
        while table
            .poll_room(channel, table::cost(8, LINK_BULK_BYTES), &cx)
            .is_ready()
        {
            table.send(Outgoing {
                channel,
                message: message(COUNT, LINK_BULK_BYTES).into_outgoing(),
                opens: sent == 0,
                last: false,
                sent: 0,
            });
            while let Some((outgoing, _)) = table.next(&mut Vec::new()) {
                table.frame_sent(outgoing);
            }
            sent += 1;
        }
        assert_eq!(sent, messages, "{bandwidth_delay} of {limit}");
    }
}
