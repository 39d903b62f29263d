//! Compares a bucket with its replica, in the phases of [`VerificationPhase`].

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
use crate::changes::worker::{Stop, persist};

/// The maximum number of keys of each kind that a verification names.
const EXAMPLES_MAX: usize = 10;
/// The interval at which the last phase looks at the cursor.
const CURSOR_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The pause after a listing of the replica has failed.
const LISTING_PAUSE: Duration = Duration::from_secs(10);

/// Returns the verification, unless it has ended.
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

    /// Returns when an operator last asked for a verification, and so for this cluster's attributes to prevail; 0 for never.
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

    /// Does some of the work of a verification. Returns early for a scan, which comes first.
    pub(super) async fn continue_verification(
        self: &Rc<Self>,
        verification: Verification,
        places: &Semaphore,
    ) -> Result<(), Stop> {
        match verification.phase() {
            VerificationPhase::Source | VerificationPhase::Replica => {
                let range = Scan {
                    after_key: verification.after_key,
                    from: None,
                    until: verification.until,
                    since_ms: verification.started_ms,
                };
                if self.walk(range, Purpose::Verify, places).await? {
                    // The walk has left out the versions that have changed since the start, which may have existed then.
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

    /// Counts the effects of a key's entries, and checks that an `unconfirmed` current object is current at the replica too.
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

    /// Whether the replica does not show a version that is current here, with no change of the key on its way there.
    pub(super) async fn differs(&self, key: &str, version: VersionSummary) -> Result<bool, Stop> {
        let mut failures = 0;
        while failures < ATTEMPTS {
            let connection = self.connection().await;
            let shows = connection
                .site
                .shows(connection.replica.clone(), key.to_owned(), version);
            match shows.await {
                Ok(true) => return Ok(false),
                // The removal of a newer version or marker may be waiting in the log.
                Ok(false) if failures == 0 => {
                    failures += 1;
                    self.wait_for_log().await?;
                }
                Ok(false) => break,
                Err(error) => failures += u32::from(self.is_replica_working(&error).await),
            }
        }
        let (_, newest) = self.read_version(key, None).await?;
        Ok(newest.is_some_and(|newest| newest.version_id == version.version_id))
    }

    async fn end_of_log(&self) -> Result<u64, Stop> {
        let (_, page) = self.worker.read(0, 0).await?;
        Ok(page.log.ok_or(Stop::Released)?.last)
    }

    /// Waits until the cursor has passed the present end of the log.
    async fn wait_for_log(&self) -> Result<(), Stop> {
        let last = self.end_of_log().await?;
        while self.worker.progress(|progress| progress.cursor) < last {
            sleep(CURSOR_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Lists the replica's keys after this one. Waits through outages, and fails only if the replica works otherwise.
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

    /// Reports a failed listing, and waits. The next successful probe ends this outage, and the next failure begins another.
    pub(super) async fn pause_verification(&self, error: &SiteError) {
        self.worker.note_outage(&format!(
            "the verification cannot list the replica: {error}"
        ));
        sleep(LISTING_PAUSE).await;
    }

    /// Counts the listed keys that have a current object only at the replica, apart from deletions after the event `until`.
    pub(super) async fn count_surplus(&self, page: &KeyPage, until: u64) -> Result<(), Stop> {
        let worker = &self.worker;
        let mut keys = Vec::new();
        for history in &page.histories {
            if history.versions.last().is_some_and(|last| !last.is_marker) {
                keys.push(history.key.clone());
            }
        }
        let metadata = worker.metadata();
        let originals = persist(async || {
            metadata
                .newest_covered(&worker.bucket, &self.rule, &keys)
                .await
        })
        .await?;
        let cursor = worker.progress(|progress| progress.cursor.min(until));
        self.update_verification(|verification| {
            for (key, original) in keys.into_iter().zip(originals) {
                if original.is_none_or(|original| {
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

    /// Tries each version that was set aside, counts those that fail, and ends the verification. The rows are left to their own
    /// tasks. Those move a row only from waiting to failed, and the last state is counted.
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
        // A scan may have taken over events from a full log meanwhile.
        if self.worker.progress(|progress| progress.scan.is_none()) {
            self.update_verification(|verification| verification.failed = failed);
            self.worker.update(|progress| progress.loss = None);
            self.begin_phase(VerificationPhase::Done);
        }
        Ok(())
    }
}
