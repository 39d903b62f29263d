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
                "run `hamster history {bucket} --changes` to see who is making so many changes. Then wait for older \
                 changes to expire, or raise the limit with `hamster history {bucket} --limit` on a node"
            ),
        );
    }

    for bucket in &history.misdated {
        found.add(
            CheckKind::HistoryMisdated,
            format!(
                "the bucket {bucket} was changed while the clock was ahead, so its history gives all later changes \
                 a timestamp that is too late"
            ),
            format!(
                "check the clock. Once it is right, this clears by itself within twice the time by which it was \
                 ahead. If the clock was days ahead, restore what you need, run `hamster history {bucket} --window \
                 off`, and set the window again once the history is empty"
            ),
        );
    }

    for bucket in &history.incomplete_rewinds {
        found.add(
            CheckKind::RewindIncomplete,
            format!(
                "a rewind of the bucket {bucket} has not restored all its keys, so the history since the rewind's \
                 target time does not expire"
            ),
            format!(
                "run `hamster rewind {bucket}`, which shows the cause and the command that completes the rewind. To \
                 abandon the rewind instead, run `hamster rewind {bucket} --cancel` on a node"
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
                ". Deleted objects stay in a bucket's history until you shorten its window with `hamster history`. \
                 That frees at most {}. It does not free data that a copied object, or an object restored by a \
                 rewind, still uses",
                bytes(history.bytes)
            );
        }
    }
}
