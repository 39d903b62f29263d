//! Maintains this core's links (multiplexed connections) to other nodes: dials and redials them, and tracks their
//! reachability, health and read latency. [`super::peer_health`] defines the terms *skipped*, *probe*, *exercise* and
//! *probation*.
//!
//! Guarantees: a node is dialled while its address is known and no link to it works. Inbound links are used too, so
//! only one side needs to know the other's address. Reachability is always up to date, even without requests.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use futures_lite::future::BoxedLocal;

use super::link::{Channel, End, Link, Message, Traffic};
use super::peer_health::{LinkFault, PeerHealth, PeerHealthTable};
use crate::breaker::Probe;
use crate::drives::{DiskFault, NodeDrives};
use crate::io::{Event, Instant, Stream, now, sleep, spawn_urgent, timeout};
use crate::limits::{LINK_EXERCISE_BYTES, LINK_EXERCISE_INTERVAL, LINK_PROBE_BYTES};

/// Opens a mutually authenticated connection to a node at an address. It applies its own timeout and reports its
/// errors.
pub type Dial = Box<dyn Fn(u16, String) -> BoxedLocal<io::Result<Stream>>>;
/// Handles a channel that another node has opened, given that node's number.
pub type Serve = Box<dyn Fn(u16, Channel)>;

/// The minimum time between two attempts to dial a node.
const DIAL_PAUSE: Duration = Duration::from_millis(250);
/// How often a working link is checked for congestion, and for a probe that is due.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A probe fails if it takes longer than this, plus [`PROBE_ROUND_TRIPS`].
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The round trips that TCP's slow start needs for a probe.
const PROBE_ROUND_TRIPS: u32 = 8;
/// Bounds of the delay before a read is *hedged* with a read of another shard. Hedging sooner than the lower bound
/// gains little.
const HEDGE_DELAY_MIN: Duration = Duration::from_millis(20);
pub(crate) const HEDGE_DELAY_MAX: Duration = Duration::from_secs(1);

/// The status of another node, as seen by this core's links.
#[derive(Clone, Copy, Debug)]
pub struct Peer {
    /// The node's number.
    pub node: u16,
    /// Whether a link to the node works.
    pub is_reachable: bool,
    /// The disk fault that the node reports.
    pub disk_fault: Option<DiskFault>,
    /// How long the last answered ping took.
    pub round_trip: Option<Duration>,
    /// The total over all links to the node since startup.
    pub traffic: Traffic,
}

/// A node that is skipped because its links have failed.
#[derive(Clone, Copy, Debug)]
pub struct SkippedPeer {
    /// The node's number.
    pub node: u16,
    /// The time of the latest failure.
    pub failed_at: Instant,
}

/// Records the latency of a read when dropped, even if the read was cancelled.
pub struct TimedRead {
    peer: Option<Rc<PeerLinks>>,
    began: Instant,
}

impl Drop for TimedRead {
    fn drop(&mut self) {
        if let Some(peer) = &self.peer {
            peer.hedge_delay
                .set(update_p95(peer.hedge_delay.get(), self.began.elapsed()));
        }
    }
}

/// Updates an estimate of the 95th percentile of read latency with one sample. The estimate rises by 19% (0.95 / 5) or
/// falls by 1% (0.05 / 5), so it converges where one read in twenty takes longer.
fn update_p95(estimate: Duration, latency: Duration) -> Duration {
    let changed = if latency > estimate {
        estimate.mul_f64(1.19)
    } else {
        estimate.mul_f64(0.99)
    };
    changed.clamp(HEDGE_DELAY_MIN, HEDGE_DELAY_MAX)
}

struct LinksInner {
    dial: Dial,
    serve: Rc<Serve>,
    /// The drives whose status the links report.
    drives: OnceCell<Arc<NodeDrives>>,
    /// Creates a request of the given size that tests a link. Links are not probed until this is
    /// set.
    probe: OnceCell<fn(usize) -> Message>,
    health: PeerHealthTable,
    nodes: RefCell<BTreeMap<u16, Rc<PeerLinks>>>,
}

#[derive(Default)]
struct PeerLinks {
    address: RefCell<String>,
    /// Usually one link. If both ends dial at the same time, each may use a different one.
    links: RefCell<Vec<Link>>,
    /// The traffic of links that have broken.
    past_traffic: Cell<Traffic>,
    /// The time after which a read is hedged.
    hedge_delay: Cell<Duration>,
    health: Arc<PeerHealth>,
    changed: Event,
}

impl PeerLinks {
    fn link(&self) -> Option<Link> {
        let mut links = self.links.borrow_mut();
        links.retain(|link| {
            if link.is_broken() {
                crate::reach!("link-broken");
                let mut past_traffic = self.past_traffic.get();
                past_traffic += link.traffic();
                self.past_traffic.set(past_traffic);
                if link.has_failed() {
                    self.health.record_failure(LinkFault::Unstable);
                }
            }
            !link.is_broken()
        });
        links.first().cloned()
    }

    fn describe(&self, node: u16) -> Peer {
        let link = self.link();
        let mut traffic = self.past_traffic.get();
        for link in self.links.borrow().iter() {
            traffic += link.traffic();
        }
        let round_trip = link.as_ref().and_then(Link::round_trip);
        let disk_fault = link.as_ref().and_then(Link::disk_fault);
        Peer {
            node,
            is_reachable: link.is_some(),
            disk_fault,
            round_trip,
            traffic,
        }
    }
}

/// The links of one core. Cheap to clone.
#[derive(Clone)]
pub struct Links(Rc<LinksInner>);

impl Links {
    /// Creates an empty set of links. All sets of a node share `health`.
    pub fn new(dial: Dial, serve: Serve, health: PeerHealthTable) -> Links {
        Links(Rc::new(LinksInner {
            dial,
            serve: Rc::new(serve),
            drives: OnceCell::new(),
            probe: OnceCell::new(),
            health,
            nodes: RefCell::default(),
        }))
    }

    /// Creates a set of links that cannot connect, for a single node.
    pub fn none() -> Links {
        Links::new(
            Box::new(|_, _| Box::pin(async { Err(io::ErrorKind::NotConnected.into()) })),
            Box::new(|_, _| ()),
            PeerHealthTable::default(),
        )
    }

    fn peer_entry(&self, node: u16) -> Rc<PeerLinks> {
        let mut nodes = self.0.nodes.borrow_mut();
        let entry = nodes.entry(node).or_insert_with(|| {
            let peer = Rc::new(PeerLinks {
                health: self.0.health.of(node),
                ..PeerLinks::default()
            });
            spawn_urgent(keep_linked(
                Rc::downgrade(&self.0),
                node,
                Rc::downgrade(&peer),
            ));
            peer
        });
        entry.clone()
    }

    /// Sets the address of a node, and keeps a link to it from now on.
    pub fn set_address(&self, node: u16, address: &str) {
        let peer = self.peer_entry(node);
        if *peer.address.borrow() != address {
            *peer.address.borrow_mut() = address.to_owned();
            peer.changed.notify();
        }
    }

    /// Closes the links to a node. The node is dialled again.
    pub fn close(&self, node: u16) {
        if let Some(peer) = self.0.nodes.borrow().get(&node) {
            for link in peer.links.borrow().iter() {
                link.close();
            }
        }
    }

    /// Closes the links to a node, and stops dialling it.
    pub fn forget(&self, node: u16) {
        self.close(node);
        if let Some(peer) = self.0.nodes.borrow_mut().remove(&node) {
            peer.changed.notify();
        }
    }

    /// Starts a link on an established connection to a node.
    pub fn adopt(&self, node: u16, connection: Stream) {
        let serve = self.0.serve.clone();
        let link = Link::start(connection, move |channel| serve(node, channel));
        if let Some(drives) = self.0.drives.get() {
            link.report_drives(drives);
        }
        let peer = self.peer_entry(node);
        peer.links.borrow_mut().push(link);
        peer.changed.notify();
    }

    /// A link to a node, if one works.
    pub fn link(&self, node: u16) -> Option<Link> {
        self.0.nodes.borrow().get(&node)?.link()
    }

    /// Returns the hedge delay for a node, the 95th percentile of its read latency; [`Duration::MAX`] if no link works.
    pub fn hedge_delay(&self, node: u16) -> Duration {
        let nodes = self.0.nodes.borrow();
        let linked = nodes.get(&node).filter(|peer| peer.link().is_some());
        linked.map_or(Duration::MAX, |peer| {
            peer.hedge_delay.get().max(HEDGE_DELAY_MIN)
        })
    }

    /// Measures the latency of a read from a node, until the returned guard is dropped.
    pub fn time_read(&self, node: u16) -> TimedRead {
        TimedRead {
            peer: self.0.nodes.borrow().get(&node).cloned(),
            began: now(),
        }
    }

    /// Reports the status of these drives on all future links.
    pub(crate) fn report_drives(&self, drives: &Arc<NodeDrives>) {
        self.0.drives.get_or_init(|| drives.clone());
    }

    /// Sets the request with which these links are tested. Any response passes the test.
    pub(crate) fn probe_with(&self, request: fn(usize) -> Message) {
        self.0.probe.get_or_init(|| request);
    }

    /// Whether a node's links have failed, so that it is skipped as long as other nodes can do its work.
    pub fn is_skipped(&self, node: u16) -> bool {
        self.0
            .nodes
            .borrow()
            .get(&node)
            .is_some_and(|peer| peer.health.is_skipped())
    }

    /// Returns all nodes that are skipped.
    pub fn skipped(&self) -> Vec<SkippedPeer> {
        let peers = self.0.nodes.borrow();
        let skipped = peers.iter().filter(|(_, peer)| peer.health.is_skipped());
        skipped
            .map(|(node, peer)| SkippedPeer {
                node: *node,
                failed_at: peer.health.failed_at(),
            })
            .collect()
    }

    /// Whether large uploads should prefer other nodes, because the links to this node have recently failed several
    /// times. Returns false if that is true of most peers, because the cause is then local, and avoiding them would
    /// only reduce redundancy.
    pub fn is_on_probation(&self, node: u16) -> bool {
        let peers = self.0.nodes.borrow();
        let is_on_probation = peers
            .get(&node)
            .is_some_and(|peer| peer.health.is_on_probation());
        if !is_on_probation {
            return false;
        }

        let affected = peers
            .values()
            .filter(|peer| peer.health.is_on_probation())
            .count();
        2 * affected <= peers.len()
    }

    /// Returns the persistent fault of the links to a node, if they have one.
    pub fn fault(&self, node: u16) -> Option<LinkFault> {
        self.0.nodes.borrow().get(&node)?.health.fault()
    }

    /// Forgets the failures of the links to a node, on all cores. Call it when the node has restarted.
    pub fn reset_health(&self, node: u16) {
        self.0.health.of(node).reset();
    }

    /// Records that a shard was written to a node.
    pub(crate) fn record_success(&self, node: u16) {
        if let Some(peer) = self.0.nodes.borrow().get(&node) {
            peer.health.record_success();
        }
    }

    /// Checks a working link: records whether it is congested, and starts a probe or an exercise if one is due.
    fn check(&self, link: &Link, health: &Arc<PeerHealth>) {
        // If all links are congested, the bottleneck is at this node, and skipping a peer would not help.
        if link.is_congested() && self.has_prompt_link() {
            crate::reach!("link-slow");
            health.record_failure(LinkFault::Slow);
        }

        let Some(request) = self.0.probe.get() else {
            return;
        };
        if health.begin_probe() {
            spawn_urgent(probe(
                link.clone(),
                request(LINK_PROBE_BYTES),
                health.clone(),
            ));
        } else if health.begin_exercise() {
            let link = link.clone();
            let request = request(LINK_EXERCISE_BYTES);
            // The result does not matter. If the network loses large packets, this request holds up the pings, and the
            // link times out. That failure is recorded, so the fault is detected before a client's upload runs into it.
            spawn_urgent(async move {
                timeout(LINK_EXERCISE_INTERVAL, link.call(request))
                    .await
                    .is_ok()
            });
        }
    }

    fn has_prompt_link(&self) -> bool {
        self.0
            .nodes
            .borrow()
            .values()
            .any(|peer| peer.link().is_some_and(|link| link.is_prompt()))
    }

    /// The nodes that this core knows.
    pub fn peers(&self) -> Vec<Peer> {
        self.0
            .nodes
            .borrow()
            .iter()
            .map(|(node, peer)| peer.describe(*node))
            .collect()
    }

    /// Sends a request to a node and returns its response.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::NotConnected`] if nothing was sent. Returns [`io::ErrorKind::ConnectionAborted`] if the
    /// link broke before the response arrived, or if the node sent no response.
    pub async fn call(&self, node: u16, request: Message) -> io::Result<Message> {
        let link = self.link(node).ok_or(io::ErrorKind::NotConnected)?;
        link.call(request).await.map_err(call_error)
    }

    /// Like [`Links::call`], but returns a future for the response once no later request can overtake this one.
    ///
    /// # Errors
    /// Returns the errors of [`Links::call`].
    pub async fn send(
        &self,
        node: u16,
        request: Message,
    ) -> io::Result<impl Future<Output = io::Result<Message>> + use<>> {
        let link = self.link(node).ok_or(io::ErrorKind::NotConnected)?;
        let mut channel = link.send(request).await.map_err(call_error)?;
        Ok(async move { channel.receive().await.map_err(call_error) })
    }
}

fn call_error(end: End) -> io::Error {
    match end {
        End::Busy => io::Error::new(io::ErrorKind::NotConnected, end),
        _ => io::Error::new(io::ErrorKind::ConnectionAborted, end),
    }
}

/// Tests a link with a large request.
async fn probe(link: Link, request: Message, health: Arc<PeerHealth>) {
    let limit = PROBE_TIMEOUT + PROBE_ROUND_TRIPS * link.min_round_trip();
    let probe = match timeout(limit, link.call(request)).await {
        Ok(Ok(_)) => Probe::Passed,
        _ => Probe::Failed,
    };
    crate::reach!("link-probe-failed", probe == Probe::Failed);
    health.end_probe(probe);
}

/// Dials a node whenever no link to it works, until the node is forgotten.
async fn keep_linked(links: Weak<LinksInner>, node: u16, peer: Weak<PeerLinks>) {
    let mut last_dialled: Option<Instant> = None;
    loop {
        let Some(peer_links) = peer.upgrade() else {
            return;
        };

        if let Some(link) = peer_links.link() {
            if let Some(links) = links.upgrade() {
                Links(links).check(&link, &peer_links.health);
            }
            drop(peer_links);
            // Whether or not the link breaks, the next iteration checks it again.
            timeout(CHECK_INTERVAL, link.broken()).await.ok();
            continue;
        }

        let address = peer_links.address.borrow().clone();
        if address.is_empty() {
            peer_links.changed.wait().await;
            continue;
        }

        let pause = last_dialled.map_or(Duration::ZERO, |time| {
            DIAL_PAUSE.saturating_sub(time.elapsed())
        });
        if !pause.is_zero() {
            drop(peer_links);
            sleep(pause).await;
            continue;
        }

        last_dialled = Some(now());
        let Some(dialling) = links.upgrade().map(|links| (links.dial)(node, address)) else {
            return;
        };
        drop(peer_links);
        if let (Ok(connection), Some(links)) = (dialling.await, links.upgrade())
            && peer.strong_count() > 0
        {
            Links(links).adopt(node, connection);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::block_on;

    /// Makes the links to a node fail, and then their probe.
    async fn fail_twice(links: &Links, node: u16) {
        let health = links.peer_entry(node).health.clone();
        health.record_failure(LinkFault::Unstable);
        while !health.begin_probe() {
            sleep(Duration::from_millis(50)).await;
        }
        health.end_probe(Probe::Failed);
    }

    #[test]
    fn no_peer_is_on_probation_if_most_would_be() {
        let test = async {
            let links = Links::none();
            let on_probation = || [1, 2, 3].map(|node| links.is_on_probation(node));
            for node in 1..=3 {
                links.peer_entry(node);
            }
            fail_twice(&links, 1).await;
            assert_eq!(on_probation(), [true, false, false]);
            fail_twice(&links, 2).await;
            assert_eq!(on_probation(), [false; 3]);
        };
        block_on(test).expect("executor");
    }

    #[test]
    fn a_failure_of_a_peer_that_is_skipped_already_is_its_latest() {
        let test = async {
            let links = Links::none();
            let health = links.peer_entry(1).health.clone();
            health.record_failure(LinkFault::Unstable);
            let first = links.skipped()[0].failed_at;
            sleep(Duration::from_millis(20)).await;
            health.record_failure(LinkFault::Unstable);
            assert!(links.skipped()[0].failed_at > first);
            let before_the_probe = now() + Duration::from_millis(500);
            fail_twice(&links, 1).await;
            assert!(links.skipped()[0].failed_at > before_the_probe);
        };
        block_on(test).expect("executor");
    }
}
