//! Makes btrfs overwrite files in place, so that an overwrite needs no free space. Other file systems are left alone.
//!
//! btrfs accepts the setting (`chattr +C`) only for an empty file, so a file with contents needs a copy. A file that
//! keeps its copy-on-write still works while the disk has room, and [`Fallback::CopyOnWrite`] reports it.
//!
//! Everything here blocks.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use rustix::fs::IFlags;

use super::{Fallback, free_bytes, random_u64};

/// The size of the reads and writes of a copy.
const COPY_BYTES: usize = 1 << 20;
/// A copy leaves this much free, so that it does not take the space that a start on a full disk has freed for itself.
const FREE_BYTES_MIN: u64 = 8 << 20;

/// Whether a file lies on btrfs.
pub fn is_on_btrfs(file: impl AsFd) -> rustix::io::Result<bool> {
    Ok(rustix::fs::fstatfs(file)?.f_type as u32 == libc::BTRFS_SUPER_MAGIC as u32)
}

/// Whether btrfs writes each change of a file to new blocks.
pub fn is_enabled(file: impl AsFd) -> rustix::io::Result<bool> {
    Ok(is_on_btrfs(&file)? && !rustix::fs::ioctl_getflags(&file)?.contains(IFlags::NOCOW))
}

/// Turns off copy-on-write for the empty file at `path`, or reports that this is not possible.
pub fn disable(file: impl AsFd, path: &Path) {
    if let Err(error) = try_disable(file) {
        report(path, &error, "put it on ext4 or XFS");
    }
}

/// Makes a durable copy without copy-on-write beside a file, and returns its path, which has the extension `tmp`.
/// Reports a failure, and returns `None` for it.
pub fn make_copy(path: &Path) -> Option<PathBuf> {
    // A copy that was abandoned on a slow disk may still be under way, so each has its own name.
    let draft = path.with_extension(format!("{:016x}.tmp", random_u64()));
    let Err(error) = copy(path, &draft) else {
        return Some(draft);
    };

    report(
        path,
        &error,
        "make sure that the disk has room, and restart the node",
    );
    if let Err(error) = fs::remove_file(&draft)
        && error.kind() != ErrorKind::NotFound
    {
        tracing::warn!(path = %draft.display(), %error, "cannot remove an unfinished file");
    }
    None
}

fn try_disable(file: impl AsFd) -> io::Result<()> {
    if is_enabled(&file)? {
        // btrfs refuses the flag while the file has a compression flag from its directory.
        rustix::fs::ioctl_setflags(&file, IFlags::empty())?;
        rustix::fs::ioctl_setflags(&file, IFlags::NOCOW)?;
    }
    Ok(())
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    let mut source = File::open(from)?;
    if free_bytes(from)? < source.metadata()?.len() + FREE_BYTES_MIN {
        return Err(ErrorKind::StorageFull.into());
    }

    let mut options = OpenOptions::new();
    options.write(true).create_new(true).mode(0o600);
    let mut target = options.open(to)?;
    try_disable(&target)?;

    // `io::copy` would ask the kernel to share the blocks.
    let mut buffer = vec![0; COPY_BYTES];
    loop {
        match source.read(&mut buffer)? {
            0 => return target.sync_all(),
            count => target.write_all(&buffer[..count])?,
        }
    }
}

fn report(path: &Path, error: &io::Error, next_step: &str) {
    Fallback::CopyOnWrite.enable(&format!(
        "cannot turn off copy-on-write for {} ({error}): {next_step}",
        path.display()
    ));
}
