//! Usage and quotas of buckets.

pub(crate) mod apply;
pub(crate) mod command;
pub(crate) mod record;
