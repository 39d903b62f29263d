//! The repair job: makes degraded blobs fully redundant again. A blob is the data of one PUT or one part.
//!
//! - A missing shard is rebuilt on another node.
//! - A blob that was written with a smaller erasure-coding profile than the cluster's size calls for is re-encoded.
//! - A blob in which a read found corruption is re-encoded too, by the node that found it.
//!
//! There is no coordinator: every node scans all records periodically, and derives its own tasks. A missing shard is
//! rebuilt by the first node in the partition's order that can store it. A blob is re-encoded by the first node of its
//! target placement. The record is updated by compare-and-swap, so two nodes that disagree do no harm.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use engine::Error;
use engine::blob::read::BlobReader;
use engine::blob::rebuild::{RateLimiter, rebuild_shard};
use engine::blob::write::BlobWriter;
use engine::crypto::KeyRing;
use engine::hash::Plan;
use engine::ids::DataId;
use engine::io::{self, Semaphore, now, sleep, spawn};
use engine::limits::SMALL_BLOB_BYTES;
use engine::shard::{ByteStore, ClusterView};
use raft::Metadata;
use raft::state::command::{ChangeBlob, CommandKind, Outcome};
use raft::state::key::{self, Name, RowKey};
use raft::state::record::{BlobRecord, Member, MemberState};
use s3::request::encryption::KeyResolver;

use super::orphan_gc::GcTrigger;
use crate::limits::{REPAIR_CONCURRENCY, REPAIR_PAUSE_MIN};
use crate::telemetry::metrics::{BlobCount, RepairCounts};

/// Sleep for this multiple of the last scan's duration, so that scans take about 5% of the time.
const PAUSE_FACTOR: u32 = 20;
/// After this many consecutive scans that found nothing, scanning stops until something changes.
const IDLE_SCANS: u32 = 2;

/// Repairs the blobs of one core's partitions.
pub struct Repairer {
    /// The metadata.
    pub metadata: Metadata,
    /// This core's byte store.
    pub bytes: ByteStore,
    /// This core's view of the cluster.
    pub cluster: ClusterView,
    /// The master keys of this node.
    pub keys: Arc<KeyRing>,
    /// Triggers orphan garbage collection, for rebuilt shards that were not committed.
    pub gc_trigger: GcTrigger,
    /// Limits the repair bandwidth.
    pub limiter: RateLimiter,
    /// The counters for metrics and `hamster status`.
    pub counts: Rc<Cell<RepairCounts>>,
}

/// How to repair a blob.
enum RepairAction {
    /// Rebuild the missing shard with this index on this node.
    Rebuild(usize),
    /// Re-encode the whole blob, because its profile is too small or a part of it is corrupt.
    Reencode,
}

/// A blob that this node has to repair.
struct RepairTask {
    row: Vec<u8>,
    blob: BlobRecord,
    action: RepairAction,
    /// Surviving shards minus k: how many more shards the blob can lose. Negative if it cannot be repaired now.
    margin: i64,
}

/// The state of the nodes and the known corruption at the start of a scan of all records.
struct Scan {
    /// The nodes that are out or removed. Their shards are rebuilt elsewhere.
    out: Vec<u32>,
    /// The nodes whose shards cannot be read now, including those in `out`.
    down: Vec<u32>,
    /// The blobs that reads found damaged.
    damaged: BTreeSet<DataId>,
    /// The duration of the scan.
    duration: Duration,
}

/// The state of repair that the event log has last reported.
#[derive(Default)]
struct Logged {
    /// The total that had been repaired when the current run started; `None` between runs.
    run: Option<BlobCount>,
    /// Blobs with too few shards to be repaired.
    unrepairable: u64,
}

impl Logged {
    /// Logs the changes that a scan has found.
    fn update(&mut self, core: usize, counts: RepairCounts, has_work: bool) {
        let RepairCounts { pending: waiting, repaired, .. } = counts;
        if has_work {
            if self.run.is_none() {
                self.run = Some(repaired);
                tracing::info!(core, blobs = waiting.blobs, bytes = waiting.bytes, "repair started");
            }
            return;
        }
        if let Some(before) = self.run.take() {
            let (blobs, bytes) = (repaired.blobs - before.blobs, repaired.bytes - before.bytes);
            tracing::info!(core, blobs, bytes, "repair finished");
        }
        if std::mem::replace(&mut self.unrepairable, waiting.blobs) < waiting.blobs {
            tracing::error!(
                core,
                blobs = waiting.blobs,
                "blobs have too few shards to be repaired; bring back the nodes that are out"
            );
        }
    }
}

impl RepairTask {
    fn id(&self) -> DataId {
        DataId(self.blob.data_id.to_bytes())
    }
}

impl Repairer {
    /// Scans and repairs in a loop, forever.
    pub async fn run(self) {
        let repairer = Rc::new(self);
        let Repairer { cluster, metadata, bytes, .. } = &*repairer;
        let (mut seen, mut idle, mut pause) = ((0, 0), 0, REPAIR_PAUSE_MIN);
        let mut logged = Logged::default();
        loop {
            sleep(pause).await;
            // While too few nodes accept writes, every new blob is degraded and cannot be repaired, so ignore the
            // count. A node's return shows in `changes()`.
            let degraded =
                if cluster.can_write_fully_redundant() { metadata.degraded_blobs() } else { seen.1 };
            let changes = (cluster.changes(), degraded);
            if changes != seen {
                (seen, idle) = (changes, 0);
            }
            // One idle scan is not enough: a write that was in flight during a change may commit after the scan.
            if cluster.is_alone() || (idle >= IDLE_SCANS && !bytes.has_damaged_blobs()) {
                continue;
            }
            let (scan, margins) = match repairer.scan().await {
                Ok(found) => found,
                Err(error) => {
                    tracing::warn!(%error, "repair cannot scan the metadata; retrying");
                    continue;
                }
            };
            logged.update(bytes.core(), repairer.counts.get(), !margins.is_empty());
            pause = REPAIR_PAUSE_MIN.max(PAUSE_FACTOR * scan.duration);
            let RepairCounts { degraded, critical, .. } = repairer.counts.get();
            // Blobs that other nodes repair also count here, until a scan finds them fully redundant.
            idle = if margins.is_empty() && degraded.blobs + critical.blobs == 0 { idle + 1 } else { 0 };
            if let Err(error) = repairer.repair_all(&scan, &margins).await {
                tracing::warn!(%error, "repair was interrupted; retrying");
            }
        }
    }

    /// Tries to repair every blob that is assigned to this node, in one pass per value in `margins`, lowest first.
    async fn repair_all(self: &Rc<Self>, scan: &Scan, margins: &BTreeSet<i64>) -> raft::Result<()> {
        engine::reach!("most-endangered-repaired-first", margins.len() > 1);
        for margin in margins {
            self.metadata
                .all_blobs(async |blobs| {
                    let tasks = blobs.into_iter().filter_map(|(row, blob)| self.plan(row, blob, scan));
                    // If the set of nodes that are out has changed, the margins are stale: other blobs may be more
                    // urgent.
                    if self.members(|member| self.is_out(member)) == scan.out {
                        self.repair_batch(tasks.filter(|task| task.margin == *margin)).await;
                    }
                    io::yield_if_needed().await;
                })
                .await?;
        }
        Ok(())
    }

    fn is_out(&self, member: &Member) -> bool {
        matches!(member.record.state(), MemberState::Out | MemberState::Removed)
    }

    fn members(&self, predicate: impl Fn(&Member) -> bool) -> Vec<u32> {
        let members = self.metadata.members();
        members.iter().filter(|member| predicate(member)).map(|member| member.number.into()).collect()
    }

    /// Scans all records and counts the degraded blobs. Returns the distinct margins (surviving shards minus k) of the
    /// blobs that this node can repair.
    async fn scan(&self) -> raft::Result<(Scan, BTreeSet<i64>)> {
        self.metadata.read_barrier().await?;
        let began = now();
        let mut scan = Scan {
            duration: Duration::ZERO,
            out: self.members(|member| self.is_out(member)),
            down: self.members(|member| self.is_out(member) || !self.cluster.is_reachable(member.number)),
            damaged: self.bytes.damaged(),
        };
        let (mut degraded, mut critical, mut waiting) = <(BlobCount, BlobCount, BlobCount)>::default();
        let (mut margins, mut unseen) = (BTreeSet::new(), scan.damaged.clone());
        self.metadata
            .all_blobs(async |blobs| {
                for (row, blob) in blobs {
                    if self.is_on_this_core(&blob) {
                        let holders = blob.holders();
                        let is_available = |holder: &&u32| **holder != 0 && !scan.down.contains(*holder);
                        let available = holders.iter().filter(is_available).count();
                        let has_other_profile =
                            blob.to_ref().is_some_and(|blob| self.cluster.has_other_profile(&blob));
                        if available <= blob.k as usize {
                            critical.add(&blob);
                        } else if available < holders.len() || has_other_profile {
                            degraded.add(&blob);
                        }
                    }
                    if let Some(task) = self.plan(row, blob, &scan) {
                        waiting.add(&task.blob);
                        if task.margin >= 0 {
                            margins.insert(task.margin);
                            unseen.remove(&task.id());
                        }
                    }
                }
                io::yield_if_needed().await;
            })
            .await?;
        // These damaged blobs were deleted, or cannot be repaired.
        unseen.into_iter().for_each(|blob| self.bytes.forget_damaged(blob));
        self.counts.set(RepairCounts { degraded, critical, pending: waiting, ..self.counts.get() });
        scan.duration = began.elapsed();
        Ok((scan, margins))
    }

    /// Whether a blob is non-empty and belongs to one of this core's partitions.
    fn is_on_this_core(&self, blob: &BlobRecord) -> bool {
        let partition = u16::try_from(blob.partition).unwrap_or_default();
        self.bytes.core_of(partition) == self.bytes.core() && blob.size > 0
    }

    /// Returns this core's repair task for a blob, if it has one.
    fn plan(&self, row: Vec<u8>, blob: BlobRecord, scan: &Scan) -> Option<RepairTask> {
        let never_written = |holder: u32| holder == 0;
        let is_missing = |holder: &u32| never_written(*holder) || scan.out.contains(holder);
        let holders = blob.holders();
        let missing: Vec<usize> = (0..holders.len()).filter(|index| is_missing(&holders[*index])).collect();
        let margin = (holders.len() - missing.len()) as i64 - i64::from(blob.k);
        let action = if scan.damaged.contains(&DataId(blob.data_id.to_bytes())) {
            engine::reach!("damaged-blob-found");
            RepairAction::Reencode
        } else if !self.is_on_this_core(&blob) {
            return None;
        } else if self.cluster.should_reencode(&blob.to_ref()?) {
            RepairAction::Reencode
        } else {
            let partition = u16::try_from(blob.partition).ok()?;
            let targets = self.cluster.repair_targets(partition, missing.len(), holders);
            let position = targets.iter().position(|target| *target == self.cluster.number())?;
            RepairAction::Rebuild(*missing.get(position)?)
        };
        Some(RepairTask { row, blob, action, margin })
    }

    /// Runs the tasks concurrently, and waits for all of them, so that no later scan finds a blob that is being
    /// repaired.
    async fn repair_batch(self: &Rc<Self>, tasks: impl Iterator<Item = RepairTask>) {
        let permits = Semaphore::new(REPAIR_CONCURRENCY);
        for task in tasks {
            let is_small = task.blob.size <= SMALL_BLOB_BYTES as u64;
            let permit = permits.acquire(if is_small { 1 } else { REPAIR_CONCURRENCY }).await;
            let repairer = self.clone();
            spawn(async move {
                repairer.repair(task).await;
                drop(permit);
            });
        }
        permits.acquire(REPAIR_CONCURRENCY).await;
    }

    async fn repair(&self, task: RepairTask) {
        let (id, size) = (task.id(), task.blob.size);
        let RepairTask { row, blob, action, .. } = task;
        let repaired = match action {
            RepairAction::Rebuild(index) => self.rebuild(&row, blob, index).await,
            RepairAction::Reencode => self.reencode(&row, blob).await,
        };
        let (bucket, key) = object_name(&row).map(|name| (name.bucket(), name.key())).unwrap_or_default();
        match repaired {
            Ok(()) => {
                let mut counts = self.counts.get();
                counts.pending.blobs = counts.pending.blobs.saturating_sub(1);
                counts.pending.bytes = counts.pending.bytes.saturating_sub(size);
                counts.repaired.blobs += 1;
                counts.repaired.bytes += size;
                self.counts.set(counts);
            }
            Err(error @ (Error::Busy(_) | Error::Unreachable | Error::Full)) => {
                tracing::warn!(%error, bucket, key, "cannot repair a blob now; retrying");
                return;
            }
            Err(Error::NotFound) => {
                tracing::warn!(bucket, key, "cannot repair a blob: it was deleted, or its shards are missing")
            }
            Err(error) => tracing::error!(%error, bucket, key, "cannot repair a blob"),
        }
        self.bytes.forget_damaged(id);
    }

    async fn rebuild(&self, row: &[u8], old: BlobRecord, index: usize) -> Result<(), Error> {
        let nodes = self.cluster.holders(old.holders());
        let blob = old.to_ref().ok_or(Error::NotFound)?;
        let rebuilt = rebuild_shard(&self.bytes, &nodes, blob, index as u8, &self.limiter).await?;
        engine::reach!("shard-rebuilt");
        let mut new = old.clone();
        new.nodes[index] = self.cluster.number().into();
        match self.metadata.propose_until_resolved(change_command(row, old, new)?).await {
            Ok(Outcome::Done) => Ok(()),
            Err(raft::Error::OutcomeUnknown) => {
                rebuilt.keep();
                Err(Error::Busy("the outcome of committing the rebuilt shard is unknown"))
            }
            // The blob was deleted or repaired in the meantime, possibly onto this node, so leave the shard to GC.
            outcome => {
                if let Err(error) = outcome {
                    tracing::warn!(%error, "cannot commit a rebuilt shard; the next scan checks its blob again");
                }
                self.gc_trigger.fetch_add(1, Ordering::AcqRel);
                Ok(())
            }
        }
    }

    async fn reencode(&self, row: &[u8], old: BlobRecord) -> Result<(), Error> {
        let blob = old.to_ref().ok_or(Error::NotFound)?;
        let _permit = self.bytes.copy_permit(blob.size).await;
        let placement = self.cluster.place(blob.partition)?;
        let [reading, writing] = [(); 2].map(|()| self.bytes.budget().background_holder());
        let nodes = self.cluster.holders(old.holders());
        // An encrypted blob stays encrypted with the same key. This node need not know the key, which may be a
        // client's.
        let key = KeyResolver::new(&self.keys, None).data_key(&old).ok().flatten();
        let reader = BlobReader::new(&self.bytes, &nodes, &reading, blob, None, 0..blob.size);
        let mut reader = reader.as_stored(key);
        let data_id = self.metadata.new_data_id();
        let (size, plan) = (Some(blob.size), Plan::default());
        let mut writer =
            BlobWriter::new(&self.bytes, placement, &writing, blob.partition, data_id, size, plan)?;
        while let Some((tag, mut rest)) = reader.next_as_stored().await? {
            writer.set_tag(tag);
            self.limiter.acquire(rest.len()).await;
            while !rest.is_empty() {
                let space = writer.space().await?;
                let count = space.len().min(rest.len());
                space[..count].copy_from_slice(&rest[..count]);
                writer.advance(count).await?;
                rest = &rest[count..];
            }
        }
        let durable = writer.finish().await?.0.store().await?;
        engine::reach!("blob-written-anew");
        let stored = durable.blob();
        let mut new = BlobRecord {
            data_id: data_id.0.into(),
            k: stored.profile.k.into(),
            m: stored.profile.m.into(),
            codec: stored.codec.into(),
            nodes: durable.nodes().iter().map(|node| u32::from(*node)).collect(),
            ..old.clone()
        };
        if let Some(key) = &mut new.key {
            key.encrypted_as.get_or_insert(old.data_id);
        }
        // If the command is refused, the state machine releases the new blob.
        let outcome = self.metadata.commit_durable(durable, change_command(row, old, new)?).await;
        outcome.map(drop).map_err(|error| {
            tracing::warn!(%error, "cannot commit a re-encoded blob");
            Error::Busy("the commit failed")
        })
    }
}

/// Returns the bucket and key of the object that a row with blobs belongs to.
pub fn object_name(row: &[u8]) -> Option<Name<'_>> {
    match key::decode(row) {
        Ok(
            RowKey::Newest(name)
            | RowKey::Version(name, _)
            | RowKey::BlobList(name, _)
            | RowKey::Part(name, ..),
        ) => Some(name),
        _ => None,
    }
}

fn change_command(row: &[u8], old: BlobRecord, new: BlobRecord) -> Result<CommandKind, Error> {
    let name =
        object_name(row).ok_or(Error::Invalid("the row to repair is not of a kind that refers to blobs"))?;
    let (bucket, key) = (name.bucket().to_owned(), name.key().to_owned());
    Ok(CommandKind::ChangeBlob(ChangeBlob { bucket, key, row: row.to_vec(), old, new }))
}
