//! Parses XML request bodies: CreateBucketConfiguration, Delete and CompleteMultipartUpload.
//!
//! Each has a limit in bytes (the caller reads no more of the body) and in entries. Content that S3
//! allows and Hamster does not support is NotImplemented; content that S3 does not allow is
//! MalformedXML. No element is silently ignored.

use engine::hash::Checksum;
use raft::state::record::Tags;

use super::parse::{Elements, boolean, bounded_parser, malformed, set_once};
use crate::error::{Code, S3Error};
use crate::http::time::{parse_http_date, parse_iso8601_ms};
use crate::limits::{
    DELETE_OBJECTS_MAX, DELETE_XML_BYTES_MAX, PART_NUMBER_MAX, SETTING_XML_BYTES_MAX,
    XML_BODY_BYTES_MAX,
};
use crate::name::ObjectKey;
use crate::request::part_number::PartNumber;
use crate::request::{checksum, tags};

/// Parses CreateBucketConfiguration into its location constraint, if any, and the bucket's tags;
/// the body may be empty.
pub async fn create_bucket(document: &[u8]) -> Result<(Option<String>, Option<Tags>), S3Error> {
    if document.is_empty() {
        return Ok((None, None));
    }

    let mut elements = bounded_parser(document, SETTING_XML_BYTES_MAX)?;
    elements.root("CreateBucketConfiguration").await?;

    let mut location = None;
    let mut tags = None;
    while let Some(name) = elements.child().await? {
        match name.as_str() {
            "LocationConstraint" => {
                set_once(&mut location, elements.text().await?.trim().to_owned())?
            }
            "Location" | "Bucket" => {
                return Err(Code::NotImplemented.with("Directory buckets are not implemented."));
            }
            "Tags" => set_once(&mut tags, super::tags::parse_set(&mut elements).await?)?,
            _ => return Err(malformed()),
        }
    }
    elements.end().await?;

    let tags = tags
        .map(|tags| tags::check(tags, tags::BUCKET_TAGS_MAX))
        .transpose()?;
    let tags = tags.filter(|tags: &Tags| !tags.all.is_empty());
    Ok((location.filter(|location| !location.is_empty()), tags))
}

/// A DeleteObjects request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delete {
    /// The objects to delete: at least one, at most [`DELETE_OBJECTS_MAX`].
    pub objects: Vec<DeleteObject>,
    /// Only failures are reported.
    pub quiet: bool,
}

/// One object of a [`Delete`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeleteObject {
    /// The key as sent, not yet validated: an invalid key fails only its own entry.
    pub key: String,
    /// The version id; may be `null`, or empty.
    pub version_id: Option<String>,
    /// Delete only if the current ETag (without quotes) equals this; `*` matches any.
    pub etag: Option<String>,
    /// Delete only if the size is this.
    pub size: Option<u64>,
    /// Delete only if last modified in this second.
    pub modified_s: Option<u64>,
}

impl DeleteObject {
    /// The key, validated.
    pub fn checked_key(&self) -> Result<ObjectKey, S3Error> {
        ObjectKey::parse(self.key.clone())
    }
}

/// Parses Delete.
pub async fn delete(document: &[u8]) -> Result<Delete, S3Error> {
    let mut elements = bounded_parser(document, DELETE_XML_BYTES_MAX)?;
    elements.root("Delete").await?;

    let mut objects = Vec::new();
    let mut quiet = None;
    while let Some(name) = elements.child().await? {
        match name.as_str() {
            "Quiet" => set_once(&mut quiet, boolean(&elements.text().await?)?)?,
            "Object" if objects.len() < DELETE_OBJECTS_MAX => {
                objects.push(delete_object(&mut elements).await?)
            }
            _ => return Err(malformed()),
        }
    }
    elements.end().await?;

    if objects.is_empty() {
        return Err(malformed());
    }
    Ok(Delete {
        objects,
        quiet: quiet.unwrap_or(false),
    })
}

async fn delete_object(elements: &mut Elements<'_>) -> Result<DeleteObject, S3Error> {
    let mut key = None;
    let mut version_id = None;
    let mut etag = None;
    let mut size = None;
    let mut modified_s = None;

    while let Some(name) = elements.child().await? {
        let text = elements.text().await?;
        match name.as_str() {
            "Key" => set_once(&mut key, text)?,
            "VersionId" => set_once(&mut version_id, text.trim().to_owned())?,
            "ETag" => set_once(&mut etag, unquoted(&text))?,
            "Size" => set_once(&mut size, text.trim().parse().map_err(|_| malformed())?)?,
            "LastModifiedTime" => {
                set_once(&mut modified_s, date(text.trim()).ok_or_else(malformed)?)?
            }
            _ => return Err(malformed()),
        }
    }

    Ok(DeleteObject {
        key: key.ok_or_else(malformed)?,
        version_id,
        etag,
        size,
        modified_s,
    })
}

/// One part of a CompleteMultipartUpload request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CompletePart {
    /// The part number.
    pub number: PartNumber,
    /// The part's ETag, without quotes.
    pub etag: String,
    /// The part's checksum, if the client gave one.
    pub checksum: Option<Checksum>,
}

/// Parses CompleteMultipartUpload; the parts must be in ascending order of their numbers.
pub async fn complete(document: &[u8]) -> Result<Vec<CompletePart>, S3Error> {
    let mut elements = bounded_parser(document, XML_BODY_BYTES_MAX)?;
    elements.root("CompleteMultipartUpload").await?;

    let mut parts: Vec<CompletePart> = Vec::new();
    while let Some(name) = elements.child().await? {
        if name != "Part" || parts.len() == PART_NUMBER_MAX as usize {
            return Err(malformed());
        }
        parts.push(complete_part(&mut elements).await?);
    }
    elements.end().await?;

    if parts.is_empty() {
        return Err(malformed());
    }
    if parts
        .windows(2)
        .any(|pair| pair[0].number >= pair[1].number)
    {
        return Err(Code::InvalidPartOrder.into());
    }
    Ok(parts)
}

async fn complete_part(elements: &mut Elements<'_>) -> Result<CompletePart, S3Error> {
    let mut number = None;
    let mut etag = None;
    let mut part_checksum = None;

    while let Some(name) = elements.child().await? {
        let text = elements.text().await?;
        match name.as_str() {
            "PartNumber" => set_once(&mut number, part_number(text.trim())?)?,
            "ETag" => set_once(&mut etag, unquoted(&text))?,
            name => {
                let algorithm = checksum::algorithm_of_element(name).ok_or_else(malformed)?;
                // Some clients write an element for every algorithm that they know, empty if they
                // have no value.
                if !text.trim().is_empty() {
                    set_once(
                        &mut part_checksum,
                        checksum::parse(algorithm, text.trim().as_bytes())?,
                    )?;
                }
            }
        }
    }

    Ok(CompletePart {
        number: number.ok_or_else(malformed)?,
        etag: etag.ok_or_else(malformed)?,
        checksum: part_checksum,
    })
}

/// Parses a part number. A number out of range is an invalid argument; anything that is not a
/// number makes the document malformed.
fn part_number(text: &str) -> Result<PartNumber, S3Error> {
    let number = text.parse().map_err(|_| malformed())?;
    PartNumber::new(number).ok_or_else(|| PartNumber::invalid(text))
}

fn unquoted(etag: &str) -> String {
    etag.trim().trim_matches('"').to_owned()
}

/// Parses ISO 8601 or an HTTP date into seconds since 1970.
fn date(text: &str) -> Option<u64> {
    match parse_iso8601_ms(text.as_bytes()) {
        Some(ms) => Some(ms / 1000),
        None => parse_http_date(text.as_bytes()),
    }
}

#[cfg(test)]
mod tests;
