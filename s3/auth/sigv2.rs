//! Verifies Signature Version 2 in presigned URLs, which boto3 and aws CLI 1.x still create by default
//! in us-east-1, and in the Authorization header, which s3-benchmark, libs3 and git-annex send. Source:
//! AWS, "Signing and authenticating REST requests" (version 2).
//!
//! The signature covers the method, the path, Content-MD5, Content-Type, `x-amz-*` headers and a fixed list of
//! parameters. The holder of a signed request could add any other parameter. This module therefore rejects unsigned
//! parameters that would select another operation, or reveal more about each listed object.
//!
//! The string to sign does not escape its separators. A value that contains a separator could therefore swallow the
//! fields after it, which would then be signed but have no effect. To prevent this, [`RequestHead`] rejects line feeds
//! in headers, and this module rejects a parameter value in which `&` introduces another signed parameter.

use hmac::{Hmac, KeyInit, Mac};
use sha1::Sha1;
use smallvec::SmallVec;
use subtle::ConstantTimeEq;

use super::identities::Identities;
use super::sigv4::header::{check_skew, no_valid_date};
use super::sigv4::keys::Secret;
use crate::error::{Code, S3Error};
use crate::http::head::RequestHead;
use crate::http::time::{LAST_SECOND, iso8601_string, parse_amz_date, parse_http_date};
use crate::http::uri::{self, Plus};
use crate::iam::principal::Principal;
use crate::request::checksum::base64_decode;
use crate::route;

/// The parameters that the signature covers, sorted.
const SIGNED_PARAMETERS: [&str; 33] = [
    "accelerate",
    "acl",
    "analytics",
    "cors",
    "defaultObjectAcl",
    "delete",
    "encryption",
    "inventory",
    "lifecycle",
    "location",
    "logging",
    "metrics",
    "notification",
    "partNumber",
    "policy",
    "replication",
    "requestPayment",
    "response-cache-control",
    "response-content-disposition",
    "response-content-encoding",
    "response-content-language",
    "response-content-type",
    "response-expires",
    "restore",
    "select",
    "tagging",
    "torrent",
    "uploadId",
    "uploads",
    "versionId",
    "versioning",
    "versions",
    "website",
];

/// The unsigned parameters that add tags or metadata to a listing.
const REVEALING_PARAMETERS: [&str; 2] = [crate::METADATA_PARAMETER, crate::TAGS_PARAMETER];

/// Verifies a presigned URL and returns its signer. `host_bucket` is the bucket of a virtual-hosted
/// request: version 2 signs the path as if it began with the bucket.
pub fn verify_query(
    head: &RequestHead,
    host_bucket: Option<&str>,
    identities: &mut Identities,
    now_s: u64,
) -> Result<Principal, S3Error> {
    let query = head.query();

    let id = query.get("AWSAccessKeyId")?.ok_or_else(missing_parameter)?;
    let expires_text = query.get("Expires")?.ok_or_else(missing_parameter)?;
    let signature = query.get("Signature")?.ok_or_else(missing_parameter)?;

    let expires: u64 = expires_text.parse().map_err(|_| {
        Code::AccessDenied.with("Invalid date (should be seconds since epoch): Expires")
    })?;
    if now_s > expires {
        return Err(Code::AccessDenied
            .with("Request has expired")
            .field("Expires", iso8601_string(expires.min(LAST_SECOND) * 1000))
            .field("ServerTime", iso8601_string(now_s * 1000)));
    }
    refuse_unsigned_parameters(head)?;

    let signer = identities.find(&id, head.header("x-amz-security-token"), now_s)?;
    let text = string_to_sign(head, host_bucket, head.path(), expires_text.as_bytes())?;
    if matches(&signer.secret, &text, &signature) {
        Ok(signer.principal)
    } else {
        Err(Code::SignatureDoesNotMatch.field("AWSAccessKeyId", id.as_ref()))
    }
}

/// Verifies a request by its Authorization header, of which `claim` is the part after `AWS `. Returns
/// the signer, and the time of the signature in seconds since 1970.
pub fn verify_header(
    head: &RequestHead,
    claim: &[u8],
    host_bucket: Option<&str>,
    identities: &mut Identities,
    now_s: u64,
) -> Result<(Principal, u64), S3Error> {
    let (id, signature) = std::str::from_utf8(claim)
        .ok()
        .and_then(|claim| claim.rsplit_once(':'))
        .ok_or_else(|| {
            Code::InvalidArgument
                .with("AWS authorization header is invalid.  Expected AwsAccessKeyId:signature")
                .field("ArgumentName", "Authorization")
        })?;

    // If there is an `x-amz-date`, it is signed with the other `x-amz-*` headers, and the line for the time stays
    // empty.
    let (date, time_line) = match (head.header("x-amz-date"), head.header("date")) {
        (Some(date), _) => (date, &b""[..]),
        (None, Some(date)) => (date, date),
        (None, None) => return Err(no_valid_date()),
    };
    // s3-benchmark sends the time in the format of version 4.
    let signed_s = parse_http_date(date)
        .or_else(|| parse_amz_date(date))
        .ok_or_else(no_valid_date)?;
    check_skew(date, signed_s, now_s)?;
    refuse_unsigned_parameters(head)?;

    let signer = identities.find(id, head.header("x-amz-security-token"), now_s)?;
    let is_signed = |path: &[u8]| {
        let text = string_to_sign(head, host_bucket, path, time_line)?;
        Ok::<_, S3Error>(matches(&signer.secret, &text, signature))
    };

    let path = head.path();
    // botocore sends `/bucket` but signs `/bucket/`, which refers to the same resource.
    let is_bare_bucket =
        host_bucket.is_none() && matches!(path, [b'/', name @ ..] if !name.contains(&b'/'));
    if is_signed(path)? || (is_bare_bucket && is_signed(&[path, b"/"].concat())?) {
        Ok((signer.principal, signed_s))
    } else {
        Err(Code::SignatureDoesNotMatch.field("AWSAccessKeyId", id))
    }
}

fn refuse_unsigned_parameters(head: &RequestHead) -> Result<(), S3Error> {
    let query = head.query();
    if query.raw().is_empty() {
        return Ok(());
    }

    let unsigned = route::selecting_parameters()
        .chain(REVEALING_PARAMETERS)
        .find(|name| query.has(name) && !SIGNED_PARAMETERS.contains(name));
    match unsigned {
        Some(name) => Err(Code::AccessDenied.with(format!(
            "Signature Version 2 does not sign the parameter {name}: use version 4."
        ))),
        None => Ok(()),
    }
}

fn missing_parameter() -> S3Error {
    Code::AccessDenied.with(
        "Query-string authentication requires the Signature, Expires and AWSAccessKeyId parameters",
    )
}

/// Compares a signature in base64 with the signature computed for `text`, in constant time.
pub(super) fn matches(secret: &Secret, text: &[u8], signature: &str) -> bool {
    let claimed_mac = base64_decode(signature.as_bytes()).unwrap_or_default();
    let mut mac =
        Hmac::<Sha1>::new_from_slice(secret.expose()).expect("HMAC takes keys of any length");
    mac.update(text);
    let computed_mac: [u8; 20] = mac.finalize().into_bytes().into();
    computed_mac.as_slice().ct_eq(&claimed_mac).into()
}

/// Builds the string to sign: method, Content-MD5, Content-Type, time, `x-amz-*` headers,
/// resource.
fn string_to_sign(
    head: &RequestHead,
    host_bucket: Option<&str>,
    path: &[u8],
    time: &[u8],
) -> Result<Vec<u8>, S3Error> {
    let mut out = Vec::with_capacity(256);

    for part in [
        head.method_text(),
        head.header("content-md5").unwrap_or_default(),
        head.header("content-type").unwrap_or_default(),
        time,
    ] {
        out.extend_from_slice(part);
        out.push(b'\n');
    }

    let mut amz_headers: SmallVec<(Vec<u8>, &[u8]), 8> = head
        .headers()
        .filter(|(name, _)| name.len() > 6 && name[..6].eq_ignore_ascii_case(b"x-amz-"))
        .map(|(name, value)| (name.to_ascii_lowercase(), value))
        .collect();
    amz_headers.sort_by(|(name, _), (other_name, _)| name.cmp(other_name));
    let mut previous_name: &[u8] = b"";
    for (name, value) in &amz_headers {
        if name.as_slice() == previous_name {
            // A repeated header continues the previous line: replace its line feed with a comma.
            out.pop();
            out.push(b',');
        } else {
            out.extend_from_slice(name);
            out.push(b':');
        }
        out.extend_from_slice(value);
        out.push(b'\n');
        previous_name = name;
    }

    if let Some(bucket) = host_bucket {
        out.push(b'/');
        out.extend_from_slice(bucket.as_bytes());
    }
    out.extend_from_slice(path);

    let mut separator = b'?';
    for name in SIGNED_PARAMETERS.iter() {
        let Some(value) = head.query().get_raw(name) else {
            continue;
        };
        out.push(separator);
        separator = b'&';
        out.extend_from_slice(name.as_bytes());

        let value = uri::decode(value, Plus::Space)?;
        if contains_signed_parameter(&value) {
            return Err(Code::AccessDenied.with(format!(
                "The value of {name} contains another parameter, which version 2 cannot sign \
                 unambiguously: use version 4."
            )));
        }
        if !value.is_empty() {
            out.push(b'=');
            out.extend_from_slice(&value);
        }
    }
    Ok(out)
}

/// Whether a decoded value has text such as `&versionId=1`, which reads like a further parameter in
/// the string to sign.
fn contains_signed_parameter(value: &[u8]) -> bool {
    value.split(|byte| *byte == b'&').skip(1).any(|pair| {
        let name = pair.split(|byte| *byte == b'=').next().unwrap_or_default();
        SIGNED_PARAMETERS
            .binary_search_by(|signed| signed.as_bytes().cmp(name))
            .is_ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(request: &str) -> RequestHead {
        let mut head = RequestHead::new();
        head.parse(format!("{request}\r\n\r\n").as_bytes())
            .unwrap()
            .unwrap();
        head
    }

    /// AWS, "Signing and authenticating REST requests", the examples "Upload" and "List objects",
    /// with the expiry time of a URL in place of their date.
    #[test]
    fn the_string_to_sign_matches_the_examples_of_aws() {
        let upload = head(
            "PUT /db-backup.dat.gz HTTP/1.1\r\nHost: static.example.com:8080\r\nx-amz-acl: public-read\r\n\
             content-type: application/x-download\r\nContent-MD5: 4gJE4saaMU4BqNR0kLY+lw==\r\n\
             X-Amz-Meta-ReviewedBy: joe@example.com\r\nX-Amz-Meta-ReviewedBy: jane@example.com\r\n\
             X-Amz-Meta-FileChecksum: 0x02661779\r\nX-Amz-Meta-ChecksumAlgorithm: crc32\r\n\
             Content-Disposition: attachment\r\nContent-Length: 5913339",
        );
        let signed = "PUT\n4gJE4saaMU4BqNR0kLY+lw==\napplication/x-download\n1175024202\nx-amz-acl:public-read\n\
            x-amz-meta-checksumalgorithm:crc32\nx-amz-meta-filechecksum:0x02661779\n\
            x-amz-meta-reviewedby:joe@example.com,jane@example.com\n/static.example.com/db-backup.dat.gz";
        let ours = string_to_sign(
            &upload,
            Some("static.example.com"),
            upload.path(),
            b"1175024202",
        )
        .unwrap();
        assert_eq!(String::from_utf8(ours).unwrap(), signed);

        let list = head(
            "GET /bucket?prefix=photos&max-keys=50&versions&uploadId=a%2Bb HTTP/1.1\r\nHost: s3",
        );
        let ours = string_to_sign(&list, None, list.path(), b"7").unwrap();
        assert_eq!(
            String::from_utf8(ours).unwrap(),
            "GET\n\n\n7\n/bucket?uploadId=a+b&versions"
        );
    }

    #[test]
    fn a_url_without_one_of_its_three_parameters_is_refused() {
        use crate::auth::sigv4::keys::Credentials;
        let mut known = Identities::new(
            Credentials::single("AKEY", Secret::new("secret")),
            Default::default(),
        );
        for query in [
            "AWSAccessKeyId=AKEY&Expires=9",
            "AWSAccessKeyId=AKEY&Signature=x",
            "Expires=9&Signature=x",
        ] {
            let request = head(&format!("GET /bucket/key?{query} HTTP/1.1\r\nHost: s3"));
            let refused = verify_query(&request, None, &mut known, 7).unwrap_err();
            assert_eq!(refused.code(), Code::AccessDenied, "{query}");
        }
    }
}
