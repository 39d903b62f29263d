//! Operating system services: clocks, randomness, threads and process exit.

use std::cell::Cell;
use std::future::Future;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::LazyLock;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use crate::io::Instant;

thread_local! {
    /// This thread's latest result of [`now`].
    static RECENT: Cell<Instant> = const { Cell::new(Instant(0)) };
}

/// Reads a clock, in nanoseconds. This function calls libc directly: the standard library takes several times as many
/// instructions, and rustix bypasses the libraries that tests use to change the time.
#[allow(unsafe_code)]
fn read_clock_ns(clock: libc::clockid_t) -> u64 {
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: the call writes one `timespec`.
    let result = unsafe { libc::clock_gettime(clock, &raw mut time) };
    assert_eq!(result, 0, "cannot read clock {clock}");

    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    seconds
        .saturating_mul(1_000_000_000)
        .saturating_add(time.tv_nsec as u64)
}

/// Returns the monotonic time.
pub fn now() -> Instant {
    static EPOCH_NS: LazyLock<u64> = LazyLock::new(|| read_clock_ns(libc::CLOCK_MONOTONIC));
    let epoch_ns = *EPOCH_NS;
    let time = Instant(read_clock_ns(libc::CLOCK_MONOTONIC).saturating_sub(epoch_ns));
    RECENT.set(time);
    time
}

/// Returns the time at which this core last read the clock, which it does in every round of its event loop. That is
/// usually less than a millisecond ago, but can be much longer if the thread was delayed. Use [`now`] if a deadline
/// that expires early would do harm.
#[inline]
pub fn recent_time() -> Instant {
    RECENT.get()
}

/// Returns the Unix time in milliseconds by the wall clock.
pub fn unix_ms() -> u64 {
    read_clock_ns(libc::CLOCK_REALTIME) / 1_000_000
}

/// Returns the CPU time that this core's thread has used, and the time since the process started.
pub fn busy_share() -> (Duration, Duration) {
    let spent = clock_gettime(ClockId::ThreadCPUTime);
    let busy = Duration::try_from(spent).unwrap_or_default();
    (busy, now() - Instant(0))
}

/// Fills `bytes` from this thread's cryptographic generator, which the system's generator seeds.
pub fn fill_random(bytes: &mut [u8]) {
    rand::Rng::fill_bytes(&mut rand::rng(), bytes);
}

/// Starts a plain OS thread, for a library that blocks. The thread may use all CPUs of the process, even if it is
/// started by a pinned core.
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

/// Shuts down all network sockets of the process, which is about to exit. The kernel cannot terminate a thread that
/// waits for a hung disk, and keeps the sockets open until it can. Without this call, clients would keep connecting to
/// a process that never responds.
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
        // SAFETY: if another thread closes or reuses the descriptor meanwhile, the calls either fail or shut down
        // another socket.
        let descriptor = unsafe { std::os::fd::BorrowedFd::borrow_raw(number) };
        let family = getsockname(descriptor).map(|address| address.address_family());
        if matches!(family, Ok(AddressFamily::INET | AddressFamily::INET6)) {
            // The call fails only for a socket that is no longer connected.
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

/// Sets `TCP_NOTSENT_LOWAT` (Linux, tcp(7)), which rustix does not support.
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
