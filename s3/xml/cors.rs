//! Parses and writes `CORSConfiguration` (AWS, "PutBucketCors").

use raft::state::record::{Cors, CorsRule};

use super::parse::malformed;
use super::tree::Element;
use super::write::Xml;
use crate::error::{Code, S3Result};

/// AWS's limits.
const DOCUMENT_BYTES_MAX: usize = 64 << 10;
const RULES_MAX: usize = 100;
const METHODS: [&str; 5] = ["GET", "PUT", "HEAD", "POST", "DELETE"];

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
    let list = |name, wildcards_max: usize| {
        let checked = |element: &Element| match element.text()?.trim() {
            text if text.matches('*').count() > wildcards_max => Err(Code::InvalidRequest.with(
                format!("{name} \"{text}\" can not have more than {wildcards_max} wildcards."),
            )),
            text => Ok(text.to_owned()),
        };
        rule.all(name).map(checked).collect::<S3Result<Vec<_>>>()
    };
    let origins = list("AllowedOrigin", 1)?;
    let methods = list("AllowedMethod", 1)?;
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
    let headers = list("AllowedHeader", 1)?;
    let exposed = list("ExposeHeader", 0)?;
    Ok(CorsRule {
        id: rule.text_of("ID")?,
        origins,
        methods,
        headers,
        exposed,
        max_age_s: rule.value_of("MaxAgeSeconds")?,
    })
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
            values.iter().for_each(|value| xml.text(name, value));
        }
        rule.max_age_s
            .into_iter()
            .for_each(|seconds| xml.number("MaxAgeSeconds", seconds.into()));
        xml.close("CORSRule");
    }
    xml.close("CORSConfiguration");
}
