//! Feeds the replicator from listings of the bucket.
//!
//! A *walk* is one pass over the bucket's keys, alongside a listing of the replica. It serves either a *scan*, which
//! copies the versions that the change log does not announce, or a verification.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

use engine::io::{Semaphore, now, sleep, unix_ms, yield_if_needed};
use futures_lite::future;
use raft::limits::JOB_BATCH;
use raft::metadata::ListQuery;
use raft::state::catalog::list::Listed;
use raft::state::record::{DeferredRecord, DeferredState, Scan, VersionCount, VersionSummary};

use super::compare::{ListedCopies, Original};
use super::{Entry, Replicator, estimate, verify};
use crate::changes::PAUSE_FACTOR;
use crate::changes::destination::ReplicaKind;
use crate::changes::queues::Courier;
use crate::changes::versions::{KeyVersions, Version};
use crate::changes::worker::{Condition, Forever, Stop, with_retries};
use crate::limits::{REPLICA_PROBE_INTERVAL, SCANNED_COPY_CONCURRENCY};

/// The maximum number of keys that are remembered as copied ahead of the scan.
const CAUGHT_UP_MAX: usize = 1024;

/// The versions of a key in this cluster, oldest first.
type LocalVersions = Vec<Original>;

/// Why the bucket is listed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// To copy the versions that the change log does not announce.
    Copy,
    /// To compare the versions that existed at the start of a verification.
    Verify,
}

/// The replicator's state for listings.
#[derive(Default)]
pub(super) struct State {
    /// The number of the current scan. It increases whenever a scan starts or restarts, which cancels any walk in
    /// progress.
    number: Cell<u64>,
    requested: Condition,
    /// The keys beyond the scan's position that have no versions left for the scan, usually because a change of the key
    /// caused them to be copied early.
    caught_up: RefCell<BTreeSet<String>>,
    /// The versions of the current scan that this worker has handled.
    pub(super) handled: Cell<VersionCount>,
}

impl State {
    pub(super) fn number(&self) -> u64 {
        self.number.get()
    }

    /// Waits until a scan later than the one with this number starts.
    pub(super) async fn wait_for_next(&self, number: u64) {
        self.requested.wait_until(|| self.number() != number).await;
    }

    /// Records that changes of `key` need not wait for the scan with this number.
    pub(super) fn note_caught_up(&self, number: u64, key: &str) {
        let mut keys = self.caught_up.borrow_mut();
        if keys.len() >= CAUGHT_UP_MAX {
            keys.clear();
        }
        if number == self.number() {
            keys.insert(key.to_owned());
        }
    }
}

/// One pass over the bucket's keys.
struct Walk {
    /// The versions that the walk handles. It started after `range.after_key`.
    range: Scan,
    purpose: Purpose,
    /// The value of [`State::number`] when the walk started.
    number: u64,
    /// The keys that tasks are working on. Each maps to the preceding key, which is the position to save while it is
    /// the first unfinished key.
    in_flight: RefCell<BTreeMap<String, String>>,
    /// The last key that was looked at.
    last_key: RefCell<String>,
}

/// The work on one key of a walk.
struct Visit {
    entries: Vec<Entry>,
    /// In a verification, the key's current object if the replica's listing does not show it as current. It is checked
    /// again with a request.
    unconfirmed: Option<VersionSummary>,
}

/// The listing of the replica that runs alongside a walk.
struct ReplicaListing {
    /// The last key that was listed.
    after: String,
    /// The listed keys that the walk has not yet passed.
    ahead: VecDeque<KeyVersions>,
    has_ended: bool,
}

/// Returns the entries for some versions of a key.
fn entries_of(range: &Scan, key: &str, originals: &[&Original]) -> Vec<Entry> {
    let entry = |original: &&Original| Entry {
        record: DeferredRecord {
            key: key.to_owned(),
            version: original.version,
            state: DeferredState::Waiting.into(),
            sequence: original.sequence,
            since_ms: range.since_ms,
            ..DeferredRecord::default()
        },
        is_new: false,
    };
    originals.iter().map(entry).collect()
}

impl Replicator {
    /// Starts a scan of the versions whose last change has a sequence number after `from`, up to and including `until`.
    /// If a scan is already in progress, it restarts with a range that covers both.
    pub(super) fn rescan(&self, from: Option<u64>, until: u64) {
        self.worker.update(|progress| {
            let new = Scan {
                after_key: String::new(),
                from,
                until,
                since_ms: unix_ms(),
            };
            progress.scan = Some(match progress.scan.take() {
                Some(old) => Scan {
                    from: old.from.min(from),
                    until: old.until.max(until),
                    since_ms: old.since_ms,
                    ..new
                },
                None => new,
            });
            progress.estimate = None;
        });

        self.scans.number.update(|number| number + 1);
        self.scans.caught_up.take();
        self.scans.handled.take();
        self.scans.requested.changed();
    }

    /// Returns entries for the versions of a key that the scan has yet to handle. They must be copied before the key's
    /// later versions.
    pub(super) async fn unscanned_entries(&self, key: &str) -> Result<Vec<Entry>, Stop> {
        let scan = self.worker.progress(|progress| progress.scan.clone());
        let Some(scan) = scan.filter(|scan| key > scan.after_key.as_str()) else {
            return Ok(Vec::new());
        };
        if self.scans.caught_up.borrow().contains(key) {
            return Ok(Vec::new());
        }

        let number = self.scans.number();
        let versions = self.read_key_versions(key).await?;
        let entries = entries_of(
            &scan,
            key,
            &self.select(&scan, Purpose::Copy, key, &versions),
        );
        if entries.is_empty() {
            self.scans.note_caught_up(number, key);
        }
        Ok(entries)
    }

    pub(super) async fn read_key_versions(&self, key: &str) -> Result<LocalVersions, Stop> {
        let worker = &self.worker;
        with_retries(async || {
            worker
                .metadata()
                .key_versions(&worker.bucket, key, Original::of)
                .await
        })
        .await
    }

    /// Returns the versions of a key that a walk with this range and purpose must handle.
    pub(super) fn select<'v>(
        &self,
        range: &Scan,
        purpose: Purpose,
        key: &str,
        versions: &'v [Original],
    ) -> Vec<&'v Original> {
        let is_selected = |original: &&Original| {
            // A verification also selects by time, because changing a version's tags or lock gives it a later sequence
            // number.
            let existed_at_start =
                purpose == Purpose::Verify && original.written_ms <= range.since_ms;
            (range.awaits(key, original.sequence) || existed_at_start)
                && original.is_covered_by(&self.rule)
        };
        versions.iter().filter(is_selected).collect()
    }

    /// Runs the scan whenever there is one, and otherwise any pending verification. When there is neither, it makes
    /// spot checks.
    pub(super) async fn keep_scanning(self: &Rc<Self>) -> Forever {
        let worker = &self.worker;
        let slots = Semaphore::new(SCANNED_COPY_CONCURRENCY);
        let mut checked_key = String::new();
        loop {
            self.connection().await;
            let number = self.scans.number();
            if let Some(scan) = worker.progress(|progress| progress.scan.clone()) {
                if self.walk(scan, Purpose::Copy, &slots).await? {
                    worker.update(|progress| progress.scan = None);
                }
            } else if let Some(verification) = worker.progress(verify::running) {
                self.continue_verification(verification, &slots).await?;
            } else {
                let began = now();
                checked_key = self.spot_check(checked_key).await?;
                let pause = REPLICA_PROBE_INTERVAL.max(began.elapsed() * PAUSE_FACTOR);
                future::or(self.scans.wait_for_next(number), sleep(pause)).await;
            }
        }
    }

    /// Handles all versions in a range. Returns false if a new scan interrupted the walk.
    pub(super) async fn walk(
        self: &Rc<Self>,
        range: Scan,
        purpose: Purpose,
        slots: &Semaphore,
    ) -> Result<bool, Stop> {
        let walk = Rc::new(Walk {
            last_key: RefCell::new(range.after_key.clone()),
            range,
            purpose,
            number: self.scans.number(),
            in_flight: RefCell::default(),
        });
        let is_current = || self.scans.number() == walk.number;

        let kind = self.connection().await.replica.kind;
        let mut listing = ReplicaListing {
            after: walk.range.after_key.clone(),
            ahead: VecDeque::new(),
            // Servers other than Hamster do not list the ids of originals, so a match in their listing is only probably
            // a copy. A verification accepts that for speed. A scan does not, so it treats such a listing as already
            // ended.
            has_ended: purpose == Purpose::Copy && kind != ReplicaKind::Hamster,
        };

        while is_current() {
            let after = walk.last_key.borrow().clone();
            let (keys, is_last) = self.read_keys(after).await?;
            for (key, versions) in keys {
                let Some(visit) = self
                    .plan_visit(&walk, &mut listing, kind, &key, &versions)
                    .await?
                else {
                    walk.last_key.replace(key);
                    yield_if_needed().await;
                    continue;
                };

                self.worker.wait_for_room().await;
                let slot = slots.acquire(1).await;
                let previous = walk.last_key.replace(key.clone());
                walk.in_flight.borrow_mut().insert(key.clone(), previous);
                let walk = walk.clone();
                self.start_task(slot, async move |replicator| {
                    replicator.visit(&walk, &key, visit).await
                });
            }

            self.save_position(&walk);
            if is_last {
                // A verification lists the rest of the replica too, to count the keys that exist only there.
                while purpose == Purpose::Verify && !listing.has_ended && is_current() {
                    self.list_next(&walk, &mut listing).await?;
                }

                self.queues
                    .keys
                    .wait_until(|| walk.in_flight.borrow().is_empty())
                    .await;
                return Ok(is_current());
            }
        }
        Ok(false)
    }

    /// Returns the work that a key needs; `None` if the replica's listing shows that it needs none.
    async fn plan_visit(
        &self,
        walk: &Walk,
        listing: &mut ReplicaListing,
        kind: ReplicaKind,
        key: &str,
        versions: &[Original],
    ) -> Result<Option<Visit>, Stop> {
        let selected = self.select(&walk.range, walk.purpose, key, versions);
        let Some(&newest) = selected.last() else {
            return Ok(None);
        };
        let count = estimate::count(selected.iter().map(|original| &original.version));

        let copies = ListedCopies {
            kind,
            rule: &self.rule,
            versions: self.listed_versions(walk, listing, key).await?,
        };
        let is_listed = walk.purpose == Purpose::Verify || kind == ReplicaKind::Hamster;
        let outdated = if is_listed {
            copies.outdated(selected)
        } else {
            selected
        };
        let up_to_date = count - estimate::count(outdated.iter().map(|original| &original.version));
        self.note_handled(walk, up_to_date);

        let mut unconfirmed = None;
        if walk.purpose == Purpose::Verify {
            let is_current = versions
                .last()
                .is_some_and(|last| last.version == newest.version);
            if is_current && !newest.version.is_delete_marker && !copies.shows(newest) {
                unconfirmed = Some(newest.version);
            }
        }

        let entries = entries_of(&walk.range, key, &outdated);
        let has_work = !entries.is_empty() || unconfirmed.is_some();
        Ok(has_work.then_some(Visit {
            entries,
            unconfirmed,
        }))
    }

    /// Returns the versions that the replica lists for a key, oldest first. The caller must ask for keys in ascending
    /// order.
    async fn listed_versions(
        &self,
        walk: &Walk,
        listing: &mut ReplicaListing,
        key: &str,
    ) -> Result<Vec<Version>, Stop> {
        while !listing.has_ended
            && listing.after.as_str() < key
            && self.scans.number() == walk.number
        {
            // A scan does not need the replica's keys that the walk has already passed, so skip them. A verification
            // must see them, to count the keys that exist only at the replica.
            if walk.purpose == Purpose::Copy {
                listing.after = listing.after.clone().max(walk.last_key.borrow().clone());
            }
            self.list_next(walk, listing).await?;
        }

        while let Some(listed) = listing
            .ahead
            .pop_front_if(|listed| listed.key.as_str() <= key)
        {
            if listed.key == key {
                return Ok(listed.versions);
            }
        }
        Ok(Vec::new())
    }

    /// Replaces the buffered keys with the next page of the replica's listing. If that fails, a verification pauses,
    /// and a scan continues without the listing.
    async fn list_next(&self, walk: &Walk, listing: &mut ReplicaListing) -> Result<(), Stop> {
        let page = match self.list_replica(&listing.after).await {
            Ok(page) => page,
            Err(error) if walk.purpose == Purpose::Verify => {
                self.pause_verification(&error).await;
                return Ok(());
            }
            // The steps of a scan work without the listing, and report their own failures.
            Err(_) => {
                listing.has_ended = true;
                return Ok(());
            }
        };

        if walk.purpose == Purpose::Verify {
            self.count_surplus(&page, walk.range.until).await?;
        }
        if let Some(last) = page.key_versions.last() {
            listing.after.clone_from(&last.key);
        }
        listing.has_ended = page.is_last;
        listing.ahead = page.key_versions.into();
        Ok(())
    }

    /// Returns the bucket's next keys after `after`, each with its versions, and whether they are the last keys.
    pub(super) async fn read_keys(
        &self,
        after: String,
    ) -> Result<(Vec<(String, LocalVersions)>, bool), Stop> {
        let query = ListQuery {
            bucket: self.worker.bucket.clone(),
            prefix: self.rule.prefix.clone(),
            delimiter: None,
            marker: after,
            max: JOB_BATCH,
        };
        let metadata = self.worker.metadata();
        let page = with_retries(async || metadata.scan_versions(query.clone(), None).await).await?;

        let mut keys: Vec<(String, LocalVersions)> = Vec::new();
        for entry in page.entries {
            let Listed::Row(row) = entry else {
                continue;
            };
            let version = Original::of(&row.version);
            match keys.last_mut() {
                Some((key, versions)) if *key == row.key => versions.push(version),
                _ => keys.push((row.key, vec![version])),
            }
        }
        for (_, versions) in &mut keys {
            versions.reverse();
        }

        // The page may end in the middle of a key's versions, so read all versions of the last key.
        if page.next.is_some()
            && let Some((key, versions)) = keys.last_mut()
        {
            *versions = self.read_key_versions(key).await?;
        }
        Ok((keys, page.next.is_none()))
    }

    /// Replicates the outdated versions of one key, and advances the walk's position.
    async fn visit(&self, walk: &Walk, key: &str, visit: Visit) -> Result<(), Stop> {
        let entries = &visit.entries;
        self.queues.reserve(key).await;
        let effects = self.replicate_reserved(key, entries).await?;
        self.record_failures(entries, &effects);
        if walk.purpose == Purpose::Verify {
            self.conclude_key(key, visit.unconfirmed, &effects).await?;
        }

        self.note_handled(
            walk,
            estimate::count(entries.iter().map(|entry| &entry.record.version)),
        );
        walk.in_flight.borrow_mut().remove(key);
        self.save_position(walk);
        self.queues.keys.changed();
        Ok(())
    }

    /// Counts versions that a walk has finished with.
    fn note_handled(&self, walk: &Walk, count: VersionCount) {
        if walk.purpose == Purpose::Verify {
            self.update_verification(|verification| verification.compared += count.versions);
        } else if walk.number == self.scans.number() {
            self.scans.handled.update(|handled| handled + count);
        }
    }

    /// Saves the walk's position: the key up to which all keys have been handled.
    fn save_position(&self, walk: &Walk) {
        if self.scans.number() != walk.number {
            return;
        }

        let before_first_task = walk.in_flight.borrow().values().next().cloned();
        let after_key = before_first_task.unwrap_or_else(|| walk.last_key.borrow().clone());
        if walk.purpose == Purpose::Verify {
            return self.update_verification(|verification| verification.after_key = after_key);
        }
        self.worker.update(|progress| {
            if let Some(scan) = &mut progress.scan {
                scan.after_key = after_key;
            }
        });
    }
}
