//! The health verdict: a pure function of a status report. `status`, the metrics and the event log
//! all show its result.
//!
//! - ERROR means that requests fail, that one more failure would lose data which should be redundant, or that the
//!   metadata may be wrong.
//! - WARN means that something is down, faulty or not fully redundant.
//! - A check with the status OK is a note, and needs no action.
//!
//! Each rule reports what it sees, with the next step that would apply if nothing else were wrong. `causes` then
//! decides which checks result from which, and `grouping` combines each cause and its consequences into one finding.

mod blobs;
mod causes;
mod classes;
mod cluster;
mod drives;
mod grouping;
mod history;
mod metadata;
mod nodes;
mod replacement;
mod targets;

use std::time::Duration;

pub use blobs::why_stuck;
pub use replacement::{awaited_replacement, dead_drive_step};

use super::report::{Drive, Member, Status, TargetLoad};
use super::{Check, CheckKind, Health};
use crate::limits::JOB_BACKOFF;
use crate::text::shell_word;

/// A job's error is reported for this long. A job that keeps failing fails again within this time.
pub const RECENT_ERROR: Duration = JOB_BACKOFF.longest.saturating_mul(2);

/// Returns the verdict on the cluster, based on the whole report, including the reports of peers.
pub fn verdict(status: &Status) -> Health {
    let mut found = Observations::default();
    cluster::check_service(&mut found, status);
    blobs::check(&mut found, status);
    cluster::check_jobs(&mut found, status);
    cluster::check_recovery(&mut found, status);
    cluster::check_upgrade(&mut found, status);
    cluster::check_ca(&mut found, status);
    cluster::check_size(&mut found, status);
    cluster::check_profile(&mut found, status);
    classes::check(&mut found, status);
    history::check(&mut found, status);

    nodes::check_links(&mut found, status);

    for member in &status.members {
        found.subject = Subject::Node(member);
        nodes::check_state(&mut found, status, member);
        if let Some(report) = status.of(member) {
            nodes::check_own_report(&mut found, member, report);
            if let Some(metadata) = &report.metadata {
                metadata::check(&mut found, &member.name, metadata, &report.master_keys);
            }
        }
        if member.reachable && member.is_counted() {
            nodes::check_contact(&mut found, status, member);
            for drive in &member.drives {
                found.subject = Subject::Drive(member, drive);
                drives::check(&mut found, status, member, drive);
            }
        }
    }

    for target in &status.targets {
        found.subject = Subject::Target(target);
        targets::check(&mut found, target);
    }

    // This step extends the checks of full drives, so it must run after them.
    history::explain_space(&mut found, status);
    grouping::judge(status, found.all)
}

/// The checks that the rules have reported so far.
#[derive(Default)]
struct Observations<'a> {
    all: Vec<Observation<'a>>,
    /// The subject that is attached to the checks that are added next.
    subject: Subject<'a>,
}

/// A check, and what it is about.
struct Observation<'a> {
    kind: CheckKind,
    subject: Subject<'a>,
    check: Check,
}

impl Observations<'_> {
    /// Adds a check. The next step must refer to the subject only by the placeholders of [`Subject::fill_in`], so that
    /// several subjects with the same problem form one finding.
    fn add(&mut self, kind: CheckKind, message: impl Into<String>, next_step: impl Into<String>) {
        self.add_check(kind, Check::new(kind, message, next_step));
    }

    fn add_check(&mut self, kind: CheckKind, check: Check) {
        self.all.push(Observation {
            kind,
            subject: self.subject.clone(),
            check,
        });
    }
}

#[derive(Clone, Default)]
enum Subject<'a> {
    #[default]
    Cluster,
    Node(&'a Member),
    Drive(&'a Member, &'a Drive),
    /// Links between the nodes with these names.
    Links(Vec<&'a str>),
    Target(&'a TargetLoad),
}

impl Subject<'_> {
    fn member(&self) -> Option<&Member> {
        match self {
            Subject::Node(member) | Subject::Drive(member, _) => Some(member),
            Subject::Cluster | Subject::Links(_) | Subject::Target(_) => None,
        }
    }

    fn drives(&self) -> &[Drive] {
        match self {
            Subject::Node(member) => &member.drives,
            Subject::Drive(_, drive) => std::slice::from_ref(drive),
            Subject::Cluster | Subject::Links(_) | Subject::Target(_) => &[],
        }
    }

    fn target(&self) -> Option<&str> {
        match self {
            Subject::Target(target) => Some(&target.name),
            _ => None,
        }
    }

    /// Whether the subject is the named node, one of its drives, or one of its links.
    fn involves(&self, node: &str) -> bool {
        match self {
            Subject::Links(nodes) => nodes.contains(&node),
            _ => self.member().is_some_and(|member| member.name == node),
        }
    }

    /// Whether `other` involves the subject's node. The node of a drive is the member that has the drive.
    fn shares_node_with(&self, other: &Subject) -> bool {
        self.member()
            .is_some_and(|member| other.involves(&member.name))
    }

    /// Replaces the placeholders in `--node NODE`, `--drive DRIVE`, `on NODE`, `replace DRIVE PATH` and `TARGET` in a
    /// next step. `NEW_PATH` stays, because the operator chooses it.
    fn fill_in(&self, step: &str) -> String {
        let mut step = step.to_owned();
        if let Some(member) = self.member() {
            step = step.replace("--node NODE", &format!("--node {}", member.name));
            step = step.replace("on NODE", &format!("on {}", member.name));
        }
        if let Subject::Drive(_, drive) = self {
            step = step.replace("--drive DRIVE", &format!("--drive {}", drive.number));
            step = step.replace("DRIVE NEW_PATH", &format!("{} NEW_PATH", drive.number));
            step = step.replace(
                "DRIVE PATH",
                &format!("{} {}", drive.number, shell_word(&drive.path)),
            );
        }
        if let Some(target) = self.target() {
            step = step.replace("TARGET", target);
        }
        step
    }
}

#[cfg(test)]
mod tests;
