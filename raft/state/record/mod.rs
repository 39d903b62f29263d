//! The records stored as row values in the metadata store, and their encoding.
//!
//! A stored value is one version byte (1) and a protobuf message. Field numbers are frozen: a new field gets a new
//! number, and none is ever renumbered, retyped or reused; the golden bytes in the tests enforce this. Unknown fields
//! are skipped. An unknown version byte, a message that does not parse, and an inconsistent record are refused as
//! [`Error::Corrupt`](crate::Error::Corrupt).
//!
//! Row keys are defined in `key`, and commands in `command`.

mod access_key;
mod backup;
mod blob;
mod bucket;
mod bytes16;
mod ca;
mod checksum;
mod encryption;
mod headers;
mod incarnation;
mod lifecycle;
mod lock;
mod member;
mod placement;
mod reclaim;
mod recovery;
mod settings;
mod sharing;
mod tag;
mod upload;
mod usage;
mod version;

#[cfg(test)]
pub(crate) mod tests;

pub use access_key::{KeyPair, KeyRecord, WebIdentity};
pub use backup::BackupRecord;
pub use blob::BlobRecord;
pub use bucket::{BucketRecord, Versioning};
pub use bytes16::Bytes16;
pub use ca::{CaPhase, CaRecord};
pub use checksum::{Checksum, ChecksumSpec, ChecksumType};
pub use encryption::{EncryptionRecord, WrappedKey};
pub use headers::{ObjectHeaders, UserMetadata};
pub use incarnation::{DigestRecord, ExecutedCommands, IncarnationRecord};
pub use lifecycle::{
    ClockRecord, ClockSpan, Lifecycle, LifecycleProgress, LifecycleRule, Position,
};
pub use lock::{BucketLock, DefaultRetention, LockMode, ObjectLock, Retention};
pub use member::{
    DriveRecord, DriveState, Member, MemberRecord, MemberState, SigningRecord, TokenRecord,
};
pub use placement::{CensusRecord, IndexRecord, Totals};
pub use reclaim::{ReclaimEntry, ReclaimRecord, ReleasedBlob};
pub use recovery::{RecoveriesRecord, RecoveryRecord};
pub use settings::{ProfileRecord, ScrubFindings, ScrubRecord, SettingsRecord};
pub use sharing::{Cors, CorsRule, Ownership, PublicAccessBlock};
pub use tag::{Tag, Tags};
pub use upload::{PartRecord, PolicyHeaders, UploadRecord};
pub use usage::{Quota, Usage, UsageRecord};
pub use version::{NullRecord, VersionKind, VersionRecord, public_id};

use crate::error::corrupt;

/// The version byte that every stored value starts with.
pub const RECORD_VERSION: u8 = 1;

/// A message that is stored as a row's value.
pub trait Record: prost::Message + Default {
    /// The record's name in error messages.
    const NAME: &'static str;

    /// Validates the record's internal consistency; `Err` gives the reason.
    fn check(&self) -> Result<(), &'static str> {
        Ok(())
    }

    /// The row's value: the version byte, then the message.
    fn to_row(&self) -> Vec<u8> {
        let mut row = Vec::with_capacity(1 + self.encoded_len());
        row.push(RECORD_VERSION);
        self.encode_raw(&mut row);
        row
    }

    /// Decodes a row's value.
    fn from_row(row: &[u8]) -> crate::Result<Self> {
        let Some((&version, message)) = row.split_first() else {
            return Err(corrupt(Self::NAME, "empty value"));
        };
        if version != RECORD_VERSION {
            return Err(corrupt(
                Self::NAME,
                "written by a later version of this program",
            ));
        }
        let record =
            Self::decode(message).map_err(|_| corrupt(Self::NAME, "not a protobuf message"))?;
        record.check().map_err(|why| corrupt(Self::NAME, why))?;
        Ok(record)
    }
}
