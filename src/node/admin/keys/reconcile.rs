//! Gives a key what `hamster apply` declares. Only a node can tell whether a secret differs.

use engine::io::unix_ms;
use raft::state::record::KeyRecord;
use s3::http::time::iso8601_string;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    KeyRequest, apply_request, catch_up, check_name, commit, encrypt_pair, import_pair, invalid,
};
use crate::admin::Admin;
use crate::admin::differences::Differences;
use crate::cluster::RpcResult;
use crate::config::credentials::Credentials;

/// The request of [`ReconcileKey`](crate::admin::api::ReconcileKey). Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct DeclaredKey {
    /// The key. Its absent parts stay as they are. A new key needs credentials, and other credentials end the present
    /// ones.
    #[prost(message, required, tag = "1")]
    pub key: KeyRequest,
    /// Only reports the differences.
    #[prost(bool, tag = "2")]
    pub dry_run: bool,
}

pub(in crate::admin) async fn reconcile(
    admin: &Admin,
    declared: DeclaredKey,
) -> RpcResult<Differences> {
    let mut request = declared.key;
    check_name(&request.name)?;
    catch_up(admin).await?;
    let stored = admin.metadata.keys().named(&request.name);
    let old = stored.as_deref().cloned().unwrap_or_else(|| KeyRecord {
        name: request.name.clone(),
        created_ms: unix_ms(),
        ..KeyRecord::default()
    });
    let credentials = request.pair.take().map(import_pair).transpose()?;
    if request.web_identity.is_some() || (credentials.is_some() && old.web_identity.is_some()) {
        return Err(invalid(
            "a role has no credentials, and its trust cannot be declared: use `hamster key create` or `update`",
        ));
    }
    if stored.is_none() && credentials.is_none() {
        return Err(invalid(
            "a new key needs credentials: give its access key id and its secret",
        ));
    }
    // An expiry that has passed is refused only if it is new.
    if request.expires_ms == old.expires_ms {
        request.expires_ms = None;
    }
    let mut key = old.clone();
    apply_request(admin, request, &mut key).await?;
    if let Some(credentials) = credentials
        && !has_credentials(admin, &old, &credentials)
    {
        key.pairs = vec![encrypt_pair(admin, &credentials).await?];
    }
    if key != old && !declared.dry_run {
        commit(admin, stored.as_deref(), &key).await?;
    }
    Ok(compare(&old, &key))
}

fn has_credentials(admin: &Admin, key: &KeyRecord, credentials: &Credentials) -> bool {
    let Some(pair) = key.pairs.first() else {
        return false;
    };
    let roots = admin.secrets.roots.table();
    let secret = roots.root_keys().decrypt_pair(pair);
    pair.access_key_id == credentials.access_key_id
        && secret.is_some_and(|secret| secret.expose() == credentials.secret_access_key.as_bytes())
}

fn compare(old: &KeyRecord, new: &KeyRecord) -> Differences {
    let id = |key: &KeyRecord| key.pairs.first().map(|pair| pair.access_key_id.clone());
    let expiry = |key: &KeyRecord| key.expires_ms.map(iso8601_string);
    let mut differences = Differences::default();
    differences.show("access-key-id", &id(old), &id(new));
    differences.name("secret", &old.pairs, &new.pairs);
    differences.show("read", &old.read, &new.read);
    differences.show("write", &old.write, &new.write);
    differences.show("policy", &old.policy, &new.policy);
    differences.show("admin", &old.is_admin, &new.is_admin);
    differences.show(
        "read-only-admin",
        &old.is_read_only_admin,
        &new.is_read_only_admin,
    );
    differences.show("expires", &expiry(old), &expiry(new));
    differences.show("disabled", &old.is_disabled, &new.is_disabled);
    differences
}
