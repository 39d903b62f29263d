//! Verifies SigV4 signatures sent in the query string (presigned URLs).

use std::borrow::Cow;

use super::{
    ALGORITHM, Claim, ContentSha256, EXPIRES_SECONDS_MAX, SKEW_SECONDS_MAX, Verified, Verifier,
    canonical, hex32, scope,
};
use crate::error::{Code, S3Error};
use crate::http::head::RequestHead;
use crate::http::time;
use crate::http::uri::Query;

fn malformed(what: &str) -> S3Error {
    Code::AuthorizationQueryParametersError.with(what)
}

impl Verifier {
    pub(super) fn verify_query(
        &mut self,
        head: &RequestHead,
        now_s: u64,
    ) -> Result<Verified, S3Error> {
        let query = head.query();
        if required(query, "X-Amz-Algorithm")? != ALGORITHM {
            return Err(malformed(
                "X-Amz-Algorithm only supports \"AWS4-HMAC-SHA256\"",
            ));
        }

        let credential = required(query, "X-Amz-Credential")?;
        let date = required(query, "X-Amz-Date")?;
        let expires = required(query, "X-Amz-Expires")?;
        let signed_headers = required(query, "X-Amz-SignedHeaders")?;
        let signature = required(query, "X-Amz-Signature")?;
        let token = query.get("X-Amz-Security-Token")?;

        let scope = scope(&credential, Code::AuthorizationQueryParametersError)?;
        let signed_s = time::parse_amz_date(date.as_bytes()).ok_or_else(|| {
            malformed("X-Amz-Date must be in the ISO8601 Long Format \"yyyyMMdd'T'HHmmss'Z'\"")
        })?;
        check_expiry(signed_s, &expires, now_s)?;

        let payload_value = query
            .get("X-Amz-Content-Sha256")?
            .or(query.get("x-amz-content-sha256")?);
        let payload_text = match (&payload_value, head.header("x-amz-content-sha256")) {
            (Some(value), Some(sent)) if value.as_bytes() != sent => {
                return Err(Code::InvalidArgument.with(
                    "x-amz-content-sha256 has different values in the query and in the request \
                     headers.",
                ));
            }
            (Some(value), _) => value.as_bytes(),
            (None, Some(value)) => value,
            (None, None) => b"UNSIGNED-PAYLOAD",
        };
        let content = ContentSha256::parse(payload_text)?;

        let claim = Claim {
            scope,
            timestamp: date.as_bytes(),
            signed_headers: canonical::lower_case(signed_headers.as_bytes()),
            signature: hex32(signature.as_bytes()).ok_or(Code::SignatureDoesNotMatch)?,
            payload_text,
            presigned: true,
            signed_s,
            token: token.as_deref().map(str::as_bytes),
            service: "s3",
        };
        self.check(head, &claim, content, now_s)
    }
}

/// Rejects a URL that is not yet valid or has expired.
fn check_expiry(signed_s: u64, expires: &str, now_s: u64) -> Result<(), S3Error> {
    let is_numeric = !expires.is_empty() && expires.bytes().all(|b| b.is_ascii_digit());
    let expires: u64 = match expires.parse() {
        Ok(0) => return Err(malformed("X-Amz-Expires must be at least 1 second")),
        Ok(seconds) if is_numeric && seconds <= EXPIRES_SECONDS_MAX => seconds,
        _ if is_numeric => {
            return Err(malformed(
                "X-Amz-Expires must be less than a week (in seconds); that is, the given X-Amz-Expires must be less \
                 than 604800 seconds",
            ));
        }
        _ => return Err(malformed("X-Amz-Expires should be a number")),
    };

    if signed_s > now_s + SKEW_SECONDS_MAX {
        return Err(Code::AccessDenied.with("Request is not valid yet"));
    }
    if now_s > signed_s + expires {
        return Err(Code::AccessDenied
            .with("Request has expired")
            .field("X-Amz-Expires", expires.to_string())
            .field("Expires", time::iso8601_string((signed_s + expires) * 1000))
            .field("ServerTime", time::iso8601_string(now_s * 1000)));
    }
    Ok(())
}

/// Returns a parameter that every presigned URL must have.
fn required<'a>(query: Query<'a>, name: &str) -> Result<Cow<'a, str>, S3Error> {
    query.get(name)?.ok_or_else(|| {
        malformed(
            "Query-string authentication version 4 requires the X-Amz-Algorithm, \
             X-Amz-Credential, X-Amz-Signature, X-Amz-Date, X-Amz-SignedHeaders, and \
             X-Amz-Expires parameters.",
        )
    })
}
