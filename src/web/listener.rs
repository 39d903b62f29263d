//! Accepts the connections of the admin port or the metrics port by the rules of [`s3::accept`], and
//! performs their TLS handshakes.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::{Extensions, HeaderMap, HeaderValue};
use hamster_node::error::{Error, Result};
use hamster_node::fatal;
use hamster_node::tls::FileTls;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use rustix::net::sockopt;
use s3::accept::{Connections, Group, Peer, Port, Slot, fingerprint};
use s3::http::proxy_header::{self, ProxyHeader};
use s3::limits::{PROXY_HEADER_BYTES_MAX, PROXY_HEADER_TIMEOUT};
use s3::service::Settings;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

/// The maximum length in bytes of a request head, and of each read from a connection.
const BUFFER_BYTES: usize = 32 << 10;
/// The time limit of a handshake, and of the wait for each request head.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// A client that accepts no byte of a response for this many milliseconds is disconnected.
const WRITE_TIMEOUT_MS: u32 = 60_000;
/// The delay after a failed accept, which usually means that the process is out of file
/// descriptors.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The first byte of a TLS handshake.
const TLS_HANDSHAKE: u8 = 0x16;
/// The pause before peeking again at a PROXY header that has only partly arrived.
const PEEK_INTERVAL: Duration = Duration::from_millis(10);
/// The [`fingerprint`] that groups the connections that have sent something, but no complete request head.
const INCOMPLETE_HEAD_FINGERPRINT: u64 = 1;

/// The connection of a request.
#[derive(Clone)]
pub(super) struct Connection {
    pub(super) peer: Peer,
    pub(super) slot: Arc<Slot>,
}

impl Connection {
    /// Returns the connection that the listener has added to a request.
    pub(super) fn of(extensions: &Extensions) -> Connection {
        extensions.get().cloned().unwrap_or_else(|| Connection {
            peer: Peer::new(Port::Admin, None),
            slot: Arc::default(),
        })
    }

    /// Attributes the connection to the client that has sent a request on it.
    fn note_request(&self, settings: &Settings, headers: &HeaderMap) {
        let client = self
            .peer
            .client(&settings.proxies, |name| values(headers, name));
        self.slot.set_address(client);
        self.slot
            .set_fingerprint(fingerprint(|name| values(headers, name)));

        // A proxy reuses a connection for different clients, so the connection must not stay in the group of an earlier
        // key.
        if headers.contains_key("x-forwarded-for") {
            self.slot.set_group(Group::Strangers);
        }
    }
}

/// Returns the values of a header, in the form that [`Peer`] reads.
pub(super) fn values<'a>(
    headers: &'a HeaderMap,
    name: &'static str,
) -> impl Iterator<Item = &'a [u8]> {
    headers.get_all(name).into_iter().map(HeaderValue::as_bytes)
}

/// The admin port or the metrics port.
pub(super) struct Listener {
    /// The port's name in messages.
    pub(super) name: &'static str,
    pub(super) connections_max: usize,
    /// The settings with the trusted proxies.
    pub(super) settings: Arc<Settings>,
    pub(super) tls: Option<Arc<FileTls>>,
    pub(super) router: Router,
}

impl Listener {
    /// Binds the address, and starts the thread that serves it.
    pub(super) fn start(self, address: SocketAddr) -> Result<()> {
        let name = self.name;
        let cannot_listen = |error: io::Error| {
            Error::refused(format!(
                "cannot listen on {address} for the {name} port: {error}"
            ))
        };

        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(cannot_listen)?;
        let socket = runtime
            .block_on(TcpListener::bind(address))
            .map_err(cannot_listen)?;

        let run = move || {
            // A panic in a connection's task affects only that connection. A panic in the accept loop would leave the
            // port dead, so it terminates the process.
            if let Err(why) = fatal::contain(|| runtime.block_on(Arc::new(self).accept(socket))) {
                fatal::exit(&Error::failed(format!("the {name} port has failed: {why}")));
            }
        };
        engine::io::spawn_thread(&format!("{name}-port"), run).map_err(cannot_listen)?;
        Ok(())
    }

    async fn accept(self: Arc<Self>, listener: TcpListener) {
        let name = self.name;
        let mut connections = Connections::new(name, self.connections_max);
        loop {
            let (socket, address) = match listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!("cannot accept a connection on the {name} port: {error}");
                    sleep(RETRY_DELAY).await;
                    continue;
                }
            };

            let slot = Arc::<Slot>::default();
            slot.set_address(Some(address));
            let connection = Connection {
                peer: Peer::new(Port::Admin, Some(address)),
                slot: slot.clone(),
            };
            let port = self.clone();
            let task = tokio::spawn(async move {
                // An I/O error or a timeout affects only this client.
                if let Err(error) = port.handshake(socket, connection).await {
                    tracing::debug!(
                        "a connection to the {name} port from {address} ended: {error}"
                    );
                }
            });

            for evicted in connections.add(&slot, task.abort_handle()) {
                evicted.abort();
            }
            // Yield, so that a flood of connections cannot evict a client before its request is read.
            tokio::task::yield_now().await;
        }
    }

    async fn handshake(&self, socket: TcpStream, mut connection: Connection) -> io::Result<()> {
        socket.set_nodelay(true)?;
        sockopt::set_tcp_user_timeout(&socket, WRITE_TIMEOUT_MS)?;

        if connection.peer.is_trusted(&self.settings.proxies) {
            let header = read_proxy_header(&socket, &mut connection.peer);
            timeout(PROXY_HEADER_TIMEOUT, header).await??;
            connection.slot.set_address(connection.peer.address);
        }

        // The first byte distinguishes TLS from plain HTTP.
        let mut first = [0];
        within_head_timeout(socket.peek(&mut first)).await?;
        connection.slot.set_fingerprint(INCOMPLETE_HEAD_FINGERPRINT);
        match &self.tls {
            Some(tls) if first == [TLS_HANDSHAKE] => {
                let acceptor = TlsAcceptor::from(tls.current());
                let stream = within_head_timeout(acceptor.accept(socket)).await?;
                connection.peer.tls_version = stream.get_ref().1.protocol_version();
                serve(stream, connection, self).await
            }
            _ => serve(socket, connection, self).await,
        }
    }
}

/// Consumes the PROXY header that may precede everything else on a connection from a trusted proxy.
async fn read_proxy_header(socket: &TcpStream, peer: &mut Peer) -> io::Result<()> {
    let mut bytes = vec![0; PROXY_HEADER_BYTES_MAX];
    loop {
        let count = socket.peek(&mut bytes).await?;
        match proxy_header::parse(&bytes[..count]) {
            Ok(ProxyHeader::Absent) => return Ok(()),
            Ok(ProxyHeader::Partial) if count > 0 => sleep(PEEK_INTERVAL).await,
            Ok(ProxyHeader::Complete(length, client))
                if socket.try_read(&mut bytes[..length])? == length =>
            {
                peer.take_proxy_header(client);
                return Ok(());
            }
            _ => return Err(io::Error::other("its PROXY header is malformed or cut off")),
        }
    }
}

async fn within_head_timeout<T>(step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(HEAD_TIMEOUT, step).await?
}

async fn serve(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    connection: Connection,
    port: &Listener,
) -> io::Result<()> {
    let router = TowerToHyperService::new(port.router.clone());
    let service = service_fn(move |mut request: hyper::Request<hyper::body::Incoming>| {
        connection.note_request(&port.settings, request.headers());
        request.extensions_mut().insert(connection.clone());
        router.call(request)
    });

    let mut server = http1::Builder::new();
    server
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(BUFFER_BYTES)
        .half_close(true);
    server
        .serve_connection(TokioIo::new(stream), service)
        .await
        .map_err(io::Error::other)
}
