//! Files with direct I/O. Falls back where the file system lacks direct I/O, preallocation or hole punching.
//!
//! A core never waits for a drive in the kernel. Changes run on the drive's own threads, because
//! io_uring's workers queue the writes of all drives by a hash of the inode, and a write that hangs
//! would hold up others. Reads use the ring, if the core has one.

use std::cell::RefCell;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use rustix::fs::{FallocateFlags, IFlags, Mode, OFlags};
use rustix::io::{Errno, retry_on_intr};

use super::executor;
use super::operation::{has_ring, length_of, read_on_ring};
use crate::buf::Buf;
use crate::io::host::descriptor::Descriptor;
use crate::io::host::isolation::{Workers, workers_of};
use crate::io::host::thread_pool::ThreadPool;
use crate::io::{ALIGNMENT, Fallback, Permit, Semaphore, SpaceReuse, spawn};

/// A file open for direct I/O. All cores may share it.
pub struct File {
    descriptor: Arc<Descriptor>,
}

/// The next step for an operator whose file system lacks a feature.
const USE_A_LOCAL_DISK: &str = "put the data directory on ext4 or XFS";

/// The size of the writes that stand in for `fallocate`.
const ZERO_FILL_BYTES: usize = 1 << 20;
/// The most reads that one core has in flight on one drive.
const READS_PER_DRIVE: usize = 32;
/// A larger write is a bulk write, bytes.
const SMALL_WRITE_BYTES: usize = 256 << 10;

/// One core's record of its file operations.
#[derive(Default)]
pub struct FileOperations {
    /// Each call of this core holds a clone until its thread has finished it.
    on_threads: Arc<()>,
    read_slots: RefCell<Vec<(Weak<Workers>, Semaphore)>>,
}

impl FileOperations {
    /// Returns the bound on this core's reads of a drive. A read keeps its slot until the kernel has finished it.
    fn read_slots_of(&self, workers: &Arc<Workers>) -> Semaphore {
        let mut all = self.read_slots.borrow_mut();
        if let Some((_, slots)) = all
            .iter()
            .find(|(known, _)| known.as_ptr() == Arc::as_ptr(workers))
        {
            return slots.clone();
        }
        all.retain(|(workers, _)| workers.strong_count() > 0);
        let slots = Semaphore::new(READS_PER_DRIVE);
        all.push((Arc::downgrade(workers), slots.clone()));
        slots
    }
}

impl Drop for FileOperations {
    /// Waits for the calls that were abandoned, as a ring does: no write outlives its core.
    fn drop(&mut self) {
        while Arc::get_mut(&mut self.on_threads).is_none() {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// Opens a file, with direct I/O if the file system has it. Blocking.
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

fn is_on_btrfs(file: &OwnedFd) -> rustix::io::Result<bool> {
    Ok(rustix::fs::fstatfs(file)?.f_type as u32 == libc::BTRFS_SUPER_MAGIC as u32)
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
    // Boxed, so that its state does not enlarge every caller.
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
        let read = move |file: &Descriptor, buf: &mut [u8]| rustix::io::pread(file.get(), buf, pos);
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
        let call = move || match open(&path, flags | OFlags::RDWR) {
            Err(Errno::ROFS | Errno::PERM) if !creates => {
                Ok(Descriptor::read_only(open(&path, OFlags::RDONLY)?, owner))
            }
            opened => Ok(Descriptor::new(opened?, owner)),
        };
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

    /// Creates a file, or truncates an existing one.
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

    /// Reads up to `len` bytes at `pos`, both multiples of the alignment. Returns fewer at the file's end.
    pub async fn read_at(&self, pos: u64, len: usize) -> io::Result<Buf> {
        debug_assert!(pos.is_multiple_of(ALIGNMENT as u64) && len.is_multiple_of(ALIGNMENT));
        length_of(len)?;
        let workers = &self.descriptor.workers;
        let slots = executor::with(|core| core.files.read_slots_of(workers));
        let slot = slots.acquire(1).await;
        let mut buf = Buf::with_capacity(len);
        buf.set_len(len);
        let (count, mut buf) = if has_ring() {
            read_on_ring(&self.descriptor, pos, buf, slot).await?
        } else {
            read_on_thread(&self.descriptor, pos, buf, slot).await?
        };
        buf.set_len(count);
        Ok(buf)
    }

    /// Writes the whole of `buf`, whose length is a multiple of the alignment, at `pos`, and returns it.
    pub async fn write_at(&self, buf: Buf, pos: u64) -> io::Result<Buf> {
        debug_assert!(pos.is_multiple_of(ALIGNMENT as u64) && buf.len().is_multiple_of(ALIGNMENT));
        let Workers {
            commits,
            bulk_writes,
            ..
        } = self.workers();
        let pool = if buf.len() <= SMALL_WRITE_BYTES {
            commits
        } else {
            bulk_writes
        };
        let write =
            move |file: &Descriptor, buf: &mut [u8]| rustix::io::pwrite(file.writable()?, buf, pos);
        let (count, buf) = call_on(pool, &self.descriptor, buf, write).await?;
        check_complete(count, &buf)?;
        Ok(buf)
    }

    /// Like [`File::write_at`] followed by [`File::sync_data`], but wakes a thread and the core only once.
    pub async fn write_synced(&self, buf: Buf, pos: u64) -> io::Result<()> {
        debug_assert!(pos.is_multiple_of(ALIGNMENT as u64) && buf.len().is_multiple_of(ALIGNMENT));
        let commit = move |file: &Descriptor, buf: &mut [u8]| {
            let count = rustix::io::pwrite(file.writable()?, buf, pos)?;
            rustix::fs::fdatasync(file.writable()?)?;
            Ok(count)
        };
        let (count, buf) = call_on(&self.workers().commits, &self.descriptor, buf, commit).await?;
        check_complete(count, &buf)
    }

    /// Makes everything written durable (data and the size needed to read it back).
    pub async fn sync_data(&self) -> io::Result<()> {
        self.call(&self.workers().commits, |file| {
            rustix::fs::fdatasync(file.writable()?)
        })
        .await
    }

    /// Calls `fallocate`. Returns false, and enables `fallback`, if the file system lacks this mode.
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
                    "the file system does not support it: {USE_A_LOCAL_DISK}"
                ));
                Ok(false)
            }
            result => result.map(|()| true),
        }
    }

    /// Reserves space for `len` bytes from `pos` on, both multiples of the alignment, and extends the file if necessary. The
    /// range must hold no data: without `fallocate`, it is filled with zeros.
    pub async fn allocate(&self, pos: u64, len: u64) -> io::Result<()> {
        let is_allocated = self
            .fallocate(FallocateFlags::empty(), pos, len, Fallback::NoPreallocation)
            .await?;
        if is_allocated {
            return Ok(());
        }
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

    /// Returns the space of a range to the file system. Where that is not possible, it does nothing but enable
    /// [`Fallback::NoHolePunching`].
    pub async fn punch_hole(&self, pos: u64, len: u64) -> io::Result<()> {
        let mode = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        self.fallocate(mode, pos, len, Fallback::NoHolePunching)
            .await
            .map(drop)
    }

    /// Makes btrfs overwrite this file in place, as `chattr +C` does. The file must be empty. Other file systems are left alone.
    pub async fn disable_copy_on_write(&self) -> io::Result<()> {
        self.call(&self.workers().changes, |file| {
            let file = file.writable()?;
            if is_on_btrfs(file)? {
                // btrfs refuses the flag while the file has a compression flag from its directory.
                rustix::fs::ioctl_setflags(file, IFlags::empty())?;
                rustix::fs::ioctl_setflags(file, IFlags::NOCOW)?;
            }
            Ok(())
        })
        .await
    }

    /// Returns what can be done with the file's unused ranges.
    pub async fn space_reuse(&self) -> io::Result<SpaceReuse> {
        self.call(&self.workers().reads, |file| {
            let file = file.get();
            if !is_on_btrfs(file)? {
                return Ok(SpaceReuse::Any);
            }
            let stat = rustix::fs::fstat(file)?;
            let has_holes = i128::from(stat.st_blocks) * 512 < i128::from(stat.st_size);
            let is_in_place = rustix::fs::ioctl_getflags(file)?.contains(IFlags::NOCOW);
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

    /// Whether `path` leads to this file. It does not once the file was removed, renamed or replaced.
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

/// Fails unless a write of `count` bytes has written all of `buf`.
fn check_complete(count: usize, buf: &Buf) -> io::Result<()> {
    if count != buf.len() {
        return Err(io::Error::new(io::ErrorKind::WriteZero, "short write"));
    }
    Ok(())
}
