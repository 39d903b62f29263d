//! Garbage-collects the shards that peers stored on this node and then abandoned. The job needs no scan, because it
//! checks only the [*arrivals*](engine::drives::Arrivals): the shards that peers have stored here, and that no command
//! has referred to yet. The [inventory](super::inventory) finds all other orphans.
//!
//! An *orphan* is a shard that no record references, and that no record ever will. The id under which a shard is
//! stored identifies the incarnation (one run of a node) that writes it. The shard's write has *ended* in two cases:
//! - A later incarnation of that node has started, or the node was removed, so no command of the writer can be applied
//!   any more.
//! - The writer reports that the write is no longer in flight.
//!
//! # Invariants
//!
//! 1. A shard is deleted only if its write has ended, and a read of the metadata that began after that point finds no
//!    reference to it. The shards of a writer that is unreachable therefore stay until it answers, restarts or is
//!    removed.
//! 2. No clock decides whether a shard is an orphan. Time only decides when the job checks.
//! 3. Before a shard is deleted, every core and the mirrors of the metadata have caught up with that read, so none of
//!    them holds an older record that refers to the shard.
//! 4. No round of checks begins while the metadata may be wrong ([`Context::keeps_orphans`]), and a shard whose blob
//!    has a corrupt record is kept.
//! 5. A shard is deleted only if it is still among the arrivals after the read barrier. Apply removes an arrival when a
//!    command refers to it, and leaves all arrivals to the inventory when a snapshot replaces the rows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use engine::ids::{DataId, Origin};
use engine::io::{Instant, now, unix_ms};
use engine::placement::group::BlobCount;

use super::{Context, Job, JobError, Next};
use crate::limits::ORPHAN_GC_INTERVAL;
use crate::telemetry::stats::JobProgress;

impl Context {
    /// Whether shards that the metadata does not refer to must be kept, because the metadata may be wrong.
    pub(super) fn keeps_orphans(&self) -> bool {
        let settings = self.metadata.settings();
        settings.is_recovering
            || unix_ms() < settings.keeps_orphans_until_ms
            || !self.metadata.is_trusted()
    }

    /// Returns the subset of `ids` that no command can newly reference from now on. Omits the ids whose writers are
    /// unreachable.
    pub(super) async fn ended_writes(
        &self,
        ids: impl Iterator<Item = DataId>,
    ) -> Result<BTreeSet<DataId>, JobError> {
        let incarnations = self.metadata.incarnations().await?;

        // The writes of an earlier incarnation have all ended. For the others, the writer must be queried.
        let mut ended = BTreeSet::new();
        let mut by_node = BTreeMap::<u16, Vec<DataId>>::new();
        for id in ids {
            match Origin::of(id.0)
                .filter(|(origin, _)| incarnations.get(&origin.node) == Some(&origin.incarnation))
            {
                Some((origin, _)) => by_node.entry(origin.node).or_default().push(id),
                None => {
                    ended.insert(id);
                }
            }
        }

        for (node, ids) in by_node {
            if !self.cluster.is_reachable(node) {
                continue;
            }
            match self.cluster.filter_in_flight(node, &ids).await {
                Ok(in_flight) => {
                    let in_flight = BTreeSet::from_iter(in_flight);
                    engine::reach!("orphans-of-a-live-writer", in_flight.len() < ids.len());
                    ended.extend(ids.into_iter().filter(|id| !in_flight.contains(id)));
                }
                // A node that is starting or stopping must not delay the decision about other nodes' shards.
                Err(error) => self.registry.job(OrphanGc::NAME).fail(&format_args!(
                    "cannot ask member {node} for its writes in flight: {error}"
                )),
            }
        }
        Ok(ended)
    }
}

/// The job that deletes abandoned arrivals.
pub struct OrphanGc {
    context: Context,
    checked_at: Instant,
    is_waiting: bool,
}

impl OrphanGc {
    /// Creates the job.
    pub fn new(context: Context) -> OrphanGc {
        OrphanGc {
            context,
            checked_at: now(),
            is_waiting: false,
        }
    }
}

impl Job for OrphanGc {
    const NAME: &'static str = "orphan-gc";

    async fn step(&mut self, progress: &Arc<JobProgress>) -> Result<Next, JobError> {
        if self.context.keeps_orphans() {
            return Ok(Next::Idle);
        }
        if self.checked_at.elapsed() < ORPHAN_GC_INTERVAL {
            return Ok(if self.is_waiting {
                Next::Wait
            } else {
                Next::Idle
            });
        }

        let context = &self.context;
        let arrivals = &self.context.shards.node_drives().arrivals;
        let shards = arrivals.older_than(ORPHAN_GC_INTERVAL);
        self.checked_at = now();
        self.is_waiting = !shards.is_empty();
        if shards.is_empty() {
            return Ok(Next::Idle);
        }

        // Learn which writes have ended before looking for references. The read barrier then makes every reference that
        // those writes have committed visible.
        let ended = context
            .ended_writes(shards.iter().map(|shard| shard.data_id))
            .await?;
        context.metadata.read_barrier().await?;

        let mut orphans = BTreeMap::<_, Vec<_>>::new();
        for shard in shards {
            if !ended.contains(&shard.data_id) {
                continue;
            }

            // The barrier may have applied the command that refers to the shard, which removes the shard from the
            // arrivals. The lookup below cannot replace this check. It searches by blob id, and a shard that repair has
            // moved here is stored under another id.
            if !arrivals.contains(shard) {
                continue;
            }

            let found = context
                .metadata
                .find_blob(shard.partition, shard.data_id)
                .await;
            if let Err(error @ raft::Error::Corrupt { .. }) = &found {
                progress.fail(&format_args!(
                    "cannot tell whether blob {} is an orphan, so it is kept: {error}",
                    shard.data_id
                ));
                arrivals.remove(shard.drive, shard.data_id);
                continue;
            }

            let referenced_blob = found?;
            let is_referenced = referenced_blob.is_some_and(|(_, blob)| {
                blob.shards().any(|address| {
                    address.drive == shard.drive && address.stored_as == shard.data_id
                })
            });
            if is_referenced {
                arrivals.remove(shard.drive, shard.data_id);
            } else {
                orphans
                    .entry(shard.drive)
                    .or_default()
                    .push((shard.partition, shard.data_id));
            }
        }

        // A core that lags may still hand out a record that refers to one of these shards.
        context.metadata.wait_for_cores().await?;
        context.metadata.permit_deletes().await?;

        for (id, shards) in orphans {
            let drive = context.shards.drive(id);
            let Some(drive) = drive.filter(|drive| !drive.shared().is_opening()) else {
                continue;
            };

            debug_assert!(
                shards.iter().all(|(_, data_id)| ended.contains(data_id)),
                "only a shard whose write has ended is deleted"
            );
            if let Err(error) = drive.delete_orphans(shards.iter().copied()).await {
                progress.fail(&format_args!(
                    "cannot delete orphans on {}: {error}",
                    drive.id()
                ));
                drive.disk().note_orphans();
            }

            for (_, data_id) in &shards {
                arrivals.remove(drive.id(), *data_id);
            }
            progress.add(BlobCount {
                blobs: shards.len() as u64,
                bytes: 0,
            });
        }
        Ok(Next::Wait)
    }
}
