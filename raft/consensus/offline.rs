//! Examines and rewrites the log and the metadata store of a stopped node. Used to check for damage
//! before a start, and to recover a cluster that has permanently lost its quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use engine::io::random_u64;
use openraft::BasicNode;

use super::applier::{AppliedState, replay};
pub use super::freshness::history::FILE_NAME as HISTORY_FILE;
use super::freshness::history::History;
use super::node::log_contents;
use super::reconcile::{self, StartAction, StoreContents};
use super::types::{Entry, Membership, Payload, StoredMembership, Vote, log_id};
use super::wal::{Wal, WalConfig};
use crate::state::cluster::recovery;
use crate::state::command::CommandKind;
use crate::state::key;
use crate::state::kv::Kv;
use crate::state::record::Member;
use crate::{Error, RESTORE_ADVICE, Result};

/// Whether `path` is an intact [`HISTORY_FILE`].
pub fn is_history(path: &std::path::Path) -> bool {
    path.parent()
        .is_some_and(|directory| matches!(History::read(directory), Ok(Some(_))))
}

/// The part of a node's log that its store lacks.
#[derive(Default)]
pub struct Tail {
    entries: Vec<Entry>,
    /// The last index that the node knew to be committed.
    committed: u64,
}

impl Tail {
    /// The term and the index of the last entry; `None` if the store lacks nothing.
    pub fn end(&self) -> Option<(u64, u64)> {
        self.entries
            .last()
            .map(|entry| (entry.log_id.leader_id.term, entry.log_id.index))
    }

    /// The commands that the node did not know to be committed. Their clients may have received an error.
    ///
    /// # Errors
    /// An entry is corrupt, or of a later generation.
    pub fn uncommitted(&self) -> Result<Vec<CommandKind>> {
        let mut kinds = Vec::new();
        for entry in self
            .entries
            .iter()
            .filter(|entry| entry.log_id.index > self.committed)
        {
            if let Payload::Normal(proposal) = &entry.payload {
                kinds.extend(
                    proposal
                        .take_commands()?
                        .commands
                        .into_iter()
                        .filter_map(|command| command.kind),
                );
            }
        }
        Ok(kinds)
    }

    /// Applies all entries, committed or not. `kv` must be the store that was given to
    /// [`read_tail`].
    ///
    /// # Errors
    /// The store fails, or an entry cannot be applied.
    pub async fn apply<K: Kv>(&self, kv: &Arc<K>) -> Result<()> {
        if StoreContents::of(&kv.snapshot())?.stray_rows {
            kv.replace(&mut std::iter::empty())?;
        }
        replay(kv.clone(), &self.entries).await
    }
}

/// Why the log and the store cannot be used together, without advice.
pub type Damage = String;

fn damage_of(error: &dyn std::fmt::Display) -> Damage {
    error
        .to_string()
        .trim_end_matches(RESTORE_ADVICE)
        .trim_end_matches(": ")
        .to_owned()
}

fn log_failed(error: io::Error) -> Error {
    Error::Store(format!("cannot access the Raft log: {error}"))
}

/// Checks the log of node `id` against its store, and returns the log's tail or the damage. It repairs a torn last write, as a
/// start does. A node that has neither log nor store is not damaged.
///
/// # Errors
/// An I/O error that does not indicate damage, such as a missing permission.
pub async fn read_tail<K: Kv>(config: &WalConfig, kv: &K, id: u64) -> Result<Result<Tail, Damage>> {
    let opened = match History::read(&config.directory) {
        Ok(_) => Wal::open(config.clone(), |_| ()).await,
        Err(error) => Err(error),
    };
    let wal = match opened {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            return Ok(Err(damage_of(&error)));
        }
        opened => opened.map_err(log_failed)?,
    };
    let tail = match first_unapplied_index(&wal, kv, id) {
        Ok(next) => {
            let entries = wal.read(next, u64::MAX).await.map_err(log_failed)?;
            Ok(Tail {
                entries,
                committed: wal.committed().map_or(0, |id| id.index),
            })
        }
        Err(error @ (Error::Refused(_) | Error::StoreDamaged(_))) => Err(damage_of(&error)),
        Err(error) => return Err(error),
    };
    wal.close().await.map_err(log_failed)?;
    Ok(tail)
}

/// Checks the log of node `id` against its store, and returns the first index that the store lacks.
fn first_unapplied_index<K: Kv>(wal: &Wal, kv: &K, id: u64) -> Result<u64> {
    let store = StoreContents::of(&kv.snapshot())?;
    let action = reconcile::decide(&log_contents(wal, &store), &store, id)?;
    match store.applied.last {
        Some(last) if action == StartAction::Apply => Ok(last.index + 1),
        _ => Ok(0),
    }
}

/// Makes `survivor` the only voter of the cluster whose rows are in the store, and writes a new log into the empty directory of
/// `config`. It can be repeated after a crash, with an emptied directory.
///
/// # Errors
/// The store or the log fails.
pub async fn refound<K: Kv>(config: &WalConfig, kv: &K, survivor: &Member) -> Result<()> {
    let rows = kv.snapshot();
    let id = u64::from(survivor.number);
    let (term, index) = AppliedState::read(&rows)?
        .last
        .map_or((0, 0), |last| (last.leader_id.term, last.index));
    let (mut batch, incarnation) = recovery::refound(
        &rows,
        survivor,
        random_u64().max(1),
        (term, index),
        engine::io::unix_ms(),
    )?;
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
    let write_log = async {
        let wal = Wal::open(config.clone(), |_| ()).await?;
        wal.save_vote(vote).await?;
        wal.purge(last).await?;
        wal.close().await?;
        let mut history = History::default();
        history.record(incarnation.nonce, incarnation.incarnation);
        history.write(&config.directory).await
    };
    write_log.await.map_err(log_failed)
}
