//! A JSON tree that rejects duplicate member names. If a statement had two `Effect` or `Condition` members, a person
//! and the server could each read a different one.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::{Deserialize, Deserializer, Error, MapAccess, SeqAccess, Visitor};

use super::PolicyError;

/// A JSON value. Policies do not distinguish numbers and booleans from their text, and have no
/// null.
#[derive(Debug)]
pub(crate) enum Json {
    Text(Box<str>),
    List(Box<[Json]>),
    /// The members, sorted by name. A map would take hundreds of bytes for each pair of braces in a hostile document.
    Object(Box<[(String, Json)]>),
}

/// The members of an object by name. A parser removes the members that it understands, and rejects the rest.
pub(crate) type Members<'a> = BTreeMap<&'a str, &'a Json>;

impl Json {
    /// Parses a document. `serde_json` limits its depth.
    pub(crate) fn parse(text: &[u8]) -> Result<Json, PolicyError> {
        serde_json::from_slice(text)
            .map_err(|error| PolicyError::new(format!("the JSON is not valid: {error}")))
    }

    /// Returns the members of an object. `what` names the value in the error.
    pub(crate) fn object(&self, what: &str) -> Result<Members<'_>, PolicyError> {
        Ok(self
            .entries(what)?
            .iter()
            .map(|(name, value)| (name.as_str(), value))
            .collect())
    }

    /// Returns the members of an object in the order of their names.
    pub(crate) fn entries(&self, what: &str) -> Result<&[(String, Json)], PolicyError> {
        match self {
            Json::Object(members) => Ok(members),
            _ => Err(PolicyError::new(format!("{what} must be a JSON object"))),
        }
    }

    pub(crate) fn text(&self, what: &str) -> Result<&str, PolicyError> {
        match self {
            Json::Text(text) => Ok(text),
            _ => Err(PolicyError::new(format!("{what} must be a string"))),
        }
    }

    /// Returns the items of a list, or any other value as the only item.
    pub(crate) fn items(&self, what: &str) -> Result<&[Json], PolicyError> {
        match self {
            Json::List(items) if items.is_empty() => Err(PolicyError::new(format!(
                "{what} must not be an empty list"
            ))),
            Json::List(items) => Ok(items),
            single => Ok(std::slice::from_ref(single)),
        }
    }

    pub(crate) fn texts(&self, what: &str) -> Result<Vec<&str>, PolicyError> {
        let items = self.items(what)?;
        let mut texts = Vec::with_capacity(items.len());
        for item in items {
            texts.push(item.text(what)?);
        }
        Ok(texts)
    }
}

/// Collects a sequence. The first allocation has room for only one item, because each level of a deeply nested value
/// has only one.
fn collect<T, E>(mut next: impl FnMut() -> Result<Option<T>, E>) -> Result<Vec<T>, E> {
    let Some(first) = next()? else {
        return Ok(Vec::new());
    };
    let mut items = vec![first];
    while let Some(item) = next()? {
        items.push(item);
    }
    Ok(items)
}

impl<'de> Deserialize<'de> for Json {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Json, D::Error> {
        deserializer.deserialize_any(JsonVisitor)
    }
}

struct JsonVisitor;

impl<'de> Visitor<'de> for JsonVisitor {
    type Value = Json;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string, a number, a boolean, a list or an object")
    }

    fn visit_bool<E>(self, value: bool) -> Result<Json, E> {
        Ok(Json::Text(value.to_string().into()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Json, E> {
        Ok(Json::Text(value.to_string().into()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Json, E> {
        Ok(Json::Text(value.to_string().into()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Json, E> {
        Ok(Json::Text(value.to_string().into()))
    }

    fn visit_str<E>(self, value: &str) -> Result<Json, E> {
        Ok(Json::Text(value.into()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Json, A::Error> {
        collect(|| items.next_element()).map(|items| Json::List(items.into()))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Json, A::Error> {
        let mut members = collect(|| entries.next_entry::<String, Json>())?;
        members.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
        for pair in members.windows(2) {
            if let [(name, _), (next_name, _)] = pair
                && name == next_name
            {
                return Err(A::Error::custom(format!("\"{name}\" occurs twice")));
            }
        }
        Ok(Json::Object(members.into()))
    }
}
