//! Operating system services: clocks, randomness, threads and process exit.

use std::future::Future;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::OnceLock;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use crate::io::Instant;

fn epoch() -> std::time::Instant {
    static EPOCH: OnceLock<std::time::Instant> = OnceLock::new();
    *EPOCH.get_or_init(std::time::Instant::now)
}

/// Returns the monotonic time.
pub fn now() -> Instant {
    Instant(u64::try_from(epoch().elapsed().as_nanos()).unwrap_or(u64::MAX))
}

/// Returns the Unix time in milliseconds by the wall clock.
pub fn unix_ms() -> u64 {
    std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .map_or(0, |since| {
            u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
        })
}

/// Returns the CPU time that this core's thread has used, and the time since the process began.
pub fn busy_share() -> (Duration, Duration) {
    let spent = clock_gettime(ClockId::ThreadCPUTime);
    let busy = Duration::try_from(spent).unwrap_or_default();
    (busy, epoch().elapsed())
}

/// Fills `bytes` from this thread's cryptographic generator, which the system's generator seeds.
pub fn fill_random(bytes: &mut [u8]) {
    rand::Rng::fill_bytes(&mut rand::rng(), bytes);
}

/// Starts a plain OS thread, for a library that blocks. It may use all CPUs of the process, even if a pinned core starts it.
pub fn spawn_thread(
    name: &str,
    body: impl FnOnce() + Send + 'static,
) -> io::Result<std::thread::JoinHandle<()>> {
    std::thread::Builder::new()
        .name(name.to_owned())
        .spawn(move || {
            if let Err(error) = unpin() {
                tracing::debug!(%error, "cannot set the CPU affinity of a thread");
            }
            body();
        })
}

/// Gives this thread the CPU affinity of the main thread, which is never pinned.
fn unpin() -> io::Result<()> {
    use rustix::thread::{sched_getaffinity, sched_setaffinity};
    let allowed = sched_getaffinity(Some(rustix::process::getpid()))?;
    Ok(sched_setaffinity(None, &allowed)?)
}

/// Starts a plain OS thread that runs one future to completion. Wakers of that future may be called from any core.
pub fn spawn_worker<F: Future<Output = ()>>(
    name: &str,
    body: impl FnOnce() -> F + Send + 'static,
) -> io::Result<()> {
    spawn_thread(name, move || futures_lite::future::block_on(body())).map(drop)
}

/// Marks a point where the simulator may preempt this thread. Does nothing on a real machine, where preemption can
/// happen anywhere.
#[inline]
pub async fn preemption_point() {}

/// Writes a line for the operator to standard error.
pub fn log_line(line: &str) {
    use std::io::Write;
    // If standard error is closed, there is nowhere to report the failure.
    let _ = writeln!(io::stderr(), "{line}");
}

/// Shuts down all network sockets of the process, which is about to end. The kernel cannot end a thread that waits for a hung
/// disk, and keeps the sockets open until then. Clients would go on connecting to a process that never responds.
#[allow(unsafe_code)]
pub fn close_sockets() {
    use rustix::net::{AddressFamily, Shutdown, getsockname, shutdown};
    let Ok(entries) = std::fs::read_dir("/proc/self/fd") else {
        return;
    };
    let numbers = entries
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    for number in numbers.filter(|number| *number > libc::STDERR_FILENO) {
        // SAFETY: if another thread closes or reuses the descriptor meanwhile, the calls fail or end another socket.
        let descriptor = unsafe { std::os::fd::BorrowedFd::borrow_raw(number) };
        let family = getsockname(descriptor).map(|address| address.address_family());
        if matches!(family, Ok(AddressFamily::INET | AddressFamily::INET6)) {
            // The call fails only for a socket that is not connected any more.
            let _ = shutdown(descriptor, Shutdown::Both);
        }
    }
}

/// Prints a line for the operator and exits the process. Durable data survives; unacknowledged writes may be lost.
pub fn end_process(line: &str, code: u8) -> ! {
    log_line(line);
    close_sockets();
    std::process::exit(i32::from(code))
}

/// Sets `TCP_NOTSENT_LOWAT` (Linux, tcp(7)), which rustix lacks.
#[allow(unsafe_code)]
pub fn limit_unsent(fd: &OwnedFd, value: libc::c_int) -> io::Result<()> {
    let length = size_of_val(&value) as libc::socklen_t;
    let level = libc::IPPROTO_TCP;
    let option = libc::TCP_NOTSENT_LOWAT;
    // SAFETY: the descriptor is open, and `value` has `length` bytes.
    let result = unsafe {
        libc::setsockopt(
            fd.as_raw_fd(),
            level,
            option,
            (&raw const value).cast(),
            length,
        )
    };
    if result == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}
