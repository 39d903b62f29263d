//! Accepts the connections of the admin port or the metrics port, limits their number, and performs
//! their TLS handshakes.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::Router;
use axum::http::Extensions;
use engine::io::{Instant, now};
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use crate::net::tls::FileTls;

/// The maximum number of connections without a valid credential. At the limit the oldest is closed,
/// so that idle connections cannot lock a client out.
const UNAUTHENTICATED_MAX: usize = 64;
/// The maximum number of authenticated connections. At the limit the key with the most connections
/// loses its oldest.
const AUTHENTICATED_MAX: usize = 128;
/// The least time between two warnings about these limits.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// The maximum length of a request head, and of each read from a connection, bytes.
const BUFFER_BYTES: usize = 32 << 10;
/// The time limit of a handshake, and of the wait for each request head.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// A client that takes no byte of a response for this long is disconnected, milliseconds.
const WRITE_TIMEOUT_MS: u32 = 60_000;
/// The delay after a failed accept, which usually means that the process is out of file
/// descriptors.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The first byte of a TLS handshake.
const TLS_HANDSHAKE: u8 = 0x16;

/// The other end of a connection.
#[derive(Clone)]
pub(super) struct Client {
    pub(super) address: SocketAddr,
    pub(super) tls_version: Option<rustls::ProtocolVersion>,
    /// The name of the first key that the client has proved to hold.
    key: Arc<OnceLock<String>>,
}

impl Client {
    /// Returns the client of a request.
    pub(super) fn of(extensions: &Extensions) -> Option<&Client> {
        extensions.get()
    }

    /// Records that the connection has shown a valid credential, so that unauthenticated
    /// connections can no longer displace it.
    pub(super) fn set_authenticated(&self, key: &str) {
        self.key.get_or_init(|| key.to_owned());
    }
}

/// Binds the address, and starts the thread that serves it. `name` is the port's name in the log.
pub(super) fn start(
    name: &'static str,
    address: SocketAddr,
    tls: Option<Arc<FileTls>>,
    router: Router,
) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let listener = runtime.block_on(TcpListener::bind(address))?;
    engine::io::spawn_thread(&format!("{name}-port"), move || {
        runtime.block_on(accept(name, listener, tls, router))
    })?;
    Ok(())
}

async fn accept(
    name: &'static str,
    listener: TcpListener,
    tls: Option<Arc<FileTls>>,
    router: Router,
) {
    // Oldest first.
    let mut connections: Vec<(JoinHandle<()>, Client)> = Vec::new();
    let mut last_warning: Option<Instant> = None;
    loop {
        let (socket, address) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!("cannot accept a connection on the {name} port: {error}");
                sleep(RETRY_DELAY).await;
                continue;
            }
        };
        let client = Client {
            address,
            tls_version: None,
            key: Arc::default(),
        };
        let tls = tls.clone();
        let router = router.clone();
        let tracked_client = client.clone();
        let task = tokio::spawn(async move {
            // An I/O error or a timeout affects only this client.
            if let Err(error) = handshake(socket, client, tls, router).await {
                tracing::debug!("a connection to the {name} port from {address} ended: {error}");
            }
        });
        connections.push((task, tracked_client));
        connections.retain(|(task, _)| !task.is_finished());
        while let Some(index) =
            connection_to_evict(connections.iter().map(|(_, client)| client.key.get()))
        {
            let (task, _) = connections.remove(index);
            task.abort();
            if last_warning.is_none_or(|warned_at| warned_at.elapsed() > WARNING_INTERVAL) {
                tracing::warn!("the {name} port has too many connections; closing the oldest");
                last_warning = Some(now());
            }
        }
        // A flood of connections must not evict a client before its request is read.
        tokio::task::yield_now().await;
    }
}

/// Returns the index of a connection to close, given the key of each, oldest first.
fn connection_to_evict<'a>(keys: impl Iterator<Item = Option<&'a String>>) -> Option<usize> {
    let mut by_key: BTreeMap<_, Vec<usize>> = BTreeMap::new();
    for (index, key) in keys.enumerate() {
        by_key.entry(key).or_default().push(index);
    }
    let unauthenticated = by_key.remove(&None).unwrap_or_default();
    if unauthenticated.len() > UNAUTHENTICATED_MAX {
        return unauthenticated.first().copied();
    }
    let authenticated: usize = by_key.values().map(Vec::len).sum();
    if authenticated <= AUTHENTICATED_MAX {
        return None;
    }
    let busiest_key = by_key.values().max_by_key(|indexes| indexes.len())?;
    busiest_key.first().copied()
}

async fn handshake(
    socket: TcpStream,
    client: Client,
    tls: Option<Arc<FileTls>>,
    router: Router,
) -> io::Result<()> {
    socket.set_nodelay(true)?;
    sockopt::set_tcp_user_timeout(&socket, WRITE_TIMEOUT_MS)?;
    let mut first = [0];
    within_head_timeout(socket.peek(&mut first)).await?;
    match tls {
        Some(tls) if first == [TLS_HANDSHAKE] => {
            let acceptor = TlsAcceptor::from(tls.current());
            let stream = within_head_timeout(acceptor.accept(socket)).await?;
            let client = Client {
                tls_version: stream.get_ref().1.protocol_version(),
                ..client
            };
            serve(stream, client, router).await
        }
        _ => serve(socket, client, router).await,
    }
}

async fn within_head_timeout<T>(step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(HEAD_TIMEOUT, step).await?
}

async fn serve(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    client: Client,
    router: Router,
) -> io::Result<()> {
    let router = TowerToHyperService::new(router);
    let service = service_fn(move |mut request: hyper::Request<hyper::body::Incoming>| {
        request.extensions_mut().insert(client.clone());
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

#[cfg(test)]
mod tests {
    use std::iter::repeat_n;

    use super::*;

    /// Regression: a restricted key could open connections until the administrator's uploads were
    /// cut off.
    #[test]
    fn a_key_with_many_connections_displaces_only_its_own() {
        let root = "root".to_owned();
        let greedy = "greedy".to_owned();
        let keys = |count| {
            [Some(&root), None]
                .into_iter()
                .chain(repeat_n(Some(&greedy), count))
        };
        assert_eq!(
            [AUTHENTICATED_MAX - 1, AUTHENTICATED_MAX]
                .map(|count| connection_to_evict(keys(count))),
            [None, Some(2)]
        );
        assert_eq!(
            connection_to_evict(keys(0).chain(repeat_n(None, UNAUTHENTICATED_MAX))),
            Some(1)
        );
    }
}
