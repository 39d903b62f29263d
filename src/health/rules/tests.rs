use super::*;
use crate::health::report::examples::{cluster, kill, report};
use crate::health::report::{Count, Job};

const SOME: Count = Count {
    blobs: 2,
    bytes: 2048,
};

type Change = fn(&mut Status);

fn failed_job(age: Duration) -> Job {
    Job {
        last_error: Some("n2: no".into()),
        last_error_age_ms: Some(age.as_millis() as u64),
        ..Job::default()
    }
}

#[test]
fn each_problem_has_a_named_check_with_a_next_step() {
    use Severity::{Error, Ok, Warn};
    let cases: [(Change, Severity, &str); 26] = [
        (|it| it.data.is_current = false, Error, "no_quorum"),
        (
            |it| it.data.accepts_writes = false,
            Error,
            "writes_impossible",
        ),
        (|it| it.data.lost = SOME, Error, "lost"),
        (|it| it.data.unavailable = SOME, Error, "unavailable"),
        (|it| it.data.critical = SOME, Error, "critical"),
        (|it| it.data.degraded = SOME, Warn, "degraded"),
        (|it| it.data.misplaced = SOME, Warn, "misplaced"),
        (|it| kill(it, 2), Warn, "node_down"),
        (|it| it.members[2].status = None, Warn, "node_silent"),
        (
            |it| report(it, 1).members[2].reachable = false,
            Warn,
            "partition",
        ),
        (
            |it| report(it, 1).waits_for.push("a key".into()),
            Warn,
            "node_not_ready",
        ),
        (
            |it| {
                report(it, 1)
                    .warnings
                    .push("the clock is off (set it)".into())
            },
            Warn,
            "node_warning",
        ),
        (
            |it| report(it, 1).suspect_shards = 1,
            Warn,
            "suspect_shards",
        ),
        (
            |it| it.members[1].drives[0].set_fault(DiskFault::Missing),
            Warn,
            "drive_fault",
        ),
        (
            |it| report(it, 1).members[1].drives[0].verified = false,
            Warn,
            "drive_unverified",
        ),
        (|it| it.members[1].drives[0].full = true, Warn, "drive_full"),
        (
            |it| it.members[1].drives[0].corrupting = true,
            Warn,
            "drive_corrupting",
        ),
        (
            |it| it.members[1].drives[0].unstable = true,
            Warn,
            "drive_unstable",
        ),
        (
            |it| it.members[1].drives[0].used_bytes = 20 << 40,
            Warn,
            "drive_almost_full",
        ),
        (
            |it| it.jobs.push(failed_job(RECENT_ERROR)),
            Warn,
            "job_failing",
        ),
        (|it| it.data.other_profile = SOME, Ok, "other_profile"),
        (|it| it.data.pending.rebalance = SOME, Ok, "rebalance"),
        (
            |it| it.data.pinned_profile = Some("4+2".into()),
            Ok,
            "pinned_profile",
        ),
        (
            |it| it.members[1].set_state(MemberState::Joining),
            Ok,
            "node_joining",
        ),
        (
            |it| it.members[1].drives[0].set_state(DriveState::Draining),
            Ok,
            "drive_draining",
        ),
        (
            |it| (it.warnings, it.fallbacks) = (vec!["a (b)".into()], vec!["a (b)".into()]),
            Ok,
            "fallback",
        ),
    ];
    assert_eq!(verdict(&cluster(4)), Health::default());
    for (change, severity, name) in cases {
        let mut status = cluster(4);
        change(&mut status);
        let health = verdict(&status);
        let names: Vec<&str> = health.checks.iter().map(|check| &check.name[..]).collect();
        assert_eq!((health.status(), names), (severity, vec![name]));
        assert!(
            !health.checks[0].message.is_empty() && !health.checks[0].next_step.is_empty(),
            "{name}"
        );
    }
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
fn the_worst_check_comes_first_and_old_errors_do_not_count() {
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
    assert_eq!(names, ["writes_impossible", "node_down", "other_profile"]);
}

#[test]
fn a_single_node_is_healthy_and_says_what_it_depends_on() {
    let mut status = cluster(1);
    let health = verdict(&status);
    assert!(
        health.status() == Severity::Ok
            && health.checks[0].message.contains("tolerates no failure")
    );
    let drives = &mut status.members[0].drives;
    drives.push(drives[0].clone());
    let health = verdict(&status);
    assert!(
        health.status() == Severity::Ok && health.checks[0].message.contains("the data directory")
    );
    status.waits_for.push("a key".into());
    assert_eq!(verdict(&status).checks[0].name, "no_node_ready");
}

#[test]
fn stuck_work_names_its_cause() {
    let mut status = cluster(3);
    status.data.stuck = SOME;
    let message = |status: &Status| verdict(status).checks.remove(0).message;
    kill(&mut status, 2);
    assert!(
        message(&status).ends_with("no other drive may take its shards"),
        "{}",
        message(&status)
    );
    status.data.awaiting_out_delay = SOME;
    assert!(
        message(&status).ends_with("only after 10m"),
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
