//! The operations on an object.

pub(super) mod attributes;
pub(super) mod copy;
pub(super) mod delete;
pub(crate) mod get;
pub(super) mod lock;
pub(super) mod post;
pub(super) mod put;
pub(super) mod restore;
pub(super) mod tagging;
