//! Generations: the versions of the commands, records and peer messages, which let a cluster be upgraded node by node.
//!
//! Each member reports the latest generation that its binary supports. Apply raises the cluster's
//! generation to the lowest reported generation, and never lowers it. Until every member is
//! upgraded, a newer binary must write and send only what the cluster's generation contains.
//!
//! To add a command, a field, a record, a file format or a peer message, or to change what apply or the repair planner
//! does:
//! 1. Raise [`GENERATION`] in `raft/limits.rs`, unless the "Unreleased" part of the changelog already mentions its
//!    current value.
//! 2. In `command/table.rs`, assign the new generation to every command that uses the addition. `Metadata` then refuses
//!    those commands until the upgrade is complete.
//! 3. Make any other use depend on `Metadata::generation`, or in apply on [`SettingsRecord::generation`].
//!
//! No node runs in a cluster below [`OLDEST_GENERATION`]. However, a log may still begin with entries from an older
//! generation, and replaying them must produce the same rows as it did originally. Apply therefore keeps the earlier
//! rules (`is_legacy`), and no other code does.

use super::record::SettingsRecord;
pub use crate::limits::GENERATION;
use crate::{Error, Result};

/// The oldest generation of a cluster in which this binary runs: that of version 0.3.
///
/// This binary does not run beside nodes of 0.3. A cluster can nevertheless have this generation after all nodes were
/// upgraded together, or after a recovery, because a member that is down keeps the generation from being raised.
pub const OLDEST_GENERATION: u32 = 8;
/// The generation that added the consistency check, and retired the metadata store of version 0.3.
pub const CHECK_GENERATION: u32 = 9;
/// The generation from which versions are ordered by their commit, and an outdated site cannot pass its decisions on to
/// its replica.
pub const FAILOVER_GENERATION: u32 = 9;
/// The generation from which apply authorises the commands of admin operations too.
pub const ADMIN_AUTHORITY_GENERATION: u32 = 9;
/// The generation that added MinIO compatibility, with its named policies and accounts.
pub const MINIO_GENERATION: u32 = 9;
/// The generation that added the totals and the expected end of a replication rule's scan.
pub const ESTIMATE_GENERATION: u32 = 9;
/// The generation that added the rows of deferred notifications.
pub const DEFERRED_EVENTS_GENERATION: u32 = 9;
/// The generation that added notification filters that are URL-encoded or have a wildcard.
pub const FILTER_READINGS_GENERATION: u32 = 9;
/// The generation from which the small shards of erasure-coded blobs are sent in one message, and stored in log
/// segments.
pub const SMALL_SHARDS_GENERATION: u32 = 9;
/// The generation from which stores write summaries of their log segments.
pub const SUMMARY_GENERATION: u32 = 9;
/// The generation that added the setting which turns Signature Version 2 off.
pub const SIGNATURE_V2_GENERATION: u32 = 9;
/// The generation from which `--read` and `--write` of a key may have a prefix.
pub const KEY_PREFIX_GENERATION: u32 = 9;
/// The generation that added the classes of drives, the default storage class of a bucket, and lifecycle transitions.
pub const DRIVE_CLASS_GENERATION: u32 = 9;
/// The generation that added the history of a bucket, and reserved the names of its views.
pub const HISTORY_GENERATION: u32 = 9;
/// The generation from which a blob can have several owners, so that copies and rewinds write only metadata.
pub const SHARING_GENERATION: u32 = 10;
/// The generation from which a node reports its traffic by bucket and by key to its peers.
pub const TRAFFIC_GENERATION: u32 = 10;
/// The generation from which a bucket's history records the caller of each change, and a bucket records the last change
/// of each setting.
pub const CALLER_GENERATION: u32 = 10;
/// The generation that added the views that a rewind holds, its further options, and the dropping of a span of history.
pub const REWIND_GENERATION: u32 = 10;
/// The generation from which every node knows the short names of the views of a bucket with a long name.
pub const SHORT_VIEW_NAME_GENERATION: u32 = 10;
/// The generation from which a bucket can have a history from its creation, and the cluster can have a default window.
pub const DEFAULT_HISTORY_GENERATION: u32 = 10;
/// The generation from which delete markers, uploads and metadata count towards quotas, and tenants and folders have
/// quotas.
pub const QUOTA_GENERATION: u32 = 10;
/// The generation from which the key of the secrets in the metadata, and the root fingerprint, are derived from the
/// root secret with Argon2.
pub const STRETCHED_ROOT_GENERATION: u32 = 10;
/// The generation from which a cluster that encrypts at rest also encrypts the mirrors of the metadata on its drives.
pub const ENCRYPTED_MIRRORS_GENERATION: u32 = 10;
/// The generation from which a command can add and remove single tags of a bucket.
pub const TAG_EDIT_GENERATION: u32 = 10;
/// The generation from which a bucket keeps the parts of its settings that have no effect, for clients to read back.
pub const READ_BACK_GENERATION: u32 = 10;
/// The generation from which checkpoints, backups and the snapshots for other members are compressed.
pub const COMPRESSED_SNAPSHOT_GENERATION: u32 = 10;
/// The generation from which the metadata has an audit log.
pub const AUDIT_GENERATION: u32 = 10;
/// The generation from which the number of buckets has a limit.
pub const BUCKET_LIMIT_GENERATION: u32 = 10;
/// The generation from which apply steps through only a few of a key's versions for a request, and leaves longer
/// searches to the proposer.
pub const SHORT_WALK_GENERATION: u32 = 10;
/// The generation from which the cluster remembers the credentials that were revoked or replaced.
pub const REVOKED_PAIRS_GENERATION: u32 = 10;
/// The generation that added the users of the IAM API.
pub const IAM_GENERATION: u32 = 10;
/// The generation from which a key of `mc admin` records its creator, its lockout and its right to make service
/// accounts.
pub const SELF_SERVICE_GENERATION: u32 = 10;
/// The generation that a node must support before repair may write a moved shard to it from another node.
pub const REMOTE_MOVE_GENERATION: u32 = 10;

impl SettingsRecord {
    /// The cluster's generation, which all members support.
    pub fn generation(&self) -> u32 {
        self.raised_generation.max(OLDEST_GENERATION)
    }
}

/// Whether apply follows the rules from before version 0.3, given the
/// [`SettingsRecord::raised_generation`] at an entry.
pub(crate) fn is_legacy(raised_generation: u32) -> bool {
    raised_generation < 8
}

/// Checks that a binary whose latest generation is `supported` can read data of the generation `needed`.
///
/// # Errors
/// Returns [`Error::TooOld`] if it cannot.
pub fn require(needed: u32, supported: u32) -> Result<()> {
    if needed <= supported {
        Ok(())
    } else {
        Err(Error::TooOld { needed, supported })
    }
}

/// Checks that a cluster of this generation is recent enough for this binary. 0 stands for a new
/// cluster or data directory, which has no generation yet.
///
/// # Errors
/// Returns [`Error::Refused`] if the cluster is too old.
pub fn require_recent(generation: u32) -> Result<()> {
    if generation == 0 || generation >= OLDEST_GENERATION {
        return Ok(());
    }
    Err(Error::Refused(format!(
        "generation {generation} is too old for this version, which needs generation \
         {OLDEST_GENERATION}: upgrade all nodes of the cluster to Hamster 0.3 first"
    )))
}
