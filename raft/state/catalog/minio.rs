//! The named policies of `mc admin` (one row), and what a key remembers of them. Since generation 9.
//!
//! No request is authorised by these records. A node translates them into the permissions of each key that has them.

use std::collections::BTreeMap;

use crate::Result;
use crate::limits::MINIO_POLICIES_BYTES_MAX;
use crate::state::apply::Transaction;
use crate::state::command::{KeyRefusal, Outcome};
use crate::state::key;
use crate::state::kv::Reader;
use crate::state::record::Record;

/// The policies that `mc admin policy create` has stored.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct MinioPolicies {
    /// The policies in MinIO's JSON, by name.
    #[prost(btree_map = "string, string", tag = "1")]
    pub documents: BTreeMap<String, String>,
}

impl Record for MinioPolicies {
    const NAME: &'static str = "record of MinIO's policies";
}

/// The source of the permissions of a key that `mc admin` manages.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct MinioAccount {
    /// The names of a user's policies, sorted.
    #[prost(string, repeated, tag = "1")]
    pub policies: Vec<String>,
    /// For a service account, the name of its user at MinIO.
    #[prost(string, optional, tag = "2")]
    pub parent: Option<String>,
    /// The policy that limits a service account, in MinIO's JSON.
    #[prost(string, optional, tag = "3")]
    pub limit: Option<String>,
    /// For a service account, the name of its user's key; empty if that user is root. An access key id can change hands.
    #[prost(string, tag = "4")]
    pub parent_key: String,
    /// When that key was created, milliseconds since 1970. A later key of the same name is another user.
    #[prost(uint64, tag = "5")]
    pub parent_created_ms: u64,
    /// For a user, its name at MinIO, which `${aws:username}` stands for: its access key id before any rotation.
    #[prost(string, tag = "6")]
    pub user: String,
}

/// Creates, replaces or deletes one of the [`MinioPolicies`].
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeMinioPolicy {
    /// The policy's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The new document; `None` to delete the policy.
    #[prost(string, optional, tag = "2")]
    pub document: Option<String>,
}

impl ChangeMinioPolicy {
    pub(crate) fn describe(&self) -> Option<String> {
        Some(format!("change the named policy {}", self.name))
    }
}

impl<R: Reader> Transaction<'_, R> {
    pub(crate) fn change_minio_policy(&mut self, command: ChangeMinioPolicy) -> Result<Outcome> {
        let stored = self.record::<MinioPolicies>(key::MINIO_POLICIES)?;
        let mut policies = stored.unwrap_or_default();
        match command.document {
            Some(document) => policies.documents.insert(command.name, document),
            None => policies.documents.remove(&command.name),
        };
        if prost::Message::encoded_len(&policies) > MINIO_POLICIES_BYTES_MAX {
            return Ok(Outcome::KeyRefused(KeyRefusal::TooMany));
        }
        self.rows
            .put(key::MINIO_POLICIES.to_vec(), policies.to_row());
        Ok(Outcome::Done)
    }
}
