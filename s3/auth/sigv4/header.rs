//! Verifies SigV4 signatures sent in the Authorization header.

use super::{
    ALGORITHM, Claim, ContentSha256, SKEW_SECONDS_MAX, Verified, Verifier, canonical, hex32, scope,
};
use crate::error::{Code, S3Error};
use crate::http::head::RequestHead;
use crate::http::time;

impl Verifier {
    /// Verifies a request by its Authorization header. For a service other than S3, `other_service` holds the name of
    /// the service and the hash of the body in hexadecimal.
    pub(super) fn verify_header(
        &mut self,
        head: &RequestHead,
        authorization: &[u8],
        other_service: Option<(&'static str, &[u8])>,
        now_s: u64,
    ) -> Result<Verified, S3Error> {
        let (credential, signed_headers, signature) = parse_authorization(authorization)?;
        let scope = scope(credential, Code::AuthorizationHeaderMalformed)?;
        let mut date = [0u8; 16];
        let (timestamp, signed_s) = timestamp(head, &mut date, now_s)?;

        let (service, body_hash) = other_service.unzip();
        let payload_text = body_hash
            .or_else(|| head.header("x-amz-content-sha256"))
            .ok_or_else(|| {
                Code::InvalidRequest
                    .with("Missing required header for this request: x-amz-content-sha256")
            })?;
        let content = ContentSha256::parse(payload_text)?;

        let token = head.header("x-amz-security-token");
        let service = service.unwrap_or("s3");
        let claim = Claim {
            scope,
            timestamp,
            signed_s,
            signed_headers: canonical::lower_case(signed_headers),
            signature,
            payload_text,
            presigned: false,
            token,
            service,
        };
        self.check(head, &claim, content, now_s)
    }
}

/// Returns the request time in `x-amz-date` format and in seconds, after checking it against the
/// allowed clock skew.
fn timestamp<'a>(
    head: &'a RequestHead,
    buffer: &'a mut [u8; 16],
    now_s: u64,
) -> Result<(&'a [u8], u64), S3Error> {
    let (text, unix_s) = match head.header("x-amz-date") {
        Some(text) => (text, time::parse_amz_date(text).ok_or_else(no_valid_date)?),
        None => {
            let date = head.header("date").ok_or_else(no_valid_date)?;
            let unix_s = time::parse_amz_date(date)
                .or_else(|| time::parse_http_date(date))
                .ok_or_else(no_valid_date)?;
            *buffer = time::amz_date(unix_s);
            (&buffer[..], unix_s)
        }
    };

    check_skew(text, unix_s, now_s)?;
    Ok((text, unix_s))
}

/// Checks the time of a request against the allowed clock skew. `text` is that time as the error shows it.
#[inline]
pub(in crate::auth) fn check_skew(text: &[u8], unix_s: u64, now_s: u64) -> Result<(), S3Error> {
    if unix_s.abs_diff(now_s) > SKEW_SECONDS_MAX {
        return Err(Code::RequestTimeTooSkewed
            .field("RequestTime", String::from_utf8_lossy(text))
            .field("ServerTime", time::iso8601_string(now_s * 1000))
            .field(
                "MaxAllowedSkewMilliseconds",
                (SKEW_SECONDS_MAX * 1000).to_string(),
            ));
    }
    Ok(())
}

pub(in crate::auth) fn no_valid_date() -> S3Error {
    Code::AccessDenied.with("AWS authentication requires a valid Date or x-amz-date header")
}

fn malformed(message: &str) -> S3Error {
    Code::AuthorizationHeaderMalformed.with(message)
}

fn missing(field: &str) -> S3Error {
    malformed(&format!(
        "The authorization header is malformed; missing {field}."
    ))
}

/// Parses Credential, SignedHeaders and Signature of an Authorization header. It works on bytes,
/// since searching a `str` for a character takes several times as long in std as with memchr.
fn parse_authorization(authorization: &[u8]) -> Result<(&str, &[u8], [u8; 32]), S3Error> {
    let (algorithm, mut rest) = split_at(authorization, b' ').unwrap_or((authorization, b""));
    if !algorithm.starts_with(b"AWS4-") {
        return Err(Code::InvalidRequest.with(
            "The authorization mechanism you have provided is not supported. Please use \
             AWS4-HMAC-SHA256.",
        ));
    }
    if algorithm != ALGORITHM.as_bytes() {
        return Err(Code::NotImplemented
            .with("The only version 4 signatures implemented are AWS4-HMAC-SHA256."));
    }

    let mut credential = None;
    let mut signed_headers = None;
    let mut signature = None;
    loop {
        let (field, next_fields) = match split_at(rest, b',') {
            Some((field, next_fields)) => (field, Some(next_fields)),
            None => (rest, None),
        };
        let (name, value) = split_at(field.trim_ascii(), b'=').ok_or_else(|| {
            malformed("The authorization header is malformed; a field has no '='.")
        })?;
        let slot = match name {
            b"Credential" => Some(&mut credential),
            b"SignedHeaders" => Some(&mut signed_headers),
            b"Signature" => Some(&mut signature),
            _ => None,
        };
        if slot.is_some_and(|place| place.replace(value).is_some()) {
            return Err(malformed(
                "The authorization header is malformed; a field is given twice.",
            ));
        }
        match next_fields {
            Some(next_fields) => rest = next_fields,
            None => break,
        }
    }

    let credential = credential.ok_or_else(|| missing("Credential"))?;
    let signed_headers = signed_headers.ok_or_else(|| missing("SignedHeaders"))?;
    let signature = signature.ok_or_else(|| missing("Signature"))?;
    let credential = std::str::from_utf8(credential)
        .map_err(|_| malformed("The Authorization header is not UTF-8."))?;
    // A malformed signature matches nothing.
    let signature = hex32(signature).ok_or(Code::SignatureDoesNotMatch)?;
    Ok((credential, signed_headers, signature))
}

/// Splits at the first `byte`.
fn split_at(bytes: &[u8], byte: u8) -> Option<(&[u8], &[u8])> {
    let offset = memchr::memchr(byte, bytes)?;
    Some((&bytes[..offset], &bytes[offset + 1..]))
}
