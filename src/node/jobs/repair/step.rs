//! Takes one step of the planner for one blob. It writes the new shards, and then commits the record that refers to
//! them. Apply releases the old shards, or the new shards if the record has changed in the meantime.

use std::sync::Arc;

use engine::blob::read::BlobReader;
use engine::blob::rebuild::{Reads, Target, rebuild_shard};
use engine::blob::write::BlobWriter;
use engine::drives::{Integrity, UnconfirmedShard};
use engine::erasure::StripeLayout;
use engine::frame::framed_len;
use engine::hash::Plan;
use engine::io::now;
use engine::limits::SMALL_BLOB_BYTES;
use engine::placement::plan::{Action, Condition, Reason, Step};
use engine::placement::{DriveId, Profile};
use engine::shard::{BlobRef, Durable, LocalDrive};
use raft::state::command::Outcome;
use raft::state::generation::REMOTE_MOVE_GENERATION;
use raft::state::record::BlobRecord;
use s3::request::encryption::KeyResolver;

use super::Repairer;
use crate::jobs::{Context, JobError, change_blob};
use crate::telemetry::stats::JobProgress;

/// Rebalancing leaves this many times a drive's reserve free, for clients and for repair.
const REBALANCE_RESERVES: u64 = 2;
/// The minimum that a blob is charged by the rate limiter, bytes. Its header and its log entry take about this much.
const CHARGE_BYTES_MIN: usize = 1024;

/// The stored size of one shard, bytes.
fn shard_bytes(blob: &BlobRef, index: u8) -> u64 {
    let layout = StripeLayout {
        profile: blob.profile,
        size: blob.size,
    };
    framed_len(layout.shard_payload(blob.shard_at(index)))
}

/// Returns the bytes that are taken from the rate limiter before a step is started.
///
/// A small blob is charged in full. A re-encoding is charged for its first bytes, because it would otherwise reach the
/// limiter only after its first read, and many re-encodings could start in that time.
pub(super) fn charge_in_advance(action: &Action, blob_bytes: u64) -> Option<usize> {
    if blob_bytes <= SMALL_BLOB_BYTES as u64 {
        return Some((blob_bytes as usize).max(CHARGE_BYTES_MIN));
    }
    match action {
        Action::Reencode { .. } => Some(SMALL_BLOB_BYTES),
        Action::Move { .. } => None,
    }
}

/// Whether a shard of this size would cut into the space that rebalancing must leave free.
fn is_almost_full(drive: &LocalDrive, shard_bytes: u64) -> bool {
    let disk = drive.disk();
    disk.unclaimed_bytes() < REBALANCE_RESERVES * disk.reserve_bytes() + shard_bytes
}

impl Repairer {
    /// Takes a step for the blob that `row` references. Returns whether the new record was committed.
    pub(super) async fn execute_step(
        &self,
        step: &Step,
        row: &[u8],
        old: BlobRecord,
        reads: Reads,
        progress: &Arc<JobProgress>,
    ) -> Result<bool, JobError> {
        let blob = old.to_ref().ok_or("the blob's record is out of range")?;
        let fallback_action = self.fallback_action(step, &old);
        let action = fallback_action.as_ref().unwrap_or(&step.action);
        let (durable, new) = match action {
            Action::Move { shard, to } => {
                self.move_shard(
                    &old,
                    blob,
                    (*shard as u8, *to),
                    step.reason,
                    reads,
                    progress,
                )
                .await?
            }
            Action::Reencode { profile, to } => {
                // `reads` may hold memory, and the re-encoding waits for memory of its own.
                drop(reads);
                self.reencode(&old, blob, *profile, to, progress).await?
            }
        };

        let change = change_blob(row, old, new);
        let began = now();
        let outcome = self
            .context
            .metadata
            .commit_durable(durable, change, raft::CancellationToken::NEVER)
            .await?;
        self.batching.note_commit(began, now());

        if let Action::Move { to, .. } = *action {
            self.read_back_if_doubtful(UnconfirmedShard {
                drive: to,
                partition: blob.partition,
                data_id: blob.data_id,
            });
        }
        Ok(outcome == Outcome::Done)
    }

    /// Queues a new shard for verification if its drive has recently returned many corrupt shards. A drive that
    /// corrupts everything is then reported immediately, and not only after the next scrub.
    fn read_back_if_doubtful(&self, shard: UnconfirmedShard) {
        let drives = self.context.shards.node_drives();
        let integrity = drives
            .get(shard.drive)
            .map(|drive| drive.disk.fault_counts().integrity());
        if matches!(integrity, Some(Integrity::Suspect | Integrity::Scarred)) {
            // If the queue of suspects is full, it drops the shard. That is harmless, because the queued shards are
            // enough to judge the drive.
            drives.suspects.add(shard);
        }
    }

    /// Whether a drive has room for a shard of a repair.
    fn has_room(&self, id: DriveId, shard_bytes: u64) -> bool {
        self.context
            .cluster
            .drive_status(id)
            .is_none_or(|status| status.fits_repair(shard_bytes))
    }

    /// Whether a drive's node keeps a shard that this node moves to it. A node of version 0.4 takes such a shard for an
    /// orphan, and deletes it.
    fn keeps_moved_shards(&self, id: DriveId) -> bool {
        let members = self.context.metadata.members();
        let owner = members.iter().find(|member| member.number == id.node());
        id.node() == self.context.cluster.number()
            || owner.is_some_and(|owner| owner.record.generation >= REMOTE_MOVE_GENERATION)
    }

    /// Returns another action for a blob whose new shards are too large for the drives of `step`. The planner does not
    /// know the sizes of blobs, so it would keep choosing the same drives. Returns `None` if the shards fit, if the
    /// step is less urgent than a drain, or if there is no alternative.
    fn fallback_action(&self, step: &Step, blob: &BlobRecord) -> Option<Action> {
        let group = blob.group()?;
        let (profile, targets) = match &step.action {
            Action::Move { to, .. } => (group.profile, std::slice::from_ref(to)),
            Action::Reencode { profile, to } => (*profile, &to[..]),
        };
        let shard_bytes = framed_len(blob.size.div_ceil(profile.k.into()));
        if step.reason > Reason::Drain || targets.iter().all(|id| self.has_room(*id, shard_bytes)) {
            return None;
        }

        // Plan again, and treat every drive that cannot take this shard as full.
        let mut topology = self.context.cluster.topology();
        for (drive, condition) in topology
            .layout
            .drives()
            .iter()
            .zip(&mut topology.conditions)
        {
            if matches!(condition, Condition::Up | Condition::AlmostFull)
                && !(self.has_room(drive.id, shard_bytes) && self.keeps_moved_shards(drive.id))
            {
                *condition = Condition::Full;
            }
        }
        let other = topology
            .plan(&group)
            .filter(|other| other.reason <= Reason::Drain)?;
        Some(other.action)
    }

    async fn move_shard(
        &self,
        old: &BlobRecord,
        blob: BlobRef,
        (index, to): (u8, DriveId),
        reason: Reason,
        reads: Reads,
        progress: &Arc<JobProgress>,
    ) -> Result<(Durable, BlobRecord), JobError> {
        let Context {
            metadata,
            shards,
            cluster,
            ..
        } = &self.context;

        let drive = cluster.drive(to);
        let size = shard_bytes(&blob, index);
        if matches!(reason, Reason::Rebalance | Reason::Transition)
            && shards
                .drive(to)
                .is_some_and(|local_drive| is_almost_full(&local_drive, size))
        {
            let advice = if reason == Reason::Transition {
                "Add drives of its class, or delete objects"
            } else {
                "If other nodes have more room, lower its node's capacity with `hamster tune`; \
                 otherwise add a drive, or delete objects"
            };
            return Err(format!("{to} is almost full. {advice}").into());
        }
        if !self.has_room(to, size) {
            return Err(format!(
                "{to} has no room for the shard ({size} bytes), and no other drive may take it. \
                 Add a drive or delete objects. During an upgrade from 0.4, upgrade a node that has room"
            )
            .into());
        }

        engine::reach!("moved-to-its-class", reason == Reason::Transition);
        let stored_as = metadata.new_data_id();
        let holders = cluster.holders(old.shards());
        let target = Target {
            index,
            drive,
            stored_as,
        };
        let durable = rebuild_shard(shards, &holders, blob, target, &self.limiter, reads).await?;

        engine::reach!("shard-rebuilt");
        progress.add_traffic(0, size);
        Ok((durable, old.with_shard(index.into(), to, stored_as)))
    }

    async fn reencode(
        &self,
        old: &BlobRecord,
        blob: BlobRef,
        profile: Profile,
        to: &[DriveId],
        progress: &JobProgress,
    ) -> Result<(Durable, BlobRecord), JobError> {
        let Context {
            metadata,
            shards,
            cluster,
            ..
        } = &self.context;

        let _permit = shards.copy_permit(blob.size).await;
        let reading = shards.budget().background_holder();
        let writing = shards.budget().background_holder();

        // An encrypted blob stays encrypted with the same key. This node need not know the key, which may be a
        // client's.
        let key = KeyResolver::new(&self.keys, None)
            .data_key(old)
            .ok()
            .flatten();
        let reader = BlobReader::new(
            shards,
            &cluster.holders(old.shards()),
            &reading,
            blob,
            None,
            0..blob.size,
        );
        let mut reader = reader.as_stored(key);

        let data_id = metadata.new_data_id();
        let placement = cluster.place_on(profile, to)?;
        let mut writer = BlobWriter::new(
            shards,
            placement,
            &writing,
            blob.partition,
            data_id,
            Some(blob.size),
            Plan::default(),
        )?;

        // The first bytes were charged before the step started: see `charge_in_advance`.
        let mut prepaid_bytes = SMALL_BLOB_BYTES;
        while let Some((tag, block)) = reader.next_as_stored().await? {
            progress.add_traffic(block.len() as u64, 0);
            let covered = prepaid_bytes.min(block.len());
            prepaid_bytes -= covered;
            if blob.size > SMALL_BLOB_BYTES as u64 && covered < block.len() {
                self.limiter.acquire(block.len() - covered).await;
            }
            writer.write_as_stored(tag, block).await?;
        }

        let durable = writer.finish().await?.0.store().await?;
        // Require every new shard, because the old shards may tolerate more failures than an incomplete set of new
        // shards.
        if durable.drives().contains(&DriveId::NONE) {
            return Err("a drive did not store its shard".into());
        }

        engine::reach!("blob-written-anew");
        let stored = durable.blob();
        let written = (0..profile.shards() as u8)
            .map(|index| shard_bytes(&stored, index))
            .sum();
        progress.add_traffic(0, written);

        let mut new = BlobRecord {
            data_id: data_id.0.into(),
            k: stored.profile.k.into(),
            m: stored.profile.m.into(),
            codec: stored.codec.into(),
            ..old.clone()
        };
        new.set_drives(durable.drives());
        if let Some(key) = &mut new.key {
            key.encrypted_as.get_or_insert(old.data_id);
        }
        Ok((durable, new))
    }
}
