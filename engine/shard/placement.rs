//! The drives that get the shards of a new blob.

use smallvec::SmallVec;

use super::{ByteStore, Drive, InFlightGuard, InFlightWrites, LocalDrive};
use crate::error::{Error, Result};
use crate::ids::DataId;
use crate::placement::{DriveIds, Profile};

/// The drives that get the shards of a new blob.
#[derive(Clone)]
pub struct Placement {
    profile: Profile,
    /// One for each shard, in order.
    drives: SmallVec<[Drive; 1]>,
    in_flight: InFlightWrites,
    /// Whether the drive is the only one of the cluster.
    is_alone: bool,
}

impl Placement {
    /// Places a single shard on the only drive of the cluster.
    pub fn local(drive: &LocalDrive) -> Placement {
        Placement {
            profile: Profile { k: 1, m: 0 },
            drives: SmallVec::from_iter([Drive::Local(drive.clone())]),
            in_flight: drive.bytes.0.in_flight.clone(),
            is_alone: true,
        }
    }

    /// Places one shard on each of these drives. The write is tracked on the core of `local`.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the profile needs a different number of drives.
    pub fn over(
        local: &ByteStore,
        profile: Profile,
        drives: impl IntoIterator<Item = Drive>,
    ) -> Result<Placement> {
        let drives: SmallVec<_> = drives.into_iter().collect();
        if !profile.is_valid() || profile.shards() != drives.len() {
            return Err(Error::Invalid("the profile does not match the number of drives"));
        }
        Ok(Placement { profile, drives, in_flight: local.0.in_flight.clone(), is_alone: false })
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
        self.drives.iter().take(profile.shards()).map(Drive::id).collect()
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
