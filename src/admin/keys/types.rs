//! The requests and responses of the operations on access keys. Field numbers are frozen.

use std::fmt;

use raft::state::record::WebIdentity;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize, Serializer};

/// The request of [`CreateKey`](crate::admin::api::CreateKey) and
/// [`UpdateKey`](crate::admin::api::UpdateKey). An update keeps the parts that are absent.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct KeyRequest {
    /// The key's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// All of its permissions.
    #[prost(message, optional, tag = "2")]
    pub permissions: Option<Permissions>,
    /// When it expires, milliseconds since 1970; 0 for never.
    #[prost(uint64, optional, tag = "3")]
    pub expires_ms: Option<u64>,
    /// Makes it a role for web identities. Its `jwks` is fetched if it is empty.
    #[prost(message, optional, tag = "4")]
    #[serde(serialize_with = "serialize_trust")]
    pub web_identity: Option<WebIdentity>,
    /// The pair of a new key; by default it is generated.
    #[prost(message, optional, tag = "5")]
    pub pair: Option<Pair>,
}

/// Writes a role's trust for the audit log. Keys and certificates would not fit in a line, so it
/// only says whether they were given.
fn serialize_trust<S: Serializer>(trust: &Option<WebIdentity>, out: S) -> Result<S::Ok, S::Error> {
    let Some(trust) = trust else {
        return out.serialize_none();
    };
    let summary = serde_json::json!({
        "issuer": trust.issuer,
        "audience": trust.audience,
        "subjects": trust.subjects,
        "has_jwks": !trust.jwks.is_empty(),
        "has_ca": !trust.ca.is_empty(),
    });
    summary.serialize(out)
}

/// The permissions of a key.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Permissions {
    /// The buckets that it may read; `*` stands for all.
    #[prost(string, repeated, tag = "1")]
    pub read: Vec<String>,
    /// The buckets that it may write.
    #[prost(string, repeated, tag = "2")]
    pub write: Vec<String>,
    /// Its policy in AWS's JSON.
    #[prost(string, optional, tag = "3")]
    pub policy: Option<String>,
    /// It may do everything that no policy denies.
    #[prost(bool, tag = "4")]
    pub is_admin: bool,
    /// It may run the admin operations of the level observe. It excludes `is_admin` and `policy`,
    /// and gives no right in S3.
    #[prost(bool, tag = "5")]
    pub is_read_only_admin: bool,
}

/// An access key id and its secret, which neither `Debug` nor the audit log shows.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[prost(skip_debug)]
#[serde(default, deny_unknown_fields)]
pub struct Pair {
    /// The access key id.
    #[prost(string, tag = "1")]
    pub access_key_id: String,
    /// The secret.
    #[prost(string, tag = "2")]
    #[serde(skip_serializing)]
    pub secret_access_key: String,
}

impl fmt::Debug for Pair {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Pair")
            .field("access_key_id", &self.access_key_id)
            .finish_non_exhaustive()
    }
}

/// Names a key.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct KeyName {
    /// Its name.
    #[prost(string, tag = "1")]
    pub name: String,
}

/// The request of [`RotateAccessKey`](crate::admin::api::RotateAccessKey).
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RotateRequest {
    /// The key's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// How long its present pair goes on working, milliseconds.
    #[prost(uint64, tag = "2")]
    pub grace_ms: u64,
}

/// The description of a key. Times are ISO 8601.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
#[prost(skip_debug)]
pub struct KeyReport {
    /// Its name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Its ARN, by which policies and STS requests name it.
    #[prost(string, tag = "2")]
    pub arn: String,
    /// Its access key id; absent for a role.
    #[prost(string, optional, tag = "3")]
    pub access_key_id: Option<String>,
    /// Its secret, only in the response that has generated it.
    #[prost(string, optional, tag = "4")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret_access_key: Option<String>,
    /// `active`, `expired`, or `unusable` if the node cannot decrypt its secret.
    #[prost(string, tag = "5")]
    pub state: String,
    /// When it was created.
    #[prost(string, tag = "6")]
    pub created: String,
    /// When it expires.
    #[prost(string, optional, tag = "7")]
    pub expires: Option<String>,
    /// Whether it is an admin key.
    #[prost(bool, tag = "8")]
    pub admin: bool,
    /// The buckets that it may read.
    #[prost(string, repeated, tag = "9")]
    pub read: Vec<String>,
    /// The buckets that it may write.
    #[prost(string, repeated, tag = "10")]
    pub write: Vec<String>,
    /// Its own policy.
    #[prost(string, optional, tag = "11")]
    pub policy: Option<String>,
    /// The policy that `read` and `write` stand for.
    #[prost(string, optional, tag = "12")]
    pub shorthand_policy: Option<String>,
    /// Its earlier pairs that still work, newest first.
    #[prost(message, repeated, tag = "13")]
    pub previous: Vec<PreviousPair>,
    /// The issuer of a role.
    #[prost(string, optional, tag = "15")]
    pub oidc_issuer: Option<String>,
    /// The audience of a role.
    #[prost(string, optional, tag = "16")]
    pub oidc_audience: Option<String>,
    /// The subjects of a role.
    #[prost(string, repeated, tag = "17")]
    pub oidc_subjects: Vec<String>,
    /// Whether it is a read-only administrator.
    #[prost(bool, tag = "18")]
    pub read_only_admin: bool,
}

/// A pair in its grace period.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct PreviousPair {
    /// Its access key id.
    #[prost(string, tag = "1")]
    pub access_key_id: String,
    /// When it stops working, ISO 8601.
    #[prost(string, tag = "2")]
    pub expires: String,
}

impl fmt::Debug for KeyReport {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("KeyReport")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// The response of [`ListKeys`](crate::admin::api::ListKeys).
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct KeyPage {
    /// The next keys by name; none after the last.
    #[prost(message, repeated, tag = "1")]
    pub keys: Vec<KeyReport>,
}

/// The request of [`CheckKey`](crate::admin::api::CheckKey).
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct CheckRequest {
    /// The key's name, `root` or `anonymous`.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The action, such as `s3:GetObject`.
    #[prost(string, tag = "2")]
    pub action: String,
    /// `BUCKET`, `BUCKET/KEY` or an ARN.
    #[prost(string, tag = "3")]
    pub resource: String,
    /// Condition keys, each as `KEY=VALUE`; at most 32, in 2 KiB.
    #[prost(string, repeated, tag = "4")]
    pub context: Vec<String>,
}

/// The response of [`CheckKey`](crate::admin::api::CheckKey).
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct CheckReport {
    /// Whether the request would be allowed.
    #[prost(bool, tag = "1")]
    pub allowed: bool,
    /// The statement or rule that decides.
    #[prost(string, tag = "2")]
    pub reason: String,
    /// A condition has asked for a key that the request did not give.
    #[prost(bool, tag = "3")]
    pub lacks_context: bool,
}
