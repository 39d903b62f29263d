//! The handler of `hamster encrypt` and `hamster rotate-key`. [`crate::jobs::key_rotation`] completes a rotation.

use raft::state::command::{ChangeEncryption, CommandKind, Outcome};
use raft::state::record::EncryptionRecord;

use super::Admin;
use super::api::EncryptionRequest;
use super::status;
use crate::cluster::{ErrorCode, RpcError, RpcResult};
use crate::config::master_keys::format_fingerprint;
use crate::health::report::Encryption;

/// Turns encryption on, or starts a rotation to the next master key. Repeating either changes nothing.
pub(super) async fn change(admin: &Admin, request: EncryptionRequest) -> RpcResult<Encryption> {
    admin.wait_for_start().await?;
    admin.metadata.read_barrier().await?;
    let from = admin.metadata.encryption();
    let held: Vec<u64> = admin.secrets.master_keys.fingerprints().collect();
    let report = |record| Ok(Encryption::new(record, 0));
    let (master, needed) = match (request.rotate, from, held.as_slice()) {
        (false, Some(record), _) => return report(record),
        (
            true,
            Some(
                record @ EncryptionRecord {
                    retiring: Some(_), ..
                },
            ),
            _,
        ) => return report(record),
        (true, None, _) => {
            return Err(refuse(
                "the cluster does not encrypt: run `hamster encrypt` first",
            ));
        }
        (false, None, [master, ..]) => (*master, vec![*master]),
        (true, Some(record), [_, next]) if record.master == *next => return report(record),
        (true, Some(record), [_, next]) => (*next, vec![record.master, *next]),
        (false, None, []) => {
            return Err(refuse(
                "this node has no master key: start every node with --master-key-file",
            ));
        }
        (true, Some(_), _) => {
            return Err(refuse(
                "this node has no next master key: start every node with --new-master-key-file",
            ));
        }
    };
    check_members(admin, &needed).await?;
    let to = EncryptionRecord {
        master,
        retiring: from.map(|record| record.master),
    };
    match admin
        .metadata
        .commit(CommandKind::ChangeEncryption(ChangeEncryption { from, to }))
        .await?
    {
        Outcome::Done => report(to),
        _ => Err(refuse(
            "another command changed the encryption settings meanwhile: see `hamster status`",
        )),
    }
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
