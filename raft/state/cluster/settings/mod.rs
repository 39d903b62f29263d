//! The cluster's settings.

pub(crate) mod apply;
pub(crate) mod command;
pub(crate) mod record;
