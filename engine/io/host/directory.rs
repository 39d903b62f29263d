//! File system operations on directories and paths: sync, rename, remove, list, read a small file, query free space.

use std::io;
use std::os::unix::fs::{DirEntryExt, MetadataExt};
use std::path::{Path, PathBuf};

use super::isolation::{change, query};
use crate::io::FileSystemSize;

/// Makes entries created, renamed or removed in `path` durable.
pub async fn sync_dir(path: &Path) -> io::Result<()> {
    change(path, |path| std::fs::File::open(path)?.sync_all()).await
}

/// Renames a file within one file system, replacing the target.
pub async fn rename(from: &Path, to: &Path) -> io::Result<()> {
    let to = to.to_owned();
    change(from, move |from| std::fs::rename(from, to)).await
}

/// Removes a file.
pub async fn remove_file(path: &Path) -> io::Result<()> {
    change(path, std::fs::remove_file).await
}

/// Returns the entries of a directory, sorted by name. Creates the directory and its parents if it does not exist.
pub async fn list_or_create_dir(path: &Path) -> io::Result<Vec<PathBuf>> {
    // List first, because on a frozen file system even an attempt to create an existing directory blocks.
    match query(path, |path| read_dir(&path)).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            change(path, std::fs::create_dir_all).await?;
            Ok(Vec::new())
        }
        listed => listed,
    }
}

/// Returns the name and the inode number of each entry of a directory, in any order.
pub async fn list_inodes(path: &Path) -> io::Result<Vec<(PathBuf, u64)>> {
    query(path, |path| {
        let mut entries = Vec::new();
        for entry in std::fs::read_dir(path)? {
            let entry = entry?;
            entries.push((entry.file_name().into(), entry.ino()));
        }
        Ok(entries)
    })
    .await
}

/// Returns the size and the free space of the file system of `path`.
pub async fn measure_file_system(path: &Path) -> io::Result<FileSystemSize> {
    let (stat, device) = query(path, |path| {
        Ok((rustix::fs::statvfs(&path)?, rustix::fs::stat(&path)?.st_dev))
    })
    .await?;
    Ok(FileSystemSize {
        total_bytes: stat.f_blocks * stat.f_frsize,
        free_bytes: stat.f_bavail * stat.f_frsize,
        device,
    })
}

/// Creates a directory and its parents. This call blocks, so use it only at startup.
pub fn create_dir_all(path: &Path) -> io::Result<()> {
    std::fs::create_dir_all(path)
}

/// Returns the entries of a directory, sorted by name. This call blocks, so use it only at startup.
pub fn read_dir(path: &Path) -> io::Result<Vec<PathBuf>> {
    let mut entries = std::fs::read_dir(path)?
        .map(|entry| Ok(entry?.path()))
        .collect::<io::Result<Vec<_>>>()?;
    entries.sort();
    Ok(entries)
}

/// Whether a file exists. This call blocks, so use it only at startup.
pub fn file_exists(path: &Path) -> bool {
    path.exists()
}

/// Returns a number that identifies a file. It survives renames and restarts, but differs in a copy of the file. It
/// consists of the inode number and, if the file system records it, the birth time. This call blocks, so use it only at
/// startup.
pub fn file_identity(path: &Path) -> io::Result<u128> {
    let metadata = std::fs::metadata(path)?;
    let birth = metadata
        .created()
        .ok()
        .and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok());
    Ok((birth.unwrap_or_default().as_nanos() << 64) | u128::from(metadata.ino()))
}

/// Reads a whole file of at most `limit` bytes. This call blocks, so use it only at startup.
pub fn read_small_file(path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    if std::fs::metadata(path)?.len() > limit {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "the file is larger than its limit",
        ));
    }
    std::fs::read(path)
}

/// Returns the bytes available to an unprivileged writer on the file system of `path`. This call blocks, so do not use
/// it on a core.
pub fn free_bytes(path: &Path) -> io::Result<u64> {
    let stat = rustix::fs::statvfs(path)?;
    Ok(stat.f_bavail * stat.f_frsize)
}
