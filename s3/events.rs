//! The names and the JSON of event notifications.
//!
//! Source: AWS, "Event notification types and destinations" and "Event message structure".
//!
//! *Watchers* are the clients of MinIO's ListenBucketNotification. They get MinIO's dialect of the events, which `mc`
//! expects.

use raft::state::record::{EventKind, EventRecord, Sequencer, VersionSummary};
use serde::Serialize;

use crate::OWNER_ID;
use crate::error::{Code, S3Result};
use crate::http::time::iso8601_string;
use crate::http::uri::{EncodeSet, Plus, decode_str, encode_into};
use crate::iam::access::arn;

/// The name of each kind of event, without `s3:`. AWS has no event for legal holds.
const NAMES: [(EventKind, &str); 14] = [
    (EventKind::Put, "ObjectCreated:Put"),
    (EventKind::Post, "ObjectCreated:Post"),
    (EventKind::Copy, "ObjectCreated:Copy"),
    (
        EventKind::CompleteUpload,
        "ObjectCreated:CompleteMultipartUpload",
    ),
    (EventKind::Delete, "ObjectRemoved:Delete"),
    (EventKind::DeleteMarker, "ObjectRemoved:DeleteMarkerCreated"),
    (EventKind::Expire, "LifecycleExpiration:Delete"),
    (
        EventKind::ExpireMarker,
        "LifecycleExpiration:DeleteMarkerCreated",
    ),
    (EventKind::Transition, "LifecycleTransition"),
    (EventKind::PutTags, "ObjectTagging:Put"),
    (EventKind::DeleteTags, "ObjectTagging:Delete"),
    (EventKind::PutAcl, "ObjectAcl:Put"),
    (EventKind::PutRetention, "ObjectRetention:Put"),
    (EventKind::PutLegalHold, "ObjectLegalHold:Put"),
];

/// The kinds of event that have different names for watchers, because `mc mirror` follows only creations and removals.
const WATCHED_NAMES: [(EventKind, &str); 6] = [
    (EventKind::Expire, "ObjectRemoved:Delete"),
    (EventKind::ExpireMarker, "ObjectRemoved:DeleteMarkerCreated"),
    (EventKind::PutTags, "ObjectCreated:PutTagging"),
    (EventKind::DeleteTags, "ObjectCreated:DeleteTagging"),
    (EventKind::PutRetention, "ObjectCreated:PutRetention"),
    (EventKind::PutLegalHold, "ObjectCreated:PutLegalHold"),
];

/// The principal of the changes that lifecycle rules make, as at AWS.
const LIFECYCLE_PRINCIPAL: &str = "s3.amazonaws.com";

/// Returns AWS's name for a kind of event, without `s3:`.
pub fn name(kind: EventKind) -> &'static str {
    let found = NAMES.iter().find(|(named, _)| *named == kind);
    found.map_or("", |(_, name)| name)
}

/// Returns the name that watchers get for a kind of event, without `s3:`.
pub(crate) fn watched_name(kind: EventKind) -> &'static str {
    let found = WATCHED_NAMES.iter().find(|(named, _)| *named == kind);
    found.map_or(name(kind), |(_, name)| name)
}

/// Returns the kinds of event that a pattern such as `s3:ObjectCreated:*` selects, as a bit set. The pattern is matched
/// against the names that `name_of` returns.
pub(crate) fn select(pattern: &str, name_of: fn(EventKind) -> &'static str) -> u32 {
    let Some(pattern) = pattern.strip_prefix("s3:") else {
        return 0;
    };

    let mut kinds = 0;
    for (kind, _) in NAMES {
        let name = name_of(kind);
        let family = name.split_once(':').map_or(name, |(family, _)| family);
        if name == pattern || pattern.strip_suffix(":*") == Some(family) {
            kinds |= kind.bit();
        }
    }
    kinds
}

/// Which end of a key a filter tests.
#[derive(Clone, Copy)]
pub(crate) enum Affix {
    Prefix,
    Suffix,
}

impl Affix {
    /// Returns a filter's value without MinIO's wildcard `*`, which is redundant at the end of a prefix or at the start
    /// of a suffix.
    ///
    /// # Errors
    /// Returns `InvalidArgument` for a wildcard in any other position.
    pub(crate) fn without_wildcard(self, value: &str) -> S3Result<&str> {
        let literal = match self {
            Affix::Prefix => value.trim_end_matches('*'),
            Affix::Suffix => value.trim_start_matches('*'),
        };
        if literal.contains('*') {
            return Err(Code::InvalidArgument
                .with(
                    "A filter may have * only at the end of its prefix, and at the start of its \
                     suffix. In a rule, write %2A for the character itself.",
                )
                .field("ArgumentValue", value));
        }
        Ok(literal)
    }

    /// Returns the possible meanings of the value of a rule's filter, or an empty list if the value can only mean
    /// itself. There can be two, because AWS treats the value as URL-encoded ("Configuring event notifications using
    /// object key name filtering"), and MinIO does not.
    ///
    /// # Errors
    /// As for [`Affix::without_wildcard`].
    pub(crate) fn readings(self, value: &str) -> S3Result<Vec<String>> {
        let literal = self.without_wildcard(value)?;
        let mut readings = vec![literal.to_owned()];
        if let Ok(decoded) = decode_str(literal.as_bytes(), Plus::Space) {
            readings.push(decoded.into_owned());
        }

        readings.dedup();
        if readings == [value] {
            readings.clear();
        }
        Ok(readings)
    }
}

/// Where an event has happened.
#[derive(Clone, Copy)]
#[allow(missing_docs, reason = "some fields need no more than their names")]
pub struct Origin<'a> {
    /// The cluster's region.
    pub region: &'a str,
    pub bucket: &'a str,
    /// The event's position in the bucket's change log.
    pub sequencer: Sequencer,
}

/// An element of `Records`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct EventMessage<'a> {
    event_version: &'static str,
    event_source: &'static str,
    aws_region: &'a str,
    event_time: String,
    event_name: String,
    user_identity: Identity<'a>,
    request_parameters: RequestParameters<'a>,
    response_elements: ResponseElements<'a>,
    s3: Entity<'a>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Identity<'a> {
    principal_id: &'a str,
}

#[derive(Serialize)]
struct RequestParameters<'a> {
    #[serde(rename = "sourceIPAddress")]
    address: &'a str,
}

#[derive(Serialize)]
struct ResponseElements<'a> {
    #[serde(rename = "x-amz-request-id")]
    request_id: &'a str,
    /// Always empty. The parsers of some SDKs require it.
    #[serde(rename = "x-amz-id-2")]
    host_id: &'static str,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Entity<'a> {
    s3_schema_version: &'static str,
    configuration_id: &'a str,
    bucket: BucketEntity<'a>,
    object: ObjectEntity,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct BucketEntity<'a> {
    name: &'a str,
    owner_identity: Identity<'static>,
    arn: String,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ObjectEntity {
    key: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    size: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    e_tag: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    version_id: Option<String>,
    sequencer: String,
}

impl<'a> EventMessage<'a> {
    /// Describes an event as AWS does. `rule_id` becomes the `configurationId`.
    pub fn new(origin: Origin<'a>, event: &'a EventRecord, rule_id: &'a str) -> EventMessage<'a> {
        let kind = event.kind();
        let mut message = EventMessage::without_requester(origin, event, kind, &event.version);
        message.s3.configuration_id = rule_id;
        message.s3.object.key = form_encoded(&event.key);

        if let Some(requester) = &event.requester {
            let is_anonymous = requester.principal.is_empty();
            message.user_identity.principal_id = if is_anonymous {
                "Anonymous"
            } else {
                &requester.principal
            };
            message.request_parameters.address = &requester.address;
            message.response_elements.request_id = &requester.request_id;
        } else if matches!(
            kind,
            EventKind::Expire | EventKind::ExpireMarker | EventKind::Transition
        ) {
            message.user_identity.principal_id = LIFECYCLE_PRINCIPAL;
            message.request_parameters.address = LIFECYCLE_PRINCIPAL;
        }

        message
    }

    /// Describes an event for a watcher. The message contains only what a listing of the current objects would show,
    /// and its key is not encoded.
    pub(crate) fn watched(
        origin: Origin<'a>,
        event: &EventRecord,
        change: CurrentChange,
    ) -> EventMessage<'a> {
        let mut message =
            EventMessage::without_requester(origin, event, change.kind, &change.version);
        message.event_name = format!("s3:{}", watched_name(change.kind));
        message.s3.object.key.clone_from(&event.key);
        message.s3.object.version_id = None;
        message
    }

    fn without_requester(
        origin: Origin<'a>,
        event: &EventRecord,
        kind: EventKind,
        version: &VersionSummary,
    ) -> EventMessage<'a> {
        let has_content = !version.is_delete_marker && !kind.removes_version();
        let is_of_first_schema =
            kind.creates_object() || matches!(kind, EventKind::Delete | EventKind::DeleteMarker);

        EventMessage {
            event_version: if is_of_first_schema { "2.1" } else { "2.3" },
            event_source: "aws:s3",
            aws_region: origin.region,
            event_time: iso8601_string(event.at_ms),
            event_name: name(kind).to_owned(),
            user_identity: Identity { principal_id: "" },
            request_parameters: RequestParameters { address: "" },
            response_elements: ResponseElements {
                request_id: "",
                host_id: "",
            },
            s3: Entity {
                s3_schema_version: "1.0",
                configuration_id: "",
                bucket: BucketEntity {
                    name: origin.bucket,
                    owner_identity: Identity {
                        principal_id: OWNER_ID,
                    },
                    arn: arn(origin.bucket, None),
                },
                object: ObjectEntity {
                    key: String::new(),
                    size: has_content.then_some(version.size),
                    e_tag: has_content.then(|| version.etag()),
                    version_id: (!version.null_version).then(|| version.public_id()),
                    sequencer: origin.sequencer.to_string(),
                },
            },
        }
    }
}

/// The effect of an event on its key's current object.
#[derive(Clone, Copy)]
pub(crate) struct CurrentChange {
    pub(crate) kind: EventKind,
    version: VersionSummary,
}

impl CurrentChange {
    /// Returns `None` if the current object is unaffected.
    ///
    /// Without this translation, `mc mirror` would delete its copy when an old version is deleted. It would also miss
    /// an object that reappears because its delete marker is deleted.
    pub(crate) fn of(event: &EventRecord) -> Option<CurrentChange> {
        let kind = event.kind();
        if kind == EventKind::Blank || event.is_noncurrent {
            return None;
        }

        if let Some(version) = event.uncovered.filter(|version| !version.is_delete_marker) {
            return Some(CurrentChange {
                kind: EventKind::Put,
                version,
            });
        }

        if kind.removes_version() && event.version.is_delete_marker {
            return None;
        }
        Some(CurrentChange {
            kind,
            version: event.version,
        })
    }
}

/// Encodes a key as in a form, but keeps its slashes, as AWS does.
fn form_encoded(key: &str) -> String {
    let mut encoded = Vec::new();
    encode_into(key.as_bytes(), EncodeSet::ListEncoding, &mut encoded);
    String::from_utf8_lossy(&encoded).replace("%20", "+")
}
