//! Supplies the values of a request's condition keys, such as `aws:SourceIp`, to the evaluation of policies.
//!
//! A condition key has a value only in the operations that act on the corresponding header or parameter. Otherwise a
//! caller could meet a condition by sending a header or a parameter that has no effect.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::net::IpAddr;

use Operation::{
    CompleteMultipartUpload, CopyObject, CreateMultipartUpload, UploadPart, UploadPartCopy,
};
use raft::state::record::{ObjectLock, PolicyHeaders, Tags};
use rustls::ProtocolVersion;

use super::Exchange;
use super::copy_source::may_be_in_view;
use crate::accept::UnknownSource;
use crate::auth::sigv4::Signature;
use crate::error::{Code, S3Result};
use crate::http::head::RequestHead;
use crate::http::time::iso8601_string;
use crate::iam::action::Action;
use crate::iam::context::{ConditionCache, Context, Key, OBJECT_HEADERS, VALUE_BYTES_MAX, Value};
use crate::operation::{Feature, Operation, RequestClass};
use crate::request::condition::Conditions;
use crate::request::{object_lock, tags};

const DAY_MS: u64 = 86_400_000;
/// The maximum length of a version id, in bytes.
const VERSION_ID_BYTES_MAX: usize = 64;

/// The values that conditions have read from the head of one request. A policy can ask for a key
/// hundreds of times, and a request can evaluate its policies thousands of times, so each value is
/// parsed only once.
#[derive(Default)]
pub(crate) struct HeadValues {
    tags: OnceCell<Option<Tags>>,
    lock: OnceCell<ObjectLock>,
    source_ip: OnceCell<Option<IpAddr>>,
    texts: OnceCell<Box<ParsedText>>,
}

/// An entry of an append-only linked list. Entries are never moved or removed, so their values can be borrowed. The
/// list has at most one entry for each condition key that refers to a header or a parameter.
struct ParsedText {
    key: Key,
    text: Option<String>,
    next: OnceCell<Box<ParsedText>>,
}

impl HeadValues {
    /// Returns the tags in the head. Invalid tags count as absent, because the handler rejects them later.
    fn tags(&self, head: &RequestHead) -> Option<&Tags> {
        self.tags
            .get_or_init(|| tags::from_head(head).ok().flatten())
            .as_ref()
    }

    /// Returns the lock in the head. An invalid lock counts as absent, because the handler rejects it later.
    fn lock(&self, head: &RequestHead, now_ms: u64) -> ObjectLock {
        *self
            .lock
            .get_or_init(|| match object_lock::from_head(head, now_ms) {
                Ok(Some(lock)) => lock,
                Ok(None) | Err(_) => ObjectLock::default(),
            })
    }

    /// Returns the value of a key. Only the first call for that key runs `parse`.
    fn text<T: Into<String>>(&self, key: &Key, parse: impl FnOnce() -> Option<T>) -> Value<'_> {
        let mut slot = &self.texts;
        while let Some(other) = slot.get().filter(|entry| entry.key != *key) {
            slot = &other.next;
        }

        let entry = slot.get_or_init(|| {
            Box::new(ParsedText {
                key: key.clone(),
                text: parse().map(T::into),
                next: OnceCell::new(),
            })
        });
        entry.text.as_deref().into()
    }
}

/// The values that do not come from the request's head.
#[derive(Clone, Copy, Default)]
pub(crate) struct Details<'a> {
    /// The version that the action addresses.
    pub(crate) version_id: Option<&'a str>,
    /// The ETag that an entry of DeleteObjects requires.
    pub(crate) etag: Option<&'a str>,
    /// The tags that the action sets.
    pub(crate) tags: Option<&'a Tags>,
    /// The retention or legal hold that the action sets.
    pub(crate) lock: Option<ObjectLock>,
    /// The prefix for a check of `s3:ListBucket` by a request that is not itself a listing.
    pub(crate) prefix: Option<&'a str>,
    /// The check asks whether some listing is allowed, whatever its parameters.
    pub(crate) is_any_listing: bool,
    /// The cache of condition results that the entries of a DeleteObjects, or of a listing with metadata, share.
    pub(crate) cache: Option<&'a ConditionCache>,
}

/// Returns the value of `aws:SourceIp`.
fn source_ip(ex: &Exchange<'_, '_>) -> Value<'static> {
    let address = ex.head_values.source_ip.get_or_init(|| {
        let proxies = &ex.service.settings.proxies;
        let peer = ex.access.peer;
        let address = peer.source_ip(proxies, |name| ex.received_head.header_all(name));
        if let (Err(cause), Some(client)) = (address, ex.access.client) {
            warn_of_unknown_source(cause, client.ip().to_canonical());
        }
        address.ok()
    });
    address.map_or(Value::Unknown, |address| {
        Value::One(address.to_string().into())
    })
}

/// Logs why the source of a request from `address` is unknown.
fn warn_of_unknown_source(cause: UnknownSource, address: IpAddr) {
    match cause {
        UnknownSource::Untrusted => tracing::warn!(
            %address,
            "aws:SourceIp is unknown, so conditions on it deny the request: it has forwarding headers from an \
             untrusted address; any client can send such headers, so add the address to --trust-proxy \
             (HAMSTER_TRUST_PROXY) only if you know that it is your own proxy"
        ),
        UnknownSource::Unnamed => tracing::warn!(
            %address,
            "aws:SourceIp is unknown, so conditions on it deny the request: a trusted proxy did not identify the \
             client; configure the proxy to set X-Forwarded-For or to send a PROXY header, and trust only the \
             addresses of proxies"
        ),
        UnknownSource::Ambiguous => tracing::warn!(
            %address,
            "aws:SourceIp is unknown, so conditions on it deny the request: its forwarding headers list other \
             addresses besides the client that a trusted proxy identified; configure the outermost proxy to \
             replace X-Forwarded-For, and to remove X-Real-IP and Forwarded"
        ),
    }
}

/// Returns the value of `s3:TlsVersion`. It is unknown behind a proxy, which does not pass on the version that its
/// client uses.
fn tls_version(ex: &Exchange<'_, '_>) -> Value<'static> {
    let peer = ex.access.peer;
    if !ex.is_secure() {
        return Value::Absent;
    }
    match (
        peer.tls_version,
        ex.service.forwarded_protocol(peer, ex.received_head),
    ) {
        (Some(ProtocolVersion::TLSv1_2), None) => Value::One("1.2".into()),
        (Some(ProtocolVersion::TLSv1_3), None) => Value::One("1.3".into()),
        _ => Value::Unknown,
    }
}

/// Supplies the condition keys for one check of a request.
pub(crate) struct RequestContext<'a, 'r, 'w> {
    pub(crate) ex: &'a Exchange<'r, 'w>,
    pub(crate) action: Action,
    pub(crate) details: Details<'a>,
}

impl Context for RequestContext<'_, '_, '_> {
    fn get(&self, key: &Key) -> Value<'_> {
        let Exchange {
            head,
            access,
            now_ms,
            route,
            service,
            head_values,
            ..
        } = self.ex;
        let operation = route.operation;
        let signature = access.signature;

        let continues_upload = matches!(
            operation,
            UploadPart | UploadPartCopy | CompleteMultipartUpload
        );
        let is_copy = matches!(operation, CopyObject | UploadPartCopy);
        let creates_object = matches!(
            operation,
            CopyObject | CompleteMultipartUpload | Operation::PutObject | Operation::PostObject
        );
        let takes_conditions =
            creates_object || (*key == Key::IfMatch && operation == Operation::DeleteObject);
        let current_ms = access.reauthorised_ms.unwrap_or(*now_ms);

        match key {
            Key::CurrentTime => Some(iso8601_string(current_ms)).into(),
            Key::EpochTime => Some((current_ms / 1000).to_string()).into(),
            Key::SecureTransport => head_values.text(key, || Some(self.ex.is_secure().to_string())),
            Key::TlsVersion => tls_version(self.ex),
            Key::SourceIp => source_ip(self.ex),
            Key::Region => Some(service.region()).into(),
            Key::AuthType => signature.map(|signature| signature.auth_type.name()).into(),
            Key::SignatureVersion => signature.map(Signature::version_name).into(),
            Key::SignatureAge => signature
                .map(|signature| signature.age_ms(*now_ms).to_string())
                .into(),
            Key::Header(name) => self.header(key, name),
            Key::ListParameter(_) if self.details.is_any_listing => Value::Deferred,
            Key::ListParameter("prefix") if self.details.prefix.is_some() => {
                self.details.prefix.into()
            }
            Key::ListParameter(_)
                if operation.row().class != RequestClass::List || !key.applies_to(self.action) =>
            {
                Value::Absent
            }
            Key::ListParameter(name) => {
                head_values.text(key, || head.query().get(name).ok().flatten())
            }
            Key::CopySource if !is_copy => Value::Absent,
            Key::CopySource => self.copy_source(key),
            Key::MetadataDirective if operation != CopyObject => Value::Absent,
            Key::MetadataDirective => self.header(key, "x-amz-metadata-directive"),
            Key::VersionId => self.details.version_id.map(canonical_version_id).into(),
            Key::IfMatch if operation == Operation::DeleteObjects => self.details.etag.into(),
            Key::IfMatch | Key::IfNoneMatch if !takes_conditions => Value::Absent,
            Key::IfMatch => self.header(key, "if-match"),
            // Only `*` counts: any other value would let a write replace an object.
            Key::IfNoneMatch => head_values.text(key, || {
                let conditions = Conditions::from_head(head);
                conditions.forbidden_tags()?.is_empty().then_some("*")
            }),
            Key::ObjectCreationOperation => {
                let prepares_upload = matches!(
                    operation,
                    CreateMultipartUpload | UploadPart | UploadPartCopy
                );
                Some((!prepares_upload).to_string()).into()
            }
            Key::Account | Key::Caller(_) | Key::ExistingTag(_) => Value::Absent,
            // The remaining keys describe the object that is written, so they do not apply to reads, such as that of a
            // copy's source.
            _ if self.action.is_get() || self.action == Action::LIST_BUCKET => Value::Absent,
            // For a multipart upload, these keys are checked when the upload is created. They are checked again at its
            // completion, once the upload's record has been read.
            _ if continues_upload && access.upload.is_none() => Value::Deferred,
            Key::ObjectHeader(name) => self.object_header(key, name),
            Key::RequestTag(_) | Key::RequestTagKeys => self.tag(key),
            Key::LockMode | Key::LockUntil | Key::LockDays | Key::LegalHold => self.lock(key),
        }
    }

    fn cache(&self) -> Option<&ConditionCache> {
        self.details.cache
    }
}

/// Converts a version id to lower case, the form that policies compare. Text that is too long to be
/// a version id is returned unchanged, to avoid a copy.
fn canonical_version_id(text: &str) -> Cow<'_, str> {
    if text.len() > VERSION_ID_BYTES_MAX {
        text.into()
    } else {
        text.to_ascii_lowercase().into()
    }
}

/// Returns the value of a header as it takes effect: all lines of an `x-amz-grant-*` header, but only the first line of
/// any other header. An empty `x-amz-acl` has no effect.
fn object_header<'h>(head: &'h RequestHead, name: &str) -> Option<Cow<'h, str>> {
    if name.starts_with("x-amz-grant-") {
        head.header_list(name)
    } else {
        head.header(name)
            .filter(|value| name != "x-amz-acl" || !value.is_empty())
            .map(String::from_utf8_lossy)
    }
}

/// Returns the headers to store with a new upload, so that its completion can be authorised with them.
///
/// # Errors
/// Returns InvalidArgument if a header is too long for a policy to compare.
pub(crate) fn policy_headers(head: &RequestHead) -> S3Result<PolicyHeaders> {
    let mut headers = PolicyHeaders::default();
    for name in OBJECT_HEADERS {
        let Some(value) = object_header(head, name) else {
            continue;
        };
        if value.len() > VALUE_BYTES_MAX {
            return Err(Code::InvalidArgument
                .with(format!(
                    "The header {name} may have at most {VALUE_BYTES_MAX} bytes."
                ))
                .field("ArgumentName", name));
        }
        headers.values.insert(name.to_owned(), value.into_owned());
    }
    Ok(headers)
}

impl RequestContext<'_, '_, '_> {
    fn supports(&self, feature: Feature) -> bool {
        self.ex.route.operation.row().features.contains(&feature)
    }

    /// Returns the first line of a header.
    fn header(&self, key: &Key, name: &str) -> Value<'_> {
        let Exchange {
            head, head_values, ..
        } = self.ex;
        head_values.text(key, || head.header(name).map(String::from_utf8_lossy))
    }

    /// Returns the source of a copy. A source in a view counts as being in the view's bucket, so that a view cannot be
    /// used to bypass a condition.
    fn copy_source(&self, key: &Key) -> Value<'_> {
        if let Some(names) = &self.ex.access.source_names {
            return Value::Spelled(names.in_bucket.as_str().into(), &names.in_view);
        }

        let parse = || self.ex.copy_source().ok().map(|source| source.canonical());
        match self.ex.head_values.text(key, parse) {
            // The handler checks again, once it has found the view's bucket.
            Value::One(source) if may_be_in_view(&source) => Value::Deferred,
            value => value,
        }
    }

    /// Returns a header that describes a new object, from the request or from the upload that it
    /// completes.
    fn object_header(&self, key: &Key, name: &str) -> Value<'_> {
        if let Some(upload) = &self.ex.access.upload {
            return match &upload.policy_headers {
                Some(headers) => headers.values.get(name).into(),
                // The upload was created by an older version, which did not store these headers.
                None => Value::Deferred,
            };
        }

        let is_acl = name.starts_with("x-amz-grant-") || name == "x-amz-acl";
        // The operations that support tags are exactly those that create an object, so `Feature::Tags` stands for them.
        let feature = if is_acl { Feature::Acl } else { Feature::Tags };
        if !self.supports(feature) {
            return Value::Absent;
        }

        let Exchange {
            head, head_values, ..
        } = self.ex;
        head_values.text(key, || object_header(head, name))
    }

    fn tag(&self, key: &Key) -> Value<'_> {
        let tags = match (self.details.tags, self.ex.route.operation) {
            (Some(tags), _) => Some(tags),
            (None, Operation::CompleteMultipartUpload) => {
                let upload = self.ex.access.upload.as_ref();
                upload.and_then(|upload| upload.tags.as_ref())
            }
            // The handler checks again, with the tags of the body or of the source.
            (None, Operation::PutObjectTagging | Operation::CopyObject) => return Value::Deferred,
            (None, _) if !self.supports(Feature::Tags) => None,
            (None, _) => self.ex.head_values.tags(self.ex.head),
        };

        let mut tags = tags.into_iter().flat_map(|tags| &tags.all);
        match key {
            Key::RequestTag(name) => tags
                .find(|tag| tag.key == *name)
                .map(|tag| &tag.value)
                .into(),
            _ => Value::Many(tags.map(|tag| Cow::from(&tag.key)).collect()),
        }
    }

    fn lock(&self, key: &Key) -> Value<'_> {
        let upload = self.ex.access.upload.as_ref();
        // Count the retention days from the start of the write, so that a slow upload still meets
        // the policy when it completes.
        let now_ms = upload.map_or(self.ex.now_ms, |upload| {
            upload.authorised_ms.unwrap_or(upload.created_ms)
        });

        let lock = match (self.details.lock, self.ex.route.operation) {
            (Some(lock), _) => lock,
            (None, Operation::CompleteMultipartUpload) => {
                upload.and_then(|upload| upload.lock).unwrap_or_default()
            }
            // The handler checks again, with the body.
            (None, Operation::PutObjectRetention | Operation::PutObjectLegalHold) => {
                return Value::Deferred;
            }
            // As in `object_header`, `Feature::Tags` stands for the operations that create an object.
            (None, _) if !self.supports(Feature::Tags) => ObjectLock::default(),
            (None, _) => self.ex.head_values.lock(self.ex.head, now_ms),
        };

        if *key == Key::LegalHold {
            return lock.legal_hold.map(object_lock::hold_name).into();
        }
        let Some(retention) = lock.retention else {
            return Value::Absent;
        };
        Value::One(match key {
            Key::LockMode => object_lock::mode_name(retention.mode()).into(),
            Key::LockUntil => iso8601_string(retention.until_ms).into(),
            _ => {
                let days = retention.until_ms.saturating_sub(now_ms).div_ceil(DAY_MS);
                days.to_string().into()
            }
        })
    }
}
