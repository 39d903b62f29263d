use std::net::SocketAddr;
use std::sync::Arc;

use engine::budget::Budget;
use engine::io::{Accepted, Listener, block_on, timeout};
use futures_lite::future;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::*;
use crate::service::balancer::{Balancer, Destination};
use crate::service::deadline::Deadlines;

#[expect(deprecated, reason = "the node uses this provider")]
fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

const STALL: Duration = Duration::from_secs(60);

fn register(deadlines: &Deadlines, accepted: Accepted) -> (Rc<Deadline>, Stream) {
    let (balancer, _inbox) = Balancer::for_cores(1, 1).pop().unwrap();
    let Destination::Local(assigned) = balancer.assign(accepted, crate::service::Port::S3) else {
        panic!("there is one core")
    };
    (
        deadlines.register(STALL, assigned.permit),
        assigned.connection.into_stream(),
    )
}

/// Returns a connection that is charged to `budget`, and the client's end of it.
async fn connected(budget: &Budget) -> (Wire, Stream) {
    let listener = Listener::bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = listener.local_addr().unwrap();
    let (client, accepted) = future::zip(Stream::connect(address), listener.accept_unbound()).await;
    let (slot, stream) = register(&Deadlines::default(), accepted.unwrap());
    (
        Wire::new(stream, slot, budget.holder(), STALL),
        client.unwrap(),
    )
}

/// Sends `count` bytes from the client and buffers them in `wire`.
async fn receive(wire: &mut Wire, client: &mut Stream, count: usize) {
    let wanted = wire.buffered().len() + count;
    let received = async {
        while wire.buffered().len() < wanted {
            wire.fill().await.unwrap();
        }
    };
    let bytes = vec![b'x'; count];
    let (sent, ()) = future::zip(client.write_all(&bytes), received).await;
    sent.unwrap();
}

/// A client that completes the handshake and then reads nothing, until the sender is dropped.
fn silent_tls_client(
    address: SocketAddr,
    certificate: CertificateDer<'static>,
) -> std::sync::mpsc::Sender<()> {
    let (until, dropped) = std::sync::mpsc::channel::<()>();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(certificate).unwrap();
    let config = rustls::ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    engine::io::spawn_thread("client", move || {
        let mut socket = std::net::TcpStream::connect(address).unwrap();
        let name = "localhost".try_into().unwrap();
        let mut tls = rustls::ClientConnection::new(Arc::new(config), name).unwrap();
        while tls.is_handshaking() {
            tls.complete_io(&mut socket).unwrap();
        }
        let _ = dropped.recv();
    })
    .unwrap();
    until
}

/// Regression: sending TLS close_notify had no deadline when the socket's send buffer was full.
#[test]
fn a_tls_client_that_reads_nothing_cannot_keep_its_connection_from_closing() {
    block_on(async {
        let made = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()]).unwrap();
        let key = PrivateKeyDer::try_from(made.signing_key.serialize_der()).unwrap();
        let config = rustls::ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth();
        let config = Arc::new(
            config
                .with_single_cert(vec![made.cert.der().clone()], key)
                .unwrap(),
        );
        let listener = Listener::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let client = silent_tls_client(listener.local_addr().unwrap(), made.cert.der().clone());
        let deadlines = Deadlines::default();
        let budget = Budget::new();
        let (slot, stream) = register(&deadlines, listener.accept_unbound().await.unwrap());
        let stream = stream.accept_tls(config).await.unwrap();
        let mut wire = Wire::new(stream, slot, budget.holder(), STALL);
        let bytes = vec![0; 1 << 20];
        // The socket's buffer may grow while the first bytes travel.
        for _ in 0..100 {
            while let Some(Ok(_)) =
                future::poll_once(wire.write(&[std::io::IoSlice::new(&bytes)])).await
            {}
            engine::io::yield_now().await;
        }
        let mut closed = pin!(wire.linger(0, STALL));
        assert!(
            future::poll_once(closed.as_mut()).await.is_none(),
            "closing must block on the full send buffer"
        );
        deadlines.expire_all();
        assert!(timeout(Duration::from_secs(10), closed).await.is_ok());
        drop(client);
    })
    .unwrap();
}

/// Regression: the buffer was shrunk to fit after each byte, and reallocated for the next.
#[test]
fn a_long_head_that_comes_byte_by_byte_is_not_copied_for_each() {
    block_on(async {
        let budget = Budget::new();
        let (mut wire, mut client) = connected(&budget).await;
        receive(&mut wire, &mut client, 20_000).await;
        let mut copies = 0;
        for _ in 0..100 {
            let capacity = wire.input.capacity();
            receive(&mut wire, &mut client, 1).await;
            copies += usize::from(wire.input.capacity() != capacity);
        }
        assert!(copies <= 2, "{copies}");
    })
    .unwrap();
}

/// Regression: a long head or the start of a body stayed charged until the connection closed, so a
/// hundred idle connections slowed down input for all clients.
#[test]
fn consumed_input_is_released_from_the_budget() {
    block_on(async {
        let budget = Budget::new();
        let (mut wire, mut client) = connected(&budget).await;
        receive(&mut wire, &mut client, 60_000).await;
        assert!(budget.held(BudgetClass::Input) >= 60_000);
        wire.consume(20_000);
        wire.begin(20_000).unwrap();
        assert!(budget.held(BudgetClass::Input) >= 60_000);
        wire.consume(40_000);
        assert_eq!(
            budget.held(BudgetClass::Input),
            20_000,
            "the head must still be charged"
        );
        wire.end_request();
        assert_eq!(budget.held(BudgetClass::Input), 0);
    })
    .unwrap();
}

#[test]
fn a_client_below_the_minimum_rate_runs_out_of_time() {
    // Enough bytes at the minimum rate make up for a pause; an occasional byte does not.
    let mut rate = RateMeter::default();
    for _ in 0..1000 {
        assert_eq!(rate.timeout(STALL, Duration::ZERO), STALL);
        rate.waited += Duration::from_secs(15);
        rate.bytes += 15 * BODY_BYTES_PER_SECOND;
    }
    let mut rate = RateMeter::default();
    let mut waited = 0;
    while rate.timeout(STALL, Duration::ZERO) > Duration::ZERO {
        rate.waited += Duration::from_secs(1);
        rate.bytes += 1;
        waited += 1;
    }
    assert!((60..=61).contains(&waited), "{waited}");
}
