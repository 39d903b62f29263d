//! Validates object and bucket tags, and parses the `x-amz-tagging` header (AWS, "Categorizing your
//! storage using tags").

use raft::state::record::{Tag, Tags};

use crate::error::{Code, S3Error};
use crate::http::head::RequestHead;
use crate::http::uri::{self, Plus};

pub use raft::state::record::BUCKET_TAGS_MAX;

/// The maximum number of tags on an object.
pub const OBJECT_TAGS_MAX: usize = 10;
const KEY_CHARS_MAX: usize = 128;
const VALUE_CHARS_MAX: usize = 256;
const INVALID_KEY: &str = "The TagKey you have provided is invalid";

/// The error for more than `max` tags. The value of `max` shows whether they are an object's tags or a bucket's.
pub(crate) fn too_many(max: usize) -> S3Error {
    let subject = if max == OBJECT_TAGS_MAX {
        "Object tags"
    } else {
        "Bucket tag count"
    };
    Code::BadRequest.with(format!("{subject} cannot be greater than {max}"))
}

/// Sorts tags by key and validates them against AWS's rules, allowing at most `max` tags. AWS words some errors
/// differently for objects and for buckets, and the value of `max` selects the wording.
pub fn check(mut tags: Tags, max: usize) -> Result<Tags, S3Error> {
    if tags.all.len() > max {
        return Err(too_many(max));
    }

    tags.all.sort_by(|a, b| a.key.cmp(&b.key));
    for (index, Tag { key, value }) in tags.all.iter().enumerate() {
        let why = if !is_valid_key(key) {
            INVALID_KEY
        } else if value.chars().count() > VALUE_CHARS_MAX || !has_valid_characters(value) {
            return Err(Code::InvalidTag
                .with("The TagValue you have provided is invalid")
                .field("TagKey", key)
                .field("TagValue", value));
        } else if key.starts_with("aws:") && max == OBJECT_TAGS_MAX {
            "Your TagKey cannot be prefixed with aws:"
        } else if key.starts_with("aws:") {
            "System tags cannot be added/updated by requester"
        } else if index > 0 && tags.all[index - 1].key == *key {
            "Cannot provide multiple Tags with the same key"
        } else {
            continue;
        };
        return Err(Code::InvalidTag.with(why).field("TagKey", key));
    }
    Ok(tags)
}

/// Validates the keys of the tags that a request removes from a bucket.
pub fn check_bucket_keys(keys: &[String]) -> Result<(), S3Error> {
    if keys.len() > BUCKET_TAGS_MAX {
        return Err(too_many(BUCKET_TAGS_MAX));
    }

    match keys.iter().find(|key| !is_valid_key(key)) {
        Some(key) => Err(Code::InvalidTag.with(INVALID_KEY).field("TagKey", key)),
        None => Ok(()),
    }
}

/// Parses the tags of a new object from `x-amz-tagging`, which is encoded like a query string.
pub fn from_head(head: &RequestHead) -> Result<Option<Tags>, S3Error> {
    let Some(text) = head.header("x-amz-tagging") else {
        return Ok(None);
    };

    let mut tags = Tags::default();
    for pair in text
        .split(|byte| *byte == b'&')
        .filter(|pair| !pair.is_empty())
    {
        if tags.all.len() == OBJECT_TAGS_MAX {
            return Err(too_many(OBJECT_TAGS_MAX));
        }
        let (key, value) = match pair.iter().position(|byte| *byte == b'=') {
            Some(equals_sign) => (&pair[..equals_sign], &pair[equals_sign + 1..]),
            None => (pair, &[][..]),
        };

        let key = decode(key)?;
        let value = decode(value)?;
        if tags.all.iter().any(|tag| tag.key == key) {
            return Err(invalid_header());
        }
        tags.all.push(Tag { key, value });
    }

    if tags.all.is_empty() {
        return Ok(None);
    }
    check(tags, OBJECT_TAGS_MAX).map(Some)
}

/// Returns the tags for the destination of a copy; `None` if it inherits the source's tags, and `Some(None)` if it gets
/// no tags.
pub fn for_copy(head: &RequestHead) -> Result<Option<Option<Tags>>, S3Error> {
    match head.header("x-amz-tagging-directive") {
        None | Some(b"COPY") => Ok(None),
        Some(b"REPLACE") => from_head(head).map(Some),
        Some(value) => Err(Code::InvalidArgument
            .with("Unknown tagging directive.")
            .field("ArgumentName", "x-amz-tagging-directive")
            .field("ArgumentValue", String::from_utf8_lossy(value))),
    }
}

fn is_valid_key(key: &str) -> bool {
    !key.is_empty() && key.chars().count() <= KEY_CHARS_MAX && has_valid_characters(key)
}

fn has_valid_characters(text: &str) -> bool {
    text.chars()
        .all(|character| character.is_alphanumeric() || " _.:/=+-@".contains(character))
}

/// Decodes a key or a value of `x-amz-tagging`.
fn decode(raw: &[u8]) -> Result<String, S3Error> {
    let text = uri::decode_str(raw, Plus::Space).map_err(|_| invalid_header())?;
    Ok(text.into_owned())
}

fn invalid_header() -> S3Error {
    Code::InvalidArgument
        .with(
            "The header 'x-amz-tagging' shall be encoded as UTF-8 then URLEncoded URL query \
             parameters without tag name duplicates.",
        )
        .field("ArgumentName", "x-amz-tagging")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(header: &str) -> Result<Vec<(String, String)>, Code> {
        let mut head = RequestHead::new();
        let text = format!("PUT /b/k HTTP/1.1\r\nHost: h\r\nx-amz-tagging: {header}\r\n\r\n");
        head.parse(text.as_bytes()).unwrap().unwrap();
        let tags = from_head(&head)
            .map_err(|error| error.code())?
            .unwrap_or_default();
        Ok(tags
            .all
            .into_iter()
            .map(|tag| (tag.key, tag.value))
            .collect())
    }

    #[test]
    fn the_header_is_encoded_like_a_query() {
        let pair = |key: &str, value: &str| (key.to_owned(), value.to_owned());
        assert_eq!(
            parsed("a=1&b+c=%C3%BC&d"),
            Ok(vec![pair("a", "1"), pair("b c", "ü"), pair("d", "")])
        );
        assert_eq!(parsed(""), Ok(Vec::new()));
        assert_eq!(parsed("a=1&a=2"), Err(Code::InvalidArgument));
        assert_eq!(parsed("a=%ff"), Err(Code::InvalidArgument));
    }

    #[test]
    fn tags_beyond_the_limits_are_refused() {
        let many = |count: usize| {
            (0..count)
                .map(|number| format!("k{number}=v"))
                .collect::<Vec<_>>()
                .join("&")
        };
        assert_eq!(parsed(&many(10)).unwrap().len(), 10);
        assert_eq!(parsed(&many(11)), Err(Code::BadRequest));
        for (key, value, valid) in [
            (128, 256, true),
            (129, 0, false),
            (1, 257, false),
            (0, 1, false),
        ] {
            let found = parsed(&format!("{}={}", "k".repeat(key), "v".repeat(value)));
            assert_eq!(found.is_ok(), valid, "{key} {value}: {found:?}");
        }
        assert_eq!(parsed("aws:x=1"), Err(Code::InvalidTag));
        assert_eq!(parsed("a=%3C"), Err(Code::InvalidTag));
    }
}
