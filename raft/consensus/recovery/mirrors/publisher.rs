//! Writes the manifests to the drives.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use engine::drives::{NodeDrive, NodeDrives};
use engine::io::{Instant, Semaphore, now, spawn, spawn_urgent, timeout, unix_ms};
use engine::limits::DISK_TIMEOUT;

use super::{RETRY_DELAY, unless_faulty, working_drives};
use crate::consensus::recovery::manifest::{self, MirrorManifest};
use crate::limits::MIRROR_STALL_TIMEOUT;

/// Once most drives have a manifest, each further drive is awaited for [`MIRROR_STALL_TIMEOUT`] divided by this number.
const MINORITY_WAIT_DIVISOR: u32 = 20;

/// The node's manifest, and which drives have it.
pub struct Publisher {
    drives: Arc<NodeDrives>,
    /// The newest manifest that was read at startup, or written since.
    pub manifest: RefCell<MirrorManifest>,
    /// The drives to which this process has written that manifest.
    informed: RefCell<BTreeSet<u16>>,
    /// When the last write began.
    written_at: Cell<Option<Instant>>,
    /// Keeps the writes to each drive in order.
    turns: RefCell<BTreeMap<u16, Semaphore>>,
}

impl Publisher {
    pub fn new(drives: Arc<NodeDrives>) -> Publisher {
        Publisher {
            drives,
            manifest: RefCell::default(),
            informed: RefCell::default(),
            written_at: Cell::default(),
            turns: RefCell::default(),
        }
    }

    /// Reads the manifests on the drives, adopts the newest one, and returns them all.
    pub async fn load(&self) -> Vec<MirrorManifest> {
        let found = self.read_all().await;
        let newest = manifest::newest(found.iter()).cloned();
        self.manifest.replace(newest.unwrap_or_default());
        found
    }

    /// Writes `next` if it differs from the last manifest in more than its `applied_index`. Otherwise writes at most
    /// once per [`RETRY_DELAY`], either to record a new `applied_index` or to retry the drives on which the last write
    /// failed.
    pub async fn publish(&self, next: MirrorManifest) {
        let last = self.manifest.borrow().clone();
        let only_advances = last
            == MirrorManifest {
                number: last.number,
                applied_index: last.applied_index,
                ..next.clone()
            };
        let is_due = self
            .written_at
            .get()
            .is_none_or(|at| at.elapsed() >= RETRY_DELAY);

        if !only_advances || (is_due && next.applied_index != last.applied_index) {
            self.replace(next).await;
        } else if is_due {
            self.write(&last).await;
        }
    }

    /// Writes `next` as a new manifest.
    pub async fn replace(&self, mut next: MirrorManifest) {
        let last = self.manifest.borrow().clone();

        // Version 0.4 trusts the manifest with the highest number, so the new number must exceed the numbers on any
        // drives that have just returned. It is derived from the clock so that it also exceeds the numbers on absent
        // drives.
        next.number = unix_ms().max(last.number + 1);
        let has_new_drive = next.drives.iter().any(|drive| !last.drives.contains(drive));
        if has_new_drive || self.written_at.get().is_none() {
            for found in self.read_all().await {
                next.number = next.number.max(found.number.saturating_add(1));
            }
        }

        self.informed.borrow_mut().clear();
        self.write(&next).await;
        self.manifest.replace(next);
    }

    async fn read_all(&self) -> Vec<MirrorManifest> {
        let mut reads = Vec::new();
        for drive in working_drives(&self.drives) {
            let disk = drive.disk.clone();
            reads.push(spawn(async move {
                unless_faulty(&disk, MirrorManifest::read(disk.path())).await?
            }));
        }

        let mut found = Vec::new();
        for read in reads {
            found.extend(read.await.flatten());
        }
        found
    }

    /// Writes a manifest to the working drives that do not have it yet. Returns once all those drives have answered, or
    /// shortly after more than half of the drives have the manifest. Also returns, without a majority, if no write
    /// succeeds for [`DISK_TIMEOUT`].
    async fn write(&self, manifest: &MirrorManifest) {
        self.written_at.set(Some(now()));

        let (sender, results) = flume::unbounded();
        for drive in working_drives(&self.drives) {
            if !self.informed.borrow().contains(&drive.id.number()) {
                self.start_write(drive, manifest.clone(), sender.clone());
            }
        }
        drop(sender);

        loop {
            let has_majority = 2 * self.informed.borrow().len() > manifest.drives.len();
            let wait_limit = if has_majority {
                MIRROR_STALL_TIMEOUT / MINORITY_WAIT_DIVISOR
            } else {
                DISK_TIMEOUT
            };
            let Ok(Ok(number)) = timeout(wait_limit, results.recv_async()).await else {
                return;
            };
            self.informed.borrow_mut().insert(number);
        }
    }

    /// Starts a task that writes a manifest to a drive, and then sends the drive's number to `written`.
    fn start_write(
        &self,
        drive: &NodeDrive,
        manifest: MirrorManifest,
        written: flume::Sender<u16>,
    ) {
        let number = drive.id.number();
        let disk = drive.disk.clone();
        let mut turns = self.turns.borrow_mut();
        let turn = turns
            .entry(number)
            .or_insert_with(|| Semaphore::new(1))
            .clone();

        spawn_urgent(async move {
            let write = async {
                let _turn = turn.acquire(1).await;
                manifest.write(disk.path()).await
            };
            match unless_faulty(&disk, write).await {
                // The send fails if enough other drives were faster, and the receiver is gone.
                Some(Ok(())) => _ = written.send(number),
                Some(Err(error)) => {
                    let path = disk.path().display();
                    tracing::warn!(%error, "cannot update the list of metadata copies on {path}, \
                         and will retry: check the drive");
                }
                None => {}
            }
        });
    }
}
