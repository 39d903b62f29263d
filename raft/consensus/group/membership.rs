//! Reconciles Raft membership on the leader: adds learners, drops removed nodes, selects voters, and marks members out.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use engine::io::{now, sleep, timeout, unix_ms};
use openraft::async_runtime::WatchReceiver;
use openraft::{BasicNode, ChangeMembers};

use super::voters::{Candidate, voters};
use super::{ProposalResult, RaftHandle};
use crate::consensus::proposal::Proposal;
use crate::consensus::reader_pool::Readers;
use crate::consensus::runtime;
use crate::consensus::types::Membership;
use crate::limits::MEMBERSHIP_INTERVAL;
use crate::state::cluster::outage::{Observation, OutageClock};
use crate::state::command::{ChangeMember, ChangeTopology, Command, CommandKind};
use crate::state::read;
use crate::state::record::{Member, MemberState, SettingsRecord};
use crate::{Error, Result};

/// A member that has responded within this time is up.
const UP_WITHIN: Duration = Duration::from_secs(2);
/// A member that lags by at most this many entries is caught up.
const MAX_LAG_ENTRIES: u64 = 1000;

/// The timeout of one round of reconciliation.
const ROUND_TIMEOUT: Duration = Duration::from_secs(30);

type Change = ChangeMembers<u64, BasicNode>;

/// Reconciles the membership periodically whenever this node is the leader, until Raft stops.
pub async fn maintain_membership(raft: RaftHandle, readers: Readers) {
    let mut outages: BTreeMap<u16, OutageClock> = BTreeMap::new();
    let mut term = 0;
    while raft.is_running() {
        sleep(MEMBERSHIP_INTERVAL).await;

        // Keep the list of learners current on every node, whether or not it is the leader.
        let membership = raft
            .group
            .metrics()
            .borrow_watched()
            .membership_config
            .clone();
        raft.shared
            .learners
            .replace(membership.membership().non_write_voter_ids().collect());

        if raft.leader() != Some(raft.id) {
            continue;
        }

        // In a new term, start again from the saved outage times, because another leader may have reached the members
        // in between.
        let current_term = raft.group.metrics().borrow_watched().current_term;
        if current_term != term {
            term = current_term;
            outages.clear();
        }

        let round = timeout(ROUND_TIMEOUT, reconcile(&raft, &readers, &mut outages)).await;
        if let Err(error) = round.unwrap_or(Err(Error::OutcomeUnknown)) {
            tracing::warn!("a Raft membership update failed and will be retried: {error}");
        }
    }
}

/// Takes one step towards the membership that the member records specify.
async fn reconcile(
    raft: &RaftHandle,
    readers: &Readers,
    outages: &mut BTreeMap<u16, OutageClock>,
) -> Result<()> {
    // Wait for a read index, because a new leader's rows may be missing members that are already voters. Without a
    // quorum, do nothing: the monitor reports that.
    let Some(index) = raft.local_read_index(None).await else {
        return Ok(());
    };
    raft.shared.progress.wait_for(index).await;
    let (_, (members, settings)) = readers
        .read(|view| Ok((read::members(view)?, read::settings(view)?)))
        .await?;

    let metrics = raft.group.metrics().borrow_watched().clone();
    let (Some(replication), Some(heartbeats)) = (&metrics.replication, &metrics.heartbeat) else {
        return Ok(());
    };
    let is_up = |member: u64| {
        member == raft.id || is_recent(heartbeats.get(&member).copied().flatten().as_deref())
    };
    let caught_up = |member: u64| {
        let matched = replication.get(&member).copied().flatten();
        is_up(member) && matched.is_some_and(|matched| matched.index + MAX_LAG_ENTRIES >= index)
    };
    let membership = metrics.membership_config.membership();
    let may_vote = |member: u16| {
        membership
            .voter_ids()
            .any(|voter| voter == u64::from(member))
    };

    // First update the member records: mark members as out, active or removed, and save their outage times.
    let mut commands = Vec::new();
    for member in &members {
        let clock = outages
            .entry(member.number)
            .or_insert_with(|| OutageClock::resume(member.record.outage_ms, now()));
        commands.extend(observe_member(
            member,
            is_up(member.number.into()),
            may_vote(member.number),
            clock,
            &settings,
        ));
    }

    // Propose one command per round, and prefer a change of state to saving an outage time.
    if let Some(kind) = commands
        .into_iter()
        .min_by_key(|kind| matches!(kind, CommandKind::ChangeTopology(_)))
    {
        let result = raft
            .propose(Proposal::of(unix_ms(), vec![Command::new([0; 16], kind)]))
            .await;
        return if result == ProposalResult::Committed {
            Ok(())
        } else {
            Err(Error::OutcomeUnknown)
        };
    }

    // A leader that is leaving hands over to a voter that stays and is caught up.
    let mut staying_members = members.iter().filter(|member| member.record.is_counted());
    let leader_stays = staying_members
        .clone()
        .any(|member| u64::from(member.number) == raft.id);
    if !leader_stays
        && let Some(successor) = staying_members
            .find(|member| may_vote(member.number) && caught_up(member.number.into()))
    {
        engine::reach!("leaving-leader-hands-over");
        let handed_over = raft
            .group
            .trigger()
            .transfer_leader(successor.number.into())
            .await;
        return handed_over.map_err(|error| Error::Refused(error.to_string()));
    }

    // Finally, change Raft's membership to match the member records.
    let change = next_change(&members, membership, raft.id, caught_up);
    if let Some(change) = change {
        engine::reach!("membership-changed");
        let keeps_voters_as_learners = !matches!(change, Change::RemoveNodes(_));
        let changed = raft
            .group
            .change_membership(change, keeps_voters_as_learners)
            .await;
        changed.map_err(|error| Error::Refused(error.to_string()))?;
    }
    Ok(())
}

/// Whether a member's last response to a heartbeat is recent enough for it to count as up.
fn is_recent(last_response: Option<&runtime::Instant>) -> bool {
    last_response
        .is_some_and(|time| <runtime::Instant as openraft_rt::Instant>::now() - *time < UP_WITHIN)
}

/// Updates a member's outage clock, and returns the command that updates its record, if any.
fn observe_member(
    member: &Member,
    is_up: bool,
    may_vote: bool,
    clock: &mut OutageClock,
    settings: &SettingsRecord,
) -> Option<CommandKind> {
    let state = member.record.state();
    let delay = settings.out_delay();
    let observation = match state {
        MemberState::Out => Observation::Out,
        MemberState::Active if !is_up => Observation::Down,
        _ => Observation::Up,
    };
    clock.observe(observation, now(), delay);

    let new_state = match state {
        MemberState::Active if clock.is_overdue(delay) => MemberState::Out,
        MemberState::Leaving if !may_vote => MemberState::Removed,
        MemberState::Out if is_up => MemberState::Active,
        MemberState::Active | MemberState::Out => {
            let outage_ms = clock.to_save(member.record.outage_ms, delay)?;
            return Some(CommandKind::ChangeTopology(ChangeTopology::save_outage(
                member.number,
                None,
                outage_ms,
            )));
        }
        _ => return None,
    };

    engine::reach!("member-out-or-back");
    let change = ChangeMember {
        number: member.number.into(),
        from: member.record.state,
        to: new_state.into(),
    };
    Some(CommandKind::ChangeMember(change))
}

/// Returns the next change towards the membership that the member records specify.
fn next_change(
    members: &[Member],
    membership: &Membership,
    leader: u64,
    caught_up: impl Fn(u64) -> bool,
) -> Option<Change> {
    let raft_nodes: BTreeMap<u64, &BasicNode> = membership
        .nodes()
        .map(|(number, node)| (*number, node))
        .collect();
    let current_voters: BTreeSet<u64> = membership.voter_ids().collect();
    let remaining_members: Vec<&Member> = members
        .iter()
        .filter(|member| member.record.state() != MemberState::Removed)
        .collect();

    // Add new members as learners.
    let joined_nodes: BTreeMap<u64, BasicNode> = remaining_members
        .iter()
        .map(|member| raft_node(member))
        .filter(|(number, _)| !raft_nodes.contains_key(number))
        .collect();
    if !joined_nodes.is_empty() {
        return Some(Change::AddNodes(joined_nodes));
    }

    // Update the addresses of members that have moved.
    let moved_nodes: BTreeMap<u64, BasicNode> = remaining_members
        .iter()
        .map(|member| raft_node(member))
        .filter(|(number, node)| raft_nodes.get(number) != Some(&node))
        .collect();
    if !moved_nodes.is_empty() {
        return Some(Change::SetNodes(moved_nodes));
    }

    // Change the voters, or finish a change that is in joint consensus.
    let candidates: Vec<Candidate<'_>> = remaining_members
        .iter()
        // A leader that is leaving keeps its vote until another voter can take over.
        .filter(|member| member.record.is_counted() || u64::from(member.number) == leader)
        .map(|member| Candidate {
            number: member.number.into(),
            zone: &member.record.zone,
            host: &member.record.host,
            is_voter: current_voters.contains(&member.number.into()),
            caught_up: caught_up(member.number.into()),
            is_out: matches!(
                member.record.state(),
                MemberState::Out | MemberState::Draining
            ),
        })
        .collect();
    let chosen_voters = voters(&candidates, leader);
    if membership.get_joint_config().len() > 1 || chosen_voters != current_voters {
        // A change to a set of voters without a live quorum could be neither committed nor undone.
        let live_voters = chosen_voters
            .iter()
            .filter(|voter| **voter == leader || caught_up(**voter))
            .count();
        return (live_voters > chosen_voters.len() / 2)
            .then_some(Change::ReplaceAllVoters(chosen_voters));
    }

    // Drop removed members last, when they no longer vote.
    let removed_nodes: BTreeSet<u64> = raft_nodes
        .into_keys()
        .filter(|number| {
            !remaining_members
                .iter()
                .any(|member| u64::from(member.number) == *number)
        })
        .collect();
    (!removed_nodes.is_empty()).then_some(Change::RemoveNodes(removed_nodes))
}

/// Returns a member's id and address in openraft's form.
fn raft_node(member: &Member) -> (u64, BasicNode) {
    let addr = member.record.address.clone();
    (u64::from(member.number), BasicNode { addr })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::record::MemberRecord;

    fn member(number: u16, address: &str, state: MemberState) -> Member {
        let name = number.to_string();
        let address = address.to_owned();
        Member {
            number,
            record: MemberRecord {
                name,
                address,
                state: state.into(),
                ..MemberRecord::default()
            },
        }
    }

    fn membership(voters: &[&[u64]], nodes: &[(u64, &str)]) -> Membership {
        let nodes = nodes.iter().map(|(number, addr)| {
            (
                *number,
                BasicNode {
                    addr: (*addr).to_owned(),
                },
            )
        });
        let voters = voters
            .iter()
            .map(|set| set.iter().copied().collect())
            .collect();
        Membership::new(voters, nodes.collect::<BTreeMap<_, _>>()).expect("voters are nodes")
    }

    #[test]
    fn a_member_joins_as_a_learner_and_is_demoted_before_removal() {
        use MemberState::{Active, Removed};
        let two = [member(1, "a", Active), member(2, "b", Active)];
        let change = |members: &[Member], now: &Membership, caught_up: bool| {
            next_change(members, now, 1, |_| caught_up)
        };
        let b = || {
            BTreeMap::from([(
                2,
                BasicNode {
                    addr: "b".to_owned(),
                },
            )])
        };
        let alone = membership(&[&[1]], &[(1, "a")]);
        assert_eq!(change(&two, &alone, false), Some(Change::AddNodes(b())));
        let learns = membership(&[&[1]], &[(1, "a"), (2, "b")]);
        assert_eq!(change(&two, &learns, false), None);
        assert_eq!(
            change(&two, &learns, true),
            Some(Change::ReplaceAllVoters(BTreeSet::from([1, 2])))
        );
        let joining = [member(1, "a", Active), member(2, "b", MemberState::Joining)];
        assert_eq!(change(&joining, &learns, true), None);
        let both = membership(&[&[1, 2]], &[(1, "a"), (2, "b")]);
        assert_eq!(change(&two, &both, true), None);

        let one = [member(1, "a", Active), member(2, "b", Removed)];
        assert_eq!(
            change(&one, &both, true),
            Some(Change::ReplaceAllVoters(BTreeSet::from([1])))
        );
        assert_eq!(
            change(&one, &learns, true),
            Some(Change::RemoveNodes(BTreeSet::from([2])))
        );
        assert_eq!(change(&one, &alone, true), None);
    }

    #[test]
    fn a_new_address_is_passed_on_and_a_half_done_change_is_finished() {
        let two = [
            member(1, "a", MemberState::Active),
            member(2, "c", MemberState::Active),
        ];
        let now = membership(&[&[1, 2]], &[(1, "a"), (2, "b")]);
        let moved = BTreeMap::from([(
            2,
            BasicNode {
                addr: "c".to_owned(),
            },
        )]);
        assert_eq!(
            next_change(&two, &now, 1, |_| true),
            Some(Change::SetNodes(moved))
        );
        let joint = membership(&[&[1], &[1, 2]], &[(1, "a"), (2, "c")]);
        let both = BTreeSet::from([1, 2]);
        assert_eq!(
            next_change(&two, &joint, 1, |_| true),
            Some(Change::ReplaceAllVoters(both))
        );
    }
}
