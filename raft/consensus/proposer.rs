//! Batches the commands of all cores into Raft log entries, and proposes each entry until it is committed.
//!
//! A command is retried only until its deadline, or until its caller cancels it. If no leader can have accepted the
//! command by then, it is rejected. Otherwise a [`Noop`] with the same id is proposed in its place. Apply executes each
//! id only once, so the order in the log decides whether the command or the no-op counts. In both cases, the command's
//! core learns for certain whether the command took effect.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use engine::io::{
    Instant, Pacer, Permit, Receiver, Semaphore, Sender, now, random_u64, sleep, spawn, timeout,
    unix_ms, yield_if_needed,
};
use futures_lite::future::BoxedLocal;

use super::group::{ProposalResult, RaftHandle};
use super::lifetime::Lifetime;
use super::proposal::{EncodedCommand, FRAME_BYTES, MAX_ENTRY_BYTES, Proposal};
use crate::consensus::feed::Feed;
use crate::limits::{ENTRY_COMMANDS, MAX_ENTRIES_IN_FLIGHT};
use crate::state::command::{Command, CommandKind, Noop};
use crate::state::record::Bytes16;

/// Maximum number of proposed commands whose result is pending.
const MAX_IN_FLIGHT: usize = 16_384;
/// An entry takes one of the [`MAX_ENTRIES_IN_FLIGHT`] permits for every this many bytes. An entry is held in memory
/// several times, so the largest entries would otherwise take over 100 MiB.
const BYTES_PER_ENTRY_PERMIT: usize = 128 << 10;
const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// A command sent to the core that runs Raft.
#[derive(Debug)]
pub struct Submission {
    pub command: Box<EncodedCommand>,
    /// The core that waits for the command's outcome.
    pub core: usize,
    /// The time during which the command may enter the log.
    pub lifetime: Lifetime,
}

/// Proposal counters since the node started.
#[derive(Clone, Copy, Default)]
pub struct ProposalCounts {
    /// Entries proposed.
    pub entries: u64,
    /// Commands in those entries.
    pub commands: u64,
    /// Commands that were rejected before they entered the log.
    pub refused: u64,
}

/// Proposes the commands that the cores submit, in batches, until the node stops.
pub async fn run(
    raft: RaftHandle,
    mut submissions: Receiver<Submission>,
    pacer: Pacer,
    feeds: Vec<Sender<Feed>>,
    counts: Rc<Cell<ProposalCounts>>,
) {
    let proposer = Rc::new(Proposer {
        raft,
        feeds,
        counts,
        pacer,
        commands_in_flight: Semaphore::new(MAX_IN_FLIGHT),
        entries_in_flight: Semaphore::new(MAX_ENTRIES_IN_FLIGHT),
    });

    let mut gathered = Vec::new();
    loop {
        gather(&mut gathered, &mut submissions, &proposer.pacer).await;
        if gathered.is_empty() {
            return;
        }

        // Commands that do not fit into this entry are left for the next entry.
        let started = proposer.pacer.started();
        let rest = gathered.split_off(count_fitting(&gathered));
        let mut batch = std::mem::replace(&mut gathered, rest);
        if let Some(permits) = proposer.acquire_permits(&mut batch).await {
            let entry = Entry::of(batch);
            proposer.counts.update(|counts| ProposalCounts {
                entries: counts.entries + 1,
                commands: counts.commands + entry.waiters.len() as u64,
                ..counts
            });

            // Await the start of the proposal here, and not in the task. On the leader this preserves submission order,
            // because the entry is in openraft's queue when the call returns.
            let result = proposer
                .raft
                .begin_proposal(entry.proposal.clone(), entry.deadline())
                .await;
            let proposer = proposer.clone();
            spawn(async move {
                proposer.propose_until_resolved(entry, result).await;
                proposer.pacer.committed(started.elapsed());
                drop(permits);
            });
        }

        yield_if_needed().await;
    }
}

struct Proposer {
    raft: RaftHandle,
    feeds: Vec<Sender<Feed>>,
    counts: Rc<Cell<ProposalCounts>>,
    pacer: Pacer,
    commands_in_flight: Semaphore,
    entries_in_flight: Semaphore,
}

/// An entry that is being proposed.
struct Entry {
    proposal: Proposal,
    /// One for each command of the entry, in order.
    waiters: Vec<Waiter>,
}

/// The core that waits for the outcome of a command.
struct Waiter {
    core: usize,
    command_id: Bytes16,
    /// `None` once a [`Noop`] has replaced the command.
    lifetime: Option<Lifetime>,
}

impl Waiter {
    fn of(submission: &Submission) -> Waiter {
        Waiter {
            core: submission.core,
            command_id: submission.command.command().command_id,
            lifetime: Some(submission.lifetime.clone()),
        }
    }

    fn has_ended(&self, now: Instant) -> bool {
        self.lifetime
            .as_ref()
            .is_some_and(|lifetime| lifetime.has_ended(now))
    }
}

impl Entry {
    fn of(batch: Vec<Submission>) -> Entry {
        let waiters = batch.iter().map(Waiter::of).collect();
        let commands = batch
            .into_iter()
            .map(|submission| submission.command)
            .collect();
        Entry {
            proposal: Proposal::join(unix_ms(), commands),
            waiters,
        }
    }

    /// Returns the earliest deadline of the entry's commands; `None` if all were replaced by
    /// no-ops.
    fn deadline(&self) -> Option<Instant> {
        self.waiters
            .iter()
            .filter_map(|waiter| Some(waiter.lifetime.as_ref()?.deadline))
            .min()
    }

    /// Withdraws the commands whose lifetime has ended. If a leader may have accepted the entry, each such command is
    /// replaced by a [`Noop`]. Otherwise the commands are removed, and their waiters are returned.
    fn withdraw_ended(&mut self, maybe_accepted: bool) -> Vec<Waiter> {
        let now = now();
        if !self.waiters.iter().any(|waiter| waiter.has_ended(now)) {
            return Vec::new();
        }

        let old_commands = self
            .proposal
            .take_commands()
            .expect("this node has encoded the entry")
            .commands;

        let mut commands = Vec::new();
        let mut removed_waiters = Vec::new();
        for (command, mut waiter) in old_commands
            .into_iter()
            .zip(std::mem::take(&mut self.waiters))
        {
            if !waiter.has_ended(now) {
                commands.push(command);
                self.waiters.push(waiter);
            } else if maybe_accepted {
                engine::reach!("command-cancelled");
                commands.push(Command {
                    kind: Some(CommandKind::Noop(Noop {})),
                    audit: None,
                    ..command
                });
                waiter.lifetime = None;
                self.waiters.push(waiter);
            } else {
                removed_waiters.push(waiter);
            }
        }

        self.proposal = Proposal::of(unix_ms(), commands);
        removed_waiters
    }
}

impl Proposer {
    /// Waits until another entry may be in flight. While waiting, rejects the commands whose lifetime ends. Returns
    /// `None` if no command is left.
    async fn acquire_permits(&self, batch: &mut Vec<Submission>) -> Option<[Permit; 2]> {
        loop {
            self.refuse_ended(batch).await;
            let weight = weight_of(batch);
            if let Some(commands) = self.commands_in_flight.try_acquire(batch.len())
                && let Some(entry) = self.entries_in_flight.try_acquire(weight)
            {
                return (!batch.is_empty()).then_some([commands, entry]);
            }

            // Wait only until the earliest deadline, and then reject the commands that have expired.
            let deadline = batch
                .iter()
                .map(|submission| submission.lifetime.deadline)
                .min()?;
            let time_left = deadline - now();
            if let Some(commands) = self
                .commands_in_flight
                .acquire_within(batch.len(), time_left)
                .await
                && let Some(entry) = self
                    .entries_in_flight
                    .acquire_within(weight, time_left)
                    .await
            {
                // A caller may have cancelled during the wait.
                self.refuse_ended(batch).await;
                return (!batch.is_empty()).then_some([commands, entry]);
            }
        }
    }

    async fn refuse_ended(&self, batch: &mut Vec<Submission>) {
        let now = now();
        let ended = batch.extract_if(.., |submission| submission.lifetime.has_ended(now));
        let ended = ended.map(|submission| Waiter::of(&submission)).collect();
        self.refuse(ended).await;
    }

    /// Proposes an entry until it is committed, or until all its commands are rejected. Apply reports the outcomes.
    async fn propose_until_resolved(
        &self,
        mut entry: Entry,
        mut result: BoxedLocal<ProposalResult>,
    ) {
        let raft = &self.raft;
        let mut maybe_accepted = false;
        loop {
            match result.await {
                ProposalResult::Committed => {
                    // Simulate a lost response, after which the same commands are proposed again.
                    if crate::limits::REPEATS_PROPOSALS && random_u64().is_multiple_of(16) {
                        raft.propose(entry.proposal).await;
                    }
                    return;
                }
                ProposalResult::Unknown => maybe_accepted = true,
                ProposalResult::NotAccepted => engine::reach!("proposal-not-taken"),
            }
            if !raft.is_running() {
                return;
            }

            sleep(RETRY_PAUSE).await;
            self.refuse(entry.withdraw_ended(maybe_accepted)).await;
            if entry.waiters.is_empty() {
                return;
            }

            result = raft
                .begin_proposal(entry.proposal.clone(), entry.deadline())
                .await;
        }
    }

    /// Tells the cores that these commands never entered the log.
    async fn refuse(&self, waiters: Vec<Waiter>) {
        if waiters.is_empty() {
            return;
        }

        self.counts.update(|counts| ProposalCounts {
            refused: counts.refused + waiters.len() as u64,
            ..counts
        });

        let mut by_core: Vec<Vec<Bytes16>> = vec![Vec::new(); self.feeds.len()];
        for waiter in waiters {
            by_core[waiter.core].push(waiter.command_id);
        }
        for (ids, feed) in by_core.into_iter().zip(&self.feeds) {
            if !ids.is_empty() {
                // A send fails only if the core has stopped, in which case no caller is waiting.
                let _ = feed.send(Feed::Refused(ids)).await;
            }
        }
    }
}

/// Waits for a command, and then waits briefly for a full batch. Leaves `gathered` empty if the node is stopping.
async fn gather(
    gathered: &mut Vec<Submission>,
    submissions: &mut Receiver<Submission>,
    pacer: &Pacer,
) {
    if gathered.is_empty()
        && let Some(first) = submissions.recv().await
    {
        gathered.push(first);
    }

    let target_len = pacer.target_records().min(ENTRY_COMMANDS);
    if gathered.len() < target_len {
        let fill_batch = async {
            while gathered.len() < target_len
                && let Some(next) = submissions.recv().await
            {
                gathered.push(next);
            }
        };
        let _ = timeout(pacer.time_left(), fill_batch).await;
    }

    // Also take the commands that are already queued, without waiting for more.
    while gathered.len() < ENTRY_COMMANDS
        && let Some(next) = submissions.try_recv()
    {
        gathered.push(next);
    }
}

/// Returns how many of the [`MAX_ENTRIES_IN_FLIGHT`] permits the entry for this batch needs.
fn weight_of(batch: &[Submission]) -> usize {
    let size_bytes: usize = batch.iter().map(|it| it.command.size_bytes()).sum();
    size_bytes
        .div_ceil(BYTES_PER_ENTRY_PERMIT)
        .clamp(1, MAX_ENTRIES_IN_FLIGHT)
}

/// Returns how many of the leading commands fit into one entry.
fn count_fitting(gathered: &[Submission]) -> usize {
    let mut bytes = FRAME_BYTES;
    for (count, submission) in gathered.iter().enumerate() {
        bytes += submission.command.size_bytes();
        if bytes > MAX_ENTRY_BYTES {
            return count;
        }
    }
    gathered.len()
}
