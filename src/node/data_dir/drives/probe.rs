//! Finds out what a drive's directory holds, and formats an empty directory as a drive. A drive may hang, so callers
//! use [`for_each`] or [`with_deadline`] to run each access on its own thread, with a deadline.

use std::fs::{File, TryLockError};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use engine::drives::PROBE_FILE;
use engine::io::copy_on_write;

use super::Volume;
use crate::data_dir::access::{self, Denial};
use crate::data_dir::duplicated;
use crate::data_dir::files::{self, Secrecy};
use crate::data_dir::lock::FileLock;
use crate::data_dir::record::{self, RecordType};
use crate::data_dir::sectors;
use crate::data_dir::space::Space;
use crate::error::Error;

/// The file that identifies a drive. It is [`duplicated`].
pub const MARKER_FILE: &str = "drive";
const MARKER_RECORD: RecordType = RecordType {
    tag: *b"driv",
    version: 1,
};
/// The names that a directory may hold and still count as empty.
const IGNORED: [&str; 3] = ["lost+found", "drive.new", PROBE_FILE];
/// The time within which a drive must respond at startup. It may have to spin up first.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The contents of [`MARKER_FILE`]. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Marker {
    /// The id of the node that owns the drive.
    #[prost(bytes = "vec", tag = "1")]
    pub node: Vec<u8>,
    /// The drive's number on that node.
    #[prost(uint32, tag = "2")]
    pub number: u32,
    /// A random number. It distinguishes the drive from one that got the same drive number during a startup that
    /// crashed.
    #[prost(fixed64, tag = "3")]
    pub nonce: u64,
}

impl Marker {
    /// The bytes of the file.
    pub fn to_file(&self) -> Vec<u8> {
        record::encode(MARKER_RECORD, self)
    }
}

/// A drive's directory that this process has locked.
#[derive(Debug)]
pub struct Opened {
    /// Keeps other processes from using the directory.
    pub lock: FileLock,
    /// The size of its file system in bytes.
    pub size: u64,
    /// Its file system and disks.
    pub volume: Volume,
    /// See [`engine::drives::probe_count`].
    pub probe_count: Option<u64>,
}

/// What a directory holds.
#[derive(Debug)]
pub enum Found {
    /// The directory does not exist.
    Absent,
    /// The directory is empty.
    Empty,
    /// A drive of this node.
    Own(Marker, Opened),
}

/// Runs `work` for each path, concurrently. The result is `Err` for a path whose work does not finish in time.
pub fn for_each<T: Send + 'static>(
    paths: Vec<PathBuf>,
    work: impl Fn(&Path) -> Result<T, String> + Clone + Send + 'static,
) -> Vec<Result<T, String>> {
    let mut threads = Vec::new();
    for path in paths {
        let (sender, result) = mpsc::channel();
        let work = work.clone();
        let spawned = engine::io::spawn_thread("drive-probe", move || {
            // The receiver is gone if the deadline has passed.
            let _ = sender.send(work(&path));
        });
        threads.push(spawned.map(|_| result));
    }

    let deadline = engine::io::now() + TIMEOUT;
    let mut results = Vec::new();
    for thread in threads {
        results.push(match thread {
            Ok(result) => match result.recv_timeout(deadline - engine::io::now()) {
                Ok(result) => result,
                Err(_) => Err(format!("it did not respond within {}s", TIMEOUT.as_secs())),
            },
            Err(error) => Err(format!("cannot start a thread to examine it ({error})")),
        });
    }
    results
}

/// Runs `work` for one path, like `for_each`.
pub fn with_deadline<T: Send + 'static>(
    path: &Path,
    work: impl Fn(&Path) -> Result<T, String> + Clone + Send + 'static,
) -> Result<T, String> {
    for_each(vec![path.to_owned()], work).remove(0)
}

/// Returns the volume and the space of a directory's file system.
pub fn volume_and_space(path: &Path) -> Result<(Volume, Space), String> {
    with_deadline(path, |path| {
        sectors::check(path)?;
        query_file_system(path).map_err(|error| match error.kind() {
            ErrorKind::NotFound => {
                "it does not exist. Check the path and that the disk is mounted".to_owned()
            }
            _ => error.to_string(),
        })
    })
}

fn query_file_system(path: &Path) -> std::io::Result<(Volume, Space)> {
    let space = Space::of(path)?;
    Ok((Volume::of(path)?, space))
}

/// Examines a directory. It is locked and written to only if it holds a drive of this `node` whose number passes
/// `check`. The error says why the directory cannot be used, as the end of a sentence.
pub fn examine(
    path: &Path,
    node: &[u8],
    check: impl Fn(u32) -> Result<(), String>,
) -> Result<Found, String> {
    let names: Vec<_> = match std::fs::read_dir(path)
        .and_then(|names| names.map(|name| Ok(name?.file_name())).collect())
    {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Found::Absent),
        names => names.map_err(|error| match denial(path, path) {
            Some(denial) => denial.to_string(),
            None => format!("it cannot be listed: {error}"),
        })?,
    };

    let Some(marker) = read_marker(path)? else {
        return match names
            .iter()
            .find(|name| !IGNORED.iter().any(|ignored| name == ignored))
        {
            Some(name) => Err(format!(
                "it holds \"{}\", but no file `{MARKER_FILE}`; empty it to use it as a new drive",
                name.to_string_lossy().escape_debug()
            )),
            None => Ok(Found::Empty),
        };
    };

    if marker.node != node {
        return Err(
            "it holds a drive of another node. If that node has lost its data directory, start it \
             with an empty one, without `hamster init`"
                .to_owned(),
        );
    }
    if let Some(denial) = denial(path, &path.join(PROBE_FILE)) {
        return Err(denial.to_string());
    }
    check(marker.number)?;

    let opened = open(path)?;
    duplicated::repair(MARKER_RECORD, &path.join(MARKER_FILE), &marker);
    Ok(Found::Own(marker, opened))
}

/// Reads a directory's [`MARKER_FILE`] or its copy; `None` if it has neither. Refuses a disk whose sectors are too
/// large.
pub fn read_marker(path: &Path) -> Result<Option<Marker>, String> {
    sectors::check(path)?;
    let file = path.join(MARKER_FILE);
    duplicated::read(MARKER_RECORD, &file, Secrecy::Public).map_err(|error| match error {
        Error::Damaged(damage) => format!(
            "its file `{MARKER_FILE}` is corrupt, so the drive was overwritten or is failing \
             ({damage})"
        ),
        other => denial(path, &file).map_or_else(|| other.to_string(), |denial| denial.to_string()),
    })
}

/// Returns the reason why this user cannot access a drive or one of its files. A read-only file system does not count,
/// because a read-only drive is still used.
fn denial(drive: &Path, file: &Path) -> Option<Denial> {
    Denial::of_file(drive, file).filter(|denial| !denial.is_read_only())
}

/// Removes the probe file if it has a bad sector, because a partial write would have to read that sector first.
pub fn remove_unreadable_probe(path: &Path) {
    let file = path.join(PROBE_FILE);
    if let Err(Error::Damaged(damage)) = files::read(&file, Secrecy::Public) {
        tracing::warn!("{damage}, so it is written again; check the disk");
        if let Err(error) = files::remove(&file) {
            tracing::warn!("{error}");
        }
    }
}

/// Locks a directory, and checks that it responds.
fn open(path: &Path) -> Result<Opened, String> {
    let directory = File::open(path).map_err(|error| format!("it cannot be opened: {error}"))?;
    let lock = FileLock::try_acquire(directory).map_err(|error| match error {
        // A thread that `for_each` has left behind still holds its lock.
        TryLockError::WouldBlock => {
            "another process uses it, it was given twice, or an earlier access to it still hangs"
                .to_owned()
        }
        TryLockError::Error(error) => format!("it cannot be locked: {error}"),
    })?;

    remove_unreadable_probe(path);
    // A full or read-only drive is still used for reads. The monitor detects when it becomes writable.
    let probe = open_probe(path);
    // Write a byte, because a frozen file system blocks a write, but neither the open nor the sync.
    match probe.and_then(|mut probe| probe.write_all(&[0]).and_then(|()| probe.sync_all())) {
        Err(error)
            if !matches!(
                error.kind(),
                ErrorKind::StorageFull | ErrorKind::ReadOnlyFilesystem
            ) =>
        {
            return Err(format!(
                "it cannot be written ({error}); to keep its shards, copy it with `cp -a` to \
                 another disk"
            ));
        }
        _ => {}
    }

    let (size, volume) = measure(path)?;
    Ok(Opened {
        lock,
        size,
        volume,
        probe_count: read_probe_count(path),
    })
}

/// Opens a directory's probe file for writing. A new file gets copy-on-write disabled, so that it can be overwritten on
/// a full disk.
fn open_probe(directory: &Path) -> std::io::Result<File> {
    let path = directory.join(PROBE_FILE);
    let file = File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .open(&path)?;
    if file.metadata()?.len() == 0 {
        copy_on_write::disable(&file, &path);
    }
    Ok(file)
}

/// Returns a directory's [`engine::drives::probe_count`]; `None` if it cannot be read, as after a
/// crash while it was written.
pub fn read_probe_count(path: &Path) -> Option<u64> {
    engine::drives::probe_count(&std::fs::read(path.join(PROBE_FILE)).ok()?)
}

/// Returns the size in bytes and the volume of a directory's file system.
pub fn measure(path: &Path) -> Result<(u64, Volume), String> {
    let stat = rustix::fs::statvfs(path).map_err(|error| cannot_query(error.into()))?;
    let volume = Volume::of(path).map_err(cannot_query)?;
    Ok((stat.f_blocks * stat.f_frsize, volume))
}

fn cannot_query(error: std::io::Error) -> String {
    format!("its file system cannot be queried: {error}")
}

/// Formats an empty directory as a drive.
pub fn format(path: &Path, marker: &Marker) -> Result<Opened, String> {
    sectors::check(path)?;
    if let Some(denial) = access::drive_denial(path) {
        return Err(denial.to_string());
    }

    files::make_private_dir(path).map_err(|error| error.to_string())?;
    files::sync_dir(path.parent().unwrap_or(path)).map_err(|error| error.to_string())?;

    // Lock the directory and look for a marker again, so that it cannot be formatted twice.
    let directory = File::open(path).map_err(|error| format!("it cannot be opened: {error}"))?;
    let claim = FileLock::try_acquire(directory);
    if claim.is_err() || path.join(MARKER_FILE).exists() {
        return Err("another process uses it, or it was given twice".to_owned());
    }
    duplicated::write(MARKER_RECORD, &path.join(MARKER_FILE), marker)
        .map_err(|error| error.to_string())?;
    drop(claim);

    open(path)
}

/// Overwrites a directory's [`engine::drives::probe_count`], durably.
pub fn write_probe_count(path: &Path, count: u64) -> Result<(), String> {
    let file = open_probe(path);
    file.and_then(|mut file| {
        file.write_all(&engine::drives::probe_page(count))
            .and_then(|()| file.sync_all())
    })
    .map_err(|error| {
        format!(
            "cannot write the file `{PROBE_FILE}` in {}: {error}",
            path.display()
        )
    })
}

/// Fails unless `copy` has each file in the stores of `original`, with the same length.
pub fn compare_stores(original: &Path, copy: &Path) -> std::io::Result<()> {
    for store in crate::data_dir::core_dirs(original).map_err(std::io::Error::other)? {
        let copied_store = engine::segment::core_dir(copy, store);
        for entry in std::fs::read_dir(engine::segment::core_dir(original, store))? {
            let entry = entry?;
            let copied = copied_store.join(entry.file_name());
            let copied_bytes = std::fs::metadata(&copied)
                .ok()
                .map(|metadata| metadata.len());

            let metadata = entry.metadata()?;
            if metadata.is_file() && copied_bytes != Some(metadata.len()) {
                let problem = format!("{} is missing or has a different length", copied.display());
                return Err(std::io::Error::other(problem));
            }
        }
    }
    Ok(())
}
