//! The usage and the quotas of prefixes (`s/prefix` rows): a tenant, such as `alice-*`, or a folder, such as
//! `home/alice/`.
//!
//! Rows sort by bucket and key, so a prefix covers one contiguous range of each kind of row. Tenants cannot be nested,
//! and neither can folders. A write therefore changes at most three records: those of its bucket, its tenant and its
//! folder. A prefix's record exists independently of any bucket, so deleting a bucket does not remove the quota.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Bound, ControlFlow};

use super::{Quota, Usage};
use crate::Result;
use crate::error::corrupt;
use crate::limits::QUOTA_PREFIXES_MAX;
use crate::state::apply::Transaction;
use crate::state::command::Outcome;
use crate::state::key::{self, Name};
use crate::state::kv::Reader;
use crate::state::record::{Bytes16, Record};

/// The keys or the buckets that one record covers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum QuotaPrefix {
    /// All buckets whose names begin with this text.
    Tenant(String),
    /// The keys of one bucket that begin with `folder`, which ends with a slash.
    Folder {
        /// The bucket's name.
        bucket: String,
        /// The folder, without the bucket's name.
        folder: String,
    },
}

impl QuotaPrefix {
    /// Parses `PREFIX*` or `BUCKET/FOLDER/`. Returns `None` for any other text, and for a prefix that cannot be part of
    /// a row key.
    pub fn parse(text: &str) -> Option<QuotaPrefix> {
        let Some((bucket, folder)) = text.split_once('/') else {
            let prefix = text.strip_suffix('*')?;
            let is_valid = prefix.is_empty() || key::check_bucket(prefix).is_ok();
            return is_valid.then(|| QuotaPrefix::Tenant(prefix.to_owned()));
        };

        let is_valid = folder.ends_with('/') && Name::new(bucket, folder).is_ok();
        is_valid.then(|| QuotaPrefix::Folder {
            bucket: bucket.to_owned(),
            folder: folder.to_owned(),
        })
    }

    /// Returns the row key of the prefix's record. The key ends with 0xff, which is greater than any byte of UTF-8. A
    /// seek to any name within the prefix therefore finds this row first.
    pub fn row(&self) -> Vec<u8> {
        let mut row = self.seek_key();
        row.push(0xff);
        row
    }

    /// Returns the start of each range of rows that the prefix is charged for.
    pub(crate) fn charged_rows(&self) -> Vec<Vec<u8>> {
        let mut tables: Vec<&[u8]> = vec![
            &[key::TAG_VERSION],
            &[key::TAG_UPLOAD],
            &[key::TAG_UNDO_RECORD],
            &[key::TAG_RETAINED_BLOB],
        ];
        let suffix = match self {
            QuotaPrefix::Tenant(prefix) => {
                tables.push(&[key::TAG_BUCKET]);
                prefix.clone()
            }
            QuotaPrefix::Folder { bucket, folder } => format!("{bucket}\0{folder}"),
        };

        let starts = tables.into_iter();
        starts
            .map(|table| [table, suffix.as_bytes()].concat())
            .collect()
    }

    fn seek_key(&self) -> Vec<u8> {
        let (bucket, text) = self.parts();
        seek_key(bucket, text)
    }

    /// Returns the bucket, which is empty for a tenant, and the text with which the covered names begin.
    fn parts(&self) -> (&str, &str) {
        match self {
            QuotaPrefix::Tenant(prefix) => ("", prefix),
            QuotaPrefix::Folder { bucket, folder } => (bucket, folder),
        }
    }
}

impl fmt::Display for QuotaPrefix {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            QuotaPrefix::Tenant(prefix) => write!(out, "{prefix}*"),
            QuotaPrefix::Folder { bucket, folder } => write!(out, "{bucket}/{folder}"),
        }
    }
}

/// The usage and the quota of a prefix.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct PrefixRecord {
    /// The [`QuotaPrefix`], as text.
    #[prost(string, tag = "1")]
    pub prefix: String,
    /// The id of the command that created the record. It distinguishes the record from an earlier record of the same
    /// prefix.
    #[prost(message, required, tag = "2")]
    pub id: Bytes16,
    /// The usage. Until `is_counted` is set, this holds only the change since the record was created.
    #[prost(message, required, tag = "3")]
    pub usage: Usage,
    /// Whether the rows that are older than the record have been counted.
    #[prost(bool, tag = "4")]
    pub is_counted: bool,
    /// The quota.
    #[prost(message, required, tag = "5")]
    pub quota: Quota,
}

impl PrefixRecord {
    /// Returns the prefix that the record covers.
    pub fn quota_prefix(&self) -> Result<QuotaPrefix> {
        QuotaPrefix::parse(&self.prefix).ok_or(corrupt(Self::NAME, "its prefix is malformed"))
    }

    /// Whether the history has reached this multiple of its limit.
    pub(super) fn is_history_beyond(&self, multiple: u64) -> bool {
        let limit_bytes = self.quota.history_limit_bytes().saturating_mul(multiple);
        limit_bytes > 0 && self.usage.at_least_zero().history_bytes >= limit_bytes
    }
}

impl Record for PrefixRecord {
    const NAME: &'static str = "prefix record";
}

/// Creates or deletes the record of a prefix, or changes the given limits. A value of 0 removes the limit.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangePrefix {
    /// The [`QuotaPrefix`], as text.
    #[prost(string, tag = "1")]
    pub prefix: String,
    /// See [`Quota::bytes`].
    #[prost(uint64, optional, tag = "2")]
    pub bytes: Option<u64>,
    /// See [`Quota::objects`].
    #[prost(uint64, optional, tag = "3")]
    pub objects: Option<u64>,
    /// See [`Quota::buckets`].
    #[prost(uint64, optional, tag = "4")]
    pub buckets: Option<u64>,
    /// See [`Quota::history_bytes`].
    #[prost(uint64, optional, tag = "5")]
    pub history_bytes: Option<u64>,
    /// Whether the command deletes the record.
    #[prost(bool, tag = "6")]
    pub removes: bool,
}

impl ChangePrefix {
    pub(crate) fn describe(&self) -> Option<String> {
        let action = if self.removes { "remove" } else { "change" };
        Some(format!("{action} the quota of {}", self.prefix))
    }
}

/// Adds the usage of the rows that existed before a prefix's record was created, which completes the record.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct CountPrefix {
    /// The [`QuotaPrefix`], as text.
    #[prost(string, tag = "1")]
    pub prefix: String,
    /// The [`PrefixRecord::id`] of the record that was counted. The command is refused if the prefix now has a
    /// different record.
    #[prost(message, required, tag = "2")]
    pub id: Bytes16,
    /// The usage when the record was created.
    #[prost(message, required, tag = "3")]
    pub initial: Usage,
}

/// Why a prefix cannot get a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PrefixRefusal {
    /// The prefix contains this other prefix, or lies within it.
    Overlaps(String),
    /// The cluster already has [`QUOTA_PREFIXES_MAX`] records.
    TooMany,
}

/// Returns the records of the tenant and of the folder that contain a key. This takes two seeks.
pub(crate) fn containing(rows: &impl Reader, name: Name<'_>) -> Result<Vec<PrefixRecord>> {
    let mut records = Vec::new();
    for start in [
        seek_key("", name.bucket()),
        seek_key(name.bucket(), name.key()),
    ] {
        if let Some((prefix, record)) = first_from(rows, &start)?
            && start.starts_with(&prefix)
        {
            records.push(record);
        }
    }
    Ok(records)
}

/// Returns the first record at or after `start`, with its [`seek_key`].
fn first_from(rows: &impl Reader, start: &[u8]) -> Result<Option<(Vec<u8>, PrefixRecord)>> {
    let mut first = None;
    rows.scan(start, &key::prefix_end(key::PREFIXES), &mut |row, value| {
        let without_end = &row[..row.len() - 1];
        first = Some((without_end.to_vec(), PrefixRecord::from_row(value)?));
        Ok(ControlFlow::Break(()))
    })?;
    Ok(first)
}

/// Returns the row key from which to look for the prefix that contains `text`. The bucket is empty for tenants.
fn seek_key(bucket: &str, text: &str) -> Vec<u8> {
    [key::PREFIXES, bucket.as_bytes(), &[0], text.as_bytes()].concat()
}

/// A prefix's record in memory.
struct CachedPrefix {
    row: Vec<u8>,
    record: PrefixRecord,
    /// Whether the record differs from its row.
    is_changed: bool,
}

/// The tenants, or the folders of one bucket, by their text. None of them contains another.
type Siblings = BTreeMap<String, CachedPrefix>;

/// The records of all prefixes. Apply keeps them in memory, so that a write need not search the store for its tenant
/// and folder.
#[derive(Default)]
pub(crate) struct Prefixes {
    /// The folders by their bucket, and the tenants under the empty name.
    by_bucket: BTreeMap<String, Siblings>,
    count: usize,
    /// The [parts](QuotaPrefix::parts) of the prefixes whose records must be written.
    changed: Vec<(String, String)>,
}

impl Prefixes {
    /// Reads all records.
    pub(crate) fn load(rows: &impl Reader) -> Result<Prefixes> {
        let mut prefixes = Prefixes::default();
        let end = key::prefix_end(key::PREFIXES);
        rows.scan(key::PREFIXES, &end, &mut |_, value| {
            let record = PrefixRecord::from_row(value)?;
            prefixes.insert(&record.quota_prefix()?, record);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(prefixes)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the record of a bucket's tenant.
    pub(super) fn tenant_of(&self, bucket: &str) -> Option<&PrefixRecord> {
        self.find("", bucket)
    }

    /// Returns the records of the tenant and the folder that contain a key.
    pub(super) fn containing(&self, name: Name<'_>) -> impl Iterator<Item = &PrefixRecord> {
        let folder = self.find(name.bucket(), name.key());
        self.tenant_of(name.bucket()).into_iter().chain(folder)
    }

    /// Adds to the usage of a bucket's tenant.
    pub(super) fn count_in_tenant(&mut self, bucket: &str, change: Usage) {
        self.count("", bucket, change);
    }

    /// Adds to the usage of the tenant and the folder that contain a key.
    pub(super) fn count_in_both(&mut self, name: Name<'_>, change: Usage) {
        self.count_in_tenant(name.bucket(), change);
        self.count(name.bucket(), name.key(), change);
    }

    /// Returns the rows of the records that have changed since the last call.
    pub(super) fn take_changed(&mut self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut rows = Vec::new();
        for (bucket, text) in self.changed.drain(..) {
            let siblings = self.by_bucket.get_mut(&bucket);
            if let Some(cached) = siblings.and_then(|siblings| siblings.get_mut(&text)) {
                cached.is_changed = false;
                rows.push((cached.row.clone(), cached.record.to_row()));
            }
        }
        rows
    }

    /// Returns the record of the prefix that contains `name`. Siblings are never nested, so the only candidate is the
    /// last prefix that sorts at or before `name`.
    fn find(&self, bucket: &str, name: &str) -> Option<&PrefixRecord> {
        let mut candidates = self.by_bucket.get(bucket)?.range::<str, _>(up_to(name));
        let (text, cached) = candidates.next_back()?;
        name.starts_with(text).then_some(&cached.record)
    }

    fn count(&mut self, bucket: &str, name: &str, change: Usage) {
        let Some(siblings) = self.by_bucket.get_mut(bucket) else {
            return;
        };
        let Some((text, cached)) = siblings.range_mut::<str, _>(up_to(name)).next_back() else {
            return;
        };
        if !name.starts_with(text) {
            return;
        }

        cached.record.usage = cached.record.usage + change;
        if !cached.is_changed {
            cached.is_changed = true;
            self.changed.push((bucket.to_owned(), text.clone()));
        }
    }

    fn get(&self, prefix: &QuotaPrefix) -> Option<&PrefixRecord> {
        let (bucket, text) = prefix.parts();
        Some(&self.by_bucket.get(bucket)?.get(text)?.record)
    }

    /// Returns a record that contains the prefix, or that the prefix contains.
    fn overlapping(&self, prefix: &QuotaPrefix) -> Option<&PrefixRecord> {
        let (bucket, text) = prefix.parts();
        let from = (Bound::Included(text), Bound::Unbounded);
        match self.by_bucket.get(bucket)?.range::<str, _>(from).next() {
            Some((inner, cached)) if inner.starts_with(text) => Some(&cached.record),
            _ => self.find(bucket, text),
        }
    }

    /// Adds or replaces a cached record. The record must equal its stored row.
    fn insert(&mut self, prefix: &QuotaPrefix, record: PrefixRecord) {
        let (bucket, text) = prefix.parts();
        let cached = CachedPrefix {
            row: prefix.row(),
            record,
            is_changed: false,
        };

        let siblings = self.by_bucket.entry(bucket.to_owned()).or_default();
        if siblings.insert(text.to_owned(), cached).is_none() {
            self.count += 1;
        }
    }

    fn remove(&mut self, prefix: &QuotaPrefix) {
        let (bucket, text) = prefix.parts();
        let Some(siblings) = self.by_bucket.get_mut(bucket) else {
            return;
        };

        if siblings.remove(text).is_some() {
            self.count -= 1;
        }
        if siblings.is_empty() {
            self.by_bucket.remove(bucket);
        }
    }
}

fn up_to(name: &str) -> (Bound<&str>, Bound<&str>) {
    (Bound::Unbounded, Bound::Included(name))
}

impl<R: Reader> Transaction<'_, R> {
    pub(crate) fn change_prefix(&mut self, command: &ChangePrefix) -> Outcome {
        let Some(prefix) = QuotaPrefix::parse(&command.prefix) else {
            return Outcome::InvalidKey;
        };

        let prefixes = &mut self.applier.prefixes;
        if command.removes {
            prefixes.remove(&prefix);
            self.rows.delete(prefix.row());
            return Outcome::Done;
        }

        let mut record = if let Some(record) = prefixes.get(&prefix) {
            record.clone()
        } else if let Some(other) = prefixes.overlapping(&prefix) {
            return Outcome::PrefixRefused(PrefixRefusal::Overlaps(other.prefix.clone()));
        } else if prefixes.count >= QUOTA_PREFIXES_MAX {
            return Outcome::PrefixRefused(PrefixRefusal::TooMany);
        } else {
            PrefixRecord {
                prefix: command.prefix.clone(),
                id: self.command_id,
                ..PrefixRecord::default()
            }
        };

        let old = record.quota;
        record.quota = Quota {
            bytes: command.bytes.unwrap_or(old.bytes),
            objects: command.objects.unwrap_or(old.objects),
            buckets: command.buckets.unwrap_or(old.buckets),
            history_bytes: command.history_bytes.unwrap_or(old.history_bytes),
        };
        self.put_prefix(&prefix, record);
        Outcome::Done
    }

    pub(crate) fn count_prefix(&mut self, command: &CountPrefix) -> Outcome {
        let Some(prefix) = QuotaPrefix::parse(&command.prefix) else {
            return Outcome::InvalidKey;
        };
        let mut record = match self.applier.prefixes.get(&prefix) {
            Some(record) if record.id == command.id && !record.is_counted => record.clone(),
            _ => return Outcome::RecordChanged,
        };

        engine::reach!("prefix-counted");
        record.usage = record.usage + command.initial;
        record.is_counted = true;
        self.put_prefix(&prefix, record);
        Outcome::Done
    }

    fn put_prefix(&mut self, prefix: &QuotaPrefix, record: PrefixRecord) {
        self.rows.put(prefix.row(), record.to_row());
        self.applier.prefixes.insert(prefix, record);
    }
}
