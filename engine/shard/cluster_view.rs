//! One core's view of the cluster: which nodes are up, which get the shards of a new blob, and how to reach the nodes
//! that hold an existing blob.
//!
//! Writes skip a node that is unreachable or whose disk is full or faulty. If too few nodes remain, the blob is written
//! degraded, with the profile for the remaining number of nodes. If only one node of several remains, writes are
//! refused: losing that node would destroy acknowledged data.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use smallvec::SmallVec;

use super::{BlobRef, ByteStore, Node, Placement, RemoteNode};
use crate::error::{Error, Result};
use crate::ids::DataId;
use crate::io::{DiskFault, sleep};
use crate::limits::DISK_FAULT_LOG_INTERVAL;
use crate::placement::layout::{Layout, Nodes};
use crate::placement::{Partition, Profile};
use crate::transport::link_pool::Links;

struct Inner {
    /// This node's number.
    number: u16,
    local: ByteStore,
    links: Links,
    layout: RefCell<Layout>,
    layout_changes: Cell<u64>,
}

/// The nodes of the cluster. Cheap to clone.
#[derive(Clone)]
pub struct ClusterView(Rc<Inner>);

impl ClusterView {
    /// Creates the view of node `number`, which reaches its peers through `links`. It is alone until a layout is set.
    pub fn new(number: u16, local: ByteStore, links: Links) -> ClusterView {
        links.report_disk(local.disk());
        ClusterView(Rc::new(Inner {
            number,
            local,
            links,
            layout: RefCell::default(),
            layout_changes: Cell::default(),
        }))
    }

    /// Changes where new shards go.
    pub fn set_layout(&self, layout: Layout) {
        *self.0.layout.borrow_mut() = layout;
        self.0.layout_changes.set(self.0.layout_changes.get() + 1);
    }

    /// This node's number.
    pub fn number(&self) -> u16 {
        self.0.number
    }

    /// Whether this is the only node in the layout.
    pub fn is_alone(&self) -> bool {
        self.0.layout.borrow().len() <= 1
    }

    /// Returns a counter of changes to the layout, to the reachability of peers, and to the health of this node's disk.
    pub fn changes(&self) -> u64 {
        self.0.layout_changes.get() + self.0.links.changes() + self.0.local.disk().fault_changes()
    }

    /// Whether enough nodes accept writes to store blobs fully redundant.
    pub fn can_write_fully_redundant(&self) -> bool {
        let layout = self.0.layout.borrow();
        let writable = layout.numbers().filter(|number| self.accepts_writes(*number)).count();
        writable >= Profile::for_nodes(layout.len()).shards()
    }

    /// Whether this node should re-encode a blob now: the blob is degraded, enough nodes accept writes for the
    /// cluster's profile, and this node is the first of those chosen.
    pub fn should_reencode(&self, blob: &BlobRef) -> bool {
        let layout = self.0.layout.borrow();
        let full = Profile::for_nodes(layout.len());
        let nodes = || layout.choose(blob.partition, full.shards(), |number| self.accepts_writes(number));
        self.has_other_profile(blob)
            && self.can_write_fully_redundant()
            && nodes().first() == Some(&self.0.number)
    }

    /// Whether a blob's profile differs from the profile for the cluster's current size.
    pub fn has_other_profile(&self, blob: &BlobRef) -> bool {
        let full = Profile::for_nodes(self.0.layout.borrow().len());
        blob.profile != full.for_size(blob.size)
    }

    /// Chooses nodes for `count` rebuilt shards of a blob in this partition, excluding `holders`, which have other
    /// shards.
    pub fn repair_targets(&self, partition: Partition, count: usize, holders: &[u32]) -> Nodes {
        let has_none = |number: u16| !holders.contains(&number.into());
        let is_free = |number| self.accepts_writes(number) && has_none(number);
        self.0.layout.borrow().choose(partition, count, is_free)
    }

    fn node(&self, number: u16) -> Node {
        if number == self.0.number {
            return Node::Local(self.0.local.clone());
        }
        Node::Remote(RemoteNode::new(number, self.0.links.clone()))
    }

    /// Whether a node can be reached now.
    pub fn is_reachable(&self, number: u16) -> bool {
        number == self.0.number || self.0.links.link(number).is_some()
    }

    /// Whether a node can be reached, and its disk works and has room.
    fn accepts_writes(&self, number: u16) -> bool {
        if number == self.0.number {
            return !self.0.local.is_full() && self.0.local.disk().fault().is_none();
        }
        self.0.links.link(number).is_some_and(|link| !link.is_full() && link.disk_fault().is_none())
    }

    /// The fault of a node's disk; `None` if the disk works or the node is down.
    pub fn disk_fault(&self, number: u16) -> Option<DiskFault> {
        if number == self.0.number {
            return self.0.local.disk().fault();
        }
        self.0.links.link(number)?.disk_fault()
    }

    /// Logs each change of a peer's disk, since the peer's own log may be on that disk. Run it on one core.
    pub async fn log_disk_faults(self) {
        let mut known = BTreeMap::new();
        loop {
            sleep(DISK_FAULT_LOG_INTERVAL).await;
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

    /// Chooses the nodes for the shards of a new blob.
    ///
    /// # Errors
    /// [`Error::Busy`] if only one of several nodes works, or this node's disk is hung; [`Error::Full`]
    /// if others have no room.
    pub fn place(&self, partition: Partition) -> Result<Placement> {
        // This node could not apply the commit either.
        self.0.local.check_disk()?;
        let layout = self.0.layout.borrow();
        if layout.len() <= 1 {
            return Ok(Placement::local(&self.0.local));
        }
        let writable: Nodes = layout.numbers().filter(|number| self.accepts_writes(*number)).collect();
        let works = |number: &u16| self.is_reachable(*number) && self.disk_fault(*number).is_none();
        let are_full = || layout.numbers().filter(works).count() > writable.len();
        if writable.len() < 2 {
            return Err(if are_full() { Error::Full } else { Error::Busy("too few nodes can be reached") });
        }
        let profile = Profile::for_nodes(writable.len());
        crate::reach!("written-round-a-full-node", are_full());
        crate::reach!("written-narrower", profile != Profile::for_nodes(layout.len()));
        let numbers = layout.choose(partition, profile.shards(), |number| writable.contains(&number));
        let nodes: SmallVec<[Node; 8]> = numbers.iter().map(|number| self.node(*number)).collect();
        Placement::numbered(&self.0.local, profile, &nodes, &numbers)
    }

    /// Returns the subset of `blobs`, all created by node `number`, that a command of that node may still commit.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if the node does not respond.
    pub async fn filter_in_flight(&self, number: u16, blobs: &[DataId]) -> Result<Vec<DataId>> {
        match self.node(number) {
            Node::Local(bytes) => bytes.filter_in_flight(blobs.to_vec()).await,
            Node::Remote(node) => node.filter_in_flight(blobs).await,
        }
    }

    /// Whether `numbers` lists exactly this node.
    pub fn is_local(&self, numbers: &[u32]) -> bool {
        numbers == [u32::from(self.0.number)]
    }

    /// Returns the nodes with these numbers, in order. No node has the number 0, so that entry is always unreachable.
    pub fn holders(&self, numbers: &[u32]) -> SmallVec<[Node; 1]> {
        numbers.iter().map(|number| self.node(u16::try_from(*number).unwrap_or_default())).collect()
    }
}
