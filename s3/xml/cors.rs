//! Parses and writes `CORSConfiguration` (AWS, "PutBucketCors").

use raft::state::record::{Cors, CorsRule};

use super::parse::malformed;
use super::tree::Element;
use super::write::Xml;
use crate::error::{Code, S3Result};

/// AWS's limits.
const DOCUMENT_BYTES_MAX: usize = 64 << 10;
const RULES_MAX: usize = 100;
/// The methods that a rule can allow.
pub const METHODS: [&str; 5] = ["GET", "PUT", "HEAD", "POST", "DELETE"];

/// Parses and validates `CORSConfiguration`.
pub async fn parse(document: &[u8]) -> S3Result<Cors> {
    let root = Element::parse(document, "CORSConfiguration", DOCUMENT_BYTES_MAX).await?;
    if !(1..=RULES_MAX).contains(&root.allow_only(&["CORSRule"])?.len()) {
        return Err(Code::MalformedXML.with(format!(
            "A CORS configuration must have 1 to {RULES_MAX} rules."
        )));
    }

    Ok(Cors {
        rules: root
            .all("CORSRule")
            .map(parse_rule)
            .collect::<S3Result<_>>()?,
    })
}

fn parse_rule(rule: &Element) -> S3Result<CorsRule> {
    rule.allow_only(&[
        "ID",
        "AllowedOrigin",
        "AllowedMethod",
        "AllowedHeader",
        "ExposeHeader",
        "MaxAgeSeconds",
    ])?;

    let origins = parse_patterns(rule, "AllowedOrigin")?;
    let methods = parse_list(rule, "AllowedMethod")?;
    if origins.is_empty() || methods.is_empty() {
        return Err(malformed());
    }
    if let Some(method) = methods
        .iter()
        .find(|method| !METHODS.contains(&method.as_str()))
    {
        return Err(Code::InvalidRequest.with(format!(
            "Found unsupported HTTP method in CORS config. Unsupported method is {method}"
        )));
    }

    let headers = parse_patterns(rule, "AllowedHeader")?;
    let exposed = parse_list(rule, "ExposeHeader")?;
    if let Some(header) = exposed.iter().find(|header| header.contains('*')) {
        return Err(Code::InvalidRequest.with(format!(
            "ExposeHeader \"{header}\" contains wildcard. We currently do not support wildcard for ExposeHeader."
        )));
    }

    Ok(CorsRule {
        id: rule.text_of("ID")?,
        origins,
        methods,
        headers,
        exposed,
        max_age_s: rule.value_of("MaxAgeSeconds")?,
    })
}

/// Returns the trimmed texts of a rule's children with this name.
fn parse_list(rule: &Element, name: &str) -> S3Result<Vec<String>> {
    let mut list = Vec::new();
    for element in rule.all(name) {
        list.push(element.text()?.trim().to_owned());
    }
    Ok(list)
}

/// Returns the trimmed texts of a rule's children with this name. Fails if a text has more than one wildcard.
fn parse_patterns(rule: &Element, name: &str) -> S3Result<Vec<String>> {
    let patterns = parse_list(rule, name)?;
    for pattern in &patterns {
        if pattern.matches('*').count() > 1 {
            return Err(Code::InvalidRequest.with(format!(
                "{name} \"{pattern}\" can not have more than one wildcard."
            )));
        }
    }
    Ok(patterns)
}

/// Appends `CORSConfiguration`.
pub fn write(cors: &Cors, out: &mut Vec<u8>) {
    let mut xml = Xml::document(out);
    xml.root("CORSConfiguration");
    for rule in &cors.rules {
        xml.open("CORSRule");
        xml.optional("ID", rule.id.as_deref());
        for (name, values) in [
            ("AllowedOrigin", &rule.origins),
            ("AllowedMethod", &rule.methods),
            ("AllowedHeader", &rule.headers),
            ("ExposeHeader", &rule.exposed),
        ] {
            for value in values {
                xml.text(name, value);
            }
        }
        xml.optional_number("MaxAgeSeconds", rule.max_age_s);
        xml.close("CORSRule");
    }
    xml.close("CORSConfiguration");
}
