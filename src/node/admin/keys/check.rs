//! The handler of `hamster key check`, which authorises a hypothetical request as the S3 port
//! would.

use std::cell::Cell;
use std::rc::Rc;

use engine::io::unix_ms;
use raft::state::command::Selector;
use s3::http::time::iso8601_string;
use s3::iam::access::{self, Bucket, Object, Reason, Request};
use s3::iam::action::Action;
use s3::iam::context::{Context, Key, Value};
use s3::iam::policy::{Holder, Policy, S3_ARN, key_of_arn};
use s3::iam::principal::{ANONYMOUS_NAME, Identity, Principal, ROOT_NAME};
use s3::name::KEY_BYTES_MAX;

use super::{CheckReport, CheckRequest, KeyState, find_key, invalid, key_state};
use crate::admin::Admin;
use crate::cluster::RpcResult;
use crate::text::quoted;

/// The longest resource: the ARN of an object with the longest bucket name and key. The cost of
/// matching wildcards grows with this length and with the size of the context.
const RESOURCE_BYTES_MAX: usize = S3_ARN.len() + 63 + 1 + KEY_BYTES_MAX;
/// The maximum number of condition keys.
const CONTEXT_KEYS_MAX: usize = 32;
/// The maximum size of all condition keys and their values.
const CONTEXT_BYTES_MAX: usize = 2048;

/// The condition keys that the operator gave.
struct GivenContext {
    values: Vec<(Key, String)>,
    /// Set when a policy asks for a key that was not given.
    is_incomplete: Cell<bool>,
}

impl Context for GivenContext {
    fn get(&self, key: &Key) -> Value<'_> {
        let value = self.values.get(key);
        if value == Value::Absent {
            self.is_incomplete.set(true);
        }
        value
    }
}

fn check_size(request: &CheckRequest) -> RpcResult<()> {
    if request.resource.len() > RESOURCE_BYTES_MAX {
        return Err(invalid(format!(
            "the resource is too long ({} bytes): an object key has at most {KEY_BYTES_MAX} bytes",
            request.resource.len()
        )));
    }

    let bytes: usize = request.context.iter().map(String::len).sum();
    if request.context.len() > CONTEXT_KEYS_MAX || bytes > CONTEXT_BYTES_MAX {
        return Err(invalid(format!(
            "--context is too large ({} values, {bytes} bytes): give at most {CONTEXT_KEYS_MAX} \
             values and {CONTEXT_BYTES_MAX} bytes",
            request.context.len()
        )));
    }
    Ok(())
}

/// Parses `KEY=VALUE`.
fn parse_pair(pair: &str) -> RpcResult<(Key, String)> {
    let Some((name, value)) = pair.split_once('=') else {
        return Err(invalid(format!("--context {pair} is not KEY=VALUE")));
    };
    match Key::parse(name).map_err(|error| invalid(error.to_string()))? {
        Key::Caller(_) | Key::Account | Key::ExistingTag(_) => Err(invalid(format!(
            "--context cannot set {name}: its value comes from the access key or the stored object"
        ))),
        key => Ok((key, value.to_owned())),
    }
}

/// Parses the condition keys, and adds the current time unless it is given.
fn parse_context(pairs: &[String]) -> RpcResult<GivenContext> {
    let mut given = Vec::new();
    for pair in pairs {
        given.push(parse_pair(pair)?);
    }

    for (key, value) in [
        (Key::CurrentTime, iso8601_string(unix_ms())),
        (Key::EpochTime, (unix_ms() / 1000).to_string()),
    ] {
        if given.get(&key) == Value::Absent {
            given.push((key, value));
        }
    }

    Ok(GivenContext {
        values: given,
        is_incomplete: Cell::new(false),
    })
}

pub(in crate::admin) async fn check(
    admin: &Admin,
    request: CheckRequest,
) -> RpcResult<CheckReport> {
    check_size(&request)?;
    let action = Action::named(&request.action).ok_or_else(|| {
        invalid(format!(
            "{} is not an action: expected a name such as s3:GetObject",
            quoted(&request.action)
        ))
    })?;
    let context = parse_context(&request.context)?;

    admin.metadata.read_barrier().await?;
    let principal = match request.name.as_str() {
        ANONYMOUS_NAME => Principal::Anonymous,
        ROOT_NAME => Principal::Root("".into()),
        name => {
            let key = find_key(admin, name)?;
            let state = key_state(admin, &key);
            if state != KeyState::Active {
                return Ok(CheckReport {
                    allowed: false,
                    reason: format!("the key is {}", state.name()),
                    lacks_context: false,
                });
            }

            // An IAM user's policies can be checked before it has an access key.
            let pair = key.current_pairs().next();
            let access_key_id = pair.map_or("", |pair| &pair.access_key_id);
            let Some(identity) =
                Identity::in_table(admin.metadata.keys(), &key, access_key_id.into())
            else {
                return Ok(CheckReport {
                    allowed: false,
                    reason: "the user of this service account was revoked".to_owned(),
                    lacks_context: false,
                });
            };
            Principal::Key(Rc::new(identity))
        }
    };

    let path = request
        .resource
        .strip_prefix(S3_ARN)
        .or(request.resource.strip_prefix("s3://"))
        .unwrap_or(&request.resource);
    let (name, key) = match path.split_once('/') {
        None => (path, None),
        Some((name, "")) => (name, None),
        Some((name, key)) => (name, Some(key)),
    };
    let resource = if path.starts_with("arn:") {
        path.to_owned()
    } else {
        access::arn(name, key)
    };

    let record = admin.metadata.local_bucket(name).await?;
    let policy = record.as_ref().and_then(|record| {
        Some(Policy::stored(
            record.policy.as_ref()?,
            Holder::Bucket(name),
        ))
    });

    let version = match key {
        Some(key) if record.is_some() => {
            admin
                .metadata
                .resolve_after_barrier(name, key, Selector::Current(true))
                .await?
        }
        _ => None,
    };
    let object = match version.as_deref() {
        Some(version) if !version.is_delete_marker() => Object::Found(version),
        _ => Object::Missing,
    };

    let bucket = record.as_deref().map(|record| Bucket {
        record,
        policy: policy.as_ref(),
    });
    let decision = Request {
        principal: &principal,
        action,
        resource: &resource,
        bucket,
        object,
        context: &context,
    }
    .decide();

    let assumes_itself = action == Action::ASSUME_ROLE
        && decision.reason == Reason::NoAllow
        && key_of_arn(&resource).is_some_and(|name| Some(name) == principal.name());
    Ok(CheckReport {
        allowed: decision.is_allowed || assumes_itself,
        reason: if assumes_itself {
            "a key may assume itself".to_owned()
        } else {
            decision.reason.to_string()
        },
        lacks_context: context.is_incomplete.get(),
    })
}
