//! The users of the IAM API, and the changes to them that the S3 port passes to the node.
//!
//! A user is a key whose record has an [`IamUser`]. Source: AWS, "IAM API Reference".

use std::sync::Arc;

use futures_lite::future::BoxedLocal;
use raft::metadata::KeyTable;
use raft::state::audit::Actor;
use raft::state::record::{IamUser, KeyRecord};

use crate::auth::sigv4::keys::Secret;
use crate::error::S3Result;

/// Asks the node to make a change. The outer error means that the node has not answered.
pub type Handler = Box<dyn Fn(Request) -> BoxedLocal<S3Result<Response>>>;

/// The node's answer to a [`Request`].
pub type Response = S3Result<Option<Created>>;

/// A change to a user that an administrator has requested.
pub struct Request {
    /// The name of the user, matched case-insensitively.
    pub user: String,
    /// The requested change.
    pub change: Change,
    /// Who the caller is, for the audit log.
    pub actor: Actor,
    /// The caller's access key id.
    pub access_key_id: String,
    /// The caller's secret, with which the node checks the caller again.
    pub secret: Secret,
}

/// An action of the IAM API that changes a user.
#[allow(
    missing_docs,
    reason = "the names are those of AWS's actions and parameters"
)]
pub enum Change {
    CreateUser {
        path: String,
    },
    DeleteUser,
    CreateAccessKey,
    UpdateAccessKey {
        access_key_id: String,
        is_active: bool,
    },
    DeleteAccessKey {
        access_key_id: String,
    },
    PutUserPolicy {
        name: String,
        document: String,
    },
    DeleteUserPolicy {
        name: String,
    },
}

/// A new user, or a new access key.
pub struct Created {
    /// The name of the user, as it was written when the user was created.
    pub user: String,
    /// The id of the user, or the access key id.
    pub id: String,
    /// The secret of an access key.
    pub secret: Option<Secret>,
    /// The time of creation, in milliseconds since 1970.
    pub created_ms: u64,
}

/// Why no user was found under a name.
#[derive(Debug, thiserror::Error)]
pub enum NoUser {
    /// No key has the name. The wording is AWS's.
    #[error("The user with name {0} cannot be found.")]
    Absent(String),
    /// The name belongs to a key that is managed in another way.
    #[error(
        "The key {0} was not created through the IAM API, so this API cannot show or change it. Use `hamster key`, or \
         choose another name."
    )]
    ManagedElsewhere(String),
}

/// Returns the key that has this name. As at AWS, the case of the name does not matter.
pub fn find_key(keys: &KeyTable, name: &str) -> Option<Arc<KeyRecord>> {
    if let Some(key) = keys.named(name) {
        return Some(key);
    }

    // `hamster key` can create a key whose name differs from a user's only in case. Prefer the user, so that such a key
    // does not hide it.
    let mut candidates = keys.all();
    candidates.retain(|key| key.name.eq_ignore_ascii_case(name));
    candidates.into_iter().min_by_key(|key| key.iam.is_none())
}

/// Returns the record of the user that has this name, ignoring case.
///
/// # Errors
/// Fails if no key has the name, or if that key was not created through the IAM API.
pub fn find(keys: &KeyTable, name: &str) -> Result<(Arc<KeyRecord>, IamUser), NoUser> {
    let key = find_key(keys, name).ok_or_else(|| NoUser::Absent(name.to_owned()))?;
    match key.iam.clone() {
        Some(user) => Ok((key, user)),
        None => Err(NoUser::ManagedElsewhere(key.name.clone())),
    }
}

/// Returns AWS's message for an inline policy that a user does not have.
pub fn no_such_policy(name: &str) -> String {
    format!("The user policy with name {name} cannot be found.")
}
