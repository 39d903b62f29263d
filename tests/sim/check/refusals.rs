//! Checks that every unexpected error response has a cause. Clients send well-formed, signed requests, so any response
//! that the stored state does not explain (the workload lists those) must follow from a fault, a resource shortage or a
//! shutdown.

use std::time::Duration;

use engine::io::sim::{Fault, NodeId, control};

use crate::cause::RetryCause;
use crate::client::{Request, Response};
use crate::machine::{Machine, time_since_start};

/// How long after a disk error requests may still fail, because they wait for the same batch or file.
const DISK_ERROR_WINDOW: Duration = Duration::from_secs(10);

/// The longest that a pause, a slow disk or a restart holds up a single node.
const DELAY_MAX: Duration = Duration::from_secs(40);

/// The longest that a drive takes to open without such a delay.
const OPENING_MAX: Duration = Duration::from_secs(3);

/// The only machine.
const NODE: NodeId = 0;
/// Many concurrent uploads may fill a disk that has less free space than this.
const FULL_BELOW_BYTES: u64 = 40 << 20;

/// Checks the response to a request that was sent `ago`.
///
/// # Errors
/// Nothing explains it.
pub fn check(request: &Request, response: &Response, ago: Duration) -> Result<(), String> {
    let code = response.code();
    let message = response.message();
    let explained = match response.status {
        // A node that loses the tail of its only Raft log cannot detect the loss.
        404 | 400 | 412 if Machine::is_only_log_damaged() => true,
        // A URL may have expired.
        403 if matches!(&code[..], "RequestTimeTooSkewed" | "AccessDenied" | "") => {
            any(&[Fault::Clock])
        }
        400 if matches!(&code[..], "RequestTimeout" | "") => has_delayed(
            &[Fault::Stall, Fault::Partition, Fault::Pause, Fault::Crash],
            ago,
        ),
        500 => explains_500(request, ago),
        // `availability.rs` decides when a cluster must serve.
        503 if control::nodes() > 1 => true,
        503 => explains_503(RetryCause::parse(&message), ago),
        // Each concurrent upload takes an extent, which is a large share of a small disk.
        507 => any(&[Fault::NoSpace]) || control::least_free_bytes(NODE, ago) < FULL_BELOW_BYTES,
        _ => false,
    };
    if explained {
        return Ok(());
    }
    Err(format!(
        "no fault explains the response {} {code}: {message}",
        response.status
    ))
}

/// Checks that a fault explains why a server stopped responding in an exchange that began `ago`.
///
/// # Errors
/// No such fault was injected at that time.
pub fn check_timeout(ago: Duration) -> Result<(), String> {
    let causes = [
        Fault::Stall,
        Fault::Partition,
        Fault::Pause,
        Fault::Crash,
        Fault::SlowDisk,
    ];
    if has_delayed(&causes, ago) {
        return Ok(());
    }
    Err("the server stopped responding without a fault".to_owned())
}

/// Whether one of these faults may have held up a request that was sent `ago`.
fn has_delayed(faults: &[Fault], ago: Duration) -> bool {
    // A cluster's faults last longer. `availability.rs` knows when they have ended, and then accepts no timeout.
    if control::nodes() > 1 {
        return any(faults);
    }
    faults
        .iter()
        .any(|fault| is_recent(*fault, ago + DELAY_MAX))
}

fn any(faults: &[Fault]) -> bool {
    faults.iter().any(|fault| control::fault_count(*fault) > 0)
}

/// Whether a fault occurred within the last `ago`, or recently enough before that to still have effects.
fn is_recent(fault: Fault, ago: Duration) -> bool {
    control::time_since(fault).is_some_and(|age| age <= ago + DISK_ERROR_WINDOW)
}

fn explains_500(request: &Request, ago: Duration) -> bool {
    // Corruption is permanent, and data that was unreadable at a start counts as corrupt until the next start. It
    // explains only the failure of a request that reads stored bytes.
    let is_copy = request
        .headers
        .iter()
        .any(|(name, _)| name == "x-amz-copy-source");
    let reads_an_object = is_copy || (request.method == "GET" && request.path[1..].contains('/'));
    let may_be_corrupt = any(&[Fault::MisdirectedWrite, Fault::BitRot, Fault::ReadError]);
    let disk_errors = [
        Fault::ReadError,
        Fault::WriteError,
        Fault::SyncError,
        Fault::NoSpace,
        Fault::ReadOnlyDisk,
        Fault::Drive,
    ];
    (reads_an_object && may_be_corrupt)
        || disk_errors.into_iter().any(|fault| is_recent(fault, ago))
}

/// Whether a fault has destroyed the bytes that a stalled upload had spilled to its node's disk. No other node has
/// them.
pub fn has_lost_its_spill(cause: RetryCause) -> bool {
    cause == RetryCause::SpillLost && explains_503(cause, Duration::ZERO)
}

fn explains_503(cause: RetryCause, ago: Duration) -> bool {
    match cause {
        _ if cause.needs_no_fault() => true,
        // An operator may stop the node at any time.
        RetryCause::Stopping => true,
        RetryCause::DriveOpening if time_since_start() <= ago + OPENING_MAX => true,
        RetryCause::SyncFailed => any(&[Fault::SyncError]),
        RetryCause::SpillLost => any(&[
            Fault::SyncError,
            Fault::LostWrite,
            Fault::MisdirectedWrite,
            Fault::BitRot,
        ]),
        _ => [Fault::Pause, Fault::SlowDisk, Fault::Crash]
            .into_iter()
            .any(|fault| is_recent(fault, ago + DELAY_MAX)),
    }
}
