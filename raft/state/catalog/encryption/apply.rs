//! Applies changes to the cluster's encryption settings, and enforces the settings for new blobs.
//!
//! After a command has changed the master key, apply refuses new blobs that are unencrypted or whose data key is
//! wrapped by another master key. A scan of all records that starts afterwards therefore finds every blob that needs
//! rewrapping.

use crate::Result;
use crate::state::apply::{Change, Transaction};
use crate::state::command::{ChangeEncryption, Outcome};
use crate::state::key;
use crate::state::kv::Reader;
use crate::state::record::{BlobRecord, EncryptionRecord, Record};

impl<R: Reader> Transaction<'_, R> {
    fn encryption(&mut self) -> Result<Option<EncryptionRecord>> {
        let settings = match self.applier.encryption {
            Some(settings) => settings,
            None => self.record(key::ENCRYPTION)?,
        };
        self.applier.encryption = Some(settings);
        Ok(settings)
    }

    /// Whether new blobs meet the encryption settings. A client-provided key (SSE-C) is always accepted.
    pub(crate) fn are_encrypted(&mut self, blobs: &[BlobRecord]) -> Result<bool> {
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
