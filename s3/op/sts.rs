//! The security token service: temporary credentials (AWS, "AWS Security Token Service API Reference").
//!
//! Every access key can be named as the role `arn:aws:iam::ACCOUNT:role/NAME`. A key may assume itself, and any key for which it has
//! `sts:AssumeRole`. A session has the permissions of the assumed key, limited by its own policy.

use std::fmt::Display;

use engine::io::random_u128;

use crate::auth::identities::SessionToken;
use crate::auth::web_identity;
use crate::conn::Reply;
use crate::error::{Code, S3Error, S3Result};
use crate::http::uri::{Query, QueryIndex};
use crate::iam::ACCOUNT_ID;
use crate::iam::access::Reason;
use crate::iam::action::Action;
use crate::iam::context::{CallerKey, Value};
use crate::iam::policy::{Holder, Policy, key_of_arn};
use crate::iam::principal::key_arn;
use crate::pipeline::{Exchange, xml_body};
use crate::request::checksum::DeclaredDigests;
use crate::xml::write::Xml;

/// The maximum size of a request's body, bytes.
const BODY_BYTES_MAX: u64 = 32 << 10;
/// AWS's limits of a session's policy without white space, in bytes, and of its duration, in seconds.
const POLICY_BYTES_MAX: usize = 2048;
const DURATIONS_S: std::ops::RangeInclusive<u64> = 900..=43_200;
const DEFAULT_DURATION_S: u64 = 3600;
/// The ARN that MinIO's documentation gives to clients that insist on one.
const PLACEHOLDER_ARN: &str = "arn:xxx:xxx:xxx:xxxx";
const PARAMETERS: [&str; 7] = [
    "Action",
    "Version",
    "RoleArn",
    "RoleSessionName",
    "DurationSeconds",
    "Policy",
    "WebIdentityToken",
];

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
        let found = StsAction::ALL
            .into_iter()
            .find(|action| action.name() == name);
        found.ok_or_else(|| {
            Code::InvalidAction.with(format!(
                "Hamster does not implement the STS action \"{name}\"."
            ))
        })
    }
}

/// Handles all actions. The parameters are in the body or in the query.
pub(crate) async fn call(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    if ex
        .body
        .declared_length()
        .is_none_or(|size| size > BODY_BYTES_MAX)
    {
        return Err(Code::ValidationError.with(format!(
            "The request needs a Content-Length of at most {BODY_BYTES_MAX}."
        )));
    }
    let declared = DeclaredDigests::from_head(ex.head)?;
    let body = xml_body::read_with_digests(ex, &declared).await?;
    let joined = [&body[..], b"&", ex.head.query().raw()].concat();
    let mut index = QueryIndex::default();
    index.parse(&joined)?;
    let parameters = index.query(&joined);
    let action = StsAction::parse(&parameters.get("Action")?.unwrap_or_default())?;
    if let Some((name, _)) = parameters
        .pairs()
        .find(|(name, _)| !PARAMETERS.iter().any(|known| known.as_bytes() == *name))
    {
        return Err(Code::ValidationError.with(format!(
            "The parameter {} is not supported.",
            String::from_utf8_lossy(name)
        )));
    }
    if action == StsAction::AssumeRoleWithWebIdentity {
        // This needs no place: once the token is verified, nothing waits.
        let token = with_web_identity(ex, parameters).await?;
        return issue(ex, action, &token);
    }
    let verified = ex
        .service
        .authenticate(ex.access.client, |verifier| {
            verifier.verify_service("sts", ex.head, &body, ex.now_ms / 1000)
        })
        .await?;
    let _admitted = ex.admit_caller(&verified).await?;
    if action != StsAction::GetCallerIdentity {
        let token = with_signature(ex, parameters).await?;
        return issue(ex, action, &token);
    }
    Ok(reply(action, |xml| {
        xml.optional("Arn", verified.principal.arn().as_deref());
        if let Value::One(id) = verified.principal.get(CallerKey::Id) {
            xml.text("UserId", &id);
        }
        xml.text("Account", ACCOUNT_ID);
    }))
}

/// Returns the name of the key in `RoleArn`.
fn role_name(parameters: Query<'_>) -> S3Result<Option<String>> {
    let Some(arn) = parameters
        .get("RoleArn")?
        .filter(|arn| !arn.is_empty() && arn != PLACEHOLDER_ARN)
    else {
        return Ok(None);
    };
    let invalid = || {
        Code::ValidationError.with(format!(
            "RoleArn must be arn:aws:iam::{ACCOUNT_ID}:role/NAME, with the name of a key."
        ))
    };
    key_of_arn(&arn)
        .map(|name| Some(name.to_owned()))
        .ok_or_else(invalid)
}

/// Describes a session of the key with this access key id.
fn new_session(
    ex: &Exchange<'_, '_>,
    parameters: Query<'_>,
    key_id: &str,
) -> S3Result<SessionToken> {
    let duration_s = parameters
        .get("DurationSeconds")?
        .map_or(Some(DEFAULT_DURATION_S), |text| text.parse().ok());
    let duration_s = duration_s
        .filter(|seconds| DURATIONS_S.contains(seconds))
        .ok_or_else(|| Code::ValidationError.with("DurationSeconds must be from 900 to 43200."))?;
    let name = parameters
        .get("RoleSessionName")?
        .unwrap_or("session".into())
        .into_owned();
    if !(2..=64).contains(&name.len())
        || !name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"_+=,.@-".contains(&byte))
    {
        return Err(Code::ValidationError
            .with("RoleSessionName must have 2 to 64 letters, digits and _+=,.@-"));
    }
    Ok(SessionToken {
        access_key_id: format!("ASIA{:016X}", random_u128() as u64),
        key_id: key_id.to_owned(),
        name,
        issued_ms: ex.now_ms,
        expires_ms: (ex.now_ms / 1000 + duration_s) * 1000,
        policy: parameters
            .get("Policy")?
            .map(|text| session_policy(&text))
            .transpose()?,
        ..SessionToken::default()
    })
}

/// Validates a session's policy, and returns it without white space.
fn session_policy(text: &str) -> S3Result<String> {
    let json: serde_json::Value = serde_json::from_str(text).map_err(invalid_session_policy)?;
    let compact = json.to_string();
    if compact.len() > POLICY_BYTES_MAX {
        return Err(invalid_session_policy(format!(
            "it has {} bytes, and the limit is {POLICY_BYTES_MAX}",
            compact.len()
        )));
    }
    // The original text is validated, because the compact form has dropped repeated names.
    Policy::parse(text, Holder::Key).map_err(invalid_session_policy)?;
    Ok(compact)
}

fn invalid_session_policy(why: impl Display) -> S3Error {
    Code::MalformedPolicyDocument.with(format!("The session policy is not valid: {why}."))
}

async fn with_signature(ex: &Exchange<'_, '_>, parameters: Query<'_>) -> S3Result<SessionToken> {
    let principal = &ex.access.principal;
    // A session could otherwise shed its policy and renew itself for ever.
    let Some(own_id) = principal
        .access_key()
        .filter(|_| principal.session().is_none())
    else {
        return Err(Code::AccessDenied.with("Temporary credentials cannot obtain further ones."));
    };
    let role = role_name(parameters)?.filter(|name| Some(name.as_str()) != principal.name());
    let arn = key_arn(
        role.as_deref().or(principal.name()).unwrap_or_default(),
        true,
    );
    let decision = ex.decide_on(&ex.check(Action::ASSUME_ROLE), &arn);
    if !decision.is_allowed && (role.is_some() || decision.reason != Reason::NoAllow) {
        return Err(ex.deny(Action::ASSUME_ROLE, &arn, &decision.reason));
    }
    let Some(role) = role else {
        return new_session(ex, parameters, own_id);
    };
    ex.read_barrier().await?;
    let key = ex
        .service
        .metadata
        .keys()
        .named(&role)
        .ok_or_else(|| no_such_role(&role))?;
    let session = new_session(ex, parameters, &key.pairs[0].access_key_id)?;
    Ok(SessionToken {
        caller_id: Some(own_id.to_string()),
        ..session
    })
}

fn no_such_role(name: &str) -> S3Error {
    Code::AccessDenied.with(format!(
        "The role \"{name}\" does not exist, or cannot be assumed in this way."
    ))
}

async fn with_web_identity(ex: &Exchange<'_, '_>, parameters: Query<'_>) -> S3Result<SessionToken> {
    let missing = || {
        Code::ValidationError.with("AssumeRoleWithWebIdentity needs RoleArn and WebIdentityToken.")
    };
    let (name, token) = role_name(parameters)?
        .zip(parameters.get("WebIdentityToken")?)
        .ok_or_else(missing)?;
    ex.read_barrier().await?;
    let key = ex
        .service
        .metadata
        .keys()
        .named(&name)
        .ok_or_else(|| no_such_role(&name))?;
    let trust = key
        .web_identity
        .as_ref()
        .ok_or_else(|| no_such_role(&name))?;
    let verified = web_identity::verify(trust, token.trim(), ex.now_ms);
    let subject =
        Some(
            ex.service
                .throttled(ex.access.client, None, engine::io::now(), verified)?,
        );
    Ok(SessionToken {
        subject,
        ..new_session(ex, parameters, &key.pairs[0].access_key_id)?
    })
}

fn issue(ex: &mut Exchange<'_, '_>, action: StsAction, token: &SessionToken) -> S3Result<Reply> {
    let signed = {
        let identities = &mut ex.service.verifier.borrow_mut().identities;
        identities.issue(token).and_then(|text| {
            Ok((
                identities.find(
                    &token.access_key_id,
                    Some(text.as_bytes()),
                    ex.now_ms / 1000,
                )?,
                text,
            ))
        })
    };
    let (signer, text) = signed.map_err(|_| {
        Code::AccessDenied.with("The role has expired, or the server cannot decrypt its secret.")
    })?;
    // The access log then shows who obtained the new access key id.
    ex.access.principal = signer.principal;
    let principal = &ex.access.principal;
    let name = ex.access.principal.name().unwrap_or_default();
    Ok(reply(action, |xml| {
        xml.open("Credentials");
        xml.text("AccessKeyId", &token.access_key_id);
        xml.text(
            "SecretAccessKey",
            &String::from_utf8_lossy(signer.secret.expose()),
        );
        xml.text("SessionToken", &text);
        xml.time(
            "Expiration",
            principal
                .identity()
                .and_then(|identity| identity.expires_ms)
                .unwrap_or(token.expires_ms),
        );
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
