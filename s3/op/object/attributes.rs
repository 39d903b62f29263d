//! GetObjectAttributes (AWS, "GetObjectAttributes"): returns an object's ETag, checksum, parts,
//! storage class and size.

use crate::conn::Reply;
use crate::error::{Code, S3Error, S3Result};
use crate::http::head::RequestHead;
use crate::iam::action::Action;
use crate::limits::LIST_KEYS_MAX;
use crate::pipeline::lookup::{FoundObject, existing_object};
use crate::pipeline::{Exchange, headers};
use crate::request::checksum::split_composite;
use crate::request::condition::Conditions;
use crate::request::encryption;
use crate::xml::object::{Attributes, attributes};

/// Handles GetObjectAttributes.
pub(crate) async fn get(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let selection = Attributes {
        marker: number(ex.head, "x-amz-part-number-marker")?.unwrap_or(0),
        max_parts: number(ex.head, "x-amz-max-parts")?
            .unwrap_or(LIST_KEYS_MAX)
            .min(LIST_KEYS_MAX),
        ..parse_names(ex.head)?
    };
    let customer_key = ex.customer_key(&encryption::OBJECT_KEY_HEADERS)?;

    let FoundObject {
        version,
        version_id,
        ..
    } = existing_object(ex).await?;
    ex.require_not_denied(Action::GET_OBJECT_ATTRIBUTES, &version)?;
    encryption::check_customer_key(&version, customer_key.as_ref())?;
    Conditions::from_head(ex.head)
        .without_future_date(ex.now_ms)
        .check_read(&version.etag(), version.modified_ms)?;

    let mut checksum = headers::checksum_of(&version);
    if let Some(checksum) = &mut checksum {
        // In this operation alone, AWS shows a composite checksum without its number of parts.
        let (value, _parts) = split_composite(&checksum.text);
        checksum.text.truncate(value.len());
    }

    let mut reply = Reply::xml(|out| attributes(&version, checksum.as_ref(), &selection, out));
    let mut lines = reply.lines();
    lines.last_modified(version.modified_ms);
    if let Some(id) = &version_id {
        lines.header("x-amz-version-id", id);
    }
    Ok(reply)
}

/// Parses `x-amz-object-attributes`, a list of names that may span several lines.
fn parse_names(head: &RequestHead) -> S3Result<Attributes> {
    const HEADER: &str = "x-amz-object-attributes";
    let mut selection = Attributes::default();
    let mut is_empty = true;
    for name in head
        .header_all(HEADER)
        .flat_map(|line| line.split(|byte| *byte == b','))
    {
        match name.trim_ascii() {
            b"" => continue,
            b"ETag" => selection.etag = true,
            b"Checksum" => selection.checksum = true,
            b"ObjectParts" => selection.parts = true,
            b"StorageClass" => selection.storage_class = true,
            b"ObjectSize" => selection.size = true,
            name => return Err(invalid("Invalid attribute name specified.", HEADER, name)),
        }
        is_empty = false;
    }

    if is_empty {
        return Err(Code::InvalidRequest.with(format!(
            "The {HEADER} header specifying the attributes to be retrieved is either missing \
             or empty"
        )));
    }
    Ok(selection)
}

/// Parses a header that contains a number of parts or a part number.
fn number(head: &RequestHead, name: &'static str) -> S3Result<Option<u32>> {
    let Some(text) = head.header(name) else {
        return Ok(None);
    };
    let number = std::str::from_utf8(text)
        .ok()
        .and_then(|text| text.parse::<i32>().ok());
    match number.and_then(|number| u32::try_from(number).ok()) {
        Some(number) => Ok(Some(number)),
        None => Err(invalid(
            "The value must be an integer between 0 and 2147483647",
            name,
            text,
        )),
    }
}

fn invalid(message: &str, header: &'static str, value: &[u8]) -> S3Error {
    Code::InvalidArgument
        .with(message)
        .field("ArgumentName", header)
        .field("ArgumentValue", String::from_utf8_lossy(value))
}
