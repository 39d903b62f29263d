//! The rotation of the cluster's certificate authority.

pub(crate) mod apply;
pub(crate) mod command;
pub(crate) mod record;
