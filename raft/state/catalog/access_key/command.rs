//! The commands that change an access key, and record its use.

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

impl ChangeKey {
    pub(crate) fn describe(&self) -> Option<String> {
        let action = match (&self.old, &self.new) {
            (_, None) => "revoke",
            (None, Some(_)) => "create",
            (Some(_), Some(_)) => "change",
        };
        Some(format!("{action} the access key {}", self.name))
    }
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
