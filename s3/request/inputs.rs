//! The table of all request headers and query parameters. Each is served, harmless or refused, so that no request
//! succeeds without doing what it asked for.
//!
//! The table has every name that botocore and minio-go can send, which `tests/compat/api/test_inputs.py` checks. The
//! exception is the parameters that select an operation, such as `acl`, which are in [`crate::operation`]. A name that
//! is not in the table is ignored, as at AWS. [`super::ineffective`] rejects served input that is in the wrong form or
//! place.

use std::sync::LazyLock;

use engine::FixedState;
use hashbrown::HashMap;

use self::Treatment::{Checked, Harmless, Needs, Refused, Served};
use super::object_headers::storage_class_named;
use crate::error::{Code, S3Error, S3Result};
use crate::http::head::RequestHead;
use crate::http::uri::{self, Plus};
use crate::iam::Owner;
use crate::operation::{Feature, Operation};

/// What Hamster does with a header or a parameter.
#[derive(Clone, Copy)]
enum Treatment {
    /// The input takes effect in the operations that define it.
    Served,
    /// The input is ignored, because the client still gets the result that it asked for.
    Harmless,
    /// The request gets 501 NotImplemented. The text is the start of the error's message.
    Refused(&'static str),
    /// The input is served by the operations with this feature, and refused by all others.
    Needs(Feature, &'static str),
    /// A function decides, based on the value and the operation.
    Checked(fn(&Input<'_>) -> S3Result<()>),
}

/// A treatment and the names that get it. A name that ends in `*` is a prefix. The longest match is used.
type Row = (Treatment, &'static [&'static str]);

/// The headers, in lower case.
#[rustfmt::skip]
const HEADERS: &[Row] = &[
    // Signing and framing.
    (Served, &[
        "authorization", "content-length", "date", "expect", "host", "x-amz-content-sha256", "x-amz-date",
        "x-amz-decoded-content-length", "x-amz-security-token", "x-amz-trailer",
    ]),
    // Stored with the object or the bucket.
    (Served, &[
        "cache-control", "content-disposition", "content-encoding", "content-language", "content-type", "expires",
        "x-amz-meta-*", "x-amz-transition-default-minimum-object-size",
    ]),
    // Integrity.
    (Served, &[
        "content-md5", "x-amz-checksum-algorithm", "x-amz-checksum-crc32", "x-amz-checksum-crc32c",
        "x-amz-checksum-crc64nvme", "x-amz-checksum-md5", "x-amz-checksum-mode", "x-amz-checksum-sha1",
        "x-amz-checksum-sha256", "x-amz-checksum-sha512", "x-amz-checksum-type", "x-amz-checksum-xxhash128",
        "x-amz-checksum-xxhash3", "x-amz-checksum-xxhash64", "x-amz-mp-object-size", "x-amz-sdk-checksum-algorithm",
    ]),
    // Ranges, conditions and copies.
    (Served, &[
        "if-match", "if-modified-since", "if-none-match", "if-range", "if-unmodified-since", "range",
        "x-amz-copy-source", "x-amz-copy-source-if-match", "x-amz-copy-source-if-modified-since",
        "x-amz-copy-source-if-none-match", "x-amz-copy-source-if-unmodified-since", "x-amz-copy-source-range",
        "x-amz-metadata-directive",
    ]),
    // The options of single operations.
    (Served, &[
        "x-amz-bypass-governance-retention", "x-amz-max-parts", "x-amz-object-attributes",
        "x-amz-optional-object-attributes", "x-amz-part-number-marker",
    ]),
    (Needs(Feature::CustomerKey, "Customer-provided keys (SSE-C) are"), &[
        "x-amz-copy-source-server-side-encryption-*", "x-amz-server-side-encryption-customer-*",
    ]),
    (Needs(Feature::ObjectLock, "Object lock is"), &[
        "x-amz-object-lock-legal-hold", "x-amz-object-lock-mode", "x-amz-object-lock-retain-until-date",
    ]),
    (Needs(Feature::Tags, "Tags are"), &["x-amz-tagging"]),
    (Needs(Feature::WebsiteRedirect, "A website redirect in this operation is"), &["x-amz-website-redirect-location"]),
    (Checked(bucket_lock), &["x-amz-bucket-object-lock-enabled"]),
    (Checked(canned_acl), &["x-amz-acl"]),
    (Checked(encryption), &["x-amz-server-side-encryption*"]),
    (Checked(expected_owner), &["x-amz-expected-bucket-owner", "x-amz-source-expected-bucket-owner"]),
    (Checked(forced_delete), &["x-minio-force-delete"]),
    (Checked(grant), &["x-amz-grant-*"]),
    (Checked(object_ownership), &["x-amz-object-ownership"]),
    (Checked(snowball), &["x-amz-meta-snowball-auto-extract"]),
    (Checked(storage_class), &["x-amz-storage-class"]),
    (Checked(tagging_directive), &["x-amz-tagging-directive"]),
    (Checked(unknown_lock), &["x-amz-object-lock-*"]),
    // Hamster has one account, no annotations and no bills, and asks for no confirmations.
    (Harmless, &[
        "x-amz-annotation-directive", "x-amz-bucket-namespace", "x-amz-bucket-object-lock-token", "x-amz-client-token",
        "x-amz-confirm-remove-self-bucket-access", "x-amz-object-annotation-directive", "x-amz-request-payer",
        "x-amz-skip-destination-validation",
    ]),
    // Response headers, which clients repeat when they copy an object.
    (Harmless, &["x-amz-replication-status", "x-amz-tagging-count"]),
    (Refused("Annotations are"), &["x-amz-object-if-match"]),
    (Refused("Appending is"), &["x-amz-write-offset-bytes"]),
    (Refused("Conditions on size and time are"), &[
        "x-amz-if-match-initiated-time", "x-amz-if-match-last-modified-time", "x-amz-if-match-size",
    ]),
    (Refused("Directory buckets are"), &["x-amz-create-session-mode", "x-amz-s3session-token"]),
    (Refused("Event holds are"), &["x-amz-object-lock-event-hold*"]),
    (Refused("Multi-factor authentication is"), &["x-amz-mfa"]),
    (Refused("Object Lambda is"), &["x-amz-fwd-*", "x-amz-request-route", "x-amz-request-token"]),
    (Refused("Renaming is"), &["x-amz-rename-source*"]),
    (Refused("This extension of MinIO is"), &["x-minio-*"]),
];

/// The query parameters.
#[rustfmt::skip]
const PARAMETERS: &[Row] = &[
    // Presigned URLs.
    (Served, &[
        "AWSAccessKeyId", "Expires", "Signature", "X-Amz-Algorithm", "X-Amz-Credential", "X-Amz-Date", "X-Amz-Expires",
        "X-Amz-Security-Token", "X-Amz-Signature", "X-Amz-SignedHeaders",
    ]),
    // Objects.
    (Served, &[
        "partNumber", "response-cache-control", "response-content-disposition", "response-content-encoding",
        "response-content-language", "response-content-type", "response-expires", "uploadId", "versionId",
    ]),
    // Listing and listening.
    (Served, &[
        "bucket-region", "continuation-token", "delimiter", "encoding-type", "fetch-owner", "key-marker", "list-type",
        "marker", "max-buckets", "max-keys", "max-parts", "max-uploads", "part-number-marker", "ping", "prefix",
        "start-after", "suffix", "upload-id-marker", "version-id-marker",
    ]),
    (Checked(listed_metadata), &["metadata"]),
    // A sorted listing satisfies `unsorted`, and clients do not rely on the update time of the lifecycle rules.
    (Harmless, &["unsorted", "withUpdatedAt"]),
    // These have a meaning only together with a parameter or an operation that is refused anyway.
    (Harmless, &[
        "annotation-prefix", "arn", "generate", "max-annotation-results", "max-directory-buckets", "node",
        "older-than", "reset-id", "select-type", "status",
    ]),
    // Most of these select an operation at MinIO. If they were ignored, the request would be mistaken for CreateBucket
    // or DeleteBucket.
    (Refused("This extension of MinIO is"), &[
        "lambdaArn", "minio-inventory", "qos", "qos-metrics", "replication-check", "replication-metrics",
        "replication-reset*", "x-minio-*",
    ]),
];

static HEADER_INDEX: LazyLock<Index> = LazyLock::new(|| Index::of(HEADERS));
static PARAMETER_INDEX: LazyLock<Index> = LazyLock::new(|| Index::of(PARAMETERS));

/// Checks a request's headers and parameters against the table. `owner` is the single owner of all
/// buckets. The [routine headers](crate::http::head::ROUTINE_HEADERS) are not looked up.
///
/// # Errors
/// Returns NotImplemented for a feature that Hamster or the operation does not support, and a client error for an
/// invalid value.
pub fn check(head: &RequestHead, operation: Operation, owner: Owner<'_>) -> S3Result<()> {
    let check_one = |index: &Index, name: &[u8], value: &[u8]| {
        let input = Input {
            name,
            value,
            head,
            operation,
            owner,
        };
        match index.find(name) {
            None | Some(Served | Harmless) => Ok(()),
            Some(Refused(what)) => Err(input.not_implemented(what)),
            Some(Needs(feature, what)) => input.require(feature, what),
            Some(Checked(rule)) => rule(&input),
        }
    };

    for (name, value) in head.lower_feature_headers() {
        check_one(&HEADER_INDEX, name, value)?;
    }
    for (name, value) in head.query().pairs() {
        // A name with a broken escape cannot be in the table.
        if let Ok(name) = uri::decode(name, Plus::Space) {
            check_one(&PARAMETER_INDEX, &name, value)?;
        }
    }
    Ok(())
}

/// Finds the treatment of a name.
#[derive(Default)]
struct Index {
    names: HashMap<&'static [u8], Treatment, FixedState>,
    /// Sorted with the longest prefix first.
    prefixes: Vec<(&'static [u8], Treatment)>,
}

impl Index {
    fn of(rows: &[Row]) -> Index {
        let mut index = Index::default();
        for &(treatment, names) in rows {
            for &name in names {
                if let Some(prefix) = name.strip_suffix('*') {
                    index.prefixes.push((prefix.as_bytes(), treatment));
                } else {
                    let earlier = index.names.insert(name.as_bytes(), treatment);
                    debug_assert!(earlier.is_none(), "{name} is in two rows");
                }
            }
        }

        index
            .prefixes
            .sort_by_key(|(prefix, _)| std::cmp::Reverse(prefix.len()));
        index
    }

    fn find(&self, name: &[u8]) -> Option<Treatment> {
        if let Some(treatment) = self.names.get(name) {
            return Some(*treatment);
        }
        self.prefixes
            .iter()
            .find(|(prefix, _)| name.starts_with(prefix))
            .map(|(_, treatment)| *treatment)
    }
}

/// A header or a parameter of a request.
struct Input<'a> {
    name: &'a [u8],
    /// The value of a parameter is still encoded.
    value: &'a [u8],
    head: &'a RequestHead,
    operation: Operation,
    owner: Owner<'a>,
}

impl Input<'_> {
    fn supports(&self, feature: Feature) -> bool {
        // A form describes its object in its fields, so its HTTP headers must not ask for any feature.
        self.operation != Operation::PostObject && self.operation.row().features.contains(&feature)
    }

    /// Fails unless the operation supports a feature. `what` begins the error's message.
    fn require(&self, feature: Feature, what: &str) -> S3Result<()> {
        if self.supports(feature) {
            Ok(())
        } else {
            Err(self.not_implemented(what))
        }
    }

    fn not_implemented(&self, what: &str) -> S3Error {
        let name = String::from_utf8_lossy(self.name);
        Code::NotImplemented
            .with(format!("{what} not implemented ({name})."))
            .field("Header", name)
    }

    fn invalid(&self) -> S3Error {
        Code::InvalidArgument.field("ArgumentName", String::from_utf8_lossy(self.name))
    }

    fn is_false(&self) -> bool {
        self.value.eq_ignore_ascii_case(b"false")
    }
}

fn bucket_lock(input: &Input<'_>) -> S3Result<()> {
    if input.is_false() {
        return Ok(());
    }
    if !input.value.eq_ignore_ascii_case(b"true") {
        return Err(input.invalid());
    }
    input.require(
        Feature::BucketLock,
        "Enabling Object Lock in this operation is",
    )
}

fn canned_acl(input: &Input<'_>) -> S3Result<()> {
    if input.supports(Feature::Acl) {
        return Ok(());
    }
    match input.value {
        b"" | b"private" | b"bucket-owner-full-control" => Ok(()),
        b"public-read"
        | b"public-read-write"
        | b"authenticated-read"
        | b"aws-exec-read"
        | b"bucket-owner-read"
        | b"log-delivery-write" => Err(Code::AccessControlListNotSupported.into()),
        _ => Err(input.invalid()),
    }
}

/// Checks only that the operation supports encryption. The handlers reject the headers and values of KMS.
fn encryption(input: &Input<'_>) -> S3Result<()> {
    if input.supports(Feature::Encryption) {
        return Ok(());
    }
    Err(Code::InvalidArgument
        .with("x-amz-server-side-encryption header is not supported for this operation.")
        .field("ArgumentName", "x-amz-server-side-encryption"))
}

/// Accepts the owner's twelve-digit account id or canonical user id.
fn expected_owner(input: &Input<'_>) -> S3Result<()> {
    let expected = input.value;
    if expected == input.owner.account_id.as_bytes() || expected == input.owner.id.as_bytes() {
        return Ok(());
    }
    let is_account_id = expected.len() == 12 && expected.iter().all(u8::is_ascii_digit);
    if is_account_id {
        Err(Code::AccessDenied.into())
    } else {
        let code = Code::InvalidBucketOwnerAWSAccountID;
        Err(code.with(format!(
            "{} [{}]",
            code.message(),
            String::from_utf8_lossy(expected)
        )))
    }
}

/// With this header, MinIO deletes everything under a prefix or in a bucket. DeleteBucket can ignore it, because that
/// operation fails anyway unless the bucket is empty.
fn forced_delete(input: &Input<'_>) -> S3Result<()> {
    if input.is_false() || input.operation == Operation::DeleteBucket {
        return Ok(());
    }
    Err(input.not_implemented("Delete each object: MinIO's forced delete of a prefix is"))
}

fn grant(input: &Input<'_>) -> S3Result<()> {
    if input.supports(Feature::Acl) {
        return Ok(());
    }
    Err(Code::AccessControlListNotSupported.into())
}

fn listed_metadata(input: &Input<'_>) -> S3Result<()> {
    if input.is_false() || input.operation != Operation::ListObjects {
        return Ok(());
    }
    Err(input.not_implemented("Use ListObjectsV2: metadata in ListObjects is"))
}

fn object_ownership(input: &Input<'_>) -> S3Result<()> {
    if input.value == b"BucketOwnerEnforced" {
        return Ok(());
    }
    input.require(
        Feature::ObjectOwnership,
        "Object ownership in this operation is",
    )
}

/// With this header, MinIO unpacks the archive in a PutObject. Hamster rejects that, but an object that already has
/// this metadata can still be copied, imported and replicated.
fn snowball(input: &Input<'_>) -> S3Result<()> {
    let is_transfer = [crate::IMPORT_HEADER, crate::REPLICA_HEADER]
        .iter()
        .any(|name| input.head.header(name).is_some());
    if input.is_false() || input.operation != Operation::PutObject || is_transfer {
        return Ok(());
    }
    Err(input.not_implemented("Upload each object: MinIO's unpacking of an archive is"))
}

fn storage_class(input: &Input<'_>) -> S3Result<()> {
    storage_class_named(input.value)?;
    Ok(())
}

/// Only a copy has a tagging directive, but `mc cp --preserve` sends the value ACCESS with every
/// download.
fn tagging_directive(input: &Input<'_>) -> S3Result<()> {
    if input.value != b"REPLACE" {
        return Ok(());
    }
    input.require(Feature::Tags, "Tags are")
}

fn unknown_lock(input: &Input<'_>) -> S3Result<()> {
    Err(Code::InvalidArgument.with(format!(
        "{} is not a valid Object Lock header.",
        String::from_utf8_lossy(input.name)
    )))
}
