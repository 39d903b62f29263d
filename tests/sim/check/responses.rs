//! Bounds the number of failed responses. Few may be 503 (`refusals.rs` validates each individually). A response that
//! has begun must be finished, even during a shutdown's drain period, unless a fault aborted it or its client was slow
//! under memory pressure.

use engine::io::sim::{Fault, control};

use super::availability::Required;
use crate::history::History;

/// Any run may have this many 503 responses, plus a fifth of all responses.
const BUSY_ALLOWANCE: u64 = 10;

/// The sums of fewer clusters vary too much for the next two bounds.
const CLUSTERS_MIN: u64 = 40;
/// The least number of requests that no fault excuses, on average. About 650 is usual.
const REQUIRED_PER_CLUSTER_MIN: u64 = 300;
/// The greatest share of those requests that may be refused.
const REFUSED_PER_THOUSAND_MAX: u64 = 10;

/// Faults that never abort a response.
const HARMLESS: [Fault; 5] = [
    Fault::Clock,
    Fault::NoSpace,
    Fault::SlowDisk,
    Fault::HalfClose,
    Fault::Garbage,
];

/// Checks all responses of a run.
///
/// # Errors
/// More responses failed than faults and memory pressure explain.
pub fn check(history: &History) -> Result<(), String> {
    let happened = |fault: &Fault| control::fault_count(*fault) > 0;
    let busy = history.responses.get(&503).copied().unwrap_or(0);
    let all = history.responses.values().sum::<u64>();
    // Each slow disk operation explains one write timeout, but no other 503.
    let unknown = history.unknown_outcomes;
    let unexplained = busy.saturating_sub(unknown.min(control::fault_count(Fault::SlowDisk)));
    if unexplained > BUSY_ALLOWANCE + all / 5 && control::fault_count(Fault::SyncError) == 0 {
        return Err(format!("{busy} of {all} requests were refused with 503"));
    }
    let harmful = |fault: &Fault| !HARMLESS.contains(fault) && happened(fault);
    let broken_off = history.aborted;
    let ended = control::evictions();
    if broken_off > ended && !history.drain_timed_out && !Fault::ALL.iter().any(harmful) {
        return Err(format!(
            "{broken_off} responses were aborted without a fault; memory pressure explains only {ended}"
        ));
    }
    Ok(())
}

/// Checks the responses to the requests that a cluster had to serve. No fault excuses their failure.
///
/// # Errors
/// Too many were refused for overload.
pub fn check_required(
    Required {
        requests,
        overloaded,
        ..
    }: Required,
) -> Result<(), String> {
    if overloaded > BUSY_ALLOWANCE + requests / 5 {
        return Err(format!(
            "{overloaded} of {requests} requests were refused for overload"
        ));
    }
    Ok(())
}

/// Checks the sums over the seeds of a run. One seed may be short of memory or never steady, but
/// most are neither, so these bounds are much tighter.
///
/// # Errors
/// Faults excused nearly all requests, or too many of the others were refused.
pub fn check_many_seeds(clusters: u64, required: Required) -> Result<(), String> {
    let Required {
        requests,
        overloaded,
        heads,
        refused_heads,
        ..
    } = required;
    if clusters < CLUSTERS_MIN {
        return Ok(());
    }
    if requests < clusters * REQUIRED_PER_CLUSTER_MIN {
        return Err(format!(
            "{clusters} clusters had to serve only {requests} requests"
        ));
    }
    if overloaded * 1000 > requests * REFUSED_PER_THOUSAND_MAX {
        return Err(format!(
            "{overloaded} of {requests} requests were refused for overload"
        ));
    }
    if refused_heads * 1000 > heads * REFUSED_PER_THOUSAND_MAX {
        return Err(format!(
            "{refused_heads} of {heads} HEAD requests were refused"
        ));
    }
    Ok(())
}
