//! The starts of each node, and the commands that each has had executed.

pub(crate) mod apply;
pub(crate) mod command;
pub(crate) mod record;
