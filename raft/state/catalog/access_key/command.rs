//! The command that changes an access key.

use crate::state::record::KeyRecord;

/// Creates, replaces or deletes an access key.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeKey {
    /// Its name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The expected record; `None` if the name must be unused. A delete expects nothing.
    #[prost(message, optional, tag = "2")]
    pub old: Option<KeyRecord>,
    /// The new record; `None` to delete the key.
    #[prost(message, optional, tag = "3")]
    pub new: Option<KeyRecord>,
}
