//! Object Lock: retentions and legal holds.

pub(crate) mod apply;
pub(crate) mod record;
