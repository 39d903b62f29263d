//! Pairs the versions of a key at the source with their copies in Hamster. Does no I/O.
//!
//! A copy has a different id from its original, but the same time and size. It is a delete marker or the null version
//! if its original is.

use std::collections::{BTreeMap, VecDeque};

use hamster_node::changes::versions::{NULL, Version};

/// The differences between a key's versions at the source and in Hamster.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Comparison<'a> {
    /// Each version of the source that has a copy, with that copy.
    pub pairs: Vec<(&'a Version, &'a Version)>,
    /// The source's versions after the last one that has a copy, oldest first.
    pub new: Vec<&'a Version>,
    /// The source's earlier versions that have no copy. They cannot be imported, because a copy can only be appended to
    /// a key's versions.
    pub gaps: Vec<&'a Version>,
    /// The versions that only Hamster has.
    pub extra: Vec<&'a Version>,
}

/// The properties that a version shares with its copy.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct MatchKey {
    modified_ms: u64,
    size: u64,
    is_marker: bool,
    is_null: bool,
}

fn match_key(version: &Version) -> MatchKey {
    MatchKey {
        modified_ms: version.modified_ms,
        size: version.size,
        is_marker: version.is_marker,
        is_null: version.id == NULL,
    }
}

/// Compares a key's versions at the source with those in Hamster. Both lists are ordered oldest first.
pub fn compare<'a>(source: &'a [Version], target: &'a [Version]) -> Comparison<'a> {
    let mut unpaired: BTreeMap<_, VecDeque<usize>> = BTreeMap::new();
    for (index, version) in source.iter().enumerate() {
        unpaired
            .entry(match_key(version))
            .or_default()
            .push_back(index);
    }

    let mut comparison = Comparison::default();
    let mut has_copy = vec![false; source.len()];
    for copy in target {
        let original = unpaired.get_mut(&match_key(copy)).and_then(|candidates| {
            // Prefer the same ETag, which distinguishes versions written in the same second. It cannot be required,
            // because some copies get a different ETag.
            let same_etag = candidates
                .iter()
                .position(|index| source[*index].etag == copy.etag);
            candidates.remove(same_etag.unwrap_or(0))
        });
        match original {
            Some(index) => {
                has_copy[index] = true;
                comparison.pairs.push((&source[index], copy));
            }
            None => comparison.extra.push(copy),
        }
    }

    let first_new = has_copy
        .iter()
        .rposition(|is_copied| *is_copied)
        .map_or(0, |last| last + 1);
    comparison.gaps = source[..first_new]
        .iter()
        .zip(has_copy)
        .filter(|(_, is_copied)| !is_copied)
        .map(|(version, _)| version)
        .collect();
    comparison.new = source[first_new..].iter().collect();
    comparison
}

/// Whether two listings show the same versions of a key. Both are ordered oldest first. With `needs_proof`, both
/// listings must also include the tags.
pub fn has_same_versions(source: &[Version], target: &[Version], needs_proof: bool) -> bool {
    let is_same = |(original, copy): (&Version, &Version)| {
        let has_same_tags = match (&original.tags, &copy.tags) {
            (Some(original_tags), Some(copy_tags)) => original_tags == copy_tags,
            _ => original.is_marker || !needs_proof,
        };
        match_key(original) == match_key(copy)
            && !may_differ_in_content(original, copy, needs_proof)
            && has_same_tags
    };
    source.len() == target.len() && source.iter().zip(target).all(is_same)
}

/// Whether `original` may have replaced the version that `copy` was made from, although it has the same time and size.
///
/// Different ETags are weak evidence, because some copies get a different ETag. A replacement is also unlikely to have
/// the same time to the millisecond, unless its client set the time. So a replacement is suspected only if the caller
/// `needs_proof`, or if the source lists times in whole seconds.
pub fn may_differ_in_content(original: &Version, copy: &Version, needs_proof: bool) -> bool {
    original.etag != copy.etag && (needs_proof || original.modified_ms.is_multiple_of(1000))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is a version: its time, then its ETag, or `-` for a delete marker.
    fn parse_versions(text: &str) -> Vec<Version> {
        let version = |word: &str| {
            let modified_ms = word[..1].parse().unwrap();
            let etag = word[1..].to_owned();
            Version {
                id: word.to_owned(),
                modified_ms,
                is_marker: etag == "-",
                etag,
                ..Version::default()
            }
        };
        text.split_whitespace().map(version).collect()
    }

    #[test]
    fn versions_are_new_missing_or_extra() {
        for (source, target, expected) in [
            ("1a 2- 3b", "", ["1a 2- 3b", "", ""]),
            ("1a 2- 3b", "1a 2-", ["3b", "", ""]),
            ("1a 2- 3b", "1a 3b 4c", ["", "2-", "4c"]),
            ("1a 1a 1- 1-", "1a 1a 1-", ["1-", "", ""]),
            ("1a 1b", "1b", ["", "1a", ""]),
            ("1a 2b", "1x", ["2b", "", ""]),
            ("", "1a", ["", "", "1a"]),
        ] {
            let source = parse_versions(source);
            let target = parse_versions(target);
            let Comparison {
                new, gaps, extra, ..
            } = compare(&source, &target);
            let ids = |versions: Vec<&Version>| {
                versions
                    .iter()
                    .map(|it| it.id.as_str())
                    .collect::<Vec<_>>()
                    .join(" ")
            };
            assert_eq!([new, gaps, extra].map(ids), expected, "{source:?}");
        }
    }
}
