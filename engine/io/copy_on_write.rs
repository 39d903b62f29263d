//! Makes btrfs overwrite files in place, so that an overwrite needs no free space. Other file systems are left alone.
//!
//! btrfs accepts the setting (`chattr +C`) only for an empty file, so a file that already has contents must be copied.
//! If copy-on-write cannot be turned off for a file, the file still works while the disk has free space, and
//! [`Fallback::CopyOnWrite`] reports the problem.
//!
//! All functions in this module block.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use rustix::fs::IFlags;

use super::{Fallback, free_bytes, random_u64};

/// The size of each read and write while a file is copied.
const COPY_BYTES: usize = 1 << 20;
/// A file is copied only if this much space remains free afterwards. Otherwise, the copy could take the space that
/// startup on a full disk has freed for its own use.
const FREE_BYTES_MIN: u64 = 8 << 20;

/// Whether a file is on btrfs.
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

/// Makes a durable copy of a file, in the same directory and without copy-on-write. Returns the path of the copy, which
/// has the extension `tmp`. If the copy fails, reports the failure and returns `None`.
pub fn make_copy(path: &Path) -> Option<PathBuf> {
    // An earlier copy that was abandoned on a slow disk may still be running, so each copy has its own name.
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
        // btrfs rejects the flag while the file has a compression flag inherited from its directory, so clear the flags
        // first.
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

    // Copy through a buffer, because `io::copy` would ask the kernel to share the blocks.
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
