//! Gathers the commands of all cores into entries of the log, and sees each entry through.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use engine::io::{
    Pacer, Receiver, Semaphore, Sender, now, random_u64, sleep, spawn, timeout, unix_ms, yield_if_needed,
};
use futures_lite::future::BoxedLocal;

use super::group::{Fate, Line};
use super::proposal::{FRAME_BYTES, MAX_ENTRY_BYTES, Proposal};
use crate::metadata::Submission;
use crate::metadata::feed::Feed;
use crate::state::record::Bytes16;

/// Maximum number of commands in one entry.
const ENTRY_COMMANDS: usize = if cfg!(sim) { 4 } else { 1024 };
/// Maximum number of commands handed to openraft and not answered yet.
const MAX_IN_FLIGHT: usize = 16_384;
/// Maximum number of entries that may be committed in another order than proposed: apply remembers only so many gaps.
const MAX_ENTRIES_IN_FLIGHT: usize = if cfg!(sim) { 6 } else { 48 };
/// Commands are refused once the group has had no leader for this long.
const PATIENCE: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// What was proposed since the node started.
#[derive(Clone, Copy, Default)]
pub struct ProposalCounts {
    /// Entries.
    pub entries: u64,
    /// Commands in them.
    pub commands: u64,
    /// Commands that were refused.
    pub refused: u64,
}

/// The commands of one entry, each with the core that waits for its outcome.
type Waiting = Vec<(usize, Bytes16)>;

/// Proposes what the cores submit, as many commands at a time as have gathered.
pub async fn run(
    line: Line,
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
        let rest = gathered.split_off(fitting(&gathered));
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
        // If this node leads, this keeps the order of submission: the entry is in openraft's queue.
        let fate = line.begin(proposal.clone()).await;
        let (line, feeds, counts) = (line.clone(), feeds.clone(), counts.clone());
        spawn(async move {
            let _permits = permits;
            if !settle(&line, proposal, fate).await {
                let ProposalCounts { entries, commands, refused } = counts.get();
                counts.set(ProposalCounts { entries, commands, refused: refused + waiting.len() as u64 });
                refuse(waiting, &feeds).await;
            }
        });
        yield_if_needed().await;
    }
}

/// Waits for a command, and then for as many as make a batch. There is none if the node is stopping.
async fn gather(gathered: &mut Vec<Submission>, submissions: &mut Receiver<Submission>, pacer: &Pacer) {
    if gathered.is_empty() {
        gathered.extend(submissions.recv().await);
    }
    let wanted = pacer.wanted().min(ENTRY_COMMANDS);
    let more = async {
        while gathered.len() < wanted
            && let Some(next) = submissions.recv().await
        {
            gathered.push(next);
        }
    };
    let _ = timeout(pacer.patience(), more).await;
    while gathered.len() < ENTRY_COMMANDS
        && let Some(next) = submissions.try_recv()
    {
        gathered.push(next);
    }
}

/// How many of these commands, from the first on, fit one entry.
fn fitting(gathered: &[Submission]) -> usize {
    let mut bytes = FRAME_BYTES;
    let fits = |next: &&Submission| {
        bytes += next.bytes;
        bytes <= MAX_ENTRY_BYTES
    };
    gathered.iter().take_while(fits).count()
}

/// Sees an entry through: proposes it until it is committed, or until it is certain that no leader took it in time. Only
/// then false: apply reports the outcomes of the commands of an entry that was taken.
async fn settle(line: &Line, proposal: Proposal, mut fate: BoxedLocal<Fate>) -> bool {
    let started = now();
    let mut perhaps_taken = false;
    loop {
        match fate.await {
            Fate::Committed => {
                // Answers get lost. Then the same commands are proposed again.
                if cfg!(sim) && random_u64().is_multiple_of(16) {
                    let _ = line.propose(proposal).await;
                }
                return true;
            }
            Fate::Unknown => perhaps_taken = true,
            Fate::NotTaken => engine::reach!("proposal-not-taken"),
        }
        if !line.is_running() {
            return true;
        }
        if !perhaps_taken && started.elapsed() > PATIENCE {
            return false;
        }
        sleep(RETRY_PAUSE).await;
        let (line, proposal) = (line.clone(), proposal.clone());
        fate = Box::pin(async move { line.propose(proposal).await });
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
