//! Anonymous temporary files, for data that is too large to keep in memory. Such a file can also be saved under a name,
//! and opened again later.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::ops::Deref;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{Advice, AtFlags, CWD, Mode, OFlags};

use super::isolation::{Workers, change, query, workers_of};

/// The file is synced whenever a write crosses a multiple of this offset. One large sync at the end would delay the
/// syncs of the Raft log.
const SYNC_BYTES: u64 = 4 << 20;

/// An anonymous temporary file, deleted when its last handle is dropped. Clones share the file position.
#[derive(Clone, Debug)]
pub struct Spool(Arc<Unlinked>);

/// A file that is closed on another thread. Freeing gigabytes of disk space takes seconds, during which a core would
/// miss its pings.
struct Unlinked {
    file: Option<File>,
    workers: Arc<Workers>,
}

impl std::fmt::Debug for Unlinked {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.file.fmt(f)
    }
}

impl Unlinked {
    /// Syncs the file if the write of `len` bytes at `offset` has crossed a multiple of [`SYNC_BYTES`].
    fn pace(&self, offset: u64, len: usize) -> io::Result<()> {
        if offset / SYNC_BYTES == (offset + len as u64) / SYNC_BYTES {
            return Ok(());
        }
        self.sync_data()
    }
}

impl Deref for Unlinked {
    type Target = File;

    fn deref(&self) -> &File {
        self.file.as_ref().expect("the file is taken only on drop")
    }
}

impl Drop for Unlinked {
    fn drop(&mut self) {
        self.workers.reads.drop_in_background(self.file.take());
    }
}

impl Spool {
    /// Creates an empty file on the file system of `directory`.
    pub async fn create(directory: &Path) -> io::Result<Spool> {
        let workers = workers_of(directory);
        change(directory, move |directory| {
            let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
            let file = rustix::fs::open(directory, flags, Mode::RUSR | Mode::WUSR)?;
            Ok(Spool(Arc::new(Unlinked {
                file: Some(File::from(file)),
                workers,
            })))
        })
        .await
    }

    /// Opens a file for reading. The bytes come from the disk, not from the page cache.
    pub async fn open(path: &Path) -> io::Result<Spool> {
        let workers = workers_of(path);
        query(path, move |path| {
            let file = File::open(path)?;
            rustix::fs::fadvise(&file, 0, None, Advice::DontNeed)?;
            let file = Some(file);
            Ok(Spool(Arc::new(Unlinked { file, workers })))
        })
        .await
    }

    /// Syncs a new file, and links it at `path`. The path must be unused, and in the directory that the file was
    /// created for. The caller must sync that directory. The saved file may have zeros after its contents.
    pub async fn save(&self, path: &Path) -> io::Result<()> {
        let file = self.0.clone();
        change(path, move |path| {
            file.sync_all()?;

            // The file was synced first, so that the name never refers to incomplete contents.
            let source = format!("/proc/self/fd/{}", file.as_raw_fd());
            Ok(rustix::fs::linkat(
                CWD,
                source,
                CWD,
                path,
                AtFlags::SYMLINK_FOLLOW,
            )?)
        })
        .await
    }

    /// Returns the length in bytes.
    pub async fn len(&self) -> io::Result<u64> {
        let file = self.0.clone();
        self.0
            .workers
            .reads
            .run(move || Ok(file.metadata()?.len()))
            .await
    }

    /// Reads `len` bytes at `offset`, or fewer if the file ends earlier.
    pub async fn read_at(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let file = self.0.clone();
        let fill = move || {
            let mut bytes = vec![0; len];
            let mut read = 0;
            while read < len {
                match file.read_at(&mut bytes[read..], offset + read as u64)? {
                    0 => break,
                    count => read += count,
                }
            }
            bytes.truncate(read);
            Ok(bytes)
        };
        self.0.workers.reads.run(fill).await
    }

    /// Writes `bytes` at `offset`.
    pub async fn write_at(&self, offset: u64, bytes: Vec<u8>) -> io::Result<()> {
        let file = self.0.clone();
        self.0
            .workers
            .changes
            .run(move || {
                file.write_all_at(&bytes, offset)?;
                file.pace(offset, bytes.len())
            })
            .await
    }
}

impl Read for Spool {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        (&**self.0).read(buf)
    }
}

impl Write for Spool {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let offset = self.stream_position()?;
        let len = (&**self.0).write(bytes)?;
        self.0.pace(offset, len)?;
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Seek for Spool {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        (&**self.0).seek(to)
    }
}
