//! Carries out rewinds: finds the keys that differ from the view, a few at a time, and saves its position after each batch. So a
//! rewind goes on by itself after a restart, or at another leader.

use std::rc::Rc;
use std::sync::Arc;

use engine::crypto::KeyRing;
use engine::io::spawn;
use engine::placement::group::BlobCount;
use raft::state::catalog::history::view::{Difference, DifferenceKind};
use raft::state::command::{CommandKind, SaveRewind};
use raft::state::record::{RewindRecord, RewindState};

use super::restore::{Failure, Restorer};
use crate::jobs::{Context, Job, JobError, Next};
use crate::telemetry::metrics::JobProgress;
use crate::text::{quoted, storable};

/// The keys of a batch are restored concurrently. It ends after this many.
const BATCH_KEYS: usize = 64;
/// A batch also ends with the key that brings it to this size, so that repair and clients get their turn at the permits to copy.
const BATCH_BYTES: u64 = 64 << 20;

/// The job. It runs on core 0, and works only while this node is the leader.
pub struct Rewind {
    context: Context,
    group: raft::Node,
    keys: Arc<KeyRing>,
    /// Several rewinds take turns.
    turn: usize,
}

/// Returns how many of the differences form the next batch.
fn batch_len(differences: &[Difference]) -> usize {
    let mut bytes = 0;
    let fits = |difference: &&Difference| {
        let has_room = bytes < BATCH_BYTES;
        if difference.kind != DifferenceKind::Created {
            bytes += difference.size;
        }
        has_room
    };
    differences.iter().take(BATCH_KEYS).take_while(fits).count()
}

impl Rewind {
    /// Creates the job. `keys` are this node's master keys.
    pub fn new(context: Context, group: raft::Node, keys: Arc<KeyRing>) -> Rewind {
        Rewind {
            context,
            group,
            keys,
            turn: 0,
        }
    }

    /// Undoes some differences, and counts the results in `rewind`.
    async fn restore(
        &self,
        bucket: &str,
        rewind: &mut RewindRecord,
        batch: Vec<Difference>,
        progress: &JobProgress,
    ) -> Result<(), JobError> {
        let restorer = Rc::new(Restorer {
            context: self.context.clone(),
            keys: self.keys.clone(),
            bucket: bucket.to_owned(),
            rewind: rewind.clone(),
        });
        let mut tasks = Vec::new();
        for difference in batch {
            let restorer = restorer.clone();
            tasks.push(spawn(async move {
                (restorer.undo(&difference).await, difference)
            }));
        }
        let mut interruption = None;
        for task in tasks {
            let (result, difference) = task.await.ok_or("the node is stopping")?;
            match result {
                Ok(()) if difference.kind == DifferenceKind::Created => rewind.deleted += 1,
                Ok(()) => {
                    rewind.restored += 1;
                    rewind.restored_bytes += difference.size;
                    progress.add(BlobCount::one(difference.size));
                }
                Err(Failure::Overtaken) => rewind.skipped += 1,
                Err(Failure::Cancelled) => {}
                Err(Failure::Interrupted(error)) => interruption = Some(error),
                Err(Failure::Transient(cause) | Failure::Refused(cause)) => {
                    tracing::warn!(bucket, key = ?difference.key, cause, "cannot rewind a key");
                    rewind.failed += 1;
                    rewind.error = storable(&format!("{}: {cause}", quoted(&difference.key)));
                }
            }
        }
        interruption.map_or(Ok(()), |error| Err(error.into()))
    }
}

impl Job for Rewind {
    const NAME: &'static str = "rewind";

    async fn step(&mut self, progress: &Arc<JobProgress>) -> Result<Next, JobError> {
        let metadata = &self.context.metadata;
        let has_histories = !self.context.registry.histories().is_empty();
        if !has_histories || !self.group.is_leader() || metadata.has_failed_check() {
            return Ok(Next::Idle);
        }
        let buckets = metadata.rewinding_buckets().await?;
        self.turn = self.turn.wrapping_add(1);
        let Some(bucket) = buckets.get(self.turn % buckets.len().max(1)) else {
            return Ok(Next::Idle);
        };
        let _busy = progress.busy();
        metadata.read_barrier().await?;
        let state = metadata.local_history(bucket).await?;
        let Some(mut rewind) = state.rewind.filter(RewindRecord::is_running) else {
            return Ok(Next::Continue);
        };
        let (mut batch, mut next) = match metadata.differences(bucket, &rewind).await {
            // The rewind was cancelled meanwhile, and the window removed.
            Err(raft::Error::NoView) => return Ok(Next::Wait),
            differences => differences?,
        };
        let count = batch_len(&batch);
        if count < batch.len() {
            batch.truncate(count);
            next = batch.last().map(|last| last.key.clone());
        }
        self.restore(bucket, &mut rewind, batch, progress).await?;
        match next {
            Some(after) => rewind.after = after,
            // Later deletions may have made room in a quota.
            None if rewind.failed > 0 && !rewind.is_second_pass => {
                rewind.is_second_pass = true;
                rewind.after.clear();
                rewind.error.clear();
                rewind.failed = 0;
                rewind.skipped = 0;
            }
            None => {
                engine::reach!("rewind-finished");
                rewind.set_state(RewindState::Finished);
            }
        }
        let save = SaveRewind {
            bucket: bucket.clone(),
            rewind,
            is_new: false,
        };
        // A refusal means that the rewind was cancelled.
        metadata
            .commit(CommandKind::SaveRewind(Box::new(save)))
            .await?;
        Ok(Next::Continue)
    }
}
