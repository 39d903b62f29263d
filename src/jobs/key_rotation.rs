//! The key rotation job: rewraps every data key with the new master key, then retires the old master key.
//!
//! A rotation is a state of the cluster. While there is one, the node that leads the group reads all records again and again,
//! and replaces the keys of blobs that the old master key encrypts. Apply lets no new ones in, and a blob that exists when a
//! walk begins is seen by it. So once a walk has found none, nothing needs the old key.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use engine::crypto::KeyRing;
use engine::io::{self, Semaphore, sleep, spawn};
use raft::Metadata;
use raft::state::command::{ChangeEncryption, ChangeKeys, Kind, NewKey};
use raft::state::key::{self, RowKey};
use raft::state::record::{BlobRecord, EncryptionRecord};

use super::repair::name_of;
use crate::config::master_keys::shown;
use crate::telemetry::metrics::{Board, KeyStats};

/// Pause between two looks at what there is to do.
const PAUSE: Duration = Duration::from_secs(1);
/// Maximum number of rows whose keys are being replaced.
const AT_ONCE: usize = if cfg!(sim) { 2 } else { 64 };
/// Maximum number of keys that one command replaces: some 100 bytes each.
const KEYS_AT_ONCE: usize = if cfg!(sim) { 2 } else { 5000 };

/// Looks after the keys, on the core that hosts the group.
pub struct KeyKeeper {
    /// The metadata.
    pub metadata: Metadata,
    /// The master keys of this node.
    pub keys: Arc<KeyRing>,
    /// Where it says how far it is.
    pub board: Arc<Board>,
}

impl KeyKeeper {
    /// Replaces keys whenever a rotation wants it and this node leads the group, for as long as the node lives.
    pub async fn run(self, group: raft::Node) {
        let held: Vec<u64> = self.keys.fingerprints().collect();
        let (mut told, mut left, mut rotating) = (None, 0, None);
        loop {
            let record = self.metadata.encryption();
            if let Some(record) = record.filter(|record| told != Some(record.master)) {
                told = Some(record.master);
                if self.keys.get(record.master).is_none() {
                    tracing::error!(
                        "the cluster encrypts with the master key {}, which this node does not have: start it with that key",
                        shown(record.master)
                    );
                }
            }
            let retiring = record.and_then(|record| record.retiring);
            if retiring != rotating {
                if let Some(old) = std::mem::replace(&mut rotating, retiring) {
                    tracing::info!(old_key = shown(old), "key rotation finished");
                }
                if let Some(old) = retiring {
                    tracing::info!(old_key = shown(old), "key rotation started");
                }
            }
            self.board.publish_keys(KeyStats { held: held.clone(), record, left });
            sleep(PAUSE).await;
            let Some(EncryptionRecord { master, retiring: Some(old) }) = record else {
                left = 0;
                continue;
            };
            if !group.leads() {
                left = 0;
                continue;
            }
            match self.replace(old, master).await {
                Ok(0) => {
                    let to = EncryptionRecord { master, retiring: None };
                    let retire = Kind::ChangeEncryption(ChangeEncryption { from: record, to });
                    if let Err(error) = self.metadata.commit(retire).await {
                        tracing::warn!(%error, "key rotation cannot retire the old master key; retrying");
                    }
                }
                Ok(found) => left = found,
                Err(error) => tracing::warn!(%error, "key rotation cannot scan the metadata; retrying"),
            }
        }
    }

    /// Replaces all keys of blobs that the old master key encrypts. Returns how many there were.
    async fn replace(&self, old: u64, master: u64) -> raft::Result<u64> {
        self.metadata.catch_up().await?;
        let (turns, mut found) = (Semaphore::new(AT_ONCE), 0);
        self.metadata
            .all_blobs(async |blobs| {
                let mut rows: BTreeMap<Vec<u8>, Vec<BlobRecord>> = BTreeMap::new();
                for (row, blob) in blobs.into_iter().filter(|(row, blob)| needs(old, row, blob)) {
                    rows.entry(row).or_default().push(blob);
                }
                for (row, blobs) in rows {
                    found += blobs.len() as u64;
                    for some in blobs.chunks(KEYS_AT_ONCE) {
                        let Some(change) = self.change_keys(&row, some, old, master) else { continue };
                        let (turn, metadata) = (turns.acquire(1).await, self.metadata.clone());
                        spawn(async move {
                            if let Err(error) = metadata.commit(change).await {
                                tracing::warn!(%error, "key rotation cannot commit data keys; retrying");
                            }
                            drop(turn);
                        });
                    }
                }
                io::yield_if_needed().await;
            })
            .await?;
        turns.acquire(AT_ONCE).await;
        engine::reach!("keys-replaced", found > 0);
        Ok(found)
    }

    /// The command that gives blobs of one row their keys anew. `None` if this node lacks a master key for it.
    fn change_keys(&self, row: &[u8], blobs: &[BlobRecord], retiring: u64, master: u64) -> Option<Kind> {
        let name = name_of(row)?;
        let renewed = blobs.iter().filter_map(|blob| {
            let mut blob = blob.clone();
            s3::request::encryption::rewrap(&self.keys, master, &mut blob);
            let key = blob.key.filter(|key| key.master() == Some(master))?;
            Some(NewKey { data_id: blob.data_id, key: *key })
        });
        let keys: Vec<NewKey> = renewed.collect();
        if keys.len() < blobs.len() {
            tracing::error!(
                bucket = name.bucket(),
                key = name.key(),
                "key rotation cannot rewrap a data key; check that this node has both master keys"
            );
        }
        let (bucket, key) = (name.bucket().to_owned(), name.key().to_owned());
        let change = ChangeKeys { bucket, key, row: row.to_vec(), retiring, keys };
        (!change.keys.is_empty()).then_some(Kind::ChangeKeys(change))
    }
}

/// Whether a blob's key is encrypted by this master key.
fn needs(old: u64, row: &[u8], blob: &BlobRecord) -> bool {
    let is_part = || matches!(key::decode(row), Ok(RowKey::Part(..) | RowKey::BlobList(..)));
    let is_skipped = engine::canary!("keys-of-parts-not-replaced") && is_part();
    blob.key.as_ref().is_some_and(|key| key.master() == Some(old)) && !is_skipped
}
