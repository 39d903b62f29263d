//! The console's S3 requests. Each is signed with the session's key, and served by a core like any
//! other, with the browser's address and transport. Policies therefore apply to these requests, and
//! the access log shows them.
//!
//! Every response is a sandboxed attachment of a type that browsers do not render, so no object can run in the
//! console's origin. The only exception is a preview, which [`super::downloads`] serves.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Query, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::Response;
use engine::io::unix_ms;
use hamster_client::net::http::{Signing, s3_target};
use hamster_node::endpoint::Endpoint;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use s3::Forwarded;
use s3::accept::is_forwarding_header;
use s3::auth::sigv4::EXPIRES_SECONDS_MAX;
use s3::name::BucketName;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::net::UnixStream;

use crate::web::api::json;
use crate::web::error::{ApiError, ApiResult};
use crate::web::session::Login;
use crate::web::session::auth::read_body;
use crate::web::{App, Connection};

pub(crate) const FORWARD: &str = "/api/console/s3";
pub(crate) const SHARE: &str = "/api/console/share";

/// The time limit for the response to a request to begin. It must allow for the upload of one part, or for a
/// CopyObject.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3600);
/// The headers of a request that are passed on, besides `x-amz-*` and those of proxies.
const REQUEST_HEADERS: [&str; 7] = [
    "content-length",
    "content-type",
    "content-md5",
    "if-match",
    "if-none-match",
    "range",
    "user-agent",
];
/// The headers of a response that are passed on, besides `x-amz-*`.
const RESPONSE_HEADERS: [&str; 5] = [
    "accept-ranges",
    "content-length",
    "content-range",
    "etag",
    "last-modified",
];
/// The headers that are stored with an object, each with the alias under which it travels to and from the console.
/// Aliases are needed because a browser would act on the real headers, and adds some of them itself.
const OBJECT_HEADERS: [(&str, &str); 6] = [
    ("cache-control", "x-object-cache-control"),
    ("content-disposition", "x-object-content-disposition"),
    ("content-encoding", "x-object-content-encoding"),
    ("content-language", "x-object-content-language"),
    ("content-type", "x-object-content-type"),
    ("expires", "x-object-expires"),
];

/// One version of an object.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct ObjectName {
    bucket: String,
    key: String,
    /// By default the current version.
    version_id: Option<String>,
}

/// The request for a link that anyone can use to download an object.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct ShareRequest {
    #[serde(flatten)]
    object: ObjectName,
    /// The URL at which the link's users reach the S3 port.
    endpoint: String,
    /// The link's lifetime; at most seven days.
    seconds: u64,
}

/// A link to an object.
#[derive(Serialize, JsonSchema)]
pub(crate) struct Link {
    pub(crate) url: String,
}

impl ObjectName {
    /// Returns the path and the query of a request for the object.
    pub(crate) fn target(&self) -> ApiResult<String> {
        let is_valid = BucketName::parse(&self.bucket).is_ok()
            && (1..=1024).contains(&self.key.len())
            && self
                .version_id
                .as_ref()
                .is_none_or(|id| (1..=32).contains(&id.len()));
        if !is_valid {
            return Err(ApiError::invalid(
                "the bucket, the key or the version id is invalid or too long",
            ));
        }

        let query = Vec::from_iter(self.version_id.as_deref().map(|id| ("versionId", id)));
        Ok(s3_target(&self.bucket, &self.key, &query))
    }
}

pub(crate) fn parameters(request: &Parts) -> ApiResult<Vec<(String, String)>> {
    Query::try_from_uri(&request.uri)
        .map(|Query(pairs)| pairs)
        .map_err(ApiError::invalid)
}

/// Forwards a request. The bucket and the key are parameters, because browsers remove `..` from
/// paths.
pub(crate) async fn forward(State(app): State<Arc<App>>, request: Request) -> ApiResult<Response> {
    let (request, body) = request.into_parts();
    let (login, _) = app.session(&request).await?;

    let parameters = parameters(&request)?;
    let mut bucket = None;
    let mut key = None;
    let mut query = Vec::new();
    for (name, value) in &parameters {
        match name.as_str() {
            "bucket" => bucket = bucket.or(Some(value.as_str())),
            "key" => key = key.or(Some(value.as_str())),
            name => query.push((name, value.as_str())),
        }
    }

    let target = s3_target(bucket.unwrap_or_default(), key.unwrap_or_default(), &query);
    send(&app, &login, &request, &target, body).await
}

pub(crate) async fn share(State(app): State<Arc<App>>, request: Request) -> ApiResult<Response> {
    let (request, body) = request.into_parts();
    let (login, _) = app.session(&request).await?;
    let ShareRequest {
        object,
        endpoint,
        seconds,
    } = serde_json::from_slice(&read_body(body).await?).map_err(ApiError::invalid)?;

    if !(1..=EXPIRES_SECONDS_MAX).contains(&seconds) {
        return Err(ApiError::invalid(
            "a link's lifetime must be between one second and seven days",
        ));
    }
    if let Some(temporary) = &login.temporary
        && unix_ms() + seconds * 1000 > temporary.expires_ms
    {
        return Err(ApiError::invalid(
            "a link cannot outlast a session of single sign-on: choose a shorter lifetime",
        ));
    }

    let endpoint: Endpoint = endpoint.parse().map_err(ApiError::invalid)?;
    let mut link = endpoint
        .request("GET", &object.target()?)
        .body(())
        .map_err(ApiError::invalid)?;
    let signer = login.signer(&app.port.settings.region);
    signer
        .sign(&mut link, Signing::S3Url(Duration::from_secs(seconds)))
        .map_err(ApiError::invalid)?;

    Ok(json(&Link {
        url: link.uri().to_string(),
    }))
}

/// Returns the `x-amz-*` headers, those of proxies, and the `listed` headers.
fn forwarded_headers(headers: &HeaderMap, listed: &[&str]) -> HeaderMap {
    let is_selected = |name: &str| {
        listed.contains(&name) || name.starts_with("x-amz-") || is_forwarding_header(name)
    };
    headers
        .iter()
        .filter(|(name, _)| is_selected(name.as_str()))
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect()
}

pub(crate) fn s3_failed(error: impl std::fmt::Display) -> ApiError {
    ApiError::unavailable(format!("the S3 request failed ({error}): try again"))
}

/// Makes an S3 request on behalf of a browser, and returns a response that the browser will not render.
pub(crate) async fn send(
    app: &App,
    login: &Login,
    original: &Parts,
    target: &str,
    body: Body,
) -> ApiResult<Response> {
    let (head, body) = exchange(app, login, original, target, body)
        .await?
        .into_parts();

    let mut headers = forwarded_headers(&head.headers, &RESPONSE_HEADERS);
    for (name, alias) in OBJECT_HEADERS {
        if let Some(value) = head.headers.get(name) {
            headers.insert(alias, value.clone());
        }
    }
    make_inert(&mut headers);

    let mut response = Response::new(Body::new(body));
    *response.status_mut() = head.status;
    *response.headers_mut() = headers;
    Ok(response)
}

/// Adds the headers that make a browser save a response, and never render it.
pub(crate) fn make_inert(headers: &mut HeaderMap) {
    for (name, value) in [
        (header::CONTENT_TYPE, "application/octet-stream"),
        (header::CONTENT_DISPOSITION, "attachment"),
        (
            header::CONTENT_SECURITY_POLICY,
            "sandbox allow-downloads; default-src 'none'",
        ),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
}

/// Signs a request with the session's key, and sends it to a core over a socket pair.
pub(crate) async fn exchange(
    app: &App,
    login: &Login,
    original: &Parts,
    target: &str,
    body: Body,
) -> ApiResult<Response<Incoming>> {
    let request = Request::builder()
        .method(&original.method)
        .uri(target)
        .header(header::HOST, "console");
    let mut request = request.body(body).map_err(ApiError::invalid)?;

    let headers = request.headers_mut();
    headers.extend(forwarded_headers(&original.headers, &REQUEST_HEADERS));
    for (name, alias) in OBJECT_HEADERS {
        if let Some(value) = original.headers.get(alias) {
            headers.insert(name, value.clone());
        }
    }

    login
        .signer(&app.port.settings.region)
        .sign(&mut request, Signing::S3)
        .map_err(ApiError::invalid)?;

    let (local_end, core_end) = UnixStream::pair().map_err(s3_failed)?;
    app.port.gateway.forward(Forwarded {
        socket: core_end.into_std().map_err(s3_failed)?.into(),
        peer: Connection::of(&original.extensions).peer,
    })?;

    let exchange = async {
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(local_end)).await?;
        // The task's result can be ignored: a connection error also fails the response or its body.
        // The task ends when those are dropped.
        tokio::spawn(connection);
        sender.send_request(request).await
    };
    let response = tokio::time::timeout(RESPONSE_TIMEOUT, exchange)
        .await
        .map_err(s3_failed)?;
    response.map_err(s3_failed)
}
