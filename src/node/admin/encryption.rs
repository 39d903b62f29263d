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
    let own_keys: Vec<u64> = admin.secrets.master_keys.fingerprints().collect();
    let to = if request.rotate {
        settings_after_rotating(from, &own_keys)?
    } else {
        settings_after_enabling(from, &own_keys)?
    };
    if from == Some(to) {
        return Ok(Encryption::new(to, 0));
    }

    let needed_keys: Vec<u64> = to.retiring.into_iter().chain([to.master]).collect();
    check_members(admin, &needed_keys).await?;

    let change = ChangeEncryption { from, to };
    match admin.commit(CommandKind::ChangeEncryption(change)).await? {
        Outcome::Done => Ok(Encryption::new(to, 0)),
        _ => Err(refuse(
            "another command changed the encryption settings meanwhile: see `hamster status`",
        )),
    }
}

/// Returns the settings with encryption on. `own_keys` has the fingerprints of this node's master
/// keys.
fn settings_after_enabling(
    current: Option<EncryptionRecord>,
    own_keys: &[u64],
) -> RpcResult<EncryptionRecord> {
    if let Some(current) = current {
        return Ok(current);
    }
    let Some(&master) = own_keys.first() else {
        return Err(refuse(
            "this node has no master key: start every node with --master-key-file",
        ));
    };
    Ok(EncryptionRecord {
        master,
        retiring: None,
    })
}

/// Returns the settings with which the cluster rotates to the second of this node's master keys.
fn settings_after_rotating(
    current: Option<EncryptionRecord>,
    own_keys: &[u64],
) -> RpcResult<EncryptionRecord> {
    let Some(current) = current else {
        return Err(refuse(
            "cannot rotate the master key because encryption is off: run `hamster encrypt` first",
        ));
    };

    // A rotation is already running.
    if current.retiring.is_some() {
        return Ok(current);
    }

    let &[_, next] = own_keys else {
        return Err(refuse(
            "this node has no next master key: start every node with --new-master-key-file",
        ));
    };

    // The rotation to this key has already finished.
    if current.master == next {
        return Ok(current);
    }

    Ok(EncryptionRecord {
        master: next,
        retiring: Some(current.master),
    })
}

/// Checks that every member has these master keys. A member without them could not serve requests.
async fn check_members(admin: &Admin, needed_keys: &[u64]) -> RpcResult<()> {
    if let Some(missing) = needed_keys
        .iter()
        .find(|key| admin.secrets.master_keys.get(**key).is_none())
    {
        return Err(refuse(format!(
            "this node does not have the master key {}: restart it with that key",
            format_fingerprint(*missing)
        )));
    }

    let own_number = u32::from(admin.peers.number());
    let members = status::with_peers(admin).await.members;
    for member in members
        .iter()
        .filter(|member| member.number != own_number && member.is_counted())
    {
        let name = &member.name;
        let Some(status) = &member.status else {
            return Err(ErrorCode::Unavailable.with(format!(
                "cannot check the master keys of {name}, because it is down: start it and try again"
            )));
        };

        if let Some(missing) = needed_keys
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
