//! Multipart uploads and their parts.

pub(crate) mod apply;
pub(crate) mod checksum;
pub(crate) mod command;
pub(crate) mod record;
