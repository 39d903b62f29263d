//! The requests and responses of the operations behind `mc admin`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::admin::keys::KeyCredentials;

/// The request of [`PutMinioUser`](crate::admin::api::PutMinioUser).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct MinioUserRequest {
    /// The user's credentials.
    pub pair: KeyCredentials,
    /// Whether the user is refused until it is enabled.
    pub is_disabled: bool,
}

/// The request of [`AddMinioServiceAccount`](crate::admin::api::AddMinioServiceAccount).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct MinioServiceAccountRequest {
    /// The account's credentials.
    pub pair: KeyCredentials,
    /// The access key id of the user, or of the root credentials, whose rights the account gets.
    pub user: String,
    /// A policy that limits those rights, in MinIO's JSON.
    pub policy: Option<String>,
    /// When the account expires, milliseconds since 1970.
    pub expires_ms: Option<u64>,
    /// The name that `mc admin` shows for the account.
    pub name: Option<String>,
    /// The account's description.
    pub description: Option<String>,
    /// Whether the user is creating the account for itself, so that the limits for users apply.
    pub is_self_made: bool,
}

/// The request of [`EditMinioServiceAccount`](crate::admin::api::EditMinioServiceAccount). Absent fields stay
/// unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct MinioAccountChange {
    /// The account's access key id, and its new secret unless that is empty.
    pub pair: KeyCredentials,
    /// A policy that limits the account's rights, in MinIO's JSON; `{}` for none.
    pub policy: Option<String>,
    /// When the account expires, milliseconds since 1970; 0 to expire only with its user.
    pub expires_ms: Option<u64>,
    /// Whether the account is refused until it is enabled.
    pub is_disabled: Option<bool>,
    /// The name that `mc admin` shows for the account.
    pub name: Option<String>,
    /// The account's description.
    pub description: Option<String>,
    /// The key name of the requesting user, who must have created the account; absent for an administrator.
    pub owner: Option<String>,
}

/// The request of [`SetMinioUserStatus`](crate::admin::api::SetMinioUserStatus).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct MinioUserStatus {
    /// The user's access key id.
    pub user: String,
    /// Whether the user is refused until it is enabled.
    pub is_disabled: bool,
}

/// The request of [`ChangeMinioPolicy`](crate::admin::api::ChangeMinioPolicy).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct MinioPolicyRequest {
    /// The policy's name.
    pub name: String,
    /// The policy in MinIO's JSON; absent to remove it.
    pub document: Option<String>,
}

/// The request of [`AttachMinioPolicies`](crate::admin::api::AttachMinioPolicies).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct MinioAttachRequest {
    /// The user's access key id.
    pub user: String,
    /// The names of the policies that the user gets.
    pub attach: Vec<String>,
    /// The names of the policies that the user loses.
    pub detach: Vec<String>,
    /// Whether to detach all policies except those in `attach`.
    pub detach_others: bool,
}

/// The response of [`AttachMinioPolicies`](crate::admin::api::AttachMinioPolicies).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct MinioAttachReport {
    /// The policies that the user has gained.
    pub attached: Vec<String>,
    /// The policies that the user has lost.
    pub detached: Vec<String>,
}
