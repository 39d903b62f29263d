//! Carries out a plan with admin operations.

use hamster_node::admin::api::{
    ChangeBucket, ChangeEncryption, ChangeHistory, ChangePrefixQuota, ChangeQuota, CreateBucket,
    DeclaredKey, DeclaredTarget, Differences, Empty, EncryptionRequest, KeyCredentials, KeyRequest,
    ListTargets, ReconcileKey, ReconcileTarget, RevokeKey, RevokeRequest, SettingRequest,
};
use hamster_node::error::{Error, Result};
use hamster_node::text::listed;

use super::file::File;
use super::plan::{Options, plan};
use super::state::State;
use super::steps::{Action, Executor, Outcome, Phase, Report, Revocation, Step};
use crate::cli::remote::Remote;

/// Applies files to the cluster of a node.
pub struct Run<'a> {
    pub remote: &'a Remote,
    /// Whether the node only checks the steps, without changing anything.
    pub is_dry_run: bool,
    /// Receives a one-line summary of each change as soon as the change is made.
    pub on_change: &'a mut dyn FnMut(&str) -> Result<()>,
    /// The credentials of the keys that are being renamed. A rename revokes the old key, but its credentials were in
    /// use, so the new key may revive them.
    pub renamed: Vec<KeyCredentials>,
}

impl Run<'_> {
    /// Makes every change that can be made. Returns the report and the warnings.
    ///
    /// # Errors
    /// Fails if the node stops responding, or if a file has a mistake. After a mistake, nothing has been changed.
    pub fn apply(&mut self, files: &[File], options: &Options) -> Result<(Report, Vec<String>)> {
        let mut current = plan(files, &State::for_files(self.remote, files)?, options)?;

        // First run the phases that lock out a stolen key. Until they finish, an attacker can change a bucket, so read
        // the state and plan again afterwards. The second plan retries the failed steps, and reports them.
        let mut changes = Vec::new();
        if !self.is_dry_run {
            let lockout = current.run(Phase::locks_out, self)?;
            if !lockout.changes.is_empty() || !lockout.skipped.is_empty() {
                current = plan(files, &State::for_files(self.remote, files)?, options)?;
            }
            changes = lockout.changes;
        }

        let mut report = current.run(|_| true, self)?;
        changes.append(&mut report.changes);
        Ok((Report { changes, ..report }, current.warnings))
    }

    fn call(&mut self, step: &Step) -> Result<Outcome> {
        let remote = self.remote;
        let dry_run = self.is_dry_run;
        let changed = || Outcome::Changed(Vec::new());

        Ok(match &step.action {
            Action::Conflict(why) => Outcome::Failed(Error::failed(why)),
            _ if dry_run && step.relies_on_earlier_steps => changed(),
            Action::Target(target) => {
                let target = target.clone();
                outcome_of(remote.call::<ReconcileTarget>(&DeclaredTarget { target, dry_run })?)
            }
            Action::Credentials(key) => outcome_of(self.reconcile(key, dry_run)?),
            Action::CheckCredentials(key, why) => match outcome_of(self.reconcile(key, true)?) {
                Outcome::Unchanged => Outcome::Unchanged,
                _ => Outcome::Failed(Error::failed(why)),
            },
            Action::Key(key) => {
                let mut key = key.clone();
                key.revive |= key
                    .pair
                    .as_ref()
                    .is_some_and(|pair| self.renamed.contains(pair));
                self.reconcile(&key, dry_run).map(|_| changed())?
            }
            Action::Revoke(revocation) => Outcome::Changed(self.revoke(revocation)?),
            Action::Setting(request) => {
                remote.call::<ChangeBucket>(&SettingRequest {
                    dry_run,
                    ..request.clone()
                })?;
                changed()
            }

            // These operations have no dry run.
            _ if dry_run => changed(),
            Action::Encrypt => {
                remote.call::<ChangeEncryption>(&EncryptionRequest { rotate: false })?;
                changed()
            }
            Action::CreateBucket(request) => {
                remote.call::<CreateBucket>(request).map(|_| changed())?
            }
            Action::Quota(request) => remote.call::<ChangeQuota>(request).map(|_| changed())?,
            Action::PrefixQuota(request) => remote
                .call::<ChangePrefixQuota>(request)
                .map(|_| changed())?,
            Action::History(request) => remote.call::<ChangeHistory>(request).map(|_| changed())?,
        })
    }

    /// Revokes a key, unless the node would reject the credentials of its successor. That check prevents an outdated
    /// file from revoking the key that replaced a stolen one.
    ///
    /// Returns phrases that list the service accounts that were revoked, and those that remain.
    fn revoke(&mut self, Revocation { name, successor }: &Revocation) -> Result<Vec<String>> {
        let pair = successor.as_ref().and_then(|key| key.pair.clone());
        if let Some(successor) = successor {
            // The first dry run shows whether the successor has the old key's present credentials, which makes this a
            // rename. If it does not, the second dry run fails if the successor's credentials were revoked.
            let as_present_key = KeyRequest {
                name: name.clone(),
                revive: true,
                ..successor.clone()
            };
            if self.reconcile(&as_present_key, true)?.fields.is_empty() {
                self.renamed.extend(pair.clone());
            } else {
                self.reconcile(successor, true)?;
            }
        }

        if self.is_dry_run {
            return Ok(Vec::new());
        }

        // Keep the service accounts that the key created for other users, because the plan does not show them.
        let report = self.remote.call::<RevokeKey>(&RevokeRequest {
            successor: pair,
            keeps_created_accounts: true,
            ..RevokeRequest::of(name)
        })?;

        let mut phrases = Vec::new();
        for (accounts, fate) in [
            (
                &report.remaining_accounts,
                "the service accounts that it has created remain",
            ),
            (
                &report.revoked_accounts,
                "its service accounts were revoked",
            ),
        ] {
            if !accounts.is_empty() {
                phrases.push(format!("{fate} ({})", listed(accounts)));
            }
        }
        Ok(phrases)
    }

    fn reconcile(&self, key: &KeyRequest, dry_run: bool) -> Result<Differences> {
        let key = key.clone();
        self.remote
            .call::<ReconcileKey>(&DeclaredKey { key, dry_run })
    }
}

impl Executor for Run<'_> {
    fn attempt(&mut self, step: &Step) -> Result<Outcome> {
        match self.call(step) {
            // If the node still responds to a read, it has rejected only this step, for example because a disk is full.
            Err(error @ Error::Refused(_)) => match self.remote.call::<ListTargets>(&Empty {}) {
                Ok(_) => Ok(Outcome::Failed(error)),
                Err(_) => Err(error),
            },
            Err(error) => Ok(Outcome::Failed(error)),
            Ok(outcome) => Ok(outcome),
        }
    }

    fn announce(&mut self, summary: &str) -> Result<()> {
        (self.on_change)(summary)
    }
}

fn outcome_of(differences: Differences) -> Outcome {
    if differences.fields.is_empty() {
        Outcome::Unchanged
    } else {
        Outcome::Changed(differences.fields)
    }
}
