//! The records stored as row values in the metadata store, and their encoding.
//!
//! A stored value is one version byte (1) and a protobuf message. Field numbers are frozen: a new field gets a new
//! number, and none is ever renumbered, retyped or reused; the golden bytes in the tests enforce this. Unknown fields
//! are skipped. An unknown version byte, a message that does not parse, and an inconsistent record are refused as
//! [`Error::Corrupt`](crate::Error::Corrupt).
//!
//! Row keys are defined in `key`, and commands in `command`.

mod bytes16;

#[cfg(test)]
pub(crate) mod tests;

pub use bytes16::Bytes16;

pub use super::catalog::access_key::{
    ClaimRule, IamUser, KeyPair, KeyRecord, KeyUseRecord, RevokedPair, RevokedPairs, WebIdentity,
};
pub use super::catalog::bucket::plain::*;
pub use super::catalog::bucket::record::{BucketRecord, Versioning};
pub use super::catalog::bucket::setting_change::{SettingChange, SettingKind};
pub use super::catalog::bucket::sharing::{Cors, CorsRule, Ownership, PublicAccessBlock};
pub use super::catalog::bucket::website::{Redirect, RoutingRule, Website};
pub use super::catalog::caller::{Caller, CallerKind, ROOT_NAME};
pub use super::catalog::encryption::{EncryptionRecord, WrappedKey};
pub use super::catalog::history::record::{
    DroppedSpan, HeldView, HistoryRecord, RetainedBlob, RewindRecord, RewindState,
};
pub use super::catalog::lifecycle::{
    ClockRecord, ClockSpan, Lifecycle, LifecycleProgress, LifecycleRule, Position, TransitionAction,
};
pub use super::catalog::lock::{BucketLock, DefaultRetention, LockMode, ObjectLock, Retention};
pub use super::catalog::minio::{KeyReference, Lockout, MinioAccount, MinioPolicies, SelfService};
pub use super::catalog::multipart::record::{PartRecord, PolicyHeaders, UploadRecord};
pub use super::catalog::object::checksum::{Checksum, ChecksumSpec, ChecksumType};
pub use super::catalog::object::headers::{ObjectHeaders, UserMetadata};
pub use super::catalog::object::tag::{BUCKET_TAGS_MAX, Tag, TagEdit, Tags};
pub use super::catalog::storage_class::StorageClass;
pub use super::catalog::usage::prefix::{PrefixRecord, QuotaPrefix};
pub use super::catalog::usage::{FREE_METADATA_BYTES, Quota, Usage, UsageRecord};
pub use super::catalog::version::record::{
    ListedFields, VersionIdentity, VersionKind, VersionPointer, VersionRecord, public_id,
    write_etag,
};
pub use super::changes::consumer::{
    ConsumerProgress, ConsumerRecord, DeferredRecord, DeferredState, Owner, ReplicaLoss, Scan,
    ScanEstimate, TargetOutage, Verification, VerificationPhase, VersionCount,
};
pub use super::changes::event::{
    EventKind, EventRecord, Recipient, Requester, Sequencer, VersionSummary,
};
pub use super::changes::log::{ChangeCounters, ChangeLog, Watch};
pub use super::changes::rules::{
    NotificationRule, Notifications, Replication, ReplicationRule, RuleElement, RuleWording,
};
pub use super::changes::target::{
    KafkaServer, S3Server, SaslMechanism, TargetRecord, TargetServer, WebhookServer,
    is_valid_target_name,
};
pub use super::cluster::blob::BlobRecord;
pub use super::cluster::ca::{CaPhase, CaRecord};
pub use super::cluster::drive_class::StoredDriveClass;
pub use super::cluster::incarnation::{DigestRecord, ExecutedCommands, IncarnationRecord};
pub use super::cluster::index::{CensusRecord, IndexRecord, Totals};
pub use super::cluster::member::record::{
    DriveRecord, DriveState, Member, MemberRecord, MemberState, SigningRecord, TokenRecord,
};
pub use super::cluster::reclaim::{ReclaimEntry, ReclaimRecord, ReleasedBlob};
pub use super::cluster::recovery::{BackupRecord, RecoveriesRecord, RecoveryRecord};
pub use super::cluster::settings::{ProfileRecord, ScrubFindings, ScrubRecord, SettingsRecord};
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

        let mut record = Self::default();
        record
            .merge(message)
            .map_err(|_| corrupt(Self::NAME, "not a protobuf message"))?;
        record.check().map_err(|why| corrupt(Self::NAME, why))?;
        Ok(record)
    }
}
