//! Limits the number of connections of a listener. The limit never keeps a new connection out. Instead, the listener
//! closes connections of the holder that has the most: idle connections before busy ones, and older connections before
//! newer ones.
//!
//! A *holder* is the party to which a connection counts. It has four levels, which are compared in this order: the
//! [group](Group), the access key, the network address, and the client at that address, which its
//! [fingerprint](super::fingerprint) identifies. All unauthenticated clients of the S3 port form a single group, so
//! together they can claim only that group's share of the connections, however many addresses they use.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use super::network;

/// Choosing connections to evict takes a pass over all of them, so each pass frees 1/`EVICTION_DIVISOR` of the limit.
const EVICTION_DIVISOR: usize = 64;

/// A connection's group, access key, network and fingerprint.
type Holder = [u64; 4];

/// The kind of client on whose behalf a connection is open.
#[derive(Clone, Copy)]
pub enum Group {
    /// Clients that have presented no valid credentials.
    Strangers,
    /// Clients of the website port.
    Visitors,
    /// The access key, or the person signed in through single sign-on, whose name has this hash.
    Key(u64),
    /// Clients with a presigned URL, an upload form or temporary credentials of the access key with this hash.
    Delegates(u64),
}

/// The state of one connection. The connection counts against its listener's limit until its slot is dropped.
#[derive(Default)]
pub struct Slot {
    holder: [AtomicU64; 4],
    is_idle: AtomicBool,
    /// Identifies the last client that proved its knowledge of a short secret on this connection. The
    /// [`Throttle`](super::Throttle) uses it.
    pub(super) proof: AtomicU64,
}

impl Slot {
    /// Counts the connection towards a group. A new slot belongs to [`Group::Strangers`].
    pub fn set_group(&self, group: Group) {
        let (group, key) = match group {
            Group::Strangers => (0, 0),
            Group::Visitors => (1, 0),
            Group::Key(key) => (2, key),
            Group::Delegates(key) => (3, key),
        };
        self.holder[0].store(group, Ordering::Relaxed);
        self.holder[1].store(key, Ordering::Relaxed);
    }

    /// Counts the connection towards an address.
    pub fn set_address(&self, address: Option<SocketAddr>) {
        self.holder[2].store(network(address), Ordering::Relaxed);
    }

    /// Counts the connection towards one of the clients at its address. All connections from an address that have sent
    /// nothing yet count as one client.
    pub fn set_fingerprint(&self, fingerprint: u64) {
        self.holder[3].store(fingerprint, Ordering::Relaxed);
    }

    /// Sets whether the connection has answered a request and awaits the next. A new connection does not count as idle,
    /// so that it has time to send its first request.
    pub(crate) fn set_idle(&self, is_idle: bool) {
        self.is_idle.store(is_idle, Ordering::Relaxed);
    }

    fn holder(&self) -> Holder {
        self.holder
            .each_ref()
            .map(|part| part.load(Ordering::Relaxed))
    }
}

/// The connections of a listener, each with the handle `T` that closes it.
pub struct Connections<T> {
    port: &'static str,
    limit: usize,
    /// The connections, oldest first. Some may have closed already.
    entries: Vec<(Weak<Slot>, T)>,
}

impl<T> Connections<T> {
    /// Creates a table of at most `limit` connections. `port` is the listener's name in the log.
    pub fn new(port: &'static str, limit: usize) -> Connections<T> {
        Connections {
            port,
            limit,
            entries: Vec::new(),
        }
    }

    /// Adds a connection. Returns the handles of the evicted connections, which the caller must close.
    #[must_use]
    pub fn add(&mut self, slot: &Arc<Slot>, handle: T) -> Vec<T> {
        let mut evicted = Vec::new();

        // Forget closed connections whenever the table reaches its limit or would have to grow.
        if self.entries.len() >= self.limit.min(self.entries.capacity()) {
            self.entries.retain(|(slot, _)| slot.strong_count() > 0);
            let kept_max = self.limit - self.limit.div_ceil(EVICTION_DIVISOR);
            if self.entries.len() > kept_max {
                evicted = self.evict(kept_max);
            }
            self.entries.reserve(self.entries.len());
        }

        self.entries.push((Arc::downgrade(slot), handle));
        evicted
    }

    /// Removes all but `kept_count` connections, and returns their handles.
    fn evict(&mut self, kept_count: usize) -> Vec<T> {
        tracing::warn!(
            port = self.port,
            "a port has too many connections; closing connections of the clients that have the most"
        );

        let (holders, is_idle): (Vec<Holder>, Vec<bool>) = self
            .entries
            .iter()
            .map(|(slot, _)| slot.upgrade().unwrap_or_default())
            .map(|slot| (slot.holder(), slot.is_idle.load(Ordering::Relaxed)))
            .unzip();

        let mut is_evicted = vec![false; holders.len()];
        for index in &rank_by_claim(&holders, &is_idle)[kept_count..] {
            is_evicted[*index] = true;
        }

        let mut is_evicted = is_evicted.into_iter();
        self.entries
            .extract_if(.., |_| is_evicted.next() == Some(true))
            .map(|(_, handle)| handle)
            .collect()
    }
}

/// Ranks connections by their claim to stay open. The arguments list the connections oldest first. Returns their
/// indexes, from the strongest claim to the weakest.
///
/// The ranking is a round robin at each level. The clients of an address take turns to pick one of their connections:
/// busy ones first, and then the newest. The addresses of a key, the keys of a group, and finally the groups take turns
/// in the same way.
fn rank_by_claim(holders: &[Holder], is_idle: &[bool]) -> Vec<usize> {
    // Each connection's turn, and its index.
    let mut order: Vec<(usize, usize)> = (0..holders.len()).rev().map(|index| (0, index)).collect();
    order.sort_by_key(|(_, index)| is_idle[*index]);

    // Go from the clients up to the groups. The sort is stable, so each level keeps the order of the levels below it.
    for depth in (1..=Holder::default().len()).rev() {
        let mut counts: BTreeMap<&[u64], usize> = BTreeMap::new();
        for (turn, index) in &mut order {
            let count = counts.entry(&holders[*index][..depth]).or_default();
            *count += 1;
            *turn = *count;
        }
        order.sort_by_key(|(turn, _)| *turn);
    }

    order.into_iter().map(|(_, index)| index).collect()
}
