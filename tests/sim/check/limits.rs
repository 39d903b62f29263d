//! Checks resource limits and leaks. Memory, reserved disk space and queues stay within their limits under load, and
//! drop to zero when the node is idle: every request, even an aborted one, releases its resources.

use std::time::Duration;

use engine::io::sim::control;
use engine::io::sleep;
use engine::limits::{BODY_BUDGET_BYTES, INPUT_BUDGET_BYTES, SPACE_BUDGET_BYTES};
use hamster_node::telemetry::stats::CoreStats;

use super::index::Stored;
use super::placement;
use crate::machine::Machine;
use crate::scenario::had_disk_fault;

/// Maximum number of intact log segments of one core. With more, reclaim is not working: runs write far less.
const LOG_SEGMENTS_MAX: u64 = 40;
/// The time within which each core reports its counters again.
pub const NEXT_REPORT: Duration = Duration::from_secs(11);

fn each(machine: &Machine, check: impl Fn(&CoreStats) -> Result<(), String>) -> Result<(), String> {
    let Some(registry) = machine.registry() else {
        return Ok(());
    };
    for core in 0..registry.cores.count() {
        if let Some(span) = registry.cores.window(core) {
            check(&span.latest).map_err(|what| format!("limits: core {core}: {what}"))?;
        }
    }
    Ok(())
}

/// Checks the limits of a node under load.
///
/// # Errors
/// A limit is exceeded.
pub fn check_busy(machine: &Machine) -> Result<(), String> {
    each(machine, |core| {
        let segments = core
            .segments()
            .iter()
            .filter(|(kind, _)| *kind == "log" || (*kind == "damaged" && !had_disk_fault()))
            .map(|(_, count)| *count)
            .sum::<u64>();
        let buffers = core.buffers_used_bytes;
        let input = core.input_used_bytes;
        let reserved = core.reserved_bytes;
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
/// A resource has leaked.
pub fn check_idle(machine: &Machine) -> Result<(), String> {
    each(machine, |core| {
        let waiting: u64 = core.queues.iter().map(|(_, depth)| depth).sum();
        let memory = core.buffers_used_bytes + core.input_used_bytes;
        let reserved = core.reserved_bytes;
        if memory > 0 || reserved > 0 || waiting > 0 || core.connections_open > 0 {
            return Err(format!(
                "while idle it holds {memory} bytes of memory, {reserved} reserved on disk, {} \
                 connections, queues {:?}",
                core.connections_open, core.queues
            ));
        }
        Ok(())
    })
}

/// Checks an idle node, whose continuous scrub may hold a buffer at the moment of one report.
///
/// # Errors
/// A resource has leaked.
pub async fn check_no_leak(machine: &Machine) -> Result<(), String> {
    if check_idle(machine).is_err() {
        sleep(NEXT_REPORT).await;
    }
    check_idle(machine)
}

/// Checks that the last start collected at most one orphan per write with unknown outcome, unless a disk fault left
/// more behind. It may also get to a released blob before reclaim does.
///
/// # Errors
/// It collected more.
pub fn check_orphans(machine: &Machine, unknown_writes: u64) -> Result<(), String> {
    let Some(registry) = machine.registry() else {
        return Ok(());
    };
    let spans = (0..registry.cores.count()).filter_map(|core| registry.cores.window(core));
    let collected: u64 = spans.map(|span| span.latest.store.orphans_deleted).sum();
    let referenced = placement::blobs(&machine.kv());
    let released = machine
        .known_blobs
        .borrow()
        .iter()
        .filter(|id| !referenced.contains_key(*id))
        .count();
    // No client knows whether a crash has interrupted a rewind's copy.
    let copied = control::reach_count("rewind-copies-bytes");
    if collected > unknown_writes + copied + released as u64 && !had_disk_fault() {
        return Err(format!(
            "the start collected {collected} orphans, but only {unknown_writes} writes had an unknown outcome"
        ));
    }
    Ok(())
}

/// Returns the amount of data that the cores last reported; `None` unless all have.
pub fn stored(machine: &Machine) -> Option<Stored> {
    let registry = machine.registry()?;
    (0..registry.cores.count()).try_fold(Stored::default(), |sum, core| {
        let latest = &registry.cores.window(core)?.latest;
        Some(sum.plus(Stored {
            entries: latest.store.index_entries as u64,
            extent_bytes: latest.store.extent_live_bytes,
        }))
    })
}
