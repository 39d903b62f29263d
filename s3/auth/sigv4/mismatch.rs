//! Builds the error for a wrong signature. As at AWS, it shows the canonical request and the string to sign that the
//! server has computed.
//!
//! The client is not authenticated, and it chooses which headers are signed. It must not be able to read what others
//! have added to its request, such as a browser's cookie or a proxy's credentials. The error therefore shows only the
//! values of known headers, and never a secret.

use super::{ALGORITHM, Claim, canonical};
use crate::error::{Code, S3Error};
use crate::http::head::RequestHead;

/// The maximum number of bytes of a canonical request that an error shows.
const SHOWN_BYTES_MAX: usize = 4096;
const HIDDEN: &str = "(hidden)";
/// The name prefixes of the headers that S3 clients sign. The values of these headers may be shown, as may those of the
/// `x-amz-*` headers that hold no secret.
const SHOWN_HEADERS: [&str; 13] = [
    "accept",
    "amz-sdk-",
    "cache-control",
    "connection",
    "content-",
    "date",
    "expect",
    "expires",
    "host",
    "if-",
    "range",
    "transfer-encoding",
    "user-agent",
];

/// Returns SignatureDoesNotMatch for a claim whose canonical request has this SHA-256. If a signed header is missing,
/// the message names it.
///
/// AWS also returns the client's signature. We omit it, because it may be valid for the request as it was before a
/// proxy changed it.
pub(super) fn error(
    head: &RequestHead,
    claim: &Claim<'_>,
    canonical_request: &[u8],
    hash: &[u8; 32],
) -> S3Error {
    let scope = &claim.scope;
    let string_to_sign = format!(
        "{ALGORITHM}\n{}\n{}/{}/{}/aws4_request\n{}",
        String::from_utf8_lossy(claim.timestamp),
        scope.day,
        shortened(scope.region.as_bytes()),
        claim.service,
        hex::encode(hash)
    );

    let error = match canonical::first_missing(head, &claim.signed_headers) {
        Some(name) => canonical::missing_header(name),
        None => Code::SignatureDoesNotMatch.into(),
    };
    error
        .field("AWSAccessKeyId", scope.access_key)
        .field("StringToSign", string_to_sign)
        .field(
            "CanonicalRequest",
            without_secrets(&shortened(canonical_request)),
        )
}

fn shortened(text: &[u8]) -> String {
    match text.get(..SHOWN_BYTES_MAX) {
        Some(start) => format!("{}...", String::from_utf8_lossy(start)),
        None => String::from_utf8_lossy(text).into_owned(),
    }
}

/// Hides the values in a canonical request that must not be shown. The lines of a canonical request are the method, the
/// path, the query, the headers, an empty line, the names of the headers, and the hash of the payload.
fn without_secrets(canonical_request: &str) -> String {
    let mut lines = canonical_request.split('\n');
    let mut shown: Vec<String> = lines.by_ref().take(2).map(str::to_owned).collect();
    shown.extend(lines.next().map(query_without_secrets));
    for line in lines {
        shown.push(match line.split_once(':') {
            Some((name, _)) if !is_shown(name) => format!("{name}:{HIDDEN}"),
            _ => line.to_owned(),
        });
    }
    shown.join("\n")
}

fn query_without_secrets(query: &str) -> String {
    let mut shown = Vec::new();
    for parameter in query.split('&') {
        shown.push(match parameter.split_once('=') {
            Some((name, _)) if is_secret(&name.to_ascii_lowercase()) => format!("{name}={HIDDEN}"),
            _ => parameter.to_owned(),
        });
    }
    shown.join("&")
}

fn is_shown(header: &str) -> bool {
    if header.starts_with("x-amz-") {
        return !is_secret(header);
    }
    SHOWN_HEADERS.iter().any(|start| header.starts_with(start))
}

fn is_secret(name: &str) -> bool {
    name == "x-amz-security-token"
        || name == "webidentitytoken"
        || name.ends_with("-encryption-customer-key")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_values_of_known_headers_are_shown() {
        let request = "GET\n/a%3Ab\nX-Amz-Security-Token=T&b=1\ncookie:c=1\nhost:h:9000\n\
                       x-amz-security-token:T\nx-amz-server-side-encryption-customer-key:K\n\
                       x-proxy-user:u\n\ncookie;host\nUNSIGNED-PAYLOAD";
        let shown = "GET\n/a%3Ab\nX-Amz-Security-Token=(hidden)&b=1\ncookie:(hidden)\nhost:h:9000\n\
                     x-amz-security-token:(hidden)\nx-amz-server-side-encryption-customer-key:(hidden)\n\
                     x-proxy-user:(hidden)\n\ncookie;host\nUNSIGNED-PAYLOAD";
        assert_eq!(without_secrets(request), shown);
    }
}
