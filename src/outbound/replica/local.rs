//! The S3 client with which replication reads from this cluster. Each of its connections is a socket pair, whose other
//! end is served by a core.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::net::UnixStream;

use hamster_client::copier::client::Client;
use hamster_node::endpoint::Endpoint;
use rustix::net::RecvFlags;
use s3::Forwarded;
use s3::service::{Peer, Port};
use ureq::config::Config;
use ureq::http::Uri;
use ureq::unversioned::resolver::{ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::{
    Buffers, ConnectionDetails, Connector, LazyBuffers, NextTimeout, Transport,
};

use crate::outbound::client_config;
use crate::web::Gateway;

/// Returns a client that may read every bucket of this cluster.
pub fn client(gateway: Gateway) -> Client {
    let config = client_config().proxy(None).build();
    let agent = ureq::Agent::with_parts(config, LocalConnector(gateway), NoResolver);
    Client::new(Endpoint::this_cluster(), agent, None)
}

#[derive(Debug)]
struct NoResolver;

impl Resolver for NoResolver {
    fn resolve(
        &self,
        _: &Uri,
        _: &Config,
        _: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, ureq::Error> {
        let mut addresses = self.empty();
        addresses.push(SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)));
        Ok(addresses)
    }
}

struct LocalConnector(Gateway);

impl std::fmt::Debug for LocalConnector {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("LocalConnector").finish_non_exhaustive()
    }
}

impl Connector for LocalConnector {
    type Out = LocalTransport;

    fn connect(
        &self,
        details: &ConnectionDetails<'_>,
        _: Option<()>,
    ) -> Result<Option<LocalTransport>, ureq::Error> {
        let (stream, core_end) = UnixStream::pair()?;
        core_end.set_nonblocking(true)?;
        let peer = Peer::new(Port::Replication, None);
        let socket = core_end.into();
        if !self.0.try_forward(Forwarded { socket, peer }) {
            return Err(io::Error::other("the node has too many requests").into());
        }

        let config = details.config;
        let buffers = LazyBuffers::new(config.input_buffer_size(), config.output_buffer_size());
        Ok(Some(LocalTransport { stream, buffers }))
    }
}

#[derive(Debug)]
struct LocalTransport {
    stream: UnixStream,
    buffers: LazyBuffers,
}

fn timed_out_or(error: io::Error, timeout: NextTimeout) -> ureq::Error {
    match error.kind() {
        ErrorKind::WouldBlock | ErrorKind::TimedOut => ureq::Error::Timeout(timeout.reason),
        _ => error.into(),
    }
}

impl Transport for LocalTransport {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(&mut self, length: usize, timeout: NextTimeout) -> Result<(), ureq::Error> {
        let timeout = timeout.for_write();
        self.stream
            .set_write_timeout(timeout.not_zero().map(|time| *time))?;
        let written = self.stream.write_all(&self.buffers.output()[..length]);
        written.map_err(|error| timed_out_or(error, timeout))
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, ureq::Error> {
        let timeout = timeout.for_read();
        self.stream
            .set_read_timeout(timeout.not_zero().map(|time| *time))?;
        let read = self.stream.read(self.buffers.input_append_buf());
        let length = read.map_err(|error| timed_out_or(error, timeout))?;
        self.buffers.input_appended(length);
        Ok(length > 0)
    }

    fn is_open(&mut self) -> bool {
        let peeked = rustix::net::recv(
            &self.stream,
            &mut [0],
            RecvFlags::PEEK | RecvFlags::DONTWAIT,
        );
        peeked.err() == Some(rustix::io::Errno::AGAIN)
    }
}
