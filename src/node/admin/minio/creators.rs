//! Records which keys may know the secret of a service account, so that the account ends with any of them.
//!
//! An account inherits these keys from the caller that creates it or sets its secret. So no account can take itself or
//! another out of a revocation: a new secret that it sets passes its own keys on, and the removal of an account between
//! the two breaks no link.

use raft::state::generation::SELF_SERVICE_GENERATION;
use raft::state::record::{KeyRecord, KeyReference};

use super::{caller_key, refused};
use crate::admin::{Admin, lost_authority};
use crate::cluster::RpcResult;

/// The maximum length of each of the two lists of an account.
const KEYS_MAX: usize = 16;

pub(super) fn reference(key: &KeyRecord) -> KeyReference {
    KeyReference {
        name: key.name.clone(),
        created_ms: key.created_ms,
    }
}

/// Returns the keys, other than its user, that have created an account or set its secret, directly or through others.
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

/// Returns the key as it is to be stored. If it is a service account with new credentials, it names the caller.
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
    // An earlier secret works during its grace period.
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
            "the service account {} would depend on more than {KEYS_MAX} keys, which have created each other or \
             set its secret: use the root credentials",
            new.name
        )));
    }

    match old {
        None => account.creators = keys,
        Some(_) => account.secret_setters = keys,
    }
    Ok(key)
}

/// Fails if a key would turn an account that ends with another key into an independent one.
fn check_release(admin: &Admin, old: &KeyRecord) -> RpcResult<()> {
    match of(old).find(|creator| exists(admin, creator)) {
        Some(creator) if caller_key(admin).is_some() => Err(refused(format!(
            "the service account {} ends with the key {}, and would not with permissions of its own: use the root \
             credentials, or run the command on a node",
            old.name, creator.name
        ))),
        _ => Ok(()),
    }
}

/// Returns the caller's key, and then the keys with which that one would be revoked. The root credential, and a command
/// on a node, have none.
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
