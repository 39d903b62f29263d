//! The bucket record (`b/` row) and its versioning state.

use crate::state::record::{
    BucketLock, Bytes16, Cors, DroppedSpan, Lifecycle, Notifications, Ownership, PublicAccessBlock,
    Record, Replication, SettingChange, StoredSetting, Tags,
};

/// Whether a bucket keeps replaced versions. Numbers are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Versioning {
    /// Versioning was never on: each key has at most one version, the null version.
    Unversioned = 0,
    /// Every write adds a version, and every plain delete adds a delete marker.
    Enabled = 1,
    /// Versioning was on: writes replace the null version, the other versions stay.
    Suspended = 2,
}

/// A bucket.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct BucketRecord {
    /// The bucket's name, as in the row's key.
    #[prost(string, tag = "1")]
    pub name: String,
    /// When the bucket was created, milliseconds since 1970.
    #[prost(uint64, tag = "2")]
    pub created_ms: u64,
    /// The owner's id.
    #[prost(string, tag = "3")]
    pub owner: String,
    /// The stored [`Versioning`] state; read it with `versioning()`.
    #[prost(enumeration = "Versioning", tag = "4")]
    pub versioning: i32,
    /// The bucket's Object Lock configuration. Once enabled, Object Lock cannot be disabled.
    #[prost(message, optional, tag = "5")]
    pub object_lock: Option<BucketLock>,
    /// The tags in their legacy form. Read them with [`BucketRecord::tags`].
    #[prost(message, optional, tag = "6")]
    pub legacy_tags: Option<Tags>,
    /// The legacy form of [`BucketRecord::is_encryption_configured`].
    #[prost(bool, tag = "7")]
    pub legacy_encryption: bool,
    /// Set before the emptiness check of a DeleteBucket. Any new version or upload clears it.
    #[prost(message, optional, tag = "8")]
    pub delete_fence: Option<Bytes16>,
    /// The bucket's policy in AWS's JSON.
    #[prost(string, optional, tag = "9")]
    pub policy: Option<String>,
    /// The CORS rules in their legacy form. Read them with [`BucketRecord::cors`].
    #[prost(message, optional, tag = "10")]
    pub legacy_cors: Option<Cors>,
    /// The bucket's lifecycle rules.
    #[prost(message, optional, tag = "11")]
    pub lifecycle: Option<Lifecycle>,
    /// The bucket's public access block.
    #[prost(message, optional, tag = "12")]
    pub public_access_block: Option<PublicAccessBlock>,
    /// The stored [`Ownership`]; read it with `ownership()`.
    #[prost(enumeration = "Ownership", tag = "13")]
    pub ownership: i32,
    /// The grants of the bucket's ACL to groups, as a bit set that the S3 front end defines; 0 if the bucket is
    /// private.
    #[prost(uint32, tag = "14")]
    pub grants: u32,
    /// The id of the command that created the bucket, or that last changed how its writes are authorised. Such a
    /// command changes the policy, the public access block, the ownership or the ACL, turns the logging of changes on
    /// or off, or starts a history. See [`Authority`](crate::state::command::Authority).
    #[prost(message, optional, tag = "15")]
    pub access_version: Option<Bytes16>,
    /// The settings that apply does not interpret, at most one of each kind.
    #[prost(message, repeated, tag = "16")]
    pub plain: Vec<StoredSetting>,
    /// The bucket's notification rules, if it has any.
    #[prost(message, optional, tag = "17")]
    pub notifications: Option<Notifications>,
    /// The bucket's replication rules, if it has any.
    #[prost(message, optional, tag = "18")]
    pub replication: Option<Replication>,
    /// Whether the bucket's change log has a [`Watch`](crate::state::record::Watch).
    #[prost(bool, tag = "19")]
    pub is_watched: bool,
    /// How long the bucket's history is kept, seconds; 0 if it keeps none. Since generation 9.
    #[prost(uint64, tag = "20")]
    pub history_window_s: u64,
    /// The last change of each setting that has changed since generation 10, oldest first. Set by apply.
    #[prost(message, repeated, tag = "21")]
    pub setting_changes: Vec<SettingChange>,
    /// The spans of the history that an operator has dropped, in ascending order. Since generation 10.
    #[prost(message, repeated, tag = "22")]
    pub dropped_spans: Vec<DroppedSpan>,
    /// Whether a client has explicitly disabled MFA delete. Hamster never enables it. Since generation 10.
    #[prost(bool, tag = "23")]
    pub is_mfa_delete_disabled: bool,
}

impl BucketRecord {
    /// Estimates the memory that the record takes, bytes. A list of many short rules takes ten times as much memory as
    /// its encoding.
    pub fn memory_bytes(&self) -> usize {
        let mut bytes = size_of::<BucketRecord>() + prost::Message::encoded_len(self);

        for rule in self.lifecycle.iter().flat_map(|lifecycle| &lifecycle.rules) {
            bytes += size_of_val(rule) + size_of_val(&rule.tags[..]);
        }
        for rule in self.cors().iter().flat_map(|cors| &cors.rules) {
            let patterns =
                rule.origins.len() + rule.methods.len() + rule.headers.len() + rule.exposed.len();
            bytes += size_of_val(rule) + patterns * size_of::<String>();
        }
        bytes
    }

    /// Whether the bucket has a window of history.
    pub fn keeps_history(&self) -> bool {
        self.history_window_s > 0
    }

    /// Returns the dropped span that contains `second`, if there is one. Such a second has no view.
    pub fn dropped_span(&self, second: u64) -> Option<DroppedSpan> {
        let mut spans = self.dropped_spans.iter().copied();
        spans.find(|span| span.contains(second))
    }

    /// Whether ACLs apply to the bucket and its objects.
    pub fn has_acls(&self) -> bool {
        self.ownership() != Ownership::BucketOwnerEnforced
    }

    /// Whether an object can be given an ACL that grants something.
    pub fn accepts_grants(&self) -> bool {
        self.has_acls()
            && self
                .public_access_block
                .is_none_or(|block| !block.block_acls)
    }

    /// Whether the bucket allows exactly the same requests as `other`, and requires the same
    /// [`Authority`](crate::state::command::Authority) from them.
    pub(crate) fn has_same_access(&self, other: &BucketRecord) -> bool {
        self.policy == other.policy
            && self.public_access_block == other.public_access_block
            && self.ownership == other.ownership
            && self.grants == other.grants
            && self.logs_changes() == other.logs_changes()
    }
}

impl Record for BucketRecord {
    const NAME: &'static str = "bucket record";

    fn check(&self) -> Result<(), &'static str> {
        let versioning =
            Versioning::try_from(self.versioning).map_err(|_| "unknown versioning state")?;
        if self.object_lock.is_some() && versioning != Versioning::Enabled {
            return Err("Object Lock is set, but versioning is not enabled");
        }
        self.object_lock.map_or(Ok(()), |lock| lock.check())
    }
}
