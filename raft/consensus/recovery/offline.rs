//! Examines and rewrites the log and the metadata store of a stopped node. Used to rebuild the store at startup, and
//! to recover a cluster that has permanently lost its quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use engine::io::random_u64;
use openraft::BasicNode;

pub use super::freshness::incarnations::FILE_NAME as INCARNATION_LOG_FILE;
use super::freshness::incarnations::IncarnationLog;
pub use super::manifest::MirrorManifest;
use super::rebuild::{rebuild, replay};
use super::reconcile::{self, LogContents, StartAction, StoreContents};
pub use super::salvage::{SalvageReport, Sources, cluster_of_encrypted, salvage};
pub use super::survey::{DriveMetadata, DriveSurvey, LogDirectory, PossibleLoss};
pub use super::timeline::{FILE_NAME as HISTORY_FILE, LogTip, TimelineHistory};
use super::{checkpoint, log_error};
use crate::consensus::applied_state::AppliedState;
use crate::consensus::types::{Membership, StoredMembership, Vote, log_id};
use crate::consensus::wal::{Wal, WalConfig};
use crate::state::cluster::recovery;
pub use crate::state::cluster::recovery::RecoveryParams;
use crate::state::key;
use crate::state::kv::Kv;
use crate::state::record::Member;
use crate::{Error, Result};

/// Whether `path` is an intact [`INCARNATION_LOG_FILE`].
pub fn is_incarnation_log(path: &std::path::Path) -> bool {
    path.parent()
        .is_some_and(|directory| matches!(IncarnationLog::read(directory), Ok(Some(_))))
}

/// Whether the directory of a log holds a checkpoint. Blocks.
pub fn has_checkpoint(directory: &std::path::Path) -> bool {
    let paths = engine::io::read_dir(directory);
    paths.is_ok_and(|paths| {
        paths
            .iter()
            .any(|path| checkpoint::index_of(path).is_some())
    })
}

/// Brings the store of node `id` up to the committed entries of its log, rebuilding the store if necessary. Opening the
/// log repairs a torn last write. Returns the index of the log's last entry; `None` if the node has neither a log nor a
/// store.
///
/// # Errors
/// Returns [`Error::Lost`] if the log is damaged, or if no rebuild is possible. Other errors do not indicate damage.
pub async fn prepare<K: Kv>(config: &WalConfig, kv: &Arc<K>, id: u64) -> Result<Option<u64>> {
    IncarnationLog::read(&config.directory).map_err(log_error)?;

    // Close the log even if the preparation fails.
    let wal = Wal::open(config.clone(), |_| ()).await.map_err(log_error)?;
    let prepared = prepare_with(&wal, kv, id).await;
    let last_index = wal.last().map_or(0, |last| last.index);
    let closed = wal.close().await.map_err(log_error);

    let has_log = prepared?;
    closed?;
    Ok(has_log.then_some(last_index))
}

/// Whether the log itself is too damaged to be opened.
pub async fn is_log_damaged(config: &WalConfig) -> bool {
    match Wal::open(config.clone(), |_| ()).await {
        Ok(wal) => {
            wal.release().await;
            false
        }
        Err(error) => matches!(log_error(error), Error::Lost(_)),
    }
}

/// Replays the log or rebuilds the store, as [`reconcile::decide`] determines. Returns false if the node has neither a
/// log nor a store.
async fn prepare_with<K: Kv>(wal: &Wal, kv: &Arc<K>, id: u64) -> Result<bool> {
    let store = StoreContents::of(&**kv)?;
    // The last commit marker may not have been written, so also count an entry as committed if the store has applied
    // it.
    let once_applied = store
        .once_applied
        .last
        .filter(|id| wal.continues(Some(*id)));
    let target = wal.committed().max(once_applied);

    let cause = match reconcile::decide(&LogContents::of(wal, &store), &store, id)? {
        StartAction::New => return Ok(false),
        StartAction::Rebuild(cause) => cause,
        StartAction::Apply => match replay(wal, kv.clone(), store.applied.last, target).await {
            Err(cause @ (Error::StoreDamaged(_) | Error::Corrupt { .. })) => cause,
            result => return result.map(|()| true),
        },
    };
    rebuild(wal, kv.clone(), target, &cause).await?;
    Ok(true)
}

/// Returns the latest applied state that a store is known to have had.
///
/// # Errors
/// Fails if the store was written by another version.
pub fn once_applied(kv: &impl Kv) -> Result<AppliedState> {
    Ok(StoreContents::of(kv)?.once_applied)
}

/// Makes `survivor` the only voter of the cluster whose rows are in the store, and writes a new log with this timeline
/// `history` into the directory of `config`, which must be empty. After a crash, empty the directory and call this
/// again.
pub async fn recreate_group<K: Kv>(
    config: &WalConfig,
    kv: &K,
    survivor: &Member,
    params: RecoveryParams,
    history: &TimelineHistory,
) -> Result<()> {
    let rows = kv.snapshot();
    let id = u64::from(survivor.number);
    let (term, index) = AppliedState::read(&rows)?
        .last
        .map_or((0, 0), |last| (last.leader_id.term, last.index));
    let (mut batch, incarnation) = recovery::recreate_group(
        &rows,
        survivor,
        random_u64().max(1),
        (term, index),
        engine::io::unix_ms(),
        params,
    )?;

    // Make the store look as if it had applied one more entry, in a new term, that leaves a single voter.
    let vote = Vote::new(term + 1, id);
    let last = log_id(term + 1, id, index + 1);
    let nodes = BTreeMap::from([(
        id,
        BasicNode {
            addr: survivor.record.address.clone(),
        },
    )]);
    let membership = Membership::new(vec![BTreeSet::from([id])], nodes)
        .map_err(|error| Error::Raft(error.to_string()))?;
    let applied = AppliedState {
        last: Some(last),
        membership: StoredMembership::new(Some(last), membership),
    };

    batch.put(key::APPLIED, applied.to_row());
    kv.write(batch)?;
    kv.persist()?;

    // The new log is empty, and begins after that entry.
    let write_log = async {
        let wal = Wal::open(config.clone(), |_| ()).await?;
        history.write(&config.directory).await?;
        wal.save_vote(vote).await?;
        wal.purge(last).await?;
        wal.close().await?;
        let mut incarnations = IncarnationLog::default();
        incarnations.record(incarnation.nonce, incarnation.incarnation);
        incarnations.write(&config.directory).await
    };
    write_log.await.map_err(log_error)
}
