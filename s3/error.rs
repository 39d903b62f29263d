//! The error type of the S3 front end, and the one table that maps errors to HTTP responses.
//!
//! A [`Code`] is an AWS error code. Its row in the table below gives its category ([`Fault`]), the
//! HTTP status and a default message. An [`S3Error`] is a code with, where needed, a more specific
//! message, the fields that AWS adds to the body of some errors, and headers. No other code in the
//! crate knows the status of a failure.
//!
//! The codes and statuses come from AWS, "Error Responses", "List of Error Codes". The messages do not come from that
//! manual. They are the messages that AWS really sends, with their punctuation and misspellings, because clients match
//! them. LocalStack has recorded most of them (`tests/aws/services/s3/*.snapshot.json`). An error that only Hamster has
//! gets a message of our own.
//!
//! `pipeline/error_fields.rs` adds the fields whose values come from the request.

use engine::io::Instant;

/// The messages of 503 responses that the simulator's clients recognise.
pub mod retry {
    /// Other responses are using the memory that this response needs.
    pub const NO_RESPONSE_MEMORY: &str =
        "The server has no free memory for the response. Try again.";
    /// The write's placement is no longer safe enough.
    pub const DRIVES_CHANGED: &str = "The cluster's drives changed during this write. Try again.";
    /// An operator enabled encryption or rotated the master key during the write.
    pub const KEY_CHANGED: &str =
        "The cluster's encryption key changed during this write. Try again.";
    /// The write may or may not have been committed.
    pub const OUTCOME_UNKNOWN: &str = "The outcome of the write is unknown. Try again.";
}

/// The category of an error, by its cause.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The request is wrong; the same request will fail again.
    Caller,
    /// Authentication or authorisation failed.
    Identity,
    /// The requested resource does not exist.
    NotFound,
    /// The request conflicts with the current state.
    State,
    /// Hamster does not implement this operation.
    Unsupported,
    /// A temporary failure; the same request may succeed later.
    Later,
    /// A failure of this server.
    Server,
}

/// A row of the table of error codes.
struct CodeRow {
    fault: Fault,
    name: &'static str,
    status: u16,
    message: &'static str,
}

macro_rules! codes {
    ($($fault:ident { $($name:ident $status:literal $message:literal,)+ })+) => {
        /// An S3 error code, named as at AWS.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Code {
            $($(#[doc = $message] $name,)+)+
        }

        impl Code {
            /// Every code, in the table's order.
            pub const ALL: &'static [Code] = &[$($(Code::$name,)+)+];

            const fn row(self) -> CodeRow {
                match self {
                    $($(Code::$name => CodeRow {
                        fault: Fault::$fault,
                        name: stringify!($name),
                        status: $status,
                        message: $message,
                    },)+)+
                }
            }
        }
    };
}

codes! {
    Caller {
        AccessControlListNotSupported 400 "The bucket does not allow ACLs",
        AuthorizationHeaderMalformed 400 "The authorization header is malformed.",
        AuthorizationQueryParametersError 400 "The authorization query parameters that you provided are not valid.",
        BadDigest 400 "The Content-MD5 you specified did not match what we received.",
        BadRequest 400 "An error occurred when parsing the HTTP request.",
        EntityTooLarge 400 "Your proposed upload exceeds the maximum allowed size",
        EntityTooSmall 400 "Your proposed upload is smaller than the minimum allowed size",
        ExpiredToken 400 "The provided token has expired.",
        ExpiredTokenException 400 "The web identity token has expired.",
        IllegalLocationConstraintException 400 "The unspecified location constraint is \
             incompatible for the region specific endpoint this request was sent to.",
        IllegalVersioningConfigurationException 400 "The Versioning element must be specified",
        IncompleteBody 400 "You did not provide the number of bytes specified by the Content-Length HTTP header",
        InvalidAction 400 "The security token service does not have this action.",
        InvalidArgument 400 "Invalid Argument",
        InvalidBucketOwnerAWSAccountID 400 "The value of the expected bucket owner parameter must \
             be an AWS Account ID...",
        InvalidTag 400 "The tag provided was not a valid tag.",
        InvalidBucketAclWithObjectOwnership 400 "Bucket cannot have ACLs set with \
             ObjectOwnership's BucketOwnerEnforced setting",
        InvalidBucketName 400 "The specified bucket is not valid.",
        InvalidDigest 400 "The Content-MD5 you specified was invalid.",
        InvalidEncryptionAlgorithmError 400 "The Encryption request you specified is not valid. \
             Supported value: AES256.",
        InvalidIdentityToken 400 "The web identity token is not valid.",
        InvalidObjectState 403 "Restore is not allowed for the object's current storage class",
        InvalidPart 400 "One or more of the specified parts could not be found.  The part may not \
             have been uploaded, or the specified entity tag may not match the part's entity tag.",
        InvalidPartNumber 416 "The requested partnumber is not satisfiable",
        InvalidPartOrder 400 "The list of parts was not in ascending order. Parts must be ordered by part number.",
        InvalidPolicyDocument 400 "The content of the form does not meet the conditions specified \
             in the policy document.",
        InvalidRange 416 "The requested range is not satisfiable",
        InvalidRedirectLocation 400 "The website redirect location must have a prefix of 'http://' \
             or 'https://' or '/'.",
        InvalidRequest 400 "Invalid Request",
        InvalidStorageClass 400 "The storage class you specified is not valid",
        InvalidToken 400 "The provided token is malformed or otherwise invalid.",
        InvalidURI 400 "Couldn't parse the specified URI.",
        KeyTooLongError 400 "Your key is too long",
        MalformedPolicy 400 "Policies must be valid JSON and the first byte must be '{'",
        MalformedPolicyDocument 400 "The session policy is not valid.",
        MalformedPOSTRequest 400 "The body of your POST request is not well-formed multipart/form-data.",
        MalformedTrailerError 400 "The request contained trailing data that was not well-formed or \
             did not conform to our published schema.",
        MalformedXML 400 "The XML you provided was not well-formed or did not validate against our published schema",
        MaxMessageLengthExceeded 400 "Your request was too big.",
        MaxPostPreDataLengthExceededError 400 "Your POST request fields preceeding the upload file was too large.",
        MetadataTooLarge 400 "Your metadata headers exceed the maximum allowed metadata size",
        MethodNotAllowed 405 "The specified method is not allowed against this resource.",
        MissingContentLength 411 "You must provide the Content-Length HTTP header.",
        RequestHeaderSectionTooLarge 400 "Your request header section exceeds the maximum allowed size.",
        RequestTimeout 400 "Your socket connection to the server was not read from or written to \
             within the timeout period. Idle connections will be closed.",
        TooManyBuckets 400 "You have attempted to create more buckets than allowed",
        UnexpectedContent 400 "This request does not support content",
        ValidationError 400 "A parameter is missing or not valid.",
        XAmzContentSHA256Mismatch 400 "The provided 'x-amz-content-sha256' header does not match what was computed.",
    }
    Identity {
        AccessDenied 403 "Access Denied",
        AccessForbidden 403 "The request is forbidden.",
        InvalidAccessKeyId 403 "The AWS Access Key Id you provided does not exist in our records.",
        MissingAuthenticationToken 403 "The request must be signed.",
        RequestTimeTooSkewed 403 "The difference between the request time and the current time is too large.",
        SignatureDoesNotMatch 403 "The request signature we calculated does not match the \
             signature you provided. Check your key and signing method.",
    }
    NotFound {
        NoSuchBucketPolicy 404 "The bucket policy does not exist",
        NoSuchCORSConfiguration 404 "The CORS configuration does not exist",
        NoSuchConfiguration 404 "The specified configuration does not exist.",
        NoSuchEntity 404 "The user, the access key or the policy does not exist.",
        NoSuchLifecycleConfiguration 404 "The lifecycle configuration does not exist",
        NoSuchPublicAccessBlockConfiguration 404 "The public access block configuration was not found",
        NoSuchObjectLockConfiguration 404 "The specified object does not have a ObjectLock configuration",
        NoSuchTagSet 404 "The TagSet does not exist",
        NoSuchWebsiteConfiguration 404 "The specified bucket does not have a website configuration",
        ObjectLockConfigurationNotFoundError 404 "Object Lock configuration does not exist for this bucket",
        OwnershipControlsNotFoundError 404 "The bucket ownership controls were not found",
        ReplicationConfigurationNotFoundError 404 "The replication configuration was not found",
        ServerSideEncryptionConfigurationNotFoundError 404 "The server side encryption configuration was not found",
        NoSuchBucket 404 "The specified bucket does not exist",
        NoSuchKey 404 "The specified key does not exist.",
        NoSuchUpload 404 "The specified upload does not exist. The upload ID may be invalid, or \
             the upload may have been aborted or completed.",
        NoSuchVersion 404 "The specified version does not exist.",
    }
    State {
        BucketAlreadyExists 409 "The requested bucket name is not available. The bucket namespace \
             is shared by all users of the system. Please select a different name and try again.",
        BucketAlreadyOwnedByYou 409 "Your previous request to create the named bucket succeeded \
             and you already own it.",
        BucketNotEmpty 409 "The bucket you tried to delete is not empty",
        ConditionalRequestConflict 409 "The conditional request cannot succeed due to a \
             conflicting operation against this resource.",
        DeleteConflict 409 "The user still has access keys or policies.",
        EntityAlreadyExists 409 "The name of the user is taken.",
        LimitExceeded 409 "There would be too many users or access keys, or the policies would be too large.",
        UnmodifiableEntity 400 "The IAM API cannot change this key.",
        InvalidBucketState 409 "The request is not valid for the current state of the bucket.",
        NotModified 304 "Not Modified",
        PreconditionFailed 412 "At least one of the pre-conditions you specified did not hold",
        QuotaExceeded 403 "The bucket, its tenant or the folder has reached its quota. Delete \
             objects or their versions, abort uploads, or ask an operator to raise it.",
    }
    Unsupported {
        HttpVersionNotSupported 505 "The HTTP version that you used is not supported: use HTTP/1.1.",
        NotImplemented 501 "A header you provided implies functionality that is not implemented",
    }
    Later {
        InsufficientStorage 507 "The store has no room for new data. Delete objects or add capacity, then retry.",
        ServiceUnavailable 503 "Service is unable to handle request.",
        SlowDown 503 "Please reduce your request rate.",
    }
    Server {
        InternalError 500 "We encountered an internal error. Please try again.",
    }
}

impl Code {
    /// AWS's name for the error, as it appears in the body's `<Code>`.
    pub const fn name(self) -> &'static str {
        self.row().name
    }

    /// The HTTP status of the response.
    pub const fn status(self) -> u16 {
        self.row().status
    }

    /// The category of the error.
    pub const fn fault(self) -> Fault {
        self.row().fault
    }

    /// The default message.
    pub const fn message(self) -> &'static str {
        self.row().message
    }

    /// Creates an error with this code and a more specific message than the table's.
    pub fn with(self, message: impl Into<String>) -> S3Error {
        S3Error {
            code: self,
            detail: Some(Box::new(Detail {
                message: Some(message.into()),
                ..Detail::default()
            })),
        }
    }

    /// Creates an error with this code, the table's message and one more field in its body.
    pub fn field(self, name: &'static str, value: impl Into<String>) -> S3Error {
        S3Error::from(self).field(name, value)
    }
}

/// A failed request, as reported to the client. Two words wide, so that `Result`s stay small.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct S3Error {
    code: Code,
    detail: Option<Box<Detail>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct Detail {
    message: Option<String>,
    fields: Vec<(&'static str, String)>,
    headers: Vec<(&'static str, String)>,
    not_before: Option<Instant>,
}

/// The result type of the protocol code.
pub type S3Result<T> = Result<T, S3Error>;

impl S3Error {
    /// The error code.
    pub fn code(&self) -> Code {
        self.code
    }

    /// The HTTP status.
    pub fn status(&self) -> u16 {
        self.code.status()
    }

    /// The message for the client.
    pub fn message(&self) -> &str {
        self.detail
            .as_ref()
            .and_then(|detail| detail.message.as_deref())
            .unwrap_or(self.code.message())
    }

    /// Adds a field to the body, as AWS does for some codes (`Key`, `Region`, `Condition`, ...).
    /// `name` must be an XML name.
    pub fn field(mut self, name: &'static str, value: impl Into<String>) -> S3Error {
        self.detail
            .get_or_insert_default()
            .fields
            .push((name, value.into()));
        self
    }

    /// Logs the error if it is the server's fault.
    pub(crate) fn log_if_internal(&self, request_id: &str) {
        if self.code == Code::InternalError {
            tracing::error!(
                request_id,
                error = self.message(),
                "an S3 request failed with an internal error"
            );
        }
    }

    /// The added fields, in the order in which they were added.
    pub fn fields(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let fields = self.detail.iter().flat_map(|detail| &detail.fields);
        fields.map(|(name, value)| (*name, value.as_str()))
    }

    /// The value of an added field.
    pub fn field_value(&self, name: &str) -> Option<&str> {
        let (_, value) = self.fields().find(|(field, _)| *field == name)?;
        Some(value)
    }

    /// Adds a header to the response: the validators of a 304, the `Content-Range` of a 416, the
    /// `Allow` of a 405.
    pub fn header(mut self, name: &'static str, value: impl Into<String>) -> S3Error {
        self.detail
            .get_or_insert_default()
            .headers
            .push((name, value.into()));
        self
    }

    /// Returns the extra response headers: any added by [`S3Error::header`], and `Retry-After` for
    /// retryable errors.
    pub fn headers(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let retryable = matches!(self.code, Code::SlowDown | Code::ServiceUnavailable);
        let added = self.detail.iter().flat_map(|detail| &detail.headers);
        added
            .map(|(name, value)| (*name, value.as_str()))
            .chain(retryable.then_some(("Retry-After", "1")))
    }

    /// Delays the response until `instant`. The connection waits only after the request has released all its resources.
    pub(crate) fn delayed_until(mut self, instant: Instant) -> S3Error {
        self.detail.get_or_insert_default().not_before = Some(instant);
        self
    }

    /// The instant until which a throttle delays the response.
    pub fn not_before(&self) -> Option<Instant> {
        self.detail.as_ref()?.not_before
    }

    /// Whether the response has a body. A 304 must not have one. The response to a HEAD has no body either, but the
    /// caller must handle that case.
    pub fn has_body(&self) -> bool {
        self.code != Code::NotModified
    }
}

impl From<Code> for S3Error {
    fn from(code: Code) -> S3Error {
        S3Error { code, detail: None }
    }
}

impl std::fmt::Display for S3Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.code.name(), self.message())
    }
}

impl std::error::Error for S3Error {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_has_an_error_status_and_a_message() {
        for code in Code::ALL {
            assert!(code.status() >= 300 && code.status() < 600, "{code:?}");
            assert!(!code.message().is_empty());
            let server = matches!(
                code.fault(),
                Fault::Later | Fault::Server | Fault::Unsupported
            );
            assert_eq!(server, code.status() >= 500, "{code:?}");
        }
    }

    #[test]
    fn temporary_refusals_say_when_to_retry() {
        let headers = |error: S3Error| {
            error
                .headers()
                .map(|(n, v)| format!("{n}: {v}"))
                .collect::<Vec<_>>()
        };
        assert_eq!(headers(Code::SlowDown.into()), ["Retry-After: 1"]);
        assert_eq!(headers(Code::InternalError.into()), [""; 0]);
        let refused = Code::MethodNotAllowed
            .with("no")
            .header("Allow", "DELETE")
            .header("x-amz-delete-marker", "true");
        assert_eq!(
            headers(refused),
            ["Allow: DELETE", "x-amz-delete-marker: true"]
        );
        assert!(std::mem::size_of::<S3Error>() <= 16);
    }
}
