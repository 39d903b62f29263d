//! Reads and validates the parameters of an IAM request.

use super::action::Row;
use crate::error::{Code, S3Error, S3Result};
use crate::http::uri::Query;

/// The maximum length of the name of a user or a policy, and of an access key id, in bytes.
const NAME_BYTES_MAX: usize = 128;
/// The number of items on a page, unless the request gives `MaxItems`.
const DEFAULT_PAGE_ITEMS: usize = 100;
const PAGE_ITEMS: std::ops::RangeInclusive<usize> = 1..=1000;

/// The parameters of one request.
#[derive(Clone, Copy)]
pub(super) struct Parameters<'a>(pub(super) Query<'a>);

/// The part of a list that a request asks for.
pub(super) struct Page {
    /// The sort key of the last item of the previous page; empty for the first page.
    pub(super) marker: String,
    pub(super) items_max: usize,
}

fn invalid(why: impl Into<String>) -> S3Error {
    Code::ValidationError.with(why.into())
}

impl Parameters<'_> {
    /// Fails if the action does not accept one of the parameters, or if a parameter is repeated.
    pub(super) fn check_names(self, row: &Row) -> S3Result<()> {
        let mut seen = Vec::new();
        for (name, value) in self.0.pairs() {
            let name = String::from_utf8_lossy(name);
            let is_known =
                matches!(&*name, "Action" | "Version") || row.parameters.contains(&&*name);
            // Clients send an empty list as its name without a value.
            let is_empty_list = name == "Tags" && value.is_empty();

            if !is_known && !is_empty_list {
                let list_name = name.split_once('.').map_or(&*name, |(list, _)| list);
                return Err(invalid(format!(
                    "Hamster does not implement the parameter {list_name:.64} of {}, so nothing \
                     was done. Leave it out.",
                    row.name
                )));
            }
            if seen.contains(&name) {
                return Err(invalid(format!("The parameter {name} is repeated.")));
            }
            seen.push(name);
        }
        Ok(())
    }

    pub(super) fn optional(self, parameter: &str) -> S3Result<Option<String>> {
        Ok(self.0.get(parameter)?.map(String::from))
    }

    pub(super) fn required(self, parameter: &str) -> S3Result<String> {
        let value = self.optional(parameter)?;
        value.ok_or_else(|| invalid(format!("The parameter {parameter} is required.")))
    }

    /// Returns a parameter that names a user, a policy or an access key.
    pub(super) fn name(self, parameter: &str) -> S3Result<String> {
        let name = self.required(parameter)?;
        let is_valid_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"_+=,.@-".contains(&byte);
        if (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_valid_byte) {
            return Ok(name);
        }
        Err(invalid(format!(
            "The specified value for {parameter} is invalid. It must contain only alphanumeric characters and/or the \
             following: +=,.@_- and must be neither empty nor too long."
        )))
    }

    /// Returns `UserName`. At AWS some actions apply to the caller by default, but here no caller is an IAM user.
    pub(super) fn user_name(self) -> S3Result<String> {
        if !self.0.has("UserName") {
            return Err(invalid(
                "Must specify userName when calling with non-User credentials. The credentials of administrators are \
                 managed with `hamster key`.",
            ));
        }
        self.name("UserName")
    }

    /// Returns the `Path` of a new user.
    pub(super) fn path(self) -> S3Result<String> {
        Ok(self.optional("Path")?.unwrap_or_else(|| "/".to_owned()))
    }

    /// Returns whether `Status` is `Active`.
    pub(super) fn is_active(self) -> S3Result<bool> {
        match self.required("Status")?.as_str() {
            "Active" => Ok(true),
            "Inactive" => Ok(false),
            _ => Err(invalid("Status must be Active or Inactive.")),
        }
    }

    pub(super) fn page(self) -> S3Result<Page> {
        let items_max = match self.optional("MaxItems")? {
            Some(text) => text.parse().ok(),
            None => Some(DEFAULT_PAGE_ITEMS),
        };
        let items_max = items_max
            .filter(|count| PAGE_ITEMS.contains(count))
            .ok_or_else(|| invalid("MaxItems must be from 1 to 1000."))?;

        Ok(Page {
            marker: self.optional("Marker")?.unwrap_or_default(),
            items_max,
        })
    }
}
