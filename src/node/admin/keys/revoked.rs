//! Prevents revoked credentials from being restored by accident, for example when an init container runs again.
//!
//! The command that revokes a key or replaces its credentials also stores a fingerprint of the old credentials. Every
//! operation that accepts credentials from its caller rejects those with a stored fingerprint, unless the caller asks
//! to revive them. A fingerprint does not depend on the root credential, so it survives a change of the root
//! credential.

use std::time::Duration;

use raft::state::generation::REVOKED_PAIRS_GENERATION;
use raft::state::read;
use raft::state::record::{KeyRecord, RevokedPair};
use sha2::{Digest, Sha256};
use zeroize::Zeroizing;

use super::KeyCredentials;
use crate::admin::Admin;
use crate::cluster::{ErrorCode, RpcResult};
use crate::config::credentials::Credentials;
use crate::config::stretch::{Cost, stretch};
use crate::error::Error;
use crate::jobs::blocking;

/// The cost of hashing a secret, which takes a few milliseconds. The value is frozen. It is lower than the cost for the
/// root secret, because every revocation pays it, and because these secrets no longer work.
const COST: Cost = Cost {
    memory_kib: 4 << 10,
    passes: 3,
};
const HASH_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the fingerprints of the credentials that stop working if the key `name` is replaced by `new`, or is revoked
/// if `new` is `None`. This function cannot fail, so that nothing prevents a revocation.
pub(super) async fn ended_by(
    admin: &Admin,
    name: &str,
    new: Option<&KeyRecord>,
) -> Vec<RevokedPair> {
    let Some(old) = admin.metadata.keys().named(name) else {
        return Vec::new();
    };
    if admin.metadata.generation() < REVOKED_PAIRS_GENERATION || old.web_identity.is_some() {
        return Vec::new();
    }

    // Skip the service accounts that users create for themselves. No script chooses their access key ids, so no script
    // can bring them back. The number of fingerprints is also limited, and a user must not be able to evict the others
    // by removing many accounts.
    if old.minio.as_ref().is_some_and(|it| it.is_self_made) {
        return Vec::new();
    }

    // Credentials count as revoked from the start of their grace period, because no command marks its end.
    let ended_pairs = match new {
        None => &old.pairs[..],
        // The IAM API generates all credentials itself, so no script can bring them back.
        Some(_) if old.iam.is_some() => &[],
        Some(new) if new.pairs[0] != old.pairs[0] => &old.pairs[..1],
        Some(_) => &[],
    };

    let mut fingerprints = Vec::new();
    for pair in ended_pairs {
        let id = &pair.access_key_id;
        let secret = admin.secrets.roots.table().root_keys().decrypt_pair(pair);
        let mut secret_hash = None;
        if let Some(secret) = secret {
            match hash_secret(admin, id, secret.expose()).await {
                Ok(hash) => secret_hash = Some(hash),
                Err(error) => tracing::warn!(
                    key = name,
                    error = error.message,
                    "cannot remember a revoked secret"
                ),
            }
        }

        // A fingerprint without a secret hash matches every secret of its id, so store it only if the id is no longer
        // in use.
        let keeps_id = new.is_some_and(|new| new.pairs[0].access_key_id == *id);
        if secret_hash.is_some() || !keeps_id {
            fingerprints.push(RevokedPair {
                id_hash: hash_id(id),
                secret_hash,
            });
        }
    }
    fingerprints
}

/// Removes the fingerprint of credentials that stay in use under another key. If that fails, the fingerprint stays.
pub(super) async fn exempt(
    admin: &Admin,
    fingerprints: &mut Vec<RevokedPair>,
    pair: &KeyCredentials,
) {
    let id = &pair.access_key_id;
    match hash_secret(admin, id, pair.secret_access_key.expose().as_bytes()).await {
        Ok(secret_hash) => {
            let exempted = RevokedPair {
                id_hash: hash_id(id),
                secret_hash: Some(secret_hash),
            };
            fingerprints.retain(|fingerprint| *fingerprint != exempted);
        }
        Err(error) => tracing::warn!(
            access_key_id = id,
            error = error.message,
            "cannot keep credentials usable for another key"
        ),
    }
}

/// Fails if the credentials were revoked or replaced. `revival` completes the advice "bring them back ..." in the error
/// message. The caller must have passed a read barrier.
pub(in crate::admin) async fn refuse(
    admin: &Admin,
    credentials: &Credentials,
    revival: &str,
) -> RpcResult<()> {
    let id = &credentials.access_key_id;
    let id_hash = hash_id(id);
    let stored = admin
        .metadata
        .read_latest(|rows| read::revoked_pairs(rows))
        .await?;
    let mut revoked = stored.pairs;
    revoked.retain(|pair| pair.id_hash == id_hash);
    if revoked.is_empty() {
        return Ok(());
    }

    let secret_hash = hash_secret(admin, id, credentials.secret_access_key.as_bytes()).await?;
    let replacement = if revoked.iter().any(|pair| pair.secret_hash.is_none()) {
        "access key id"
    } else if revoked
        .iter()
        .any(|pair| pair.secret_hash == Some(secret_hash))
    {
        "secret"
    } else {
        return Ok(());
    };

    Err(ErrorCode::FailedPrecondition.with(format!(
        "these credentials of the access key id {id} were revoked or replaced, and stay revoked: give a new \
         {replacement}, or bring them back {revival}"
    )))
}

fn hash_id(access_key_id: &str) -> u64 {
    first_u64(&Sha256::digest(access_key_id).into())
}

async fn hash_secret(admin: &Admin, access_key_id: &str, secret: &[u8]) -> RpcResult<u64> {
    let salt = [
        &b"hamster revoked "[..],
        &admin.record.cluster[..],
        access_key_id.as_bytes(),
    ]
    .concat();
    let secret = Zeroizing::new(secret.to_vec());
    let hash = move || match stretch(&secret, &salt, COST) {
        Ok(key) => Ok(first_u64(&key)),
        Err(error) => Err(Error::failed(error.to_string())),
    };

    let hashed = blocking(HASH_TIMEOUT, hash).await;
    hashed.map_err(|why| {
        ErrorCode::Unavailable.with(format!("cannot hash a secret ({why}): try again"))
    })
}

fn first_u64(hash: &[u8; 32]) -> u64 {
    u64::from_le_bytes(std::array::from_fn(|index| hash[index]))
}
