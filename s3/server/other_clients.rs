//! Answers the clients on the S3 port that want something other than S3: `mc admin`, and a person with a browser.
//!
//! The answers need no authentication, because they only tell the client where to go instead.

use std::net::SocketAddr;

use quick_xml::escape::escape;

use crate::conn::reply::{Reply, ReplyBody};
use crate::error::{Code, S3Error, S3Result};
use crate::http::head::{Method, RequestHead};
use crate::minio::Dialect;
use crate::minio::admin::Call;
use crate::pipeline::Access;
use crate::route::bucket_of_host;
use crate::service::{ConsoleLink, Port, Settings};

/// The start of the paths of MinIO's admin API, its KMS API and its metrics.
const MINIO_PATH: &[u8] = b"/minio/";
/// Words that occur in the names of MinIO's admin operations, each with the command to use instead. The first match is
/// used.
const EQUIVALENTS: [(&[&str], &str); 17] = [
    (&["-iam"], "`hamster key import-minio`"),
    (&["kms"], "`hamster encrypt` or `hamster rotate-key`"),
    (&["policy-entities"], "`mc admin user list`"),
    (&["polic"], "`hamster key update NAME --policy FILE`"),
    (
        &["group"],
        "`hamster key update NAME --policy FILE` for each member",
    ),
    (
        &["add-user", "add-service-account"],
        "`hamster key create` or `hamster key import`",
    ),
    (
        &["remove-user", "delete-service-account"],
        "`hamster key revoke`",
    ),
    (
        &["set-user-status"],
        "`hamster key disable` or `hamster key enable`",
    ),
    (&["user", "service-account", "access-key"], "`hamster key`"),
    (&["quota"], "`hamster quota`"),
    (&["trace"], "`hamster trace`"),
    (
        &["heal"],
        "`hamster scrub`, and `hamster jobs` for the repair, which is automatic",
    ),
    (
        &["pools", "rebalance"],
        "`hamster drain`, and `hamster jobs` for the rebalancing, which is automatic",
    ),
    (
        &["config"],
        "`hamster tune`, or the flags of `hamster serve`",
    ),
    (&["metrics"], "`hamster metrics`"),
    (
        &["service", "update"],
        "`hamster can-stop`, and then your service manager",
    ),
    (&["info"], "`hamster status`"),
];

/// Returns the operation of `mc admin` that a request asks for, if MinIO compatibility serves it.
pub(super) fn admin_call(access: &Access, head: &RequestHead) -> Option<Call> {
    if access.dialect == Dialect::Aws || access.peer.port != Port::S3 {
        return None;
    }
    Call::of(head).filter(|_| is_admin_client(head))
}

/// Whether a request comes from MinIO's admin client. Any other client that requests `/minio/...` may be asking for an
/// object in a bucket named `minio`.
fn is_admin_client(head: &RequestHead) -> bool {
    header_contains(head, "user-agent", "madmin")
}

/// Returns the answer to a request that is not meant for S3; `None` for all others.
pub(super) fn answer(settings: &Settings, head: &RequestHead) -> Option<S3Result<Reply>> {
    if head.path().starts_with(MINIO_PATH) && is_admin_client(head) {
        return Some(Err(no_admin_api(head)));
    }

    let is_browser = head.path() == b"/"
        && head.method() == Method::Get
        && head.query().raw().is_empty()
        && head.header("authorization").is_none()
        && header_contains(head, "accept", "text/html")
        && bucket_of_host(head.host(), &settings.domains).is_none();
    if !is_browser {
        return None;
    }

    let advice = match &settings.console {
        ConsoleLink::None => return None,
        ConsoleLink::Url(url) => format!("The console is at {}.", link(url)),
        ConsoleLink::Port { address, is_tls } => {
            let scheme = if *is_tls { "https" } else { "http" };
            advice_for_port(scheme, *address, head)
        }
    };
    Some(Ok(page(&advice)))
}

fn header_contains(head: &RequestHead, name: &str, text: &str) -> bool {
    head.header_str(name)
        .is_some_and(|value| value.contains(text))
}

fn no_admin_api(head: &RequestHead) -> S3Error {
    let operation = String::from_utf8_lossy(head.path());
    let equivalent = EQUIVALENTS
        .iter()
        .find(|(words, _)| words.iter().any(|word| operation.contains(word)))
        .map_or(
            "the commands that `hamster --help` lists",
            |(_, equivalent)| equivalent,
        );
    let alternative = if Call::of(head).is_some() {
        ", or allow this command with `hamster tune --minio-compat on`"
    } else {
        ""
    };

    Code::NotImplemented.with(format!(
        "This server is Hamster, which does not have MinIO's admin API. Use {equivalent}{alternative}. \
         Hamster's docs/reference/packages.md has a table of all `mc admin` commands."
    ))
}

fn advice_for_port(scheme: &str, address: SocketAddr, head: &RequestHead) -> String {
    if address.ip().is_loopback() {
        return format!(
            "The console is at {} on the server itself. To reach it from other machines, start \
             the node with --admin.",
            link(&format!("{scheme}://{address}/"))
        );
    }

    let host = String::from_utf8_lossy(head.host());
    let name = match host.rsplit_once(':') {
        Some((name, port)) if !port.contains(']') => name,
        _ => &host,
    };
    let url = format!("{scheme}://{name}:{}/", address.port());
    format!("The console is at {}.", link(&url))
}

fn link(url: &str) -> String {
    let url = escape(url);
    format!("<a href=\"{url}\">{url}</a>")
}

/// Returns the page that directs a browser to the console. It is not a redirect, because a container or a proxy may
/// publish the console at another address. Its status is 403, because the request is also an anonymous ListBuckets.
fn page(advice: &str) -> Reply {
    let html = format!(
        "<!doctype html>\n<html lang=\"en\"><title>Hamster</title>\n<h1>Hamster</h1>\n\
         <p>This is the S3 port, for programs. {advice}</p></html>\n"
    );
    let mut reply = Reply {
        body: ReplyBody::Bytes(html.into_bytes()),
        ..Reply::empty(403)
    };
    reply
        .lines()
        .header("Content-Type", "text/html; charset=utf-8")
        .header("Content-Security-Policy", "default-src 'none'")
        .header("Cache-Control", "no-store");
    reply
}
