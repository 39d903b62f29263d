//! The sender of a request, and its permissions.

use std::hash::BuildHasher;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use engine::FixedState;
use raft::metadata::KeyTable;
use raft::state::audit::{Actor, Route};
use raft::state::command::{AccessVersion, Authority};
use raft::state::record::{Caller, CallerKind, KeyRecord};
use serde_json::json;

use super::ACCOUNT_ID;
use super::context::{CallerKey, Value};
use super::person::{self, Person};
use super::policy::{Holder, Policy, PolicySource, S3_ARN};
use crate::http::time::iso8601_string;

pub use raft::state::record::ROOT_NAME;

/// The name of a caller without a valid signature. No access key may have this name.
pub const ANONYMOUS_NAME: &str = "anonymous";

/// The actions of `--read`.
const READ_ACTIONS: [&str; 9] = [
    "s3:GetBucketLocation",
    "s3:GetBucketObjectLockConfiguration",
    "s3:GetBucketVersioning",
    "s3:GetObject",
    "s3:GetObjectTagging",
    "s3:GetObjectVersion",
    "s3:GetObjectVersionTagging",
    "s3:ListBucket",
    "s3:ListBucketVersions",
];

/// The actions of `--write`. They exclude deleting a version, so versioning protects the data from
/// a key with this flag.
const WRITE_ACTIONS: [&str; 9] = [
    "s3:AbortMultipartUpload",
    "s3:CreateBucket",
    "s3:DeleteObject",
    "s3:DeleteObjectTagging",
    "s3:GetBucketLocation",
    "s3:ListBucketMultipartUploads",
    "s3:ListMultipartUploadParts",
    "s3:PutObject",
    "s3:PutObjectTagging",
];

/// The actions that need both `--read` and `--write`. If `--write` alone allowed them, a key could make an object
/// public in order to read it.
const ACL_ACTIONS: [&str; 2] = ["s3:GetObjectAcl", "s3:PutObjectAcl"];

/// The sender of a request.
#[derive(Debug, Clone, PartialEq)]
pub enum Principal {
    /// The request carries no signature.
    Anonymous,
    /// The request is signed by the root credential with this access key id.
    Root(Arc<str>),
    /// The request is signed by an access key or by temporary credentials.
    Key(Rc<Identity>),
}

/// An access key or a session, ready for evaluation.
#[derive(Debug, Clone, PartialEq)]
pub struct Identity {
    /// The name of the key, or [`ROOT_NAME`].
    pub name: Arc<str>,
    /// The access key id that signs.
    pub access_key: Arc<str>,
    /// Whether the key is a role for OpenID Connect tokens. Such a key cannot sign requests; only its sessions can.
    pub is_role: bool,
    /// Set if the key is a user of the IAM API.
    pub iam: Option<Box<IamNames>>,
    /// The key may do everything that no policy denies.
    pub is_admin: bool,
    /// The key may run read-only admin operations. This grants no S3 permissions.
    pub is_read_only_admin: bool,
    /// The key's policies.
    pub policies: Vec<(PolicySource, Policy)>,
    /// When the credentials expire, in milliseconds since 1970.
    pub expires_ms: Option<u64>,
    /// Distinguishes the secrets that an access key id has had over time. The secret changes when the key gets a new
    /// one, or is revoked and imported again. This id is a hash of the random salt that is stored with each secret.
    pub secret_id: u64,
    /// The revisions of the key records that this identity depends on: the key itself, the key that assumed it (for a
    /// session), and its [owner](Identity::owner) (for a service account).
    pub records: Vec<AccessVersion>,
    /// Set for temporary credentials.
    pub session: Option<Session>,
    /// The user that created this service account for itself. The account may do only what that user may do too, and
    /// counts as that user for all per-key limits.
    pub owner: Option<Principal>,
}

/// The additional names by which policies can refer to a user of the IAM API.
#[derive(Debug, Clone, PartialEq)]
pub struct IamNames {
    /// The value of `aws:userid`.
    pub user_id: String,
    /// The part of the user's ARN before its name.
    pub path: String,
}

/// The properties of temporary credentials.
#[derive(Debug, Clone, PartialEq)]
pub struct Session {
    /// The name that the client chose.
    pub name: String,
    /// The token, as the client sends it.
    pub token: Vec<u8>,
    /// The name of the key that assumed the role, or the subject of the web identity token.
    pub caller: String,
    /// When the session began, in milliseconds since 1970.
    pub issued_ms: u64,
    /// Limits the key's permissions.
    pub policy: Option<Policy>,
    /// The issuer and the audience of the web identity token.
    pub web_identity: Option<(String, String)>,
    /// The names in the web identity token; `None` if the session has none, or began before generation 8 of the
    /// cluster's format.
    pub person: Option<Person>,
}

/// Splits an entry of `--read` or `--write` into its bucket and its prefix, which is empty for a whole bucket.
pub fn bucket_and_prefix(entry: &str) -> (&str, &str) {
    entry.split_once('/').unwrap_or((entry, ""))
}

/// Returns the policy that a key's `--read` and `--write` stand for; `None` if it has neither.
pub fn shorthand_policy(key: &KeyRecord) -> Option<String> {
    let mut read_write_entries: Vec<String> = key.read.iter().chain(&key.write).cloned().collect();
    read_write_entries.retain(|entry| covers(&key.read, entry) && covers(&key.write, entry));
    read_write_entries.sort();
    read_write_entries.dedup();

    let mut statements = Vec::new();
    for (sid, actions, entries) in [
        ("Read", &READ_ACTIONS[..], &key.read),
        ("Write", &WRITE_ACTIONS, &key.write),
        ("Acl", &ACL_ACTIONS, &read_write_entries),
    ] {
        let mut arns = Vec::new();
        for entry in entries {
            let (bucket, prefix) = bucket_and_prefix(entry);
            if prefix.is_empty() {
                arns.push(format!("{S3_ARN}{bucket}"));
            } else {
                statements.extend(bucket_statements(bucket, prefix, actions));
            }
            arns.push(format!("{S3_ARN}{bucket}/{prefix}*"));
        }
        if !arns.is_empty() {
            statements
                .push(json!({"Sid": sid, "Effect": "Allow", "Action": actions, "Resource": arns}));
        }
    }

    if statements.is_empty() {
        return None;
    }
    Some(json!({"Version": "2012-10-17", "Statement": statements}).to_string())
}

/// Returns the statements for a key that is limited to a prefix. They allow the bucket-level actions among `actions`
/// that reveal no object key outside the prefix.
fn bucket_statements(bucket: &str, prefix: &str, actions: &[&str]) -> Vec<serde_json::Value> {
    let starting_with = |start: &str| -> Vec<&str> {
        let matching = actions.iter().filter(|action| action.starts_with(start));
        matching.copied().collect()
    };

    let arn = format!("{S3_ARN}{bucket}");
    let mut statements = Vec::new();
    let settings = starting_with("s3:GetBucket");
    if !settings.is_empty() {
        statements.push(json!({"Effect": "Allow", "Action": settings, "Resource": arn}));
    }

    let listings = starting_with("s3:ListBucket");
    if !listings.is_empty() {
        let condition = json!({"StringLike": {"s3:prefix": format!("{prefix}*")}});
        statements.push(
            json!({"Effect": "Allow", "Action": listings, "Resource": arn, "Condition": condition}),
        );
    }
    statements
}

/// Whether `list`, the entries of `--read` or `--write`, includes all objects of `entry`.
fn covers(list: &[String], entry: &str) -> bool {
    let (bucket, prefix) = bucket_and_prefix(entry);
    list.iter().any(|listed| {
        let (listed_bucket, listed_prefix) = bucket_and_prefix(listed);
        listed == "*" || (listed_bucket == bucket && prefix.starts_with(listed_prefix))
    })
}

/// Returns the ARN of a key as a role.
pub fn role_arn(name: &str) -> String {
    format!("arn:aws:iam::{ACCOUNT_ID}:role/{name}")
}

/// Returns the ARN of a key as a user. `path` begins and ends with a slash.
pub fn user_arn(path: &str, name: &str) -> String {
    format!("arn:aws:iam::{ACCOUNT_ID}:user{path}{name}")
}

/// Returns the ARN of a key as a user or as a role, or of the root credential. Only an IAM user has a `path`.
pub fn key_arn(name: &str, is_role: bool, path: Option<&str>) -> String {
    if is_role {
        role_arn(name)
    } else if name == ROOT_NAME {
        format!("arn:aws:iam::{ACCOUNT_ID}:{ROOT_NAME}")
    } else {
        user_arn(path.unwrap_or("/"), name)
    }
}

impl Identity {
    /// Returns the identity of a key's credentials with this access key id.
    pub fn of_key(key: &KeyRecord, access_key: Arc<str>) -> Identity {
        let mut policies = Vec::new();
        if !key.policy.is_empty() {
            policies.push((PolicySource::Key, Policy::stored(&key.policy, Holder::Key)));
        }
        if let Some(text) = shorthand_policy(key) {
            policies.push((
                PolicySource::KeyShorthand,
                Policy::stored(&text, Holder::Key),
            ));
        }

        let mut pairs = key.pairs.iter();
        let pair = pairs.find(|pair| *pair.access_key_id == *access_key);
        // Credentials that were replaced work only until the end of their grace period.
        let grace_ms = pair.and_then(|pair| pair.until_ms);
        // A disabled key counts as expired, so that everything that stops when a key expires also stops when it is
        // disabled.
        let is_inactive = pair.is_some_and(|pair| pair.is_inactive);
        let expires_ms = if key.is_disabled || is_inactive {
            Some(0)
        } else {
            key.expires_ms.into_iter().chain(grace_ms).min()
        };

        let iam = key.iam.as_ref().map(|user| IamNames {
            user_id: user.user_id.clone(),
            path: user.path.clone(),
        });

        Identity {
            name: key.name.as_str().into(),
            iam: iam.map(Box::new),
            is_role: key.web_identity.is_some(),
            is_admin: key.is_admin,
            is_read_only_admin: key.is_read_only_admin,
            policies,
            expires_ms,
            secret_id: pair.map_or(0, |pair| FixedState.hash_one(&pair.session_salt)),
            records: vec![AccessVersion {
                name: key.name.clone(),
                version: key.access_version,
            }],
            session: None,
            owner: None,
            access_key,
        }
    }

    /// Like [`Identity::of_key`], but if a user created this service account for itself, also ties the account to that
    /// user. Returns `None` if the user was revoked.
    pub fn in_table(keys: &KeyTable, key: &KeyRecord, access_key: Arc<str>) -> Option<Identity> {
        let mut identity = Identity::of_key(key, access_key);
        if !key.minio.as_ref().is_some_and(|it| it.is_self_made) {
            return Some(identity);
        }

        let user = keys.user_of(key)?;
        let owner = Identity::of_key(&user, user.pairs.first()?.access_key_id.as_str().into());
        identity.is_admin &= owner.is_unrestricted_admin();
        identity.expires_ms = identity
            .expires_ms
            .into_iter()
            .chain(owner.expires_ms)
            .min();

        // The owner's record comes first, because apply charges the work of a command to the command's first key.
        identity.records = [&owner.records[..], &identity.records[..]].concat();
        identity.owner = Some(Principal::Key(Rc::new(owner)));
        Some(identity)
    }

    /// Whether the key is an admin key without a policy of its own.
    pub fn is_unrestricted_admin(&self) -> bool {
        let mut sources = self.policies.iter().map(|(source, _)| source);
        self.is_admin && !sources.any(|source| *source == PolicySource::Key)
    }

    /// Returns the identity of a root credential, as the base of a session.
    pub fn of_root(access_key: Arc<str>) -> Identity {
        let key = KeyRecord {
            name: ROOT_NAME.to_owned(),
            is_admin: true,
            ..KeyRecord::default()
        };
        Identity {
            records: Vec::new(),
            ..Identity::of_key(&key, access_key)
        }
    }
}

impl Principal {
    /// Whether the request is signed by the root credential itself, and not by one of its sessions.
    pub fn is_root(&self) -> bool {
        matches!(self, Principal::Root(_))
    }

    /// Whether the caller may administer the cluster: it is the root credential or an admin key. A session may not, and
    /// neither may an admin key with a policy of its own, because either could create a key without its restrictions.
    pub fn is_administrator(&self) -> bool {
        match self {
            Principal::Anonymous => false,
            Principal::Root(_) => true,
            Principal::Key(key) => key.is_unrestricted_admin() && key.session.is_none(),
        }
    }

    /// Whether the caller is a read-only administrator. A session of such a key is not, because a
    /// session's policy cannot restrict admin operations.
    pub fn is_read_only_administrator(&self) -> bool {
        self.identity()
            .is_some_and(|key| key.is_read_only_admin && key.session.is_none())
    }

    /// The access key id of a signed request.
    pub fn access_key(&self) -> Option<&Arc<str>> {
        match self {
            Principal::Anonymous => None,
            Principal::Root(access_key) => Some(access_key),
            Principal::Key(identity) => Some(&identity.access_key),
        }
    }

    /// The name of the key that signed the request, or whose session signed it.
    pub fn name(&self) -> Option<&str> {
        match self {
            Principal::Anonymous => None,
            Principal::Root(_) => Some(ROOT_NAME),
            Principal::Key(identity) => Some(&identity.name),
        }
    }

    /// The identity, unless the caller is anonymous or the root credential itself.
    pub fn identity(&self) -> Option<&Identity> {
        match self {
            Principal::Key(identity) => Some(identity),
            Principal::Anonymous | Principal::Root(_) => None,
        }
    }

    /// The user that created this service account for itself; see [`Identity::owner`].
    pub fn owner(&self) -> Option<&Principal> {
        self.identity()?.owner.as_ref()
    }

    /// Returns the records on which the caller's own rights depend, and their expiry.
    pub fn authority(&self) -> Authority {
        let identity = self.identity();
        Authority {
            keys: identity
                .map(|identity| identity.records.clone())
                .unwrap_or_default(),
            expires_ms: identity.and_then(|identity| identity.expires_ms),
            has_session_policy: self
                .session()
                .is_some_and(|session| session.policy.is_some()),
            ..Authority::default()
        }
    }

    /// Describes the sender for the record of a change.
    pub fn caller(&self) -> Caller {
        /// Limits a person's name, because an identity provider chooses it, and a bucket's history stores it with each
        /// change.
        const PERSON_CHARS_MAX: usize = 128;

        let Some(name) = self.name() else {
            return Caller::new(CallerKind::Anonymous, "");
        };
        let session_caller = self.session().map(|session| session.caller.as_str());
        let person = self.person_name().or(session_caller);
        let person = person.filter(|person| *person != name).unwrap_or_default();

        Caller {
            person: person.chars().take(PERSON_CHARS_MAX).collect(),
            ..Caller::new(CallerKind::Key, name)
        }
    }

    /// Describes the sender for the audit log.
    pub fn actor(&self, route: Route, client: Option<SocketAddr>) -> Actor {
        let person = match (self.session(), self.person_name()) {
            (Some(session), Some(name)) => format!("{name} (subject {})", session.caller),
            (Some(session), None) => format!("{} (session {})", session.caller, session.name),
            (None, _) => String::new(),
        };
        let address = client.map(|client| client.ip().to_canonical().to_string());

        // Log a service account under its owner, so that a user cannot get another share of the audit log by creating
        // another account.
        if let Some(owner) = self.owner() {
            return Actor {
                person: format!("the service account {}", self.name().unwrap_or_default()),
                is_session: true,
                ..owner.actor(route, client)
            };
        }

        Actor {
            route: route.into(),
            key: self.name().unwrap_or_default().to_owned(),
            person,
            address: address.unwrap_or_default(),
            is_session: self.session().is_some(),
        }
    }

    /// The session, if the caller has temporary credentials.
    pub fn session(&self) -> Option<&Session> {
        self.identity()?.session.as_ref()
    }

    /// The ARN of the key.
    pub fn arn(&self) -> Option<String> {
        let is_role = self.identity().is_some_and(|identity| identity.is_role);
        let path = self.iam_names().map(|names| names.path.as_str());
        Some(key_arn(self.name()?, is_role, path))
    }

    fn iam_names(&self) -> Option<&IamNames> {
        self.identity()?.iam.as_deref()
    }

    /// Returns the value of a condition key that describes the caller.
    pub fn get(&self, key: CallerKey) -> Value<'_> {
        let name = self.name();
        let session = self.session();
        let web_identity = session.and_then(|session| session.web_identity.as_ref());
        let person = session.and_then(|session| session.person.as_ref());

        match key {
            CallerKey::Name => name.into(),
            CallerKey::Id => self.user_id(),
            CallerKey::Arn => self.arn().into(),
            CallerKey::Kind => Some(match (name, session) {
                (None, _) => "Anonymous",
                (Some(name), Some(session)) if session.caller != name || web_identity.is_some() => {
                    "AssumedRole"
                }
                (Some(ROOT_NAME), _) => "Account",
                (Some(_), _) => "User",
            })
            .into(),
            CallerKey::Account => Some(name.map_or("anonymous", |_| ACCOUNT_ID)).into(),
            CallerKey::TokenIssueTime => session
                .map(|session| iso8601_string(session.issued_ms))
                .into(),
            CallerKey::Issuer => web_identity.map(|(issuer, _)| issuer).into(),
            CallerKey::Audience => web_identity.map(|(_, audience)| audience).into(),
            CallerKey::Subject | CallerKey::Email | CallerKey::Username
                if web_identity.is_none() =>
            {
                Value::Absent
            }
            CallerKey::Subject => session.map(|session| &session.caller).into(),
            CallerKey::Email => {
                person.map_or(Value::Unknown, |it| person::name_value(it.email.as_deref()))
            }
            CallerKey::Username => person.map_or(Value::Unknown, |it| {
                person::name_value(it.username.as_deref())
            }),
        }
    }

    /// Returns `aws:userid`. A condition also accepts the name of the key as an alias, so that a session cannot escape
    /// a Deny for its key.
    fn user_id(&self) -> Value<'_> {
        match (self.name(), self.session()) {
            (None, _) => Some("anonymous").into(),
            (Some(ROOT_NAME), _) => Some(ACCOUNT_ID).into(),
            (Some(role), Some(session)) if session.person.is_some() => {
                Value::Aliased(person::user_id(role, &session.caller).into(), role)
            }
            (Some(name), _) => match self.iam_names() {
                Some(names) => Value::Aliased(names.user_id.as_str().into(), name),
                None => Some(name).into(),
            },
        }
    }

    /// The name of the person who has obtained the credentials with a web identity token.
    pub fn person_name(&self) -> Option<&str> {
        let session = self.session()?;
        Some(session.person.as_ref()?.name(&session.caller))
    }
}
