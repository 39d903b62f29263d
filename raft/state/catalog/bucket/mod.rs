//! Buckets and their settings.

pub(crate) mod apply;
pub(crate) mod command;
pub(crate) mod plain;
pub(crate) mod record;
pub(crate) mod setting_change;
pub(crate) mod sharing;
pub(crate) mod website;
