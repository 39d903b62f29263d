//! Answers the requests of `mc admin` that the S3 port has authenticated, on core 0.
//!
//! Every change is an admin operation, so it is audited, and its caller is checked again when it takes effect.
//!
//! Source: the Go library minio/madmin-go, version 3.

use std::time::Duration;

use engine::io::{Instant, unix_ms};
use raft::state::record::KeyRecord;
use s3::http::time::iso8601_string;
use s3::minio::admin::{Call, Request, Response};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::session::{CIPHER_TIMEOUT, Session, empty, failure, plain};
use super::{
    MinioAttachRequest, MinioPolicyRequest, MinioUserRequest, MinioUserStatus, account_calls,
    begin, check_not_caller, find_user, is_user, no_such_policy, policies_of, quota_calls,
    read_policies, revocation,
};
use crate::admin::Admin;
use crate::admin::api::{
    AttachMinioPolicies, ChangeMinioPolicy, Operation, PutMinioUser, RevokeKey, SetMinioUserStatus,
};
use crate::admin::keys::{KeyCredentials, RevokeRequest, invalid};
use crate::cluster::{ErrorCode, RpcError, RpcResult};
use crate::text::{listed, quoted};

/// The longest time that one request takes.
pub(super) const REQUEST_TIME_MAX: Duration = CIPHER_TIMEOUT
    .saturating_mul(2)
    .saturating_add(PutMinioUser::RESPONSE_TIME);

pub(super) fn refusal(error: &RpcError) -> Response {
    let (status, code) = match error.code() {
        ErrorCode::Denied => (403, "AccessDenied"),
        ErrorCode::NotFound => (404, "XMinioAdminNoSuchResource"),
        ErrorCode::NoSuchMinioUser => (404, "XMinioAdminNoSuchUser"),
        ErrorCode::NoSuchMinioPolicy => (404, "XMinioAdminNoSuchPolicy"),
        ErrorCode::NoSuchServiceAccount => {
            // MinIO's Terraform provider compares the whole message.
            let message = "The specified service account is not found (Specified service account does not exist)";
            return failure(404, "XMinioInvalidIAMCredentials", message);
        }
        ErrorCode::Unavailable | ErrorCode::Removed => (503, "ServiceUnavailable"),
        ErrorCode::Internal => (500, "InternalError"),
        _ => (400, "XMinioAdminInvalidArgument"),
    };
    failure(status, code, &error.message)
}

pub(super) async fn run(admin: &Admin, request: &Request, started: Instant) -> RpcResult<Response> {
    begin(admin).await?;
    let session = &Session::new(admin, request)?;

    match request.call {
        Call::Info => Ok(plain(&info(admin, started))),
        Call::UserAdd => add_user(session).await,
        Call::UserInfo => {
            let user = find_user(admin, &session.parameter("accessKey")?)?;
            Ok(plain(&user_info(&user)))
        }
        Call::UserList => session.encrypted(&list_users(admin)).await,
        Call::UserRemove => remove_user(session).await,
        Call::UserStatus => set_user_status(session).await,
        Call::ServiceAccountAdd => account_calls::add(session).await,
        Call::ServiceAccountEdit => account_calls::edit(session).await,
        Call::ServiceAccountInfo => account_calls::info(session).await,
        Call::ServiceAccountList => account_calls::list(session).await,
        Call::ServiceAccountRemove => account_calls::remove(session).await,
        Call::AccessKeyInfo => account_calls::access_key_info(session).await,
        Call::AccessKeyList => account_calls::list_by_user(session).await,
        Call::PolicyCreate => {
            let document = String::from_utf8(request.body.clone())
                .map_err(|_| invalid("the policy is not text in UTF-8"))?;
            change_policy(session, Some(document)).await
        }
        Call::PolicyRemove => change_policy(session, None).await,
        Call::PolicyInfo => policy_info(session).await,
        Call::PolicyList => Ok(plain(&Value::Object(list_policies(admin).await?))),
        Call::PolicyAttach | Call::PolicyDetach => attach(session).await,
        Call::PolicySet => set_policies(session).await,
        Call::QuotaSet => quota_calls::set(session).await,
        Call::QuotaInfo => quota_calls::info(session).await,
    }
}

/// Describes only this node, which has just reached a quorum. Scripts run `mc admin info` to wait for the server.
fn info(admin: &Admin, started: Instant) -> Value {
    let name = &admin.record.node_name;
    let server = json!({
        "state": "online",
        "endpoint": name,
        "uptime": started.elapsed().as_secs(),
        "version": concat!("Hamster ", env!("CARGO_PKG_VERSION")),
    });
    json!({"mode": "online", "backend": {"backendType": "FS"}, "servers": [server]})
}

fn user_info(user: &KeyRecord) -> Value {
    let status = if user.is_disabled {
        "disabled"
    } else {
        "enabled"
    };
    json!({"status": status, "policyName": policies_of(user).join(",")})
}

fn list_users(admin: &Admin) -> Value {
    let keys = admin.metadata.keys().all();
    let users = keys.iter().filter(|key| is_user(key));
    let entries = users.map(|user| (user.pairs[0].access_key_id.clone(), user_info(user)));
    Value::Object(entries.collect())
}

async fn list_policies(admin: &Admin) -> RpcResult<Map<String, Value>> {
    let mut policies = Map::new();
    for (name, text) in read_policies(admin).await? {
        let document = serde_json::from_str(&text).map_err(|why| {
            ErrorCode::Internal.with(format!("the stored policy {name} is damaged: {why}"))
        })?;
        policies.insert(name, document);
    }
    Ok(policies)
}

fn no_groups() -> RpcError {
    invalid("Hamster has no groups: attach the policy to each user")
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct NewUser {
    secret_key: String,
    #[serde(default)]
    status: String,
    #[serde(default)]
    policy: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Association {
    policies: Vec<String>,
    user: String,
    group: String,
}

async fn add_user(session: &Session<'_>) -> RpcResult<Response> {
    let user: NewUser = session.decrypted().await?;
    if !user.policy.is_empty() {
        return Err(invalid(
            "a new user cannot have a policy: attach it afterwards",
        ));
    }

    session
        .call::<PutMinioUser>(MinioUserRequest {
            pair: KeyCredentials {
                access_key_id: session.parameter("accessKey")?,
                secret_access_key: user.secret_key.into(),
            },
            is_disabled: user.status != "enabled",
        })
        .await?;
    Ok(empty(200))
}

async fn remove_user(session: &Session<'_>) -> RpcResult<Response> {
    let admin = session.admin;
    let user = find_user(admin, &session.parameter("accessKey")?)?;
    let caller = admin
        .metadata
        .keys()
        .with_id(&session.request.access_key_id);
    check_not_caller(admin, caller.as_deref(), &user)?;
    revocation::check_removal(admin, &user)?;

    let request = RevokeRequest {
        is_removal: true,
        ..RevokeRequest::of(&user.name)
    };
    let report = session.call::<RevokeKey>(request).await?;

    // Log the revoked accounts, because mc does not show the response.
    if !report.revoked_accounts.is_empty() {
        let accounts = listed(&report.revoked_accounts);
        tracing::info!(
            key = user.name,
            accounts,
            "revoked the service accounts of a removed user"
        );
    }
    Ok(empty(200))
}

async fn set_user_status(session: &Session<'_>) -> RpcResult<Response> {
    let is_disabled = match session.parameter("status")?.as_str() {
        "enabled" => false,
        "disabled" => true,
        other => {
            return Err(invalid(format!(
                "the status {} is unknown: give enabled or disabled",
                quoted(other)
            )));
        }
    };

    let user = session.parameter("accessKey")?;
    session
        .call::<SetMinioUserStatus>(MinioUserStatus { user, is_disabled })
        .await?;
    Ok(empty(200))
}

async fn change_policy(session: &Session<'_>, document: Option<String>) -> RpcResult<Response> {
    let name = session.parameter("name")?;
    session
        .call::<ChangeMinioPolicy>(MinioPolicyRequest { name, document })
        .await?;
    Ok(empty(200))
}

async fn policy_info(session: &Session<'_>) -> RpcResult<Response> {
    let name = session.parameter("name")?;
    let mut policies = list_policies(session.admin).await?;
    let document = policies
        .remove(&name)
        .ok_or_else(|| no_such_policy(&name))?;

    if session.parameter("v")? == "2" {
        return Ok(plain(&json!({"PolicyName": name, "Policy": document})));
    }
    Ok(plain(&document))
}

async fn attach(session: &Session<'_>) -> RpcResult<Response> {
    let association: Association = session.decrypted().await?;
    if !association.group.is_empty() {
        return Err(no_groups());
    }

    let mut request = MinioAttachRequest {
        user: association.user,
        ..MinioAttachRequest::default()
    };
    if session.request.call == Call::PolicyAttach {
        request.attach = association.policies;
    } else {
        request.detach = association.policies;
    }

    let report = session.call::<AttachMinioPolicies>(request).await?;
    if report.attached.is_empty() && report.detached.is_empty() {
        // mc treats this code as a success, and scripts for older versions look for this text.
        return Ok(failure(
            400,
            "XMinioAdminPolicyChangeAlreadyApplied",
            "The specified policy change is already in effect.",
        ));
    }

    let changes = json!({
        "policiesAttached": report.attached,
        "policiesDetached": report.detached,
        "updatedAt": iso8601_string(unix_ms()),
    });
    session.encrypted(&changes).await
}

/// Serves `mc admin policy set` of releases before 2023, which replaces all policies of a user.
async fn set_policies(session: &Session<'_>) -> RpcResult<Response> {
    if session.parameter("isGroup")? == "true" {
        return Err(no_groups());
    }

    let list = session.parameter("policyName")?;
    let names = list
        .split(',')
        .map(str::trim)
        .filter(|name| !name.is_empty());

    session
        .call::<AttachMinioPolicies>(MinioAttachRequest {
            user: session.parameter("userOrGroup")?,
            attach: names.map(str::to_owned).collect(),
            detach: Vec::new(),
            detach_others: true,
        })
        .await?;
    Ok(empty(200))
}
