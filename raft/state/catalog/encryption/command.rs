//! The command that changes the cluster's encryption settings.

use crate::Result;
use crate::state::apply::{Change, Transaction};
use crate::state::command::{CommandSpec, Outcome, Scope, without_new_blob};
use crate::state::generation::OLDEST_GENERATION;
use crate::state::kv::Reader;
use crate::state::record::EncryptionRecord;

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

impl CommandSpec for ChangeEncryption {
    fn generation(&self) -> u32 {
        OLDEST_GENERATION
    }

    fn scope(&self) -> Scope<'_> {
        Scope::AllCores
    }

    fn describe(&self) -> Option<String> {
        Some("change the encryption settings".to_owned())
    }

    fn apply<R: Reader>(
        self,
        transaction: &mut Transaction<'_, R>,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        transaction.change_encryption(self, changes)
    }

    fn is_s3_write(&self) -> bool {
        false
    }

    fn is_known(&self) -> bool {
        true
    }

    without_new_blob!();
}
