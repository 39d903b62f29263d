//! Lets a test see what is durable at the moment at which a process deletes something.
//!
//! A premature deletion does harm only if the power fails within a few milliseconds, which rarely happens in a run. So
//! an [observer](observe_deletions) is notified of each deletion, and examines the [`DurableFiles`] in a separate
//! simulation. The examination takes no virtual time and draws no random numbers, so the run continues as it would
//! without the observer.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use super::control::{self, Trace};
use super::disk::Disk;
use super::executor::{spawn, without_woken_tasks};
use super::world::{self, NodeId, current_process, run_as, with};
use crate::ids::DataId;

/// The maximum number of steps that one examination may take.
const STEPS_MAX: u64 = 10_000_000;

/// What a process is about to delete.
pub enum Deletion<'a> {
    /// A file that is removed or renamed.
    File(&'a Path),
    /// Shards of the store with this directory.
    Shards(&'a Path, &'a [DataId]),
}

/// Checks a deletion, and returns an error with the reason if the deletion is not safe.
pub type Observer = Rc<dyn Fn(Deletion<'_>) -> Result<(), String>>;

/// Notifies `observer` of each deletion by the process that currently runs on a machine. The first error of any
/// observer becomes [`control::Summary::unsafe_deletion`].
pub fn observe_deletions(node: NodeId, observer: Observer) {
    with(|world| world.nodes[node].observer = Some(observer));
}

/// Notifies the observer of the current process that the store in `directory` is about to write tombstones for these
/// shards.
pub fn announce_tombstones(directory: &Path, shards: impl Iterator<Item = DataId>) {
    let ids = Vec::from_iter(shards);
    announce(Deletion::Shards(directory, &ids));
}

/// Notifies the observer of the current process of a deletion.
pub(super) fn announce(deletion: Deletion<'_>) {
    let observer = with(|world| {
        let node = world.node_of(current_process())?;
        let observer = world.nodes[node].observer.clone();
        observer.filter(|_| world.unsafe_deletion.is_none())
    });

    if let Some(Err(why)) = observer.map(|observer| observer(deletion)) {
        with(|world| {
            world.trace(|| format!("VIOLATION: {why}"));
            world.unsafe_deletion = Some(why);
        });
    }
}

/// The files of one directory as the worst power failure would leave them: all unsynced writes and names are lost,
/// and all unsynced removals have taken effect.
#[derive(Clone)]
pub struct DurableFiles(Disk);

impl DurableFiles {
    /// Captures a directory of a disk, without its subdirectories.
    pub fn of(disk: NodeId, directory: &Path) -> DurableFiles {
        DurableFiles(with(|world| world.nodes[disk].disk.durable(directory)))
    }

    /// Returns the paths of the files, sorted.
    pub fn paths(&self) -> Vec<PathBuf> {
        self.0.files().into_iter().map(|(path, _)| path).collect()
    }

    /// Returns a copy without the files whose paths match `filter`.
    pub fn without(&self, filter: impl Fn(&Path) -> bool) -> DurableFiles {
        let mut disk = self.0.clone();
        for path in self.paths().iter().filter(|path| filter(path)) {
            disk.remove(path).expect("it was listed");
        }
        DurableFiles(disk)
    }

    /// Whether a fault has damaged one of the files.
    pub fn is_damaged(&self) -> bool {
        self.0.has_damaged_files()
    }

    /// Runs `work` to completion in a separate simulation, on a machine that has only these files and no faults.
    ///
    /// # Errors
    /// Fails if the work does not complete, or if it exits its process.
    pub fn examine<T: 'static>(
        self,
        work: impl Future<Output = T> + 'static,
    ) -> Result<T, &'static str> {
        let (now, planted) = with(|world| (world.now, world.planted));
        let main = async move {
            let node = control::add_node(0);
            with(|world| {
                world.now = now;
                world.nodes[node].disk = self.0;
            });
            control::start(node, || spawn(work)).await
        };
        let run = || control::run(0, STEPS_MAX, Trace::None, planted, main);

        let outer = world::replace(None);
        let ran = without_woken_tasks(|| run_as(0, 0, || catch_unwind(AssertUnwindSafe(run))));
        // After a panic, the contents of the other world may not be safe to drop.
        std::mem::forget(world::replace(outer));

        let (result, _) = ran.unwrap_or_else(|panic| resume_unwind(panic));
        result?.ok_or("the process exits")
    }
}
