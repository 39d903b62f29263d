//! Answers scrapers that ask the S3 port for MinIO's metrics. They get the node's own metrics if the operator has made
//! those public, and otherwise directions to the port that serves them.
//!
//! A request that is signed, or addressed to a bucket's host name, is always treated as an S3 request.

use crate::conn::reply::{Reply, ReplyBody};
use crate::http::head::{Method, RequestHead};
use crate::minio::Dialect;
use crate::pipeline::Access;
use crate::route::bucket_of_host;
use crate::service::{Port, Service};

/// The paths of the three versions of MinIO's metrics. Versions 2 and 3 have further paths below these.
const PATHS: [&[u8]; 3] = [
    b"/minio/prometheus/metrics",
    b"/minio/v2/metrics",
    b"/minio/metrics/v3",
];

const DIRECTIONS: &str = "\
This server is Hamster. Its metrics are at /metrics on the console's port (--admin, or --console-address in the
MinIO-compatible image), and on the port of --metrics (HAMSTER_METRICS). They need no token, \
and their names differ from MinIO's.
To serve them at this path too, to anyone who can reach it, start the node with --minio-metrics, or the image with
MINIO_PROMETHEUS_AUTH_TYPE=public.
";

/// Returns the answer to a request for MinIO's metrics; `None` for all others.
pub(super) fn answer(service: &Service, access: &Access, head: &RequestHead) -> Option<Reply> {
    if access.peer.port != Port::S3 || !is_scrape(head, &service.settings.domains) {
        return None;
    }

    if let Some(metrics) = &service.public_metrics {
        return Some(text(
            200,
            "text/plain; version=0.0.4; charset=utf-8",
            metrics(),
        ));
    }

    // Without MinIO compatibility, a client other than Prometheus may be asking for a public object in a bucket named
    // `minio`.
    let agent = head.header_str("user-agent").unwrap_or_default();
    let expects_minio = access.dialect != Dialect::Aws || agent.starts_with("Prometheus/");
    expects_minio.then(|| text(404, "text/plain; charset=utf-8", DIRECTIONS.to_owned()))
}

fn is_scrape(head: &RequestHead, domains: &[String]) -> bool {
    let is_at = |path: &&[u8]| matches!(head.path().strip_prefix(*path), Some([] | [b'/', ..]));

    PATHS.iter().any(is_at)
        && matches!(head.method(), Method::Get | Method::Head)
        && !is_signed(head)
        && bucket_of_host(head.host(), domains).is_none()
}

/// Whether a request has an AWS signature. MinIO's scrapers send a bearer token, or nothing.
fn is_signed(head: &RequestHead) -> bool {
    let authorization = head.header("authorization");
    authorization.is_some_and(|value| value.starts_with(b"AWS"))
        || memchr::memmem::find(head.query().raw(), b"Signature=").is_some()
}

fn text(status: u16, content_type: &str, body: String) -> Reply {
    let mut reply = Reply {
        body: ReplyBody::Bytes(body.into_bytes()),
        ..Reply::empty(status)
    };
    reply
        .lines()
        .header("Content-Type", content_type)
        .header("Cache-Control", "no-store");
    reply
}
