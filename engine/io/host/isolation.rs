//! Gives each drive its own threads for blocking calls, so that a drive that hangs cannot use up
//! the threads of another.
//!
//! A path uses the threads of the innermost [`isolate`]d directory that contains it. Paths outside all such directories
//! share one set of threads.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, Weak};

use parking_lot::{Mutex, RwLock};

use super::thread_pool::ThreadPool;
use crate::io::WritePath;

static ISOLATED: RwLock<Vec<(PathBuf, Weak<Workers>)>> = RwLock::new(Vec::new());
static SHARED: LazyLock<Arc<Workers>> = LazyLock::new(Workers::new);

/// The threads of one drive. Each kind of call has its own pool, because a frozen file system blocks changes but still
/// serves reads.
pub struct Workers {
    /// For reading, opening, closing and querying files.
    pub reads: ThreadPool,
    /// For syncs, synced writes and small writes, which must not queue behind large writes.
    pub commits: ThreadPool,
    /// For large writes.
    pub bulk_writes: ThreadPool,
    /// For changes of directories and of the lengths of files.
    pub changes: ThreadPool,
    /// The write path of the file that was last opened for writing.
    write_path: Mutex<Option<WritePath>>,
}

impl Workers {
    fn new() -> Arc<Workers> {
        Arc::new(Workers {
            reads: ThreadPool::new("file-read", 16),
            commits: ThreadPool::new("file-commit", 32),
            bulk_writes: ThreadPool::new("file-write", 16),
            changes: ThreadPool::new("file-change", 4),
            write_path: Mutex::default(),
        })
    }

    /// Records the write path of a file that was just opened.
    pub fn note_write_path(&self, path: WritePath) {
        *self.write_path.lock() = Some(path);
    }
}

/// A guard that keeps a directory isolated until the guard is dropped.
#[must_use]
pub struct Isolation {
    _workers: Arc<Workers>,
}

impl std::fmt::Debug for Isolation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Isolation")
    }
}

/// Gives the files under `directory` threads of their own. Paths are compared literally, without accessing the disk.
pub fn isolate(directory: &Path) -> Isolation {
    let workers = Workers::new();
    let mut isolated = ISOLATED.write();
    isolated.retain(|(_, workers)| workers.strong_count() > 0);
    isolated.push((directory.to_owned(), Arc::downgrade(&workers)));
    Isolation { _workers: workers }
}

/// Returns the threads that serve a path.
pub fn workers_of(path: &Path) -> Arc<Workers> {
    let isolated = ISOLATED.read();
    let enclosing = isolated
        .iter()
        .filter(|(directory, _)| path.starts_with(directory));
    let alive = enclosing.filter_map(|(directory, workers)| Some((directory, workers.upgrade()?)));
    match alive.max_by_key(|(directory, _)| directory.as_os_str().len()) {
        Some((_, workers)) => workers,
        None => SHARED.clone(),
    }
}

/// Returns how the files of an [`isolate`]d directory are written, or `None` if no file has been opened for writing
/// yet.
pub fn write_path_of(directory: &Path) -> Option<WritePath> {
    let workers = workers_of(directory);
    *workers.write_path.lock()
}

/// Runs a call that changes the file system on one of the threads that serve `path`, and waits for the result.
pub async fn change<T: Send + 'static>(
    path: &Path,
    call: impl FnOnce(PathBuf) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let owned = path.to_owned();
    workers_of(path).changes.run(move || call(owned)).await
}

/// Like [`change`], for a call that only reads.
pub async fn query<T: Send + 'static>(
    path: &Path,
    call: impl FnOnce(PathBuf) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let owned = path.to_owned();
    workers_of(path).reads.run(move || call(owned)).await
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::io::{block_on, spawn, timeout, yield_now};

    #[test]
    fn a_path_belongs_to_the_innermost_isolated_directory() {
        let of = |path: &str| Arc::as_ptr(&workers_of(Path::new(path)));
        let _outer = isolate(Path::new("/innermost/data"));
        let inner = isolate(Path::new("/innermost/data/raft"));
        assert_ne!(of("/innermost/data/raft/log"), of("/innermost/data/meta"));
        assert_eq!(of("/innermost/data/raft2"), of("/innermost/data"));
        assert_eq!(of("/innermost/data2"), Arc::as_ptr(&SHARED));
        drop(inner);
        assert_eq!(of("/innermost/data/raft/log"), of("/innermost/data"));
    }

    #[test]
    fn calls_that_hang_on_one_drive_hold_up_neither_its_reads_nor_another_drive() {
        let [hung, other] = ["/hanging/1", "/hanging/2"].map(Path::new);
        let _isolated = [hung, other].map(isolate);
        let (release, released) = flume::unbounded::<()>();
        let test = async {
            for _ in 0..100 {
                let released = released.clone();
                spawn(change(hung, move |_| Ok(released.recv().is_ok())));
                yield_now().await;
            }
            change(other, |_| Ok(())).await?;
            query(hung, |_| Ok(())).await
        };
        let result = block_on(async { timeout(Duration::from_secs(60), test).await });
        result.expect("executor").expect("in time").expect("called");
        drop(release);
    }
}
