//! Detects a data directory that has forgotten something, or contradicts the cluster.

pub(crate) mod digest;
pub(crate) mod history;
