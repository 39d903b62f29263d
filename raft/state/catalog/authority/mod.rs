//! The authority under which a client's write takes effect.

pub(crate) mod apply;
pub(crate) mod command;
