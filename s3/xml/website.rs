//! Parses and writes `WebsiteConfiguration` (AWS, "PutBucketWebsite").

use raft::state::record::{Redirect, RoutingRule, Website};

use super::parse::malformed;
use super::tree::Element;
use super::write::Xml;
use crate::error::{Code, S3Error, S3Result};
use crate::name::{KEY_BYTES_MAX, ObjectKey};

/// AWS's limits.
const DOCUMENT_BYTES_MAX: usize = 128 << 10;
const RULES_MAX: usize = 50;
/// The statuses that a redirect can have at AWS.
const REDIRECT_STATUSES: [u32; 7] = [301, 302, 303, 304, 305, 307, 308];

/// Parses and validates `WebsiteConfiguration`.
///
/// # Errors
/// Returns MalformedXML for a document of the wrong shape, and InvalidArgument or InvalidRequest for a value that AWS
/// rejects too.
pub async fn parse(document: &[u8]) -> S3Result<Website> {
    let root = Element::parse(document, "WebsiteConfiguration", DOCUMENT_BYTES_MAX).await?;
    root.allow_only(&[
        "RedirectAllRequestsTo",
        "IndexDocument",
        "ErrorDocument",
        "RoutingRules",
    ])?;

    if let Some(target) = root.child("RedirectAllRequestsTo")? {
        if root.len() > 1 {
            return Err(invalid_argument(
                "RedirectAllRequestsTo",
                "RedirectAllRequestsTo cannot be provided in conjunction with other Routing Rules.",
            )
            .field("ArgumentValue", "not null"));
        }

        target
            .allow_only(&["HostName", "Protocol"])?
            .required("HostName")?;
        return Ok(Website {
            redirect_all: Some(parse_redirect(target)?),
            ..Website::default()
        });
    }

    let Some(index) = root.child("IndexDocument")? else {
        return Err(invalid_argument(
            "IndexDocument",
            "A value for IndexDocument Suffix must be provided if RedirectAllRequestsTo is empty",
        )
        .field("ArgumentValue", "null"));
    };
    let suffix = index.allow_only(&["Suffix"])?.required("Suffix")?.text()?;
    if suffix.contains('/') || ObjectKey::parse(suffix.as_str()).is_err() {
        return Err(invalid_argument(
            "IndexDocument",
            "The IndexDocument Suffix is not well formed",
        )
        .field("ArgumentValue", suffix));
    }

    Ok(Website {
        index_suffix: Some(suffix),
        error_key: root
            .child("ErrorDocument")?
            .map(parse_error_key)
            .transpose()?,
        redirect_all: None,
        rules: match root.child("RoutingRules")? {
            Some(rules) => parse_rules(rules)?,
            None => Vec::new(),
        },
    })
}

fn invalid_argument(name: &str, message: &str) -> S3Error {
    Code::InvalidArgument
        .with(message)
        .field("ArgumentName", name)
}

fn parse_error_key(document: &Element) -> S3Result<String> {
    let key = document.allow_only(&["Key"])?.required("Key")?.text()?;
    match ObjectKey::parse(key) {
        Ok(key) => Ok(key.into_string()),
        Err(_) => Err(invalid_argument(
            "ErrorDocument",
            "The ErrorDocument Key is not a valid key.",
        )),
    }
}

fn parse_rules(rules: &Element) -> S3Result<Vec<RoutingRule>> {
    let count = rules.allow_only(&["RoutingRule"])?.len();
    if count > RULES_MAX {
        return Err(Code::InvalidRequest.with(format!(
            "The configuration has {count} routing rules, but the limit is {RULES_MAX}."
        )));
    }
    rules.all("RoutingRule").map(parse_rule).collect()
}

fn parse_rule(element: &Element) -> S3Result<RoutingRule> {
    let redirect = element
        .allow_only(&["Condition", "Redirect"])?
        .required("Redirect")?;
    redirect.allow_only(&[
        "HostName",
        "Protocol",
        "ReplaceKeyPrefixWith",
        "ReplaceKeyWith",
        "HttpRedirectCode",
    ])?;
    if redirect.len() == 0 {
        return Err(Code::InvalidRequest.with("A Redirect must have at least one element."));
    }

    let mut rule = RoutingRule {
        redirect: parse_redirect(redirect)?,
        ..RoutingRule::default()
    };
    if let Some(condition) = element.child("Condition")? {
        if condition
            .allow_only(&["KeyPrefixEquals", "HttpErrorCodeReturnedEquals"])?
            .len()
            == 0
        {
            return Err(malformed());
        }
        rule.prefix = bounded_text(condition, "KeyPrefixEquals")?;
        rule.error_status = condition.value_of("HttpErrorCodeReturnedEquals")?;
    }

    if let Some(status) = rule.error_status
        && !(400..=599).contains(&status)
    {
        return Err(Code::InvalidRequest.with(format!(
            "The provided HTTP error code ({status}) is not valid. Valid codes are 4XX or 5XX."
        )));
    }
    Ok(rule)
}

fn parse_redirect(element: &Element) -> S3Result<Redirect> {
    let redirect = Redirect {
        host: bounded_text(element, "HostName")?,
        protocol: element.text_of("Protocol")?,
        new_prefix: bounded_text(element, "ReplaceKeyPrefixWith")?,
        new_key: bounded_text(element, "ReplaceKeyWith")?,
        status: element.value_of("HttpRedirectCode")?,
    };

    if !matches!(redirect.protocol.as_deref(), None | Some("http" | "https")) {
        return Err(Code::InvalidRequest.with(
            "Invalid protocol, protocol can be http or https. If not defined the protocol will be \
             selected automatically.",
        ));
    }
    if redirect
        .host
        .as_deref()
        .is_some_and(|host| !is_valid_host(host))
    {
        return Err(invalid_argument(
            "HostName",
            "The HostName must be a name such as example.com, without a protocol.",
        ));
    }

    if redirect.new_prefix.is_some() && redirect.new_key.is_some() {
        return Err(Code::InvalidRequest
            .with("You can only define ReplaceKeyPrefix or ReplaceKey but not both."));
    }
    if let Some(status) = redirect.status
        && !REDIRECT_STATUSES.contains(&status)
    {
        return Err(Code::InvalidRequest.with(format!(
            "The provided HTTP redirect code ({status}) is not valid. Valid codes are 301 to 305, 307 and 308."
        )));
    }
    Ok(redirect)
}

/// Whether the text can follow the protocol in a URL, so that the URL's host is the beginning of the text. As at AWS, a
/// path may follow the host.
fn is_valid_host(host: &str) -> bool {
    host.starts_with(|first: char| first.is_ascii_alphanumeric() || first == '[')
        && host.bytes().all(|byte| byte.is_ascii_graphic())
        && !host.contains("://")
}

/// Returns the text of a child, which must be no longer than a key.
fn bounded_text(element: &Element, name: &str) -> S3Result<Option<String>> {
    let text = element.text_of(name)?;
    if text.as_ref().is_some_and(|text| text.len() > KEY_BYTES_MAX) {
        return Err(invalid_argument(
            name,
            &format!("{name} is longer than {KEY_BYTES_MAX} bytes."),
        ));
    }
    Ok(text)
}

/// Appends `WebsiteConfiguration`.
pub fn write(website: &Website, out: &mut Vec<u8>) {
    let mut xml = Xml::document(out);
    xml.root("WebsiteConfiguration");
    if let Some(target) = &website.redirect_all {
        xml.open("RedirectAllRequestsTo");
        xml.optional("HostName", target.host.as_deref());
        xml.optional("Protocol", target.protocol.as_deref());
        xml.close("RedirectAllRequestsTo");
    }

    if let Some(suffix) = &website.index_suffix {
        xml.open("IndexDocument");
        xml.text("Suffix", suffix);
        xml.close("IndexDocument");
    }
    if let Some(key) = &website.error_key {
        xml.open("ErrorDocument");
        xml.text("Key", key);
        xml.close("ErrorDocument");
    }

    if !website.rules.is_empty() {
        xml.open("RoutingRules");
        for rule in &website.rules {
            write_rule(rule, &mut xml);
        }
        xml.close("RoutingRules");
    }
    xml.close("WebsiteConfiguration");
}

fn write_rule(rule: &RoutingRule, xml: &mut Xml<'_>) {
    xml.open("RoutingRule");
    if rule.prefix.is_some() || rule.error_status.is_some() {
        xml.open("Condition");
        xml.optional("KeyPrefixEquals", rule.prefix.as_deref());
        xml.optional_number("HttpErrorCodeReturnedEquals", rule.error_status);
        xml.close("Condition");
    }

    let redirect = &rule.redirect;
    xml.open("Redirect");
    xml.optional("Protocol", redirect.protocol.as_deref());
    xml.optional("HostName", redirect.host.as_deref());
    xml.optional_number("HttpRedirectCode", redirect.status);
    xml.optional("ReplaceKeyPrefixWith", redirect.new_prefix.as_deref());
    xml.optional("ReplaceKeyWith", redirect.new_key.as_deref());
    xml.close("Redirect");
    xml.close("RoutingRule");
}
