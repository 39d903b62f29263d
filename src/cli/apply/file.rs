//! Parses the file of `hamster apply`, and records the line of each field. docs/reference/apply.md describes the
//! fields.
//!
//! No error quotes the file's text, because a secret may have been written into it by mistake.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use hamster_node::admin::api::Sasl;
use hamster_node::data_dir::files::{self, Secrecy};
use hamster_node::error::{Error, Result};
use serde::{Deserialize, Serialize};
use toml::Table;
use toml::de::DeTable;

use crate::cli::environment::environment;

/// The contents of a file. An absent field leaves its setting as it is, except for the permissions of a key.
#[derive(Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct Contents {
    pub encrypt: Option<bool>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub buckets: BTreeMap<String, Bucket>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub quotas: BTreeMap<String, Quota>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub keys: BTreeMap<String, Key>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub targets: BTreeMap<String, Target>,
}

/// The limits of a tenant or a folder. If no limit is given, its usage is only tracked.
#[derive(Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct Quota {
    pub bytes: Option<Size>,
    pub objects: Option<u64>,
    pub buckets: Option<u64>,
    pub history: Option<Size>,
}

/// A bucket. Each `Table` has the same elements as the corresponding XML document of S3.
#[derive(Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Bucket {
    pub only_if_new: Option<bool>,
    pub versioning: Option<bool>,
    pub object_lock: Option<bool>,
    pub retention: Option<Table>,
    pub encryption: Option<bool>,
    pub storage_class: Option<String>,
    pub quota_bytes: Option<Size>,
    pub quota_objects: Option<u64>,
    pub history: Option<String>,
    pub history_limit: Option<Size>,
    pub public: Option<bool>,
    pub policy: Option<Text>,
    pub public_access_block: Option<Table>,
    pub tags: Option<BTreeMap<String, String>>,
    pub cors: Option<Table>,
    pub lifecycle: Option<Table>,
    pub website: Option<Table>,
    pub notification: Option<Table>,
    pub replication: Option<Table>,
}

/// A key. The fields are named after the flags of `hamster key import`.
#[derive(Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Key {
    pub access_key_id: Option<Text>,
    pub secret: Option<Text>,
    pub read: Option<Vec<String>>,
    pub write: Option<Vec<String>>,
    pub policy: Option<Text>,
    pub admin: Option<bool>,
    pub read_only_admin: Option<bool>,
    pub expires: Option<String>,
    pub disabled: Option<bool>,
}

/// A target. The fields are named after the flags of `hamster target add`.
#[derive(Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Target {
    pub webhook: Option<Text>,
    pub batch: Option<u32>,
    pub kafka: Option<Vec<String>>,
    pub topic: Option<String>,
    pub tls: Option<bool>,
    pub sasl: Option<Sasl>,
    pub user: Option<String>,
    pub s3: Option<String>,
    pub access_key_id: Option<Text>,
    pub region: Option<String>,
    pub bandwidth: Option<Size>,
    pub allow_unencrypted: Option<bool>,
    pub secret: Option<Text>,
    pub ca: Option<Text>,
    pub open_to: Option<Vec<String>>,
}

/// A string that is given literally, or read from a file or an environment variable.
#[derive(Deserialize, Serialize)]
#[serde(
    untagged,
    deny_unknown_fields,
    expecting = "expected a string, { file = \"PATH\" } or { env = \"VARIABLE\" }"
)]
pub enum Text {
    Literal(String),
    File { file: PathBuf },
    Variable { env: String },
}

/// A number of bytes; 0 for no limit.
#[derive(Deserialize, Serialize)]
#[serde(
    untagged,
    expecting = "expected a number of bytes, or a size such as \"500GiB\""
)]
pub enum Size {
    Bytes(u64),
    WithUnit(String),
}

impl Size {
    /// Returns the shortest exact form.
    pub fn of(bytes: u64) -> Size {
        for (unit, shift) in [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)] {
            if bytes > 0 && bytes.is_multiple_of(1 << shift) {
                return Size::WithUnit(format!("{}{unit}", bytes >> shift));
            }
        }
        Size::Bytes(bytes)
    }
}

/// A file that has been parsed.
pub struct File {
    path: PathBuf,
    /// The line on which each table and field first appears, by its dotted path.
    lines: BTreeMap<Vec<String>, usize>,
    pub contents: Contents,
}

impl File {
    /// Reads and parses a file.
    ///
    /// # Errors
    /// Fails if the file cannot be read, is not TOML, or has a field that is unknown or of the wrong type.
    pub fn read(path: &Path) -> Result<File> {
        let text = files::read_secret_text(path, Secrecy::Public)
            .map_err(|error| Error::failed(error.to_string()))?;
        File::parse(path, &text)
    }

    /// Parses the text of the file at `path`.
    pub fn parse(path: &Path, text: &str) -> Result<File> {
        let line_ends: Vec<usize> = text.match_indices('\n').map(|(offset, _)| offset).collect();
        let line_at = |offset: usize| 1 + line_ends.partition_point(|end| *end < offset);
        let invalid = |error: toml::de::Error| {
            let line = line_at(error.span().map_or(0, |span| span.start));
            Error::failed(format!(
                "{}:{line}: {}",
                path.display(),
                without_value(error.message())
            ))
        };

        let table = DeTable::parse(text).map_err(invalid)?;
        let mut lines = BTreeMap::new();
        find_lines(table.get_ref(), &[], &line_at, &mut lines);

        Ok(File {
            path: path.to_owned(),
            lines,
            contents: toml::from_str(text).map_err(invalid)?,
        })
    }

    /// Returns the place of a table or a field at the top level.
    pub fn place(&self, name: &str) -> Place<'_> {
        Place {
            file: self,
            path: vec![name.to_owned()],
        }
    }
}

/// Removes the quoted string from serde's error for a wrong type, because that string may be a secret.
fn without_value(message: &str) -> String {
    match message.rsplit_once(", expected ") {
        Some((found, expected)) if found.starts_with("invalid type: string") => {
            format!("invalid type: string, expected {expected}")
        }
        _ => message.to_owned(),
    }
}

fn find_lines(
    table: &DeTable<'_>,
    parent: &[String],
    line_at: &dyn Fn(usize) -> usize,
    lines: &mut BTreeMap<Vec<String>, usize>,
) {
    for (name, value) in table.iter() {
        let mut path = parent.to_vec();
        path.push(name.get_ref().to_string());
        if let Some(inner) = value.get_ref().as_table() {
            find_lines(inner, &path, line_at, lines);
        }
        lines.insert(path, line_at(name.span().start));
    }
}

/// The location of a table or a field in a file. It is displayed as `FILE:LINE: DOTTED.PATH`.
#[derive(Clone)]
pub struct Place<'a> {
    file: &'a File,
    path: Vec<String>,
}

impl<'a> Place<'a> {
    /// Returns the place of a field of this table, or the place of the table if the file does not have that field.
    pub fn at(&self, field: &str) -> Place<'a> {
        let mut place = self.clone();
        place.path.push(field.to_owned());
        if !self.file.lines.contains_key(&place.path) {
            place.path.pop();
        }
        place
    }

    /// Returns the error for a mistake at this place.
    pub fn error(&self, why: impl fmt::Display) -> Error {
        Error::failed(format!("{self}: {why}"))
    }

    /// Returns the text of a field. A relative path is resolved against the directory of the file.
    pub fn text(&self, field: &str, text: Option<&Text>) -> Result<Option<String>> {
        let place = self.at(field);
        let found = match text {
            None => return Ok(None),
            Some(Text::Literal(text)) => return Ok(Some(text.clone())),
            Some(Text::Variable { env }) => environment(env).unwrap_or_default(),
            Some(Text::File { file }) => {
                let path = self.file.path.parent().unwrap_or(Path::new("")).join(file);
                let text = files::read_secret_text(&path, Secrecy::Public)
                    .map_err(|error| place.error(error))?;
                text.trim_end_matches(['\r', '\n']).to_owned()
            }
        };

        // An empty text would remove the setting.
        if found.is_empty() {
            return Err(place.error("its variable or file is unset or empty: give it a value"));
        }
        Ok(Some(found))
    }

    /// Returns the value of the field `secret`, which the file itself must not contain.
    pub fn secret(&self, secret: Option<&Text>) -> Result<Option<String>> {
        if matches!(secret, Some(Text::Literal(text)) if !text.is_empty()) {
            return Err(self.at("secret").error(
                "a secret does not belong in this file: write { file = \"PATH\" } or { env = \"VARIABLE\" }",
            ));
        }
        self.text("secret", secret)
    }

    /// Returns the value of a size field, in bytes.
    pub fn size(&self, field: &str, size: Option<&Size>) -> Result<Option<u64>> {
        match size {
            None => Ok(None),
            Some(Size::Bytes(bytes)) => Ok(Some(*bytes)),
            Some(Size::WithUnit(text)) => hamster_node::config::parse_bytes(text)
                .map(Some)
                .map_err(|why| self.at(field).error(why)),
        }
    }
}

impl fmt::Display for Place<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let line = self.file.lines.get(&self.path).unwrap_or(&1);
        write!(
            out,
            "{}:{line}: {}",
            self.file.path.display(),
            self.path.join(".")
        )
    }
}
