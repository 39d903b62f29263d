//! The names of views. A name consists of a *stem*, which identifies the bucket, then `--at-`, then a time.
//!
//! A bucket's name is always a valid stem. Clients reject names of over 63 characters, though, so a bucket with a long
//! name also has a *short stem*: the start of its name, a digest of the whole name, and a hyphen.
//!
//! Invariants:
//! - No bucket's name ends with a hyphen, so nobody can take over a short stem by creating a bucket with that name.
//! - The digest has 80 bits, so nobody can find another name that has the same short stem as a given one.

use raft::state::catalog::history::view::{NAME_INFIX, split_name};
use sha2::{Digest, Sha256};

use super::view::View;
use super::{Exchange, no_such_bucket};
use crate::error::{Code, S3Result};
use crate::http::time::{amz_date, parse_amz_date};
use crate::iam::principal::Principal;
use crate::name::BucketName;

/// The longest stem with which the name of a view has at most 63 characters.
const STEM_BYTES_MAX: usize = 63 - "--at-20270102t140000z".len();
/// The number of hexadecimal digits of the digest in a short stem.
const DIGEST_DIGITS: usize = 20;
/// How much of a bucket's name fits into a short stem, beside the digest and two hyphens.
const START_BYTES: usize = STEM_BYTES_MAX - DIGEST_DIGITS - 2;

/// Returns the name of a bucket's view at `second` (seconds since 1970). The name has at most 63 characters.
pub fn view_name(bucket: &str, second: u64) -> String {
    view_name_with_stem(&view_stem(bucket), second)
}

/// Returns the name of the view at `second`, with the given stem.
pub fn view_name_with_stem(stem: &str, second: u64) -> String {
    let time = String::from_utf8_lossy(&amz_date(second)).to_ascii_lowercase();
    [stem, NAME_INFIX, &time].concat()
}

/// Returns the stem of a bucket's views that all clients accept: the bucket's name, or its short stem if the name is
/// too long.
pub fn view_stem(bucket: &str) -> String {
    let start = match bucket.get(..START_BYTES) {
        Some(start) if bucket.len() > STEM_BYTES_MAX => start,
        _ => return bucket.to_owned(),
    };

    // A hyphen must not follow a dot.
    let start = start.trim_end_matches('.');
    let digest = hex::encode(&Sha256::digest(bucket)[..DIGEST_DIGITS / 2]);
    format!("{start}-{digest}-")
}

/// Returns the start of the bucket's name in a short stem; `None` if the stem does not have that form.
fn start_in_short_stem(stem: &str) -> Option<&str> {
    let (start, digest) = stem.strip_suffix('-')?.rsplit_once('-')?;
    let is_short_stem =
        (START_BYTES - 1..=START_BYTES).contains(&start.len()) && digest.len() == DIGEST_DIGITS;
    is_short_stem.then_some(start)
}

/// A name that has the form of a view, and whose bucket has not been looked up yet.
pub(crate) struct ViewName {
    pub(crate) name: BucketName,
    stem: String,
    /// Seconds since 1970.
    second: u64,
}

impl ViewName {
    /// Returns `None` if the name does not have the form of a view.
    pub(crate) fn parse(name: &BucketName) -> S3Result<Option<ViewName>> {
        let Some((stem, time)) = split_name(name.as_str()) else {
            return Ok(None);
        };
        let Some(second) = parse_amz_date(time.to_ascii_uppercase().as_bytes()) else {
            return Err(Code::InvalidBucketName
                .with(format!(
                    "{time} is not a valid time. Give the date and the time in UTC, as in \
                     20270102t140000z."
                ))
                .field("BucketName", name.as_str()));
        };
        Ok(Some(ViewName {
            name: name.clone(),
            stem: stem.to_owned(),
            second,
        }))
    }

    /// Finds the bucket that the stem identifies. For a short stem this scans the buckets, but costs less than a
    /// ListBuckets, which every key may send.
    pub(crate) async fn find(self, ex: &Exchange<'_, '_>) -> S3Result<View> {
        let bucket = match start_in_short_stem(&self.stem) {
            None => self.stem,
            // An anonymous caller may not read any view, and must not be able to cause a scan.
            Some(_) if ex.access.principal == Principal::Anonymous => {
                return Err(Code::AccessDenied.into());
            }
            Some(start) => {
                let stem = self.stem.clone();
                let has_stem = move |bucket: &str| view_stem(bucket) == stem;
                let found = ex.service.metadata.find_bucket(start, has_stem).await?;
                found.ok_or_else(|| no_such_bucket(self.name.as_str()))?
            }
        };

        Ok(View {
            name: self.name,
            bucket: BucketName::parse(&bucket)?,
            second: self.second,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_798_898_400;

    #[test]
    fn a_name_of_up_to_42_characters_is_its_own_stem() {
        assert_eq!(view_name("photos", SECOND), "photos--at-20270102t140000z");

        let longest = "a".repeat(42);
        assert_eq!(view_stem(&longest), longest);
        assert_eq!(start_in_short_stem(&longest), None);
    }

    /// Scripts and the settings of backup programs contain these names.
    #[test]
    fn the_short_stem_is_frozen() {
        assert_eq!(
            view_name("example-prod-eu-west-1-123456789012-backups", SECOND),
            "example-prod-eu-west-03acaa67bbb21b82821f---at-20270102t140000z"
        );
    }

    #[test]
    fn a_short_stem_makes_a_valid_name_for_a_view_but_not_for_a_bucket() {
        let mut stems = std::collections::BTreeSet::new();
        for length in 43..=63 {
            for position in 1..length - 1 {
                for separator in [".", "-"] {
                    let mut bucket = "a".repeat(length);
                    bucket.replace_range(position..=position, separator);

                    let name = view_name(&bucket, SECOND);
                    assert!(
                        name.len() <= 63 && BucketName::parse(&name).is_ok(),
                        "{name}"
                    );

                    let stem = view_stem(&bucket);
                    assert!(BucketName::parse(&stem).is_err(), "{stem}");
                    assert_eq!(split_name(&name).unwrap().0, stem);
                    assert!(bucket.starts_with(start_in_short_stem(&stem).unwrap()));
                    assert!(stems.insert(stem), "{bucket}");
                }
            }
        }
    }
}
