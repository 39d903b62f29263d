//! The health verdict: a pure function of a status report. `status`, the metrics and the event log
//! all show its result.
//!
//! ERROR means that requests fail, or that one more failure loses data which should be redundant.
//! WARN means that something is down, faulty or not fully redundant. A check with the status OK is
//! a note, and needs no action.

mod blobs;
mod cluster;
mod drives;
mod metadata;
mod nodes;
mod targets;

use std::time::Duration;

pub use blobs::why_stuck;

use super::report::Status;
use super::{Check, CheckKind, Health};
use crate::limits::JOB_BACKOFF_MAX;

/// A job's error is reported for this long. A job that keeps failing fails again within this time.
pub const RECENT_ERROR: Duration = JOB_BACKOFF_MAX.saturating_mul(2);

/// Judges the cluster by everything that the report holds, including the reports of peers.
pub fn verdict(status: &Status) -> Health {
    let mut findings = Findings::default();
    cluster::check_service(&mut findings, status);
    nodes::check_links(&mut findings, status);
    blobs::check(&mut findings, status);
    for member in &status.members {
        nodes::check_state(&mut findings, status, member);
        let is_serving = member.reachable && member.is_counted();
        if is_serving {
            nodes::check_contact(&mut findings, status, member);
        }
        if let Some(report) = status.of(member) {
            nodes::check_own_report(&mut findings, &member.name, report);
            if let Some(metadata) = &report.metadata {
                metadata::check(&mut findings, &member.name, metadata);
            }
        }
        if is_serving {
            for drive in &member.drives {
                drives::check(&mut findings, status, member, drive);
            }
        }
    }
    for target in &status.targets {
        targets::check(&mut findings, target);
    }
    cluster::check_jobs(&mut findings, status);
    cluster::check_recovery(&mut findings, status);
    cluster::check_upgrade(&mut findings, status);
    cluster::check_ca(&mut findings, status);
    cluster::check_size(&mut findings, status);
    cluster::check_profile(&mut findings, status);
    Health::from_checks(findings.checks)
}

/// The findings so far.
#[derive(Default)]
struct Findings {
    checks: Vec<Check>,
}

impl Findings {
    fn add(&mut self, kind: CheckKind, message: impl Into<String>, next_step: impl Into<String>) {
        self.checks.push(Check::new(kind, message, next_step));
    }
}

#[cfg(test)]
mod tests;
