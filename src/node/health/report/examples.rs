//! Status reports for tests.

use super::{Data, Drive, Member, MemberRole, MemberState, Raft, Status, Tolerates};

/// Returns the report of node 1 in a healthy cluster of `count` nodes. Each node votes, and has a host, a zone and one
/// drive of its own.
pub fn cluster(count: u32) -> Status {
    let member = |number| Member {
        number,
        name: format!("n{number}"),
        host: format!("h{number}"),
        zone: format!("z{number}"),
        role: if number == 1 {
            MemberRole::Leader
        } else {
            MemberRole::Voter
        }
        .into(),
        state: MemberState::Active.into(),
        reachable: true,
        drives: vec![Drive {
            path: "/data".into(),
            verified: true,
            free_bytes: Some(1 << 40),
            ..Drive::default()
        }],
        ..Member::default()
    };

    let spare = u32::from(count > 2);
    let tolerates = Tolerates {
        drives: u32::from(count > 1),
        nodes: spare,
        hosts: spare,
        zones: spare,
    };

    let local = |number| Status {
        number,
        members: (1..=count).map(member).collect(),
        raft: Some(Raft {
            voters: (1..=count).collect(),
            ..Raft::default()
        }),
        data: Data {
            is_current: true,
            accepts_writes: true,
            tolerates,
            out_delay_ms: 600_000,
            ..Data::default()
        },
        ..Status::default()
    };

    let mut status = Status {
        asked_peers: true,
        ..local(1)
    };
    status.members[1..]
        .iter_mut()
        .for_each(|peer| peer.status = Some(Box::new(local(peer.number))));
    status
}

/// Makes the member at this position look dead to all others.
pub fn kill(status: &mut Status, position: usize) {
    for peer in &mut status.members {
        if let Some(report) = &mut peer.status {
            report.members[position].reachable = false;
        }
    }

    let member = &mut status.members[position];
    member.reachable = false;
    member.status = None;
    for drive in &mut member.drives {
        drive.verified = false;
        drive.free_bytes = None;
    }
}

/// Returns the report that the peer at this position has sent.
pub fn report(status: &mut Status, position: usize) -> &mut Status {
    status.members[position]
        .status
        .as_mut()
        .expect("the peer has responded")
}
