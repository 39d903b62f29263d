//! The XML documents of S3 requests and responses.
//!
//! - [`mod@write`] is the writer. [`error`], [`list`], [`multipart`] and [`object`] write responses.
//! - [`parse`] is the parser. [`request`] parses request bodies.
//! - [`acl`], [`control`], [`cors`], [`lifecycle`], [`notification`], [`object_lock`], [`replication`], [`tags`] and
//!   [`website`] both parse and write.
//!
//! A short document that belongs to one sub-resource, such as `VersioningConfiguration`, is next to its handlers in
//! `op/bucket/`.
//!
//! Every request body goes through [`parse`]. The document of a setting is read into a tree (see the module `tree`).
//! Only lists of objects, parts and tags are read as a stream. They can be too large for a tree, or can arrive in a
//! POST form, where a tree would not be charged to the memory budget.

use engine::hash::ChecksumAlgorithm;
use raft::state::record::{ChecksumSpec, ChecksumType};

use crate::iam::Owner;
use crate::request::checksum;

pub mod acl;
pub mod control;
pub mod cors;
pub mod error;
pub mod lifecycle;
pub mod list;
pub mod multipart;
pub mod notification;
pub mod object;
pub mod object_lock;
pub mod parse;
pub mod replication;
pub mod request;
pub mod tags;
pub(crate) mod tree;
pub mod website;
pub mod write;

impl Owner<'_> {
    fn write(&self, element: &str, xml: &mut write::Xml<'_>) {
        xml.open(element);
        xml.text("ID", self.id);
        xml.text("DisplayName", self.account_id);
        xml.close(element);
    }
}

/// A checksum as responses show it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "some fields need no more than their names")]
pub struct Checksum {
    pub algorithm: ChecksumAlgorithm,
    /// Base64, followed by `-N` if the value is composite.
    pub text: String,
    /// Composite or full-object.
    pub kind: ChecksumType,
}

impl Checksum {
    fn write(&self, xml: &mut write::Xml<'_>) {
        xml.text(checksum::element(self.algorithm), &self.text);
        xml.text("ChecksumType", checksum::type_name(self.kind));
    }
}

/// Writes the algorithm and type of an object's checksum, without the value.
fn write_spec(spec: Option<ChecksumSpec>, xml: &mut write::Xml<'_>) {
    if let Some((algorithm, kind)) = spec.and_then(ChecksumSpec::known) {
        xml.raw(&[
            "<ChecksumAlgorithm>",
            checksum::name(algorithm),
            "</ChecksumAlgorithm><ChecksumType>",
            checksum::type_name(kind),
            "</ChecksumType>",
        ]);
    }
}

/// Writes a storage class. `None` stands for STANDARD, which records omit.
fn write_storage_class(class: Option<&str>, xml: &mut write::Xml<'_>) {
    match class {
        None => xml.raw(&["<StorageClass>STANDARD</StorageClass>"]),
        Some(class) => xml.text("StorageClass", class),
    }
}

#[cfg(test)]
mod tests;
