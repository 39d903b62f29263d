//! One core's view of the cluster: its [layout](crate::placement::layout), which drives work, and how to reach the
//! drives that hold a blob.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use smallvec::SmallVec;

use super::stragglers::StragglerBudget;
use super::{Drive, Holder, RemoteDrive, ShardAddress, ShardStore};
use crate::drives::{DiskFault, DriveStatus};
use crate::error::Result;
use crate::ids::DataId;
use crate::io::Instant;
use crate::placement::DriveId;
use crate::placement::layout::Layout;
use crate::placement::plan::{Condition, Topology};
use crate::transport::link_pool::Links;
use crate::transport::peer_health::LinkFault;

pub(super) struct ClusterViewInner {
    pub(super) local: ShardStore,
    pub(super) links: Links,
    pub(super) layout: RefCell<Rc<Layout>>,
    stragglers: StragglerBudget,
    /// When the limping (slow or unstable) drives were last counted, and whether there were only a few.
    pub(super) few_limping: Cell<Option<(Instant, bool)>>,
}

/// The drives of the cluster. Cheap to clone.
#[derive(Clone)]
pub struct ClusterView(pub(super) Rc<ClusterViewInner>);

impl ClusterView {
    /// Creates the view of a node that reaches its peers through `links`. Until a layout is set,
    /// new blobs go to this node's first drive.
    pub fn new(local: ShardStore, links: Links) -> ClusterView {
        links.report_drives(local.node_drives());
        links.probe_with(super::client::probe_request);
        ClusterView(Rc::new(ClusterViewInner {
            local,
            links,
            layout: RefCell::default(),
            stragglers: StragglerBudget::default(),
            few_limping: Cell::new(None),
        }))
    }

    /// Changes where new shards go.
    pub fn set_layout(&self, layout: Layout) {
        self.0
            .local
            .node_drives()
            .set_keeps_headroom(layout.drives().len() > 1);

        let mut current = self.0.layout.borrow_mut();
        // Keep the current layout if nothing has changed, because it caches computed placements.
        if current.drives() != layout.drives() || current.policy() != layout.policy() {
            *current = Rc::new(layout);
        }
    }

    /// The current layout.
    pub fn layout(&self) -> Rc<Layout> {
        self.0.layout.borrow().clone()
    }

    /// This core's budget for commits that do not wait for a [straggler](super::stragglers).
    pub(super) fn stragglers(&self) -> &StragglerBudget {
        &self.0.stragglers
    }

    /// Returns the number of slow shards that this core's writes did not wait for, and that repair must therefore add.
    pub fn straggler_shards(&self) -> u64 {
        self.stragglers().left_behind.get()
    }

    /// The shards of this node.
    pub fn local(&self) -> &ShardStore {
        &self.0.local
    }

    /// This node's number.
    pub fn number(&self) -> u16 {
        self.0.local.node_drives().node
    }

    /// Whether a node can be reached now.
    pub fn is_reachable(&self, number: u16) -> bool {
        number == self.number() || self.0.links.link(number).is_some()
    }

    /// The fault of the disk that holds a node's metadata; `None` if the disk works or the node is down.
    pub fn disk_fault(&self, number: u16) -> Option<DiskFault> {
        if number == self.number() {
            return self.0.local.node_drives().system.fault();
        }
        self.0.links.link(number)?.disk_fault()
    }

    /// The status of a drive in its node's last report; `None` if the node is down.
    pub fn drive_status(&self, drive: DriveId) -> Option<DriveStatus> {
        if drive.node() != self.number() {
            let link = self.0.links.link(drive.node())?;
            return Some(link.drive_status(drive.number()));
        }
        let drives = self.0.local.node_drives();
        match drives.get(drive) {
            Some(drive) => Some(drives.status(drive)),
            None => Some(DriveStatus::missing()),
        }
    }

    /// Decides whether the metadata is full, and records the result for all cores.
    ///
    /// The metadata is full if both of these hold:
    /// - At least one of the `voters` is out of space for metadata.
    /// - The reachable voters that have space are not a majority, so more metadata would cost the cluster its quorum.
    ///
    /// It is also full if the same holds for the set of all nodes, because a node that cannot store the metadata cannot
    /// serve requests.
    pub fn check_metadata_space(&self, voters: &[u64]) {
        let drives = self.0.local.node_drives();

        // For each node, whether it is out of space. `None` stands for a node that is down.
        let mut lacks_space = BTreeMap::new();
        for drive in self.layout().drives() {
            let status = self.drive_status(drive.id);
            let of_node = lacks_space.entry(drive.id.node()).or_default();
            *of_node = status.map(|it| it.lacks_metadata_space).max(*of_node);
        }
        lacks_space.insert(self.number(), Some(drives.system.lacks_metadata_space()));

        let is_full_among = |is_counted: &dyn Fn(u16) -> bool| {
            let states = || lacks_space.iter().filter(|(node, _)| is_counted(**node));
            let count = |state| states().filter(|(_, it)| **it == state).count();
            let does_majority_have_space = 2 * count(Some(false)) > states().count();
            count(Some(true)) > 0 && !does_majority_have_space
        };
        let is_voter = |node| voters.contains(&u64::from(node));
        drives.set_metadata_full(is_full_among(&is_voter) || is_full_among(&|_| true));
    }

    /// Returns the persistent fault of the links to a node, if they have one.
    pub fn link_fault(&self, number: u16) -> Option<LinkFault> {
        self.0.links.fault(number)
    }

    /// Returns a drive's condition, taking the health of the links to its node into account.
    pub(super) fn condition(&self, drive: DriveId) -> Condition {
        match self.reported_condition(drive) {
            Condition::Up if self.0.links.is_skipped(drive.node()) => Condition::FaultyLink,
            Condition::Full | Condition::AlmostFull | Condition::Corrupting
                if self.0.links.is_skipped(drive.node()) =>
            {
                Condition::Faulty
            }
            reported => reported,
        }
    }

    /// Returns a drive's condition as its node reports it, ignoring the health of the links to that
    /// node.
    pub(super) fn reported_condition(&self, drive: DriveId) -> Condition {
        let Some(status) = self.drive_status(drive) else {
            return Condition::Down;
        };
        match status.fault {
            Some(DiskFault::Missing) => Condition::Down,
            // Reads may still work on a faulty drive, but not on a drive that has not loaded its index.
            Some(_) if status.is_opening => Condition::Down,
            Some(_) => Condition::Faulty,
            None if status.is_opening => Condition::Opening,
            None if status.is_corrupting => Condition::Corrupting,
            None if status.is_full && status.has_repair_room => Condition::AlmostFull,
            None if status.is_full => Condition::Full,
            None => Condition::Up,
        }
    }

    /// Returns the layout and the present condition of its drives.
    pub fn topology(&self) -> Topology {
        let layout = self.layout();
        let drives = layout.drives().iter().map(|drive| drive.id);
        let conditions = drives.clone().map(|drive| self.condition(drive)).collect();
        let unverified = drives.filter(|drive| self.is_unverified(*drive)).collect();
        Topology {
            layout,
            conditions,
            unverified,
        }
    }

    /// Whether a drive works, but may have lost shards that are not recorded as damaged yet.
    fn is_unverified(&self, drive: DriveId) -> bool {
        self.drive_status(drive).is_some_and(|status| {
            status.fault.is_none() && (!status.is_verified || status.is_corrupting)
        })
    }

    /// Returns a handle to a drive. A drive that does not exist is always unreachable.
    pub fn drive(&self, id: DriveId) -> Drive {
        match self.0.local.drive(id) {
            Some(drive) => Drive::Local(drive),
            None => Drive::Remote(RemoteDrive::new(id, self.0.links.clone())),
        }
    }

    /// Returns the subset of `blobs`, all created by node `number`, that a command of that node may still commit.
    ///
    /// # Errors
    /// Returns [`crate::Error::Unreachable`] if the node does not respond.
    pub async fn filter_in_flight(&self, number: u16, blobs: &[DataId]) -> Result<Vec<DataId>> {
        if number == self.number() {
            return self.0.local.filter_in_flight(blobs.to_vec()).await;
        }
        RemoteDrive::new(DriveId::new(number, 0), self.0.links.clone())
            .filter_in_flight(blobs)
            .await
    }

    /// Returns handles to a blob's shards, in order.
    pub fn holders(&self, shards: impl Iterator<Item = ShardAddress>) -> SmallVec<Holder, 1> {
        shards
            .map(|shard| Holder {
                drive: self.drive(shard.drive),
                stored_as: Some(shard.stored_as),
                is_damaged: shard.is_damaged,
            })
            .collect()
    }
}
