//! Checks that the space of deleted objects returns to the file system. It measures the files, and asks no node.

use std::path::Path;

use engine::io::ALIGNMENT;
use engine::io::sim::control;
use engine::limits::SMALL_BLOB_BYTES;
use engine::segment::core_dir;
use raft::state::kv::MemoryKv;

use super::placement;
use crate::drive::{self, Drive};

/// The log segments of a store without shards: the active one and the prepared one.
const IDLE_LOGS: usize = 2;

/// Checks that the stores of a drive keep only the files and the extents that the remaining blobs need.
///
/// # Errors
/// Space has not returned.
pub fn check(kv: &MemoryKv, drive: &Drive) -> Result<(), String> {
    let mut blobs = placement::blobs(kv);
    blobs.retain(|_, blob| blob.shards().any(|shard| shard.drive == drive.id));

    for store in 0..drive.stores {
        let directory = core_dir(&drive::path(drive.id), store.into());
        let files = control::allocated_bytes(drive.disk, &directory);
        let sizes_of = |prefix: &str| -> Vec<u64> {
            let has_prefix = |path: &Path| path.to_string_lossy().contains(prefix);
            let matching = files.iter().filter(|(path, _)| has_prefix(path));
            matching.map(|(_, bytes)| *bytes).collect()
        };

        // A blob can keep a log segment, and another one whose tombstones concern that segment.
        let here = Vec::from_iter(
            blobs
                .values()
                .filter(|blob| blob.partition % u32::from(drive.stores) == u32::from(store)),
        );
        let logs_max = IDLE_LOGS + 2 * here.len();
        // No shard is longer than its blob with the trailers of its blocks.
        let large = here
            .iter()
            .filter(|blob| blob.size > SMALL_BLOB_BYTES as u64 / 2);
        let extent_bytes_max = large
            .map(|blob| blob.size + blob.size / 100 + 4 * ALIGNMENT as u64)
            .sum();

        let logs = sizes_of("/log-").len();
        let summaries = sizes_of("/summary-").len();
        let extent_bytes: u64 = sizes_of("/extent-").iter().sum();
        if logs > logs_max || summaries > logs_max - IDLE_LOGS || extent_bytes > extent_bytes_max {
            return Err(format!(
                "{} keeps {logs} log segments, {summaries} summaries and {extent_bytes} bytes of extents for {} blobs",
                directory.display(),
                here.len()
            ));
        }
    }
    Ok(())
}
