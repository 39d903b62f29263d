//! The commands that control access and usage: keys, quotas and the audit log.

pub(super) mod audit;
pub(super) mod key;
pub(super) mod key_import;
pub(super) mod quota;
