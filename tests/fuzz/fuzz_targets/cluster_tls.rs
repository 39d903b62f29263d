//! Fuzzes the handshake and the record layer of the cluster port. Anyone can complete a handshake there, to ask to
//! join, and can then send authentic records with any content.
#![no_main]

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io::{self, Read};
use std::pin::{Pin, pin};
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, Waker};

use engine::io::tls::{Session, handshake};
use futures_lite::future::try_zip;
use futures_lite::{AsyncRead, AsyncWrite};
use hamster_fuzz::Source;
use libfuzzer_sys::fuzz_target;
use rustls::version::TLS13;
use rustls::{ClientConfig, RootCertStore, ServerConfig};

const APPLICATION_DATA: u8 = 23;
const STEPS_MAX: usize = 48;

static CONFIGS: LazyLock<(Arc<ClientConfig>, Arc<ServerConfig>)> = LazyLock::new(|| {
    let made = rcgen::generate_simple_self_signed(["node".to_owned()]).unwrap();
    let key = made.signing_key.serialize_der().try_into().unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(made.cert.der().clone()).unwrap();
    let mut client = ClientConfig::builder_with_protocol_versions(&[&TLS13])
        .with_root_certificates(roots)
        .with_no_client_auth();
    client.enable_secret_extraction = true;
    let mut server = ServerConfig::builder_with_protocol_versions(&[&TLS13])
        .with_no_client_auth()
        .with_single_cert(vec![made.cert.der().clone()], key)
        .unwrap();
    server.enable_secret_extraction = true;
    server.send_tls13_tickets = 0;
    (Arc::new(client), Arc::new(server))
});

type Pipe = RefCell<VecDeque<u8>>;

/// One end of a connection in memory. It wakes nobody.
struct Socket<'a> {
    incoming: &'a Pipe,
    outgoing: &'a Pipe,
    bytes_per_read: usize,
}

impl AsyncRead for Socket<'_> {
    fn poll_read(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buf: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let mut incoming = self.incoming.borrow_mut();
        if incoming.is_empty() {
            return Poll::Pending;
        }
        let count = buf.len().min(self.bytes_per_read);
        Poll::Ready(incoming.read(&mut buf[..count]))
    }
}

impl AsyncWrite for Socket<'_> {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.outgoing.borrow_mut().extend(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_close(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

fn context() -> Context<'static> {
    Context::from_waker(Waker::noop())
}

/// Returns the sessions of the client and of the server; `None` if the handshake fails or gets stuck.
fn connect(near: &mut Socket<'_>, far: &mut Socket<'_>) -> Option<(Session, Session)> {
    let (client, server) = CONFIGS.clone();
    let name = "node".try_into().unwrap();
    let mut both = pin!(try_zip(
        handshake::connect(near, client, name),
        handshake::accept(far, server)
    ));
    for _ in 0..4 {
        if let Poll::Ready(result) = both.as_mut().poll(&mut context()) {
            return result.ok();
        }
    }
    None
}

/// What the server may deliver.
#[derive(Default)]
struct Expected {
    /// The data of the authentic records before the first forged one.
    data: Vec<u8>,
    /// How much of it came before any record at which the connection may end.
    certain_bytes: usize,
}

/// Sends the records that `source` describes.
fn send(source: &mut Source<'_>, client: &mut Session, socket: &mut Socket<'_>) -> Expected {
    let mut expected = Expected::default();
    let mut may_have_ended = false;
    let mut is_forged = false;
    for _ in 0..STEPS_MAX {
        let start = socket.outgoing.borrow().len();
        let action = source.byte() % 8;
        let mut data = source.short().repeat(1 << (source.byte() % 9));
        if action == 7 {
            // A zero would be padding, and make the content's last byte the type.
            let kind = source.byte().max(1);
            data.truncate(17_000);
            client.push_record(kind, &data).unwrap();
            may_have_ended = true;
            if kind != APPLICATION_DATA {
                data.clear();
            }
        } else {
            if action == 6 {
                client.update_key();
            }
            let written = client.poll_write(socket, &mut context(), &data);
            assert!(matches!(written, Poll::Ready(Ok(count)) if count == data.len()));
        }
        assert!(client.poll_flush(socket, &mut context()).is_ready());
        // Every record has a header, a type and a tag, of 22 bytes together.
        if action == 5 && !data.is_empty() {
            socket.outgoing.borrow_mut()[start + usize::from(source.byte() % 22)] ^=
                source.byte().max(1);
            is_forged = true;
        }
        if !is_forged {
            expected.data.extend(data);
        }
        if !may_have_ended {
            expected.certain_bytes = expected.data.len();
        }
    }
    expected
}

fuzz_target!(|input: &[u8]| {
    let mut source = Source(input);
    let to_server = Pipe::default();
    let to_client = Pipe::default();
    let bytes_per_read = 1 + usize::from(source.u16());
    let mut near = Socket {
        incoming: &to_client,
        outgoing: &to_server,
        bytes_per_read,
    };
    let mut far = Socket {
        incoming: &to_server,
        outgoing: &to_client,
        bytes_per_read,
    };
    let disturbs_handshake = source.flag();
    if disturbs_handshake {
        to_client.borrow_mut().extend(source.short());
        to_server.borrow_mut().extend(source.rest());
        connect(&mut near, &mut far);
        return;
    }
    let (mut client, mut server) =
        connect(&mut near, &mut far).expect("an undisturbed handshake succeeds");
    let mut buffer = vec![0; 1 + usize::from(source.u16())];
    let expected = send(&mut source, &mut client, &mut near);
    let mut delivered = Vec::new();
    // The later rounds show that nothing follows an error.
    for _ in 0..3 {
        while let Poll::Ready(Ok(count @ 1..)) =
            server.poll_read(&mut far, &mut context(), &mut buffer)
        {
            delivered.extend_from_slice(&buffer[..count]);
        }
    }
    assert!(
        expected.data.starts_with(&delivered),
        "forged bytes were delivered"
    );
    assert!(delivered.len() >= expected.certain_bytes, "bytes were lost");
});
