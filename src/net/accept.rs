//! The accept loop of the cluster port. It limits the number of unauthenticated connections.

use std::collections::VecDeque;
use std::rc::{Rc, Weak};
use std::time::Duration;

use engine::io::{Event, Listener, Stream, sleep, spawn_urgent, yield_if_needed};
use futures_lite::future;

/// Maximum number of unauthenticated connections. At the limit the oldest is closed, so that idle connections
/// cannot lock a peer out.
const CONNECTIONS_MAX: usize = 64;
/// Delay after a failed accept, which usually means that the process is out of file descriptors.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Counts a connection against [`CONNECTIONS_MAX`]. Drop it once the peer has authenticated.
pub struct HandshakeSlot {
    _held: Rc<()>,
}

/// Serves each connection with `serve` in a task of its own, forever.
pub async fn accept<F>(listener: Listener, serve: impl Fn(Stream, HandshakeSlot) -> F)
where
    F: Future<Output = ()> + 'static,
{
    // Oldest first: whether the slot is still held, and the event that closes its connection.
    let mut slots: VecDeque<(Weak<()>, Rc<Event>)> = VecDeque::new();
    loop {
        let stream = match listener.accept().await {
            Ok(stream) => stream,
            Err(error) => {
                tracing::warn!("cannot accept a connection on the cluster port: {error}");
                sleep(RETRY_DELAY).await;
                continue;
            }
        };
        // A peer that connects faster than connections are accepted must not keep the core from its other work.
        yield_if_needed().await;
        slots.retain(|(held, _)| held.strong_count() > 0);
        if slots.len() == CONNECTIONS_MAX
            && let Some((_, evicted)) = slots.pop_front()
        {
            tracing::warn!(
                "the cluster port has {CONNECTIONS_MAX} unauthenticated connections; closing the \
                 oldest"
            );
            evicted.notify();
        }
        let held = Rc::new(());
        let evicted = Rc::new(Event::new());
        slots.push_back((Rc::downgrade(&held), evicted.clone()));
        let connection = serve(stream, HandshakeSlot { _held: held });
        spawn_urgent(future::or(connection, async move { evicted.wait().await }));
    }
}
