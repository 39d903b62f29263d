//! A node's data directory: its exclusive lock, its list of drives, and its other small files.
//!
//! | name             | contents                                                | written by                     |
//! |------------------|---------------------------------------------------------|--------------------------------|
//! | `identity/`      | the node's identity                                     | `src/node/identity`            |
//! | `lock`           | locked while a process uses the directory               | here                           |
//! | `drives`         | the drives that this node has; [`duplicated`]           | [`drives`]                     |
//! | `drive-history`  | the counts of their faults                              | [`drives`]                     |
//! | `addresses`      | the listen addresses of the running node                | here                           |
//! | a marker         | the directory's phase, unless it is the normal one      | `recovery::phase`              |
//! | `generation`     | the generation that a binary needs for this directory   | here                           |
//! | `replaced/`      | the log and store before a resynchronisation or recovery| `recovery::replaced`           |
//! | `probe`          | a page that is overwritten to test the disk             | `engine/drives/health/`        |
//! | `reserve`        | space that startup frees on a full disk                 | [`reserve`]                    |
//! | `applied-keys`   | digests of the credentials that 0.4's `apply` has set   | `src/cli/apply/at_start.rs`    |
//! | `quickstart.env` | the credential that `quickstart` generated              | [`crate::config::credentials`] |
//!
//! Segments, the Raft log and the metadata store are described in their own modules. Except for `lock`, `reserve`, the
//! founding marker and `probe`, files are written under a temporary name and then renamed.
//!
//! The next table shows how startup recovers from a crash or an accident. For `identity/`, see `src/node/identity`. For
//! the other data, see `engine/segment/open.rs` and `raft/consensus/recovery/reconcile/mod.rs`.
//!
//! |     | found                                             | meaning                              | action                                                |
//! |-----|---------------------------------------------------|--------------------------------------|-------------------------------------------------------|
//! | D1  | `lock`, empty or with the id of a dead process    | a killed process                     | lock it again                                         |
//! | D2  | no `drives` and no data                           | never started                        | record the drives                                     |
//! | D3  | no `drives`, but core directories or a log        | the file was lost                    | use its copy; without one, refuse with the [`remedy`] |
//! | D4  | `drives`, truncated, altered or unreadable        | corruption                           | as for D3                                             |
//! | D5  | `drives.new`                                      | a crash while it was written         | ignore it; only `drives` counts                       |
//! | D6  | `cores`                                           | written by an earlier version        | refuse: copy the objects to a new node                |
//! | D7  | `addresses`, empty, truncated or altered          | corruption                           | `serve` rewrites it; `status` reports it              |
//! | D8  | `addresses.new`                                   | a crash while it was written         | replace it                                            |
//! | D9  | no `quickstart.env`                               | the first `quickstart`, or file lost | generate a new credential                             |
//! | D10 | `quickstart.env.new`                              | a crash while it was written         | replace it                                            |
//! | D11 | `quickstart.env`, empty, truncated or altered     | corruption                           | refuse: remove it for a new credential                |
//! | D12 | `generation` above that of this binary            | a later version has used it          | refuse, before anything is changed                    |
//! | D13 | `generation` below 8                              | the upgrade to 0.3 is not complete   | refuse, before anything is changed                    |
//! | D14 | `generation`, truncated, altered or unreadable    | corruption                           | log it, and record the generation of the metadata     |
//! | D15 | `drive`                                           | it is a drive                        | refuse, before anything is changed                    |

pub mod access;
pub mod drives;
pub mod duplicated;
pub mod files;
pub mod lock;
pub mod record;
pub mod remedy;
pub mod reserve;
mod sectors;
pub mod space;
pub mod user;

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{ErrorKind, Read, Write};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use files::Secrecy;
use lock::FileLock;
use raft::state::generation::{self, GENERATION};
use record::RecordType;
use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};

/// The maximum number of cores of a node.
pub const CORES_MAX: u16 = 256;

const LOCK_FILE: &str = "lock";
const DRIVES_FILE: &str = "drives";
const GENERATION_FILE: &str = "generation";
const GENERATION_RECORD: RecordType = RecordType {
    tag: *b"genr",
    version: 1,
};
/// A file that only versions without drives wrote.
const OLD_CORES_FILE: &str = "cores";

/// The directory of the node's identity.
pub const IDENTITY_DIR: &str = "identity";
/// The directory of the Raft log.
pub const LOG_DIR: &str = "raft";
/// The directory of the metadata store.
pub const METADATA_DIR: &str = "meta";

/// A data directory that this process has locked exclusively.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    _lock: FileLock,
}

/// The listen addresses of a running node, which CLI commands read to call it.
#[derive(Debug, Clone, Serialize, Deserialize, PartialEq, Eq)]
pub struct Addresses {
    /// The S3 ports, unless they are off.
    pub s3: Vec<SocketAddr>,
    /// The website ports.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub website: Vec<SocketAddr>,
    /// The cluster port.
    pub listen: SocketAddr,
    /// The admin port.
    pub admin: SocketAddr,
    /// The port that serves only metrics and health checks, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metrics: Option<SocketAddr>,
}

impl DataDir {
    /// Creates the directory if it is missing, and locks it. Refuses a directory that needs another version, that this
    /// user cannot write, or whose disk has sectors that are too large. Also refuses to run as root in another user's
    /// directory.
    pub fn lock(path: &Path) -> Result<Self> {
        user::refuse_root(path, &[])?;
        refuse_drive(path)?;
        access::check_data_dir(path)?;
        check_generation(path)?;
        sectors::check(path).map_err(|cause| {
            let path = path.display();
            Error::refused(format!("cannot use {path} as the data directory: {cause}"))
        })?;

        files::make_private_dir(path)?;
        let lock_path = path.join(LOCK_FILE);
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&lock_path)
            .map_err(|error| files::cannot("open", &lock_path, &error))?;
        let lock = FileLock::try_acquire(file).map_err(|error| match error {
            TryLockError::WouldBlock => in_use(path, &lock_path),
            TryLockError::Error(error) => files::cannot("lock", &lock_path, &error),
        })?;

        // On a full disk, free some space before the first write.
        reserve::draw(path);

        // The process id is used only in the error that a second process reports.
        let written = lock
            .file()
            .set_len(0)
            .and_then(|()| writeln!(lock.file(), "{}", std::process::id()));
        written.map_err(|error| files::cannot("write", &lock_path, &error))?;

        // Use an absolute path, so that nothing depends on the working directory.
        let path =
            std::path::absolute(path).map_err(|error| files::cannot("find", path, &error))?;
        Ok(Self { path, _lock: lock })
    }

    /// Returns the absolute path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Checks that this version can use the directory, before anything in it is changed.
    pub fn check_format(&self) -> Result<()> {
        if self.path.join(OLD_CORES_FILE).exists() {
            return Err(Error::refused(format!(
                "{} was written by an earlier version, which this version cannot read: copy the \
                 objects from a node of that version to a new node",
                self.path.display()
            )));
        }

        let damage = match self.read_drives() {
            Ok(None) if self.has_log()? || !core_dirs(&self.path)?.is_empty() => {
                format!("{} is missing", self.path.join(DRIVES_FILE).display())
            }
            Err(Error::Damaged(damage)) => damage,
            other => return other.map(drop),
        };
        Err(Error::damaged(format!(
            "{damage}, so give a --drive for each separate drive when you run this command"
        )))
    }

    /// Whether a node has started on this directory, and still has its list of drives.
    pub fn has_started(&self) -> bool {
        matches!(self.read_drives(), Ok(Some(_)))
    }

    fn has_log(&self) -> Result<bool> {
        Ok(!names(&self.path.join(LOG_DIR))?.is_empty())
    }

    /// Creates the directories of the log and the metadata, inaccessible to other users. This is needed because the
    /// metadata store makes its files world-readable, and the data directory itself may be open to other users.
    pub fn create_private_dirs(&self) -> Result<()> {
        files::restrict_dir(&self.path.join(LOG_DIR))?;
        files::restrict_dir(&self.path.join(METADATA_DIR))
    }

    /// Records where this node listens.
    pub fn write_addresses(&self, addresses: &Addresses) -> Result<()> {
        let text = serde_json::to_vec_pretty(addresses)
            .map_err(|error| Error::failed(format!("cannot encode the addresses: {error}")))?;
        files::replace_atomically(&self.path.join("addresses"), &text)
    }
}

/// Refuses a drive as the data directory, because its `core-NN` directories would be opened twice: for the drive and
/// for the data directory.
pub fn refuse_drive(path: &Path) -> Result<()> {
    let marker = path.join(drives::MARKER_FILE);
    // Only a file counts as a marker. A directory named `drive` may be a drive inside the data directory.
    if !marker.is_file() && !duplicated::copy_of(&marker).is_file() {
        return Ok(());
    }

    Err(Error::refused(format!(
        "cannot use {} as the data directory, because it is a drive: give this path only with \
         --drive, and give --data-dir a separate directory, which may be empty",
        path.display()
    )))
}

/// Refuses a data directory whose generation is too new or too old for this binary.
pub fn check_generation(path: &Path) -> Result<()> {
    let recorded = recorded_generation(path)?;
    generation::require(recorded, GENERATION)
        .and(generation::require_recent(recorded))
        .map_err(|error| {
            Error::refused(format!(
                "cannot use {} (nothing was changed): {error}",
                path.display()
            ))
        })
}

/// Returns the generation that a binary must support to use a data directory; 0 if none is on record.
fn recorded_generation(data_dir: &Path) -> Result<u32> {
    let path = data_dir.join(GENERATION_FILE);
    if !path.exists() {
        return Ok(0);
    }

    let recorded = files::read(&path, Secrecy::Public)
        .and_then(|bytes| record::decode(GENERATION_RECORD, &bytes, &path));
    match recorded {
        Err(Error::Damaged(damage)) => {
            tracing::warn!("{damage}, so the generation is taken from the metadata");
            Ok(0)
        }
        other => other,
    }
}

/// Durably records that a binary must support this generation to use a data directory. Never lowers the recorded
/// generation.
pub fn record_generation(data_dir: &Path, generation: u32) -> Result<()> {
    if recorded_generation(data_dir)? >= generation {
        return Ok(());
    }
    files::replace_atomically(
        &data_dir.join(GENERATION_FILE),
        &record::encode(GENERATION_RECORD, &generation),
    )
}

/// Lists the names in a directory; empty if the directory is missing.
fn names(dir: &Path) -> Result<Vec<String>> {
    let listed: std::io::Result<Vec<_>> = std::fs::read_dir(dir)
        .and_then(|entries| entries.map(|entry| Ok(entry?.file_name())).collect());
    match listed {
        Ok(names) => Ok(names
            .iter()
            .map(|name| name.to_string_lossy().into_owned())
            .collect()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(files::cannot("list", dir, &error)),
    }
}

/// Returns the numbers of the cores that have a directory, in ascending order.
fn core_dirs(data_dir: &Path) -> Result<Vec<usize>> {
    let mut cores: Vec<usize> = names(data_dir)?
        .iter()
        .filter_map(|name| name.strip_prefix("core-")?.parse().ok())
        .collect();
    cores.sort_unstable();
    Ok(cores)
}

/// Whether a node has ever begun to store something in a data directory.
pub fn holds_data(data_dir: &Path) -> Result<bool> {
    const DATA: [&str; 4] = [DRIVES_FILE, OLD_CORES_FILE, LOG_DIR, METADATA_DIR];
    let has_data_file = names(data_dir)?
        .iter()
        .any(|name| DATA.contains(&name.as_str()));
    Ok(has_data_file || !core_dirs(data_dir)?.is_empty())
}

/// Reads the current or last listen addresses of a data directory's node; `None` if it has never run.
pub fn addresses(data_dir: &Path) -> Result<Option<Addresses>> {
    let path = data_dir.join("addresses");
    if !path.exists() {
        return Ok(None);
    }

    let bytes = files::read(&path, Secrecy::Secret)?;
    serde_json::from_slice(&bytes).map(Some).map_err(|_| {
        Error::refused(format!(
            "{} is damaged: remove it and restart `hamster serve`",
            path.display()
        ))
    })
}

fn in_use(path: &Path, lock_path: &Path) -> Error {
    let mut owner = String::new();
    let read = File::open(lock_path).and_then(|file| file.take(20).read_to_string(&mut owner));
    let owner = match read {
        Ok(_) if !owner.trim().is_empty() => format!(" (process {})", owner.trim()),
        _ => String::new(),
    };
    Error::refused(format!(
        "another hamster{owner} is using {}: stop it first, or give another --data-dir",
        path.display()
    ))
}

#[cfg(test)]
mod tests;
