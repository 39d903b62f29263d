//! Decides how a node starts, from the facts about its data directory and its drives. Does no I/O. The [parent
//! module](super) defines the terms.
//!
//! |     | data directory          | other members | drives                            | decision                        |
//! |-----|-------------------------|---------------|-----------------------------------|---------------------------------|
//! | N1  | holds no node           |               | not those of a single node        | start: found, join or refuse    |
//! | N2  | holds no node           |               | those of a single node            | restore                         |
//! | N3  | restore interrupted     |               |                                   | restore                         |
//! | N4  | `recover` interrupted   |               |                                   | refuse: repeat `recover`        |
//! | N5  | intact                  | some          | nothing that the log lacks        | start: Raft checks the rest     |
//! | N6  | damaged                 | some          |                                   | resynchronise                   |
//! | N7  | intact                  | none          | nothing that the log lacks        | start                           |
//! | N8  | intact                  | none          | continue the log                  | restore                         |
//! | N9  | intact                  | none          | have diverged from the log        | refuse: choose a timeline       |
//! | N10 | older, or damaged       | none          | those of a cluster's member       | refuse: readmit or recover      |
//! | N11 | damaged                 | none          | those of a single node            | restore                         |
//! | N12 | only its log is damaged | none          | no metadata                       | restore, from its own files     |
//! | N13 | otherwise damaged       | none          | no metadata                       | refuse: recover                 |
//! | N14 | intact                  | some          | have writes that the log lacks    | refuse: recover or readmit      |
//! | N15 | intact and confirmed    | none          | last ran on an abandoned timeline | refuse: unmount or recover      |
//!
//! A restore proceeds only if it can prove that no acknowledged write is lost. Otherwise the node refuses to start.

use std::path::PathBuf;

use raft::offline::{DriveSurvey, LogTip};

use crate::data_dir::remedy::Remedy;
use crate::error::Error;

/// What a data directory holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Contents {
    /// It holds no identity.
    NoNode,
    /// The node began to restore itself, and did not finish.
    InterruptedRestore,
    /// An operator's `hamster recover` began, and did not finish.
    InterruptedRecovery,
    /// The log and the store can be used. The log of a new node ends at index 0.
    Intact(LogTip),
    /// The log cannot be opened, for this reason.
    DamagedLog(String),
    /// The log can be opened, but no usable store can be built from the data directory, for this reason.
    Damaged(String),
}

/// Everything that the decision depends on.
#[derive(Clone, Debug)]
pub struct Facts<'a> {
    /// What the data directory holds.
    pub contents: Contents,
    /// Whether the node's identity lists other members that have the metadata.
    pub has_peers: bool,
    /// Whether a recovery is awaiting the operator's confirmation. Until then, the node deletes no orphans.
    pub is_unconfirmed: bool,
    /// The drives that the node would use.
    pub survey: &'a DriveSurvey,
}

/// How a node starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Start with the data directory as it is.
    Start,
    /// Move the log and the store to `replaced/`, and get the metadata from the other members.
    Resync(Reason),
    /// Rebuild the metadata from the node's own data directory and drives.
    Restore(Reason),
    /// Change nothing, and tell the operator what to do.
    Refuse(Reason, NextStep),
}

/// Why a node cannot start with its data directory as it is.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Reason {
    #[error("the data directory holds no node, but its drives do")]
    DataDirLost,
    #[error("a restore from the drives was interrupted")]
    InterruptedRestore,
    #[error("a recovery was interrupted")]
    InterruptedRecovery,
    #[error("{0}")]
    DamagedLog(String),
    #[error("{0}")]
    Damaged(String),
    #[error("the data directory is older than the metadata on the drive {}", .0.display())]
    OlderThanDrive(PathBuf),
    #[error(
        "the disks hold two timelines, each with log entries that are missing from the other (see \
         the drive {})",
        .0.display()
    )]
    DivergedFromDrive(PathBuf),
    #[error(
        "the disks hold two timelines: the drive {} was last used on a timeline that a recovery \
         abandoned, and the drive was absent when that recovery was confirmed",
        .0.display()
    )]
    AbsentAtConfirmation(PathBuf),
}

/// What the operator must do when the node refuses to start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextStep {
    /// Run the interrupted `hamster recover` again.
    RepeatRecovery,
    /// Compare the timelines with `hamster recover`, and keep one.
    ChooseTimeline,
    /// As for `ChooseTimeline`, but for a member of a cluster, which can also abandon its timeline by being readmitted.
    ChooseTimelineOfCluster,
    /// Unmount the drive, or run `hamster recover --force` and confirm the recovery again with the drive present.
    UnmountOrRecover,
    /// Run `hamster recover --force`, which may lose the latest writes.
    Recover,
    /// Run `hamster join --readmit`, or `hamster recover` if the cluster has no quorum.
    ReadmitOrRecover,
}

impl NextStep {
    /// Returns an error that describes the `problem` and tells the operator to take this step.
    pub fn refusal(self, problem: &dyn std::fmt::Display) -> Error {
        match self {
            NextStep::RepeatRecovery => Error::refused(format!(
                "{problem}: run `hamster recover --force` with the same flags as before"
            )),
            NextStep::ChooseTimeline => Error::refused(format!(
                "{problem}. Nothing was changed. Check that the right disks are mounted. To compare \
                 the timelines and choose one, run `hamster recover` with the same --data-dir and \
                 --drive flags"
            )),
            NextStep::ChooseTimelineOfCluster => Error::refused(format!(
                "{problem}. Nothing was changed. Check that the right disks are mounted. If the other \
                 members serve the right data, run `hamster join --readmit` on this node. Otherwise \
                 stop the other members, and compare the timelines with `hamster recover`"
            )),
            NextStep::UnmountOrRecover => Error::refused(format!(
                "{problem}. Nothing was changed. Unmount the drive, or run `hamster recover --force` with \
                 the same --data-dir and --drive flags. The node then keeps the drive's shards until \
                 you confirm the recovery again"
            )),
            NextStep::Recover => Error::lost(format!("cannot open the metadata: {problem}")),
            NextStep::ReadmitOrRecover => {
                Remedy::Unknown.advise(Error::damaged(problem.to_string()))
            }
        }
    }
}

/// Applies the table at the top of this module.
pub fn decide(facts: Facts<'_>) -> Decision {
    let survey = facts.survey;
    let damage = match &facts.contents {
        Contents::NoNode if survey.is_of_only_voter() => {
            return Decision::Restore(Reason::DataDirLost);
        }
        Contents::NoNode => return Decision::Start,
        Contents::InterruptedRestore => return Decision::Restore(Reason::InterruptedRestore),
        Contents::InterruptedRecovery => {
            return Decision::Refuse(Reason::InterruptedRecovery, NextStep::RepeatRecovery);
        }
        Contents::Intact(own) => return compare_with_drives(own, &facts),
        Contents::DamagedLog(cause) => Reason::DamagedLog(cause.clone()),
        Contents::Damaged(cause) => Reason::Damaged(cause.clone()),
    };

    if facts.has_peers {
        return Decision::Resync(damage);
    }
    match (survey.manifest(), &damage) {
        (Some(manifest), _) if manifest.is_only_voter => Decision::Restore(damage),
        (Some(_), _) => Decision::Refuse(damage, NextStep::ReadmitOrRecover),
        (None, Reason::DamagedLog(_)) => Decision::Restore(damage),
        (None, _) => Decision::Refuse(damage, NextStep::Recover),
    }
}

/// Whether a node whose log ends at `own` may use a drive whose mirror or manifest has the tip `other`.
pub fn accepts(own: &LogTip, other: &LogTip, has_peers: bool, is_unconfirmed: bool) -> bool {
    // The tips cannot be compared in two cases. A resynchronising member has no earlier branches in its timeline
    // history. A mirror from version 0.4 has no nonce, and may be ahead of its member's log. Accept such a drive if it
    // is on the same timeline, and leave it to the other members to tell whether the data directory is current.
    let is_comparable = own.history.has_ancestors() && other.history.has_nonce();
    if has_peers && !is_comparable && other.history.timeline == own.history.timeline {
        return true;
    }

    if is_unconfirmed {
        own.supersedes(other)
    } else {
        own.accepts_when_confirmed(other)
    }
}

/// Decides how a node starts if its log is intact and ends at `own`.
fn compare_with_drives(own: &LogTip, facts: &Facts<'_>) -> Decision {
    let survey = facts.survey;
    let is_newer = |tip: &LogTip| !accepts(own, tip, facts.has_peers, facts.is_unconfirmed);
    let mut drives = survey.drives.iter();
    let Some(drive) = drives.find(|drive| drive.tips().any(|tip| is_newer(&tip))) else {
        return Decision::Start;
    };
    let path = drive.path.clone();
    let newer: Vec<LogTip> = survey.tips().filter(is_newer).collect();

    if facts.has_peers {
        let reason = if newer.iter().all(|tip| tip.contains(own)) {
            Reason::OlderThanDrive(path)
        } else {
            Reason::DivergedFromDrive(path)
        };
        return Decision::Refuse(reason, NextStep::ChooseTimelineOfCluster);
    }
    if newer.iter().all(|tip| own.has_abandoned(tip)) {
        return Decision::Refuse(
            Reason::AbsentAtConfirmation(path),
            NextStep::UnmountOrRecover,
        );
    }
    if survey
        .manifest()
        .is_some_and(|manifest| !manifest.is_only_voter)
    {
        // The drives belong to a member of a larger cluster, but the identity lists no peers. The data directory is
        // therefore from before the cluster grew.
        return Decision::Refuse(Reason::OlderThanDrive(path), NextStep::ReadmitOrRecover);
    }

    // A restore is safe only if one tip on the drives supersedes both the node's log and every other newer tip.
    let supersedes_all =
        |tip: &LogTip| tip.supersedes(own) && newer.iter().all(|other| tip.supersedes(other));
    if newer.iter().any(supersedes_all) {
        Decision::Restore(Reason::OlderThanDrive(path))
    } else {
        Decision::Refuse(Reason::DivergedFromDrive(path), NextStep::ChooseTimeline)
    }
}

#[cfg(test)]
mod tests {
    use raft::offline::{DriveMetadata, MirrorManifest, TimelineHistory};

    use super::*;

    /// Returns the tip of a log with two branches: one up to entry 10, and one with `nonce` up to `last_index`.
    fn tip(nonce: u64, last_index: u64) -> LogTip {
        let mut history = TimelineHistory::default();
        history.begin_branch(1, 0, 0);
        history.begin_branch(nonce, 10, 0);
        LogTip::new(history, last_index, last_index)
    }

    fn drive(is_only_voter: bool) -> DriveSurvey {
        let manifest = MirrorManifest {
            is_only_voter,
            history: Some(tip(2, 20).history),
            applied_index: 20,
            ..MirrorManifest::default()
        };
        let drive = DriveMetadata {
            number: 1,
            path: PathBuf::new(),
            manifest: Some(manifest),
            mirrors: Vec::new(),
        };
        DriveSurvey {
            drives: vec![drive],
        }
    }

    #[test]
    fn each_row_of_the_table_holds() {
        use Contents::{Intact, InterruptedRecovery, InterruptedRestore, NoNode};

        let single = &drive(true);
        let member = &drive(false);
        let none = &DriveSurvey::default();
        let recovered = LogTip::new(tip(2, 15).history_after_recovery(7, &[]), 99, 99);
        let chosen = LogTip::new(tip(2, 15).history_after_recovery(7, &[tip(2, 20)]), 99, 99);
        let bad_log = Contents::DamagedLog(String::new());
        let bad_store = Contents::Damaged(String::new());

        for (row, contents, has_peers, survey, expected) in [
            ("N1: ", NoNode, false, member, "start"),
            ("N2: ", NoNode, false, single, "restore"),
            ("N3: ", InterruptedRestore, false, none, "restore"),
            ("N4: ", InterruptedRecovery, false, single, "RepeatRecovery"),
            ("N5: ", Intact(tip(2, 20)), true, member, "start"),
            ("N6: ", bad_log.clone(), true, member, "resync"),
            ("N7: ", Intact(tip(2, 20)), false, single, "start"),
            ("N8: ", Intact(tip(2, 15)), false, single, "restore"),
            ("N9: ", Intact(tip(3, 99)), false, single, "ChooseTimeline"),
            (
                "N10: ",
                Intact(tip(2, 15)),
                false,
                member,
                "ReadmitOrRecover",
            ),
            (
                "damaged",
                bad_log.clone(),
                false,
                member,
                "ReadmitOrRecover",
            ),
            ("N11: ", bad_store.clone(), false, single, "restore"),
            ("N12: ", bad_log, false, none, "restore"),
            (
                "N14: ",
                Intact(recovered),
                true,
                member,
                "ChooseTimelineOfCluster",
            ),
            (
                "older",
                Intact(tip(2, 15)),
                true,
                member,
                "ChooseTimelineOfCluster",
            ),
            (
                "forked",
                Intact(tip(3, 99)),
                true,
                member,
                "ChooseTimelineOfCluster",
            ),
            (
                "resyncing",
                Intact(LogTip::default()),
                true,
                member,
                "start",
            ),
            ("N15: ", Intact(chosen), false, single, "UnmountOrRecover"),
            ("N13: ", bad_store, false, none, "Recover"),
        ] {
            let facts = Facts {
                contents,
                has_peers,
                is_unconfirmed: false,
                survey,
            };
            let decided = match decide(facts) {
                Decision::Start => "start".to_owned(),
                Decision::Resync(_) => "resync".to_owned(),
                Decision::Restore(_) => "restore".to_owned(),
                Decision::Refuse(_, next_step) => format!("{next_step:?}"),
            };
            assert_eq!(decided, expected, "{row}");
        }
    }
}
