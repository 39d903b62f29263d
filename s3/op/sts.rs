//! The security token service: temporary credentials (AWS, "AWS Security Token Service API
//! Reference").
//!
//! Every access key can be addressed as the role `arn:aws:iam::ACCOUNT:role/NAME`. A key may assume itself, and any key
//! for which it has `sts:AssumeRole`. A session has the permissions of the assumed key, limited by the session's own
//! policy.

use std::fmt::Display;

use crate::auth::identities::SessionToken;
use crate::auth::web_identity;
use crate::conn::Reply;
use crate::error::{Code, S3Error, S3Result};
use crate::http::uri::Query;
use crate::iam::ACCOUNT_ID;
use crate::iam::access::Reason;
use crate::iam::action::Action;
use crate::iam::context::{CallerKey, Value};
use crate::iam::policy::{Holder, Policy, key_of_arn};
use crate::iam::principal::role_arn;
use crate::pipeline::Exchange;
use crate::service::access::Barrier;
use crate::xml::write::Xml;

/// The maximum size of a request's body, in bytes.
pub(super) const BODY_BYTES_MAX: u64 = 32 << 10;
/// AWS's limits on the size of a session's policy without white space, in bytes, and on the duration of a session, in
/// seconds.
const POLICY_BYTES_MAX: usize = 2048;
const DURATIONS_S: std::ops::RangeInclusive<u64> = 900..=43_200;
const DEFAULT_DURATION_S: u64 = 3600;
/// The ARN that MinIO's documentation suggests for clients that require a RoleArn.
const PLACEHOLDER_ARN: &str = "arn:xxx:xxx:xxx:xxxx";
const PARAMETERS: [&str; 9] = [
    "Action",
    "Version",
    "RoleArn",
    "RoleSessionName",
    "DurationSeconds",
    "Policy",
    "WebIdentityToken",
    // These two and the session's tags have no effect, because no policy can refer to them.
    "ExternalId",
    "SourceIdentity",
];
/// The parameters that are lists. An item has a name such as `Tags.member.1.Key`.
const LIST_PARAMETERS: [&str; 2] = ["Tags", "TransitiveTagKeys"];

/// The actions of the service that Hamster implements.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StsAction {
    AssumeRole,
    AssumeRoleWithWebIdentity,
    GetCallerIdentity,
    GetSessionToken,
}

impl StsAction {
    const ALL: [StsAction; 4] = [
        StsAction::AssumeRole,
        StsAction::AssumeRoleWithWebIdentity,
        StsAction::GetCallerIdentity,
        StsAction::GetSessionToken,
    ];

    fn name(self) -> &'static str {
        match self {
            StsAction::AssumeRole => "AssumeRole",
            StsAction::AssumeRoleWithWebIdentity => "AssumeRoleWithWebIdentity",
            StsAction::GetCallerIdentity => "GetCallerIdentity",
            StsAction::GetSessionToken => "GetSessionToken",
        }
    }

    fn parse(name: &str) -> S3Result<StsAction> {
        let matching_action = StsAction::ALL
            .into_iter()
            .find(|action| action.name() == name);
        matching_action.ok_or_else(|| {
            Code::InvalidAction.with(format!(
                "Hamster does not implement the STS action \"{name}\"."
            ))
        })
    }
}

/// Handles all actions. `parameters` has the parameters of both the body and the URL.
pub(super) async fn call(
    ex: &mut Exchange<'_, '_>,
    body: &[u8],
    parameters: Query<'_>,
) -> S3Result<Reply> {
    let action = StsAction::parse(&parameters.get("Action")?.unwrap_or_default())?;
    for (name, _) in parameters.pairs() {
        let name = String::from_utf8_lossy(name);
        let list_name = name.split_once(".member.").map_or(&*name, |(list, _)| list);
        if !PARAMETERS.contains(&&*name) && !LIST_PARAMETERS.contains(&list_name) {
            return Err(
                Code::ValidationError.with(format!("The parameter {name} is not supported."))
            );
        }
    }

    if action == StsAction::AssumeRoleWithWebIdentity {
        // The request needs no admission, because it does not wait for anything once the token is verified.
        let token = session_for_web_identity(ex, parameters).await?;
        return issue(ex, action, &token);
    }

    let verified = ex
        .service
        .authenticate(
            || ex.access.as_client(ex.head),
            Barrier::First,
            |verifier| verifier.verify_service("sts", ex.head, body, ex.now_ms / 1000),
        )
        .await?;
    let _admitted = ex.admit_caller(&verified).await?;

    if action != StsAction::GetCallerIdentity {
        let token = session_for_signed_request(ex, parameters).await?;
        return issue(ex, action, &token);
    }
    Ok(reply(action, |xml| {
        xml.optional("Arn", verified.principal.arn().as_deref());
        if let Value::One(id) | Value::Aliased(id, _) = verified.principal.get(CallerKey::Id) {
            xml.text("UserId", &id);
        }
        xml.text("Account", ACCOUNT_ID);
    }))
}

/// Returns the name of the key in `RoleArn`.
fn role_name(parameters: Query<'_>) -> S3Result<Option<String>> {
    let arn = parameters.get("RoleArn")?.unwrap_or_default();
    if arn.is_empty() || arn == PLACEHOLDER_ARN {
        return Ok(None);
    }
    match key_of_arn(&arn) {
        Some(name) => Ok(Some(name.to_owned())),
        // Data catalogues that are configured for MinIO send a role of a made-up account, and put the permissions into
        // the session's policy. Accept such a role only with a policy. Without one, the session would have more
        // permissions than intended.
        None if arn.starts_with("arn:aws:iam::") && parameters.has("Policy") => Ok(None),
        None => Err(Code::ValidationError.with(format!(
            "RoleArn must be arn:aws:iam::{ACCOUNT_ID}:role/NAME, where NAME is the name of an \
             access key."
        ))),
    }
}

/// Builds the token of a new session for the key with this access key id.
fn new_session(
    ex: &Exchange<'_, '_>,
    parameters: Query<'_>,
    key_id: &str,
) -> S3Result<SessionToken> {
    let duration_s = match parameters.get("DurationSeconds")? {
        Some(text) => text.parse().ok(),
        None => Some(DEFAULT_DURATION_S),
    };
    let duration_s = duration_s
        .filter(|seconds| DURATIONS_S.contains(seconds))
        .ok_or_else(|| Code::ValidationError.with("DurationSeconds must be from 900 to 43200."))?;

    let name = parameters
        .get("RoleSessionName")?
        .unwrap_or("session".into())
        .into_owned();
    let has_valid_characters = name
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"_+=,.@-".contains(&byte));
    if !(2..=64).contains(&name.len()) || !has_valid_characters {
        return Err(Code::ValidationError.with(
            "RoleSessionName must be 2 to 64 characters long, using only letters, digits and \
             _+=,.@-",
        ));
    }

    Ok(SessionToken {
        policy: parameters
            .get("Policy")?
            .map(|text| session_policy(&text))
            .transpose()?,
        ..SessionToken::new(key_id, &name, ex.now_ms, duration_s)
    })
}

/// Validates a session's policy, and returns it without white space.
fn session_policy(text: &str) -> S3Result<String> {
    let json: serde_json::Value = serde_json::from_str(text).map_err(invalid_session_policy)?;
    let compact = json.to_string();
    if compact.len() > POLICY_BYTES_MAX {
        return Err(invalid_session_policy(format!(
            "it has {} bytes, but the limit is {POLICY_BYTES_MAX}",
            compact.len()
        )));
    }

    // Validate the original text, because the compact form has lost any duplicate JSON keys.
    Policy::parse(text, Holder::Key).map_err(invalid_session_policy)?;
    Ok(compact)
}

fn invalid_session_policy(why: impl Display) -> S3Error {
    Code::MalformedPolicyDocument.with(format!("The session policy is not valid: {why}."))
}

/// Builds the token of the session that a signed request asks for. The session belongs to the caller's own key, or to a
/// role that the caller may assume.
async fn session_for_signed_request(
    ex: &Exchange<'_, '_>,
    parameters: Query<'_>,
) -> S3Result<SessionToken> {
    let principal = &ex.access.principal;
    // A session may not request another session. It could otherwise drop its policy and renew itself indefinitely.
    let caller_key_id = match principal.access_key() {
        Some(id) if principal.session().is_none() => id,
        _ => {
            return Err(Code::AccessDenied.with(
                "Temporary credentials cannot request new credentials. Sign the request with a \
                 permanent access key.",
            ));
        }
    };

    let role = role_name(parameters)?.filter(|name| Some(name.as_str()) != principal.name());
    let arn = role_arn(role.as_deref().or(principal.name()).unwrap_or_default());
    let decision = ex.decide_on(&ex.check(Action::ASSUME_ROLE), &arn);
    // A key needs no Allow to assume itself, but a Deny still applies.
    let is_implied = role.is_none() && decision.reason == Reason::NoAllow;
    if !decision.is_allowed && !is_implied {
        return Err(ex.deny(Action::ASSUME_ROLE, &arn, &decision.reason));
    }

    let Some(role) = role else {
        return new_session(ex, parameters, caller_key_id);
    };
    ex.read_barrier().await?;
    let Some(key) = ex.service.metadata.keys().named(&role) else {
        return Err(no_such_role(&role));
    };
    let Some(pair) = key.current_pairs().next() else {
        return Err(no_such_role(&role));
    };

    let session = new_session(ex, parameters, &pair.access_key_id)?;
    Ok(SessionToken {
        caller_id: Some(caller_key_id.to_string()),
        ..session
    })
}

fn no_such_role(name: &str) -> S3Error {
    Code::AccessDenied.with(format!(
        "The role \"{name}\" does not exist, or cannot be assumed in this way."
    ))
}

/// Builds the token of the session that the holder of an OpenID Connect token asks for.
async fn session_for_web_identity(
    ex: &Exchange<'_, '_>,
    parameters: Query<'_>,
) -> S3Result<SessionToken> {
    let name = role_name(parameters)?;
    let token = parameters.get("WebIdentityToken")?;
    let Some((name, token)) = name.zip(token) else {
        return Err(Code::ValidationError
            .with("AssumeRoleWithWebIdentity needs RoleArn and WebIdentityToken."));
    };

    ex.read_barrier().await?;
    let Some(key) = ex.service.metadata.keys().named(&name) else {
        return Err(no_such_role(&name));
    };
    let Some(trust) = &key.web_identity else {
        return Err(no_such_role(&name));
    };

    let claims = web_identity::verify(trust, &token, ex.now_ms)
        .map_err(|error| ex.service.refuse_token(ex.access.as_client(ex.head), error))?;
    Ok(SessionToken {
        subject: Some(claims.subject().to_owned()),
        person: Some(claims.person()),
        ..new_session(ex, parameters, &key.pairs[0].access_key_id)?
    })
}

/// Replies with the credentials of a new session.
fn issue(ex: &mut Exchange<'_, '_>, action: StsAction, token: &SessionToken) -> S3Result<Reply> {
    let issued = ex
        .service
        .verifier
        .borrow_mut()
        .identities
        .begin_session(token);
    let (signer, text) = issued.map_err(|_| {
        Code::AccessDenied
            .with("The role has expired or is disabled, or the server cannot decrypt its secret.")
    })?;

    // The access log then shows who obtained the new access key id.
    ex.access.principal = signer.principal;
    let principal = &ex.access.principal;
    let name = principal.name().unwrap_or_default();
    // The session expires early if its key expires first.
    let expires_ms = principal
        .identity()
        .and_then(|identity| identity.expires_ms)
        .unwrap_or(token.expires_ms);

    Ok(reply(action, |xml| {
        xml.open("Credentials");
        xml.text("AccessKeyId", &token.access_key_id);
        xml.text(
            "SecretAccessKey",
            &String::from_utf8_lossy(signer.secret.expose()),
        );
        xml.text("SessionToken", &text);
        xml.time("Expiration", expires_ms);
        xml.close("Credentials");

        xml.open("AssumedRoleUser");
        xml.text(
            "Arn",
            &format!(
                "arn:aws:sts::{ACCOUNT_ID}:assumed-role/{name}/{}",
                token.name
            ),
        );
        xml.text("AssumedRoleId", &format!("{name}:{}", token.name));
        xml.close("AssumedRoleUser");
        xml.optional("SubjectFromWebIdentityToken", token.subject.as_deref());
    }))
}

fn reply(action: StsAction, write_result: impl FnOnce(&mut Xml<'_>)) -> Reply {
    let action = action.name();
    Reply::xml(|out| {
        let mut xml = Xml::document(out);
        xml.open(&format!(
            "{action}Response xmlns=\"https://sts.amazonaws.com/doc/2011-06-15/\""
        ));
        xml.open(&format!("{action}Result"));
        write_result(&mut xml);
        xml.close(&format!("{action}Result"));
        xml.close(&format!("{action}Response"));
    })
}
