//! Replaces the values that versions 0.3 and 0.4 derived from the root secret with a single hash. Anyone who obtains a
//! drive could use those values to test guesses of the secret quickly.
//!
//! When an upgraded cluster reaches [`STRETCHED_ROOT_GENERATION`](crate::state::generation::STRETCHED_ROOT_GENERATION),
//! apply sets [`SettingsRecord::is_converting_secrets`]. Each member then converts its fingerprint, and the secrets of
//! access keys and targets are encrypted again. Finally, [`EraseOldSecrets`] makes every node rewrite the mirrors on
//! its drives, whose logs and checkpoints still hold the old values.

use std::sync::Arc;

use crate::Result;
use crate::state::apply::{Change, Transaction};
use crate::state::command::Outcome;
use crate::state::kv::Reader;
use crate::state::record::{MemberState, Record, SettingsRecord, SigningRecord};
use crate::state::{key, read};

/// Replaces a member's legacy fingerprint of the root credentials, in every record that has it. The command does not
/// contain the legacy fingerprint, so that the fingerprint is not written to the log again.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct ConvertFingerprint {
    /// The member's number.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The stretched fingerprint of the root credentials with which the member was started.
    #[prost(fixed64, tag = "2")]
    pub fingerprint: u64,
}

/// Reports that all secrets have been re-encrypted, so that their earlier ciphertexts should now be erased from the
/// drives.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct EraseOldSecrets {}

impl<R: Reader> Transaction<'_, R> {
    pub(crate) fn convert_fingerprint(
        &mut self,
        command: ConvertFingerprint,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let mut members = read::members(&self.rows)?;
        let own = members
            .iter()
            .find(|member| u32::from(member.number) == command.node);
        let legacy = match own.and_then(|member| member.record.signing.as_ref()) {
            Some(signing) if !signing.is_stretched => signing.credential,
            _ => return Ok(Outcome::Done),
        };

        let convert = |signing: &mut SigningRecord| {
            let is_same = !signing.is_stretched && signing.credential == legacy;
            if is_same {
                signing.credential = command.fingerprint;
                signing.is_stretched = true;
            }
            is_same
        };

        for member in &mut members {
            if member.record.signing.as_mut().is_some_and(convert) {
                self.rows
                    .put(key::member(member.number), member.record.to_row());
            }
        }
        if let Some(mut agreed) = self.record::<SigningRecord>(key::SIGNING)?
            && convert(&mut agreed)
        {
            self.rows.put(key::SIGNING.to_vec(), agreed.to_row());
        }

        // Members that had the same credentials, but fingerprints of different kinds, may agree only now.
        self.agree_on_signing(&members, changes)?;
        changes.push(Change::Members(Arc::new(members)));
        Ok(Outcome::Done)
    }

    pub(crate) fn erase_old_secrets(&mut self, changes: &mut Vec<Change>) -> Result<Outcome> {
        // A removed member will never convert its fingerprint, so delete the fingerprint.
        let mut members = read::members(&self.rows)?;
        for member in &mut members {
            let record = &mut member.record;
            if record.state() == MemberState::Removed && record.signing.take().is_some() {
                self.rows.put(key::member(member.number), record.to_row());
            }
        }
        changes.push(Change::Members(Arc::new(members)));

        let old = read::settings(&self.rows)?;
        let new = SettingsRecord {
            is_converting_secrets: false,
            erasures: old.erasures.saturating_add(1),
            ..old
        };
        self.rows.put(key::SETTINGS.to_vec(), new.to_row());
        changes.push(Change::Settings(new));
        Ok(Outcome::Done)
    }
}
