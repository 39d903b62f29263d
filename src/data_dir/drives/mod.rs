//! Matches the directories of `--drive` with the drives that this node has had, at each start.
//!
//! The file `drives` in the data directory lists the drives, and the file `drive` on each one identifies it. So a drive is
//! recognised at any path, and is remembered when its flag is left out. A directory is written only if it holds a drive of this
//! node, or if it is empty and has never held one: an empty directory where a drive was may be a bare mount point.
//!
//! |     | found                                                 | meaning                          | action                                             |
//! |-----|-------------------------------------------------------|----------------------------------|----------------------------------------------------|
//! | V1  | no `--drive`, and no drive on record                  | the default                      | the data directory is the drive                    |
//! | V2  | an empty directory at a new path                      | a new drive                      | add it; retire the data directory's default drive  |
//! | V3  | a drive on record, at any path                        | mounted as before, or elsewhere  | use it                                             |
//! | V4  | an empty or absent directory where a drive was        | unmounted, wiped or replaced     | the drive is missing; nothing is written           |
//! | V5  | as V4, with `--replaces-drive`                        | a new disk                       | add it; retire the old drive                       |
//! | V6  | other files, a corrupt `drive`, another node's drive  | swapped or overwritten           | skip it; a drive that was there is missing         |
//! | V7  | a drive that was removed                              | its flag was left in             | skip it                                            |
//! | V8  | a drive of this node that is newer than `drives`      | a crash while it was added       | add it                                             |
//! | V9  | a drive that another process has locked, or a copy    | two nodes, or a cloned disk      | skip it                                            |
//! | V10 | no usable directory, and no drive on record           | wrong flags                      | refuse                                             |
//! | V11 | a drive with a higher probe count                     | a restored data directory        | refuse                                             |
//! | V12 | a drive on a record that was rebuilt from metadata    | the data directory was lost      | use it, if `recover` or `join` has claimed it      |
//! | V13 | as V12, but unclaimed, even if a `--drive` names it   | perhaps a test of a backup       | the drive is missing; nothing is written           |
//! | V14 | as V8, but it has stores and the record was rebuilt   | it is newer than the backup      | skip it until it is claimed; nothing is written    |
//! | V15 | as V2 or V5, but the directory does not exist         | a typing error, or no mount      | refuse, unless it is in or beside the data directory |

mod adopt;
pub mod device;
mod history;
mod probe;

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};

pub(super) use adopt::marker_owners;
pub use adopt::{numbers, owner};
pub use history::HistoryKeeper;
pub use probe::MARKER_FILE;
use probe::{Found, Marker, Opened};

use super::files::{self, Secrecy};
use super::record::{self, RecordType};
use super::{DRIVES_FILE, DataDir};
use crate::error::{Error, Result};

const DRIVES_RECORD: RecordType = RecordType { tag: *b"drvs", version: 1 };
/// The maximum number of `--drive` flags.
pub const DRIVES_MAX: usize = 256;

/// The contents of the file `drives`. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message)]
struct DrivesRecord {
    #[prost(message, repeated, tag = "1")]
    drives: Vec<Known>,
    /// The highest number that a drive has had.
    #[prost(uint32, tag = "2")]
    last_number: u32,
    /// Whether it was rebuilt from metadata. Another data directory of the node may then exist, and add drives of its own.
    #[prost(bool, tag = "3")]
    is_rebuilt: bool,
}

impl DrivesRecord {
    /// Whether the drive of this node with this number, which is at `path`, may be in use by another data directory.
    fn is_unclaimed(&self, number: u32, path: &Path) -> bool {
        match self.drives.iter().find(|known| known.number == number) {
            Some(known) => known.is_unclaimed(),
            // A start records a new drive before it creates its stores, so a crash leaves none.
            None => self.is_rebuilt && !super::core_dirs(path).is_ok_and(|stores| stores.is_empty()),
        }
    }
}

/// A drive on record. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message)]
struct Known {
    #[prost(uint32, tag = "1")]
    number: u32,
    /// Its directory at the last start; empty for the data directory.
    #[prost(string, tag = "2")]
    path: String,
    /// See [`Marker::nonce`]; 0 if this record was rebuilt, and the drive has not been claimed since.
    #[prost(fixed64, tag = "3")]
    nonce: u64,
    #[prost(uint32, tag = "4")]
    stores: u32,
    /// It is the data directory, and no `--drive` has named it.
    #[prost(bool, tag = "5")]
    is_default: bool,
    #[prost(bool, tag = "6")]
    is_retired: bool,
}

impl Known {
    /// Whether only restored metadata ties the drive to this data directory. Another directory of the node may still use it.
    fn is_unclaimed(&self) -> bool {
        self.nonce == 0 && !self.path.is_empty()
    }
}

/// The inputs of [`DataDir::open_drives`].
#[derive(Clone, Copy)]
pub struct Request<'a> {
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
}

/// A drive of this node at start-up.
#[derive(Debug)]
pub struct Drive {
    /// Its number.
    pub number: u16,
    /// Its directory.
    pub path: PathBuf,
    /// The number of its stores.
    pub stores: u16,
    /// Whether the node has given it up for other drives.
    pub is_retired: bool,
    /// The contents of its [`MARKER_FILE`]; `None` for the data directory.
    pub marker: Option<Vec<u8>>,
    /// The size of its file system in bytes, or why it is missing.
    pub size: std::result::Result<u64, String>,
    /// The device of its file system; `None` if it is missing.
    pub device: Option<u64>,
}

/// The result of [`DataDir::open_drives`].
#[derive(Debug, Default)]
pub struct Drives {
    /// All drives that were not removed, including the missing ones.
    pub all: Vec<Drive>,
    /// A sentence for each `--drive` that is not used and is no missing drive either.
    pub skipped: Vec<String>,
    /// The locks of the directories: keep them for as long as the node runs.
    pub locks: Vec<File>,
    /// A sentence for each file system that several drives share.
    pub notes: Vec<String>,
    /// The [`engine::io::probe_count`] from which the data directory goes on.
    pub probe_count: u64,
}

/// The state of the matching.
struct Matcher<'a> {
    request: Request<'a>,
    record: DrivesRecord,
    /// For each drive on record: its open directory, or why it is missing.
    states: Vec<Option<std::result::Result<Opened, String>>>,
    skipped: Vec<String>,
    /// The highest number on record before this start.
    last_recorded: u32,
    added: usize,
}

impl DataDir {
    /// Finds this node's drives, adds the new ones, and records the result.
    ///
    /// # Errors
    /// The flags contradict each other or leave no drive, the data directory is older than a drive, or the file `drives`
    /// cannot be read or written.
    pub fn open_drives(&self, request: Request<'_>) -> Result<Drives> {
        let old = self.read_drives()?.unwrap_or_default();
        let (given, names_data_dir) = self.given_paths(request.paths)?;
        let states = old.drives.iter().map(|_| None).collect();
        let mut matcher = Matcher {
            request,
            record: old.clone(),
            states,
            skipped: Vec::new(),
            last_recorded: old.last_number,
            added: 0,
        };
        matcher.match_directories(&given, &self.path)?;
        let probe_count = matcher.check_age(&self.path)?;
        matcher.match_data_dir(names_data_dir, given.is_empty());
        matcher.retire_replaced()?;
        let is_wanted = |known: &Known| given.contains(&known.path) || known.path.is_empty();
        let (record, drives) = matcher.finish(&self.path, is_wanted)?;
        if record != old {
            self.write_drives(&record)?;
        }
        Ok(Drives { probe_count: self.count_start(&drives, probe_count), ..drives })
    }

    /// Deletes the segments in the data directory, once that is no drive any more. What cannot be deleted waits for the next start.
    pub fn remove_stores(&self) {
        let remove = || {
            for store in super::core_dirs(&self.path)? {
                let path = engine::segment::core_dir(&self.path, store);
                std::fs::remove_dir_all(&path).map_err(|error| files::cannot("remove", &path, &error))?;
                tracing::info!("removed {}, because the data directory is no longer a drive", path.display());
            }
            Ok::<_, Error>(())
        };
        if let Err(error) = remove() {
            tracing::warn!("{error}");
        }
    }

    /// Reads the file `drives`; `None` if it does not exist.
    fn read_drives(&self) -> Result<Option<DrivesRecord>> {
        let file = self.path.join(DRIVES_FILE);
        if !file.exists() {
            return Ok(None);
        }
        record::decode(DRIVES_RECORD, &files::read(&file, Secrecy::Secret)?, &file).map(Some)
    }

    fn write_drives(&self, list: &DrivesRecord) -> Result<()> {
        files::replace_secret(&self.path.join(DRIVES_FILE), &record::encode(DRIVES_RECORD, list))
    }

    /// Raises the probe count on all drives, so that even the shortest run outdates a copy of the data directory. Returns
    /// the count of the data directory.
    fn count_start(&self, drives: &Drives, before: u64) -> u64 {
        let others = drives.all.iter().filter(|drive| drive.marker.is_some() && drive.size.is_ok());
        let (paths, count): (Vec<_>, _) = (others.map(|drive| drive.path.clone()).collect(), before + 2);
        if paths.is_empty() {
            return before;
        }
        if let Err(error) = probe::write_probe_count(&self.path, count) {
            tracing::warn!("{error}");
            return before;
        }
        let results = probe::for_each(paths, move |path| probe::write_probe_count(path, count));
        results.into_iter().filter_map(|result| result.err()).for_each(|error| tracing::warn!("{error}"));
        count
    }

    /// Returns the absolute paths of the drives other than the data directory, and whether that is among them.
    fn given_paths(&self, paths: &[PathBuf]) -> Result<(Vec<String>, bool)> {
        if paths.len() > DRIVES_MAX {
            return Err(Error::usage(format!("a node can have at most {DRIVES_MAX} drives")));
        }
        let normal =
            |path: &Path| std::path::absolute(path).map(|path| path.components().collect::<PathBuf>());
        let (mut given, mut names_data_dir) = (Vec::new(), false);
        for path in paths {
            let path = normal(path).map_err(|error| files::cannot("find", path, &error))?;
            let text = path
                .to_str()
                .ok_or_else(|| Error::usage(format!("--drive {} is not UTF-8", path.display())))?;
            if normal(&self.path).is_ok_and(|own| own == path) {
                names_data_dir = true;
            } else if given
                .iter()
                .any(|other: &String| path.starts_with(other) || Path::new(other).starts_with(&path))
            {
                return Err(Error::usage(format!(
                    "--drive {text} is, contains or lies in another --drive: give separate directories"
                )));
            } else {
                given.push(text.to_owned());
            }
        }
        Ok((given, names_data_dir))
    }
}

impl Drives {
    /// Returns a number that is equal for the drives on one file system; 0 for a drive that shares none.
    pub fn file_system_of(&self, drive: &Drive) -> u32 {
        let sharing =
            || self.all.iter().filter(|other| other.device.is_some() && other.device == drive.device);
        let lowest = sharing().map(|other| u32::from(other.number)).min();
        if sharing().count() > 1 { lowest.unwrap_or(0) + 1 } else { 0 }
    }
}

impl Matcher<'_> {
    fn is_removed(&self, at: usize) -> bool {
        self.request.removed.contains(&self.record.drives[at].number)
    }

    fn is_replaced(&self, at: usize) -> bool {
        self.request.replaces.iter().any(|number| u32::from(*number) == self.record.drives[at].number)
    }

    fn positions(&self) -> std::ops::Range<usize> {
        0..self.record.drives.len()
    }

    fn match_directories(&mut self, given: &[String], data_dir: &Path) -> Result<()> {
        let remembered = self
            .positions()
            .filter(|at| !self.is_removed(*at) && !self.record.drives[*at].is_unclaimed())
            .map(|at| self.record.drives[at].path.clone());
        // The remembered paths come first, so that a drive wins over its copy.
        let mut paths: Vec<String> = Vec::new();
        for path in remembered.chain(given.iter().cloned()).filter(|path| !path.is_empty()) {
            paths.extend((!paths.contains(&path)).then_some(path));
        }
        let node = self.request.node.to_vec();
        let record = self.record.clone();
        let removed = self.request.removed.to_vec();
        let found = probe::for_each(paths.iter().map(PathBuf::from).collect(), move |path| {
            probe::examine(path, &node, |number| match record.is_unclaimed(number, path) {
                true if removed.contains(&number) => Err(removed_cause(number)),
                true => Err(unclaimed_cause(path)),
                false => Ok(()),
            })
        });
        let (before, mut others) = (self.record.drives.clone(), Vec::new());
        for (path, found) in paths.into_iter().zip(found) {
            match found.unwrap_or_else(Found::Unusable) {
                Found::Own(marker, opened) => {
                    others.extend(self.recognise(&path, &marker, opened).map(|cause| (path, Some(cause))))
                }
                Found::Unusable(cause) => others.push((path, Some(cause))),
                Found::Empty => others.push((path, None)),
                Found::Absent => {
                    if given.contains(&path) && self.is_vacant(&before, &path) {
                        check_may_create(Path::new(&path), data_dir)?;
                    }
                    others.push((path, None));
                }
            }
        }
        for (path, cause) in others {
            // The drive that belongs here: the last one that was, or one that has traded places with it.
            let is_absent = |at: &usize| self.states[*at].is_none();
            let was_here =
                self.positions().rev().find(|at| before.get(*at).is_some_and(|known| known.path == path));
            let is_displaced = |at: &usize| {
                self.record.drives.iter().filter(|it| it.path == self.record.drives[*at].path).count() > 1
            };
            let expected = was_here.and_then(|at| {
                Some(at).filter(is_absent).or(self.positions().filter(is_absent).find(is_displaced))
            });
            let is_free = expected.is_none_or(|at| self.is_replaced(at));
            let cause = match cause {
                None if !given.contains(&path) => "its directory is empty or absent".to_owned(),
                None if is_free => match self.format(&path) {
                    Ok(()) => continue,
                    Err(cause) => cause,
                },
                None => format!(
                    "its directory is empty or absent: mount the drive, or if this is a new disk, restart with --replaces-drive {}",
                    expected.map_or(0, |at| self.record.drives[at].number)
                ),
                Some(cause) => cause,
            };
            match expected.filter(|at| !self.is_removed(*at)) {
                Some(at) => (self.record.drives[at].path, self.states[at]) = (path, Some(Err(cause))),
                None if given.contains(&path) => {
                    self.skipped.push(format!("--drive {path} is not used: {cause}"))
                }
                None => {}
            }
        }
        Ok(())
    }

    /// Whether a directory would become a new drive if it were empty: none of the drives `before` belongs there any more.
    fn is_vacant(&self, before: &[Known], path: &str) -> bool {
        before.iter().rposition(|known| known.path == path).is_none_or(|at| self.is_replaced(at))
    }

    /// Refuses a data directory that is older than a drive, because orphan collection would delete the shards that its
    /// metadata does not name. Returns the probe count from which the node goes on.
    fn check_age(&self, data_dir: &Path) -> Result<u64> {
        let counts =
            self.record.drives.iter().zip(&self.states).filter_map(|(known, state)| {
                Some((state.as_ref()?.as_ref().ok()?.probe_count?, &known.path))
            });
        match (probe::read_probe_count(data_dir), counts.max()) {
            // A crash may have lost the last count, after a restart had read it.
            (Some(own), Some((count, path))) if count.saturating_sub(own) > 1 => {
                Err(Error::refused(format!(
                    "{} is an older copy of the data directory that used the drive {path}, and would delete the newer \
                 objects: start with the current data directory, or {}",
                    data_dir.display(),
                    raft::RESTORE_ADVICE
                )))
            }
            (Some(own), _) => Ok(own),
            // Counts rise more slowly than seconds, so this also exceeds those of the drives that are missing.
            (None, newest) => Ok((engine::io::unix_ms() / 1000).max(newest.map_or(0, |(count, _)| count))),
        }
    }

    /// Uses a drive of this node, or returns why not.
    fn recognise(&mut self, path: &str, marker: &Marker, opened: Opened) -> Option<String> {
        let is_it = |known: &Known| (known.number, known.nonce) == (marker.number, marker.nonce);
        let is_taken = self.record.drives.iter().any(|known| known.number == marker.number);
        match self.record.drives.iter().position(is_it).filter(|at| !self.is_removed(*at)) {
            Some(at) if self.states[at].is_some() => {
                return Some(format!("it holds a copy of drive {}", marker.number));
            }
            Some(at) => (self.record.drives[at].path, self.states[at]) = (path.to_owned(), Some(Ok(opened))),
            None if marker.number > self.last_recorded && !is_taken => {
                self.add(path, marker.clone(), Some(Ok(opened)))
            }
            None => return Some(removed_cause(marker.number)),
        }
        None
    }

    fn format(&mut self, path: &str) -> std::result::Result<(), String> {
        if self.record.last_number >= u16::MAX.into() {
            return Err("this node has used all of its drive numbers".to_owned());
        }
        let marker = Marker {
            node: self.request.node.to_vec(),
            number: self.record.last_number + 1,
            nonce: engine::io::random_u64(),
        };
        let written = marker.clone();
        let opened =
            probe::for_each(vec![path.into()], move |path| probe::format(path, &written)).remove(0)?;
        self.add(path, marker, Some(Ok(opened)));
        Ok(())
    }

    fn add(
        &mut self,
        path: &str,
        Marker { number, nonce, .. }: Marker,
        state: Option<std::result::Result<Opened, String>>,
    ) {
        self.record.last_number = self.record.last_number.max(number);
        self.record.drives.push(Known { number, path: path.to_owned(), nonce, ..Known::default() });
        self.states.push(state);
        self.added += 1;
    }

    fn match_data_dir(&mut self, is_named: bool, has_no_other_flag: bool) {
        let last = self.record.drives.iter().rposition(|known| known.path.is_empty());
        let has_others = self.states.iter().any(|state| matches!(state, Some(Ok(_))));
        if let Some(known) = last.filter(|at| !self.is_removed(*at)).map(|at| &mut self.record.drives[at]) {
            known.is_default &= !is_named;
            known.is_retired = match known.is_default {
                true => has_others || known.is_retired && !has_no_other_flag,
                false => known.is_retired && !is_named,
            };
        } else if is_named
            && last.is_some_and(|at| !self.is_replaced(at) && !self.record.drives[at].is_retired)
        {
            self.skipped.push(
                "the data directory is not used as a drive: that drive was removed; leave out its flag"
                    .to_owned(),
            );
        } else if is_named || has_no_other_flag && self.positions().all(|at| self.is_removed(at)) {
            let number = if last.is_some() { self.record.last_number + 1 } else { 0 };
            // The stores of an earlier drive may still be there.
            let stores = last.map_or(0, |at| self.record.drives[at].stores);
            self.add("", Marker { number, ..Marker::default() }, None);
            self.record
                .drives
                .last_mut()
                .into_iter()
                .for_each(|known| (known.is_default, known.stores) = (!is_named, stores));
        }
    }

    fn retire_replaced(&mut self) -> Result<()> {
        if let Some(number) =
            self.request.replaces.iter().find(|number| u32::from(**number) > self.record.last_number)
        {
            return Err(Error::usage(format!(
                "--replaces-drive {number}: this node has no such drive; `hamster status` lists the drives"
            )));
        }
        let is_new = |at: &usize| {
            self.is_replaced(*at) && !self.is_removed(*at) && !self.record.drives[*at].is_retired
        };
        let replaced: Vec<usize> = self.positions().filter(is_new).collect();
        for (count, at) in replaced.into_iter().enumerate() {
            let known = &mut self.record.drives[at];
            known.is_retired = count < self.added;
            if !known.is_retired {
                self.skipped.push(format!(
                    "--replaces-drive {} has no effect: no --drive names a new, empty directory",
                    known.number
                ));
            }
        }
        Ok(())
    }

    /// Returns the new record and the drives. A removed drive stays on record for as long as `is_wanted` holds for it.
    fn finish(self, data_dir: &Path, is_wanted: impl Fn(&Known) -> bool) -> Result<(DrivesRecord, Drives)> {
        let Matcher { request, mut record, states, skipped, .. } = self;
        let is_removed = |known: &Known| request.removed.contains(&known.number);
        let staying = record.drives.iter().filter(|known| !is_removed(known) && !known.is_retired).count();
        if record.drives.is_empty() {
            return Err(Error::refused(format!("this node has no drive: {}", skipped.join("; "))));
        }
        let (mut drives, mut devices) = (Drives { skipped, ..Drives::default() }, BTreeMap::new());
        for (known, state) in record.drives.iter_mut().zip(states).filter(|(known, _)| !is_removed(known)) {
            let path = if known.path.is_empty() { data_dir.to_owned() } else { PathBuf::from(&known.path) };
            if known.stores == 0 {
                // A drive that is newer than a restored record has its stores already.
                let existing = super::core_dirs(&path)?.last().map(|last| *last as u32 + 1);
                known.stores = existing.unwrap_or(u32::from(request.cores).div_ceil(staying.max(1) as u32));
            }
            let measured = match state {
                None if known.path.is_empty() => probe::measure(data_dir),
                None if known.is_unclaimed() => Err(unclaimed_cause(&path)),
                None => Err("another drive is at its path".to_owned()),
                Some(opened) => opened.map(|Opened { lock, size, device, .. }| {
                    drives.locks.push(lock);
                    (size, device)
                }),
            };
            if let Some((_, device)) = measured.as_ref().ok().filter(|_| !known.is_retired) {
                let sharing: &mut Vec<String> = devices.entry(*device).or_default();
                sharing.push(known.number.to_string());
            }
            let marker = Marker { node: request.node.to_vec(), number: known.number, nonce: known.nonce };
            drives.all.push(Drive {
                number: known.number as u16,
                stores: known.stores.clamp(1, super::CORES_MAX.into()) as u16,
                is_retired: known.is_retired,
                marker: (!known.path.is_empty()).then(|| marker.to_file()),
                device: measured.as_ref().ok().map(|(_, device)| *device),
                size: measured.map(|(size, _)| size),
                path,
            });
        }
        let note = |numbers: Vec<String>| {
            format!("the drives {} share a file system, and one failure takes them all", numbers.join(", "))
        };
        drives.notes = devices.into_values().filter(|numbers| numbers.len() > 1).map(note).collect();
        record.drives.retain(|known| !is_removed(known) || is_wanted(known));
        Ok((record, drives))
    }
}

/// Refuses to create the directory of a new drive, except in or beside the data directory, as on a machine for trying things out.
/// Elsewhere its absence means a typing error or a missing mount, and the drive would fill the wrong file system.
fn check_may_create(path: &Path, data_dir: &Path) -> Result<()> {
    let data_dir = std::path::absolute(data_dir).map_err(|error| files::cannot("find", data_dir, &error))?;
    if path.parent() == data_dir.parent() || path.parent() == Some(&data_dir) {
        return Ok(());
    }
    Err(Error::usage(format!(
        "--drive {} does not exist: check the path, and that its disk is mounted; then create the directory",
        path.display()
    )))
}

fn removed_cause(number: u32) -> String {
    format!("it holds drive {number}, which was removed; leave out its flag")
}

fn unclaimed_cause(path: &Path) -> String {
    format!(
        "this data directory was restored without it; unless this is a test of a backup, stop the node and give --drive {} to \
         `hamster join --readmit`, or to `hamster recover` if the other members have no quorum",
        path.display()
    )
}

#[cfg(test)]
mod tests;
