//! Decides when a node claims a consumer. Does no I/O.
//!
//! A node decides from what it has observed of the consumer's record, timed with its own monotonic clock. A wrong
//! decision only causes repeated work, because a claim is a compare-and-swap.
//!
//! The members take turns to claim a consumer, so that a member that cannot do the work does not delay it for long. The
//! order of the turns depends on the consumer, which spreads the consumers over the cluster.

use std::time::Duration;

use engine::io::Instant;
use raft::metadata::ConsumerState;
use raft::state::record::{Owner, VerificationPhase};

use crate::limits::OUTAGE_PATIENCE;

/// An owner that has work saves its progress at least this often, which shows the other nodes that it is alive.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
/// The longest pause between two reads of the consumers' records.
pub const POLL_INTERVAL_MAX: Duration = Duration::from_secs(3);
/// How long to wait before taking over from an owner that this node cannot reach, and that saves no progress.
const UNREACHABLE_PATIENCE: Duration = Duration::from_secs(3);
/// How long to wait before taking over from an owner that has work, but saves no progress.
const STALLED_PATIENCE: Duration = Duration::from_secs(10);
/// Each member waits this much longer than the member whose turn precedes it.
const TURN: Duration = Duration::from_secs(2);

/// Whether a consumer has work, so that its owner must be making progress. Failed entries do not count, because their
/// retries may never succeed. They count only once the rule has been removed, when the owner must delete their rows.
pub fn has_work(state: &ConsumerState) -> bool {
    let record = &state.record;
    let verification = record.progress.verification.as_ref();
    let is_verifying =
        verification.is_some_and(|verification| verification.phase() != VerificationPhase::Done);
    let has_rows = record.waiting > 0 || (record.end.is_some() && record.failed > 0);

    state.backlog > 0
        || state.overrun > 0
        || record.progress.scan.is_some()
        || is_verifying
        || has_rows
}

/// What this node has observed of a consumer, and since when.
#[derive(Clone, Copy)]
pub struct Observation {
    owner: Option<Owner>,
    revision: u64,
    unchanged_since: Instant,
    /// Since when the record has been unchanged although the consumer has work.
    stalled_since: Instant,
    /// Since when the target has been failing under the same owner.
    failing_since: Instant,
}

impl Observation {
    /// Returns the observation after the consumer's record has been read again.
    pub fn next(last: Option<Observation>, state: &ConsumerState, now: Instant) -> Observation {
        let record = &state.record;
        let mut next = Observation {
            owner: record.owner,
            revision: record.revision,
            unchanged_since: now,
            stalled_since: now,
            failing_since: now,
        };
        let Some(last) = last else {
            return next;
        };

        if last.revision == record.revision {
            next.unchanged_since = last.unchanged_since;
            if has_work(state) {
                next.stalled_since = last.stalled_since;
            }
        }
        if last.owner == record.owner && record.progress.outage.is_some() {
            next.failing_since = last.failing_since;
        }
        next
    }

    /// Whether the member `own`, which has no worker for the consumer, should claim it. `members` are the members that
    /// it can reach, including itself.
    pub fn may_claim(
        &self,
        state: &ConsumerState,
        own: u16,
        members: &[u16],
        now: Instant,
    ) -> bool {
        let record = &state.record;
        let Some(position) = members.iter().position(|member| *member == own) else {
            return false;
        };
        if record.has_ended() && !has_work(state) {
            return false;
        }

        let owner = record.owner.map(|owner| owner.node);
        let owner_position = members
            .iter()
            .position(|member| owner == Some((*member).into()));

        // Choose how long to wait, depending on the owner. It is this node, a reachable node whose target is failing,
        // any other reachable node, an unreachable node, or absent.
        let (since, patience) = match owner_position {
            Some(owner_position) if owner_position == position => return true,
            Some(_) if record.progress.outage.is_some() => (self.failing_since, OUTAGE_PATIENCE),
            Some(_) => (self.stalled_since, STALLED_PATIENCE),
            None if owner.is_some() => (self.unchanged_since, UNREACHABLE_PATIENCE),
            None => (self.unchanged_since, Duration::ZERO),
        };

        // The member after the owner has the first turn. Without a reachable owner, the consumer's id decides.
        let first =
            owner_position.map_or(record.id as usize, |position| position + 1) % members.len();
        let turns = (position + members.len() - first) % members.len();
        now - since >= patience + TURN * turns as u32
    }
}

#[cfg(test)]
mod tests {
    use raft::state::record::{ConsumerRecord, TargetOutage};

    use super::*;

    fn state(owner: Option<u32>, backlog: u64) -> ConsumerState {
        ConsumerState {
            record: ConsumerRecord {
                id: 4,
                owner: owner.map(|node| Owner { node, claim: 1 }),
                ..ConsumerRecord::default()
            },
            backlog,
            overrun: 0,
            oldest_event_ms: None,
            first_failure: None,
        }
    }

    /// Returns the second at which each member would first claim a consumer, whose state depends on the second.
    fn claims(members: &[u16], state_at: impl Fn(u64) -> ConsumerState) -> Vec<Option<u64>> {
        let first_claim = |own: &u16| {
            let mut observation = None;
            (0..200).find(|second| {
                let now = Instant::default() + Duration::from_secs(*second);
                let state = state_at(*second);
                let next = *observation.insert(Observation::next(observation, &state, now));
                next.may_claim(&state, *own, members, now)
            })
        };
        members.iter().map(first_claim).collect()
    }

    #[test]
    fn the_members_take_turns_at_a_consumer_without_a_working_owner() {
        assert_eq!(
            claims(&[1, 2, 3], |_| state(None, 0)),
            [Some(4), Some(0), Some(2)]
        );
        assert_eq!(claims(&[1, 2], |_| state(Some(3), 0)), [Some(3), Some(5)]);
        assert_eq!(
            claims(&[1, 2, 3], |_| state(Some(3), 1)),
            [Some(10), Some(12), Some(0)]
        );
    }

    #[test]
    fn an_owner_keeps_a_consumer_that_is_idle_or_that_it_saves_but_not_one_whose_target_fails_there()
     {
        let after_a_rest = |second| state(Some(3), u64::from(second % 100 == 99));
        assert_eq!(claims(&[1, 2, 3], after_a_rest)[..2], [None, None]);
        let saved = |second| {
            let mut state = state(Some(3), 1);
            state.record.revision = second / 2;
            state
        };
        assert_eq!(claims(&[1, 2], saved), [None, None]);
        let failing = |second| {
            let mut state = saved(second);
            state.record.progress.outage = Some(TargetOutage::default());
            state
        };
        assert_eq!(claims(&[1, 2, 3], failing)[..2], [Some(60), Some(62)]);
    }
}
