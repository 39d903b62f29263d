//! One check for each row of the decision table.

use super::*;

/// Returns the incarnation log of a directory on which incarnations 1 and 2 ran, with nonces 101 and 102.
fn incarnations() -> IncarnationLog {
    let mut incarnations = IncarnationLog::default();
    incarnations.record(101, 1);
    incarnations.record(102, 2);
    incarnations
}

/// A claim that agrees with [`own_state`].
const CLAIM: PeerClaim = PeerClaim {
    is_member: true,
    incarnation: 2,
    nonce: 102,
    acknowledged: 50,
    membership: 10,
};
const LATER_START: PeerClaim = PeerClaim {
    incarnation: 3,
    nonce: 103,
    ..CLAIM
};

/// Returns the state of one of several voters that is starting.
fn own_state(incarnations: &IncarnationLog) -> OwnState<'_> {
    OwnState {
        incarnations: Some(incarnations),
        log_index: 50,
        membership: Some(10),
        is_only_voter: false,
        has_started: false,
        resyncs: false,
        may_hear_members: true,
        is_confirmed_by_quorum: false,
    }
}

fn no_log(is_founder: bool, founds: bool, resyncs: bool) -> Verdict {
    judge(Evidence::NoLog {
        is_founder,
        founds,
        resyncs,
    })
}

fn start(incarnations: Option<&IncarnationLog>, resyncs: bool) -> Verdict {
    judge(Evidence::Start {
        incarnations,
        resyncs,
    })
}

fn peer(claim: PeerClaim, own: OwnState<'_>) -> Verdict {
    judge(Evidence::Peer(claim, own))
}

/// F1: an emptied founder.
#[test]
fn a_cluster_is_founded_only_once() {
    assert_eq!(
        no_log(true, false, false),
        Verdict::Stale(Cause::FounderWithoutLog)
    );
}

/// F2: a new founder, a founder that resynchronises, and a node that has just joined.
#[test]
fn other_nodes_may_start_without_a_log() {
    assert_eq!(no_log(true, true, false), Verdict::Unconfirmed);
    assert_eq!(no_log(true, false, true), Verdict::Unconfirmed);
    assert_eq!(no_log(false, false, false), Verdict::Unconfirmed);
}

/// F3: an earlier start found it stale.
#[test]
fn a_stale_directory_stays_stale() {
    let mut incarnations = incarnations();
    incarnations.stale = "why".to_owned();
    for resyncs in [false, true] {
        assert_eq!(
            start(Some(&incarnations), resyncs),
            Verdict::Stale(Cause::Recorded("why".to_owned()))
        );
    }
}

#[test]
fn only_a_directory_with_its_own_history_and_log_starts_confirmed() {
    let own = incarnations();
    let mut copy = incarnations();
    copy.unconfirmed = true;
    assert_eq!(start(None, false), Verdict::Unconfirmed, "F4: new");
    assert_eq!(
        start(Some(&copy), false),
        Verdict::Unconfirmed,
        "F5: a copy"
    );
    assert_eq!(start(Some(&own), true), Verdict::Unconfirmed, "F6: no log");
    assert_eq!(start(Some(&own), false), Verdict::Fresh, "F7: a restart");
}

/// F8: unless the incarnation log was lost with the log.
#[test]
fn a_start_on_another_directory_proves_this_one_stale() {
    let incarnations = incarnations();
    let mut own = own_state(&incarnations);
    assert_eq!(
        peer(LATER_START, own),
        Verdict::Stale(Cause::RanElsewhere(3))
    );
    own.incarnations = None;
    assert_eq!(peer(LATER_START, own), Verdict::Fresh);
}

/// F9: unless the node has started, or resynchronises.
#[test]
fn a_lost_acknowledged_entry_proves_the_directory_stale() {
    let incarnations = incarnations();
    let own = own_state(&incarnations);
    let claim = PeerClaim {
        acknowledged: 51,
        ..CLAIM
    };
    let cause = Cause::ShortLog {
        log_index: 50,
        acknowledged: 51,
    };
    assert_eq!(peer(claim, own), Verdict::Stale(cause));
    assert_eq!(
        peer(
            claim,
            OwnState {
                has_started: true,
                ..own
            }
        ),
        Verdict::Fresh
    );
    assert_eq!(
        peer(
            claim,
            OwnState {
                resyncs: true,
                ..own
            }
        ),
        Verdict::Fresh
    );
}

/// F10: such a copy is its own quorum, and knows none of the members.
#[test]
fn a_copy_of_the_only_voter_believes_a_stranger() {
    let incarnations = incarnations();
    let mut own = own_state(&incarnations);
    own.is_confirmed_by_quorum = true;
    let claim = PeerClaim {
        is_member: false,
        membership: 11,
        ..CLAIM
    };
    assert_eq!(
        peer(claim, own),
        Verdict::Fresh,
        "one of several voters may lag"
    );
    own.is_only_voter = true;
    assert_eq!(peer(claim, own), Verdict::Stale(Cause::ClusterGrew));
}

/// F11: all members may have been restored from a backup.
#[test]
fn a_stranger_is_believed_only_if_no_member_answers() {
    let incarnations = incarnations();
    let mut own = own_state(&incarnations);
    let claim = PeerClaim {
        is_member: false,
        ..LATER_START
    };
    assert_eq!(peer(claim, own), Verdict::Disputed(Dispute::UnknownPeer));
    own.may_hear_members = false;
    assert_eq!(peer(claim, own), Verdict::Stale(Cause::RanElsewhere(3)));
}

/// F12: the peer is faulty.
#[test]
fn the_quorum_outweighs_one_peer() {
    let incarnations = incarnations();
    let mut own = own_state(&incarnations);
    own.is_confirmed_by_quorum = true;
    assert_eq!(
        peer(LATER_START, own),
        Verdict::Disputed(Dispute::QuorumDisagrees)
    );
}

/// F13: the peer agrees, or lags.
#[test]
fn a_peer_that_knows_no_more_proves_nothing() {
    let incarnations = incarnations();
    let own = own_state(&incarnations);
    let lagging = PeerClaim {
        incarnation: 1,
        nonce: 101,
        acknowledged: 3,
        ..CLAIM
    };
    assert_eq!(peer(CLAIM, own), Verdict::Fresh);
    assert_eq!(peer(lagging, own), Verdict::Fresh);
}

#[test]
fn a_directory_that_has_diverged_from_the_leader_is_stale() {
    let diverged = Verdict::Stale(Cause::Diverged(7));
    assert_eq!(judge(Evidence::LeaderContradicts(7)), diverged, "F14: logs");
    let leader = DigestRecord { index: 7, hash: 1 };
    let own = DigestRecord { index: 7, hash: 2 };
    assert_eq!(
        judge(Evidence::Digests { own, leader }),
        diverged,
        "F15: digests"
    );
    assert_eq!(
        judge(Evidence::Digests {
            own: leader,
            leader
        }),
        Verdict::Fresh
    );
}

#[test]
fn a_start_counts_only_if_apply_has_accepted_it() {
    let with_latest = |latest_nonce| {
        judge(Evidence::StartCommitted {
            own_nonce: 103,
            latest_nonce,
            latest_incarnation: 3,
        })
    };
    assert_eq!(
        with_latest(7),
        Verdict::Stale(Cause::RanElsewhere(3)),
        "F16: refused"
    );
    assert_eq!(with_latest(103), Verdict::Fresh, "F17: accepted");
}
