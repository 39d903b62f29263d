//! Keeps the metadata as safe as the objects, and restores it after damage.
//!
//! The source of truth is a [checkpoint] together with all later entries of the Raft log. The metadata store is only a
//! cache of that state, and any damage to the store leads to a [rebuild]. Writing a checkpoint also serves as the scrub
//! of the metadata ([checker]). The drives hold [mirrors] of the checkpoint and the log, and a [manifest] records which
//! mirrors are current. With encryption at rest, the mirrors are [encrypted](encryption) too.
//!
//! At startup, [reconcile] compares the log with the store, [timeline] compares the log with the drives, and
//! [freshness] compares the log with the other members. The [fence] keeps a node out of Raft while its log may be
//! stale.
//!
//! For a stopped node, [survey] reads the drives, [salvage] builds a store from the data that is left, and [offline]
//! founds the group again. The `recovery` module of the node crate decides which step to take when, and has a table of
//! all the mechanisms that detect stale metadata.
//!
//! Definitions:
//! - The *rows* are the key-value pairs in the metadata store.
//! - The *only voter* is a node that is a quorum on its own, such as a single server.
//! - The *tip* of a log is its last entry, together with the timeline history that led to that entry.
//! - A log *continues* a checkpoint if the log can be replayed from the checkpoint's last entry without a gap.
//!
//! Invariants:
//! - The log is purged only up to the older of two verified checkpoints, unless its disk is full or nearly full, or the
//!   log is damaged.
//! - Rows that fail a check never replace a checkpoint, and never cause a shard to be deleted.
//! - The only voter applies an entry only when the entry is in every mirror that the manifest lists as current.
//! - A shard is deleted only when the entry that released it is in every mirror that the manifest lists.

pub(crate) mod checker;
pub(crate) mod checkpoint;
pub(crate) mod encryption;
pub(crate) mod fence;
pub(crate) mod freshness;
pub(crate) mod manifest;
pub(crate) mod mirrors;
pub mod offline;
pub(crate) mod pace;
pub(crate) mod rebuild;
pub(crate) mod reconcile;
pub(crate) mod salvage;
pub(crate) mod survey;
pub(crate) mod timeline;
mod twin_page;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use engine::io::spawn_worker;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};

use super::watermark::Watermark;
use crate::state::kv::Snapshot;
use crate::state::record::{EncryptionRecord, Member, SettingsRecord};
use crate::{Error, Result};

/// The identity that a node writes into its checkpoints and manifests, so that a recovery can tell which node and
/// cluster they belong to.
#[derive(Clone, Debug, Default)]
pub struct Provenance {
    /// The cluster's id, 16 bytes.
    pub cluster: Vec<u8>,
    /// The cluster's name.
    pub cluster_name: String,
    /// The random number that the last recovery generated; 0 if there was no recovery. Each timeline has its own
    /// mirrors.
    pub timeline: u64,
    /// The node's description of itself, without secrets; at most 1 KiB.
    pub node: Vec<u8>,
}

/// How safe this node's metadata is.
#[derive(Clone, Debug, Default)]
pub struct DurabilityStats {
    /// Whether the log and the checkpoints of the data directory suffice for a rebuild.
    pub can_rebuild: bool,
    /// The numbers of the drives that hold a healthy mirror, current or trailing.
    pub copies: Vec<u16>,
    /// How many drives should hold a mirror.
    pub wanted_copies: usize,
    /// The number of different disks that hold the data directory and the mirrors.
    pub disks: usize,
    /// When the rows last passed a check, in milliseconds since 1970.
    pub checked_ms: Option<u64>,
    /// The last scrub request that a check has completed.
    pub scrub_request: u64,
    /// The inconsistency that the last check found, if any.
    pub inconsistency: Option<String>,
    /// Why the last checkpoint could not be written.
    pub checkpoint_error: Option<String>,
    /// How many times the store has been rebuilt since the node began to serve.
    pub rebuilds: u64,
    /// How many times a mirror has been found damaged since the node started.
    pub damaged_mirrors: u64,
    /// The fingerprint of the master key with which the mirrors are written, if they are encrypted.
    pub master_key: Option<u64>,
    /// The number of mirrors that still have files which are not encrypted with `master_key`, or which contain earlier
    /// ciphertexts of secrets.
    pub outdated_mirrors: usize,
    /// The drives whose outdated mirror has stopped, and is therefore not being renewed.
    pub stranded_mirrors: Vec<u16>,
}

/// The view of the Raft instance that the rebuilder and the mirrors need. It is a trait because the Raft instance is
/// itself built on them.
pub trait RaftStatus {
    /// Returns whether the local Raft instance is still running.
    fn is_running(&self) -> bool;

    /// Returns whether this node is the only voter, and therefore a quorum on its own.
    fn is_only_voter(&self) -> bool;
}

/// Whether the rows can be trusted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Trust {
    /// The rows came from another node or version, and have not been checked on this node.
    #[default]
    Unchecked,
    /// The rows have passed a check, or were derived by apply from rows that have passed.
    Sound,
    /// The rows have failed a check, and will be checked again after a rebuild.
    Suspect(String),
    /// The rows have failed a check, and a rebuild has not helped.
    Inconsistent(String),
}

/// The state through which the apply thread, the cores and the tasks of this module communicate.
#[derive(Default)]
pub(crate) struct Signals {
    shared: Mutex<Shared>,
    /// Whether [`Shared::trust`] records a failed check. It is kept separately so that requests need not take the lock.
    has_failed_check: AtomicBool,
    /// The last log index that is in every mirror which a manifest may list, current or trailing.
    pub copied: Watermark,
    /// Notified when a task starts waiting for `copied`, so that the mirrors catch up immediately.
    pub copy_now: Notify,
    /// Whether anything is waiting for a checkpoint.
    pub urgency: pace::Urgency,
}

/// The part of [`Signals`] that is behind a lock.
#[derive(Default)]
pub(crate) struct Shared {
    pub trust: Trust,
    pub failed_checks: u64,
    /// The rows at the latest entry that began a check, until the checker takes them.
    pub pinned: Option<Snapshot>,
    /// Whether an error suggests that the rows, the log or a checkpoint may be damaged.
    pub wants_check: bool,
    /// Whether a member is waiting for the check that is pinned or running.
    pub is_check_awaited: bool,
    pub is_rebuilding: bool,
    pub members: Arc<Vec<Member>>,
    pub settings: SettingsRecord,
    pub encryption: Option<EncryptionRecord>,
    /// The lowest log index at which a mirror needs a checkpoint.
    pub wanted_checkpoint: u64,
}

impl Signals {
    pub fn set_trust(&self, trust: Trust) {
        let mut shared = self.lock();
        let has_failed = matches!(trust, Trust::Suspect(_) | Trust::Inconsistent(_));
        self.has_failed_check.store(has_failed, Ordering::Relaxed);
        shared.trust = trust;
    }

    pub fn has_failed_check(&self) -> bool {
        self.has_failed_check.load(Ordering::Relaxed)
    }

    pub fn lock(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock()
    }
}

impl std::fmt::Debug for Signals {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Signals")
    }
}

/// Starts blocking work on a new thread, and returns a future for its result.
pub(crate) fn on_thread<T: Send + 'static, F: Future<Output = Result<T>> + 'static>(
    name: &'static str,
    work: impl FnOnce() -> F + Send + 'static,
) -> impl Future<Output = Result<T>> {
    let (reply, response) = oneshot::channel();
    let started = spawn_worker(name, async move || {
        // A send fails only if the caller has stopped waiting.
        let _ = reply.send(work().await);
    });
    async move {
        started.map_err(|error| Error::thread(name, error))?;
        let stopping = Error::Unavailable(crate::error::STOPPING);
        response.await.map_err(|_| stopping)?
    }
}

/// Whether the error means that the data on the disk is damaged, as opposed to being inaccessible.
pub(crate) fn is_unreadable(error: &io::Error) -> bool {
    /// `EIO`, and `EBADMSG` and `EUCLEAN`, with which file systems report their own corruption.
    const DAMAGE: [i32; 3] = [5, 74, 117];
    error
        .raw_os_error()
        .is_some_and(|code| DAMAGE.contains(&code))
}

/// Converts an error from reading the log, or another file in its directory. Damage becomes [`Error::Lost`].
pub(crate) fn log_error(error: io::Error) -> Error {
    if error.kind() == io::ErrorKind::InvalidData {
        Error::Lost(error.to_string())
    } else if is_unreadable(&error) {
        Error::Lost(format!("cannot read the Raft log: {error}"))
    } else {
        Error::Store(format!("cannot access the Raft log: {error}"))
    }
}
