//! The IAM API for users, their access keys and their inline policies (AWS, "IAM API Reference"). It shares `POST /`
//! with the security token service.
//!
//! Only administrators may call it. Reads are answered from this core's table of keys, after a read barrier. Changes
//! are passed to the node, which runs each as an admin operation. An action or a parameter that Hamster does not
//! implement is rejected with an error that names it, so a restriction on a user is never silently ignored.

mod action;
mod parameters;
mod read;

use raft::state::audit::Route;

use self::action::{ChangeAction, IamAction};
use self::parameters::Parameters;
use crate::conn::Reply;
use crate::error::{Code, S3Result};
use crate::http::head::RequestHead;
use crate::http::uri::Query;
use crate::iam_users::{Change, Created, Request};
use crate::pipeline::Exchange;
use crate::service::access::Barrier;
use crate::xml::write::Xml;

/// The maximum size of a request's body, in bytes. It fits the largest policy with every byte escaped.
pub(super) const BODY_BYTES_MAX: u64 = 62 << 10;
/// The value of the parameter `Version`.
const API_VERSION: &str = "2010-05-08";

/// Whether a request is signed for this service.
pub(super) fn is_signed_for_iam(head: &RequestHead) -> bool {
    let authorization = head.header_str("authorization");
    authorization.is_some_and(|value| value.contains("/iam/aws4_request"))
}

/// Whether a request is meant for this service, even if it is not signed for it.
pub(super) fn is_addressed(head: &RequestHead, query: Query<'_>) -> S3Result<bool> {
    Ok(is_signed_for_iam(head) || query.get("Version")?.as_deref() == Some(API_VERSION))
}

/// Handles all actions. `query` has the parameters of both the body and the URL.
pub(super) async fn call(
    ex: &mut Exchange<'_, '_>,
    body: &[u8],
    query: Query<'_>,
) -> S3Result<Reply> {
    let verified = ex
        .service
        .authenticate(
            || ex.access.as_client(ex.head),
            Barrier::First,
            |verifier| verifier.verify_service("iam", ex.head, body, ex.now_ms / 1000),
        )
        .await?;
    let _admitted = ex.admit_caller(&verified).await?;
    if !verified.principal.is_administrator() {
        return Err(Code::AccessDenied.with(
            "Only the root credentials and admin keys without a policy may use the IAM API. No policy can grant that.",
        ));
    }

    let parameters = Parameters(query);
    let row = action::find(&parameters.required("Action")?)?;
    parameters.check_names(row)?;

    match row.action {
        IamAction::Read(action) => {
            ex.read_barrier().await?;
            let keys = ex.service.metadata.keys();
            reply(row.name, |xml| {
                read::answer(action, keys, &verified.principal, parameters, xml)
            })
        }
        IamAction::Change(action) => change(ex, row.name, action, parameters).await,
    }
}

/// Passes a change to the node, and replies with the user or access key that the change created, if any.
async fn change(
    ex: &Exchange<'_, '_>,
    action_name: &str,
    action: ChangeAction,
    parameters: Parameters<'_>,
) -> S3Result<Reply> {
    let principal = &ex.access.principal;
    let access_key_id = principal.access_key().ok_or(Code::AccessDenied)?;
    // The node checks the caller again, and needs its secret for that.
    let signer =
        ex.service
            .verifier
            .borrow_mut()
            .identities
            .find(access_key_id, None, ex.now_ms / 1000)?;

    let request = Request {
        user: parameters.user_name()?,
        change: parse_change(action, parameters)?,
        actor: principal.actor(Route::Iam, ex.access.client),
        access_key_id: access_key_id.to_string(),
        secret: signer.secret,
    };

    let created = (ex.service.change_iam_user)(request).await??;

    reply(action_name, |xml| {
        match (action, &created) {
            (ChangeAction::CreateUser, Some(user)) => {
                let description = read::UserDescription {
                    name: &user.user,
                    path: &parameters.path()?,
                    id: &user.id,
                    created_ms: user.created_ms,
                };
                description.write("User", xml);
            }
            (_, Some(access_key)) => write_access_key(access_key, xml),
            (_, None) => {}
        }
        Ok(())
    })
}

fn parse_change(action: ChangeAction, parameters: Parameters<'_>) -> S3Result<Change> {
    Ok(match action {
        ChangeAction::CreateUser => Change::CreateUser {
            path: parameters.path()?,
        },
        ChangeAction::DeleteUser => Change::DeleteUser,
        ChangeAction::CreateAccessKey => Change::CreateAccessKey,
        ChangeAction::UpdateAccessKey => Change::UpdateAccessKey {
            access_key_id: parameters.name("AccessKeyId")?,
            is_active: parameters.is_active()?,
        },
        ChangeAction::DeleteAccessKey => Change::DeleteAccessKey {
            access_key_id: parameters.name("AccessKeyId")?,
        },
        ChangeAction::PutUserPolicy => Change::PutUserPolicy {
            name: parameters.name("PolicyName")?,
            document: parameters.required("PolicyDocument")?,
        },
        ChangeAction::DeleteUserPolicy => Change::DeleteUserPolicy {
            name: parameters.name("PolicyName")?,
        },
    })
}

fn write_access_key(access_key: &Created, xml: &mut Xml<'_>) {
    xml.open("AccessKey");
    xml.text("UserName", &access_key.user);
    xml.text("AccessKeyId", &access_key.id);
    xml.text("Status", "Active");
    if let Some(secret) = &access_key.secret {
        xml.text("SecretAccessKey", &String::from_utf8_lossy(secret.expose()));
    }
    xml.whole_second("CreateDate", access_key.created_ms);
    xml.close("AccessKey");
}

fn reply(action: &str, write_result: impl FnOnce(&mut Xml<'_>) -> S3Result<()>) -> S3Result<Reply> {
    let mut written = Ok(());
    let reply = Reply::xml(|out| {
        let mut xml = Xml::document(out);
        xml.open(&format!(
            "{action}Response xmlns=\"https://iam.amazonaws.com/doc/{API_VERSION}/\""
        ));
        xml.open(&format!("{action}Result"));
        written = write_result(&mut xml);
        xml.close(&format!("{action}Result"));
        xml.close(&format!("{action}Response"));
    });
    written.map(|()| reply)
}
