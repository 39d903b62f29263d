//! The steps that bring a cluster to the declared state, and the rules by which they run. Each step is one admin
//! operation.
//!
//! The steps run in the order of their [`Phase`], so that permissions are removed before others are granted. A step
//! that restricts something *provides* a [`Guard`], and a step that is safe only after that restriction *needs* the
//! guard. A failed step holds back only those later steps that need one of its guards.

use std::collections::{BTreeMap, BTreeSet};

use hamster_node::admin::api::{
    HistoryRequest, KeyRequest, NewBucket, PrefixQuotaRequest, QuotaRequest, SettingRequest,
    TargetRequest, json_request_bytes,
};
use hamster_node::cluster::CALL_BYTES_MAX;
use hamster_node::error::{Error, Result};

use super::file::Place;

/// The maximum size of a step's request, in bytes. The rest of a call is reserved for framing.
const REQUEST_BYTES_MAX: usize = CALL_BYTES_MAX - 1024;
/// The maximum number of differences in a step's summary, and its maximum length in characters. The summary is limited
/// because it quotes old settings, which a tenant may have written.
const PHRASES_MAX: usize = 20;
const LINE_CHARS_MAX: usize = 4000;

/// When a step runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// Replaces secrets, and disables and revokes keys.
    Secrets,
    /// Removes permissions from keys.
    KeyRestrictions,
    /// Creates and protects buckets, and removes permissions that buckets grant.
    Restrictions,
    /// Replaces a setting of a bucket with one that both removes and grants permissions.
    Replacements,
    /// Changes targets, and the settings that grant no permissions.
    Settings,
    /// Opens buckets, and removes their protections.
    BucketGrants,
    /// Grants permissions to keys, and creates keys.
    KeyGrants,
}

impl Phase {
    /// Whether the phase locks out an attacker who has stolen a key. Such a phase depends on nothing that the attacker
    /// can change.
    pub fn locks_out(self) -> bool {
        self <= Phase::KeyRestrictions
    }
}

/// What a [`Guard`] is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GuardKind {
    /// The bucket exists.
    Bucket,
    /// The bucket has all of its declared restrictions.
    BucketRestrictions,
    /// The bucket has its declared policy.
    Policy,
    /// The bucket has the settings that preserve deleted objects: history, versioning and Object Lock.
    Retention,
    /// The key has its declared secret and restrictions.
    KeyRestrictions,
    /// All keys that may use the bucket have their declared secrets and restrictions.
    UsersOfBucket,
    /// The target is as declared.
    Target,
}

/// A condition on which later steps rely.
#[derive(Clone, Debug)]
pub struct Guard {
    kind: GuardKind,
    /// A pattern for the names to which the guard applies. As in a policy, `*`, `?` and `$` begin a variable part.
    pattern: String,
}

impl GuardKind {
    /// Returns the guard for the names that match a pattern.
    pub fn of(self, pattern: &str) -> Guard {
        Guard {
            kind: self,
            pattern: pattern.to_owned(),
        }
    }
}

impl Guard {
    /// Whether the two guards have the same kind, and a name could match both patterns.
    pub fn overlaps(&self, other: &Guard) -> bool {
        fn fixed_start(pattern: &str) -> (&str, bool) {
            match pattern.split_once(['*', '?', '$']) {
                Some((start, _)) => (start, true),
                None => (pattern, false),
            }
        }

        let (start, varies) = fixed_start(&self.pattern);
        let (other_start, other_varies) = fixed_start(&other.pattern);
        self.kind == other.kind
            && (start == other_start
                || (varies && other_start.starts_with(start))
                || (other_varies && start.starts_with(other_start)))
    }
}

/// What a step does.
pub enum Action {
    Encrypt,
    Target(TargetRequest),
    CreateBucket(NewBucket),
    Setting(SettingRequest),
    Quota(QuotaRequest),
    PrefixQuota(PrefixQuotaRequest),
    History(HistoryRequest),
    /// Changes a key in a way that the summary describes.
    Key(KeyRequest),
    /// Gives a key these credentials. Only the node can tell whether they differ from the present ones.
    Credentials(KeyRequest),
    /// Fails with this message unless the key already has these credentials.
    CheckCredentials(KeyRequest, String),
    Revoke(Revocation),
    /// Always fails with this message, because the cluster's state does not allow what the file declares.
    Conflict(String),
}

/// One change, with the place in a file that requires it.
pub struct Step {
    /// The place, with which the step's error messages begin.
    place: String,
    pub phase: Phase,
    /// The start of the summary, such as "change the key app".
    title: String,
    /// The differences that the summary lists. They contain no secrets.
    phrases: Vec<String>,
    pub action: Action,
    /// Whether the step relies on earlier steps, so that the node cannot check it in a dry run.
    pub relies_on_earlier_steps: bool,
    pub provides: Vec<Guard>,
    needs: Vec<Guard>,
    /// The part of the change that only restricts. It runs if the whole change fails or is held back.
    pub fallback: Option<Box<Step>>,
}

impl Step {
    /// Creates a step that neither provides nor needs a guard.
    pub fn new(place: impl ToString, phase: Phase, title: String, action: Action) -> Step {
        Step {
            place: place.to_string(),
            phase,
            title,
            phrases: Vec::new(),
            action,
            relies_on_earlier_steps: false,
            provides: Vec::new(),
            needs: Vec::new(),
            fallback: None,
        }
    }

    /// Creates a step that always fails with this message.
    pub fn conflict(place: impl ToString, phase: Phase, why: impl ToString) -> Step {
        Step::new(
            place,
            phase,
            String::new(),
            Action::Conflict(why.to_string()),
        )
    }

    /// Adds differences to the step's summary.
    pub fn showing(mut self, phrases: impl IntoIterator<Item = String>) -> Step {
        self.phrases.extend(phrases);
        self
    }

    /// Adds guards that hold only if this step succeeds.
    pub fn providing(mut self, guards: impl IntoIterator<Item = Guard>) -> Step {
        self.provides.extend(guards);
        self
    }

    /// Adds guards without which this step must not run.
    pub fn needing(mut self, guards: impl IntoIterator<Item = Guard>) -> Step {
        self.needs.extend(guards);
        self
    }

    /// Returns a one-line summary for the operator. `found` lists further differences that the node has reported.
    fn summary(&self, found: &[String]) -> String {
        let phrases = Vec::from_iter(self.phrases.iter().chain(found));
        let mut line = self.title.clone();
        for (index, phrase) in phrases.iter().take(PHRASES_MAX).enumerate() {
            line.push_str(if index == 0 { ": " } else { "; " });
            line.push_str(phrase);
        }
        if phrases.len() > PHRASES_MAX {
            line.push_str(&format!("; and {} more", phrases.len() - PHRASES_MAX));
        }

        let printable = |letter: char| if letter.is_control() { ' ' } else { letter };
        let mut shown: String = line.chars().take(LINE_CHARS_MAX).map(printable).collect();
        if line.chars().count() > LINE_CHARS_MAX {
            shown.push_str("...");
        }
        shown
    }

    /// Prefixes an error with the step's place. [`Error::Refused`] is preserved, so that the exit code still shows
    /// whether the node was unavailable.
    fn failed(&self, error: &Error) -> Error {
        let message = format!("{}: {error}", self.place);
        match error {
            Error::Refused(_) => Error::refused(message),
            _ => Error::failed(message),
        }
    }
}

/// The result of an attempt at a step.
pub enum Outcome {
    /// The cluster already matched the declaration.
    Unchanged,
    /// The change was made. The phrases describe the differences that only the node could detect.
    Changed(Vec<String>),
    Failed(Error),
}

/// Carries out steps.
pub trait Executor {
    /// Attempts a step.
    ///
    /// # Errors
    /// Fails only if no further step could succeed either. The failure of a single step is [`Outcome::Failed`].
    fn attempt(&mut self, step: &Step) -> Result<Outcome>;

    /// Reports a completed change to the operator.
    fn announce(&mut self, summary: &str) -> Result<()>;
}

/// The results of the steps.
#[derive(Default)]
pub struct Report {
    /// A line for each change that was made.
    pub changes: Vec<String>,
    /// The steps that have failed or were held back, each with its place and its cause.
    pub skipped: Vec<(Phase, Error)>,
}

/// The steps, with the warnings and the facts that were collected while planning them.
#[derive(Default)]
pub struct Plan {
    /// Within a phase, the steps run in this order.
    pub steps: Vec<Step>,
    pub warnings: Vec<String>,
    /// Whether the cluster will encrypt.
    pub is_encrypted: bool,
    /// Every target that will exist, by name. The value is true for an S3 server.
    pub targets: BTreeMap<String, bool>,
    /// The name of every key that will exist.
    pub keys: BTreeSet<String>,
    /// The declared buckets that, before or after the plan, may admit a key that has no permissions of its own. Each
    /// entry has the bucket's name and the key's name, or `None` for all keys.
    pub guests: BTreeSet<(String, Option<String>)>,
}

/// The revocation of a key that no file declares.
pub struct Revocation {
    /// The key's name.
    pub name: String,
    /// The name and the credentials of a new key that takes over the access key id.
    pub successor: Option<KeyRequest>,
}

impl Plan {
    /// Adds a step for a place in a file. Fails if the step's request is too large to be sent.
    pub fn add(&mut self, place: &Place<'_>, step: Step) -> Result<()> {
        let bytes = match &step.action {
            Action::Target(request) => json_request_bytes(request),
            Action::Setting(request) => json_request_bytes(request),
            Action::Key(request) => json_request_bytes(request),
            _ => 0,
        };
        if bytes > REQUEST_BYTES_MAX {
            return Err(place.error(format!(
                "the request has {bytes} bytes, but the limit is {REQUEST_BYTES_MAX}: shorten it"
            )));
        }

        self.steps.push(step);
        Ok(())
    }

    /// Returns the first step that is known to fail, as an error.
    pub fn first_conflict(&self) -> Option<Error> {
        self.steps.iter().find_map(|step| match &step.action {
            Action::Conflict(why) => Some(step.failed(&Error::failed(why))),
            _ => None,
        })
    }

    /// Runs the steps of the selected phases.
    ///
    /// # Errors
    /// Fails if the executor returns an error, which means that it cannot continue.
    pub fn run(
        &self,
        is_selected: impl Fn(Phase) -> bool,
        executor: &mut impl Executor,
    ) -> Result<Report> {
        let mut steps = Vec::from_iter(self.steps.iter().filter(|step| is_selected(step.phase)));
        steps.sort_by_key(|step| step.phase);

        let mut report = Report::default();
        // Each guard that does not hold, with the place of the step whose failure is the root cause.
        let mut broken: Vec<(&Guard, &str)> = Vec::new();
        for step in steps {
            let is_needed = |guard: &Guard| step.needs.iter().any(|need| need.overlaps(guard));
            let obstacle = broken
                .iter()
                .find(|(guard, _)| is_needed(guard))
                .map(|(_, place)| *place);

            let is_done = match obstacle {
                Some(cause) if !matches!(step.action, Action::Conflict(_)) => {
                    let why = format!("held back until {cause} is applied ({})", step.summary(&[]));
                    report
                        .skipped
                        .push((step.phase, step.failed(&Error::failed(why))));
                    false
                }
                _ => report.attempt(step, executor)?,
            };
            if is_done {
                continue;
            }

            let cause = obstacle.unwrap_or(&step.place);
            broken.extend(step.provides.iter().map(|guard| (guard, cause)));
            if let Some(fallback) = &step.fallback {
                report.attempt(fallback, executor)?;
            }
        }
        Ok(report)
    }
}

impl Report {
    /// Whether a step of the selected phases has failed for a temporary reason, so that a retry may succeed.
    pub fn may_succeed_later(&self, is_selected: impl Fn(Phase) -> bool) -> bool {
        let mut skipped = self.skipped.iter();
        skipped.any(|(phase, error)| is_selected(*phase) && matches!(error, Error::Refused(_)))
    }

    /// Attempts a step and records its outcome. Returns whether it has succeeded.
    fn attempt(&mut self, step: &Step, executor: &mut impl Executor) -> Result<bool> {
        match executor
            .attempt(step)
            .map_err(|error| step.failed(&error))?
        {
            Outcome::Unchanged => {}
            Outcome::Changed(found) => {
                let summary = step.summary(&found);
                executor.announce(&summary)?;
                self.changes.push(summary);
            }
            Outcome::Failed(error) => {
                self.skipped.push((step.phase, step.failed(&error)));
                return Ok(false);
            }
        }
        Ok(true)
    }
}
