//! Tests of slow clients, memory pressure and draining, against an in-process node.

use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use engine::budget::BudgetClass;
use engine::io::{Listener, sleep, timeout, yield_now};
use engine::limits::{FREE_INPUT_BYTES, INPUT_BUDGET_BYTES};
use futures_lite::future;
use raft::state::command::Selector;

use super::*;
use crate::iam::principal::Identity;
use crate::service::balancer::Destination;
use crate::service::health::Probe;
use crate::test_support::{Client, on_a_node};

const PEER: Peer = Peer::new(Port::S3, None);

/// A connection that ends when it makes no progress for `stall`, and its client.
async fn connected(service: &Service, stall: Duration) -> (Wire, Client) {
    let listener = Listener::bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = listener.local_addr().unwrap();
    let (client, accepted) = future::zip(Client::connect(address), listener.accept_unbound()).await;
    let Destination::Local(assigned) = service.balancer.assign(accepted.unwrap(), Port::S3) else {
        panic!("there is one core")
    };
    let slot = service.deadlines.register(stall, assigned.permit);
    let holder = service.shard_store.budget().holder();
    (
        Wire::new(assigned.connection.into_stream(), slot, holder, stall),
        client,
    )
}

/// Sends the second half of the body after the budget has aborted the request but before the
/// request notices, and keeps the send buffer full until `bucket/k` exists. The reply must still
/// arrive.
async fn expect_reply_after_abort(service: &Rc<Service>, line: &str, body: &str) {
    let (mut wire, mut client) = connected(service, limits::STALL_TIMEOUT).await;
    // The socket's buffer may grow while the first bytes travel.
    let filler = vec![b'-'; 1 << 20];
    for _ in 0..100 {
        while let Some(Ok(_)) =
            future::poll_once(wire.write(&[std::io::IoSlice::new(&filler)])).await
        {}
        yield_now().await;
    }
    // A head of this length is charged to the input budget.
    let long = "x".repeat(FREE_INPUT_BYTES);
    client
        .send_text(&client.signed_head(line, &[("x-long", &long)], body.len()))
        .await;
    let mut head = RequestHead::new();
    assert!(matches!(
        receive_head(&mut wire, &mut head, limits::IDLE_TIMEOUT).await,
        HeadResult::Head
    ));
    let (first, second) = body.split_at(body.len() / 2);
    client.send_text(first).await;
    let mut out = Vec::new();
    let budget = service.shard_store.budget();
    let mut served = pin!(serve_request(service, &mut wire, &head, PEER, &mut out));
    let mut polls_while_reading = 0;
    while polls_while_reading < 10 {
        assert!(
            future::poll_once(served.as_mut()).await.is_none(),
            "the request must wait for its body"
        );
        polls_while_reading += usize::from(budget.held(BudgetClass::Small) > 0);
        yield_now().await;
    }
    let input = budget
        .holder()
        .try_acquire(BudgetClass::Input, INPUT_BUDGET_BYTES / 8 * 7)
        .unwrap();
    let aborted = async {
        while budget.shortages().evicted == 0 {
            sleep(Duration::from_millis(1)).await;
        }
    };
    assert!(
        timeout(Duration::from_secs(10), aborted).await.is_ok(),
        "the request was not aborted"
    );
    drop(input);
    client.send_text(second).await;
    sleep(Duration::from_millis(10)).await;
    let mut polls_after_commit = 0;
    while polls_after_commit < 10 {
        assert!(
            future::poll_once(served.as_mut()).await.is_none(),
            "the reply must block on the socket"
        );
        let found = service
            .metadata
            .resolve("bucket", "k", Selector::Current(true))
            .await
            .unwrap();
        polls_after_commit += usize::from(found.is_some());
        yield_now().await;
    }
    let (next, reply) = future::zip(served, client.head()).await;
    assert!(next == Next::Request && reply.contains("HTTP/1.1 200 OK\r\n"));
}

/// Regression: clients that had sent only a head could hold all body memory.
#[test]
fn an_upload_takes_no_memory_before_its_body_comes() {
    on_a_node(async |service, _| {
        let budget = service.shard_store.budget();
        for length in [1000, 8 << 20] {
            let (mut wire, mut client) = connected(&service, limits::STALL_TIMEOUT).await;
            client
                .send_text(&client.signed_head("PUT /bucket/k", &[], length))
                .await;
            let mut head = RequestHead::new();
            assert!(matches!(
                receive_head(&mut wire, &mut head, limits::IDLE_TIMEOUT).await,
                HeadResult::Head
            ));
            let mut out = Vec::new();
            let mut served = pin!(serve_request(&service, &mut wire, &head, PEER, &mut out));
            for _ in 0..100 {
                assert!(
                    future::poll_once(served.as_mut()).await.is_none(),
                    "the request must wait for its body"
                );
                assert_eq!(
                    budget.held(BudgetClass::Small) + budget.held(BudgetClass::Large),
                    0
                );
                yield_now().await;
            }
            let answered = async {
                client.send_text(&"a".repeat(length)).await;
                client.head().await
            };
            let (next, reply) = future::zip(served, answered).await;
            assert!(
                next == Next::Request && reply.contains("HTTP/1.1 200 OK\r\n"),
                "{reply}"
            );
        }
    });
}

/// Regression: the client was rejected as soon as its memory was needed, and retried a second later
/// with as large a head.
#[test]
fn a_slow_head_that_holds_memory_others_want_is_dropped_and_refused_when_it_ends() {
    on_a_node(async |service, address| {
        let budget = service.shard_store.budget();
        let mut client = Client::connect(address).await;
        client
            .send_text(&format!(
                "GET / HTTP/1.1\r\nx-long: {}\r\n",
                "y".repeat(30_000)
            ))
            .await;
        while budget.held(BudgetClass::Input) < 30_000 {
            sleep(Duration::from_millis(1)).await;
        }
        let others = budget
            .holder()
            .try_acquire(BudgetClass::Input, INPUT_BUDGET_BYTES / 8 * 7)
            .unwrap();
        while budget.held(BudgetClass::Input) > others.bytes() {
            sleep(Duration::from_millis(1)).await;
        }
        {
            let mut reply = pin!(client.head());
            assert!(
                timeout(Duration::from_millis(100), reply.as_mut())
                    .await
                    .is_err(),
                "the reply came too early"
            );
        }
        client.send_text("x-more: 1\r").await;
        client.send_text("\n\r").await;
        client.send_text("\n").await;
        let reply = client.head().await;
        assert!(reply.contains("HTTP/1.1 503 "), "{reply}");
    });
}

/// Returns the size of the future that a function returns, without calling it.
fn size_of_future<A, F: Future>(_: impl FnOnce(A) -> F) -> usize {
    size_of::<F>()
}

#[test]
fn an_idle_connection_does_not_keep_the_state_of_a_request() {
    let idle_bytes = size_of_future(|(service, stream, deadline)| {
        serve_connection(service, stream, PEER, deadline)
    });
    let busy_bytes =
        size_of_future(|(service, wire, head, out)| serve_requests(service, wire, head, PEER, out));
    assert!(
        idle_bytes <= 2 << 10 && busy_bytes <= 14 << 10,
        "{idle_bytes}, {busy_bytes}"
    );
}

#[test]
fn a_connection_is_reusable_after_a_pause() {
    on_a_node(async |_, address| {
        let mut client = Client::connect(address).await;
        for pause in [Duration::ZERO, limits::KEEP_STATE + Duration::from_secs(2)] {
            sleep(pause).await;
            client.send("HEAD /bucket", &[], "").await;
            let reply = client.head().await;
            assert!(reply.contains("HTTP/1.1 200 OK\r\n"), "{reply}");
        }
    });
}

#[test]
fn memory_is_charged_to_the_credential_and_the_address_that_a_trusted_proxy_states() {
    let of = |name: &str, peer: &str| {
        let identity = Identity {
            name: name.into(),
            ..Identity::of_root("id".into())
        };
        account(
            &Principal::Key(identity.into()),
            Some(SocketAddr::new(peer.parse().unwrap(), 1)),
        )
    };
    assert_eq!(of("a", "10.0.0.1"), of("a", "::ffff:10.0.0.1"));
    assert_ne!(of("a", "10.0.0.1"), of("a", "10.0.0.2"));
    assert_ne!(of("a", "10.0.0.1"), of("b", "10.0.0.1"));
    assert_eq!(
        of("a", "2001:db8::1"),
        of("a", "2001:db8::2:0:0:1"),
        "one site"
    );
    assert_ne!(of("a", "2001:db8::1"), of("a", "2001:db8:0:1::1"));
}

#[test]
fn a_node_that_drains_is_live_but_not_ready() {
    on_a_node(async |service, _| {
        let check = async |requested: Probe| {
            let (mut wire, mut client) = connected(&service, limits::STALL_TIMEOUT).await;
            let head = crate::test_support::head("");
            let mut out = Vec::new();
            let answered = probe::respond(&service, &mut wire, &head, requested, &mut out);
            future::zip(answered, client.head()).await.1
        };
        assert!(check(Probe::Ready).await.starts_with("HTTP/1.1 200 "));
        service.drain(Duration::ZERO).await;
        assert!(check(Probe::Ready).await.starts_with("HTTP/1.1 503 "));
        assert!(check(Probe::Live).await.starts_with("HTTP/1.1 200 "));
    });
}

/// Regression: an abort that arrived with the last bytes of a body stayed pending until the next
/// wait. If the send buffer was full, it hit the reply of a committed PUT, and that reply was lost.
#[test]
fn a_put_aborted_as_its_body_completes_still_sends_its_reply() {
    on_a_node(async |service, _| {
        expect_reply_after_abort(&service, "PUT /bucket/k", &"a".repeat(1000)).await;
    });
}

#[test]
fn a_completion_aborted_as_its_body_completes_still_sends_its_reply() {
    on_a_node(async |service, address| {
        let mut client = Client::connect(address).await;
        let (_, created) = client.request("POST /bucket/k?uploads=", &[], "").await;
        let upload = created
            .split_once("<UploadId>")
            .unwrap()
            .1
            .split_once('<')
            .unwrap()
            .0;
        let (head, _) = client
            .request(
                &format!("PUT /bucket/k?partNumber=1&uploadId={upload}"),
                &[],
                "a",
            )
            .await;
        let etag = head.split_once("ETag: ").unwrap().1.lines().next().unwrap();
        let part = format!("<Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part>");
        let list = format!("<CompleteMultipartUpload>{part}</CompleteMultipartUpload>");
        expect_reply_after_abort(
            &service,
            &format!("POST /bucket/k?uploadId={upload}"),
            &list,
        )
        .await;
    });
}

#[test]
fn a_client_that_takes_a_download_too_slowly_is_cut_off() {
    on_a_node(async |service, address| {
        let body = "x".repeat(8 << 20);
        Client::connect(address)
            .await
            .request("PUT /bucket/k", &[], &body)
            .await;
        let (mut wire, mut client) = connected(&service, Duration::from_millis(500)).await;
        client.send("GET /bucket/k", &[], "").await;
        let mut head = RequestHead::new();
        assert!(matches!(
            receive_head(&mut wire, &mut head, limits::IDLE_TIMEOUT).await,
            HeadResult::Head
        ));
        let mut out = Vec::new();
        // 64 KiB every 150 ms: the client never stalls, but reads at less than half the minimum
        // rate.
        let slowly = async {
            loop {
                for _ in 0..16 {
                    assert!(client.read_more().await);
                }
                sleep(Duration::from_millis(150)).await;
            }
        };
        let served = future::or(
            serve_request(&service, &mut wire, &head, PEER, &mut out),
            slowly,
        );
        let next = timeout(Duration::from_secs(10), served).await;
        assert!(
            matches!(next, Ok(Next::Lost)),
            "the slow client was not cut off"
        );
        assert!(wire.bytes_out < body.len() as u64 / 2, "{}", wire.bytes_out);
    });
}

/// Regression: a connection yielded only after 32 reads and writes, however long its requests had
/// taken.
#[test]
fn a_connection_yields_between_pipelined_requests_once_its_time_slice_is_over() {
    on_a_node(async |service, _| {
        let (mut wire, mut client) = connected(&service, limits::STALL_TIMEOUT).await;
        let request = "GET / HTTP/1.1\r\nHost: h\r\nAuthorization: x\r\n\r\n";
        client.send_text(&request.repeat(10)).await;
        let mut head = RequestHead::new();
        assert!(matches!(
            receive_head(&mut wire, &mut head, limits::IDLE_TIMEOUT).await,
            HeadResult::Head
        ));
        // Use up the time slice.
        while future::poll_once(io::yield_if_needed()).await.is_some() {}
        let mut out = Vec::new();
        assert!(
            future::poll_once(serve_requests(
                &service, &mut wire, &mut head, PEER, &mut out
            ))
            .await
            .is_none()
        );
        assert!(wire.bytes_out > 0, "the first request was not answered");
        assert_eq!(
            wire.bytes_in,
            request.len() as u64,
            "the next request was begun"
        );
    });
}
