//! Parses and writes the documents of S3 Control, which has its own namespace and its own error format.

use raft::state::record::{Tag, Tags};

use super::parse::{bounded_parser, malformed, set_once};
use super::tags::{parse_set, write_tag};
use super::write::Xml;
use crate::error::{S3Error, S3Result};
use crate::limits::SETTING_XML_BYTES_MAX;
use crate::request::tags;

/// Parses and validates `TagResourceRequest`.
pub async fn parse_tags(document: &[u8]) -> S3Result<Tags> {
    let mut elements = bounded_parser(document, SETTING_XML_BYTES_MAX)?;
    elements.root("TagResourceRequest").await?;

    let mut set = None;
    while let Some(name) = elements.child().await? {
        match name.as_str() {
            "Tags" => set_once(&mut set, parse_set(&mut elements).await?)?,
            _ => return Err(malformed()),
        }
    }
    elements.end().await?;

    tags::check(set.ok_or_else(malformed)?, tags::BUCKET_TAGS_MAX)
}

/// Appends `ListTagsForResourceResult`.
pub fn write_tags(tags: &[Tag], out: &mut Vec<u8>) {
    let mut xml = Xml::document(out);
    xml.open(
        "ListTagsForResourceResult xmlns=\"http://awss3control.amazonaws.com/doc/2018-08-20/\"",
    );
    xml.open("Tags");
    for tag in tags {
        write_tag(tag, &mut xml);
    }
    xml.close("Tags");
    xml.close("ListTagsForResourceResult");
}

/// Appends the body of an error in S3 Control's format. Clients of S3 Control cannot find the error code in the format
/// that S3 itself uses.
pub fn write_error(error: &S3Error, request_id: &str, out: &mut Vec<u8>) {
    let mut xml = Xml::document(out);
    xml.open("ErrorResponse");
    xml.open("Error");
    xml.text("Code", error.code().name());
    xml.text("Message", error.message());
    for (name, value) in error.fields() {
        xml.text(name, value);
    }
    xml.close("Error");

    xml.text("RequestId", request_id);
    xml.text("HostId", "hamster");
    xml.close("ErrorResponse");
}
