//! Reads files through the core's ring.
//!
//! io_uring first tries an operation in the submitting thread, where ext4 can wait for its journal.
//! Reads therefore go straight to the ring's workers.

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

/// Fills `buf` through the ring, retrying if that was interrupted. Returns the number of bytes read, and the buffer.
pub async fn read_on_ring(
    file: &Arc<Descriptor>,
    pos: u64,
    buf: Buf,
    slot: Permit,
) -> io::Result<(usize, Buf)> {
    let len = length_of(buf.len())?;
    let mut resources = Resources {
        file: file.clone(),
        buf,
        slot,
    };
    let fd = types::Fd(file.get().as_raw_fd());
    loop {
        let read = opcode::Read::new(fd, resources.buf.as_raw_ptr(), len).offset(pos);
        let entry = read.build().flags(squeue::Flags::ASYNC);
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

/// Calls `body` with this core's ring, if it has one.
fn with_ring<R>(body: impl FnOnce(&mut Ring) -> R) -> Option<R> {
    executor::with(|core| core.driver.borrow_mut().ring().map(body))
}

/// An operation in flight. Dropping this lets the operation run to completion.
struct Operation(Option<usize>);

impl Future for Operation {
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

impl Drop for Operation {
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
