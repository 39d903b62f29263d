//! The reads, writes and syncs of files, as entries of the core's ring and as blocking calls.
//!
//! By default, io_uring first tries an operation in the submitting thread, where ext4 can block waiting for its
//! journal. Operations are therefore sent straight to the ring's kernel workers.

use std::io;
use std::os::fd::AsRawFd;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use io_uring::{opcode, squeue, types};

use super::executor;
use super::ring::{Resources, Ring};
use crate::buf::Buf;
use crate::io::Permit;
use crate::io::host::descriptor::Descriptor;

/// What to do with a file and a buffer. Positions are in bytes.
#[derive(Clone, Copy)]
pub enum Operation {
    Read {
        pos: u64,
    },
    Write {
        pos: u64,
    },
    /// A write that is durable when it completes.
    Commit {
        pos: u64,
    },
    /// Makes all completed writes durable. It ignores the buffer.
    Sync,
}

impl Operation {
    /// Performs this operation on the calling thread. Returns the number of bytes transferred.
    pub fn run_blocking(self, file: &Descriptor, buf: &mut [u8]) -> rustix::io::Result<usize> {
        match self {
            Operation::Read { pos } => rustix::io::pread(file.get(), buf, pos),
            Operation::Write { pos } => rustix::io::pwrite(file.writable()?, buf, pos),
            Operation::Commit { pos } => {
                let count = rustix::io::pwrite(file.writable()?, buf, pos)?;
                rustix::fs::fdatasync(file.writable()?)?;
                Ok(count)
            }
            Operation::Sync => rustix::fs::fdatasync(file.writable()?).map(|()| 0),
        }
    }

    fn entry(self, file: &Descriptor, buf: &Buf) -> io::Result<squeue::Entry> {
        let fd = types::Fd(file.get().as_raw_fd());
        let start = buf.as_raw_ptr();
        let len = length_of(buf.len())?;

        let entry = match self {
            Operation::Read { pos } => opcode::Read::new(fd, start, len).offset(pos).build(),
            Operation::Write { pos } => opcode::Write::new(fd, start, len).offset(pos).build(),
            Operation::Commit { pos } => opcode::Write::new(fd, start, len)
                .offset(pos)
                .rw_flags(libc::RWF_DSYNC)
                .build(),
            Operation::Sync => opcode::Fsync::new(fd)
                .flags(types::FsyncFlags::DATASYNC)
                .build(),
        };
        Ok(entry.flags(squeue::Flags::ASYNC))
    }
}

/// Whether this core has a ring.
pub fn has_ring() -> bool {
    with_ring(|_| ()).is_some()
}

/// Converts the length of an operation, in bytes, to the type that io_uring takes.
pub fn length_of(len: usize) -> io::Result<u32> {
    u32::try_from(len).map_err(|_| {
        io::Error::new(
            io::ErrorKind::InvalidInput,
            "a file operation must be smaller than 4 GiB",
        )
    })
}

/// Performs an operation through this core's ring, and repeats it if it was interrupted. The ring keeps `slot` until
/// the kernel has finished, even if the future is dropped. Returns the number of bytes transferred, and the buffer.
pub async fn run_on_ring(
    operation: Operation,
    file: &Arc<Descriptor>,
    buf: Buf,
    slot: Permit,
) -> io::Result<(usize, Buf)> {
    let mut resources = Resources {
        file: file.clone(),
        buf,
        slot,
    };

    loop {
        let entry = operation.entry(file, &resources.buf)?;
        let (result, back) = Submitted(with_ring(|ring| ring.begin(entry, resources))).await;
        if let Ok(count) = usize::try_from(result) {
            return Ok((count, back.buf));
        }

        if !matches!(-result, libc::EINTR | libc::EAGAIN) {
            return Err(io::Error::from_raw_os_error(-result));
        }
        resources = back;
    }
}

/// Calls `body` with this core's ring, if it has one.
fn with_ring<R>(body: impl FnOnce(&mut Ring) -> R) -> Option<R> {
    executor::with(|core| core.driver.borrow_mut().ring().map(body))
}

/// An operation in flight. If this value is dropped, the operation still runs to completion.
struct Submitted(Option<usize>);

impl Future for Submitted {
    type Output = (i32, Resources);
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<(i32, Resources)> {
        let Some(key) = self.0 else {
            unreachable!("polled after completion")
        };

        let polled = with_ring(|ring| ring.poll_operation(key, cx)).unwrap_or(Poll::Pending);
        if polled.is_ready() {
            self.0 = None;
        }
        polled
    }
}

impl Drop for Submitted {
    fn drop(&mut self) {
        if let Some(key) = self.0 {
            executor::try_with(|core| {
                if let Some(ring) = core.driver.borrow_mut().ring() {
                    ring.abandon(key);
                }
            });
        }
    }
}
