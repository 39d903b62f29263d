//! The key rotation job: *rewraps* every data key (encrypts it again) with the new master key, and then retires the old
//! master key.
//!
//! A rotation is recorded in the cluster's metadata. While it lasts, the Raft leader scans all blob records repeatedly,
//! and rewraps each data key (the key that encrypts one blob) that is still wrapped by the old master key. The state
//! machine accepts no new data keys under the old master key, and a scan sees every blob that existed when the scan
//! began. Once a scan finds no such data key, the old master key is therefore no longer needed.

use std::sync::Arc;

use engine::crypto::KeyRing;
use engine::io::spawn;
use engine::placement::group::BlobCount;
use raft::state::cluster::index::ReferencedBlob;
use raft::state::command::{ChangeEncryption, CommandKind, RewrapKeys, RewrappedKey};
use raft::state::key::object_name;
use raft::state::record::EncryptionRecord;

use super::{Context, Job, JobError, Next, object_of};
use crate::config::master_keys::format_fingerprint;
use crate::telemetry::stats::{JobProgress, KeyStats};

/// The key rotation job. It runs on core 0, and works only while this node is the leader.
pub struct KeyRotation {
    context: Context,
    group: raft::Node,
    /// The master keys of this node.
    keys: Arc<KeyRing>,
    /// The settings at the last step.
    last_settings: Option<EncryptionRecord>,
    /// The row at which the current scan continues, and the number of old data keys that it has
    /// found; `None` between scans.
    scan: Option<(Vec<u8>, u64)>,
    /// The number of old data keys that the last complete scan found.
    pending: u64,
    /// The value of [`raft::Metadata::failed_checks`] when the current scan began.
    failed_checks: u64,
}

impl KeyRotation {
    /// Creates the job.
    pub fn new(context: Context, group: raft::Node, keys: Arc<KeyRing>) -> KeyRotation {
        KeyRotation {
            context,
            group,
            keys,
            last_settings: None,
            scan: None,
            pending: 0,
            failed_checks: 0,
        }
    }

    /// Logs a change of the settings, and abandons a scan that began before it.
    fn observe(&mut self, record: Option<EncryptionRecord>) {
        let before = std::mem::replace(&mut self.last_settings, record);
        let Some(record) = record else {
            return;
        };
        if before == Some(record) {
            return;
        }

        self.scan = None;
        self.pending = 0;

        if before.is_none_or(|before| before.master != record.master)
            && self.keys.get(record.master).is_none()
        {
            tracing::error!(
                "the cluster encrypts with the master key {}, which this node does not have: \
                 start it with that key",
                format_fingerprint(record.master)
            );
        }

        if let Some(old) = before.and_then(|before| before.retiring) {
            tracing::info!(
                old_key = format_fingerprint(old),
                "no object needs the old master key any more: keep it until `hamster rotate-key` has succeeded"
            );
        }
        if let Some(old) = record.retiring {
            tracing::info!(old_key = format_fingerprint(old), "key rotation started");
        }
    }

    /// Rewraps the data keys of some blobs concurrently. If a key fails, the next scan finds it again.
    async fn rewrap(
        &self,
        blobs: Vec<ReferencedBlob>,
        retiring: u64,
        master: u64,
        progress: &JobProgress,
    ) {
        let mut tasks = Vec::new();
        for (row, mut blob) in blobs {
            s3::request::encryption::rewrap(&self.keys, master, &mut blob);
            let metadata = self.context.metadata.clone();
            let size = blob.size;
            tasks.push(spawn(async move {
                let name = object_name(&row);
                let rewrapped = blob.key.filter(|key| key.master() == Some(master));
                let (Some(name), Some(key)) = (name, rewrapped) else {
                    let object = object_of(&row);
                    return Err(format!(
                        "cannot rewrap the data key of {object}; check that this node has both \
                         master keys"
                    ));
                };

                let new = RewrappedKey {
                    data_id: blob.data_id,
                    key: *key,
                };
                let bucket = name.bucket().to_owned();
                let key = name.key().to_owned();
                let change = CommandKind::RewrapKeys(Box::new(RewrapKeys {
                    bucket,
                    key,
                    row,
                    retiring,
                    new,
                }));

                metadata
                    .commit(change)
                    .await
                    .map(|_| size)
                    .map_err(|error| format!("cannot commit a data key: {error}"))
            }));
        }

        for task in tasks {
            match task.await {
                Some(Ok(size)) => progress.add(BlobCount::one(size)),
                Some(Err(error)) => progress.fail(&error),
                None => {}
            }
        }
    }
}

impl Job for KeyRotation {
    const NAME: &'static str = "key-rotation";

    async fn step(&mut self, progress: &Arc<JobProgress>) -> Result<Next, JobError> {
        let metadata = self.context.metadata.clone();
        let record = self.context.metadata.encryption();
        self.observe(record);

        let held = self.keys.fingerprints().collect();
        self.context.registry.publish_keys(KeyStats {
            held,
            record,
            pending_blobs: self.pending,
        });

        let rotation = if self.group.is_leader() { record } else { None };
        let Some(EncryptionRecord {
            master,
            retiring: Some(old),
        }) = rotation
        else {
            self.scan = None;
            self.pending = 0;
            return Ok(Next::Idle);
        };

        // Rows that have failed their check may hide a blob whose data key still needs the old master key.
        if metadata.has_failed_check() {
            self.scan = None;
            return Ok(Next::Wait);
        }

        // A scan begins with a read barrier, so that it sees every blob that was committed before it.
        let (start, old_key_count) = self.scan.clone().unzip();
        if start.is_none() {
            self.failed_checks = metadata.failed_checks();
            metadata.read_barrier().await?;
        }

        let (mut blobs, next) = metadata.all_blobs(start).await?;
        blobs.retain(|(_, blob)| {
            blob.key
                .as_ref()
                .is_some_and(|key| key.master() == Some(old))
        });
        let old_key_count = old_key_count.unwrap_or(0) + blobs.len() as u64;
        self.rewrap(blobs, old, master, progress).await;

        self.scan = next.map(|next| (next, old_key_count));
        if self.scan.is_some() {
            return Ok(Next::Continue);
        }

        engine::reach!("keys-replaced", old_key_count > 0);
        self.pending = old_key_count;

        // Only a complete scan that finds no old data key retires the old master key. A scan does not count if
        // the rows failed a check meanwhile, even if they have been rebuilt since.
        if old_key_count == 0 && metadata.failed_checks() == self.failed_checks {
            let to = EncryptionRecord {
                master,
                retiring: None,
            };
            metadata
                .commit(CommandKind::ChangeEncryption(ChangeEncryption {
                    from: record,
                    to,
                }))
                .await?;
        }
        Ok(Next::Wait)
    }
}
