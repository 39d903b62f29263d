//! Early replies for slow copies. The reply begins before the work is done, and the result follows later, so that the
//! client does not time out and retry a request that is still running.
//!
//! This follows AWS, "CopyObject" and "UploadPartCopy". The reply begins with status 200, and white space is sent as a
//! keepalive while the work continues. It ends with the result document, or with an `<Error>` for which the client must
//! check. A copy that finishes quickly gets an ordinary reply with its real status code.
//!
//! The reply to ListenBucketNotification also begins early. Its handler streams lines of JSON, and an error becomes the
//! last line.

use std::rc::Rc;
use std::time::Duration;

use engine::io::{self, Instant};

use super::body::Body;
use super::reply::{Reply, ReplyBody, Sent};
use super::wire::Wire;
use crate::error::{Code, S3Result};
use crate::http::head::RequestHead;
use crate::http::response::ResponseHead;
use crate::limits::{DEFERRED_AFTER, KEEPALIVE_INTERVAL};
use crate::service::{RequestId, Service};
use crate::xml;
use crate::xml::write::DECLARATION;

/// The progress of an early reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReplyState {
    /// The reply must not begin before the work is done.
    Never,
    /// The reply may begin early.
    Waiting,
    /// The response head and the XML declaration have been sent.
    Begun,
    /// The client has disconnected; the work continues.
    Lost(Sent),
}

/// The state of one request's early reply, while its handler runs.
pub(crate) struct EarlyReply {
    service: Rc<Service>,
    pub(crate) request_id: RequestId,
    since: Instant,
    state: ReplyState,
    /// The header lines of the operation, for a reply that begins early.
    headers: Vec<u8>,
    /// The CORS header lines, for any reply to the request.
    pub(crate) cors: Vec<u8>,
    /// False for HTTP/1.0, which has no chunks. The document then ends when the connection closes.
    chunked: bool,
    close: bool,
    /// Whether the body is a stream of JSON lines rather than an XML document.
    is_stream: bool,
}

impl EarlyReply {
    pub(crate) fn new(
        service: &Rc<Service>,
        head: &RequestHead,
        request_id: &RequestId,
        started: Instant,
    ) -> EarlyReply {
        EarlyReply {
            service: service.clone(),
            request_id: *request_id,
            since: started,
            state: ReplyState::Never,
            headers: Vec::new(),
            cors: Vec::new(),
            chunked: !head.is_http_1_0(),
            close: head.is_http_1_0() || !head.keep_alive(),
            is_stream: false,
        }
    }

    /// Lets the reply begin early with these header lines. Returns false if it has already begun
    /// with different header lines.
    pub(crate) fn allow(&mut self, headers: Vec<u8>) -> bool {
        if self.has_begun() {
            return self.headers == headers;
        }
        self.state = ReplyState::Waiting;
        self.headers = headers;
        true
    }

    /// Prevents the reply from beginning early, unless it has already begun.
    pub(crate) fn forbid(&mut self) {
        if !self.has_begun() {
            self.state = ReplyState::Never;
        }
    }

    /// Whether the client may have received the header lines.
    pub(crate) fn has_begun(&self) -> bool {
        matches!(self.state, ReplyState::Begun | ReplyState::Lost(_))
    }

    /// The time until the next keepalive; `None` if the client gets none.
    pub(crate) fn next_keepalive(&self) -> Option<Duration> {
        match self.state {
            ReplyState::Waiting => Some(self.since + DEFERRED_AFTER - io::now()),
            ReplyState::Begun => Some(KEEPALIVE_INTERVAL),
            ReplyState::Never | ReplyState::Lost(_) => None,
        }
    }

    /// Sends the client a keepalive.
    pub(crate) async fn send_keepalive(&mut self, body: &mut Body<'_>) {
        let mut out = Vec::new();
        if self.state == ReplyState::Waiting {
            engine::reach!("reply-deferred");
            if body.send_continue().await.is_err() {
                self.state = ReplyState::Lost(Sent::Lost);
                return;
            }

            self.close |= !body.unread().can_discard() || self.service.draining();
            // The memory budget may have decided to abort this connection just as the last bytes of the body arrived.
            // The client is no longer stalled, so discard that decision.
            body.wire().holder().reset_stall();
            self.write_head(&self.service.date(), &mut out);
            self.write_piece(DECLARATION, &mut out);
        } else {
            engine::reach!("keepalive-sent");
            self.write_piece(b" ", &mut out);
        }
        self.send(body, &out).await;
    }

    async fn send(&mut self, body: &mut Body<'_>, bytes: &[u8]) {
        self.state = match body.wire().write_all(bytes).await {
            Ok(()) => ReplyState::Begun,
            Err(error) => ReplyState::Lost(Sent::of(Err(error))),
        };
    }

    /// Sends the head of a reply whose body [`EarlyReply::stream`] will send. Fails if the client has disconnected.
    pub(crate) async fn begin_stream(&mut self, body: &mut Body<'_>) -> S3Result<()> {
        self.is_stream = true;
        self.close = true;
        let mut out = Vec::new();
        self.write_head(&self.service.date(), &mut out);
        self.send_or_fail(body, &out).await
    }

    /// Sends further lines of a stream. `lines` must not be empty. Fails if the client has disconnected.
    pub(crate) async fn stream(&mut self, body: &mut Body<'_>, lines: &[u8]) -> S3Result<()> {
        let mut out = Vec::new();
        self.write_piece(lines, &mut out);
        self.send_or_fail(body, &out).await
    }

    async fn send_or_fail(&mut self, body: &mut Body<'_>, bytes: &[u8]) -> S3Result<()> {
        self.send(body, bytes).await;
        if self.state != ReplyState::Begun {
            return Err(Code::IncompleteBody.with("The client has stopped reading."));
        }
        Ok(())
    }

    fn write_head(&self, date: &[u8; 29], out: &mut Vec<u8>) {
        let mut head = ResponseHead::start(out, 200, date, self.request_id.as_str());
        if self.is_stream {
            // `X-Accel-Buffering` prevents nginx from buffering the lines.
            head.header("Content-Type", "application/x-ndjson")
                .header("X-Accel-Buffering", "no");
        } else {
            head.header("Content-Type", "application/xml");
        }
        head.raw(&self.headers).raw(&self.cors);
        if self.chunked {
            head.header("Transfer-Encoding", "chunked");
        }
        if self.close {
            head.header("Connection", "close");
        }
        head.finish();
    }

    fn write_piece(&self, piece: &[u8], out: &mut Vec<u8>) {
        if self.chunked {
            out.extend_from_slice(format!("{:x}\r\n", piece.len()).as_bytes());
            out.extend_from_slice(piece);
            out.extend_from_slice(b"\r\n");
        } else {
            out.extend_from_slice(piece);
        }
    }

    /// Completes a reply that [has begun](EarlyReply::has_begun).
    pub(crate) async fn finish(
        &self,
        result: S3Result<Reply>,
        resource: &[u8],
        wire: &mut Wire,
    ) -> Ended {
        let error = result.as_ref().err().map(|error| error.code());
        if let Err(error) = &result {
            error.log_if_internal(self.request_id.as_str());
        }

        if let ReplyState::Lost(sent) = self.state {
            engine::reach!("client-of-a-deferred-reply-left", !self.is_stream);
            return Ended {
                sent,
                // A stream normally ends because its client disconnects, so that is not an error.
                error: if self.is_stream { None } else { error },
                close: true,
            };
        }

        engine::reach!("deferred-reply-ended-in-an-error", error.is_some());
        let document = self.document(result, resource);
        let mut out = Vec::with_capacity(document.len() + 32);
        self.write_piece(&document, &mut out);
        if self.chunked {
            out.extend_from_slice(b"0\r\n\r\n");
        }

        let sent = Sent::of(wire.write_all(&out).await);
        Ended {
            sent,
            error,
            close: self.close,
        }
    }

    /// Returns the rest of the body: the document without its XML declaration, or the last line of a stream.
    fn document(&self, result: S3Result<Reply>, resource: &[u8]) -> Vec<u8> {
        if self.is_stream {
            let error = result.err().unwrap_or_else(|| Code::InternalError.into());
            let line = serde_json::json!({"Err": {"Code": error.code().name(), "Message": error.message()}});
            return format!("{line}\n").into_bytes();
        }

        let mut document = match result {
            Ok(Reply {
                body: ReplyBody::Bytes(document),
                ..
            }) => document,
            other => {
                let error = other.err().unwrap_or_else(|| Code::InternalError.into());
                let mut document = Vec::new();
                let resource = String::from_utf8_lossy(resource);
                xml::error::write(&error, &resource, self.request_id.as_str(), &mut document);
                document
            }
        };

        // The declaration was already sent with the head.
        debug_assert!(document.starts_with(DECLARATION));
        document.drain(..DECLARATION.len());
        document
    }
}

/// The result of [`EarlyReply::finish`].
pub(crate) struct Ended {
    pub(crate) sent: Sent,
    /// The error in the reply's document.
    pub(crate) error: Option<Code>,
    /// The connection must be closed.
    pub(crate) close: bool,
}

#[cfg(test)]
mod tests;
