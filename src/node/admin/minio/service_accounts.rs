//! Creates and edits service accounts, for administrators and for the users whose policies allow it.
//!
//! Such a user may be hostile. A user can edit only its *self-made* accounts, which it created itself, and their number
//! and size are limited. S3 requests are authorised both as the account and as its user (`s3::iam::access`), so no edit
//! can give a self-made account a right that its user does not have.

use std::sync::Arc;

use engine::io::unix_ms;
use raft::limits::KEYS_MAX;
use raft::state::generation::SELF_SERVICE_GENERATION;
use raft::state::record::{KeyRecord, Lockout, MinioAccount};

use super::update::{Draft, Sources, update_keys};
use super::{
    MinioAccountChange, MinioServiceAccountRequest, accounts_of, begin, checked_document,
    find_user, has_flags, has_secret, is_account, lockout, managed_elsewhere, parent_key,
    read_policies, refuse_revoked, refused, user_name, user_of,
};
use crate::admin::Admin;
use crate::admin::api::Empty;
use crate::admin::keys::{self, KeyRequest, invalid, key_name_for_minio};
use crate::cluster::{ErrorCode, RpcResult};
use crate::minio::accounts::count_conditions;
use crate::text::quoted;

/// The maximum number of service accounts that a user can make for itself.
const SELF_MADE_MAX: usize = 20;
/// Users cannot create accounts once the cluster has this many keys, so that the remaining keys stay available to
/// administrators.
const SELF_SERVICE_KEYS_MAX: usize = KEYS_MAX / 4 * 3;
/// The limits on the policy of a self-made account. The policy is translated again after every change of the account's
/// user.
const SELF_MADE_POLICY_BYTES_MAX: usize = 4 << 10;
const SELF_MADE_CONDITIONS_MAX: usize = 16;
/// The maximum lengths of an account's name and description, in bytes. MinIO has the same limits.
const LABEL_BYTES_MAX: usize = 32;
const DESCRIPTION_BYTES_MAX: usize = 256;

/// Finds a service account by its current access key id. If `owner` is the name of a user's key, the accounts of other
/// users are reported as not existing.
pub(super) fn find(admin: &Admin, id: &str, owner: Option<&str>) -> RpcResult<Arc<KeyRecord>> {
    let is_visible = |key: &Arc<KeyRecord>| match owner {
        Some(owner) => user_of(admin, key).is_some_and(|user| user.name == owner),
        None => is_account(key),
    };

    let key = admin.metadata.keys().with_id(id);
    let account = key.filter(|key| is_visible(key) && key.pairs[0].access_key_id == id);
    account.ok_or_else(|| {
        ErrorCode::NoSuchServiceAccount.with(format!(
            "the service account {} does not exist: `mc admin accesskey list` shows the accounts",
            quoted(id)
        ))
    })
}

pub(in crate::admin) async fn add(
    admin: &Admin,
    request: MinioServiceAccountRequest,
) -> RpcResult<Empty> {
    begin(admin).await?;
    let pair = keys::import_credentials(request.pair)?;
    let id = &pair.access_key_id;
    if admin.metadata.keys().with_id(id).is_some() {
        return Err(refused(format!(
            "the access key {id} is already taken: choose another"
        )));
    }

    let mut account = MinioAccount {
        parent: Some(request.user.clone()),
        is_self_made: request.is_self_made,
        ..MinioAccount::default()
    };
    let is_for_root = admin.secrets.roots.table().get(&request.user).is_some();
    let mut user = None;
    if request.is_self_made || !is_for_root {
        let user = user.insert(find_user(admin, &request.user)?);
        check_room(admin, user, request.is_self_made)?;
        account.parent = Some(user_name(user).to_owned());
        account.parent_key.clone_from(&user.name);
        account.parent_created_ms = user.created_ms;
    }

    let name = key_name_for_minio(id, account.parent.as_deref());
    refuse_revoked(admin, &name, &pair).await?;

    describe(&mut account, request.name, request.description)?;
    if let Some(text) = &request.policy {
        account.limit = checked_limit(text, request.is_self_made)?;
    }

    let mut key = KeyRecord {
        name,
        created_ms: unix_ms(),
        pairs: vec![keys::encrypt_pair(admin, &pair).await?],
        minio: Some(account),
        ..KeyRecord::default()
    };
    set_expiry(admin, &mut key, request.expires_ms).await?;

    store(admin, None, key, user).await
}

pub(in crate::admin) async fn edit(admin: &Admin, change: MinioAccountChange) -> RpcResult<Empty> {
    begin(admin).await?;
    let old = find(admin, &change.pair.access_key_id, change.owner.as_deref())?;
    let mut key = KeyRecord::clone(&old);
    let mut account = key.minio.take().unwrap_or_default();

    // A user may not edit an account that an administrator created, because a bucket's policy may grant that account
    // rights that its user does not have.
    let is_owner = change.owner.is_some();
    if is_owner {
        check_self_made(&old)?;
    }
    let user = user_of(admin, &old);
    if user.is_none()
        && let Some(name) = parent_key(&old)
    {
        return Err(refused(format!(
            "the user {name} of this service account was revoked: remove the account"
        )));
    }
    let is_described = change.name.is_some() || change.description.is_some();
    if is_described && admin.metadata.generation() < SELF_SERVICE_GENERATION {
        return Err(refused(
            "cannot store a name or a description before all nodes are upgraded: finish the upgrade".to_owned(),
        ));
    }

    describe(&mut account, change.name, change.description)?;
    if let Some(text) = &change.policy {
        account.limit = checked_limit(text, is_owner)?;
    }
    if !change.pair.secret_access_key.expose().is_empty() {
        let pair = keys::import_credentials(change.pair)?;
        if !has_secret(admin, &old, &pair) {
            refuse_revoked(admin, &old.name, &pair).await?;
            key.pairs = vec![keys::encrypt_pair(admin, &pair).await?];
        }
    }
    key.minio = Some(account);

    let caller = if is_owner {
        Lockout::Owner
    } else {
        Lockout::Administrator
    };
    match change.is_disabled {
        Some(true) => lockout::disable(&mut key, caller),
        Some(false) => lockout::enable(&mut key, caller)?,
        None => {}
    }
    set_expiry(admin, &mut key, change.expires_ms).await?;

    store(admin, Some(old), key, user).await
}

/// Fails unless the account was created by its own user.
pub(super) fn check_self_made(key: &KeyRecord) -> RpcResult<()> {
    if super::is_self_made(key) {
        return Ok(());
    }
    Err(ErrorCode::Denied.with(
        "an administrator has created this service account: ask an administrator to edit or remove it",
    ))
}

/// Stores an account with the rights of its user, or of root.
async fn store(
    admin: &Admin,
    old: Option<Arc<KeyRecord>>,
    key: KeyRecord,
    user: Option<Arc<KeyRecord>>,
) -> RpcResult<Empty> {
    let limit = |key: &KeyRecord| key.minio.as_ref().and_then(|it| it.limit.clone());
    let keeps_limit = old.as_deref().is_some_and(|old| limit(old) == limit(&key));
    let name = key.name.clone();
    let user_name = user.as_ref().map(|user| user.name.clone());

    // Skip the translation if the policy is unchanged, so that an account whose policy no longer translates can still
    // be disabled.
    let draft = Draft::new(admin, old, key, user);
    if keeps_limit {
        draft.commit(admin).await?;
        return Ok(Empty {});
    }

    let policies = read_policies(admin).await?;
    let draft = draft.translated(admin, Sources::Changed).await?;
    draft.commit(admin).await?;

    // A named policy may have changed in the meantime without changing the user's key, which the commit would not have
    // detected.
    let follow_policies = async {
        keys::catch_up(admin).await?;
        if read_policies(admin).await? == policies {
            return Ok(());
        }
        update_keys(admin, Sources::Same, |user| {
            Some(&user.name) == user_name.as_ref()
        })
        .await
    };
    // Only log a failure. The account already works, so the caller must receive its secret.
    if let Err(error) = follow_policies.await {
        tracing::warn!(
            key = name,
            error = error.message,
            "a service account may have missed a change of a policy: repeat the latest `mc admin policy create`"
        );
    }

    Ok(Empty {})
}

/// Fails unless another account may be added to the user.
fn check_room(admin: &Admin, user: &KeyRecord, is_self_made: bool) -> RpcResult<()> {
    let has_rights = user.is_admin || !user.policy.is_empty() || has_flags(user);
    if user.minio.is_none() && has_rights {
        return Err(managed_elsewhere(user));
    }
    if !is_self_made {
        return Ok(());
    }

    let mut accounts = accounts_of(admin, user);
    accounts.retain(|key| super::is_self_made(key));
    if accounts.len() >= SELF_MADE_MAX {
        return Err(refused(format!(
            "a user can create up to {SELF_MADE_MAX} service accounts: remove one, or ask an administrator"
        )));
    }
    if admin.metadata.keys().all().len() >= SELF_SERVICE_KEYS_MAX {
        return Err(refused(format!(
            "users cannot create service accounts while the cluster has {SELF_SERVICE_KEYS_MAX} keys or more: ask an \
             administrator"
        )));
    }
    Ok(())
}

fn describe(
    account: &mut MinioAccount,
    label: Option<String>,
    description: Option<String>,
) -> RpcResult<()> {
    for (field, given, stored, bytes_max) in [
        ("name", label, &mut account.label, LABEL_BYTES_MAX),
        (
            "description",
            description,
            &mut account.description,
            DESCRIPTION_BYTES_MAX,
        ),
    ] {
        let Some(text) = given else {
            continue;
        };

        // Reject control characters, because the text is shown in an administrator's terminal.
        if text.len() > bytes_max
            || text.contains(|letter: char| letter.is_control() && letter != '\n')
        {
            return Err(invalid(format!(
                "the {field} is not valid: use up to {bytes_max} bytes, without a control character"
            )));
        }

        *stored = text;
    }
    Ok(())
}

fn checked_limit(text: &str, is_from_user: bool) -> RpcResult<Option<String>> {
    if is_from_user && text.len() > SELF_MADE_POLICY_BYTES_MAX {
        return Err(invalid(format!(
            "the policy has more than {SELF_MADE_POLICY_BYTES_MAX} bytes: shorten it"
        )));
    }
    if is_from_user && count_conditions(text).map_err(invalid)? > SELF_MADE_CONDITIONS_MAX {
        return Err(invalid(format!(
            "the policy has more than {SELF_MADE_CONDITIONS_MAX} conditions: remove some"
        )));
    }
    checked_document(text)
}

async fn set_expiry(admin: &Admin, key: &mut KeyRecord, expires_ms: Option<u64>) -> RpcResult<()> {
    let request = KeyRequest {
        expires_ms,
        ..KeyRequest::default()
    };
    keys::apply_request(admin, request, key).await
}
