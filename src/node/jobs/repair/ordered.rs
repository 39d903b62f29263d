//! Starts the moves that read from a hard drive in the order of their shards on the disk.
//!
//! The moves of equal urgency that read the same hard drive form a queue, which is kept across plans. The queue sorts
//! their shards one [`ShardWindow`] at a time. Neighbouring small shards are then read together, and large shards are
//! read one after the other.
//!
//! A queue only suggests an order. Each blob's record is read when its turn comes, and its step comes from the current
//! plan. If a queue misses a blob, the blob stays in its group, and a later plan begins a new queue for that group.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use engine::blob::rebuild::{Move, Prefetched, batch_bytes, hard_drive_source, prefetch};
use engine::ids::DataId;
use engine::io::{JoinHandle, Semaphore, now, spawn, timeout};
use engine::placement::DriveId;
use engine::placement::group::Group;
use engine::placement::plan::Action;
use engine::shard::{BlobRef, Place, ShardAddress};
use raft::limits::JOB_BATCH;
use raft::state::cluster::index::ReferencedBlob;

use super::step::charge_in_advance;
use super::{BYTES_PER_PERMIT, Load, PlannedStep, Repairer, Round, Urgency};
use crate::jobs::JobError;
use crate::jobs::disk_order::{OrderedShard, ShardWindow, find_places};
use crate::limits::REPAIR_BATCH_BLOBS;

/// If a drive takes longer than this to report where its shards lie, the rest of the window is not sorted by position.
const LOCATE_TIMEOUT: Duration = Duration::from_secs(2);
/// A batch has at most the bytes that the rate limit allows per second, divided by this number, so that a low limit
/// does not lead to bursts.
const BATCHES_PER_SECOND: u64 = 10;
/// A blob in a batch takes permits for at least this many times the size of its shard, because the shard is in memory
/// as a source, a copy and a record.
const WEIGHT_PER_SHARD_BYTE: u64 = 4;
/// A blob in a batch takes permits for at least this many bytes.
const LEAST_WEIGHT_BYTES: u64 = BYTES_PER_PERMIT / 16;

/// The urgency of a queue's moves, and the drive in whose order they start.
type QueueKey = (Urgency, DriveId);

/// The task that processes a queue during one round. It returns the queue unless the queue is exhausted.
pub(super) type RunningWorker = JoinHandle<(QueueKey, Result<Option<Queue>, JobError>)>;

/// The queues that a round has interrupted.
#[derive(Default)]
pub(super) struct Queues(BTreeMap<QueueKey, Queue>);

/// One window of a queue.
pub(super) struct Queue {
    window: ShardWindow,
    /// The groups whose shards have yet to be offered to the window, in reverse order.
    unscanned: Vec<Group>,
    /// The row at which the scan of the last group in `unscanned` continues.
    next_row: Option<Vec<u8>>,
    /// Whether the drive has so far answered every query about where its shards lie.
    is_answering: bool,
    /// The first shards of the window, from which the next batch is taken.
    next: VecDeque<OrderedShard>,
    /// The place of the last shard that has left the queue.
    after: Option<Place>,
    /// Held while a large shard is read, so that large shards are read one after the other.
    turn: Semaphore,
}

/// Returns the key of a step's queue; `None` unless the step moves a shard and reads a hard drive.
fn key_of(repairer: &Repairer, planned: &PlannedStep) -> Option<QueueKey> {
    let group = &planned.group;
    let addresses = group
        .drives
        .iter()
        .enumerate()
        .map(|(index, drive)| ShardAddress {
            drive: *drive,
            stored_as: DataId::default(),
            is_damaged: group.is_damaged(index),
        });
    let holders = repairer.context.cluster.holders(addresses);
    let source = hard_drive_source(&holders, group.profile, moved_shard(planned)?)?;
    Some((planned.urgency, source))
}

fn moved_shard(planned: &PlannedStep) -> Option<u8> {
    match planned.step.action {
        Action::Move { shard, .. } => Some(shard as u8),
        Action::Reencode { .. } => None,
    }
}

impl Queues {
    /// Forgets the queues for which a new plan has no step.
    pub(super) fn retain(&mut self, repairer: &Repairer, steps: &[Rc<PlannedStep>]) {
        if !self.0.is_empty() {
            let keys: BTreeSet<_> = steps
                .iter()
                .filter_map(|planned| key_of(repairer, planned))
                .collect();
            self.0.retain(|key, _| keys.contains(key));
        }
    }

    /// Starts a worker for each queue of these steps. Returns the workers, and the steps that belong to no queue.
    pub(super) fn start(
        &mut self,
        repairer: &Rc<Repairer>,
        round: &Rc<Round>,
        steps: &[Rc<PlannedStep>],
    ) -> (Vec<RunningWorker>, Vec<Rc<PlannedStep>>) {
        let mut by_key: BTreeMap<QueueKey, BTreeMap<_, _>> = BTreeMap::new();
        let mut unordered = Vec::new();
        for planned in steps {
            if let Some(key) = key_of(repairer, planned) {
                by_key
                    .entry(key)
                    .or_default()
                    .insert(planned.group.clone(), planned.clone());
            } else {
                unordered.push(planned.clone());
            }
        }

        let start_worker = |(key, steps)| {
            let (urgency, source) = key;
            let worker = Worker {
                repairer: repairer.clone(),
                round: round.clone(),
                urgency,
                source,
                steps,
            };
            let queue = self.0.remove(&key);
            let queue = queue.unwrap_or_else(|| worker.begin_window(None, Semaphore::new(1)));
            spawn(async move { (key, worker.run(queue).await) })
        };
        (by_key.into_iter().map(start_worker).collect(), unordered)
    }

    /// Waits until the workers have exhausted their queues, or the round is over. Keeps the queues that are not
    /// exhausted.
    pub(super) async fn join(&mut self, workers: Vec<RunningWorker>) -> Result<(), JobError> {
        let mut result = Ok(());
        for worker in workers {
            match worker.await.ok_or("the node is stopping")? {
                (key, Ok(rest)) => self.0.extend(rest.map(|queue| (key, queue))),
                (_, Err(error)) => result = Err(error),
            }
        }
        result
    }
}

struct Worker {
    repairer: Rc<Repairer>,
    round: Rc<Round>,
    urgency: Urgency,
    source: DriveId,
    steps: BTreeMap<Group, Rc<PlannedStep>>,
}

fn is_large(blob: BlobRef) -> bool {
    Move::shard_bytes(blob) > batch_bytes(blob.profile)
}

/// Returns how many of the first blobs form a batch whose shards total at most `limit_bytes`. Returns 1 if the first
/// blob alone exceeds the limit.
fn batch_len(blobs: impl Iterator<Item = BlobRef>, mut limit_bytes: u64) -> usize {
    let mut total_bytes = 0;
    let fitting = blobs.take_while(|blob| {
        total_bytes += Move::shard_bytes(*blob);
        limit_bytes = limit_bytes.min(batch_bytes(blob.profile));
        total_bytes <= limit_bytes
    });
    fitting.count().max(1)
}

impl Worker {
    async fn run(&self, mut queue: Queue) -> Result<Option<Queue>, JobError> {
        loop {
            if queue.unscanned.is_empty() {
                let room = REPAIR_BATCH_BLOBS - queue.next.len();
                queue
                    .next
                    .extend(std::iter::from_fn(|| queue.window.pop()).take(room));
            }

            if !queue.unscanned.is_empty() {
                self.scan(&mut queue).await?;
            } else if !queue.next.is_empty() {
                self.start_batch(&mut queue).await?;
            } else if queue.window.has_overflowed() {
                queue = self.begin_window(queue.after, queue.turn);
            } else {
                return Ok(None);
            }

            if now() > self.round.ends || self.repairer.has_ended(&self.round) {
                self.round.is_over.set(true);
                return Ok(Some(queue));
            }
        }
    }

    /// Begins the window after the place `after`. The back-off of a group is checked only here. If it were checked for
    /// each batch, a blob that always fails would block the blobs behind it.
    fn begin_window(&self, after: Option<Place>, turn: Semaphore) -> Queue {
        let steps = self.steps.values().rev();
        let steps = steps.filter(|planned| !self.repairer.is_backing_off(&planned.group));
        let blobs = steps.clone().map(|planned| planned.blobs).sum();
        Queue {
            window: ShardWindow::new(after, None, blobs),
            unscanned: steps.map(|planned| planned.group.clone()).collect(),
            next_row: None,
            is_answering: true,
            next: VecDeque::new(),
            after,
            turn,
        }
    }

    /// Offers the next entries of the index to the window.
    async fn scan(&self, queue: &mut Queue) -> Result<(), JobError> {
        debug_assert!(
            queue.next.is_empty(),
            "no shard leaves a window before its scan has ended"
        );

        let context = &self.repairer.context;
        let mut shards = Vec::new();
        while shards.len() < JOB_BATCH
            && let Some(group) = queue.unscanned.last()
        {
            let (entries, next_row) = context
                .metadata
                .entries_of(group, queue.next_row.take())
                .await?;
            shards.extend(
                entries
                    .iter()
                    .filter_map(|entry| OrderedShard::on(self.source, entry)),
            );
            queue.next_row = next_row;
            if queue.next_row.is_none() {
                queue.unscanned.pop();
            }
        }

        if queue.is_answering {
            let drive = context.cluster.drive(self.source);
            let found = timeout(LOCATE_TIMEOUT, find_places(&drive, &mut shards)).await;
            if let Err(error) = found.unwrap_or(Err(engine::Error::Busy("the drive is too slow"))) {
                tracing::debug!(drive = %self.source, %error, "cannot find out where shards lie; \
                     moving them in any order");
                queue.is_answering = false;
            }
        }

        for shard in shards {
            queue.window.offer(shard);
        }
        Ok(())
    }

    /// Starts the moves of the next shards, unless the round is over first.
    async fn start_batch(&self, queue: &mut Queue) -> Result<(), JobError> {
        debug_assert!(
            queue.after < queue.next.front().map(|next| next.place),
            "a queue only moves forwards on its drive"
        );

        let repairer = &self.repairer;
        let blobs = queue.next.iter().map(|next| next.shard.blob);
        let count = batch_len(blobs.clone(), repairer.limiter.rate() / BATCHES_PER_SECOND);
        let ids = blobs.take(count).map(|blob| (blob.partition, blob.data_id));

        // Read the current records, because the blobs may have been moved or deleted since the scan.
        let mut batch = Vec::new();
        let mut moves = Vec::new();
        for (entry, resolved) in repairer.context.metadata.find_blobs(ids.collect()).await? {
            if let Some(planned) = self.steps.get(&entry.group)
                && let Some(index) = moved_shard(planned)
                && let Some((row, blob)) = repairer.startable(planned, &entry, resolved)
            {
                moves.push(Move {
                    blob: entry.blob(),
                    holders: repairer.context.cluster.holders(blob.shards()).into_vec(),
                    index,
                });
                batch.push((planned, (row, blob)));
            }
        }

        match &moves[..] {
            [] => {}
            [only] if is_large(only.blob) => {
                let (planned, blob) = batch.remove(0);
                if self.start_large(&queue.turn, planned, blob).await.is_none() {
                    self.round.is_over.set(true);
                    return Ok(());
                }
            }
            _ => {
                if self.start_small(&moves, batch).await.is_none() {
                    return Ok(());
                }
            }
        }

        // The shards leave the queue only now, so that an interrupted batch is retried in the next round.
        queue.after = queue.next.drain(..count).next_back().map(|last| last.place);
        Ok(())
    }

    /// Starts a move once the previous large shard has been read. Returns `None` if the round ends first.
    async fn start_large(
        &self,
        turn: &Semaphore,
        planned: &Rc<PlannedStep>,
        (row, blob): ReferencedBlob,
    ) -> Option<()> {
        let turn = turn.acquire_within(1, self.round.ends - now()).await?;
        let load = Load {
            weight_bytes: blob.size,
            charged_bytes: 0,
        };
        let admission = self.repairer.admit(&self.round, load, self.urgency).await?;

        let mut reads = self.repairer.reads(&planned.step);
        reads.turn = Some(turn);
        self.repairer
            .start(&self.round, planned, (row, blob), reads, admission);
        Some(())
    }

    /// Reads the source shards of several moves together, and starts the moves. Returns `None` if the round ends first.
    async fn start_small(
        &self,
        moves: &[Move],
        batch: Vec<(&Rc<PlannedStep>, ReferencedBlob)>,
    ) -> Option<()> {
        let weight = |one: &Move| {
            let in_memory = WEIGHT_PER_SHARD_BYTE * Move::shard_bytes(one.blob);
            one.blob.size.max(in_memory).max(LEAST_WEIGHT_BYTES)
        };
        let charges = batch
            .iter()
            .filter_map(|(planned, (_, blob))| charge_in_advance(&planned.step.action, blob.size));
        let load = Load {
            weight_bytes: moves.iter().map(weight).sum(),
            charged_bytes: charges.sum(),
        };
        let admission = self.repairer.admit(&self.round, load, self.urgency).await?;

        engine::reach!("shards-moved-together", moves.len() > 1);
        let all_prefetched = prefetch(&self.repairer.context.shards, moves).await;
        let all_prefetched = all_prefetched.unwrap_or_else(|error| {
            tracing::debug!(drive = %self.source, %error, "cannot read shards together; reading them one by one");
            moves.iter().map(|_| Prefetched::default()).collect()
        });

        debug_assert_eq!(
            all_prefetched.len(),
            batch.len(),
            "every move of the batch is started"
        );
        for ((planned, blob), prefetched) in batch.into_iter().zip(all_prefetched) {
            let mut reads = self.repairer.reads(&planned.step);
            reads.prefetched = prefetched;
            self.repairer
                .start(&self.round, planned, blob, reads, admission.clone());
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use engine::placement::Profile;

    use super::*;

    fn len(blobs: &[(u8, u64)], limit_bytes: u64) -> usize {
        let blob = |&(k, size)| BlobRef::new(DataId::default(), 0, Profile { k, m: 1 }, size);
        batch_len(blobs.iter().map(blob), limit_bytes)
    }

    #[test]
    fn a_batch_fits_one_read_and_the_rate_but_is_never_empty() {
        assert_eq!(len(&[(1, 100_000); 20], u64::MAX), 10);
        assert_eq!(len(&[(1, 100_000); 20], 250_000), 2);
        assert_eq!(len(&[(1, 100_000); 20], 0), 1);
        assert_eq!(len(&[(1, 100), (1, 5 << 20), (1, 100)], u64::MAX), 1);
        assert_eq!(len(&[(1, 5 << 20), (1, 100)], u64::MAX), 1);
        assert_eq!(
            len(&[(8, 1_500_000); 20], u64::MAX),
            2,
            "wide stripes take more memory"
        );
    }
}
