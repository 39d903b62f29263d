//! One pass of the lifecycle job over one bucket: finds the candidates in each page of its versions and uploads.

use std::rc::Rc;

use raft::Metadata;
use raft::limits::JOB_BATCH;
use raft::metadata::ListQuery;
use raft::state::catalog::list::{Listed, ListedVersion, VersionMarker};
use raft::state::command::{Expire, Transition};
use raft::state::record::{
    Bytes16, ClockRecord, Lifecycle, LifecycleProgress, Position, VersionRecord,
};

/// What a rule does to a version or an upload.
pub(super) enum Action {
    /// The command does not have an id for its delete marker yet.
    Expire(Expire),
    Transition(Transition),
}

/// An action, and the size of its version.
pub(super) type Candidate = (Action, u64);

/// The position of a pass.
#[derive(Clone)]
pub(super) struct Pass {
    bucket: String,
    rules: Rc<Lifecycle>,
    /// The progress to save.
    pub(super) progress: LifecycleProgress,
    stage: Stage,
    chain: Option<Chain>,
}

#[derive(Clone)]
enum Stage {
    Versions(String, Option<VersionMarker>),
    Uploads(String, Option<Bytes16>),
}

/// Summarises the versions of one key that the pass has visited so far, newest first.
#[derive(Clone)]
struct Chain {
    key: String,
    /// The newest version, if it is a delete marker and all older versions visited so far are candidates for expiry.
    marker: Option<VersionRecord>,
    /// The fields of [`Position::Noncurrent`] for the next version.
    since_ms: u64,
    newer: u32,
}

impl Pass {
    /// Starts a pass after `progress.after_key`.
    pub(super) fn new(bucket: String, rules: Lifecycle, progress: LifecycleProgress) -> Pass {
        let stage = Stage::Versions(progress.after_key.clone().unwrap_or_default(), None);
        Pass {
            bucket,
            rules: Rc::new(rules),
            progress,
            stage,
            chain: None,
        }
    }

    /// Scans the next page. Returns the candidates in two rounds, because a delete marker can be removed only after the
    /// versions that it hides.
    pub(super) async fn scan(
        &mut self,
        metadata: &Metadata,
        now_ms: u64,
        clock: ClockRecord,
    ) -> raft::Result<[Vec<Candidate>; 2]> {
        let mut rounds = [Vec::new(), Vec::new()];
        let bucket = self.bucket.clone();
        let prefix = self.common_prefix();
        let query = |marker| ListQuery {
            bucket,
            prefix,
            delimiter: None,
            marker,
            max: JOB_BATCH,
        };

        match self.stage.clone() {
            Stage::Versions(marker, after) => {
                let page = metadata.scan_versions(query(marker), after).await?;
                for entry in page.entries {
                    if let Listed::Row(mut row) = entry {
                        row.version.modified_ms = clock.latest_ms(row.version.modified_ms);
                        row.version.arrived_ms =
                            row.version.arrived_ms.map(|ms| clock.latest_ms(ms));
                        self.visit(row, now_ms, &mut rounds);
                    }
                }

                match page.next {
                    Some((key, after)) => self.stage = Stage::Versions(key, after),
                    None => {
                        rounds[1].extend(self.end_chain(now_ms));
                        self.stage = Stage::Uploads(String::new(), None);
                    }
                }
            }
            Stage::Uploads(marker, after) => {
                let page = metadata.scan_uploads(query(marker), after).await?;
                for entry in page.entries {
                    if let Listed::Row(upload) = entry
                        && self
                            .rules
                            .upload_expiry(&upload.key, clock.latest_ms(upload.created_ms))
                            .is_some_and(|(due_ms, _)| due_ms <= now_ms)
                    {
                        let expire = Expire {
                            bucket: upload.bucket,
                            key: upload.key,
                            id: upload.upload_id,
                            is_upload: true,
                            seen_ms: now_ms,
                            ..Expire::default()
                        };
                        rounds[0].push((Action::Expire(expire), 0));
                    }
                }

                match page.next {
                    Some((key, after)) => self.stage = Stage::Uploads(key, after),
                    None => self.progress.after_key = None,
                }
            }
        }
        Ok(rounds)
    }

    /// The longest prefix that all enabled rules share.
    fn common_prefix(&self) -> String {
        self.rules
            .enabled()
            .map(|rule| rule.key_prefix().to_owned())
            .reduce(|a, b| shared_prefix(&a, &b))
            .unwrap_or_default()
    }

    /// Adds a version to its key's chain, and to the candidates if it expires or transitions.
    fn visit(&mut self, listed: ListedVersion, now_ms: u64, rounds: &mut [Vec<Candidate>; 2]) {
        let ListedVersion {
            key,
            version,
            is_latest,
        } = listed;

        if is_latest || self.chain.as_ref().is_some_and(|chain| chain.key != key) {
            rounds[1].extend(self.end_chain(now_ms));
        }
        let mut chain = self.chain.take().unwrap_or(Chain {
            key,
            marker: None,
            since_ms: 0,
            newer: 0,
        });

        let position = if is_latest {
            Position::Current { is_only: false }
        } else {
            Position::Noncurrent {
                since_ms: version.noncurrent_since_ms(chain.since_ms),
                newer: chain.newer,
            }
        };

        let lock = version.lock.unwrap_or_default();
        let is_retained = lock
            .retention
            .is_some_and(|retention| retention.until_ms > now_ms);
        let is_locked = !is_latest && (lock.legal_hold == Some(true) || is_retained);
        let candidate = if is_locked {
            None
        } else {
            self.expiry(&chain.key, &version, position, now_ms)
        };
        if candidate.is_none() {
            rounds[0].extend(self.transition(&chain.key, &version, position, now_ms));
        }

        chain.since_ms = version.supersedes_ms();
        if !is_latest && !version.is_delete_marker() {
            chain.newer = chain.newer.saturating_add(1);
        }
        if is_latest {
            chain.marker = version.is_delete_marker().then_some(version);
        } else if candidate.is_none() {
            // This version stays, so the delete marker must continue to hide it.
            chain.marker = None;
        }

        if let Some(candidate) = candidate {
            rounds[0].push(candidate);
        }
        self.chain = Some(chain);
    }

    /// Finishes the current key. Returns its delete marker as a candidate if no other version will remain, and a rule
    /// expires the marker.
    fn end_chain(&mut self, now_ms: u64) -> Option<Candidate> {
        let Chain { key, marker, .. } = self.chain.take()?;
        let candidate = marker.and_then(|marker| {
            self.expiry(&key, &marker, Position::Current { is_only: true }, now_ms)
        });
        self.progress.after_key = Some(key);
        candidate
    }

    fn expiry(
        &self,
        key: &str,
        version: &VersionRecord,
        position: Position,
        now_ms: u64,
    ) -> Option<Candidate> {
        let (due_ms, _) = self.rules.expiry(key, version, position)?;
        if due_ms > now_ms {
            return None;
        }

        let expire = Expire {
            bucket: self.bucket.clone(),
            key: key.to_owned(),
            id: version.version_id,
            was_current: matches!(position, Position::Current { .. }),
            tags: version.tags.clone(),
            seen_ms: now_ms,
            ..Expire::default()
        };
        Some((Action::Expire(expire), version.size))
    }

    fn transition(
        &self,
        key: &str,
        version: &VersionRecord,
        position: Position,
        now_ms: u64,
    ) -> Option<Candidate> {
        self.rules.transition(key, version, position, now_ms)?;
        let transition = Transition {
            bucket: self.bucket.clone(),
            key: key.to_owned(),
            id: version.version_id,
            was_current: matches!(position, Position::Current { .. }),
            seen_ms: now_ms,
        };
        Some((Action::Transition(transition), version.size))
    }
}

/// Returns the longest common prefix of two strings.
fn shared_prefix(a: &str, b: &str) -> String {
    a.chars()
        .zip(b.chars())
        .take_while(|(a, b)| a == b)
        .map(|(a, _)| a)
        .collect()
}
