//! Anonymous temporary files, for data that is too large to keep in memory.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::ops::Deref;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{Mode, OFlags};

use super::isolation::{Workers, change, workers_of};

/// An anonymous temporary file, deleted when its last handle is dropped. Clones share the file position.
#[derive(Clone, Debug)]
pub struct Spool(Arc<Unlinked>);

/// A file that is closed on another thread. Freeing gigabytes takes seconds, during which a core would miss its pings.
struct Unlinked {
    file: Option<File>,
    workers: Arc<Workers>,
}

impl std::fmt::Debug for Unlinked {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.file.fmt(f)
    }
}

impl Deref for Unlinked {
    type Target = File;

    fn deref(&self) -> &File {
        self.file
            .as_ref()
            .unwrap_or_else(|| unreachable!("the file is taken only on drop"))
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

    /// Returns the length in bytes.
    pub async fn len(&self) -> io::Result<u64> {
        let file = self.0.clone();
        self.0
            .workers
            .reads
            .run(move || Ok(file.metadata()?.len()))
            .await
    }

    /// Reads up to `len` bytes from `offset` on; fewer only at the end.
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
            .run(move || file.write_all_at(&bytes, offset))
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
        (&**self.0).write(bytes)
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
