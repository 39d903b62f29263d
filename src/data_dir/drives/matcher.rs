//! Decides which directory is which drive, from the record and from what each directory holds. A pure function.
//!
//! A directory is written only if it holds a drive of this node, or if it is empty and has never held one: an empty directory
//! where a drive was may be a bare mount point. The caller decides V11 and V13.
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
//! | V16 | as V2, but a drive has moved from there to elsewhere  | its flag was left in             | skip it                                            |
//! | V17 | as V5, but the flag is old, or another may be meant   | the old mount point is bare      | the drive is missing; nothing is written           |

use std::path::{Path, PathBuf};

use super::{DrivesRecord, IgnoredFlag, Known};
use crate::error::{Error, Result};

/// What a directory holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Finding {
    /// It does not exist.
    Absent,
    /// Nothing.
    Empty,
    /// A drive of this node, which this process has locked.
    Own { number: u32, nonce: u64 },
    /// Anything else, or it cannot be used: the cause, as the end of a sentence.
    Unusable(String),
}

/// What the operator has asked for, and what the metadata says.
#[derive(Clone, Copy)]
pub struct Wishes<'a> {
    /// The absolute paths of the `--drive` flags, except for the data directory.
    pub given: &'a [String],
    /// Whether a `--drive` names the data directory.
    pub names_data_dir: bool,
    /// The numbers of the drives that new ones replace.
    pub replaces: &'a [u32],
    /// The numbers of the drives that were removed.
    pub removed: &'a [u32],
    /// Who has named the paths.
    pub origin: Origin,
    /// The directories in which that of a new drive may be created.
    pub creates_in: &'a [PathBuf],
}

/// Who has named a path. It decides whether an empty directory there may become a drive.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// A `--drive` flag, which may have been left in after its drive was replaced or removed.
    Flag,
    /// An operator's `hamster drive add` or `replace`, just now.
    Command,
    /// The node itself, which has seen a missing drive there again. Nothing is formatted.
    TakeBack,
}

/// The answer of [`match_drives`].
#[derive(Debug)]
pub enum Decision {
    /// Make this directory the drive with this number, and ask again with the result as its finding.
    Format { path: String, number: u32 },
    /// All directories are decided.
    Matched(Matching),
}

/// Where a drive on record is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Whereabouts {
    /// No directory was matched with it. The data directory needs none.
    Unmatched,
    /// At its path.
    Present,
    /// Not at its path, for this cause.
    Missing(String),
}

/// The drives after the matching.
#[derive(Debug, PartialEq)]
pub struct Matching {
    /// The new record.
    pub record: DrivesRecord,
    /// For each drive on that record.
    pub whereabouts: Vec<Whereabouts>,
    /// The flags that have no effect.
    pub skipped: Vec<IgnoredFlag>,
}

/// Returns the directories that must be examined. The remembered ones come first, so that a drive wins over its copy.
pub fn paths_to_examine(record: &DrivesRecord, wishes: Wishes<'_>) -> Vec<String> {
    let in_use = |known: &&Known| !wishes.removed.contains(&known.number) && !known.is_unclaimed();
    let remembered = record.drives.iter().filter(in_use).map(|known| &known.path);
    let mut paths = Vec::new();
    for path in remembered.chain(wishes.given) {
        if !path.is_empty() && !paths.contains(path) {
            paths.push(path.clone());
        }
    }
    paths
}

/// Matches the `findings` in the [`paths_to_examine`] with the drives on record.
///
/// # Errors
/// A new drive's directory does not exist, a drive to replace has never existed, or the node would have no drive.
pub fn match_drives(
    before: &DrivesRecord,
    wishes: Wishes<'_>,
    findings: &[(String, Finding)],
) -> Result<Decision> {
    let whereabouts = vec![Whereabouts::Unmatched; before.drives.len()];
    let mut matcher = Matcher {
        before,
        wishes,
        new_paths: 0,
        matching: Matching {
            record: before.clone(),
            whereabouts,
            skipped: Vec::new(),
        },
    };
    let mut others = Vec::new();
    for (path, finding) in findings {
        match finding {
            Finding::Own { number, nonce } => {
                others.extend(
                    matcher
                        .recognise(path, *number, *nonce)
                        .err()
                        .map(|cause| (path, Finding::Unusable(cause))),
                );
            }
            other => others.push((path, other.clone())),
        }
    }
    let Matching {
        record,
        whereabouts,
        ..
    } = &mut matcher.matching;
    for (known, _) in record
        .drives
        .iter()
        .zip(&*whereabouts)
        .filter(|(_, it)| **it == Whereabouts::Present)
    {
        record.vacated.retain(|path| *path != known.path);
    }
    matcher.new_paths = matcher.count_new_paths(&others);
    matcher.check_flags(&others)?;
    for (path, finding) in others {
        if let Some(number) = matcher.explain(path, finding.clone()) {
            // Among drives that have traded places, a path may have become vacant only now.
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
        let warnings: Vec<String> = matching.skipped.iter().map(ToString::to_string).collect();
        return Err(Error::refused(format!(
            "this node has no drive: {}",
            warnings.join("; ")
        )));
    }
    Ok(Decision::Matched(matching))
}

struct Matcher<'a> {
    before: &'a DrivesRecord,
    wishes: Wishes<'a>,
    /// The number of paths that hold, or may be meant to hold, a replacement away from the path of
    /// the drive that it replaces.
    new_paths: usize,
    matching: Matching,
}

impl Matcher<'_> {
    fn drives(&self) -> &[Known] {
        &self.matching.record.drives
    }

    fn is_removed(&self, at: usize) -> bool {
        self.wishes.removed.contains(&self.drives()[at].number)
    }

    fn is_replaced(&self, at: usize) -> bool {
        self.wishes.replaces.contains(&self.drives()[at].number)
    }

    /// Uses a drive of this node, or returns why not.
    fn recognise(
        &mut self,
        path: &str,
        number: u32,
        nonce: u64,
    ) -> std::result::Result<(), String> {
        let found = self
            .drives()
            .iter()
            .position(|known| (known.number, known.nonce) == (number, nonce));
        let is_taken = self.drives().iter().any(|known| known.number == number);
        match found.filter(|at| !self.is_removed(*at)) {
            Some(at) if self.matching.whereabouts[at] == Whereabouts::Present => {
                return Err(format!("it holds a copy of drive {number}"));
            }
            Some(at) => {
                let former = self.drives()[at].path.clone();
                self.matching.record.vacated.push(former);
                self.settle(at, path, Whereabouts::Present);
            }
            None if number > self.before.last_number && !is_taken => {
                self.add(
                    Known {
                        number,
                        path: path.to_owned(),
                        nonce,
                        ..Known::default()
                    },
                    Whereabouts::Present,
                );
            }
            None => return Err(removed_cause(number)),
        }
        Ok(())
    }

    fn settle(&mut self, at: usize, path: &str, whereabouts: Whereabouts) {
        self.matching.record.drives[at].path = path.to_owned();
        self.matching.whereabouts[at] = whereabouts;
    }

    fn add(&mut self, known: Known, whereabouts: Whereabouts) {
        let record = &mut self.matching.record;
        record.last_number = record.last_number.max(known.number);
        record.drives.push(known);
        self.matching.whereabouts.push(whereabouts);
    }

    /// Returns the drive that belongs at a path: the last one that was there, or one that has traded places with that.
    fn expected_at(&self, path: &str) -> Option<usize> {
        let drives = self.drives();
        let is_unmatched = |at: &usize| self.matching.whereabouts[*at] == Whereabouts::Unmatched;
        let is_displaced = |at: &usize| {
            let mut others = (0..drives.len())
                .filter(|other| other != at && drives[*other].path == drives[*at].path);
            !self.is_removed(*at)
                && others.any(|other| self.matching.whereabouts[other] == Whereabouts::Present)
        };
        let mut were_here =
            (0..self.before.drives.len()).filter(|at| self.before.drives[*at].path == path);
        // A drive that was taken back has its path again, although its replacement came later.
        let live = were_here.clone().rfind(|at| self.is_live(*at));
        let was_here = live.or_else(|| were_here.next_back())?;
        Some(was_here)
            .filter(is_unmatched)
            .or_else(|| (0..drives.len()).filter(is_unmatched).find(is_displaced))
    }

    /// Whether `--replaces-drive` names this drive, and has not had its effect yet.
    fn awaits_replacement(&self, at: usize) -> bool {
        self.is_replaced(at) && self.is_live(at)
    }

    fn is_live(&self, at: usize) -> bool {
        !self.is_removed(at) && !self.drives()[at].is_retired
    }

    /// Whether the drive's `--replaces-drive` is left over from an earlier start.
    fn has_old_flag(&self, at: usize) -> bool {
        self.wishes.origin == Origin::Flag
            && self.is_replaced(at)
            && self.drives()[at].had_replace_flag
    }

    /// Records which drives this start's `--replaces-drive` flags name.
    fn remember_replace_flags(&mut self) {
        if self.wishes.origin != Origin::Flag {
            return;
        }
        for known in &mut self.matching.record.drives {
            known.had_replace_flag |= self.wishes.replaces.contains(&known.number);
        }
    }

    /// Computes [`Matcher::new_paths`], once the drives of this node have been recognised.
    ///
    /// A flag counts whatever its directory holds. If the new disk there cannot be used, the old
    /// drive's empty directory is still a bare mount point.
    fn count_new_paths(&self, others: &[(&String, Finding)]) -> usize {
        let added = self.drives()[self.before.drives.len()..].iter();
        let unmatched = others
            .iter()
            .map(|(path, _)| *path)
            .filter(|path| self.wishes.given.contains(path));
        let paths = added
            .map(|known| &known.path)
            .chain(unmatched)
            .filter(|path| self.expected_at(path).is_none_or(|at| !self.is_live(at)));
        let uses_data_dir = (0..self.drives().len())
            .any(|at| self.drives()[at].path.is_empty() && self.is_live(at));
        let adds_data_dir = self.wishes.names_data_dir && !uses_data_dir;
        paths.count() + usize::from(adds_data_dir)
    }

    /// Whether an empty directory at this path becomes a new drive.
    fn is_vacant(&self, path: &String) -> bool {
        let is_free = match self.expected_at(path) {
            // A `--replaces-drive` for such a drive has had its effect, and was left in.
            Some(at) if self.drives()[at].is_retired || self.is_removed(at) => {
                self.wishes.origin == Origin::Command
            }
            // Only a new flag says that the directory is a new disk, and not a bare mount point.
            Some(at) if self.has_old_flag(at) => false,
            // The replacement is at the new path if there is one.
            Some(at) => self.is_replaced(at) && self.new_paths == 0,
            None => !self.matching.record.vacated.contains(path),
        };
        is_free && self.wishes.origin != Origin::TakeBack && self.wishes.given.contains(path)
    }

    /// Refuses wrong flags before anything is written.
    fn check_flags(&self, others: &[(&String, Finding)]) -> Result<()> {
        if let Some(number) = self
            .wishes
            .replaces
            .iter()
            .find(|number| **number > self.matching.record.last_number)
        {
            return Err(Error::usage(format!(
                "--replaces-drive {number}: this node has no such drive (`hamster status` lists \
                 the drives)"
            )));
        }
        self.check_replacements(others)?;
        for (path, finding) in others {
            if self.is_vacant(path) {
                self.check_exists(path, finding)?;
            }
        }
        Ok(())
    }

    /// Refuses a new drive whose directory does not exist, unless it may be created there.
    fn check_exists(&self, path: &str, finding: &Finding) -> Result<()> {
        let parent = Path::new(path).parent();
        let may_create = self
            .wishes
            .creates_in
            .iter()
            .any(|place| parent == Some(place));
        if *finding == Finding::Absent && !may_create {
            return Err(Error::usage(format!(
                "the drive {path} does not exist: check the path and that the disk is mounted, \
                 then create the directory"
            )));
        }
        Ok(())
    }

    /// Refuses to replace some drives in place and others at new paths. Nothing would show which of
    /// the old, empty directories have a new disk, and which are bare mount points.
    fn check_replacements(&self, others: &[(&String, Finding)]) -> Result<()> {
        let awaited = (0..self.before.drives.len())
            .filter(|at| self.awaits_replacement(*at))
            .count();
        if self.new_paths == 0 || self.new_paths >= awaited {
            return Ok(());
        }
        for (path, finding) in others {
            let is_old_path = self
                .expected_at(path)
                .is_some_and(|at| self.awaits_replacement(at));
            if is_old_path && *finding == Finding::Empty && self.wishes.given.contains(path) {
                return Err(Error::usage(format!(
                    "cannot tell whether {path} has a new disk or is a bare mount point: start \
                     without --replaces-drive and the new paths, and run `hamster drive replace` \
                     for each drive"
                )));
            }
        }
        Ok(())
    }

    /// Records why a directory is not used. Returns a number instead if it is to become that drive.
    fn explain(&mut self, path: &String, finding: Finding) -> Option<u32> {
        let expected = self.expected_at(path);
        let last_number = self.matching.record.last_number;
        let cause = match (finding, expected) {
            (Finding::Unusable(cause), _) => cause,
            _ if self.is_vacant(path) && last_number < u16::MAX.into() => {
                return Some(last_number + 1);
            }
            _ if self.is_vacant(path) => "this node has used all of its drive numbers".to_owned(),
            (_, Some(at)) if self.is_removed(at) => format!(
                "drive {} was removed from there. Leave out its flag, or run `hamster drive add \
                 {path}` if this is a new disk",
                self.drives()[at].number
            ),
            (_, Some(at)) if self.is_live(at) && self.drives()[at].had_replace_flag => format!(
                "its directory is empty or absent. Mount the drive, or run `hamster drive replace \
                 {} {path}` if this is a new disk (--replaces-drive is ignored, because it may be \
                 left over from an earlier start)",
                self.drives()[at].number
            ),
            (_, Some(at)) if self.awaits_replacement(at) && self.new_paths > 0 => format!(
                "its directory is empty or absent, and another --drive may be its replacement. \
                 Leave out its flag, or run `hamster drive replace {} {path}` if the new disk is \
                 here",
                self.drives()[at].number
            ),
            (_, Some(at)) if self.drives()[at].is_retired => {
                format!(
                    "its directory is empty or absent, and another drive replaces it. Leave out \
                     its flag, or run `hamster drive add {path}` if this is a new disk"
                )
            }
            (_, Some(at)) => format!(
                "its directory is empty or absent. Mount the drive. If this is a new disk, run \
                 `hamster drive replace {0} {path}` or restart with --replaces-drive {0}",
                self.drives()[at].number
            ),
            (_, None) if self.matching.record.vacated.contains(path) => {
                format!(
                    "its drive has moved to another path. Change the flag, or run `hamster drive \
                     add {path}` if this is a new disk"
                )
            }
            (_, None) => return None,
        };
        match expected.filter(|at| !self.is_removed(*at)) {
            Some(at) => self.settle(at, path, Whereabouts::Missing(cause)),
            None if self.wishes.given.contains(path) => {
                self.matching.skipped.push(IgnoredFlag::Drive {
                    path: path.clone(),
                    cause,
                });
            }
            None => {}
        }
        None
    }

    fn match_data_dir(&mut self) {
        let is_named = self.wishes.names_data_dir;
        let has_no_other_flag = self.wishes.given.is_empty();
        let last = self
            .drives()
            .iter()
            .rposition(|known| known.path.is_empty());
        let has_others = self.matching.whereabouts.contains(&Whereabouts::Present);
        if let Some(at) = last.filter(|at| !self.is_removed(*at)) {
            let known = &mut self.matching.record.drives[at];
            known.is_default &= !is_named;
            known.is_retired = if known.is_default {
                has_others || (known.is_retired && !has_no_other_flag)
            } else {
                known.is_retired && !is_named
            };
        } else if is_named
            && last.is_some_and(|at| !self.is_replaced(at) && !self.drives()[at].is_retired)
        {
            self.matching.skipped.push(IgnoredFlag::RemovedDataDir);
        } else if is_named
            || (has_no_other_flag && (0..self.drives().len()).all(|at| self.is_removed(at)))
        {
            let number = if last.is_some() {
                self.matching.record.last_number + 1
            } else {
                0
            };
            // The stores of an earlier drive may still be there.
            let stores = last.map_or(0, |at| self.drives()[at].stores);
            self.add(
                Known {
                    number,
                    stores,
                    is_default: !is_named,
                    ..Known::default()
                },
                Whereabouts::Unmatched,
            );
        }
    }

    /// Retires one replaced drive for each new one.
    fn retire_replaced(&mut self) {
        let added = self.drives().len() - self.before.drives.len();
        let mut replaced: Vec<usize> = (0..self.before.drives.len())
            .filter(|at| self.awaits_replacement(*at))
            .collect();
        // A new drive replaces the one whose path it has. The others are paired in order.
        let new_drives = &self.drives()[self.before.drives.len()..];
        replaced.sort_by_key(|at| {
            new_drives
                .iter()
                .all(|new| new.path != self.drives()[*at].path)
        });
        for (count, at) in replaced.into_iter().enumerate() {
            let known = &mut self.matching.record.drives[at];
            known.is_retired = count < added;
            if !known.is_retired {
                self.matching
                    .skipped
                    .push(IgnoredFlag::ReplacesDrive(known.number));
            }
        }
    }
}

/// Says why a drive that was removed is not used.
pub fn removed_cause(number: u32) -> String {
    format!(
        "it holds drive {number}, which was removed or never used. Leave out its flag, or empty \
         the directory to use it as a new drive"
    )
}

#[cfg(test)]
mod tests;
