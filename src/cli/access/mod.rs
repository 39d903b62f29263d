//! The commands that decide who may store what: keys and quotas.

pub(super) mod audit;
pub(super) mod key;
pub(super) mod key_import;
pub(super) mod quota;
