//! Storage classes (AWS, "Understanding and managing Amazon S3 storage classes"), and the class of drives that each
//! storage class selects. A storage class has no other effect: every object has the same redundancy, and is readable
//! immediately.

use engine::limits::SMALL_BLOB_BYTES;
use engine::placement::layout::DriveClass;

use crate::Result;
use crate::state::apply::{Change, Transaction};
use crate::state::generation::DRIVE_CLASS_GENERATION;
use crate::state::key::Name;
use crate::state::kv::Reader;
use crate::state::read;
use crate::state::record::{BlobRecord, Record, VersionRecord};

/// A storage class of S3. As at AWS, a lifecycle transition can only move an object to a class that is later in this
/// order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[allow(missing_docs, reason = "S3 defines these classes")]
pub enum StorageClass {
    ExpressOneZone,
    #[default]
    Standard,
    ReducedRedundancy,
    StandardIa,
    IntelligentTiering,
    OneZoneIa,
    GlacierIr,
    Glacier,
    DeepArchive,
}

impl StorageClass {
    /// All storage classes, in order.
    pub const ALL: [StorageClass; 9] = [
        Self::ExpressOneZone,
        Self::Standard,
        Self::ReducedRedundancy,
        Self::StandardIa,
        Self::IntelligentTiering,
        Self::OneZoneIa,
        Self::GlacierIr,
        Self::Glacier,
        Self::DeepArchive,
    ];

    /// The name in S3's headers and documents, and in records.
    pub const fn name(self) -> &'static str {
        match self {
            Self::ExpressOneZone => "EXPRESS_ONEZONE",
            Self::Standard => "STANDARD",
            Self::ReducedRedundancy => "REDUCED_REDUNDANCY",
            Self::StandardIa => "STANDARD_IA",
            Self::IntelligentTiering => "INTELLIGENT_TIERING",
            Self::OneZoneIa => "ONEZONE_IA",
            Self::GlacierIr => "GLACIER_IR",
            Self::Glacier => "GLACIER",
            Self::DeepArchive => "DEEP_ARCHIVE",
        }
    }

    /// Returns the storage class with this name.
    pub fn named(name: &[u8]) -> Option<StorageClass> {
        Self::ALL
            .into_iter()
            .find(|class| class.name().as_bytes() == name)
    }

    /// Converts the form that records use, in which `None` stands for STANDARD.
    pub fn from_stored(stored: Option<&str>) -> StorageClass {
        stored
            .and_then(|name| Self::named(name.as_bytes()))
            .unwrap_or_default()
    }

    /// The inverse of [`StorageClass::from_stored`].
    pub fn to_stored(self) -> Option<String> {
        (self != Self::Standard).then(|| self.name().to_owned())
    }

    /// The class of drives for objects of this storage class; `None` if the size of each blob decides.
    pub const fn drive_class(self) -> Option<DriveClass> {
        match self {
            Self::ExpressOneZone => Some(DriveClass::Ssd),
            Self::Standard | Self::ReducedRedundancy | Self::IntelligentTiering => None,
            Self::StandardIa
            | Self::OneZoneIa
            | Self::GlacierIr
            | Self::Glacier
            | Self::DeepArchive => Some(DriveClass::Hdd),
        }
    }

    /// Whether a lifecycle rule may name this class in a transition.
    pub fn is_transition_target(self) -> bool {
        self >= Self::StandardIa
    }

    /// Whether clients read an object of this class only if it is reported as restored.
    pub fn is_archive(self) -> bool {
        self >= Self::Glacier
    }
}

impl<R: Reader> Transaction<'_, R> {
    /// Returns [`BlobRecord::has_other_class`] for a blob of `size` bytes in an object of this stored storage class.
    pub(crate) fn has_other_class(&self, storage_class: Option<&str>, size: u64) -> bool {
        let Some(chosen) = StorageClass::from_stored(storage_class).drive_class() else {
            return false;
        };
        let by_size = DriveClass::default_for(size <= SMALL_BLOB_BYTES as u64);
        chosen != by_size && self.has_generation(DRIVE_CLASS_GENERATION)
    }

    /// Changes the storage class of an existing version, and assigns its blobs to the placement groups of that class.
    /// The repair job then moves the shards. `version` must be the record as stored in its row, and the caller must
    /// write that row afterwards.
    pub(crate) fn set_storage_class(
        &mut self,
        name: Name<'_>,
        version: &mut VersionRecord,
        storage_class: Option<String>,
        changes: &mut Vec<Change>,
    ) -> Result<()> {
        let class = storage_class.as_deref();
        let mut has_changed = false;
        if version.has_blob_list {
            let blobs = read::with_blobs(&self.rows, name, version.clone())?.blobs;
            for (position, mut blob) in (0..).zip(blobs) {
                let row = name.version_part(version.version_id, position);
                if self.regroup(&row, &mut blob, class, changes)? {
                    self.rows.put(row, blob.to_row());
                    has_changed = true;
                }
            }
        } else {
            let owner = name.version(version.version_id);
            for blob in &mut version.blobs {
                has_changed |= self.regroup(&owner, blob, class, changes)?;
            }
        }

        if has_changed {
            changes.push(Change::Blobs {
                bucket: name.bucket().to_owned(),
                key: name.key().to_owned(),
            });
        }
        version.storage_class = storage_class;
        Ok(())
    }

    /// Indexes a blob under the class of drives that a storage class selects. A shared blob moves for all its owners.
    /// Returns whether the blob's record has changed.
    fn regroup(
        &mut self,
        owner: &[u8],
        blob: &mut BlobRecord,
        storage_class: Option<&str>,
        changes: &mut Vec<Change>,
    ) -> Result<bool> {
        let has_other_class = self.has_other_class(storage_class, blob.size);
        if has_other_class == blob.has_other_class {
            return Ok(false);
        }

        let old = blob.clone();
        blob.has_other_class = has_other_class;
        if old.is_shared {
            // If an object contains the same blob twice, the second call does nothing.
            self.replace_shared_placement(&old, blob, changes)?;
        } else {
            self.reindex_blob(&old, blob, vec![owner.to_vec()]);
        }
        Ok(true)
    }
}
