//! Describes how a stored key or target differs from a declared one.

use std::fmt::Display;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::text;

/// The response of the operations that reconcile a record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Differences {
    /// A phrase for each field that differs, without the values of secrets. If the list is empty, nothing is committed.
    pub fields: Vec<String>,
}

impl Differences {
    /// Adds a field with its values, if they differ.
    pub(super) fn add<T: PartialEq + Display>(
        &mut self,
        field: &str,
        old: Option<T>,
        new: Option<T>,
    ) {
        self.fields.extend(text::change(field, old, new));
    }

    /// Adds a field without its values, if they differ.
    pub(super) fn add_without_values<T: PartialEq>(&mut self, field: &str, old: &T, new: &T) {
        if old != new {
            self.fields.push(format!("new {field}"));
        }
    }
}
