//! Predicts the consequences if nodes or drives fail now, using the census of the placement index.

use engine::placement::DriveId;
use engine::placement::group::{BlobCount, Group};
use engine::placement::plan::Condition;
use engine::placement::redundancy::State;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::status::{self, tolerance};
use super::topology::Target;
use super::{Admin, dependents, forecast};
use crate::cluster::{ErrorCode, RpcResult};
use crate::health::report::{Count, Status};

/// The request of [`super::api::PredictFailure`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct FailureRequest {
    /// The nodes and drives that fail together. Drive 0 is the data directory, whose failure stops
    /// the whole node.
    pub targets: Vec<Target>,
}

/// The state of the cluster after the failure and before any repair. It includes the faults that the cluster already
/// has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct FailureReport {
    /// Whether a quorum of the voters is left. Without one, no request is served.
    pub has_quorum: bool,
    /// Whether enough drives are left for new objects.
    pub accepts_writes: bool,
    /// The blobs with too few shards left to be read.
    pub unreadable: Count,
    /// The blobs that can be read, but cannot lose another shard.
    pub critical: Count,
    /// The blobs that are not fully redundant, but can lose another shard.
    pub degraded: Count,
    /// Some objects that become unreadable, as `bucket/key`.
    pub examples: Vec<String>,
    /// The number of other drives that count as failed, because they have not verified their shards since startup.
    pub unverified_drives: u32,
    /// The number of faulty or down links between the remaining nodes. On the nodes at the ends of such a link, more
    /// blobs than `unreadable` may be unreadable.
    pub faulty_links: u32,
    /// The reasons why the remaining nodes may not serve every request, as `can-stop` gives them.
    pub risks: Vec<String>,
}

pub(super) async fn predict(
    admin: &Admin,
    FailureRequest { mut targets }: FailureRequest,
) -> RpcResult<FailureReport> {
    // Every shard is compared with every target. Removing duplicates bounds that work, because only
    // nodes and drives that exist are accepted.
    targets.sort_unstable_by_key(|target| (target.node, target.drive));
    targets.dedup();

    admin.wait_for_start().await?;
    let status = status::with_peers(admin).await;
    let before = admin.current_topology().await?;
    for target in &targets {
        check_exists(&status, *target)?;
    }

    let node_fails = |node: u32| {
        targets
            .iter()
            .any(|target| target.node == node && target.drive.unwrap_or(0) == 0)
    };
    let drive_fails = |id: DriveId| {
        node_fails(id.node().into())
            || targets.contains(&Target {
                node: id.node().into(),
                drive: Some(id.number().into()),
            })
    };

    // Classify every blob against a topology in which the failed and the unverified drives are down.
    let mut after = before.clone();
    for (drive, condition) in before.layout.drives().iter().zip(&mut after.conditions) {
        if drive_fails(drive.id) || before.unverified.contains(&drive.id) {
            *condition = Condition::Down;
        }
    }

    let mut unreadable = BlobCount::default();
    let mut critical = BlobCount::default();
    let mut degraded = BlobCount::default();
    let add = |group: Group, count| match after.availability(&group) {
        Some(State::Lost | State::Unavailable) => unreadable += count,
        Some(State::Critical) => critical += count,
        Some(_) => degraded += count,
        None => {}
    };
    admin.metadata.census().for_each(|_| true, add).await;

    let examples = dependents::find(admin, drive_fails, |drive| before.is_verified(drive))
        .await?
        .examples;
    let forecast = forecast::without(&status, |member| node_fails(member.number), &[]);

    Ok(FailureReport {
        has_quorum: forecast.has_quorum(),
        accepts_writes: tolerance::accepts_writes(&before, drive_fails),
        unreadable: unreadable.into(),
        critical: critical.into(),
        degraded: degraded.into(),
        examples: examples.into_iter().collect(),
        unverified_drives: before
            .unverified
            .iter()
            .filter(|drive| !drive_fails(**drive))
            .count() as u32,
        faulty_links: forecast.bad_links.len() as u32,
        risks: forecast.risks.iter().map(ToString::to_string).collect(),
    })
}

fn check_exists(status: &Status, Target { node, drive }: Target) -> RpcResult<()> {
    let member = status.members.iter().find(|member| member.number == node);
    let mut drives = member.iter().flat_map(|member| &member.drives);
    let name = match drive {
        None if member.is_none() => format!("node {node}"),
        Some(number) if !drives.any(|drive| drive.number == number) => {
            format!("drive {number} of node {node}")
        }
        _ => return Ok(()),
    };
    Err(ErrorCode::NotFound.with(format!(
        "{name} does not exist: `hamster status` lists the members"
    )))
}
