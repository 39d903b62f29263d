//! What a node records about itself: the event log, the access log, traces of requests, and the statistics from which
//! the metrics and `status` are built.

pub mod access_log;
pub mod event_log;
pub mod stats;
pub mod trace;
pub mod traffic;
