//! Rebuilds a store that no running node is using: restores its rows from a checkpoint, and applies log entries exactly
//! as the apply thread would.

use std::sync::Arc;

use engine::drives::{Disk, NodeDrives};
use engine::io::{Receiver, mailbox};
use futures_lite::future::BoxedLocal;

use super::{ApplyThread, GenerationGuard};
use crate::Result;
use crate::consensus::applied_state::AppliedState;
use crate::consensus::feed::Progress;
use crate::consensus::prefetch::RecentWrites;
use crate::consensus::recovery::on_thread;
use crate::consensus::snapshot::{self, Source};
use crate::consensus::types::Entry;
use crate::state::apply::Applier;
use crate::state::kv::{Kv, WriteBehind};

/// A store with its type erased. Each operation starts immediately, on its own thread.
pub trait Store: Send + Sync {
    /// Replaces all rows with the rows of a verified checkpoint. Without a checkpoint, leaves the store empty.
    fn restore(self: Arc<Self>, checkpoint: Option<Source>) -> BoxedLocal<Result<()>>;

    /// Applies the entries from the channel until its sender is dropped.
    fn replay(self: Arc<Self>, entries: Receiver<Vec<Entry>>) -> BoxedLocal<Result<()>>;

    /// See [`Kv::scrub`].
    fn scrub_files(self: Arc<Self>) -> BoxedLocal<Result<()>>;
}

impl<K: Kv> Store for K {
    fn scrub_files(self: Arc<Self>) -> BoxedLocal<Result<()>> {
        Box::pin(on_thread("store-scrub", async move || self.scrub()))
    }

    fn restore(self: Arc<Self>, checkpoint: Option<Source>) -> BoxedLocal<Result<()>> {
        Box::pin(on_thread("rebuild", async move || {
            // Empty the store first, to free the space of the old rows.
            self.replace(&mut std::iter::empty())?;
            checkpoint.map_or(Ok(()), |mut source| snapshot::restore(&*self, &mut source))
        }))
    }

    fn replay(self: Arc<Self>, mut entries: Receiver<Vec<Entry>>) -> BoxedLocal<Result<()>> {
        Box::pin(on_thread("rebuild", async move || {
            let mut replayer = Replayer::new(self)?;
            while let Some(entries) = entries.recv().await {
                replayer.apply(&entries).await?;
            }
            Ok(())
        }))
    }
}

/// Applies entries to a store that has no other writer. Its methods block.
pub struct Replayer<K>(ApplyThread<K>);

impl<K: Kv> Replayer<K> {
    /// Creates a replayer that continues after the last entry in the store.
    pub fn new(store: Arc<K>) -> Result<Replayer<K>> {
        let rows = store.snapshot();
        let thread = ApplyThread::offline(store, AppliedState::read(&rows)?);
        thread.progress.digests.load(&rows)?;
        Ok(Replayer(thread))
    }

    /// Applies the next entries.
    pub async fn apply(&mut self, mut entries: &[Entry]) -> Result<()> {
        let kv = self.0.kv.clone();
        while !entries.is_empty() {
            let applied = self.0.apply_batch(entries).await;
            let count = applied.map_err(|error| kv.damage().unwrap_or(error))?;
            entries = &entries[count..];

            self.0.progress.durability.lock().pinned = None;
            kv.write_staged()?;
        }
        Ok(())
    }
}

impl<K: Kv> ApplyThread<K> {
    /// Creates the state for applying entries outside a running node. The caller writes the staged batches, and updates
    /// for the cores are discarded.
    pub(super) fn offline(store: Arc<K>, applied: AppliedState) -> ApplyThread<K> {
        let (feed, _) = mailbox(1);
        let (wake_writer, _) = flume::bounded(1);
        ApplyThread {
            prefetcher: None,
            recent_writes: RecentWrites::default(),
            wake_writer,
            // Use a dummy path, so that this disk does not take over the threads of a real directory.
            drives: NodeDrives::single(0, 1, Disk::new("/dev/null")),
            kv: Arc::new(WriteBehind::new(store)),
            feeds: vec![feed],
            progress: Arc::new(Progress::new(1)),
            applied,
            applier: Applier::new(),
            stats: Arc::default(),
            generation: GenerationGuard::default(),
        }
    }
}
