//! Batches the commands of all cores into Raft log entries, and retries each entry until it is committed or refused.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use engine::io::{
    Pacer, Receiver, Semaphore, Sender, now, random_u64, sleep, spawn, timeout, unix_ms, yield_if_needed,
};
use futures_lite::future::BoxedLocal;

use super::group::{ProposalResult, RaftHandle};
use super::proposal::{FRAME_BYTES, MAX_ENTRY_BYTES, Proposal};
use crate::limits::{ENTRY_COMMANDS, MAX_ENTRIES_IN_FLIGHT};
use crate::metadata::Submission;
use crate::metadata::feed::Feed;
use crate::state::record::Bytes16;

/// Maximum number of proposed commands whose result is pending.
const MAX_IN_FLIGHT: usize = 16_384;
/// Commands are refused once the group has had no leader for this long.
const NO_LEADER_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// Proposal counters since the node started.
#[derive(Clone, Copy, Default)]
pub struct ProposalCounts {
    /// Entries proposed.
    pub entries: u64,
    /// Commands in those entries.
    pub commands: u64,
    /// Commands that were refused.
    pub refused: u64,
}

/// The command ids of one entry, each with the core that waits for its outcome.
type Waiting = Vec<(usize, Bytes16)>;

/// Proposes the commands that the cores submit, in batches, until the node stops.
pub async fn run(
    raft: RaftHandle,
    mut submissions: Receiver<Submission>,
    pacer: Pacer,
    feeds: Vec<Sender<Feed>>,
    counts: Rc<Cell<ProposalCounts>>,
) {
    let (in_flight, entries_in_flight) =
        (Semaphore::new(MAX_IN_FLIGHT), Semaphore::new(MAX_ENTRIES_IN_FLIGHT));
    let mut gathered = Vec::new();
    loop {
        gather(&mut gathered, &mut submissions, &pacer).await;
        if gathered.is_empty() {
            return;
        }
        pacer.started();
        let rest = gathered.split_off(count_fitting(&gathered));
        let gathered = std::mem::replace(&mut gathered, rest);
        let permits = (in_flight.acquire(gathered.len()).await, entries_in_flight.acquire(1).await);
        let waiting: Waiting = gathered.iter().map(|next| (next.core, next.command.command_id)).collect();
        let proposal = Proposal::of(unix_ms(), gathered.into_iter().map(|next| *next.command).collect());
        let ProposalCounts { entries, commands, refused } = counts.get();
        counts.set(ProposalCounts {
            entries: entries + 1,
            commands: commands + waiting.len() as u64,
            refused,
        });
        // On the leader this preserves submission order: the entry is in openraft's queue on return.
        let result = raft.begin_proposal(proposal.clone()).await;
        let (raft, feeds, counts) = (raft.clone(), feeds.clone(), counts.clone());
        spawn(async move {
            let _permits = permits;
            if !propose_until_resolved(&raft, proposal, result).await {
                let ProposalCounts { entries, commands, refused } = counts.get();
                counts.set(ProposalCounts { entries, commands, refused: refused + waiting.len() as u64 });
                refuse(waiting, &feeds).await;
            }
        });
        yield_if_needed().await;
    }
}

/// Waits for a command, then briefly for a full batch. Leaves `gathered` empty if the node is stopping.
async fn gather(gathered: &mut Vec<Submission>, submissions: &mut Receiver<Submission>, pacer: &Pacer) {
    if gathered.is_empty() {
        gathered.extend(submissions.recv().await);
    }
    let wanted = pacer.target_records().min(ENTRY_COMMANDS);
    let more = async {
        while gathered.len() < wanted
            && let Some(next) = submissions.recv().await
        {
            gathered.push(next);
        }
    };
    let _ = timeout(pacer.time_left(), more).await;
    while gathered.len() < ENTRY_COMMANDS
        && let Some(next) = submissions.try_recv()
    {
        gathered.push(next);
    }
}

/// Returns how many of the leading commands fit into one entry.
fn count_fitting(gathered: &[Submission]) -> usize {
    let mut bytes = FRAME_BYTES;
    let fits = |next: &&Submission| {
        bytes += next.bytes;
        bytes <= MAX_ENTRY_BYTES
    };
    gathered.iter().take_while(fits).count()
}

/// Proposes an entry until it is committed. Returns false only if no leader accepted it within the timeout; otherwise
/// apply reports the outcomes of its commands.
async fn propose_until_resolved(
    raft: &RaftHandle,
    proposal: Proposal,
    mut result: BoxedLocal<ProposalResult>,
) -> bool {
    let started = now();
    let mut maybe_accepted = false;
    loop {
        match result.await {
            ProposalResult::Committed => {
                // Simulate a lost response, after which the same commands are proposed again.
                if crate::limits::REPEATS_PROPOSALS && random_u64().is_multiple_of(16) {
                    let _ = raft.propose(proposal).await;
                }
                return true;
            }
            ProposalResult::Unknown => maybe_accepted = true,
            ProposalResult::NotAccepted => engine::reach!("proposal-not-taken"),
        }
        if !raft.is_running() {
            return true;
        }
        if !maybe_accepted && started.elapsed() > NO_LEADER_TIMEOUT {
            return false;
        }
        sleep(RETRY_PAUSE).await;
        let (raft, proposal) = (raft.clone(), proposal.clone());
        result = Box::pin(async move { raft.propose(proposal).await });
    }
}

async fn refuse(waiting: Waiting, feeds: &[Sender<Feed>]) {
    let mut by_core: Vec<Vec<Bytes16>> = vec![Vec::new(); feeds.len()];
    for (core, id) in waiting {
        by_core[core].push(id);
    }
    for (ids, feed) in by_core.into_iter().zip(feeds) {
        if !ids.is_empty() {
            let _ = feed.send(Feed::Refused(ids)).await;
        }
    }
}
