//! Memory, reserved space and queues stay within their limits while a node works, and are empty when it is idle: every request,
//! even one that was broken off, returns what it took.

use engine::limits::{BODY_BUDGET_BYTES, INPUT_BUDGET_BYTES, SPACE_BUDGET_BYTES};
use hamster::telemetry::metrics::CoreStats;

use super::index::Stored;
use crate::machine::Machine;
use crate::scenario::disturbed;

/// Maximum number of log segments of one core. With more, reclaim is not working: runs write far less.
const LOG_SEGMENTS_MAX: u64 = 40;

fn each(machine: &Machine, check: impl Fn(&CoreStats) -> Result<(), String>) -> Result<(), String> {
    let Some(board) = machine.board() else { return Ok(()) };
    for core in 0..board.cores() {
        if let Some(span) = board.span(core) {
            check(&span.latest).map_err(|what| format!("limits: core {core}: {what}"))?;
        }
    }
    Ok(())
}

/// Checks a node at work.
///
/// # Errors
/// A limit is exceeded.
pub fn working(machine: &Machine) -> Result<(), String> {
    each(machine, |core| {
        let segments = core.segments.iter().find(|(kind, _)| *kind == "log").map_or(0, |(_, count)| *count);
        let (buffers, input, reserved) =
            (core.buffers_used_bytes, core.input_used_bytes, core.reserved_bytes);
        let fits = buffers <= BODY_BUDGET_BYTES as u64
            && input <= INPUT_BUDGET_BYTES as u64
            && reserved <= SPACE_BUDGET_BYTES as u64;
        if !fits || segments > LOG_SEGMENTS_MAX {
            return Err(format!(
                "{buffers} bytes of buffers, {input} of input, {reserved} reserved on disk, {segments} log segments"
            ));
        }
        Ok(())
    })
}

/// Checks an idle node.
///
/// # Errors
/// Something is still held.
pub fn resting(machine: &Machine) -> Result<(), String> {
    each(machine, |core| {
        let waiting: u64 = core.queues.iter().map(|(_, depth)| depth).sum();
        let memory = core.buffers_used_bytes + core.input_used_bytes;
        let reserved = core.reserved_bytes;
        if memory > 0 || reserved > 0 || waiting > 0 || core.connections_open > 0 {
            return Err(format!(
                "at rest it holds {memory} bytes of memory, {reserved} reserved on disk, {} connections, queues {:?}",
                core.connections_open, core.queues
            ));
        }
        Ok(())
    })
}

/// Checks how many blobs the last start swept: not more than `unsettled` writes can have left behind, unless the disk
/// failed to delete others.
///
/// # Errors
/// There were more.
pub fn swept(machine: &Machine, unsettled: u64) -> Result<(), String> {
    let Some(board) = machine.board() else { return Ok(()) };
    let spans = (0..board.cores()).filter_map(|core| board.span(core));
    let swept: u64 = spans.map(|span| span.latest.swept_blobs).sum();
    if swept > unsettled && !disturbed() {
        return Err(format!(
            "the start swept {swept} blobs, but only {unsettled} writes ended without an answer"
        ));
    }
    Ok(())
}

/// What each core last reported to store.
pub fn stored(machine: &Machine) -> Vec<Option<Stored>> {
    let Some(board) = machine.board() else { return Vec::new() };
    let stored =
        |core: &CoreStats| Stored { entries: core.index_entries, extent_bytes: core.extent_live_bytes };
    (0..board.cores()).map(|core| board.span(core).map(|span| stored(&span.latest))).collect()
}
