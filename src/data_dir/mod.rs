//! A node's data directory: its exclusive lock, its core count (fixed at the first start), and its marker files.
//!
//! | name             | contents                                                | written by                     |
//! |------------------|---------------------------------------------------------|--------------------------------|
//! | `identity/`      | the node's identity                                     | `src/identity`                 |
//! | `lock`           | locked while a process uses the directory               | here                           |
//! | `cores`          | the number of cores that the segments are divided over  | here                           |
//! | `addresses`      | the listen addresses of the running node                | here                           |
//! | `clean`          | the marker of a clean shutdown                          | here                           |
//! | `founding`       | lets the first start after `init` create the Raft group | `src/identity`                 |
//! | `probe`          | a page that is overwritten to test the disk             | `engine/io/health.rs`          |
//! | `quickstart.env` | the credential that `quickstart` generated              | [`crate::config::credentials`] |
//!
//! Segments, the Raft log and the metadata store are described in their own modules. Except for `lock`, `founding` and
//! `probe`, files are written under a temporary name and then renamed. Recovery after a crash or an accident (for
//! `identity/` see `src/identity`, for the other data `engine/segment/open.rs` and `raft/consensus/reconcile.rs`):
//!
//! |     | found                                             | meaning                              | action                                                |
//! |-----|---------------------------------------------------|--------------------------------------|-------------------------------------------------------|
//! | D1  | `lock`, empty or with the id of a dead process    | a killed process                     | lock it again                                         |
//! | D2  | no `cores` and no data                            | never started                        | use `--cores`, or one per CPU                         |
//! | D3  | no `cores`, but core directories or a log         | the file was lost                    | refuse: restore it, or give the count with `--cores`  |
//! | D4  | `cores`, empty, truncated or altered              | corruption                           | refuse: restore it                                    |
//! | D5  | `cores.new`                                       | a crash while it was written         | ignore it; only `cores` counts                        |
//! | D6  | `cores`, core directories missing, the log empty  | a crash at the first start           | create the directories                                |
//! | D7  | `cores`, a core directory missing, the log in use | the directory was lost               | refuse: replace the node                              |
//! | D8  | `cores`, and a core directory beyond that count   | `cores` of another node              | refuse: restore it                                    |
//! | D9  | `addresses`, empty, truncated or altered          | corruption                           | `serve` rewrites it; `status` reports it              |
//! | D10 | `addresses.new`                                   | a crash while it was written         | replace it                                            |
//! | D11 | `clean`                                           | a clean shutdown                     | remove it; skip orphan garbage collection             |
//! | D12 | no `clean`                                        | a kill, a refused start, or orphans  | garbage-collect orphaned blobs                        |
//! | D13 | `clean.new`                                       | a crash at the end of a shutdown     | as without `clean`; replace it                        |
//! | D14 | no `quickstart.env`                               | the first `quickstart`, or file lost | generate a new credential                             |
//! | D15 | `quickstart.env.new`                              | a crash while it was written         | replace it                                            |
//! | D16 | `quickstart.env`, empty, truncated or altered     | corruption                           | refuse: restore it, or remove it for a new credential |

pub(crate) mod files;
pub mod record;

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{ErrorKind, Read, Seek, SeekFrom, Write};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use engine::io::file_identity;
use files::Secrecy;
use record::RecordType;
use serde::{Deserialize, Deserializer, Serialize};

use crate::error::{Error, Result};

const CORES_RECORD: RecordType = RecordType { tag: *b"core", version: 1 };
/// The maximum number of cores of a node.
pub const CORES_MAX: u16 = 256;

const CORES_FILE: &str = "cores";
/// The marker file of a clean shutdown. Without it, the next start runs orphan garbage collection.
const CLEAN_MARK: &str = "clean";

/// The marker file with which `init` lets the first start create the Raft group. It is removed before the node serves.
/// It is outside `identity/`, so that a restored identity cannot create a second group. It holds its own file identity,
/// so that a copy of the directory cannot either.
pub const FOUNDING_MARK: &str = "founding";

/// The directory of the Raft log.
pub const LOG_DIR: &str = "raft";
/// The directory of the metadata store.
pub const METADATA_DIR: &str = "meta";

/// A data directory that this process has locked exclusively.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    // The kernel releases the lock with the descriptor, even if the process is killed.
    _lock: File,
}

/// The contents of the `cores` file. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message)]
struct CoresRecord {
    #[prost(uint32, tag = "1")]
    cores: u32,
}

/// The listen addresses of a running node, which CLI commands read to call it.
#[derive(Debug, Clone, Serialize, Deserialize, PartialEq, Eq)]
pub struct Addresses {
    /// The S3 ports, unless they are off. Older nodes recorded one, or none.
    #[serde(deserialize_with = "one_or_more")]
    pub s3: Vec<SocketAddr>,
    /// The cluster port.
    pub listen: SocketAddr,
    /// The admin port.
    pub admin: SocketAddr,
}

fn one_or_more<'de, D: Deserializer<'de>>(from: D) -> std::result::Result<Vec<SocketAddr>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum OneOrMore {
        One(Option<SocketAddr>),
        More(Vec<SocketAddr>),
    }
    Ok(match OneOrMore::deserialize(from)? {
        OneOrMore::One(address) => address.into_iter().collect(),
        OneOrMore::More(addresses) => addresses,
    })
}

impl DataDir {
    /// Creates the directory if it is missing, and locks it.
    pub fn lock(path: &Path) -> Result<Self> {
        files::make_private_dir(path)?;
        let lock_path = path.join("lock");
        let mut lock = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&lock_path)
            .map_err(|error| files::cannot("open", &lock_path, &error))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(in_use(path, &mut lock)),
            Err(TryLockError::Error(error)) => return Err(files::cannot("lock", &lock_path, &error)),
        }
        // The process id is only for the error message of a second process.
        let written = lock.set_len(0).and_then(|()| writeln!(lock, "{}", std::process::id()));
        written.map_err(|error| files::cannot("write", &lock_path, &error))?;
        // Use an absolute path, so that nothing depends on the working directory.
        let path = std::path::absolute(path).map_err(|error| files::cannot("find", path, &error))?;
        Ok(Self { path, _lock: lock })
    }

    /// Returns the absolute path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the stored number of cores. Before the first start, returns the requested number, or else one per CPU.
    pub fn cores(&self, requested: Option<u16>) -> Result<u16> {
        let path = self.path.join(CORES_FILE);
        let dirs = core_dirs(&self.path)?;
        if path.exists() {
            let record: CoresRecord =
                record::decode(CORES_RECORD, &files::read(&path, Secrecy::Secret)?, &path)?;
            let stored = u16::try_from(record.cores).ok().filter(|cores| (1..=CORES_MAX).contains(cores));
            let stored = stored.ok_or_else(|| {
                Error::refused(format!(
                    "{} holds an invalid number of cores: restore it from a backup",
                    path.display()
                ))
            })?;
            self.check_core_dirs(stored, &dirs)?;
            return match requested {
                Some(requested) if requested != stored => Err(Error::refused(format!(
                    "the number of cores of {} is fixed at {stored}: give --cores {stored} or omit the flag",
                    self.path.display()
                ))),
                _ => Ok(stored),
            };
        }
        let matches_dirs = |count: u16| dirs.iter().copied().eq(0..usize::from(count));
        let used = !dirs.is_empty() || self.has_log()?;
        if used && (dirs.is_empty() || !requested.is_some_and(matches_dirs)) {
            let advice = match dirs.len() {
                0 => String::new(),
                all => format!(", or give --cores {all} if no core directory is missing"),
            };
            return Err(Error::refused(format!(
                "{} is missing: restore it from a backup{advice}",
                path.display()
            )));
        }
        let cpus = std::thread::available_parallelism().map_or(1, |cpus| cpus.get());
        Ok(requested.unwrap_or(cpus.min(usize::from(CORES_MAX)) as u16))
    }

    fn has_log(&self) -> Result<bool> {
        Ok(!names(&self.path.join(LOG_DIR))?.is_empty())
    }

    /// Checks that the core directories match the number of cores.
    fn check_core_dirs(&self, cores: u16, dirs: &[usize]) -> Result<()> {
        let dir_of = |core| engine::segment::core_dir(&self.path, core);
        if let Some(&core) = dirs.iter().find(|core| **core >= usize::from(cores)) {
            return Err(Error::refused(format!(
                "{} exists, but the file `cores` records {cores} cores: restore both from the same backup",
                dir_of(core).display()
            )));
        }
        let missing = (0..usize::from(cores)).find(|core| !dirs.contains(core));
        match missing.map(dir_of) {
            // With an empty log, the first start may have been killed before it created the directory.
            Some(path) if self.has_log()? => {
                Err(Error::refused(format!("{} is missing: {}", path.display(), raft::RESTORE_ADVICE)))
            }
            _ => Ok(()),
        }
    }

    /// Stores the number of cores permanently, unless it is already stored. Call it after all start-up checks, so that
    /// a refused start does not fix the number.
    pub fn fix_cores(&self, cores: u16) -> Result<()> {
        let path = self.path.join(CORES_FILE);
        if path.exists() {
            return Ok(());
        }
        let record = CoresRecord { cores: u32::from(cores) };
        files::replace_secret(&path, &record::encode(CORES_RECORD, &record))
    }

    /// Creates the directories of segments, log and metadata, inaccessible to other users. The metadata store makes its
    /// files world-readable, and the data directory may have been created with a laxer mode.
    pub fn create_private_dirs(&self, cores: u16) -> Result<()> {
        let segments = (0..usize::from(cores)).map(|core| engine::segment::core_dir(&self.path, core));
        segments
            .chain([LOG_DIR, METADATA_DIR].map(|name| self.path.join(name)))
            .try_for_each(|path| files::restrict_dir(&path))
    }

    /// Removes the clean-shutdown marker, and returns whether it existed.
    pub fn take_clean_mark(&self) -> Result<bool> {
        let path = self.path.join(CLEAN_MARK);
        match std::fs::remove_file(&path) {
            Ok(()) => files::sync_dir(&self.path).map(|()| true),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            Err(error) => Err(files::cannot("remove", &path, &error)),
        }
    }

    /// Writes the clean-shutdown marker.
    pub fn write_clean_mark(&self) -> Result<()> {
        files::replace_secret(&self.path.join(CLEAN_MARK), b"")
    }

    /// Writes the marker that lets the first start in this directory, but not in a copy of it, create the Raft group.
    pub fn write_founding_mark(&self) -> Result<()> {
        let mark = self.path.join(FOUNDING_MARK);
        files::replace_secret(&mark, b"")?;
        let write = || {
            let mut file = OpenOptions::new().write(true).open(&mark)?;
            file.write_all(&file_identity(&mark)?.to_be_bytes())?;
            file.sync_all()
        };
        write().map_err(|error| files::cannot("write", &mark, &error))
    }

    /// Whether `init` ran in this directory (not in the source of a copy), and no start has created the Raft group
    /// since.
    pub fn has_founding_mark(&self) -> Result<bool> {
        let mark = self.path.join(FOUNDING_MARK);
        match file_identity(&mark) {
            Ok(identity) => Ok(files::read(&mark, Secrecy::Public)? == identity.to_be_bytes()),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            Err(error) => Err(files::cannot("read", &mark, &error)),
        }
    }

    /// Records where this node listens.
    pub fn write_addresses(&self, addresses: &Addresses) -> Result<()> {
        let text = serde_json::to_vec_pretty(addresses)
            .map_err(|error| Error::failed(format!("cannot encode the addresses: {error}")))?;
        files::replace_secret(&self.path.join("addresses"), &text)
    }
}

/// Lists the names in a directory; empty if the directory is missing.
fn names(dir: &Path) -> Result<Vec<String>> {
    let list =
        || std::fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name())).collect::<std::io::Result<Vec<_>>>();
    match list() {
        Ok(names) => Ok(names.iter().map(|name| name.to_string_lossy().into_owned()).collect()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(files::cannot("list", dir, &error)),
    }
}

/// Returns the numbers of the cores that have a directory, in ascending order.
fn core_dirs(data_dir: &Path) -> Result<Vec<usize>> {
    let number = |name: String| name.strip_prefix("core-")?.parse().ok();
    let mut cores: Vec<usize> = names(data_dir)?.into_iter().filter_map(number).collect();
    cores.sort_unstable();
    Ok(cores)
}

/// Whether a node has ever begun to store something in a data directory.
pub fn holds_data(data_dir: &Path) -> Result<bool> {
    let is_data = |name: &String| [CORES_FILE, LOG_DIR, METADATA_DIR].contains(&name.as_str());
    Ok(names(data_dir)?.iter().any(is_data) || !core_dirs(data_dir)?.is_empty())
}

/// Reads the current or last listen addresses of a data directory's node; `None` if it has never run.
pub fn addresses(data_dir: &Path) -> Result<Option<Addresses>> {
    let path = data_dir.join("addresses");
    if !path.exists() {
        return Ok(None);
    }
    let bytes = files::read(&path, Secrecy::Secret)?;
    serde_json::from_slice(&bytes).map(Some).map_err(|_| {
        Error::refused(format!("{} is damaged: remove it and restart `hamster serve`", path.display()))
    })
}

fn in_use(path: &Path, lock: &mut File) -> Error {
    let mut owner = String::new();
    let read = lock.seek(SeekFrom::Start(0)).and_then(|_| lock.take(20).read_to_string(&mut owner));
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
