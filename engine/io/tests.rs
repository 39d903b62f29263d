//! Tests of the I/O interface, run against the selected backend.
use std::task::Poll;
use std::time::Duration;

use super::*;
use crate::buf::Buf;

fn run<T>(future: impl Future<Output = T>) -> T {
    block_on(future).expect("executor")
}

#[test]
fn a_file_reads_back_what_was_written() {
    let directory = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).expect("temporary directory");
    let path = directory.path().join("f");
    block_on(async {
        let file = File::create(&path).await.expect("create");
        let mut buf = Buf::with_capacity(8192);
        buf.extend_from_slice(&[7; 5000]);
        buf.pad_to(ALIGNMENT);
        assert_eq!(buf.len(), 8192);
        file.write_at(buf, 4096).await.expect("write");
        file.sync_data().await.expect("sync");
        assert_eq!(file.len().await.expect("length"), 12288);
        let back = file.read_at(4096, 16384).await.expect("read");
        assert_eq!(back.len(), 8192);
        assert!(
            back[..5000].iter().all(|byte| *byte == 7)
                && back[5000..].iter().all(|byte| *byte == 0)
        );
        file.punch_hole(4096, 4096).await.expect("punch");
        assert!(
            file.read_at(4096, 4096)
                .await
                .expect("read")
                .iter()
                .all(|byte| *byte == 0)
        );
    })
    .expect("executor");
}

#[test]
fn a_timeout_ends_a_wait_and_passes_a_value_through() {
    run(async {
        assert_eq!(
            timeout(Duration::from_millis(5), std::future::pending::<()>()).await,
            Err(Elapsed)
        );
        assert_eq!(timeout(Duration::from_secs(5), async { 3 }).await, Ok(3));
    });
}

#[test]
fn a_timeout_that_need_not_wait_does_not_read_the_clock() {
    run(async {
        let before = recent_time();
        assert_eq!(timeout(Duration::from_secs(5), async { 3 }).await, Ok(3));
        assert_eq!(recent_time(), before);
    });
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the whole core must pause")]
fn a_sleep_does_not_end_early_after_its_core_was_held_up() {
    run(async {
        let duration = Duration::from_millis(20);
        let began = now();
        std::thread::sleep(duration);
        sleep(duration).await;
        assert!(began.elapsed() >= 2 * duration);
    });
}

#[test]
fn a_semaphore_serves_in_order_and_survives_an_abandoned_wait() {
    run(async {
        let semaphore = Semaphore::new(2);
        let first = semaphore.acquire(2).await;
        assert!(
            timeout(Duration::from_millis(2), semaphore.acquire(1))
                .await
                .is_err()
        );
        drop(first);
        assert_eq!(semaphore.available(), 2);
        let _both = semaphore.acquire(2).await;
        assert!(semaphore.try_acquire(1).is_none());
    });
}

#[test]
fn a_mailbox_carries_every_message_between_cores_in_order() {
    let (sender, receiver) = mailbox::<u64>(8);
    let ends = std::sync::Arc::new(parking_lot::Mutex::new((Some(sender), Some(receiver))));
    run_executors(2, move |core| {
        let ends = ends.clone();
        async move {
            if core == 0 {
                let sender = ends.lock().0.take().expect("one sender");
                for number in 0..10_000 {
                    sender.send(number).await.expect("receiver lives");
                }
            } else {
                let mut receiver = ends.lock().1.take().expect("one receiver");
                for number in 0..10_000 {
                    assert_eq!(receiver.recv().await, Some(number));
                }
                assert_eq!(receiver.recv().await, None);
            }
        }
    })
    .expect("start")
    .join()
    .expect("both cores end");
}

#[test]
fn a_stream_echoes_over_loopback() {
    run(async {
        let listener = Listener::bind("127.0.0.1:0".parse().expect("address")).expect("bind");
        let address = listener.local_addr().expect("address");
        spawn(async move {
            let mut stream = listener.accept().await.expect("accept");
            let mut bytes = [0; 16];
            let count = stream.read(&mut bytes).await.expect("read");
            stream.write_all(&bytes[..count]).await.expect("write");
        });
        let mut stream = Stream::connect(address).await.expect("connect");
        stream.write_all(b"hello").await.expect("write");
        let mut bytes = [0; 16];
        let count = stream.read(&mut bytes).await.expect("read");
        assert_eq!(&bytes[..count], b"hello");
    });
}

#[test]
fn an_accepted_connection_is_served_by_the_core_that_it_is_handed_to() {
    let (sender, receiver) = mailbox::<Accepted>(1);
    let receiver = parking_lot::Mutex::new(Some(receiver));
    let shared = std::sync::Arc::new((sender, receiver));
    run_executors(2, move |core| {
        let shared = shared.clone();
        async move {
            if core == 1 {
                let receiver = shared.1.lock().take();
                let accepted = receiver
                    .expect("one core receives")
                    .recv()
                    .await
                    .expect("a connection");
                let mut stream = accepted.into_stream();
                let mut bytes = [0; 16];
                let count = stream.read(&mut bytes).await.expect("read");
                stream.write_all(&bytes[..count]).await.expect("write");
                return;
            }
            let listener = Listener::bind("127.0.0.1:0".parse().expect("address")).expect("bind");
            let mut near = Stream::connect(listener.local_addr().expect("address"))
                .await
                .expect("connect");
            near.write_all(b"hello").await.expect("write");
            let accepted = listener.accept_unbound().await.expect("accept");
            assert!(
                shared.0.send(accepted).await.is_ok(),
                "the other core receives"
            );
            let mut bytes = [0; 16];
            let count = near.read(&mut bytes).await.expect("read");
            assert_eq!(&bytes[..count], b"hello");
        }
    })
    .expect("two cores start")
    .join()
    .expect("both cores end");
}

#[test]
fn a_stream_waits_for_readiness_without_a_buffer() {
    use futures_lite::future::{poll_fn, zip};

    const BRIEFLY: Duration = Duration::from_millis(200);
    const LIMIT: Duration = Duration::from_secs(30);
    run(async {
        let listener = Listener::bind("127.0.0.1:0".parse().expect("address")).expect("bind");
        let address = listener.local_addr().expect("address");
        let mut client = Stream::connect(address).await.expect("connect");
        let mut server = listener.accept().await.expect("accept");

        let began = now();
        let idle = timeout(BRIEFLY, poll_fn(|cx| server.poll_readable(cx))).await;
        assert!(idle.is_err(), "an idle stream is readable");
        let readable = timeout(LIMIT, poll_fn(|cx| server.poll_readable(cx)));
        let (readable, written) = zip(readable, client.write_all(b"x")).await;
        written.expect("write");
        readable.expect("the stream becomes readable");

        let mut bytes = vec![0; 16 << 10];
        let mut unread = 0;
        while timeout(BRIEFLY, poll_fn(|cx| server.poll_writable(cx)))
            .await
            .is_ok()
        {
            let written = timeout(LIMIT, poll_fn(|cx| server.poll_write(cx, &bytes))).await;
            unread += written
                .expect("a writable stream takes bytes")
                .expect("write");
        }
        let drain = async {
            while unread > 0 {
                unread -= client.read(&mut bytes).await.expect("read");
            }
        };
        let writable = timeout(LIMIT, poll_fn(|cx| server.poll_writable(cx)));
        let (writable, ()) = zip(writable, drain).await;
        writable.expect("the stream becomes writable");
        assert!(began.elapsed() < LIMIT, "only a timeout woke the task");
    });
}

/// Regression: each wait for room completed at once, so that one client kept a core busy.
#[test]
fn a_half_closed_peer_does_not_spin_the_writer_and_gets_all_bytes() {
    use futures_lite::future::{poll_fn, zip};

    const LENGTH: usize = 16 << 20;
    run(async {
        let listener = Listener::bind("127.0.0.1:0".parse().expect("address")).expect("bind");
        let address = listener.local_addr().expect("address");
        let mut client = Stream::connect(address).await.expect("connect");
        let mut server = listener.accept().await.expect("accept");
        client.close().await.expect("shutdown");

        let bytes = vec![0; LENGTH];
        let mut write = std::pin::pin!(server.write_all(&bytes));
        let mut polls = 0;
        let counted_write = poll_fn(|cx| {
            polls += 1;
            write.as_mut().poll(cx)
        });
        let stalled = timeout(Duration::from_millis(500), counted_write).await;
        assert!(stalled.is_err(), "the kernel took all bytes");
        assert!(polls < 100, "the stalled writer was polled {polls} times");

        let read = async {
            let mut buffer = vec![0; 1 << 20];
            let mut received = 0;
            while received < LENGTH {
                received += client.read(&mut buffer).await.expect("read");
            }
        };
        let transfer = timeout(Duration::from_secs(60), zip(write, read)).await;
        let (written, ()) = transfer.expect("the write continues");
        written.expect("write");
    });
}

#[test]
fn urgent_data_does_not_spin_the_reader() {
    use futures_lite::future::poll_fn;
    use rustix::net::{SendFlags, connect, send};

    run(async {
        let listener = Listener::bind("127.0.0.1:0".parse().expect("address")).expect("bind");
        let address = listener.local_addr().expect("address");
        let client = host::tcp::open(address).expect("socket");
        assert_eq!(
            connect(&client, &address),
            Err(rustix::io::Errno::INPROGRESS)
        );
        let mut server = listener.accept().await.expect("accept");
        send(&client, b"x", SendFlags::OOB).expect("send");

        let mut polls = 0;
        let counted_read = poll_fn(|cx| {
            polls += 1;
            std::task::ready!(server.poll_readable(cx));
            server.poll_read(cx, &mut [0; 8])
        });
        let stalled = timeout(Duration::from_millis(500), counted_read).await;
        assert!(stalled.is_err(), "the urgent byte was read");
        assert!(polls < 100, "the idle reader was polled {polls} times");
    });
}

#[test]
fn a_dropped_sleep_leaves_no_timer_behind() {
    use futures_lite::future::{poll_fn, poll_once};

    run(async {
        for millis in (500..700).step_by(10) {
            let mut abandoned = sleep(Duration::from_millis(millis));
            poll_once(&mut abandoned).await;
            poll_once(&mut abandoned).await;
        }
        let mut polls = 0;
        let never = poll_fn(|_| {
            polls += 1;
            Poll::<()>::Pending
        });
        assert!(timeout(Duration::from_millis(800), never).await.is_err());
        assert!(polls < 10, "the task was woken {polls} times");
    });
}

#[test]
fn bytes_put_back_are_read_again_first() {
    run(async {
        let listener = Listener::bind("127.0.0.1:0".parse().expect("address")).expect("bind");
        let mut near = Stream::connect(listener.local_addr().expect("address"))
            .await
            .expect("connect");
        let mut far = listener.accept().await.expect("accept");
        near.write_all(b"abcdef").await.expect("write");
        let mut bytes = [0; 4];
        assert_eq!(far.read(&mut bytes).await.expect("read"), 4);
        far.unread(&bytes[2..]);
        far.unread(&bytes[1..2]);
        let mut seen = Vec::new();
        while seen.len() < 5 {
            let count = far.read(&mut bytes).await.expect("read");
            seen.extend_from_slice(&bytes[..count]);
        }
        assert_eq!(seen, b"bcdef");
        far.unread(b"g");
        assert_eq!(far.read(&mut bytes).await.expect("read"), 1);
    });
}

#[test]
fn eof_is_reported_when_it_arrives_with_data() {
    run(async {
        let listener = Listener::bind("127.0.0.1:0".parse().expect("address")).expect("bind");
        let mut near = Stream::connect(listener.local_addr().expect("address"))
            .await
            .expect("connect");
        let mut far = listener.accept().await.expect("accept");
        near.write_all(b"last words").await.expect("write");
        near.close().await.expect("close");
        // The data and the FIN both arrive before the first read, whose buffer is larger than the data.
        sleep(Duration::from_millis(5)).await;
        let mut bytes = [0; 64];
        assert_eq!(far.read(&mut bytes).await.expect("read"), 10);
        assert_eq!(far.read(&mut bytes).await.expect("end"), 0);
        far.write_all(b"answer")
            .await
            .expect("the other direction is open");
        assert_eq!(near.read(&mut bytes).await.expect("read"), 6);
    });
}

/// Regression: bytes that arrived between a stream's last wait and its drop kept the connection open forever, because
/// the kernel does not remove a poll with an unreported event.
#[test]
fn a_stream_dropped_while_bytes_arrive_is_closed() {
    run(async {
        let listener = Listener::bind("127.0.0.1:0".parse().expect("address")).expect("bind");
        let mut near = Stream::connect(listener.local_addr().expect("address"))
            .await
            .expect("connect");
        let mut far = listener.accept().await.expect("accept");
        let mut bytes = [0; 8];
        let polled =
            std::future::poll_fn(|cx| Poll::Ready(near.poll_read(cx, &mut bytes).is_pending()))
                .await;
        assert!(polled, "there is nothing to read");
        // The kernel watches the socket from now on.
        sleep(Duration::from_millis(5)).await;
        far.write_all(b"x").await.expect("write");
        drop(near);
        let ended = timeout(Duration::from_secs(10), far.read(&mut bytes))
            .await
            .expect("the connection is closed");
        assert!(!matches!(ended, Ok(1..)), "{ended:?}");
    });
}

#[test]
fn a_stream_carries_more_than_the_kernel_buffers_both_ways() {
    const TOTAL: usize = 12 << 20;
    run(async {
        let listener = Listener::bind("127.0.0.1:0".parse().expect("address")).expect("bind");
        let address = listener.local_addr().expect("address");
        let echo = spawn(async move {
            let mut stream = listener.accept().await.expect("accept");
            let mut bytes = vec![0; 100_000];
            loop {
                let count = stream.read(&mut bytes).await.expect("read");
                if count == 0 {
                    return;
                }
                stream.write_all(&bytes[..count]).await.expect("write");
            }
        });
        let mut stream = Stream::connect(address).await.expect("connect");
        let sent: Vec<u8> = (0..TOTAL).map(|at| (at % 251) as u8).collect();
        let mut written = 0;
        let mut back = Vec::new();
        let mut closed = false;
        std::future::poll_fn(|cx| {
            let mut bytes = [0; 30_000];
            while written < TOTAL
                && let Poll::Ready(count) = stream.poll_write(cx, &sent[written..])
            {
                written += count.expect("write");
            }
            while let Poll::Ready(count) = stream.poll_read(cx, &mut bytes) {
                back.extend_from_slice(&bytes[..count.expect("read")]);
                if back.len() == TOTAL {
                    closed = true;
                    return Poll::Ready(());
                }
            }
            Poll::Pending
        })
        .await;
        assert!(closed && back == sent);
        drop(stream);
        assert_eq!(echo.await, Some(()), "a dropped stream is closed");
    });
}

#[test]
fn more_connections_than_the_ring_has_entries_are_all_served() {
    const CONNECTIONS: usize = 700;
    run(async {
        let listener = Listener::bind("127.0.0.1:0".parse().expect("address")).expect("bind");
        let address = listener.local_addr().expect("address");
        spawn(async move {
            while let Ok(mut stream) = listener.accept().await {
                spawn(async move {
                    let mut byte = [0; 1];
                    while stream.read(&mut byte).await.is_ok_and(|count| count == 1) {
                        stream.write_all(&byte).await.expect("write");
                    }
                });
            }
        });
        let mut streams = Vec::new();
        for _ in 0..CONNECTIONS {
            streams.push(Stream::connect(address).await.expect("connect"));
        }
        for round in 0..3 {
            for stream in &mut streams {
                stream.write_all(&[round]).await.expect("write");
            }
            for stream in &mut streams {
                let mut byte = [9; 1];
                assert_eq!(
                    (stream.read(&mut byte).await.expect("read"), byte[0]),
                    (1, round)
                );
            }
        }
    });
}

#[test]
fn connecting_to_a_closed_port_is_refused() {
    run(async {
        let address = Listener::bind("127.0.0.1:0".parse().expect("address"))
            .expect("bind")
            .local_addr();
        let error = Stream::connect(address.expect("address"))
            .await
            .err()
            .expect("the port is closed");
        assert_eq!(error.kind(), std::io::ErrorKind::ConnectionRefused);
    });
}

#[test]
fn abandoned_operations_run_to_completion_or_never_start() {
    let directory = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).expect("temporary directory");
    let path = directory.path().join("f");
    let page = |byte: u8| {
        let mut buf = Buf::with_capacity(ALIGNMENT);
        buf.extend_from_slice(&[byte; ALIGNMENT]);
        buf
    };
    run(async {
        let file = File::create(&path).await.expect("create");
        file.allocate(0, 4 << 20).await.expect("allocate");
        // Each operation is polled once and dropped. It begins unless its drive has too many in flight.
        for at in 0..600_u64 {
            let mut write = Box::pin(file.write_at(page(at as u8), at * ALIGNMENT as u64));
            let mut read = Box::pin(file.read_at(0, 16 * ALIGNMENT));
            std::future::poll_fn(|cx| {
                // Without io_uring, a thread may have finished it already.
                assert!(!matches!(write.as_mut().poll(cx), Poll::Ready(Err(_))));
                assert!(!matches!(read.as_mut().poll(cx), Poll::Ready(Err(_))));
                Poll::Ready(())
            })
            .await;
        }
    });
    let bytes = std::fs::read(&path).expect("the file");
    let (pages, _) = bytes.as_chunks::<ALIGNMENT>();
    for (at, page) in pages[..600].iter().enumerate() {
        let is_written = *page == [at as u8; ALIGNMENT];
        let has_not_started = at >= 8 && *page == [0; ALIGNMENT];
        assert!(is_written || has_not_started, "page {at}");
    }
}

#[test]
fn an_executor_drops_its_unfinished_tasks() {
    struct CountsDrops(std::rc::Rc<std::cell::Cell<u32>>);
    impl Drop for CountsDrops {
        fn drop(&mut self) {
            self.0.set(self.0.get() + 1);
        }
    }
    let ended = std::rc::Rc::new(std::cell::Cell::new(0));
    run(async {
        let listener = Listener::bind("127.0.0.1:0".parse().expect("address")).expect("bind");
        let counter = || CountsDrops(ended.clone());
        let a = counter();
        let b = counter();
        let c = counter();
        spawn(async move {
            let _counter = a;
            let _ = listener.accept().await;
        });
        spawn(async move {
            let _counter = b;
            sleep(Duration::from_secs(1000)).await;
        });
        yield_now().await;
        spawn(async move { drop(c) });
    });
    assert_eq!(ended.get(), 3);
}

#[test]
fn a_task_outlives_its_handle_and_a_kept_handle_yields_its_value() {
    run(async {
        let (sender, receiver) = oneshot();
        drop(spawn(async move {
            sleep(Duration::from_millis(1)).await;
            sender.send(5);
        }));
        assert_eq!(receiver.await, Ok(5));
        assert_eq!(spawn(async { 7 }).await, Some(7));
    });
}

/// Regression: glommio ran a new task inside its caller, and the first request found the scheduler borrowed.
#[test]
fn tasks_start_in_order_after_their_caller_has_yielded() {
    run(async {
        let order = std::rc::Rc::new(std::cell::RefCell::new(Vec::new()));
        let start = |number: u32| {
            let order = order.clone();
            spawn(async move { order.borrow_mut().push(number) })
        };
        let tasks = [1, 2, 3].map(start);
        order.borrow_mut().push(0);
        for task in tasks {
            task.await;
        }
        assert_eq!(*order.borrow(), [0, 1, 2, 3]);
    });
}

/// Starts sleeps of these milliseconds, and returns them in the order in which they complete. Returns `None` if they
/// did not start within a millisecond: after a preemption, a shorter sleep can have the later deadline.
async fn completion_order(sleeps: [u64; 3]) -> Option<Vec<u64>> {
    let order = std::rc::Rc::new(std::cell::RefCell::new(Vec::new()));
    let began = now();
    let tasks = sleeps.map(|millis| {
        let order = order.clone();
        spawn(async move {
            sleep(Duration::from_millis(millis)).await;
            order.borrow_mut().push(millis);
        })
    });
    // Tasks start in order, so this one runs once all the others sleep.
    spawn(async {}).await;
    let started_together = began.elapsed() < Duration::from_millis(1);
    for task in tasks {
        task.await;
    }
    if started_together {
        Some(order.take())
    } else {
        None
    }
}

#[test]
fn sleeps_complete_in_deadline_order() {
    run(async {
        for _ in 0..100 {
            let Some(order) = completion_order([9, 3, 6]).await else {
                continue;
            };
            if order == [3, 6, 9] {
                return;
            }
            panic!("the sleeps completed in the order {order:?}");
        }
        panic!("the sleeps never started together and completed in order");
    });
}

/// Regression: glommio freed the task with its handle while the other thread still used it, and a node crashed.
#[test]
fn a_task_can_be_joined_while_another_thread_drops_its_last_waker() {
    let (wakers, received) = flume::bounded::<std::task::Waker>(1);
    let dropper = spawn_thread("dropper", move || {
        while !received.is_disconnected() {
            drop(received.try_recv());
        }
    })
    .expect("thread");
    run(async {
        for round in 0..200_000 {
            let mut task = spawn(std::future::poll_fn(|cx| Poll::Ready(cx.waker().clone())));
            let waker = (&mut task).await.expect("the task ends");
            if wakers.try_send(waker).is_ok() {
                // The delay varies, so that the two drops meet in some rounds.
                for _ in 0..round % 64 {
                    std::hint::spin_loop();
                }
            }
            drop(task);
        }
    });
    drop(wakers);
    dropper.join().expect("ends");
}

#[test]
fn an_os_thread_wakes_a_sleeping_core() {
    let (sender, mut receiver) = mailbox::<u32>(1);
    let (response, answers) = std::sync::mpsc::channel();
    let thread = spawn_thread("sender", move || {
        for number in 0..2_000 {
            assert!(sender.try_send(number).is_ok());
            // The next message is sent once the core has taken this one and is going back to sleep.
            assert_eq!(answers.recv(), Ok(number));
        }
    })
    .expect("thread");
    run(async move {
        while let Some(number) = receiver.recv().await {
            response.send(number).expect("the thread listens");
        }
    });
    thread.join().expect("the thread ends");
}

#[test]
fn a_core_with_many_requests_in_flight_still_serves_a_lone_event() {
    run(async {
        let busy: Vec<RequestInFlight> = (0..50).map(|_| begin_request()).collect();
        assert_eq!(requests_in_flight(), 50);
        sleep(Duration::from_millis(1)).await;
        let (sender, mut receiver) = mailbox::<u32>(1);
        let thread =
            spawn_thread("sender", move || assert!(sender.try_send(1).is_ok())).expect("thread");
        assert_eq!(receiver.recv().await, Some(1));
        thread.join().expect("the thread ends");
        drop(busy);
        assert_eq!(requests_in_flight(), 0);
    });
}

#[test]
fn a_task_that_is_always_ready_lets_others_run() {
    run(async {
        let done = std::rc::Rc::new(std::cell::Cell::new(false));
        let seen = done.clone();
        spawn(async move { seen.set(true) });
        while !done.get() {
            yield_if_needed().await;
        }
    });
}

/// A task that yielded was polled up to 15 more times before the core looked at its sockets and timers. So long steps
/// of hashing added up, until peers took the node for down.
#[test]
fn a_task_that_exceeds_the_time_slice_ends_the_round() {
    let steps = std::rc::Rc::new(std::cell::Cell::new(0));
    let seen = block_on(async {
        let counted = steps.clone();
        spawn(async move {
            loop {
                let began = now();
                while began.elapsed() < Duration::from_millis(2) {}
                counted.update(|count| count + 1);
                yield_if_needed().await;
            }
        });
        // The main future is polled once per round.
        yield_now().await;
        steps.get()
    });
    assert_eq!(seen.expect("the executor starts"), 1);
}

#[test]
fn an_urgent_task_overtakes_a_backlog_and_does_not_starve_it() {
    let finished = std::rc::Rc::new(std::cell::Cell::new(0));
    let seen = block_on(async {
        let count = |finished: std::rc::Rc<std::cell::Cell<u32>>| async move {
            finished.update(|count| count + 1)
        };
        (0..1000).for_each(|_| drop(spawn(count(finished.clone()))));
        let finished = finished.clone();
        let urgent = spawn_urgent(async move {
            let first = finished.get();
            while finished.get() < 1000 {
                yield_now().await;
            }
            first
        });
        urgent.await
    });
    let first = seen.expect("the executor starts").expect("the task ends");
    // Under glommio the main future is an ordinary task, so the backlog has the rest of its time slice.
    if Backend::current() != Backend::Glommio {
        assert_eq!(first, 0);
    }
}
