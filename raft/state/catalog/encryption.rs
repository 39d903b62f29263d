//! Encryption at rest: the cluster's settings (`s/encryption` row), and the wrapped data key of each encrypted blob.
//!
//! After a command has changed the master key, apply refuses new blobs that are unencrypted or whose data key is
//! wrapped by another master key. A scan of all records that starts afterwards therefore finds every blob that needs
//! rewrapping.

use engine::ids::DataId;

use crate::Result;
use crate::state::apply::{Change, Transaction};
use crate::state::command::Outcome;
use crate::state::key;
use crate::state::kv::Reader;
use crate::state::record::{BlobRecord, Bytes16, Record};

/// The cluster's encryption settings. The row exists only once encryption is enabled.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct EncryptionRecord {
    /// The fingerprint of the master key that wraps the data keys of new blobs.
    #[prost(fixed64, tag = "1")]
    pub master: u64,
    /// The fingerprint of the previous master key, while records may still reference it.
    #[prost(fixed64, optional, tag = "2")]
    pub retiring: Option<u64>,
}

impl Record for EncryptionRecord {
    const NAME: &'static str = "encryption record";
}

/// A blob's data key, wrapped (encrypted) by a master key or a client's key.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct WrappedKey {
    /// The encrypted key with its nonce and tag, 60 bytes.
    #[prost(bytes = "vec", tag = "1")]
    pub bytes: Vec<u8>,
    /// The fingerprint of the wrapping key.
    #[prost(fixed64, tag = "2")]
    pub by: u64,
    /// Whether the wrapping key is a client's key (SSE-C), which the cluster does not store.
    #[prost(bool, tag = "3")]
    pub by_client: bool,
    /// The data id under which the blob was encrypted, if its id has changed since.
    #[prost(message, optional, tag = "4")]
    pub encrypted_as: Option<Bytes16>,
}

impl WrappedKey {
    /// Returns the fingerprint of the wrapping master key; `None` if a client's key wraps the data key.
    pub fn master(&self) -> Option<u64> {
        (!self.by_client).then_some(self.by)
    }
}

impl BlobRecord {
    /// The data id under which the blob was encrypted.
    pub fn encrypted_as(&self) -> DataId {
        let original_id = self.key.as_ref().and_then(|key| key.encrypted_as);
        DataId(original_id.unwrap_or(self.data_id).to_bytes())
    }
}

/// Changes the cluster's encryption settings if they still have the expected value.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeEncryption {
    /// The expected settings; `None` if encryption was off.
    #[prost(message, optional, tag = "1")]
    pub from: Option<EncryptionRecord>,
    /// The new settings.
    #[prost(message, required, tag = "2")]
    pub to: EncryptionRecord,
}

impl ChangeEncryption {
    pub(crate) fn describe(&self) -> Option<String> {
        Some("change the encryption settings".to_owned())
    }
}

impl<R: Reader> Transaction<'_, R> {
    fn encryption(&mut self) -> Result<Option<EncryptionRecord>> {
        let settings = match self.applier.encryption {
            Some(settings) => settings,
            None => self.record(key::ENCRYPTION)?,
        };
        self.applier.encryption = Some(settings);
        Ok(settings)
    }

    /// Whether new blobs meet the encryption settings: encryption is off, or the current master key wraps each data
    /// key. A client-provided key (SSE-C) is always accepted.
    pub(crate) fn meet_encryption_settings(&mut self, blobs: &[BlobRecord]) -> Result<bool> {
        let Some(EncryptionRecord { master, .. }) = self.encryption()? else {
            return Ok(true);
        };
        Ok(blobs.iter().all(|blob| {
            blob.key
                .as_ref()
                .is_some_and(|key| key.by_client || key.by == master)
        }))
    }

    /// Enables encryption, starts a rotation to a new master key, or retires the previous master key. Refused if the
    /// current settings differ from `from`.
    pub(crate) fn change_encryption(
        &mut self,
        ChangeEncryption { from, to }: ChangeEncryption,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        if self.encryption()? != from {
            return Ok(Outcome::RecordChanged);
        }

        // The three valid changes are, in order: enabling encryption, starting a rotation, and finishing that rotation.
        let is_valid_transition = match (from, to.retiring) {
            (None, None) => true,
            (
                Some(EncryptionRecord {
                    master,
                    retiring: None,
                }),
                Some(old),
            ) => old == master && to.master != old,
            (
                Some(EncryptionRecord {
                    master,
                    retiring: Some(_),
                }),
                None,
            ) => to.master == master,
            _ => false,
        };
        if !is_valid_transition {
            return Ok(Outcome::InvalidRecord);
        }

        self.rows.put(key::ENCRYPTION.to_vec(), to.to_row());
        self.applier.encryption = Some(Some(to));
        changes.push(Change::Encryption(to));
        Ok(Outcome::Done)
    }
}
