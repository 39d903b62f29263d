//! The condition keys, and the interface through which a policy reads their values for a request.

use std::borrow::Cow;
use std::sync::LazyLock;

use super::PolicyError;
use super::action::{Action, ActionSet};

pub use super::condition::ConditionCache;

/// The maximum length of a value that is compared, in bytes. The limit bounds the time that a match takes. For a longer
/// value, the condition decides against the caller.
pub const VALUE_BYTES_MAX: usize = 2048;

/// A condition key (AWS, "AWS global condition context keys"; "Condition keys for Amazon S3").
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Key {
    CurrentTime,
    EpochTime,
    SecureTransport,
    TlsVersion,
    SourceIp,
    Region,
    /// The account of the resource.
    Account,
    /// A property of the caller.
    Caller(CallerKey),
    AuthType,
    SignatureVersion,
    SignatureAge,
    /// A header of any request.
    Header(&'static str),
    /// A header that describes a new object. A multipart upload has it only in its first request.
    ObjectHeader(&'static str),
    /// A parameter of a listing.
    ListParameter(&'static str),
    CopySource,
    MetadataDirective,
    VersionId,
    IfMatch,
    IfNoneMatch,
    ObjectCreationOperation,
    ExistingTag(String),
    RequestTag(String),
    RequestTagKeys,
    LockMode,
    LockUntil,
    LockDays,
    LegalHold,
}

/// A condition key that describes the caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum CallerKey {
    Name,
    Id,
    Arn,
    Kind,
    Account,
    TokenIssueTime,
    Issuer,
    Audience,
    Subject,
    Email,
    Username,
}

const KEYS: &[(&str, Key)] = &[
    ("aws:CurrentTime", Key::CurrentTime),
    ("aws:EpochTime", Key::EpochTime),
    ("aws:PrincipalAccount", Key::Caller(CallerKey::Account)),
    ("aws:PrincipalArn", Key::Caller(CallerKey::Arn)),
    ("aws:PrincipalType", Key::Caller(CallerKey::Kind)),
    ("aws:Referer", Key::Header("referer")),
    ("aws:RequestedRegion", Key::Region),
    ("aws:ResourceAccount", Key::Account),
    ("aws:SecureTransport", Key::SecureTransport),
    ("aws:SourceIp", Key::SourceIp),
    ("aws:TokenIssueTime", Key::Caller(CallerKey::TokenIssueTime)),
    ("aws:UserAgent", Key::Header("user-agent")),
    ("aws:userid", Key::Caller(CallerKey::Id)),
    ("aws:username", Key::Caller(CallerKey::Name)),
    ("jwt:aud", Key::Caller(CallerKey::Audience)),
    ("jwt:email", Key::Caller(CallerKey::Email)),
    ("jwt:preferred_username", Key::Caller(CallerKey::Username)),
    ("jwt:iss", Key::Caller(CallerKey::Issuer)),
    ("jwt:sub", Key::Caller(CallerKey::Subject)),
    ("s3:authType", Key::AuthType),
    ("s3:delimiter", Key::ListParameter("delimiter")),
    ("s3:if-match", Key::IfMatch),
    ("s3:if-none-match", Key::IfNoneMatch),
    ("s3:max-keys", Key::ListParameter("max-keys")),
    ("s3:object-lock-legal-hold", Key::LegalHold),
    ("s3:object-lock-mode", Key::LockMode),
    ("s3:object-lock-remaining-retention-days", Key::LockDays),
    ("s3:object-lock-retain-until-date", Key::LockUntil),
    ("s3:ObjectCreationOperation", Key::ObjectCreationOperation),
    ("s3:prefix", Key::ListParameter("prefix")),
    ("s3:RequestObjectTagKeys", Key::RequestTagKeys),
    ("s3:ResourceAccount", Key::Account),
    ("s3:signatureAge", Key::SignatureAge),
    ("s3:signatureversion", Key::SignatureVersion),
    ("s3:TlsVersion", Key::TlsVersion),
    ("s3:VersionId", Key::VersionId),
    (
        "s3:x-amz-content-sha256",
        Key::Header("x-amz-content-sha256"),
    ),
    ("s3:x-amz-copy-source", Key::CopySource),
    ("s3:x-amz-metadata-directive", Key::MetadataDirective),
    (
        "s3:x-amz-object-ownership",
        Key::Header("x-amz-object-ownership"),
    ),
];

/// The headers that describe a new object. With the prefix `s3:`, each is a condition key.
pub const OBJECT_HEADERS: [&str; 10] = [
    "x-amz-acl",
    "x-amz-grant-full-control",
    "x-amz-grant-read",
    "x-amz-grant-read-acp",
    "x-amz-grant-write",
    "x-amz-grant-write-acp",
    "x-amz-server-side-encryption",
    "x-amz-server-side-encryption-aws-kms-key-id",
    "x-amz-server-side-encryption-customer-algorithm",
    "x-amz-storage-class",
];

/// For each group of condition keys, the actions to which those keys apply.
struct KeyActions {
    new_object: ActionSet,
    acl: ActionSet,
    ownership: ActionSet,
    request_tags: ActionSet,
    existing_tags: ActionSet,
    retention: ActionSet,
    copy: ActionSet,
    if_match: ActionSet,
    version: ActionSet,
    prefix: ActionSet,
    delimiter: ActionSet,
    max_keys: ActionSet,
}

static KEY_ACTIONS: LazyLock<KeyActions> = LazyLock::new(|| {
    let any = ActionSet::matching_any;
    // A request that creates an object is authorised for each of these actions with the same condition keys.
    let new_object = any(&[
        "s3:PutObject",
        "s3:PutObjectAcl",
        "s3:PutObjectTagging",
        "s3:PutObjectRetention",
        "s3:PutObjectLegalHold",
    ]);
    let bypass = any(&["s3:BypassGovernanceRetention"]);
    let max_keys = any(&["s3:ListBucket", "s3:ListBucketVersions"]);
    let delimiter = max_keys | any(&["s3:ListBucketMultipartUploads"]);

    KeyActions {
        new_object,
        acl: new_object
            | any(&[
                "s3:PutObjectVersionAcl",
                "s3:PutBucketAcl",
                "s3:CreateBucket",
            ]),
        ownership: any(&["s3:CreateBucket"]),
        request_tags: new_object | any(&["s3:PutObjectVersionTagging"]),
        existing_tags: ActionSet::such_that(Action::sees_object_tags),
        retention: new_object | bypass,
        // These keys also apply to reading the source of a copy.
        copy: new_object | any(&["s3:GetObject", "s3:GetObjectVersion"]),
        if_match: new_object | bypass | any(&["s3:DeleteObject"]),
        version: bypass
            | any(&[
                "s3:*ObjectVersion*",
                "s3:*ObjectRetention",
                "s3:*ObjectLegalHold",
            ]),
        prefix: delimiter | any(&["s3:ListAllMyBuckets"]),
        delimiter,
        max_keys,
    }
});

impl Key {
    /// Returns the actions to which the key applies: those for which a request can have a value that takes effect.
    pub(super) fn actions(&self) -> ActionSet {
        let table = &*KEY_ACTIONS;
        match self {
            Key::ObjectHeader(name) if *name == "x-amz-acl" || name.starts_with("x-amz-grant-") => {
                table.acl
            }
            Key::ObjectHeader(_) | Key::LegalHold | Key::IfNoneMatch => table.new_object,
            Key::Header("x-amz-object-ownership") => table.ownership,
            Key::RequestTag(_) | Key::RequestTagKeys => table.request_tags,
            Key::ExistingTag(_) => table.existing_tags,
            Key::LockMode | Key::LockUntil | Key::LockDays => table.retention,
            Key::CopySource | Key::MetadataDirective => table.copy,
            Key::IfMatch => table.if_match,
            Key::VersionId => table.version,
            Key::ListParameter("prefix") => table.prefix,
            Key::ListParameter("delimiter") => table.delimiter,
            Key::ListParameter(_) => table.max_keys,
            _ => ActionSet::ALL,
        }
    }

    /// Whether the key applies to this action; see `Key::actions`.
    pub fn applies_to(&self, action: Action) -> bool {
        self.actions().contains(action)
    }

    /// Parses a key. Only the name of a tag is case-sensitive.
    pub fn parse(name: &str) -> Result<Key, PolicyError> {
        if let Some((_, key)) = KEYS
            .iter()
            .find(|(key_name, _)| key_name.eq_ignore_ascii_case(name))
        {
            return Ok(key.clone());
        }

        if let Some(rest) = after_prefix(name, "s3:")
            && let Some(header) = OBJECT_HEADERS
                .into_iter()
                .find(|header| rest.eq_ignore_ascii_case(header))
        {
            return Ok(Key::ObjectHeader(header));
        }

        if let Some(tag) = after_prefix(name, "s3:ExistingObjectTag/") {
            return Ok(Key::ExistingTag(tag.to_owned()));
        }
        if let Some(tag) = after_prefix(name, "s3:RequestObjectTag/") {
            return Ok(Key::RequestTag(tag.to_owned()));
        }

        Err(PolicyError::new(format!(
            "the condition key \"{name}\" is not supported"
        )))
    }

    /// Whether the key's value is the same for all actions and objects of one request.
    pub(super) fn is_fixed_in_request(&self) -> bool {
        matches!(
            self,
            Key::CurrentTime
                | Key::EpochTime
                | Key::SecureTransport
                | Key::TlsVersion
                | Key::SourceIp
                | Key::Region
                | Key::Account
                | Key::Caller(_)
                | Key::AuthType
                | Key::SignatureVersion
                | Key::SignatureAge
                | Key::Header(_)
                | Key::ObjectCreationOperation
        )
    }
}

/// Returns what follows `prefix` in `name`, unless that is empty. The case of the prefix does not
/// matter.
fn after_prefix<'a>(name: &'a str, prefix: &str) -> Option<&'a str> {
    let (start, rest) = name.split_at_checked(prefix.len())?;
    (start.eq_ignore_ascii_case(prefix) && !rest.is_empty()).then_some(rest)
}

/// The value of a condition key in a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value<'a> {
    /// The request does not have the key.
    Absent,
    /// The value is known only to another check of the same request or upload. That other check enforces the condition,
    /// so in this check the condition decides in the caller's favour.
    Deferred,
    /// The request has a value that the server cannot know. A condition on it decides against the
    /// caller.
    Unknown,
    /// One value.
    One(Cow<'a, str>),
    /// One value, and an alias for it. A variable expands to the value, and a condition accepts either the value or the
    /// alias.
    Aliased(Cow<'a, str>, &'a str),
    /// One value, and another spelling of it. The other spelling is compared only where a match restricts access, as in
    /// a Deny.
    Spelled(Cow<'a, str>, &'a str),
    /// Several values.
    Many(Vec<Cow<'a, str>>),
}

impl<'a, T: Into<Cow<'a, str>>> From<Option<T>> for Value<'a> {
    fn from(value: Option<T>) -> Value<'a> {
        value.map_or(Value::Absent, |value| Value::One(value.into()))
    }
}

/// Supplies the values of a request's condition keys on demand.
pub trait Context {
    /// Returns the value of a key.
    fn get(&self, key: &Key) -> Value<'_>;

    /// Returns the cache of a request that is authorised for many objects.
    fn cache(&self) -> Option<&ConditionCache> {
        None
    }
}

/// A context of listed values. A key that is listed several times has several values.
impl Context for Vec<(Key, String)> {
    fn get(&self, key: &Key) -> Value<'_> {
        let mut values: Vec<_> = self
            .iter()
            .filter(|(listed, _)| listed == key)
            .map(|(_, value)| value.into())
            .collect();
        if values.len() > 1 {
            Value::Many(values)
        } else {
            values.pop().into()
        }
    }
}
