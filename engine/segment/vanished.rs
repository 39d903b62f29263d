//! Deals with the segments whose files were removed or replaced while the store was running.
//!
//! An extent segment is given up, and repair rebuilds its shards. A log is compacted through its open handle instead, because it
//! also holds the records of large shards and of deletes, whose loss would show only at the next start.

use std::rc::Rc;

use super::Class;
use super::log::SharedStore;
use super::log_usage::Stage;
use crate::error::Result;
use crate::limits::OPEN_FILES_CHECK_INTERVAL;

impl SharedStore {
    /// Keeps new shards out of the extent segments that have vanished.
    pub(super) fn seal_vanished_extents(&self) {
        for (id, _) in self
            .config
            .open_files
            .vanished(self.config.core, Class::Extent)
        {
            let extents = &mut self.state.borrow_mut().extents;
            if !extents.is_sealed(id) {
                extents.seal(id);
                self.config.disk.note_orphans();
            }
        }
    }

    /// Copies the records of the logs that have vanished.
    pub(super) async fn rescue_vanished_logs(self: &Rc<Self>) -> Result<()> {
        let open_files = &self.config.open_files;
        for (id, noticed) in open_files.vanished(self.config.core, Class::Log) {
            // If the whole drive was unmounted, it is missing by then, and nothing is written to what took its place.
            if noticed.elapsed() < OPEN_FILES_CHECK_INTERVAL {
                continue;
            }
            let key = (self.config.core, Class::Log, id);
            let stage = self.state.borrow().logs.get(id).map(|log| log.stage);
            match stage {
                // The store itself has retired it.
                None => {
                    open_files.remove(key);
                    open_files.clear_vanished(key);
                }
                Some(Stage::Active) => {
                    self.vanished_log.set(Some(id));
                    self.work.notify();
                }
                Some(Stage::Sealed | Stage::Unsealed) => {
                    tracing::warn!(directory = %self.dir.display(), segment = id, "an open log segment is gone; copying its records");
                    self.compact(id).await?;
                }
                Some(Stage::Damaged) if open_files.get(key).is_some() => {
                    tracing::error!(directory = %self.dir.display(), segment = id, "a damaged log segment is gone; restart the node to find all lost shards");
                    open_files.remove(key);
                    self.config.disk.note_orphans();
                }
                Some(Stage::Sealing | Stage::Compacting | Stage::Dead | Stage::Damaged) => {}
            }
        }
        Ok(())
    }
}
