//! The HTTP response that a handler returns, and the code that sends it: the head and a small body
//! in one write, a large body in vectored writes of several blocks.

use std::io::IoSlice;
use std::rc::Rc;

use engine::budget::{BudgetClass, BudgetHolder, BudgetPermit};
use engine::drives::CachedBytes;
use engine::limits::{SEND_BLOCKS, SMALL_BLOB_BYTES};
use smallvec::SmallVec;

use super::ObjectStream;
use super::body::abort_code;
use super::wire::{Transfer, Wire};
use crate::error::{Code, S3Error, retry};
use crate::http::response::ResponseHead;
use crate::limits::UNCHARGED_REPLY_BYTES;
use crate::service::fair_semaphore::FairPermit;
use crate::service::{RequestId, Service};
use crate::xml;

/// Bodies up to this size are sent in one write with their head.
const ONE_WRITE_BYTES: usize = 64 << 10;

/// Room for the header lines of a typical reply.
const HEADERS_BYTES: usize = 512;

/// The body of a reply.
pub(crate) enum ReplyBody {
    /// No body: `Content-Length: 0`, or no length at all for 204 and 304.
    Empty,
    /// The reply to a HEAD: it states this length, but has no body.
    LengthOnly(u64),
    /// XML or other text.
    Bytes(Vec<u8>),
    /// This many bytes of an object, from the cache.
    Cached(u64, SmallVec<CachedBytes, 1>),
    /// This many bytes of an object, read as they are sent.
    Object(u64, Box<ObjectStream>),
}

/// An HTTP response: status, headers and body.
pub(crate) struct Reply {
    pub(crate) status: u16,
    /// Header lines beyond the common ones, each ended by CR LF.
    pub(crate) headers: Vec<u8>,
    pub(crate) body: ReplyBody,
    /// Memory for the body from [`Reply::reserve`]. Without a reservation, a long reply may be rejected for lack of
    /// memory.
    pub(crate) reserved: Option<BudgetPermit>,
    /// The caller's share of that memory, which is held until the body is sent.
    pub(crate) share: Option<FairPermit>,
}

/// The result of sending a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sent {
    /// The reply was sent completely.
    Complete,
    /// The connection is lost.
    Lost,
    /// The server aborted the reply, because the object became unreadable or the client read too
    /// slowly. The connection must be closed, so that the client does not mistake the partial body
    /// for the whole.
    Aborted(Code),
}

impl Reply {
    /// A reply without a body.
    pub(crate) fn empty(status: u16) -> Reply {
        Reply {
            status,
            headers: Vec::with_capacity(HEADERS_BYTES),
            body: ReplyBody::Empty,
            reserved: None,
            share: None,
        }
    }

    /// A reply with the XML document that `write` produces.
    pub(crate) fn xml(write: impl FnOnce(&mut Vec<u8>)) -> Reply {
        let mut body = Vec::new();
        write(&mut body);
        Reply::document(body)
    }

    /// A reply with an XML document.
    pub(crate) fn document(body: Vec<u8>) -> Reply {
        let mut reply = Reply {
            body: ReplyBody::Bytes(body),
            ..Reply::empty(200)
        };
        reply.lines().header("Content-Type", "application/xml");
        reply
    }

    /// Reserves memory for a body of about `bytes`. A write whose reply can be long must call this before it proposes
    /// its first Raft command, because `SlowDown` promises that a request had no effect.
    ///
    /// # Errors
    /// Returns `SlowDown` if the memory does not become free in time.
    pub(crate) async fn reserve(
        holder: &Rc<BudgetHolder>,
        bytes: usize,
    ) -> Result<BudgetPermit, S3Error> {
        Ok(holder.acquire(class_of(bytes), bytes).await?)
    }

    /// Returns a writer that appends header lines.
    pub(crate) fn lines(&mut self) -> ResponseHead<'_> {
        ResponseHead::lines(&mut self.headers)
    }

    /// The reply to a request that failed.
    pub(crate) fn error(error: &S3Error, resource: &str, request_id: &RequestId) -> Reply {
        let mut reply = Reply::empty(error.status());
        if error.has_body() {
            let mut body = Vec::new();
            xml::error::write(error, resource, request_id.as_str(), &mut body);
            reply.body = ReplyBody::Bytes(body);
            reply.lines().header("Content-Type", "application/xml");
        }
        for (name, value) in error.headers() {
            reply.lines().header(name, value);
        }
        reply
    }

    /// Writes the status line and the headers.
    pub(crate) fn write_head(
        &self,
        out: &mut Vec<u8>,
        service: &Service,
        request_id: &RequestId,

        close: bool,
    ) {
        let date = service.date();
        let mut head = ResponseHead::start(out, self.status, &date, request_id.as_str());
        head.raw(&self.headers);
        match &self.body {
            ReplyBody::Empty if matches!(self.status, 204 | 304) => {}

            ReplyBody::Empty => {
                head.number("Content-Length", 0);
            }
            ReplyBody::Bytes(bytes) => {
                head.number("Content-Length", bytes.len() as u64);
            }
            ReplyBody::LengthOnly(length)
            | ReplyBody::Cached(length, _)
            | ReplyBody::Object(length, _) => {
                head.number("Content-Length", *length);
            }
        }

        if close {
            head.header("Connection", "close");
        }
        head.finish();
    }

    /// Sends the head in `out` and the body.
    ///
    /// # Errors
    /// Fails only if nothing has been sent yet, and the object cannot be read or there is no memory from which to send
    /// it.
    pub(crate) async fn send(self, wire: &mut Wire, out: &mut Vec<u8>) -> Result<Sent, S3Error> {
        let mut share = self.share;
        let sent = match self.body {
            ReplyBody::Empty | ReplyBody::LengthOnly(_) => wire.write_all(out).await,
            ReplyBody::Bytes(bytes) => {
                if let Some(share) = &mut share {
                    share.shrink(bytes.len());
                }
                let _memory = match self.reserved {
                    Some(mut reserved) => {
                        reserved.shrink(bytes.len());
                        Some(reserved)
                    }
                    None => charge_memory(wire.holder(), bytes.len())?,
                };

                if bytes.len() <= ONE_WRITE_BYTES {
                    out.extend_from_slice(&bytes);
                    drop(bytes);
                    wire.write_all(out).await
                } else {
                    match wire.write_all(out).await {
                        Ok(()) => wire.write_all(&bytes).await,
                        lost => lost,
                    }
                }
            }
            ReplyBody::Cached(length, blocks) => {
                // Charge the memory budget for the copy of the bytes in `out`.
                let length = length as usize;
                let _memory = match length {
                    0..=UNCHARGED_REPLY_BYTES => None,
                    _ => Some(wire.holder().acquire(BudgetClass::Small, length).await?),
                };

                out.reserve_exact(length);
                for bytes in blocks {
                    out.extend_from_slice(&bytes);
                }
                wire.write_all(out).await
            }
            ReplyBody::Object(_, stream) => return send_object(wire, out, stream).await,
        };
        Ok(Sent::of(sent))
    }
}

impl Sent {
    /// Interprets the result of the last write of a reply.
    pub(crate) fn of(written: std::io::Result<()>) -> Sent {
        match written {
            Ok(()) => Sent::Complete,
            Err(error) => abort_code(&error).map_or(Sent::Lost, Sent::Aborted),
        }
    }
}

/// Charges a body of `bytes` to the memory budget while it is sent. Small bodies are not charged.
///
/// # Errors
/// Returns `SlowDown` if the memory is not free immediately.
pub(crate) fn charge_memory(
    holder: &Rc<BudgetHolder>,
    bytes: usize,
) -> Result<Option<BudgetPermit>, S3Error> {
    if bytes <= UNCHARGED_REPLY_BYTES {
        return Ok(None);
    }
    match holder.try_acquire(class_of(bytes), bytes) {
        Some(permit) => Ok(Some(permit)),
        None => Err(Code::SlowDown.with(retry::NO_RESPONSE_MEMORY)),
    }
}

fn class_of(bytes: usize) -> BudgetClass {
    if bytes <= SMALL_BLOB_BYTES {
        BudgetClass::Small
    } else {
        BudgetClass::Large
    }
}

/// Streams an object to the client. If memory is low and the client is stalled, releases the
/// buffers and reads their bytes again once the socket is writable.
async fn send_object(
    wire: &mut Wire,
    out: &mut Vec<u8>,
    mut stream: Box<ObjectStream>,
) -> Result<Sent, S3Error> {
    // A small object is sent in one write with its head.
    if stream.left() <= ONE_WRITE_BYTES as u64 {
        while stream.left() > 0 {
            let slice = stream.fill().await?;
            let count = slice.len();
            out.extend_from_slice(slice);
            stream.consume(count);
        }
        // Keep the read buffer's reservation: it now covers the copy in `out`.
        let _memory = stream.into_held();
        return Ok(Sent::of(wire.write_all(out).await));
    }

    // Read the first slice before sending the head, so that a failure can still get an error response.
    stream.fill().await?;
    let mut head = &out[..];
    while stream.left() > 0 {
        // Acquire memory for the next slice only once the socket is writable.
        let readiness = if stream.holds_next() {
            Ok(Transfer::Bytes(0))
        } else {
            wire.writable().await
        };
        let transfer = match readiness {
            Ok(Transfer::Bytes(_)) => match stream.fill().await {
                Ok(_) => wire.write(&slices_of(head, &stream)).await,
                Err(error) => {
                    engine::reach!("download-broken-off");
                    tracing::warn!(
                        %error,
                        "a download was cut off because its object cannot be read; see `hamster status`"
                    );
                    return Ok(Sent::Aborted(error.code()));
                }
            },
            waited => waited,
        };

        match transfer {
            Ok(Transfer::Bytes(count)) => {
                stream.consume(count.saturating_sub(head.len()));
                head = head.get(count..).unwrap_or_default();
            }
            Ok(Transfer::Shrink) => {
                engine::reach!("download-released");
                stream.release().await;
            }
            Err(error) => return Ok(Sent::of(Err(error))),
        }
    }

    Ok(Sent::of(wire.flush().await))
}

/// Returns the unsent part of the head, and the verified bytes of the object.
fn slices_of<'a>(
    head: &'a [u8],
    stream: &'a ObjectStream,
) -> SmallVec<IoSlice<'a>, { SEND_BLOCKS + 1 }> {
    let mut slices = SmallVec::new();
    if !head.is_empty() {
        slices.push(IoSlice::new(head));
    }
    slices.extend(stream.slices().map(IoSlice::new));
    slices
}
