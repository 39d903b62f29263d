use std::rc::Rc;

use engine::placement::layout::{Layout, LayoutDrive};

use super::*;
use crate::health::report::Count;
use crate::health::report::examples::{cluster, report};

#[test]
fn the_jobs_of_all_nodes_are_summed_and_the_latest_error_is_kept() {
    let repair = |error: &str, age_ms| Job {
        name: "repair".into(),
        done_blobs: 2,
        bytes_per_second: 10.0,
        errors: 1,
        last_error: Some(error.into()),
        last_error_age_ms: Some(age_ms),
        ..Job::default()
    };
    let mut status = cluster(3);
    status.jobs = vec![repair("old", 900)];
    report(&mut status, 1).jobs = vec![repair("new", 5)];
    report(&mut status, 2).jobs = vec![repair("older", 1000)];
    status.data.pending.repair = Count {
        blobs: 1,
        bytes: 300,
    };
    let jobs = all_jobs(&status);
    let Job {
        running,
        done_blobs,
        errors,
        eta_seconds,
        ..
    } = jobs[0];
    assert_eq!(
        (running, done_blobs, errors, eta_seconds),
        (true, 6, 3, Some(10))
    );
    assert_eq!(jobs[0].last_error.as_deref(), Some("new"));
    assert!(jobs[1..].iter().all(|job| !job.running));
}

#[test]
fn a_peers_own_report_can_only_make_its_drives_look_worse() {
    let id = |node| DriveId::new(node, 0);
    let drive = |node| LayoutDrive {
        class: None,
        id: id(node),
        weight: 1,
        zone: String::new(),
        host: String::new(),
        file_system: None,
        role: Role::Active,
    };
    let mut topology = Topology::healthy(Rc::new(Layout::new(
        (1..=4).map(drive).collect(),
        Default::default(),
    )));
    topology.conditions[3] = Condition::Down;
    let mut status = cluster(4);
    report(&mut status, 1).members[1].drives[0].set_fault(DiskFault::Hung);
    report(&mut status, 2).members[2].drives[0].verified = false;
    let reports = (1..4)
        .map(|at| (at as u16 + 1, report(&mut status, at).clone()))
        .collect();
    apply_reports(&mut topology, &reports);
    assert_eq!(
        topology.conditions,
        [
            Condition::Up,
            Condition::Faulty,
            Condition::Up,
            Condition::Down
        ]
    );
    assert_eq!(topology.unverified, [id(3)]);
}

#[test]
fn protobuf_round_trips_and_json_names_enums() {
    let mut status = cluster(2);
    status.members[0].drives[0].set_fault(DiskFault::Missing);
    status.health = verdict(&status);
    assert_eq!(
        Status::decode(status.encode_to_vec().as_slice()).unwrap(),
        status
    );
    let json = serde_json::to_string(&status).unwrap();
    for field in [
        r#""health":{"status":"WARN""#,
        r#""role":"voter""#,
        r#""fault":"missing""#,
        r#""disk_fault":null"#,
    ] {
        assert!(json.contains(field), "{field} is not in {json}");
    }
}
