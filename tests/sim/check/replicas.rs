//! Checks that metadata replicas never diverge: all nodes that have applied the Raft log up to the same index have the
//! same entry there, and the same rows.

use std::collections::BTreeMap;
use std::sync::Arc;

use crc_fast::CrcAlgorithm;
use raft::AppliedState;
use raft::state::kv::{Kv, MemoryKv};

use super::each_row;
use crate::machine::Machine;

/// Returns the last entry and the last membership that a store has applied.
pub fn applied_state(kv: &MemoryKv) -> AppliedState {
    AppliedState::read(&kv.snapshot()).expect("the applied row is valid")
}

/// The states that nodes were seen in.
#[derive(Default)]
pub struct Replicas {
    /// By applied index: the hash of the rows, and the first node that had them.
    hashes: BTreeMap<u64, (u64, u16)>,
    /// The index at which each node was last seen, with and without its staged batches.
    seen: BTreeMap<(u16, bool), u64>,
    newest: Arc<MemoryKv>,
}

impl Replicas {
    /// The rows with the highest applied index.
    pub fn newest(&self) -> Arc<MemoryKv> {
        self.newest.clone()
    }

    /// Compares the rows of a node with the states seen before.
    ///
    /// # Errors
    /// The node has diverged.
    pub fn observe(&mut self, machine: &Machine) -> Result<(), String> {
        if machine.is_diverged.get() {
            return Ok(());
        }
        let kv = machine.kv();
        self.observe_rows(&kv, machine.number, false)?;
        self.observe_rows(&kv.fork_with_staged(), machine.number, true)
    }

    fn observe_rows(&mut self, kv: &MemoryKv, number: u16, is_staged: bool) -> Result<(), String> {
        let Some(last) = applied_state(kv).last else {
            return Ok(());
        };
        if self.seen.insert((number, is_staged), last.index) == Some(last.index) {
            return Ok(());
        }
        let newest = applied_state(&self.newest).last;
        if let Some(newest) =
            newest.filter(|newest| last.cmp(newest) != last.index.cmp(&newest.index))
        {
            return Err(format!(
                "replicas diverge: node {number} has applied {last}, another node {newest}"
            ));
        }
        if Some(last) > newest {
            self.newest = Arc::new(kv.fork());
        }
        let mut rows = Vec::new();
        each_row(kv, |key, value| {
            rows.extend_from_slice(key);
            rows.extend_from_slice(value);
            Ok(())
        })?;
        let hash = crc_fast::checksum(CrcAlgorithm::Crc64Nvme, &rows);
        let (expected, first) = *self.hashes.entry(last.index).or_insert((hash, number));
        if hash != expected {
            return Err(format!(
                "replicas diverge: nodes {first} and {number} have different rows at {last}"
            ));
        }
        Ok(())
    }
}
