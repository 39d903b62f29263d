//! Decides who may enable a disabled key again. A [*lockout*](Lockout) records who has disabled a key. A key remembers
//! the strongest lockout that was requested for it, and only a caller who could have requested that lockout can lift
//! it. This module does no I/O.

use raft::state::record::{KeyRecord, Lockout, MinioAccount};

use super::refused;
use crate::cluster::RpcResult;

/// Returns why a key is disabled; `None` if it is not.
pub(super) fn of(key: &KeyRecord) -> Option<Lockout> {
    let recorded = key.minio.as_ref().map(MinioAccount::lockout);
    key.is_disabled
        .then(|| recorded.unwrap_or(Lockout::Operator))
}

/// Disables a key with the given lockout, or enables it for `None`, regardless of its current lockout.
pub(in crate::admin) fn set(key: &mut KeyRecord, lockout: Option<Lockout>) {
    key.is_disabled = lockout.is_some();
    if let Some(account) = &mut key.minio {
        account.set_lockout(lockout.unwrap_or_default());
    }
}

/// Disables a key. If the key already has a stronger lockout than the caller's, that lockout is kept.
pub(super) fn disable(key: &mut KeyRecord, caller: Lockout) {
    let strongest = of(key).map_or(caller, |present| present.min(caller));
    set(key, Some(strongest));
}

/// Enables a key, unless it has a stronger lockout than the caller's.
pub(super) fn enable(key: &mut KeyRecord, caller: Lockout) -> RpcResult<()> {
    let name = &key.name;
    match of(key).filter(|present| *present < caller) {
        Some(Lockout::Operator) if key.minio.is_none() => Err(refused(format!(
            "`mc admin` does not manage the key {name}, and so cannot enable it: use `hamster key enable {name}`"
        ))),
        Some(Lockout::Operator) => Err(refused(format!(
            "the key {name} was disabled with `hamster` or in the console, or before all nodes were upgraded, so `mc \
             admin` cannot enable it: use `hamster key enable {name}`"
        ))),
        Some(_) => Err(refused(format!(
            "an administrator has disabled the key {name}: ask an administrator to enable it"
        ))),
        None => {
            set(key, None);
            Ok(())
        }
    }
}

/// Disables a service account if its user is disabled, and lets it expire no later than its user.
pub(super) fn restrict_to_user(account: &mut KeyRecord, user: &KeyRecord) {
    if user.is_disabled {
        disable(account, Lockout::WithUser);
    }
    account.expires_ms = account.expires_ms.into_iter().chain(user.expires_ms).min();
}

/// Restricts a service account as [`restrict_to_user`] does, and enables an account that was disabled only because its
/// user was.
pub(super) fn follow_user(account: &mut KeyRecord, user: &KeyRecord) {
    if of(account) == Some(Lockout::WithUser) {
        set(account, None);
    }
    restrict_to_user(account, user);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(lockout: Option<Lockout>) -> KeyRecord {
        let mut key = KeyRecord {
            minio: Some(MinioAccount::default()),
            ..KeyRecord::default()
        };
        set(&mut key, lockout);
        key
    }

    #[test]
    fn a_weaker_caller_cannot_end_a_lockout_by_disabling_the_key_first() {
        for (present, caller) in [
            (Lockout::Operator, Lockout::Administrator),
            (Lockout::Administrator, Lockout::Owner),
        ] {
            let mut key = key(Some(present));
            disable(&mut key, caller);
            assert!(enable(&mut key, caller).is_err());
            assert!(enable(&mut key, present).is_ok() && !key.is_disabled);
        }
    }

    #[test]
    fn an_account_comes_back_with_its_user_unless_it_was_disabled_itself() {
        for own in [None, Some(Lockout::Owner), Some(Lockout::Operator)] {
            let mut account = key(own);
            follow_user(&mut account, &key(Some(Lockout::Operator)));
            assert!(account.is_disabled);

            follow_user(&mut account, &key(None));
            assert_eq!(account, key(own));
        }
    }
}
