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
    if !(1..=RULES_MAX).contains(&root.only(&["CORSRule"])?.len()) {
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
    rule.only(&[
        "ID",
        "AllowedOrigin",
        "AllowedMethod",
        "AllowedHeader",
        "ExposeHeader",
        "MaxAgeSeconds",
    ])?;

    let origins = parse_list(rule, "AllowedOrigin", 1)?;
    let methods = parse_list(rule, "AllowedMethod", 1)?;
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

    let headers = parse_list(rule, "AllowedHeader", 1)?;
    let exposed = parse_list(rule, "ExposeHeader", 0)?;
    Ok(CorsRule {
        id: rule.text_of("ID")?,
        origins,
        methods,
        headers,
        exposed,
        max_age_s: rule.value_of("MaxAgeSeconds")?,
    })
}

/// Returns the texts of a rule's children with this name, each of which may have at most
/// `wildcards_max` asterisks.
fn parse_list(rule: &Element, name: &str, wildcards_max: usize) -> S3Result<Vec<String>> {
    let mut list = Vec::new();
    for element in rule.all(name) {
        let text = element.text()?;
        let text = text.trim();
        if text.matches('*').count() > wildcards_max {
            return Err(Code::InvalidRequest.with(format!(
                "{name} \"{text}\" can not have more than {wildcards_max} wildcards."
            )));
        }
        list.push(text.to_owned());
    }
    Ok(list)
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
