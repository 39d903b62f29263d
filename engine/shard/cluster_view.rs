//! The nodes of the cluster, as one core reaches them: where new shards go, and who holds those of a blob.
//!
//! Writes go round a node that can't be reached or whose disk is full or faulty, and then narrower: a blob is spread over
//! as many nodes as are left, by the profile for that many. With one node left of several, nothing is written: its loss
//! would destroy what was acknowledged.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use smallvec::SmallVec;

use super::{BlobRef, ByteStore, Node, Placement, RemoteNode};
use crate::error::{Error, Result};
use crate::ids::DataId;
use crate::io::{DiskFault, sleep};
use crate::placement::layout::{Layout, Nodes};
use crate::placement::{Partition, Profile};
use crate::transport::links::Links;

/// How often the disk faults of peers are checked for the log.
const LOG_INTERVAL: Duration = Duration::from_secs(if cfg!(sim) { 60 } else { 1 });

struct Inner {
    /// This node's number.
    number: u16,
    here: ByteStore,
    links: Links,
    layout: RefCell<Layout>,
    layouts: Cell<u64>,
}

/// The nodes of the cluster. Cheap to clone.
#[derive(Clone)]
pub struct Fleet(Rc<Inner>);

impl Fleet {
    /// The nodes that `links` leads to, and this one, whose number is `number`. It is the only one in the layout.
    pub fn new(number: u16, here: ByteStore, links: Links) -> Fleet {
        links.report_disk(here.disk());
        Fleet(Rc::new(Inner { number, here, links, layout: RefCell::default(), layouts: Cell::default() }))
    }

    /// Changes where new shards go.
    pub fn set_layout(&self, layout: Layout) {
        *self.0.layout.borrow_mut() = layout;
        self.0.layouts.set(self.0.layouts.get() + 1);
    }

    /// This node's number.
    pub fn number(&self) -> u16 {
        self.0.number
    }

    /// Whether there are no others.
    pub fn is_alone(&self) -> bool {
        self.0.layout.borrow().len() <= 1
    }

    /// How often the layout changed, which nodes can be reached, or whether this node's disk works.
    pub fn changes(&self) -> u64 {
        self.0.layouts.get() + self.0.links.changes() + self.0.here.disk().fault_changes()
    }

    /// Whether enough nodes take bytes to store blobs at full width.
    pub fn has_full_width(&self) -> bool {
        let layout = self.0.layout.borrow();
        let takers = layout.numbers().filter(|number| self.takes_bytes(*number)).count();
        takers >= Profile::for_nodes(layout.len()).shards()
    }

    /// Whether this node should write a blob anew now: it has another profile than the cluster's size asks for, all nodes for
    /// that one take bytes, and this is the first of them.
    pub fn should_write_anew(&self, blob: &BlobRef) -> bool {
        let layout = self.0.layout.borrow();
        let full = Profile::for_nodes(layout.len());
        let nodes = || layout.choose(blob.partition, full.shards(), |number| self.takes_bytes(number));
        self.is_narrow(blob) && self.has_full_width() && nodes().first() == Some(&self.0.number)
    }

    /// Whether a blob has another profile than the cluster's size asks for.
    pub fn is_narrow(&self, blob: &BlobRef) -> bool {
        let full = Profile::for_nodes(self.0.layout.borrow().len());
        blob.profile != full.for_size(blob.size)
    }

    /// The nodes that take over `count` shards of a blob in this partition, of which `holders` have others.
    pub fn takers(&self, partition: Partition, count: usize, holders: &[u32]) -> Nodes {
        let has_none =
            |number: u16| !holders.contains(&number.into()) || crate::canary!("two-shards-at-one-node");
        let is_free = |number| self.takes_bytes(number) && has_none(number);
        self.0.layout.borrow().choose(partition, count, is_free)
    }

    fn node(&self, number: u16) -> Node {
        if number == self.0.number {
            return Node::Here(self.0.here.clone());
        }
        Node::There(RemoteNode::new(number, self.0.links.clone()))
    }

    /// Whether a node can be reached now.
    pub fn is_reachable(&self, number: u16) -> bool {
        number == self.0.number || self.0.links.link(number).is_some()
    }

    /// Whether a node can be reached, and its disk works and has room.
    fn takes_bytes(&self, number: u16) -> bool {
        if number == self.0.number {
            return !self.0.here.is_full() && self.0.here.disk().fault().is_none();
        }
        self.0.links.link(number).is_some_and(|link| !link.is_full() && link.disk_fault().is_none())
    }

    /// The fault of a node's disk; `None` if the disk works or the node is down.
    pub fn disk_fault(&self, number: u16) -> Option<DiskFault> {
        if number == self.0.number {
            return self.0.here.disk().fault();
        }
        self.0.links.link(number)?.disk_fault()
    }

    /// Logs each change of a peer's disk, since the peer's own log may be on that disk. Run it on one core.
    pub async fn log_disk_faults(self) {
        let mut known = BTreeMap::new();
        loop {
            sleep(LOG_INTERVAL).await;
            for peer in self.0.links.peers().into_iter().filter(|peer| peer.round_trip.is_some()) {
                if known.insert(peer.node, peer.disk_fault).flatten() == peer.disk_fault {
                    continue;
                }
                match peer.disk_fault {
                    Some(fault) => tracing::warn!(node = peer.node, "a peer is down for writes: {fault}"),
                    None => tracing::info!(node = peer.node, "a peer's disk works again"),
                }
            }
        }
    }

    /// The nodes for the shards of a new blob.
    ///
    /// # Errors
    /// [`Error::Busy`] if only one of several nodes works, or this node's disk is hung; [`Error::Full`]
    /// if others have no room.
    pub fn place(&self, partition: Partition) -> Result<Placement> {
        // This node could not apply the commit either.
        self.0.here.check_disk()?;
        let layout = self.0.layout.borrow();
        if layout.len() <= 1 {
            return Ok(Placement::here(&self.0.here));
        }
        let takers: Nodes = layout.numbers().filter(|number| self.takes_bytes(*number)).collect();
        let works = |number: &u16| self.is_reachable(*number) && self.disk_fault(*number).is_none();
        let are_full = || layout.numbers().filter(works).count() > takers.len();
        if takers.len() < 2 && !crate::canary!("written-to-one-of-several-nodes") {
            return Err(if are_full() { Error::Full } else { Error::Busy("too few nodes can be reached") });
        }
        let profile = Profile::for_nodes(takers.len());
        crate::reach!("written-round-a-full-node", are_full());
        crate::reach!("written-narrower", profile != Profile::for_nodes(layout.len()));
        let numbers = layout.choose(partition, profile.shards(), |number| takers.contains(&number));
        let nodes: SmallVec<[Node; 8]> = numbers.iter().map(|number| self.node(*number)).collect();
        Placement::numbered(&self.0.here, profile, &nodes, &numbers)
    }

    /// Those of some blobs, which a node has made, that may yet be named by one of its commands.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if the node can't say.
    pub async fn in_hand(&self, number: u16, blobs: &[DataId]) -> Result<Vec<DataId>> {
        match self.node(number) {
            _ if crate::canary!("blob-swept-before-its-commit") => Ok(Vec::new()),
            Node::Here(bytes) => bytes.in_hand(blobs.to_vec()).await,
            Node::There(node) => node.in_hand(blobs).await,
        }
    }

    /// Whether these numbers are that of this node alone.
    pub fn is_here(&self, numbers: &[u32]) -> bool {
        numbers == [u32::from(self.0.number)]
    }

    /// The nodes with these numbers, in order. None has the number 0, so it can't be reached.
    pub fn holders(&self, numbers: &[u32]) -> SmallVec<[Node; 1]> {
        numbers.iter().map(|number| self.node(u16::try_from(*number).unwrap_or_default())).collect()
    }
}
