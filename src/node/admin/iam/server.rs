//! Runs the changes that the S3 port has received through the IAM API, one at a time, on core 0.

use std::time::Duration;

use s3::auth::sigv4::keys::Secret;
use s3::error::{Code, S3Error};
use s3::iam_users::{Change, Created, Request, Response};

use super::{IamAccessKeyRequest, IamCreated, IamPolicyRequest, IamUserRequest};
use crate::admin::Admin;
use crate::admin::api::{
    ChangeIamAccessKey, ChangeIamPolicy, CreateIamAccessKey, CreateIamUser, DeleteIamUser, KeyName,
    Operation,
};
use crate::admin::gateway::{Client, Queue};
use crate::cluster::{ErrorCode, RpcError, RpcResult};

/// The longest time that one request takes.
pub(crate) const REQUEST_TIME_MAX: Duration = CreateIamUser::RESPONSE_TIME;

/// Answers requests for as long as the core runs.
pub(crate) async fn serve(queue: Queue<Request, Response>, admin: Admin) {
    let handle = async |request: &Request| run(&admin, request).await.map(Ok);
    queue.serve(handle, |error| Err(to_iam_error(error))).await;
}

async fn run(admin: &Admin, request: &Request) -> RpcResult<Option<Created>> {
    let client = Client::administrator(
        admin,
        &request.actor,
        &request.access_key_id,
        &request.secret,
    )?;
    let user = || request.user.clone();

    // In both requests, `None` as the second argument deletes the access key or the policy.
    let access_key = |id: &String, is_active| IamAccessKeyRequest {
        user: user(),
        access_key_id: id.clone(),
        is_active,
    };
    let policy = |name: &String, document: Option<&String>| IamPolicyRequest {
        user: user(),
        name: name.clone(),
        document: document.cloned(),
    };

    // Only the first two changes have a result to return.
    match &request.change {
        Change::CreateUser { path } => {
            let request = IamUserRequest {
                name: user(),
                path: path.clone(),
            };
            return client.call::<CreateIamUser>(request).await.map(to_created);
        }
        Change::CreateAccessKey => {
            let request = KeyName { name: user() };
            return client
                .call::<CreateIamAccessKey>(request)
                .await
                .map(to_created);
        }
        Change::DeleteUser => {
            client
                .call::<DeleteIamUser>(KeyName { name: user() })
                .await?
        }
        Change::UpdateAccessKey {
            access_key_id,
            is_active,
        } => {
            let request = access_key(access_key_id, Some(*is_active));
            client.call::<ChangeIamAccessKey>(request).await?
        }
        Change::DeleteAccessKey { access_key_id } => {
            let request = access_key(access_key_id, None);
            client.call::<ChangeIamAccessKey>(request).await?
        }
        Change::PutUserPolicy { name, document } => {
            client
                .call::<ChangeIamPolicy>(policy(name, Some(document)))
                .await?
        }
        Change::DeleteUserPolicy { name } => {
            client.call::<ChangeIamPolicy>(policy(name, None)).await?
        }
    };
    Ok(None)
}

fn to_created(report: IamCreated) -> Option<Created> {
    Some(Created {
        user: report.user,
        id: report.id,
        secret: report
            .secret_access_key
            .map(|secret| Secret::new(secret.as_str())),
        created_ms: report.created_ms,
    })
}

/// Converts an error to the IAM error code that clients expect.
fn to_iam_error(error: RpcError) -> S3Error {
    let code = match error.code() {
        ErrorCode::NotFound => Code::NoSuchEntity,
        ErrorCode::NameTaken => Code::EntityAlreadyExists,
        ErrorCode::InUse => Code::DeleteConflict,
        ErrorCode::LimitExceeded => Code::LimitExceeded,
        ErrorCode::InvalidPolicy => Code::MalformedPolicyDocument,
        ErrorCode::InvalidRequest => Code::ValidationError,
        ErrorCode::FailedPrecondition => Code::UnmodifiableEntity,
        ErrorCode::Denied => Code::AccessDenied,
        ErrorCode::Unavailable | ErrorCode::Removed => Code::ServiceUnavailable,
        _ => Code::InternalError,
    };
    code.with(error.message)
}
