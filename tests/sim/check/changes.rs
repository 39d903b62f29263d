//! Checks that the delivered notifications equal the committed changes apart from repetitions, and that the replica has
//! converged. What was committed is known from the client's responses and from the bucket's rows, not from the change
//! log.

use std::collections::{BTreeMap, BTreeSet};

use raft::state::key::{RowKey, decode};
use raft::state::kv::MemoryKv;
use raft::state::record::{Bytes16, Record, VersionRecord};

use super::each_row;
use crate::destinations::{Destinations, tag_of};

/// The bucket whose changes are delivered and replicated.
pub const BUCKET: &str = "logged";
/// The key whose noncurrent versions expire.
pub const AGING_KEY: &str = "aging";

/// A change of a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Creation,
    Tagging,
    Removal,
}

/// A change, with the key and the id of its version.
pub type Change = (String, Bytes16, Kind);

/// What the client has done, and what a watcher has seen.
#[derive(Default)]
pub struct Ledger {
    /// The acknowledged changes, in order. The removal of a version that may have been gone is not among them.
    pub acknowledged: Vec<Change>,
    /// The changes of known versions that may have been committed.
    pub uncertain: Vec<Change>,
    /// Whether the replication rule was acknowledged.
    pub replicates: bool,
    /// Whether it deletes versions.
    pub deletes_versions: bool,
    /// For each time that a watcher has watched without a reported gap: its first cursor, its last, and those of its
    /// changes.
    pub watched: Vec<(String, String, Vec<String>)>,
}

type Versions = BTreeMap<(String, Bytes16), VersionRecord>;

fn versions(kv: &MemoryKv) -> Result<Versions, String> {
    let mut versions = Versions::new();
    each_row(kv, |row, value| {
        if let RowKey::Newest(name) | RowKey::Version(name, _) = decode(row)?
            && name.bucket() == BUCKET
        {
            let version = VersionRecord::from_row(value)?;
            versions.insert((name.key().to_owned(), version.version_id), version);
        }
        Ok(())
    })?;
    Ok(versions)
}

/// Returns the delivered changes by sequencer. Also returns those that first arrived after a later change of their key.
fn delivered(
    destinations: &Destinations,
) -> Result<(BTreeMap<String, Change>, Vec<Change>), String> {
    let mut late = Vec::new();
    let mut changes = BTreeMap::new();
    let mut last_of_key = BTreeMap::new();
    for message in &destinations.messages {
        let field = |name: &str| {
            let (_, rest) = message.record.split_once(&format!("\"{name}\":\""))?;
            rest.split('"').next()
        };
        let parsed = || {
            let kind = match field("eventName")? {
                "ObjectCreated:Put" | "ObjectRemoved:DeleteMarkerCreated" => Kind::Creation,
                "ObjectTagging:Put" => Kind::Tagging,
                "ObjectRemoved:Delete" | "LifecycleExpiration:Delete" => Kind::Removal,
                _ => return None,
            };
            Some((
                field("sequencer")?,
                (
                    field("key")?.to_owned(),
                    Bytes16::from_hex(field("versionId")?)?,
                    kind,
                ),
            ))
        };
        let (sequencer, change) =
            parsed().ok_or_else(|| format!("the webhook has got {}", message.record))?;
        match changes.insert(sequencer.to_owned(), change.clone()) {
            Some(earlier) if earlier != change => {
                return Err(format!("{earlier:?} and {change:?} have one sequencer"));
            }
            None if last_of_key.get(&change.0) > Some(&sequencer) => late.push(change),
            None => {
                last_of_key.insert(change.0, sequencer);
            }
            Some(_) => {}
        }
    }
    Ok((changes, late))
}

/// Checks the notifications, of which the cluster has reported `missed` as dropped.
///
/// # Errors
/// A change was invented, reordered, or lost without a report.
pub fn check_notifications(
    kv: &MemoryKv,
    ledger: &Ledger,
    destinations: &Destinations,
    missed: u64,
) -> Result<(), String> {
    let stored = versions(kv)?;
    let (delivered, late) = delivered(destinations)?;
    let mut known: BTreeSet<(String, Bytes16)> = stored.keys().cloned().collect();
    known.extend(
        ledger
            .acknowledged
            .iter()
            .map(|(key, id, _)| (key.clone(), *id)),
    );
    // Such a version may have expired before anyone has learnt its id.
    known.extend(
        delivered
            .values()
            .filter(|(key, ..)| key == AGING_KEY)
            .map(|(key, id, _)| (key.clone(), *id)),
    );
    let count = |changes: &[Change], change: &Change| {
        changes.iter().filter(|other| *other == change).count()
    };
    let mut unexplained: Vec<Change> = delivered.values().cloned().collect();
    let mut lacking = Vec::new();
    for version in known {
        let is_gone = !stored.contains_key(&version);
        for kind in [Kind::Creation, Kind::Tagging, Kind::Removal] {
            let change = (version.0.clone(), version.1, kind);
            let (least, optional) = match kind {
                Kind::Creation => (1, 0),
                Kind::Tagging => (
                    count(&ledger.acknowledged, &change),
                    count(&ledger.uncertain, &change),
                ),
                Kind::Removal => (is_gone.into(), 0),
            };
            let found = count(&unexplained, &change);
            if found <= least + optional {
                unexplained.retain(|other| *other != change);
            }
            lacking.extend(std::iter::repeat_n(change, least.saturating_sub(found)));
        }
    }
    if let Some(change) = unexplained.first() {
        return Err(format!(
            "the webhook has got {change:?} more often than it was committed"
        ));
    }
    if lacking.len() as u64 > missed {
        return Err(format!(
            "the webhook lacks {lacking:?}, and {missed} changes are reported as missed"
        ));
    }
    // A node that was paused may still send a change that its successor has reported as missed.
    if (lacking.len() + late.len()) as u64 > missed {
        return Err(format!(
            "{late:?} arrived after later changes of their keys, and {missed} changes are reported as missed"
        ));
    }
    let mut in_order = delivered.values();
    if missed == 0
        && let Some(change) = ledger
            .acknowledged
            .iter()
            .find(|change| !in_order.any(|other| other == *change))
    {
        return Err(format!(
            "the sequencer of {change:?} is not greater than that of an earlier change"
        ));
    }
    for (first, last, seen) in &ledger.watched {
        let mut in_span = delivered
            .keys()
            .filter(|sequencer| *sequencer > first && *sequencer <= last);
        if !seen.is_sorted_by(|earlier, later| earlier < later)
            || !in_span.all(|sequencer| seen.contains(sequencer))
        {
            return Err(format!(
                "a watcher has seen only {seen:?} between {first} and {last}"
            ));
        }
    }
    Ok(())
}

/// Checks the replica of a rule that has no work left, and has reported `missed` changes as dropped.
///
/// # Errors
/// The replica lacks a version or a change, or has lost a version that it should keep.
pub fn check_replica(
    kv: &MemoryKv,
    ledger: &Ledger,
    destinations: &Destinations,
    missed: u64,
) -> Result<(), String> {
    let stored = versions(kv)?;
    let mut attempts = ledger.acknowledged.iter().chain(&ledger.uncertain);
    let removed: Vec<&Change> = attempts
        .clone()
        .filter(|(.., kind)| *kind == Kind::Removal)
        .collect();
    for id in &destinations.deleted {
        if !ledger.deletes_versions || !removed.iter().any(|(_, removed, _)| removed == id) {
            return Err(format!(
                "{} was deleted at the replica, although no rule and no client has asked",
                id.to_hex()
            ));
        }
    }
    for ((key, id), version) in &stored {
        let copy = destinations.copy_of(key, *id);
        let is_needed = !(destinations.keeps_arrival_order && version.is_delete_marker());
        if is_needed && copy.is_none_or(|copy| copy.tag != tag_of(version)) {
            return Err(format!(
                "the replica has {copy:?} for {key} {} with the tag {:?}",
                id.to_hex(),
                tag_of(version)
            ));
        }
        let is_newest = stored
            .keys()
            .all(|(other, other_id)| other != key || other_id <= id);
        let last = destinations
            .copies
            .get(key)
            .and_then(|copies| copies.last());
        let visible = last
            .filter(|copy| !copy.version.is_delete_marker)
            .map(|copy| copy.version.version_id);
        let has_removals = removed.iter().any(|(other, ..)| other == key);
        if is_newest && !has_removals && visible != (!version.is_delete_marker()).then_some(*id) {
            return Err(format!(
                "the current version of {key} is {}, but the replica shows {last:?}",
                id.to_hex()
            ));
        }
    }
    if ledger.deletes_versions && missed == 0 {
        let is_left = |(key, id, _): &&&Change| {
            !stored.contains_key(&(key.clone(), *id)) && destinations.copy_of(key, *id).is_some()
        };
        if let Some(change) = removed.iter().find(is_left) {
            return Err(format!("the replica has not followed {change:?}"));
        }
    }
    let has_expired_early =
        |(key, id, _): &&Change| key == AGING_KEY && destinations.copy_of(key, *id).is_none();
    match attempts.find(has_expired_early) {
        Some(change) if destinations.replacements == 0 => {
            Err(format!("{change:?} has expired before it was replicated"))
        }
        _ => Ok(()),
    }
}
