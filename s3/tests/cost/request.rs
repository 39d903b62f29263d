//! A request, and its bytes as each kind of caller would send them.

use hmac::{Hmac, KeyInit, Mac};
use s3::http::time::amz_date;
use s3::http::uri::{self, EncodeSet, Plus};
use sha2::{Digest, Sha256};

use crate::text::to_bytes;

pub const REGION: &str = "us-east-1";

/// How a request is signed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signing {
    Anonymous,
    /// The Authorization header is not a signature.
    Garbage,
    Header,
    /// A known access key id, with a wrong secret.
    Forged,
    Presigned,
    /// A version 2 URL with a known access key id and a wrong signature.
    ForgedVersion2,
}

/// The credentials of the root, or of a session.
pub struct Signer {
    pub access_key: String,
    pub secret: String,
    pub token: Option<String>,
}

/// The parts of a request. All text is sent as ISO 8859-1.
#[derive(Clone, Default)]
pub struct Request {
    pub method: &'static str,
    pub path: String,
    pub query: String,
    pub headers: Vec<(String, String)>,
    pub body: String,
    /// The body is sent in HTTP chunks of this many bytes, which the server reads one by one, as
    /// from a slow client.
    pub chunk_bytes: Option<usize>,
    /// Further names in `SignedHeaders`, of headers that are not sent.
    pub signed_names: Vec<String>,
}

impl Request {
    pub fn new(method: &'static str, target: &str) -> Request {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        Request {
            method,
            path: path.to_owned(),
            query: query.to_owned(),
            ..Request::default()
        }
    }

    pub fn header(mut self, name: &str, value: impl Into<String>) -> Request {
        self.headers.push((name.to_owned(), value.into()));
        self
    }

    pub fn body(self, body: impl Into<String>) -> Request {
        Request {
            body: body.into(),
            ..self
        }
    }

    /// Returns the bytes of the request, which asks the server to close the connection.
    pub fn encode(&self, signing: Signing, signer: &Signer) -> Vec<u8> {
        let request = self.clone().header("host", "h").signed(signing, signer);
        let mut head = format!(
            "{} {}?{} HTTP/1.1\r\nconnection: close\r\n",
            request.method, request.path, request.query
        );
        for (name, value) in &request.headers {
            head += &format!("{name}: {value}\r\n");
        }
        let body = to_bytes(&self.body);
        let Some(chunk_bytes) = self.chunk_bytes else {
            return [
                to_bytes(&format!("{head}content-length: {}\r\n\r\n", body.len())),
                body,
            ]
            .concat();
        };
        let mut bytes = to_bytes(&format!("{head}transfer-encoding: chunked\r\n\r\n"));
        for chunk in body.chunks(chunk_bytes) {
            bytes.extend(format!("{:x}\r\n", chunk.len()).bytes());
            bytes.extend(chunk);
            bytes.extend(b"\r\n");
        }
        bytes.extend(b"0\r\n\r\n");
        bytes
    }

    fn signed(mut self, signing: Signing, signer: &Signer) -> Request {
        let Signer {
            access_key,
            secret,
            token,
        } = signer;
        let time = String::from_utf8(amz_date(engine::io::unix_ms() / 1000).to_vec()).unwrap();
        let credential = format!("{access_key}/{}", self.scope(&time));
        if let Some(token) = token {
            self = self.header("x-amz-security-token", token);
        }
        match signing {
            Signing::Anonymous => self,
            Signing::Garbage => self.header("authorization", "x"),
            Signing::ForgedVersion2 => {
                self.query +=
                    &format!("&AWSAccessKeyId={access_key}&Expires=99999999999&Signature=AAAA");
                self
            }
            Signing::Presigned => {
                let names = self.names().join("%3B");
                self.query += &format!(
                    "&X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential={credential}&X-Amz-Date={time}\
                     &X-Amz-Expires=900&X-Amz-SignedHeaders={names}"
                );
                let signature = self.signature(secret, &time);
                self.query += &format!("&X-Amz-Signature={signature}");
                self
            }
            Signing::Header | Signing::Forged => {
                self = self
                    .header("x-amz-date", &time)
                    .header("x-amz-content-sha256", "UNSIGNED-PAYLOAD");
                let signature = self.signature(
                    if signing == Signing::Forged {
                        "wrong"
                    } else {
                        secret
                    },
                    &time,
                );
                let names = self.names().join(";");
                let value = format!(
                    "AWS4-HMAC-SHA256 Credential={credential},SignedHeaders={names},Signature={signature}"
                );
                self.header("authorization", value)
            }
        }
    }

    /// Returns the service for which the request is signed.
    fn service(&self) -> &'static str {
        if self.method != "POST" || self.path != "/" {
            "s3"
        } else if self.body.starts_with("Version=2010-05-08") {
            "iam"
        } else {
            "sts"
        }
    }

    fn scope(&self, time: &str) -> String {
        format!("{}/{REGION}/{}/aws4_request", &time[..8], self.service())
    }

    /// Returns the sorted names of the signed headers.
    fn names(&self) -> Vec<&str> {
        let sent = self.headers.iter().map(|(name, _)| name);
        let mut names: Vec<&str> = sent.chain(&self.signed_names).map(String::as_str).collect();
        names.sort_unstable();
        names.dedup();
        names
    }

    fn canonical_query(&self) -> String {
        let mut pairs = Vec::new();
        for pair in self.query.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            pairs.push((
                recoded(name, EncodeSet::Unreserved),
                recoded(value, EncodeSet::Unreserved),
            ));
        }
        pairs.sort();
        let pairs: Vec<String> = pairs
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect();
        pairs.join("&")
    }

    fn signature(&self, secret: &str, time: &str) -> String {
        let path = recoded(&self.path, EncodeSet::Path);
        let mut canonical = format!("{}\n{path}\n{}\n", self.method, self.canonical_query());
        for name in self.names() {
            let values = self.headers.iter().filter(|(sent, _)| sent == name);
            let values: Vec<String> = values.map(|(_, value)| collapsed(value)).collect();
            canonical += &format!("{name}:{}\n", values.join(","));
        }
        let payload = if self.service() != "s3" {
            sha256(&self.body)
        } else {
            "UNSIGNED-PAYLOAD".to_owned()
        };
        canonical += &format!("\n{}\n{payload}", self.names().join(";"));
        let scope = self.scope(time);
        let text = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{}", sha256(&canonical));
        let mut key = format!("AWS4{secret}").into_bytes();
        for part in scope.split('/').chain([text.as_str()]) {
            let mac = Hmac::<Sha256>::new_from_slice(&key)
                .unwrap()
                .chain_update(part);
            key = mac.finalize().into_bytes().to_vec();
        }
        hex::encode(key)
    }
}

fn sha256(text: &str) -> String {
    hex::encode(Sha256::digest(to_bytes(text)))
}

fn collapsed(value: &str) -> String {
    value.split_ascii_whitespace().collect::<Vec<_>>().join(" ")
}

fn recoded(text: &str, set: EncodeSet) -> String {
    let mut out = Vec::new();
    let plus = if set == EncodeSet::Unreserved {
        Plus::Space
    } else {
        Plus::Literal
    };
    uri::recode_into(&to_bytes(text), set, plus, &mut out);
    String::from_utf8(out).unwrap()
}
