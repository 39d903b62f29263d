//! The requests and responses of the operations behind `mc admin`. Field numbers are frozen.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::admin::keys::Pair;

/// The request of [`PutMinioUser`](crate::admin::api::PutMinioUser).
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct MinioUserRequest {
    /// The user's credentials.
    #[prost(message, required, tag = "1")]
    pub pair: Pair,
    /// Whether the user is refused until it is enabled.
    #[prost(bool, tag = "2")]
    pub is_disabled: bool,
}

/// The request of [`AddMinioServiceAccount`](crate::admin::api::AddMinioServiceAccount).
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct MinioServiceAccountRequest {
    /// The account's credentials.
    #[prost(message, required, tag = "1")]
    pub pair: Pair,
    /// The access key id of the user, or of the root credentials, whose rights the account gets.
    #[prost(string, tag = "2")]
    pub user: String,
    /// A policy that limits those rights, in MinIO's JSON.
    #[prost(string, optional, tag = "3")]
    pub policy: Option<String>,
    /// When the account expires, milliseconds since 1970.
    #[prost(uint64, optional, tag = "4")]
    pub expires_ms: Option<u64>,
    /// The name that `mc admin` shows for the account.
    #[prost(string, optional, tag = "5")]
    pub name: Option<String>,
    /// The account's description.
    #[prost(string, optional, tag = "6")]
    pub description: Option<String>,
    /// The user asks for the account itself, so the limits for users apply.
    #[prost(bool, tag = "7")]
    pub is_self_made: bool,
}

/// The request of [`EditMinioServiceAccount`](crate::admin::api::EditMinioServiceAccount). The parts that are absent
/// stay as they are.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct MinioAccountChange {
    /// The account's access key id, and its new secret unless that is empty.
    #[prost(message, required, tag = "1")]
    pub pair: Pair,
    /// A policy that limits the account's rights, in MinIO's JSON; `{}` for none.
    #[prost(string, optional, tag = "2")]
    pub policy: Option<String>,
    /// When the account expires, milliseconds since 1970; 0 for no earlier than its user.
    #[prost(uint64, optional, tag = "3")]
    pub expires_ms: Option<u64>,
    /// Whether the account is refused until it is enabled.
    #[prost(bool, optional, tag = "4")]
    pub is_disabled: Option<bool>,
    /// The name that `mc admin` shows for the account.
    #[prost(string, optional, tag = "5")]
    pub name: Option<String>,
    /// The account's description.
    #[prost(string, optional, tag = "6")]
    pub description: Option<String>,
    /// The name of the key of the user who asks, which must have made the account; absent for an administrator.
    #[prost(string, optional, tag = "7")]
    pub owner: Option<String>,
}

/// The request of [`SetMinioUserStatus`](crate::admin::api::SetMinioUserStatus).
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct MinioUserStatus {
    /// The user's access key id.
    #[prost(string, tag = "1")]
    pub user: String,
    /// Whether the user is refused until it is enabled.
    #[prost(bool, tag = "2")]
    pub is_disabled: bool,
}

/// The request of [`ChangeMinioPolicy`](crate::admin::api::ChangeMinioPolicy).
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct MinioPolicyRequest {
    /// The policy's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The policy in MinIO's JSON; absent to remove it.
    #[prost(string, optional, tag = "2")]
    pub document: Option<String>,
}

/// The request of [`AttachMinioPolicies`](crate::admin::api::AttachMinioPolicies).
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct MinioAttachRequest {
    /// The user's access key id.
    #[prost(string, tag = "1")]
    pub user: String,
    /// The names of the policies that the user gets.
    #[prost(string, repeated, tag = "2")]
    pub attach: Vec<String>,
    /// The names of the policies that the user loses.
    #[prost(string, repeated, tag = "3")]
    pub detach: Vec<String>,
    /// The user loses all policies but those of `attach`.
    #[prost(bool, tag = "4")]
    pub detach_others: bool,
}

/// The response of [`AttachMinioPolicies`](crate::admin::api::AttachMinioPolicies).
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct MinioAttachReport {
    /// The policies that the user has gained.
    #[prost(string, repeated, tag = "1")]
    pub attached: Vec<String>,
    /// The policies that the user has lost.
    #[prost(string, repeated, tag = "2")]
    pub detached: Vec<String>,
}
