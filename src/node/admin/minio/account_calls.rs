//! Answers the requests of `mc admin user svcacct` and `mc admin accesskey`.
//!
//! These are the only requests that a user who is not an administrator can make. Such a user gets the same answer for
//! another user's name or account as for one that does not exist.

use std::sync::Arc;

use raft::state::record::{KeyRecord, Lockout, MinioPolicies};
use s3::http::time::iso8601_string;
use s3::minio::admin::Response;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::session::{Session, empty, failure};
use super::{
    MinioAccountChange, MinioServiceAccountRequest, accounts_of, find_user, is_account, is_user,
    lockout, parent_key, policies_of, read_policies, revocation, service_accounts, user_of,
};
use crate::admin::Admin;
use crate::admin::api::{AddMinioServiceAccount, EditMinioServiceAccount, RevokeKey};
use crate::admin::keys::{KeyCredentials, RevokeRequest, invalid};
use crate::cluster::{ErrorCode, RpcResult};
use crate::config::credentials;
use crate::minio::accounts::{self, CONSOLE_ADMIN};
use crate::minio::export::expiry_ms;
use crate::text::quoted;

/// The length of the access key id that mc generates if it is given none.
const GENERATED_ID_BYTES: usize = 20;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct NewAccount {
    target_user: Option<String>,
    access_key: Option<String>,
    secret_key: Option<String>,
    policy: Option<Value>,
    expiration: Option<String>,
    name: Option<String>,
    description: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct AccountEdit {
    #[serde(rename = "newPolicy")]
    policy: Option<Value>,
    #[serde(rename = "newSecretKey")]
    secret_key: String,
    #[serde(rename = "newStatus")]
    status: String,
    #[serde(rename = "newName")]
    name: Option<String>,
    #[serde(rename = "newDescription")]
    description: Option<String>,
    #[serde(rename = "newExpiration")]
    expiration: Option<String>,
}

pub(super) async fn add(session: &Session<'_>) -> RpcResult<Response> {
    let mut account: NewAccount = session.decrypted().await?;
    let user = target_user(session, account.target_user.take().unwrap_or_default())?;

    // A user must not choose the id. An administrator might need that id later, and the rejection of a taken id would
    // reveal that a key exists.
    let is_self_made = session.owner().is_some();
    if is_self_made
        && account
            .access_key
            .take()
            .is_some_and(|id| !looks_generated(&id))
    {
        return Err(ErrorCode::Denied
            .with("only an administrator can choose an access key id: omit --access-key"));
    }

    let random = credentials::random();
    let pair = KeyCredentials {
        access_key_id: account.access_key.unwrap_or(random.access_key_id.clone()),
        secret_access_key: account
            .secret_key
            .unwrap_or(random.secret_access_key.to_string())
            .into(),
    };
    let request = MinioServiceAccountRequest {
        pair: pair.clone(),
        user,
        policy: account.policy.as_ref().map(Value::to_string),
        expires_ms: expiry_ms(account.expiration.as_deref()).map_err(invalid)?,
        name: account.name,
        description: account.description,
        is_self_made,
    };
    let asked_expiry_ms = request.expires_ms;
    session.call::<AddMinioServiceAccount>(request).await?;

    // The account expires no later than its user.
    let stored = session.admin.metadata.keys().with_id(&pair.access_key_id);
    let expires_ms = stored.map_or(asked_expiry_ms, |key| key.expires_ms);
    let credentials = json!({
        "accessKey": pair.access_key_id,
        "secretKey": pair.secret_access_key.expose(),
        "expiration": expiration(expires_ms),
    });
    session
        .encrypted(&json!({"credentials": credentials}))
        .await
}

pub(super) async fn edit(session: &Session<'_>) -> RpcResult<Response> {
    let edit: AccountEdit = session.decrypted().await?;
    let is_disabled = match edit.status.as_str() {
        "" => None,
        "on" | "enabled" => Some(false),
        "off" | "disabled" => Some(true),
        other => {
            return Err(invalid(format!(
                "the status {} is unknown: give on or off",
                quoted(other)
            )));
        }
    };
    let expires_ms = expiry_ms(edit.expiration.as_deref()).map_err(invalid)?;

    let change = MinioAccountChange {
        pair: KeyCredentials {
            access_key_id: session.parameter("accessKey")?,
            secret_access_key: edit.secret_key.into(),
        },
        policy: edit.policy.as_ref().map(Value::to_string),
        expires_ms: edit.expiration.map(|_| expires_ms.unwrap_or(0)),
        is_disabled,
        name: edit.name,
        description: edit.description,
        owner: session.owner().map(str::to_owned),
    };
    session.call::<EditMinioServiceAccount>(change).await?;
    Ok(empty(204))
}

pub(super) async fn remove(session: &Session<'_>) -> RpcResult<Response> {
    let account = named_account(session)?;
    let is_owner = session.owner().is_some();
    if is_owner {
        service_accounts::check_self_made(&account)?;
    } else {
        revocation::check_removal(session.admin, &account)?;
    }

    // The account may once have been an administrator and created accounts for others. A user must not be able to
    // revoke those accounts by removing this one.
    let request = RevokeRequest {
        keeps_created_accounts: is_owner,
        is_removal: true,
        ..RevokeRequest::of(&account.name)
    };
    session.call::<RevokeKey>(request).await?;
    Ok(empty(204))
}

pub(super) async fn info(session: &Session<'_>) -> RpcResult<Response> {
    let account = named_account(session)?;
    let info = with_policy(session.admin, &account).await?;
    session.encrypted(&info).await
}

/// Serves `mc admin accesskey info`. Only service accounts can be found, because temporary credentials are not stored.
pub(super) async fn access_key_info(session: &Session<'_>) -> RpcResult<Response> {
    let account = match named_account(session) {
        Err(error) if error.code() == ErrorCode::NoSuchServiceAccount => {
            return Ok(failure(404, "XMinioAdminNoSuchAccessKey", &error.message));
        }
        found => found?,
    };

    let mut info = with_policy(session.admin, &account).await?;
    info["userType"] = json!("Service Account");
    info["userProvider"] = json!("builtin");
    session.encrypted(&info).await
}

pub(super) async fn list(session: &Session<'_>) -> RpcResult<Response> {
    let user = target_user(session, session.parameter("user")?)?;
    let accounts = summaries(session.admin, &user)?;
    session.encrypted(&json!({"accounts": accounts})).await
}

/// Serves `mc admin accesskey list`, which asks for several users in one request.
pub(super) async fn list_by_user(session: &Session<'_>) -> RpcResult<Response> {
    let admin = session.admin;
    let mut users = session.parameters("users")?;
    if session.parameter("all")? == "true" {
        if session.owner().is_some() {
            // When mc receives exactly this message, it falls back to asking for the caller's own accounts.
            return Err(ErrorCode::Denied.with("Access Denied."));
        }
        users = all_users(admin);
    } else if users.is_empty() {
        users.push(String::new());
    }
    users.sort();
    users.dedup();

    let kind = session.parameter("listType")?;
    let mut listing = Map::new();
    for user in users {
        let user = target_user(session, user)?;
        let accounts = match kind.as_str() {
            "all" | "svcacc-only" => summaries(admin, &user)?,
            "users-only" => Vec::new(),
            _ => {
                return Err(invalid(
                    "Hamster does not store temporary credentials, and so cannot list them: omit --temp-only",
                ));
            }
        };
        if kind != "svcacc-only" || !accounts.is_empty() {
            listing.insert(user, json!({"serviceAccounts": accounts}));
        }
    }
    session.encrypted(&Value::Object(listing)).await
}

/// Returns the access key id of the user that a request is about. An empty `given` means the caller.
fn target_user(session: &Session<'_>, given: String) -> RpcResult<String> {
    let own_id = &session.request.access_key_id;
    if given.is_empty() {
        let caller = session.admin.metadata.keys().with_id(own_id);
        let parent = caller
            .filter(|key| is_account(key))
            .map(|key| parent_id(session.admin, &key));
        return Ok(parent.unwrap_or_else(|| own_id.clone()));
    }

    if session.owner().is_some() && given != *own_id {
        return Err(ErrorCode::Denied.with(
            "only an administrator can manage the service accounts of another user: give your own access key id",
        ));
    }
    Ok(given)
}

fn named_account(session: &Session<'_>) -> RpcResult<Arc<KeyRecord>> {
    let id = session.parameter("accessKey")?;
    service_accounts::find(session.admin, &id, session.owner())
}

fn looks_generated(id: &str) -> bool {
    let is_generated = |byte: u8| byte.is_ascii_uppercase() || byte.is_ascii_digit();
    id.len() == GENERATED_ID_BYTES && id.bytes().all(is_generated)
}

/// Returns the access key ids of all users and of root.
fn all_users(admin: &Admin) -> Vec<String> {
    let keys = admin.metadata.keys().all();
    let users = keys.iter().filter(|key| is_user(key));
    let ids = users.map(|user| user.pairs[0].access_key_id.clone());
    ids.chain(root_id(admin)).collect()
}

fn root_id(admin: &Admin) -> Option<String> {
    let roots = admin.secrets.roots.table();
    let first = roots.iter().next();
    first.map(|(id, _)| id.to_owned())
}

/// Returns the access key id by which `mc admin` knows the user of an account.
fn parent_id(admin: &Admin, account: &KeyRecord) -> String {
    let current = match parent_key(account) {
        Some(_) => user_of(admin, account).map(|user| user.pairs[0].access_key_id.clone()),
        None => root_id(admin),
    };
    let recorded = || account.minio.as_ref()?.parent.clone();
    current.or_else(recorded).unwrap_or_default()
}

/// Formats an expiry time. mc needs a value, so "no expiry" is the start of 1970, as in MinIO.
fn expiration(expires_ms: Option<u64>) -> String {
    iso8601_string(expires_ms.unwrap_or(0))
}

fn summaries(admin: &Admin, user: &str) -> RpcResult<Vec<Value>> {
    let accounts = if admin.secrets.roots.table().get(user).is_some() {
        let mut keys = admin.metadata.keys().all();
        keys.retain(|key| is_account(key) && parent_key(key).is_none());
        keys
    } else {
        accounts_of(admin, &*find_user(admin, user)?)
    };
    Ok(accounts.iter().map(|key| summary(admin, key)).collect())
}

fn summary(admin: &Admin, key: &KeyRecord) -> Value {
    let account = key.minio.clone().unwrap_or_default();
    // As in MinIO, the status is the account's own, and ignores whether its user is disabled.
    let status = match lockout::of(key) {
        None | Some(Lockout::WithUser) => "on",
        Some(_) => "off",
    };

    json!({
        "accessKey": key.pairs[0].access_key_id,
        "parentUser": parent_id(admin, key),
        "accountStatus": status,
        "impliedPolicy": account.limit.is_none(),
        "name": account.label,
        "description": account.description,
        "expiration": expiration(key.expires_ms),
    })
}

/// Describes an account with its own policy, or else with the policies of its user.
async fn with_policy(admin: &Admin, key: &KeyRecord) -> RpcResult<Value> {
    let limit = key.minio.as_ref().and_then(|account| account.limit.clone());
    let policy = match (limit, user_of(admin, key)) {
        (Some(limit), _) => Ok(limit),
        (None, Some(user)) => accounts::join(policies_of(&user), &read_policies(admin).await?),
        (None, None) => {
            let built_in = accounts::with_built_in(MinioPolicies::default());
            accounts::join(&[CONSOLE_ADMIN.to_owned()], &built_in)
        }
    };
    let policy = policy.map_err(|why| ErrorCode::Internal.with(why))?;

    let mut info = summary(admin, key);
    info["policy"] = json!(policy);
    info["expiration"] = json!(key.expires_ms.map(iso8601_string));
    Ok(info)
}
