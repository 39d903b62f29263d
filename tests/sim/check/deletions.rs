//! Checks each deletion against what is durable at that moment, so that no crash is needed to expose an early one.
//!
//! | a node deletes | what must hold after the worst power failure |
//! |---|---|
//! | a shard | each listed mirror, and the only voter's data directory, can be restored and does not name it |
//! | a log segment or a checkpoint of a listed mirror | that mirror can be restored |
//! | one of the data directory | it can be restored, and still needs neither the store nor its newest checkpoint |
//! | a log segment or a summary of a store | the store loses no named shard, and no deleted shard returns |
//!
//! A mirror is listed if the newest manifest lists it. Those that the only voter waits for must also reach the last
//! entry that it has applied. Files that a fault has damaged are excused.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use engine::ids::DataId;
use engine::io::sim::durable::{self, Deletion, DurableFiles};
use engine::io::sim::{NodeId, control};
use engine::limits::RESERVE_BYTES;
use engine::segment::{Sizes, core_dir};
use raft::state::kv::MemoryKv;

use super::copies::{self, Listed, Restored};
use super::replicas::applied_state;
use super::{blobs, index, voters};
use crate::drive::{self, Drive, Loss};
use crate::machine::{Machine, WAL_DIR};
use crate::scenario::had_disk_fault;

/// Checks the deletions of the process that has just started on a machine. `is_serving` is set when it begins to serve.
pub fn observe(machine: &Machine, is_serving: Arc<AtomicBool>) {
    let process = Process {
        machine: machine.id,
        number: machine.number,
        sizes: machine.setup.sizes,
        kv: machine.kv(),
        drives: machine.drives(),
        is_serving,
        restored: RefCell::default(),
    };
    let number = machine.number;
    let observer = move |deletion: Deletion<'_>| match deletion {
        Deletion::File(path) => process
            .check_file(path)
            .map_err(|why| format!("node {number} deletes {}, but {why}", path.display())),
        Deletion::Shards(store, ids) => process
            .check_shards(store, ids)
            .map_err(|why| format!("node {number} deletes from {}, but {why}", store.display())),
    };
    durable::observe_deletions(machine.id, Rc::new(observer));
}

/// A running node.
struct Process {
    machine: NodeId,
    number: u16,
    sizes: Sizes,
    kv: Arc<MemoryKv>,
    drives: Vec<Rc<Drive>>,
    is_serving: Arc<AtomicBool>,
    /// The last restoration of each directory. One reclaim deletes from many stores, and needs only one restoration.
    restored: RefCell<BTreeMap<PathBuf, Rc<Restored>>>,
}

fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|other| other == extension)
}

fn is_summary(path: &Path) -> bool {
    has_extension(path, "sum")
}

fn is_log_of_a_store(path: &Path) -> bool {
    drive::is_segment(path) && path.to_string_lossy().contains("/log-")
}

impl Process {
    fn check_file(&self, path: &Path) -> Result<(), String> {
        let directory = path.parent().unwrap_or(path);
        if is_summary(path) || is_log_of_a_store(path) {
            return self.check_store(directory, path);
        }
        if !has_extension(path, "wal") && !copies::is_checkpoint(path) {
            return Ok(());
        }

        self.restored.borrow_mut().remove(directory);
        if directory == Path::new(WAL_DIR) {
            return self.check_data_directory(path);
        }
        let mut mirrors = self.mirrors()?.into_iter();
        let Some(mirror) = mirrors.find(|mirror| mirror.directory == directory) else {
            return Ok(());
        };

        // At startup, a member starts a mirror anew that has nothing in common with its log. The manifest of the
        // previous process lists that mirror until the node serves, but a member's manifest proves nothing to a
        // recovery.
        let may_start_anew = !mirror.is_synchronous && !self.is_serving.load(Ordering::Relaxed);
        let before = mirror.files();
        if before.is_damaged() || may_start_anew {
            return Ok(());
        }
        self.restore_mirror(&mirror, before.without(|other| other == path))
            .map(drop)
    }

    /// Checks the deletion of a log segment or a checkpoint of the data directory.
    fn check_data_directory(&self, path: &Path) -> Result<(), String> {
        let before = DurableFiles::of(self.machine, Path::new(WAL_DIR));
        if before.is_damaged() || Machine::is_only_log_damaged() {
            return Ok(());
        }
        let restore = |files: &DurableFiles| copies::restore(files.clone(), WAL_DIR.into(), None);
        // After a snapshot or a recovery, the log continues no checkpoint until the node has written one.
        let stays_restorable =
            |before: &DurableFiles| match restore(&before.without(|other| other == path)) {
                Err(why) if restore(before).is_ok() => Err(why),
                after => Ok(after.is_ok()),
            };

        // A full disk frees space at any cost, and a checkpoint that cannot be read is given up.
        let was_full =
            || control::least_free_bytes(self.machine, Duration::MAX) < 2 * RESERVE_BYTES;
        let mut paths = before.paths().into_iter();
        if let Some(newest) = paths.rfind(|other| copies::is_checkpoint(other) && other != path) {
            match stays_restorable(&before.without(|other| other == newest)) {
                Ok(true) => return Ok(()),
                Err(why) if !was_full() && !had_disk_fault() => {
                    return Err(format!("without {}, {why}", newest.display()));
                }
                Ok(false) | Err(_) => {}
            }
        }

        match stays_restorable(&before) {
            Ok(true) => Ok(()),
            Err(why) if !was_full() => Err(format!("without the store, {why}")),
            Ok(false) | Err(_) => self
                .restore_data_directory(before.without(|other| other == path))
                .map(drop),
        }
    }

    fn check_shards(&self, store: &Path, ids: &[DataId]) -> Result<(), String> {
        let Some((drive, _)) = self.store_at(store) else {
            return Ok(());
        };
        let applied = self.applied_index();
        let check = |directory: &Path, restore: &dyn Fn() -> Result<Option<Restored>, String>| {
            let earlier = self.restored.borrow().get(directory).cloned();
            let is_recent = |earlier: &Rc<Restored>| {
                earlier.last_index >= applied
                    || ids.iter().all(|id| earlier.has_released(drive.id, *id))
            };
            let restored = match earlier.filter(is_recent) {
                Some(earlier) => earlier,
                None => match restore()? {
                    Some(restored) => Rc::new(restored),
                    None => return Ok(()),
                },
            };
            let mut all = self.restored.borrow_mut();
            all.insert(directory.to_owned(), restored.clone());

            // The writer of a command that was never committed deletes its shards, while a log may still end with it.
            let is_abandoned = |id| restored.has_revived_commands && !self.has_released(id);
            let is_named = |id: &&DataId| restored.names(drive.id, **id) && !is_abandoned(**id);
            match ids.iter().find(is_named) {
                Some(id) => Err(format!(
                    "{} still names shard {id}: it ends at entry {}, and the node has applied {applied}",
                    directory.display(),
                    restored.last_index
                )),
                None => Ok(()),
            }
        };

        for mirror in self.mirrors()? {
            check(&mirror.directory, &|| {
                let files = Some(mirror.files()).filter(|files| !files.is_damaged());
                files
                    .map(|files| self.restore_mirror(&mirror, files))
                    .transpose()
            })?;
        }

        // One of several voters applies an entry as soon as a quorum has it, which may be before its own log does.
        // A node that resynchronises knows no voters at first, and deletes shards at the request of the others.
        let voter_sets = voters::sets(&self.kv);
        let is_alone =
            |voters: &BTreeSet<u64>| voters.len() == 1 && voters.contains(&self.number.into());
        if voter_sets.is_empty() || !voter_sets.iter().all(is_alone) {
            return Ok(());
        }
        check(Path::new(WAL_DIR), &|| {
            let files = DurableFiles::of(self.machine, Path::new(WAL_DIR));
            if files.is_damaged() || Machine::is_only_log_damaged() {
                return Ok(None);
            }
            self.restore_data_directory(files).map(Some)
        })
    }

    /// Compares what a start finds in a store after the deletion with what it finds in the logs alone before it.
    fn check_store(&self, directory: &Path, path: &Path) -> Result<(), String> {
        let Some((drive, number)) = self.store_at(directory) else {
            return Ok(());
        };
        let files = DurableFiles::of(drive.disk, directory);
        if files.is_damaged() || drive.loss.get() != Loss::None {
            return Ok(());
        }

        let shards_in = |files: DurableFiles| -> Result<BTreeSet<[u8; 16]>, String> {
            let recovered = files.examine(index::open(drive.id, number, self.sizes))??;
            Ok(recovered.blobs)
        };
        let before = shards_in(files.without(is_summary))?;
        let after = shards_in(files.without(|other| other == path))?;
        if let Some(id) = after.difference(&before).next() {
            return Err(format!("the deleted shard {} returns", DataId(*id)));
        }

        // A shard that is being deleted may go before its tombstone is durable.
        let named = blobs::referred(&self.kv.fork_with_staged(), drive.id, drive.stores.into())?;
        let mut lost = before.difference(&after);
        match lost.find(|id| named.contains(&(number, **id))) {
            Some(id) => Err(format!("shard {} is lost", DataId(*id))),
            None => Ok(()),
        }
    }

    /// Returns the drive and the number of the store with this directory.
    fn store_at(&self, directory: &Path) -> Option<(&Drive, usize)> {
        self.drives.iter().find_map(|drive| {
            let is_it = |number: &usize| core_dir(&drive::path(drive.id), *number) == directory;
            Some((&**drive, (0..drive.stores.into()).find(is_it)?))
        })
    }

    fn has_released(&self, id: DataId) -> bool {
        let released = blobs::released(&self.kv.fork_with_staged()).expect("the rows are valid");
        released.iter().any(|blob| blob.data_id.to_bytes() == id.0)
    }

    fn applied_index(&self) -> u64 {
        let last = applied_state(&self.kv.fork_with_staged()).last;
        last.map_or(0, |last| last.index)
    }

    /// Returns the mirrors that the newest manifest lists; none if faults may have kept a newer one from every drive.
    fn mirrors(&self) -> Result<Vec<Listed>, String> {
        let mut others = self.drives.iter().filter(|drive| !drive.is_system());
        if others.all(|drive| drive.may_be_missing.get() || !drive.is_healthy()) {
            return Ok(Vec::new());
        }
        copies::listed(&self.drives)
    }

    fn restore_mirror(&self, mirror: &Listed, files: DurableFiles) -> Result<Restored, String> {
        let restored = copies::restore(files, mirror.directory.clone(), None)?;

        // At startup the node applies its whole log, and waits for its mirrors only before it serves.
        let must_be_current = mirror.is_synchronous && self.is_serving.load(Ordering::Relaxed);
        let applied = self.applied_index();
        if must_be_current && restored.last_index < applied {
            return Err(format!(
                "{} ends at entry {}, and the only voter has applied {applied}",
                mirror.directory.display(),
                restored.last_index
            ));
        }
        Ok(restored)
    }

    fn restore_data_directory(&self, files: DurableFiles) -> Result<Restored, String> {
        copies::restore(files, WAL_DIR.into(), Some(self.kv.crash(0)))
    }
}
