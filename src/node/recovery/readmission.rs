//! Prepares the disks of a member that the cluster has readmitted.

use std::path::PathBuf;

use raft::offline::TimelineHistory;
use raft::state::record::MemberRecord;

use super::phase::IncarnationLogFate;
use super::replaced::request_resync;
use super::sources;
use super::store::save_history;
use crate::data_dir::DataDir;
use crate::error::Result;

/// Gives up the log and the store of a `member` that was on `old_timeline`, and takes over its `drives` for the cluster's
/// `timeline`. The logs on the present disks no longer stop a startup, but a diverged one that turns up later does.
///
/// # Errors
/// The data directory cannot be written. The readmission can be repeated.
pub fn prepare_disks(
    data: &DataDir,
    member: &MemberRecord,
    drives: &[PathBuf],
    old_timeline: u64,
    timeline: u64,
) -> Result<()> {
    let paths = [drives, &data.drive_paths()].concat();
    let survey = sources::survey(&paths, &member.node_id.to_bytes());
    let mut history = TimelineHistory::of_timeline(timeline);
    history.abandon_all(sources::all_tips(data, old_timeline, &survey)?);

    request_resync(data.path(), IncarnationLogFate::Discard)?;
    data.adopt_drives(member, drives)?;

    if history != TimelineHistory::of_timeline(timeline) {
        // The history belongs to the new log, so move the old log away first.
        data.prepare_start()?;
        save_history(data, &history)?;
    }
    Ok(())
}
