//! Checks that every unexpected error response has a cause. Clients send well-formed, signed requests, so any response
//! that the stored state does not explain (the workload lists those) must follow from a fault, a resource shortage or a
//! shutdown.

use std::time::Duration;

use engine::io::sim::{Fault, NodeId, control};

use crate::client::{Request, Response};
use crate::machine::Machine;

/// How long after a disk error requests may still fail, because they wait for the same batch or file.
const DISK_ERROR_WINDOW: Duration = Duration::from_secs(10);

/// The longest that a pause, a slow disk or a restart holds up a single node.
const DELAY_MAX: Duration = Duration::from_secs(40);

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
        503 => explains_503(&message, ago),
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
    // Corruption is permanent, and data that was unreadable at a start counts as corrupt until the next start. It explains only
    // the failure of a request that reads stored bytes.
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

/// Whether a 503 with this message needs no fault. `responses.rs` bounds how often that happens.
pub fn needs_no_fault(message: &str) -> bool {
    match message {
        // A slow client caused a shortage of memory or disk space, or this is a HEAD response, which has no message.
        "" | "Please reduce your request rate." => true,
        "The server has no free memory for the response. Try again." => true,
        "the disk space for bodies in progress is reserved" => true,
        // An operator has just enabled encryption or changed the key.
        "The cluster's encryption key changed during this write. Try again." => true,
        _ => false,
    }
}

/// Whether a fault has destroyed the bytes that a stalled upload had spilled to its node's disk. No other node has
/// them.
pub fn has_lost_its_spill(message: &str) -> bool {
    message == SPILL_LOST && explains_503(message, Duration::ZERO)
}

const SPILL_LOST: &str = "the spilled part of the upload was lost on disk";

fn explains_503(message: &str, ago: Duration) -> bool {
    match message {
        _ if needs_no_fault(message) => true,
        // An operator may stop the node at any time.
        "the node is stopping" | "the key's core has ended" | "the blob's core has ended" => true,
        "the disk of a node is full" => any(&[Fault::NoSpace]),
        "an earlier sync of the extent's segment failed" => any(&[Fault::SyncError]),
        SPILL_LOST => any(&[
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
