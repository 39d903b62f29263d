//! The links of this core to other nodes.
//!
//! Promises: a node is dialled while its address is known and no link to it works; a link that it has dialled itself serves
//! as well, so one side that knows the other's address is enough. Whether a node is reachable is known at any time, also
//! while nobody asks it for anything.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use futures_lite::future::BoxedLocal;

use super::link::{Channel, End, Link, Message, Traffic};
use crate::io::{DiskFault, DiskSpace, Event, Instant, Stream, now, sleep, spawn};

/// Connects to a node at an address. Both ends have proven who they are. It sets its own deadline, and reports its errors.
pub type Dial = Box<dyn Fn(u16, String) -> BoxedLocal<io::Result<Stream>>>;
/// Gets the channels that other nodes open, each with the number of its node.
pub type Serve = Box<dyn Fn(u16, Channel)>;

/// The least time between two attempts to dial a node.
const DIAL_PAUSE: Duration = Duration::from_millis(250);
/// Bounds of the time after which a read is late. Within the lower one, to ask another node gains little.
const LATE_AT_LEAST: Duration = Duration::from_millis(20);
pub(crate) const LATE_AT_MOST: Duration = Duration::from_secs(1);

/// Another node as the links of this core know it.
#[derive(Clone, Copy, Debug)]
pub struct Peer {
    /// Its number.
    pub node: u16,
    /// Whether a link to it works.
    pub is_reachable: bool,
    /// The fault that it reports of its disk.
    pub disk_fault: Option<DiskFault>,
    /// How long the last answered ping took.
    pub round_trip: Option<Duration>,
    /// Of all links to it since the start.
    pub traffic: Traffic,
}

/// Measures a read, even one that is given up.
pub struct TimedRead {
    neighbour: Option<Rc<Neighbour>>,
    began: Instant,
}

impl Drop for TimedRead {
    fn drop(&mut self) {
        if let Some(neighbour) = &self.neighbour {
            neighbour.late_after.set(late_after(neighbour.late_after.get(), self.began.elapsed()));
        }
    }
}

/// An estimate of the time within which 95 of 100 reads end, after one more: it rises by a fifth of 0.95 or falls by a fifth of
/// 0.05, so it comes to rest where one in twenty takes longer.
fn late_after(known: Duration, took: Duration) -> Duration {
    let changed = if took > known { known.mul_f64(1.19) } else { known.mul_f64(0.99) };
    changed.clamp(LATE_AT_LEAST, LATE_AT_MOST)
}

struct Inner {
    dial: Dial,
    serve: Rc<Serve>,
    /// The disk whose state the links report.
    disk: OnceCell<Arc<DiskSpace>>,
    nodes: RefCell<BTreeMap<u16, Rc<Neighbour>>>,
    changes: Rc<Cell<u64>>,
}

#[derive(Default)]
struct Neighbour {
    address: RefCell<String>,
    /// Usually one. If both ends dial at the same time, each may use another one.
    links: RefCell<Vec<Link>>,
    /// Of the links that are broken.
    earlier: Cell<Traffic>,
    /// The time after which a read is late.
    late_after: Cell<Duration>,
    changed: Event,
    /// How often a link of this core was made or broke.
    changes: Rc<Cell<u64>>,
}

impl Neighbour {
    fn link(&self) -> Option<Link> {
        let mut links = self.links.borrow_mut();
        links.retain(|link| {
            if link.is_broken() {
                crate::reach!("link-broken");
                self.changes.set(self.changes.get() + 1);
                let mut earlier = self.earlier.get();
                earlier += link.traffic();
                self.earlier.set(earlier);
            }
            !link.is_broken()
        });
        links.first().cloned()
    }

    fn describe(&self, node: u16) -> Peer {
        let link = self.link();
        let mut traffic = self.earlier.get();
        self.links.borrow().iter().for_each(|link| traffic += link.traffic());
        let round_trip = link.as_ref().and_then(Link::round_trip);
        let disk_fault = link.as_ref().and_then(Link::disk_fault);
        Peer { node, is_reachable: link.is_some(), disk_fault, round_trip, traffic }
    }
}

/// The links of one core. Cheap to clone.
#[derive(Clone)]
pub struct Links(Rc<Inner>);

impl Links {
    /// No links yet.
    pub fn new(dial: Dial, serve: Serve) -> Links {
        Links(Rc::new(Inner {
            dial,
            serve: Rc::new(serve),
            disk: OnceCell::new(),
            nodes: RefCell::default(),
            changes: Rc::default(),
        }))
    }

    /// Links that lead nowhere, for a node that is alone.
    pub fn none() -> Links {
        let refused = || Box::pin(async { Err(io::ErrorKind::NotConnected.into()) });
        Links::new(Box::new(move |_, _| refused()), Box::new(|_, _| ()))
    }

    fn neighbour(&self, node: u16) -> Rc<Neighbour> {
        let mut nodes = self.0.nodes.borrow_mut();
        let known = nodes.entry(node).or_insert_with(|| {
            let changes = self.0.changes.clone();
            let neighbour = Rc::new(Neighbour { changes, ..Neighbour::default() });
            spawn(keep_linked(Rc::downgrade(&self.0), node, Rc::downgrade(&neighbour)));
            neighbour
        });
        known.clone()
    }

    /// Records the address of a node, and links to it from now on.
    pub fn locate(&self, node: u16, address: &str) {
        let neighbour = self.neighbour(node);
        if *neighbour.address.borrow() != address {
            *neighbour.address.borrow_mut() = address.to_owned();
            neighbour.changed.notify();
        }
    }

    /// Closes the links to a node. The node is dialled again.
    pub fn close(&self, node: u16) {
        if let Some(neighbour) = self.0.nodes.borrow().get(&node) {
            neighbour.links.borrow().iter().for_each(Link::close);
        }
    }

    /// Closes the links to a node, and stops dialling it.
    pub fn forget(&self, node: u16) {
        self.close(node);
        if let Some(neighbour) = self.0.nodes.borrow_mut().remove(&node) {
            self.note_change();
            neighbour.changed.notify();
        }
    }

    /// Uses a connection that a node has opened.
    pub fn adopt(&self, node: u16, connection: Stream) {
        let serve = self.0.serve.clone();
        let link = Link::start(connection, move |channel| serve(node, channel));
        if let Some(disk) = self.0.disk.get() {
            link.report_disk(disk);
        }
        let neighbour = self.neighbour(node);
        self.note_change();
        neighbour.links.borrow_mut().push(link);
        neighbour.changed.notify();
    }

    fn note_change(&self) {
        self.0.changes.set(self.0.changes.get() + 1);
    }

    /// How often a link was made or broke, or its node was forgotten.
    pub fn changes(&self) -> u64 {
        self.0.nodes.borrow().values().for_each(|neighbour| drop(neighbour.link()));
        self.0.changes.get()
    }

    /// A link to a node, if one works.
    pub fn link(&self, node: u16) -> Option<Link> {
        self.0.nodes.borrow().get(&node)?.link()
    }

    /// The time after which a read from a node is later than 95 in 100; [`Duration::MAX`] if no link works.
    pub fn read_patience(&self, node: u16) -> Duration {
        let nodes = self.0.nodes.borrow();
        let linked = nodes.get(&node).filter(|neighbour| neighbour.link().is_some());
        linked.map_or(Duration::MAX, |neighbour| neighbour.late_after.get().max(LATE_AT_LEAST))
    }

    /// Measures a read from a node for as long as the result lives.
    pub fn time_read(&self, node: u16) -> TimedRead {
        TimedRead { neighbour: self.0.nodes.borrow().get(&node).cloned(), began: now() }
    }

    /// Reports the state of this disk on all future links.
    pub(crate) fn report_disk(&self, disk: &Arc<DiskSpace>) {
        self.0.disk.get_or_init(|| disk.clone());
    }

    /// The nodes that this core knows.
    pub fn peers(&self) -> Vec<Peer> {
        self.0.nodes.borrow().iter().map(|(node, neighbour)| neighbour.describe(*node)).collect()
    }

    /// Sends a node a message and returns its answer.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotConnected`] if nothing was sent; [`io::ErrorKind::ConnectionAborted`] if the link broke before
    /// the answer came, or there is none.
    pub async fn ask(&self, node: u16, question: Message) -> io::Result<Message> {
        let link = self.link(node).ok_or(io::ErrorKind::NotConnected)?;
        link.call(question).await.map_err(|end| match end {
            End::Busy => io::Error::new(io::ErrorKind::NotConnected, end),
            _ => io::Error::new(io::ErrorKind::ConnectionAborted, end),
        })
    }
}

/// Dials a node whenever no link to it works, for as long as it is not forgotten.
async fn keep_linked(links: Weak<Inner>, node: u16, neighbour: Weak<Neighbour>) {
    let mut dialled: Option<Instant> = None;
    loop {
        let Some(known) = neighbour.upgrade() else { return };
        if let Some(link) = known.link() {
            drop(known);
            link.broken().await;
            continue;
        }
        let address = known.address.borrow().clone();
        if address.is_empty() {
            known.changed.wait().await;
            continue;
        }
        let pause = dialled.map_or(Duration::ZERO, |at| DIAL_PAUSE.saturating_sub(at.elapsed()));
        if !pause.is_zero() {
            drop(known);
            sleep(pause).await;
            continue;
        }
        dialled = Some(now());
        let Some(dialling) = links.upgrade().map(|links| (links.dial)(node, address)) else { return };
        drop(known);
        if let (Ok(connection), Some(links)) = (dialling.await, links.upgrade())
            && neighbour.strong_count() > 0
        {
            Links(links).adopt(node, connection);
        }
    }
}
