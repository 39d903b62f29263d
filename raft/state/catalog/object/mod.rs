//! Writes and deletes of objects, and what is stored with an object.

pub(crate) mod apply;
pub(crate) mod checksum;
pub(crate) mod command;
pub(crate) mod headers;
pub(crate) mod import;
pub(crate) mod precondition;
pub(crate) mod tag;
