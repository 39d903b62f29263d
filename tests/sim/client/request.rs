//! Builds S3 requests, and signs and encodes them for the wire.

use std::rc::Rc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::message::{Code, Message};
use crate::sign::{self, Credential, Signed};
use crate::value::md5_of_body;

/// How a body is signed and framed.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Payload {
    /// Unsigned.
    Unsigned,
    /// Signed by its SHA-256.
    Signed,
    /// In signed chunks.
    SignedChunks,
    /// In unsigned chunks followed by a checksum.
    Trailer,
}

/// Where the signature of a request is.
#[derive(Clone, Copy)]
pub enum Auth {
    /// In the Authorization header.
    Header,
    /// In a presigned URL, which was signed `age_s` seconds ago and is valid for `valid_s` seconds.
    Url { age_s: i64, valid_s: i64 },
}

/// A request to send.
pub struct Request {
    pub method: &'static str,
    /// Not encoded.
    pub path: String,
    pub query: Vec<(String, String)>,
    /// Lower-case names.
    pub headers: Vec<(String, String)>,
    pub body: Rc<[u8]>,
    pub payload: Payload,
    pub expect: bool,
    /// If set, the body uses chunked transfer encoding with this chunk size, instead of a Content-Length.
    pub chunk_bytes: Option<usize>,
    pub credential: Credential,
}

impl Request {
    /// Creates a request without a body.
    pub fn new(method: &'static str, path: String) -> Request {
        Request {
            method,
            path,
            query: Vec::new(),
            headers: Vec::new(),
            body: Rc::from([]),
            payload: Payload::Unsigned,
            expect: false,
            chunk_bytes: None,
            credential: Credential::root(),
        }
    }

    /// Adds a query parameter.
    pub fn query(mut self, name: &str, value: impl Into<String>) -> Request {
        self.query.push((name.to_owned(), value.into()));
        self
    }

    /// Adds a header.
    pub fn header(mut self, name: &str, value: impl Into<String>) -> Request {
        self.headers.push((name.to_owned(), value.into()));
        self
    }

    /// Adds the MD5 of the body.
    pub fn with_md5(self) -> Request {
        let sum = STANDARD.encode(md5_of_body(&self.body));
        self.header("content-md5", sum)
    }

    /// Signs and encodes the request at `now_s`, in seconds since 1970.
    pub fn encode(&self, now_s: i64, auth: Auth) -> Message {
        let signed_s = match auth {
            Auth::Header => now_s,
            Auth::Url { age_s, .. } => now_s - age_s,
        };
        let time = jiff::Timestamp::from_second(signed_s).unwrap_or_default();
        let time = time.strftime("%Y%m%dT%H%M%SZ").to_string();
        let payload = match self.payload {
            Payload::Unsigned => "UNSIGNED-PAYLOAD".to_owned(),
            Payload::Signed => sign::payload_hash(&self.body),
            Payload::SignedChunks => "STREAMING-AWS4-HMAC-SHA256-PAYLOAD".to_owned(),
            Payload::Trailer => "STREAMING-UNSIGNED-PAYLOAD-TRAILER".to_owned(),
        };
        let mut headers = self.signed_headers();
        let mut query = self.query.clone();
        match auth {
            Auth::Header => {
                headers.push(("x-amz-date".to_owned(), time.clone()));
                headers.push(("x-amz-content-sha256".to_owned(), payload.clone()));
                headers.sort();
            }
            Auth::Url { valid_s, .. } => {
                headers.sort();
                query.extend(sign::parameters(&self.credential, &headers, &time, valid_s));
            }
        }
        let path = sign::encode_path(&self.path);
        let query = sign::encode_query(&query);
        let signed = sign::sign(
            &self.credential,
            self.method,
            &path,
            &query,
            &headers,
            &payload,
            &time,
        );
        let separator = if query.is_empty() { "" } else { "?" };
        let mut message = Message::default();
        message.add(format!("{} {path}{separator}{query}", self.method));
        if let Auth::Url { .. } = auth {
            message.add_protected(
                format!("&X-Amz-Signature={}", signed.signature),
                "SignatureDoesNotMatch",
            );
        }
        message.add(" HTTP/1.1\r\n");
        let lines: String = headers
            .iter()
            .map(|(name, value)| format!("{name}: {value}\r\n"))
            .collect();
        message.add(lines);
        if let Auth::Header = auth {
            let line = format!("authorization: {}", signed.authorization);
            message.add_protected(line, "SignatureDoesNotMatch");
            message.add("\r\n");
        }
        if self.expect {
            message.add("expect: 100-continue\r\n");
        }
        self.add_body(&mut message, &signed);
        message
    }

    fn signed_headers(&self) -> Vec<(String, String)> {
        let mut headers = self.headers.clone();
        let coding = headers
            .iter()
            .position(|(name, _)| name == "content-encoding");
        let coding = coding.map(|at| headers.swap_remove(at).1);
        let mut add = |name: &str, value: &str| headers.push((name.to_owned(), value.to_owned()));
        add("host", "s3.example");
        let framed = matches!(self.payload, Payload::SignedChunks | Payload::Trailer);
        let codings: Vec<&str> = framed
            .then_some("aws-chunked")
            .into_iter()
            .chain(coding.as_deref())
            .collect();
        if !codings.is_empty() {
            add("content-encoding", &codings.join(","));
        }
        if framed {
            add("x-amz-decoded-content-length", &self.body.len().to_string());
        }
        if self.payload == Payload::Trailer {
            add("x-amz-trailer", "x-amz-checksum-crc32");
        }
        headers
    }

    /// Adds the Content-Length or Transfer-Encoding header, and the body.
    fn add_body(&self, message: &mut Message, signed: &Signed) {
        let body = self.coded_body(signed);
        let Some(size) = self.chunk_bytes else {
            message.add(format!("content-length: {}\r\n\r\n", body.bytes.len()));
            return message.append(&body, 0..body.bytes.len());
        };
        let body = body.in_chunks(size, |_| None);
        message.add("transfer-encoding: chunked\r\n\r\n");
        message.append(&body, 0..body.bytes.len());
        // A body is complete once its last chunk has begun (RFC 9112, 8).
        message.add("\r\n");
        message.optional_tail = 2;
    }

    /// Returns the body, in aws-chunked encoding if the payload mode requires it.
    fn coded_body(&self, signed: &Signed) -> Message {
        let has_md5 = self.headers.iter().any(|(name, _)| name == "content-md5");
        let code: Option<Code> = match self.payload {
            Payload::Unsigned => has_md5.then_some("BadDigest"),
            Payload::Signed => Some("XAmzContentSHA256Mismatch"),
            Payload::SignedChunks => Some("SignatureDoesNotMatch"),
            Payload::Trailer => Some("BadDigest"),
        };
        let content = Message::content(&self.body, code);
        match self.payload {
            Payload::Unsigned | Payload::Signed => content,
            Payload::SignedChunks => {
                let mut previous = signed.signature.clone();
                let mut body = content.in_chunks(64 << 10, |chunk| {
                    previous = signed.chunk(&previous, chunk);
                    Some(previous.clone())
                });
                body.add("\r\n");
                body
            }
            Payload::Trailer => {
                let mut body = content.in_chunks(48 << 10, |_| None);
                let crc =
                    crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32IsoHdlc, &self.body) as u32;
                let crc = STANDARD.encode(crc.to_be_bytes());
                // Protect the first Base64 character: the last one has unused bits.
                body.add_protected(format!("x-amz-checksum-crc32:{}", &crc[..1]), "BadDigest");
                body.add(format!("{}\r\n\r\n", &crc[1..]));
                body
            }
        }
    }
}
