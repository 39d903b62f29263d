//! Checks that applying the Raft log is deterministic: replayed on the durable rows, it yields the rows that the node
//! had.

use std::sync::Arc;

use raft::consensus::wal::{Wal, WalConfig};
use raft::state::kv::{Kv, MemoryKv};
use raft::{AppliedState, Replayer};

use super::{each_row, run_in_process};
use crate::machine::Machine;

type Rows = Vec<(Vec<u8>, Vec<u8>)>;

fn rows(kv: &MemoryKv) -> Result<Rows, String> {
    let mut rows = Rows::new();
    each_row(kv, |key, value| {
        rows.push((key.to_vec(), value.to_vec()));
        Ok(())
    })?;
    Ok(rows)
}

async fn entries(config: WalConfig, from: u64) -> Result<Vec<raft::Entry>, String> {
    let failed = |error: std::io::Error| format!("the log can't be read: {error}");
    let wal = Wal::open(config, |_| {}).await.map_err(failed)?;
    wal.read(from, u64::MAX).await.map_err(failed)
}

/// Checks a killed node.
///
/// # Errors
/// The rows differ.
pub async fn check(machine: &Machine) -> Result<(), String> {
    let before = machine.kv();
    let after = Arc::new(before.crash(0));
    let mark =
        |kv: &MemoryKv| AppliedState::read(&kv.snapshot()).map_err(|error| error.to_string());
    let from = mark(&after)?.last.map_or(0, |id| id.index + 1);
    let upto = mark(&before)?.last.map_or(0, |id| id.index);
    let Some(entries) = run_in_process(machine, entries(machine.group().wal, from)).await else {
        return Ok(());
    };
    let mut entries = entries?;
    entries.retain(|entry| entry.log_id.index <= upto);
    let failed = |error| format!("the log can't be replayed: {error}");
    let mut replayer = Replayer::new(after.clone()).map_err(failed)?;
    for entry in entries.chunks(1) {
        replayer.apply(entry).await.map_err(failed)?;
    }
    if rows(&before)? != rows(&after)? {
        return Err(format!(
            "replaying the log from {from} to {upto} yields rows that differ from the node's"
        ));
    }
    Ok(())
}
