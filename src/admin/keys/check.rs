//! The handler of `hamster key check`, which decides a described request as the S3 port would.

use std::cell::Cell;
use std::rc::Rc;

use engine::io::unix_ms;
use raft::state::command::Selector;
use s3::http::time::iso8601_string;
use s3::iam::access::{self, Bucket, Object, Reason, Request};
use s3::iam::action::Action;
use s3::iam::context::{Context, Key, Value};
use s3::iam::policy::{Holder, Policy, S3_ARN, key_of_arn};
use s3::iam::principal::{Identity, Principal, ROOT_NAME};
use s3::name::KEY_BYTES_MAX;

use super::{ANONYMOUS, CheckReport, CheckRequest, find, invalid, state};
use crate::admin::Admin;
use crate::cluster::RpcResult;
use crate::text::quoted;

/// The longest resource: the ARN of an object with the longest bucket name and key. Wildcards make a decision's cost a multiple
/// of this, and of the size of the context.
const RESOURCE_BYTES_MAX: usize = S3_ARN.len() + 63 + 1 + KEY_BYTES_MAX;
/// The maximum number of condition keys.
const CONTEXT_KEYS_MAX: usize = 32;
/// The maximum size of all condition keys and their values.
const CONTEXT_BYTES_MAX: usize = 2048;

/// The given condition keys. Notes whether a policy asks for another one.
struct Given(Vec<(Key, String)>, Cell<bool>);

impl Context for Given {
    fn get(&self, key: &Key) -> Value<'_> {
        let value = self.0.get(key);
        self.1.set(self.1.get() || value == Value::Absent);
        value
    }
}

fn check_size(request: &CheckRequest) -> Result<(), String> {
    if request.resource.len() > RESOURCE_BYTES_MAX {
        return Err(format!(
            "the resource has {} bytes, more than any object's: a key has at most {KEY_BYTES_MAX}",
            request.resource.len()
        ));
    }
    let bytes: usize = request.context.iter().map(String::len).sum();
    if request.context.len() > CONTEXT_KEYS_MAX || bytes > CONTEXT_BYTES_MAX {
        return Err(format!(
            "--context has {} values in {bytes} bytes: give at most {CONTEXT_KEYS_MAX}, in {CONTEXT_BYTES_MAX} bytes",
            request.context.len()
        ));
    }
    Ok(())
}

fn parse_context(pairs: &[String]) -> Result<Given, String> {
    let parse = |pair: &String| {
        let (name, value) = pair
            .split_once('=')
            .ok_or_else(|| format!("--context {pair} is not KEY=VALUE"))?;
        match Key::parse(name).map_err(|error| error.to_string())? {
            Key::Caller(_) | Key::Account | Key::ExistingTag(_) => Err(format!(
                "{name} comes from the key or from the stored object"
            )),
            key => Ok((key, value.to_owned())),
        }
    };
    let mut given = pairs.iter().map(parse).collect::<Result<Vec<_>, _>>()?;
    for (key, value) in [
        (Key::CurrentTime, iso8601_string(unix_ms())),
        (Key::EpochTime, (unix_ms() / 1000).to_string()),
    ] {
        if given.get(&key) == Value::Absent {
            given.push((key, value));
        }
    }
    Ok(Given(given, Cell::new(false)))
}

pub(in crate::admin) async fn check(
    admin: &Admin,
    request: CheckRequest,
) -> RpcResult<CheckReport> {
    check_size(&request).map_err(invalid)?;
    let action = Action::named(&request.action).ok_or_else(|| {
        invalid(format!(
            "{} is not an action: give one such as s3:GetObject",
            quoted(&request.action)
        ))
    })?;
    let context = parse_context(&request.context).map_err(invalid)?;
    admin.metadata.read_barrier().await?;
    let principal = match request.name.as_str() {
        ANONYMOUS => Principal::Anonymous,
        ROOT_NAME => Principal::Root("".into()),
        name => {
            let key = find(admin, name)?;
            if let state @ ("expired" | "unusable") = state(admin, &key) {
                return Ok(CheckReport {
                    allowed: false,
                    reason: format!("the key is {state}"),
                    lacks_context: false,
                });
            }
            Principal::Key(Rc::new(Identity::of_key(
                &key,
                key.pairs[0].access_key_id.as_str().into(),
            )))
        }
    };
    let path = request
        .resource
        .strip_prefix(S3_ARN)
        .or(request.resource.strip_prefix("s3://"))
        .unwrap_or(&request.resource);
    let (name, key) = path.split_once('/').map_or((path, None), |(name, key)| {
        (name, Some(key).filter(|key| !key.is_empty()))
    });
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
    let version = match key.filter(|_| record.is_some()) {
        Some(key) => {
            admin
                .metadata
                .resolve_local(name, key, Selector::Current(true))
                .await?
        }
        None => None,
    };
    let object = version
        .as_deref()
        .filter(|it| !it.is_delete_marker())
        .map_or(Object::Missing, Object::Found);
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
    let is_itself = action == Action::ASSUME_ROLE
        && decision.reason == Reason::NoAllow
        && key_of_arn(&resource).is_some_and(|name| Some(name) == principal.name());
    Ok(CheckReport {
        allowed: decision.is_allowed || is_itself,
        reason: if is_itself {
            "a key may assume itself".to_owned()
        } else {
            decision.reason.to_string()
        },
        lacks_context: context.1.get(),
    })
}
