//! Runs a verification, which compares a bucket with its replica and repairs the replica. [`VerificationPhase`]
//! describes the phases.

use std::rc::Rc;
use std::time::Duration;

use engine::io::{Semaphore, sleep};
use raft::state::record::{
    ConsumerProgress, DeferredState, Scan, Verification, VerificationPhase, VersionSummary,
};

use super::scan::Purpose;
use super::{ATTEMPTS, Effect, Entry, Replicator};
use crate::changes::destination::{KeyPage, SiteError};
use crate::changes::queues::read_chunk;
use crate::changes::worker::{Stop, with_retries};

/// The maximum number of example keys that a verification reports for each kind of finding.
const EXAMPLES_MAX: usize = 10;
/// The interval at which a verification polls the cursor while it waits for the log to be replicated.
const CURSOR_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The pause after a listing of the replica has failed.
const LISTING_PAUSE: Duration = Duration::from_secs(10);

/// Returns the verification, unless it has finished.
pub(super) fn running(progress: &ConsumerProgress) -> Option<Verification> {
    progress
        .verification
        .clone()
        .filter(|verification| verification.phase() != VerificationPhase::Done)
}

fn count_key(count: &mut u64, examples: &mut Vec<String>, key: &str) {
    *count += 1;
    if examples.len() < EXAMPLES_MAX {
        examples.push(key.to_owned());
    }
}

impl Replicator {
    pub(super) fn update_verification(&self, change: impl FnOnce(&mut Verification)) {
        self.worker.update(|progress| {
            if let Some(verification) = &mut progress.verification {
                change(verification);
            }
        });
    }

    /// Returns the time at which an operator last requested a verification, or 0 if none has. A verification makes this
    /// cluster's tags and legal holds override any that were set at the replica before that time.
    pub(super) fn verified_ms(&self) -> u64 {
        self.worker.progress(|progress| {
            progress
                .verification
                .as_ref()
                .map_or(0, |last| last.started_ms)
        })
    }

    fn begin_phase(&self, phase: VerificationPhase) {
        self.update_verification(|verification| {
            verification.set_phase(phase);
            verification.after_key.clear();
        });
    }

    /// Does the next piece of work of a verification. Returns early if a scan starts, because scans take priority.
    pub(super) async fn continue_verification(
        self: &Rc<Self>,
        verification: Verification,
        slots: &Semaphore,
    ) -> Result<(), Stop> {
        match verification.phase() {
            VerificationPhase::Source | VerificationPhase::Replica => {
                let range = Scan {
                    after_key: verification.after_key,
                    from: None,
                    until: verification.until,
                    since_ms: verification.started_ms,
                };
                if self.walk(range, Purpose::Verify, slots).await? {
                    // The walk has skipped versions that changed after the verification started, although they may have
                    // existed at its start. So the next phase must wait for the log up to its current end.
                    let until = self.end_of_log().await?;
                    self.update_verification(|verification| verification.until = until);
                    self.begin_phase(VerificationPhase::Backlog);
                }
            }
            VerificationPhase::Backlog
                if self.worker.progress(|progress| progress.cursor) < verification.until =>
            {
                sleep(CURSOR_POLL_INTERVAL).await;
            }
            VerificationPhase::Backlog => self.try_backlog().await?,
            VerificationPhase::Done => {}
        }
        Ok(())
    }

    /// Adds the effects of a key's entries to the verification's counts. If the key has an `unconfirmed` current
    /// object, checks that it is current at the replica too.
    pub(super) async fn conclude_key(
        &self,
        key: &str,
        unconfirmed: Option<VersionSummary>,
        effects: &[Effect],
    ) -> Result<(), Stop> {
        let has_failed = effects
            .iter()
            .any(|effect| matches!(effect, Effect::Failed(_)));
        let differs = match unconfirmed {
            Some(newest) if !has_failed => self.differs(key, newest).await?,
            _ => false,
        };

        self.update_verification(|verification| {
            verification.repaired += effects
                .iter()
                .filter(|effect| **effect == Effect::Changed)
                .count() as u64;
            if differs {
                count_key(
                    &mut verification.differing,
                    &mut verification.differing_keys,
                    key,
                );
            }
        });
        Ok(())
    }

    /// Whether a version is current here but not at the replica, even after the pending changes in the log have been
    /// replicated. The version also counts as differing if [`ATTEMPTS`] lookups fail while the replica otherwise works.
    pub(super) async fn differs(&self, key: &str, version: VersionSummary) -> Result<bool, Stop> {
        let mut failures = 0;
        let mut has_waited_for_log = false;
        while failures < ATTEMPTS {
            let connection = self.connection().await;
            let shows = connection
                .site
                .shows(connection.replica.clone(), key.to_owned(), version);
            match shows.await {
                Ok(true) => return Ok(false),
                // The removal of a newer version or marker may still be waiting in the log.
                Ok(false) if !has_waited_for_log => {
                    has_waited_for_log = true;
                    self.wait_for_log().await?;
                }
                Ok(false) => break,
                Err(error) => failures += u32::from(self.is_replica_working(&error).await),
            }
        }

        // The difference counts only if the version is still the newest here.
        let (_, newest) = self.read_version(key, None).await?;
        Ok(newest.is_some_and(|newest| newest.version_id == version.version_id))
    }

    async fn end_of_log(&self) -> Result<u64, Stop> {
        let (_, page) = self.worker.read(0, 0).await?;
        Ok(page.log.ok_or(Stop::Released)?.last)
    }

    /// Waits until the cursor has reached the current end of the log.
    async fn wait_for_log(&self) -> Result<(), Stop> {
        let last = self.end_of_log().await?;
        while self.worker.progress(|progress| progress.cursor) < last {
            sleep(CURSOR_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Lists one page of the replica's keys after `after`. Waits through outages, so it fails only if the listing fails
    /// while the replica otherwise works.
    pub(super) async fn list_replica(&self, after: &str) -> Result<KeyPage, SiteError> {
        loop {
            let connection = self.connection().await;
            let replica = connection.replica.clone();
            let listed = connection
                .site
                .list(replica, self.rule.prefix.clone(), after.to_owned())
                .await;
            match listed {
                Err(error) if !self.is_replica_working(&error).await => {}
                listed => return listed,
            }
        }
    }

    /// Reports a failed listing as an outage, and pauses. The next successful probe ends that outage, and the next
    /// failed listing starts a new one.
    pub(super) async fn pause_verification(&self, error: &SiteError) {
        self.worker.note_outage(&format!(
            "the verification cannot list the replica: {error}"
        ));
        sleep(LISTING_PAUSE).await;
    }

    /// Counts the listed keys that have a current object at the replica, but not here. A key does not count if its
    /// delete marker has a sequence number after `until` or after the cursor, because that marker may not have been
    /// replicated yet.
    pub(super) async fn count_surplus(&self, page: &KeyPage, until: u64) -> Result<(), Stop> {
        let worker = &self.worker;
        let mut keys = Vec::new();
        for listed in &page.key_versions {
            if listed.versions.last().is_some_and(|last| !last.is_marker) {
                keys.push(listed.key.clone());
            }
        }

        let metadata = worker.metadata();
        let originals = with_retries(async || {
            metadata
                .newest_covered(&worker.bucket, &self.rule, &keys)
                .await
        })
        .await?;

        let cursor = worker.progress(|progress| progress.cursor.min(until));
        self.update_verification(|verification| {
            for (key, original) in keys.into_iter().zip(originals) {
                if original.is_none_or(|original| {
                    // The only markers that such a rule does not cover are those that lifecycle rules have added.
                    let has_expired = self.rule.copies_markers && original.newer.is_some();
                    has_expired || (original.is_delete_marker() && original.sequence <= cursor)
                }) {
                    count_key(
                        &mut verification.surplus,
                        &mut verification.surplus_keys,
                        &key,
                    );
                }
            }
        });
        Ok(())
    }

    /// Tries to copy each deferred version, counts the failures, and finishes the verification.
    ///
    /// Deleting rows is left to the passes over the deferred entries. A row only ever moves from `Waiting` to `Failed`,
    /// so the `Failed` rows are tried last, and only their failures are counted.
    async fn try_backlog(&self) -> Result<(), Stop> {
        let mut failed = 0;
        for state in [DeferredState::Waiting, DeferredState::Failed] {
            self.worker.flush().await;
            let mut start = None;
            loop {
                let (records, next) = read_chunk(&self.worker, state, start).await?;
                for record in records {
                    let key = record.key.clone();
                    let entries = [Entry {
                        record,
                        is_new: false,
                    }];
                    self.queues.reserve(&key).await;
                    let effects = self.replicate_reserved(&key, &entries).await?;

                    match state {
                        DeferredState::Waiting => self.record_failures(&entries, &effects),
                        DeferredState::Failed => {
                            failed += u64::from(matches!(effects[..], [Effect::Failed(_)]))
                        }
                    }
                }

                start = next;
                if start.is_none() {
                    break;
                }
            }
        }

        // Do not finish if the log has overflowed meanwhile, because the scan that replaces the lost events must run
        // first.
        if self.worker.progress(|progress| progress.scan.is_none()) {
            self.update_verification(|verification| verification.failed = failed);
            self.worker.update(|progress| progress.loss = None);
            self.begin_phase(VerificationPhase::Done);
        }
        Ok(())
    }
}
