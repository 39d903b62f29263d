//! Handles the non-S3 traffic on the S3 port: health checks, and the PROXY header that reports the client behind a
//! proxy.

use engine::io::Stream;

use super::Next;
use crate::conn::reply::{Reply, ReplyBody, Sent};
use crate::conn::wire::Wire;
use crate::http::head::{Method, RequestHead};
use crate::http::proxy_header::{self, ProxyHeader};
use crate::limits;
use crate::service::deadline::Deadline;
use crate::service::health::Probe;
use crate::service::{Peer, Service};

/// Answers a health check. It is not an S3 request: it is neither counted nor logged.
pub(super) async fn respond(
    service: &Service,
    wire: &mut Wire,
    head: &RequestHead,
    probe: Probe,
    out: &mut Vec<u8>,
) -> Next {
    let (status, text) = match probe {
        Probe::Live | Probe::Ready if engine::io::is_core_blocked() => (503, "a core is blocked\n"),
        Probe::Live => (200, "live\n"),
        Probe::Ready if service.is_ready() => (200, "ready\n"),
        Probe::Ready => (503, "not ready\n"),
    };

    let mut reply = Reply {
        body: ReplyBody::Bytes(text.into()),
        ..Reply::empty(status)
    };
    reply
        .lines()
        .header("Content-Type", "text/plain; charset=utf-8")
        .header("Cache-Control", "no-store");
    let close = !head.keep_alive() || service.draining();

    out.clear();
    reply.write_head(out, service, &service.next_request_id(), close);
    if head.method() == Method::Head {
        reply.body = ReplyBody::Empty;
    }
    match reply.send(wire, out).await {
        Ok(Sent::Complete) if close => Next::Close,
        Ok(Sent::Complete) => Next::Request,
        _ => Next::Lost,
    }
}

/// Reads the PROXY header that may precede everything else on a connection from a trusted proxy.
/// Returns `None` if the header is malformed or late, or the proxy disconnects.
pub(super) async fn read_proxy_header(
    stream: &mut Stream,
    deadline: &Deadline,
    peer: &mut Peer,
) -> Option<()> {
    let mut bytes = vec![0; limits::PROXY_HEADER_BYTES_MAX];
    let mut filled = 0;

    // A proxy may connect before it has a request, so the connection starts as idle. Once a header has begun, it must
    // be complete within `PROXY_HEADER_TIMEOUT`.
    deadline.set_idle(true);
    loop {
        let free = &mut bytes[filled..];
        let count = match deadline.guard(|cx| stream.poll_read(cx, free)).await {
            Ok(0) | Err(_) => return None,
            Ok(count) => count,
        };
        if filled == 0 {
            deadline.set_idle(false);
            deadline.extend(limits::PROXY_HEADER_TIMEOUT);
        }
        filled += count;

        let length = match proxy_header::parse(&bytes[..filled]).ok()? {
            ProxyHeader::Partial => continue,
            ProxyHeader::Absent => 0,
            ProxyHeader::Complete(length, client) => {
                peer.take_proxy_header(client);
                length
            }
        };

        // The bytes after the header belong to the TLS handshake or to the first request.
        stream.unread(&bytes[length..filled]);
        return Some(());
    }
}
