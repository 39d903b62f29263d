//! Recovers a single node from its drives without an operator, if they prove that no acknowledged write is lost.
//!
//! The old data directory may only have been unmounted. The recovery therefore raises the epoch on the drives before it
//! ends, after which that directory counts as outdated, and is restored in its turn.

use std::path::{Path, PathBuf};

use raft::state::kv::Reader;
use raft::state::read;
use raft::state::record::DriveState;

use super::{Confirmation, Recovery, RecoveryOptions, sources};
use crate::checks;
use crate::config::Config;
use crate::data_dir::{DataDir, drives, user};
use crate::error::{Error, Result};
use crate::identity::{self, NodeRecord};
use crate::recovery::phase::Phase;
use crate::text::counted;

/// Restores a data directory that holds no node, if its `--drive` flags name the drives of a single node.
///
/// # Errors
/// As for [`restore`].
pub fn restore_if_lost(config: &Config) -> Result<()> {
    // The start itself explains a directory that cannot be read.
    if matches!(Phase::read(&config.data_dir), Ok(Phase::Restoring)) {
        return resume(config);
    }
    if !identity::is_absent(&config.data_dir) {
        return Ok(());
    }
    let Some(node) = drives::owner(&config.drives)? else {
        return Ok(());
    };
    checks::choose_io(config.io, 1)?;
    if epoch_of_copies(&config.drives, &node).is_none() {
        return Ok(());
    }
    user::refuse_root(&config.data_dir, &config.drives)?;
    let data = DataDir::lock(&config.data_dir)?;
    let problem = format!("{} holds no node, but its drives do", data.path().display());
    restore(&data, &config.drives, &problem)
}

/// Repeats a restoration that was interrupted. It has not changed the copies on the drives.
fn resume(config: &Config) -> Result<()> {
    checks::choose_io(config.io, 1)?;
    user::refuse_root(&config.data_dir, &config.drives)?;
    let data = DataDir::lock(&config.data_dir)?;
    let paths = [&config.drives[..], &data.drive_paths()].concat();
    let node = drives::owner(&paths)?.unwrap_or_default();
    let manifest = sources::survey(&paths, &node).manifest;
    let options = RecoveryOptions {
        drives: &config.drives,
        timeline: manifest.map(|manifest| manifest.timeline),
        ..RecoveryOptions::default()
    };
    restore_with(&data, &options, "a restoration was interrupted")
}

/// Returns the epoch of the metadata on these drives, if the node with this id kept every acknowledged write on them.
pub fn epoch_of_copies(paths: &[PathBuf], node: &[u8]) -> Option<u32> {
    let manifest = sources::survey(paths, node).manifest?;
    manifest.is_only_voter.then_some(manifest.epoch)
}

/// Returns one of `paths` that holds a drive which was absent when the node restored itself. It may have other metadata.
pub fn late_drive(
    data: &DataDir,
    paths: &[PathBuf],
    node: &NodeRecord,
    rows: &impl Reader,
) -> raft::Result<Option<PathBuf>> {
    let unclaimed = data.unclaimed_drives();
    let recoveries = read::recoveries(rows)?;
    if unclaimed.is_empty() || !recoveries.last().is_some_and(|last| last.is_automatic) {
        return Ok(None);
    }
    let mut present = drives::of_node(paths, &node.node);
    let mut members = read::members(rows)?;
    members.retain(|member| member.number == node.number());
    for drive in members.iter().flat_map(|member| &member.record.drives) {
        if drive.state() == DriveState::Removed {
            present.remove(&drive.number);
        }
    }
    Ok(unclaimed
        .iter()
        .find_map(|(number, _)| present.remove(number)))
}

/// Recovers the node, because of this `problem`. `paths` are the values of `--drive`.
///
/// # Errors
/// Writes might be lost, which needs an operator's consent; or another process uses the drives.
pub fn restore(data: &DataDir, paths: &[PathBuf], problem: &str) -> Result<()> {
    let options = RecoveryOptions {
        drives: paths,
        ..RecoveryOptions::default()
    };
    restore_with(data, &options, problem)
}

/// Like [`restore`], for an intact node with a [`late_drive`]. If too few drives are there for that, the node goes on
/// without that drive.
pub fn take_in_late_drive(data: &DataDir, paths: &[PathBuf], problem: &str) -> Result<()> {
    let options = RecoveryOptions {
        drives: paths,
        ..RecoveryOptions::default()
    };
    let recovery = Recovery::plan(data, &options)?;
    if recovery.divergent_timelines.is_empty()
        && let Some(doubt) = recovery.possible_data_loss()
    {
        tracing::error!(
            "{problem}, and {doubt}. To use that drive, stop the node and name it to `hamster recover`"
        );
        return Ok(());
    }
    tracing::warn!("{problem}: restoring the metadata again");
    run_if_lossless(recovery, problem)
}

fn restore_with(data: &DataDir, options: &RecoveryOptions<'_>, problem: &str) -> Result<()> {
    tracing::error!("{problem}: restoring the metadata from the drives");
    let recovery = Recovery::plan(data, options)?;
    let added = added_drives(&recovery)?;
    if added.is_empty() {
        return run_if_lossless(recovery, problem);
    }
    drop(recovery);
    let paths = [options.drives, &added].concat();
    let options = RecoveryOptions {
        drives: &paths,
        ..*options
    };
    run_if_lossless(Recovery::plan(data, &options)?, problem)
}

/// Returns the drives that the metadata names and the flags do not, as after `hamster drive add`. Returns none if a drive
/// in the flags has another path than before: it may be a copy, and the others may still be the original node's.
fn added_drives(recovery: &Recovery<'_>) -> Result<Vec<PathBuf>> {
    let node = &recovery.node.node;
    let recorded = recovery.survivor()?.record.drives;
    let is_in_place = |path: &PathBuf| {
        let absolute = std::path::absolute(path);
        absolute.is_ok_and(|path| recorded.iter().any(|drive| path == Path::new(&drive.path)))
    };
    let given = drives::of_node(recovery.drives, node);
    if given.is_empty() || !given.values().all(is_in_place) {
        return Ok(Vec::new());
    }
    let added = drives::of_node(&recovery.unclaimed_drives(), node);
    Ok(added.into_values().collect())
}

fn run_if_lossless(recovery: Recovery<'_>, problem: &str) -> Result<()> {
    if let Some(doubt) = recovery.possible_data_loss() {
        let advice = if recovery.divergent_timelines.is_empty() {
            "Mount all of its drives, and give each with --drive. To accept the loss of the latest \
             writes instead, run `hamster recover --force`"
        } else {
            "To compare them, run `hamster recover`"
        };
        return Err(Error::refused(format!(
            "{problem}, and {doubt}. {advice} with the same --data-dir and --drive flags"
        )));
    }
    let summary = recovery.run(Confirmation::Unnecessary)?;
    let extent = if summary.position().is_unconfirmed() {
        "every write since the unconfirmed recovery"
    } else {
        "every acknowledged write"
    };
    let objects = counted(summary.totals.objects, "object");
    tracing::warn!("restored the metadata of {objects} with {extent}");
    Ok(())
}
