//! The details that the access log reports about a request in addition to its bucket and key: the versions that it
//! read, wrote or deleted, and the credentials that it claimed.
//!
//! Handlers record only the details that the request head does not show. The rest is parsed from the head, and only if
//! the log is enabled.

use std::borrow::Cow;

use raft::state::record::{Bytes16, VersionRecord};

use super::RequestRecord;
use crate::error::Code;
use crate::http::head::RequestHead;
use crate::operation::Operation;
use crate::request::copy_source::CopySource;
use crate::request::object_lock;

/// The details that a request's handler records for the access log.
#[derive(Debug, Default)]
pub struct Audit {
    /// The id of the version that was read, written or deleted, unless it is the null version.
    pub(crate) version: Option<Bytes16>,
    /// The id of the version that a copy read, unless it is the null version.
    pub(crate) source_version: Option<Bytes16>,
    /// The source of a copy, as resolved for MinIO compatibility. The request uses this source in place of its header.
    pub(crate) copy_source: Option<Box<CopySource>>,
    /// The access key id in the fields of a form.
    pub(crate) form_access_key: Option<String>,
    /// The objects that a DeleteObjects lists.
    pub listed: Vec<ListedDelete>,
}

/// One object of a DeleteObjects request.
#[derive(Debug)]
pub struct ListedDelete {
    /// The key as sent, which may be invalid.
    pub key: String,
    /// The version that the client specified, or else the delete marker that was added.
    pub version_id: Option<String>,
    /// Why the object was not deleted.
    pub error: Option<Code>,
}

/// Returns the id of a version, unless it is the null version.
pub(crate) fn id_of(version: &VersionRecord) -> Option<Bytes16> {
    (!version.null_version).then_some(version.known_id())
}

impl RequestRecord<'_> {
    /// The version that the request read, wrote or deleted, or else the version that it asked for.
    pub fn version_id(&self) -> Option<String> {
        if let Some(id) = self.audit.version {
            return Some(id.to_hex());
        }
        self.head?
            .query()
            .get("versionId")
            .ok()
            .flatten()
            .map(Cow::into_owned)
    }

    /// The source of a copy, as `bucket/key`, and the version that was read or else asked for.
    pub fn copy_source(&self) -> Option<(String, Option<String>)> {
        if !matches!(
            self.operation?,
            Operation::CopyObject | Operation::UploadPartCopy
        ) {
            return None;
        }

        let source = match self.audit.copy_source.as_deref() {
            Some(resolved) => resolved.clone(),
            None => CopySource::from_head(self.head?).ok()?,
        };
        let version_read = self.audit.source_version.map(|id| id.to_hex());
        Some((source.canonical(), version_read.or(source.version_id)))
    }

    /// Whether the request asked to bypass retention in governance mode, and its operation supports that.
    pub fn bypasses_governance(&self) -> bool {
        use Operation::{DeleteObject, DeleteObjects, PutObjectRetention};
        matches!(
            self.operation,
            Some(DeleteObject | DeleteObjects | PutObjectRetention)
        ) && self.head.is_some_and(object_lock::asks_to_bypass)
    }

    /// The access key id of a request whose signature was not accepted. Anyone can claim any id.
    pub fn claimed_access_key(&self) -> Option<String> {
        if self.principal.access_key().is_some() {
            return None;
        }
        self.audit
            .form_access_key
            .clone()
            .or_else(|| unverified_access_key(self.head?))
    }
}

/// Returns the access key id in a request's signature, of either version, without verifying it.
fn unverified_access_key(head: &RequestHead) -> Option<String> {
    if let Some(authorization) = head.header_str("authorization") {
        if let Some(version_2) = authorization.strip_prefix("AWS ") {
            let (access_key, _signature) = version_2.split_once(':')?;
            return Some(access_key.to_owned());
        }
        let (_, rest) = authorization.split_once("Credential=")?;
        let credential = rest.split([',', ' ']).next()?;
        return access_key_of(credential).map(str::to_owned);
    }

    if let Some(credential) = head.query().get("X-Amz-Credential").ok()? {
        return access_key_of(&credential).map(str::to_owned);
    }
    head.query()
        .get("AWSAccessKeyId")
        .ok()?
        .map(Cow::into_owned)
}

/// Returns the access key id from `access-key/day/region/service/aws4_request`. The id may itself contain slashes.
pub(crate) fn access_key_of(credential: &str) -> Option<&str> {
    credential.trim_end_matches('/').rsplitn(5, '/').nth(4)
}
