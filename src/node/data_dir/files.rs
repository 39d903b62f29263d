//! Reads and writes the small files of the data directory. Reads check size and permissions; replacements are atomic.
//!
//! Everything here blocks, so it runs before the cores start or on a separate thread.

use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

use rustix::io::Errno;
use zeroize::Zeroizing;

use crate::error::{Error, Result};

/// The largest file that is read: certificates and records take a few KiB.
pub const FILE_BYTES_MAX: u64 = 1 << 20;
/// The minimum capacity of a read buffer, enough for any secret: keys in PEM take a few KiB.
const SECRET_BYTES: usize = 16 << 10;

/// Who may read a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Secrecy {
    /// Any user of the machine.
    Public,
    /// Only its owner (mode 600): keys and credentials.
    Secret,
}

/// Creates a directory and its parents; new ones get mode 700.
pub fn make_private_dir(path: &Path) -> Result<()> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(|error| cannot("create the directory", path, &error))
}

/// Creates a directory with mode 700, or sets that mode if other users have access to it. This protects its files
/// whatever their modes are.
pub fn restrict_dir(path: &Path) -> Result<()> {
    make_private_dir(path)?;
    restrict_mode(path).map_err(|error| cannot("restrict access to", path, &error))
}

fn restrict_mode(path: &Path) -> std::io::Result<()> {
    let mode = fs::metadata(path)?.mode();
    if mode & 0o077 == 0 {
        Ok(())
    } else {
        fs::set_permissions(path, fs::Permissions::from_mode(0o700))
    }
}

/// Reads a whole small file. Rejects a [`Secrecy::Secret`] file that other users can access.
pub fn read(path: &Path, secrecy: Secrecy) -> Result<Vec<u8>> {
    let mut file = File::open(path).map_err(|error| cannot_read(path, &error))?;
    let meta = file.metadata().map_err(|error| cannot_read(path, &error))?;

    if secrecy == Secrecy::Secret && meta.mode() & 0o077 != 0 {
        return Err(Error::refused(format!(
            "{} is accessible to other users (mode {:03o}): run `chmod 600 {0}`",
            path.display(),
            meta.mode() & 0o777,
        )));
    }
    if meta.len() > FILE_BYTES_MAX {
        return Err(Error::refused(format!(
            "{} is {} bytes, more than the limit of {FILE_BYTES_MAX}: check that it is the right \
             file",
            path.display(),
            meta.len(),
        )));
    }

    // Allocate enough for any secret up front, even for one read from a pipe. A buffer that grew would leave an unwiped
    // copy in memory.
    let mut bytes = Vec::with_capacity((meta.len() as usize).max(SECRET_BYTES));
    (&mut file)
        .take(FILE_BYTES_MAX)
        .read_to_end(&mut bytes)
        .map_err(|error| cannot_read(path, &error))?;
    Ok(bytes)
}

/// Like [`read`], but returns `None` if the file does not exist.
pub fn read_optional(path: &Path, secrecy: Secrecy) -> Result<Option<Vec<u8>>> {
    // Do not use `exists`, which would report a file as missing if this user may not search its directory.
    match path.try_exists() {
        Ok(true) => read(path, secrecy).map(Some),
        Ok(false) => Ok(None),
        Err(error) => Err(cannot_read(path, &error)),
    }
}

/// Returns [`Error::Damaged`] if the disk or the file system has lost the file's contents.
fn cannot_read(path: &Path, error: &std::io::Error) -> Error {
    let refusal = cannot("read", path, error);
    match Errno::from_io_error(error) {
        Some(Errno::IO | Errno::BADMSG | Errno::UCLEAN | Errno::NODATA) => {
            Error::damaged(refusal.to_string())
        }
        _ => refusal,
    }
}

/// Like [`read`], but returns text that is wiped on drop.
pub fn read_secret_text(path: &Path, secrecy: Secrecy) -> Result<Zeroizing<String>> {
    let bytes = Zeroizing::new(read(path, secrecy)?);
    let text = std::str::from_utf8(&bytes).map_err(|_| not_text(path))?;
    Ok(Zeroizing::new(text.to_owned()))
}

fn not_text(path: &Path) -> Error {
    Error::refused(format!(
        "{} is not UTF-8 text: check that it is the right file",
        path.display()
    ))
}

/// Creates a file of mode 600 and syncs it. The caller syncs the directory.
pub fn create_secret(path: &Path, bytes: &[u8]) -> Result<()> {
    write_new_secret(path, bytes).map_err(|error| cannot("write", path, &error))
}

fn write_new_secret(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    // The umask may have cleared bits, and callers rely on exactly this mode.
    file.set_permissions(fs::Permissions::from_mode(0o600))?;
    file.write_all(bytes)?;
    file.sync_all()
}

/// Replaces a file atomically: after a crash it holds the old bytes or the new ones. The new file has mode 600, so it
/// may hold a secret.
pub fn replace_atomically(path: &Path, bytes: &[u8]) -> Result<()> {
    let mut temp = path.as_os_str().to_owned();
    temp.push(".new");
    let temp = Path::new(&temp);
    match fs::remove_file(temp) {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(cannot("replace", temp, &error)),
    }

    create_secret(temp, bytes)?;
    fs::rename(temp, path).map_err(|error| cannot("write", path, &error))?;
    sync_dir(path.parent().unwrap_or(Path::new(".")))
}

/// Durably removes a file, or a directory with its contents, if it exists.
pub fn remove(path: &Path) -> Result<()> {
    let removed = if path.is_dir() {
        fs::remove_dir_all(path)
    } else {
        fs::remove_file(path)
    };
    match removed {
        Ok(()) => sync_dir(path.parent().unwrap_or(Path::new("."))),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(cannot("remove", path, &error)),
    }
}

/// Durably renames a file or a directory.
pub fn rename(from: &Path, to: &Path) -> Result<()> {
    fs::rename(from, to).map_err(|error| cannot("write", to, &error))?;
    for path in [to, from] {
        sync_dir(path.parent().unwrap_or(Path::new(".")))?;
    }
    Ok(())
}

/// Makes the entries of a directory durable.
pub fn sync_dir(path: &Path) -> Result<()> {
    // The parent of a bare file name is the empty path.
    let path = if path.as_os_str().is_empty() {
        Path::new(".")
    } else {
        path
    };
    File::open(path)
        .and_then(|dir| dir.sync_all())
        .map_err(|error| cannot("sync", path, &error))
}

/// Sets a directory's modification time, which blocks while its file system is frozen. Returns false if the directory
/// does not exist.
pub fn touch(path: &Path) -> bool {
    let touched = File::open(path).and_then(|directory| {
        directory.set_modified(
            std::time::UNIX_EPOCH + std::time::Duration::from_millis(engine::io::unix_ms()),
        )
    });
    !touched.is_err_and(|error| error.kind() == ErrorKind::NotFound)
}

/// Returns the error for a failed file operation, with advice for the common causes.
pub fn cannot(operation: &str, path: &Path, error: &std::io::Error) -> Error {
    let advice = match error.kind() {
        ErrorKind::PermissionDenied => &format!(
            ": give the user {} access, or run as the user that owns it",
            rustix::process::geteuid().as_raw()
        ),
        ErrorKind::NotFound => ": check the path",
        ErrorKind::StorageFull => ": free some space",
        ErrorKind::ReadOnlyFilesystem => ": the file system is mounted read-only",
        ErrorKind::NotADirectory => ": a part of the path is a file",
        _ => "",
    };
    Error::refused(format!(
        "cannot {operation} {}: {error}{advice}",
        path.display()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replaced_file_is_secret_and_holds_the_new_bytes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        replace_atomically(&path, b"one").unwrap();
        // A temporary file left by an interrupted replacement does not stop the next one.
        fs::write(dir.path().join("f.new"), b"torn").unwrap();
        replace_atomically(&path, b"two").unwrap();
        assert_eq!(read(&path, Secrecy::Secret).unwrap(), b"two");
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
    }

    #[test]
    fn a_secret_open_to_others_is_refused_with_the_command_that_fixes_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        create_secret(&path, b"x").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        let message = read(&path, Secrecy::Secret).unwrap_err().to_string();
        assert!(
            message.contains("mode 644") && message.contains("chmod 600"),
            "{message}"
        );
        assert!(read(&path, Secrecy::Public).is_ok());
    }

    #[test]
    fn new_and_existing_directories_become_private() {
        let dir = tempfile::tempdir().unwrap();
        let new = dir.path().join("new");
        let old = dir.path().join("old");
        fs::create_dir(&old).unwrap();
        fs::set_permissions(&old, fs::Permissions::from_mode(0o755)).unwrap();
        for path in [new, old] {
            restrict_dir(&path).unwrap();
            assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o700);
        }
    }

    #[test]
    fn a_missing_file_and_a_huge_one_are_refused_by_name() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("gone");
        assert!(
            read(&path, Secrecy::Public)
                .unwrap_err()
                .to_string()
                .contains("gone")
        );
        let file = File::create(&path).unwrap();
        file.set_len(FILE_BYTES_MAX + 1).unwrap();
        assert!(
            read(&path, Secrecy::Public)
                .unwrap_err()
                .to_string()
                .contains("more than")
        );
    }
}
