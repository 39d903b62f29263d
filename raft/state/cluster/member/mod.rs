//! The members of the cluster and their drives.

pub(crate) mod apply;
pub(crate) mod command;
pub(crate) mod record;
