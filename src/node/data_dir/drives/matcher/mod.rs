//! Decides which directory is which drive. The decision is a pure function of the drives on record (the file `drives`),
//! the flags, and the contents of each directory.
//!
//! The node writes to a directory only if it holds a drive of this node, or if it is empty and has never held a drive.
//! An empty directory where a drive used to be may be a *bare mount point*, whose disk is not mounted. The caller
//! decides cases V11 and V13. The [parent module](super) defines the other terms.
//!
//! |     | found                                                 | meaning                          | action                                             |
//! |-----|-------------------------------------------------------|----------------------------------|----------------------------------------------------|
//! | V1  | no `--drive`, and no drive on record                  | the default                      | the data directory is the drive                    |
//! | V2  | an empty directory at a new path                      | a new drive                      | add it; retire the data directory's default drive  |
//! | V3  | a drive on record, at any path                        | mounted as before, or elsewhere  | use it                                             |
//! | V4  | an empty or absent directory where a drive was        | unmounted, wiped or replaced     | the drive is missing; nothing is written           |
//! | V5  | as V4, with `--replaces-drive`                        | a new disk                       | add it; retire the old drive                       |
//! | V6  | other files, no intact `drive`, another node's drive  | swapped or overwritten           | skip it; a drive that was there is missing         |
//! | V7  | a drive that was removed                              | its flag was left in             | skip it                                            |
//! | V8  | a drive of this node that is newer than `drives`      | a crash while it was added       | add it                                             |
//! | V9  | a drive that another process has locked, or a copy    | two nodes, or a cloned disk      | skip it; the caller orders the copies              |
//! | V10 | no usable directory, and no drive on record           | wrong flags                      | refuse                                             |
//! | V11 | a drive with a higher probe count                     | a restored data directory        | refuse                                             |
//! | V12 | a drive on a record that was rebuilt from metadata    | the data directory was lost      | use it, if `recover` or `join` has claimed it      |
//! | V13 | as V12, but unclaimed, even if a `--drive` names it   | perhaps a test of a backup       | the drive is missing; nothing is written           |
//! | V14 | as V8, but it has stores and the record was rebuilt   | it is newer than the backup      | skip it until it is claimed; nothing is written    |
//! | V15 | as V2 or V5, but the directory does not exist         | a typing error, or no mount      | refuse, unless it is in or beside the data directory |
//! | V16 | as V2, but a drive has moved from there to elsewhere  | its flag was left in             | skip it                                            |
//! | V17 | as V5, but the flag is old, or another may be meant   | the old mount point is bare      | the drive is missing; nothing is written           |
//! | V18 | as V2, but a drive is absent, and no flag names it    | its new mount point is bare      | skip it                                            |

use std::path::{Path, PathBuf};

use super::{DriveEntry, DrivesRecord, IgnoredFlag};
use crate::error::{Error, Result};

/// What a directory holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DirContents {
    /// The directory does not exist.
    Absent,
    /// The directory is empty.
    Empty,
    /// A drive of this node, which this process has locked.
    Own { number: u32, nonce: u64 },
    /// The directory holds something else or cannot be used. The text gives the cause.
    Unusable(String),
}

/// The operator's flags, and the relevant facts from the metadata.
#[derive(Clone, Copy)]
pub struct MatchOptions<'a> {
    /// The absolute paths of the `--drive` flags, except for the data directory.
    pub given: &'a [String],
    /// Whether a `--drive` names the data directory.
    pub names_data_dir: bool,
    /// The numbers of the drives that new ones replace.
    pub replaces: &'a [u32],
    /// The numbers of the drives that were removed.
    pub removed: &'a [u32],
    /// Where the paths come from.
    pub origin: Origin,
    /// The parent directories in which a new drive's directory may be created.
    pub creates_in: &'a [PathBuf],
}

/// Where a path comes from. This decides whether an empty directory at the path may become a drive.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// A `--drive` flag, which may have been left in after its drive was replaced or removed.
    Flag,
    /// A `hamster drive add` or `hamster drive replace` that an operator has just run.
    Command,
    /// The node itself, which has seen a missing drive reappear at the path. Nothing is formatted.
    TakeBack,
}

/// The answer of [`match_drives`].
#[derive(Debug)]
pub enum Decision {
    /// Format this directory as the drive with this number, and call [`match_drives`] again with the new finding.
    Format { path: String, number: u32 },
    /// Every directory has been matched or skipped.
    Matched(Matching),
}

/// Where a drive on record is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Presence {
    /// No directory was matched with the drive. This is normal for the data directory.
    Unmatched,
    /// The drive is at its path.
    Present,
    /// The drive is not at its path. The text gives the cause.
    Missing(String),
}

/// The drives after the matching.
#[derive(Debug, PartialEq)]
pub struct Matching {
    /// The new record.
    pub record: DrivesRecord,
    /// The presence of each drive, in the order of `record.drives`.
    pub presence: Vec<Presence>,
    /// The flags that have no effect.
    pub ignored_flags: Vec<IgnoredFlag>,
}

/// Returns the directories that must be examined. The recorded paths come first, so that a drive takes precedence over
/// a copy of it.
pub fn paths_to_examine(record: &DrivesRecord, options: MatchOptions<'_>) -> Vec<String> {
    let in_use =
        |entry: &&DriveEntry| !options.removed.contains(&entry.number) && !entry.is_unclaimed();
    let remembered = record.drives.iter().filter(in_use).map(|entry| &entry.path);
    let mut paths = Vec::new();
    for path in remembered.chain(options.given) {
        if !path.is_empty() && !paths.contains(path) {
            paths.push(path.clone());
        }
    }
    paths
}

/// Matches the `findings` in the [`paths_to_examine`] with the drives on record.
///
/// # Errors
/// Fails if a new drive's directory does not exist, a drive to replace has never existed, or the node would have no
/// drive.
pub fn match_drives(
    old_record: &DrivesRecord,
    options: MatchOptions<'_>,
    findings: &[(String, DirContents)],
) -> Result<Decision> {
    let presence = vec![Presence::Unmatched; old_record.drives.len()];
    let mut matcher = Matcher {
        old_record,
        options,
        new_path_count: 0,
        matching: Matching {
            record: old_record.clone(),
            presence,
            ignored_flags: Vec::new(),
        },
    };

    // Recognise this node's own drives first. The decisions on other directories depend on which drives are present.
    let mut unrecognised = Vec::new();
    for (path, finding) in findings {
        match finding {
            DirContents::Own { number, nonce } => {
                if let Err(cause) = matcher.recognise(path, *number, *nonce) {
                    unrecognised.push((path, DirContents::Unusable(cause)));
                }
            }
            other => unrecognised.push((path, other.clone())),
        }
    }

    // Do not count a path as vacated (left by a drive that has moved) if a drive is present there now.
    let Matching {
        record, presence, ..
    } = &mut matcher.matching;
    for (entry, _) in record
        .drives
        .iter()
        .zip(&*presence)
        .filter(|(_, state)| **state == Presence::Present)
    {
        record.vacated.retain(|path| *path != entry.path);
    }

    matcher.new_path_count = matcher.count_new_paths(&unrecognised);
    matcher.check_flags(&unrecognised)?;

    for (path, finding) in unrecognised {
        if let Some(number) = matcher.assign_number_or_skip(path, finding.clone()) {
            // Check again: if drives have traded places, this path may have become vacant since `check_flags`.
            matcher.check_exists(path, &finding)?;
            return Ok(Decision::Format {
                path: path.clone(),
                number,
            });
        }
    }

    matcher.match_data_dir();
    matcher.retire_replaced();
    matcher.remember_replace_flags();

    let matching = matcher.matching;
    if matching.record.drives.is_empty() {
        let warnings: Vec<String> = matching
            .ignored_flags
            .iter()
            .map(ToString::to_string)
            .collect();
        return Err(Error::refused(format!(
            "this node has no drive: {}",
            warnings.join("; ")
        )));
    }
    Ok(Decision::Matched(matching))
}

struct Matcher<'a> {
    old_record: &'a DrivesRecord,
    options: MatchOptions<'a>,
    /// The number of *new paths*. A new path holds, or may be meant to hold, a replacement drive, and is not the path
    /// of the drive that it replaces.
    new_path_count: usize,
    matching: Matching,
}

impl Matcher<'_> {
    fn drives(&self) -> &[DriveEntry] {
        &self.matching.record.drives
    }

    fn is_removed(&self, index: usize) -> bool {
        self.options.removed.contains(&self.drives()[index].number)
    }

    fn is_replaced(&self, index: usize) -> bool {
        self.options.replaces.contains(&self.drives()[index].number)
    }

    /// Marks the drive found at `path` as present, or returns why it cannot be used.
    fn recognise(
        &mut self,
        path: &str,
        number: u32,
        nonce: u64,
    ) -> std::result::Result<(), String> {
        let recorded_index = self
            .drives()
            .iter()
            .position(|entry| (entry.number, entry.nonce) == (number, nonce));
        let is_number_taken = self.drives().iter().any(|entry| entry.number == number);

        match recorded_index.filter(|index| !self.is_removed(*index)) {
            Some(index) if self.matching.presence[index] == Presence::Present => {
                return Err(format!("it holds a copy of drive {number}"));
            }
            Some(index) => {
                let former_path = self.drives()[index].path.clone();
                self.matching.record.vacated.push(former_path);
                self.set_location(index, path, Presence::Present);
            }
            None if number > self.old_record.last_number && !is_number_taken => {
                self.add(
                    DriveEntry {
                        number,
                        path: path.to_owned(),
                        nonce,
                        ..DriveEntry::default()
                    },
                    Presence::Present,
                );
            }
            None => return Err(removed_cause(number)),
        }
        Ok(())
    }

    fn set_location(&mut self, index: usize, path: &str, presence: Presence) {
        self.matching.record.drives[index].path = path.to_owned();
        self.matching.presence[index] = presence;
    }

    fn add(&mut self, entry: DriveEntry, presence: Presence) {
        let record = &mut self.matching.record;
        record.last_number = record.last_number.max(entry.number);
        record.drives.push(entry);
        self.matching.presence.push(presence);
    }

    /// Returns the index of the drive that is expected at `path`, which is normally the drive that was last at that
    /// path. If that drive has already been found elsewhere, the drives may have traded places. The result is then an
    /// unmatched drive whose own path has been taken by another drive.
    fn expected_at(&self, path: &str) -> Option<usize> {
        let drives = self.drives();
        let is_unmatched = |index: &usize| self.matching.presence[*index] == Presence::Unmatched;
        let mut were_here = (0..self.old_record.drives.len())
            .filter(|index| self.old_record.drives[*index].path == path);

        // Several drives may have been at the path. Prefer a live drive to the newest one, because a replaced drive
        // that was reinstated regains its path from its replacement.
        let live = were_here.clone().rfind(|index| self.is_live(*index));
        let was_here = live.or_else(|| were_here.next_back())?;

        Some(was_here).filter(is_unmatched).or_else(|| {
            (0..drives.len())
                .filter(is_unmatched)
                .find(|index| self.is_displaced(*index))
        })
    }

    /// Whether this drive is not removed, and another drive is present at its path.
    fn is_displaced(&self, index: usize) -> bool {
        let drives = self.drives();
        let mut at_same_path = (0..drives.len())
            .filter(|other| *other != index && drives[*other].path == drives[index].path);
        !self.is_removed(index)
            && at_same_path.any(|other| self.matching.presence[other] == Presence::Present)
    }

    /// Whether `--replaces-drive` names this drive, and has not had its effect yet.
    fn awaits_replacement(&self, index: usize) -> bool {
        self.is_replaced(index) && self.is_live(index)
    }

    /// Whether this drive is neither removed nor retired.
    fn is_live(&self, index: usize) -> bool {
        !self.is_removed(index) && !self.drives()[index].is_retired
    }

    /// Whether the `--replaces-drive` for this drive is left over from an earlier startup.
    fn has_old_flag(&self, index: usize) -> bool {
        self.options.origin == Origin::Flag
            && self.is_replaced(index)
            && self.drives()[index].had_replace_flag
    }

    /// Records which drives are named by the `--replaces-drive` flags of this startup.
    fn remember_replace_flags(&mut self) {
        if self.options.origin != Origin::Flag {
            return;
        }
        for entry in &mut self.matching.record.drives {
            entry.had_replace_flag |= self.options.replaces.contains(&entry.number);
        }
    }

    /// Computes [`Matcher::new_path_count`], once the drives of this node have been recognised.
    ///
    /// A `--drive` counts regardless of what its directory holds. Even if the new disk cannot be used, the old drive's
    /// empty directory is still a bare mount point.
    fn count_new_paths(&self, unrecognised: &[(&String, DirContents)]) -> usize {
        let added = self.drives()[self.old_record.drives.len()..].iter();
        let unmatched = unrecognised
            .iter()
            .map(|(path, _)| *path)
            .filter(|path| self.options.given.contains(path));
        let paths = added
            .map(|entry| &entry.path)
            .chain(unmatched)
            .filter(|path| {
                self.expected_at(path)
                    .is_none_or(|index| !self.is_live(index))
            });

        let uses_data_dir = (0..self.drives().len())
            .any(|index| self.drives()[index].path.is_empty() && self.is_live(index));
        let adds_data_dir = self.options.names_data_dir && !uses_data_dir;
        paths.count() + usize::from(adds_data_dir)
    }

    /// Whether an empty directory at this path becomes a new drive.
    fn is_vacant(&self, path: &String) -> bool {
        let is_free = match self.expected_at(path) {
            // The drive has already been replaced or removed, so any flag for it is left over.
            Some(index) if self.drives()[index].is_retired || self.is_removed(index) => {
                self.options.origin == Origin::Command
            }
            // Only a `--replaces-drive` that is new at this startup shows that the directory is a new disk, and not a
            // bare mount point.
            Some(index) if self.has_old_flag(index) => false,
            // If there is a new path, the replacement is at that path and not here.
            Some(index) => self.is_replaced(index) && self.new_path_count == 0,
            None => {
                !self.matching.record.vacated.contains(path)
                    && self.possibly_moved_drive().is_none()
            }
        };
        is_free && self.options.origin != Origin::TakeBack && self.options.given.contains(path)
    }

    /// Returns the number of an absent drive whose old path is not in any `--drive`. Such a drive may have moved, so a
    /// new `--drive` may be meant for it.
    fn possibly_moved_drive(&self) -> Option<u32> {
        if self.options.origin != Origin::Flag {
            return None;
        }

        let mut recorded = self.old_record.drives.iter().enumerate();
        let (_, entry) = recorded.find(|(index, entry)| {
            self.is_live(*index)
                && !self.is_replaced(*index)
                && !entry.path.is_empty()
                && self.matching.presence[*index] != Presence::Present
                && !self.options.given.contains(&entry.path)
        })?;
        Some(entry.number)
    }

    /// Refuses wrong flags before anything is written.
    fn check_flags(&self, unrecognised: &[(&String, DirContents)]) -> Result<()> {
        if let Some(number) = self
            .options
            .replaces
            .iter()
            .find(|number| **number > self.matching.record.last_number)
        {
            return Err(Error::usage(format!(
                "--replaces-drive {number}: this node has no such drive (`hamster status` lists \
                 the drives)"
            )));
        }

        self.check_replacements(unrecognised)?;
        for (path, finding) in unrecognised {
            if self.is_vacant(path) {
                self.check_exists(path, finding)?;
            }
        }
        Ok(())
    }

    /// Refuses a new drive whose directory does not exist, unless it may be created there.
    fn check_exists(&self, path: &str, finding: &DirContents) -> Result<()> {
        let parent = Path::new(path).parent();
        let may_create = self
            .options
            .creates_in
            .iter()
            .any(|place| parent == Some(place));
        if *finding == DirContents::Absent && !may_create {
            return Err(Error::usage(format!(
                "the drive {path} does not exist: check the path and that the disk is mounted, \
                 then create the directory"
            )));
        }
        Ok(())
    }

    /// Refuses to replace some drives in place and others at new paths, because the node could not tell which of the
    /// old, empty directories have a new disk and which are bare mount points.
    fn check_replacements(&self, unrecognised: &[(&String, DirContents)]) -> Result<()> {
        let awaited = (0..self.old_record.drives.len())
            .filter(|index| self.awaits_replacement(*index))
            .count();
        if self.new_path_count == 0 || self.new_path_count >= awaited {
            return Ok(());
        }

        for (path, finding) in unrecognised {
            let is_old_path = self
                .expected_at(path)
                .is_some_and(|index| self.awaits_replacement(index));
            if is_old_path && *finding == DirContents::Empty && self.options.given.contains(path) {
                return Err(Error::usage(format!(
                    "cannot tell whether {path} has a new disk or is a bare mount point: start \
                     without --replaces-drive and the new paths, and run `hamster drive replace` \
                     for each drive"
                )));
            }
        }
        Ok(())
    }

    /// Returns a new drive number if the directory should be formatted. Otherwise records why the
    /// directory is not used.
    fn assign_number_or_skip(&mut self, path: &String, finding: DirContents) -> Option<u32> {
        let expected = self.expected_at(path);
        let last_number = self.matching.record.last_number;
        let cause = match (finding, expected) {
            (DirContents::Unusable(cause), _) => cause,
            _ if self.is_vacant(path) && last_number < u16::MAX.into() => {
                return Some(last_number + 1);
            }
            _ if self.is_vacant(path) => "this node has used all of its drive numbers".to_owned(),
            (_, Some(index)) if self.is_removed(index) => format!(
                "drive {} was removed from there. Leave out this --drive flag, or run `hamster \
                 drive add {path}` if this is a new disk",
                self.drives()[index].number
            ),
            (_, Some(index)) if self.is_live(index) && self.drives()[index].is_unclaimed() => {
                format!(
                    "it was absent when the data directory was restored, and its directory was \
                     empty at startup. Mount the drive. Then stop the node, and repeat `hamster \
                     recover` or `hamster join --readmit` with --drive {path}; a restart is enough \
                     only if the node restored itself. If this is a new disk, run `hamster drive \
                     replace {} {path}`",
                    self.drives()[index].number
                )
            }
            (_, Some(index)) if self.is_live(index) && self.drives()[index].had_replace_flag => {
                format!(
                    "its directory is empty or absent. Mount the drive, or run `hamster drive \
                     replace {} {path}` if this is a new disk (--replaces-drive is ignored, \
                     because it may be left over from an earlier start)",
                    self.drives()[index].number
                )
            }
            (_, Some(index)) if self.awaits_replacement(index) && self.new_path_count > 0 => {
                format!(
                    "its directory is empty or absent, and another --drive may be its replacement. \
                     Leave out --drive {path}, or run `hamster drive replace {} {path}` if the new \
                     disk is mounted there",
                    self.drives()[index].number
                )
            }
            (_, Some(index)) if self.drives()[index].is_retired => {
                format!(
                    "its directory is empty or absent, and another drive replaces it. Leave out \
                     this --drive flag, or run `hamster drive add {path}` if this is a new disk"
                )
            }
            (_, Some(index)) => format!(
                "its directory is empty or absent. Mount the drive. If this is a new disk, run \
                 `hamster drive replace {0} {path}` or restart with --replaces-drive {0}",
                self.drives()[index].number
            ),
            (_, None) if self.matching.record.vacated.contains(path) => {
                format!(
                    "its drive has moved to another path. Change this --drive to the new path, or run \
                     `hamster drive add {path}` if this is a new disk"
                )
            }
            (_, None) => format!(
                "it is empty, and may be the bare mount point of the missing drive {}. Mount that \
                 drive and restart, or run `hamster drive add {path}` if this is a new disk",
                self.possibly_moved_drive()?
            ),
        };

        // Report the cause for the drive that was expected here, or else for the flag.
        match expected.filter(|index| !self.is_removed(*index)) {
            Some(index) => self.set_location(index, path, Presence::Missing(cause)),
            None if self.options.given.contains(path) => {
                self.matching.ignored_flags.push(IgnoredFlag::Drive {
                    path: path.clone(),
                    cause,
                });
            }
            None => {}
        }
        None
    }

    /// Decides whether the data directory is a drive, and adds, retires or reinstates its entry accordingly.
    fn match_data_dir(&mut self) {
        let is_named = self.options.names_data_dir;
        let has_no_other_flag = self.options.given.is_empty();
        let data_dir_index = self
            .drives()
            .iter()
            .rposition(|entry| entry.path.is_empty());
        let has_other_drives = self.matching.presence.contains(&Presence::Present);

        if let Some(index) = data_dir_index.filter(|index| !self.is_removed(*index)) {
            let entry = &mut self.matching.record.drives[index];
            // A default drive is retired once other drives are present, and returns to use if they are all absent and
            // no `--drive` is given. A data directory that a `--drive` names is never retired here.
            entry.is_default &= !is_named;
            entry.is_retired = if entry.is_default {
                has_other_drives || (entry.is_retired && !has_no_other_flag)
            } else {
                entry.is_retired && !is_named
            };
        } else if is_named
            && data_dir_index
                .is_some_and(|index| !self.is_replaced(index) && !self.drives()[index].is_retired)
        {
            self.matching
                .ignored_flags
                .push(IgnoredFlag::RemovedDataDir);
        } else if is_named
            || (has_no_other_flag && (0..self.drives().len()).all(|index| self.is_removed(index)))
        {
            let number = if data_dir_index.is_some() {
                self.matching.record.last_number + 1
            } else {
                0
            };
            // The stores of an earlier drive may still be there.
            let stores = data_dir_index.map_or(0, |index| self.drives()[index].stores);
            self.add(
                DriveEntry {
                    number,
                    stores,
                    is_default: !is_named,
                    ..DriveEntry::default()
                },
                Presence::Unmatched,
            );
        }
    }

    /// Retires one of the drives that `--replaces-drive` names for each new drive. Reports the remaining flags as
    /// ignored.
    fn retire_replaced(&mut self) {
        let added = self.drives().len() - self.old_record.drives.len();
        let mut replaced: Vec<usize> = (0..self.old_record.drives.len())
            .filter(|index| self.awaits_replacement(*index))
            .collect();

        // A new drive replaces the one whose path it has. The others are paired in order.
        let new_drives = &self.drives()[self.old_record.drives.len()..];
        replaced.sort_by_key(|index| {
            new_drives
                .iter()
                .all(|new| new.path != self.drives()[*index].path)
        });

        for (count, index) in replaced.into_iter().enumerate() {
            let entry = &mut self.matching.record.drives[index];
            entry.is_retired = count < added;
            if !entry.is_retired {
                self.matching
                    .ignored_flags
                    .push(IgnoredFlag::ReplacesDrive(entry.number));
            }
        }
    }
}

/// Returns the reason why a directory that holds a removed drive is not used.
pub fn removed_cause(number: u32) -> String {
    format!(
        "it holds drive {number}, which was removed or never used. Leave out this --drive flag, or \
         empty the directory to use it as a new drive"
    )
}

#[cfg(test)]
mod tests;
