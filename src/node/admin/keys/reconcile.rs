//! Makes a key match its declaration for `hamster apply`. This runs on a node, because only a node can tell whether a
//! secret differs.

use engine::io::unix_ms;
use raft::state::record::KeyRecord;
use s3::http::time::iso8601_string;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    KeyRequest, Permissions, apply_request, catch_up, check_name, commit, encrypt_pair,
    import_credentials, invalid, managed_by_iam, revoked,
};
use crate::admin::Admin;
use crate::admin::differences::Differences;
use crate::admin::minio::revocation::remaining_accounts;
use crate::admin::rights;
use crate::cluster::{ErrorCode, RpcResult};
use crate::config::credentials::Credentials;

/// The request of [`ReconcileKey`](crate::admin::api::ReconcileKey).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct DeclaredKey {
    /// The key. Absent fields stay unchanged. A new key needs credentials. For an existing key, different credentials
    /// replace the current ones.
    pub key: KeyRequest,
    /// Only reports the differences.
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
    if old.iam.is_some() {
        return Err(managed_by_iam(&old));
    }

    let credentials = request.pair.take().map(import_credentials).transpose()?;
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

    // Reject an expiry time in the past only if it differs from the stored one.
    if request.expires_ms == old.expires_ms {
        request.expires_ms = None;
    }

    let may_revive = request.revive;
    let mut key = old.clone();
    apply_request(admin, request, &mut key).await?;

    let refuse_revoked = async |credentials: &Credentials| {
        if may_revive || has_credentials(admin, &old, credentials) {
            return Ok(());
        }
        let revival = format!("with --revive, as in `hamster apply --revive {}`", old.name);
        revoked::refuse(admin, credentials, &revival).await
    };

    let mut id_owner = None;
    if let Some(mut credentials) = credentials {
        refuse_revoked(&credentials).await?;

        // If another key has the declared id, keep the current id but still replace the secret, which may have leaked.
        let owner = admin.metadata.keys().with_id(&credentials.access_key_id);
        if let Some(present) = old.pairs.first()
            && let Some(owner) = owner.filter(|owner| owner.name != key.name)
        {
            credentials.access_key_id.clone_from(&present.access_key_id);
            refuse_revoked(&credentials).await?;
            id_owner = Some(owner);
        }

        if !has_credentials(admin, &old, &credentials) {
            key.pairs = vec![encrypt_pair(admin, &credentials).await?];
        }
    }

    if key != old && !declared.dry_run {
        commit(admin, stored.as_deref(), &key).await?;
    }

    match id_owner {
        Some(owner) => Err(ErrorCode::FailedPrecondition.with(format!(
            "the key {} has this access key id, so the key {} gets the declared secret but keeps its current id: \
             choose another id",
            owner.name, key.name
        ))),
        None => {
            let mut differences = compare(&old, &key);
            if key.pairs != old.pairs {
                differences.fields.extend(remaining_accounts(admin, &key));
            }
            Ok(differences)
        }
    }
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
    let state = |key: &KeyRecord| {
        Some(if key.is_disabled {
            "disabled"
        } else {
            "enabled"
        })
    };
    let permissions = |key: &KeyRecord| Permissions {
        read: key.read.clone(),
        write: key.write.clone(),
        policy: Some(key.policy.clone()).filter(|policy| !policy.is_empty()),
        is_admin: key.is_admin,
        is_read_only_admin: key.is_read_only_admin,
    };

    let mut differences = Differences::default();
    differences.add("the access key id", id(old), id(new));
    differences.add_without_values("secret", &old.pairs, &new.pairs);
    differences
        .fields
        .extend(rights::describe(&permissions(old), &permissions(new)));
    differences.add("the expiry", expiry(old), expiry(new));
    differences.add("the state", state(old), state(new));
    differences
}
