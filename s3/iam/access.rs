//! Decides whether a caller may perform an action (AWS, "Policy evaluation logic"; "How Amazon S3
//! authorizes a request").
//!
//! The rules apply in this order:
//! 1. A Deny in any policy rejects the action.
//! 2. If the caller's session has a policy, that policy must allow the action.
//! 3. The root credential and admin keys may do everything else. Other callers need an Allow in their own policy or in
//!    the bucket's policy, or a grant in an ACL.
//! 4. A service account that a user has created for itself is allowed an action only if that user is allowed it too.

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
#[allow(missing_docs, reason = "some fields need no more than their names")]
pub struct Bucket<'a> {
    pub record: &'a BucketRecord,
    /// The bucket's policy.
    pub policy: Option<&'a Policy>,
}

/// The existing object, as far as the caller of [`Request::decide`] knows it.
#[derive(Clone, Copy)]
pub enum Object<'a> {
    /// The object was not looked up.
    Unknown,
    /// The object does not exist.
    Missing,
    /// The version that the request addresses.
    Found(&'a VersionRecord),
}

/// One action on one resource.
#[allow(missing_docs, reason = "some fields need no more than their names")]
pub struct Request<'a> {
    /// The caller.
    pub principal: &'a Principal,
    pub action: Action,
    /// The ARN of the resource; see [`arn`].
    pub resource: &'a str,
    /// The bucket of the resource, if it exists.
    pub bucket: Option<Bucket<'a>>,
    pub object: Object<'a>,
    /// The values of the condition keys, except those that describe the caller or the existing object.
    pub context: &'a dyn Context,
}

/// The result of [`Request::decide`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    /// Whether the action is allowed.
    pub is_allowed: bool,
    /// The reason for the decision.
    pub reason: Reason,
    /// Whether the decision consulted the object's tags or ACL. If so, and the object was [`Object::Unknown`], the
    /// caller must look up the object and decide again.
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
    match key {
        Some(key) => [S3_ARN, bucket, "/", key].concat(),
        None => [S3_ARN, bucket].concat(),
    }
}

/// Adds the condition keys that describe the caller and the object to a request's context.
struct FullContext<'a> {
    request: &'a Request<'a>,
    depends_on_object: Cell<bool>,
}

impl FullContext<'_> {
    /// Returns the existing object, and notes that the decision depends on it.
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
                let Some(tags) = self.object().and_then(|version| version.tags.as_ref()) else {
                    return Value::Absent;
                };
                let tag = tags.all.iter().find(|tag| tag.key == *name);
                tag.map(|tag| &tag.value).into()
            }
            _ => self.request.context.get(key),
        }
    }

    fn cache(&self) -> Option<&ConditionCache> {
        self.request.context.cache()
    }
}

/// A request's context without its cache, because the cached results are valid for only one caller.
struct Uncached<'a>(&'a dyn Context);

impl Context for Uncached<'_> {
    fn get(&self, key: &Key) -> Value<'_> {
        self.0.get(key)
    }
}

impl Bucket<'_> {
    /// Whether the ACLs of the bucket and of its objects grant anything.
    pub fn honours_acls(self) -> bool {
        let block = self.record.public_access_block;
        self.record.has_acls() && block.is_none_or(|block| !block.ignore_acls)
    }
}

impl Request<'_> {
    /// Decides the request.
    pub fn decide(&self) -> Decision {
        let context = FullContext {
            request: self,
            depends_on_object: Cell::new(false),
        };
        let (is_allowed, reason) = self.evaluate_policies_and_acls(&context);
        let mut decision = Decision {
            is_allowed,
            reason,
            depends_on_object: context.depends_on_object.get(),
        };

        // The owner of a service account must be allowed the action too. Otherwise a user could escape a Deny for its
        // name in a bucket's policy by creating a service account.
        if is_allowed && let Some(owner) = self.principal.owner() {
            let of_owner = Request {
                principal: owner,
                context: &Uncached(self.context),
                ..*self
            }
            .decide();
            decision.depends_on_object |= of_owner.depends_on_object;
            if !of_owner.is_allowed {
                decision.is_allowed = false;
                decision.reason = of_owner.reason;
            }
        }

        decision
    }

    /// Returns whether the request is allowed, and why.
    fn evaluate_policies_and_acls(&self, context: &FullContext<'_>) -> (bool, Reason) {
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
                // The root credential may always manage a bucket's policy, so that no policy can lock it out
                // permanently.
                Principal::Root(_) => return (true, Reason::Admin),
                Principal::Anonymous => return (false, Reason::NeedsSignature),
                Principal::Key(_) => {}
            }
        }

        let bucket_policy = match bucket {
            Some(bucket) if action != Action::CREATE_BUCKET => bucket.policy,
            _ => None,
        };

        // A Deny in any policy rejects the request. The first Allow is kept as the reason.
        let mut first_allow = None;
        let bucket_entry = bucket_policy.map(|policy| (PolicySource::Bucket, policy));
        for (source, policy) in self.key_policies().chain(bucket_entry) {
            let Some(statement) = policy.evaluate(principal, action, resource, context) else {
                continue;
            };
            if !statement.allows {
                return (false, Reason::Statement(statement.label.clone(), source));
            }
            if first_allow.is_none() {
                first_allow = Some((statement, source));
            }
        }

        // A session's policy grants nothing, but must allow the action too.
        if let Some(session) = principal.session()
            && let Some(policy) = &session.policy
        {
            let Some(statement) = policy.evaluate(principal, action, resource, context) else {
                return (false, Reason::NoSessionAllow);
            };
            if !statement.allows {
                let label = statement.label.clone();
                return (false, Reason::Statement(label, PolicySource::Session));
            }
        }

        // The public access block can prevent a public policy from granting anything to anonymous callers.
        let is_signed = principal.name().is_some();
        let block = bucket.and_then(|bucket| bucket.record.public_access_block);
        let is_restricted = block.is_some_and(|block| block.restrict_policy)
            && !is_signed
            && bucket_policy.is_some_and(Policy::is_public);

        // The grants apply in this order: an Allow in a policy, the rights of an admin, and an ACL.
        if let Some((statement, source)) = first_allow
            && !is_restricted
        {
            return (true, Reason::Statement(statement.label.clone(), source));
        }
        if self.is_admin() {
            return (true, Reason::Admin);
        }
        if let Some(reason) = self.granting_acl(context) {
            return (true, reason);
        }
        if first_allow.is_some() {
            (false, Reason::Restricted)
        } else {
            (false, Reason::NoAllow)
        }
    }

    /// Returns the policies of the caller's access key.
    fn key_policies(&self) -> impl Iterator<Item = (PolicySource, &Policy)> {
        let identity = self.principal.identity();
        identity
            .into_iter()
            .flat_map(|identity| &identity.policies)
            .map(|(source, policy)| (*source, policy))
    }

    /// Returns the ACL that allows the request, if there is one.
    fn granting_acl(&self, context: &FullContext<'_>) -> Option<Reason> {
        let bucket = self.bucket.filter(|bucket| bucket.honours_acls())?;
        let caller = match self.principal.name() {
            Some(_) => acl::Caller::Authenticated,
            None => acl::Caller::Anonymous,
        };

        if acl::has(bucket.record.grants, caller, acl::on_bucket(self.action)) {
            return Some(Reason::BucketAcl);
        }

        let permission = acl::on_object(self.action);
        // Consult the object only if its ACL can matter, because consulting it makes the decision depend on the object.
        if permission != 0 && acl::has(context.object()?.grants, caller, permission) {
            return Some(Reason::ObjectAcl);
        }
        None
    }

    /// Whether the caller may perform the action without an Allow.
    fn is_admin(&self) -> bool {
        match self.principal {
            Principal::Anonymous => false,
            Principal::Root(_) => true,
            // An admin key needs an explicit Allow for AssumeRole. By assuming another key, it could otherwise escape
            // the Deny statements of its own policy.
            Principal::Key(key) => key.is_admin && self.action != Action::ASSUME_ROLE,
        }
    }

    /// Whether the action could be allowed on some object of the bucket. If not, every object is
    /// denied; if so, each object must still be checked.
    pub fn may_allow(&self) -> bool {
        let mut policies = self
            .key_policies()
            .map(|(_, policy)| policy)
            .chain(self.bucket.and_then(|bucket| bucket.policy));
        self.is_admin()
            || policies.any(|policy| policy.may_allow(self.principal, self.action))
            || self.bucket.is_some_and(|bucket| {
                // Count the grants to authenticated users too: an overestimate is safe here.
                let caller = acl::Caller::Authenticated;
                acl::has(bucket.record.grants, caller, acl::on_bucket(self.action))
            })
    }
}
