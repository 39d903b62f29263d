//! Maintains the reclaim queue (`g/` rows): adds unreferenced blobs, and removes blobs whose shards have been deleted.

use super::{Change, Session};
use crate::Result;
use crate::state::command::{Outcome, Reclaimed};
use crate::state::key;
use crate::state::kv::Reader;
use crate::state::record::{BlobRecord, ReclaimEntry, ReclaimRecord, Record, ReleasedBlob};

/// Maximum number of blobs in a row. The row is rewritten whenever some of its blobs are reclaimed.
const MAX_BLOBS_PER_ROW: usize = if cfg!(any(sim, test)) { 3 } else { 256 };

impl<R: Reader> Session<'_, R> {
    /// Queues an unreferenced blob for reclaim.
    pub(super) fn release(&mut self, blob: &BlobRecord, changes: &mut Vec<Change>) {
        if self.released.len() == MAX_BLOBS_PER_ROW {
            self.write_released();
        }
        let blob = ReleasedBlob::of(blob, self.now_ms);
        self.released.push(blob.clone());
        changes.push(Change::Reclaim(ReclaimEntry { row: self.released[0].data_id, blob }));
    }

    /// Writes the blobs released since the previous call as one row.
    pub(super) fn write_released(&mut self) {
        let record = ReclaimRecord { blobs: std::mem::take(&mut self.released) };
        if let Some(first) = record.blobs.first() {
            self.rows.put(key::reclaim(first.data_id), record.to_row());
        }
    }

    pub(super) fn reclaimed(&mut self, mut command: Reclaimed) -> Result<Outcome> {
        command.data_ids.sort_unstable();
        let node = u16::try_from(command.node.max(1)).unwrap_or_default();
        for id in command.rows {
            let row = key::reclaim(id);
            let Some(mut record) = self.record::<ReclaimRecord>(&row)? else { continue };
            record.blobs.retain_mut(|blob| {
                command.data_ids.binary_search(&blob.data_id).is_err() || blob.remove_holder(node)
            });
            if record.blobs.is_empty() {
                self.rows.delete(row);
            } else {
                self.rows.put(row, record.to_row());
            }
        }
        Ok(Outcome::Done)
    }
}
