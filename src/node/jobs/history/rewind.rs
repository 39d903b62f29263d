//! Carries out rewinds. The job finds the keys that differ from the view, one page at a time, and saves its position
//! after each page. A rewind therefore continues by itself after a restart or a change of leader.

use std::rc::Rc;
use std::sync::Arc;

use engine::crypto::KeyRing;
use engine::io::spawn;
use engine::placement::group::BlobCount;
use raft::limits::{REWIND_BATCH_KEYS, SHARED_BLOBS_PER_COMMAND};
use raft::state::catalog::history::difference::{Difference, DifferenceKind};
use raft::state::command::{CommandKind, SaveRewind};
use raft::state::record::{RewindRecord, RewindState, SettingChange};

use super::copy::{Copier, Failure};
use super::restore::{KeyStatus, Restorer};
use crate::jobs::{Context, Job, JobError, Next};
use crate::telemetry::stats::JobProgress;
use crate::text::{quoted, storable};

/// The total size of the objects that a rewind copies concurrently. It is limited so that repair and clients also get
/// copy permits.
const COPIED_BYTES_AT_ONCE: u64 = 64 << 20;

/// The job. It runs on core 0, and works only while this node is the leader.
pub struct Rewind {
    context: Context,
    group: raft::Node,
    keys: Arc<KeyRing>,
    /// Counts the steps, so that several rewinds take turns.
    turn: usize,
}

/// Counts the results for the differences of one page.
struct Tally<'a> {
    bucket: &'a str,
    rewind: &'a mut RewindRecord,
    progress: &'a JobProgress,
    /// Whether a key was left out because the rewind has ended or must halt.
    is_cut_short: bool,
    /// Whether bytes were copied, or a key was retried. Either may take a long time.
    is_slow: bool,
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

    /// Undoes the next differences of a rewind, and advances it. Returns false if its new state must not be saved.
    async fn advance(
        &self,
        bucket: &str,
        rewind: &mut RewindRecord,
        progress: &JobProgress,
    ) -> Result<bool, JobError> {
        let (page, mut next) = match self.context.metadata.differences(bucket, rewind).await {
            // The rewind was cancelled in the meantime, and the bucket's window was removed.
            Err(raft::Error::NoView) => return Ok(false),
            differences => differences?,
        };
        let restorer = Rc::new(Restorer(Copier {
            context: self.context.clone(),
            keys: self.keys.clone(),
            bucket: bucket.to_owned(),
            rewind: rewind.clone(),
        }));
        let mut tally = Tally {
            bucket,
            rewind,
            progress,
            is_cut_short: false,
            is_slow: false,
        };

        let mut rest = &page[..];
        while let Some(batch) = rest
            .split_off(..batch_len(rest))
            .filter(|it| !it.is_empty())
        {
            restore_batch(&restorer, batch, &mut tally).await?;
            if tally.is_cut_short {
                return Ok(false);
            }
            // Save the position after slow work, so that the operator sees progress.
            if tally.is_slow && !rest.is_empty() {
                next = batch.last().map(|last| last.key.clone());
                break;
            }
        }

        match next {
            Some(after) => rewind.after = after,
            // Try the failed keys once more, because later deletions may have made room in a quota.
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
                tracing::info!(
                    bucket,
                    restored = rewind.restored,
                    deleted = rewind.deleted,
                    skipped = rewind.skipped,
                    failed = rewind.failed,
                    "a rewind has finished"
                );
            }
        }
        Ok(true)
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

        let mut rewinds = metadata.unfinished_rewinds().await?;
        rewinds.retain(|(_, rewind)| rewind.is_running());
        self.turn = self.turn.wrapping_add(1);
        let Some((bucket, _)) = rewinds.get(self.turn % rewinds.len().max(1)) else {
            return Ok(Next::Idle);
        };

        let _busy = progress.busy();
        let record = metadata.bucket(bucket).await?;
        let latest = metadata.local_history(bucket).await?.rewind;
        let (Some(record), Some(mut rewind)) = (record, latest.filter(RewindRecord::is_running))
        else {
            return Ok(Next::Continue);
        };

        if let Some(change) = record.unaccepted_change(&rewind) {
            halt(bucket, &mut rewind, change);
        } else if !self.advance(bucket, &mut rewind, progress).await? {
            return Ok(Next::Wait);
        }

        // If apply rejects the command, the rewind was cancelled.
        let save = SaveRewind {
            bucket: bucket.clone(),
            rewind,
            ..SaveRewind::default()
        };
        metadata
            .commit(CommandKind::SaveRewind(Box::new(save)))
            .await?;
        Ok(Next::Continue)
    }
}

/// Stops a rewind, because a bucket setting has changed in a way that would harm the restored objects.
fn halt(bucket: &str, rewind: &mut RewindRecord, change: &SettingChange) {
    engine::reach!("rewind-halted");
    let setting = change.setting().name();
    let cause = format!("{} has changed the bucket's {setting}", change.caller);
    tracing::warn!(bucket, cause, "a rewind has halted");

    rewind.error = storable(&cause);
    rewind.set_state(RewindState::Halted);
}

/// Returns how many of the differences form the next command.
fn batch_len(differences: &[Difference]) -> usize {
    let mut blobs = 0;
    let fits = |difference: &&Difference| {
        let is_first = blobs == 0;
        blobs += difference.blob_count();
        is_first || blobs <= SHARED_BLOBS_PER_COMMAND
    };
    differences
        .iter()
        .take(REWIND_BATCH_KEYS)
        .take_while(fits)
        .count()
}

/// Undoes a batch of differences with one command, and then individually undoes those that the command could not.
async fn restore_batch(
    restorer: &Rc<Restorer>,
    batch: &[Difference],
    tally: &mut Tally<'_>,
) -> Result<(), JobError> {
    let mut unfinished = Vec::new();
    for (difference, result) in batch.iter().zip(restorer.share_all(batch).await?) {
        match result {
            Ok(KeyStatus::MustCopy) | Err(Failure::Transient(_)) => {
                unfinished.push((difference, result));
            }
            result => tally.count(difference, result)?,
        }
    }

    let mut unfinished = unfinished.into_iter().peekable();
    while unfinished.peek().is_some() {
        tally.is_slow = true;

        let mut tasks = Vec::new();
        let mut bytes = 0;
        while let Some((difference, result)) = unfinished.next_if(|_| bytes < COPIED_BYTES_AT_ONCE)
        {
            bytes += difference.earlier.as_ref().map_or(0, |object| object.size);
            let restorer = restorer.clone();
            let key = difference.key.clone();
            let task = spawn(async move { restorer.finish(&key, result).await });
            tasks.push((difference, task));
        }

        // Wait for every task, even after an error, so that none outlives its step.
        let mut counted = Ok(());
        for (difference, task) in tasks {
            let result = task.await.ok_or("the node is stopping")?;
            counted = counted.and(tally.count(difference, result));
        }
        counted?;
    }
    Ok(())
}

impl Tally<'_> {
    /// Counts the result of one key.
    ///
    /// # Errors
    /// Fails if the metadata was unavailable. This says nothing about the key, so the rewind must not advance past it.
    fn count(
        &mut self,
        difference: &Difference,
        result: Result<KeyStatus, Failure>,
    ) -> raft::Result<()> {
        let rewind = &mut *self.rewind;
        match result {
            Ok(KeyStatus::Unchanged) => {}
            Ok(KeyStatus::MustCopy) => unreachable!("`Restorer::finish` copies the bytes"),
            Ok(KeyStatus::Undone) if difference.kind == DifferenceKind::Created => {
                rewind.deleted += 1;
            }
            Ok(KeyStatus::Undone) => {
                rewind.restored += 1;
                rewind.restored_bytes += difference.size();
                self.progress.add(BlobCount::one(difference.size()));
            }
            Err(Failure::Overtaken) => rewind.skipped += 1,
            Err(Failure::Cancelled) => self.is_cut_short = true,
            Err(Failure::Interrupted(error)) => return Err(error),
            Err(Failure::Transient(cause) | Failure::Refused(cause)) => {
                let bucket = self.bucket;
                tracing::warn!(bucket, key = ?difference.key, cause, "cannot rewind a key");
                rewind.failed += 1;
                rewind.error = storable(&format!("{}: {cause}", quoted(&difference.key)));
            }
        }

        Ok(())
    }
}
