//! Access keys and roles.

pub(crate) mod apply;
pub(crate) mod command;
pub(crate) mod record;
