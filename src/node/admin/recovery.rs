//! Confirms a recovery, and previews what the confirmation will delete.
//!
//! Each drive's inventory marks the shards that the recovered metadata refers to. The unmarked shards are orphans, and
//! are kept until the confirmation. Counting them takes no I/O.
//!
//! The confirmation does not release a [held sweep](engine::drives::SweepHold). Releasing is a separate operation, so
//! that a repeated or concurrent confirmation cannot do it by accident.

use engine::placement::group::BlobCount;
use engine::shard::LocalDrive;
use raft::state::command::ChangeSettings;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::api::{Empty, PreviewConfirmation};
use super::peers::ask_peers;
use super::{Admin, needs_consent};
use crate::cluster::{ErrorCode, RpcResult};
use crate::health::report::HeldSweep;
use crate::jobs::repair::is_awaited;
use crate::text::{bytes, counted};

/// The request of [`super::api::ConfirmRecovery`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ConfirmRequest {
    /// Whether the operator has agreed to the deletions that `preview-confirmation` reports.
    pub confirmed: bool,
}

/// The response of [`super::api::ConfirmRecovery`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Confirmed {
    /// Whether a recovery was waiting for the confirmation.
    pub was_recovering: bool,
    /// The names of the members that were neither readmitted nor removed.
    pub detached: Vec<String>,
}

/// The request of [`PreviewConfirmation`]. Field numbers are frozen.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct DeletionRequest {
    /// Count only on the drives of the node that receives the request.
    #[prost(bool, tag = "1")]
    pub is_local: bool,
}

/// What the confirmation of a recovery would delete. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct Deletion {
    /// The number of shards that the recovered metadata does not refer to.
    #[prost(uint64, tag = "1")]
    pub shards: u64,
    /// Their size, bytes.
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
    /// The nodes and drives that may hold more such shards, each with the reason why it was not counted.
    #[prost(string, repeated, tag = "3")]
    pub uncounted: Vec<String>,
    /// The names of the members that were neither readmitted nor removed.
    #[prost(string, repeated, tag = "4")]
    pub detached: Vec<String>,
    /// The drives whose unreferenced shards the confirmation keeps, because their sweep is held. These shards are not
    /// included in `shards` and `bytes`.
    #[prost(message, repeated, tag = "5")]
    pub kept: Vec<HeldDrive>,
    /// The drives of the responding node whose sweep `release-sweep` would release. Empty during a recovery.
    #[prost(message, repeated, tag = "6")]
    pub releasable: Vec<HeldDrive>,
}

/// A drive whose orphan sweep is held. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct HeldDrive {
    /// The name of the drive's node.
    #[prost(string, tag = "1")]
    pub node: String,
    /// The drive's number on that node.
    #[prost(uint32, tag = "2")]
    pub number: u32,
    /// Why the sweep is held.
    #[prost(message, required, tag = "3")]
    pub findings: HeldSweep,
}

/// The request of [`super::api::ReleaseSweep`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ReleaseRequest {
    /// The numbers of drives on the node that receives the request. Drives whose sweep is not held are ignored.
    pub drives: Vec<u32>,
    /// Whether the operator has agreed to the deletion of the drives' unreferenced shards.
    pub confirmed: bool,
}

impl HeldDrive {
    /// Returns the statement that the operator must agree to before a release.
    pub fn release_warning(&self) -> String {
        format!(
            "warning: {}. The release deletes those shards permanently. If the wrong disk is mounted or the \
             metadata is outdated, they may be all that is left of some objects",
            self.describe()
        )
    }

    fn describe(&self) -> String {
        format!(
            "drive {} of {} {}",
            self.number,
            self.node,
            self.findings.describe()
        )
    }
}

impl Deletion {
    /// Whether the confirmation may delete anything, either now or when a held sweep resumes by itself.
    pub fn needs_consent(&self) -> bool {
        self.shards > 0
            || !self.uncounted.is_empty()
            || !self.detached.is_empty()
            || !self.kept.is_empty()
    }

    /// Returns the statements that the operator must agree to.
    pub fn consequences(&self) -> Vec<String> {
        let mut lines = vec![format!(
            "the confirmation deletes {} ({}) that the recovered metadata does not refer to",
            counted(self.shards, "shard"),
            bytes(self.bytes)
        )];

        for place in &self.uncounted {
            lines.push(format!("it may delete more on {place}"));
        }
        for drive in &self.kept {
            lines.push(format!(
                "{}. That suggests a wrong disk or outdated metadata, so the unreferenced shards are kept until the \
                 missing shards are rebuilt or their objects deleted, or until you run `hamster recover --confirm` \
                 again on that node",
                drive.describe()
            ));
        }

        if !self.detached.is_empty() {
            lines.push(format!(
                "first readmit or remove {}: a detached node may know of later writes, \
                 whose shards the confirmation deletes",
                self.detached.join(", ")
            ));
        }
        lines
    }
}

pub(super) async fn preview(admin: &Admin, request: DeletionRequest) -> RpcResult<Deletion> {
    admin.wait_for_start().await?;
    admin.metadata.read_barrier().await?;

    let mut deletion = Deletion::default();
    if !admin.metadata.settings().is_recovering {
        deletion.releasable = own_drives(admin)
            .filter_map(|drive| held_drive(admin, &drive))
            .collect();
        return Ok(deletion);
    }

    for drive in own_drives(admin) {
        if let Some(held) = held_drive(admin, &drive) {
            deletion.kept.push(held);
            continue;
        }
        match count_orphans(&drive).await {
            Ok(count) => {
                deletion.shards += count.blobs;
                deletion.bytes += count.bytes;
            }
            Err(reason) => deletion.uncounted.push(format!(
                "drive {} of {}: {reason}",
                drive.id().number(),
                admin.record.node_name
            )),
        }
    }
    if request.is_local {
        return Ok(deletion);
    }

    let peers = ask_peers::<PreviewConfirmation>(admin, &DeletionRequest { is_local: true }).await;
    for peer in peers.responses {
        deletion.shards = deletion.shards.saturating_add(peer.shards);
        deletion.bytes = deletion.bytes.saturating_add(peer.bytes);
        deletion.uncounted.extend(peer.uncounted);
        deletion.kept.extend(peer.kept);
    }
    deletion.uncounted.extend(peers.missing);
    deletion.detached = detached(admin);
    Ok(deletion)
}

pub(super) async fn confirm(admin: &Admin, request: ConfirmRequest) -> RpcResult<Confirmed> {
    if !request.confirmed {
        let deletion = preview(admin, DeletionRequest::default()).await?;
        if deletion.needs_consent() {
            return Err(needs_consent(&deletion.consequences().join("; ")));
        }
    }

    admin.wait_for_start().await?;
    admin.metadata.read_barrier().await?;
    let was_recovering = admin.metadata.settings().is_recovering;
    if was_recovering {
        admin
            .change_settings(ChangeSettings {
                end_recovery: true,
                ..ChangeSettings::default()
            })
            .await?;
    }

    Ok(Confirmed {
        was_recovering,
        detached: detached(admin),
    })
}

pub(super) async fn release(admin: &Admin, request: ReleaseRequest) -> RpcResult<Empty> {
    admin.wait_for_start().await?;
    admin.metadata.read_barrier().await?;
    if admin.metadata.settings().is_recovering {
        return Err(ErrorCode::FailedPrecondition.with(
            "cannot release the orphan sweep during a recovery: confirm the recovery first",
        ));
    }

    let drives: Vec<LocalDrive> = own_drives(admin)
        .filter(|drive| request.drives.contains(&drive.id().number().into()))
        .collect();
    let warnings: Vec<String> = drives
        .iter()
        .filter_map(|drive| Some(held_drive(admin, drive)?.release_warning()))
        .collect();
    if !request.confirmed && !warnings.is_empty() {
        return Err(needs_consent(&warnings.join("; ")));
    }

    if request.confirmed {
        for drive in drives {
            drive.shared().sweep_hold.release();
        }
    }
    Ok(Empty {})
}

/// Returns this node's current drives. The list is a copy, so it does not change while the caller awaits.
fn own_drives(admin: &Admin) -> std::vec::IntoIter<LocalDrive> {
    Vec::from_iter(admin.peers.cluster.local().drives()).into_iter()
}

fn held_drive(admin: &Admin, drive: &LocalDrive) -> Option<HeldDrive> {
    Some(HeldDrive {
        node: admin.record.node_name.clone(),
        number: drive.id().number().into(),
        findings: drive.shared().held_sweep()?.into(),
    })
}

/// Counts the shards on a drive that the metadata does not refer to, or returns why they cannot be counted.
async fn count_orphans(drive: &LocalDrive) -> Result<BlobCount, String> {
    if drive.disk().fault().is_some() {
        return Err("it is missing or faulty".to_owned());
    }
    if drive.shared().needs_inventory() {
        return Err("it has not been verified yet".to_owned());
    }
    drive
        .count_unmarked()
        .await
        .map_err(|error| error.to_string())
}

fn detached(admin: &Admin) -> Vec<String> {
    let members = admin.metadata.members();
    members
        .iter()
        .filter(|member| is_awaited(member))
        .map(|member| member.record.name.clone())
        .collect()
}
