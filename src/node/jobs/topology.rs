//! The leader's maintenance of drives and settings. The job:
//! - marks a drive out once it has been missing or faulty for the out delay, and marks it in again when it works;
//! - removes retired drives once they are empty;
//! - ends `optimize` once it is complete;
//! - takes removed members out of the reclaim queue, which lists the shards that each member has yet to delete.
//!
//! Whole nodes are marked out by the Raft group itself.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use engine::io::now;
use engine::placement::DriveId;
use raft::state::cluster::outage::{Observation, OutageClock};
use raft::state::cluster::topology::staying_drives;
use raft::state::command::{ChangeSettings, ChangeTopology, CommandKind, Outcome, TopologyChange};
use raft::state::record::{DriveRecord, DriveState, MemberState};

use super::{Context, Job, JobError, Next};
use crate::telemetry::stats::JobProgress;

/// The job. It runs on core 0, and works only while this node is the leader.
pub struct TopologyMaintenance {
    context: Context,
    group: raft::Node,
    /// How long each drive has been faulty. These clocks also run while this node is a follower.
    outages: BTreeMap<DriveId, OutageClock>,
    /// The removed members that this job has already taken out of the reclaim queue.
    reclaimed: BTreeSet<u16>,
}

impl TopologyMaintenance {
    /// Creates the job.
    pub fn new(context: Context, group: raft::Node) -> TopologyMaintenance {
        TopologyMaintenance {
            context,
            group,
            outages: BTreeMap::new(),
            reclaimed: BTreeSet::new(),
        }
    }

    /// Returns the change that a drive's record needs, if any.
    fn needed_change(&mut self, id: DriveId, drive: &DriveRecord) -> Option<ChangeTopology> {
        let Context {
            metadata,
            cluster,
            registry,
            ..
        } = &self.context;
        let command = |change: TopologyChange| ChangeTopology {
            node: id.node().into(),
            drive: Some(drive.number),
            change: change.into(),
            ..ChangeTopology::default()
        };

        if drive.state() == DriveState::Draining && drive.is_retired {
            // Apply checks again that the drive is empty.
            if registry.redundancy().drives.contains_key(&id) {
                return None;
            }
            let mut remove = command(TopologyChange::Remove);
            // `hamster drive add` may reinstate this drive before the command is applied. Apply detects that by
            // comparing the drives with this list.
            remove.expected_drives = staying_drives(&cluster.layout());
            return Some(remove);
        }

        let status = cluster.drive_status(id)?;
        let delay = metadata.settings().out_delay();
        let observation = match drive.state() {
            DriveState::Out => Observation::Out,
            DriveState::Active if status.fault.is_some() => Observation::Down,
            DriveState::Active => Observation::Up,
            DriveState::Draining | DriveState::Removed => return None,
        };
        let clock = self
            .outages
            .entry(id)
            .or_insert_with(|| OutageClock::resume(drive.outage_ms, now()));
        clock.observe(observation, now(), delay);

        let works = status.fault.is_none() && status.is_verified && !status.is_unstable;
        if observation == Observation::Out && works {
            return Some(command(TopologyChange::MarkIn));
        }
        if clock.is_overdue(delay) {
            return Some(command(TopologyChange::MarkOut));
        }

        let outage_ms = clock.to_save(drive.outage_ms, delay)?;
        Some(ChangeTopology::save_outage(
            id.node(),
            Some(drive.number),
            outage_ms,
        ))
    }

    /// Ends `optimize` once all blobs have its profile, or the cluster's profile has changed.
    async fn end_optimize(&self) -> Result<(), JobError> {
        let Context {
            metadata, cluster, ..
        } = &self.context;
        let Some(profile) = metadata.settings().optimize_to else {
            return Ok(());
        };

        let layout = cluster.layout();
        let mut is_done = true;
        if layout.is_optimizing() {
            metadata
                .census()
                .for_each(
                    |_| true,
                    |group, _| is_done &= group.profile == layout.wanted_profile(&group),
                )
                .await;
        }

        if is_done {
            let end = ChangeSettings {
                end_optimize: Some(profile),
                ..ChangeSettings::default()
            };
            metadata
                .commit(CommandKind::ChangeSettings(Box::new(end)))
                .await?;
        }
        Ok(())
    }
}

impl Job for TopologyMaintenance {
    const NAME: &'static str = "upkeep";

    async fn step(&mut self, _: &Arc<JobProgress>) -> Result<Next, JobError> {
        let metadata = self.context.metadata.clone();

        // Followers observe the drives too, so that their outage clocks are current if they become the leader.
        let mut commands = Vec::new();
        let members = metadata.members();
        for member in members.iter().filter(|member| member.record.is_counted()) {
            for drive in &member.record.drives {
                let id = DriveId::new(member.number, drive.number as u16);
                if let Some(command) = self.needed_change(id, drive) {
                    commands.push(command);
                }
            }
        }
        if !self.group.is_leader() {
            return Ok(Next::Idle);
        }

        for command in commands {
            // If apply rejects the command, it was based on outdated information.
            let outcome = metadata
                .commit(CommandKind::ChangeTopology(command.clone()))
                .await?;
            engine::reach!(
                "drive-out-or-back",
                matches!(
                    command.change(),
                    TopologyChange::MarkOut | TopologyChange::MarkIn
                )
            );
            if outcome != Outcome::Done {
                tracing::debug!(
                    member = command.node,
                    drive = command.drive,
                    "a change of a drive was refused: {outcome}"
                );
            }
        }

        self.end_optimize().await?;

        for member in members.iter() {
            let is_removed = member.record.state() == MemberState::Removed;
            if is_removed && !self.reclaimed.contains(&member.number) {
                metadata.reclaim_for_removed(member.number).await?;
                self.reclaimed.insert(member.number);
            }
        }
        Ok(Next::Idle)
    }
}
