//! Checks the buckets' histories, which provide point-in-time recovery.

use super::Observations;
use crate::health::CheckKind;
use crate::health::report::Status;
use crate::text::bytes;

pub(super) fn check(found: &mut Observations, status: &Status) {
    let Some(history) = &status.data.history else {
        return;
    };

    for bucket in &history.full {
        found.add(
            CheckKind::HistoryFull,
            format!(
                "the history of the bucket {bucket} has reached its limit, so its objects cannot \
                 be replaced or deleted"
            ),
            format!(
                "find out with `hamster history {bucket} --changes` who changes so much, and then \
                 wait, or run `hamster history {bucket} --limit` on a node"
            ),
        );
    }

    for bucket in &history.misdated {
        found.add(
            CheckKind::HistoryMisdated,
            format!(
                "the bucket {bucket} was changed while the clock was ahead, so its history dates \
                 all later changes too late"
            ),
            format!(
                "check the clock. If it is right, this passes within twice its error. After an \
                 error of days, restore what you need, run `hamster history {bucket} --window \
                 off`, and set the window again once the history is empty"
            ),
        );
    }

    for bucket in &history.incomplete_rewinds {
        found.add(
            CheckKind::RewindIncomplete,
            format!(
                "a rewind of the bucket {bucket} has not restored all its keys, so the history \
                 from the rewind's target time on does not expire"
            ),
            format!(
                "run `hamster rewind {bucket}`, which names the cause and the command that \
                 completes it, or give it up on a node with `hamster rewind {bucket} --cancel`"
            ),
        );
    }
}

/// Extends the next step for full drives: while buckets have a history, deleting objects may free no space.
pub(super) fn explain_space(found: &mut Observations, status: &Status) {
    let Some(history) = &status.data.history else {
        return;
    };

    for observation in &mut found.all {
        if matches!(
            observation.kind,
            CheckKind::DriveFull | CheckKind::DriveAlmostFull
        ) {
            observation.check.next_step += &format!(
                ". Deleted objects stay in a bucket's history until you shorten its window with \
                 `hamster history`. That frees at most {}, and nothing for objects that a rewind \
                 has restored or that have copies",
                bytes(history.bytes)
            );
        }
    }
}
