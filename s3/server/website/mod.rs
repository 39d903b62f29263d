//! Serves buckets as static websites (AWS, "Hosting a static website using Amazon S3").
//!
//! The host name selects the bucket. Every caller is anonymous, whatever credentials it sends. Each object is read by
//! an equivalent GetObject, which has only a few of the request's headers and none of its query. The port therefore
//! serves exactly the public objects, and never an older version.

mod redirect;

use std::pin::pin;

use quick_xml::escape::escape;
use raft::state::record::Website;

use self::redirect::Location;
use crate::conn::reply::{Reply, ReplyBody};
use crate::error::{Code, S3Error, S3Result};
use crate::http::head::{CONDITIONS, Method, RequestHead};
use crate::http::response::reason;
use crate::http::uri::{self, Plus};
use crate::name::{BucketName, ObjectKey};
use crate::op::object::get::{self, Page};
use crate::operation::{Operation, RequestClass};
use crate::pipeline::{Exchange, check_head};
use crate::route::{Route, bucket_of_host};
use crate::service::RequestId;

/// The headers that policies can test.
const CLIENT_HEADERS: [&str; 2] = ["referer", "user-agent"];

/// Routes a request to the website port. The route has no key, because [`serve`] may try several.
///
/// The host is `BUCKET.DOMAIN` for one of `domains`, or else the name of the bucket itself.
pub(super) fn route(head: &RequestHead, domains: &[String]) -> S3Result<Route> {
    let operation = match head.method() {
        Method::Get => Operation::GetObject,
        Method::Head => Operation::HeadObject,
        Method::Options => Operation::PreflightRequest,
        _ => {
            return Err(S3Error::from(Code::MethodNotAllowed).header("Allow", "GET, HEAD, OPTIONS"));
        }
    };

    let host = String::from_utf8_lossy(head.host()).to_ascii_lowercase();
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => &host,
    };
    let name = name.strip_suffix('.').unwrap_or(name);
    let name = bucket_of_host(name.as_bytes(), domains).unwrap_or(name);

    let bucket = BucketName::parse(name)
        .map_err(|_| Code::NoSuchBucket.with("The host name does not refer to a bucket."))?;
    Ok(Route {
        bucket: Some(bucket),
        key: None,
        operation,
        virtual_host: true,
    })
}

/// Answers a GET or a HEAD. If the reply is an error document, `logged_error` is set to the error.
pub(super) async fn serve(
    ex: &mut Exchange<'_, '_>,
    logged_error: &mut Option<Code>,
) -> S3Result<Reply> {
    let admission = &ex.service.admission;
    let admitted = admission
        .admit(&ex.access.principal, RequestClass::Get)
        .await?;
    admitted
        .run(ex.holder, pin!(serve_admitted(ex, logged_error)))
        .await
}

async fn serve_admitted(
    ex: &mut Exchange<'_, '_>,
    logged_error: &mut Option<Code>,
) -> S3Result<Reply> {
    let bucket = ex.bucket_record().await?;
    let Some(website) = bucket.website() else {
        return Err(Code::NoSuchWebsiteConfiguration.field("BucketName", ex.bucket()?));
    };

    let head = ex.head;
    let path = head.path().strip_prefix(b"/").ok_or(Code::InvalidURI)?;
    let key = uri::decode_str(path, Plus::Literal)?;
    let location = Location {
        is_secure: ex.is_secure(),
        host: head.host(),
        key: &key,
        query: head.query().raw(),
    };

    if let Some(reply) = location.apply_rules(website, None) {
        return Ok(reply);
    }

    let error = match requested_page(ex, website, &location).await {
        Ok(reply) => return Ok(reply),
        Err(error) => error,
    };

    if let Some(reply) = location.apply_rules(website, Some(error.status())) {
        return Ok(reply);
    }
    let Some(reply) = error_document(ex, website, &error).await? else {
        return Err(error);
    };
    *logged_error = Some(error.code());
    Ok(reply)
}

/// Returns the object at a location, the index document of the folder at that location, or a redirect.
async fn requested_page(
    ex: &mut Exchange<'_, '_>,
    website: &Website,
    location: &Location<'_>,
) -> S3Result<Reply> {
    let suffix = website.index_suffix.as_deref().unwrap_or_default();
    let is_folder = location.key.is_empty() || location.key.ends_with('/');
    let key = if is_folder {
        ObjectKey::parse([location.key, suffix].concat())?
    } else {
        ObjectKey::parse(location.key)?
    };

    ex.route.key = Some(key.clone());
    let error = match read(ex, key, Purpose::Page).await {
        Ok(Page::Content(reply)) => return Ok(reply),
        Ok(Page::Moved(target)) => return Ok(redirect::reply(301, target.as_bytes())),
        Err(error) => error,
    };

    // If the key is a folder with a public index document, redirect to its name with a trailing slash.
    if !is_folder
        && is_not_public(&error)
        && let Ok(index) = ObjectKey::parse(format!("{}/{suffix}", location.key))
        && read_if_public(ex, index, Purpose::Probe).await?.is_some()
    {
        return Ok(location.with_slash());
    }
    Err(error)
}

/// Returns the bucket's own page for an error, if it has one that is public.
async fn error_document(
    ex: &mut Exchange<'_, '_>,
    website: &Website,
    error: &S3Error,
) -> S3Result<Option<Reply>> {
    let Some(key) = &website.error_key else {
        return Ok(None);
    };

    // Other errors get no error document. They answer a condition or a range, or mean that the page exists but cannot
    // be sent now.
    if !is_not_public(error) {
        return Ok(None);
    }

    let key = ObjectKey::parse(key.as_str())?;
    let Some(Page::Content(mut reply)) = read_if_public(ex, key, Purpose::ErrorDocument).await?
    else {
        return Ok(None);
    };

    reply.status = error.status();
    reply
        .lines()
        .header("x-amz-error-code", error.code().name());
    Ok(Some(reply))
}

/// Whether an error says that no public object has the key.
fn is_not_public(error: &S3Error) -> bool {
    matches!(error.code(), Code::NoSuchKey | Code::AccessDenied)
}

/// Why an object is read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// The client asked for the object, so the request's range and conditions apply.
    Page,
    /// The object is sent whole, in place of the requested page.
    ErrorDocument,
    /// Only the object's existence matters.
    Probe,
}

/// Like [`read`], for an object that the client has not asked for. Returns `None` if the object is absent or not
/// public. The read leaves no denial or version id in the access log.
async fn read_if_public(
    ex: &mut Exchange<'_, '_>,
    key: ObjectKey,
    purpose: Purpose,
) -> S3Result<Option<Page>> {
    let denial = ex.access.denial.take();
    let audit = ex.access.audit.take();
    let result = read(ex, key, purpose).await;
    ex.access.denial.replace(denial);
    ex.access.audit.replace(audit);

    match result {
        Ok(page) => Ok(Some(page)),
        Err(error) if error.status() < 500 => Ok(None),
        Err(error) => Err(error),
    }
}

/// Reads an object as an anonymous GetObject or HeadObject would. The request must have passed the read barrier.
async fn read(ex: &mut Exchange<'_, '_>, key: ObjectKey, purpose: Purpose) -> S3Result<Page> {
    let head = equivalent_head(ex.head, purpose)?;
    let operation = if purpose == Purpose::Probe {
        Operation::HeadObject
    } else {
        ex.route.operation
    };

    ex.access.has_passed_barrier.set(true);
    ex.access.depends_on_object = false;
    let route = Route {
        bucket: ex.route.bucket.clone(),
        key: Some(key),
        operation,
        virtual_host: true,
    };

    let mut get = ex.derive(&head, route);
    let page = match check_head(&mut get, operation).await {
        Ok(()) => Box::pin(get::page(&get)).await,
        Err(error) => Err(error),
    };

    // Add the error's fields here, because only the derived route has the key.
    page.map_err(|error| get.add_error_fields(error))
}

/// Builds a head without a query, and with only the headers that a read for this purpose may see.
fn equivalent_head(original: &RequestHead, purpose: Purpose) -> S3Result<RequestHead> {
    // The head is HTTP/1.0, so that it parses without a Host header.
    let mut text = b"GET / HTTP/1.0\r\n".to_vec();
    let mut copy = |name: &str| {
        for value in original.header_all(name) {
            text.extend([name.as_bytes(), b": ", value, b"\r\n"].concat());
        }
    };

    CLIENT_HEADERS.into_iter().for_each(&mut copy);
    if purpose == Purpose::Page {
        CONDITIONS
            .into_iter()
            .chain(["range", "if-range"])
            .for_each(&mut copy);
    }
    text.extend_from_slice(b"\r\n");

    let mut head = RequestHead::new();
    head.parse(&text)?.ok_or(Code::BadRequest)?;
    Ok(head)
}

/// Returns the page for an error, in the form that AWS's website endpoints use.
pub(super) fn error_page(error: &S3Error, request_id: &RequestId) -> Reply {
    let mut reply = Reply::empty(error.status());
    for (name, value) in error.headers() {
        reply.lines().header(name, value);
    }
    if !error.has_body() {
        return reply;
    }

    let title = format!("{} {}", error.status(), reason(error.status()));
    let mut html = format!(
        "<!doctype html>\n<html lang=\"en\">\n<title>{title}</title>\n<h1>{title}</h1>\n<ul>\n"
    );
    let code = error.code().name();
    let facts = [("Code", code), ("Message", error.message())]
        .into_iter()
        .chain(error.fields());
    for (name, value) in facts.chain([("RequestId", request_id.as_str())]) {
        html.push_str(&format!("<li>{name}: {}</li>\n", escape(value)));
    }
    html.push_str("</ul>\n</html>\n");

    reply.body = ReplyBody::Bytes(html.into_bytes());
    reply
        .lines()
        .header("Content-Type", "text/html; charset=utf-8")
        .header("Content-Security-Policy", "default-src 'none'")
        .header("x-amz-error-code", code);
    reply
}
