//! Spares the start after a clean shutdown the scan of the logs' unused space.
//!
//! A log without a footer is read to its end, because a damaged batch may hide later ones. So a clean shutdown seals the active log,
//! and turns the prepared one into a free file. The next start loads the footer and verifies the batches before it. Only then does it
//! take the footer back, and continue the log.

use super::log::{ActiveSegment, SharedStore, write_footer};
use super::log_usage::Stage;
use super::store::is_open;
use super::{Class, Store};
use crate::format::PAGE_BYTES;

impl Store {
    /// Like [`Store::shutdown`], and leaves the logs so that the next start does not read their unused space.
    pub async fn close(&self) {
        let shared = self.shared();
        let can_write = is_open(shared) && !shared.config.disk.is_hung();
        shared.is_closing.set(can_write);
        self.shutdown().await;
        if can_write
            && let Some(prepared) = shared.pool.take_ready()
            && let Err(error) = shared.retire(prepared.id, prepared.length).await
        {
            tracing::warn!(directory = %shared.dir.display(), %error, "cannot put an empty log segment aside; the next start scans it");
        }
    }
}

impl SharedStore {
    /// Seals the active log so that the next start may continue it.
    pub(super) async fn close_log(&self, active: &ActiveSegment) {
        if let Err(error) = write_footer(active, active.batch).await {
            tracing::warn!(directory = %self.dir.display(), segment = active.id, %error, "cannot seal a log segment; the next start scans it");
        }
    }

    /// Continues the log that a clean shutdown has sealed, if its trailer can be replaced. That must be durable before the next batch
    /// is, or a later start would load the old footer and miss the batch.
    pub(super) async fn reopen_log(&self, log: ActiveSegment) -> Option<ActiveSegment> {
        let page = self.header_page(log.salt(), log.length);
        let trailer_offset = log.length - PAGE_BYTES as u64;
        if let Err(error) = log.file.write_synced(page, trailer_offset).await {
            tracing::warn!(directory = %self.dir.display(), segment = log.id, %error, "cannot continue a log segment; starting another");
            self.state
                .borrow_mut()
                .logs
                .set_stage(log.id, Stage::Unsealed);
            return None;
        }
        self.continue_log(&log);
        Some(log)
    }

    /// Makes a log that recovery has loaded the active one.
    pub(super) fn continue_log(&self, log: &ActiveSegment) {
        crate::reach!("log-continued-at-open");
        self.state
            .borrow_mut()
            .logs
            .set_stage(log.id, Stage::Active);
        self.state.borrow_mut().summaries.forget(log.id);
        self.files
            .insert((self.config.core, Class::Log, log.id), log.file.clone());
        self.watch.set_active(log);
        if let Some(last) = log.entries.last() {
            self.read_back.note_record(log.id, last);
        }
    }
}
