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
