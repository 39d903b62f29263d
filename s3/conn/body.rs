//! Reads a request body from the connection ([`Wire`]) and decodes its framing, as a stream.
//!
//! There are two layers of framing, either of which may be absent: HTTP framing (Content-Length or
//! chunked) and AWS framing (aws-chunked, signed or not, with or without trailers). If the body has
//! a Content-Length, its content goes from the socket straight into the caller's buffer, even if it
//! is aws-chunked. A client that asked for `100 Continue` gets it before the first byte is awaited.

use super::wire::{Transfer, Wire};
use crate::auth::sigv4::PayloadMode;
use crate::auth::sigv4::chunks::{AwsChunked, Coding};
use crate::error::{Code, S3Error, S3Result};
use crate::http::Step;
use crate::http::chunked::ChunkedDecoder;
use crate::http::head::RequestHead;
use crate::http::response::CONTINUE;
use crate::limits::DISCARD_BYTES;

/// The result of reading a body.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum BodyEvent {
    /// This many bytes were written to the buffer of the caller.
    Data(usize),
    /// The client is stalled and memory is low: the caller must release its buffers and wait for
    /// [`Body::ready`].
    Shrink,
    /// A signed chunk ended: the caller must pass its SHA-256 to [`Body::verify_chunk`], now or
    /// later.
    ChunkEnd,
    /// The body is complete.
    End,
}

/// HTTP's framing.
enum Framing {
    Length(u64),
    Chunked(ChunkedDecoder),
}

/// The part of a body that is still unread after its request has been handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UnreadBody {
    /// This many bytes, which may be read and dropped.
    Bytes(u64),
    /// An unknown number of bytes. This also covers a body that the client did not send in time.
    Unknown,
    /// The client is waiting for `100 Continue` and has not sent the body.
    AwaitingContinue,
}

impl UnreadBody {
    /// Whether the rest of the body can be read and discarded, so that the connection can be reused. That is not
    /// possible while the client waits for `100 Continue`, because it would mistake the next reply for the 100.
    pub(crate) fn can_discard(self) -> bool {
        matches!(self, UnreadBody::Bytes(left) if left <= DISCARD_BYTES)
    }

    /// Returns the state of a body of which nothing has been read.
    pub(crate) fn from_head(head: &RequestHead) -> UnreadBody {
        if head.expect_continue() {
            UnreadBody::AwaitingContinue
        } else if head.is_chunked() {
            UnreadBody::Unknown
        } else {
            UnreadBody::Bytes(head.content_length().unwrap_or(0))
        }
    }
}

/// What [`Body::fill_front`] has found at the front of the input buffer.
enum Front {
    Content,
    End,
    Shrink,
}

/// The body of the current request.
pub(crate) struct Body<'a> {
    wire: &'a mut Wire,
    framing: Framing,
    /// How many bytes at the front of the input buffer are content, according to HTTP's framing.
    buffered_content: usize,
    aws: Option<Box<AwsChunked>>,
    expects_continue: bool,
    declared_length: Option<u64>,
    ended: bool,
    /// No more bytes will arrive: the client disconnected or timed out, or the request was aborted
    /// to free memory.
    failed: bool,
}

impl<'a> Body<'a> {
    /// Creates the body that follows `head`. Also returns how the caller must verify the content:
    /// [`PayloadMode::Unsigned`] if the aws-chunked decoder verifies it.
    ///
    /// # Errors
    /// Fails if the headers of an aws-chunked body are missing or invalid, such as its decoded length.
    pub(crate) fn new(
        wire: &'a mut Wire,
        head: &RequestHead,
        mode: PayloadMode,
    ) -> S3Result<(Body<'a>, PayloadMode)> {
        let (framing, length) = if head.is_chunked() {
            (Framing::Chunked(ChunkedDecoder::new()), None)
        } else {
            let length = head.content_length().unwrap_or(0);
            (Framing::Length(length), Some(length))
        };

        let (aws, declared_length, mode) = match Coding::of(mode, head)? {
            Coding::AwsChunked(decoder) => {
                let length = decoder.decoded_length();
                (Some(decoder), Some(length), PayloadMode::Unsigned)
            }
            Coding::Plain(mode) => (None, length, mode),
        };

        let body = Body {
            wire,
            framing,
            buffered_content: 0,
            aws,
            expects_continue: head.expect_continue(),
            declared_length,
            ended: false,
            failed: false,
        };
        Ok((body, mode))
    }

    /// The length of the content in bytes, if the client declared it.
    pub(crate) fn declared_length(&self) -> Option<u64> {
        self.declared_length
    }

    /// Returns the connection, for sending keepalives.
    pub(crate) fn wire(&mut self) -> &mut Wire {
        self.wire
    }

    /// Returns the part of the body that is still unread.
    pub(crate) fn unread(&self) -> UnreadBody {
        match &self.framing {
            _ if self.failed => UnreadBody::Unknown,
            _ if self.expects_continue => UnreadBody::AwaitingContinue,
            Framing::Length(left) => UnreadBody::Bytes(*left + self.buffered_content as u64),
            Framing::Chunked(decoder) if self.buffered_content == 0 && decoder.is_done() => {
                UnreadBody::Bytes(0)
            }
            Framing::Chunked(_) => UnreadBody::Unknown,
        }
    }

    /// Sends `100 Continue` if the client is waiting for it.
    pub(crate) async fn send_continue(&mut self) -> S3Result<()> {
        if std::mem::take(&mut self.expects_continue) {
            let sent = self.wire.write_all(CONTINUE).await;
            sent.map_err(|error| self.fail(&error))?;
        }
        Ok(())
    }

    /// Waits until the socket is readable, so that the caller allocates no buffer before data
    /// arrives.
    pub(crate) async fn ready(&mut self) -> S3Result<()> {
        let complete = match &self.framing {
            Framing::Length(left) => *left == 0,
            Framing::Chunked(decoder) => decoder.is_done(),
        };
        if complete || self.ended || !self.wire.buffered().is_empty() {
            return Ok(());
        }

        self.send_continue().await?;
        let ready = self.wire.readable().await;
        ready.map_err(|error| self.fail(&error))
    }

    /// Reads content into `dst`, which must not be empty.
    pub(crate) async fn read(&mut self, dst: &mut [u8]) -> S3Result<BodyEvent> {
        if self.ended {
            return Ok(BodyEvent::End);
        }

        self.send_continue().await?;
        if self.aws.is_some() {
            return self.read_aws(dst).await;
        }

        if let Some(event) = self.read_direct(dst, u64::MAX).await? {
            return Ok(event);
        }

        match self.fill_front().await? {
            Front::Content => {}
            Front::Shrink => return Ok(BodyEvent::Shrink),
            Front::End => {
                self.ended = true;
                return Ok(BodyEvent::End);
            }
        }

        let count = self.buffered_content.min(dst.len());
        dst[..count].copy_from_slice(&self.wire.buffered()[..count]);
        self.take_front(count);
        Ok(BodyEvent::Data(count))
    }

    /// Reads at most `max` bytes from the socket straight into `dst`. That is possible only if the body has a
    /// Content-Length, some of its bytes remain, and the input buffer is empty. Returns `None` if it is not possible.
    async fn read_direct(&mut self, dst: &mut [u8], max: u64) -> S3Result<Option<BodyEvent>> {
        let Framing::Length(body_bytes_left @ 1..) = &mut self.framing else {
            return Ok(None);
        };
        if self.buffered_content > 0 || !self.wire.buffered().is_empty() {
            return Ok(None);
        }

        let room = usize::try_from(max.min(*body_bytes_left))
            .unwrap_or(usize::MAX)
            .min(dst.len());
        let ends_chunk = room as u64 == max;
        match self.wire.read(&mut dst[..room], ends_chunk).await {
            Ok(Transfer::Shrink) => Ok(Some(BodyEvent::Shrink)),
            Ok(Transfer::Bytes(0)) => Err(self.fail(&std::io::ErrorKind::UnexpectedEof.into())),
            Ok(Transfer::Bytes(count)) => {
                *body_bytes_left -= count as u64;
                Ok(Some(BodyEvent::Data(count)))
            }
            Err(error) => Err(self.fail(&error)),
        }
    }

    /// Like [`Body::read`], for an aws-chunked body.
    async fn read_aws(&mut self, dst: &mut [u8]) -> S3Result<BodyEvent> {
        // Within a chunk, read the content straight from the socket if possible.
        if let Some(chunk_bytes_left @ 1..) =
            self.aws.as_ref().map(|decoder| decoder.content_left())
            && let Some(event) = self.read_direct(dst, chunk_bytes_left).await?
        {
            if let (Some(decoder), BodyEvent::Data(count)) = (self.aws.as_mut(), &event) {
                decoder.skip_content(*count as u64);
            }
            return Ok(event);
        }

        loop {
            let has_more_input = match self.fill_front().await? {
                Front::Shrink => return Ok(BodyEvent::Shrink),
                Front::Content => true,
                Front::End => false,
            };
            let Some(decoder) = self.aws.as_mut() else {
                return Ok(BodyEvent::End);
            };

            let input = &self.wire.buffered()[..self.buffered_content];
            let step = decoder.feed(input, dst.len())?;
            let consumed_bytes = step.consumed(self.buffered_content);
            match step {
                Step::Data(range) => {
                    let count = range.len();
                    dst[..count].copy_from_slice(&input[range]);
                    self.take_front(consumed_bytes);
                    return Ok(BodyEvent::Data(count));
                }
                Step::ChunkEnd(_) => {
                    self.take_front(consumed_bytes);
                    return Ok(BodyEvent::ChunkEnd);
                }
                Step::Done(_) => {
                    self.take_front(consumed_bytes);
                    // HTTP's framing must end here too.
                    loop {
                        match self.fill_front().await? {
                            Front::Shrink => {}
                            Front::End => return self.end_aws(),
                            Front::Content => {
                                return Err(Code::InvalidRequest
                                    .with("The body continues after its last chunk."));
                            }
                        }
                    }
                }
                Step::NeedMore if !has_more_input => return self.end_aws(),
                Step::NeedMore => self.take_front(consumed_bytes),
            }
        }
    }

    /// Ends an aws-chunked body; fails if the decoder expects more input.
    fn end_aws(&mut self) -> S3Result<BodyEvent> {
        if let Some(decoder) = &mut self.aws {
            decoder.finish()?;
        }
        self.ended = true;
        Ok(BodyEvent::End)
    }

    /// Whether each chunk is signed, so that its SHA-256 is needed.
    pub(crate) fn has_signed_chunks(&self) -> bool {
        self.aws.as_ref().is_some_and(|decoder| decoder.is_signed())
    }

    /// Verifies the signature of the oldest chunk that has ended and is not yet verified.
    pub(crate) fn verify_chunk(&mut self, sha256: &[u8; 32]) -> S3Result<()> {
        self.aws
            .as_mut()
            .map_or(Ok(()), |decoder| decoder.verify_chunk(sha256))
    }

    /// Completes the aws-chunked verification at the end of the body. The content must not be used
    /// before this succeeds.
    pub(crate) fn verify_end(&mut self) -> S3Result<()> {
        self.aws
            .as_mut()
            .map_or(Ok(()), |decoder| decoder.verify_end())
    }

    /// The trailers, once they are verified.
    pub(crate) fn trailers(&self) -> impl Iterator<Item = (&str, &str)> {
        self.aws.iter().flat_map(|decoder| decoder.trailers())
    }

    /// Ensures that content is at the front of the input buffer, unless the body ends or memory
    /// must be released.
    async fn fill_front(&mut self) -> S3Result<Front> {
        // For aws-chunked with a Content-Length, buffer only the chunk header, because the chunk's content is read
        // straight into the caller's buffer.
        let only_header = self.aws.is_some() && matches!(self.framing, Framing::Length(_));

        while self.buffered_content == 0 {
            let buffered = self.wire.buffered().len();
            match &mut self.framing {
                Framing::Length(0) => return Ok(Front::End),
                Framing::Length(body_bytes_left) => {
                    let count =
                        buffered.min(usize::try_from(*body_bytes_left).unwrap_or(usize::MAX));
                    *body_bytes_left -= count as u64;
                    self.buffered_content = count;
                }
                Framing::Chunked(decoder) => {
                    if decoder.is_done() {
                        return Ok(Front::End);
                    }
                    match decoder.feed(self.wire.buffered())? {
                        Step::Data(range) => {
                            self.wire.consume(range.start);
                            self.buffered_content = range.len();
                        }
                        Step::Done(consumed_bytes) | Step::ChunkEnd(consumed_bytes) => {
                            self.wire.consume(consumed_bytes);
                            return Ok(Front::End);
                        }
                        Step::NeedMore => self.wire.consume(buffered),
                    }
                }
            }
            if self.buffered_content > 0 {
                break;
            }

            match self.wire.fill_body(only_header).await {
                Ok(Transfer::Shrink) => return Ok(Front::Shrink),
                Ok(Transfer::Bytes(0)) => {
                    return Err(self.fail(&std::io::ErrorKind::UnexpectedEof.into()));
                }
                Ok(Transfer::Bytes(_)) => {}
                Err(error) => return Err(self.fail(&error)),
            }
        }
        Ok(Front::Content)
    }

    fn take_front(&mut self, count: usize) {
        self.buffered_content -= count;
        self.wire.consume(count);
    }

    /// Marks the body as failed and returns the error to report to the client.
    fn fail(&mut self, error: &std::io::Error) -> S3Error {
        self.failed = true;
        abort_code(error).unwrap_or(Code::IncompleteBody).into()
    }
}

/// Returns the error code if the server aborted the I/O (timeout or memory pressure); `None` if the
/// client disconnected.
pub(crate) fn abort_code(error: &std::io::Error) -> Option<Code> {
    engine::reach!(
        "client-too-slow",
        error.kind() == std::io::ErrorKind::TimedOut
    );
    engine::reach!(
        "client-ended-for-memory",
        error.kind() == std::io::ErrorKind::ResourceBusy
    );
    match error.kind() {
        std::io::ErrorKind::TimedOut => Some(Code::RequestTimeout),
        std::io::ErrorKind::ResourceBusy => Some(Code::SlowDown),
        _ => None,
    }
}
