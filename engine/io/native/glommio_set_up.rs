//! Creates glommio executors that hold as little of the kernel's resources as possible.
//!
//! glommio gives each executor three rings, a buffer that it registers with each ring, and a thread for blocking calls.
//! Hamster uses none of them, but cannot turn them off. The buffer matters most, because it counts against the limit on
//! locked memory: three times 64 KiB, or three times 2 MiB if it lies in a huge page. With the common limit of 8 MiB,
//! the first cores would leave nothing for the rings of the later ones.

use std::io;
use std::os::fd::RawFd;
use std::time::Duration;

use ::glommio::{LocalExecutor, LocalExecutorBuilder, Placement};
use parking_lot::Mutex;

/// glommio cannot run without a preemption timer, so it gets one that never fires.
const PREEMPT_TIMER: Duration = Duration::from_secs(100 * 365 * 86_400);
/// The size of the registered buffer. It is the minimum that glommio accepts.
const IO_MEMORY_BYTES: usize = 64 << 10;
/// Submission entries of each of glommio's three rings, which carry only its own timers.
const RING_DEPTH: usize = 32;
/// The operation of io_uring_register(2) that releases a ring's buffers.
const IORING_UNREGISTER_BUFFERS: libc::c_uint = 1;

/// Creates an executor for this thread.
///
/// # Errors
/// Fails if io_uring is unavailable, or if the limit on locked memory, open files or threads is too low.
pub fn new_executor() -> io::Result<LocalExecutor> {
    // glommio panics if another thread unregisters a buffer while it is still registering that buffer.
    static SETTING_UP: Mutex<()> = Mutex::new(());
    let _only_thread = SETTING_UP.lock();

    // glommio also panics if it cannot start its thread, so first check that a thread can be started.
    let probe = std::thread::Builder::new().spawn(|| {})?;
    probe.join().expect("the thread does nothing");

    // Rename this thread temporarily. glommio's thread inherits the name, and would otherwise look like a second core
    // in `top`.
    let own_name = rustix::thread::name()?;
    rustix::thread::set_name(c"glommio-unused")?;
    let made = LocalExecutorBuilder::new(Placement::Unbound)
        .io_memory(IO_MEMORY_BYTES)
        .ring_depth(RING_DEPTH)
        .preempt_timer(PREEMPT_TIMER)
        .make();
    rustix::thread::set_name(&own_name)?;
    let executor = made?;

    if let Err(error) = unregister_buffers() {
        tracing::debug!(%error, "cannot list the open rings, so glommio keeps its locked memory");
    }
    Ok(executor)
}

/// Releases the registered buffers of every ring of this process, because glommio does not reveal which rings are its
/// own. Hamster's rings have no registered buffers, and glommio needs them only for its file I/O.
fn unregister_buffers() -> io::Result<()> {
    for entry in std::fs::read_dir("/proc/self/fd")? {
        let entry = entry?;
        let target = std::fs::read_link(entry.path());
        let is_ring = target.is_ok_and(|target| target.as_os_str() == "anon_inode:[io_uring]");
        let descriptor = entry.file_name().to_string_lossy().parse::<RawFd>();

        if is_ring && let Ok(descriptor) = descriptor {
            // Ignore the result: the call fails for a ring without buffers, and most rings have none.
            // SAFETY: the operation accesses no memory, and the kernel rejects a descriptor that is no longer a ring.
            unsafe {
                libc::syscall(
                    libc::SYS_io_uring_register,
                    descriptor,
                    IORING_UNREGISTER_BUFFERS,
                    std::ptr::null::<libc::c_void>(),
                    0,
                );
            }
        }
    }
    Ok(())
}
