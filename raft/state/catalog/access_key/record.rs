//! The record of an access key or a role (`k/` row).

use crate::state::record::{Bytes16, Record};

/// A named identity with its permissions.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct KeyRecord {
    /// The key's name, as in the row's key.
    #[prost(string, tag = "1")]
    pub name: String,
    /// When the key was created, milliseconds since 1970.
    #[prost(uint64, tag = "2")]
    pub created_ms: u64,
    /// When the key expires, milliseconds since 1970.
    #[prost(uint64, optional, tag = "3")]
    pub expires_ms: Option<u64>,
    /// Whether the key may do everything that no policy denies.
    #[prost(bool, tag = "4")]
    pub is_admin: bool,
    /// The key's policy in AWS's JSON; empty if it has none.
    #[prost(string, tag = "5")]
    pub policy: String,
    /// The buckets that the key may read; `*` stands for all.
    #[prost(string, repeated, tag = "6")]
    pub read: Vec<String>,
    /// The buckets that the key may write.
    #[prost(string, repeated, tag = "7")]
    pub write: Vec<String>,
    /// The current key pair, followed by the earlier pairs that have a grace period.
    #[prost(message, repeated, tag = "8")]
    pub pairs: Vec<KeyPair>,
    /// Set for a role: its secret is never shown, and only derives the secrets of sessions.
    #[prost(message, optional, tag = "9")]
    pub web_identity: Option<WebIdentity>,
    /// Whether the key may run the admin operations that change nothing. This is independent of
    /// `is_admin`, so that a binary that does not know this field grants no admin rights.
    #[prost(bool, tag = "12")]
    pub is_read_only_admin: bool,
    /// Whether the key and its sessions are refused until it is enabled again. Since generation 8.
    #[prost(bool, tag = "13")]
    pub is_disabled: bool,
    /// The id of the command that last changed the key. Set by apply; see
    /// [`Authority`](crate::state::command::Authority).
    #[prost(message, optional, tag = "10")]
    pub access_version: Option<Bytes16>,
}

/// An access key id and its secret.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct KeyPair {
    /// The access key id, unique in the cluster.
    #[prost(string, tag = "1")]
    pub access_key_id: String,
    /// The secret, encrypted with a key that is derived from the root credential.
    #[prost(bytes = "vec", tag = "2")]
    pub encrypted_secret: Vec<u8>,
    /// The end of its grace period, milliseconds since 1970.
    #[prost(uint64, optional, tag = "3")]
    pub until_ms: Option<u64>,
    /// Random bytes that are hidden from the key's holder, so that the holder cannot forge session
    /// tokens.
    #[prost(bytes = "vec", tag = "4")]
    pub session_salt: Vec<u8>,
}

/// The OpenID Connect tokens whose holders may assume a role.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message, serde::Deserialize, schemars::JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct WebIdentity {
    /// The required `iss` claim.
    #[prost(string, tag = "1")]
    pub issuer: String,
    /// The required `aud` claim.
    #[prost(string, tag = "2")]
    pub audience: String,
    /// Patterns, of which the `sub` claim must match one. Empty if `claims` alone decide.
    #[prost(string, repeated, tag = "3")]
    pub subjects: Vec<String>,
    /// The issuer's public keys, as a JSON Web Key Set.
    #[prost(string, tag = "4")]
    pub jwks: String,
    /// An operator has supplied `jwks`, so they are not fetched.
    #[prost(bool, tag = "5")]
    pub is_static: bool,
    /// The CA certificates for the issuer's HTTPS, PEM; empty for those of the system.
    #[prost(string, tag = "6")]
    pub ca: String,
    /// Further claims. For each name that is listed, a token must match one of its patterns. Since generation 8.
    #[prost(message, repeated, tag = "7")]
    pub claims: Vec<ClaimRule>,
}

/// A value that a claim of a token may have.
#[derive(
    Clone,
    PartialEq,
    Eq,
    Hash,
    prost::Message,
    serde::Serialize,
    serde::Deserialize,
    schemars::JsonSchema,
)]
#[serde(deny_unknown_fields)]
pub struct ClaimRule {
    /// The claim's name, such as `groups`, or its path, such as `realm_access.roles`.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The pattern that the claim, or one item of its list, must match.
    #[prost(string, tag = "2")]
    pub pattern: String,
}

impl Record for KeyRecord {
    const NAME: &'static str = "access key record";

    fn check(&self) -> Result<(), &'static str> {
        if !(1..=128).contains(&self.name.len()) {
            return Err("the name is empty or too long");
        }
        if !(1..=crate::limits::KEY_PAIRS_MAX).contains(&self.pairs.len()) {
            return Err("the number of key pairs is out of range");
        }
        Ok(())
    }
}

/// The last use of a key. It has a row of its own, because a change of the [`KeyRecord`] makes every core parse its policies
/// again. Since generation 8.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct KeyUseRecord {
    /// The cluster's time when the use was recorded, milliseconds since 1970.
    #[prost(uint64, tag = "1")]
    pub used_ms: u64,
}

impl Record for KeyUseRecord {
    const NAME: &'static str = "key use record";
}
