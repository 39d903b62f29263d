//! Ends the service accounts that depend on a key that is being revoked: its own, those that it has created for others,
//! and in turn those that any of these has created.
//!
//! The key is disabled first, so that it creates no more. It is deleted last, so that repeating an interrupted command
//! still finds the accounts.

use std::collections::BTreeMap;
use std::sync::Arc;

use raft::state::record::{KeyRecord, Lockout};

use super::update::completing;
use super::{belongs_to, is_created_by, lockout};
use crate::admin::Admin;
use crate::admin::keys::{self, RevokeReport};
use crate::cluster::{ErrorCode, RpcResult};
use crate::text::listed;

/// The maximum number of service accounts that a warning names.
const NAMED_MAX: usize = 20;

/// The revocation of one key.
pub(in crate::admin) struct Revocation {
    /// Checks the caller until the first command has taken effect.
    pub(in crate::admin) admin: Admin,
    key: Arc<KeyRecord>,
    /// Whether the accounts that the key has created for others stay.
    keeps_created: bool,
    /// The accounts that have ended, by name.
    ended: BTreeMap<String, Arc<KeyRecord>>,
}

impl Revocation {
    /// Ends the accounts. The caller then deletes the key, and calls [`Revocation::finish`].
    pub(in crate::admin) async fn begin(
        admin: &Admin,
        key: Arc<KeyRecord>,
        keeps_created: bool,
    ) -> RpcResult<Revocation> {
        let mut revocation = Revocation {
            admin: admin.clone(),
            key,
            keeps_created,
            ended: BTreeMap::new(),
        };

        revocation.disable_key().await;
        revocation.end_accounts().await?;
        Ok(revocation)
    }

    /// Ends the accounts that were created during the revocation, and reports.
    pub(in crate::admin) async fn finish(mut self) -> RpcResult<RevokeReport> {
        self.admin = completing(&self.admin);
        if self.key.is_admin || self.key.minio.is_some() {
            keys::catch_up(&self.admin).await?;
            self.end_accounts().await?;
        }

        let mut remaining = self.admin.metadata.keys().all();
        remaining.retain(|key| self.revoked().any(|creator| is_created_by(key, creator)));
        Ok(RevokeReport {
            name: self.key.name.clone(),
            remaining_accounts: remaining.iter().map(|key| key.name.clone()).collect(),
            revoked_accounts: self.ended.into_keys().collect(),
            warnings: Vec::new(),
        })
    }

    /// Disables a key that has accounts or may create its own. This cannot fail, so that nothing prevents a revocation.
    async fn disable_key(&mut self) {
        let key = &*self.key;
        let has_self_service = key
            .minio
            .as_ref()
            .is_some_and(|it| !it.self_service.is_empty());
        if key.is_disabled || (!has_self_service && self.dependent_accounts().is_empty()) {
            return;
        }

        let mut disabled = key.clone();
        lockout::set(&mut disabled, Some(Lockout::Operator));
        match keys::change_key(&self.admin, &key.name, Some(key), Some(&disabled)).await {
            Ok(()) => self.admin = completing(&self.admin),
            Err(error) => tracing::warn!(
                key = key.name,
                error = error.message,
                "cannot disable a key before its revocation"
            ),
        }
    }

    async fn end_accounts(&mut self) -> RpcResult<()> {
        // This shows the accounts that the key has created just before it was disabled.
        if self.admin.authorise.is_none() {
            keys::catch_up(&self.admin).await?;
        }

        // The time limit of the operation bounds this loop.
        loop {
            let accounts = self.dependent_accounts();
            if accounts.is_empty() {
                return Ok(());
            }

            // An account ends before its creator, through which a repeated command finds it.
            for account in accounts.into_iter().rev() {
                let deleted = keys::change_key(&self.admin, &account.name, None, None).await;
                match deleted {
                    // Another command was faster.
                    Err(error) if error.code() == ErrorCode::NotFound => {}
                    Err(error) => return Err(error),
                    Ok(()) => self.admin = completing(&self.admin),
                }
                self.ended.insert(account.name.clone(), account);
            }
            keys::catch_up(&self.admin).await?;
        }
    }

    fn revoked(&self) -> impl Iterator<Item = &Arc<KeyRecord>> {
        self.ended.values().chain([&self.key])
    }

    /// Returns the accounts that must end, each after the key on which it depends.
    fn dependent_accounts(&self) -> Vec<Arc<KeyRecord>> {
        let mut candidates = self.admin.metadata.keys().all();
        candidates.retain(|key| key.minio.is_some() && key.name != self.key.name);

        let mut found = Vec::from_iter(self.revoked().cloned());
        let known = found.len();
        let mut next = 0;
        while let Some(source) = found.get(next).cloned() {
            let depends = |key: &mut Arc<KeyRecord>| {
                belongs_to(key, &source) || (!self.keeps_created && is_created_by(key, &source))
            };
            found.extend(candidates.extract_if(.., depends));
            next += 1;
        }
        found.split_off(known)
    }
}

/// Names the service accounts of a key, and those that it has created, which are not disabled; `None` if there are
/// none. Whoever had the key's secret may have theirs. The caller has passed a read barrier.
pub(in crate::admin) fn remaining_accounts(admin: &Admin, key: &KeyRecord) -> Option<String> {
    let mut accounts = admin.metadata.keys().all();
    accounts.retain(|it| !it.is_disabled && (belongs_to(it, key) || is_created_by(it, key)));
    if accounts.is_empty() {
        return None;
    }

    let mut names = Vec::from_iter(accounts.iter().take(NAMED_MAX).map(|it| it.name.clone()));
    if accounts.len() > NAMED_MAX {
        names.push(format!("{} more", accounts.len() - NAMED_MAX));
    }
    Some(format!(
        "these service accounts still work, so revoke them too if the key was stolen: {}",
        listed(&names)
    ))
}
