//! The named policies of `mc admin` (one row), and the fields with which an access key refers to them. Since generation
//! 9.
//!
//! These policies never authorise an S3 request directly. Instead, a node translates them into the permissions of each
//! key to which they are attached.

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
    /// For a service account, the name of its user's key; empty if that user is root. The name is stored because an
    /// access key id can later belong to another key.
    #[prost(string, tag = "4")]
    pub parent_key: String,
    /// When the user's key was created, milliseconds since 1970. A later key of the same name is a different user.
    #[prost(uint64, tag = "5")]
    pub parent_created_ms: u64,
    /// For a user, its name at MinIO, which is its access key id before any rotation. `${aws:username}` stands for this
    /// name.
    #[prost(string, tag = "6")]
    pub user: String,
    /// For a service account, the key that created it, followed by the keys whose revocation would also revoke that
    /// creator. This field and the following ones exist since generation 10.
    #[prost(message, repeated, tag = "7")]
    pub creators: Vec<KeyReference>,
    /// Like `creators`, but for the keys that set one of the account's secrets that may still be valid.
    #[prost(message, repeated, tag = "8")]
    pub secret_setters: Vec<KeyReference>,
    /// Whether a user who is not an administrator created this service account for their own use.
    #[prost(bool, tag = "9")]
    pub is_self_made: bool,
    /// Why the key is disabled, if it is. Read it with `lockout()`.
    #[prost(enumeration = "Lockout", tag = "10")]
    pub lockout: i32,
    /// The actions that a user's policies allow on the user's own service accounts. Read it with `self_service()`.
    #[prost(enumeration = "SelfService", repeated, tag = "11")]
    pub self_service: Vec<i32>,
    /// The name that `mc admin` shows for a service account.
    #[prost(string, tag = "12")]
    pub label: String,
    /// The description of a service account.
    #[prost(string, tag = "13")]
    pub description: String,
    /// A hash of the MinIO policies from which the key's policy was last derived; 0 if an earlier release derived it.
    #[prost(fixed64, tag = "14")]
    pub sources_hash: u64,
    /// Whether those policies could not be translated. The key then has an earlier translation, or no permissions.
    #[prost(bool, tag = "15")]
    pub is_untranslated: bool,
}

/// Identifies an access key, and distinguishes it from any later key of the same name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Message)]
pub struct KeyReference {
    /// The key's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// When the key was created, milliseconds since 1970.
    #[prost(uint64, tag = "2")]
    pub created_ms: u64,
}

impl MinioAccount {
    /// Returns the record without the fields of generation 10.
    #[must_use]
    pub fn before_self_service(&self) -> MinioAccount {
        MinioAccount {
            policies: self.policies.clone(),
            parent: self.parent.clone(),
            limit: self.limit.clone(),
            parent_key: self.parent_key.clone(),
            parent_created_ms: self.parent_created_ms,
            user: self.user.clone(),
            ..MinioAccount::default()
        }
    }
}

/// Why a key of `mc admin` is disabled, from the strongest reason to the weakest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
pub enum Lockout {
    /// `hamster key`, `hamster apply` or the console disabled the key.
    Operator = 0,
    /// An administrator disabled the key with `mc admin`.
    Administrator = 1,
    /// The key is a service account, and its user disabled it.
    Owner = 2,
    /// The key is a service account, and its user is disabled.
    WithUser = 3,
}

/// An action of a user on the user's own service accounts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, prost::Enumeration)]
#[repr(i32)]
pub enum SelfService {
    /// Listing and showing service accounts.
    List = 0,
    /// Creating a service account.
    Create = 1,
    /// Editing, disabling or enabling a service account.
    Update = 2,
    /// Removing a service account.
    Remove = 3,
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
