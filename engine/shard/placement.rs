//! The drives that get the shards of a new blob.

use std::cell::RefCell;
use std::rc::Rc;

use smallvec::SmallVec;

use super::{ClusterView, Drive, InFlightGuard, InFlightWrites, LocalDrive, ShardStore};
use crate::error::{Error, Result};
use crate::ids::DataId;
use crate::placement::{DriveId, DriveIds, Partition, Profile};

/// The drives that get the shards of a new blob.
#[derive(Clone)]
pub struct Placement {
    profile: Profile,
    /// The drive of each shard, in order.
    drives: SmallVec<[Drive; 1]>,
    in_flight: InFlightWrites,
    /// Whether the drive is the only one of the cluster.
    is_alone: bool,
    /// `None` if the caller has chosen the drives, so that no others may be used.
    alternatives: Option<Rc<Alternatives>>,
}

/// Lets a small blob go to other drives than were first chosen. All clones of a placement share it, so that any of them can delete
/// the blob.
struct Alternatives {
    cluster: ClusterView,
    /// The drives that got a copy in place of one that failed.
    substitutes: RefCell<Vec<Drive>>,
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
    /// [`Error::Invalid`] if the profile needs a different number of drives.
    pub fn over(
        local: &ShardStore,
        profile: Profile,
        drives: impl IntoIterator<Item = Drive>,
    ) -> Result<Placement> {
        let drives: SmallVec<_> = drives.into_iter().collect();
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
    pub(super) fn within(self, cluster: &ClusterView) -> Placement {
        let alternatives = Alternatives {
            cluster: cluster.clone(),
            substitutes: RefCell::default(),
        };
        Placement {
            alternatives: Some(Rc::new(alternatives)),
            ..self
        }
    }

    /// Returns the placement of a blob that has turned out to be small. The first drives of a wider placement may be spread badly.
    ///
    /// # Errors
    /// The errors of [`ClusterView::place`].
    pub(crate) fn for_small(self, partition: Partition, size: u64) -> Result<Placement> {
        match &self.alternatives {
            Some(alternatives) if self.profile.k > 1 => {
                alternatives.cluster.place(partition, Some(size))
            }
            _ => Ok(self),
        }
    }

    /// Makes the next writes avoid a drive if its shard has failed with an error of the disk.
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

    /// The cluster that has chosen the drives; `None` if the caller has, and so needs a shard on each of them.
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
        let drive =
            alternatives
                .cluster
                .place_copy(partition, self.profile.for_small(), others, &tried)?;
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

    /// Marks the blob as in flight until the guard is dropped. The only drive of a cluster just raises a watermark, which
    /// is cheaper.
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
