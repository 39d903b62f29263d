//! Records which keys may know the secret of a service account, so that revoking any of those keys also revokes the
//! account.
//!
//! An account inherits this list of keys from the caller that creates the account or sets its secret. No account can
//! therefore shield itself or another account from a revocation. An account that sets a new secret passes its own list
//! on, and removing an intermediate account does not break the chain.

use raft::state::generation::SELF_SERVICE_GENERATION;
use raft::state::record::{KeyRecord, KeyReference};

use super::{caller_key, refused};
use crate::admin::{Admin, lost_authority};
use crate::cluster::RpcResult;

/// The maximum length of each of an account's two lists, `creators` and `secret_setters`.
const KEYS_MAX: usize = 16;

pub(super) fn reference(key: &KeyRecord) -> KeyReference {
    KeyReference {
        name: key.name.clone(),
        created_ms: key.created_ms,
    }
}

/// Returns the keys, other than the account's user, that created an account or set its secret, directly or through
/// other accounts.
pub(super) fn of(key: &KeyRecord) -> impl Iterator<Item = &KeyReference> {
    let account = key.minio.iter();
    account.flat_map(|it| it.creators.iter().chain(&it.secret_setters))
}

/// Returns the user of a service account; `None` for any other key, and for an account of root.
pub(super) fn user(key: &KeyRecord) -> Option<KeyReference> {
    let account = key.minio.as_ref().filter(|it| !it.parent_key.is_empty())?;
    Some(KeyReference {
        name: account.parent_key.clone(),
        created_ms: account.parent_created_ms,
    })
}

/// Returns the key in the form in which it is stored. A service account with new credentials gets the caller recorded
/// as its creator, or as the setter of its secret.
pub(in crate::admin) fn recorded(
    admin: &Admin,
    old: Option<&KeyRecord>,
    new: &KeyRecord,
) -> RpcResult<KeyRecord> {
    let mut key = new.clone();
    if admin.metadata.generation() < SELF_SERVICE_GENERATION {
        return Ok(key);
    }
    let Some(account) = key.minio.as_mut().filter(|it| it.parent.is_some()) else {
        old.map_or(Ok(()), |old| check_release(admin, old))?;
        return Ok(key);
    };
    if old.is_some_and(|old| old.pairs == new.pairs) {
        return Ok(key);
    }

    let mut candidates = keys_behind_caller(admin)?;
    // An earlier secret still works during its grace period, so keep the keys that set it.
    if new.pairs.len() > 1 {
        candidates.append(&mut account.secret_setters);
    }

    let implied = [Some(reference(new)), user(new)];
    let mut keys = Vec::new();
    for candidate in candidates {
        let is_implied = implied.iter().flatten().any(|it| *it == candidate);
        if !is_implied && !keys.contains(&candidate) && exists(admin, &candidate) {
            keys.push(candidate);
        }
    }
    if keys.len() > KEYS_MAX {
        return Err(refused(format!(
            "the service account {} would depend on more than {KEYS_MAX} keys, counting the chain of its creators and \
             the keys that set its secret: use the root credentials",
            new.name
        )));
    }

    match old {
        None => account.creators = keys,
        Some(_) => account.secret_setters = keys,
    }
    Ok(key)
}

/// Fails if the caller is a key, and `old` is an account that is revoked together with another key. Such a caller must
/// not make the account independent.
fn check_release(admin: &Admin, old: &KeyRecord) -> RpcResult<()> {
    match of(old).find(|creator| exists(admin, creator)) {
        Some(creator) if caller_key(admin).is_some() => Err(refused(format!(
            "the service account {} is revoked together with the key {}, and giving it permissions of its own would \
             break that link: use the root credentials, or run the command on a node",
            old.name, creator.name
        ))),
        _ => Ok(()),
    }
}

/// Returns the caller's key, followed by the keys whose revocation would also revoke the caller's key. The list is
/// empty for the root credential, and for a command run on a node.
fn keys_behind_caller(admin: &Admin) -> RpcResult<Vec<KeyReference>> {
    let Some(authorise) = &admin.authorise else {
        return Ok(Vec::new());
    };
    let authority = authorise().ok_or_else(lost_authority)?;

    let mut keys = Vec::new();
    for version in authority.keys.iter().rev() {
        if let Some(key) = admin.metadata.keys().named(&version.name) {
            keys.push(reference(&key));
            keys.extend(user(&key));
            keys.extend(of(&key).cloned());
        }
    }
    Ok(keys)
}

fn exists(admin: &Admin, key: &KeyReference) -> bool {
    let stored = admin.metadata.keys().named(&key.name);
    stored.is_some_and(|stored| stored.created_ms == key.created_ms)
}
