//! The leader's upkeep of drives and settings: marks a drive out once it has been missing or faulty for the out delay, and in
//! again when it works; removes retired drives once they are empty; ends `optimize`; and takes removed members out of the
//! reclaim queue. Whole nodes are marked out by the Raft group itself.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use engine::io::{Instant, now};
use engine::placement::DriveId;
use raft::state::command::{ChangeSettings, ChangeTopology, CommandKind, Outcome, TopologyChange};
use raft::state::record::{DriveRecord, DriveState, MemberState};

use super::{Context, Job, JobError, Next};
use crate::telemetry::metrics::JobProgress;

/// The job. It runs on core 0, and works only while this node is the leader.
pub struct Upkeep {
    context: Context,
    group: raft::Node,
    /// When this node first saw each drive's fault. It counts while following too, so that an election does not restart it.
    faulty_since: BTreeMap<DriveId, Instant>,
    /// The removed members that are known to be in no reclaim row.
    reclaimed: BTreeSet<u16>,
}

impl Upkeep {
    /// Creates the job.
    pub fn new(context: Context, group: raft::Node) -> Upkeep {
        Upkeep { context, group, faulty_since: BTreeMap::new(), reclaimed: BTreeSet::new() }
    }

    /// Returns the change that a drive needs.
    fn change_of(&mut self, id: DriveId, drive: &DriveRecord) -> Option<TopologyChange> {
        let Context { metadata, cluster, registry, .. } = &self.context;
        if drive.state() == DriveState::Draining && drive.is_retired {
            // Apply checks that again.
            return (!registry.redundancy().drives.contains_key(&id)).then_some(TopologyChange::Remove);
        }
        let status = cluster.drive_status(id)?;
        if status.fault.is_none() {
            self.faulty_since.remove(&id);
            return (drive.state() == DriveState::Out && status.is_verified)
                .then_some(TopologyChange::MarkIn);
        }
        let is_overdue =
            self.faulty_since.entry(id).or_insert_with(now).elapsed() > metadata.settings().out_delay();
        (drive.state() == DriveState::Active && is_overdue).then_some(TopologyChange::MarkOut)
    }

    /// Ends `optimize` once all blobs have its profile, or the cluster's profile has changed.
    async fn end_optimize(&self) -> Result<(), JobError> {
        let Context { metadata, cluster, .. } = &self.context;
        let (Some(profile), layout) = (metadata.settings().optimize_to, cluster.layout()) else {
            return Ok(());
        };
        let mut is_done = true;
        if layout.is_optimizing() {
            metadata
                .census()
                .for_each(|_| true, |group, _| is_done &= group.profile == group.wanted(layout.profile()))
                .await;
        }
        if is_done {
            let end = ChangeSettings { end_optimize: Some(profile), ..ChangeSettings::default() };
            metadata.commit(CommandKind::ChangeSettings(end)).await?;
        }
        Ok(())
    }
}

impl Job for Upkeep {
    const NAME: &'static str = "upkeep";

    async fn step(&mut self, _: &Arc<JobProgress>) -> Result<Next, JobError> {
        let (metadata, mut commands) = (self.context.metadata.clone(), Vec::new());
        let members = metadata.members();
        for member in members.iter().filter(|member| member.record.is_counted()) {
            for drive in &member.record.drives {
                let Some(change) = self.change_of(DriveId::new(member.number, drive.number as u16), drive)
                else {
                    continue;
                };
                let (node, drive) = (member.number.into(), Some(drive.number));
                commands.push(ChangeTopology {
                    node,
                    drive,
                    change: change.into(),
                    ..ChangeTopology::default()
                });
            }
        }
        if !self.group.is_leader() {
            return Ok(Next::Idle);
        }
        for command in commands {
            // A refusal means that this node's view was out of date.
            let outcome = metadata.commit(CommandKind::ChangeTopology(command.clone())).await?;
            engine::reach!("drive-out-or-back", command.change() != TopologyChange::Remove);
            if outcome != Outcome::Done {
                tracing::debug!(?command, ?outcome, "a change of a drive was refused");
            }
        }
        self.end_optimize().await?;
        for member in members.iter().filter(|member| member.record.state() == MemberState::Removed) {
            if !self.reclaimed.contains(&member.number) {
                metadata.reclaim_for_removed(member.number).await?;
                self.reclaimed.insert(member.number);
            }
        }
        Ok(Next::Idle)
    }
}
