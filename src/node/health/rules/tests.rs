use engine::io::Fallback;
use prost::Message;

use super::*;
use crate::health::Severity::{Error, Warn};
use crate::health::report::examples::{cluster, kill, report};
use crate::health::report::{
    Count, Data, DiskFault, DriveState, HeldSweep, HistoryTotals, Job, LinkFault, MemberState,
};
use crate::health::{Finding, Need, Severity, Warning};

const SOME: Count = Count {
    blobs: 2,
    bytes: 2048,
};

fn failed_job(age: Duration) -> Job {
    Job {
        last_error: Some("n2: no".into()),
        last_error_age_ms: Some(age.as_millis() as u64),
        ..Job::default()
    }
}

/// Asserts that a change to a healthy cluster causes exactly this check, with a next step.
#[track_caller]
fn assert_finds(severity: Severity, name: &str, change: fn(&mut Status)) {
    let mut status = cluster(4);
    change(&mut status);
    let health = verdict(&status);
    let names: Vec<&str> = health.checks.iter().map(|check| &check.name[..]).collect();
    assert_eq!((health.status(), names), (severity, vec![name]));
    assert!(!health.checks[0].message.is_empty());
    assert!(!health.checks[0].next_step.is_empty());
}

#[test]
fn a_healthy_cluster_has_no_checks() {
    assert_eq!(verdict(&cluster(4)), Health::default());
}

#[test]
fn each_error_has_a_named_check_with_a_next_step() {
    assert_finds(Error, "no_quorum", |status| status.data.is_current = false);
    assert_finds(Error, "writes_impossible", |status| {
        status.data.accepts_writes = false
    });
    assert_finds(Error, "lost", |status| status.data.lost = SOME);
    assert_finds(Error, "unavailable", |status| {
        status.data.unavailable = SOME
    });
    assert_finds(Error, "critical", |status| status.data.critical = SOME);
    assert_finds(Error, "sweep_held", |status| {
        status.members[1].drives[0].held_sweep = Some(HeldSweep::default())
    });
}

#[test]
fn each_warning_has_a_named_check_with_a_next_step() {
    assert_finds(Warn, "degraded", |status| status.data.degraded = SOME);
    assert_finds(Warn, "misplaced", |status| status.data.misplaced = SOME);
    assert_finds(Warn, "node_down", |status| kill(status, 2));
    assert_finds(Warn, "node_silent", |status| {
        status.members[2].status = None
    });
    assert_finds(Warn, "partition", |status| {
        report(status, 1).members[2].reachable = false
    });
    assert_finds(Warn, "node_not_ready", |status| {
        report(status, 1).waits_for.push("a key".into())
    });
    assert_finds(Warn, "encryption_off", |status| {
        report(status, 1).set_warnings(&[Warning::EncryptionOff])
    });
    assert_finds(Warn, "node_warning", |status| {
        report(status, 1).set_warnings(&[Warning::DataDirFull])
    });
    assert_finds(Warn, "index_memory", |status| {
        report(status, 1).set_warnings(Warning::of_index(5, 6).as_slice())
    });
    assert_finds(Warn, "suspect_shards", |status| {
        report(status, 1).suspect_shards = 1
    });
    assert_finds(Warn, "drive_fault", |status| {
        status.members[1].drives[0].set_fault(DiskFault::Missing)
    });
    assert_finds(Warn, "drive_opening", |status| {
        status.members[1].drives[0].opening = true
    });
    assert_finds(Warn, "drive_unverified", |status| {
        report(status, 1).members[1].drives[0].verified = false
    });
    assert_finds(Warn, "drive_full", |status| {
        status.members[1].drives[0].full = true
    });
    assert_finds(Warn, "drive_corrupting", |status| {
        status.members[1].drives[0].corrupting = true
    });
    assert_finds(Warn, "drive_unstable", |status| {
        status.members[1].drives[0].unstable = true
    });
    assert_finds(Warn, "drive_almost_full", |status| {
        status.members[1].drives[0].used_bytes = 20 << 40
    });
    assert_finds(Warn, "rewind_incomplete", |status| {
        status.data.history = Some(HistoryTotals {
            incomplete_rewinds: vec!["photos".into()],
            ..HistoryTotals::default()
        })
    });
    assert_finds(Warn, "job_failing", |status| {
        status.jobs.push(failed_job(RECENT_ERROR))
    });
}

#[test]
fn each_problem_of_the_metadata_has_a_named_check() {
    assert_finds(Error, "metadata_inconsistent", |status| {
        report(status, 1)
            .metadata
            .get_or_insert_default()
            .inconsistency = Some("a row is lost".into())
    });
    assert_finds(Warn, "checkpoint_failing", |status| {
        report(status, 1)
            .metadata
            .get_or_insert_default()
            .checkpoint_error = Some("no space".into())
    });
    assert_finds(Warn, "metadata_copies", |status| {
        report(status, 1)
            .metadata
            .get_or_insert_default()
            .wanted_copies = 1
    });
}

#[test]
fn each_note_has_a_named_check_with_a_next_step() {
    assert_finds(Severity::Ok, "other_profile", |status| {
        status.data.other_profile = SOME
    });
    assert_finds(Severity::Ok, "rebalance", |status| {
        status.data.pending.rebalance = SOME
    });
    assert_finds(Severity::Ok, "pinned_profile", |status| {
        status.data.pinned_profile = Some("4+2".into())
    });
    assert_finds(Severity::Ok, "node_joining", |status| {
        status.members[1].set_state(MemberState::Joining)
    });
    assert_finds(Severity::Ok, "drive_draining", |status| {
        status.members[1].drives[0].set_state(DriveState::Draining)
    });
    assert_finds(Severity::Ok, "fallback", |status| {
        status.set_warnings(&[no_pinning()])
    });
}

fn no_pinning() -> Warning {
    Warning::Fallback {
        fallback: Fallback::NoPinning,
        advice: "allow it".into(),
    }
}

/// Regression: warnings were split at their first parenthesis. A path or an error of the operating
/// system cut the message short, and the rest was shown as the next step.
#[test]
fn parentheses_in_a_warning_stay_in_its_message() {
    let reason = "--drive /disk2 (old) is not used: Not a directory (os error 20)";
    let mut status = cluster(3);
    report(&mut status, 1).set_warnings(&[Warning::IgnoredDriveFlag(reason.into())]);
    let received = Status::decode(&status.encode_to_vec()[..]).unwrap();
    let check = &verdict(&received).checks[0];
    assert_eq!(check.message, format!("n2: {reason}"));
    assert!(check.next_step.contains("flag"), "{}", check.next_step);
}

#[test]
fn objects_behind_failing_links_are_not_called_unreadable() {
    let mut status = cluster(3);
    status.data.unavailable = SOME;
    assert!(
        verdict(&status).checks[0]
            .message
            .contains("cannot be read")
    );
    status.data.skips_drives = true;
    let check = &verdict(&status).checks[0];
    assert!(
        check.message.contains("only over failing links") && check.next_step.contains("network")
    );
}

#[test]
fn the_cause_comes_first_and_old_errors_do_not_count() {
    let mut status = cluster(3);
    status.jobs.push(failed_job(2 * RECENT_ERROR));
    status.data.other_profile = SOME;
    status.data.accepts_writes = false;
    kill(&mut status, 1);
    let names: Vec<String> = verdict(&status)
        .checks
        .into_iter()
        .map(|check| check.name)
        .collect();
    assert_eq!(names, ["node_down", "writes_impossible", "other_profile"]);
}

fn next_steps(status: &Status) -> String {
    let checks = verdict(status).checks;
    checks.into_iter().map(|check| check.next_step).collect()
}

#[test]
fn during_a_recovery_nobody_is_told_to_optimize_or_to_wait_for_repair() {
    let mut status = cluster(3);
    status.data.other_profile = SOME;
    status.data.critical = SOME;
    status.data.degraded = SOME;
    status.data.pending.repair = SOME;
    kill(&mut status, 1);
    status.members[1].detached = true;
    for advice in ["hamster optimize", "ait for repair"] {
        status.is_recovering = false;
        assert!(next_steps(&status).contains(advice));
        status.is_recovering = true;
        assert!(!next_steps(&status).contains(advice));
    }
}

#[test]
fn without_a_quorum_nobody_is_told_to_remove_a_node_or_to_wait_for_repair() {
    let mut status = cluster(3);
    status.data.degraded = SOME;
    status.data.pending.repair = SOME;
    kill(&mut status, 1);
    for advice in ["hamster remove", "wait for repair"] {
        status.data.is_current = true;
        assert!(next_steps(&status).contains(advice));
        status.data.is_current = false;
        assert!(!next_steps(&status).contains(advice));
    }
}

#[test]
fn a_single_node_is_healthy_and_says_what_it_depends_on() {
    let mut status = cluster(1);
    let health = verdict(&status);
    assert!(
        health.status() == Severity::Ok && health.checks[0].message.contains("has no redundancy")
    );
    let drives = &mut status.members[0].drives;
    drives.push(drives[0].clone());
    let health = verdict(&status);
    assert!(
        health.status() == Severity::Ok && health.checks[0].message.contains("while it is down")
    );
    status.waits_for.push("a key".into());
    let checks = verdict(&status).checks;
    assert_eq!(
        [&checks[0].name, &checks[1].name],
        ["node_not_ready", "no_node_ready"]
    );
}

#[test]
fn stuck_work_names_its_cause() {
    let mut status = cluster(3);
    status.data.stuck = SOME;
    let message = |status: &Status| {
        let mut checks = verdict(status).checks.into_iter();
        checks
            .find(|check| check.name == CheckKind::Stuck.name())
            .unwrap()
            .message
    };
    kill(&mut status, 2);
    assert!(
        message(&status).ends_with("no other drive may take the missing shards"),
        "{}",
        message(&status)
    );
    status.data.awaiting_out_delay = SOME;
    assert!(
        message(&status).ends_with("only after 10m of downtime"),
        "{}",
        message(&status)
    );
    status.members[2].drives[0].set_state(DriveState::Out);
    assert!(
        message(&status).contains("no drive is left"),
        "{}",
        message(&status)
    );
    status.members[1].drives[0].full = true;
    assert!(
        message(&status).ends_with("are full"),
        "{}",
        message(&status)
    );
}

/// Regression: the advice was to drain what is out.
#[test]
fn drives_behind_a_failing_link_get_advice_on_the_network() {
    let mut status = cluster(3);
    status.data.stuck = SOME;
    status.data.skips_drives = true;
    status.members[1].drives[0].verified = false;
    let checks = verdict(&status).checks;
    assert!(
        checks.iter().all(|check| check.name != "drive_unverified"),
        "{checks:?}"
    );
    let stuck = checks
        .iter()
        .find(|check| check.name == "stuck")
        .expect("the work is stuck");
    assert!(stuck.next_step.contains("network"), "{stuck:?}");
}

/// Describes each finding as `cause, cause: consequence, consequence`.
fn outline(status: &Status) -> Vec<String> {
    let health = verdict(status);
    let names = |positions: &[u32]| {
        let checks = health.checks_at(positions);
        let names: Vec<&str> = checks.iter().map(|check| check.name.as_str()).collect();
        names.join(", ")
    };
    let describe = |finding: &Finding| {
        format!(
            "{}: {}",
            names(&finding.causes),
            names(&finding.consequences)
        )
    };
    health.findings.iter().map(describe).collect()
}

#[test]
fn a_check_that_is_not_shown_stays_in_the_report_with_the_step_of_its_cause() {
    let mut status = cluster(3);
    kill(&mut status, 2);
    status.data.critical = SOME;
    status.data.stuck = SOME;
    status.data.other_profile = SOME;
    status.data.too_narrow = SOME;
    assert_eq!(outline(&status), ["node_down: critical, stuck"]);
    let health = verdict(&status);
    assert_eq!(health.checks[3].name, "other_profile");
    for check in &health.checks {
        assert_eq!(check.next_step, health.findings[0].next_step);
    }
    status.data.too_narrow = Count::default();
    assert_eq!(outline(&status)[1], "other_profile: ");
}

#[test]
fn a_node_that_is_down_is_not_blamed_for_what_it_cannot_have_caused() {
    let mut status = cluster(5);
    kill(&mut status, 4);
    status.data.degraded = SOME;
    assert_eq!(
        outline(&status),
        ["degraded: ", "node_down: "],
        "it is empty"
    );

    status.members[4].drives[0].shards = 2;
    status.data.lost = SOME;
    status.jobs.push(failed_job(RECENT_ERROR));
    assert_eq!(
        outline(&status),
        ["lost: ", "node_down: degraded", "job_failing: "]
    );
}

#[test]
fn a_node_that_starts_does_not_blame_a_dead_voter_for_its_missing_quorum() {
    let mut status = cluster(5);
    kill(&mut status, 4);
    status.data.is_current = false;
    status.set_needs(&[Need::Metadata]);
    assert_eq!(
        outline(&status),
        ["node_not_ready: no_quorum", "node_down: "]
    );
}

#[test]
fn a_missing_quorum_does_not_hide_a_missing_key() {
    let mut status = cluster(3);
    kill(&mut status, 1);
    kill(&mut status, 2);
    status.data.is_current = false;
    status.set_needs(&[Need::Raft(raft::Unavailable::NoQuorum), Need::MasterKey(1)]);
    assert_eq!(
        outline(&status),
        ["node_down, node_down: no_quorum", "node_not_ready: "]
    );
}

#[test]
fn a_hung_data_directory_explains_only_the_drives_that_report_its_fault() {
    let mut status = cluster(3);
    let member = &mut status.members[1];
    member.set_disk_fault(DiskFault::Hung);
    member.drives.push(member.drives[0].clone());
    member.drives[0].set_fault(DiskFault::Hung);
    member.drives[1].set_fault(DiskFault::Missing);
    report(&mut status, 1).set_needs(&[Need::WorkingDisk(engine::drives::DiskFault::Hung)]);
    assert_eq!(
        outline(&status),
        ["node_not_ready: drive_fault", "drive_fault: "]
    );
}

#[test]
fn only_the_links_of_this_node_explain_its_counts() {
    let with_faulty_link = |from: usize, to: usize| {
        let mut status = cluster(3);
        status.data.skips_drives = true;
        status.data.degraded = SOME;
        let view = &mut report(&mut status, from).members[to];
        view.set_link_fault(LinkFault::Slow);
        view.last_contact_ms = Some(0);
        outline(&status)
    };
    assert_eq!(with_faulty_link(1, 0), ["link_faulty: degraded"]);
    assert_eq!(with_faulty_link(1, 2), ["degraded: ", "link_faulty: "]);
}

/// Returns the step for a second drive of n2 after a change. The drive and its finding must agree on it.
fn drive_step(change: impl FnOnce(&mut Drive, &mut Data)) -> String {
    let mut status = cluster(3);
    let mut drive = Drive {
        number: 2,
        path: "/mnt/o'disk 2".into(),
        shards: 2,
        ..status.members[1].drives[0].clone()
    };
    change(&mut drive, &mut status.data);
    status.members[1].drives.push(drive);

    let member = &status.members[1];
    let step = dead_drive_step(&status, member, &member.drives[1]).expect("the drive is dead");
    assert!(verdict(&status).checks[0].next_step.starts_with(&step));
    step
}

#[test]
fn a_drive_is_replaced_at_its_own_path_only_if_it_can_be_closed_without_harm() {
    let in_place = r"`hamster drive replace 2 '/mnt/o'\''disk 2'` on n2";
    let elsewhere = "`hamster drive replace 2 NEW_PATH` on n2";

    assert!(drive_step(|drive, _| drive.set_fault(DiskFault::Missing)).contains(in_place));
    assert!(drive_step(|drive, _| drive.set_fault(DiskFault::Failing)).contains(in_place));
    assert!(drive_step(|drive, _| drive.set_fault(DiskFault::Hung)).contains(elsewhere));
    assert!(drive_step(|drive, _| drive.corrupting = true).contains(elsewhere));

    let while_needed = drive_step(|drive, data| {
        drive.set_fault(DiskFault::Failing);
        data.unavailable = SOME;
    });
    assert!(while_needed.contains(elsewhere) && !while_needed.contains("drain"));
}

#[test]
fn a_drain_is_offered_only_if_other_drives_can_take_the_shards() {
    for (movable, is_offered) in [(SOME, true), (Count::default(), false)] {
        let step = drive_step(|drive, data| {
            drive.set_fault(DiskFault::Missing);
            data.stuck = SOME;
            data.awaiting_out_delay = movable;
        });
        assert_eq!(
            step.contains("`hamster drain --node n2 --drive 2`"),
            is_offered,
            "{step}"
        );
    }
}

#[test]
fn a_drive_that_is_leaving_is_not_replaced_or_drained_again() {
    let leaving = |replaced, unavailable| {
        drive_step(|drive, data| {
            drive.set_fault(DiskFault::Missing);
            drive.set_state(DriveState::Draining);
            drive.replaced = replaced;
            data.unavailable = unavailable;
        })
    };

    assert!(leaving(true, Count::default()).starts_with("wait: it has been replaced"));
    assert!(leaving(true, SOME).contains("--drive 2 --force"));
    assert!(
        leaving(false, Count::default()).starts_with("run `hamster remove --node n2 --drive 2`")
    );
}
