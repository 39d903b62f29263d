//! Parses and writes `Tagging`, the XML document that holds the tags of an object or a bucket.

use raft::state::record::{Tag, Tags};

use super::parse::{Elements, bounded_parser, malformed, set_once};
use super::write::Xml;
use crate::error::S3Error;
use crate::limits::SETTING_XML_BYTES_MAX;
use crate::request::tags;

/// Parses and validates `Tagging`, allowing at most `max` tags.
pub async fn parse(document: &[u8], max: usize) -> Result<Tags, S3Error> {
    let mut elements = bounded_parser(document, SETTING_XML_BYTES_MAX)?;
    elements.root("Tagging").await?;

    let mut set = None;
    while let Some(name) = elements.child().await? {
        match name.as_str() {
            "TagSet" => set_once(&mut set, parse_set(&mut elements).await?)?,
            _ => return Err(malformed()),
        }
    }
    elements.end().await?;

    tags::check(set.unwrap_or_default(), max)
}

/// Parses the `Tag` children of the open element.
pub(super) async fn parse_set(elements: &mut Elements<'_>) -> Result<Tags, S3Error> {
    let mut set = Tags::default();
    while let Some(name) = elements.child().await? {
        if name != "Tag" {
            return Err(malformed());
        }

        let mut key = None;
        let mut value = None;
        while let Some(name) = elements.child().await? {
            match name.as_str() {
                "Key" => set_once(&mut key, elements.text().await?)?,
                "Value" => set_once(&mut value, elements.text().await?)?,
                _ => return Err(malformed()),
            }
        }

        set.all.push(Tag {
            key: key.ok_or_else(malformed)?,
            value: value.ok_or_else(malformed)?,
        });
    }
    Ok(set)
}

/// Appends `Tagging`.
pub fn write(tags: &[Tag], out: &mut Vec<u8>) {
    let mut xml = Xml::document(out);
    xml.root("Tagging");
    xml.open("TagSet");
    for tag in tags {
        write_tag(tag, &mut xml);
    }
    xml.close("TagSet");
    xml.close("Tagging");
}

pub(super) fn write_tag(tag: &Tag, xml: &mut Xml<'_>) {
    xml.open("Tag");
    xml.text("Key", &tag.key);
    xml.text("Value", &tag.value);
    xml.close("Tag");
}
