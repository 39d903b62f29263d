//! Decides whether a file is written through the ring, and keeps such writes from racing with a later process.
//!
//! For most files, io_uring's workers run only one write at a time among all files whose inodes have the same hash. A
//! write that hangs could therefore block writes to other drives. Since Linux 6.4, direct writes to ext4 and XFS are
//! exempt from this rule, so only those go through the ring.
//!
//! Unlike a write on a thread, a write on a ring can still be in flight after its process has been killed and the
//! process's locks have been released. Such a write could overwrite data that the next process has written. However,
//! the write keeps its open file description alive, and with it the locks of that description. Each process therefore
//! locks one random byte of each file that it may write through a ring. When it opens a file, it waits until no other
//! byte of the file is locked.

use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

use rustix::fs::OFlags;

use crate::io::{Backend, WritePath, now, random_u64};

/// The first version of Linux (major and minor) in which io_uring's workers run direct writes in parallel.
const KERNEL_MIN: (u32, u32) = (6, 4);
/// The exclusive upper bound of the offsets that may be locked.
const OFFSETS_END: i64 = 1 << 62;
/// The pause between two checks for the locks of an earlier process.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// The longest wait for the locks of an earlier process.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// The offset of the byte that this process locks. The ranges below and above it, which are checked for other locks,
/// are never empty.
static OWN_OFFSET: LazyLock<i64> = LazyLock::new(|| 1 + (random_u64() >> 3).cast_signed());
static IS_KERNEL_SUITABLE: LazyLock<bool> =
    LazyLock::new(|| is_suitable_kernel(&rustix::system::uname().release().to_string_lossy()));

/// Returns the write path of a file that was just opened for writing. This call blocks.
pub fn choose(file: &OwnedFd) -> io::Result<WritePath> {
    let is_direct = rustix::fs::fcntl_getfl(file)?.contains(OFlags::DIRECT);
    if !is_direct || Backend::current() == Backend::Epoll || !has_parallel_writes(file)? {
        return Ok(WritePath::Threads);
    }

    lock_byte(file, *OWN_OFFSET)?;
    Ok(WritePath::Ring)
}

/// Blocks while an earlier process has operations on this file in flight. Fails after [`LOCK_TIMEOUT`].
pub fn wait_for_earlier_writes(file: &OwnedFd, path: &Path) -> io::Result<()> {
    if has_parallel_writes(file)? {
        wait_for_other_locks(file, path)?;
    }
    Ok(())
}

fn has_parallel_writes(file: &OwnedFd) -> io::Result<bool> {
    let file_system = rustix::fs::fstatfs(file)?.f_type as u32;
    let suitable = [libc::EXT4_SUPER_MAGIC as u32, libc::XFS_SUPER_MAGIC as u32];
    Ok(*IS_KERNEL_SUITABLE && suitable.contains(&file_system))
}

/// Whether a kernel release, such as `6.8.0-45-generic`, is at least [`KERNEL_MIN`].
fn is_suitable_kernel(release: &str) -> bool {
    let mut numbers = release
        .split(|character: char| !character.is_ascii_digit())
        .map(str::parse::<u32>);
    match (numbers.next(), numbers.next()) {
        (Some(Ok(major)), Some(Ok(minor))) => (major, minor) >= KERNEL_MIN,
        _ => false,
    }
}

fn wait_for_other_locks(file: &OwnedFd, path: &Path) -> io::Result<()> {
    let began = now();
    while is_locked(file, 0..*OWN_OFFSET)? || is_locked(file, *OWN_OFFSET + 1..OFFSETS_END)? {
        if began.elapsed() > LOCK_TIMEOUT {
            let message = format!(
                "{} is locked by another program, or by a hung write of an earlier process: \
                 see `lslocks`, and check the drive",
                path.display()
            );
            return Err(io::Error::new(io::ErrorKind::TimedOut, message));
        }
        std::thread::sleep(CHECK_INTERVAL);
    }
    Ok(())
}

/// Takes a shared lock, which lasts as long as the open file description.
fn lock_byte(file: &OwnedFd, offset: i64) -> io::Result<()> {
    fcntl_lock(file, libc::F_OFD_SETLK, libc::F_RDLCK, offset..offset + 1).map(drop)
}

/// Whether another open file description has locked any of these bytes.
fn is_locked(file: &OwnedFd, bytes: Range<i64>) -> io::Result<bool> {
    let conflict = fcntl_lock(file, libc::F_OFD_GETLK, libc::F_WRLCK, bytes)?;
    Ok(libc::c_int::from(conflict.l_type) != libc::F_UNLCK)
}

/// Calls `fcntl` with a command for open file description locks (Linux, fcntl(2)), which rustix does not support.
fn fcntl_lock(
    file: &OwnedFd,
    command: libc::c_int,
    kind: libc::c_int,
    bytes: Range<i64>,
) -> io::Result<libc::flock> {
    let mut lock = libc::flock {
        l_type: kind as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: bytes.start,
        l_len: bytes.end - bytes.start,
        l_pid: 0,
    };

    // SAFETY: the descriptor is open, and the commands for locks read and write one `flock`.
    if unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) } == 0 {
        Ok(lock)
    } else {
        Err(io::Error::last_os_error())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_linux_6_4_and_later_are_suitable() {
        for release in ["6.4", "6.12.1-arch1", "7.0-rc1", "10.1.0"] {
            assert!(is_suitable_kernel(release), "{release}");
        }
        for release in ["6.3.13", "5.14.0-503.el9.x86_64", "6", "", "unknown"] {
            assert!(!is_suitable_kernel(release), "{release}");
        }
    }

    #[test]
    fn a_file_waits_for_the_locks_of_other_processes_but_not_for_its_own() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let open = || OwnedFd::from(file.reopen().expect("opened"));
        let own = open();
        lock_byte(&own, *OWN_OFFSET).expect("locked");
        for offset in [*OWN_OFFSET - 1, *OWN_OFFSET + 1] {
            let earlier = open();
            lock_byte(&earlier, offset).expect("locked");
            std::thread::scope(|scope| {
                let waiter = scope.spawn(|| wait_for_other_locks(&open(), file.path()));
                std::thread::sleep(5 * CHECK_INTERVAL);
                assert!(!waiter.is_finished());
                drop(earlier);
                waiter.join().expect("no panic").expect("checked");
            });
        }
    }
}
