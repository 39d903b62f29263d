//! Names of the files of a [store](super). A segment's path follows from the store's number (`core`), and from the
//! segment's class and id, so that any core can open the segment.

use std::path::{Path, PathBuf};

use crate::format::SegmentClass;

/// The role of a file in a store's directory, which the prefix of its name shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FileRole {
    /// A log segment.
    Log,
    /// An extent segment.
    Extent,
    /// An emptied log segment that is kept for reuse.
    Free,
    /// A file that is still being filled. Startup removes it.
    New,
}

const PREFIXES: [(FileRole, &str); 4] = [
    (FileRole::Log, "log-"),
    (FileRole::Extent, "extent-"),
    (FileRole::Free, "free-"),
    (FileRole::New, "new-"),
];

/// Returns the directory of the store with the number `core`.
pub fn core_dir(drive_dir: &Path, core: usize) -> PathBuf {
    drive_dir.join(format!("core-{core:02}"))
}

/// Returns the path of a segment.
pub fn segment_path(drive_dir: &Path, core: usize, class: SegmentClass, segment: u32) -> PathBuf {
    let role = match class {
        SegmentClass::Log => FileRole::Log,
        SegmentClass::Extent => FileRole::Extent,
    };
    core_dir(drive_dir, core).join(file_name(role, segment))
}

pub(super) fn file_name(role: FileRole, segment: u32) -> String {
    let prefix = PREFIXES
        .iter()
        .find(|(prefix_role, _)| *prefix_role == role)
        .map_or("", |(_, prefix)| prefix);
    format!("{prefix}{segment:08x}.seg")
}

pub(super) fn parse(path: &Path) -> Option<(FileRole, u32)> {
    let stem = path.file_name()?.to_str()?.strip_suffix(".seg")?;
    PREFIXES
        .iter()
        .find_map(|(role, prefix)| Some((*role, parse_id(stem.strip_prefix(prefix)?)?)))
}

fn parse_id(digits: &str) -> Option<u32> {
    if digits.len() != 8 || digits.starts_with('+') {
        return None;
    }
    u32::from_str_radix(digits, 16).ok()
}

/// The ids of the first and last log segment in a *summary*, a file with copies of their footers. The ids form the
/// summary's file name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Span {
    pub(super) first: u32,
    pub(super) last: u32,
}

impl Span {
    pub(super) fn file_name(self) -> String {
        format!("summary-{:08x}-{:08x}.sum", self.first, self.last)
    }

    pub(super) fn parse(path: &Path) -> Option<Span> {
        let stem = path.file_name()?.to_str()?.strip_suffix(".sum")?;
        let (first, last) = stem.strip_prefix("summary-")?.split_once('-')?;
        let span = Span {
            first: parse_id(first)?,
            last: parse_id(last)?,
        };
        (span.first <= span.last).then_some(span)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_parse_back_and_foreign_files_are_ignored() {
        for role in [
            FileRole::Log,
            FileRole::Extent,
            FileRole::Free,
            FileRole::New,
        ] {
            assert_eq!(
                parse(Path::new(&file_name(role, 0xbeef))),
                Some((role, 0xbeef))
            );
        }
        for junk in [
            "log-1.seg",
            "log-0000000g.seg",
            "lost+found",
            "log-+0000001.seg",
            "log-00000001",
        ] {
            assert_eq!(parse(Path::new(junk)), None, "{junk}");
        }
    }
}
