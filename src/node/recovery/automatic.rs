//! Restores a single-node cluster from its own disks without an operator, if the disks prove that no acknowledged write
//! is lost.
//!
//! The old data directory may only have been unmounted, and the drives may be old clones. A restore therefore begins a
//! new timeline, and changes nothing on the drives. If the absent disks return, their timeline is compared with the new
//! one. The [parent module](super) defines the terms.

use std::path::{Path, PathBuf};

use raft::offline::PossibleLoss;

use super::decision::{Contents, Decision, Facts, NextStep, Reason, decide};
use super::phase::Phase;
use super::{Confirmation, Recovery, RecoveryOptions, sources};
use crate::checks;
use crate::config::Config;
use crate::config::master_keys::KeySource;
use crate::data_dir::{DataDir, drives, refuse_drive, user};
use crate::error::{Error, Result};
use crate::identity;
use crate::text::counted;

/// Restores a data directory that holds no node, if its `--drive` flags name the drives of a single node. Also repeats
/// a restore that was interrupted. Call it before the identity is loaded.
///
/// # Errors
/// Fails if writes might be lost, which needs an operator's consent, or if another process is using the drives.
pub fn restore_if_lost(config: &Config) -> Result<()> {
    refuse_drive(&config.data_dir)?;

    // An unreadable directory is left to the rest of startup, which reports the cause.
    let contents = if matches!(Phase::read(&config.data_dir), Ok(Phase::Restoring)) {
        Contents::InterruptedRestore
    } else if identity::is_absent(&config.data_dir) {
        Contents::NoNode
    } else {
        return Ok(());
    };

    let node = drives::owner(&config.drives)?;
    if node.is_none() && contents == Contents::NoNode {
        return Ok(());
    }

    checks::choose_io(config.io, 1)?;
    let facts = Facts {
        contents,
        has_peers: false,
        is_unconfirmed: false,
        survey: &sources::survey(&config.drives, &node.unwrap_or_default()),
    };
    let Decision::Restore(reason) = decide(facts) else {
        return Ok(());
    };

    user::refuse_root(&config.data_dir, &config.drives)?;
    restore(
        &DataDir::lock(&config.data_dir)?,
        &config.drives,
        &config.keys,
        &reason,
    )
}

/// Restores the node for this `reason`. `paths` are the values of `--drive`.
pub(super) fn restore(
    data: &DataDir,
    paths: &[PathBuf],
    master_keys: &[KeySource],
    reason: &Reason,
) -> Result<()> {
    tracing::error!(
        "{reason}: restoring the metadata in {}",
        data.path().display()
    );
    let plan = |drives| {
        let options = RecoveryOptions {
            drives,
            master_keys,
            ..RecoveryOptions::default()
        };
        Recovery::plan(data, &options).map_err(|error| match error {
            // Keep the error retryable. The next startup may succeed, for example if the master key's command could not
            // reach its secret store.
            Error::Failed(_) => error,
            _ => Error::refused(format!("{reason}; {error}")),
        })
    };

    // The metadata may list drives that no `--drive` names. Reading that list needs a first plan, from the given drives
    // alone.
    let recovery = plan(paths)?;
    let added = added_drives(&recovery)?;
    if added.is_empty() {
        return run_if_lossless(recovery, reason);
    }

    // The first plan holds the locks of the drives and the scratch directory, which the second plan needs.
    drop(recovery);
    let all_paths = [paths, &added].concat();
    run_if_lossless(plan(&all_paths)?, reason)
}

/// Returns the drives that the metadata lists and the flags do not, as after `hamster drive add`.
///
/// Returns no drives if a drive in the flags is not at its recorded path. That drive may be a clone, and the original
/// node may still be using the drives at the recorded paths.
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

/// Runs the recovery if it loses no acknowledged write. Otherwise returns an error that gives the operator's next step.
fn run_if_lossless(recovery: Recovery<'_>, reason: &Reason) -> Result<()> {
    // For any other reason, the data directory's log may be outdated, or belong to another node, so only the drives can
    // prove that nothing is lost.
    let may_trust_own_log = matches!(reason, Reason::DamagedLog(_) | Reason::InterruptedRestore);

    match recovery.possible_data_loss(may_trust_own_log) {
        None => {}
        Some(loss @ PossibleLoss::DivergentTimelines) => {
            return Err(NextStep::ChooseTimeline.refusal(&format_args!("{reason}, and {loss}")));
        }
        Some(PossibleLoss::OtherMembers) => return Err(NextStep::ReadmitOrRecover.refusal(reason)),
        Some(PossibleLoss::NoManifest) if recovery.claimed_drives().is_empty() => {
            return Err(NextStep::Recover.refusal(reason));
        }
        Some(loss) => {
            return Err(Error::refused(format!(
                "{reason}, and {loss}. Mount all of the node's drives, and give each with --drive. \
                 To accept the loss of the latest writes instead, run `hamster recover --force` \
                 with the same --data-dir and --drive flags"
            )));
        }
    }

    let summary = recovery.run(Confirmation::Unnecessary)?;
    let extent = if summary.position().is_unconfirmed() {
        "every write made since the unconfirmed recovery"
    } else {
        "every acknowledged write"
    };
    let objects = counted(summary.totals.objects, "object");
    tracing::warn!("restored the metadata of {objects} with {extent}");
    Ok(())
}
