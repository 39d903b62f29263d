//! Resolves host names on background threads, so that DNS lookups do not block a core.
//!
//! Each lookup has its own thread, so a name server that hangs delays neither file operations nor lookups of other
//! names. Concurrent callers for the same name share one lookup, so there are never more threads than names. Results
//! are not cached.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use super::spawn_thread;

/// The result of a lookup. Its error is shared by all callers.
type Resolved = Result<Vec<SocketAddr>, Arc<io::Error>>;
type Lookups = BTreeMap<String, Vec<flume::Sender<Resolved>>>;

/// The lookups in progress, with their callers.
fn lookups() -> MutexGuard<'static, Lookups> {
    static LOOKUPS: Mutex<Lookups> = Mutex::new(BTreeMap::new());
    LOOKUPS.lock()
}

/// Resolves `HOST:PORT`, where the host is a name or an IP address. The caller must apply its own timeout.
///
/// # Errors
/// Fails if the name does not resolve, or if no thread can be started.
pub async fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(numeric) = address.parse() {
        return Ok(vec![numeric]);
    }

    // Join the lookup of this name, and start one if none is running.
    let (caller, result) = flume::bounded(1);
    {
        let mut lookups = lookups();
        if !lookups.contains_key(address) {
            let address = address.to_owned();
            spawn_thread("resolver", move || look_up(&address))?;
        }
        let callers = lookups.entry(address.to_owned()).or_default();
        callers.retain(|caller| !caller.is_disconnected());
        callers.push(caller);
    }

    let resolved = result.recv_async().await.map_err(io::Error::other)?;
    resolved.map_err(io::Error::other)
}

fn look_up(address: &str) {
    let result = address
        .to_socket_addrs()
        .map(Vec::from_iter)
        .map_err(Arc::new);

    let callers = lookups().remove(address).unwrap_or_default();
    for caller in callers {
        // A send fails only if the caller has timed out.
        let _ = caller.send(result.clone());
    }
}
