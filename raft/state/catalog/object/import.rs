//! The part of a write's precondition that makes it an *import*: a version that comes from another server. Field
//! numbers are frozen.

use crate::state::command::Selector;
use crate::state::record::Bytes16;

/// Describes a version that is imported or replicated from another server. The bucket's default retention applies to a
/// replica, but not to other imported versions.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Import {
    /// The version's Last-Modified time, milliseconds since 1970.
    #[prost(uint64, tag = "1")]
    pub modified_ms: u64,
    /// Whether the version is the key's null version, whatever the bucket's versioning state is now.
    #[prost(bool, tag = "2")]
    pub is_null: bool,
    /// The version that must be the key's newest, so that a repeated request does not import the version twice; `None`
    /// if the key must have no version.
    #[prost(oneof = "Selector", tags = "3, 4, 5")]
    pub follows: Option<Selector>,
    /// If set, the version is a replica with this id, and the id decides its position among the key's versions.
    /// `follows` is then only a hint, which identifies the next newer version at the source. Since generation 8.
    #[prost(message, optional, tag = "6")]
    pub replica_id: Option<Bytes16>,
    /// The replica's alias. Since generation 9.
    #[prost(message, optional, tag = "7")]
    pub replica_alias: Option<Bytes16>,
}
