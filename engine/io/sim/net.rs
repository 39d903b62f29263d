//! Simulated TCP connections. Bytes arrive in order, but may be fragmented, delayed, or lost when a connection is
//! reset.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use rustls::pki_types::{CertificateDer, ServerName};

use super::faults::Fault;
use super::world::{Event, NodeId, ProcessId, Stop, World, current_process, nanos, try_with, with};

/// Maximum number of bytes that have been sent but not yet read in one direction of a connection.
const WINDOW: usize = 64 << 10;
/// Range of the one-way latency.
const LATENCY: [Duration; 2] = [Duration::from_micros(10), Duration::from_micros(500)];
/// Range of the duration of a stall.
const STALL: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(40)];
/// Maximum number of connections that wait to be accepted.
const BACKLOG: usize = 64;
/// Retry interval of a connect to a machine that is powered off.
const OFF_CHECK_NANOS: u64 = 1_000_000_000;
/// The first ephemeral port.
const FIRST_PORT: u16 = 32_768;

type ConnectionId = u64;
/// One of the two ends: 0 is the connecting end, 1 the accepting end.
type Side = usize;

/// One direction of a connection.
#[derive(Default)]
struct Pipe {
    /// Bytes that have arrived but have not been read.
    arrived: VecDeque<u8>,
    /// Number of bytes in flight.
    in_flight: usize,
    /// Nothing arrives before this time.
    not_before: u64,
    /// Whether the sender has shut down this direction.
    ended: bool,
    /// Number of sent pieces that have not arrived.
    pieces: usize,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

/// The host at one end of a connection: a machine, or `None` for the clients, which run outside the machines.
pub type Host = Option<NodeId>;

struct Connection {
    /// The pipe that each side reads from.
    pipes: [Pipe; 2],
    processes: [ProcessId; 2],
    hosts: [Host; 2],
    closed: [bool; 2],
    /// The connection was reset: both sides get only errors from now on.
    reset: bool,
    addresses: [SocketAddr; 2],
    client_certificate: Option<CertificateDer<'static>>,
}

struct Listening {
    process: ProcessId,
    address: SocketAddr,
    backlog: VecDeque<ConnectionId>,
    waker: Option<Waker>,
}

/// How often the network's faults occur, per million pieces sent.
#[derive(Clone, Copy, Debug, Default)]
pub struct NetworkRates {
    /// Connections that are reset.
    pub cut: u32,
    /// Connections that stall.
    pub stall: u32,
}

/// A partial failure of a machine's links.
#[derive(Clone, Copy, Debug)]
pub enum LinkDefect {
    /// Packets of more than 1,400 bytes are lost. TCP retransmits them, so their connection makes no progress.
    LosesLargePackets,
    /// Each connection carries this many bytes per second.
    Slow(u64),
}

/// All connections and listeners.
#[derive(Default)]
pub struct Network {
    connections: BTreeMap<ConnectionId, Connection>,
    listeners: BTreeMap<u64, Listening>,
    last_id: u64,
    pub rates: NetworkRates,
    /// The time until which traffic from the first host to the second is blocked.
    blocked_until: BTreeMap<(Host, Host), u64>,
    /// The extra latency from the first host to the second, and the time until which it applies.
    pub delays: BTreeMap<(Host, Host), (Duration, u64)>,
    /// The defect of a machine's links to the other machines, and the time until which it applies.
    pub defects: BTreeMap<NodeId, (LinkDefect, u64)>,
}

fn reset() -> io::Error {
    io::Error::from(io::ErrorKind::ConnectionReset)
}

fn wake(waker: Option<Waker>) {
    if let Some(waker) = waker {
        waker.wake();
    }
}

impl Pipe {
    /// Whether the sender has finished, and everything that it sent has arrived.
    fn is_complete(&self) -> bool {
        self.ended && self.pieces == 0
    }
}

impl Connection {
    fn wake_all(&mut self) {
        for pipe in &mut self.pipes {
            wake(pipe.reader.take());
            wake(pipe.writer.take());
        }
    }
}

/// Returns the IP address of a host.
fn address_of(host: Host) -> [u8; 4] {
    host.map_or([10, 0, 1, 1], |node| [10, 0, 0, 1 + node as u8])
}

/// Returns the host that has an address.
fn host_of(address: SocketAddr) -> Host {
    match address {
        SocketAddr::V4(address) => match address.ip().octets() {
            [10, 0, 0, node] => Some(usize::from(node).saturating_sub(1)),
            _ => None,
        },
        SocketAddr::V6(_) => None,
    }
}

impl World {
    /// Returns the earliest time at which data from one host can reach another.
    fn reachable_from(&self, from: Host, to: Host) -> u64 {
        self.network
            .blocked_until
            .get(&(from, to))
            .copied()
            .unwrap_or_default()
    }

    /// Returns how long the current process must wait before it tries again to connect to a host, or `None` if it can
    /// connect now.
    fn connect_delay(&self, remote: Host) -> Option<Duration> {
        let local_host = self.node_of(current_process());
        // A machine that is powered off does not even refuse the connection.
        if local_host.is_some() && remote.is_some_and(|node| self.nodes[node].is_off) {
            return Some(Duration::from_nanos(OFF_CHECK_NANOS));
        }

        // Connecting needs both directions.
        let until = self
            .reachable_from(local_host, remote)
            .max(self.reachable_from(remote, local_host));
        (until > self.now).then(|| Duration::from_nanos(until - self.now))
    }

    fn connect(&mut self, address: SocketAddr) -> io::Result<ConnectionId> {
        let listeners: Vec<u64> = self
            .network
            .listeners
            .iter()
            .filter(|(_, listening)| {
                listening.address == address && listening.backlog.len() < BACKLOG
            })
            .map(|(id, _)| *id)
            .collect();

        // The system distributes connections among the listeners of one address.
        let index = self.random.index(listeners.len());
        let listener = *listeners
            .get(index)
            .ok_or_else(|| io::Error::from(io::ErrorKind::ConnectionRefused))?;

        self.network.last_id += 1;
        let id = self.network.last_id;
        let port = FIRST_PORT + (id % 16_384) as u16;
        let local_host = self.node_of(current_process());
        let Some(listening) = self.network.listeners.get_mut(&listener) else {
            return Err(reset());
        };
        let connection = Connection {
            pipes: Default::default(),
            processes: [current_process(), listening.process],
            hosts: [local_host, host_of(address)],
            closed: [false; 2],
            reset: false,
            addresses: [SocketAddr::from((address_of(local_host), port)), address],
            client_certificate: None,
        };

        listening.backlog.push_back(id);
        let waker = listening.waker.take();
        self.network.connections.insert(id, connection);
        wake(waker);
        Ok(id)
    }

    fn read(
        &mut self,
        id: ConnectionId,
        side: Side,
        buf: &mut [u8],
        waker: &Waker,
    ) -> Poll<io::Result<usize>> {
        let Some(connection) = self.network.connections.get_mut(&id) else {
            return Poll::Ready(Err(reset()));
        };
        let pipe = &mut connection.pipes[side];
        if connection.reset {
            return Poll::Ready(Err(reset()));
        }

        let available = pipe.arrived.len().min(buf.len());
        if available == 0 {
            if pipe.is_complete() || buf.is_empty() {
                return Poll::Ready(Ok(0));
            }
            pipe.reader = Some(waker.clone());
            return Poll::Pending;
        }

        // Usually return all available bytes; sometimes fewer, as with real packets.
        let count = if self.random.one_in(4) {
            1 + self.random.index(available)
        } else {
            available
        };

        let (front, back) = pipe.arrived.as_slices();
        let front_count = count.min(front.len());
        buf[..front_count].copy_from_slice(&front[..front_count]);
        buf[front_count..count].copy_from_slice(&back[..count - front_count]);
        pipe.arrived.drain(..count);

        wake(pipe.writer.take());
        Poll::Ready(Ok(count))
    }

    /// Returns `Ready` if a read by this side would make progress. Otherwise stores the waker.
    fn poll_readable(&mut self, id: ConnectionId, side: Side, waker: &Waker) -> Poll<()> {
        let Some(connection) = self.network.connections.get_mut(&id) else {
            return Poll::Ready(());
        };

        let pipe = &mut connection.pipes[side];
        if connection.reset || !pipe.arrived.is_empty() || pipe.is_complete() {
            return Poll::Ready(());
        }

        pipe.reader = Some(waker.clone());
        Poll::Pending
    }

    /// Returns `Ready` if a write by this side would make progress or fail. Otherwise stores the waker.
    fn poll_writable(&mut self, id: ConnectionId, side: Side, waker: &Waker) -> Poll<()> {
        let Some(connection) = self.network.connections.get_mut(&id) else {
            return Poll::Ready(());
        };

        let is_over = connection.reset || connection.closed[1 - side];
        let pipe = &mut connection.pipes[1 - side];
        if is_over || pipe.arrived.len() + pipe.in_flight < WINDOW {
            return Poll::Ready(());
        }

        pipe.writer = Some(waker.clone());
        Poll::Pending
    }

    fn write(
        &mut self,
        id: ConnectionId,
        side: Side,
        bytes: &[u8],
        waker: &Waker,
    ) -> Poll<io::Result<usize>> {
        let rates = self.network.rates;
        if self.random.chance(rates.cut) {
            self.fault(Fault::Cut, || format!("connection {id}"));
            self.cut(id);
        }

        let Some(connection) = self.network.connections.get_mut(&id) else {
            return Poll::Ready(Err(reset()));
        };
        if connection.reset || connection.closed[1 - side] {
            return Poll::Ready(Err(io::Error::from(io::ErrorKind::BrokenPipe)));
        }

        let pipe = &mut connection.pipes[1 - side];
        let room = WINDOW.saturating_sub(pipe.arrived.len() + pipe.in_flight);
        if room == 0 {
            pipe.writer = Some(waker.clone());
            return Poll::Pending;
        }

        let mut sent = bytes.len().min(room);
        if self.random.one_in(8) {
            sent = 1 + self.random.index(sent);
        }

        let piece: Vec<u8> = bytes[..sent].to_vec();
        pipe.in_flight += sent;
        pipe.pieces += 1;
        self.send(id, 1 - side, piece);
        Poll::Ready(Ok(sent))
    }

    /// Sends a piece to a side. An empty piece ends the stream.
    fn send(&mut self, id: ConnectionId, to: Side, piece: Vec<u8>) {
        let mut latency = self.delay(LATENCY[0], LATENCY[1]);
        if self.random.chance(self.network.rates.stall) {
            latency = self.delay(STALL[0], STALL[1]);
            self.fault(Fault::Stall, || format!("connection {id}, {latency:?}"));
        }

        // Data sent into a partition is retransmitted until it arrives.
        let hosts = self
            .network
            .connections
            .get(&id)
            .map(|connection| connection.hosts);

        let mut defect = None;
        if let Some(route @ (Some(sender), Some(receiver))) =
            hosts.map(|ends| (ends[1 - to], ends[to]))
        {
            for waiter in self.nodes[sender].awaits_send.drain(..) {
                waiter.send(());
            }

            let delay = self
                .network
                .delays
                .get(&route)
                .filter(|(_, until)| *until > self.now);
            latency += delay.map_or(Duration::ZERO, |(delay, _)| *delay);

            let mut defects = [sender, receiver]
                .into_iter()
                .filter_map(|node| self.network.defects.get(&node));
            defect = defects.find(|(_, until)| *until > self.now).copied();
        }

        let reachable = hosts
            .map_or(0, |ends| self.reachable_from(ends[1 - to], ends[to]))
            .max(self.now);
        let earliest = reachable + nanos(latency);
        let Some(connection) = self.network.connections.get_mut(&id) else {
            return;
        };

        let pipe = &mut connection.pipes[to];
        let mut arrival_time = earliest.max(pipe.not_before);
        match defect {
            Some((LinkDefect::LosesLargePackets, until)) if piece.len() > 1400 => {
                arrival_time = arrival_time.max(until)
            }
            Some((LinkDefect::Slow(rate), _)) => {
                arrival_time += piece.len() as u64 * 1_000_000_000 / rate
            }
            _ => {}
        }

        pipe.not_before = arrival_time;
        self.at(
            arrival_time,
            Event::Run(Box::new(move |world| world.arrive(id, to, &piece))),
        );
    }

    fn arrive(&mut self, id: ConnectionId, to: Side, piece: &[u8]) {
        self.hash_bytes(piece);
        let Some(connection) = self.network.connections.get_mut(&id) else {
            return;
        };

        let pipe = &mut connection.pipes[to];
        pipe.pieces = pipe.pieces.saturating_sub(1);
        pipe.in_flight -= piece.len();
        pipe.arrived.extend(piece);
        wake(pipe.reader.take());
    }

    /// Shuts down the sending direction of a side.
    fn shutdown(&mut self, id: ConnectionId, side: Side) {
        let Some(connection) = self.network.connections.get_mut(&id) else {
            return;
        };
        let pipe = &mut connection.pipes[1 - side];
        if !std::mem::replace(&mut pipe.ended, true) {
            pipe.pieces += 1;
            self.send(id, 1 - side, Vec::new());
        }
    }

    /// Blocks the traffic from one host to another for `duration`.
    pub fn partition_one_way(&mut self, from: Host, to: Host, duration: Duration) {
        let until = self.now + nanos(duration);
        let blocked = self.network.blocked_until.entry((from, to)).or_default();
        *blocked = until.max(*blocked);
    }

    /// Whether any partition is in effect.
    pub fn is_partitioned(&self) -> bool {
        self.network
            .blocked_until
            .values()
            .any(|until| *until > self.now)
    }

    /// Ends all partitions.
    pub fn heal(&mut self) {
        self.network.blocked_until.clear();
    }

    fn cut(&mut self, id: ConnectionId) {
        if let Some(connection) = self.network.connections.get_mut(&id) {
            connection.reset = true;
            connection.wake_all();
        }
    }

    fn close(&mut self, id: ConnectionId, side: Side) {
        self.shutdown(id, side);
        let Some(connection) = self.network.connections.get_mut(&id) else {
            return;
        };

        connection.closed[side] = true;
        // Closing with bytes unread resets the connection.
        connection.reset |= !connection.pipes[side].arrived.is_empty();
        if connection.reset {
            connection.wake_all();
        }
        wake(connection.pipes[side].writer.take());

        if connection.closed == [true; 2] {
            self.network.connections.remove(&id);
        }
    }

    /// Resets the connections of a stopped process: immediately, or after a delay if its machine lost power.
    pub fn hang_up(&mut self, process: ProcessId, how: Stop) {
        self.network
            .listeners
            .retain(|_, listening| listening.process != process);

        let mut closed_connections = Vec::new();
        for (id, connection) in &mut self.network.connections {
            for side in 0..2 {
                if connection.processes[side] == process {
                    connection.closed[side] = true;
                    closed_connections.push(*id);
                }
            }
        }

        for id in closed_connections {
            match how {
                Stop::Killed => self.cut(id),
                Stop::PowerLoss => {
                    let silence = self.delay(Duration::ZERO, Duration::from_secs(5));
                    self.after(silence, Event::Run(Box::new(move |world| world.cut(id))));
                }
            }
        }

        self.network
            .connections
            .retain(|_, connection| connection.closed != [true; 2]);
    }
}

/// A listening socket. Several cores may listen on one address; the system distributes the connections among them.
pub struct Listener {
    id: u64,
    address: SocketAddr,
}

impl Listener {
    /// Listens on `address`, shared with the other cores.
    pub fn bind(address: SocketAddr) -> io::Result<Listener> {
        with(|world| {
            world.network.last_id += 1;
            let id = world.network.last_id;
            let mut address = address;
            if address.port() == 0 {
                address.set_port(FIRST_PORT - 1 - (id % 16_384) as u16);
            }

            let process = current_process();
            let listening = Listening {
                process,
                address,
                backlog: VecDeque::new(),
                waker: None,
            };
            world.network.listeners.insert(id, listening);
            Ok(Listener { id, address })
        })
    }

    /// Returns the local address, including the port that the system chose.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    /// Accepts the next connection and binds it to this core.
    pub async fn accept(&self) -> io::Result<Stream> {
        self.accept_unbound().await.map(Accepted::into_stream)
    }

    /// Accepts the next connection without binding it to a core.
    pub async fn accept_unbound(&self) -> io::Result<Accepted> {
        let connection = poll_fn(|cx| {
            with(|world| {
                let Some(listening) = world.network.listeners.get_mut(&self.id) else {
                    return Poll::Ready(Err(reset()));
                };
                if let Some(id) = listening.backlog.pop_front() {
                    return Poll::Ready(Ok(id));
                }
                listening.waker = Some(cx.waker().clone());
                Poll::Pending
            })
        })
        .await?;

        Ok(Accepted(Stream {
            connection,
            side: 1,
            unread: Vec::new(),
            peer_certificate: None,
        }))
    }
}

/// A connection that is not yet bound to a core, and so may be sent to another core. Dropping it closes the connection.
pub struct Accepted(Stream);

impl Accepted {
    /// Binds the connection to this core.
    pub fn into_stream(self) -> Stream {
        self.0
    }
}

/// A TLS connection that is detached from its core, so that it can move to another core.
pub struct Parked(Stream);

impl Parked {
    /// Binds the connection to this core.
    pub fn into_stream(self) -> Stream {
        self.0
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        try_with(|world| {
            if let Some(listening) = world.network.listeners.remove(&self.id) {
                for connection in listening.backlog {
                    world.close(connection, 1);
                }
            }
        });
    }
}

/// A connection.
pub struct Stream {
    connection: ConnectionId,
    side: Side,
    /// Bytes that were read and put back.
    unread: Vec<u8>,
    peer_certificate: Option<CertificateDer<'static>>,
}

impl Stream {
    /// Always fails, because the simulator has no file descriptors.
    pub fn adopt(_socket: std::os::fd::OwnedFd) -> io::Result<Stream> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Connects to `address`.
    pub async fn connect(address: SocketAddr) -> io::Result<Stream> {
        let latency = with(|world| world.delay(LATENCY[0], LATENCY[1]));
        super::sleep(latency).await;

        let remote = host_of(address);
        while let Some(wait) = with(|world| world.connect_delay(remote)) {
            super::sleep(wait).await;
        }

        let connection = with(|world| world.connect(address))?;
        Ok(Stream {
            connection,
            side: 0,
            unread: Vec::new(),
            peer_certificate: None,
        })
    }

    /// Waits for the client's first bytes, and takes its certificate. The connection stays unencrypted, because session
    /// keys would not be determined by the seed.
    pub async fn accept_tls(mut self, _config: Arc<rustls::ServerConfig>) -> io::Result<Stream> {
        let mut first = [0];
        let count = self.read(&mut first).await?;
        self.unread(&first[..count]);

        self.peer_certificate = with(|world| {
            world
                .network
                .connections
                .get(&self.connection)?
                .client_certificate
                .clone()
        });
        Ok(self)
    }

    /// Presents the client's certificate, if it has one. The server presents none.
    pub async fn connect_tls(
        self,
        config: Arc<rustls::ClientConfig>,
        _name: ServerName<'static>,
    ) -> io::Result<Stream> {
        let certified_key = config
            .client_auth_cert_resolver
            .resolve(&[], &[rustls::SignatureScheme::ED25519]);

        with(|world| {
            let connection = world
                .network
                .connections
                .get_mut(&self.connection)
                .ok_or_else(reset)?;
            connection.client_certificate =
                certified_key.and_then(|certified_key| certified_key.cert.first().cloned());
            io::Result::Ok(())
        })?;
        Ok(self)
    }

    /// Detaches the connection from this core, so that another core can take it over.
    pub fn park(self) -> io::Result<Parked> {
        Ok(Parked(self))
    }

    /// Returns the client's certificate, at the accepting end.
    pub fn peer_certificate(&self) -> Option<&CertificateDer<'static>> {
        self.peer_certificate.as_ref()
    }

    /// Returns `None`: there is no handshake.
    pub fn protocol(&self) -> Option<&[u8]> {
        None
    }

    /// Returns `None`: there is no handshake.
    pub fn tls_version(&self) -> Option<rustls::ProtocolVersion> {
        None
    }

    /// Whether the connection is encrypted.
    pub fn is_encrypted(&self) -> bool {
        false
    }

    /// Returns 0: the simulator encrypts nothing.
    pub fn encrypted_bytes_sent(&self) -> u64 {
        0
    }

    /// Returns the peer's address.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        with(|world| {
            let connection = world
                .network
                .connections
                .get(&self.connection)
                .ok_or_else(reset)?;
            Ok(connection.addresses[1 - self.side])
        })
    }

    /// Puts back bytes that were read. The next reads return them first.
    pub fn unread(&mut self, bytes: &[u8]) {
        drop(self.unread.splice(..0, bytes.iter().copied()));
    }

    /// Reads the available bytes, at most `buf.len()`. Returns 0 at the end of the stream.
    pub async fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        poll_fn(|cx| self.poll_read(cx, buf)).await
    }

    /// Polls for a read. The caller need not keep `buf` while it waits, so an idle connection needs no memory.
    pub fn poll_read(&mut self, cx: &mut Context<'_>, buf: &mut [u8]) -> Poll<io::Result<usize>> {
        if !self.unread.is_empty() {
            let count = self.unread.len().min(buf.len());
            buf[..count].copy_from_slice(&self.unread[..count]);
            self.unread.drain(..count);
            return Poll::Ready(Ok(count));
        }
        with(|world| world.read(self.connection, self.side, buf, cx.waker()))
    }

    /// Waits until there may be something to read.
    pub fn poll_readable(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        with(|world| world.poll_readable(self.connection, self.side, cx.waker()))
    }

    /// Waits until there may be room to write.
    pub fn poll_writable(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        with(|world| world.poll_writable(self.connection, self.side, cx.waker()))
    }

    /// Writes some of `bytes`, and returns the number of bytes written.
    pub fn poll_write(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if bytes.is_empty() {
            return Poll::Ready(Ok(0));
        }
        with(|world| world.write(self.connection, self.side, bytes, cx.waker()))
    }

    /// Does nothing: nothing is buffered.
    pub fn poll_flush(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    /// Writes all of `bytes`.
    pub async fn write_all(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let sent = poll_fn(|cx| self.poll_write(cx, bytes)).await?;
            bytes = &bytes[sent..];
        }
        Ok(())
    }

    /// Shuts down the sending direction.
    pub async fn close(&mut self) -> io::Result<()> {
        with(|world| world.shutdown(self.connection, self.side));
        Ok(())
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        try_with(|world| world.close(self.connection, self.side));
    }
}

/// Parses `IP:PORT`. The simulation has no host names.
pub async fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    Ok(vec![address.parse().map_err(io::Error::other)?])
}
