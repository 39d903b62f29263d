//! One core's view of the cluster: which drives work, which get the shards of a new blob, and how to reach the drives
//! that hold an existing blob.
//!
//! Writes skip a drive that is unreachable, full or faulty. If too few remain, the blob is written with fewer data shards.
//! If only one node or one drive of several remains, writes are refused: losing it would destroy acknowledged data.
//!
//! Writes also skip a node whose links keep failing ([`crate::transport::peer_health`]), or a drive
//! that keeps corrupting shards, unless they cannot succeed without it. They avoid a drive that is
//! slow or unstable, or has just failed a write, if that costs no fault tolerance and only a few
//! drives are affected.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use smallvec::SmallVec;

use super::stragglers::StragglerBudget;
use super::{Drive, Holder, Placement, RemoteDrive, ShardAddress, ShardStore};
use crate::drives::{DiskFault, DriveStatus};
use crate::error::{Error, Result};
use crate::frame::framed_len;
use crate::ids::DataId;
use crate::io::{Instant, now};
use crate::limits::{LINK_PING_INTERVAL, SMALL_BLOB_BYTES};
use crate::placement::layout::{Layout, Placed, Role};
use crate::placement::plan::{Condition, Topology};
use crate::placement::{DriveId, DriveIds, Partition, Profile};
use crate::transport::link_pool::{Links, SkippedPeer};
use crate::transport::peer_health::LinkFault;

/// Links that fail within this time of each other probably have one cause, such as a pause of this node.
const COMMON_CAUSE_WINDOW: Duration = Duration::from_secs(2);

/// Writes avoid slow and unstable drives only while at most one in this many drives is affected.
/// More than that indicates overload, not faults.
const LIMPING_SHARE: usize = 3;

struct ClusterViewInner {
    local: ShardStore,
    links: Links,
    layout: RefCell<Rc<Layout>>,
    stragglers: StragglerBudget,
    /// When the limping drives were last counted, and whether they were few.
    few_limping: Cell<Option<(Instant, bool)>>,
}

/// The drives of the cluster. Cheap to clone.
#[derive(Clone)]
pub struct ClusterView(Rc<ClusterViewInner>);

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

    /// This core's allowance of early commits.
    pub(super) fn stragglers(&self) -> &StragglerBudget {
        &self.0.stragglers
    }

    /// Returns the number of slow shards that this core's writes have left to repair.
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

    /// Returns the persistent fault of the links to a node, if they have one.
    pub fn link_fault(&self, number: u16) -> Option<LinkFault> {
        self.0.links.fault(number)
    }

    fn condition(&self, drive: DriveId) -> Condition {
        match self.reported_condition(drive) {
            Condition::Up if self.0.links.is_skipped(drive.node()) => Condition::Skipped,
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
    fn reported_condition(&self, drive: DriveId) -> Condition {
        let Some(status) = self.drive_status(drive) else {
            return Condition::Down;
        };
        match status.fault {
            Some(DiskFault::Missing) => Condition::Down,
            Some(_) => Condition::Faulty,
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

    /// Chooses the drives for the shards of a new blob. `size` is its length in bytes, if that is known.
    ///
    /// # Errors
    /// [`Error::Busy`] if too few drives work; [`Error::DiskStalled`] if the disk with this node's
    /// metadata is hung; [`Error::Full`] if the others have no room.
    pub fn place(&self, partition: Partition, size: Option<u64>) -> Result<Placement> {
        // With its metadata disk hung, this node could not apply the commit.
        if self.0.local.node_drives().system.is_hung() {
            return Err(Error::DiskStalled);
        }
        let layout = self.0.layout.borrow();
        let only_drive = match layout.drives() {
            [] => self.0.local.drives().next(),
            [only_drive] => self.0.local.drive(only_drive.id),
            _ => None,
        };
        // There is no other drive to choose, so let the write itself find out whether this one has room.
        if let Some(only_drive) = only_drive {
            only_drive.check_disk()?;
            // The write would not notice that the metadata has no room. An empty object needs some too.
            let room = only_drive
                .node_drives()
                .room_beside_metadata(only_drive.shared());
            if room <= size.unwrap_or(0) {
                return Err(Error::Full);
            }
            return Ok(Placement::local(&only_drive));
        }
        let target_profile = layout.profile().for_size(size.unwrap_or(u64::MAX));
        let new_blob = NewBlob {
            cluster: self,
            layout: &layout,
            partition,
            target_profile,
            size,
        };
        let placed = new_blob
            .place_on_healthy_drives()
            .or_else(|| new_blob.place_as_last_resort());
        let Some((profile, drives)) = placed else {
            let are_full = layout
                .place(partition, target_profile, |drive| {
                    self.reported_condition(drive).is_available()
                })
                .is_some();
            return Err(if are_full {
                Error::Full
            } else {
                Error::Busy("too few drives work, or too few nodes can be reached")
            });
        };
        crate::reach!(
            "written-round-a-full-node",
            layout.drives().iter().any(|drive| matches!(
                self.condition(drive.id),
                Condition::Full | Condition::AlmostFull
            ))
        );
        crate::reach!("written-narrower", profile != target_profile);
        Ok(self.place_on(profile, &drives)?.within(self))
    }

    /// Chooses a working drive that was not `tried` yet, for one more copy of a small blob. The
    /// existing copies are on the drives `others`.
    pub(super) fn place_copy(
        &self,
        partition: Partition,
        profile: Profile,
        others: &[DriveId],
        tried: &[DriveId],
    ) -> Option<Drive> {
        let writable = |drive| !tried.contains(&drive) && self.condition(drive) == Condition::Up;
        let is_sound = |drive| {
            self.drive_status(drive)
                .is_some_and(|status| !status.is_limping())
        };
        let layout = self.layout();
        let id = layout
            .place_beside(partition, profile, others, |drive| {
                writable(drive) && is_sound(drive)
            })
            .or_else(|| layout.place_beside(partition, profile, others, writable))?;
        Some(self.drive(id))
    }

    /// Places the shards of a new blob on these drives.
    ///
    /// # Errors
    /// The errors of [`Placement::over`].
    pub fn place_on(&self, profile: Profile, drives: &[DriveId]) -> Result<Placement> {
        Placement::over(
            &self.0.local,
            profile,
            drives.iter().map(|drive| self.drive(*drive)),
        )
    }

    /// Returns the subset of `blobs`, all created by node `number`, that a command of that node may still commit.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if the node does not respond.
    pub async fn filter_in_flight(&self, number: u16, blobs: &[DataId]) -> Result<Vec<DataId>> {
        if number == self.number() {
            return self.0.local.filter_in_flight(blobs.to_vec()).await;
        }
        RemoteDrive::new(DriveId::new(number, 0), self.0.links.clone())
            .filter_in_flight(blobs)
            .await
    }

    /// Returns handles to a blob's shards, in order.
    pub fn holders(&self, shards: impl Iterator<Item = ShardAddress>) -> SmallVec<[Holder; 1]> {
        shards
            .map(|shard| Holder {
                drive: self.drive(shard.drive),
                stored_as: Some(shard.stored_as),
                is_damaged: shard.is_damaged,
            })
            .collect()
    }
}

/// A new blob that needs drives.
struct NewBlob<'a> {
    cluster: &'a ClusterView,
    layout: &'a Layout,
    partition: Partition,
    target_profile: Profile,
    /// The blob's length in bytes, if that is known.
    size: Option<u64>,
}

impl NewBlob<'_> {
    /// Places the blob on drives that have no fault, have room for its shards, and are `allowed`.
    fn place(&self, allowed: impl Fn(DriveId, DriveStatus) -> bool) -> Placed {
        let mut k = self.target_profile.k;
        loop {
            let shard_bytes = framed_len(self.size.unwrap_or(0).div_ceil(k.into()));
            let is_writable = |drive| {
                let status = self.cluster.drive_status(drive);
                status.is_some_and(|status| {
                    status.fault.is_none() && status.fits(shard_bytes) && allowed(drive, status)
                })
            };
            let (profile, drives) =
                self.layout
                    .place(self.partition, self.target_profile, is_writable)?;
            if profile.k >= k {
                return Some((profile, drives));
            }
            // With fewer data shards each one is larger, so check the drives' room again.
            k = profile.k;
        }
    }

    /// Places the blob without skipped nodes and corrupting drives, and if possible also without
    /// nodes on probation and slow drives.
    fn place_on_healthy_drives(&self) -> Placed {
        let links = &self.cluster.0.links;
        let is_up = |drive: DriveId, status: DriveStatus| {
            !status.is_corrupting && !links.is_skipped(drive.node())
        };
        // A small blob is written in one message, so a link that flaps hardly ever breaks under it.
        let is_streamed = self.size.is_none_or(|size| size > SMALL_BLOB_BYTES as u64);
        let recently_failed = self.cluster.0.local.node_drives().recent_errors.drives();
        let is_doubtful =
            |drive, status: DriveStatus| status.is_limping() || recently_failed.contains(&drive);
        let saw_doubtful = Cell::new(false);
        let is_preferred = |drive: DriveId, status: DriveStatus| {
            saw_doubtful.set(saw_doubtful.get() || is_doubtful(drive, status));
            is_up(drive, status) && !(is_streamed && links.is_on_probation(drive.node()))
        };
        let Some(placed) = self.place(is_preferred) else {
            return self.place(is_up);
        };
        if saw_doubtful.get() && self.are_few_drives_limping() {
            let alternative = self
                .place(|drive, status| is_preferred(drive, status) && !is_doubtful(drive, status));
            if alternative
                .as_ref()
                .is_some_and(|alternative| self.is_as_safe(alternative, &placed))
            {
                crate::reach!("written-round-a-slow-drive");
                return alternative;
            }
        }
        Some(placed)
    }

    /// Whether a placement uses only active drives, and tolerates all failures that another one does.
    fn is_as_safe(
        &self,
        (profile, drives): &(Profile, DriveIds),
        (other_profile, other_drives): &(Profile, DriveIds),
    ) -> bool {
        let is_active = |id: &DriveId| {
            self.layout
                .drive(*id)
                .is_some_and(|drive| drive.role == Role::Active)
        };
        drives.iter().all(is_active)
            && self
                .layout
                .is_as_safe((*profile, drives), (*other_profile, other_drives))
    }

    /// Counts at most once per ping, which is as often as peers report their drives.
    fn are_few_drives_limping(&self) -> bool {
        let last_count = &self.cluster.0.few_limping;
        if let Some((counted_at, are_few)) = last_count.get()
            && counted_at.elapsed() < LINK_PING_INTERVAL
        {
            return are_few;
        }
        let drives = self.layout.drives();
        let statuses = drives
            .iter()
            .filter_map(|drive| self.cluster.drive_status(drive.id));
        let limping = statuses.filter(|status| status.is_limping()).count();
        let are_few = limping * LIMPING_SHARE <= drives.len();
        last_count.set(Some((now(), are_few)));
        are_few
    }

    /// Places the blob on skipped nodes, and failing that on corrupting drives too.
    fn place_as_last_resort(&self) -> Placed {
        let placed = readmit_until_placed(self.cluster.0.links.skipped(), |avoided| {
            self.place(|drive, status| {
                !status.is_corrupting && !avoided.iter().any(|peer| peer.node == drive.node())
            })
        });
        crate::reach!("written-to-a-skipped-node", placed.is_some());
        placed.or_else(|| self.place(|_, _| true))
    }
}

/// Calls `place` with fewer and fewer nodes to avoid, until it succeeds or none is left.
///
/// The node that failed longest ago is readmitted first, because it may only be waiting for its probe. Nodes that failed together
/// are readmitted together, because to prefer one of them would only cost redundancy.
fn readmit_until_placed<T>(
    mut avoided: Vec<SkippedPeer>,
    place: impl Fn(&[SkippedPeer]) -> Option<T>,
) -> Option<T> {
    loop {
        if let Some(oldest) = avoided.iter().map(|peer| peer.failed_at).min() {
            avoided.retain(|peer| peer.failed_at - oldest > COMMON_CAUSE_WINDOW);
        }
        let placed = place(&avoided);
        if placed.is_some() || avoided.is_empty() {
            return placed;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the nodes that stay avoided if a write can do without `spare` of them. Node n failed at `failed_at_s[n]`.
    fn still_avoided(failed_at_s: &[u64], spare: usize) -> Option<Vec<u16>> {
        let peer = |(node, seconds): (u16, &u64)| SkippedPeer {
            node,
            failed_at: Instant(0) + Duration::from_secs(*seconds),
        };
        readmit_until_placed((0..).zip(failed_at_s).map(peer).collect(), |avoided| {
            (avoided.len() <= spare).then(|| avoided.iter().map(|peer| peer.node).collect())
        })
    }

    /// Regression: a node that skipped all peers after a pause wrote to the one whose link was really bad.
    #[test]
    fn the_node_that_failed_last_is_the_last_resort() {
        assert_eq!(still_avoided(&[10, 30, 20], 2), Some(vec![1, 2]));
        assert_eq!(still_avoided(&[10, 30, 20], 1), Some(vec![1]));
        assert_eq!(still_avoided(&[10, 30, 20], 0), Some(vec![]));
    }

    #[test]
    fn nodes_that_failed_together_are_readmitted_together() {
        assert_eq!(still_avoided(&[10, 30, 11], 2), Some(vec![1]));
    }

    #[test]
    fn placement_is_tried_even_if_no_node_is_skipped_any_more() {
        assert_eq!(still_avoided(&[], 0), Some(vec![]));
        assert_eq!(readmit_until_placed(Vec::new(), |_| None::<()>), None);
    }
}
