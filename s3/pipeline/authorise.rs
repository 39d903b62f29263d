//! Authorises requests: the operation's main action is checked before its handler runs, and the
//! handler checks any further actions that it needs.
//!
//! A decision that depends on an object's tags or ACL is made again for the exact version that the
//! handler then uses, so that a concurrent write cannot swap in another object. [`super::commit`]
//! keeps a write authorised until it takes effect.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;

use engine::io::{self, Instant, RequestInFlight};
use raft::state::command::Selector;
use raft::state::record::{ObjectLock, Tags, UploadRecord, VersionRecord};

use super::confirm::KnownVersions;
use super::context::{Details, RequestContext};
use super::copy_source::{AuthorisedSource, SourceNames};
use super::lookup::version_selector;
use super::view::View;
use super::view_name::ViewName;
use super::{Exchange, no_such_bucket};
use crate::accept::{Client, Group, Proof, fingerprint};
use crate::auth::sigv4::{Signature, Verified};
use crate::error::{Code, S3Error, S3Result};
use crate::http::head::RequestHead;
use crate::iam::access::{self, Decision, Object, Reason, Request};
use crate::iam::acl::Acl;
use crate::iam::action::Action;
use crate::iam::principal::Principal;
use crate::minio::Dialect;
use crate::operation::Operation;
use crate::service::access::LoadedBucket;
use crate::service::audit::Audit;
use crate::service::deadline::Deadline;
use crate::service::fair_semaphore::Share;
use crate::service::stages::Stopwatch;
use crate::service::{Peer, Port};

/// The caller of a request, and the state of its authorisation.
pub(crate) struct Access {
    pub(crate) principal: Principal,
    pub(crate) signature: Option<Signature>,
    /// The other end of the connection, which may be a proxy. `client` is the client behind any trusted proxies.
    pub(crate) peer: Peer,
    pub(crate) client: Option<SocketAddr>,
    connection: Rc<Deadline>,
    pub(crate) dialect: Dialect,
    /// The request's bucket, as it was when the request was authorised.
    pub(crate) bucket: Option<LoadedBucket>,
    /// The point-in-time [view](super::view) of that bucket, if the request addresses one.
    pub(crate) view: Option<Box<View>>,
    /// Whether the request has just passed a [read barrier](super), so that its first read need not pass another.
    pub(crate) has_passed_barrier: Cell<bool>,
    /// Set while the caller is [unconfirmed](super::confirm).
    pub(crate) unconfirmed: Option<KnownVersions>,
    /// Whether the permission for the operation depends on the object's tags or ACL.
    pub(crate) depends_on_object: bool,
    /// The object that a copy reads.
    pub(crate) source: Option<Box<AuthorisedSource>>,
    /// The names under which policies see the source of a copy. Set once the source's bucket has been looked up, and
    /// only if its name has the form of a view's name.
    pub(crate) source_names: Option<Box<SourceNames>>,
    /// The open upload that the request completes.
    pub(crate) upload: Option<Box<UploadRecord>>,
    /// The quota that is reserved for the request's new blob, if the blob is large.
    pub(crate) reservation: Option<Box<crate::service::upload_ledger::Reservation>>,
    /// When the request was last authorised.
    pub(crate) authorised_at: Option<Instant>,
    /// When the request was last authorised again, in milliseconds since 1970; `None` if it was authorised only once.
    pub(crate) reauthorised_ms: Option<u64>,
    /// The reason for the first denial.
    pub(crate) denial: RefCell<Option<String>>,
    /// Notes for the access log.
    pub(crate) audit: RefCell<Audit>,
    pub(crate) stopwatch: Stopwatch,
    /// While this is held, the request counts as in flight on this core.
    pub(crate) in_flight: Option<RequestInFlight>,
}

impl Access {
    /// Creates the state of a new request, whose caller is anonymous at first.
    pub(crate) fn new(
        peer: Peer,
        client: Option<SocketAddr>,
        connection: Rc<Deadline>,
        dialect: Dialect,
        stopwatch: Stopwatch,
    ) -> Access {
        Access {
            principal: Principal::Anonymous,
            signature: None,
            peer,
            client,
            connection,
            dialect,
            bucket: None,
            view: None,
            has_passed_barrier: Cell::new(false),
            unconfirmed: None,
            depends_on_object: false,
            source: None,
            source_names: None,
            upload: None,
            reservation: None,
            authorised_at: None,
            reauthorised_ms: None,
            denial: RefCell::new(None),
            audit: RefCell::default(),
            stopwatch,
            in_flight: Some(io::begin_request()),
        }
    }

    /// Describes the client for the throttle of failed authentications.
    pub(crate) fn as_client(&self, head: &RequestHead) -> Client<'_> {
        Client {
            port: self.peer.port,
            address: self.client,
            fingerprint: fingerprint(|name| head.header_all(name)),
            slot: &self.connection.slot,
        }
    }

    /// Assigns the connection to the connection group of this request's caller.
    pub(crate) fn claim_connection(&self) {
        let slot = &self.connection.slot;
        slot.set_address(self.client);
        slot.set_group(match self.principal {
            Principal::Anonymous if self.peer.port == Port::Website => Group::Visitors,
            Principal::Anonymous => Group::Strangers,
            _ => {
                let Share(key) = Share::of(&self.principal);
                match Proof::of(&self.principal, self.signature) {
                    Proof::Secret => Group::Key(key),
                    Proof::Delegated => Group::Delegates(key),
                }
            }
        });
    }

    /// Sets the caller from a result of [`Service::authenticate`](crate::service::Service::authenticate).
    pub(crate) fn adopt(&mut self, verified: &Verified) {
        self.principal = verified.principal.clone();
        self.signature = verified.signature;
        // Authentication passes a read barrier for every caller except the root credential.
        self.has_passed_barrier.set(!self.principal.is_root());
    }

    /// Like [`Access::adopt`], but for a request whose read barrier was deferred.
    pub(crate) fn adopt_unconfirmed(&mut self, verified: &Verified, known: KnownVersions) {
        self.principal = verified.principal.clone();
        self.signature = verified.signature;
        if !self.principal.is_root() {
            self.unconfirmed = Some(known);
        }
    }
}

/// One action on a bucket or an object.
#[derive(Clone, Copy)]
pub(crate) struct Check<'a> {
    pub(crate) action: Action,
    pub(crate) bucket_name: &'a str,
    pub(crate) bucket: Option<&'a LoadedBucket>,
    pub(crate) key: Option<&'a str>,
    pub(crate) object: Object<'a>,
    pub(crate) details: Details<'a>,
}

impl Check<'_> {
    /// Returns the same check for another action. If the check addresses a version, the action's form for versions is
    /// used, such as `s3:GetObjectVersion` for `s3:GetObject`.
    pub(crate) fn for_action(self, action: Action) -> Self {
        let action = if self.details.version_id.is_some() {
            action.of_version()
        } else {
            action
        };
        Check { action, ..self }
    }

    /// Returns the check that decides whether the caller may learn that the key does not exist.
    fn listing(&self) -> Check<'_> {
        Check {
            action: Action::LIST_BUCKET,
            key: None,
            details: Details {
                prefix: self.key,
                ..Details::default()
            },
            ..*self
        }
    }
}

impl Exchange<'_, '_> {
    /// Returns a check of an action on the request's bucket or object.
    pub(crate) fn check(&self, action: Action) -> Check<'_> {
        Check {
            action,
            bucket_name: self.route.bucket.as_ref().map_or("", |name| name.as_str()),
            bucket: self.access.bucket.as_ref(),
            key: self.route.key.as_ref().map(|key| key.as_str()),
            object: Object::Missing,
            details: Details::default(),
        }
    }

    /// Calls `then` with the request that policies evaluate for a check.
    fn with_request<T>(
        &self,
        check: &Check<'_>,
        resource: &str,
        then: impl FnOnce(&Request<'_>) -> T,
    ) -> T {
        let Check {
            action,
            object,
            details,
            ..
        } = *check;
        let principal = &self.access.principal;
        let bucket = check.bucket.map(LoadedBucket::borrowed);

        let context = &RequestContext {
            ex: self,
            action,
            details,
        };
        then(&Request {
            principal,
            action,
            resource,
            bucket,
            object,
            context,
        })
    }

    /// Decides a check on its bucket or object.
    pub(crate) fn decide(&self, check: &Check<'_>) -> Decision {
        // Only a bucket policy can deny the root credential anything, and bucket policies do not apply on the
        // replication port.
        let has_policy = check
            .bucket
            .is_some_and(|bucket| bucket.record.policy.is_some());
        if self.access.principal.is_root()
            && (!has_policy || self.access.peer.port == Port::Replication)
        {
            return Decision {
                is_allowed: true,
                reason: Reason::Admin,
                depends_on_object: false,
            };
        }

        self.decide_on(check, &access::arn(check.bucket_name, check.key))
    }

    /// Decides a check on any ARN.
    pub(crate) fn decide_on(&self, check: &Check<'_>, resource: &str) -> Decision {
        self.with_request(check, resource, |request| request.decide())
    }

    /// Records a denial for the access log, and returns the error for the client. Only the log shows which statement
    /// denied the request.
    pub(crate) fn deny(&self, action: Action, resource: &str, reason: &Reason) -> S3Error {
        self.access
            .denial
            .borrow_mut()
            .get_or_insert_with(|| format!("{action} on {resource}: {reason}"));

        let cause = if matches!(reason, Reason::Statement(..)) {
            "a policy denies it"
        } else {
            "no policy allows it"
        };
        match self.access.principal.arn() {
            Some(caller) => Code::AccessDenied.with(format!(
                "{caller} is not authorized to perform {action} on {resource}, because {cause}."
            )),
            None => Code::AccessDenied.into(),
        }
    }

    fn deny_check(&self, check: &Check<'_>, reason: &Reason) -> S3Error {
        self.deny(
            check.action,
            &access::arn(check.bucket_name, check.key),
            reason,
        )
    }

    /// Fails unless the check is allowed.
    pub(crate) fn require(&self, check: &Check<'_>) -> S3Result<()> {
        let decision = self.decide(check);
        if decision.is_allowed {
            Ok(())
        } else {
            Err(self.deny_check(check, &decision.reason))
        }
    }

    /// Fails unless the caller may learn that the object of a check does not exist. The error is
    /// the same as if the object existed.
    pub(crate) fn require_listing(&self, check: &Check<'_>) -> S3Result<()> {
        let listing_decision = self.decide(&check.listing());
        if listing_decision.is_allowed {
            return Ok(());
        }

        // Record the real reason for the access log first. The client gets an error that does not reveal whether the
        // object exists.
        self.deny_check(&check.listing(), &listing_decision.reason);
        let object_decision = self.decide(check);
        let reason = if object_decision.is_allowed {
            Reason::NoAllow
        } else {
            object_decision.reason
        };
        Err(self.deny_check(check, &reason))
    }

    /// Calls `then` with the check of the operation's main action.
    pub(crate) fn with_operation_check<T>(
        &self,
        object: Object<'_>,
        then: impl FnOnce(Check<'_>) -> T,
    ) -> T {
        let operation = self.route.operation;
        // PostObject has no action in the table of operations, and is authorised as a PutObject.
        let mut action = operation.row().action.unwrap_or(Action::PUT_OBJECT);
        let version_id = match self.head.query().get("versionId") {
            Ok(version_id) if operation.takes_version() => version_id,
            _ => None,
        };

        // Replication may remove a delete marker with `s3:ReplicateDelete`. The handler verifies that the version
        // really is a delete marker.
        if version_id.is_some() && super::import::removes_marker(self) {
            action = Action::REPLICATE_DELETE;
        }

        let details = Details {
            version_id: version_id.as_deref(),
            ..Details::default()
        };
        let check = Check {
            object,
            details,
            ..self.check(action)
        };
        then(check.for_action(action))
    }

    /// Authorises the request's operation.
    ///
    /// The root credential and an unconfirmed caller have skipped the read barrier, so they may see a stale policy.
    /// Before denying such a request, this function passes the barrier and decides again.
    pub(crate) async fn authorise(&mut self) -> S3Result<()> {
        self.access.authorised_at = Some(io::recent_time());
        loop {
            if let Some(name) = &self.route.bucket {
                self.access.bucket = self.service.load_bucket(name.as_str()).await?;
                // Look for a real bucket first, because a bucket created by version 0.3 may have a name in the form of
                // a view's name.
                if self.access.bucket.is_none()
                    && let Some(view) = ViewName::parse(name)?
                {
                    return Box::pin(self.authorise_view(view)).await;
                }
            }

            let decision = self.with_operation_check(Object::Unknown, |check| self.decide(&check));
            if decision.is_allowed && !decision.depends_on_object {
                return Ok(());
            }
            if self.access.has_passed_barrier.get() {
                self.access.depends_on_object = decision.depends_on_object;
                return Box::pin(self.authorise_with_lookup(decision)).await;
            }

            // The decision may rest on stale state, so pass the read barrier and decide again.
            self.service.metadata.read_barrier().await?;
            self.access.has_passed_barrier.set(true);
            self.confirm_identity()?;
        }
    }

    /// Finishes an authorisation that was denied or that depends on the object. Looks up the object
    /// if the decision or the error code depends on it.
    async fn authorise_with_lookup(&self, mut decision: Decision) -> S3Result<()> {
        let operation = self.route.operation;
        if let Some(name) = &self.route.bucket
            && self.access.bucket.is_none()
            && operation != Operation::CreateBucket
        {
            return Err(no_such_bucket(name.as_str()));
        }

        // The handler authorises each listed object separately.
        if operation == Operation::DeleteObjects && self.may_delete_some_object() {
            return Ok(());
        }

        // The handler lists only the buckets that the caller may use.
        if operation == Operation::ListBuckets
            && self.access.principal != Principal::Anonymous
            && matches!(decision.reason, Reason::NoAllow | Reason::NoSessionAllow)
        {
            return Ok(());
        }

        // A caller who may list the bucket may learn that a key is missing, even if it could not
        // read the object.
        let may_list = matches!(operation, Operation::GetObject | Operation::HeadObject)
            && decision.reason == Reason::NoAllow
            && self
                .decide(&self.check(Action::GET_OBJECT).listing())
                .is_allowed;
        if decision.depends_on_object || may_list {
            let selector = version_selector(self.head.query())?;
            let not_found_code = if selector.is_some() {
                Code::NoSuchVersion
            } else {
                Code::NoSuchKey
            };
            let selector = selector.unwrap_or(Selector::Current(true));
            let metadata = &self.service.metadata;
            let permit = self.admit_lookup(&selector).await?;
            let resolved_version = metadata
                .resolve_after_barrier(self.bucket()?, self.key()?, selector)
                .await?;
            drop(permit);

            let object = match resolved_version.as_deref() {
                Some(version) if !version.is_delete_marker() => Object::Found(version),
                _ => Object::Missing,
            };
            decision = self.with_operation_check(object, |check| self.decide(&check));
            if !decision.is_allowed && may_list && matches!(object, Object::Missing) {
                return Err(not_found_code.into());
            }
        }

        if decision.is_allowed {
            return Ok(());
        }
        Err(self.with_operation_check(Object::Missing, |check| {
            self.deny_check(&check, &decision.reason)
        }))
    }

    /// Whether the caller could be allowed to delete any object or version of the request's bucket.
    fn may_delete_some_object(&self) -> bool {
        [Action::DELETE_OBJECT, Action::DELETE_OBJECT_VERSION]
            .into_iter()
            .any(|action| self.may_act_on_some_object(action))
    }

    /// Whether the caller could be allowed an action on any object of the request's bucket.
    pub(crate) fn may_act_on_some_object(&self, action: Action) -> bool {
        self.with_request(&self.check(action), "", |request| request.may_allow())
    }

    /// Authorises the request again for the version that it has resolved. `version` is `None` if no version was found.
    pub(crate) fn authorise_found(&self, version: Option<&VersionRecord>) -> S3Result<()> {
        match version.filter(|version| !version.is_delete_marker()) {
            Some(_) if !self.access.depends_on_object => Ok(()),
            Some(version) => {
                self.with_operation_check(Object::Found(version), |check| self.require(&check))
            }
            None => {
                self.with_operation_check(Object::Missing, |check| self.require_listing(&check))
            }
        }
    }

    /// Whether the caller may perform a further action on the version that it reads.
    pub(crate) fn may_also(&self, action: Action, version: &VersionRecord) -> bool {
        self.with_operation_check(Object::Found(version), |operation_check| {
            self.decide(&operation_check.for_action(action)).is_allowed
        })
    }

    /// Fails if a policy denies a further action on the version that the caller reads. That action
    /// needs no Allow.
    pub(crate) fn require_not_denied(
        &self,
        action: Action,
        version: &VersionRecord,
    ) -> S3Result<()> {
        self.with_operation_check(Object::Found(version), |operation_check| {
            let check = operation_check.for_action(action);
            let decision = self.decide(&check);
            if !decision.is_allowed && matches!(decision.reason, Reason::Statement(..)) {
                return Err(self.deny_check(&check, &decision.reason));
            }
            Ok(())
        })
    }

    /// Returns the grants of an ACL for the request's bucket or one of its objects. Fails if the bucket has ACLs
    /// disabled, or if its public access block forbids the grants.
    pub(crate) async fn accepted_grants(&self, acl: Acl) -> S3Result<u32> {
        if acl.needs_acls {
            let bucket = self.bucket_record().await?;
            if !bucket.has_acls() {
                return Err(Code::AccessControlListNotSupported.into());
            }

            let blocks_public_acls = bucket
                .public_access_block
                .is_some_and(|block| block.block_acls);
            if acl.grants != 0 && blocks_public_acls {
                return Err(Code::AccessDenied.with(
                    "The bucket's public access block refuses public ACLs (BlockPublicAcls).",
                ));
            }
        }
        Ok(acl.grants)
    }

    /// Authorises the tags, the lock and the ACL of a new object. Returns the grants of its ACL.
    pub(crate) async fn authorise_new_object(
        &self,
        tags: Option<&Tags>,
        lock: Option<ObjectLock>,
    ) -> S3Result<u32> {
        let acl = Acl::from_head(self.head).map(Option::unwrap_or_default);

        // With MinIO compatibility, the bucket may ignore an ACL that it would otherwise reject, even an invalid one.
        let dialect = self.access.dialect;
        let is_ignored = dialect == Dialect::Minio
            && !matches!(
                acl,
                Ok(Acl {
                    needs_acls: false,
                    ..
                })
            )
            && dialect.ignores_acl(self.bucket_record().await?.ownership());

        let grants = if is_ignored {
            0
        } else {
            self.accepted_grants(acl?).await?
        };
        self.authorise_properties(tags, lock, grants)?;
        Ok(grants)
    }

    /// Authorises the object that a CompleteMultipartUpload creates, as if the caller were creating the upload now.
    /// Otherwise an open upload would keep permissions that its key has lost.
    pub(crate) async fn authorise_upload(&self) -> S3Result<()> {
        let upload = self.access.upload.as_ref().ok_or(Code::InternalError)?;
        self.authorise_grants(upload.grants).await?;
        self.authorise_properties(upload.tags.as_ref(), upload.lock, upload.grants)
    }

    /// Authorises the actions that the properties of a new object need.
    fn authorise_properties(
        &self,
        tags: Option<&Tags>,
        lock: Option<ObjectLock>,
        grants: u32,
    ) -> S3Result<()> {
        let ObjectLock {
            retention,
            legal_hold,
        } = lock.unwrap_or_default();
        let no_tags = Tags::default();
        // The first check of these operations did not know all properties of the object, so it had to skip the
        // conditions on them. `s3:PutObject` is therefore checked again here.
        let was_deferred = matches!(
            self.route.operation,
            Operation::CopyObject | Operation::CompleteMultipartUpload
        );

        let details = Details {
            tags: Some(tags.unwrap_or(&no_tags)),
            ..Details::default()
        };
        let put_check = Check {
            details,
            ..self.check(Action::PUT_OBJECT)
        };

        for (action, is_needed) in [
            (Action::PUT_OBJECT, was_deferred),
            (Action::PUT_OBJECT_RETENTION, retention.is_some()),
            (Action::PUT_OBJECT_LEGAL_HOLD, legal_hold.is_some()),
            (Action::PUT_OBJECT_TAGGING, tags.is_some()),
            (Action::PUT_OBJECT_ACL, grants != 0),
        ] {
            if !is_needed {
                continue;
            }

            let check = Check {
                action,
                ..put_check
            };
            let decision = self.decide(&check);
            if decision.is_allowed {
                continue;
            }

            // A caller who may write because of the bucket's ACL may also set the tags and the ACL of its own object.
            let describes_own_object =
                matches!(action, Action::PUT_OBJECT_TAGGING | Action::PUT_OBJECT_ACL)
                    && decision.reason == Reason::NoAllow
                    && self.decide(&put_check).reason == Reason::BucketAcl;
            if !describes_own_object {
                return Err(self.deny_check(&check, &decision.reason));
            }
        }
        Ok(())
    }
}
