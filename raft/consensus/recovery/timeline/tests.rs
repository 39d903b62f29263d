use super::*;
use crate::consensus::recovery::manifest::MirrorManifest;

/// Returns the tip after a process with this nonce has extended the log of `parent` up to `last_index`.
fn restarted(parent: &LogTip, nonce: u64, last_index: u64) -> LogTip {
    let mut history = parent.history.clone();
    history.begin_branch(nonce, parent.last_index, 0);
    LogTip::new(history, last_index, last_index)
}

fn recovered(parent: &LogTip, timeline: u64, last_index: u64) -> LogTip {
    let mut history = parent.history.clone();
    history.begin_timeline(timeline, parent.last_index);
    LogTip::new(history, last_index, last_index)
}

fn founded(last_index: u64) -> LogTip {
    restarted(&LogTip::default(), 1, last_index)
}

#[test]
fn a_log_contains_its_earlier_states_and_no_later_one() {
    let first = founded(10);
    let second = restarted(&first, 2, 20);
    let third = recovered(&second, 7, 30);

    let tips = [founded(5), first, second, third];
    for (position, tip) in tips.iter().enumerate() {
        for (other_position, other) in tips.iter().enumerate() {
            assert_eq!(tip.contains(other), position >= other_position);
        }
    }
}

#[test]
fn two_starts_from_the_same_disks_diverge_whichever_log_is_longer() {
    let shorter = restarted(&founded(10), 2, 12);
    let longer = restarted(&founded(10), 3, 500);

    assert!(!longer.contains(&shorter));
    assert!(!shorter.contains(&longer));
    assert!(!recovered(&longer, 7, 600).contains(&shorter));
}

#[test]
fn an_uncommitted_batch_counts_after_a_recovery_but_not_after_a_restart() {
    let mirror = LogTip::new(founded(10).history, 11, 10);

    assert!(restarted(&founded(10), 2, 20).contains(&mirror));
    assert!(!recovered(&founded(10), 7, 20).contains(&mirror));
}

#[test]
fn a_mirror_that_has_not_reached_its_newest_branch_is_on_the_one_before() {
    let mirror = LogTip::new(restarted(&founded(10), 2, 20).history, 8, 8);

    assert_eq!(mirror, founded(8));
}

#[test]
fn only_the_entries_that_the_operator_saw_are_abandoned() {
    let seen = restarted(&founded(15), 2, 20);
    let mut chosen = recovered(&founded(10), 7, 11);
    chosen.history.abandon(&seen);

    assert!(chosen.supersedes(&seen) && !chosen.contains(&seen));
    assert!(chosen.supersedes(&founded(13)));
    assert!(!chosen.supersedes(&founded(16)));
    assert!(!chosen.supersedes(&restarted(&seen, 3, 22)));
}

#[test]
fn a_log_of_which_the_operator_saw_only_a_manifest_is_not_abandoned() {
    let recorded = LogTip {
        is_from_manifest: true,
        ..founded(20)
    };
    let history = founded(10).history_after_recovery(7, std::slice::from_ref(&recorded));
    let chosen = LogTip::new(history, 11, 11);

    assert!(chosen.supersedes(&recorded));
    assert!(!chosen.supersedes(&founded(20)));
}

#[test]
fn a_log_without_nonces_is_compared_by_its_timeline() {
    let of_version_0_4 =
        |timeline, index| LogTip::new(TimelineHistory::of_timeline(timeline), index, index);
    let upgraded = restarted(&of_version_0_4(7, 100), 1, 200);

    assert!(upgraded.contains(&of_version_0_4(7, 100)));
    assert!(
        !upgraded.contains(&of_version_0_4(7, 101)),
        "the upgrade was tried on clones"
    );
    assert!(!upgraded.contains(&of_version_0_4(0, 50)));

    let mut after_a_recovery = upgraded;
    after_a_recovery.history.unlisted_index = 50;
    assert!(after_a_recovery.contains(&of_version_0_4(0, 50)));
    assert!(!after_a_recovery.contains(&of_version_0_4(0, 51)));
}

#[test]
fn a_rollback_to_version_0_4_does_not_hide_a_fork() {
    let mut rolled_back = restarted(&founded(10), 2, 50);
    rolled_back.note_manifest_without_history(50);

    assert!(rolled_back.contains(&LogTip::new(TimelineHistory::default(), 50, 50)));
    assert!(rolled_back.contains(&restarted(&founded(10), 2, 50)));
    assert!(!rolled_back.contains(&restarted(&founded(10), 3, 12)));
}

#[test]
fn a_long_history_remembers_where_a_drive_went_missing_and_contains_no_stranger() {
    let on_absent_drive = restarted(&founded(10), 2, 20);
    let stranger = restarted(&founded(10), 3, 12);

    let mut tip = on_absent_drive.clone();
    for nonce in 100..400 {
        tip.history.begin_branch(nonce, tip.last_index, 1);
        tip.last_index += 5;
    }

    assert!(tip.contains(&on_absent_drive));
    assert!(!tip.contains(&stranger));
}

#[test]
fn the_longest_history_fits_in_a_manifest() {
    let mut history = TimelineHistory::of_timeline(u64::MAX);
    for number in 1..200 {
        history.begin_timeline(u64::MAX - number, u64::MAX);
        history.begin_branch(number, u64::MAX, number as u32);
        history.abandon(&restarted(
            &recovered(&founded(1), number, 2),
            number,
            u64::MAX,
        ));
    }

    let manifest = MirrorManifest {
        copies: vec![u16::MAX.into(); 16],
        trailing: vec![u16::MAX.into(); 16],
        drives: vec![u16::MAX.into(); 256],
        node: vec![1; 1024],
        history: Some(history),
        ..MirrorManifest::default()
    };
    assert_eq!(
        twin_page::decode(&twin_page::encode(&manifest)),
        Some(manifest)
    );
}

#[test]
fn a_resynchronised_member_contains_its_forgotten_branches_up_to_where_it_caught_up() {
    let mut history = TimelineHistory::default();
    history.stand_in_for_unknown_branches(30);
    history.begin_branch(9, 0, 0);
    let resynchronised = LogTip::new(history, 100, 100);

    assert!(resynchronised.contains(&restarted(&founded(10), 2, 30)));
    assert!(!resynchronised.contains(&restarted(&founded(10), 2, 31)));
}

#[test]
fn a_log_that_is_fetched_again_contains_its_earlier_branches_but_no_other_run() {
    let damaged = restarted(&founded(10), 2, 20);
    let other_run = restarted(&founded(10), 3, 15);
    let mut history = damaged.history.clone();
    history.end_branch_for_resync();

    let empty = LogTip::new(history.clone(), 0, 0);
    assert!(empty.contains(&damaged));
    assert!(!empty.contains(&other_run));

    history.complete_resync(25);
    history.begin_branch(4, 0, 0);
    let caught_up = LogTip::new(history, 99, 99);
    assert!(caught_up.contains(&damaged));
    assert!(caught_up.contains(&founded(10)));
    assert!(!caught_up.contains(&other_run));
    assert!(!caught_up.contains(&restarted(&founded(10), 2, 26)));
}
