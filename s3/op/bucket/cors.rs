//! Cross-origin requests: a bucket's CORS rules, preflights, and the headers of other responses
//! (AWS, "Using cross-origin resource sharing"; WHATWG, "Fetch", 3.2). CORS grants no access: a
//! cross-origin request is authorised like any other.

use std::rc::Rc;
use std::sync::Arc;

use raft::state::record::{BucketRecord, Cors, CorsRule, PlainSetting, SettingsRecord};

use crate::conn::Reply;
use crate::error::{Code, S3Error, S3Result};
use crate::http::head::{Method, RequestHead};
use crate::http::response::ResponseHead;
use crate::name::BucketName;
use crate::pipeline::{Exchange, xml_body};
use crate::service::Service;
use crate::xml::cors as xml;

const REQUEST_METHOD: &str = "access-control-request-method";
/// The maximum number of announced headers that are read from a preflight. Further names are ignored, so the reply does
/// not allow them.
const ANNOUNCED_MAX: usize = 100;

/// The records that decide which CORS rules apply to a request.
pub(crate) struct RulesInForce {
    bucket: Option<Arc<BucketRecord>>,
    settings: Rc<SettingsRecord>,
}

impl RulesInForce {
    /// Reads the records for a request. `name` is `None` if the request is not addressed to a bucket.
    pub(crate) async fn load(
        service: &Service,
        name: Option<&BucketName>,
    ) -> S3Result<RulesInForce> {
        let bucket = match name {
            Some(name) => service.metadata.bucket(name.as_str()).await?,
            None => None,
        };
        let settings = service.metadata.settings();
        Ok(RulesInForce { bucket, settings })
    }

    /// Returns the bucket's own rules, or else the cluster's default rules.
    pub(crate) fn get(&self) -> Option<&Cors> {
        let own = self.bucket.as_ref().and_then(|bucket| bucket.cors());
        own.or(self.settings.default_cors.as_ref())
    }
}

/// Handles GetBucketCors.
pub(crate) async fn get(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    match ex.bucket_record().await?.cors() {
        Some(cors) => Ok(Reply::xml(|out| xml::write(cors, out))),
        None => Err(Code::NoSuchCORSConfiguration.into()),
    }
}

/// Handles PutBucketCors.
pub(crate) async fn put(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let cors = xml::parse(&xml_body::read(ex).await?).await?;
    ex.change_plain_setting(PlainSetting::Cors(cors), 200).await
}

/// Handles DeleteBucketCors.
pub(crate) async fn delete(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    ex.change_plain_setting(PlainSetting::Cors(Cors::default()), 204)
        .await
}

/// Handles a preflight, which browsers send without credentials.
pub(crate) async fn preflight(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let head = ex.head;
    if head.header("origin").is_none() {
        return Err(
            Code::BadRequest.with("Insufficient information. Origin request header needed.")
        );
    }

    let rules = RulesInForce::load(ex.service, ex.route.bucket.as_ref()).await?;
    let Some(cors) = rules.get() else {
        return Err(forbidden(ex, crate::CORS_NOT_ENABLED));
    };

    // Check this header only after looking for the rules. As at AWS, a bucket without rules then gets 403 even if the
    // header is missing.
    if head.header(REQUEST_METHOD).is_none() {
        return Err(Code::BadRequest.with("Invalid Access-Control-Request-Method: null"));
    }

    let Some(headers) = headers(cors, head) else {
        return Err(forbidden(
            ex,
            "CORSResponse: This CORS request is not allowed. This is usually because the evalution of Origin, \
             request method / Access-Control-Request-Method or Access-Control-Request-Headers are not whitelisted \
             by the resource's CORS spec.",
        ));
    };
    Ok(Reply {
        headers,
        ..Reply::empty(200)
    })
}

/// The error for a preflight that the bucket does not allow.
fn forbidden(ex: &Exchange<'_, '_>, message: &str) -> S3Error {
    let resource_type = if ex.route.key.is_some() {
        "OBJECT"
    } else {
        "BUCKET"
    };
    Code::AccessForbidden
        .with(message)
        .field("Method", String::from_utf8_lossy(method_of(ex.head)))
        .field("ResourceType", resource_type)
}

/// Returns the method that a preflight announces, or else the request's own.
fn method_of(head: &RequestHead) -> &[u8] {
    head.header(REQUEST_METHOD).unwrap_or(head.method_text())
}

/// Returns the names of the headers that a preflight announces, in lower case.
fn announced_headers(head: &RequestHead) -> Vec<String> {
    if head.method() != Method::Options {
        return Vec::new();
    }
    head.header_all("access-control-request-headers")
        .flat_map(|line| line.split(|byte| *byte == b','))
        .map(<[u8]>::trim_ascii)
        .filter(|name| !name.is_empty())
        .take(ANNOUNCED_MAX)
        .map(|name| String::from_utf8_lossy(name).to_ascii_lowercase())
        .collect()
}

/// Whether a rule allows a method and all these headers, whose names are in lower case.
fn allows(rule: &CorsRule, method: &[u8], names: &[String]) -> bool {
    if !rule
        .methods
        .iter()
        .any(|allowed| allowed.as_bytes() == method)
    {
        return false;
    }

    if names.is_empty() {
        return true;
    }
    let patterns: Vec<String> = rule
        .headers
        .iter()
        .map(|pattern| pattern.to_ascii_lowercase())
        .collect();
    names
        .iter()
        .all(|name| patterns.iter().any(|pattern| matches(pattern, name)))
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
    let method = method_of(head);
    let names = announced_headers(head);
    let (rule, pattern) = cors.rules.iter().find_map(|rule| {
        let pattern = rule
            .origins
            .iter()
            .find(|pattern| matches(pattern, origin))?;
        allows(rule, method, &names).then_some((rule, pattern))
    })?;

    let mut out = Vec::new();
    let mut lines = ResponseHead::lines(&mut out);
    if pattern == "*" {
        lines.header("Access-Control-Allow-Origin", "*");
    } else {
        lines
            .header("Access-Control-Allow-Origin", origin)
            .header("Access-Control-Allow-Credentials", "true");
    }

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
