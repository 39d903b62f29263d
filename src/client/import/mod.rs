//! Copies buckets, with all their versions, from another S3 server (the *source*) to Hamster (the *target*). The import
//! is a client of both servers, and keeps no state. Each run compares the two sides key by key, so repeating the
//! command resumes an interrupted import, or catches up with later changes.
//!
//! The import guarantees that:
//!
//! - The source is only read.
//! - No version is copied twice. Hamster commits a copy only if it directly follows the newest version that the
//!   comparison saw.
//! - Without [`Options::deletes`], a version in Hamster that is newer than the source's is never replaced, or hidden by
//!   a copy.

mod compare;
mod key;
mod lifecycle;
mod report;
mod server;
mod settings;
mod target;

use std::collections::BTreeSet;
use std::hash::BuildHasher;
use std::iter::Peekable;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use engine::FixedState;
use hamster_node::changes::versions::{KeyVersions, Version};
use hamster_node::error::Error;
use parking_lot::Mutex;
pub use report::{Event, Summary};
use report::{Finding, Severity};

pub use crate::copier::client::Client;
use crate::copier::client::{Call, Failure, Observer, Result};
use crate::copier::listing;
use crate::copier::listing::{Lister, ServerKind};
use crate::copier::remote::RemoteBucket;

/// What to import, and how.
pub struct Options {
    /// The names of the source's buckets to import; empty for all buckets.
    pub buckets: Vec<String>,
    /// The name that the bucket gets in Hamster, if a single bucket is imported under a new name.
    pub new_name: Option<String>,
    /// Only the keys with this prefix are compared, copied and deleted.
    pub prefix: String,
    /// The number of keys that are copied concurrently.
    pub jobs: usize,
    /// Whether to delete the versions and settings that the source does not have.
    pub deletes: bool,
    /// Whether the objects may be added to a bucket that has objects or settings of its own. That bucket keeps its
    /// settings.
    pub merges: bool,
    /// Whether a version counts as unchanged if the listings show no difference, even if they do not include its tags
    /// or its lock.
    pub is_quick: bool,
    /// Whether changes are only reported.
    pub is_dry_run: bool,
    /// Whether the source is listed a second time, to count its versions in advance.
    pub counts_first: bool,
}

/// One run of an import.
pub struct Importer {
    /// The server that is read.
    source: Client,
    /// Hamster.
    target: Client,
    options: Options,
    /// Receives the progress and the findings.
    events: flume::Sender<Event>,
    /// The messages that appear only once in a run, and have already been reported.
    reported_messages: Mutex<BTreeSet<&'static str>>,
}

/// The import of one bucket.
struct Bucket<'a> {
    importer: &'a Importer,
    /// The bucket's name at the source, and in Hamster.
    name: &'a str,
    target_name: &'a str,
    source_kind: ServerKind,
    /// False in a dry run that would create the bucket.
    exists_in_target: bool,
    /// Whether the bucket in Hamster had objects before this run.
    had_objects: bool,
    /// Whether the source's bucket keeps or kept versions, and whether it has Object Lock.
    is_versioned: bool,
    has_lock: bool,
    /// Set if a version was not copied, but a later run may succeed in copying it.
    is_incomplete: AtomicBool,
    /// The failure that stops the import, once a server no longer responds.
    outage: OnceLock<String>,
    /// Set if Hamster keeps, or may keep, a version that the source does not have.
    has_own_versions: AtomicBool,
    /// Set once the loss of encryption was reported.
    has_reported_encryption: AtomicBool,
    /// Whether the last copied version had an ETag that does not match its bytes. See
    /// [`Copier::has_opaque_etags`](crate::copier::copy::Copier::has_opaque_etags).
    has_opaque_etags: AtomicBool,
}

/// One of the two servers.
#[derive(Clone, Copy)]
enum Side {
    Source,
    Target,
}

impl Importer {
    /// Prepares an import from `source` to `target`, which is Hamster.
    pub fn new(
        source: Client,
        mut target: Client,
        options: Options,
        events: flume::Sender<Event>,
    ) -> Importer {
        if !options.is_dry_run {
            target.allow_writes();
        }
        Importer {
            source: source.observed_by(observer(events.clone())),
            target: target.observed_by(observer(events.clone())),
            options,
            events,
            reported_messages: Mutex::default(),
        }
    }

    /// Imports the buckets, and blocks until that is done.
    ///
    /// # Errors
    /// Fails if a server stops responding, or if the source's buckets cannot be listed. Every other failure is reported
    /// as a finding.
    pub fn run(self) -> Result<(), Error> {
        let names = if self.options.buckets.is_empty() {
            listing::buckets(&self.source)
                .map_err(|why| Error::refused(format!("cannot list the buckets: {why}")))?
        } else {
            self.options.buckets.clone()
        };

        let has_ended = AtomicBool::new(false);
        std::thread::scope(|scope| {
            if self.options.counts_first {
                scope.spawn(|| self.count(&names, &has_ended));
            }
            let result = names.iter().try_for_each(|name| self.import_bucket(name));
            has_ended.store(true, Ordering::Relaxed);
            result
        })?;

        if self.options.buckets.is_empty() {
            self.note_other_buckets(&names);
        }
        Ok(())
    }

    /// Reports the buckets that only Hamster has. An import never deletes a bucket.
    fn note_other_buckets(&self, imported: &[String]) {
        let note = match listing::buckets(&self.target) {
            Ok(mut names) => {
                let imported: BTreeSet<&String> = imported.iter().collect();
                names.retain(|name| !imported.contains(name));
                if names.is_empty() {
                    return;
                }
                format!(
                    "these buckets in Hamster were left as they are, because the source does not list them for this \
                     access key: {}",
                    names.join(", ")
                )
            }
            Err(why) => format!("cannot list the buckets of Hamster: {why}"),
        };
        self.send(Event::Note(note));
    }

    /// Counts the source's versions, for the progress bar. A failure is ignored: the bar then has no total, and the
    /// import reports the same failure when it reaches the bucket.
    fn count(&self, names: &[String], has_ended: &AtomicBool) {
        for name in names {
            let mut bucket = Bucket::new(self, name);
            if bucket.read_versioning().is_err() {
                return;
            }

            for key_versions in bucket.list_source() {
                let Ok(KeyVersions { versions, .. }) = key_versions else {
                    return;
                };
                if has_ended.load(Ordering::Relaxed) {
                    return;
                }
                self.send(Event::Counted {
                    versions: versions.len() as u64,
                    bytes: total_bytes(&versions),
                });
            }
        }

        self.send(Event::CountEnded);
    }

    fn import_bucket(&self, name: &str) -> Result<(), Error> {
        self.send(Event::Bucket(name.to_owned()));
        let mut bucket = Bucket::new(self, name);
        match bucket.prepare().and_then(|()| bucket.import()) {
            Err(why) if why.is_transient() => {
                return Err(Error::failed(format!(
                    "the import of {name} has stopped ({why}): run it again to resume"
                )));
            }
            Err(why) => bucket.report(
                Severity::Failed,
                None,
                format!("cannot import the bucket: {why}"),
            ),
            Ok(()) => {}
        }
        Ok(())
    }

    /// Returns true the first time that it is called with a sentence.
    fn is_first_mention(&self, sentence: &'static str) -> bool {
        self.reported_messages.lock().insert(sentence)
    }

    fn note_once(&self, sentence: &'static str) {
        if self.is_first_mention(sentence) {
            self.send(Event::Note(sentence.to_owned()));
        }
    }

    fn send(&self, event: Event) {
        // The receiver is gone only when the process is ending.
        let _ = self.events.send(event);
    }
}

/// Returns an observer that forwards the outcome of each of a client's requests as an event.
fn observer(events: flume::Sender<Event>) -> Observer {
    Box::new(move |failure| {
        let event = failure.map_or(Event::Responded, |failure| {
            Event::Retrying(failure.to_string())
        });
        // The receiver is gone only when the process is ending.
        let _ = events.send(event);
    })
}

fn total_bytes(versions: &[Version]) -> u64 {
    versions
        .iter()
        .fold(0, |sum, version| sum.saturating_add(version.size))
}

/// Reads Hamster's listing alongside the source's listing, so that an unchanged key needs no request of its own.
///
/// If the source lists its keys in a different order, some copies are not found here. Those keys are then compared one
/// by one.
struct TargetListing<'a> {
    listing: Peekable<Lister<'a>>,
    /// Set if a key in Hamster's listing was skipped, because the source had not listed it by then.
    has_passed_keys: bool,
}

impl TargetListing<'_> {
    /// Advances the listing to `key`, and returns that key's versions. The result is empty if the key is not at this
    /// position in the listing.
    fn take(&mut self, key: &str) -> Result<Vec<Version>> {
        let is_due = |listed: &Result<KeyVersions>| {
            !listed
                .as_ref()
                .is_ok_and(|key_versions| key_versions.key.as_str() > key)
        };
        while let Some(listed) = self.listing.next_if(is_due) {
            let key_versions = listed?;
            if key_versions.key == key {
                return Ok(key_versions.versions);
            }
            self.has_passed_keys = true;
        }
        Ok(Vec::new())
    }

    fn may_have_other_keys(mut self) -> bool {
        self.has_passed_keys || self.listing.next().is_some()
    }
}

impl<'a> Bucket<'a> {
    fn new(importer: &'a Importer, name: &'a str) -> Bucket<'a> {
        Bucket {
            importer,
            name,
            target_name: importer.options.new_name.as_deref().unwrap_or(name),
            source_kind: ServerKind::Other,
            exists_in_target: true,
            had_objects: false,
            is_versioned: false,
            has_lock: false,
            is_incomplete: AtomicBool::new(false),
            outage: OnceLock::new(),
            has_own_versions: AtomicBool::new(false),
            has_reported_encryption: AtomicBool::new(false),
            has_opaque_etags: AtomicBool::new(false),
        }
    }

    /// Starts building a request to the bucket, or to one of its keys.
    fn call(
        &self,
        side: Side,
        method: &'static str,
        key: &str,
        query: &[(&str, &str)],
    ) -> Call<'a> {
        self.remote(side).call(method, key, query)
    }

    fn remote(&self, side: Side) -> RemoteBucket<'a> {
        let (client, name) = match side {
            Side::Source => (&self.importer.source, self.name),
            Side::Target => (&self.importer.target, self.target_name),
        };
        RemoteBucket {
            identity: None,
            client,
            name,
            is_versioned: self.is_versioned,
            has_lock: self.has_lock,
        }
    }

    fn list_source(&self) -> Lister<'a> {
        Lister::new(&self.importer.source, self.name, self.is_versioned)
            .under(&self.importer.options.prefix)
    }

    fn list_target(&self) -> Lister<'a> {
        let lister = Lister::of_target(&self.importer.target, self.target_name);
        if !self.exists_in_target {
            return lister.ended();
        }
        lister.under(&self.importer.options.prefix)
    }

    /// Imports the source's keys, then handles the keys that only Hamster has, and finally copies the settings.
    fn import(&self) -> Result<()> {
        let options = &self.importer.options;

        // Import the source's keys, except for those that the two listings show to be unchanged.
        let mut source_key_hashes = BTreeSet::new();
        let mut target_listing = TargetListing {
            listing: self.list_target().with_tags(ServerKind::Hamster).peekable(),
            has_passed_keys: false,
        };
        let mut keep_if_changed = |listed: Result<KeyVersions>| {
            let key_versions = listed?;
            source_key_hashes.insert(FixedState.hash_one(&key_versions.key));
            let is_skipped = self.skip_if_unchanged(
                &key_versions.versions,
                &target_listing.take(&key_versions.key)?,
            );
            Ok((!is_skipped).then_some(key_versions))
        };
        let source_keys = self.list_source().with_tags(self.source_kind);
        let changed_keys = source_keys.filter_map(|listed| keep_if_changed(listed).transpose());
        self.for_each(changed_keys, |key_versions| {
            self.import_key(&key_versions.key, Some(key_versions.versions))
        })?;

        if target_listing.may_have_other_keys() {
            // Hamster may have keys that the source does not. The source is queried again for each of them before
            // anything is reported or deleted.
            let target_only_keys = self.list_target().filter(|listed| {
                !listed.as_ref().is_ok_and(|key_versions| {
                    source_key_hashes.contains(&FixedState.hash_one(&key_versions.key))
                })
            });
            self.for_each(target_only_keys, |key_versions| {
                self.import_key(&key_versions.key, None)
            })?;
        }

        // If the import is incomplete, keep the open uploads so that the next run can resume them.
        if !options.is_dry_run && !self.is_incomplete.load(Ordering::Relaxed) {
            self.remote(Side::Target).abort_uploads(&options.prefix)?;
        }

        if self.source_kind == ServerKind::Minio && options.prefix.is_empty() {
            self.report_beyond_s3(source_key_hashes.len() as u64);
        }
        if self.source_kind == ServerKind::Minio {
            self.importer.note_once(
                "applications that were written for MinIO may depend on its differences from AWS: unless \
                 you have done so, run `hamster tune --minio-compat on`",
            );
        }
        if source_key_hashes.is_empty() && !options.prefix.is_empty() {
            self.importer.send(Event::Note(format!(
                "no key of {} begins with {}",
                self.name, options.prefix
            )));
        }

        self.finish()
    }

    /// Returns whether the listings prove that a key is unchanged, and if so counts it. Listings do not include locks,
    /// so in a bucket with Object Lock only a quick import skips keys.
    fn skip_if_unchanged(&self, source: &[Version], target: &[Version]) -> bool {
        let needs_proof = !self.importer.options.is_quick;
        if (self.has_lock && needs_proof)
            || !compare::has_same_versions(source, target, needs_proof)
        {
            return false;
        }

        if self.has_lock {
            self.importer.note_once(
                "--quick has not compared the retention and the legal hold of \
                 the versions that Hamster has already",
            );
        }
        let lacks_tags = |version: &Version| version.tags.is_none() && !version.is_marker;
        if !needs_proof && source.iter().chain(target).any(lacks_tags) {
            self.importer.note_once(
                "--quick has not compared the tags of the versions that \
                 Hamster has already, because a listing lacks them",
            );
        }
        if source
            .iter()
            .zip(target)
            .any(|(original, copy)| original.etag != copy.etag)
        {
            self.importer.note_once(
                "--quick has compared the versions whose ETag was not kept \
                 only by their time and size",
            );
        }

        let versions = source.len() as u64;
        self.importer.send(Event::Unchanged(versions));
        self.importer.send(Event::KeyEnded {
            versions,
            unsent_bytes: total_bytes(source),
        });
        true
    }

    /// Reports what only MinIO's admin API shows: whether the bucket has a quota, and whether it has more keys than the
    /// number that was `listed`.
    fn report_beyond_s3(&self, listed: u64) {
        let info = match server::bucket_info(&self.importer.source, self.name) {
            Ok(info) => info,
            Err(why) => {
                let note = format!(
                    "cannot check whether {} has a quota, or objects that MinIO hides from listings: {why}",
                    self.name
                );
                return self.importer.send(Event::Note(note));
            }
        };

        if info.objects > listed {
            let reason = format!(
                "MinIO counts {} objects, but lists {listed}. Unless the others were deleted since its last scan, \
                 it hides them because another object has the name of their folder, and no import can find \
                 them: see \"Hidden objects\" in docs/how-to/migrate-from-minio.md",
                info.objects
            );
            self.report(Severity::Differs, None, reason);
        }

        if info.quota_bytes() > 0 {
            let reason = format!(
                "its quota is not copied: unless you have set it, run `hamster quota {} --bytes {}`",
                self.target_name,
                info.quota_bytes()
            );
            self.report(Severity::Differs, None, reason);
        }
    }

    /// Calls `work` for each key, on several threads.
    fn for_each(
        &self,
        keys: impl Iterator<Item = Result<KeyVersions>>,
        work: impl Fn(KeyVersions) + Sync,
    ) -> Result<()> {
        let (queue, queued_keys) = flume::bounded(self.importer.options.jobs);
        std::thread::scope(|scope| {
            for _ in 0..self.importer.options.jobs {
                scope.spawn(|| {
                    for key_versions in queued_keys.iter() {
                        // After an outage the queue is still drained, so that the sender cannot block.
                        if self.outage.get().is_none() {
                            work(key_versions);
                        }
                    }
                });
            }

            for key_versions in keys {
                if self.outage.get().is_some() {
                    break;
                }
                // Sending cannot fail, because the receiver outlives the scope.
                let _ = queue.send(key_versions?);
            }

            // Close the queue, so that the workers exit. An early return drops the queue too.
            drop(queue);
            Ok(())
        })?;

        match self.outage.get() {
            Some(why) => Err(Failure::Transport(why.clone())),
            None => Ok(()),
        }
    }

    /// Reports a finding about the bucket, or about the version with this key and id.
    fn report(&self, severity: Severity, version: Option<(&str, &str)>, reason: String) {
        let (key, version_id) = version
            .map(|(key, id)| (key.to_owned(), id.to_owned()))
            .unzip();
        let version_id = version_id.filter(|id| !id.is_empty());
        let bucket = if severity == Severity::Deleted {
            self.target_name
        } else {
            self.name
        };

        self.importer.send(Event::Finding(Finding {
            severity,
            bucket: bucket.to_owned(),
            key,
            version_id,
            reason,
        }));
    }
}
