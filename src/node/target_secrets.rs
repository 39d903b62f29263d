//! The secrets of a target, and their encryption under the root credential.

use raft::state::record::TargetRecord;
use s3::auth::secrets::{RootKeys, SecretWriter};
use s3::auth::sigv4::keys::Secret;
use serde::{Deserialize, Serialize};

/// The secrets of a target.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TargetSecrets {
    /// A webhook's URL, which may contain a token.
    pub url: String,
    /// The key that signs a webhook's requests, in the form `whsec_BASE64`.
    pub signing_key: String,
    /// A webhook's bearer token, the SASL password, or the secret access key.
    pub password: String,
}

impl TargetSecrets {
    /// Encrypts the secrets for the target with this name.
    pub(crate) fn encrypt(&self, writer: &SecretWriter, name: &str) -> Vec<u8> {
        let json = Secret::new(serde_json::json!(self).to_string());
        writer.encrypt(&owner_of_secrets(name), &json)
    }

    /// Whether a target's secrets need not be encrypted again.
    pub(crate) fn is_up_to_date(writer: &SecretWriter, target: &TargetRecord) -> bool {
        writer.is_up_to_date(&owner_of_secrets(&target.name), &target.encrypted_secrets)
    }

    /// Returns a target's secrets; `None` if they were encrypted under a root credential that this node does not have.
    pub(crate) fn decrypt(roots: &RootKeys, target: &TargetRecord) -> Option<TargetSecrets> {
        let json = roots.decrypt(&owner_of_secrets(&target.name), &target.encrypted_secrets)?;
        serde_json::from_slice(json.expose()).ok()
    }
}

/// The text to which a target's encrypted secrets are bound. It cannot equal an access key id, because an id never
/// contains a space.
fn owner_of_secrets(name: &str) -> String {
    format!("target {name}")
}
