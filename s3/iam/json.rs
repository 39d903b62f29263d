//! A JSON tree that refuses repeated names. With two `Effect` or `Condition` members, a reader and the server could each believe
//! another one.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::{Deserialize, Deserializer, Error, MapAccess, SeqAccess, Visitor};

/// A JSON value. Policies do not distinguish numbers and booleans from their text, and have no null.
#[derive(Debug)]
pub(crate) enum Json {
    Text(String),
    List(Vec<Json>),
    Object(BTreeMap<String, Json>),
}

impl Json {
    /// Parses a document. `serde_json` limits its depth.
    pub(crate) fn parse(text: &[u8]) -> Result<Json, String> {
        serde_json::from_slice(text).map_err(|error| format!("the JSON is not valid: {error}"))
    }

    /// Returns the members of an object. `what` names the value in the error.
    pub(crate) fn object(self, what: &str) -> Result<BTreeMap<String, Json>, String> {
        match self {
            Json::Object(members) => Ok(members),
            _ => Err(format!("{what} must be a JSON object")),
        }
    }

    pub(crate) fn text(self, what: &str) -> Result<String, String> {
        match self {
            Json::Text(text) => Ok(text),
            _ => Err(format!("{what} must be a string")),
        }
    }

    /// Returns the items of a list, or any other value as the only item.
    pub(crate) fn items(self, what: &str) -> Result<Vec<Json>, String> {
        match self {
            Json::List(items) if items.is_empty() => Err(format!("{what} must not be an empty list")),
            Json::List(items) => Ok(items),
            single => Ok(vec![single]),
        }
    }

    pub(crate) fn texts(self, what: &str) -> Result<Vec<String>, String> {
        self.items(what)?.into_iter().map(|item| item.text(what)).collect()
    }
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
        Ok(Json::Text(value.to_string()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Json, E> {
        Ok(Json::Text(value.to_string()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Json, E> {
        Ok(Json::Text(value.to_string()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Json, E> {
        Ok(Json::Text(value.to_string()))
    }

    fn visit_str<E>(self, value: &str) -> Result<Json, E> {
        Ok(Json::Text(value.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Json, A::Error> {
        std::iter::from_fn(|| items.next_element().transpose()).collect::<Result<_, _>>().map(Json::List)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Json, A::Error> {
        let mut members = BTreeMap::new();
        while let Some((name, value)) = entries.next_entry::<String, Json>()? {
            if members.insert(name.clone(), value).is_some() {
                return Err(A::Error::custom(format!("{name:?} occurs twice")));
            }
        }
        Ok(Json::Object(members))
    }
}
