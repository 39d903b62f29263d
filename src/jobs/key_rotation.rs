//! The key rotation job: rewraps every data key with the new master key, then retires the old master key.
//!
//! A rotation is recorded in the cluster's metadata. While it lasts, the Raft leader scans all blob records repeatedly,
//! and rewraps each data key (the key that encrypts one blob) that the old master key wraps. The state machine accepts
//! no new keys under the old master key, and a scan sees every blob that existed when it began. So once a scan finds no
//! such key, the old master key is no longer needed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use engine::crypto::KeyRing;
use engine::io::{self, Semaphore, sleep, spawn};
use raft::Metadata;
use raft::state::command::{ChangeEncryption, CommandKind, RewrapKeys, RewrappedKey};
use raft::state::record::{BlobRecord, EncryptionRecord};

use super::repair::object_name;
use crate::config::master_keys::format_fingerprint;
use crate::limits::{KEYS_PER_COMMAND, REWRAP_CONCURRENCY};
use crate::telemetry::metrics::{KeyStats, StatsRegistry};

/// Pause between two iterations of the job.
const PAUSE: Duration = Duration::from_secs(1);

/// The key rotation job. Runs on core 0, with the Raft node.
pub struct KeyRotation {
    /// The metadata.
    pub metadata: Metadata,
    /// The master keys of this node.
    pub keys: Arc<KeyRing>,
    /// The registry in which the job publishes its progress.
    pub registry: Arc<StatsRegistry>,
}

impl KeyRotation {
    /// Runs forever. Rewraps keys whenever a rotation is in progress and this node is the Raft leader.
    pub async fn run(self, group: raft::Node) {
        let held: Vec<u64> = self.keys.fingerprints().collect();
        let (mut checked_master, mut pending, mut rotating) = (None, 0, None);
        loop {
            let record = self.metadata.encryption();
            if let Some(record) = record.filter(|record| checked_master != Some(record.master)) {
                checked_master = Some(record.master);
                if self.keys.get(record.master).is_none() {
                    tracing::error!(
                        "the cluster encrypts with the master key {}, which this node does not have: start it with that key",
                        format_fingerprint(record.master)
                    );
                }
            }
            let retiring = record.and_then(|record| record.retiring);
            if retiring != rotating {
                if let Some(old) = std::mem::replace(&mut rotating, retiring) {
                    tracing::info!(old_key = format_fingerprint(old), "key rotation finished");
                }
                if let Some(old) = retiring {
                    tracing::info!(old_key = format_fingerprint(old), "key rotation started");
                }
            }
            self.registry.publish_keys(KeyStats { held: held.clone(), record, pending_blobs: pending });
            sleep(PAUSE).await;
            let Some(EncryptionRecord { master, retiring: Some(old) }) = record else {
                pending = 0;
                continue;
            };
            if !group.is_leader() {
                pending = 0;
                continue;
            }
            match self.rewrap_all(old, master).await {
                Ok(0) => {
                    let to = EncryptionRecord { master, retiring: None };
                    let retire = CommandKind::ChangeEncryption(ChangeEncryption { from: record, to });
                    if let Err(error) = self.metadata.commit(retire).await {
                        tracing::warn!(%error, "key rotation cannot retire the old master key; retrying");
                    }
                }
                Ok(found) => pending = found,
                Err(error) => tracing::warn!(%error, "key rotation cannot scan the metadata; retrying"),
            }
        }
    }

    /// Scans all blobs and rewraps the data keys that the old master key wraps. Returns how many it found.
    async fn rewrap_all(&self, old: u64, master: u64) -> raft::Result<u64> {
        self.metadata.read_barrier().await?;
        let (permits, mut found) = (Semaphore::new(REWRAP_CONCURRENCY), 0);
        self.metadata
            .all_blobs(async |blobs| {
                let mut rows: BTreeMap<Vec<u8>, Vec<BlobRecord>> = BTreeMap::new();
                for (row, blob) in blobs.into_iter().filter(|(_, blob)| is_wrapped_by(old, blob)) {
                    rows.entry(row).or_default().push(blob);
                }
                for (row, blobs) in rows {
                    found += blobs.len() as u64;
                    for chunk in blobs.chunks(KEYS_PER_COMMAND) {
                        let Some(change) = self.rewrap_command(&row, chunk, old, master) else { continue };
                        let (permit, metadata) = (permits.acquire(1).await, self.metadata.clone());
                        spawn(async move {
                            if let Err(error) = metadata.commit(change).await {
                                tracing::warn!(%error, "key rotation cannot commit data keys; retrying");
                            }
                            drop(permit);
                        });
                    }
                }
                io::yield_if_needed().await;
            })
            .await?;
        permits.acquire(REWRAP_CONCURRENCY).await;
        engine::reach!("keys-replaced", found > 0);
        Ok(found)
    }

    /// Builds the command that rewraps the data keys of one row's blobs. `None` if no key could be rewrapped, as when
    /// this node lacks a master key.
    fn rewrap_command(
        &self,
        row: &[u8],
        blobs: &[BlobRecord],
        retiring: u64,
        master: u64,
    ) -> Option<CommandKind> {
        let name = object_name(row)?;
        let rewrapped = blobs.iter().filter_map(|blob| {
            let mut blob = blob.clone();
            s3::request::encryption::rewrap(&self.keys, master, &mut blob);
            let key = blob.key.filter(|key| key.master() == Some(master))?;
            Some(RewrappedKey { data_id: blob.data_id, key: *key })
        });
        let keys: Vec<RewrappedKey> = rewrapped.collect();
        if keys.len() < blobs.len() {
            tracing::error!(
                bucket = name.bucket(),
                key = name.key(),
                "key rotation cannot rewrap a data key; check that this node has both master keys"
            );
        }
        let (bucket, key) = (name.bucket().to_owned(), name.key().to_owned());
        let change = RewrapKeys { bucket, key, row: row.to_vec(), retiring, keys };
        (!change.keys.is_empty()).then_some(CommandKind::RewrapKeys(change))
    }
}

/// Whether a blob's data key is wrapped by the master key `old`.
fn is_wrapped_by(old: u64, blob: &BlobRecord) -> bool {
    blob.key.as_ref().is_some_and(|key| key.master() == Some(old))
}
