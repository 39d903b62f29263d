//! The versions of a key.

pub(crate) mod apply;
pub(crate) mod record;
pub(crate) mod replica;
