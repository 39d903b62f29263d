//! Access keys and roles (`k/` rows), the fingerprints of their former credentials (one row), and the commands that
//! create, replace or delete keys and record their use.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::Result;
use crate::limits::{KEY_PAIRS_MAX, KEYS_MAX, REVOKED_PAIRS_MAX};
use crate::state::apply::{Change, Transaction};
use crate::state::command::{AccessVersion, KeyRefusal, Outcome};
use crate::state::generation::{
    IAM_GENERATION, MINIO_GENERATION, OLDEST_GENERATION, REVOKED_PAIRS_GENERATION,
    SELF_SERVICE_GENERATION,
};
use crate::state::kv::Reader;
use crate::state::record::{Bytes16, MinioAccount, Record};
use crate::state::{key, read};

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
    /// The buckets that the key may read; `*` stands for all. Since generation 9, an entry may also be `BUCKET/PREFIX`.
    #[prost(string, repeated, tag = "6")]
    pub read: Vec<String>,
    /// The buckets that the key may write.
    #[prost(string, repeated, tag = "7")]
    pub write: Vec<String>,
    /// The current credentials, followed by earlier credentials that have a grace period. For an IAM user, this lists
    /// the user's access keys instead, oldest first, and may be empty.
    #[prost(message, repeated, tag = "8")]
    pub pairs: Vec<KeyPair>,
    /// Set if the key is a role. A role's secret is never shown, and is used only to derive the secrets of sessions.
    #[prost(message, optional, tag = "9")]
    pub web_identity: Option<WebIdentity>,
    /// Whether the key may run the admin operations that change nothing. This is independent of
    /// `is_admin`, so that a binary that does not know this field grants no admin rights.
    #[prost(bool, tag = "12")]
    pub is_read_only_admin: bool,
    /// Whether the key and its sessions are refused until it is enabled again. Since generation 8.
    #[prost(bool, tag = "13")]
    pub is_disabled: bool,
    /// Set while `mc admin` manages the key's permissions. Since generation 9.
    #[prost(message, optional, tag = "14")]
    pub minio: Option<MinioAccount>,
    /// Set for a user that the IAM API manages. Since generation 10.
    #[prost(message, optional, tag = "15")]
    pub iam: Option<IamUser>,
    /// The id of the command that last changed the key. Set by apply; see
    /// [`Authority`](crate::state::command::Authority).
    #[prost(message, optional, tag = "10")]
    pub access_version: Option<Bytes16>,
}

impl KeyRecord {
    /// Returns the credentials that work without a time limit of their own: the current credentials, or the active
    /// access keys of an IAM user.
    pub fn current_pairs(&self) -> impl Iterator<Item = &KeyPair> {
        let count = match self.iam {
            Some(_) => self.pairs.len(),
            None => 1,
        };
        let candidates = self.pairs.iter().take(count);
        candidates.filter(|pair| !pair.is_inactive)
    }
}

/// What the IAM API knows about a user, besides its access keys.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct IamUser {
    /// A random id, which distinguishes the user from a later user of the same name.
    #[prost(string, tag = "1")]
    pub user_id: String,
    /// The part of the user's ARN before its name. It begins and ends with a slash.
    #[prost(string, tag = "2")]
    pub path: String,
    /// The inline policies as the client sent them, by name. [`KeyRecord::policy`] combines the statements of all of
    /// them.
    #[prost(btree_map = "string, string", tag = "3")]
    pub policies: BTreeMap<String, String>,
}

/// An access key id and its secret.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct KeyPair {
    /// The access key id, unique in the cluster.
    #[prost(string, tag = "1")]
    pub access_key_id: String,
    /// The secret, encrypted with a key that is derived from the root credentials.
    #[prost(bytes = "vec", tag = "2")]
    pub encrypted_secret: Vec<u8>,
    /// The end of the grace period of these credentials, milliseconds since 1970.
    #[prost(uint64, optional, tag = "3")]
    pub until_ms: Option<u64>,
    /// Random bytes that are hidden from the key's holder, so that the holder cannot forge session
    /// tokens.
    #[prost(bytes = "vec", tag = "4")]
    pub session_salt: Vec<u8>,
    /// Whether this access key of an IAM user is inactive, so that it and its sessions are refused. Since generation
    /// 10.
    #[prost(bool, tag = "5")]
    pub is_inactive: bool,
    /// When this access key of an IAM user was created, milliseconds since 1970; 0 for other credentials. Since
    /// generation 10.
    #[prost(uint64, tag = "6")]
    pub created_ms: u64,
}

/// The OpenID Connect tokens whose holders may assume a role.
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
#[serde(default, deny_unknown_fields)]
pub struct WebIdentity {
    /// The required `iss` claim.
    #[prost(string, tag = "1")]
    pub issuer: String,
    /// The required `aud` claim.
    #[prost(string, tag = "2")]
    pub audience: String,
    /// The `sub` claim must match one of these patterns. The list is empty if only `claims` are checked.
    #[prost(string, repeated, tag = "3")]
    pub subjects: Vec<String>,
    /// The issuer's public keys, as a JSON Web Key Set.
    #[prost(string, tag = "4")]
    pub jwks: String,
    /// Whether an operator supplied `jwks`. If so, the keys are not fetched from the issuer.
    #[prost(bool, tag = "5")]
    pub is_static: bool,
    /// The CA certificates for HTTPS connections to the issuer, in PEM; empty to use the system's certificates.
    #[prost(string, tag = "6")]
    pub ca: String,
    /// Conditions on other claims. For each claim name in the list, a token must match one of the patterns with that
    /// name. Since generation 8.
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
    /// The pattern that the claim must match. If the claim is a list, one of its items must match.
    #[prost(string, tag = "2")]
    pub pattern: String,
}

impl Record for KeyRecord {
    const NAME: &'static str = "access key record";

    fn check(&self) -> Result<(), &'static str> {
        if !(1..=128).contains(&self.name.len()) {
            return Err("the name is empty or too long");
        }

        // Only an IAM user may have no credentials.
        let pairs_min = usize::from(self.iam.is_none());
        if !(pairs_min..=KEY_PAIRS_MAX).contains(&self.pairs.len()) {
            return Err("the number of key pairs is out of range");
        }
        Ok(())
    }
}

/// The last use of a key. This is a separate row, because every change of a [`KeyRecord`] makes all cores parse the
/// key's policies again. Since generation 8.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct KeyUseRecord {
    /// The cluster's time when the use was recorded, milliseconds since 1970.
    #[prost(uint64, tag = "1")]
    pub used_ms: u64,
}

impl Record for KeyUseRecord {
    const NAME: &'static str = "key use record";
}

/// The fingerprint of credentials that were revoked or replaced. Apply does not interpret it. Since generation 10.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct RevokedPair {
    /// A hash of the access key id.
    #[prost(fixed64, tag = "1")]
    pub id_hash: u64,
    /// A slow, salted hash of the secret; `None` if the revoking node could not read the secret.
    #[prost(fixed64, optional, tag = "2")]
    pub secret_hash: Option<u64>,
}

/// The credentials that were most recently revoked or replaced. Since generation 10.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct RevokedPairs {
    /// At most [`REVOKED_PAIRS_MAX`] different fingerprints, oldest first.
    #[prost(message, repeated, tag = "1")]
    pub pairs: Vec<RevokedPair>,
}

impl Record for RevokedPairs {
    const NAME: &'static str = "record of revoked credentials";
}

impl RevokedPairs {
    /// Adds fingerprints, and forgets the oldest ones beyond the limit.
    fn add(&mut self, pairs: Vec<RevokedPair>) {
        self.pairs.retain(|pair| !pairs.contains(pair));
        self.pairs.extend(pairs);

        let excess = self.pairs.len().saturating_sub(REVOKED_PAIRS_MAX);
        self.pairs.drain(..excess);
    }
}

/// Creates, replaces or deletes an access key.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeKey {
    /// The key's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The record that the key must currently have; `None` if the name must be unused. A delete compares this record
    /// only if it belongs to an IAM user.
    #[prost(message, optional, tag = "2")]
    pub old: Option<KeyRecord>,
    /// The new record; `None` to delete the key.
    #[prost(message, optional, tag = "3")]
    pub new: Option<KeyRecord>,
    /// The fingerprints of the credentials that the change revokes, at most [`KEY_PAIRS_MAX`]. Since generation 10.
    #[prost(message, repeated, tag = "4")]
    pub revoked: Vec<RevokedPair>,
}

impl ChangeKey {
    pub(crate) fn generation(&self) -> u32 {
        let mut records = self.old.iter().chain(&self.new);
        let account = self.new.as_ref().and_then(|key| key.minio.as_ref());
        if records.any(|key| key.iam.is_some()) {
            IAM_GENERATION
        } else if account.is_some_and(|it| *it != it.before_self_service()) {
            SELF_SERVICE_GENERATION
        } else if !self.revoked.is_empty() {
            REVOKED_PAIRS_GENERATION
        } else if account.is_some() {
            MINIO_GENERATION
        } else {
            OLDEST_GENERATION
        }
    }

    pub(crate) fn describe(&self) -> Option<String> {
        let action = match (&self.old, &self.new) {
            (_, None) => "revoke",
            (None, Some(_)) => "create",
            (Some(_), Some(_)) => "change",
        };
        Some(format!("{action} the access key {}", self.name))
    }
}

/// Records that keys were used just now.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct RecordKeyUse {
    /// The names of the keys, at most [`RecordKeyUse::NAMES_MAX`]. Unknown names are ignored.
    #[prost(string, repeated, tag = "1")]
    pub names: Vec<String>,
}

impl RecordKeyUse {
    /// The maximum number of names in a command.
    pub const NAMES_MAX: usize = 256;
}

/// An in-memory index of all access keys, with the fields that apply checks.
pub(crate) struct KeyIndex {
    /// The access key ids in use.
    ids: BTreeSet<String>,
    /// The access version of each key, by its name.
    versions: BTreeMap<String, Option<Bytes16>>,
}

impl KeyIndex {
    /// Whether the key exists and has this version.
    pub(crate) fn has(&self, key: &AccessVersion) -> bool {
        self.versions.get(&key.name) == Some(&key.version)
    }

    fn has_name_in_any_case(&self, name: &str) -> bool {
        self.versions
            .keys()
            .any(|other| other.eq_ignore_ascii_case(name))
    }
}

fn ids<'a>(keys: impl IntoIterator<Item = &'a KeyRecord>) -> BTreeSet<String> {
    keys.into_iter()
        .flat_map(|key| &key.pairs)
        .map(|pair| pair.access_key_id.clone())
        .collect()
}

impl<R: Reader> Transaction<'_, R> {
    /// Returns the index, and loads it on first use.
    pub(crate) fn key_index(&mut self) -> Result<&mut KeyIndex> {
        match &mut self.applier.keys {
            Some(index) => Ok(index),
            empty => {
                let keys = read::keys(&self.rows)?;
                let versions = keys
                    .iter()
                    .map(|key| (key.name.clone(), key.access_version))
                    .collect();
                Ok(empty.insert(KeyIndex {
                    ids: ids(&keys),
                    versions,
                }))
            }
        }
    }

    pub(crate) fn record_key_use(&mut self, command: &RecordKeyUse) -> Result<Outcome> {
        if command.names.len() > RecordKeyUse::NAMES_MAX {
            return Ok(Outcome::InvalidRecord);
        }

        let record = KeyUseRecord {
            used_ms: self.now_ms,
        };
        for name in &command.names {
            if self.key_index()?.versions.contains_key(name) {
                self.rows.put(key::key_use(name), record.to_row());
            }
        }
        Ok(Outcome::Done)
    }

    pub(crate) fn change_key(
        &mut self,
        command: ChangeKey,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let ChangeKey {
            name,
            old,
            mut new,
            revoked,
        } = command;
        let is_invalid = new
            .as_ref()
            .is_some_and(|new| new.name != name || new.check().is_err());
        if name.len() > 128 || is_invalid || revoked.len() > KEY_PAIRS_MAX {
            return Ok(Outcome::InvalidRecord);
        }

        let row = key::credential(&name);
        let stored = self.record::<KeyRecord>(&row)?;
        if let Some(new) = &mut new {
            new.access_version = self.new_access_version();
        }

        let index = self.key_index()?;
        let old_ids = ids(&stored);
        let new_ids = ids(&new);
        let expects_iam_user = old.as_ref().is_some_and(|old| old.iam.is_some());
        let is_iam_user = new.as_ref().is_some_and(|new| new.iam.is_some());
        let refusal = match (&stored, &new) {
            (None, _) if old.is_some() || new.is_none() => Some(KeyRefusal::NotFound),
            (Some(_), Some(_)) if stored != old => Some(KeyRefusal::Changed),
            (Some(_), None) if expects_iam_user && stored != old => Some(KeyRefusal::Changed),
            // The name of an IAM user must differ from all other names in more than its case.
            (None, _) if is_iam_user && index.has_name_in_any_case(&name) => {
                Some(KeyRefusal::Changed)
            }
            (None, _) if index.versions.len() >= KEYS_MAX => Some(KeyRefusal::TooMany),
            _ => new_ids
                .difference(&old_ids)
                .any(|id| index.ids.contains(id))
                .then_some(KeyRefusal::IdTaken),
        };
        if let Some(refusal) = refusal {
            return Ok(Outcome::KeyRefused(refusal));
        }

        // Update the cached index together with the rows.
        for id in &old_ids {
            index.ids.remove(id);
        }
        index.ids.extend(new_ids);
        if let Some(new) = &new {
            index.versions.insert(name.clone(), new.access_version);
            self.rows.put(row, new.to_row());
        } else {
            index.versions.remove(&name);
            self.rows.delete(row);
            // Delete the row only if it exists. Nodes before generation 8 do not know it, and all members must write
            // the same batch.
            let use_row = key::key_use(&name);
            if self.record::<KeyUseRecord>(&use_row)?.is_some() {
                self.rows.delete(use_row);
            }
        }

        if !revoked.is_empty() {
            let stored = self.record::<RevokedPairs>(key::REVOKED_PAIRS)?;
            let mut all = stored.unwrap_or_default();
            all.add(revoked);
            self.rows.put(key::REVOKED_PAIRS.to_vec(), all.to_row());
        }

        changes.push(Change::AccessKey {
            name,
            record: new.map(Arc::new),
        });
        Ok(Outcome::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_latest_revoked_credentials_are_remembered_and_each_only_once() {
        let pair = |id_hash| RevokedPair {
            id_hash,
            secret_hash: None,
        };
        let limit = REVOKED_PAIRS_MAX as u64;
        let mut all = RevokedPairs {
            pairs: (0..limit).map(pair).collect(),
        };

        all.add(vec![pair(0), pair(limit)]);
        let expected = Vec::from_iter((2..limit).chain([0, limit]).map(pair));
        assert_eq!(all.pairs, expected);
    }
}
