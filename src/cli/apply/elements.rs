//! Converts between S3's XML documents and TOML tables with the same elements, so that the file of `apply` needs no
//! separate schema for these documents. A repeated element becomes an array.

use futures_lite::future::block_on;
use hamster_node::error::{Error, Result};
use hamster_node::text::quoted;
use s3::xml::parse::{Elements, Node};
use s3::xml::write::Xml;
use toml::{Table, Value};

/// Returns the XML document with this root and these children, or an empty string for an empty table.
///
/// # Errors
/// Fails if a key is not a valid element name, or an array is empty.
pub fn to_xml(root: &str, children: &Table) -> std::result::Result<String, String> {
    let mut out = Vec::new();
    if !children.is_empty() {
        write(
            root,
            &Value::Table(children.clone()),
            &mut Xml::document(&mut out),
        )?;
    }
    Ok(String::from_utf8_lossy(&out).into_owned())
}

fn write(name: &str, value: &Value, xml: &mut Xml<'_>) -> std::result::Result<(), String> {
    if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        return Err(format!(
            "S3 has no element {}: use its names, such as AllowedOrigin",
            quoted(name)
        ));
    }

    match value {
        Value::Table(children) => {
            xml.open(name);
            for (child, value) in children {
                write(child, value, xml)?;
            }
            xml.close(name);
        }
        // Reject an empty array, because omitting an element of a filter would widen the filter to the whole bucket.
        Value::Array(items) if items.is_empty() => {
            return Err(format!(
                "{name} is an empty array: give a value, or remove it"
            ));
        }
        Value::Array(items) => {
            for item in items {
                write(name, item, xml)?;
            }
        }
        Value::String(text) => xml.text(name, text),
        Value::Datetime(time) => xml.text(name, &time.to_string()),
        other => xml.text(name, &other.to_string()),
    }
    Ok(())
}

/// Returns the children of a document's root, or `None` for an empty document. Fails if the document is not XML.
pub fn from_xml(document: &str) -> Result<Option<Table>> {
    if document.is_empty() {
        return Ok(None);
    }

    let malformed = || {
        Error::failed(
            "the node has sent a malformed setting: use the same version of hamster as the node",
        )
    };
    let mut elements = Elements::new(document.as_bytes()).map_err(|_| malformed())?;

    let mut open: Vec<(String, Table)> = Vec::new();
    loop {
        match block_on(elements.node()).map_err(|_| malformed())? {
            Node::Open(name) => open.push((name, Table::new())),
            Node::Close(text) => {
                let (name, children) = open.pop().ok_or_else(malformed)?;
                let Some((_, siblings)) = open.last_mut() else {
                    return Ok(Some(children));
                };
                let value = if children.is_empty() {
                    scalar(text)
                } else {
                    Value::Table(children)
                };
                add(siblings, name, value);
            }
            Node::End => return Err(malformed()),
        }
    }
}

/// Converts text to a boolean or a number if that converts back to the same text, and otherwise keeps the string.
fn scalar(text: String) -> Value {
    if let Ok(flag) = text.parse() {
        return Value::Boolean(flag);
    }
    match text.parse::<i64>() {
        Ok(number) if number.to_string() == text => Value::Integer(number),
        _ => Value::String(text),
    }
}

fn add(table: &mut Table, name: String, value: Value) {
    let all = match table.remove(&name) {
        None => value,
        Some(Value::Array(mut items)) => {
            items.push(value);
            Value::Array(items)
        }
        Some(first) => Value::Array(vec![first, value]),
    };
    table.insert(name, all);
}
