//! Accepts connections: distributes them over the cores, handles the PROXY protocol and TLS if configured, and stops
//! when the service [drains](Service::drain()) at shutdown.

use std::future::Future;
use std::io::ErrorKind;
use std::os::fd::OwnedFd;
use std::rc::{Rc, Weak};
use std::time::Duration;

use engine::io::{self, Listener, Stream};
use futures_lite::future;

use super::{probe, serve_connection};
use crate::accept::Group;
use crate::limits;
use crate::service::balancer::{Assigned, ConnectionPermit, Destination, Inbox};
use crate::service::deadline::Deadline;
use crate::service::{Peer, Port, Service};

/// The pause after a failure to accept (for example, when no descriptors are left).
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(50);

/// Serves S3 on this core until the service drains: its share of the connections that arrive at
/// `listeners`, and the connections that other cores hand over.
pub fn serve(service: &Rc<Service>, listeners: Vec<(Port, Listener)>, inbox: Inbox) {
    service.deadlines.start();
    for (port, listener) in listeners {
        io::spawn(accept(service.clone(), port, listener));
    }
    io::spawn(receive(service.clone(), inbox));
}

/// A connection over which another port of this process forwards the requests of a client.
pub struct Forwarded {
    /// One end of a non-blocking socket pair.
    pub socket: OwnedFd,
    /// The client, as policies and logs see it.
    pub peer: Peer,
}

/// Serves a forwarded connection on this core, or closes it if the core is full or draining.
pub fn serve_forwarded(service: &Rc<Service>, Forwarded { socket, peer }: Forwarded) {
    let counters = &service.counters;
    let permit = if service.draining() {
        None
    } else {
        service.balancer.acquire_own()
    };
    let (Some(permit), Ok(stream)) = (permit, Stream::adopt(socket)) else {
        counters.connections_refused.update(|refused| refused + 1);
        return;
    };

    let deadline = register(service, peer, permit);
    let service = service.clone();
    io::spawn(async move {
        serve_connection(service.clone(), stream, peer, deadline).await;
        service.counters.connections.update(|open| open - 1);
    });
}

/// Accepts connections, and assigns each to a core.
async fn accept(service: Rc<Service>, port: Port, listener: Listener) {
    while let Some(accepted) = unless_draining(&service, listener.accept_unbound()).await {
        match accepted.map(|connection| service.balancer.assign(connection, port)) {
            Ok(Destination::Local(assigned)) => admit(&service, assigned),
            Ok(Destination::OtherCore) => {}
            Ok(Destination::Refused) => {
                let refused = &service.counters.connections_refused;
                refused.update(|count| count + 1);
            }
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::ConnectionAborted | ErrorKind::ConnectionReset
                ) => {}
            Err(error) => {
                tracing::warn!(
                    %error,
                    "cannot accept an S3 connection; retrying; if this persists, check the limit on open files"
                );
                io::sleep(PAUSE_AFTER_ERROR).await;
            }
        }
        io::yield_if_needed().await;
    }
}

/// Serves the connections that other cores hand over.
async fn receive(service: Rc<Service>, mut inbox: Inbox) {
    while let Some(Some(assigned)) = unless_draining(&service, inbox.0.recv()).await {
        admit(&service, assigned);
        io::yield_if_needed().await;
    }
}

/// Returns the output of `next`, or `None` once the core is draining. If both happen together, it returns `None`. The
/// drain waits only for connections that are already counted, so it could cut off a connection that is accepted now.
async fn unless_draining<T>(service: &Service, next: impl Future<Output = T>) -> Option<T> {
    let drained = async {
        service.drain_begun().await;
        None
    };
    let next = async {
        let output = next.await;
        if service.draining() {
            None
        } else {
            Some(output)
        }
    };
    future::or(next, drained).await
}

/// Counts a connection, and evicts others if the core has too many.
fn register(service: &Service, peer: Peer, permit: ConnectionPermit) -> Rc<Deadline> {
    let counters = &service.counters;
    counters.connections.update(|open| open + 1);

    let deadline = service.deadlines.register(limits::IDLE_TIMEOUT, permit);
    deadline.slot.set_address(peer.address);
    if peer.port == Port::Website {
        deadline.slot.set_group(Group::Visitors);
    }

    let mut connections = service.connections.borrow_mut();
    let evicted = connections.add(&deadline.slot, Rc::downgrade(&deadline));
    for other in evicted.iter().filter_map(Weak::upgrade) {
        other.evict();
        counters.connections_refused.update(|count| count + 1);
    }
    deadline
}

/// Starts the task that serves a connection.
fn admit(service: &Rc<Service>, assigned: Assigned) {
    let stream = assigned.connection.into_stream();
    let peer = Peer::new(assigned.port, stream.peer_addr().ok());
    let deadline = register(service, peer, assigned.permit);

    let service = service.clone();
    io::spawn(async move {
        if let Some((stream, peer)) = handshake(&service, peer, stream, &deadline).await {
            serve_connection(service.clone(), stream, peer, deadline).await;
        }
        service.counters.connections.update(|open| open - 1);
    });
}

/// Reads the PROXY header and performs the TLS handshake, if configured. Returns `None` if the
/// connection failed.
async fn handshake(
    service: &Service,
    mut peer: Peer,
    mut stream: Stream,
    deadline: &Deadline,
) -> Option<(Stream, Peer)> {
    if peer.is_trusted(&service.settings.proxies) {
        probe::read_proxy_header(&mut stream, deadline, &mut peer).await?;
        deadline.slot.set_address(peer.address);
    }

    if let Some(config) = service.tls(peer.port) {
        let accepted = deadline.limit(limits::HANDSHAKE_TIMEOUT, stream.accept_tls(config));
        let Ok(Ok(encrypted)) = Box::pin(accepted).await else {
            let failures = &service.counters.tls_handshake_failures;
            failures.update(|count| count + 1);
            return None;
        };
        stream = encrypted;
    }

    peer.tls_version = stream.tls_version();
    Some((stream, peer))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::on_a_node;

    /// Regression: such a connection was served although the drain had not counted it, so its
    /// upload was cut off and its blob orphaned.
    #[test]
    fn a_connection_that_arrives_as_the_drain_begins_is_not_accepted() {
        on_a_node(async |service, _| {
            let arrival = async { service.drain(Duration::ZERO).await };
            assert_eq!(unless_draining(&service, arrival).await, None);
        });
    }
}
