//! Copies buckets from another S3 server to Hamster, with their history. It is a client of both, and keeps no state: each run
//! compares the two sides key by key, so the same command resumes and catches up.
//!
//! Guarantees: the source is only read. A version is committed only if it follows the version that the comparison has seen, so
//! no version is copied twice. Without `deletes`, no version that is newer than the source's is replaced or covered.

mod client;
mod compare;
mod copy;
mod key;
mod listing;
mod report;
mod settings;

use std::collections::BTreeSet;
use std::hash::BuildHasher;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

pub use client::Client;
use client::{Failure, Outcome};
use engine::FixedState;
use listing::{History, Lister};
pub use report::{Event, Summary};
use report::{Finding, Severity};

use crate::error::{Error, Result};

/// One run of an import.
pub struct Importer {
    /// The server that is read.
    pub source: Client,
    /// Hamster.
    pub target: Client,
    /// The number of keys that are copied at the same time.
    pub jobs: usize,
    /// Whether versions and settings that the source lacks are deleted.
    pub deletes: bool,
    /// Receives the progress and the findings.
    pub events: flume::Sender<Event>,
}

/// The import of one bucket.
struct Bucket<'a> {
    importer: &'a Importer,
    name: &'a str,
    /// Whether the source's bucket keeps or kept versions, and whether it has Object Lock.
    is_versioned: bool,
    has_lock: bool,
    /// Set if a version is missing that a later run may copy.
    is_incomplete: AtomicBool,
    /// The failure that stops the import, once a server no longer responds.
    outage: OnceLock<String>,
    /// Set once the loss of encryption was reported.
    has_reported_encryption: AtomicBool,
}

impl Importer {
    /// Imports the buckets with these names, or all. Blocks.
    ///
    /// # Errors
    /// A server does not respond, or the source does not list its buckets. Every other failure is a [`Finding`].
    pub fn run(self, names: Vec<String>) -> Result<()> {
        let names = if names.is_empty() {
            listing::buckets(&self.source)
                .map_err(|why| Error::refused(format!("cannot list the buckets: {why}")))?
        } else {
            names
        };
        for name in &names {
            self.send(Event::Bucket(name.clone()));
            let mut bucket = Bucket {
                importer: &self,
                name,
                is_versioned: false,
                has_lock: false,
                is_incomplete: AtomicBool::new(false),
                outage: OnceLock::new(),
                has_reported_encryption: AtomicBool::new(false),
            };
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
        }
        Ok(())
    }

    fn send(&self, event: Event) {
        // The receiver is gone only when the process is ending.
        let _ = self.events.send(event);
    }
}

impl Bucket<'_> {
    fn import(&self) -> Outcome<()> {
        let Importer { source, target, .. } = self.importer;
        let mut source_key_hashes = BTreeSet::new();
        let keys = Lister::new(source, self.name, self.is_versioned).inspect(|listed| {
            if let Ok(history) = listed {
                source_key_hashes.insert(FixedState.hash_one(&history.key));
            }
        });
        self.for_each(keys, |history| {
            self.import_key(&history.key, Some(history.versions))
        })?;
        // The source is asked again about each of these keys before anything is reported or deleted.
        let target_only_keys = Lister::of_target(target, self.name).filter(|listed| {
            !listed
                .as_ref()
                .is_ok_and(|history| source_key_hashes.contains(&FixedState.hash_one(&history.key)))
        });
        self.for_each(target_only_keys, |history| {
            self.import_key(&history.key, None)
        })?;
        if !self.is_incomplete.load(Ordering::Relaxed) {
            self.abort_uploads()?;
        }
        self.finish()
    }

    /// Calls `work` for each key, on several threads.
    fn for_each(
        &self,
        keys: impl Iterator<Item = Outcome<History>>,
        work: impl Fn(History) + Sync,
    ) -> Outcome<()> {
        let (queue, histories) = flume::bounded(self.importer.jobs);
        std::thread::scope(|scope| {
            for _ in 0..self.importer.jobs {
                scope.spawn(|| {
                    for history in histories.iter() {
                        // After an outage the queue is still drained, so that the sender cannot block.
                        if self.outage.get().is_none() {
                            work(history);
                        }
                    }
                });
            }
            for history in keys {
                if self.outage.get().is_some() {
                    break;
                }
                // This cannot fail, because the receiver outlives the scope.
                let _ = queue.send(history?);
            }
            // The workers end when the queue is closed. An early return drops it too.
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
        self.importer.send(Event::Finding(Finding {
            severity,
            bucket: self.name.to_owned(),
            key,
            version_id,
            reason,
        }));
    }
}
