//! Metrics, the event log and the access log.

pub mod access_log;
pub mod event_log;
pub mod metrics;
pub mod trace;
pub mod traffic;
