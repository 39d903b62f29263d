//! Answers the requests of `mc admin` that the S3 port has authenticated, one at a time, on core 0.
//!
//! Every change is an admin operation, so it is audited, and its caller is checked again when it takes effect.
//!
//! Source: the Go library minio/madmin-go, version 3.

use std::time::Duration;

use engine::io::{self, Instant, unix_ms};
use raft::state::record::KeyRecord;
use s3::http::time::iso8601_string;
use s3::http::uri::Query;
use s3::minio::admin::{Call, Request, Response};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use zeroize::Zeroizing;

use super::{
    MinioAttachRequest, MinioPolicyRequest, MinioServiceAccountRequest, MinioUserRequest, begin,
    cipher, find_user, is_user, no_such_policy, policies_of, read_policies,
};
use crate::admin::Admin;
use crate::admin::api::{
    AddMinioServiceAccount, AttachMinioPolicies, ChangeMinioPolicy, Operation, PutMinioUser,
};
use crate::admin::gateway::{Client, Queue};
use crate::admin::keys::{Pair, invalid};
use crate::cluster::{ErrorCode, RpcError, RpcResult};
use crate::config::credentials;
use crate::jobs::blocking;

/// The time limit of decrypting or encrypting a body.
const CIPHER_TIMEOUT: Duration = Duration::from_secs(30);

/// The longest time that one request takes.
pub(crate) const WORK_TIME: Duration = CIPHER_TIMEOUT
    .saturating_mul(2)
    .saturating_add(PutMinioUser::RESPONSE_TIME);

/// Answers requests for as long as the core runs.
pub(crate) async fn serve(queue: Queue<Request, Response>, admin: Admin) {
    let started = io::now();
    let run = async |request: &Request| run(&admin, request, started).await;
    queue.serve(run, |error| refusal(&error)).await;
}

fn ok(body: Vec<u8>) -> Response {
    Response { status: 200, body }
}

fn plain(value: &Value) -> Response {
    ok(value.to_string().into_bytes())
}

fn failure(status: u16, code: &str, message: &str) -> Response {
    Response {
        status,
        ..plain(&json!({"Code": code, "Message": message}))
    }
}

fn refusal(error: &RpcError) -> Response {
    let (status, code) = match error.code() {
        ErrorCode::Denied => (403, "AccessDenied"),
        ErrorCode::NotFound => (404, "XMinioAdminNoSuchResource"),
        ErrorCode::Unavailable | ErrorCode::Removed => (503, "ServiceUnavailable"),
        ErrorCode::Internal => (500, "InternalError"),
        _ => (400, "XMinioAdminInvalidArgument"),
    };
    failure(status, code, &error.message)
}

async fn run(admin: &Admin, request: &Request, started: Instant) -> RpcResult<Response> {
    begin(admin).await?;
    let session = Session::new(admin, request)?;
    match request.call {
        Call::Info => Ok(plain(&info(admin, started))),
        Call::UserAdd => session.add_user().await,
        Call::UserInfo => {
            let user = find_user(admin, &session.parameter("accessKey")?)?;
            Ok(plain(&user_info(&user)))
        }
        Call::UserList => session.encrypted(&list_users(admin)).await,
        Call::ServiceAccountAdd => session.add_service_account().await,
        Call::PolicyCreate => {
            let document = String::from_utf8(request.body.clone())
                .map_err(|_| invalid("the policy is not text in UTF-8"))?;
            session.change_policy(Some(document)).await
        }
        Call::PolicyRemove => session.change_policy(None).await,
        Call::PolicyInfo => session.policy_info().await,
        Call::PolicyList => Ok(plain(&Value::Object(list_policies(admin).await?))),
        Call::PolicyAttach | Call::PolicyDetach => session.attach().await,
        Call::PolicySet => session.set_policies().await,
    }
}

/// Describes only this node, which has just reached a quorum. Scripts use the command to wait for the server.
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
#[serde(default, rename_all = "camelCase")]
struct NewServiceAccount {
    target_user: Option<String>,
    access_key: Option<String>,
    secret_key: Option<String>,
    policy: Option<Value>,
    expiration: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Association {
    policies: Vec<String>,
    user: String,
    group: String,
}

/// One request, with the check of its caller.
struct Session<'a> {
    admin: &'a Admin,
    request: &'a Request,
    client: Client<'a>,
}

impl<'a> Session<'a> {
    /// Fails if the caller has ceased to be an administrator while its request waited.
    fn new(admin: &'a Admin, request: &'a Request) -> RpcResult<Session<'a>> {
        let client = Client::administrator(
            admin,
            &request.actor,
            &request.access_key_id,
            &request.secret,
        )?;
        Ok(Session {
            admin,
            request,
            client,
        })
    }

    async fn call<O: Operation>(&self, request: O::Request) -> RpcResult<O::Response> {
        self.client.call::<O>(request).await
    }

    /// Returns a parameter of the query; empty if it is absent.
    fn parameter(&self, name: &str) -> RpcResult<String> {
        let value = Query::new(&self.request.query).get(name);
        let value = value.map_err(|error| invalid(error.message()))?;
        Ok(value.unwrap_or_default().into_owned())
    }

    /// Runs a function of [`cipher`] off the cores.
    async fn with_cipher<T: Send + 'static>(
        &self,
        function: fn(&[u8], &[u8]) -> Option<T>,
        input: Vec<u8>,
    ) -> RpcResult<T> {
        let secret = self.request.secret.clone();
        let input = Zeroizing::new(input);
        let output = blocking(CIPHER_TIMEOUT, move || {
            Ok(function(secret.expose(), &input))
        })
        .await;
        let output = output.map_err(|why| {
            ErrorCode::Unavailable.with(format!("cannot derive the body's key ({why}): try again"))
        })?;
        output.ok_or_else(|| invalid("the body is not encrypted with the caller's secret"))
    }

    async fn decrypted<T: DeserializeOwned>(&self) -> RpcResult<T> {
        let body = self.request.body.clone();
        let text = self.with_cipher(cipher::decrypt, body).await?;
        // The parser's message could quote a secret.
        serde_json::from_slice(&text)
            .map_err(|_| invalid("the body lacks a field, or has one of a wrong type"))
    }

    async fn encrypted(&self, value: &Value) -> RpcResult<Response> {
        let text = value.to_string().into_bytes();
        Ok(ok(self.with_cipher(cipher::encrypt, text).await?))
    }

    async fn add_user(&self) -> RpcResult<Response> {
        let user: NewUser = self.decrypted().await?;
        if !user.policy.is_empty() {
            return Err(invalid(
                "a new user cannot have a policy: attach it afterwards",
            ));
        }
        self.call::<PutMinioUser>(MinioUserRequest {
            pair: Pair {
                access_key_id: self.parameter("accessKey")?,
                secret_access_key: user.secret_key,
            },
            is_disabled: user.status != "enabled",
        })
        .await?;
        Ok(ok(Vec::new()))
    }

    async fn add_service_account(&self) -> RpcResult<Response> {
        let account: NewServiceAccount = self.decrypted().await?;
        let random = credentials::random();
        let pair = Pair {
            access_key_id: account.access_key.unwrap_or(random.access_key_id.clone()),
            secret_access_key: account
                .secret_key
                .unwrap_or(random.secret_access_key.to_string()),
        };
        let expires_ms =
            crate::minio::export::expiry_ms(account.expiration.as_deref()).map_err(invalid)?;
        // MinIO gives the start of 1970 for no expiry.
        let credentials = json!({
            "accessKey": pair.access_key_id,
            "secretKey": pair.secret_access_key,
            "expiration": iso8601_string(expires_ms.unwrap_or(0)),
        });
        self.call::<AddMinioServiceAccount>(MinioServiceAccountRequest {
            pair,
            user: account
                .target_user
                .unwrap_or(self.request.access_key_id.clone()),
            policy: account.policy.as_ref().map(Value::to_string),
            expires_ms,
        })
        .await?;
        self.encrypted(&json!({"credentials": credentials})).await
    }

    async fn change_policy(&self, document: Option<String>) -> RpcResult<Response> {
        let name = self.parameter("name")?;
        self.call::<ChangeMinioPolicy>(MinioPolicyRequest { name, document })
            .await?;
        Ok(ok(Vec::new()))
    }

    async fn policy_info(&self) -> RpcResult<Response> {
        let name = self.parameter("name")?;
        let mut policies = list_policies(self.admin).await?;
        let document = policies
            .remove(&name)
            .ok_or_else(|| no_such_policy(&name))?;
        if self.parameter("v")? == "2" {
            return Ok(plain(&json!({"PolicyName": name, "Policy": document})));
        }
        Ok(plain(&document))
    }

    async fn attach(&self) -> RpcResult<Response> {
        let association: Association = self.decrypted().await?;
        if !association.group.is_empty() {
            return Err(no_groups());
        }
        let mut request = MinioAttachRequest {
            user: association.user,
            ..MinioAttachRequest::default()
        };
        if self.request.call == Call::PolicyAttach {
            request.attach = association.policies;
        } else {
            request.detach = association.policies;
        }
        let report = self.call::<AttachMinioPolicies>(request).await?;
        if report.attached.is_empty() && report.detached.is_empty() {
            // mc takes this code for a success, and scripts for older versions look for this text.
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
        self.encrypted(&changes).await
    }

    /// Serves `mc admin policy set` of releases before 2023, which replaces all policies of a user.
    async fn set_policies(&self) -> RpcResult<Response> {
        if self.parameter("isGroup")? == "true" {
            return Err(no_groups());
        }
        let list = self.parameter("policyName")?;
        let names = list
            .split(',')
            .map(str::trim)
            .filter(|name| !name.is_empty());
        self.call::<AttachMinioPolicies>(MinioAttachRequest {
            user: self.parameter("userOrGroup")?,
            attach: names.map(str::to_owned).collect(),
            detach: Vec::new(),
            detach_others: true,
        })
        .await?;
        Ok(ok(Vec::new()))
    }
}
