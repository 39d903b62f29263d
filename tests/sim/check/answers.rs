//! Few answers are 503 (`refusals.rs` judges each by itself). One that has begun is finished, even by a node that is
//! shutting down (as long as it waits), unless a fault broke it off, or its client was slow when memory was short.

use engine::io::sim::{Fault, control};

use super::availability::Owed;
use crate::history::History;

/// So many requests may be refused for now in any run, and a fifth of all others.
const BUSY_AT_LEAST: u64 = 10;

/// Faults that never cut off an answer.
const HARMLESS: [Fault; 5] =
    [Fault::Clock, Fault::NoSpace, Fault::SlowDisk, Fault::HalfClose, Fault::Garbage];

/// Checks all answers of a run.
///
/// # Errors
/// An answer failed without a reason.
pub fn check(history: &History) -> Result<(), String> {
    let happened = |fault: &Fault| control::counted(*fault) > 0;
    let (busy, all) =
        (history.answers.get(&503).copied().unwrap_or(0), history.answers.values().sum::<u64>());
    // A slow disk explains writes that take too long, one for each slow operation, but no other refusals.
    let unknown = |(what, _): &(&String, &u64)| what.contains("The outcome of the write is unknown");
    let unknown: u64 = history.refusals.iter().filter(unknown).map(|(_, count)| *count).sum();
    let unexplained = busy.saturating_sub(unknown.min(control::counted(Fault::SlowDisk)));
    if unexplained > BUSY_AT_LEAST + all / 5 && control::counted(Fault::SyncError) == 0 {
        return Err(format!("{busy} of {all} requests were refused for now"));
    }
    let harmful = |fault: &Fault| !HARMLESS.contains(fault) && happened(fault);
    let (broken_off, ended) = (history.broken_off, control::ended_for_memory());
    if broken_off > ended && !history.cut_short && !Fault::ALL.iter().any(harmful) {
        return Err(format!(
            "{broken_off} answers were broken off; no fault did it, and memory was short for only {ended}"
        ));
    }
    Ok(())
}

/// Checks the answers to the requests that a cluster had to serve. No fault excuses them.
///
/// # Errors
/// Too many were refused for overload.
pub fn check_owed(Owed { requests, overloaded, .. }: Owed) -> Result<(), String> {
    if overloaded > BUSY_AT_LEAST + requests / 5 {
        return Err(format!("{overloaded} of {requests} requests were refused for overload"));
    }
    Ok(())
}
