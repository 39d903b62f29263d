//! The versions of a key.

pub(crate) mod apply;
mod id;
pub(crate) mod record;
pub(crate) mod replica;
