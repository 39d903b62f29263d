//! A bounded per-core cache of open segment files, including those of other cores.
//!
//! A handle on another core's segment may outlive the segment, because the owner does not announce when it reuses or
//! removes the file. So idle handles are closed periodically.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::{Rc, Weak};
use std::time::Duration;

use super::{Class, Location, segment_path};
use crate::buf::Buf;
use crate::error::{Corrupt, Error, IoOperation, Result};
use crate::io::{self, File};
use crate::limits::{CLOSE_IDLE_FILES_MS, MAX_OPEN_FILES};

type FileKey = (usize, Class, u32);

/// Open segment files of one core. Ids are never reused, so a handle never shows another segment's bytes to a reader
/// that holds a pin.
pub struct Files {
    data_dir: PathBuf,
    /// The files, each with the value of `checks` at its last use.
    open: RefCell<BTreeMap<FileKey, (Rc<File>, u64)>>,
    /// Number of idle checks so far.
    checks: Cell<u64>,
    limit: usize,
    is_closed: Cell<bool>,
}

impl Files {
    /// Creates an empty cache for a drive's directory.
    pub fn new(data_dir: impl Into<PathBuf>) -> Files {
        Files::with_limit(data_dir, MAX_OPEN_FILES)
    }

    /// Creates an empty cache that keeps at most `limit` files open.
    pub fn with_limit(data_dir: impl Into<PathBuf>, limit: usize) -> Files {
        Files {
            data_dir: data_dir.into(),
            open: RefCell::default(),
            checks: Cell::new(0),
            limit,
            is_closed: Cell::new(false),
        }
    }

    /// Returns the handle of a segment of `core`, opening it if necessary.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::Busy`] after [`Files::close`].
    pub async fn get(&self, core: usize, class: Class, segment: u32) -> Result<Rc<File>> {
        let key = (core, class, segment);
        if let Some((file, last_used)) = self.open.borrow_mut().get_mut(&key) {
            *last_used = self.checks.get();
            return Ok(file.clone());
        }
        if self.is_closed.get() {
            return Err(Error::Busy("a drive is closed"));
        }
        let path = segment_path(&self.data_dir, core, class, segment);
        let file = File::open(&path)
            .await
            .map_err(|error| Error::io_during(IoOperation::OpenSegment, &error))?;
        let file = Rc::new(file);
        self.insert(key, file.clone());
        Ok(file)
    }

    pub(super) fn insert(&self, key: FileKey, file: Rc<File>) {
        if self.is_closed.get() {
            return;
        }
        let mut open = self.open.borrow_mut();
        if open.len() >= self.limit
            && let Some(oldest) = open
                .iter()
                .min_by_key(|(_, (_, last_used))| *last_used)
                .map(|(key, _)| *key)
        {
            open.remove(&oldest);
        }
        open.insert(key, (file, self.checks.get()));
    }

    /// Drops all handles, and opens no more.
    pub fn close(&self) {
        self.is_closed.set(true);
        self.open.take();
    }

    /// Closes the files that were not used since the last call.
    fn close_idle(&self) {
        let mut open = self.open.borrow_mut();
        let checks = self.checks.replace(self.checks.get() + 1);
        crate::reach!(
            "idle-file-closed",
            open.values().any(|(_, last_used)| *last_used < checks)
        );
        open.retain(|_, (_, last_used)| *last_used >= checks);
    }

    /// Closes idle files periodically, for as long as `files` lives.
    pub async fn keep_closing_idle(files: Weak<Files>) {
        loop {
            io::sleep(Duration::from_millis(CLOSE_IDLE_FILES_MS)).await;
            let Some(files) = files.upgrade() else { return };
            files.close_idle();
        }
    }

    /// Drops a handle. The file closes when its last user drops it.
    pub fn forget(&self, core: usize, class: Class, segment: u32) {
        self.open.borrow_mut().remove(&(core, class, segment));
    }

    /// Reads the framed bytes of a whole location. To read part of one, use [`Files::get`].
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::Corrupt`] if the file ends too early.
    pub async fn read(&self, core: usize, location: &Location) -> Result<Framed> {
        let file = self.get(core, location.class, location.segment).await?;
        read_range(&file, location.offset, location.length as usize).await
    }
}

/// Bytes read from anywhere in a file: a window of an aligned buffer.
pub struct Framed {
    buf: Buf,
    start: usize,
    length: usize,
}

impl std::ops::Deref for Framed {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.buf[self.start..self.start + self.length]
    }
}

pub(super) async fn read_range(file: &File, offset: u64, length: usize) -> Result<Framed> {
    let from = io::align_down(offset);
    let start = (offset - from) as usize;
    let aligned = io::align_up((start + length) as u64) as usize;
    let buf = file
        .read_at(from, aligned)
        .await
        .map_err(|error| Error::io("read a segment", &error))?;
    if buf.len() < start + length {
        return Err(Corrupt::Short.into());
    }
    Ok(Framed { buf, start, length })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::segment::core_dir;

    /// Regression: up to 256 handles stayed open on files that another core had reused or removed, so the space of
    /// removed files was not freed.
    #[test]
    fn a_file_that_was_not_used_for_a_while_is_closed() {
        let directory =
            tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).expect("temporary directory");
        io::block_on(async {
            let data = directory.path();
            io::create_dir_all(&core_dir(data, 1)).expect("directory");
            File::create(&segment_path(data, 1, Class::Log, 7))
                .await
                .expect("creates");
            let files = Rc::new(Files::new(data));
            files.get(1, Class::Log, 7).await.expect("opens");
            io::remove_file(&segment_path(data, 1, Class::Log, 7))
                .await
                .expect("removes");
            files.close_idle();
            files.get(1, Class::Log, 7).await.expect("is still open");
            files.close_idle();
            files
                .get(1, Class::Log, 7)
                .await
                .expect("it was used since the last check");
            files.close_idle();
            files.close_idle();
            assert!(files.get(1, Class::Log, 7).await.is_err(), "closed");
        })
        .expect("executor");
    }
}
