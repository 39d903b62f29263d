//! The file `reserve` holds back the space that startup needs for its small files, so that a node can start even if
//! another program has filled the disk. It is not the same as a drive's reserve ([`Space::reserve_bytes`]), which is
//! free space that new objects may not use.
//!
//! A startup on a full disk frees only half of the file, because the other program may take the freed space too. A
//! running node frees part of the file when its Raft log cannot be purged. A startup with enough free space refills the
//! file. The contents have no meaning. The node works without the file, so failures are only logged.
//!
//! btrfs frees the blocks of one allocation only all together, so on btrfs the file is allocated in pieces. Version 0.4
//! used a single allocation. Such a file is recognised by having copy-on-write enabled, and is freed only as a whole.

use std::fs::OpenOptions;
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use engine::io::{File, copy_on_write, fill_random, free_bytes};
use rustix::fs::{FallocateFlags, fallocate};

use super::files;
use super::space::Space;

const RESERVE_FILE: &str = "reserve";
/// The full size of the file.
const FILE_BYTES: u64 = 4 << 20;
/// Startup frees part of the file if the disk has less free space than this.
const START_BYTES: u64 = 1 << 20;
/// The size of one allocation on btrfs. It is enough for the small files that startup writes.
const PIECE_BYTES: u64 = 16 << 10;

/// Frees a part of the reserve if the disk is full.
pub(super) fn draw(data_dir: &Path) {
    match try_draw(data_dir) {
        Err(error) if error.kind() != ErrorKind::NotFound => warn("shrink", data_dir, &error),
        _ => {}
    }
}

/// Frees a part of the reserve, so that the metadata store can be persisted and the log purged. Keeps enough for the
/// next startup.
pub(crate) async fn draw_for_log(data_dir: PathBuf) {
    let path = data_dir.join(RESERVE_FILE);
    let shrink = async {
        let file = File::open(&path).await?;
        let length = file.len().await?;
        if length >= 2 * START_BYTES {
            file.truncate(length - START_BYTES).await?;
            file.sync_data().await?;
            tracing::warn!(
                "the Raft log is full, so a part of {} was freed",
                path.display()
            );
        }
        file.close().await
    };

    match shrink.await {
        Err(error) if error.kind() != ErrorKind::NotFound => warn("shrink", &data_dir, &error),
        _ => {}
    }
}

/// Creates the reserve or fills it up, if the disk has room.
pub fn refill(data_dir: &Path) {
    if let Err(error) = try_refill(data_dir) {
        warn("write", data_dir, &error);
    }
}

fn try_draw(data_dir: &Path) -> io::Result<()> {
    if free_bytes(data_dir)? >= START_BYTES {
        return Ok(());
    }

    let path = data_dir.join(RESERVE_FILE);
    let file = OpenOptions::new().write(true).open(&path)?;
    let (kept_bytes, part) = if copy_on_write::is_enabled(&file)? {
        (0, "all")
    } else {
        (file.metadata()?.len() / 2, "half")
    };
    file.set_len(kept_bytes)?;
    tracing::warn!(
        "the disk is full, so {part} of {} was freed",
        path.display()
    );

    // A journalling file system reuses the blocks only after a commit.
    file.sync_all()
}

fn try_refill(data_dir: &Path) -> io::Result<()> {
    let space = Space::of(data_dir)?;
    if space.free_bytes < space.reserve_bytes / 2 {
        return Ok(());
    }

    let path = data_dir.join(RESERVE_FILE);
    let mut file = OpenOptions::new()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(&path)?;
    if copy_on_write::is_on_btrfs(&file)? {
        allocate_in_pieces(&file, &path)?;
    }

    let missing_bytes = FILE_BYTES.saturating_sub(file.metadata()?.len());
    // Write random bytes, because zeros would take no space on a file system that compresses.
    let mut noise = vec![0; missing_bytes as usize];
    fill_random(&mut noise);
    file.write_all(&noise)?;
    file.sync_all()
}

/// Allocates the missing part of the file on btrfs, without changing its length.
fn allocate_in_pieces(file: &std::fs::File, path: &Path) -> io::Result<()> {
    if copy_on_write::is_enabled(file)? {
        file.set_len(0)?;
        copy_on_write::disable(file, path);
    }

    for offset in (file.metadata()?.len()..FILE_BYTES).step_by(PIECE_BYTES as usize) {
        let length = PIECE_BYTES.min(FILE_BYTES - offset);
        fallocate(file, FallocateFlags::KEEP_SIZE, offset, length)?;
    }
    Ok(())
}

fn warn(operation: &str, data_dir: &Path, error: &io::Error) {
    let path = data_dir.join(RESERVE_FILE);
    tracing::warn!("{}", files::cannot(operation, &path, error));
}
