//! Bringing blobs back to full width: a shard that is missing is rebuilt at another node, and a blob that was written
//! narrower than the cluster's size asks for is written anew.
//!
//! A blob of which reads have found a part damaged is written anew, too, by the node that found it.
//!
//! Every node reads all records now and then, and does what falls to it: the first node in the order of a blob's partition
//! that can take a missing shard rebuilds it, and the first node of the placement that a blob should have writes it anew. The
//! record changes only if it still is what repair began with, so two nodes that disagree do no harm.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use engine::Error;
use engine::blob::read::BlobReader;
use engine::blob::rebuild::{Pace, rebuild_shard};
use engine::blob::write::BlobWriter;
use engine::crypto::KeyRing;
use engine::hash::Plan;
use engine::ids::DataId;
use engine::io::{self, Semaphore, now, sleep, spawn};
use engine::limits::SMALL_BLOB_BYTES;
use engine::shard::{ByteStore, Fleet};
use raft::Metadata;
use raft::state::command::{ChangeBlob, Kind, Outcome};
use raft::state::key::{self, Name, RowKey};
use raft::state::record::{BlobRecord, Member, MemberState};
use s3::request::encryption::Opener;

use super::orphan_gc::Doubts;
use crate::telemetry::metrics::{Amount, RepairCounts};

/// The least pause between two looks at all records.
const PAUSE: Duration = Duration::from_secs(if cfg!(sim) { 5 } else { 10 });
/// The pause is so many times as long as the last look took, so that looks at many records leave the core to clients.
const PAUSE_PER_LOOK: u32 = 20;
/// After so many looks in a row that found nothing, there is no other until something changes.
const IDLE_LOOKS: u32 = 2;
/// Maximum number of small blobs that one core repairs at the same time. Large ones are repaired one by one.
const AT_ONCE: usize = if cfg!(sim) { 2 } else { 16 };

/// Repairs the blobs of one core's partitions.
pub struct Repairer {
    /// The metadata.
    pub metadata: Metadata,
    /// This core's access to bytes.
    pub bytes: ByteStore,
    /// The nodes.
    pub fleet: Fleet,
    /// The master keys of this node.
    pub keys: Arc<KeyRing>,
    /// Why to sweep.
    pub doubts: Doubts,
    /// How fast bytes are moved.
    pub pace: Pace,
    /// What was found and done.
    pub counts: Rc<Cell<RepairCounts>>,
}

/// What is wrong with a blob.
enum Damage {
    /// The shard at this place is missing.
    Missing(usize),
    /// It could be wider, or a part of it is damaged.
    WriteAnew,
}

/// A blob that this node has to repair.
struct Patient {
    row: Vec<u8>,
    blob: BlobRecord,
    damage: Damage,
    /// How many more shards can be lost before the blob is. Negative if it can't be repaired now.
    spare: i64,
}

/// What is known of the nodes and of damage when all records are looked at.
struct Look {
    /// The nodes whose shards are to be rebuilt elsewhere.
    gone: Vec<u32>,
    /// The nodes whose shards can't be read now.
    away: Vec<u32>,
    /// The blobs that reads found damaged.
    damaged: BTreeSet<DataId>,
    /// How long it took.
    took: Duration,
}

/// The state of repair that the event log has last reported.
#[derive(Default)]
struct Logged {
    /// The total that had been repaired when the current run started; `None` between runs.
    run: Option<Amount>,
    /// Blobs with too few shards to be repaired.
    unrepairable: u64,
}

impl Logged {
    /// Logs the changes that a scan has found.
    fn update(&mut self, core: usize, counts: RepairCounts, has_work: bool) {
        let RepairCounts { waiting, repaired, .. } = counts;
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

impl Patient {
    fn id(&self) -> DataId {
        DataId(self.blob.data_id.to_bytes())
    }
}

impl Repairer {
    /// Repairs what needs it, for as long as the node lives.
    pub async fn run(self) {
        let repairer = Rc::new(self);
        let Repairer { fleet, metadata, bytes, .. } = &*repairer;
        let (mut seen, mut idle, mut pause) = ((0, 0), 0, PAUSE);
        let mut logged = Logged::default();
        loop {
            sleep(pause).await;
            // While too few nodes can be reached, everything is narrow. The return of one is a change.
            let narrow = if fleet.has_full_width() { metadata.narrow_blobs() } else { seen.1 };
            let changes = (fleet.changes(), narrow);
            if changes != seen {
                (seen, idle) = (changes, 0);
            }
            // A write that was under way at a change may end after a look at the records.
            if fleet.is_alone() || (idle >= IDLE_LOOKS && !bytes.knows_damage()) {
                continue;
            }
            let (look, spares) = match repairer.look().await {
                Ok(found) => found,
                Err(error) => {
                    tracing::warn!(%error, "repair cannot scan the metadata; retrying");
                    continue;
                }
            };
            logged.update(bytes.core(), repairer.counts.get(), !spares.is_empty());
            pause = PAUSE.max(PAUSE_PER_LOOK * look.took);
            let RepairCounts { reduced, critical, .. } = repairer.counts.get();
            // What other nodes repair counts here until a look finds it whole.
            idle = if spares.is_empty() && reduced.blobs + critical.blobs == 0 { idle + 1 } else { 0 };
            if let Err(error) = repairer.repair(&look, &spares).await {
                tracing::warn!(%error, "repair was interrupted; retrying");
            }
        }
    }

    /// Tries to repair each blob that falls to this node, those first that can lose the fewest shards: `spares` says how many
    /// there are.
    async fn repair(self: &Rc<Self>, look: &Look, spares: &BTreeSet<i64>) -> raft::Result<()> {
        engine::reach!("most-endangered-repaired-first", spares.len() > 1);
        for spare in spares {
            self.metadata
                .all_blobs(async |blobs| {
                    let patients = blobs.into_iter().filter_map(|(row, blob)| self.examine(row, blob, look));
                    // Others are in greater danger once another node is gone.
                    if self.members(|member| self.is_gone(member)) == look.gone {
                        self.treat_all(patients.filter(|patient| patient.spare == *spare)).await;
                    }
                    io::yield_if_needed().await;
                })
                .await?;
        }
        Ok(())
    }

    fn is_gone(&self, member: &Member) -> bool {
        matches!(member.record.state(), MemberState::Out | MemberState::Removed)
    }

    fn members(&self, which: impl Fn(&Member) -> bool) -> Vec<u32> {
        let members = self.metadata.members();
        members.iter().filter(|member| which(member)).map(|member| member.number.into()).collect()
    }

    /// Counts the blobs that are not as wide as they should be. Returns how many shards those can lose that this node has to
    /// repair and can.
    async fn look(&self) -> raft::Result<(Look, BTreeSet<i64>)> {
        self.metadata.catch_up().await?;
        let began = now();
        let mut look = Look {
            took: Duration::ZERO,
            gone: self.members(|member| self.is_gone(member)),
            away: self.members(|member| self.is_gone(member) || !self.fleet.is_reachable(member.number)),
            damaged: self.bytes.damaged(),
        };
        let (mut reduced, mut critical, mut waiting) = <(Amount, Amount, Amount)>::default();
        let (mut spares, mut unseen) = (BTreeSet::new(), look.damaged.clone());
        self.metadata
            .all_blobs(async |blobs| {
                for (row, blob) in blobs {
                    if self.is_mine(&blob) {
                        let holders = blob.holders();
                        let is_there = |holder: &&u32| **holder != 0 && !look.away.contains(*holder);
                        let there = holders.iter().filter(is_there).count();
                        let is_narrow = blob.to_ref().is_some_and(|blob| self.fleet.is_narrow(&blob));
                        if there <= blob.k as usize {
                            critical.add(&blob);
                        } else if there < holders.len() || is_narrow {
                            reduced.add(&blob);
                        }
                    }
                    if let Some(patient) = self.examine(row, blob, &look) {
                        waiting.add(&patient.blob);
                        if patient.spare >= 0 {
                            spares.insert(patient.spare);
                            unseen.remove(&patient.id());
                        }
                    }
                }
                io::yield_if_needed().await;
            })
            .await?;
        // They were deleted, or can't be repaired.
        unseen.into_iter().for_each(|blob| self.bytes.forget_damaged(blob));
        self.counts.set(RepairCounts { reduced, critical, waiting, ..self.counts.get() });
        look.took = began.elapsed();
        Ok((look, spares))
    }

    /// Whether this core looks after a blob, which has bytes.
    fn is_mine(&self, blob: &BlobRecord) -> bool {
        let partition = u16::try_from(blob.partition).unwrap_or_default();
        self.bytes.core_of(partition) == self.bytes.core() && blob.size > 0
    }

    /// What this node has to do for a blob.
    fn examine(&self, row: Vec<u8>, blob: BlobRecord, look: &Look) -> Option<Patient> {
        if engine::canary!("parts-not-repaired") && matches!(key::decode(&row), Ok(RowKey::Part(..))) {
            return None;
        }
        let left_out = |holder: u32| holder == 0 && !engine::canary!("left-out-shard-not-repaired");
        let is_missing = |holder: &u32| left_out(*holder) || look.gone.contains(holder);
        let holders = blob.holders();
        let missing: Vec<usize> = (0..holders.len()).filter(|place| is_missing(&holders[*place])).collect();
        let spare = (holders.len() - missing.len()) as i64 - i64::from(blob.k);
        let damage = if look.damaged.contains(&DataId(blob.data_id.to_bytes())) {
            engine::reach!("damaged-blob-found");
            Damage::WriteAnew
        } else if !self.is_mine(&blob) {
            return None;
        } else if self.fleet.should_write_anew(&blob.to_ref()?) {
            Damage::WriteAnew
        } else {
            let partition = u16::try_from(blob.partition).ok()?;
            let takers = self.fleet.takers(partition, missing.len(), holders);
            let mine = takers.iter().position(|taker| *taker == self.fleet.number())?;
            Damage::Missing(*missing.get(mine)?)
        };
        Some(Patient { row, blob, damage, spare })
    }

    /// Returns when all have been tried, so that no later look finds what is being repaired.
    async fn treat_all(self: &Rc<Self>, patients: impl Iterator<Item = Patient>) {
        let turns = Semaphore::new(AT_ONCE);
        for patient in patients {
            let is_small = patient.blob.size <= SMALL_BLOB_BYTES as u64;
            let turn = turns.acquire(if is_small { 1 } else { AT_ONCE }).await;
            let repairer = self.clone();
            spawn(async move {
                repairer.treat(patient).await;
                drop(turn);
            });
        }
        turns.acquire(AT_ONCE).await;
    }

    async fn treat(&self, patient: Patient) {
        let (id, size) = (patient.id(), patient.blob.size);
        let Patient { row, blob, damage, .. } = patient;
        let repaired = match damage {
            Damage::Missing(place) => self.rebuild(&row, blob, place).await,
            Damage::WriteAnew => self.write_anew(&row, blob).await,
        };
        let (bucket, key) = name_of(&row).map(|name| (name.bucket(), name.key())).unwrap_or_default();
        match repaired {
            Ok(()) => {
                let mut counts = self.counts.get();
                counts.waiting.blobs = counts.waiting.blobs.saturating_sub(1);
                counts.waiting.bytes = counts.waiting.bytes.saturating_sub(size);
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

    async fn rebuild(&self, row: &[u8], old: BlobRecord, place: usize) -> Result<(), Error> {
        let nodes = self.fleet.holders(old.holders());
        let blob = old.to_ref().ok_or(Error::NotFound)?;
        let rebuilt = rebuild_shard(&self.bytes, &nodes, blob, place as u8, &self.pace).await?;
        engine::reach!("shard-rebuilt");
        let mut new = old.clone();
        new.nodes[place] = self.fleet.number().into();
        match self.metadata.see_through(change(row, old, new)?).await {
            Ok(Outcome::Done) => Ok(()),
            Err(raft::Error::OutcomeUnknown) => {
                rebuilt.keep();
                Err(Error::Busy("it is not known whether the shard counts"))
            }
            // The blob was deleted, or repaired meanwhile: perhaps here.
            outcome => {
                if let Err(error) = outcome {
                    tracing::warn!(%error, "cannot commit a rebuilt shard; the next scan checks its blob again");
                }
                self.doubts.fetch_add(1, Ordering::AcqRel);
                Ok(())
            }
        }
    }

    async fn write_anew(&self, row: &[u8], old: BlobRecord) -> Result<(), Error> {
        let blob = old.to_ref().ok_or(Error::NotFound)?;
        let _turn = self.bytes.copy_turn(blob.size).await;
        let placement = self.fleet.place(blob.partition)?;
        let [reading, writing] = [(); 2].map(|()| self.bytes.budget().yielding_holder());
        let nodes = self.fleet.holders(old.holders());
        // An encrypted blob stays so, and keeps its key, which this node need not know: it may be a client's.
        let key = Opener::new(&self.keys, None).key_of(&old).ok().flatten();
        let reader = BlobReader::new(&self.bytes, &nodes, &reading, blob, None, 0..blob.size);
        let mut reader = reader.as_stored(key);
        let data_id = self.metadata.new_data_id();
        let (size, plan) = (Some(blob.size), Plan::default());
        let mut writer =
            BlobWriter::new(&self.bytes, placement, &writing, blob.partition, data_id, size, plan)?;
        while let Some((tag, mut rest)) = reader.next_as_stored().await? {
            writer.take_tag(tag);
            self.pace.take(rest.len()).await;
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
        // If it is refused, apply has released the new blob.
        let outcome = self.metadata.commit_durable(durable, change(row, old, new)?).await;
        outcome.map(drop).map_err(|error| {
            tracing::warn!(%error, "cannot commit a re-encoded blob");
            Error::Busy("the commit failed")
        })
    }
}

/// The object whose blobs a row names.
pub fn name_of(row: &[u8]) -> Option<Name<'_>> {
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

fn change(row: &[u8], old: BlobRecord, new: BlobRecord) -> Result<Kind, Error> {
    let name = name_of(row).ok_or(Error::Invalid("a row without blobs"))?;
    let (bucket, key) = (name.bucket().to_owned(), name.key().to_owned());
    Ok(Kind::ChangeBlob(ChangeBlob { bucket, key, row: row.to_vec(), old, new }))
}
