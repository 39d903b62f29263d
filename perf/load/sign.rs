//! Signature Version 4 for requests that all have the same body, which is therefore hashed only once.

use std::fmt::Write;

use hmac::{Hmac, KeyInit, Mac};
use sha2::{Digest, Sha256};

/// The size of a signed chunk, as in the SDKs.
pub const CHUNK_BYTES: usize = 64 << 10;
const EMPTY_HASH: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

/// How a body is signed.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Signing {
    /// Chunk by chunk, as warp does over HTTP
    Chunks,
    /// By its SHA-256
    Whole,
    /// Not at all, as SDKs do over TLS
    Unsigned,
}

/// A body that repeats one chunk of random bytes.
pub struct Body {
    pub size: u64,
    pub signing: Signing,
    chunk: Vec<u8>,
    /// The value of `x-amz-content-sha256`.
    payload: String,
    /// The hashes of a whole chunk, and of the shorter one at the end.
    chunk_hashes: [String; 2],
}

impl Body {
    /// An unsigned body with this content.
    pub fn of_text(text: String) -> Body {
        Body {
            size: text.len() as u64,
            signing: Signing::Unsigned,
            chunk: text.into_bytes(),
            payload: "UNSIGNED-PAYLOAD".to_owned(),
            chunk_hashes: Default::default(),
        }
    }

    pub fn new(size: u64, signing: Signing) -> Body {
        let mut chunk = vec![0; CHUNK_BYTES];
        engine::io::fill_random(&mut chunk);
        let hash = |length: usize| hex::encode(Sha256::digest(&chunk[..length]));
        let chunk_hashes = [
            hash(CHUNK_BYTES),
            hash((size % CHUNK_BYTES as u64) as usize),
        ];
        let mut body = Body {
            size,
            signing,
            chunk,
            payload: String::new(),
            chunk_hashes,
        };
        body.payload = match signing {
            Signing::Chunks => "STREAMING-AWS4-HMAC-SHA256-PAYLOAD".to_owned(),
            Signing::Whole => hex::encode(
                body.chunks()
                    .fold(Sha256::new(), Digest::chain_update)
                    .finalize(),
            ),
            Signing::Unsigned => "UNSIGNED-PAYLOAD".to_owned(),
        };
        body
    }

    /// The content, in chunks. Signed chunks end with an empty one.
    pub fn chunks(&self) -> impl Iterator<Item = &[u8]> {
        let chunk_bytes = self.chunk.len().max(1);
        let lengths = (0..self.size)
            .step_by(chunk_bytes)
            .map(move |at| (self.size - at).min(chunk_bytes as u64) as usize);
        lengths
            .chain((self.signing == Signing::Chunks).then_some(0))
            .map(|length| &self.chunk[..length])
    }

    /// The size with the framing of its chunks, bytes.
    fn encoded_size(&self) -> u64 {
        let framing = |chunk: &[u8]| {
            chunk.len().max(1).ilog(16) as usize + 1 + ";chunk-signature=\r\n\r\n".len() + 64
        };
        self.size
            + if self.signing == Signing::Chunks {
                self.chunks().map(framing).sum::<usize>() as u64
            } else {
                0
            }
    }
}

/// Signs the requests of one connection.
#[derive(Clone)]
pub struct Signer {
    host: String,
    region: String,
    access_key: String,
    secret: String,
    /// The second of the last request, and the values that depend on it.
    second: u64,
    time: String,
    scope: String,
    key: Hmac<Sha256>,
    /// The last signature, on which that of the next chunk depends.
    previous: String,
}

fn keyed(key: &[u8]) -> Hmac<Sha256> {
    Hmac::new_from_slice(key).expect("HMAC takes a key of any length")
}

impl Signer {
    pub fn new(host: String, region: String, access_key: String, secret: String) -> Signer {
        let (time, scope, previous) = Default::default();
        Signer {
            host,
            region,
            access_key,
            secret,
            second: 0,
            time,
            scope,
            key: keyed(b""),
            previous,
        }
    }

    fn set_time(&mut self, second: u64) {
        if std::mem::replace(&mut self.second, second) != second {
            let time = jiff::Timestamp::from_second(second.cast_signed()).unwrap_or_default();
            self.time = time.strftime("%Y%m%dT%H%M%SZ").to_string();
            self.scope = format!("{}/{}/s3/aws4_request", &self.time[..8], self.region);
            let derive = |key: Hmac<Sha256>, part: &str| {
                keyed(&key.chain_update(part).finalize().into_bytes())
            };
            self.key = self
                .scope
                .split('/')
                .fold(keyed(format!("AWS4{}", self.secret).as_bytes()), derive);
        }
    }

    fn sign(&mut self, algorithm: &str, rest: &str) {
        let text = format!("{algorithm}\n{}\n{}\n{rest}", self.time, self.scope);
        self.previous = hex::encode(self.key.clone().chain_update(text).finalize().into_bytes());
    }

    /// Returns the head of a request. `path` and `query` must be in their canonical forms.
    pub fn head(&mut self, method: &str, path: &str, query: &str, body: &Body) -> String {
        self.head_with_source(method, path, query, body, None)
    }

    /// Like [`Signer::head`], with the path of the object that the request copies.
    pub fn head_with_source(
        &mut self,
        method: &str,
        path: &str,
        query: &str,
        body: &Body,
        source: Option<&str>,
    ) -> String {
        self.set_time(engine::io::unix_ms() / 1000);
        let Body { payload, size, .. } = body;
        let mut lines = format!("host:{}\nx-amz-content-sha256:{payload}\n", self.host);
        let mut names = "host;x-amz-content-sha256".to_owned();
        if let Some(source) = source {
            let _ = writeln!(lines, "x-amz-copy-source:{source}");
            names += ";x-amz-copy-source";
        }
        let _ = writeln!(lines, "x-amz-date:{}", self.time);
        names += ";x-amz-date";
        if body.signing == Signing::Chunks {
            let _ = writeln!(lines, "x-amz-decoded-content-length:{size}");
            names += ";x-amz-decoded-content-length";
        }
        let canonical = format!("{method}\n{path}\n{query}\n{lines}\n{names}\n{payload}");
        self.sign("AWS4-HMAC-SHA256", &hex::encode(Sha256::digest(canonical)));
        let Signer {
            access_key,
            scope,
            previous,
            ..
        } = self;
        format!(
            "{method} {path}{}{query} HTTP/1.1\r\n{}content-length:{}\r\nauthorization:AWS4-HMAC-SHA256 \
             Credential={access_key}/{scope}, SignedHeaders={names}, Signature={previous}\r\n\r\n",
            if query.is_empty() { "" } else { "?" },
            lines.replace('\n', "\r\n"),
            body.encoded_size(),
        )
    }

    /// Returns the line before the next signed chunk of `body`, which has `length` bytes.
    pub fn chunk_line(&mut self, body: &Body, length: usize) -> String {
        let hash = if length == 0 {
            EMPTY_HASH
        } else {
            &body.chunk_hashes[usize::from(length < CHUNK_BYTES)]
        };
        self.sign(
            "AWS4-HMAC-SHA256-PAYLOAD",
            &format!("{}\n{EMPTY_HASH}\n{hash}", self.previous),
        );
        format!("{length:x};chunk-signature={}\r\n", self.previous)
    }
}
