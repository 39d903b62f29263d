//! Groups the checks into findings, so that each cause is shown once, with one next step.
//!
//! 1. Checks without a cause form one finding if they have the same next step. Two nodes that are down are an example.
//! 2. A check that results from one finding, directly or indirectly, is a consequence in that finding.
//! 3. The checks that result from several findings form one *joint* finding, which is listed after those findings. The
//!    counts of objects do not show how much each fault has contributed, so no single fault is blamed.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::Observation;
use super::causes::{Relation, Situation};
use crate::health::report::Status;
use crate::health::{Check, CheckKind, Finding, Health, Severity};

/// The next step of the checks that result from several findings.
const JOINT_STEP: &str = "this results from the findings above, so take their next steps";

/// The checks that a check depends on directly, by their positions.
type Dependencies = Vec<(usize, Relation)>;

/// The checks of one finding, by their positions.
#[derive(Default)]
struct Group<'a> {
    /// The next step, with placeholders for the names of nodes, drives and targets.
    step: &'a str,
    place: Place,
    causes: Vec<usize>,
    consequences: Vec<usize>,
    repetitions: Vec<usize>,
}

/// The order of findings: those that cause the joint finding, the joint finding, and then all others. Within each
/// place, the worst findings come first.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Place {
    BeforeJoint,
    Joint,
    #[default]
    Independent,
}

/// Returns the verdict. Every observation becomes a check, and keeps its name and its severity.
pub(super) fn judge(status: &Status, mut observations: Vec<Observation>) -> Health {
    observations.sort_by_key(|observation| observation.kind);
    let dependencies = find_dependencies(status, &observations);
    let mut groups = group(&observations, &dependencies);
    groups.sort_by_cached_key(|group| (group.place, Reverse(group.severity(&observations))));

    let mut health = Health::default();
    for group in &groups {
        group.add_to(&mut health, status, &observations);
    }

    let worst = health.checks.iter().map(Check::status).max();
    health.set_status(worst.unwrap_or(Severity::Ok));
    health
}

fn find_dependencies(status: &Status, observations: &[Observation]) -> Vec<Dependencies> {
    let situation = Situation::new(status, observations);
    let mut all = Vec::new();
    for effect in observations {
        let mut dependencies = Vec::new();
        for (position, cause) in observations.iter().enumerate() {
            if let Some(relation) = situation.relation(effect, cause) {
                dependencies.push((position, relation));
            }
        }
        all.push(dependencies);
    }
    all
}

fn group<'a>(observations: &'a [Observation], dependencies: &[Dependencies]) -> Vec<Group<'a>> {
    let (causes, effects): (Vec<usize>, Vec<usize>) =
        (0..observations.len()).partition(|position| dependencies[*position].is_empty());

    // Checks without a cause share a group if they have the same next step.
    let mut groups: Vec<Group> = Vec::new();
    for cause in causes {
        let step = &observations[cause].check.next_step;
        match groups.iter_mut().find(|group| group.step == step) {
            Some(group) => group.causes.push(cause),
            None => groups.push(Group {
                step,
                causes: vec![cause],
                ..Group::default()
            }),
        }
    }

    // Every other check joins the group from which it results, or the joint group if it results from several.
    let mut joint = Group {
        step: JOINT_STEP,
        place: Place::Joint,
        ..Group::default()
    };
    for effect in effects {
        let ancestors = ancestors(effect, dependencies);
        let mut origins: Vec<&mut Group> = groups
            .iter_mut()
            .filter(|group| group.causes.iter().any(|cause| ancestors.contains(cause)))
            .collect();
        let mut relations = dependencies[effect].iter().map(|(_, relation)| *relation);
        let is_repetition = relations.any(|relation| relation == Relation::Repeats);

        match &mut origins[..] {
            [first, ..] if is_repetition => first.repetitions.push(effect),
            [only] => only.consequences.push(effect),
            several => {
                for origin in several {
                    origin.place = Place::BeforeJoint;
                }
                joint.causes.push(effect);
            }
        }
    }

    if !joint.causes.is_empty() {
        groups.push(joint);
    }
    groups
}

/// Returns all checks on which a check depends, directly or not.
fn ancestors(effect: usize, dependencies: &[Dependencies]) -> BTreeSet<usize> {
    let mut ancestors = BTreeSet::new();
    let mut unvisited = vec![effect];
    while let Some(next) = unvisited.pop() {
        for (cause, _) in &dependencies[next] {
            if ancestors.insert(*cause) {
                unvisited.push(*cause);
            }
        }
    }
    ancestors
}

impl Group<'_> {
    fn all(&self) -> impl Iterator<Item = usize> {
        let shown = self.causes.iter().chain(&self.consequences);
        shown.chain(&self.repetitions).copied()
    }

    fn severity(&self, observations: &[Observation]) -> Severity {
        let severities = self
            .all()
            .map(|position| observations[position].check.status());
        severities.max().unwrap_or(Severity::Ok)
    }

    /// Appends the finding and its checks to `health`. Each cause keeps a next step that is filled in with its own node
    /// or drive. The other checks get the finding's next step.
    fn add_to(&self, health: &mut Health, status: &Status, observations: &[Observation]) {
        let caution = self.caution(status, observations);
        let mut own_steps = Vec::new();
        for cause in &self.causes {
            own_steps.push(observations[*cause].subject.fill_in(self.step) + caution);
        }
        let next_step = match &own_steps[..] {
            [first, others @ ..] if others.iter().all(|other| other == first) => first.clone(),
            _ => format!("for each of them: {}{caution}", self.step),
        };

        let first_cause = health.checks.len() as u32;
        let first_consequence = first_cause + self.causes.len() as u32;
        let end = first_consequence + self.consequences.len() as u32;
        let mut own_steps = own_steps.into_iter();
        for position in self.all() {
            health.checks.push(Check {
                next_step: own_steps.next().unwrap_or_else(|| next_step.clone()),
                ..observations[position].check.clone()
            });
        }

        health.findings.push(Finding {
            status: self.severity(observations).into(),
            causes: (first_cause..first_consequence).collect(),
            consequences: (first_consequence..end).collect(),
            next_step,
        });
    }

    /// Returns the warning that is appended to the next step while objects are at risk, or an empty string.
    fn caution(&self, status: &Status, observations: &[Observation]) -> &'static str {
        let has = |kind| {
            self.all()
                .any(|position| observations[position].kind == kind)
        };
        if !status.data.is_current {
            // Give no warning: the counts may be stale, and a recovery requires stopping nodes.
            ""
        } else if has(CheckKind::Unavailable) {
            ". Do not stop another node. `hamster damaged` lists the objects"
        } else if has(CheckKind::Critical) {
            ". Do not stop another node"
        } else {
            ""
        }
    }
}
