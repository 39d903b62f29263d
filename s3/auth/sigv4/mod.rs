//! AWS Signature Version 4 (AWS, "Authenticating Requests (AWS Signature Version 4)"): verifies who
//! sent a request and determines how its body must be checked.
//!
//! Guarantee: a non-anonymous principal is returned only for a request whose signature covers its
//! method, path, query, host and every `x-amz-*` header, and was made within the last 15 minutes
//! (or within the lifetime of a presigned URL). Signatures are compared in constant time. The
//! caller must check the body as [`PayloadMode`] specifies. Only [`Verifier::verify`] and
//! [`Verifier::verify_form`] also accept [version 2](super::sigv2), which covers less.
//!
//! There is one [`Verifier`] per core. It keeps scratch space and the signing keys of the day, so
//! that in steady state a verification costs one SHA-256 and one HMAC and allocates only to sort a
//! query.

pub mod canonical;
pub mod chunks;
mod form;
pub(super) mod header;
pub mod keys;
mod mismatch;
mod query;

use std::borrow::Cow;

use canonical::Variant;
use keys::{Credentials, Secret, SigningKey, SigningKeyCache};
use raft::metadata::KeyTable;
use raft::state::record::Bytes16;
use sha2::{Digest, Sha256};

use super::identities::{Identities, Signer};
use super::sigv2;
use crate::error::{Code, S3Error};
use crate::http::head::RequestHead;
use crate::iam::principal::Principal;

/// The maximum clock skew between a request's timestamp and this node's clock.
pub const SKEW_SECONDS_MAX: u64 = 15 * 60;
/// The longest lifetime of a presigned URL: seven days.
pub const EXPIRES_SECONDS_MAX: u64 = 604_800;
/// The maximum length of a region's name, in bytes.
pub const REGION_BYTES_MAX: usize = 64;
/// The name of the signature algorithm.
pub const ALGORITHM: &str = "AWS4-HMAC-SHA256";

/// The result of verifying a request.
#[derive(Debug)]
pub struct Verified {
    /// Who sent the request.
    pub principal: Principal,
    /// How the body must be checked.
    pub payload: PayloadMode,
    /// The properties of the request's signature; `None` if the request is unsigned.
    pub signature: Option<Signature>,
}

impl Verified {
    /// The result for a request without a signature.
    pub fn anonymous(payload: PayloadMode) -> Verified {
        Verified {
            principal: Principal::Anonymous,
            payload,
            signature: None,
        }
    }
}

/// The properties of a signature that policies can test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Signature {
    /// Where in the request the signature is.
    pub auth_type: AuthType,
    /// The scheme of the signature.
    pub version: Version,
    /// When the request was signed, in seconds since 1970; `None` for a URL or a form of version 2.
    pub signed_s: Option<u64>,
}

impl Signature {
    /// The value of the condition key `s3:signatureversion`.
    pub fn version_name(self) -> &'static str {
        match self.version {
            Version::V2 => "AWS",
            Version::V4 => ALGORITHM,
        }
    }

    /// The signature's age in milliseconds. A signature that does not state its time counts as made in 1970.
    pub fn age_ms(self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.signed_s.unwrap_or(0) * 1000)
    }
}

/// A signature scheme of AWS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Version {
    /// Signature Version 2.
    V2,
    /// Signature Version 4.
    V4,
}

/// The part of a request that carries its signature.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuthType {
    /// The Authorization header.
    Header,
    /// The query of a presigned URL.
    Query,
    /// The fields of an upload form.
    Form,
}

impl AuthType {
    /// The value of the condition key `s3:authType`.
    pub fn name(self) -> &'static str {
        match self {
            AuthType::Header => "REST-HEADER",
            AuthType::Query => "REST-QUERY-STRING",
            AuthType::Form => "POST",
        }
    }
}

/// How the body of a request is framed and verified.
#[derive(Debug)]
pub enum PayloadMode {
    /// Not covered by the signature.
    Unsigned,
    /// The body must have this SHA-256.
    Signed([u8; 32]),
    /// aws-chunked; the signatures of the chunks, and of any trailers, form a chain.
    SignedChunks {
        /// The chain, starting at the request's own signature.
        chain: Box<chunks::ChunkVerifier>,
        /// Whether signed trailers follow.
        trailer: bool,
    },
    /// aws-chunked with trailers, unsigned.
    UnsignedTrailer,
}

/// The `x-amz-content-sha256` of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ContentSha256 {
    Unsigned,
    Hash([u8; 32]),
    Chunks { trailer: bool },
    UnsignedTrailer,
}

impl ContentSha256 {
    fn parse(text: &[u8]) -> Result<ContentSha256, S3Error> {
        match text {
            b"UNSIGNED-PAYLOAD" => Ok(ContentSha256::Unsigned),
            b"STREAMING-AWS4-HMAC-SHA256-PAYLOAD" => Ok(ContentSha256::Chunks { trailer: false }),
            b"STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER" => {
                Ok(ContentSha256::Chunks { trailer: true })
            }
            b"STREAMING-UNSIGNED-PAYLOAD-TRAILER" => Ok(ContentSha256::UnsignedTrailer),
            _ if text.starts_with(b"STREAMING-") => Err(Code::NotImplemented.with(
                "The only streaming signatures implemented are AWS4-HMAC-SHA256, not ECDSA or \
                 events.",
            )),
            _ => match hex32(text) {
                Some(hash) => Ok(ContentSha256::Hash(hash)),
                None => Err(invalid_content_sha256()),
            },
        }
    }
}

fn invalid_content_sha256() -> S3Error {
    Code::InvalidArgument
        .with(
            "x-amz-content-sha256 must be UNSIGNED-PAYLOAD, STREAMING-UNSIGNED-PAYLOAD-TRAILER, \
             STREAMING-AWS4-HMAC-SHA256-PAYLOAD, STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER or a \
             valid sha256 value.",
        )
        .field("ArgumentName", "x-amz-content-sha256")
}

/// The parts of a signature to verify, from the header or from the query.
struct Claim<'a> {
    /// `access-key/day/region/service/aws4_request`.
    scope: Scope<'a>,
    /// `YYYYMMDDTHHMMSSZ`.
    timestamp: &'a [u8],
    /// The same time, in seconds since 1970.
    signed_s: u64,
    /// The names of the signed headers, in lower case.
    signed_headers: Cow<'a, [u8]>,
    signature: [u8; 32],
    /// The payload hash as it appears in the canonical request.
    payload_text: &'a [u8],
    presigned: bool,
    /// The session token.
    token: Option<&'a [u8]>,
    /// The service that the request is for, such as `s3`.
    service: &'static str,
}

/// A credential scope.
struct Scope<'a> {
    access_key: &'a str,
    day: &'a str,
    region: &'a str,
    service: &'a str,
}

/// Verifies requests against credentials. There is one per core.
pub struct Verifier {
    region: String,
    /// Whether a request may be signed for any region, and not only for `region`.
    pub accepts_any_region: bool,
    /// The credentials that may sign.
    pub identities: Identities,
    keys: SigningKeyCache,
    scratch: Vec<u8>,
}

impl Verifier {
    /// Creates a verifier for the region of this endpoint, which knows only the root credentials.
    pub fn new(region: impl Into<String>, credentials: Credentials) -> Verifier {
        Verifier::with_keys(region, credentials, KeyTable::default())
    }

    /// Creates a verifier that also knows the access keys.
    pub fn with_keys(
        region: impl Into<String>,
        credentials: Credentials,
        keys: KeyTable,
    ) -> Verifier {
        let identities = Identities::new(credentials, keys);
        Verifier {
            region: region.into(),
            accepts_any_region: false,
            identities,
            keys: SigningKeyCache::default(),
            scratch: Vec::new(),
        }
    }

    /// The region of this endpoint.
    pub fn region(&self) -> &str {
        &self.region
    }

    /// Verifies a request. `host_bucket` is the bucket of a virtual-hosted request; `now_s` is Unix
    /// time in seconds.
    pub fn verify(
        &mut self,
        head: &RequestHead,
        host_bucket: Option<&str>,
        now_s: u64,
    ) -> Result<Verified, S3Error> {
        if let Some(roots) = self.identities.refresh() {
            self.keys.retain_current(roots);
        }

        let is_v4_presigned =
            head.query().has("X-Amz-Algorithm") || head.query().has("X-Amz-Signature");
        let is_v2_presigned =
            !is_v4_presigned && head.query().has("AWSAccessKeyId") && head.query().has("Signature");

        let mut authorizations = head.header_all("authorization");
        match (authorizations.next(), is_v4_presigned || is_v2_presigned) {
            (Some(_), true) => Err(Code::InvalidArgument
                .with(
                    "Only one auth mechanism allowed; only the X-Amz-Algorithm query parameter, \
                     Signature query string parameter or the Authorization header should be specified",
                )
                .field("ArgumentName", "Authorization")),
            (Some(_), false) if authorizations.next().is_some() => {
                Err(Code::AuthorizationHeaderMalformed
                    .with("There is more than one Authorization header."))
            }
            (Some(authorization), false) => {
                let Some(claim) = authorization.strip_prefix(b"AWS ") else {
                    return self.verify_header(head, authorization, None, now_s);
                };
                let (principal, signed_s) =
                    sigv2::verify_header(head, claim, host_bucket, &mut self.identities, now_s)?;
                signed_with_version_2(head, principal, AuthType::Header, Some(signed_s))
            }
            (None, _) if is_v4_presigned => self.verify_query(head, now_s),
            (None, true) => {
                let principal =
                    sigv2::verify_query(head, host_bucket, &mut self.identities, now_s)?;
                signed_with_version_2(head, principal, AuthType::Query, None)
            }
            (None, false) => Ok(Verified::anonymous(payload_without_version_4(head)?)),
        }
    }

    /// Verifies a request to a service other than S3, such as `sts`, whose signature covers the
    /// SHA-256 of its body.
    pub fn verify_service(
        &mut self,
        service: &'static str,
        head: &RequestHead,
        body: &[u8],
        now_s: u64,
    ) -> Result<Verified, S3Error> {
        let authorization = head
            .header("authorization")
            .ok_or(Code::MissingAuthenticationToken)?;
        let body_hash = hex64(&Sha256::digest(body).into());
        self.verify_header(head, authorization, Some((service, &body_hash)), now_s)
    }

    /// Verifies the credentials of a console session: an access key id, its secret and, for temporary credentials, the
    /// session token.
    pub fn verify_secret(
        &mut self,
        access_key: &str,
        claimed: &Secret,
        token: Option<&str>,
        now_s: u64,
    ) -> Result<Verified, S3Error> {
        let Signer { secret, principal } =
            self.identities
                .find(access_key, token.map(str::as_bytes), now_s)?;
        if !secret.equals(claimed) {
            return Err(Code::SignatureDoesNotMatch.into());
        }
        Ok(Verified {
            principal,
            payload: PayloadMode::Unsigned,
            signature: None,
        })
    }

    /// Checks that a scope has the same day as `timestamp`, an accepted region, and the given service. `timestamp` must
    /// already have been validated.
    fn check_scope(
        &self,
        scope: &Scope<'_>,
        timestamp: &[u8],
        service: &str,
        error_code: Code,
    ) -> Result<(), S3Error> {
        if scope.day.as_bytes() != &timestamp[..8] {
            if error_code == Code::AuthorizationHeaderMalformed {
                let fault = "Invalid credential date. Date is not the same as X-Amz-Date.";
                return Err(malformed_credential(error_code, fault));
            }
            return Err(error_code.with(format!(
                "Invalid credential date \"{}\". This date is not the same as X-Amz-Date.",
                scope.day
            )));
        }

        // Clients sign requests to the other services with their default region, or with none, so check the region only
        // for S3.
        if service == "s3" && !self.accepts_region(scope.region) {
            let fault = format!(
                "the region '{}' is wrong; expecting '{}'",
                scope.region, self.region
            );
            return Err(
                malformed_credential(error_code, &fault).field("Region", self.region.clone())
            );
        }

        if scope.service != service {
            let fault = format!(
                "incorrect service \"{}\". This endpoint belongs to \"{service}\".",
                scope.service
            );
            return Err(malformed_credential(error_code, &fault));
        }
        Ok(())
    }

    fn accepts_region(&self, region: &str) -> bool {
        region == self.region || (self.accepts_any_region && region.len() <= REGION_BYTES_MAX)
    }

    /// Checks the scope and signature of a claim whose time has been checked.
    fn check(
        &mut self,
        head: &RequestHead,
        claim: &Claim<'_>,
        content: ContentSha256,
        now_s: u64,
    ) -> Result<Verified, S3Error> {
        let (error_code, auth_type) = if claim.presigned {
            (Code::AuthorizationQueryParametersError, AuthType::Query)
        } else {
            (Code::AuthorizationHeaderMalformed, AuthType::Header)
        };

        let scope = &claim.scope;
        self.check_scope(scope, claim.timestamp, claim.service, error_code)?;
        canonical::check_signed_headers(head, &claim.signed_headers, claim.presigned)?;
        self.write_canonical_request(head, claim, Variant::Standard)?;

        let Signer { secret, principal } =
            self.identities.find(scope.access_key, claim.token, now_s)?;
        // Only the keys for S3 are cached.
        let key = match principal.access_key() {
            Some(access_key) if claim.service == "s3" => {
                self.keys.get(access_key, &secret, scope.day, scope.region)
            }
            _ => SigningKey::derive_for(&secret, scope.day, scope.region, claim.service),
        };

        // If the signature does not match, the client may have built the canonical request by other rules.
        if let Err(mismatch) = self.check_signature(head, claim, &key) {
            let Some(variant) = Variant::alternative(head, &claim.signed_headers) else {
                return Err(mismatch);
            };
            self.write_canonical_request(head, claim, variant)?;
            self.check_signature(head, claim, &key)
                .map_err(|_| mismatch)?;
        }

        let signature = Some(Signature {
            auth_type,
            version: Version::V4,
            signed_s: Some(claim.signed_s),
        });
        Ok(Verified {
            principal,
            payload: Verifier::payload_mode(content, key, claim),
            signature,
        })
    }

    /// Replaces the contents of the scratch space with the canonical request.
    fn write_canonical_request(
        &mut self,
        head: &RequestHead,
        claim: &Claim<'_>,
        variant: Variant,
    ) -> Result<(), S3Error> {
        self.scratch.clear();
        canonical::request(
            head,
            &claim.signed_headers,
            claim.payload_text,
            claim.presigned,
            variant,
            &mut self.scratch,
        )
    }

    /// Checks the signature of the canonical request that is in the scratch space.
    fn check_signature(
        &mut self,
        head: &RequestHead,
        claim: &Claim<'_>,
        key: &SigningKey,
    ) -> Result<(), S3Error> {
        let scope = &claim.scope;
        let hash: [u8; 32] = Sha256::digest(&self.scratch).into();
        let canonical_bytes = self.scratch.len();

        // Append the string to sign to the scratch space: one update of the MAC is much cheaper than one for each
        // piece.
        let text = &mut self.scratch;
        text.extend_from_slice(b"AWS4-HMAC-SHA256\n");
        text.extend_from_slice(claim.timestamp);
        text.push(b'\n');
        for part in [scope.day, scope.region, claim.service] {
            text.extend_from_slice(part.as_bytes());
            text.push(b'/');
        }
        text.extend_from_slice(b"aws4_request\n");
        text.extend_from_slice(&hex64(&hash));

        let (canonical_request, string_to_sign) = text.split_at(canonical_bytes);
        let mut mac = key.mac();
        keys::update(&mut mac, &[string_to_sign]);
        if !keys::matches(mac, &claim.signature) {
            return Err(mismatch::error(head, claim, canonical_request, &hash));
        }
        Ok(())
    }

    /// Returns the payload mode for this `x-amz-content-sha256`.
    fn payload_mode(content: ContentSha256, key: SigningKey, claim: &Claim<'_>) -> PayloadMode {
        match content {
            ContentSha256::Unsigned => PayloadMode::Unsigned,
            ContentSha256::Hash(hash) => PayloadMode::Signed(hash),
            ContentSha256::UnsignedTrailer => PayloadMode::UnsignedTrailer,
            ContentSha256::Chunks { trailer } => {
                let chain = chunks::ChunkVerifier::new(
                    key,
                    claim.timestamp,
                    claim.scope.region,
                    claim.signature,
                );
                PayloadMode::SignedChunks {
                    chain: Box::new(chain),
                    trailer,
                }
            }
        }
    }
}

/// The result for a request with a valid signature of version 2.
fn signed_with_version_2(
    head: &RequestHead,
    principal: Principal,
    auth_type: AuthType,
    signed_s: Option<u64>,
) -> Result<Verified, S3Error> {
    Ok(Verified {
        principal,
        payload: payload_without_version_4(head)?,
        signature: Some(Signature {
            auth_type,
            version: Version::V2,
            signed_s,
        }),
    })
}

/// Returns the payload mode of a request that is anonymous or signed with version 2. The hash of
/// its body is still checked.
fn payload_without_version_4(head: &RequestHead) -> Result<PayloadMode, S3Error> {
    match head
        .header("x-amz-content-sha256")
        .map(ContentSha256::parse)
        .transpose()?
    {
        None | Some(ContentSha256::Unsigned) => Ok(PayloadMode::Unsigned),
        Some(ContentSha256::Hash(hash)) => Ok(PayloadMode::Signed(hash)),
        Some(ContentSha256::UnsignedTrailer) => Ok(PayloadMode::UnsignedTrailer),
        Some(ContentSha256::Chunks { .. }) => {
            Err(Code::AccessDenied
                .with("Signed chunks need a request that is signed with version 4."))
        }
    }
}

/// Splits `access-key/day/region/service/aws4_request`; the access key itself may contain slashes.
fn scope(credential: &str, error_code: Code) -> Result<Scope<'_>, S3Error> {
    split_scope(credential).ok_or_else(|| {
        malformed_credential(error_code,
            "the Credential is mal-formed; expecting \"<YOUR-AKID>/YYYYMMDD/REGION/SERVICE/aws4_request\".",
        )
    })
}

/// The error for a malformed credential. `error_code` shows whether the credential came from the Authorization header.
fn malformed_credential(error_code: Code, fault: &str) -> S3Error {
    let place = match error_code {
        Code::AuthorizationHeaderMalformed => "The authorization header is malformed",
        _ => "Error parsing the X-Amz-Credential parameter",
    };
    error_code.with(format!("{place}; {fault}"))
}

fn split_scope(credential: &str) -> Option<Scope<'_>> {
    let (rest, terminator) = split_last(credential)?;
    let (rest, service) = split_last(rest)?;
    let (rest, region) = split_last(rest)?;
    let (access_key, day) = split_last(rest)?;
    if terminator != "aws4_request" || access_key.is_empty() {
        return None;
    }
    Some(Scope {
        access_key,
        day,
        region,
        service,
    })
}

/// Splits at the last slash. memchr is several times faster than `str::rsplit_once`.
fn split_last(text: &str) -> Option<(&str, &str)> {
    let slash = memchr::memrchr(b'/', text.as_bytes())?;
    Some((&text[..slash], &text[slash + 1..]))
}

/// Encodes 32 bytes as 64 lower-case hexadecimal digits.
pub fn hex64(bytes: &[u8; 32]) -> [u8; 64] {
    let mut out = [0; 64];
    let (halves, _) = bytes.as_chunks::<16>();
    for (digits, half) in out.as_chunks_mut::<32>().0.iter_mut().zip(halves) {
        *digits = Bytes16::from(*half).hex_digits();
    }
    out
}

/// Decodes 32 bytes from 64 hexadecimal digits. It has no branches, so that the compiler can
/// vectorise it.
pub fn hex32(text: &[u8]) -> Option<[u8; 32]> {
    let digits: &[u8; 64] = text.try_into().ok()?;
    let mut values = [0; 64];
    let mut all_good = true;
    for (value, digit) in values.iter_mut().zip(digits) {
        let number = digit.wrapping_sub(b'0');
        let letter = (digit | 0x20).wrapping_sub(b'a');
        *value = if number < 10 {
            number
        } else {
            letter.wrapping_add(10)
        };
        all_good &= (number < 10) | (letter < 6);
    }

    let mut out = [0; 32];
    for (byte, pair) in out.iter_mut().zip(values.as_chunks::<2>().0) {
        *byte = (pair[0] << 4) | pair[1];
    }
    all_good.then_some(out)
}

#[cfg(test)]
mod tests;
