//! The values of the condition keys of a request.
//!
//! A key has a value only in the operations that act on it. Otherwise a caller could meet a condition with a header or a parameter
//! that has no effect.

use std::borrow::Cow;

use raft::state::record::{ObjectLock, Tags};

use super::Exchange;
use crate::http::time::iso8601_string;
use crate::iam::action::Action;
use crate::iam::context::{Context, Key, Value};
use crate::operation::{Class, Feature, Operation};
use crate::request::condition::Conditions;
use crate::request::copy_source::CopySource;
use crate::request::{object_lock, tags};

const DAY_MS: u64 = 86_400_000;

/// The values that do not come from the request's head.
#[derive(Clone, Copy, Default)]
pub(super) struct Details<'a> {
    /// The version that the action addresses.
    pub(super) version_id: Option<&'a str>,
    /// The ETag that an entry of DeleteObjects requires.
    pub(super) etag: Option<&'a str>,
    /// The tags that it sets.
    pub(super) tags: Option<&'a Tags>,
    /// The retention or legal hold that it sets.
    pub(super) lock: Option<ObjectLock>,
    /// The prefix of a listing that the request would not otherwise make.
    pub(super) prefix: Option<&'a str>,
}

pub(super) struct RequestContext<'a, 'r, 'w> {
    pub(super) ex: &'a Exchange<'r, 'w>,
    pub(super) action: Action,
    pub(super) details: Details<'a>,
}

impl Context for RequestContext<'_, '_, '_> {
    fn get(&self, key: &Key) -> Value<'_> {
        use Operation::{
            CompleteMultipartUpload, CopyObject, CreateMultipartUpload, UploadPart, UploadPartCopy,
        };
        let Exchange { head, access, now_ms, route, service, .. } = self.ex;
        let (operation, signature) = (route.operation, access.signature);
        let header = |name| head.header(name).map(String::from_utf8_lossy);
        let continues_upload = matches!(operation, UploadPart | UploadPartCopy | CompleteMultipartUpload);
        let is_copy = matches!(operation, CopyObject | UploadPartCopy);
        let takes_conditions = matches!(
            operation,
            CopyObject | CompleteMultipartUpload | Operation::PutObject | Operation::PostObject
        ) || *key == Key::IfMatch && operation == Operation::DeleteObject;
        let current_ms = access.reauthorised_ms.unwrap_or(*now_ms);
        match key {
            Key::CurrentTime => Some(iso8601_string(current_ms)).into(),
            Key::EpochTime => Some((current_ms / 1000).to_string()).into(),
            Key::SecureTransport => Some(service.is_secure(access.peer, head).to_string()).into(),
            Key::SourceIp => access.client.map(|client| client.ip().to_canonical().to_string()).into(),
            Key::Region => Some(service.region()).into(),
            Key::AuthType => signature.map(|it| it.place).into(),
            Key::SignatureVersion => {
                signature.map(|it| it.signed_s.map_or("AWS", |_| "AWS4-HMAC-SHA256")).into()
            }
            // Version 2 does not state its time, so it counts as made in 1970.
            Key::SignatureAge => {
                signature.map(|it| now_ms.saturating_sub(it.signed_s.unwrap_or(0) * 1000).to_string()).into()
            }
            Key::Header(name) => header(name).into(),
            Key::ListParameter("prefix") if self.details.prefix.is_some() => self.details.prefix.into(),
            Key::ListParameter(name) => {
                head.query().get(name).ok().flatten().filter(|_| operation.row().class == Class::List).into()
            }
            Key::CopySource => {
                CopySource::from_head(head).ok().filter(|_| is_copy).map(|it| it.canonical()).into()
            }
            Key::MetadataDirective => {
                header("x-amz-metadata-directive").filter(|_| operation == CopyObject).into()
            }
            Key::VersionId => self.details.version_id.map(str::to_ascii_lowercase).into(),
            Key::IfMatch if operation == Operation::DeleteObjects => self.details.etag.into(),
            Key::IfMatch | Key::IfNoneMatch if !takes_conditions => Value::Absent,
            Key::IfMatch => {
                header("if-match").filter(|_| Conditions::from_head(head).required_tags().is_some()).into()
            }
            // Any other value would let a write replace an object.
            Key::IfNoneMatch => Conditions::from_head(head)
                .forbidden_tags()
                .filter(|tags| tags.is_empty())
                .map(|_| "*")
                .into(),
            Key::ObjectCreationOperation => {
                Some((!matches!(operation, CreateMultipartUpload | UploadPart | UploadPartCopy)).to_string())
                    .into()
            }
            Key::Account | Key::Caller(_) | Key::ExistingTag(_) => Value::Absent,
            // The remaining keys describe the target of a write, and not the source of a copy.
            _ if self.action.name().starts_with("s3:Get") || self.action == Action::LIST_BUCKET => {
                Value::Absent
            }
            // CreateMultipartUpload was checked with them.
            _ if continues_upload => Value::Deferred,
            Key::ObjectHeader(name) => self.object_header(name),
            Key::RequestTag(_) | Key::RequestTagKeys => self.tag(key),
            Key::LockMode | Key::LockUntil | Key::LockDays | Key::LegalHold => self.lock(key),
        }
    }
}

impl RequestContext<'_, '_, '_> {
    fn supports(&self, feature: Feature) -> bool {
        self.ex.route.operation.row().features.contains(&feature)
    }

    fn object_header(&self, name: &str) -> Value<'_> {
        let is_grant = name.starts_with("x-amz-grant-");
        // Exactly the operations that create an object take tags in a header.
        if !self.supports(if is_grant || name == "x-amz-acl" { Feature::Acl } else { Feature::Tags }) {
            return Value::Absent;
        }
        // Every line of a grant takes effect, but only the first line of another header.
        let lines = self.ex.head.header_all(name).take(if is_grant { usize::MAX } else { 1 });
        lines.map(String::from_utf8_lossy).reduce(|all, line| format!("{all},{line}").into()).into()
    }

    fn tag(&self, key: &Key) -> Value<'_> {
        let tags = match (self.details.tags, self.ex.route.operation) {
            (Some(tags), _) => Some(tags.clone()),
            // The handler checks again, with the tags of the body or of the source.
            (None, Operation::PutObjectTagging | Operation::CopyObject) => return Value::Deferred,
            (None, _) => {
                tags::from_head(self.ex.head).ok().flatten().filter(|_| self.supports(Feature::Tags))
            }
        };
        let mut tags = tags.unwrap_or_default().all.into_iter();
        match key {
            Key::RequestTag(name) => tags.find(|tag| tag.key == *name).map(|tag| tag.value).into(),
            _ => Value::Many(tags.map(|tag| Cow::Owned(tag.key)).collect()),
        }
    }

    fn lock(&self, key: &Key) -> Value<'_> {
        let now_ms = self.ex.now_ms;
        let ObjectLock { retention, legal_hold } = match (self.details.lock, self.ex.route.operation) {
            (Some(lock), _) => lock,
            // The handler checks again, with the body.
            (None, Operation::PutObjectRetention | Operation::PutObjectLegalHold) => return Value::Deferred,
            (None, _) if !self.supports(Feature::Tags) => ObjectLock::default(),
            (None, _) => object_lock::from_head(self.ex.head, now_ms).ok().flatten().unwrap_or_default(),
        };
        match key {
            Key::LockMode => retention.map(|it| object_lock::mode_name(it.mode())).into(),
            Key::LockUntil => retention.map(|it| iso8601_string(it.until_ms)).into(),
            Key::LockDays => {
                retention.map(|it| it.until_ms.saturating_sub(now_ms).div_ceil(DAY_MS).to_string()).into()
            }
            _ => legal_hold.map(object_lock::hold_name).into(),
        }
    }
}
