//! The handlers of `hamster key`.

pub(super) mod check;
pub(super) mod reconcile;
pub(super) mod revoked;
mod types;

use std::collections::BTreeSet;
use std::sync::Arc;

use engine::io::unix_ms;
use raft::limits::{KEY_PAIRS_MAX, KEYS_MAX};
use raft::state::command::{ChangeKey, CommandKind, KeyRefusal, Outcome};
use raft::state::generation::KEY_PREFIX_GENERATION;
use raft::state::record::{KeyPair, KeyRecord, Lockout, WebIdentity};
use s3::auth::sigv4::keys::Secret;
use s3::auth::web_identity;
use s3::http::time::{LAST_SECOND, iso8601_string};
use s3::iam::policy::{Holder, Policy};
use s3::iam::principal::{ANONYMOUS_NAME, ROOT_NAME, bucket_and_prefix, key_arn, shorthand_policy};
use s3::iam_users;
use s3::name::BucketName;
use sha2::{Digest, Sha256};
pub use types::{
    CheckReport, CheckRequest, IamAccessKey, IamReport, KeyCredentials, KeyName, KeyPage,
    KeyReport, KeyRequest, Permissions, PreviousCredentials, RevokeReport, RevokeRequest,
    RotateRequest,
};

use super::minio::revocation::{Revocation, remaining_accounts};
use super::{Admin, minio, unexpected};
use crate::cluster::{ErrorCode, RpcError, RpcResult};
use crate::config::credentials::{self, Credentials};
use crate::jobs::blocking;
use crate::limits::ISSUER_FETCH_TIMEOUT;
use crate::text::quoted;

/// A node refuses to set deadlines if its clock is off by more than this many milliseconds.
const SKEW_MAX_MS: u64 = 60_000;
/// The maximum number of claim rules of a role. Each is compared with a token's claims.
const CLAIM_RULES_MAX: usize = 64;
/// The number of keys on a page.
const PAGE_KEYS: usize = 200;

/// Whether a key can be used.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KeyState {
    Active,
    Disabled,
    Expired,
    /// None of this node's root credentials decrypts the key's secret.
    Unusable,
}

impl KeyState {
    /// Returns the value of [`KeyReport::state`].
    fn name(self) -> &'static str {
        match self {
            KeyState::Active => "active",
            KeyState::Disabled => "disabled",
            KeyState::Expired => "expired",
            KeyState::Unusable => "unusable",
        }
    }
}

pub(super) fn invalid(why: impl Into<String>) -> RpcError {
    ErrorCode::InvalidRequest.with(why)
}

fn not_found(name: &str) -> RpcError {
    ErrorCode::NotFound.with(format!(
        "no key has the name {name}: `hamster key list` shows the keys",
        name = quoted(name)
    ))
}

fn find_key(admin: &Admin, name: &str) -> RpcResult<Arc<KeyRecord>> {
    let keys = admin.metadata.keys();
    keys.named(name).ok_or_else(|| match keys.with_id(name) {
        Some(key) => invalid(format!(
            "{name} is an access key id: give the name of its key, {}",
            key.name
        )),
        None => not_found(name),
    })
}

/// Returns the current time in milliseconds since 1970, for use in a deadline. Fails if this node's clock is wrong.
fn trusted_time(admin: &Admin) -> RpcResult<u64> {
    match admin.group.stats().clock_skew_ms.unsigned_abs() {
        ..=SKEW_MAX_MS => Ok(unix_ms()),
        ms => Err(ErrorCode::FailedPrecondition.with(format!(
            "cannot set an expiry time while this node's clock is {} s off the cluster's time: \
             correct the clock, or run the command on another node",
            ms / 1000
        ))),
    }
}

/// Waits until this node has applied every acknowledged change to the keys.
pub(super) async fn catch_up(admin: &Admin) -> RpcResult<()> {
    admin.wait_for_start().await?;
    Ok(admin.metadata.read_barrier().await?)
}

fn key_state(admin: &Admin, key: &KeyRecord) -> KeyState {
    if key.is_disabled {
        return KeyState::Disabled;
    }
    if key.expires_ms.is_some_and(|ms| ms <= unix_ms()) {
        return KeyState::Expired;
    }

    // A node without a root credential cannot tell whether the secret can be decrypted.
    if admin.secrets.roots.credentials.is_none() {
        return KeyState::Active;
    }

    let roots = admin.secrets.roots.table();
    let is_readable = |pair| roots.root_keys().decrypt_pair(pair).is_some();
    if key.current_pairs().all(is_readable) {
        KeyState::Active
    } else {
        KeyState::Unusable
    }
}

/// Describes a key's earlier credentials; `None` if their grace period has ended.
fn previous_credentials(pair: &KeyPair) -> Option<PreviousCredentials> {
    let until_ms = pair.until_ms.filter(|ms| *ms > unix_ms())?;
    Some(PreviousCredentials {
        access_key_id: pair.access_key_id.clone(),
        expires: iso8601_string(until_ms),
    })
}

fn report(admin: &Admin, key: &KeyRecord, secret: Option<String>) -> KeyReport {
    let trust = key.web_identity.as_ref();
    let is_role = trust.is_some();
    KeyReport {
        name: key.name.clone(),
        arn: key_arn(
            &key.name,
            is_role,
            key.iam.as_ref().map(|user| user.path.as_str()),
        ),
        access_key_id: if is_role || key.iam.is_some() {
            None
        } else {
            Some(key.pairs[0].access_key_id.clone())
        },
        secret_access_key: if is_role { None } else { secret },
        state: key_state(admin, key).name().to_owned(),
        created: iso8601_string(key.created_ms),
        expires: key.expires_ms.map(iso8601_string),
        admin: key.is_admin,
        read_only_admin: key.is_read_only_admin,
        read: key.read.clone(),
        write: key.write.clone(),
        policy: Some(key.policy.clone()).filter(|policy| !policy.is_empty()),
        shorthand_policy: shorthand_policy(key),
        previous: key.pairs.iter().filter_map(previous_credentials).collect(),
        oidc_issuer: trust.map(|trust| trust.issuer.clone()),
        oidc_audience: trust.map(|trust| trust.audience.clone()),
        oidc_subjects: trust
            .map(|trust| trust.subjects.clone())
            .unwrap_or_default(),
        oidc_claims: trust.map(|trust| trust.claims.clone()).unwrap_or_default(),
        warnings: Vec::from_iter(minio::update::untranslated(key)),
        last_used: None,
        parent: minio::parent_key(key).map(str::to_owned),
        mc_admin: key.minio.is_some(),
        iam: iam_report(key),
        creator: minio::creator_key(key).map(str::to_owned),
    }
}

fn iam_report(key: &KeyRecord) -> Option<IamReport> {
    let user = key.iam.as_ref()?;
    let describe = |pair: &KeyPair| IamAccessKey {
        access_key_id: pair.access_key_id.clone(),
        active: !pair.is_inactive,
        created: iso8601_string(pair.created_ms),
    };

    Some(IamReport {
        access_keys: key.pairs.iter().map(describe).collect(),
        policies: user.policies.keys().cloned().collect(),
    })
}

/// Returns the error for an attempt to edit an IAM user. The tool that manages the user, such as Terraform, would not
/// see the change, or would undo it.
fn managed_by_iam(key: &KeyRecord) -> RpcError {
    ErrorCode::FailedPrecondition.with(format!(
        "cannot change the key {0}, because the IAM API manages it: change its policies and access keys through \
         the IAM API, or lock it out with `hamster key disable {0}` or `hamster key revoke {0}`",
        key.name
    ))
}

fn report_with_warnings(admin: &Admin, key: &KeyRecord, secret: Option<String>) -> KeyReport {
    let mut report = report(admin, key, secret);
    if let Some(policy) = &report.policy {
        let warnings = Policy::stored(policy, Holder::Key).warnings();
        report.warnings.extend(warnings);
    }
    report
}

/// Creates or replaces a key. The key's service accounts are disabled and enabled together with it, and expire no later
/// than the key.
pub(super) async fn commit(
    admin: &Admin,
    old: Option<&KeyRecord>,
    new: &KeyRecord,
) -> RpcResult<()> {
    let Some(old) = old else {
        return change_key(admin, &new.name, None, Some(new)).await;
    };
    minio::check_within_user(admin, old, new)?;

    minio::update::restrict_accounts(admin, new).await?;
    change_key(admin, &new.name, Some(old), Some(new)).await?;
    minio::update::update_accounts(admin, old, new).await
}

pub(super) async fn change_key(
    admin: &Admin,
    name: &str,
    old: Option<&KeyRecord>,
    new: Option<&KeyRecord>,
) -> RpcResult<()> {
    let new = new.map(|new| minio::creators::recorded(admin, old, new));
    let new = new.transpose()?;

    let revoked = revoked::ended_by(admin, name, new.as_ref()).await;
    commit_change(admin, name, old, new.as_ref(), revoked).await
}

/// Commits the change of one key. `revoked` holds the fingerprints of the credentials to remember as revoked.
pub(super) async fn commit_change(
    admin: &Admin,
    name: &str,
    old: Option<&KeyRecord>,
    new: Option<&KeyRecord>,
    revoked: Vec<raft::state::record::RevokedPair>,
) -> RpcResult<()> {
    // Nodes are not ready while any key in use cannot be decrypted, so such a key must not return to use.
    let is_unusable = |key| key_state(admin, key) == KeyState::Unusable;
    if new.is_some_and(is_unusable) && old.is_some_and(|old| !is_unusable(old)) {
        let remedy = match new.and_then(|new| new.iam.as_ref()) {
            Some(_) => "delete its older access keys through the IAM API".to_owned(),
            None => format!("run `hamster key rotate {name}`"),
        };
        return Err(ErrorCode::FailedPrecondition.with(format!(
            "cannot put the key {name} back into use, because its secret was encrypted for an earlier root credential: \
             {remedy} first"
        )));
    }

    // The IAM API ignores the case of names, so a name that differs from an IAM user's only in case is taken too.
    if old.is_none()
        && new.is_some()
        && let Ok((user, _)) = iam_users::find(admin.metadata.keys(), name)
    {
        return Err(ErrorCode::FailedPrecondition.with(format!(
            "cannot create the key {name}, because the IAM API manages the user {}: choose another name",
            user.name
        )));
    }

    let change = ChangeKey {
        name: name.to_owned(),
        old: old.cloned(),
        new: new.cloned(),
        revoked,
    };
    let message = match admin
        .commit(CommandKind::ChangeKey(Box::new(change)))
        .await?
    {
        Outcome::Done => return Ok(()),
        Outcome::KeyRefused(KeyRefusal::NotFound) => return Err(not_found(name)),
        Outcome::KeyRefused(KeyRefusal::Changed) if old.is_none() => {
            format!(
                "the key {name} exists: choose another name, or get a new secret with `hamster \
                 key rotate`"
            )
        }
        Outcome::KeyRefused(KeyRefusal::Changed) => {
            format!("the key {name} was changed by another command: try again")
        }
        Outcome::KeyRefused(KeyRefusal::IdTaken) => {
            "another key has this access key id: see `hamster key list`".to_owned()
        }
        Outcome::KeyRefused(KeyRefusal::TooMany) => {
            format!(
                "the cluster has reached the limit of {KEYS_MAX} keys: revoke some, or use \
                 temporary credentials"
            )
        }
        other => return Err(unexpected(&other)),
    };
    Err(ErrorCode::FailedPrecondition.with(message))
}

pub(super) async fn encrypt_pair(admin: &Admin, pair: &Credentials) -> RpcResult<KeyPair> {
    let writer = admin
        .secrets
        .roots
        .writer_for_agreed_root()
        .await?
        .ok_or_else(|| {
            ErrorCode::FailedPrecondition.with(
            "this node does not have the cluster's root credential, which encrypts the secret: run \
             the command on a node that serves S3",
        )
        })?;

    let roots = admin.secrets.roots.table();
    if roots.get(&pair.access_key_id).is_some() {
        return Err(invalid(
            "this access key id belongs to the root credential: change the root credential first",
        ));
    }

    let encrypted_secret = writer.encrypt(
        &pair.access_key_id,
        &Secret::new(pair.secret_access_key.as_str()),
    );
    let session_salt = credentials::random().secret_access_key.as_bytes().to_vec();
    Ok(KeyPair {
        access_key_id: pair.access_key_id.clone(),
        encrypted_secret,
        session_salt,
        ..KeyPair::default()
    })
}

/// Validates the fields that are present in a request, and stores them in `key`.
pub(super) async fn apply_request(
    admin: &Admin,
    request: KeyRequest,
    key: &mut KeyRecord,
) -> RpcResult<()> {
    let is_edit = request.permissions.is_some() || request.expires_ms.is_some();
    if key.iam.is_some() && is_edit {
        return Err(managed_by_iam(key));
    }

    if let Some(permissions) = request.permissions {
        permissions.check().map_err(invalid)?;
        let has_prefix = permissions.entries().any(|entry| entry.contains('/'));
        if has_prefix && admin.metadata.generation() < KEY_PREFIX_GENERATION {
            return Err(ErrorCode::FailedPrecondition.with(
                "cannot limit a key to a prefix before all nodes are upgraded: finish the upgrade, or use --policy",
            ));
        }

        let before = key.clone();
        permissions.store_in(key);
        if *key != before {
            minio::check_independent(admin, key)?;
            // Detach the key from `mc admin`, whose next `policy create` would otherwise restore the earlier
            // permissions.
            key.minio = None;
        }
    }

    if let Some(ms) = request.expires_ms {
        if ms != 0 && !(trusted_time(admin)?..LAST_SECOND * 1000).contains(&ms) {
            return Err(invalid(
                "--expires must be in the future, and before the year 10000",
            ));
        }
        key.expires_ms = Some(ms).filter(|ms| *ms != 0);
    }

    if let Some(is_disabled) = request.is_disabled {
        minio::lockout::set(key, is_disabled.then_some(Lockout::Operator));
    }
    if let Some(trust) = request.web_identity {
        key.web_identity = Some(with_issuer_keys(admin, trust).await?);
    }
    Ok(())
}

impl Permissions {
    /// Performs the checks that do not depend on the cluster.
    ///
    /// # Errors
    /// Returns a message that says what is wrong and how to fix it.
    pub fn check(&self) -> Result<(), String> {
        if let Some(entry) = self.entries().find(|entry| !is_valid_entry(entry)) {
            return Err(format!(
                "{} is not a bucket name: give BUCKET, '*', or BUCKET/PREFIX without * ? and $",
                quoted(entry)
            ));
        }

        let mut key = KeyRecord::default();
        self.clone().store_in(&mut key);
        for text in self.policy.iter().chain(&shorthand_policy(&key)) {
            Policy::parse(text, Holder::Key)
                .map_err(|why| format!("the policy is not valid: {why}"))?;
        }

        // Policies do not apply to admin operations, so these combinations would not do what they suggest.
        if self.is_read_only_admin && (self.is_admin || self.policy.is_some()) {
            return Err(
                "a read-only administrator cannot also be an admin key or have a policy: use a second key for that"
                    .to_owned(),
            );
        }
        Ok(())
    }

    fn entries(&self) -> impl Iterator<Item = &String> {
        self.read.iter().chain(&self.write)
    }

    fn store_in(self, key: &mut KeyRecord) {
        key.read = self.read;
        key.write = self.write;
        key.policy = self.policy.unwrap_or_default();
        key.is_admin = self.is_admin;
        key.is_read_only_admin = self.is_read_only_admin;
    }
}

/// Whether this is a valid value for `--read` and `--write`. A prefix must not contain characters that a policy would
/// read as a wildcard or a variable.
fn is_valid_entry(entry: &str) -> bool {
    let (bucket, prefix) = bucket_and_prefix(entry);
    let is_special = |letter: char| letter.is_control() || "*?$".contains(letter);
    entry == "*" || (BucketName::parse(bucket).is_ok() && !prefix.contains(is_special))
}

/// Returns a warning for each bucket in a key's `--read` and `--write` that does not exist.
async fn missing_buckets(admin: &Admin, key: &KeyRecord) -> RpcResult<Vec<String>> {
    let entries = key.read.iter().chain(&key.write);
    let buckets: BTreeSet<&str> = entries.map(|entry| bucket_and_prefix(entry).0).collect();
    let mut warnings = Vec::new();
    for bucket in buckets {
        if bucket != "*" && admin.metadata.local_bucket(bucket).await?.is_none() {
            warnings.push(format!(
                "the bucket {bucket} does not exist: check the name, or create the bucket"
            ));
        }
    }
    Ok(warnings)
}

/// Validates a role's trust, and adds its issuer's keys.
async fn with_issuer_keys(admin: &Admin, trust: WebIdentity) -> RpcResult<WebIdentity> {
    let has_conditions = !trust.subjects.is_empty() || !trust.claims.is_empty();
    if trust.issuer.is_empty() || trust.audience.is_empty() || !has_conditions {
        return Err(invalid(
            "a role needs --oidc-issuer, --oidc-audience, and --oidc-subject or --oidc-claim",
        ));
    }
    if trust.claims.len() > CLAIM_RULES_MAX || trust.claims.iter().any(|rule| rule.name.is_empty())
    {
        return Err(invalid(format!(
            "a role can have at most {CLAIM_RULES_MAX} --oidc-claim rules, and each needs a name"
        )));
    }

    let is_static = !trust.jwks.is_empty();
    let issuer = trust.issuer.clone();
    let ca = trust.ca.clone();
    let jwks = if is_static {
        web_identity::normalise_keys(&trust.jwks)
            .map_err(|why| invalid(format!("cannot use --oidc-keys: {why}")))?
    } else {
        let fetch_keys = admin.fetch_issuer_keys;
        let fetched = blocking(ISSUER_FETCH_TIMEOUT, move || Ok(fetch_keys(&issuer, &ca))).await;
        fetched.and_then(|keys| Ok(keys?)).map_err(|why| {
            ErrorCode::FailedPrecondition.with(format!(
                "cannot fetch the issuer's keys ({why}): check --oidc-issuer and --oidc-ca, or \
                 give --oidc-keys"
            ))
        })?
    };

    Ok(WebIdentity {
        jwks,
        is_static,
        ..trust
    })
}

/// Whether a key can have this name.
pub fn is_valid_name(name: &str) -> bool {
    let has_valid_characters = name
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"_+=,.@-".contains(&byte));
    let is_reserved =
        name.eq_ignore_ascii_case(ROOT_NAME) || name.eq_ignore_ascii_case(ANONYMOUS_NAME);
    (1..=64).contains(&name.len()) && has_valid_characters && !is_reserved
}

fn check_name(name: &str) -> RpcResult<()> {
    if is_valid_name(name) {
        return Ok(());
    }
    Err(invalid(format!(
        "{name} is not a valid key name: use 1 to 64 letters, digits and _+=,.@-, but not \
         root or anonymous",
        name = quoted(name)
    )))
}

impl KeyRequest {
    /// Checks the name, the permissions and the credentials, as far as is possible without a cluster.
    ///
    /// # Errors
    /// Returns a message that says what is wrong and how to fix it. The message contains no secret.
    pub fn check(&self) -> Result<(), String> {
        check_name(&self.name).map_err(|error| error.message)?;
        if let Some(pair) = &self.pair {
            import_credentials(pair.clone()).map_err(|error| error.message)?;
        }
        self.permissions.as_ref().map_or(Ok(()), Permissions::check)
    }
}

/// Returns the key name for a MinIO account. The name is deterministic. A service account's name begins with its
/// parent's name, so that `key list` shows all keys of a person together.
pub fn key_name_for_minio(id: &str, parent: Option<&str>) -> String {
    let digest = hex::encode(&Sha256::digest(id)[..6]);
    let candidates = match parent.map(|parent| key_name_for_minio(parent, None)) {
        Some(parent) => vec![format!("{parent}+{id}"), format!("{parent}+{digest}")],
        None => vec![id.to_owned()],
    };
    let valid_name = candidates.into_iter().find(|name| is_valid_name(name));
    valid_name.unwrap_or_else(|| format!("minio-{digest}"))
}

pub(super) fn import_credentials(pair: KeyCredentials) -> RpcResult<Credentials> {
    Credentials::new(&pair.access_key_id, pair.secret_access_key.expose().to_owned().into()).map_err(|_| {
        invalid(
            "cannot import the credentials: the access key id must have 3 to 128 characters (letters, \
             digits or `_-.@+/`), and the secret 8 to 128 bytes without a control character",
        )
    })
}

pub(super) async fn create(admin: &Admin, mut request: KeyRequest) -> RpcResult<KeyReport> {
    let name = request.name.clone();
    check_name(&name)?;
    let imported = request.pair.take().map(import_credentials).transpose()?;
    if imported.is_some() && request.web_identity.is_some() {
        return Err(invalid(
            "cannot import credentials for a role: a role has no access key id or secret",
        ));
    }

    let may_revive = request.revive;
    let mut key = KeyRecord {
        name,
        created_ms: unix_ms(),
        ..KeyRecord::default()
    };
    apply_request(admin, request, &mut key).await?;

    catch_up(admin).await?;
    if !may_revive && let Some(pair) = &imported {
        revoked::refuse(admin, pair, "with --revive").await?;
    }

    let pair = imported.clone().unwrap_or_else(credentials::random);
    key.pairs.push(encrypt_pair(admin, &pair).await?);
    let missing = missing_buckets(admin, &key).await?;
    commit(admin, None, &key).await?;

    let generated_secret = match imported {
        Some(_) => None,
        None => Some(pair.secret_access_key.to_string()),
    };
    let mut report = report_with_warnings(admin, &key, generated_secret);
    report.warnings.extend(missing);
    Ok(report)
}

pub(super) async fn update(admin: &Admin, request: KeyRequest) -> RpcResult<KeyReport> {
    catch_up(admin).await?;
    let old = find_key(admin, &request.name)?;
    let becomes_role = request.web_identity.is_some() && old.web_identity.is_none();
    if request.pair.is_some() || becomes_role {
        return Err(invalid(
            "an update cannot change credentials or turn a key into a role: use `hamster key rotate` \
             or `create`",
        ));
    }

    let mut key = KeyRecord::clone(&old);
    apply_request(admin, request, &mut key).await?;

    // If the role now trusts fewer identities, end all its sessions, by replacing the role's internal credentials. A
    // session does not record why it was admitted, so it would otherwise get rights that are now meant for other
    // identities.
    let ends_sessions = match (&old.web_identity, &key.web_identity) {
        (Some(before), Some(after)) => !trusts_all_of(after, before),
        _ => false,
    };
    if ends_sessions {
        key.pairs = vec![encrypt_pair(admin, &credentials::random()).await?];
    }

    let missing = missing_buckets(admin, &key).await?;
    commit(admin, Some(&old), &key).await?;

    let mut report = report_with_warnings(admin, &key, None);
    report.warnings.extend(missing);
    if key.is_disabled {
        report.warnings.extend(remaining_accounts(admin, &key));
        report.warnings.extend(changes_remain(&key));
    }
    report
        .warnings
        .extend(minio::accounts_left_behind(admin, &old, &key));
    if ends_sessions {
        report.warnings.push(
            "all sessions of the role have ended, because its new trust settings may exclude \
             identities that it trusted before"
                .to_owned(),
        );
    }
    Ok(report)
}

/// Whether `after` certainly accepts every token that `before` accepts.
fn trusts_all_of(after: &WebIdentity, before: &WebIdentity) -> bool {
    let keeps_subjects = after.subjects.is_empty()
        || (!before.subjects.is_empty()
            && before
                .subjects
                .iter()
                .all(|subject| after.subjects.contains(subject)));

    let keeps_claim = |name: &str| {
        let mut rules = before
            .claims
            .iter()
            .filter(|rule| rule.name == name)
            .peekable();
        rules.peek().is_some() && rules.all(|rule| after.claims.contains(rule))
    };

    // Fetched issuer keys change without an update, so only static keys are compared. Removing a static key counts as
    // narrowing the trust, because the operator may know that the key has leaked.
    let keeps_keys = !after.is_static || web_identity::has_all_keys(&after.jwks, &before.jwks);

    after.issuer == before.issuer
        && after.audience == before.audience
        && after.ca == before.ca
        && after.is_static == before.is_static
        && keeps_keys
        && keeps_subjects
        && after.claims.iter().all(|rule| keeps_claim(&rule.name))
}

pub(super) async fn rotate(admin: &Admin, request: RotateRequest) -> RpcResult<KeyReport> {
    catch_up(admin).await?;
    let old = find_key(admin, &request.name)?;
    if old.iam.is_some() {
        return Err(managed_by_iam(&old));
    }

    let pair = credentials::random();
    if key_state(admin, &old) == KeyState::Expired {
        return Err(invalid(format!(
            "the key {} has expired: extend it with `hamster key update --expires` first",
            old.name
        )));
    }

    let mut key = KeyRecord {
        pairs: vec![encrypt_pair(admin, &pair).await?],
        ..KeyRecord::clone(&old)
    };
    if request.grace_ms > 0 {
        // Credentials from earlier rotations also keep their grace period, so that a rotation can be repeated if its
        // reply was lost.
        let now_ms = trusted_time(admin)?;
        let end_ms = now_ms
            .saturating_add(request.grace_ms)
            .min(LAST_SECOND * 1000);
        for earlier in &old.pairs {
            let until_ms = earlier.until_ms.unwrap_or(end_ms).min(end_ms);
            if until_ms > now_ms {
                key.pairs.push(KeyPair {
                    until_ms: Some(until_ms),
                    ..earlier.clone()
                });
            }
        }
    }

    if key.pairs.len() > KEY_PAIRS_MAX {
        return Err(invalid(format!(
            "the key has reached the limit of {KEY_PAIRS_MAX} working secrets: wait until a grace \
             period ends, or omit --grace"
        )));
    }
    commit(admin, Some(&old), &key).await?;

    let mut report = report(admin, &key, Some(pair.secret_access_key.to_string()));
    report.warnings.extend(remaining_accounts(admin, &key));
    report.warnings.extend(changes_remain(&key));
    Ok(report)
}

/// Deletes a key with its service accounts. Every node passes a read barrier before it accepts a key, so the commit is
/// all that is needed.
pub(super) async fn revoke(admin: &Admin, request: RevokeRequest) -> RpcResult<RevokeReport> {
    catch_up(admin).await?;
    let name = &request.name;
    let key = find_key(admin, name)?;

    // In version 0.4, `apply --prune` mistakes an IAM user for an undeclared key, and would revoke it.
    if key.iam.is_some() && !request.allows_iam_user {
        return Err(ErrorCode::FailedPrecondition.with(format!(
            "cannot revoke the key {name}, because the IAM API manages it: delete the user through the IAM API, or \
             run `hamster key revoke {name}` with the same version of hamster as the nodes"
        )));
    }

    let warning = changes_remain(&key);

    let mut revocation = Revocation::new(admin, key, &request);
    if let Some(paused) = revocation.begin(request.may_pause).await? {
        return Ok(paused);
    }

    let mut revoked = Vec::new();
    if revocation.is_permanent {
        revoked = revoked::ended_by(admin, name, None).await;
    }
    if let Some(successor) = &request.successor {
        revoked::exempt(admin, &mut revoked, successor).await;
    }
    commit_change(&revocation.admin, name, None, None, revoked).await?;
    let mut report = revocation.finish().await?;
    report.warnings.extend(warning);
    Ok(report)
}

/// Returns the warning to show after an admin key has been disabled, rotated or revoked. A thief of the key can keep
/// access through any key or IAM user, even one that the operator recognises, and only the audit log reveals that.
fn changes_remain(key: &KeyRecord) -> Option<String> {
    key.is_admin.then(|| {
        format!(
            "the keys, secrets and policies that {0} has set still work: if {0} was stolen, find \
             them with `hamster audit --key {0}`",
            key.name
        )
    })
}

pub(super) async fn show(admin: &Admin, KeyName { name }: KeyName) -> RpcResult<KeyReport> {
    catch_up(admin).await?;
    let mut report = report_with_warnings(admin, &*find_key(admin, &name)?, None);
    add_last_uses(admin, std::slice::from_mut(&mut report)).await?;
    Ok(report)
}

pub(super) async fn list(admin: &Admin, after: KeyName) -> RpcResult<KeyPage> {
    catch_up(admin).await?;
    let mut keys: Vec<KeyReport> = admin
        .metadata
        .keys()
        .all()
        .into_iter()
        .filter(|key| key.name > after.name)
        .take(PAGE_KEYS)
        .map(|key| report(admin, &key, None))
        .collect();
    add_last_uses(admin, &mut keys).await?;
    Ok(KeyPage { keys })
}

async fn add_last_uses(admin: &Admin, reports: &mut [KeyReport]) -> RpcResult<()> {
    let names: Vec<String> = reports.iter().map(|report| report.name.clone()).collect();
    for (report, used_ms) in reports
        .iter_mut()
        .zip(admin.metadata.last_uses(&names).await?)
    {
        report.last_used = used_ms.map(iso8601_string);
    }
    Ok(())
}
