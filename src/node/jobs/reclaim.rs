//! Deletes the shards of blobs that no record refers to any more.

use engine::ids::DataId;
use engine::io::spawn;
use engine::placement::Partition;
use engine::shard::{LocalDrive, ShardStore};
use raft::state::record::{Bytes16, ReleasedBlob};

use super::Context;

/// Makes this core delete the blobs that apply *releases*, which it does when a blob loses its last reference. The
/// metadata calls the registered function whenever there is work.
pub fn start(context: &Context) {
    let shards = context.shards.clone();
    context.metadata.start_reclaim(Box::new(move |blobs| {
        Box::pin(reclaim(shards.clone(), blobs))
    }));
}

/// Deletes this node's shards of the blobs. Returns their ids, or none if the batch must be retried.
async fn reclaim(store: ShardStore, blobs: Vec<ReleasedBlob>) -> Vec<Bytes16> {
    let mut tasks = Vec::new();
    // Skip the drives that are not open. The inventory that follows their next opening deletes the shards.
    let is_open = |drive: &LocalDrive| !drive.shared().is_opening() && !drive.shared().is_gone();
    for drive in store.drives().filter(is_open) {
        let shards = blobs
            .iter()
            .filter(|blob| blob.drives().any(|holder| holder == drive.id()))
            .map(|blob| (blob.partition as Partition, DataId(blob.data_id.to_bytes())))
            .collect();
        tasks.push(spawn(delete_from(drive, shards)));
    }

    let mut is_done = true;
    for task in tasks {
        is_done &= task.await == Some(true);
    }
    if !is_done {
        return Vec::new();
    }

    blobs.iter().map(|blob| blob.data_id).collect()
}

/// Deletes shards from one drive. Returns false if the deletion must be retried. Shards on a faulty drive are left to
/// the drive's next inventory, so that they do not delay the other drives.
async fn delete_from(drive: LocalDrive, shards: Vec<(Partition, DataId)>) -> bool {
    let Err(error) = drive.delete_all(shards).await else {
        return true;
    };

    tracing::warn!(drive = %drive.id(), %error, "cannot delete released shards, and will try again later");
    let is_faulty = drive.disk().fault().is_some() || drive.shared().is_gone();
    if is_faulty {
        drive.disk().note_orphans();
    }
    is_faulty
}
