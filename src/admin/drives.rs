//! Adds a drive to this node while it runs.

use std::path::PathBuf;

use raft::state::generation::SAFEGUARD_GENERATION;
use raft::state::record::{DriveRecord, DriveState};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Admin;
use crate::cluster::{ErrorCode, RpcResult};

/// The request of [`super::api::AddDrive`]. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct AddDriveRequest {
    /// The absolute path of a directory on the node's machine. It is empty, or holds a drive of the node that is missing.
    #[prost(string, tag = "1")]
    pub path: String,
    /// The number or the path of the drive that the new one replaces.
    #[prost(string, optional, tag = "2")]
    pub replaces: Option<String>,
}

/// The response of [`super::api::AddDrive`]. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct AddedDrive {
    /// The drive's number on its node.
    #[prost(uint32, tag = "1")]
    pub number: u32,
    /// Whether it is new, rather than a missing drive that has returned.
    #[prost(bool, tag = "2")]
    pub is_new: bool,
    /// The drives whose shards now move elsewhere, and that are then removed.
    #[prost(uint32, repeated, tag = "3")]
    pub retired: Vec<u32>,
}

/// The drives of this node that were not removed.
fn own_drives(admin: &Admin) -> RpcResult<Vec<DriveRecord>> {
    let mut drives = admin.member(&admin.record.node_id().to_string())?.record.drives;
    drives.retain(|drive| drive.state() != DriveState::Removed);
    Ok(drives)
}

/// Finds the drive to replace by its number or path.
fn replaced(drives: &[DriveRecord], text: &str) -> RpcResult<u16> {
    let is_named = |drive: &&DriveRecord| text.parse() == Ok(drive.number) || drive.path == text;
    match drives.iter().rfind(is_named) {
        None => Err(ErrorCode::NotFound
            .with(format!("this node has no drive {text}: `hamster drive list` shows its drives"))),
        Some(drive) if drive.is_retired => Err(ErrorCode::FailedPrecondition.with(format!(
            "drive {} is replaced already: to add another, run `hamster drive add`",
            drive.number
        ))),
        Some(drive) => Ok(drive.number as u16),
    }
}

pub(super) async fn add(admin: &Admin, request: AddDriveRequest) -> RpcResult<AddedDrive> {
    let path = PathBuf::from(&request.path);
    if !path.is_absolute() {
        return Err(ErrorCode::InvalidRequest.with(format!("the path {:?} is not absolute", request.path)));
    }
    admin.wait_for_start().await?;
    admin.metadata.read_barrier().await?;
    if admin.metadata.generation() < SAFEGUARD_GENERATION {
        return Err(ErrorCode::FailedPrecondition
            .with("a running node can add a drive once all members are upgraded; until then, restart it with --drive"));
    }
    let before = own_drives(admin)?;
    let replaces = request.replaces.map(|text| replaced(&before, &text)).transpose()?;
    let added = admin.drive_keeper.add(path, replaces).await;
    let number = u32::from(added.map_err(|error| ErrorCode::FailedPrecondition.with(error.to_string()))?);
    let after = own_drives(admin)?;
    let was_retired = |old: &&DriveRecord| {
        !old.is_retired && after.iter().find(|new| new.number == old.number).is_none_or(|new| new.is_retired)
    };
    Ok(AddedDrive {
        number,
        is_new: before.iter().all(|drive| drive.number != number),
        retired: before.iter().filter(was_retired).map(|drive| drive.number).collect(),
    })
}
