//! The commands that observe and operate a running cluster.

pub(super) mod can_stop;
pub(super) mod damaged;
pub(super) mod encrypt;
pub(super) mod jobs;
pub(super) mod metrics;
pub(super) mod profile;
pub(super) mod rotate_ca;
pub(super) mod rotate_key;
pub(super) mod status;
pub(super) mod token;
pub(super) mod topology;
pub(super) mod trace;
pub(super) mod tune;
