//! The commands that change an access key, and record its use.

use crate::Result;
use crate::state::apply::{Change, Transaction};
use crate::state::command::{CommandSpec, Outcome, Scope, without_new_blob};
use crate::state::generation::OLDEST_GENERATION;
use crate::state::kv::Reader;
use crate::state::record::KeyRecord;

/// Creates, replaces or deletes an access key.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeKey {
    /// The key's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The expected record; `None` if the name must be unused. A delete ignores this field.
    #[prost(message, optional, tag = "2")]
    pub old: Option<KeyRecord>,
    /// The new record; `None` to delete the key.
    #[prost(message, optional, tag = "3")]
    pub new: Option<KeyRecord>,
}

impl CommandSpec for ChangeKey {
    fn generation(&self) -> u32 {
        OLDEST_GENERATION
    }

    fn scope(&self) -> Scope<'_> {
        Scope::AllCores
    }

    fn describe(&self) -> Option<String> {
        let action = match (&self.old, &self.new) {
            (_, None) => "revoke",
            (None, Some(_)) => "create",
            (Some(_), Some(_)) => "change",
        };
        Some(format!("{action} the access key {}", self.name))
    }

    fn apply<R: Reader>(
        self,
        transaction: &mut Transaction<'_, R>,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        transaction.change_key(self, changes)
    }

    fn is_s3_write(&self) -> bool {
        false
    }

    fn is_known(&self) -> bool {
        true
    }

    without_new_blob!();
}

/// Records that keys were used just now.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct RecordKeyUse {
    /// The names of the keys, at most [`RecordKeyUse::NAMES_MAX`]. Those that no key has are ignored.
    #[prost(string, repeated, tag = "1")]
    pub names: Vec<String>,
}

impl RecordKeyUse {
    /// The maximum number of names in a command.
    pub const NAMES_MAX: usize = 256;
}

impl CommandSpec for RecordKeyUse {
    fn generation(&self) -> u32 {
        OLDEST_GENERATION
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn describe(&self) -> Option<String> {
        None
    }

    fn apply<R: Reader>(
        self,
        transaction: &mut Transaction<'_, R>,
        _changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        transaction.record_key_use(&self)
    }

    fn is_s3_write(&self) -> bool {
        false
    }

    fn is_known(&self) -> bool {
        true
    }

    without_new_blob!();
}
