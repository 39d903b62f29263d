//! How the cluster encrypts, and that new blobs are encrypted like that.
//!
//! Once a command that changes the master key is executed, no later one brings a blob that is not encrypted, or whose key
//! another master key encrypts. So what a walk over all records finds then is all there will ever be.

use super::{Change, Session};
use crate::Result;
use crate::state::command::{ChangeEncryption, Outcome};
use crate::state::key;
use crate::state::kv::Reader;
use crate::state::record::{BlobRecord, EncryptionRecord, Record};

impl<R: Reader> Session<'_, R> {
    fn encryption(&mut self) -> Result<Option<EncryptionRecord>> {
        let known = match self.applier.encryption {
            Some(known) => known,
            None => self.record(key::ENCRYPTION)?,
        };
        self.applier.encryption = Some(known);
        Ok(known)
    }

    /// Whether new blobs are encrypted as they have to be. A client may have its own key.
    pub(super) fn are_encrypted(&mut self, blobs: &[BlobRecord]) -> Result<bool> {
        let Some(EncryptionRecord { master, .. }) = self.encryption()? else { return Ok(true) };
        let is_fine =
            |blob: &BlobRecord| blob.key.as_ref().is_some_and(|key| key.by_client || key.by == master);
        Ok(blobs.iter().all(is_fine))
    }

    /// Begins to encrypt, begins with the next master key, or retires the one before; unless somebody else has changed
    /// something.
    pub(super) fn change_encryption(
        &mut self,
        ChangeEncryption { from, to }: ChangeEncryption,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        if self.encryption()? != from {
            return Ok(Outcome::PreconditionFailed);
        }
        let is_step = match (from, to.retiring) {
            (None, None) => true,
            (Some(EncryptionRecord { master, retiring: None }), Some(old)) => {
                old == master && to.master != old
            }
            (Some(EncryptionRecord { master, retiring: Some(_) }), None) => to.master == master,
            _ => false,
        };
        if !is_step {
            return Ok(Outcome::InvalidRecord);
        }
        self.rows.put(key::ENCRYPTION.to_vec(), to.to_row());
        self.applier.encryption = Some(Some(to));
        changes.push(Change::Encryption(to));
        Ok(Outcome::Done)
    }
}
