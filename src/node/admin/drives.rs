//! Adds a drive to this node while it runs.

use std::path::{Path, PathBuf};

use engine::drives::FaultCounts;
use engine::placement::DriveId;
use engine::placement::group::Group;
use engine::placement::layout::DriveClass;
use engine::shard::LocalDrive;
use raft::state::cluster::topology::{Consent, layout, settings_after};
use raft::state::record::{DriveRecord, DriveState, StoredDriveClass};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Admin;
use super::topology::storage_overhead;
use crate::cluster::{ErrorCode, RpcError, RpcResult};
use crate::data_dir::drives::FileSystem;
use crate::jobs::JobError;
use crate::text::{bytes, quoted};

/// The request of [`super::api::AddDrive`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct AddDriveRequest {
    /// The absolute path of a directory on the node's machine. The directory must be empty, or hold one of the node's
    /// drives that is missing, was replaced, or has repeatedly corrupted shards.
    pub path: String,
    /// The number or the path of the drive that the new one replaces.
    pub replaces: Option<String>,
    /// Whether the operator has agreed to the consequences.
    pub confirmed: bool,
}

/// The response of [`super::api::AddDrive`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct AddedDrive {
    /// The drive's number on its node.
    pub number: u32,
    /// Whether the drive is new, rather than reattached.
    pub is_new: bool,
    /// The retired drives, which are now being drained and will then be removed.
    pub retired: Vec<u32>,
    /// The question that the operator must confirm. If it is not empty, repeat the request with `confirmed`.
    pub question: String,
}

/// Returns this node's drives, except those that have been removed.
pub(super) fn own_drives(admin: &Admin) -> RpcResult<Vec<DriveRecord>> {
    let mut drives = admin.own_member()?.record.drives;
    drives.retain(|drive| drive.state() != DriveState::Removed);
    Ok(drives)
}

/// Finds a drive of this node by its number or path.
pub(super) fn find_drive<'a>(drives: &'a [DriveRecord], text: &str) -> RpcResult<&'a DriveRecord> {
    let is_named = |drive: &&DriveRecord| text.parse() == Ok(drive.number) || drive.path == text;
    drives.iter().rfind(is_named).ok_or_else(|| {
        ErrorCode::NotFound.with(format!(
            "this node has no drive {text}: `hamster drive list` shows its drives"
        ))
    })
}

fn find_drive_to_replace(drives: &[DriveRecord], text: &str) -> RpcResult<u16> {
    let drive = find_drive(drives, text)?;
    if drive.is_retired {
        return Err(ErrorCode::FailedPrecondition.with(format!(
            "drive {} has already been replaced: to add another drive, run `hamster drive add`",
            drive.number
        )));
    }
    Ok(drive.number as u16)
}

/// Returns a warning if objects would take more space after `change` to this node's drives.
fn overhead_warning(admin: &Admin, change: impl FnOnce(&mut Vec<DriveRecord>)) -> Option<String> {
    let before = admin.peers.cluster.layout();
    let node = admin.peers.number();
    let mut members = admin.metadata.members().to_vec();
    let own_member = members.iter_mut().find(|member| member.number == node)?;
    change(&mut own_member.record.drives);

    let settings = settings_after(
        &before,
        &members,
        &admin.metadata.settings(),
        Consent::NotAsked,
    );

    let old_profile = before.for_blob(None, None).profile();
    let new_profile = layout(&members, &settings).for_blob(None, None).profile();
    let old_overhead = storage_overhead(old_profile);
    let new_overhead = storage_overhead(new_profile);
    if new_overhead <= old_overhead {
        return None;
    }

    Some(format!(
        "The profile changes from {old_profile} to {new_profile}, and the storage overhead from \
         {old_overhead:.2}x to {new_overhead:.2}x. The smallest drive's size may then limit what \
         can be stored. "
    ))
}

fn set_state(drives: &mut [DriveRecord], number: u32, state: DriveState) {
    if let Some(drive) = drives.iter_mut().find(|drive| drive.number == number) {
        drive.set_state(state);
    }
}

/// Adds the record of a new drive that has a disk to itself, and marks the drive with the number `leaving` as draining.
fn add_record(drives: &mut Vec<DriveRecord>, leaving: Option<u16>, class: Option<DriveClass>) {
    let replaced = drives
        .iter()
        .find(|drive| drive.number != 0 && Some(drive.number) == leaving.map(u32::from));
    let chosen_class = replaced.map_or(0, |replaced| replaced.chosen_class);

    if let Some(old) = leaving {
        set_state(drives, old.into(), DriveState::Draining);
    }

    let number = drives
        .iter()
        .map(|drive| drive.number + 1)
        .max()
        .unwrap_or(1);
    drives.push(DriveRecord {
        number,
        chosen_class,
        detected_class: StoredDriveClass::from(class).into(),
        ..DriveRecord::default()
    });
}

/// Returns how many bytes of shards the metadata places on a drive of this node.
async fn shard_bytes_on(admin: &Admin, number: u16) -> u64 {
    let id = DriveId::new(admin.peers.number(), number);
    let mut sum = 0;
    let add = |group: Group, count| {
        if group.drives.contains(&id) {
            sum += group.shard_bytes(count);
        }
    };
    admin.metadata.census().for_each(|_| true, add).await;
    sum
}

/// Returns the question that the operator must confirm before a directory becomes a new drive; `None` if no
/// confirmation is needed.
async fn confirmation_question(
    admin: &Admin,
    path: &str,
    replaces: Option<u16>,
    drives: &[DriveRecord],
) -> RpcResult<Option<String>> {
    let FileSystem {
        shares_disk_with,
        space,
        holds_a_drive,
        class,
    } = admin
        .drive_keeper
        .inspect(path.into())
        .await
        .map_err(refusal)?;

    if holds_a_drive {
        return Ok(None);
    }

    let leaves_data_dir =
        replaces.is_none() && matches!(drives, [only] if only.number == 0 && !only.is_retired);
    let leaving_drive = if leaves_data_dir { Some(0) } else { replaces };

    let mut facts = match shares_disk_with {
        Some(other) => {
            format!(
                "{path} is on the disk of {other}, so its own disk may not be mounted. One \
                 disk failure would destroy both. "
            )
        }
        None => overhead_warning(admin, |drives| add_record(drives, leaving_drive, class))
            .unwrap_or_default(),
    };
    if leaves_data_dir {
        facts += "All shards in the data directory will move to the new drive, unless that \
                  directory is also given as a --drive. ";
    }

    let room_bytes = space.free_bytes.saturating_sub(space.reserve_bytes);
    let needed_bytes = match leaving_drive {
        Some(number) => shard_bytes_on(admin, number).await,
        None => 0,
    };
    if room_bytes == 0 {
        facts += &format!(
            "The new drive has no room for shards: only {} are free. ",
            bytes(space.free_bytes)
        );
    } else if room_bytes < needed_bytes {
        facts += &format!(
            "The new drive has room for {}, but the old drive holds {}. ",
            bytes(room_bytes),
            bytes(needed_bytes)
        );
    }

    if facts.is_empty() {
        return Ok(None);
    }
    Ok(Some(format!("{facts}Use {path} as a drive?")))
}

/// Returns a drive to service that is open, but was replaced or has repeatedly corrupted shards.
async fn reinstate(
    admin: &Admin,
    record: &DriveRecord,
    drive: LocalDrive,
    is_confirmed: bool,
) -> RpcResult<AddedDrive> {
    let number = record.number;
    let is_corrupting = drive.disk().is_corrupting();

    if !record.is_retired && !is_corrupting {
        return Err(ErrorCode::FailedPrecondition.with(format!(
            "{} is already in use as drive {number}",
            record.path
        )));
    }
    if is_corrupting && !drive.disk().fault_counts().is_found_clean() {
        return Err(ErrorCode::FailedPrecondition.with(format!(
            "drive {number} has repeatedly corrupted shards: fix the cause, and repeat `hamster scrub` \
             until it finds no damage"
        )));
    }

    let mut question = String::new();
    if record.is_retired {
        let activate =
            |drives: &mut Vec<DriveRecord>| set_state(drives, number, DriveState::Active);
        if let Some(cost) = overhead_warning(admin, activate) {
            question = format!("{cost}Use drive {number} again?");
        }
    }
    if is_corrupting {
        question = format!(
            "Drive {number} has repeatedly corrupted shards. Has the cause been fixed, so that it can \
             store shards again? {question}"
        );
    }

    if !question.is_empty() && !is_confirmed {
        return Ok(AddedDrive {
            question: question.trim_end().to_owned(),
            ..AddedDrive::default()
        });
    }

    if record.is_retired {
        admin
            .drive_keeper
            .reinstate(drive.id().number())
            .await
            .map_err(refusal)?;

        // The drive may have finished draining, and been removed, in the meantime.
        if own_drives(admin)?
            .iter()
            .all(|drive| drive.number != number)
        {
            return Err(removed_meanwhile(number));
        }
    }

    if is_corrupting {
        drive.disk().update_fault_counts(FaultCounts::pardon);
    }

    Ok(AddedDrive {
        number,
        ..AddedDrive::default()
    })
}

fn removed_meanwhile(number: u32) -> RpcError {
    ErrorCode::FailedPrecondition.with(format!(
        "drive {number} no longer held any shards and has been removed: repeat the command to see how \
         to use its disk as a new drive"
    ))
}

/// Returns the drive of this node that has this number, if it is open.
fn open_drive(admin: &Admin, number: u32) -> Option<LocalDrive> {
    let id = DriveId::new(admin.peers.number(), number as u16);
    admin
        .peers
        .cluster
        .local()
        .drive(id)
        .filter(|drive| !drive.shared().is_gone())
}

fn refusal(error: JobError) -> RpcError {
    ErrorCode::FailedPrecondition.with(error.to_string())
}

pub(super) async fn add(admin: &Admin, request: AddDriveRequest) -> RpcResult<AddedDrive> {
    let path = PathBuf::from(&request.path);
    if !path.is_absolute() {
        return Err(ErrorCode::InvalidRequest.with(format!(
            "the path {} is not absolute",
            quoted(&request.path)
        )));
    }

    admin.wait_for_start().await?;
    admin.metadata.read_barrier().await?;
    let drives_before = own_drives(admin)?;
    let replaces = request
        .replaces
        .as_ref()
        .map(|text| find_drive_to_replace(&drives_before, text))
        .transpose()?;

    // Search from the newest record, because a replaced drive and its replacement may have the same path.
    let open_drive_at_path = drives_before
        .iter()
        .rev()
        .filter(|record| Path::new(&record.path) == path)
        .find_map(|record| Some((record, open_drive(admin, record.number)?)));
    if replaces.is_none()
        && let Some((record, drive)) = open_drive_at_path
    {
        return reinstate(admin, record, drive, request.confirmed).await;
    }

    if !request.confirmed
        && let Some(question) =
            confirmation_question(admin, &request.path, replaces, &drives_before).await?
    {
        return Ok(AddedDrive {
            question,
            ..AddedDrive::default()
        });
    }

    let added = admin.drive_keeper.add(path, replaces).await;
    let number = u32::from(added.map_err(refusal)?);
    let drives_after = own_drives(admin)?;
    let Some(record) = drives_after.iter().find(|drive| drive.number == number) else {
        return Err(removed_meanwhile(number));
    };

    // The directory may hold a known drive that was replaced while it was missing, or that has repeatedly corrupted
    // shards.
    if replaces.is_none()
        && let Some(drive) = open_drive(admin, number)
        && (record.is_retired || drive.disk().is_corrupting())
    {
        return reinstate(admin, record, drive, request.confirmed).await;
    }

    let mut retired = Vec::new();
    for old in drives_before.iter().filter(|old| !old.is_retired) {
        let new = drives_after.iter().find(|new| new.number == old.number);
        if new.is_none_or(|new| new.is_retired) {
            retired.push(old.number);
        }
    }

    Ok(AddedDrive {
        number,
        is_new: drives_before.iter().all(|drive| drive.number != number),
        retired,
        question: String::new(),
    })
}
