//! An exclusive lock on a file or a directory. It is released when it is dropped or its process dies.

use std::fs::{File, TryLockError};

/// A file that this process has locked with `flock`.
#[derive(Debug)]
pub struct FileLock(File);

impl FileLock {
    /// Locks a file without waiting.
    ///
    /// # Errors
    /// Fails if another descriptor holds the lock, or the file system rejects the lock.
    pub fn try_acquire(file: File) -> Result<FileLock, TryLockError> {
        file.try_lock()?;
        Ok(FileLock(file))
    }

    /// Returns the locked file.
    pub fn file(&self) -> &File {
        &self.0
    }
}

impl Drop for FileLock {
    fn drop(&mut self) {
        // Closing the file is not enough. If another thread is starting a child process, the child has a copy of every
        // descriptor until it calls exec, and would hold the lock until then.
        if let Err(error) = self.0.unlock() {
            tracing::warn!(
                "cannot release the lock on a directory ({error}); it is released when this process exits"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: a drive that had just been closed counted as missing, because "another process uses it".
    #[test]
    fn a_lock_ends_even_if_a_copy_of_its_descriptor_is_still_open() {
        let directory = tempfile::tempdir().unwrap();
        let acquire = || FileLock::try_acquire(File::open(directory.path()).unwrap());
        let lock = acquire().unwrap();
        let _inherited = lock.file().try_clone().unwrap();
        assert!(acquire().is_err());

        drop(lock);
        assert!(acquire().is_ok());
    }
}
