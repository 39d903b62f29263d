//! Chooses the drives that get the shards of a new blob.
//!
//! Writes skip a drive that is unreachable, full or faulty. If too few drives remain, the blob is written with fewer
//! data shards. If only one of several nodes or drives remains, writes are rejected, because losing it would destroy
//! acknowledged data.
//!
//! Writes also skip a node whose links keep failing ([`crate::transport::peer_health`]), or a drive that keeps
//! corrupting shards, unless they cannot succeed without it.
//!
//! A drive is *limping* if it is slow or unstable. Writes avoid limping drives, and drives that have just failed a
//! write, as long as that costs no fault tolerance and only a few drives are limping.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use smallvec::SmallVec;

use super::{ClusterView, Drive, InFlightGuard, InFlightWrites, LocalDrive, ShardStore};
use crate::drives::DriveStatus;
use crate::error::{Error, Result};
use crate::frame::framed_len;
use crate::ids::DataId;
use crate::io::now;
use crate::limits::{LINK_PING_INTERVAL, SMALL_BLOB_BYTES};
use crate::placement::layout::{DriveClass, Layout, Placed, Role};
use crate::placement::plan::Condition;
use crate::placement::{DriveId, DriveIds, Partition, Profile};
use crate::transport::link_pool::SkippedPeer;

/// Links that fail within this time of each other probably have one cause, such as a pause of this node.
const COMMON_CAUSE_WINDOW: Duration = Duration::from_secs(2);

/// Writes avoid slow and unstable drives only while at most one in this many drives is affected.
/// More than that indicates overload, not faults.
const LIMPING_SHARE: usize = 3;

/// The drives that get the shards of a new blob.
#[derive(Clone)]
pub struct Placement {
    profile: Profile,
    /// The drive of each shard, in order.
    drives: SmallVec<Drive, 1>,
    in_flight: InFlightWrites,
    /// Whether the drive is the only one of the cluster.
    is_alone: bool,
    /// `None` if the caller chose the drives, in which case no other drives may be used.
    alternatives: Option<Rc<Alternatives>>,
}

/// Lets a small blob go to drives other than those first chosen. All clones of a placement share this state, so that
/// any clone can delete the blob from all its drives.
struct Alternatives {
    cluster: ClusterView,
    /// The class of drives that was chosen for the blob; `None` if its size decides.
    class: Option<DriveClass>,
    /// Whether the blob's size was known when the drives were chosen.
    was_size_known: bool,
    /// The drives that received a copy in place of a drive that failed.
    substitutes: RefCell<Vec<Drive>>,
}

impl Alternatives {
    /// Whether the blob's class depends on a size that was not known.
    fn needs_size(&self) -> bool {
        !self.was_size_known && self.cluster.layout().uses_classes()
    }
}

impl Placement {
    /// Places a single shard on the only drive of the cluster.
    pub fn local(drive: &LocalDrive) -> Placement {
        Placement {
            profile: Profile { k: 1, m: 0 },
            drives: SmallVec::from_iter([Drive::Local(drive.clone())]),
            in_flight: drive.shards.0.in_flight.clone(),
            is_alone: true,
            alternatives: None,
        }
    }

    /// Places one shard on each of these drives. The write is tracked on the core of `local`.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if the profile needs a different number of drives.
    pub fn over(
        local: &ShardStore,
        profile: Profile,
        drives: impl IntoIterator<Item = Drive>,
    ) -> Result<Placement> {
        let drives: SmallVec<_, _> = drives.into_iter().collect();
        if !profile.is_valid() || profile.shards() != drives.len() {
            return Err(Error::Invalid(
                "the profile does not match the number of drives",
            ));
        }

        Ok(Placement {
            profile,
            drives,
            in_flight: local.0.in_flight.clone(),
            is_alone: false,
            alternatives: None,
        })
    }

    /// Lets a small blob go to other drives of this cluster if necessary.
    fn within(self, new_blob: &NewBlob<'_>) -> Placement {
        let alternatives = Alternatives {
            cluster: new_blob.cluster.clone(),
            class: new_blob.class,
            was_size_known: new_blob.size.is_some(),
            substitutes: RefCell::default(),
        };
        Placement {
            alternatives: Some(Rc::new(alternatives)),
            ..self
        }
    }

    /// Returns the placement of a blob that has turned out to be small. The copies of a small blob would use the first
    /// few of the drives that were chosen for a large one. Those may be spread badly, or be of the wrong class, so the
    /// drives may have to be chosen again.
    ///
    /// # Errors
    /// Returns the errors of [`ClusterView::place`].
    pub(crate) fn for_small(self, partition: Partition, size: u64) -> Result<Placement> {
        match &self.alternatives {
            Some(alternatives) if self.profile.k > 1 || alternatives.needs_size() => alternatives
                .cluster
                .place(partition, Some(size), alternatives.class),
            _ => Ok(self),
        }
    }

    /// Makes the next writes avoid a drive whose shard has failed with an I/O error.
    pub(crate) fn note_failure(&self, drive: DriveId, error: &Error) {
        if let (Some(alternatives), Error::Io { .. }) = (&self.alternatives, error) {
            alternatives
                .cluster
                .local()
                .node_drives()
                .recent_errors
                .add(drive);
        }
    }

    /// The cluster view that chose the drives. `None` if the caller chose them, in which case every drive must get its
    /// shard.
    pub(super) fn cluster(&self) -> Option<&ClusterView> {
        Some(&self.alternatives.as_ref()?.cluster)
    }

    /// Chooses a drive that was not tried yet, for one more copy. The existing copies are on the
    /// drives `others`.
    pub(super) fn substitute(&self, partition: Partition, others: &[DriveId]) -> Option<Drive> {
        let alternatives = self.alternatives.as_ref()?;
        let tried: DriveIds = self
            .used_drives(self.profile)
            .iter()
            .map(Drive::id)
            .collect();
        let drive = alternatives.cluster.place_copy(
            partition,
            self.profile.for_small(),
            alternatives.class,
            others,
            &tried,
        )?;
        alternatives.substitutes.borrow_mut().push(drive.clone());
        Some(drive)
    }

    /// The drives that may hold a shard of a blob with this profile.
    pub(super) fn used_drives(&self, profile: Profile) -> Vec<Drive> {
        let mut drives = self.drives[..profile.shards()].to_vec();
        if let Some(alternatives) = &self.alternatives {
            drives.extend_from_slice(&alternatives.substitutes.borrow());
        }
        drives
    }

    /// Marks the blob as [in flight](super::in_flight) until the guard is dropped. A cluster with a single drive
    /// [raises a watermark](InFlightWrites::raise_watermark) instead, which is cheaper, and needs no guard.
    pub(crate) fn track_in_flight(&self, blob: DataId) -> Option<InFlightGuard> {
        if self.is_alone {
            self.in_flight.raise_watermark(blob);
            return None;
        }
        Some(self.in_flight.track(blob))
    }

    /// The drives of the shards of a blob with this profile, in order. A small blob uses only the first few.
    pub fn drive_ids(&self, profile: Profile) -> DriveIds {
        self.drives
            .iter()
            .take(profile.shards())
            .map(Drive::id)
            .collect()
    }

    /// The blob's numbers of data and parity shards.
    pub fn profile(&self) -> Profile {
        self.profile
    }

    /// The drives, in the order of the shards.
    pub(crate) fn drives(&self) -> &[Drive] {
        &self.drives
    }

    /// The only drive of the cluster, if the blob goes there.
    pub fn only_drive(&self) -> Option<&LocalDrive> {
        match &self.drives[..] {
            [Drive::Local(drive)] if self.is_alone => Some(drive),
            _ => None,
        }
    }
}

impl ClusterView {
    /// Chooses the drives for the shards of a new blob. `size` is its length in bytes, if that is known. `class` is the
    /// class of drives on which it belongs; `None` if its size decides.
    ///
    /// # Errors
    /// Returns [`Error::Busy`] if too few drives work, and [`Error::DiskStalled`] if the disk with this node's metadata
    /// is hung. Returns [`Error::Full`] if the working drives or the metadata have no room.
    pub fn place(
        &self,
        partition: Partition,
        size: Option<u64>,
        class: Option<DriveClass>,
    ) -> Result<Placement> {
        // With its metadata disk hung, this node could not apply the commit.
        if self.0.local.node_drives().system.is_hung() {
            return Err(Error::DiskStalled);
        }
        if self.0.local.node_drives().is_metadata_full() {
            return Err(Error::Full);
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
            // Only check that the blob leaves room for metadata, which the write would not notice. Even an empty object
            // needs some room.
            let room = only_drive
                .node_drives()
                .room_beside_metadata(only_drive.shared());
            if room <= size.unwrap_or(0) {
                return Err(Error::Full);
            }
            return Ok(Placement::local(&only_drive));
        }

        let layout = layout.for_blob(class, size);

        // A blob of unknown size counts as large.
        let target_profile = layout.profile().for_size(size.unwrap_or(u64::MAX));
        let new_blob = NewBlob {
            cluster: self,
            layout,
            partition,
            target_profile,
            size,
            class,
        };

        let placed = new_blob
            .place_on_healthy_drives()
            .or_else(|| new_blob.place_as_last_resort());
        let Some((profile, drives)) = placed else {
            // If the blob could be placed but for the free space, report a full cluster.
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
        Ok(self.place_on(profile, &drives)?.within(&new_blob))
    }

    /// Chooses a working drive that was not `tried` yet, for one more copy of a small blob. The
    /// existing copies are on the drives `others`.
    fn place_copy(
        &self,
        partition: Partition,
        profile: Profile,
        class: Option<DriveClass>,
        others: &[DriveId],
        tried: &[DriveId],
    ) -> Option<Drive> {
        let writable = |drive| !tried.contains(&drive) && self.condition(drive) == Condition::Up;
        let is_responsive = |drive| {
            self.drive_status(drive)
                .is_some_and(|status| !status.is_slow_or_unstable())
        };

        let layout = self.layout();

        // A size of 0 stands for any small blob.
        let layout = layout.for_blob(class, Some(0));
        let id = layout
            .place_beside(partition, profile, others, |drive| {
                writable(drive) && is_responsive(drive)
            })
            .or_else(|| layout.place_beside(partition, profile, others, writable))?;
        Some(self.drive(id))
    }

    /// Places the shards of a new blob on these drives.
    ///
    /// # Errors
    /// Returns the errors of [`Placement::over`].
    pub fn place_on(&self, profile: Profile, drives: &[DriveId]) -> Result<Placement> {
        Placement::over(
            &self.0.local,
            profile,
            drives.iter().map(|drive| self.drive(*drive)),
        )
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
    /// The class of drives that was chosen for the blob; `None` if its size decides.
    class: Option<DriveClass>,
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
                    let works = status.fault.is_none() && !status.is_opening;
                    works && status.fits(shard_bytes) && allowed(drive, status)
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

    /// Places the blob without skipped nodes and corrupting drives. Returns `None` if that is not possible.
    ///
    /// If it can, it also avoids nodes on [probation](crate::transport::peer_health), and *doubtful* drives: those that
    /// are limping or have recently failed a write.
    fn place_on_healthy_drives(&self) -> Placed {
        let links = &self.cluster.0.links;
        let is_up = |drive: DriveId, status: DriveStatus| {
            !status.is_corrupting && !links.is_skipped(drive.node())
        };

        // Probation matters only for streamed blobs. A small blob is written in one message, so a flapping link hardly
        // ever breaks during its write.
        let is_streamed = self.size.is_none_or(|size| size > SMALL_BLOB_BYTES as u64);
        let recently_failed = self.cluster.0.local.node_drives().recent_errors.drives();
        let is_doubtful = |drive, status: DriveStatus| {
            status.is_slow_or_unstable() || recently_failed.contains(&drive)
        };

        let saw_doubtful = Cell::new(false);
        let is_preferred = |drive: DriveId, status: DriveStatus| {
            saw_doubtful.set(saw_doubtful.get() || is_doubtful(drive, status));
            is_up(drive, status) && !(is_streamed && links.is_on_probation(drive.node()))
        };

        let Some(placed) = self.place(is_preferred) else {
            return self.place(is_up);
        };

        // Try again without the doubtful drives, and use the result if it is as safe.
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

    /// Whether the first placement uses only active drives, and tolerates all failures that the second placement
    /// tolerates.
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

    /// Whether few enough drives are limping for writes to avoid them. The drives are counted at most once per ping
    /// interval, which is as often as peers report their drives.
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
        let limping = statuses
            .filter(|status| status.is_slow_or_unstable())
            .count();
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
/// The node that failed longest ago is allowed again first, because it may have recovered and only be waiting for its
/// next probe. Nodes that failed together are allowed together, because preferring one of them would only reduce
/// redundancy.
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
    use crate::io::Instant;

    /// Returns the nodes that stay avoided if a write can do without `spare` of them. Node n failed at
    /// `failed_at_s[n]`.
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
