//! The handler of `hamster encrypt` and `hamster rotate-key`. [`crate::jobs::key_rotation`]
//! completes a rotation.

use raft::state::command::{ChangeEncryption, CommandKind, Outcome};
use raft::state::record::EncryptionRecord;

use super::Admin;
use super::api::EncryptionRequest;
use super::status;
use crate::cluster::{ErrorCode, RpcError, RpcResult};
use crate::config::master_keys::format_fingerprint;
use crate::health::report::Encryption;

/// Turns encryption on, or starts a rotation to the next master key. Repeating either changes
/// nothing.
pub(super) async fn change(admin: &Admin, request: EncryptionRequest) -> RpcResult<Encryption> {
    admin.wait_for_start().await?;
    admin.metadata.read_barrier().await?;
    let from = admin.metadata.encryption();
    let held: Vec<u64> = admin.secrets.master_keys.fingerprints().collect();
    let to = if request.rotate {
        rotated(from, &held)?
    } else {
        enabled(from, &held)?
    };
    if from == Some(to) {
        return Ok(Encryption::new(to, 0));
    }
    let needed: Vec<u64> = to.retiring.into_iter().chain([to.master]).collect();
    check_members(admin, &needed).await?;
    let change = ChangeEncryption { from, to };
    match admin.commit(CommandKind::ChangeEncryption(change)).await? {
        Outcome::Done => Ok(Encryption::new(to, 0)),
        _ => Err(refuse(
            "another command changed the encryption settings meanwhile: see `hamster status`",
        )),
    }
}

/// Returns the settings with encryption on. `held` has the fingerprints of this node's master keys.
fn enabled(current: Option<EncryptionRecord>, held: &[u64]) -> RpcResult<EncryptionRecord> {
    if let Some(current) = current {
        return Ok(current);
    }
    let Some(&master) = held.first() else {
        return Err(refuse(
            "this node has no master key: start every node with --master-key-file",
        ));
    };
    Ok(EncryptionRecord {
        master,
        retiring: None,
    })
}

/// Returns the settings with which the cluster rotates to the second of the `held` master keys.
fn rotated(current: Option<EncryptionRecord>, held: &[u64]) -> RpcResult<EncryptionRecord> {
    let Some(current) = current else {
        return Err(refuse(
            "cannot rotate the master key because encryption is off: run `hamster encrypt` first",
        ));
    };
    // A rotation is running already.
    if current.retiring.is_some() {
        return Ok(current);
    }
    let &[_, next] = held else {
        return Err(refuse(
            "this node has no next master key: start every node with --new-master-key-file",
        ));
    };
    // The rotation has finished.
    if current.master == next {
        return Ok(current);
    }
    Ok(EncryptionRecord {
        master: next,
        retiring: Some(current.master),
    })
}

/// Checks that every member has these master keys. A member without them could not serve.
async fn check_members(admin: &Admin, needed: &[u64]) -> RpcResult<()> {
    if let Some(missing) = needed
        .iter()
        .find(|key| admin.secrets.master_keys.get(**key).is_none())
    {
        return Err(refuse(format!(
            "this node does not have the master key {}: restart it with that key",
            format_fingerprint(*missing)
        )));
    }
    let own = u32::from(admin.peers.number());
    let members = status::with_peers(admin).await.members;
    for member in members
        .iter()
        .filter(|member| member.number != own && member.is_counted())
    {
        let name = &member.name;
        let Some(status) = &member.status else {
            return Err(ErrorCode::Unavailable.with(format!(
                "cannot check the master keys of {name}, because it is down: start it and try again"
            )));
        };
        if let Some(missing) = needed
            .iter()
            .find(|key| !status.master_keys.contains(&format_fingerprint(**key)))
        {
            return Err(refuse(format!(
                "{name} does not have the master key {}: start it with the same keys as this node",
                format_fingerprint(*missing)
            )));
        }
    }
    Ok(())
}

fn refuse(message: impl Into<String>) -> RpcError {
    ErrorCode::FailedPrecondition.with(message)
}
