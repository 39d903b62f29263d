//! Recovers a single node from its drives without an operator, if they prove that no acknowledged write is lost.
//!
//! The old data directory may only have been unmounted. The recovery therefore raises the epoch on the drives before it
//! ends, after which that directory counts as outdated, and is restored in its turn.

use std::path::PathBuf;

use raft::state::kv::Reader;
use raft::state::read;
use raft::state::record::DriveState;

use super::{Confirmation, Recovery, RecoveryOptions, sources};
use crate::config::Config;
use crate::data_dir::{DataDir, drives, user};
use crate::error::{Error, Result};
use crate::identity::{self, NodeRecord};
use crate::node::checks;
use crate::text::counted;

/// Restores a data directory that holds no node, if its `--drive` flags name the drives of a single node.
///
/// # Errors
/// As for [`restore`].
pub fn restore_if_lost(config: &Config) -> Result<()> {
    if !identity::is_absent(&config.data_dir) {
        return Ok(());
    }
    let Some(node) = drives::owner(&config.drives)? else {
        return Ok(());
    };
    checks::choose_io(config.io, 1)?;
    if epoch_of_copies(&config.drives, &node)?.is_none() {
        return Ok(());
    }
    user::refuse_root(&config.data_dir, &config.drives)?;
    let data = DataDir::lock(&config.data_dir)?;
    let problem = format!("{} holds no node, but its drives do", data.path().display());
    restore(&data, &config.drives, &problem)
}

/// Returns the epoch of the metadata on these drives, if the node with this id kept every acknowledged write on them.
pub fn epoch_of_copies(paths: &[PathBuf], node: &[u8]) -> Result<Option<u32>> {
    let roster = sources::survey(paths, node)?.roster;
    Ok(roster
        .filter(|roster| roster.is_only_voter)
        .map(|roster| roster.epoch))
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
    tracing::error!("{problem}: restoring the metadata from the drives");
    let options = RecoveryOptions {
        drives: paths,
        ..RecoveryOptions::default()
    };
    let recovery = Recovery::plan(data, &options)?;
    if let Some(doubt) = recovery.doubt() {
        let advice = if recovery.rivals.is_empty() {
            "Mount whatever is missing. To accept the loss of the latest writes instead, run \
             `hamster recover --force`"
        } else {
            "To compare them, run `hamster recover`"
        };
        return Err(Error::refused(format!(
            "{problem}, and {doubt}. {advice} with the same --data-dir and --drive flags"
        )));
    }
    let totals = recovery.run(Confirmation::Unnecessary)?.totals;
    tracing::warn!(
        "restored the metadata of {} with every acknowledged write",
        counted(totals.objects, "object")
    );
    Ok(())
}
