//! The handlers of `hamster key`.

pub(super) mod check;
mod types;

use std::sync::Arc;

use engine::io::unix_ms;
use raft::limits::{KEY_PAIRS_MAX, KEYS_MAX};
use raft::state::command::{ChangeKey, CommandKind, KeyRefusal, Outcome};
use raft::state::record::{KeyPair, KeyRecord, WebIdentity};
use s3::auth::sigv4::keys::Secret;
use s3::auth::{secrets, web_identity};
use s3::http::time::{LAST_SECOND, iso8601_string};
use s3::iam::policy::{Holder, Policy};
use s3::iam::principal::{ROOT_NAME, key_arn, shorthand_policy};
use s3::name::BucketName;
pub use types::{
    CheckReport, CheckRequest, KeyName, KeyPage, KeyReport, KeyRequest, Pair, Permissions,
    PreviousPair, RotateRequest,
};

use super::{Admin, unexpected};
use crate::cluster::{ErrorCode, RpcError, RpcResult};
use crate::config::credentials::{self, Credentials};
use crate::jobs::blocking;
use crate::net::oidc;
use crate::text::quoted;

/// The name by which `key check` means a caller without a key.
const ANONYMOUS: &str = "anonymous";
/// The largest error of its clock at which a node sets deadlines, milliseconds.
const SKEW_MAX_MS: u64 = 60_000;
/// The number of keys on a page.
const PAGE_KEYS: usize = 200;

fn invalid(why: impl Into<String>) -> RpcError {
    ErrorCode::InvalidRequest.with(why)
}

fn not_found(name: &str) -> RpcError {
    ErrorCode::NotFound.with(format!(
        "no key has the name {name}: `hamster key list` shows the keys",
        name = quoted(name)
    ))
}

fn find(admin: &Admin, name: &str) -> RpcResult<Arc<KeyRecord>> {
    let keys = admin.metadata.keys();
    keys.named(name).ok_or_else(|| match keys.with_id(name) {
        Some(key) => invalid(format!(
            "{name} is an access key id: give the name of its key, {}",
            key.name
        )),
        None => not_found(name),
    })
}

/// Returns the time for a deadline, in milliseconds since 1970, unless this node's clock is wrong.
fn trusted_time(admin: &Admin) -> RpcResult<u64> {
    match admin.group.stats().clock_skew_ms.unsigned_abs() {
        ..=SKEW_MAX_MS => Ok(unix_ms()),
        ms => Err(ErrorCode::FailedPrecondition.with(format!(
            "this node's clock is {} s off the cluster's: correct it, or run the command at another node",
            ms / 1000
        ))),
    }
}

async fn begin(admin: &Admin) -> RpcResult<()> {
    admin.wait_for_start().await?;
    Ok(admin.metadata.read_barrier().await?)
}

fn state(admin: &Admin, key: &KeyRecord) -> &'static str {
    let roots = admin.secrets.roots.table();
    if key.expires_ms.is_some_and(|ms| ms <= unix_ms()) {
        "expired"
    } else if admin.secrets.roots.credentials.is_some()
        && roots
            .iter()
            .all(|(_, root)| secrets::decrypt(root, &key.pairs[0]).is_none())
    {
        "unusable"
    } else {
        "active"
    }
}

fn report(admin: &Admin, key: &KeyRecord, secret: Option<String>) -> KeyReport {
    let trust = key.web_identity.as_ref();
    let previous = |pair: &KeyPair| {
        let expires = iso8601_string(pair.until_ms.filter(|ms| *ms > unix_ms())?);
        Some(PreviousPair {
            access_key_id: pair.access_key_id.clone(),
            expires,
        })
    };
    KeyReport {
        name: key.name.clone(),
        arn: key_arn(&key.name, trust.is_some()),
        access_key_id: trust.is_none().then(|| key.pairs[0].access_key_id.clone()),
        secret_access_key: secret.filter(|_| trust.is_none()),
        state: state(admin, key).to_owned(),
        created: iso8601_string(key.created_ms),
        expires: key.expires_ms.map(iso8601_string),
        admin: key.is_admin,
        read_only_admin: key.is_read_only_admin,
        read: key.read.clone(),
        write: key.write.clone(),
        policy: Some(key.policy.clone()).filter(|policy| !policy.is_empty()),
        shorthand_policy: shorthand_policy(key),
        previous: key.pairs.iter().filter_map(previous).collect(),
        oidc_issuer: trust.map(|trust| trust.issuer.clone()),
        oidc_audience: trust.map(|trust| trust.audience.clone()),
        oidc_subjects: trust
            .map(|trust| trust.subjects.clone())
            .unwrap_or_default(),
    }
}

async fn commit(
    admin: &Admin,
    name: &str,
    old: Option<&KeyRecord>,
    new: Option<&KeyRecord>,
) -> RpcResult<()> {
    let change = ChangeKey {
        name: name.to_owned(),
        old: old.cloned(),
        new: new.cloned(),
    };
    let why = match admin
        .metadata
        .commit(CommandKind::ChangeKey(Box::new(change)))
        .await?
    {
        Outcome::Done => return Ok(()),
        Outcome::KeyRefused(KeyRefusal::NotFound) => return Err(not_found(name)),
        Outcome::KeyRefused(KeyRefusal::Changed) if old.is_none() => {
            format!(
                "the key {name} exists: choose another name, or get a new secret with `hamster key rotate`"
            )
        }
        Outcome::KeyRefused(KeyRefusal::Changed) => {
            format!("the key {name} was changed meanwhile: try again")
        }
        Outcome::KeyRefused(KeyRefusal::IdTaken) => {
            "another key has this access key id: see `hamster key list`".to_owned()
        }
        Outcome::KeyRefused(KeyRefusal::TooMany) => {
            format!("the cluster has {KEYS_MAX} keys: revoke some, or use temporary credentials")
        }
        other => return Err(unexpected(&other)),
    };
    Err(ErrorCode::FailedPrecondition.with(why))
}

async fn encrypt(admin: &Admin, pair: &Credentials) -> RpcResult<KeyPair> {
    let root = admin.secrets.roots.agreed().await?.ok_or_else(|| {
        ErrorCode::FailedPrecondition
            .with("this node lacks the cluster's root credential, which encrypts the secret: run the command at a node that serves S3")
    })?;
    if admin
        .secrets
        .roots
        .table()
        .get(&pair.access_key_id)
        .is_some()
    {
        return Err(invalid(
            "this is the access key id of the root credential: change that first",
        ));
    }
    let encrypted_secret = secrets::encrypt(
        &root,
        &pair.access_key_id,
        &Secret::new(pair.secret_access_key.as_str()),
    );
    let session_salt = credentials::random().secret_access_key.as_bytes().to_vec();
    Ok(KeyPair {
        access_key_id: pair.access_key_id.clone(),
        encrypted_secret,
        until_ms: None,
        session_salt,
    })
}

/// Validates the given parts of a request, and puts them into a key.
async fn apply(admin: &Admin, request: KeyRequest, key: &mut KeyRecord) -> RpcResult<()> {
    if let Some(Permissions {
        read,
        write,
        policy,
        is_admin,
        is_read_only_admin,
    }) = request.permissions
    {
        if let Some(bucket) = read
            .iter()
            .chain(&write)
            .find(|name| *name != "*" && BucketName::parse(name).is_err())
        {
            return Err(invalid(format!(
                "{bucket} is not a bucket name: give one name, or '*'; for prefixes use --policy",
                bucket = quoted(bucket)
            )));
        }
        key.read = read;
        key.write = write;
        key.is_admin = is_admin;
        key.is_read_only_admin = is_read_only_admin;
        for text in policy.iter().chain(&shorthand_policy(key)) {
            Policy::parse(text, Holder::Key)
                .map_err(|why| invalid(format!("the policy is not valid: {why}")))?;
        }
        key.policy = policy.unwrap_or_default();
    }
    if let Some(ms) = request.expires_ms {
        if ms != 0 && !(trusted_time(admin)?..LAST_SECOND * 1000).contains(&ms) {
            return Err(invalid(
                "--expires must be in the future, and before the year 10000",
            ));
        }
        key.expires_ms = Some(ms).filter(|ms| *ms != 0);
    }
    if let Some(trust) = request.web_identity {
        key.web_identity = Some(complete(trust).await?);
    }
    // Policies do not apply to admin operations, and roles cannot run any, so each of these would mislead.
    if key.is_read_only_admin
        && (key.is_admin || !key.policy.is_empty() || key.web_identity.is_some())
    {
        return Err(invalid(
            "a read-only administrator cannot also be an admin key, have a policy or be a role: use a second key for that",
        ));
    }
    Ok(())
}

/// Validates a role's trust, and adds its issuer's keys.
async fn complete(trust: WebIdentity) -> RpcResult<WebIdentity> {
    if trust.issuer.is_empty() || trust.audience.is_empty() || trust.subjects.is_empty() {
        return Err(invalid(
            "a role needs --oidc-issuer, --oidc-audience and --oidc-subject",
        ));
    }
    let is_static = !trust.jwks.is_empty();
    let issuer = trust.issuer.clone();
    let ca = trust.ca.clone();
    let jwks = if is_static {
        web_identity::normalise_keys(&trust.jwks)
            .map_err(|why| invalid(format!("cannot use --oidc-keys: {why}")))?
    } else {
        let fetched = blocking(oidc::FETCH_TIMEOUT, move || {
            Ok(oidc::fetch_keys(&issuer, &ca))
        })
        .await;
        fetched.and_then(|keys| Ok(keys?)).map_err(|why| {
            ErrorCode::FailedPrecondition.with(format!("cannot fetch the issuer's keys ({why}): check --oidc-issuer and --oidc-ca, or give --oidc-keys"))
        })?
    };
    Ok(WebIdentity {
        jwks,
        is_static,
        ..trust
    })
}

pub(super) async fn create(admin: &Admin, mut request: KeyRequest) -> RpcResult<KeyReport> {
    let name = request.name.clone();
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_+=,.@-".contains(&byte);
    if !(1..=64).contains(&name.len())
        || !name.bytes().all(is_allowed)
        || [ROOT_NAME, ANONYMOUS]
            .iter()
            .any(|it| it.eq_ignore_ascii_case(&name))
    {
        return Err(invalid(format!(
            "{name} cannot name a key: use 1 to 64 letters, digits and _+=,.@-, but not root or anonymous",
            name = quoted(&name)
        )));
    }
    let import = |pair: Pair| {
        Credentials::new(&pair.access_key_id, pair.secret_access_key.into())
            .map_err(|_| invalid("an access key id has 3 to 128 letters, digits and _-. and a secret has 8 to 128 visible ASCII characters"))
    };
    let imported = request.pair.take().map(import).transpose()?;
    if imported.is_some() && request.web_identity.is_some() {
        return Err(invalid("a role has no pair to import"));
    }
    let mut key = KeyRecord {
        name,
        created_ms: unix_ms(),
        ..KeyRecord::default()
    };
    apply(admin, request, &mut key).await?;
    begin(admin).await?;
    let pair = imported.clone().unwrap_or_else(credentials::random);
    key.pairs.push(encrypt(admin, &pair).await?);
    commit(admin, &key.name, None, Some(&key)).await?;
    Ok(report(
        admin,
        &key,
        imported
            .is_none()
            .then(|| pair.secret_access_key.to_string()),
    ))
}

pub(super) async fn update(admin: &Admin, request: KeyRequest) -> RpcResult<KeyReport> {
    begin(admin).await?;
    let old = find(admin, &request.name)?;
    if request.pair.is_some() || request.web_identity.is_some() && old.web_identity.is_none() {
        return Err(invalid(
            "an update cannot change a pair or turn a key into a role: use `hamster key rotate` or `create`",
        ));
    }
    let mut key = KeyRecord::clone(&old);
    apply(admin, request, &mut key).await?;
    commit(admin, &key.name, Some(&old), Some(&key)).await?;
    Ok(report(admin, &key, None))
}

pub(super) async fn rotate(admin: &Admin, request: RotateRequest) -> RpcResult<KeyReport> {
    begin(admin).await?;
    let old = find(admin, &request.name)?;
    let pair = credentials::random();
    if state(admin, &old) == "expired" {
        return Err(invalid(format!(
            "the key {} has expired: extend it with `hamster key update --expires` first",
            old.name
        )));
    }
    let mut key = KeyRecord {
        pairs: vec![encrypt(admin, &pair).await?],
        ..KeyRecord::clone(&old)
    };
    if request.grace_ms > 0 {
        // Earlier pairs keep their grace too, so that a rotation whose reply was lost can be repeated.
        let now_ms = trusted_time(admin)?;
        let end_ms = now_ms
            .saturating_add(request.grace_ms)
            .min(LAST_SECOND * 1000);
        let limit = |pair: &KeyPair| KeyPair {
            until_ms: Some(pair.until_ms.unwrap_or(end_ms).min(end_ms)),
            ..pair.clone()
        };
        key.pairs.extend(
            old.pairs
                .iter()
                .map(limit)
                .filter(|pair| pair.until_ms > Some(now_ms)),
        );
    }
    if key.pairs.len() > KEY_PAIRS_MAX {
        return Err(invalid(format!(
            "the key has {KEY_PAIRS_MAX} working pairs: wait for the end of a grace, or omit --grace"
        )));
    }
    commit(admin, &key.name, Some(&old), Some(&key)).await?;
    Ok(report(
        admin,
        &key,
        Some(pair.secret_access_key.to_string()),
    ))
}

/// Deletes a key. Every node passes a read barrier before it accepts a key, so the commit is all that is needed.
pub(super) async fn revoke(admin: &Admin, KeyName { name }: KeyName) -> RpcResult<KeyName> {
    begin(admin).await?;
    find(admin, &name)?;
    commit(admin, &name, None, None)
        .await
        .map(|()| KeyName { name })
}

pub(super) async fn show(admin: &Admin, KeyName { name }: KeyName) -> RpcResult<KeyReport> {
    begin(admin).await?;
    Ok(report(admin, &*find(admin, &name)?, None))
}

pub(super) async fn list(admin: &Admin, after: KeyName) -> RpcResult<KeyPage> {
    begin(admin).await?;
    let keys = admin
        .metadata
        .keys()
        .all()
        .into_iter()
        .filter(|key| key.name > after.name);
    Ok(KeyPage {
        keys: keys
            .take(PAGE_KEYS)
            .map(|key| report(admin, &key, None))
            .collect(),
    })
}
