//! The requests and responses of the operations on IAM users.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The request of [`CreateIamUser`](crate::admin::api::CreateIamUser).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct IamUserRequest {
    /// The user's name.
    pub name: String,
    /// The part of the user's ARN before its name, such as `/` or `/tenants/`.
    pub path: String,
}

/// The request of [`ChangeIamAccessKey`](crate::admin::api::ChangeIamAccessKey).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct IamAccessKeyRequest {
    /// The user's name.
    pub user: String,
    /// The id of one of the user's access keys.
    pub access_key_id: String,
    /// Whether the access key becomes active; absent to delete it.
    pub is_active: Option<bool>,
}

/// The request of [`ChangeIamPolicy`](crate::admin::api::ChangeIamPolicy).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct IamPolicyRequest {
    /// The user's name.
    pub user: String,
    /// The name of the inline policy.
    pub name: String,
    /// The policy in AWS's JSON; absent to delete the policy.
    pub document: Option<String>,
}

/// A new IAM user, or a new access key of an IAM user.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct IamCreated {
    /// The user's name.
    pub user: String,
    /// The id of the user, or the access key id.
    pub id: String,
    /// The secret of an access key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret_access_key: Option<String>,
    /// The time of creation, milliseconds since 1970.
    pub created_ms: u64,
}

impl fmt::Debug for IamCreated {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("IamCreated")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}
