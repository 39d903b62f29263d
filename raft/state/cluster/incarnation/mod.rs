//! Each node's incarnations, and which of their commands have been executed.

pub(crate) mod apply;
pub(crate) mod command;
pub(crate) mod record;
