//! Finds this node's drives, at startup and while the node runs.
//!
//! The file `drives` in the data directory lists the drives *on record*. Each drive has a *marker*, the file `drive`,
//! which identifies it. A drive is therefore recognised at any path, and is remembered when its flag is left out. The
//! drive's `superblock` describes its layout. `probe` examines the directories, and `matcher` decides which drive each
//! one is.
//!
//! The *probe count* is a counter, stored in the data directory and on each drive, that rises while the node runs. If a
//! drive's count is higher than the data directory's, the data directory is an outdated copy.
//!
//! Other terms:
//! - A *store* is one of a drive's `core-NN` directories. It is not the metadata store.
//! - A drive is *retired* if another drive replaces it. Its shards move away, and it is then *removed*.
//! - A drive is *unclaimed* if it is known only from restored metadata. See [`DataDir::adopt_drives`].

mod adopt;
pub mod device;
mod fault_counts;
mod ignored;
mod matcher;
mod probe;
mod sharing;
mod source;
mod superblock;
mod volume;

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub(super) use adopt::marker_owners;
pub use adopt::{lock_all, number_at, numbers, of_node, owner};
pub use fault_counts::FaultCountsKeeper;
pub use ignored::IgnoredFlag;
pub use matcher::Origin;
use matcher::{
    Decision, DirContents, MatchOptions, Matching, Presence, match_drives, paths_to_examine,
    removed_cause,
};
pub use probe::{MARKER_FILE, for_each, volume_and_space, with_deadline};
use probe::{Marker, Opened};
pub use source::{DriveNotes, DriveSource, FileSystem, FoundDrive};
pub use volume::Volume;

use super::files::{self, Secrecy};
use super::record::RecordType;
use super::{DRIVES_FILE, DataDir, duplicated};
use crate::error::{Error, Result};

const DRIVES_RECORD: RecordType = RecordType {
    tag: *b"drvs",
    version: 1,
};
/// The maximum number of `--drive` flags.
pub const DRIVES_MAX: usize = 256;

/// The contents of the file `drives`. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct DrivesRecord {
    #[prost(message, repeated, tag = "1")]
    drives: Vec<DriveEntry>,
    /// The highest number that a drive has had.
    #[prost(uint32, tag = "2")]
    last_number: u32,
    /// Whether this record was rebuilt from metadata. Another data directory of the node may then
    /// exist, and add drives of its own.
    #[prost(bool, tag = "3")]
    is_rebuilt: bool,
    /// The paths from which a drive has moved away. Without this list, a flag that still names such a path would turn
    /// the bare mount point into a new drive.
    #[prost(string, repeated, tag = "4")]
    vacated: Vec<String>,
}

impl DrivesRecord {
    /// The drives whose numbers are `in_use`, except for the data directory.
    fn open_directories(&self, in_use: &[u16]) -> impl Iterator<Item = &DriveEntry> {
        self.drives.iter().filter(move |entry| {
            let is_in_use = in_use
                .iter()
                .any(|number| u32::from(*number) == entry.number);
            is_in_use && !entry.path.is_empty()
        })
    }

    /// Whether another data directory may be using this node's drive `number`, which is at `path`.
    fn is_unclaimed(&self, number: u32, path: &Path) -> bool {
        match self.drives.iter().find(|entry| entry.number == number) {
            Some(entry) => entry.is_unclaimed(),
            // A new drive is recorded before its stores are created. So if an unrecorded drive has stores, another
            // data directory may have added it.
            None => {
                self.is_rebuilt && !super::core_dirs(path).is_ok_and(|stores| stores.is_empty())
            }
        }
    }
}

/// A drive on record. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message)]
struct DriveEntry {
    #[prost(uint32, tag = "1")]
    number: u32,
    /// Its directory at the last startup; empty for the data directory.
    #[prost(string, tag = "2")]
    path: String,
    /// See [`Marker::nonce`]; 0 if this record was rebuilt, and the drive has not been claimed since.
    #[prost(fixed64, tag = "3")]
    nonce: u64,
    /// The number of its stores; 0 until the drive has been seen.
    #[prost(uint32, tag = "4")]
    stores: u32,
    /// Whether the drive is the data directory, and no `--drive` has named it.
    #[prost(bool, tag = "5")]
    is_default: bool,
    #[prost(bool, tag = "6")]
    is_retired: bool,
    /// The data directory's probe count at the first startup at which the drive was missing; `None` once the drive is
    /// back. The data directory's current count keeps rising without the drive, so comparing with it would hide that
    /// the drive is newer.
    #[prost(uint64, optional, tag = "7")]
    missing_at_count: Option<u64>,
    /// Whether an earlier startup had a `--replaces-drive` for the drive, or the record was rebuilt and cannot tell.
    /// The operator may have forgotten to remove such a flag.
    #[prost(bool, tag = "8")]
    had_replace_flag: bool,
}

impl DriveEntry {
    /// Whether the drive is known only from restored metadata. Another data directory of the node may still be using
    /// it.
    fn is_unclaimed(&self) -> bool {
        self.nonce == 0 && !self.path.is_empty()
    }
}

/// A check of the metadata on a drive, given the drive's number and directory. If the node must not use the drive, the
/// error gives the cause as the end of a sentence. The check may block while the drive hangs.
pub type DriveCheck = Arc<dyn Fn(u32, &Path) -> std::result::Result<(), String> + Send + Sync>;

/// The inputs of [`DataDir::open_drives`].
#[derive(Clone, Copy)]
pub struct DriveOptions<'a> {
    /// This node's id.
    pub node: &'a [u8],
    /// The number of cores.
    pub cores: u16,
    /// The values of `--drive`.
    pub paths: &'a [PathBuf],
    /// The values of `--replaces-drive`.
    pub replaces: &'a [u16],
    /// The drives that the metadata shows as removed.
    pub removed: &'a [u32],
    /// The check that each drive must pass before anything is written to it.
    pub check: &'a DriveCheck,
}

/// A drive of this node at startup.
#[derive(Debug)]
pub struct Drive {
    /// Its number.
    pub number: u16,
    /// Its directory.
    pub path: PathBuf,
    /// The number of its stores. It is only a placeholder while the drive is missing.
    pub stores: u16,
    /// Whether other drives replace it, so that its shards move away.
    pub is_retired: bool,
    /// The contents of its [`MARKER_FILE`]; `None` for the data directory.
    pub marker: Option<Vec<u8>>,
    /// The size of its file system in bytes, or why it is missing.
    pub size: std::result::Result<u64, String>,
    /// Its file system and disks; `None` if it is missing.
    pub volume: Option<Volume>,
    /// Keeps other processes from using it. The data directory has a lock of its own.
    pub lock: Option<super::lock::FileLock>,
}

/// The result of [`DataDir::open_drives`].
#[derive(Debug, Default)]
pub struct Drives {
    /// All drives that were not removed, including the missing ones.
    pub all: Vec<Drive>,
    /// The flags that are ignored. Missing drives are reported separately.
    pub ignored_flags: Vec<IgnoredFlag>,
    /// The data directory's initial [`engine::drives::probe_count`] for this run.
    pub probe_count: u64,
}

/// What the directories hold, and the locks of those that hold a drive of this node.
#[derive(Default)]
struct ExaminedDirs {
    findings: Vec<(String, DirContents)>,
    opened: BTreeMap<String, Opened>,
}

impl ExaminedDirs {
    /// Sets the finding of a directory.
    fn set_finding(&mut self, path: &str, contents: std::result::Result<probe::Found, String>) {
        let finding = match contents {
            Ok(probe::Found::Absent) => DirContents::Absent,
            Ok(probe::Found::Empty) => DirContents::Empty,
            Ok(probe::Found::Own(Marker { number, nonce, .. }, opened)) => {
                self.opened.insert(path.to_owned(), opened);
                DirContents::Own { number, nonce }
            }
            Err(cause) => DirContents::Unusable(cause),
        };

        match self
            .findings
            .iter_mut()
            .find(|(examined, _)| examined == path)
        {
            Some((_, old_finding)) => *old_finding = finding,
            None => self.findings.push((path.to_owned(), finding)),
        }
    }

    /// Examines these directories, concurrently.
    fn examine(&mut self, paths: &[String], record: &DrivesRecord, options: DriveOptions<'_>) {
        let node = options.node.to_vec();
        let record = record.clone();
        let removed = options.removed.to_vec();
        let check = options.check.clone();

        let contents = probe::for_each(paths.iter().map(PathBuf::from).collect(), move |path| {
            probe::examine(path, &node, |number| {
                let is_removed = removed.contains(&number);
                match (record.is_unclaimed(number, path), is_removed) {
                    (false, false) => check(number, path),
                    (false, true) => Ok(()),
                    (true, false) => Err(unclaimed_cause(path)),
                    (true, true) => Err(removed_cause(number)),
                }
            })
        });

        for (path, contents) in paths.iter().zip(contents) {
            self.set_finding(path, contents);
        }
    }

    /// If several directories hold the same drive, as after `cp -a` to a new disk, moves the one to use to the front.
    /// That is the directory with the highest probe count. If the counts are equal, it is the directory that is `given`
    /// with a flag.
    ///
    /// # Errors
    /// Fails if the flags name only an outdated or incomplete copy of a drive.
    fn prefer_newest_copies(&mut self, given: &[String]) -> Result<()> {
        let count = |path: &String| self.opened.get(path).and_then(|opened| opened.probe_count);

        for first in 0..self.findings.len() {
            for second in first + 1..self.findings.len() {
                let (old_path, finding) = &self.findings[first];
                let (new_path, other_finding) = &self.findings[second];
                let DirContents::Own { number, .. } = finding else {
                    continue;
                };
                if finding != other_finding {
                    continue;
                }

                let only_new_is_given = given.contains(new_path) && !given.contains(old_path);
                match count(new_path).cmp(&count(old_path)) {
                    Ordering::Less if only_new_is_given => {
                        return Err(Error::refused(format!(
                            "--drive {new_path} is an outdated copy of drive {number}, because the \
                             node has used {old_path} since: give --drive {old_path}. To use \
                             {new_path} without the newer shards, unmount {old_path}"
                        )));
                    }
                    Ordering::Less => {}
                    Ordering::Equal if !only_new_is_given => {}
                    order @ (Ordering::Equal | Ordering::Greater) => {
                        if order == Ordering::Equal {
                            check_copy(old_path, new_path)?;
                        }
                        tracing::info!("drive {number} has moved from {old_path} to {new_path}");
                        self.findings.swap(first, second);
                    }
                }
            }
        }
        Ok(())
    }

    /// Matches the directories with the record, and formats the new directories as drives.
    fn match_with(
        &mut self,
        record: &DrivesRecord,
        match_options: MatchOptions<'_>,
        node: &[u8],
    ) -> Result<Matching> {
        loop {
            let (path, number) = match match_drives(record, match_options, &self.findings)? {
                Decision::Matched(matching) => return Ok(matching),
                Decision::Format { path, number } => (path, number),
            };

            let marker = Marker {
                node: node.to_vec(),
                number,
                nonce: engine::io::random_u64(),
            };
            let formatted = with_deadline(Path::new(&path), move |path| {
                let opened = probe::format(path, &marker)?;
                Ok(probe::Found::Own(marker.clone(), opened))
            });
            self.set_finding(&path, formatted);
        }
    }
}

impl DataDir {
    /// Finds this node's drives, adds the new ones, and records the result.
    ///
    /// # Errors
    /// Fails if the flags contradict each other or leave no drive, if the data directory is older than a drive, or if
    /// the file `drives` cannot be read or written.
    pub fn open_drives(&self, options: DriveOptions<'_>) -> Result<Drives> {
        let stored = self.read_drives()?;
        if let Some(record) = &stored {
            duplicated::repair(DRIVES_RECORD, &self.path.join(DRIVES_FILE), record);
        }
        let old_record = stored.unwrap_or_default();

        let (given, names_data_dir) = self.given_paths(options.paths)?;
        let replaces: Vec<u32> = options.replaces.iter().copied().map(u32::from).collect();
        let removed = options.removed;
        let creates_in = &self.places_for_new_directories();
        let match_options = MatchOptions {
            given: &given,
            names_data_dir,
            replaces: &replaces,
            removed,
            origin: Origin::Flag,
            creates_in,
        };

        // Find out what each directory holds, and match that with the record.
        let mut examined = ExaminedDirs::default();
        examined.examine(
            &paths_to_examine(&old_record, match_options),
            &old_record,
            options,
        );
        examined.prefer_newest_copies(&given)?;
        let mut matching = examined.match_with(&old_record, match_options, options.node)?;

        // Check the age of the data directory before any drive gets a superblock.
        let probe_count = self.initial_probe_count(&mut matching, &examined)?;
        let mut all = Vec::new();
        for index in 0..matching.record.drives.len() {
            if !removed.contains(&matching.record.drives[index].number) {
                all.push(self.describe(&mut matching, index, &mut examined, options)?);
            }
        }

        let Matching {
            mut record,
            ignored_flags,
            ..
        } = matching;
        // Keep a removed drive on record while a flag names its path. Once the disk is unmounted, the empty mount point
        // would otherwise be formatted as a new drive.
        record.drives.retain(|entry| {
            !removed.contains(&entry.number) || entry.path.is_empty() || given.contains(&entry.path)
        });
        record.vacated.retain(|path| given.contains(path));
        if record != old_record {
            self.write_drives(&record)?;
        }

        let drives = Drives {
            all,
            ignored_flags,
            probe_count,
        };
        Ok(Drives {
            probe_count: self.advance_probe_count(&drives, probe_count),
            ..drives
        })
    }

    /// Opens one more drive while the node runs, and records the result. `options.paths` must have exactly one
    /// directory, which is empty or holds a missing drive. The drives `in_use` are not examined. Returns the drive, and
    /// the numbers of all retired drives.
    ///
    /// # Errors
    /// Fails if the directory cannot be used as a drive. The record is then unchanged.
    pub fn open_drive(
        &self,
        options: DriveOptions<'_>,
        in_use: &[u16],
        origin: Origin,
    ) -> Result<(Drive, Vec<u32>)> {
        let mut old_record = self.read_drives()?.unwrap_or_default();
        let (given, _) = self.given_paths(options.paths)?;
        let [path] = &given[..] else {
            return Err(Error::usage(
                "cannot add the data directory as a drive while the node runs: restart with a \
                 --drive that names it",
            ));
        };

        if let Some(entry) = old_record
            .open_directories(in_use)
            .find(|entry| overlap(Path::new(path), Path::new(&entry.path)))
        {
            return Err(Error::usage(format!(
                "{path} overlaps the directory of drive {}, which is in use. If that drive has \
                 only just gone missing, try again. If it hangs, mount the new disk at another \
                 path",
                entry.number
            )));
        }

        // The operator has named the path, so it may be used even if a drive has moved away from it.
        old_record.vacated.retain(|vacated| vacated != path);

        let replaces: Vec<u32> = options.replaces.iter().copied().map(u32::from).collect();
        let removed = options.removed;
        let match_options = MatchOptions {
            given: &given,
            names_data_dir: false,
            replaces: &replaces,
            removed,
            origin,
            creates_in: &[],
        };

        // The drives in use count as found without being examined, because this process holds their locks.
        let mut examined = ExaminedDirs::default();
        for entry in old_record.open_directories(in_use) {
            examined.findings.push((
                entry.path.clone(),
                DirContents::Own {
                    number: entry.number,
                    nonce: entry.nonce,
                },
            ));
        }
        examined.examine(&given, &old_record, options);
        let mut matching = examined.match_with(&old_record, match_options, options.node)?;

        // Find the drive that the directory was matched with, or the reason why there is none.
        let mut entries = matching.record.drives.iter().zip(&matching.presence);
        let matched_index = entries
            .rposition(|(entry, presence)| entry.path == *path && *presence != Presence::Unmatched);
        let index = match (
            matched_index.map(|index| (index, &matching.presence[index])),
            matching.ignored_flags.first(),
        ) {
            (Some((_, Presence::Missing(cause))), _) => {
                return Err(Error::refused(format!("cannot use {path}: {cause}")));
            }
            (Some((index, _)), None) => index,
            (_, ignored) => {
                let message = ignored.map(IgnoredFlag::command_message);
                return Err(Error::refused(message.unwrap_or_default()));
            }
        };

        self.check_age(
            &mut matching,
            &examined,
            probe::read_probe_count(&self.path),
        )?;

        let drive = self.describe(&mut matching, index, &mut examined, options)?;
        let record = matching.record;
        self.write_drives(&record)?;
        let retired = record.drives.iter().filter(|entry| entry.is_retired);
        Ok((drive, retired.map(|entry| entry.number).collect()))
    }

    /// Records that a retired drive is back in use.
    pub fn reinstate_drive(&self, number: u16) -> Result<()> {
        let mut record = self.read_drives()?.unwrap_or_default();
        for entry in record
            .drives
            .iter_mut()
            .filter(|entry| entry.number == u32::from(number))
        {
            entry.is_retired = false;
            entry.is_default = false;
        }
        self.write_drives(&record)
    }

    /// Returns the parents in which startup may create a new drive's directory: the data directory, and its parent if
    /// that is on the same file system. Anywhere else, a mistyped path would fill the wrong file system.
    fn places_for_new_directories(&self) -> Vec<PathBuf> {
        let data_dir = std::path::absolute(&self.path).unwrap_or(self.path.clone());
        let parent = data_dir
            .parent()
            .filter(|parent| device_of(parent) == device_of(&data_dir))
            .map(Path::to_owned);
        parent.into_iter().chain([data_dir]).collect()
    }

    /// Returns the probe count from which this run continues, and records it for the drives that are missing. Fails
    /// if the data directory is older than a drive.
    fn initial_probe_count(&self, matching: &mut Matching, examined: &ExaminedDirs) -> Result<u64> {
        probe::remove_unreadable_probe(&self.path);
        let data_dir_count = probe::read_probe_count(&self.path);
        if data_dir_count.is_none() {
            // The data directory has no count, as after `recover`, which removes the probe file so that newer drives
            // are accepted. Forget the counts that were saved for missing drives too.
            for entry in &mut matching.record.drives {
                entry.missing_at_count = None;
            }
        }
        self.check_age(matching, examined, data_dir_count)?;

        let highest_drive_count = examined
            .opened
            .values()
            .filter_map(|opened| opened.probe_count)
            .max();
        // If the data directory has no count, begin above the counts of all drives. Even a restart loop raises a count
        // far less than once a millisecond, so the Unix time in milliseconds also exceeds the counts of missing drives.
        let count =
            data_dir_count.unwrap_or(engine::io::unix_ms().max(highest_drive_count.unwrap_or(0)));

        for (entry, presence) in matching.record.drives.iter_mut().zip(&matching.presence) {
            if *presence != Presence::Present && !entry.path.is_empty() {
                entry.missing_at_count.get_or_insert(count);
            }
        }
        Ok(count)
    }

    /// Refuses a data directory that is older than a drive, because orphan collection would delete the shards to which
    /// the outdated metadata does not refer. `data_dir_count` is the data directory's probe count.
    fn check_age(
        &self,
        matching: &mut Matching,
        examined: &ExaminedDirs,
        data_dir_count: Option<u64>,
    ) -> Result<()> {
        for (entry, presence) in matching.record.drives.iter_mut().zip(&matching.presence) {
            if *presence != Presence::Present {
                continue;
            }
            let Some(opened) = examined.opened.get(&entry.path) else {
                continue;
            };

            let expected_count = entry.missing_at_count.take().or(data_dir_count);
            // Tolerate a difference of 1. A restart may have read a count that was not durable yet, and a crash may
            // then have lost it.
            if let Some(expected_count) = expected_count
                && let Some(count) = opened.probe_count
                && count.saturating_sub(expected_count) > 1
            {
                return Err(Error::Lost {
                    problem: format!(
                        "{} is an older copy of the data directory that used the drive {}, and \
                         starting from it would delete the newer objects: start with the current \
                         data directory, or ",
                        self.path.display(),
                        entry.path
                    ),
                    advice: raft::RESTORE_ADVICE,
                });
            }
        }
        Ok(())
    }

    /// Describes the drive with this index in the record. If the drive is present, records its number of stores.
    fn describe(
        &self,
        matching: &mut Matching,
        index: usize,
        examined: &mut ExaminedDirs,
        options: DriveOptions<'_>,
    ) -> Result<Drive> {
        let is_active =
            |entry: &&DriveEntry| !options.removed.contains(&entry.number) && !entry.is_retired;
        let active_drives = matching
            .record
            .drives
            .iter()
            .filter(is_active)
            .count()
            .max(1);
        let cores_per_drive = u32::from(options.cores).div_ceil(active_drives as u32);

        // The number of stores is read only from a drive that is present. It is never guessed for a missing drive.
        let entry = &mut matching.record.drives[index];
        let expectation = superblock::Expectation {
            recorded: entry.stores,
            may_be_guess: matching.record.is_rebuilt && !entry.path.is_empty(),
            if_new: cores_per_drive.min(crate::limits::STORES_PER_DRIVE_MAX),
        };
        let mut path = PathBuf::from(&entry.path);
        if entry.path.is_empty() {
            path.clone_from(&self.path);
            entry.stores = superblock::count_stores(&path, expectation)?;
        } else if matching.presence[index] == Presence::Present {
            let nonce = entry.nonce;
            let stores = with_deadline(&path, move |path| {
                superblock::read_or_create(path, nonce, expectation)
                    .map_err(|error| error.to_string())
            });
            match stores {
                Ok(stores) => entry.stores = stores,
                Err(cause) => matching.presence[index] = Presence::Missing(cause),
            }
        }

        // Take over the lock and the size of a present drive, or find out why the drive is missing.
        let mut lock = None;
        let measured = match &matching.presence[index] {
            Presence::Unmatched if entry.path.is_empty() => probe::measure(&self.path),
            Presence::Unmatched if entry.is_unclaimed() => Err(unclaimed_cause(&path)),
            Presence::Unmatched => Err("another drive is at its path".to_owned()),
            Presence::Missing(cause) => Err(cause.clone()),
            Presence::Present => match examined.opened.remove(&entry.path) {
                Some(opened) => {
                    lock = Some(opened.lock);
                    Ok((opened.size, opened.volume))
                }
                None => Err("it is in use already".to_owned()),
            },
        };

        let marker = Marker {
            node: options.node.to_vec(),
            number: entry.number,
            nonce: entry.nonce,
        };
        Ok(Drive {
            number: entry.number as u16,
            stores: entry.stores.clamp(1, super::CORES_MAX.into()) as u16,
            is_retired: entry.is_retired,
            marker: (!entry.path.is_empty()).then(|| marker.to_file()),
            volume: measured.as_ref().ok().map(|(_, volume)| volume.clone()),
            size: measured.map(|(size, _)| size),
            path,
            lock,
        })
    }

    /// Deletes the segments in the data directory once it is no longer a drive. After a failure, the next startup
    /// tries again.
    pub fn remove_stores(&self) {
        if let Err(error) = self.try_remove_stores() {
            tracing::warn!("{error}");
        }
    }

    fn try_remove_stores(&self) -> Result<()> {
        for store in super::core_dirs(&self.path)? {
            let path = engine::segment::core_dir(&self.path, store);
            std::fs::remove_dir_all(&path)
                .map_err(|error| files::cannot("remove", &path, &error))?;
            tracing::info!(
                "removed {}, because the data directory is no longer a drive",
                path.display()
            );
        }
        Ok(())
    }

    /// Reads the file `drives` or its duplicate; `None` if neither exists.
    pub(super) fn read_drives(&self) -> Result<Option<DrivesRecord>> {
        duplicated::read(DRIVES_RECORD, &self.path.join(DRIVES_FILE), Secrecy::Secret)
    }

    fn write_drives(&self, list: &DrivesRecord) -> Result<()> {
        duplicated::write(DRIVES_RECORD, &self.path.join(DRIVES_FILE), list)
    }

    /// Raises the probe count in the data directory and on all drives, so that even after the shortest run an earlier
    /// copy of the data directory is recognised as outdated. Returns the data directory's new count.
    fn advance_probe_count(&self, drives: &Drives, old_count: u64) -> u64 {
        let other_drives = drives
            .all
            .iter()
            .filter(|drive| drive.marker.is_some() && drive.size.is_ok());
        let paths: Vec<_> = other_drives.map(|drive| drive.path.clone()).collect();

        // Add 2, because `check_age` tolerates a difference of 1.
        let count = old_count + 2;
        if paths.is_empty() {
            return old_count;
        }

        // Write the data directory first, so that a crash cannot leave a drive ahead of it.
        if let Err(error) = probe::write_probe_count(&self.path, count) {
            tracing::warn!("{error}");
            return old_count;
        }
        let results = probe::for_each(paths, move |path| probe::write_probe_count(path, count));
        for result in results {
            if let Err(error) = result {
                tracing::warn!("{error}");
            }
        }
        count
    }

    /// Returns the absolute paths of the drives other than the data directory, and whether `paths`
    /// includes the data directory.
    fn given_paths(&self, paths: &[PathBuf]) -> Result<(Vec<String>, bool)> {
        if paths.len() > DRIVES_MAX {
            return Err(Error::usage(format!(
                "a node can have at most {DRIVES_MAX} drives"
            )));
        }

        let mut given = Vec::new();
        let mut names_data_dir = false;
        for path in paths {
            let path = normalise(path).map_err(|error| files::cannot("find", path, &error))?;
            let text = path
                .to_str()
                .ok_or_else(|| Error::usage(format!("--drive {} is not UTF-8", path.display())))?;
            if normalise(&self.path).is_ok_and(|data_dir| data_dir == path) {
                names_data_dir = true;
            } else if given
                .iter()
                .any(|other: &String| overlap(&path, Path::new(other)))
            {
                return Err(Error::usage(format!(
                    "--drive {text} overlaps another --drive: give separate directories"
                )));
            } else {
                given.push(text.to_owned());
            }
        }
        Ok((given, names_data_dir))
    }
}

/// Refuses a copy of a drive in which a file of the stores is missing or has a different length, as after an
/// interrupted `cp`.
fn check_copy(original: &str, copy: &str) -> Result<()> {
    let copy_path = PathBuf::from(copy);
    let compared = with_deadline(Path::new(original), move |original| {
        probe::compare_stores(original, &copy_path).map_err(|error| error.to_string())
    });

    compared.map_err(|cause| {
        Error::refused(format!(
            "cannot move to --drive {copy}, which may be an incomplete copy of {original} ({cause}): \
             finish the copy while the node is stopped. If it is complete, unmount {original}"
        ))
    })
}

/// Whether two directories are the same, or one contains the other.
fn overlap(a: &Path, b: &Path) -> bool {
    a.starts_with(b) || b.starts_with(a)
}

/// Makes a path absolute, and removes `.` components and redundant slashes.
fn normalise(path: &Path) -> std::io::Result<PathBuf> {
    Ok(std::path::absolute(path)?.components().collect())
}

fn device_of(path: &Path) -> Option<u64> {
    std::fs::metadata(path).ok().map(|metadata| metadata.dev())
}

fn unclaimed_cause(path: &Path) -> String {
    format!(
        "this data directory was restored without the drive. Unless you are testing a backup, \
         stop the node and give --drive {} to `hamster recover` (or to `hamster join --readmit` if \
         other members have a quorum)",
        path.display()
    )
}

#[cfg(test)]
mod tests;
