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

/// Abandons the Raft log and the metadata store of a `member` that was on `old_timeline`, and claims its `drives` for
/// the cluster's `timeline`. The logs on the disks that are mounted now are recorded as abandoned, so they no longer
/// prevent startup. A diverged log on a disk that is mounted later still prevents it.
///
/// # Errors
/// Fails if the data directory cannot be written. The readmission can then be repeated.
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
        // The timeline history is stored with the new log, so move the old log to `replaced/` first.
        data.prepare_start()?;
        save_history(data, &history)?;
    }
    Ok(())
}
