//! Signature version 4 on the client's side (AWS, "Authenticating Requests: Using the Authorization Header").

use hmac::{Hmac, KeyInit, Mac};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use sha2::{Digest, Sha256};

pub const ACCESS_KEY: &str = "simulated";
pub const SECRET_KEY: &str = "simulated-secret";
pub const REGION: &str = "us-east-1";
const UNRESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');
const PATH: &AsciiSet = &UNRESERVED.remove(b'/');

/// An access key id and its secret.
#[derive(Clone)]
pub struct Credential {
    pub id: String,
    pub secret: String,
}

impl Credential {
    /// The root credential.
    pub fn root() -> Credential {
        Credential {
            id: ACCESS_KEY.to_owned(),
            secret: SECRET_KEY.to_owned(),
        }
    }
}

fn encode(text: &str) -> String {
    utf8_percent_encode(text, UNRESERVED).to_string()
}

/// Percent-encodes a path.
pub fn encode_path(text: &str) -> String {
    utf8_percent_encode(text, PATH).to_string()
}

fn sha256(text: &str) -> String {
    hex::encode(Sha256::digest(text))
}

/// Returns the payload hash in hexadecimal, using the simulator's cheap substitute for SHA-256.
pub fn payload_hash(bytes: &[u8]) -> String {
    let mut hash = engine::hash::Sha256::new();
    hash.update(bytes);
    hex::encode(hash.finish())
}

/// Returns the canonical query string: encoded and sorted.
pub fn encode_query(pairs: &[(String, String)]) -> String {
    let mut pairs: Vec<(String, String)> = pairs
        .iter()
        .map(|(name, value)| (encode(name), encode(value)))
        .collect();
    pairs.sort();
    let pairs: Vec<String> = pairs
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    pairs.join("&")
}

/// Returns the `SignedHeaders` list.
fn names(headers: &[(String, String)]) -> String {
    let names: Vec<&str> = headers.iter().map(|(name, _)| name.as_str()).collect();
    names.join(";")
}

/// Returns the credential scope.
fn scope(time: &str) -> String {
    format!("{}/{REGION}/s3/aws4_request", &time[..8])
}

/// Returns the query parameters of a presigned URL (AWS, "Authenticating Requests: Using Query Parameters").
pub fn parameters(
    credential: &Credential,
    headers: &[(String, String)],
    time: &str,
    valid_s: i64,
) -> [(String, String); 5] {
    [
        ("X-Amz-Algorithm", "AWS4-HMAC-SHA256".to_owned()),
        (
            "X-Amz-Credential",
            format!("{}/{}", credential.id, scope(time)),
        ),
        ("X-Amz-Date", time.to_owned()),
        ("X-Amz-Expires", valid_s.to_string()),
        ("X-Amz-SignedHeaders", names(headers)),
    ]
    .map(|(name, value)| (name.to_owned(), value))
}

fn hmac(key: &[u8], text: &str) -> Vec<u8> {
    let Ok(mut mac) = Hmac::<Sha256>::new_from_slice(key) else {
        return Vec::new();
    };
    mac.update(text.as_bytes());
    mac.finalize().into_bytes().to_vec()
}

/// The state from which a request's chunks are signed.
pub struct Signed {
    /// The value of the Authorization header.
    pub authorization: String,
    /// The request's signature, which seeds the chain of chunk signatures.
    pub signature: String,
    key: Vec<u8>,
    scope: String,
    time: String,
}

/// Signs a request. `headers` are lower case and sorted; `time` is in the basic format.
pub fn sign(
    Credential { id, secret }: &Credential,
    method: &str,
    path: &str,
    query: &str,
    headers: &[(String, String)],
    payload: &str,
    time: &str,
) -> Signed {
    let names = names(headers);
    let lines: String = headers
        .iter()
        .map(|(name, value)| format!("{name}:{value}\n"))
        .collect();
    let canonical = format!("{method}\n{path}\n{query}\n{lines}\n{names}\n{payload}");
    let scope = scope(time);
    let text = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{}", sha256(&canonical));
    let mut key = hmac(format!("AWS4{secret}").as_bytes(), &time[..8]);
    for part in [REGION, "s3", "aws4_request"] {
        key = hmac(&key, part);
    }
    let signature = hex::encode(hmac(&key, &text));
    let authorization = format!(
        "AWS4-HMAC-SHA256 Credential={id}/{scope}, SignedHeaders={names}, Signature={signature}"
    );
    Signed {
        authorization,
        signature,
        key,
        scope,
        time: time.to_owned(),
    }
}

impl Signed {
    /// The signature of the next chunk (AWS, "Transferring Payload in Multiple Chunks").
    pub fn chunk(&self, previous: &str, chunk: &[u8]) -> String {
        let time = &self.time;
        let scope = &self.scope;
        let text = format!(
            "AWS4-HMAC-SHA256-PAYLOAD\n{time}\n{scope}\n{previous}\n{}\n{}",
            sha256(""),
            payload_hash(chunk)
        );
        hex::encode(hmac(&self.key, &text))
    }
}
