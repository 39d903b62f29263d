//! Lifecycle rules and expiry.

pub(crate) mod apply;
pub(crate) mod command;
pub(crate) mod record;
