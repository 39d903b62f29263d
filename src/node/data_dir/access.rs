//! Finds out why this process cannot write to a data directory or a drive, and suggests a command that fixes the
//! problem.
//!
//! Messages show users by id, because a container often has no name for them. The suggested command changes the owner
//! only of the node's own directory, never of a parent directory, which may be `/var` or `/home`.

use std::fmt;
use std::fs::DirEntry;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, AtFlags, CWD, accessat};
use rustix::io::Errno;
use rustix::process::geteuid;

use super::{IDENTITY_DIR, LOCK_FILE, LOG_DIR, METADATA_DIR};
use crate::error::{Error, Result};

/// The reason why a user cannot write to one of the node's directories. It is displayed as the end of a sentence.
#[derive(Debug)]
pub struct Denial {
    /// The id of this process's user.
    user: u32,
    /// The data directory or the drive, as an absolute path.
    directory: PathBuf,
    obstacle: Obstacle,
}

#[derive(Debug)]
enum Obstacle {
    /// The directory is, or would be, on a read-only file system.
    ReadOnly,
    /// The user may not enter this ancestor of the directory.
    Closed(Entry),
    /// The directory is missing, and the user may not create it in this ancestor.
    Parent(Entry),
    /// The user may not read or write this entry, which is the directory or lies in it.
    Unwritable(Entry),
    /// The keys in this entry belong to another user. This user can read them only because the group has access.
    ForeignKeys(Entry),
}

/// A file or a directory, and the id of its owner.
#[derive(Debug)]
struct Entry {
    path: PathBuf,
    owner: u32,
}

/// Checks that this user can write or create a data directory, and can use its lock and its identity.
///
/// # Errors
/// Fails if the user cannot. The message gives the user's id and a command that fixes the problem.
pub fn check_data_dir(data_dir: &Path) -> Result<()> {
    let identity = data_dir.join(IDENTITY_DIR);
    let obstacle = directory_obstacle(data_dir)
        .or_else(|| foreign_keys(&identity))
        .or_else(|| unwritable(&identity))
        .or_else(|| unwritable(&data_dir.join(LOCK_FILE)));
    refuse(data_dir, obstacle)
}

/// Checks that this user can write every file of the Raft log, the metadata store and the segment stores. If the node
/// once ran as another user, some files may still belong to that user.
///
/// # Errors
/// As for [`check_data_dir`].
pub fn check_stored_files(data_dir: &Path) -> Result<()> {
    let obstacle = entries(data_dir)
        .filter(is_written_by_node)
        .find_map(|entry| first_unwritable(&entry.path()));
    refuse(data_dir, obstacle)
}

/// Returns what keeps this user from writing or creating a drive's directory, or from writing its stores. It does not
/// examine each segment, which would take too long on a hard disk.
pub(super) fn drive_denial(drive: &Path) -> Option<Denial> {
    let obstacle = directory_obstacle(drive).or_else(|| {
        entries(drive)
            .filter(is_written_by_node)
            .find_map(|entry| unwritable(&entry.path()))
    })?;
    Some(Denial::new(drive, obstacle))
}

impl Denial {
    fn new(directory: &Path, obstacle: Obstacle) -> Denial {
        Denial {
            user: geteuid().as_raw(),
            directory: absolute(directory),
            obstacle,
        }
    }

    /// Like [`drive_denial`], but also examines one file of the drive.
    pub(super) fn of_file(drive: &Path, file: &Path) -> Option<Denial> {
        drive_denial(drive).or_else(|| Some(Denial::new(drive, unwritable(file)?)))
    }

    /// Whether the obstacle is a read-only file system, in which case the user can still read the directory.
    pub(super) fn is_read_only(&self) -> bool {
        matches!(self.obstacle, Obstacle::ReadOnly)
    }
}

impl fmt::Display for Denial {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let user = self.user;
        let directory = quoted(&self.directory);
        let create = format!("mkdir -p {directory}");
        let hand_over = format!("chown -R {user} {directory}");

        let (verb, entry, command) = match &self.obstacle {
            Obstacle::ReadOnly => {
                return write!(
                    out,
                    "the user {user} must write there, but the file system is read-only. Mount a \
                     writable one there (in a container, a volume without `:ro` or `readOnly`), or \
                     look for disk errors in the kernel's log"
                );
            }
            Obstacle::Closed(entry) => {
                let open = format!("chmod a+rx {}", quoted(&entry.path));
                ("enter", entry, format!("{open} && {create} && {hand_over}"))
            }
            Obstacle::Parent(entry) => ("write", entry, format!("{create} && {hand_over}")),
            Obstacle::Unwritable(entry) if entry.owner == user => {
                ("write", entry, format!("chmod -R u+rwX {directory}"))
            }
            Obstacle::Unwritable(entry) => ("write", entry, hand_over),
            Obstacle::ForeignKeys(entry) => {
                let close = format!("chmod -R go-rwx {directory}");
                ("use the keys in", entry, format!("{hand_over} && {close}"))
            }
        };
        write!(
            out,
            "the user {user} may not {verb} {}, which belongs to the user {}. As root, run \
             `{command}` (for a container, where its volume is mounted)",
            entry.path.display(),
            entry.owner
        )
    }
}

impl Entry {
    /// Returns `None` if the path cannot be examined.
    fn at(path: &Path) -> Option<Entry> {
        Some(Entry {
            path: path.to_owned(),
            owner: path.metadata().ok()?.uid(),
        })
    }
}

fn refuse(data_dir: &Path, obstacle: Option<Obstacle>) -> Result<()> {
    let Some(obstacle) = obstacle else {
        return Ok(());
    };
    Err(Error::refused(format!(
        "cannot use {} as the data directory: {}",
        data_dir.display(),
        Denial::new(data_dir, obstacle)
    )))
}

/// Returns what keeps this user from writing or creating a directory. Other faults are reported when the directory is
/// first used.
fn directory_obstacle(directory: &Path) -> Option<Obstacle> {
    let directory = absolute(directory);
    let nearest = directory.ancestors().find(|path| path.exists())?;
    if !nearest.is_dir() {
        return None;
    }

    // No change of owner helps on a read-only file system, so that cause comes first.
    let is_mounted_read_only = rustix::fs::statvfs(nearest)
        .is_ok_and(|stat| stat.f_flag.contains(rustix::fs::StatVfsMountFlags::RDONLY));
    let is_parent = nearest != directory;
    if is_parent && is_denied(nearest, Access::EXEC_OK) {
        // The directory may well exist, on a volume of its own.
        Entry::at(nearest).map(Obstacle::Closed)
    } else if is_mounted_read_only {
        Some(Obstacle::ReadOnly)
    } else if !is_parent {
        unwritable(nearest)
    } else if is_denied(nearest, Access::WRITE_OK) {
        Entry::at(nearest).map(Obstacle::Parent)
    } else {
        None
    }
}

/// Detects keys that belong to another user. Kubernetes gives its `fsGroup` access to a volume, so a user other than
/// the owner can read the keys, but cannot make them private again.
fn foreign_keys(identity: &Path) -> Option<Obstacle> {
    let metadata = identity.metadata().ok()?;
    let is_foreign = !geteuid().is_root() && metadata.uid() != geteuid().as_raw();
    let is_open_to_group = metadata.mode() & 0o060 == 0o060;
    if is_foreign && is_open_to_group {
        Entry::at(identity).map(Obstacle::ForeignKeys)
    } else {
        None
    }
}

fn unwritable(path: &Path) -> Option<Obstacle> {
    let mut access = Access::READ_OK | Access::WRITE_OK;
    access.set(Access::EXEC_OK, path.is_dir());
    if is_denied(path, access) {
        Entry::at(path).map(Obstacle::Unwritable)
    } else {
        None
    }
}

/// Returns the first entry at or below `path` that this user cannot read and write.
fn first_unwritable(path: &Path) -> Option<Obstacle> {
    // Symbolic links are not followed, because they could form a loop.
    unwritable(path).or_else(|| {
        entries(path)
            .filter(|entry| entry.file_type().is_ok_and(|kind| !kind.is_symlink()))
            .find_map(|entry| first_unwritable(&entry.path()))
    })
}

fn is_denied(path: &Path, access: Access) -> bool {
    accessat(CWD, path, access, AtFlags::EACCESS) == Err(Errno::ACCESS)
}

/// Whether an entry of a data directory or a drive holds the Raft log, the metadata store or segments.
fn is_written_by_node(entry: &DirEntry) -> bool {
    let name = entry.file_name();
    name == LOG_DIR || name == METADATA_DIR || name.as_encoded_bytes().starts_with(b"core-")
}

/// Lists a directory. Errors are ignored here, because the first use of the directory reports them.
fn entries(directory: &Path) -> impl Iterator<Item = DirEntry> + use<> {
    std::fs::read_dir(directory).into_iter().flatten().flatten()
}

fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// Returns a path as one word of a shell command.
fn quoted(path: &Path) -> String {
    let text = path.to_string_lossy();
    let is_plain = |letter: char| letter.is_alphanumeric() || "/._-+:@=,".contains(letter);
    if text.chars().all(is_plain) {
        text.into_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}
