//! Accepts connections on the cluster port and the admin port, and bounds those of peers that have not authenticated.

use std::collections::VecDeque;
use std::rc::{Rc, Weak};
use std::time::Duration;

use engine::io::{Event, Listener, Stream, sleep, spawn, yield_if_needed};
use futures_lite::future;

/// Maximum number of unauthenticated connections per port. A further one closes the oldest, so idle ones lock no peer out.
const CONNECTIONS_MAX: usize = 64;
/// Accepting mostly fails for a lack of descriptors: pause before the next attempt.
const PAUSE: Duration = Duration::from_millis(100);

/// Counts a connection against [`CONNECTIONS_MAX`]. Drop it once the peer has authenticated.
pub struct Slot {
    _held: Rc<()>,
}

/// Serves each connection with `converse` in a task of its own, forever. `port` names the port in the log.
pub async fn accept<F>(port: &str, listener: Listener, converse: impl Fn(Stream, Slot) -> F)
where
    F: Future<Output = ()> + 'static,
{
    // Oldest first: whether the slot is still held, and the event that closes its connection.
    let mut slots: VecDeque<(Weak<()>, Rc<Event>)> = VecDeque::new();
    loop {
        let stream = match listener.accept().await {
            Ok(stream) => stream,
            Err(error) => {
                tracing::warn!("cannot accept a connection on the {port} port: {error}");
                sleep(PAUSE).await;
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
                "the {port} port has {CONNECTIONS_MAX} unauthenticated connections; closing the oldest"
            );
            evicted.notify();
        }
        let (held, evicted) = (Rc::new(()), Rc::new(Event::new()));
        slots.push_back((Rc::downgrade(&held), evicted.clone()));
        let conversation = converse(stream, Slot { _held: held });
        drop(spawn(future::or(conversation, async move { evicted.wait().await })));
    }
}
