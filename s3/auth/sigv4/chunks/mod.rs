//! Decodes `aws-chunked` request bodies, signed or unsigned, with or without trailers (AWS,
//! "Signature calculations for the Authorization header: transferring payload in multiple chunks",
//! and "… including trailing headers").
//!
//! A trailer ends either in CR LF, as the AWS SDKs write it, or in LF with one CR LF after the last trailer, as AWS
//! documents it and minio-go writes it. No other form is accepted, and no bytes may follow the empty line that ends the
//! body. A body without trailers may omit that line.
//!
//! The decoder never hashes content. It reports where each chunk ends, and the caller later passes the chunk's SHA-256
//! to [`AwsChunked::verify_chunk`], so that many chunks can be hashed in parallel. Content is therefore returned before
//! its chunk is verified. Only the commit has to wait for that: [`AwsChunked::verify_end`] fails while any chunk is
//! unverified.

use std::collections::VecDeque;

use sha2::{Digest, Sha256};
use smallvec::SmallVec;

use super::keys::{self, SigningKey};
use super::{PayloadMode, hex32, hex64};
use crate::error::{Code, S3Error};
use crate::http::chunked::hex_size;
use crate::http::head::{RequestHead, parse_decimal};
use crate::http::{Line, LineBuffer, Step};

/// The maximum length of a chunk header, in bytes.
const LINE_BYTES_MAX: usize = 1024;
/// The maximum total size of the trailers, in bytes.
const TRAILER_BYTES_MAX: usize = 16 * 1024;
/// The maximum number of chunks awaiting verification.
pub const PENDING_MAX: usize = 4096;

/// The SHA-256 of the empty string, in hexadecimal.
const EMPTY_SHA256: &[u8; 64] = b"e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

/// Verifies the chain of chunk signatures, each of which also covers the previous signature.
#[derive(Debug)]
pub struct ChunkVerifier {
    key: SigningKey,
    /// `\ntimestamp\nscope\n`, which all strings to sign have in common.
    context: SmallVec<u8, 64>,
    previous: [u8; 32],
}

impl ChunkVerifier {
    /// Starts a chain at the request's own signature.
    pub fn new(key: SigningKey, timestamp: &[u8], region: &str, seed: [u8; 32]) -> ChunkVerifier {
        let mut context = SmallVec::new();
        for piece in [
            b"\n",
            timestamp,
            b"\n",
            &timestamp[..8],
            b"/",
            region.as_bytes(),
            b"/s3/aws4_request\n",
        ] {
            context.extend_from_slice_copy(piece);
        }

        ChunkVerifier {
            key,
            context,
            previous: seed,
        }
    }

    /// Verifies the next signature of the chain, for content with this SHA-256.
    pub fn chunk(
        &mut self,
        content_sha256: &[u8; 32],
        signature: &[u8; 32],
    ) -> Result<(), S3Error> {
        self.next(
            b"AWS4-HMAC-SHA256-PAYLOAD",
            Some(EMPTY_SHA256),
            content_sha256,
            signature,
        )
    }

    /// Verifies the signature of the trailers, given in canonical form.
    pub fn trailer(&mut self, text: &[u8], signature: &[u8; 32]) -> Result<(), S3Error> {
        self.next(
            b"AWS4-HMAC-SHA256-TRAILER",
            None,
            &Sha256::digest(text).into(),
            signature,
        )
    }

    /// Verifies one signature, and makes it the previous signature of the chain. Only a chunk has `headers_sha256`,
    /// which is always the hash of the empty string.
    fn next(
        &mut self,
        algorithm: &[u8],
        headers_sha256: Option<&[u8; 64]>,
        sha256: &[u8; 32],
        signature: &[u8; 32],
    ) -> Result<(), S3Error> {
        let mut mac = self.key.mac();
        keys::update(
            &mut mac,
            &[algorithm, &self.context, &hex64(&self.previous), b"\n"],
        );
        if let Some(hash) = headers_sha256 {
            keys::update(&mut mac, &[hash, b"\n"]);
        }
        keys::update(&mut mac, &[&hex64(sha256)]);

        if keys::matches(mac, signature) {
            self.previous = *signature;
            Ok(())
        } else {
            Err(Code::SignatureDoesNotMatch
                .with("The signature of a chunk does not match its content."))
        }
    }
}

/// The state of one aws-chunked body.
#[derive(Debug)]
pub struct AwsChunked {
    state: Expecting,
    line: LineBuffer,
    chain: Option<Box<ChunkVerifier>>,
    /// The claimed signatures of chunks that have ended and are not yet verified.
    pending: VecDeque<[u8; 32]>,
    /// The claimed signature of the current chunk.
    signature: [u8; 32],
    /// The declared length of the content.
    decoded_length: u64,
    /// The part of `decoded_length` that the chunk headers so far have not covered.
    remaining_length: u64,
    /// The names announced by `x-amz-trailer`, in lower case.
    announced: SmallVec<String, 1>,
    trailers: SmallVec<(String, String), 1>,
    trailer_bytes: usize,
    /// The last trailer ended in LF alone.
    after_lf: bool,
    wants_trailer_signature: bool,
    trailer_signature: Option<[u8; 32]>,
    is_verified: bool,
}

/// The part of the body that the decoder expects next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Expecting {
    Size,
    Data(u64),
    /// A chunk's content is complete, but its end has not been reported yet; `last` marks the
    /// final, empty chunk.
    Ended {
        last: bool,
    },
    DataEnd,
    Trailers,
    Done,
}

fn malformed(what: &str) -> S3Error {
    Code::InvalidRequest.with(format!("The aws-chunked body is malformed: {what}."))
}

fn malformed_trailer(what: &str) -> S3Error {
    Code::MalformedTrailerError.with(what)
}

fn wrong_length() -> S3Error {
    Code::IncompleteBody.with(
        "You did not provide the number of bytes specified by the x-amz-decoded-content-length \
         HTTP header.",
    )
}

/// How the content of a body is encoded.
#[derive(Debug)]
pub enum Coding {
    /// Not encoded; the mode says how to verify the body.
    Plain(PayloadMode),
    /// aws-chunked; the decoder verifies the body.
    AwsChunked(Box<AwsChunked>),
}

impl Coding {
    /// Determines the coding of a request whose signature has been verified.
    ///
    /// # Errors
    /// Fails if the aws-chunked headers are missing or invalid.
    pub fn of(mode: PayloadMode, head: &RequestHead) -> Result<Coding, S3Error> {
        let (chain, wants_trailer_signature) = match mode {
            PayloadMode::SignedChunks { chain, trailer } => (Some(chain), trailer),
            PayloadMode::UnsignedTrailer => (None, false),
            plain => return Ok(Coding::Plain(plain)),
        };

        let length = head
            .header_str("x-amz-decoded-content-length")
            .ok_or_else(|| {
                Code::MissingContentLength
                    .with("You must provide the x-amz-decoded-content-length header.")
            })?;
        let Some(decoded_length) = parse_decimal(length.as_bytes()) else {
            return Err(Code::InvalidArgument.with("x-amz-decoded-content-length is not a number."));
        };

        let mut announced = SmallVec::new();
        for value in head.header_all("x-amz-trailer") {
            let value = std::str::from_utf8(value)
                .map_err(|_| malformed_trailer("x-amz-trailer is not UTF-8."))?;
            let names = value
                .split(',')
                .map(|name| name.trim().to_ascii_lowercase());
            announced.extend(names.filter(|name| !name.is_empty()));
        }
        let allows_trailers = chain.is_none() || wants_trailer_signature;
        if !allows_trailers && !announced.is_empty() {
            return Err(Code::InvalidRequest
                .with("x-amz-trailer needs an x-amz-content-sha256 that ends in -TRAILER."));
        }

        Ok(Coding::AwsChunked(Box::new(AwsChunked {
            state: Expecting::Size,
            line: LineBuffer::default(),
            chain,
            pending: VecDeque::new(),
            signature: [0; 32],
            decoded_length,
            remaining_length: decoded_length,
            announced,
            trailers: SmallVec::new(),
            trailer_bytes: 0,
            after_lf: false,
            wants_trailer_signature,
            trailer_signature: None,
            is_verified: false,
        })))
    }
}

impl AwsChunked {
    /// The declared length of the content. Longer and shorter bodies are rejected.
    pub fn decoded_length(&self) -> u64 {
        self.decoded_length
    }

    /// Whether chunks are signed, so that the SHA-256 of each is needed.
    pub fn is_signed(&self) -> bool {
        self.chain.is_some()
    }

    /// The number of chunks that wait for [`Self::verify_chunk`].
    pub fn pending(&self) -> usize {
        self.pending.len()
    }

    /// The number of content bytes remaining in the current chunk.
    pub fn content_left(&self) -> u64 {
        match self.state {
            Expecting::Data(bytes_left) => bytes_left,
            _ => 0,
        }
    }

    /// Advances over `count` content bytes, at most [`Self::content_left`], that the caller read
    /// without the decoder.
    pub fn skip_content(&mut self, count: u64) {
        if let Expecting::Data(bytes_left) = self.state {
            debug_assert!(count <= bytes_left);
            self.state = if bytes_left == count {
                Expecting::Ended { last: false }
            } else {
                Expecting::Data(bytes_left - count)
            };
        }
    }

    /// Decodes the next bytes; see [`Step`]. Returns at most `max_len` bytes of content at a time.
    /// If chunks are signed, each chunk, including the final empty one, is followed by a
    /// `ChunkEnd`. The caller must call `verify_chunk` for each, leaving at most [`PENDING_MAX`]
    /// unverified.
    pub fn feed(&mut self, input: &[u8], max_len: usize) -> Result<Step, S3Error> {
        let mut offset = 0;
        loop {
            let rest = &input[offset..];
            match self.state {
                Expecting::Done => return Ok(Step::Done(offset)),
                Expecting::Ended { last } => {
                    self.state = if last {
                        Expecting::Trailers
                    } else {
                        Expecting::DataEnd
                    };
                    if self.chain.is_some() {
                        if self.pending.len() == PENDING_MAX {
                            return Err(
                                Code::InternalError.with("Too many chunks await verification.")
                            );
                        }
                        self.pending.push_back(self.signature);
                        return Ok(Step::ChunkEnd(offset));
                    }
                }
                _ if rest.is_empty() => return Ok(Step::NeedMore),
                Expecting::Data(bytes_left) => {
                    let len = bytes_left.min(rest.len().min(max_len) as u64);
                    self.skip_content(len);
                    return Ok(Step::Data(offset..offset + len as usize));
                }
                Expecting::Size | Expecting::DataEnd | Expecting::Trailers => {
                    match self.take_line(rest)? {
                        Some(line_bytes) => offset += line_bytes,
                        None => return Ok(Step::NeedMore),
                    }
                }
            }
        }
    }

    /// Consumes one line of framing. Returns the number of bytes consumed, or `None` if the line is incomplete.
    fn take_line(&mut self, rest: &[u8]) -> Result<Option<usize>, S3Error> {
        let max = if self.state == Expecting::Trailers {
            TRAILER_BYTES_MAX
        } else {
            LINE_BYTES_MAX
        };

        // The line borrows from the buffer while `framing_line` changes `self`, so move the buffer out meanwhile.
        let mut buffer = std::mem::take(&mut self.line);
        let result = match buffer.take(rest, max) {
            Ok(None) => {
                self.line = buffer;
                return Ok(None);
            }
            Ok(Some(line)) => self.framing_line(line).map(|()| Some(line.used)),
            Err(_) => Err(malformed("a line is too long or has a stray CR")),
        };
        buffer.clear();
        self.line = buffer;
        result
    }

    fn framing_line(&mut self, line: Line<'_>) -> Result<(), S3Error> {
        // Only a trailer may end in LF alone.
        if line.bare_lf && (self.state != Expecting::Trailers || line.text.is_empty()) {
            return Err(malformed("a line has no CR LF"));
        }

        match self.state {
            Expecting::Size => self.chunk_header(line.text),
            Expecting::DataEnd if line.text.is_empty() => {
                self.state = Expecting::Size;
                Ok(())
            }
            Expecting::DataEnd => Err(malformed("a chunk is longer than its declared size")),
            _ => self.trailer_line(line),
        }
    }

    /// Parses a chunk header: `size` or `size;chunk-signature=hex`.
    fn chunk_header(&mut self, line: &[u8]) -> Result<(), S3Error> {
        let semicolon = memchr::memchr(b';', line);
        let size = hex_size(&line[..semicolon.unwrap_or(line.len())])
            .ok_or_else(|| malformed("a chunk's size is not a hexadecimal number"))?;
        let extension = semicolon.map_or(&[][..], |semicolon| &line[semicolon + 1..]);
        if self.chain.is_some() {
            let hex = extension.strip_prefix(b"chunk-signature=".as_slice());
            self.signature = hex
                .and_then(hex32)
                .ok_or_else(|| malformed("a chunk has no well-formed chunk-signature"))?;
        } else if semicolon.is_some() {
            return Err(malformed(
                "an unsigned chunk must not have a chunk extension",
            ));
        }

        self.remaining_length = self
            .remaining_length
            .checked_sub(size)
            .ok_or_else(wrong_length)?;
        if size == 0 && self.remaining_length > 0 {
            return Err(wrong_length());
        }

        self.state = if size == 0 {
            Expecting::Ended { last: true }
        } else {
            Expecting::Data(size)
        };
        Ok(())
    }

    /// Parses a `name:value` trailer, or the empty line that ends the body.
    fn trailer_line(&mut self, line: Line<'_>) -> Result<(), S3Error> {
        self.trailer_bytes += line.text.len() + 2;
        if self.trailer_bytes > TRAILER_BYTES_MAX {
            return Err(malformed_trailer("The trailers are too large."));
        }

        let after_lf = std::mem::replace(&mut self.after_lf, line.bare_lf);
        if line.text.is_empty() {
            // If the previous trailer ended in LF alone, this CR LF still belongs to that trailer, and does not end the
            // body.
            if !after_lf {
                self.state = Expecting::Done;
            }
            return Ok(());
        }

        let text = std::str::from_utf8(line.text)
            .map_err(|_| malformed_trailer("A trailer is not UTF-8."))?;
        let (name, value) = text
            .split_once(':')
            .ok_or_else(|| malformed_trailer("A trailer has no colon."))?;
        let name = name.trim().to_ascii_lowercase();
        let value = value.trim();

        if name == "x-amz-trailer-signature"
            && self.wants_trailer_signature
            && self.trailer_signature.is_none()
        {
            let Some(signature) = hex32(value.as_bytes()) else {
                return Err(malformed_trailer(
                    "The x-amz-trailer-signature is malformed.",
                ));
            };
            self.trailer_signature = Some(signature);
            return Ok(());
        }

        let is_repeated = self.trailers.iter().any(|(earlier, _)| *earlier == name);
        if is_repeated || self.trailer_signature.is_some() || !self.announced.contains(&name) {
            return Err(malformed_trailer(
                "A trailer is repeated, follows the signature, or is not listed in x-amz-trailer.",
            ));
        }
        self.trailers.push((name, value.to_owned()));
        Ok(())
    }

    /// Verifies the oldest unverified chunk, given the SHA-256 of its content.
    pub fn verify_chunk(&mut self, content_sha256: &[u8; 32]) -> Result<(), S3Error> {
        match (&mut self.chain, self.pending.pop_front()) {
            (Some(chain), Some(signature)) => chain.chunk(content_sha256, &signature),
            _ => Err(Code::InternalError.with("No chunk is awaiting signature verification.")),
        }
    }

    /// Checks that the framing is complete. Call it after [`Step::Done`], or when the request has
    /// no more bytes.
    pub fn finish(&mut self) -> Result<(), S3Error> {
        // Some clients omit the last empty line if there are no trailers.
        let omits_final_line = self.state == Expecting::Trailers
            && self.announced.is_empty()
            && self.trailer_bytes == 0;
        if self.state != Expecting::Done && !omits_final_line {
            return Err(
                Code::IncompleteBody.with("The aws-chunked body ends before its last chunk.")
            );
        }
        self.state = Expecting::Done;

        if self.trailers.len() != self.announced.len() {
            return Err(malformed_trailer(
                "A trailer listed in x-amz-trailer is missing.",
            ));
        }
        if self.wants_trailer_signature && self.trailer_signature.is_none() {
            return Err(malformed_trailer(
                "The trailers have no x-amz-trailer-signature.",
            ));
        }
        Ok(())
    }

    /// Verifies that the body has ended and all its chunks are verified, and verifies the signature
    /// of the trailers. Only after this has succeeded may content and [`Self::trailers`] be
    /// trusted.
    pub fn verify_end(&mut self) -> Result<(), S3Error> {
        if self.state != Expecting::Done || !self.pending.is_empty() {
            return Err(Code::InternalError.with("A chunk's signature has not been verified."));
        }

        if let (Some(signature), Some(chain)) = (self.trailer_signature.take(), &mut self.chain) {
            let mut text = Vec::new();
            for (name, value) in &self.trailers {
                for piece in [name.as_bytes(), b":", value.as_bytes(), b"\n"] {
                    text.extend_from_slice(piece);
                }
            }
            chain.trailer(&text, &signature)?;
        }

        self.is_verified = true;
        Ok(())
    }

    /// The trailers, with their names in lower case; none before [`Self::verify_end`] has
    /// succeeded.
    pub fn trailers(&self) -> impl Iterator<Item = (&str, &str)> {
        let verified: &[_] = if self.is_verified {
            &self.trailers
        } else {
            &[]
        };
        verified
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// The names that `x-amz-trailer` announced, in lower case.
    pub fn announced(&self) -> impl Iterator<Item = &str> {
        self.announced.iter().map(String::as_str)
    }
}

#[cfg(test)]
mod tests;
