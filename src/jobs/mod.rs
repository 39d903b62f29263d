//! Background jobs that need both metadata and shards.

pub(crate) mod dependents;
pub(crate) mod key_rotation;
pub(crate) mod orphan_gc;
pub(crate) mod repair;
