//! Adds to an error the fields that AWS sends with its code, such as `BucketName`, `Key` and `Condition`.
//!
//! The error of every handler passes through [`Exchange::add_error_fields`]. So does the error of a
//! [derived](Exchange::derive) request, such as the PutObject that a POST form describes. An error therefore has the
//! same fields whether an early check raised it, or the Raft command was rejected after a concurrent write.
//!
//! If a field's value cannot be taken from the request, such as the key of a copy's source, the handler sets the field
//! itself. A field that is already set is never replaced.
//!
//! Source: the responses of AWS that LocalStack has recorded (`tests/aws/services/s3/*.snapshot.json`).

use super::Exchange;
use crate::error::{Code, S3Error};
use crate::http::head::RequestHead;
use crate::request::condition::Conditions;
use crate::route::Route;

/// The headers and parameters whose values an InvalidArgument repeats. Others may be secret.
const SHOWN_ARGUMENTS: [&str; 14] = [
    "encoding-type",
    "list-type",
    "part-number-marker",
    "upload-id-marker",
    "version-id-marker",
    "x-amz-acl",
    "x-amz-content-sha256",
    "x-amz-copy-source",
    "x-amz-copy-source-range",
    "x-amz-object-lock-legal-hold",
    "x-amz-object-lock-mode",
    "x-amz-object-lock-retain-until-date",
    "x-amz-server-side-encryption",
    "x-amz-tagging",
];
/// The maximum number of characters of a request's value that a field repeats. The longest key fits.
const VALUE_CHARS_MAX: usize = 2048;

impl Exchange<'_, '_> {
    /// Adds the fields that belong to the error's code, unless the error already has them.
    #[cold]
    pub(crate) fn add_error_fields(&self, error: S3Error) -> S3Error {
        add_fields(error, self.head, &self.route)
    }
}

/// A field whose value can be taken from the request.
#[derive(Clone, Copy)]
enum Field {
    ArgumentValue,
    BucketName,
    Condition,
    ContentMd5,
    Key,
    Method,
    RangeRequested,
    UploadId,
    VersionId,
}

impl Field {
    fn all_of(code: Code) -> &'static [Field] {
        match code {
            Code::BucketAlreadyExists
            | Code::BucketAlreadyOwnedByYou
            | Code::BucketNotEmpty
            | Code::InvalidBucketName
            | Code::NoSuchBucket
            | Code::NoSuchBucketPolicy
            | Code::NoSuchCORSConfiguration
            | Code::NoSuchLifecycleConfiguration
            | Code::NoSuchPublicAccessBlockConfiguration
            | Code::NoSuchTagSet
            | Code::NoSuchWebsiteConfiguration
            | Code::ObjectLockConfigurationNotFoundError
            | Code::OwnershipControlsNotFoundError
            | Code::ReplicationConfigurationNotFoundError
            | Code::ServerSideEncryptionConfigurationNotFoundError => &[Field::BucketName],
            Code::ConditionalRequestConflict => &[Field::Condition, Field::Key],
            Code::InvalidArgument => &[Field::ArgumentValue],
            Code::InvalidDigest => &[Field::ContentMd5],
            Code::InvalidPart | Code::InvalidPartOrder | Code::NoSuchUpload => &[Field::UploadId],
            Code::InvalidRange => &[Field::RangeRequested],
            Code::MethodNotAllowed => &[Field::Method],
            Code::NoSuchKey => &[Field::Key],
            Code::NoSuchVersion => &[Field::Key, Field::VersionId],
            Code::PreconditionFailed => &[Field::Condition],
            _ => &[],
        }
    }

    fn name(self) -> &'static str {
        match self {
            Field::ArgumentValue => "ArgumentValue",
            Field::BucketName => "BucketName",
            Field::Condition => "Condition",
            Field::ContentMd5 => "Content-MD5",
            Field::Key => "Key",
            Field::Method => "Method",
            Field::RangeRequested => "RangeRequested",
            Field::UploadId => "UploadId",
            Field::VersionId => "VersionId",
        }
    }

    fn value(self, error: &S3Error, head: &RequestHead, route: &Route) -> Option<String> {
        match self {
            Field::ArgumentValue => {
                let name = error.field_value("ArgumentName");
                let name = name.filter(|name| SHOWN_ARGUMENTS.contains(name))?;
                header(head, name).or_else(|| parameter(head, name))
            }
            Field::BucketName => route.bucket.as_ref().map(|name| name.as_str().to_owned()),
            Field::Condition => write_condition(head).map(str::to_owned),
            Field::ContentMd5 => header(head, "content-md5"),
            Field::Key => route.key.as_ref().map(|key| key.as_str().to_owned()),
            Field::Method => Some(shown(head.method_text())),
            Field::RangeRequested => header(head, "range"),
            Field::UploadId => parameter(head, "uploadId"),
            Field::VersionId => parameter(head, "versionId"),
        }
    }
}

fn add_fields(mut error: S3Error, head: &RequestHead, route: &Route) -> S3Error {
    for field in Field::all_of(error.code()) {
        if error.field_value(field.name()).is_none()
            && let Some(value) = field.value(&error, head, route)
        {
            error = error.field(field.name(), value);
        }
    }
    error
}

/// Returns the name of the header whose condition made apply reject a write. For imports and replicas, that is the
/// import or replica header.
fn write_condition(head: &RequestHead) -> Option<&'static str> {
    Conditions::from_head(head).refused_at_commit().or_else(|| {
        [crate::REPLICA_HEADER, crate::IMPORT_HEADER]
            .into_iter()
            .find(|name| head.header(name).is_some())
    })
}

fn header(head: &RequestHead, name: &str) -> Option<String> {
    head.header(name).map(shown)
}

/// Returns the value of a query parameter. A parameter that cannot be decoded is left out, because the request has
/// already failed.
fn parameter(head: &RequestHead, name: &str) -> Option<String> {
    let value = head.query().get(name).ok()??;
    Some(shown(value.as_bytes()))
}

fn shown(value: &[u8]) -> String {
    let text = String::from_utf8_lossy(value);
    text.chars().take(VALUE_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::head;

    /// Returns the fields of the error of a PUT of `/bucket/k` with these header lines.
    fn fields(error: impl Into<S3Error>, headers: &str) -> Vec<String> {
        let mut path = RequestHead::new();
        path.parse(b"PUT /bucket/k HTTP/1.0\r\n\r\n").unwrap();
        let route = Route::of(&path, &[]).unwrap();

        let error = add_fields(error.into(), &head(headers), &route);
        error
            .fields()
            .map(|(name, value)| format!("{name}={value}"))
            .collect()
    }

    #[test]
    fn a_refusal_by_apply_names_the_condition_that_has_failed() {
        for (headers, condition) in [
            ("If-Match: a\r\n", "If-Match"),
            ("If-None-Match: *\r\n", "If-None-Match"),
            ("If-Match: a\r\nIf-None-Match: b\r\n", "If-Match"),
            ("If-Match: a\r\nIf-None-Match: *\r\n", "If-None-Match"),
            ("If-Match: *\r\nIf-None-Match: b\r\n", "If-None-Match"),
            ("x-amz-hamster-import: null\r\n", "x-amz-hamster-import"),
        ] {
            let expected = format!("Condition={condition}");
            assert_eq!(fields(Code::PreconditionFailed, headers), [expected]);
        }
    }

    #[test]
    fn a_field_that_the_handler_has_set_stays() {
        assert_eq!(fields(Code::NoSuchKey, ""), ["Key=k"]);
        let of_source = Code::NoSuchKey.field("Key", "source");
        assert_eq!(fields(of_source, ""), ["Key=source"]);
    }

    #[test]
    fn an_argument_that_may_be_secret_is_not_repeated() {
        let error = Code::InvalidArgument.field("ArgumentName", "x-amz-security-token");
        assert_eq!(
            fields(error, "x-amz-security-token: T\r\n"),
            ["ArgumentName=x-amz-security-token"]
        );
    }
}
