//! The versions of a key: their records, their ids, and the list that links them.

pub(crate) mod apply;
mod id;
pub(crate) mod record;
pub(crate) mod replica;
