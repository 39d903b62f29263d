//! Cross-origin requests: a bucket's CORS rules, preflights, and the headers of other responses (AWS, "Using cross-origin resource
//! sharing"; WHATWG, "Fetch", 3.2). CORS grants no access: a request is authorised as without it.

use raft::state::command::Setting;
use raft::state::record::Cors;

use crate::conn::Reply;
use crate::error::{Code, S3Result};
use crate::http::head::{Method, RequestHead};
use crate::http::response::ResponseHead;
use crate::pipeline::{Exchange, xml_body};
use crate::xml::cors as xml;

const REQUEST_METHOD: &str = "access-control-request-method";
/// The maximum number of headers that a preflight may announce.
const ANNOUNCED_MAX: usize = 100;

/// Handles GetBucketCors.
pub(crate) async fn get(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    match &ex.bucket_record().await?.cors {
        Some(cors) => Ok(Reply::xml(|out| xml::write(cors, out))),
        None => Err(Code::NoSuchCORSConfiguration.field("BucketName", ex.bucket()?)),
    }
}

/// Handles PutBucketCors.
pub(crate) async fn put(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let cors = xml::parse(&xml_body::read(ex).await?).await?;
    ex.change_bucket(Setting::Cors(cors), 200).await
}

/// Handles DeleteBucketCors.
pub(crate) async fn delete(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    ex.change_bucket(Setting::Cors(Cors::default()), 204).await
}

/// Handles a preflight, which browsers send without credentials.
pub(crate) async fn preflight(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let head = ex.head;
    if head.header("origin").is_none() {
        return Err(
            Code::BadRequest.with("Insufficient information. Origin request header needed.")
        );
    }
    let bucket = match &ex.route.bucket {
        Some(name) => ex.service.metadata.bucket(name.as_str()).await?,
        None => None,
    };
    let cors = bucket.as_ref().and_then(|bucket| bucket.cors.as_ref());
    let method = head.header(REQUEST_METHOD).unwrap_or(head.method_text());
    let why = match cors.map(|cors| headers(cors, head)) {
        Some(Some(headers)) => {
            return Ok(Reply {
                headers,
                ..Reply::empty(200)
            });
        }
        Some(None) => {
            "CORSResponse: This CORS request is not allowed. No rule has its origin, its method and its headers."
        }
        None => "CORSResponse: CORS is not enabled for this bucket.",
    };
    Err(Code::AccessForbidden
        .with(why)
        .field("Method", String::from_utf8_lossy(method))
        .field(
            "ResourceType",
            if ex.route.key.is_some() {
                "OBJECT"
            } else {
                "BUCKET"
            },
        ))
}

/// Whether `text` matches a pattern with at most one `*`.
fn matches(pattern: &str, text: &str) -> bool {
    match pattern.split_once('*') {
        Some((start, end)) => text
            .strip_prefix(start)
            .is_some_and(|rest| rest.ends_with(end)),
        None => pattern == text,
    }
}

/// Returns the header lines for a request from another origin; `None` if no rule allows it.
pub(crate) fn headers(cors: &Cors, head: &RequestHead) -> Option<Vec<u8>> {
    let origin = head.header_str("origin")?;
    let method = head.header(REQUEST_METHOD).unwrap_or(head.method_text());
    let announced = head
        .header_all("access-control-request-headers")
        .filter(|_| head.method() == Method::Options);
    let names = announced
        .flat_map(|line| line.split(|byte| *byte == b','))
        .map(<[u8]>::trim_ascii)
        .filter(|name| !name.is_empty());
    let names: Vec<String> = names
        .take(ANNOUNCED_MAX)
        .map(|name| String::from_utf8_lossy(name).to_ascii_lowercase())
        .collect();
    let (rule, pattern) = cors.rules.iter().find_map(|rule| {
        let pattern = rule
            .origins
            .iter()
            .find(|pattern| matches(pattern, origin))?;
        let allowed: Vec<String> = rule
            .headers
            .iter()
            .filter(|_| !names.is_empty())
            .map(|it| it.to_ascii_lowercase())
            .collect();
        let has_headers = names
            .iter()
            .all(|name| allowed.iter().any(|pattern| matches(pattern, name)));
        (has_headers
            && rule
                .methods
                .iter()
                .any(|allowed| allowed.as_bytes() == method))
        .then_some((rule, pattern))
    })?;
    let mut out = Vec::new();
    let mut lines = ResponseHead::lines(&mut out);
    match pattern.as_str() {
        "*" => lines.header("Access-Control-Allow-Origin", "*"),
        _ => lines
            .header("Access-Control-Allow-Origin", origin)
            .header("Access-Control-Allow-Credentials", "true"),
    };
    for (name, values) in [
        ("Access-Control-Allow-Methods", &rule.methods),
        ("Access-Control-Allow-Headers", &names),
        ("Access-Control-Expose-Headers", &rule.exposed),
    ] {
        if !values.is_empty() {
            lines.header(name, values.join(", "));
        }
    }
    if let Some(seconds) = rule.max_age_s {
        lines.number("Access-Control-Max-Age", seconds.into());
    }
    lines.header(
        "Vary",
        "Origin, Access-Control-Request-Headers, Access-Control-Request-Method",
    );
    Some(out)
}
