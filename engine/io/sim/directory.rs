//! A directory of a simulated disk. Readers see a change immediately, but the change is durable only after a sync of
//! this directory that began later. The same holds for the name of a new subdirectory.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};

use super::disk::FileId;

/// The files of a directory, by name.
pub type Entries = BTreeMap<OsString, FileId>;

/// A directory. Its subdirectories are stored in the disk, not here.
#[derive(Clone, Default)]
pub struct Directory {
    current: Entries,
    durable: Entries,
    /// Unsynced changes in order, each with the number of its write and the name that it concerns.
    pending: Vec<(u64, OsString, Change)>,
}

/// What happens to a name.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Change {
    AddFile(FileId),
    RemoveFile,
    AddSubdirectory,
}

impl Directory {
    /// Returns the files that readers see.
    pub fn files(&self) -> &Entries {
        &self.current
    }

    /// Returns the files that are certain to survive a power failure.
    pub fn durable_files(&self) -> Entries {
        let mut files = self.durable.clone();
        for (_, name, change) in &self.pending {
            if *change == Change::RemoveFile {
                files.remove(name);
            }
        }
        files
    }

    /// Whether the directory lists a file now, or may list it after a power failure.
    pub fn refers_to(&self, file: FileId) -> bool {
        let mut named = self.current.values().chain(self.durable.values());
        let mut pending = self.pending.iter();
        named.any(|other| *other == file)
            || pending.any(|(_, _, change)| *change == Change::AddFile(file))
    }

    /// Whether a power failure may lose this subdirectory.
    pub fn may_lose(&self, subdirectory: &OsStr) -> bool {
        let mut pending = self.pending.iter();
        pending.any(|(_, name, change)| *change == Change::AddSubdirectory && name == subdirectory)
    }

    /// Returns the number of unsynced changes.
    pub fn unsynced_changes(&self) -> usize {
        self.pending.len()
    }

    /// Makes a change. `number` is the sequence number of the write.
    pub fn change(&mut self, number: u64, name: OsString, change: Change) {
        apply(&mut self.current, name.clone(), change);
        self.pending.push((number, name, change));
    }

    /// Makes durable the changes that `is_covered` selects by their write number and name. Returns the files that
    /// thereby lose a name.
    pub fn sync(&mut self, is_covered: impl Fn(u64, &OsStr) -> bool) -> Vec<FileId> {
        let covered = self
            .pending
            .extract_if(.., |(number, name, _)| is_covered(*number, name));
        covered
            .filter_map(|(_, name, change)| apply(&mut self.durable, name, change))
            .collect()
    }

    /// Keeps the first `kept` unsynced changes, and undoes the others. Returns the subdirectories that are lost.
    pub fn power_off(&mut self, kept: usize) -> Vec<OsString> {
        let lost = self.pending.split_off(kept);
        self.sync(|_, _| true);
        self.current = self.durable.clone();

        lost.into_iter()
            .filter(|(_, _, change)| *change == Change::AddSubdirectory)
            .map(|(_, name, _)| name)
            .collect()
    }
}

/// Applies a change to `entries`. Returns the file that had the name before, if any.
fn apply(entries: &mut Entries, name: OsString, change: Change) -> Option<FileId> {
    match change {
        Change::AddFile(file) => entries.insert(name, file),
        Change::RemoveFile => entries.remove(&name),
        Change::AddSubdirectory => None,
    }
}
