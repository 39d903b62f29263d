//! The verdict as an operator sees it in the main situations.

use hamster_node::health::report::examples::{cluster, kill, report};
use hamster_node::health::report::{
    Count, DiskFault, Drive, DriveState, MemberState, Outage, Status, TargetLoad,
};
use hamster_node::health::{Need, verdict};
use raft::Unavailable;

use super::*;

const ALL: Count = Count {
    blobs: 21,
    bytes: 21 << 20,
};

/// A healthy cluster with shards on every drive.
fn filled(count: u32) -> Status {
    let mut status = cluster(count);
    for member in &mut status.members {
        member.drives[0].shards = ALL.blobs;
    }
    status
}

fn take_down(status: &mut Status, position: usize) {
    kill(status, position);
    status.members[position].last_contact_ms = Some(13_000);
}

fn drain(status: &mut Status, position: usize) {
    let member = &mut status.members[position];
    member.set_state(MemberState::Draining);
    member.drives[0].set_state(DriveState::Draining);
    status.data.misplaced = ALL;
}

fn text(health: &Health) -> String {
    let mut page = Page::default();
    write_health(&mut page, health);
    page.text
}

#[track_caller]
fn assert_shows(status: &Status, expected: &str) {
    let shown = text(&verdict(status));
    assert!(shown == expected, "shown:\n{shown}\nexpected:\n{expected}");
}

#[test]
fn one_of_three_nodes_is_dead() {
    let mut status = filled(3);
    take_down(&mut status, 2);
    status.data.critical = ALL;
    status.data.stuck = ALL;
    status.data.other_profile = ALL;
    status.data.too_narrow = ALL;
    let expected = "\
health    ERROR
  ERROR   n3 has been down for 13s
          - critical: 21 objects or parts (21.0 MiB) with no redundancy left
          - nothing can be repaired or moved now: no other drive may take the missing shards
          next: start it; if it is lost, replace it with `hamster join --replaces`, or drain it and
                run `hamster remove --node n3`. Do not stop another node
";
    assert_shows(&status, expected);
}

#[test]
fn a_dead_node_that_is_drained_or_replaced_is_not_to_be_drained_again() {
    let mut status = filled(3);
    take_down(&mut status, 2);
    drain(&mut status, 2);
    let shown = text(&verdict(&status));
    assert!(
        shown.contains("if it is lost, run `hamster remove"),
        "{shown}"
    );

    let mut status = filled(3);
    take_down(&mut status, 2);
    status.members[2].set_state(MemberState::Joining);
    status.members[2].drives.clear();
    status.data.stuck = ALL;
    let shown = text(&verdict(&status));
    assert!(shown.contains("next: start the new node"), "{shown}");
    assert!(!shown.contains("add a "), "{shown}");
}

#[test]
fn the_dead_node_has_returned() {
    let mut status = filled(3);
    status.data.critical = ALL;
    status.data.degraded = ALL;
    status.data.pending.repair = ALL;
    let expected = "\
health    ERROR
  ERROR   critical: 21 objects or parts (21.0 MiB) with no redundancy left
  and     degraded: 21 objects or parts (21.0 MiB) with less than full redundancy
          next: wait for repair: `hamster jobs` shows its progress. Do not stop another node
";
    assert_shows(&status, expected);
}

#[test]
fn two_of_seven_nodes_are_dead() {
    let mut status = filled(7);
    take_down(&mut status, 5);
    take_down(&mut status, 6);
    status.data.critical = ALL;
    status.data.stuck = ALL;
    status.data.awaiting_out_delay = ALL;
    let expected = "\
health    ERROR
  ERROR   n6 has been down for 13s
  and     n7 has been down for 13s
          - critical: 21 objects or parts (21.0 MiB) with no redundancy left
          - nothing can be repaired or moved now: missing shards are rebuilt elsewhere only after
            10m of downtime
          next: for each of them: start it; if it is lost, replace it with `hamster join
                --replaces`, or drain it and run `hamster remove --node NODE`. Do not stop another
                node
";
    assert_shows(&status, expected);
}

#[test]
fn two_of_three_nodes_are_dead() {
    let mut status = filled(3);
    take_down(&mut status, 1);
    take_down(&mut status, 2);
    status.set_needs(&[Need::Raft(Unavailable::NoQuorum)]);
    status.data.is_current = false;
    status.data.accepts_writes = false;
    status.data.unavailable = ALL;
    let expected = "\
health    ERROR
  ERROR   n2 has been down for 13s
  and     n3 has been down for 13s
          - this node has no quorum, so it serves no requests and its counts may be stale
          - new objects cannot be stored: too few drives work and have room
          - unavailable: 21 objects or parts (21.0 MiB) that cannot be read now
          next: start the nodes that are down, and check the network. If most voters are permanently
                lost, or the cluster was recovered from another node, see `hamster help recover`
";
    assert_shows(&status, expected);
}

#[test]
fn a_drive_is_hung() {
    let mut status = filled(4);
    status.members[1].drives[0].set_fault(DiskFault::Hung);
    status.data.degraded = ALL;
    status.data.stuck = ALL;
    status.data.awaiting_out_delay = ALL;
    let expected = "\
health    WARN
  WARN    drive 0 of n2 (/data) is hung
          - degraded: 21 objects or parts (21.0 MiB) with less than full redundancy
          - nothing can be repaired or moved now: missing shards are rebuilt elsewhere only after
            10m of downtime
          next: check dmesg. If its disk is lost, mount a new disk at another path, and run `hamster
                drive replace 0 NEW_PATH` on n2
";
    assert_shows(&status, expected);
}

#[test]
fn many_drives_have_failed() {
    let mut status = filled(3);
    let drives = &mut status.members[1].drives;
    drives[0].set_fault(DiskFault::Hung);
    let hung = drives[0].clone();
    *drives = (1..=24)
        .map(|number| Drive {
            number,
            ..hung.clone()
        })
        .collect();
    status.data.accepts_writes = false;
    let expected = "\
health    ERROR
  ERROR   drive 1 of n2 (/data) is hung
  and     drive 2 of n2 (/data) is hung
  and     drive 3 of n2 (/data) is hung
  and     21 more of this kind, which --json lists
          - new objects cannot be stored: too few drives work and have room
          next: for each of them: check dmesg. If its disk is lost, mount a new disk at another
                path, and run `hamster drive replace DRIVE NEW_PATH` on NODE
";
    assert_shows(&status, expected);
}

#[test]
fn the_link_between_two_other_nodes_is_down() {
    let mut status = filled(3);
    report(&mut status, 1).members[2].reachable = false;
    report(&mut status, 2).members[1].reachable = false;
    let expected = "\
health    WARN
  WARN    n2 cannot be reached by n3
  and     n3 cannot be reached by n2
          next: check the network between them: routes, firewalls, MTU, packet loss, cables and
                bandwidth
";
    assert_shows(&status, expected);
}

#[test]
fn a_link_of_this_node_is_down() {
    let mut status = filled(3);
    take_down(&mut status, 2);
    report(&mut status, 1).members[2].reachable = true;
    let expected = "\
health    WARN
  WARN    n3 has been down for 13s, although n2 can reach it
          next: check the network between it and this node: routes, firewalls, MTU, packet loss,
                cables and bandwidth
";
    assert_shows(&status, expected);
}

#[test]
fn a_node_is_starting() {
    let mut status = filled(3);
    let peer = report(&mut status, 1);
    peer.set_needs(&[Need::Segments, Need::Metadata]);
    peer.members[1].drives[0].verified = false;
    let expected = "\
health    WARN
  WARN    n2 is NOT READY: it waits for segments, metadata
          - drive 0 of n2 (/data) has not checked its contents since it was opened or lost a file
          next: wait; if this lasts, see its log
";
    assert_shows(&status, expected);
}

#[test]
fn a_node_is_draining() {
    let mut status = filled(4);
    drain(&mut status, 3);
    status.data.pending.drain = ALL;
    let expected = "\
health    WARN
  WARN    n4 is draining, and holds 21 shards
          - misplaced: 21 objects or parts (21.0 MiB) with shards that share a failure domain or are
            on a draining drive
          next: run `hamster remove --node n4` once it holds no shards
";
    assert_shows(&status, expected);
}

#[test]
fn a_drain_lacks_room() {
    let mut status = filled(4);
    drain(&mut status, 3);
    status.members[0].drives[0].full = true;
    status.data.stuck = ALL;
    let expected = "\
health    WARN
  WARN    drive 0 of n1 (/data) is full
          - nothing can be repaired or moved now: the drives that could take the shards are full
          next: add a drive or a node, enlarge this drive, or delete objects
  WARN    n4 is draining, and holds 21 shards
          - misplaced: 21 objects or parts (21.0 MiB) with shards that share a failure domain or are
            on a draining drive
          next: run `hamster remove --node n4` once it holds no shards
";
    assert_shows(&status, expected);
}

#[test]
fn an_upgrade_is_in_progress() {
    let mut status = filled(3);
    status.members[0].generation = 1;
    let expected = "\
health    OK
  note    an upgrade is in progress, and waits for n2, n3
          next: upgrade the nodes one by one, running `hamster can-stop` before each; any node can
                be rolled back until the last one is upgraded
";
    assert_shows(&status, expected);
}

#[test]
fn a_target_fails_while_a_node_is_dead() {
    let mut status = filled(6);
    take_down(&mut status, 5);
    status.data.degraded = ALL;
    status.targets.push(TargetLoad {
        name: "hook".into(),
        backlog: 20,
        outage: Some(Outage {
            bucket: "photos".into(),
            duration_ms: 60_000,
            error: "connection refused".into(),
        }),
        ..TargetLoad::default()
    });
    let expected = "\
health    WARN
  WARN    n6 has been down for 13s
          - degraded: 21 objects or parts (21.0 MiB) with less than full redundancy
          next: start it; if it is lost, replace it with `hamster join --replaces`, or drain it and
                run `hamster remove --node n6`
  WARN    the target hook has been failing for 1m, with a backlog of 20 changes. For the bucket
          photos: connection refused
          next: fix the target, and it catches up by itself; `hamster target show hook` lists its
                rules
";
    assert_shows(&status, expected);
}

#[test]
fn a_drive_fails_while_a_node_is_dead() {
    let mut status = filled(6);
    take_down(&mut status, 5);
    status.members[1].drives[0].set_fault(DiskFault::Failing);
    status.data.critical = ALL;
    let expected = "\
health    ERROR
  WARN    n6 has been down for 13s
          next: start it; if it is lost, replace it with `hamster join --replaces`, or drain it and
                run `hamster remove --node n6`
  WARN    drive 0 of n2 (/data) is failing or read-only
          next: check dmesg. If its disk is lost, mount a new disk at another path, and run `hamster
                drive replace 0 NEW_PATH` on n2
  ERROR   critical: 21 objects or parts (21.0 MiB) with no redundancy left
          next: this results from the findings above, so take their next steps. Do not stop another
                node
";
    assert_shows(&status, expected);
}
