//! The simulator's temporary files, kept in memory. Their contents are not part of the trace.

use std::io::{self, Cursor, Read, Seek, SeekFrom, Write};
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;

use super::{File, preemption_point, remove_file, rename};
use crate::buf::Buf;
use crate::io::ALIGNMENT;

const CHUNK_BYTES: usize = 256 << 10;

/// An anonymous temporary file, deleted when its last handle is dropped. Clones share the file position.
#[derive(Clone, Debug, Default)]
pub struct Spool(Arc<Mutex<Cursor<Vec<u8>>>>);

impl Spool {
    /// Creates an empty file.
    pub async fn create(_directory: &Path) -> io::Result<Spool> {
        preemption_point().await;
        Ok(Spool::default())
    }

    /// Reads a file of the simulated disk.
    pub async fn open(path: &Path) -> io::Result<Spool> {
        let file = File::open(path).await?;
        let mut bytes = Vec::new();
        for offset in (0..file.len().await?).step_by(CHUNK_BYTES) {
            bytes.extend_from_slice(&file.read_at(offset, CHUNK_BYTES).await?);
        }
        Ok(Spool(Arc::new(Mutex::new(Cursor::new(bytes)))))
    }

    /// Writes the contents to the simulated disk, padded with zeros to a whole page. The caller must sync the
    /// directory.
    pub async fn save(&self, path: &Path) -> io::Result<()> {
        let bytes = self.0.lock().get_ref().clone();
        let draft = path.with_file_name("spool.tmp");
        let file = File::create(&draft).await?;

        let written = async {
            for (number, chunk) in bytes.chunks(CHUNK_BYTES).enumerate() {
                let mut buf = Buf::with_capacity(chunk.len().next_multiple_of(ALIGNMENT));
                buf.extend_from_slice(chunk);
                buf.pad_to(ALIGNMENT);
                file.write_at(buf, (number * CHUNK_BYTES) as u64).await?;
            }
            file.sync_data().await
        };
        if let Err(error) = written.await {
            remove_file(&draft).await?;
            return Err(error);
        }

        rename(&draft, path).await
    }

    /// Returns the length in bytes.
    pub async fn len(&self) -> io::Result<u64> {
        Ok(self.0.lock().get_ref().len() as u64)
    }

    /// Reads `len` bytes at `offset`, or fewer if the file ends earlier.
    pub async fn read_at(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        preemption_point().await;
        let file = self.0.lock();
        let from = file.get_ref().len().min(offset as usize);
        let to = file.get_ref().len().min(from + len);
        Ok(file.get_ref()[from..to].to_vec())
    }

    /// Writes `bytes` at `offset`.
    pub async fn write_at(&self, offset: u64, bytes: Vec<u8>) -> io::Result<()> {
        preemption_point().await;
        let mut file = self.0.lock();
        file.set_position(offset);
        file.write_all(&bytes)
    }
}

impl Read for Spool {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        self.0.lock().read(buf)
    }
}

impl Write for Spool {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Seek for Spool {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.0.lock().seek(to)
    }
}
