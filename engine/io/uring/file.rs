//! Files with direct I/O, through io_uring or a thread pool. Falls back where the file system lacks direct I/O,
//! preallocation or hole punching.

use std::future::Future;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use io_uring::{opcode, squeue, types};
use rustix::fs::{FallocateFlags, Mode, OFlags};
use rustix::io::{Errno, retry_on_intr};

use super::descriptor::Descriptor;
use super::driver::Driver;
use super::executor;
use super::ring::{Resources, Ring};
use crate::buf::Buf;
use crate::io::host::{FILE_READS, FILE_WRITES, blocking};
use crate::io::{ALIGNMENT, Fallback};

/// A file open for direct I/O on this core. Any core may open the same path.
pub struct File {
    descriptor: Arc<Descriptor>,
}

/// The next step for an operator whose file system lacks a feature.
const USE_A_LOCAL_DISK: &str = "put the data directory on ext4 or XFS";

/// The size of the writes that stand in for `fallocate`.
const ZERO_FILL_BYTES: usize = 1 << 20;

/// An operation on a file. Reads fill the whole buffer, and writes take all of it.
#[derive(Clone, Copy)]
enum Request {
    Read { pos: u64 },
    Write { pos: u64 },
    SyncData,
    Fallocate { mode: FallocateFlags, pos: u64, len: u64 },
}

impl Request {
    /// Builds the submission queue entry. `len` is the length of `buf`.
    fn entry(self, fd: types::Fd, buf: &Buf, len: u32) -> squeue::Entry {
        match self {
            Request::Read { pos } => opcode::Read::new(fd, buf.as_raw_ptr(), len).offset(pos).build(),
            Request::Write { pos } => opcode::Write::new(fd, buf.as_raw_ptr(), len).offset(pos).build(),
            Request::SyncData => opcode::Fsync::new(fd).flags(types::FsyncFlags::DATASYNC).build(),
            Request::Fallocate { mode, pos, len } => {
                opcode::Fallocate::new(fd, len).offset(pos).mode(mode.bits().cast_signed()).build()
            }
        }
    }

    /// Performs the operation as a blocking system call.
    fn call(self, fd: &OwnedFd, buf: &mut [u8]) -> rustix::io::Result<usize> {
        match self {
            Request::Read { pos } => rustix::io::pread(fd, buf, pos),
            Request::Write { pos } => rustix::io::pwrite(fd, buf, pos),
            Request::SyncData => rustix::fs::fdatasync(fd).map(|()| 0),
            Request::Fallocate { mode, pos, len } => rustix::fs::fallocate(fd, mode, pos, len).map(|()| 0),
        }
    }
}

/// Calls `body` with this core's ring, if it has one.
fn with_ring<R>(body: impl FnOnce(&mut Ring) -> R) -> Option<R> {
    executor::with(|core| core.driver.borrow_mut().ring().map(body))
}

/// An operation in flight. Dropping this lets the operation run to completion.
struct Operation(Option<usize>);

impl Future for Operation {
    type Output = (i32, Resources);
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<(i32, Resources)> {
        let Some(key) = self.0 else { unreachable!("polled after completion") };
        let polled = with_ring(|ring| ring.poll_operation(key, cx)).unwrap_or(Poll::Pending);
        if polled.is_ready() {
            self.0 = None;
        }
        polled
    }
}

impl Drop for Operation {
    fn drop(&mut self) {
        if let Some(key) = self.0 {
            executor::try_with(|core| core.driver.borrow_mut().ring().map(|ring| ring.abandon(key)));
        }
    }
}

impl File {
    async fn open_with(path: &Path, flags: OFlags) -> io::Result<File> {
        let path = path.to_owned();
        let open = move |direct| {
            rustix::fs::open(&path, flags | direct | OFlags::RDWR | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR)
        };
        let opened = blocking(move || match open(OFlags::DIRECT) {
            Err(Errno::INVAL) => {
                let buffered = open(OFlags::empty())?;
                Fallback::BufferedIo
                    .enable(&format!("the file system has no direct I/O: {USE_A_LOCAL_DISK}"));
                Ok(buffered)
            }
            opened => Ok(opened?),
        });
        Ok(File { descriptor: Arc::new(Descriptor::new(opened.await?)) })
    }

    /// Opens an existing file for reading and writing.
    pub async fn open(path: &Path) -> io::Result<File> {
        File::open_with(path, OFlags::empty()).await
    }

    /// Creates a file, or truncates an existing one.
    pub async fn create(path: &Path) -> io::Result<File> {
        File::open_with(path, OFlags::CREATE | OFlags::TRUNC).await
    }

    /// Performs one operation, retrying if it was interrupted. Returns the number of bytes moved, and the buffer.
    async fn operate(&self, request: Request, mut buf: Buf) -> io::Result<(usize, Buf)> {
        let (len, file) = (length_of(buf.len())?, self.descriptor.clone());
        let without_ring = executor::with(|core| match &*core.driver.borrow() {
            Driver::Ring(_) => None,
            Driver::Epoll(epoll) => Some(epoll.file_operations.clone()),
        });
        if let Some(in_flight) = without_ring {
            let call = move || {
                let _in_flight = in_flight;
                Ok((retry_on_intr(|| request.call(file.get(), &mut buf))?, buf))
            };
            let pool = if matches!(request, Request::Read { .. }) { &FILE_READS } else { &FILE_WRITES };
            return Box::pin(pool.run(call)).await;
        }
        let mut resources = Resources { file, buf };
        loop {
            let entry = request.entry(self.descriptor.raw(), &resources.buf, len);
            let (result, back) = Operation(with_ring(|ring| ring.begin(entry, resources))).await;
            if let Ok(count) = usize::try_from(result) {
                return Ok((count, back.buf));
            }
            if !matches!(-result, libc::EINTR | libc::EAGAIN) {
                return Err(io::Error::from_raw_os_error(-result));
            }
            resources = back;
        }
    }

    /// Reads up to `len` bytes at `pos`, both multiples of the alignment. Returns fewer at the file's end.
    pub async fn read_at(&self, pos: u64, len: usize) -> io::Result<Buf> {
        debug_assert!(pos.is_multiple_of(ALIGNMENT as u64) && len.is_multiple_of(ALIGNMENT));
        length_of(len)?;
        let mut buf = Buf::with_capacity(len);
        buf.set_len(len);
        let (count, mut buf) = self.operate(Request::Read { pos }, buf).await?;
        buf.set_len(count);
        Ok(buf)
    }

    /// Writes the whole of `buf`, whose length is a multiple of the alignment, at `pos`, and returns it.
    pub async fn write_at(&self, buf: Buf, pos: u64) -> io::Result<Buf> {
        debug_assert!(pos.is_multiple_of(ALIGNMENT as u64) && buf.len().is_multiple_of(ALIGNMENT));
        let (count, buf) = self.operate(Request::Write { pos }, buf).await?;
        if count != buf.len() {
            return Err(io::Error::new(io::ErrorKind::WriteZero, "short write"));
        }
        Ok(buf)
    }

    /// Makes everything written durable (data and the size needed to read it back).
    pub async fn sync_data(&self) -> io::Result<()> {
        self.operate(Request::SyncData, Buf::empty()).await.map(drop)
    }

    /// Calls `fallocate`. Returns false, and enables `fallback`, if the file system lacks this mode.
    async fn fallocate(
        &self,
        mode: FallocateFlags,
        pos: u64,
        len: u64,
        fallback: Fallback,
    ) -> io::Result<bool> {
        match self.operate(Request::Fallocate { mode, pos, len }, Buf::empty()).await {
            Err(error) if matches!(error.raw_os_error(), Some(libc::EOPNOTSUPP | libc::ENOSYS)) => {
                fallback.enable(&format!("the file system does not support it: {USE_A_LOCAL_DISK}"));
                Ok(false)
            }
            result => result.map(|_| true),
        }
    }

    /// Reserves space for `len` bytes from `pos` on, both multiples of the alignment, and extends the file if necessary. The
    /// range must hold no data: without `fallocate`, it is filled with zeros.
    pub async fn allocate(&self, pos: u64, len: u64) -> io::Result<()> {
        if self.fallocate(FallocateFlags::empty(), pos, len, Fallback::NoPreallocation).await? {
            return Ok(());
        }
        let mut zeros = Buf::with_capacity(ZERO_FILL_BYTES);
        zeros.set_len(ZERO_FILL_BYTES);
        zeros.fill(0);
        for at in (pos..pos + len).step_by(ZERO_FILL_BYTES) {
            zeros.set_len(ZERO_FILL_BYTES.min((pos + len - at) as usize));
            // A short write means that the disk has filled up.
            zeros = self.write_at(zeros, at).await.map_err(|error| match error.kind() {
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
        self.fallocate(mode, pos, len, Fallback::NoHolePunching).await.map(drop)
    }

    /// Truncates or extends the file to `len` bytes.
    pub async fn truncate(&self, len: u64) -> io::Result<()> {
        let file = self.descriptor.get().try_clone()?;
        blocking(move || Ok(rustix::fs::ftruncate(&file, len)?)).await
    }

    /// Returns the length in bytes.
    pub async fn len(&self) -> io::Result<u64> {
        let stat = rustix::fs::fstat(self.descriptor.get().as_fd())?;
        u64::try_from(stat.st_size).map_err(io::Error::other)
    }

    /// Closes the file. Dropping it closes it too, but reports no errors.
    pub async fn close(self) -> io::Result<()> {
        drop(self);
        Ok(())
    }
}

fn length_of(len: usize) -> io::Result<u32> {
    u32::try_from(len).map_err(|_| {
        io::Error::new(io::ErrorKind::InvalidInput, "a file operation must be smaller than 4 GiB")
    })
}
