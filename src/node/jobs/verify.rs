//! Verifies individual shards of this node, and records the result in their blobs' records. Reads, the inventory and
//! the scrub do not record damage themselves, because they may have raced with a delete or a move. They only report
//! *suspects*, the shards that seem missing or corrupt.
//!
//! A damaged shard stays in its record with a damage mark, so that its good blocks can still be used. If the shard is
//! later found intact, for example after its file was restored, the mark is removed.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use engine::blob::{Verdict, verify_shard};
use engine::drives::{FaultCounts, UnconfirmedShard};
use engine::io::spawn;
use engine::placement::DriveId;
use engine::placement::group::BlobCount;
use raft::state::command::Outcome;
use raft::state::record::BlobRecord;

use super::lanes::Lanes;
use super::{Context, Job, JobError, Next, change_blob, object_of};
use crate::limits::VERIFY_CONCURRENCY;
use crate::telemetry::stats::JobProgress;

/// The maximum number of attempts to verify a shard whose record keeps changing.
const ATTEMPTS: usize = 8;

/// A shard counts as damaged after this many verifications in which its drive hung. A disk can retry a bad sector for
/// minutes.
const STALLS_MAX: u32 = 3;

/// For each suspect, the number of times that its drive hung while verifying that shard alone.
type Stalls = Rc<RefCell<BTreeMap<UnconfirmedShard, u32>>>;

/// How a shard's state is determined.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Method {
    /// Read the shard and verify its checksums.
    Read,
    /// Do not read the shard again, because reading it keeps hanging its drive.
    AssumeDamaged,
}

impl Context {
    /// Verifies a shard, and commits the result if it differs from the record. Returns whether the shard is damaged, or
    /// false if no record refers to it.
    async fn verify(&self, shard: UnconfirmedShard) -> Result<bool, JobError> {
        self.record_verdict(shard, Method::Read).await
    }

    /// Commits a shard's state if it differs from the record, and returns whether the shard is damaged. `method`
    /// decides whether the shard is read.
    async fn record_verdict(
        &self,
        shard: UnconfirmedShard,
        method: Method,
    ) -> Result<bool, JobError> {
        let keeps_stalling = method == Method::AssumeDamaged;
        for _ in 0..ATTEMPTS {
            let found = self
                .metadata
                .find_blob(shard.partition, shard.data_id)
                .await;
            // Give up on a corrupt record. Another attempt would fail too, and would block the scrub and the inventory
            // indefinitely.
            if let Err(error @ raft::Error::Corrupt { .. }) = &found {
                self.registry.job(Verify::NAME).fail(&format_args!(
                    "cannot verify a shard of blob {}: {error}",
                    shard.data_id
                ));
                return Ok(false);
            }

            let Some((row, old)) = found? else {
                return Ok(false);
            };
            let indexed_address = (0..)
                .zip(old.shards())
                .find(|(_, address)| address.drive == shard.drive);
            let (Some((index, address)), Some(blob)) = (indexed_address, old.to_ref()) else {
                return Ok(false);
            };

            let holder = self.cluster.holders([address].into_iter()).remove(0);
            engine::reach!("shard-keeps-stalling", keeps_stalling);
            let verdict = if keeps_stalling {
                Verdict::Damaged(engine::Error::DiskStalled)
            } else {
                verify_shard(&self.shards, &holder, blob, index).await?
            };
            let is_damaged = matches!(verdict, Verdict::Damaged(_));
            if is_damaged == address.is_damaged {
                return Ok(is_damaged);
            }

            // Flip the shard's damage bit. If the record has changed in the meantime, verify the shard again.
            let new = BlobRecord {
                damaged: old.damaged ^ (1 << index),
                ..old.clone()
            };
            if self.metadata.commit(change_blob(&row, old, new)).await? != Outcome::Done {
                continue;
            }

            let object = object_of(&row);
            let drive = shard.drive;
            engine::reach!("damaged-blob-found", is_damaged);
            match verdict {
                Verdict::Damaged(error) => {
                    tracing::error!(object, %drive, %error, "a shard is missing or corrupt; check the drive");
                    if is_corruption(&error)
                        && let Some(drive) = self.shards.drive(drive)
                    {
                        drive
                            .disk()
                            .update_fault_counts(FaultCounts::add_corrupt_shard);
                    }
                }
                Verdict::Intact(_) => {
                    tracing::info!(object, %drive, "a shard that was damaged is intact again")
                }
            }
            return Ok(is_damaged);
        }

        Err(format!(
            "cannot record the state of a shard of blob {}: its record keeps changing",
            shard.data_id
        )
        .into())
    }

    /// Verifies shards concurrently. Returns the result for each, in order.
    pub(super) async fn verify_all(
        &self,
        shards: &[UnconfirmedShard],
    ) -> Vec<Result<bool, JobError>> {
        let mut results = Vec::with_capacity(shards.len());
        for batch in shards.chunks(VERIFY_CONCURRENCY) {
            let mut tasks = Vec::new();
            for &shard in batch {
                let context = self.clone();
                tasks.push(spawn(async move { context.verify(shard).await }));
            }
            for task in tasks {
                results.push(task.await.unwrap_or(Err("the node is stopping".into())));
            }
        }
        results
    }
}

/// Whether the drive has returned wrong bytes, or has failed to read. A deleted file is not the drive's fault.
fn is_corruption(error: &engine::Error) -> bool {
    match error {
        engine::Error::Io { kind, .. } => *kind != std::io::ErrorKind::NotFound,
        other => matches!(other, engine::Error::Corrupt(_)),
    }
}

/// The job that verifies the shards that reads could not use.
pub struct Verify {
    context: Context,
    lanes: Lanes<()>,
    /// The suspect that was tried last on each drive. A suspect whose state stays unknown is tried
    /// again after all others.
    last_tried: BTreeMap<DriveId, UnconfirmedShard>,
    stalls: Stalls,
}

impl Verify {
    /// Creates the job.
    pub fn new(context: Context) -> Verify {
        Verify {
            context,
            lanes: Lanes::new(),
            last_tried: BTreeMap::new(),
            stalls: Stalls::default(),
        }
    }
}

/// Verifies suspects, and removes those whose state is then known from the queue. Fails if no suspect's state could be
/// determined.
async fn verify_suspects(
    context: Context,
    shards: Vec<UnconfirmedShard>,
    stalls: Stalls,
    progress: Arc<JobProgress>,
) -> Result<(), JobError> {
    // The read that reported a suspect may have used a record that this node has not applied yet.
    context.metadata.read_barrier().await?;

    let mut results = context.verify_all(&shards).await;
    for (shard, result) in shards.iter().zip(&mut results) {
        if let Err(error) = result
            && error.downcast_ref() == Some(&engine::Error::DiskStalled)
        {
            // Count a stall only if the shard was read alone. In a batch, its read may only have been queued behind
            // another.
            let count = stalls.borrow().get(shard).unwrap_or(&0) + u32::from(shards.len() == 1);
            stalls.borrow_mut().insert(*shard, count);
            if count >= STALLS_MAX {
                *result = context.record_verdict(*shard, Method::AssumeDamaged).await;
            }
        }

        if result.is_ok() {
            stalls.borrow_mut().remove(shard);
            context.shards.node_drives().suspects.remove(shard);
            progress.add(BlobCount::one(0));
        }
    }

    if results.iter().any(Result::is_ok) {
        return Ok(());
    }
    match results.pop() {
        Some(Err(error)) => Err(error),
        _ => Ok(()),
    }
}

impl Job for Verify {
    const NAME: &'static str = "verify";

    async fn step(&mut self, progress: &Arc<JobProgress>) -> Result<Next, JobError> {
        let drives = self.context.shards.node_drives();
        if drives.suspects_waiting() == 0 && !self.lanes.is_running() {
            return Ok(Next::Idle);
        }
        let _busy = progress.busy();

        // A faulty or opening drive cannot tell which of its shards are damaged, so its suspects wait until it works.
        for drive in drives.all().filter(|drive| drive.is_working()) {
            let mut shards = drives.suspects.next(
                drive.id,
                self.last_tried.get(&drive.id).copied(),
                VERIFY_CONCURRENCY,
            );

            // Verify one shard at a time after a stall, to find out which shard causes it.
            if shards
                .iter()
                .any(|shard| self.stalls.borrow().contains_key(shard))
            {
                shards.truncate(1);
            }

            if let Some(last) = shards.last()
                && self.lanes.is_ready(drive.id)
            {
                self.last_tried.insert(drive.id, *last);
                let step = verify_suspects(
                    self.context.clone(),
                    shards,
                    self.stalls.clone(),
                    progress.clone(),
                );
                self.lanes.start(drive.id, step);
            }
        }

        let next = if self.lanes.is_running() {
            Next::Continue
        } else {
            Next::Wait
        };
        self.lanes.collect(progress).await;
        Ok(next)
    }
}
