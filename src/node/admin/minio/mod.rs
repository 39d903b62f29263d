//! The operations behind `mc admin`, whose requests [`server`] decodes.
//!
//! A user or a service account is a key that remembers the source of its permissions ([`MinioAccount`]). A change of a policy or
//! of a user can concern many keys, which take a command each. So every such operation ends by bringing them up to date
//! ([`update_keys`]). That also completes an earlier operation that was interrupted, and covers one at another node.

mod cipher;
pub(crate) mod server;
mod types;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use engine::io::unix_ms;
use raft::limits::MINIO_POLICIES_BYTES_MAX;
use raft::state::command::{ChangeMinioPolicy, CommandKind, KeyRefusal, Outcome};
use raft::state::record::{KeyRecord, MinioAccount, MinioPolicies};
use s3::iam::policy::{Holder, POLICY_BYTES_MAX, Policy};
pub use types::{
    MinioAttachReport, MinioAttachRequest, MinioPolicyRequest, MinioServiceAccountRequest,
    MinioUserRequest,
};

use super::api::Empty;
use super::keys::{self, KeyRequest, invalid, key_name_for_minio};
use super::{ATTEMPTS_MAX, Admin, unexpected};
use crate::cluster::{ErrorCode, RpcError, RpcResult};
use crate::jobs::blocking;
use crate::minio::accounts::{self, CONSOLE_ADMIN, Policies};
use crate::text::quoted;

/// The maximum length of a policy's name, in bytes.
const POLICY_NAME_BYTES_MAX: usize = 128;
/// The maximum number of policies of one user.
const ATTACHED_MAX: usize = 32;
/// The time limit of translating the policies of the keys that one operation concerns.
const TRANSLATION_TIMEOUT: Duration = Duration::from_secs(10);
/// How an operator brings revoked credentials back. `mc admin` has no flag for that.
const REVIVAL: &str = "with `hamster key import --revive`";

/// A key that is about to be stored.
struct Draft {
    old: Option<Arc<KeyRecord>>,
    new: KeyRecord,
    /// The names of the policies of its user.
    attached: Vec<String>,
    /// How its rights differ from those at MinIO.
    differences: Vec<String>,
}

impl Draft {
    fn new(old: Option<Arc<KeyRecord>>, new: KeyRecord, attached: Vec<String>) -> Draft {
        Draft {
            old,
            new,
            attached,
            differences: Vec::new(),
        }
    }

    fn is_change(&self) -> bool {
        self.old.as_deref() != Some(&self.new)
    }

    async fn commit(&self, admin: &Admin) -> RpcResult<()> {
        let key = &self.new.name;
        keys::commit(admin, self.old.as_deref(), &self.new).await?;
        for difference in &self.differences {
            tracing::warn!(key, difference, "a key's rights differ from those at MinIO");
        }
        Ok(())
    }
}

fn refused(why: String) -> RpcError {
    ErrorCode::FailedPrecondition.with(why)
}

fn no_such_policy(name: &str) -> RpcError {
    ErrorCode::NotFound.with(format!(
        "the policy {} does not exist: `mc admin policy list` shows the policies",
        quoted(name)
    ))
}

/// Waits until this node knows every acknowledged change, and checks the setting.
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
        admin.metadata.minio_policies().await?,
    ))
}

/// Whether MinIO's clients see a key as a user. They do not see roles and IAM users.
fn is_user(key: &KeyRecord) -> bool {
    key.web_identity.is_none() && key.iam.is_none() && parent_of(key).is_none()
}

fn parent_of(key: &KeyRecord) -> Option<&str> {
    key.minio.as_ref()?.parent.as_deref()
}

/// Returns the name of the key that a service account belongs to; `None` for any other key, and for an account of root.
pub(super) fn parent_key(key: &KeyRecord) -> Option<&str> {
    let name = key.minio.as_ref()?.parent_key.as_str();
    (!name.is_empty()).then_some(name)
}

/// Returns the service accounts of a user.
pub(super) fn accounts_of(admin: &Admin, user: &KeyRecord) -> Vec<Arc<KeyRecord>> {
    let mut keys = admin.metadata.keys().all();
    keys.retain(|key| belongs_to(key, user));
    keys
}

/// Disables a service account if its user is disabled, and lets it expire no later than its user.
pub(super) fn limit_to_user(account: &mut KeyRecord, user: &KeyRecord) {
    account.is_disabled |= user.is_disabled;
    account.expires_ms = account.expires_ms.into_iter().chain(user.expires_ms).min();
}

/// Fails if permissions from `hamster key` would let a service account have rights that its user lacks, or outlive it.
pub(super) fn check_independent(admin: &Admin, key: &KeyRecord) -> RpcResult<()> {
    let name = &key.name;
    if let Some(user) = parent_key(key) {
        return Err(refused(format!(
            "the key {name} is a service account, and has its permissions from the user {user}: revoke it, and create a key \
             of its own"
        )));
    }
    if let Some(account) = accounts_of(admin, key).first() {
        return Err(refused(format!(
            "the key {name} has service accounts, such as {}, which would keep their permissions: use `mc admin policy`, \
             or revoke them first",
            account.name
        )));
    }
    Ok(())
}

/// Returns the name that policies know a user by.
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

/// Finds the user whose current access key id this is.
fn find_user(admin: &Admin, id: &str) -> RpcResult<Arc<KeyRecord>> {
    let key = admin.metadata.keys().with_id(id);
    let user = key.filter(|key| is_user(key) && key.pairs[0].access_key_id == id);
    user.ok_or_else(|| {
        ErrorCode::NotFound.with(format!(
            "the user {} does not exist: `mc admin user list` shows the users",
            quoted(id)
        ))
    })
}

/// Whether a key has permissions that do not come from `mc admin`.
fn has_own_rights(key: &KeyRecord) -> bool {
    key.minio.is_none() && (key.is_admin || !key.policy.is_empty() || has_flags(key))
}

/// Whether a key has permissions of a kind that no translation gives.
fn has_flags(key: &KeyRecord) -> bool {
    key.is_read_only_admin || !key.read.is_empty() || !key.write.is_empty()
}

fn managed_elsewhere(key: &KeyRecord) -> RpcError {
    refused(format!(
        "the key {0} has permissions from `hamster key`, which `mc admin` cannot extend: use `hamster key update {0}`, \
         or revoke the key and add the user again",
        key.name
    ))
}

/// Gives each draft its permissions. That can take long, so it runs off the cores.
async fn translate(mut drafts: Vec<Draft>, policies: Policies) -> RpcResult<Vec<Draft>> {
    let translate_all = move || -> RpcResult<Vec<Draft>> {
        for draft in &mut drafts {
            let name = draft.new.name.clone();
            let unusable = |why: String| invalid(format!("cannot give {name} these rights: {why}"));
            draft.differences =
                accounts::grant(&mut draft.new, &draft.attached, &policies).map_err(unusable)?;
            if !draft.new.policy.is_empty() {
                Policy::parse(&draft.new.policy, Holder::Key)
                    .map_err(|why| unusable(why.to_string()))?;
            }
        }
        Ok(drafts)
    };
    let translated = blocking(TRANSLATION_TIMEOUT, move || Ok(translate_all())).await;
    translated.map_err(|why| {
        ErrorCode::Unavailable.with(format!("cannot translate the policies ({why}): try again"))
    })?
}

/// Returns the changes that these policies require of the selected users and of their service accounts.
async fn outdated_keys(
    admin: &Admin,
    policies: Policies,
    is_selected: &impl Fn(&KeyRecord) -> bool,
) -> RpcResult<Vec<Draft>> {
    let table = admin.metadata.keys();
    let mut drafts = Vec::new();
    for key in table.all() {
        let user = match &key.minio {
            Some(account) if account.parent.is_some() => table
                .named(&account.parent_key)
                .filter(|user| belongs_to(&key, user)),
            _ => Some(key.clone()),
        };
        if let Some(user) = user
            && key.minio.is_some()
            && is_selected(&user)
        {
            let new = KeyRecord::clone(&key);
            drafts.push(Draft::new(Some(key), new, policies_of(&user).to_vec()));
        }
    }
    let mut drafts = translate(drafts, policies).await?;
    drafts.retain(Draft::is_change);
    Ok(drafts)
}

/// Updates the selected users and their service accounts, until a look at the current state finds nothing left to do.
async fn update_keys(admin: &Admin, is_selected: impl Fn(&KeyRecord) -> bool) -> RpcResult<()> {
    for _ in 0..ATTEMPTS_MAX {
        keys::catch_up(admin).await?;
        let drafts = outdated_keys(admin, read_policies(admin).await?, &is_selected).await?;
        if drafts.is_empty() {
            return Ok(());
        }
        for draft in drafts {
            draft.commit(admin).await?;
        }
    }
    Err(ErrorCode::Unavailable
        .with("the policies keep changing, so some keys may have outdated rights: try again"))
}

/// Creates a user without rights, or sets the secret and the state of an existing one, which keeps its rights.
pub(super) async fn put_user(admin: &Admin, request: MinioUserRequest) -> RpcResult<Empty> {
    begin(admin).await?;
    let pair = keys::import_pair(request.pair)?;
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
    // An init container repeats this at each start, which must not end a lockout.
    if new.is_disabled && !request.is_disabled {
        tracing::warn!(
            key = new.name,
            "`mc admin user add` leaves a key disabled: only `hamster key enable` enables it"
        );
    }
    new.is_disabled |= request.is_disabled;
    let roots = admin.secrets.roots.table();
    let old_secret = old
        .as_ref()
        .and_then(|old| roots.root_keys().decrypt_pair(&old.pairs[0]));
    // New credentials would end the user's sessions.
    if old_secret.is_none_or(|secret| secret.expose() != pair.secret_access_key.as_bytes()) {
        if let Some(old) = old.as_deref().filter(|old| old.minio.is_none()) {
            return Err(refused(format!(
                "the access key id {} belongs to the key {}, which `mc admin` does not manage: choose another id, or \
                 change its secret with `hamster key rotate`",
                quoted(&pair.access_key_id),
                old.name
            )));
        }
        keys::revoked::refuse(admin, &pair, REVIVAL).await?;
        new.pairs = vec![keys::encrypt_pair(admin, &pair).await?];
    }
    let draft = Draft::new(old, new, Vec::new());
    if draft.is_change() {
        draft.commit(admin).await?;
    }
    Ok(Empty {})
}

pub(super) async fn add_service_account(
    admin: &Admin,
    request: MinioServiceAccountRequest,
) -> RpcResult<Empty> {
    begin(admin).await?;
    let pair = keys::import_pair(request.pair)?;
    let id = &pair.access_key_id;
    if admin.metadata.keys().with_id(id).is_some() {
        return Err(refused(format!(
            "the access key {id} is already taken: choose another"
        )));
    }
    keys::revoked::refuse(admin, &pair, REVIVAL).await?;

    let mut policies = read_policies(admin).await?;
    let mut account = MinioAccount {
        parent: Some(request.user.clone()),
        ..MinioAccount::default()
    };
    let mut owner = None;
    let attached = if admin.secrets.roots.table().get(&request.user).is_some() {
        // No stored policy changes what the root credentials may do.
        policies = accounts::with_built_in(MinioPolicies::default());
        vec![CONSOLE_ADMIN.to_owned()]
    } else {
        let user = find_user(admin, &request.user)?;
        if has_own_rights(&user) {
            return Err(managed_elsewhere(&user));
        }
        account.parent = Some(user_name(&user).to_owned());
        account.parent_key.clone_from(&user.name);
        account.parent_created_ms = user.created_ms;
        policies_of(owner.insert(user)).to_vec()
    };
    let limit = request
        .policy
        .as_deref()
        .map(checked_document)
        .transpose()?;
    let mut key = KeyRecord {
        name: key_name_for_minio(id, account.parent.as_deref()),
        created_ms: unix_ms(),
        pairs: vec![keys::encrypt_pair(admin, &pair).await?],
        minio: Some(MinioAccount {
            limit: limit.flatten(),
            ..account
        }),
        ..KeyRecord::default()
    };
    let expiry = KeyRequest {
        expires_ms: request.expires_ms,
        ..KeyRequest::default()
    };
    keys::apply_request(admin, expiry, &mut key).await?;
    if let Some(user) = &owner {
        limit_to_user(&mut key, user);
    }
    for draft in translate(vec![Draft::new(None, key, attached)], policies).await? {
        draft.commit(admin).await?;
    }
    update_keys(admin, |user| user.pairs[0].access_key_id == request.user).await?;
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
    let mut stored = admin.metadata.minio_policies().await?;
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
        // Nothing is stored unless every key can take its new rights.
        outdated_keys(admin, accounts::with_built_in(stored), &has_policy).await?;
        let change = ChangeMinioPolicy {
            name: name.clone(),
            document,
        };
        match admin.commit(CommandKind::ChangeMinioPolicy(change)).await? {
            Outcome::Done => {}
            Outcome::KeyRefused(KeyRefusal::TooMany) => {
                return Err(refused(format!(
                    "the named policies would exceed {MINIO_POLICIES_BYTES_MAX} bytes in all: run `mc admin policy remove`"
                )));
            }
            other => return Err(unexpected(&other)),
        }
    }
    update_keys(admin, has_policy).await?;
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
    let attached = Vec::from_iter(after.iter().cloned());
    let new = KeyRecord {
        minio: Some(MinioAccount {
            policies: attached.clone(),
            user: user_name(&user).to_owned(),
            ..MinioAccount::default()
        }),
        ..KeyRecord::clone(&user)
    };
    let draft = Draft::new(Some(user.clone()), new, attached);
    for draft in translate(vec![draft], policies).await? {
        // A key from `hamster key import-minio` may have exactly these rights already.
        let keeps_rights = draft.new.policy == user.policy && draft.new.is_admin == user.is_admin;
        if has_own_rights(&user) && (has_flags(&user) || !keeps_rights) {
            return Err(managed_elsewhere(&user));
        }
        if draft.is_change() {
            draft.commit(admin).await?;
        }
    }
    update_keys(admin, |other| other.name == user.name).await?;
    Ok(MinioAttachReport {
        attached: after.difference(&before).cloned().collect(),
        detached: before.difference(&after).cloned().collect(),
    })
}
