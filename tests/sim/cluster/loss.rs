//! Checks that the loss which `remove --force` states is exactly what a scan of the records finds, while other drives
//! are down.

use engine::io::sim::Random;
use engine::io::sim::control::Attachment;
use engine::placement::DriveId;
use hamster_node::admin::api::{ChangeRequest, Remove, Tune, TuneRequest};
use raft::state::kv::Kv;
use raft::state::record::BlobRecord;

use super::Cluster;
use super::settle::retry;
use crate::check::availability::DISK_RECOVERY;
use crate::check::placement::{self, Blobs};
use crate::drive::Loss;
use crate::operator;

/// A drive that holds no shard is removed without a question. Repair cannot empty one with this many during one
/// request.
const SHARDS_MIN: usize = 3;
/// Longer than the check waits for a true statement.
const LONG_OUT_DELAY_MS: u64 = 600_000;

/// Unplugs as many drives of a blob as it tolerates, or one less, and asks what the removal of a further one would
/// lose. The cluster must be settled.
pub async fn check_statement(cluster: &Cluster, random: &mut Random) -> Result<(), String> {
    let blobs = placement::blobs(&cluster.rows());
    let Some(blob) = blobs.values().nth(random.index(blobs.len())) else {
        return Ok(());
    };
    let mut holders = cluster.drives();
    holders.retain(|drive| placement::shards_on(blob, &[drive.id]) > 0);
    holders.sort_by_cached_key(|drive| (drive.is_system(), random.number()));
    let Some(removed) = holders.pop() else {
        return Ok(());
    };
    holders.retain(|drive| !drive.is_system());
    holders.truncate(blob.m.saturating_sub(random.one_in(4).into()) as usize);
    // Repair would soon make any statement true.
    let out_delay_ms = raft::state::read::settings(&cluster.rows().snapshot())
        .expect("the rows are valid")
        .out_delay_ms;
    set_out_delay(cluster, LONG_OUT_DELAY_MS).await?;
    for drive in &holders {
        drive.detach(Attachment::Unplugged);
    }
    cluster.availability.excuse(DISK_RECOVERY);
    let result = retry(cluster, async || compare(cluster, removed.id, random).await).await;
    for drive in &holders {
        drive.attach();
    }
    cluster.availability.excuse(DISK_RECOVERY);
    result?;
    set_out_delay(cluster, out_delay_ms).await
}

async fn set_out_delay(cluster: &Cluster, delay_ms: u64) -> Result<(), String> {
    cluster
        .demand::<Tune>(&TuneRequest {
            out_delay_ms: Some(delay_ms),
            ..TuneRequest::default()
        })
        .await
        .map(drop)
}

async fn compare(cluster: &Cluster, removed: DriveId, random: &mut Random) -> Result<(), String> {
    let blobs = placement::blobs(&cluster.rows());
    let held = blobs
        .values()
        .filter(|blob| placement::shards_on(blob, &[removed]) > 0);
    if held.count() < SHARDS_MIN || cluster.drives().len() < 2 {
        return Ok(());
    }
    let request = ChangeRequest {
        node: removed.node().to_string(),
        drive: Some(removed.number().to_string()),
        force: true,
        ..ChangeRequest::default()
    };
    let report = operator::call::<Remove>(&cluster.victim(random), &request)
        .await
        .map_err(|error| error.to_string())?;
    if report.applied {
        cluster.shared.violation(format!(
            "{removed} holds shards, and was removed without a question"
        ));
    }
    let lost = lost_without(cluster, &blobs, removed);
    if (report.lost.blobs, report.lost.bytes) != lost {
        return Err(format!(
            "the removal of {removed} is said to lose {}, but the records {lost:?}",
            report.lost
        ));
    }
    Ok(())
}

/// Returns the number and the size of the blobs that have a shard on a drive, and fewer than k on the others that work.
fn lost_without(cluster: &Cluster, blobs: &Blobs, removed: DriveId) -> (u64, u64) {
    let mut left = cluster.working_drives(Loss::Silent);
    left.retain(|drive| *drive != removed);
    let is_lost = |blob: &&BlobRecord| {
        placement::shards_on(blob, &[removed]) > 0 && placement::shards_on(blob, &left) < blob.k
    };
    let lost = || blobs.values().filter(is_lost);
    (lost().count() as u64, lost().map(|blob| blob.size).sum())
}
