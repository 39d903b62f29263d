//! Revokes the service accounts that depend on a key that is being revoked. These are the key's own accounts, the
//! accounts that it created for others, and recursively the accounts that any of those created.
//!
//! The key is disabled first, so that it cannot create more accounts. It is deleted last, so that repeating an
//! interrupted command still finds the accounts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use engine::io::{Instant, now};
use raft::state::record::{KeyRecord, KeyReference, Lockout};

use super::update::{CONCURRENT_COMMITS, fit_generation, run_concurrently};
use super::{belongs_to, creators, is_created_by, lockout, refused, user_of};
use crate::admin::Admin;
use crate::admin::keys::{self, RevokeReport, RevokeRequest};
use crate::cluster::{ErrorCode, RpcResult};
use crate::text::listed;

/// The maximum number of service accounts that a message names.
const NAMED_MAX: usize = 20;
/// If more accounts than this are revoked with a key, their credentials are not remembered as revoked. Each fingerprint
/// costs a run of Argon2, and evicts an older fingerprint.
const REMEMBERED_MAX: usize = 32;
/// A resumable revocation pauses after this time, which is well within the time limit of the operation.
const PAUSE_AFTER: Duration = Duration::from_secs(7);

/// The revocation of one key.
pub(in crate::admin) struct Revocation {
    /// The context for the commands. It checks the caller only until the first command has taken effect.
    pub(in crate::admin) admin: Admin,
    /// Whether the credentials stay revoked.
    pub(in crate::admin) is_permanent: bool,
    key: Arc<KeyRecord>,
    /// Whether to keep the accounts that the key created for others.
    keeps_created: bool,
    /// The accounts that have been revoked so far, by name.
    ended: BTreeMap<String, Arc<KeyRecord>>,
}

impl Revocation {
    pub(in crate::admin) fn new(
        admin: &Admin,
        key: Arc<KeyRecord>,
        request: &RevokeRequest,
    ) -> Revocation {
        // The removal of a locked-out key is permanent. Otherwise `mc admin` could lift an operator's lockout by
        // removing the key and adding it again.
        let is_locked_out =
            is_locked_out(&key) || user_of(admin, &key).is_some_and(|user| is_locked_out(&user));

        Revocation {
            admin: admin.clone(),
            is_permanent: !request.is_removal || is_locked_out,
            key,
            // A key with a successor is only being replaced.
            keeps_created: request.keeps_created_accounts || request.successor.is_some(),
            ended: BTreeMap::new(),
        }
    }

    /// Revokes the dependent accounts. If this returns `None`, the caller deletes the key and then calls
    /// [`Revocation::finish`]. It returns a report if the revocation has paused.
    pub(in crate::admin) async fn begin(
        &mut self,
        may_pause: bool,
    ) -> RpcResult<Option<RevokeReport>> {
        let began = may_pause.then(now);
        self.disable_key().await;

        let is_complete = self.revoke_accounts(began).await?;
        Ok((!is_complete).then(|| RevokeReport {
            name: self.key.name.clone(),
            revoked_accounts: self.ended.keys().cloned().collect(),
            is_paused: true,
            ..RevokeReport::default()
        }))
    }

    /// Revokes any accounts that were created during the revocation, and returns the report.
    pub(in crate::admin) async fn finish(mut self) -> RpcResult<RevokeReport> {
        self.stop_checking_caller();
        if self.key.is_admin || self.key.minio.is_some() {
            self.revoke_accounts(None).await?;
        }

        let revoked = BTreeSet::from_iter(self.revoked());
        let mut remaining = self.admin.metadata.keys().all();
        // Also match the creator by name. A thief may have revoked the stolen key, kept its accounts, and created
        // another key with the same name.
        let is_suspect =
            |creator: &KeyReference| revoked.contains(creator) || creator.name == self.key.name;
        remaining.retain(|key| creators::of(key).any(is_suspect));

        Ok(RevokeReport {
            name: self.key.name.clone(),
            remaining_accounts: remaining.iter().map(|key| key.name.clone()).collect(),
            revoked_accounts: self.ended.into_keys().collect(),
            ..RevokeReport::default()
        })
    }

    /// Stops checking the caller, because a command that has taken effect may have locked the caller out. The audit
    /// log's limit never rejects a revocation, so the remaining commands can still be recorded under the caller's name.
    fn stop_checking_caller(&mut self) {
        self.admin.authorise = None;
    }

    /// Disables a key that has accounts or may create its own. This cannot fail, so that nothing prevents a revocation.
    async fn disable_key(&mut self) {
        let key = self.key.clone();
        let has_self_service = key
            .minio
            .as_ref()
            .is_some_and(|it| !it.self_service.is_empty());
        if key.is_disabled || (!has_self_service && self.dependent_accounts().is_empty()) {
            return;
        }

        let mut disabled = KeyRecord::clone(&key);
        let caller = if self.is_permanent {
            Lockout::Operator
        } else {
            Lockout::Administrator
        };
        lockout::disable(&mut disabled, caller);
        fit_generation(&self.admin, &mut disabled);

        match keys::change_key(&self.admin, &key.name, Some(&key), Some(&disabled)).await {
            Ok(()) => self.stop_checking_caller(),
            Err(error) => tracing::warn!(
                key = key.name,
                error = error.message,
                "cannot disable a key before its revocation"
            ),
        }
    }

    /// Revokes the dependent accounts, and returns false if it pauses first. It pauses once [`PAUSE_AFTER`] has passed
    /// since `began`, provided that it has revoked at least one account.
    async fn revoke_accounts(&mut self, began: Option<Instant>) -> RpcResult<bool> {
        // Catch up, to see the accounts that the key created just before it was disabled.
        if self.admin.authorise.is_none() {
            keys::catch_up(&self.admin).await?;
        }

        // The time limit of the operation bounds this loop.
        loop {
            let mut accounts = self.dependent_accounts();
            if accounts.is_empty() {
                return Ok(true);
            }
            let remembers_all =
                self.is_permanent && self.ended.len() + accounts.len() <= REMEMBERED_MAX;

            // Revoke an account before its creator, because a repeated command finds the account through its creator.
            // Batches are taken from the end of the list. Accounts that are locked out can wait, so they go to the
            // front.
            accounts.sort_by_key(|account| !is_locked_out(account));
            while !accounts.is_empty() {
                if !self.ended.is_empty() && began.is_some_and(|it| it.elapsed() > PAUSE_AFTER) {
                    return Ok(false);
                }

                // The caller may be one of the accounts. While the caller is still being checked, commit only one
                // command.
                let count = match self.admin.authorise {
                    Some(_) => 1,
                    None => CONCURRENT_COMMITS,
                };
                let batch = accounts.split_off(accounts.len().saturating_sub(count));
                self.revoke_batch(batch, remembers_all).await?;
            }
            keys::catch_up(&self.admin).await?;
        }
    }

    async fn revoke_batch(
        &mut self,
        batch: Vec<Arc<KeyRecord>>,
        remembers_all: bool,
    ) -> RpcResult<()> {
        let admin = &self.admin;
        let deletions = batch.iter().rev().map(|account| async move {
            if remembers_all || is_locked_out(account) {
                keys::change_key(admin, &account.name, None, None).await
            } else {
                keys::commit_change(admin, &account.name, None, None, Vec::new()).await
            }
        });

        for deleted in run_concurrently(deletions).await {
            match deleted {
                // Another command has already deleted the account.
                Err(error) if error.code() == ErrorCode::NotFound => {}
                Err(error) => return Err(error),
                Ok(()) => self.stop_checking_caller(),
            }
        }
        self.ended
            .extend(batch.into_iter().map(|it| (it.name.clone(), it)));
        Ok(())
    }

    fn revoked(&self) -> Vec<KeyReference> {
        let keys = self.ended.values().chain([&self.key]);
        keys.map(|key| creators::reference(key)).collect()
    }

    fn dependent_accounts(&self) -> Vec<Arc<KeyRecord>> {
        dependents(&self.admin, self.revoked(), self.keeps_created)
    }
}

/// Whether `hamster` or the console has disabled a key.
fn is_locked_out(key: &KeyRecord) -> bool {
    lockout::of(key) == Some(Lockout::Operator)
}

/// Returns the accounts that are revoked together with these keys. Each account comes after a key on which it depends.
fn dependents(
    admin: &Admin,
    mut pending: Vec<KeyReference>,
    keeps_created: bool,
) -> Vec<Arc<KeyRecord>> {
    let mut by_source: BTreeMap<KeyReference, Vec<Arc<KeyRecord>>> = BTreeMap::new();
    for key in admin.metadata.keys().all() {
        let mut sources = Vec::from_iter(creators::user(&key));
        if !keeps_created {
            sources.extend(creators::of(&key).cloned());
        }
        for source in sources {
            by_source.entry(source).or_default().push(key.clone());
        }
    }

    let mut seen = BTreeSet::from_iter(pending.clone());
    let mut found = Vec::new();
    while let Some(source) = pending.pop() {
        for key in by_source.remove(&source).unwrap_or_default() {
            if seen.insert(creators::reference(&key)) {
                pending.push(creators::reference(&key));
                found.push(key);
            }
        }
    }
    found
}

/// Fails if removing a key would revoke accounts other than its own, because mc can neither keep nor list those
/// accounts.
pub(super) fn check_removal(admin: &Admin, key: &KeyRecord) -> RpcResult<()> {
    let mut accounts = dependents(admin, vec![creators::reference(key)], false);
    accounts.retain(|account| !belongs_to(account, key));
    if accounts.is_empty() {
        return Ok(());
    }

    let name = &key.name;
    Err(refused(format!(
        "cannot remove the key {name}, because it has created other service accounts, or set their secrets ({}): \
         revoke them too with `hamster key revoke {name}`, or keep them with `hamster key revoke {name} \
         --keep-created-accounts`",
        names(&accounts)
    )))
}

/// Returns a warning that lists the enabled service accounts that belong to a key or were created by it; `None` if
/// there are none. Anyone who had the key's secret may have their secrets too. The caller must have passed a read
/// barrier.
pub(in crate::admin) fn remaining_accounts(admin: &Admin, key: &KeyRecord) -> Option<String> {
    let mut accounts = admin.metadata.keys().all();
    accounts.retain(|it| !it.is_disabled && (belongs_to(it, key) || is_created_by(it, key)));
    if accounts.is_empty() {
        return None;
    }

    Some(format!(
        "these service accounts still work, so revoke them too if the key was stolen: {}",
        names(&accounts)
    ))
}

fn names(accounts: &[Arc<KeyRecord>]) -> String {
    let mut names = Vec::from_iter(accounts.iter().take(NAMED_MAX).map(|it| it.name.clone()));
    if accounts.len() > NAMED_MAX {
        names.push(format!("{} more", accounts.len() - NAMED_MAX));
    }
    listed(&names)
}
