//! Decides whether a caller may perform an action (AWS, "Policy evaluation logic"; "How Amazon S3 authorizes a request").
//!
//! In this order: a Deny in any policy refuses. A session's policy must allow. Then the root credential and admin keys may do
//! everything, and others need an Allow in their own policy or in the bucket's, or a grant of an ACL.

use std::cell::Cell;
use std::fmt;
use std::rc::Rc;

use raft::state::record::{BucketRecord, VersionRecord};

use super::action::Action;
use super::context::{ConditionCache, Context, Key, Value};
use super::policy::{Policy, PolicySource, S3_ARN};
use super::principal::Principal;
use super::{ACCOUNT_ID, acl};

/// A bucket with its parsed policy.
#[derive(Clone, Copy)]
pub struct Bucket<'a> {
    /// The bucket.
    pub record: &'a BucketRecord,
    /// Its policy.
    pub policy: Option<&'a Policy>,
}

/// The existing object, as far as the caller of [`Request::decide`] knows it.
#[derive(Clone, Copy)]
pub enum Object<'a> {
    /// It was not looked up.
    Unknown,
    /// There is none.
    Missing,
    /// The version that the request addresses.
    Found(&'a VersionRecord),
}

/// One action on one resource.
pub struct Request<'a> {
    /// The caller.
    pub principal: &'a Principal,
    /// The action.
    pub action: Action,
    /// The ARN of the resource; see [`arn`].
    pub resource: &'a str,
    /// The bucket of the resource, if it exists.
    pub bucket: Option<Bucket<'a>>,
    /// The object.
    pub object: Object<'a>,
    /// The condition keys, other than those of the caller and of the existing object.
    pub context: &'a dyn Context,
}

/// The result of [`Request::decide`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    /// Whether the action is allowed.
    pub is_allowed: bool,
    /// Why.
    pub reason: Reason,
    /// The decision has consulted the object's tags or ACL. With [`Object::Unknown`] it is void.
    pub depends_on_object: bool,
}

/// The reason for a decision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The caller is the root credential or an admin key.
    Admin,
    /// The statement with this label, in this policy.
    Statement(Rc<str>, PolicySource),
    /// The ACL of the bucket.
    BucketAcl,
    /// The ACL of the object.
    ObjectAcl,
    /// No policy or ACL allows the action.
    NoAllow,
    /// The session's policy does not allow the action.
    NoSessionAllow,
    /// The bucket's public access block overrides its policy.
    Restricted,
    /// No policy can allow the action to anonymous callers.
    NeedsSignature,
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reason::Admin => f.write_str("the caller is root or an admin key"),
            Reason::Statement(label, policy) => write!(f, "statement {label} of {policy}"),
            Reason::BucketAcl => f.write_str("the ACL of the bucket"),
            Reason::ObjectAcl => f.write_str("the ACL of the object"),
            Reason::NoAllow => f.write_str("no statement allows it"),
            Reason::NoSessionAllow => f.write_str("no statement of the session's policy allows it"),
            Reason::Restricted => {
                f.write_str("the bucket's public access block restricts its policy")
            }
            Reason::NeedsSignature => f.write_str("anonymous callers cannot manage policies"),
        }
    }
}

/// Returns the ARN of a bucket or an object. The service itself has an empty bucket name.
pub fn arn(bucket: &str, key: Option<&str>) -> String {
    [
        S3_ARN,
        bucket,
        key.map_or("", |_| "/"),
        key.unwrap_or_default(),
    ]
    .concat()
}

/// Adds the keys of the caller and of the object to a request's context.
struct FullContext<'a> {
    request: &'a Request<'a>,
    depends_on_object: Cell<bool>,
}

impl FullContext<'_> {
    fn object(&self) -> Option<&VersionRecord> {
        self.depends_on_object.set(true);
        match self.request.object {
            Object::Found(version) => Some(version),
            Object::Unknown | Object::Missing => None,
        }
    }
}

impl Context for FullContext<'_> {
    fn get(&self, key: &Key) -> Value<'_> {
        match key {
            Key::Caller(key) => self.request.principal.get(*key),
            Key::Account => Some(ACCOUNT_ID).into(),
            Key::ExistingTag(_) if !self.request.action.sees_object_tags() => Value::Absent,
            Key::ExistingTag(name) => {
                let mut tags = self
                    .object()
                    .into_iter()
                    .flat_map(|version| &version.tags)
                    .flat_map(|tags| &tags.all);
                tags.find(|tag| tag.key == *name)
                    .map(|tag| &tag.value)
                    .into()
            }
            _ => self.request.context.get(key),
        }
    }

    fn cache(&self) -> Option<&ConditionCache> {
        self.request.context.cache()
    }
}

impl Bucket<'_> {
    /// Whether the ACLs of the bucket and of its objects grant anything.
    pub fn honours_acls(self) -> bool {
        self.record.has_acls()
            && self
                .record
                .public_access_block
                .is_none_or(|block| !block.ignore_acls)
    }
}

impl Request<'_> {
    /// Decides the request.
    pub fn decide(&self) -> Decision {
        let context = FullContext {
            request: self,
            depends_on_object: Cell::new(false),
        };
        let (is_allowed, reason) = self.weigh(&context);
        Decision {
            is_allowed,
            reason,
            depends_on_object: context.depends_on_object.get(),
        }
    }

    fn weigh(&self, context: &FullContext<'_>) -> (bool, Reason) {
        let Request {
            principal,
            action,
            resource,
            bucket,
            ..
        } = *self;
        if matches!(
            action,
            Action::GET_BUCKET_POLICY | Action::PUT_BUCKET_POLICY | Action::DELETE_BUCKET_POLICY
        ) {
            match principal {
                // No policy can lock the root credential out for good.
                Principal::Root(_) => return (true, Reason::Admin),
                Principal::Anonymous => return (false, Reason::NeedsSignature),
                Principal::Key(_) => {}
            }
        }
        let own = principal
            .identity()
            .into_iter()
            .flat_map(|identity| &identity.policies);
        let of_bucket = bucket
            .and_then(|bucket| bucket.policy)
            .filter(|_| action != Action::CREATE_BUCKET);
        let mut allowing = None;
        for (name, policy) in own
            .map(|(name, policy)| (*name, policy))
            .chain(of_bucket.map(|it| (PolicySource::Bucket, it)))
        {
            match policy.evaluate(principal, action, resource, context) {
                Some(statement) if !statement.allows => {
                    return (false, Reason::Statement(statement.label.clone(), name));
                }
                Some(statement) => drop(allowing.get_or_insert((statement, name))),
                None => {}
            }
        }
        if let Some(policy) = principal
            .session()
            .and_then(|session| session.policy.as_ref())
        {
            match policy.evaluate(principal, action, resource, context) {
                Some(statement) if statement.allows => {}
                Some(statement) => {
                    return (
                        false,
                        Reason::Statement(statement.label.clone(), PolicySource::Session),
                    );
                }
                None => return (false, Reason::NoSessionAllow),
            }
        }
        let is_signed = principal.name().is_some();
        let restricts = bucket
            .and_then(|it| it.record.public_access_block)
            .is_some_and(|block| block.restrict_policy);
        let is_restricted = restricts && !is_signed && of_bucket.is_some_and(Policy::is_public);
        if let Some((statement, name)) = allowing.filter(|_| !is_restricted) {
            return (true, Reason::Statement(statement.label.clone(), name));
        }
        if self.is_admin() {
            return (true, Reason::Admin);
        }
        if let Some(bucket) = bucket.filter(|bucket| bucket.honours_acls()) {
            if acl::has(bucket.record.grants, is_signed, acl::on_bucket(action)) {
                return (true, Reason::BucketAcl);
            }
            let permission = acl::on_object(action);
            if permission != 0
                && context
                    .object()
                    .is_some_and(|object| acl::has(object.grants, is_signed, permission))
            {
                return (true, Reason::ObjectAcl);
            }
        }
        (
            false,
            if allowing.is_some() {
                Reason::Restricted
            } else {
                Reason::NoAllow
            },
        )
    }

    fn is_admin(&self) -> bool {
        self.principal.is_root()
            // Another key may lack the denies of an admin key.
            || self.action != Action::ASSUME_ROLE && self.principal.identity().is_some_and(|it| it.is_admin)
    }

    /// Whether the action could be allowed on some object of the bucket. False is certain, and true is not.
    pub fn may_allow(&self) -> bool {
        let own = self
            .principal
            .identity()
            .into_iter()
            .flat_map(|identity| &identity.policies);
        let mut policies = own
            .map(|(_, policy)| policy)
            .chain(self.bucket.and_then(|bucket| bucket.policy));
        self.is_admin()
            || policies.any(|policy| policy.may_allow(self.principal, self.action))
            || self.bucket.is_some_and(|bucket| {
                acl::has(bucket.record.grants, true, acl::on_bucket(self.action))
            })
    }
}
