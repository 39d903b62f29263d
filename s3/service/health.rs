//! Health checks on the S3 port, for load balancers that can reach no other port: `PATH/live` and
//! `PATH/ready`.
//!
//! A health check is a GET or HEAD without a signature, query or body, whose host does not contain a bucket name. Every
//! other request under these paths is an S3 request, so signed requests can still reach a bucket of the same name.

use crate::http::head::{Method, RequestHead};
use crate::name::BucketName;
use crate::route::bucket_of_host;

/// The longest path, in bytes.
const PATH_BYTES_MAX: usize = 128;

/// The path under which the S3 port answers health checks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthPath(String);

/// The error for a path that cannot be a [`HealthPath`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the path must start with '/' and have only letters, digits and -._~ between slashes, \
     e.g. /-/health"
)]
pub struct InvalidHealthPath;

/// The type of a health check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Probe {
    /// Liveness: whether the process responds.
    Live,
    /// Readiness: whether requests should be sent to this node.
    Ready,
}

/// Whether clients and proxies leave this path segment unchanged.
fn is_plain_segment(segment: &str) -> bool {
    let is_unreserved = segment
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte));
    is_unreserved && !matches!(segment, "" | "." | "..")
}

impl HealthPath {
    /// Checks a path: `/` and segments of unreserved characters (RFC 3986, section 2.3), which no
    /// client or proxy rewrites.
    pub fn parse(path: &str) -> Result<HealthPath, InvalidHealthPath> {
        match path.strip_prefix('/') {
            Some(rest) if path.len() <= PATH_BYTES_MAX && rest.split('/').all(is_plain_segment) => {
                Ok(HealthPath(path.to_owned()))
            }
            _ => Err(InvalidHealthPath),
        }
    }

    /// The path's first segment, if it is a valid bucket name.
    pub fn bucket(&self) -> Option<BucketName> {
        BucketName::parse(self.0[1..].split('/').next()?).ok()
    }

    /// The health check at a path, if there is one.
    pub fn probe_at(&self, path: &[u8]) -> Option<Probe> {
        match path.strip_prefix(self.0.as_bytes())?.strip_prefix(b"/")? {
            b"live" => Some(Probe::Live),
            // MinIO's clients ask for `cluster` and `cluster/read`. Readiness answers those too, because a ready node
            // can reach a quorum.
            b"ready" | b"cluster" | b"cluster/read" => Some(Probe::Ready),
            _ => None,
        }
    }

    /// The health check that a request asks for; `None` for an S3 request.
    pub fn probe(&self, head: &RequestHead, domains: &[String]) -> Option<Probe> {
        let probe = self.probe_at(head.path())?;
        let is_health_check = matches!(head.method(), Method::Get | Method::Head)
            && head.query().raw().is_empty()
            && head.header("authorization").is_none()
            && head.content_length().unwrap_or(0) == 0
            && !head.is_chunked()
            && bucket_of_host(head.host(), domains).is_none();
        is_health_check.then_some(probe)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn probe(path: &str, request: &str) -> Option<Probe> {
        let mut head = RequestHead::new();
        head.parse(format!("{request}\r\n\r\n").as_bytes())
            .unwrap()
            .unwrap();
        HealthPath::parse(path)
            .unwrap()
            .probe(&head, &["s3.example.com".to_owned()])
    }

    #[test]
    fn a_path_has_only_segments_that_nothing_rewrites() {
        for good in ["/-/health", "/health", "/.well-known/hamster", "/a/b/c"] {
            assert!(HealthPath::parse(good).is_ok(), "{good}");
        }
        let long = format!("/{}", "a".repeat(PATH_BYTES_MAX));
        for bad in [
            "", "/", "health", "/health/", "//health", "/a/../b", "/a b", "/a%20b", "/a?b", &long,
        ] {
            assert!(HealthPath::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_path_whose_first_segment_could_be_a_bucket_names_that_bucket() {
        let bucket = |path: &str| {
            HealthPath::parse(path)
                .unwrap()
                .bucket()
                .map(BucketName::into_string)
        };
        assert_eq!(bucket("/health"), Some("health".to_owned()));
        assert_eq!(bucket("/health/s3"), Some("health".to_owned()));
        for path in [
            "/-/health",
            "/_",
            "/h",
            "/.health",
            "/HEALTH/x",
            "/health_check",
        ] {
            assert_eq!(
                HealthPath::parse(path).ok().and_then(|path| path.bucket()),
                None,
                "{path}"
            );
        }
    }

    #[test]
    fn only_a_plain_get_or_head_of_the_two_paths_is_a_health_check() {
        let of = |target: &str| {
            probe(
                "/health",
                &format!("GET {target} HTTP/1.1\r\nHost: 10.0.0.1"),
            )
        };
        assert_eq!(
            (of("/health/live"), of("/health/ready")),
            (Some(Probe::Live), Some(Probe::Ready))
        );
        assert!(
            probe(
                "/health",
                "HEAD /health/live HTTP/1.1\r\nHost: s3.example.com"
            )
            .is_some()
        );
        for other in [
            "/health",
            "/health/",
            "/health/x",
            "/health/live/",
            "/health/%6cive",
            "/healthy/live",
            "/live",
        ] {
            assert_eq!(of(other), None, "{other}");
        }
        for request in [
            "GET /health/live?X-Amz-Signature=1 HTTP/1.1\r\nHost: h",
            "GET /health/live HTTP/1.1\r\nHost: h\r\nAuthorization: AWS4-HMAC-SHA256 x",
            "GET /health/live HTTP/1.1\r\nHost: h\r\nContent-Length: 5",
            "GET /health/live HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked",
            "PUT /health/live HTTP/1.1\r\nHost: h",
            "GET /health/live HTTP/1.1\r\nHost: bucket.s3.example.com",
        ] {
            assert_eq!(probe("/health", request), None, "{request}");
        }
    }
}
