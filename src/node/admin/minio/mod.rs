//! The operations behind `mc admin`, whose requests [`server`] decodes.
//!
//! A user or a service account is a key with a [`MinioAccount`], which records where its permissions come from. `mc
//! admin` may disable and revoke any key that it sees. It may enable a key, or change the key's secret or rights, only
//! if the key has that record. A change to a policy or a user can affect many keys, and [`update`] brings those keys up
//! to date.

mod account_calls;
mod cipher;
pub(super) mod creators;
pub(super) mod lockout;
mod queues;
mod quota_calls;
pub(super) mod revocation;
mod server;
pub(super) mod service_accounts;
mod session;
mod types;
pub(super) mod update;

use std::collections::BTreeSet;
use std::sync::Arc;

use engine::io::unix_ms;
pub(crate) use queues::Queues;
use raft::limits::MINIO_POLICIES_BYTES_MAX;
use raft::state::command::{ChangeMinioPolicy, CommandKind, KeyRefusal, Outcome};
use raft::state::read;
use raft::state::record::{KeyRecord, Lockout, MinioAccount};
use s3::iam::policy::POLICY_BYTES_MAX;
pub use types::{
    MinioAccountChange, MinioAttachReport, MinioAttachRequest, MinioPolicyRequest,
    MinioServiceAccountRequest, MinioUserRequest, MinioUserStatus,
};
use update::{Draft, Sources, check_users, fit_generation, update_keys};

use super::api::Empty;
use super::keys::{self, invalid, key_name_for_minio};
use super::{Admin, unexpected};
use crate::cluster::{ErrorCode, RpcError, RpcResult};
use crate::config::credentials::Credentials;
use crate::minio::accounts::{self, Policies};
use crate::text::quoted;

/// The maximum length of a policy's name, in bytes.
const POLICY_NAME_BYTES_MAX: usize = 128;
/// The maximum number of policies of one user.
const ATTACHED_MAX: usize = 32;

fn refused(why: String) -> RpcError {
    ErrorCode::FailedPrecondition.with(why)
}

/// Fails if the new credentials for the key `name` were revoked or replaced earlier.
async fn refuse_revoked(admin: &Admin, name: &str, credentials: &Credentials) -> RpcResult<()> {
    // To use revoked credentials again, the operator needs two steps. `mc admin` has no flag like `--revive`, and would
    // not manage a key that `hamster key import --revive` creates.
    let revival = format!(
        "in two steps: repeat this command with a temporary secret, and then give the old secret \
         to `hamster key import {name} --access-key-id {} --revive`",
        credentials.access_key_id
    );
    keys::revoked::refuse(admin, credentials, &revival).await
}

fn no_such_policy(name: &str) -> RpcError {
    ErrorCode::NoSuchMinioPolicy.with(format!(
        "the policy {} does not exist: `mc admin policy list` shows the policies",
        quoted(name)
    ))
}

/// Waits until this node has applied every acknowledged change, and fails if MinIO compatibility is off.
async fn begin(admin: &Admin) -> RpcResult<()> {
    keys::catch_up(admin).await?;
    if admin.metadata.settings().is_minio_compatible {
        return Ok(());
    }
    Err(refused(
        "MinIO compatibility is off: use `hamster key`, or run `hamster tune --minio-compat on`"
            .to_owned(),
    ))
}

async fn read_policies(admin: &Admin) -> RpcResult<Policies> {
    Ok(accounts::with_built_in(
        admin
            .metadata
            .read_latest(|rows| read::minio_policies(rows))
            .await?,
    ))
}

/// Whether MinIO's clients see a key as a user. They do not see roles and IAM users.
fn is_user(key: &KeyRecord) -> bool {
    key.web_identity.is_none() && key.iam.is_none() && !is_account(key)
}

fn is_account(key: &KeyRecord) -> bool {
    key.minio.as_ref().is_some_and(|it| it.parent.is_some())
}

fn is_self_made(key: &KeyRecord) -> bool {
    key.minio.as_ref().is_some_and(|it| it.is_self_made)
}

fn user_of(admin: &Admin, account: &KeyRecord) -> Option<Arc<KeyRecord>> {
    admin.metadata.keys().user_of(account)
}

/// Returns the key of the running operation's caller; `None` for the root credential, and for a command on a node.
fn caller_key(admin: &Admin) -> Option<Arc<KeyRecord>> {
    let authority = admin.authorise.as_ref().and_then(|authorise| authorise())?;
    admin.metadata.keys().named(&authority.keys.last()?.name)
}

/// Returns the name of the key that created a service account, or else of the key that set its secret.
pub(super) fn creator_key(key: &KeyRecord) -> Option<&str> {
    creators::of(key).next().map(|it| it.name.as_str())
}

fn is_created_by(key: &KeyRecord, creator: &KeyRecord) -> bool {
    creators::of(key).any(|it| it.name == creator.name && it.created_ms == creator.created_ms)
}

/// Returns the name of the key that a service account belongs to; `None` for any other key, and for an account of root.
pub(super) fn parent_key(key: &KeyRecord) -> Option<&str> {
    let name = key.minio.as_ref()?.parent_key.as_str();
    (!name.is_empty()).then_some(name)
}

/// Returns the service accounts of a user.
fn accounts_of(admin: &Admin, user: &KeyRecord) -> Vec<Arc<KeyRecord>> {
    let mut keys = admin.metadata.keys().all();
    keys.retain(|key| belongs_to(key, user));
    keys
}

/// Fails if a change would let a service account work while its user does not.
pub(super) fn check_within_user(admin: &Admin, old: &KeyRecord, new: &KeyRecord) -> RpcResult<()> {
    let Some(user) = user_of(admin, new) else {
        return Ok(());
    };
    let mut limited = new.clone();
    lockout::restrict_to_user(&mut limited, &user);

    let escapes_lockout = old.is_disabled && limited.is_disabled != new.is_disabled;
    let escapes_expiry = old.expires_ms != new.expires_ms && limited.expires_ms != new.expires_ms;
    if escapes_lockout || escapes_expiry {
        return Err(refused(format!(
            "the key {} is a service account, and cannot work while its user {} is disabled or has expired: change the \
             user first",
            new.name, user.name
        )));
    }
    Ok(())
}

/// Returns a warning for each service account that kept its own state or expiry when its user was enabled, or its
/// user's expiry changed.
pub(super) fn accounts_left_behind(admin: &Admin, old: &KeyRecord, new: &KeyRecord) -> Vec<String> {
    let is_extended = old.expires_ms.is_some() && old.expires_ms != new.expires_ms;
    let is_enabled = old.is_disabled && !new.is_disabled;

    let mut accounts = accounts_of(admin, new);
    accounts.retain(|it| {
        (is_enabled && it.is_disabled) || (is_extended && it.expires_ms != new.expires_ms)
    });
    let warning = |account: &Arc<KeyRecord>| {
        format!(
            "its service account {} keeps its own state and expiry: see `hamster key list`",
            account.name
        )
    };
    accounts.iter().map(warning).collect()
}

/// Fails if permissions set with `hamster key` would let a service account outlive its user, or have rights that its
/// user does not have.
pub(super) fn check_independent(admin: &Admin, key: &KeyRecord) -> RpcResult<()> {
    let name = &key.name;
    if let Some(user) = parent_key(key) {
        return Err(refused(format!(
            "the key {name} is a service account, and gets its permissions from the user {user}: \
             revoke it, and create an independent key instead"
        )));
    }
    if let Some(account) = accounts_of(admin, key).first() {
        return Err(refused(format!(
            "the key {name} has service accounts, such as {}, which would keep their permissions: \
             use `mc admin policy`, or revoke them first",
            account.name
        )));
    }
    Ok(())
}

/// Returns the name by which policies refer to a user.
fn user_name(user: &KeyRecord) -> &str {
    match &user.minio {
        Some(account) => &account.user,
        None => &user.pairs[0].access_key_id,
    }
}

/// Whether a key is a service account of this user.
fn belongs_to(key: &KeyRecord, user: &KeyRecord) -> bool {
    key.minio.as_ref().is_some_and(|account| {
        account.parent_key == user.name && account.parent_created_ms == user.created_ms
    })
}

fn policies_of(user: &KeyRecord) -> &[String] {
    user.minio.as_ref().map_or(&[], |account| &account.policies)
}

/// Finds a user by its current access key id.
fn find_user(admin: &Admin, id: &str) -> RpcResult<Arc<KeyRecord>> {
    let key = admin.metadata.keys().with_id(id);
    let user = key.filter(|key| is_user(key) && key.pairs[0].access_key_id == id);
    user.ok_or_else(|| {
        ErrorCode::NoSuchMinioUser.with(format!(
            "the user {} does not exist: `mc admin user list` shows the users",
            quoted(id)
        ))
    })
}

/// Whether a key has permissions that translating a MinIO policy never produces.
fn has_flags(key: &KeyRecord) -> bool {
    key.is_read_only_admin || !key.read.is_empty() || !key.write.is_empty()
}

fn managed_elsewhere(key: &KeyRecord) -> RpcError {
    refused(format!(
        "the key {0} gets its permissions from `hamster key`, so `mc admin` cannot change or pass them on: use \
         `hamster key update {0}`, or remove the user with `mc admin` and add it again",
        key.name
    ))
}

/// Whether the current credentials of a key have this secret.
fn has_secret(admin: &Admin, key: &KeyRecord, credentials: &Credentials) -> bool {
    let roots = admin.secrets.roots.table();
    let secret = roots.root_keys().decrypt_pair(&key.pairs[0]);
    secret.is_some_and(|secret| secret.expose() == credentials.secret_access_key.as_bytes())
}

/// Fails if `user` is the caller's own key, or the user to which the caller's key belongs. MinIO refuses that too.
fn check_not_caller(admin: &Admin, caller: Option<&KeyRecord>, user: &KeyRecord) -> RpcResult<()> {
    let callers_user = caller.and_then(|caller| user_of(admin, caller));
    if caller
        .into_iter()
        .chain(callers_user.as_deref())
        .all(|key| key.name != user.name)
    {
        return Ok(());
    }
    Err(refused(format!(
        "the user {} would lock itself out: use the credentials of another administrator",
        user.name
    )))
}

/// Stores a user, and updates its service accounts even if the user is unchanged.
async fn store_user(admin: &Admin, old: Option<&KeyRecord>, mut new: KeyRecord) -> RpcResult<()> {
    fit_generation(admin, &mut new);
    if old == Some(&new) {
        return update::update_accounts(admin, &new, &new).await;
    }
    keys::commit(admin, old, &new).await
}

/// Creates a user without rights, or sets the secret and the state of an existing one, which keeps its rights.
pub(super) async fn put_user(admin: &Admin, request: MinioUserRequest) -> RpcResult<Empty> {
    begin(admin).await?;
    let pair = keys::import_credentials(request.pair)?;
    let old = find_user(admin, &pair.access_key_id).ok();
    let mut new = old.as_deref().cloned().unwrap_or_else(|| KeyRecord {
        name: key_name_for_minio(&pair.access_key_id, None),
        created_ms: unix_ms(),
        minio: Some(MinioAccount {
            user: pair.access_key_id.clone(),
            ..MinioAccount::default()
        }),
        ..KeyRecord::default()
    });

    // An init container repeats this request at every startup, so the request must not enable a disabled key.
    if request.is_disabled {
        lockout::disable(&mut new, Lockout::Administrator);
    } else if new.is_disabled {
        tracing::warn!(key = new.name, "`mc admin user add` leaves a key disabled");
    }

    // Keep the credentials if the secret is unchanged, because new credentials would end the user's sessions.
    let sets_secret = old
        .as_ref()
        .is_none_or(|old| !has_secret(admin, old, &pair));
    if sets_secret {
        if let Some(old) = old.as_deref().filter(|old| old.minio.is_none()) {
            return Err(refused(format!(
                "the access key id {} belongs to the key {}, which `mc admin` does not manage: choose another id, or \
                 change its secret with `hamster key rotate`",
                quoted(&pair.access_key_id),
                old.name
            )));
        }
        refuse_revoked(admin, &new.name, &pair).await?;
        new.pairs = vec![keys::encrypt_pair(admin, &pair).await?];
    }
    store_user(admin, old.as_deref(), new).await?;

    // Log the warning, because mc does not show the response.
    if sets_secret
        && let Some(old) = old
        && let Some(warning) = revocation::remaining_accounts(admin, &old)
    {
        tracing::warn!(key = old.name, warning, "a user has a new secret");
    }
    Ok(Empty {})
}

pub(super) async fn set_user_status(admin: &Admin, request: MinioUserStatus) -> RpcResult<Empty> {
    begin(admin).await?;
    let old = find_user(admin, &request.user)?;

    let mut new = KeyRecord::clone(&old);
    if request.is_disabled {
        check_not_caller(admin, caller_key(admin).as_deref(), &old)?;
        lockout::disable(&mut new, Lockout::Administrator);
    } else {
        lockout::enable(&mut new, Lockout::Administrator)?;
    }

    store_user(admin, Some(&old), new).await?;
    Ok(Empty {})
}

/// See [`accounts::compact`].
fn checked_document(text: &str) -> RpcResult<Option<String>> {
    // MinIO has the same limit. It bounds the work of the check, which runs on core 0.
    if text.len() > POLICY_BYTES_MAX {
        return Err(invalid(format!(
            "the policy has more than {POLICY_BYTES_MAX} bytes: shorten it"
        )));
    }
    accounts::compact(text).map_err(invalid)
}

pub(super) async fn change_policy(admin: &Admin, request: MinioPolicyRequest) -> RpcResult<Empty> {
    begin(admin).await?;

    let name = request.name;
    if !(1..=POLICY_NAME_BYTES_MAX).contains(&name.len())
        || name.contains(|letter: char| letter == ',' || letter.is_control())
    {
        return Err(invalid(format!(
            "{} is not a valid policy name: use 1 to {POLICY_NAME_BYTES_MAX} bytes, without a comma",
            quoted(&name)
        )));
    }

    let has_policy = |user: &KeyRecord| policies_of(user).contains(&name);
    let mut stored = admin
        .metadata
        .read_latest(|rows| read::minio_policies(rows))
        .await?;

    let mut document = None;
    let is_change = if let Some(text) = &request.document {
        let new = checked_document(text)?.ok_or_else(|| invalid("the policy is empty"))?;
        document = Some(new.clone());
        stored.documents.insert(name.clone(), new) != document
    } else {
        let all_keys = admin.metadata.keys().all();
        if let Some(user) = all_keys.iter().find(|key| has_policy(key)) {
            return Err(refused(format!(
                "the user {} has the policy {name}: detach it first",
                user.pairs[0].access_key_id
            )));
        }
        let is_removed = stored.documents.remove(&name).is_some();
        if !is_removed && accounts::with_built_in(stored.clone()).contains_key(&name) {
            return Err(invalid(format!("cannot remove the built-in policy {name}")));
        }
        is_removed
    };

    if is_change {
        // Store nothing unless the new rights of every affected user can be translated.
        check_users(admin, &accounts::with_built_in(stored), has_policy).await?;

        let change = ChangeMinioPolicy {
            name: name.clone(),
            document,
        };
        match admin.commit(CommandKind::ChangeMinioPolicy(change)).await? {
            Outcome::Done => {}
            Outcome::KeyRefused(KeyRefusal::TooMany) => {
                return Err(refused(format!(
                    "the named policies would exceed {MINIO_POLICIES_BYTES_MAX} bytes in all: run \
                     `mc admin policy remove`"
                )));
            }
            other => return Err(unexpected(&other)),
        }
    }

    update_keys(admin, Sources::new(is_change), has_policy).await?;
    Ok(Empty {})
}

pub(super) async fn attach(
    admin: &Admin,
    request: MinioAttachRequest,
) -> RpcResult<MinioAttachReport> {
    begin(admin).await?;
    let policies = read_policies(admin).await?;
    let user = find_user(admin, &request.user)?;
    if let Some(name) = request
        .attach
        .iter()
        .find(|name| !policies.contains_key(*name))
    {
        return Err(no_such_policy(name));
    }

    let before = BTreeSet::from_iter(policies_of(&user).iter().cloned());
    let mut after = before.clone();
    after.retain(|name| !request.detach_others && !request.detach.contains(name));
    after.extend(request.attach);
    if after.len() > ATTACHED_MAX {
        return Err(invalid(format!(
            "a user can have up to {ATTACHED_MAX} policies: merge some"
        )));
    }

    let new = KeyRecord {
        minio: Some(MinioAccount {
            policies: after.iter().cloned().collect(),
            user: user_name(&user).to_owned(),
            ..user.minio.clone().unwrap_or_default()
        }),
        ..KeyRecord::clone(&user)
    };
    let sources = Sources::new(after != before);
    let draft = Draft::new(admin, Some(user.clone()), new, None);
    let draft = draft.translated(admin, sources).await?;
    if user.minio.is_none() && !is_imported_as(&user, &draft.new) {
        return Err(managed_elsewhere(&user));
    }

    draft.commit(admin).await?;
    update_keys(admin, sources, |other| other.name == user.name).await?;
    Ok(MinioAttachReport {
        attached: after.difference(&before).cloned().collect(),
        detached: before.difference(&after).cloned().collect(),
    })
}

/// Whether `key` is exactly what `hamster key import-minio` creates for a user with the policies of `attached`. If so,
/// an init container that attaches those policies again may continue to manage the key.
fn is_imported_as(key: &KeyRecord, attached: &KeyRecord) -> bool {
    key.name == key_name_for_minio(user_name(key), None)
        && !policies_of(attached).is_empty()
        && !has_flags(key)
        && key.policy == attached.policy
        && key.is_admin == attached.is_admin
}
