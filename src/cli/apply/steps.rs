//! The steps that bring a cluster to the declared state. Each is one admin operation, which commits at most one
//! command.

use std::collections::BTreeMap;

use hamster_node::admin::api::{
    ChangeBucket, ChangeEncryption, ChangeHistory, ChangePrefixQuota, ChangeQuota, CreateBucket,
    DeclaredKey, DeclaredTarget, EncryptionRequest, HistoryRequest, KeyName, KeyRequest, NewBucket,
    Pair, PrefixQuotaRequest, QuotaRequest, ReconcileKey, ReconcileTarget, RevokeKey,
    SettingRequest, TargetRequest,
};
use hamster_node::cluster::CALL_BYTES_MAX;
use hamster_node::error::{Error, Result};
use hamster_node::text;
use prost::Message;

use super::file::Place;
use super::state::State;
use crate::cli::remote::Remote;

/// The largest request of a step, bytes. The rest of a call is left for its framing.
const REQUEST_BYTES_MAX: usize = CALL_BYTES_MAX - 1024;

/// What a step does.
pub enum Action {
    Encrypt,
    Target(TargetRequest),
    CreateBucket(NewBucket),
    Setting(SettingRequest),
    Quota(QuotaRequest),
    PrefixQuota(PrefixQuotaRequest),
    History(HistoryRequest),
    Key(KeyRequest),
    Revoke(String),
}

/// A change, and the place that asks for it.
pub struct Step {
    /// Begins its errors.
    place: String,
    /// One line for the operator, without a secret.
    pub summary: String,
    pub action: Action,
}

/// The steps, in the order in which they must run, and what else their planning has found.
#[derive(Default)]
pub struct Plan {
    pub steps: Vec<Step>,
    pub warnings: Vec<String>,
    /// Whether the cluster will encrypt.
    pub is_encrypted: bool,
    /// Every target that will exist, with whether it is an S3 server.
    pub targets: BTreeMap<String, bool>,
    /// Every key that will exist, with its access key id.
    pub keys: BTreeMap<String, Option<String>>,
}

impl Plan {
    /// Adds the step that a place of a file asks for.
    ///
    /// # Errors
    /// Its request is too large to be sent.
    pub fn add(&mut self, place: &Place<'_>, summary: String, action: Action) -> Result<()> {
        let bytes = match &action {
            Action::Target(request) => request.encoded_len(),
            Action::Setting(request) => request.encoded_len(),
            Action::Key(request) => request.encoded_len(),
            Action::Encrypt
            | Action::CreateBucket(_)
            | Action::Quota(_)
            | Action::PrefixQuota(_)
            | Action::History(_)
            | Action::Revoke(_) => 0,
        };
        if bytes > REQUEST_BYTES_MAX {
            return Err(place.error(format!(
                "it takes {bytes} bytes, and the limit is {REQUEST_BYTES_MAX}: shorten it"
            )));
        }
        self.steps.push(Step {
            place: place.to_string(),
            summary,
            action,
        });
        Ok(())
    }

    /// Adds the step that revokes a key.
    pub fn revoke(&mut self, name: &str) {
        self.steps.push(Step {
            place: "--prune".to_owned(),
            summary: format!("revoke the key {name}"),
            action: Action::Revoke(name.to_owned()),
        });
    }

    /// Returns the credentials that the steps set, with the name of each key.
    pub fn credentials(&self) -> Vec<(String, Pair)> {
        let mut credentials = Vec::new();
        for step in &self.steps {
            if let Action::Key(request) = &step.action
                && let Some(pair) = &request.pair
            {
                credentials.push((request.name.clone(), pair.clone()));
            }
        }
        credentials
    }

    /// Has the node check the steps, without changing anything. Drops those of keys and targets that are as declared.
    pub fn preview(&mut self, remote: &Remote, state: &State) -> Result<()> {
        for mut step in std::mem::take(&mut self.steps) {
            let differences = match &step.action {
                Action::Target(target) => remote
                    .call::<ReconcileTarget>(&DeclaredTarget {
                        target: target.clone(),
                        dry_run: true,
                    })
                    .map(Some),
                Action::Key(key) => remote
                    .call::<ReconcileKey>(&DeclaredKey {
                        key: key.clone(),
                        dry_run: true,
                    })
                    .map(Some),
                Action::Setting(request) if state.buckets.contains_key(&request.bucket) => {
                    let request = SettingRequest {
                        dry_run: true,
                        ..request.clone()
                    };
                    remote.call::<ChangeBucket>(&request).map(|_| None)
                }
                Action::History(request) if remote.connection.endpoint.is_some() => {
                    refuse_higher_limit(request, state).map(|()| None)
                }
                _ => Ok(None),
            };
            if let Some(differences) = differences.map_err(|error| step.failed(error))? {
                if differences.fields.is_empty() {
                    continue;
                }
                step.summary = format!("{}: {}", step.summary, differences.fields.join(", "));
            }
            self.steps.push(step);
        }
        Ok(())
    }
}

/// Fails if a request would raise the limit of a history. The node refuses that too, but only after the earlier steps have run.
fn refuse_higher_limit(request: &HistoryRequest, state: &State) -> Result<()> {
    let usage = state.usage.get(&request.bucket);
    let old_bytes = usage.and_then(|usage| usage.history_limit_bytes);
    let (Some(old_bytes), Some(new_bytes)) = (old_bytes, request.limit_bytes) else {
        return Ok(());
    };
    if (1..=old_bytes).contains(&new_bytes) {
        return Ok(());
    }

    Err(Error::failed(format!(
        "cannot raise or remove the history-limit of {} with an S3 credential, because a thief could \
         then fill the cluster. Nothing was changed: apply the file on a node's machine, with \
         --data-dir instead of --endpoint",
        text::bytes(old_bytes)
    )))
}

impl Step {
    /// Makes the change.
    pub fn run(&self, remote: &Remote) -> Result<()> {
        let result = match &self.action {
            Action::Encrypt => remote
                .call::<ChangeEncryption>(&EncryptionRequest { rotate: false })
                .map(drop),
            Action::Target(target) => remote
                .call::<ReconcileTarget>(&DeclaredTarget {
                    target: target.clone(),
                    dry_run: false,
                })
                .map(drop),
            Action::CreateBucket(request) => remote.call::<CreateBucket>(request).map(drop),
            Action::Setting(request) => remote.call::<ChangeBucket>(request).map(drop),
            Action::Quota(request) => remote.call::<ChangeQuota>(request).map(drop),
            Action::PrefixQuota(request) => remote.call::<ChangePrefixQuota>(request).map(drop),
            Action::History(request) => remote.call::<ChangeHistory>(request).map(drop),
            Action::Key(key) => remote
                .call::<ReconcileKey>(&DeclaredKey {
                    key: key.clone(),
                    dry_run: false,
                })
                .map(drop),
            Action::Revoke(name) => remote
                .call::<RevokeKey>(&KeyName { name: name.clone() })
                .map(drop),
        };
        result.map_err(|error| self.failed(error))
    }

    /// Adds the place to an error. Its exit code still tells whether the node could be asked.
    fn failed(&self, error: Error) -> Error {
        let message = format!("{}: {error}", self.place);
        match error {
            Error::Refused(_) => Error::refused(message),
            _ => Error::failed(message),
        }
    }
}
