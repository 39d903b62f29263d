//! Files with direct I/O. Fallbacks are used if the file system does not support direct I/O, preallocation or hole
//! punching.
//!
//! A core's thread never blocks in the kernel waiting for a drive. Reads go to the kernel workers of the core's ring.
//! Writes and syncs go there too if [`write_path`] allows it. All other operations run on the drive's own threads.
//!
//! If a future is dropped, its operation either never starts or runs to completion.

use std::cell::RefCell;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use rustix::fs::{FallocateFlags, Mode, OFlags};
use rustix::io::{Errno, retry_on_intr};

use super::executor;
use super::operation::{Operation, has_ring, length_of, run_on_ring};
use super::write_path;
use crate::buf::Buf;
use crate::io::host::descriptor::Descriptor;
use crate::io::host::isolation::{Workers, change, workers_of};
use crate::io::host::thread_pool::ThreadPool;
use crate::io::{
    ALIGNMENT, Fallback, Permit, Semaphore, SpaceReuse, WritePath, copy_on_write, rename, spawn,
    sync_dir,
};

/// A file open for direct I/O. All cores may share it.
pub struct File {
    descriptor: Arc<Descriptor>,
}

/// The advice for an operator whose file system is missing a feature.
const USE_A_LOCAL_DISK: &str = "put the data directory on ext4 or XFS";

/// The size of the writes of zeros that replace `fallocate` where it is not supported.
const ZERO_FILL_BYTES: usize = 1 << 20;
/// The maximum number of reads that one core has in flight on one drive.
const READS_PER_DRIVE: usize = 32;
/// The corresponding maximum for each kind of write on the ring. Each operation that hangs can occupy a kernel worker.
const WRITES_PER_DRIVE: usize = 8;
/// A write of more than this many bytes is a bulk write.
const SMALL_WRITE_BYTES: usize = 256 << 10;

/// One core's record of its file operations.
#[derive(Default)]
pub struct FileOperations {
    /// Each blocking call from this core holds a clone of this `Arc` until its thread has finished the call.
    on_threads: Arc<()>,
    slots: RefCell<Vec<(Weak<Workers>, DriveSlots)>>,
}

/// The limits on one core's operations on one drive. Each kind of operation has its own limit, so that it does not
/// queue behind the other kinds.
struct DriveSlots {
    reads: Semaphore,
    /// For [`Operation::Commit`] and [`Operation::Sync`].
    syncs: Semaphore,
    small_writes: Semaphore,
    bulk_writes: Semaphore,
}

impl DriveSlots {
    fn new() -> DriveSlots {
        DriveSlots {
            reads: Semaphore::new(READS_PER_DRIVE),
            syncs: Semaphore::new(WRITES_PER_DRIVE),
            small_writes: Semaphore::new(WRITES_PER_DRIVE),
            bulk_writes: Semaphore::new(WRITES_PER_DRIVE),
        }
    }

    fn of(&self, operation: Operation, len: usize) -> &Semaphore {
        match operation {
            Operation::Read { .. } => &self.reads,
            Operation::Commit { .. } | Operation::Sync => &self.syncs,
            Operation::Write { .. } if len <= SMALL_WRITE_BYTES => &self.small_writes,
            Operation::Write { .. } => &self.bulk_writes,
        }
    }
}

impl FileOperations {
    /// Returns the semaphore that limits an operation of `len` bytes on a drive. The operation must keep its slot until
    /// the kernel has finished it.
    fn slots_for(&self, workers: &Arc<Workers>, operation: Operation, len: usize) -> Semaphore {
        let mut all = self.slots.borrow_mut();
        if let Some((_, slots)) = all
            .iter()
            .find(|(known, _)| known.as_ptr() == Arc::as_ptr(workers))
        {
            return slots.of(operation, len).clone();
        }

        // This is the core's first operation on the drive. Also forget the drives that are gone.
        all.retain(|(workers, _)| workers.strong_count() > 0);
        let slots = DriveSlots::new();
        let found = slots.of(operation, len).clone();
        all.push((Arc::downgrade(workers), slots));
        found
    }
}

impl Drop for FileOperations {
    /// Waits for the calls that were abandoned, as a ring does, so that no write outlives its core.
    fn drop(&mut self) {
        while Arc::get_mut(&mut self.on_threads).is_none() {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// Opens a file, with direct I/O if the file system supports it. This call blocks.
fn open(path: &Path, flags: OFlags) -> rustix::io::Result<OwnedFd> {
    let flags = flags | OFlags::CLOEXEC;
    let mode = Mode::RUSR | Mode::WUSR;
    match rustix::fs::open(path, flags | OFlags::DIRECT, mode) {
        Err(Errno::INVAL) => {
            let buffered = rustix::fs::open(path, flags, mode)?;
            Fallback::BufferedIo.enable(&format!(
                "the file system has no direct I/O: {USE_A_LOCAL_DISK}"
            ));
            Ok(buffered)
        }
        opened => opened,
    }
}

/// Opens a file for reading and writing. If the file exists and the file system does not allow writing, opens it only
/// for reading. This call blocks.
fn open_descriptor(path: &Path, flags: OFlags, workers: Arc<Workers>) -> io::Result<Descriptor> {
    match open(path, flags | OFlags::RDWR) {
        Err(Errno::ROFS | Errno::PERM) if !flags.contains(OFlags::CREATE) => {
            let fd = open(path, OFlags::RDONLY)?;
            write_path::wait_for_earlier_writes(&fd, path)?;
            Ok(Descriptor::read_only(fd, workers))
        }
        opened => {
            let fd = opened?;
            write_path::wait_for_earlier_writes(&fd, path)?;
            if flags.contains(OFlags::CREATE) {
                copy_on_write::disable(&fd, path);
            }

            let write_path = write_path::choose(&fd)?;
            workers.note_write_path(write_path);
            Ok(Descriptor::new(fd, workers, write_path))
        }
    }
}

/// Makes a system call on one of the threads of `pool`, and repeats it if it was interrupted.
async fn call_on<T: Send + 'static>(
    pool: &ThreadPool,
    descriptor: &Arc<Descriptor>,
    mut buf: Buf,
    call: impl Fn(&Descriptor, &mut [u8]) -> rustix::io::Result<T> + Send + 'static,
) -> io::Result<(T, Buf)> {
    let in_flight = executor::with(|core| core.files.on_threads.clone());
    let descriptor = descriptor.clone();
    let call = move || {
        let _in_flight = in_flight;
        let result = retry_on_intr(|| call(&descriptor, &mut buf))?;
        Ok((result, buf))
    };

    // The future is boxed, so that its state does not enlarge the future of every caller.
    Box::pin(pool.run(call)).await
}

/// Fills `buf` on a thread of the file's drive. Returns the number of bytes read, and the buffer.
async fn read_on_thread(
    file: &Arc<Descriptor>,
    pos: u64,
    buf: Buf,
    slot: Permit,
) -> io::Result<(usize, Buf)> {
    let descriptor = file.clone();
    // The task keeps the slot, even if the caller stops waiting.
    let task = spawn(async move {
        let _slot = slot;
        let read = move |file: &Descriptor, buf: &mut [u8]| {
            Operation::Read { pos }.run_blocking(file, buf)
        };
        call_on(&descriptor.workers.reads, &descriptor, buf, read).await
    });
    task.await
        .unwrap_or_else(|| Err(io::Error::other("the core is stopping")))
}

impl File {
    async fn open_with(path: &Path, flags: OFlags) -> io::Result<Self> {
        let workers = workers_of(path);
        let path = path.to_owned();
        let creates = flags.contains(OFlags::CREATE);
        let owner = workers.clone();
        let call = move || open_descriptor(&path, flags, owner);

        let pool = if creates {
            &workers.changes
        } else {
            &workers.reads
        };
        Ok(File {
            descriptor: Arc::new(pool.run(call).await?),
        })
    }

    fn workers(&self) -> &Workers {
        &self.descriptor.workers
    }

    /// Opens an existing file for reading and writing. On a read-only file system, writes fail
    /// until the file system is writable again.
    pub async fn open(path: &Path) -> io::Result<Self> {
        Self::open_with(path, OFlags::empty()).await
    }

    /// Like [`File::open`], for a file that must be overwritable even if the disk is full. The caller must be the
    /// file's only writer.
    ///
    /// On btrfs, a file may have copy-on-write, for example if it was made by `cp` or by version 0.4. If the disk has
    /// room, such a file is first replaced by a copy without copy-on-write.
    pub async fn open_to_overwrite(path: &Path) -> io::Result<Self> {
        let file = Self::open(path).await?;
        let has_copy_on_write = file.call(&file.workers().reads, |file| {
            copy_on_write::is_enabled(file.get())
        });
        if !has_copy_on_write.await? {
            return Ok(file);
        }

        let Some(copy) = change(path, |path| Ok(copy_on_write::make_copy(&path))).await? else {
            return Ok(file);
        };

        // The rename is a separate call, so that it does not happen if the caller has stopped waiting for the copy.
        rename(&copy, path).await?;
        sync_dir(path.parent().unwrap_or(Path::new("."))).await?;
        Self::open(path).await
    }

    /// Creates a file, or truncates an existing one. Overwriting the file will need no free space, even on btrfs.
    pub async fn create(path: &Path) -> io::Result<Self> {
        Self::open_with(path, OFlags::CREATE | OFlags::TRUNC).await
    }

    /// Makes a system call that needs no buffer.
    async fn call<T: Send + 'static>(
        &self,
        pool: &ThreadPool,
        call: impl Fn(&Descriptor) -> rustix::io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (result, _) = call_on(pool, &self.descriptor, Buf::empty(), move |file, _| {
            call(file)
        })
        .await?;
        Ok(result)
    }

    fn slots_for(&self, operation: Operation, len: usize) -> Semaphore {
        executor::with(|core| {
            core.files
                .slots_for(&self.descriptor.workers, operation, len)
        })
    }

    /// Performs a write or a sync, and returns its buffer. A short write is an error.
    async fn change(&self, operation: Operation, buf: Buf) -> io::Result<Buf> {
        let file = &self.descriptor;
        let (count, buf) = if file.write_path == WritePath::Ring && has_ring() {
            let slot = self.slots_for(operation, buf.len()).acquire(1).await;
            run_on_ring(operation, file, buf, slot).await?
        } else {
            let pool = match operation {
                Operation::Write { .. } if buf.len() > SMALL_WRITE_BYTES => {
                    &file.workers.bulk_writes
                }
                _ => &file.workers.commits,
            };
            let call = move |file: &Descriptor, buf: &mut [u8]| operation.run_blocking(file, buf);
            call_on(pool, file, buf, call).await?
        };

        if count != buf.len() {
            return Err(io::Error::new(io::ErrorKind::WriteZero, "short write"));
        }
        Ok(buf)
    }

    /// Reads up to `len` bytes at `pos`. Both must be multiples of the alignment. Returns fewer bytes at the end of the
    /// file.
    pub async fn read_at(&self, pos: u64, len: usize) -> io::Result<Buf> {
        debug_assert!(pos.is_multiple_of(ALIGNMENT as u64) && len.is_multiple_of(ALIGNMENT));
        length_of(len)?;

        let read = Operation::Read { pos };
        let slot = self.slots_for(read, len).acquire(1).await;
        let mut buf = Buf::with_capacity(len);
        buf.set_len(len);

        let (count, mut buf) = if has_ring() {
            run_on_ring(read, &self.descriptor, buf, slot).await?
        } else {
            read_on_thread(&self.descriptor, pos, buf, slot).await?
        };
        buf.set_len(count);
        Ok(buf)
    }

    /// Writes the whole of `buf` at `pos`, and returns the buffer. Its length must be a multiple of the alignment.
    pub fn write_at(&self, buf: Buf, pos: u64) -> impl Future<Output = io::Result<Buf>> {
        debug_assert!(pos.is_multiple_of(ALIGNMENT as u64) && buf.len().is_multiple_of(ALIGNMENT));
        self.change(Operation::Write { pos }, buf)
    }

    /// Like [`File::write_at`], but also makes these bytes durable. Earlier writes become durable only with
    /// [`File::sync_data`].
    pub async fn write_synced(&self, buf: Buf, pos: u64) -> io::Result<()> {
        debug_assert!(pos.is_multiple_of(ALIGNMENT as u64) && buf.len().is_multiple_of(ALIGNMENT));
        self.change(Operation::Commit { pos }, buf).await.map(drop)
    }

    /// Makes all completed writes durable, together with the file size that is needed to read them back.
    pub async fn sync_data(&self) -> io::Result<()> {
        self.change(Operation::Sync, Buf::empty()).await.map(drop)
    }

    /// Calls `fallocate`. If the file system does not support `mode`, enables `fallback` and returns false.
    async fn fallocate(
        &self,
        mode: FallocateFlags,
        pos: u64,
        len: u64,
        fallback: Fallback,
    ) -> io::Result<bool> {
        let allocate = self.call(&self.workers().changes, move |file| {
            rustix::fs::fallocate(file.writable()?, mode, pos, len)
        });
        match allocate.await {
            Err(error) if matches!(error.raw_os_error(), Some(libc::EOPNOTSUPP | libc::ENOSYS)) => {
                fallback.enable(&format!(
                    "the file system does not support this mode of fallocate: {USE_A_LOCAL_DISK}"
                ));
                Ok(false)
            }
            result => result.map(|()| true),
        }
    }

    /// Reserves space for `len` bytes at `pos`, and extends the file if necessary. Both must be multiples of the
    /// alignment. The range must hold no data, because it is filled with zeros if `fallocate` is not supported.
    pub async fn allocate(&self, pos: u64, len: u64) -> io::Result<()> {
        let is_allocated = self
            .fallocate(FallocateFlags::empty(), pos, len, Fallback::NoPreallocation)
            .await?;
        if is_allocated {
            return Ok(());
        }

        // Without `fallocate`, reserve the space by writing zeros.
        let mut zeros = Buf::with_capacity(ZERO_FILL_BYTES);
        zeros.set_len(ZERO_FILL_BYTES);
        zeros.fill(0);
        for at in (pos..pos + len).step_by(ZERO_FILL_BYTES) {
            zeros.set_len(ZERO_FILL_BYTES.min((pos + len - at) as usize));
            // A short write means that the disk has filled up.
            zeros = self
                .write_at(zeros, at)
                .await
                .map_err(|error| match error.kind() {
                    io::ErrorKind::WriteZero => io::ErrorKind::StorageFull.into(),
                    _ => error,
                })?;
        }
        Ok(())
    }

    /// Returns the space of a range to the file system. If the file system does not support that, only enables
    /// [`Fallback::NoHolePunching`].
    pub async fn punch_hole(&self, pos: u64, len: u64) -> io::Result<()> {
        let mode = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        self.fallocate(mode, pos, len, Fallback::NoHolePunching)
            .await
            .map(drop)
    }

    /// Returns how the space of the file's unused ranges can be reused or freed.
    pub async fn space_reuse(&self) -> io::Result<SpaceReuse> {
        self.call(&self.workers().reads, |file| {
            let file = file.get();
            if !copy_on_write::is_on_btrfs(file)? {
                return Ok(SpaceReuse::Any);
            }

            let stat = rustix::fs::fstat(file)?;
            let has_holes = i128::from(stat.st_blocks) * 512 < i128::from(stat.st_size);
            let is_in_place = !copy_on_write::is_enabled(file)?;
            Ok(if is_in_place && !has_holes {
                SpaceReuse::OverwriteOnly
            } else {
                SpaceReuse::PunchOnly
            })
        })
        .await
    }

    /// Truncates or extends the file to `len` bytes.
    pub async fn truncate(&self, len: u64) -> io::Result<()> {
        self.call(&self.workers().changes, move |file| {
            rustix::fs::ftruncate(file.writable()?, len)
        })
        .await
    }

    /// Returns the length in bytes.
    pub async fn len(&self) -> io::Result<u64> {
        let stat = self
            .call(&self.workers().reads, |file| rustix::fs::fstat(file.get()))
            .await?;
        u64::try_from(stat.st_size).map_err(io::Error::other)
    }

    /// Whether `path` refers to this file. That is no longer so once the file has been removed, renamed or replaced.
    pub async fn is_at(&self, path: &Path) -> io::Result<bool> {
        let path = path.to_owned();
        let compare = move |file: &Descriptor| {
            let named = match rustix::fs::stat(&path) {
                Err(Errno::NOENT) => return Ok(false),
                named => named?,
            };
            let open = rustix::fs::fstat(file.get())?;
            Ok(named.st_dev == open.st_dev && named.st_ino == open.st_ino)
        };
        self.call(&self.workers().reads, compare).await
    }

    /// Closes the file in the background, as dropping it does. This never fails.
    pub async fn close(self) -> io::Result<()> {
        drop(self);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::poll_once;

    use super::*;
    use crate::io::{block_on, isolate};

    fn zeros(len: usize) -> Buf {
        let mut buf = Buf::with_capacity(len);
        buf.set_len(len);
        buf.fill(0);
        buf
    }

    #[test]
    fn abandoned_writes_keep_their_slots_and_leave_those_of_other_kinds_and_drives_free() {
        let drives = [(); 2]
            .map(|()| tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).expect("a directory"));
        let _isolated = drives.each_ref().map(|drive| isolate(drive.path()));
        let test = async {
            let busy = File::create(&drives[0].path().join("f")).await?;
            let other = File::create(&drives[1].path().join("f")).await?;
            if busy.descriptor.write_path == WritePath::Threads {
                return Ok(());
            }
            // The core fetches no completions meanwhile, as if the drive hung.
            for _ in 0..3 * WRITES_PER_DRIVE {
                assert!(
                    poll_once(busy.write_at(zeros(ALIGNMENT), 0))
                        .await
                        .is_none()
                );
            }
            let free = |file: &File, operation, len| file.slots_for(operation, len).available();
            let write = Operation::Write { pos: 0 };
            assert_eq!(free(&busy, write, ALIGNMENT), 0);
            assert_eq!(free(&busy, write, 1 << 20), WRITES_PER_DRIVE);
            assert_eq!(free(&busy, Operation::Sync, 0), WRITES_PER_DRIVE);
            assert_eq!(free(&other, write, ALIGNMENT), WRITES_PER_DRIVE);
            busy.write_at(zeros(ALIGNMENT), 0).await.map(drop)
        };
        block_on(test).expect("executor").expect("written");
    }
}
