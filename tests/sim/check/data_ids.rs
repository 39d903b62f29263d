//! Checks that a data id names one byte string for ever, even across a recovery that forgets the end of the log.

use std::collections::{BTreeMap, BTreeSet};

use raft::state::kv::{Kv, MemoryKv};
use raft::state::read;

use super::blobs::each_blob;

/// What the rows of any node have said so far.
#[derive(Default)]
pub struct DataIds {
    /// The size and the partition of each blob.
    blobs: BTreeMap<[u8; 16], (u64, u32)>,
    /// The process that had each incarnation of each node. Data ids consist of these two numbers, a core and a counter.
    processes: BTreeMap<(u16, u32), u64>,
}

impl DataIds {
    /// Compares the rows of a node with all that were observed before.
    ///
    /// # Errors
    /// An id has two meanings, or two processes could make the same ids.
    pub fn observe(&mut self, kv: &MemoryKv) -> Result<(), String> {
        let mut referenced = BTreeSet::new();
        let mut reused = None;
        each_blob(kv, |blob| {
            let id = blob.data_id.to_bytes();
            let shape = (blob.size, blob.partition);
            // `owners.rs` compares the records of a shared blob.
            let is_repeated = !referenced.insert(id) && !blob.is_shared;
            if blob.size > 0 && (is_repeated || *self.blobs.entry(id).or_insert(shape) != shape) {
                reused = Some(blob.clone());
            }
        })?;
        if let Some(blob) = reused {
            return Err(format!("a data id names two blobs, one of them {blob:?}"));
        }
        let rows = kv.snapshot();
        for (node, incarnation) in read::incarnations(&rows).expect("the rows are valid") {
            let record = read::incarnation(&rows, node)
                .expect("the rows are valid")
                .unwrap_or_default();
            if *self
                .processes
                .entry((node, incarnation))
                .or_insert(record.nonce)
                != record.nonce
            {
                return Err(format!(
                    "two processes of node {node} have had the incarnation {incarnation}"
                ));
            }
        }
        Ok(())
    }
}
