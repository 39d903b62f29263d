//! Damages the end of a node's Raft log.

use std::io;
use std::path::Path;

use engine::io::sim::{Fault, Random, control};
use engine::io::{ALIGNMENT, File, read_dir};
use raft::consensus::wal::record;
use raft::offline;

use crate::check::run_in_process;
use crate::machine::{Machine, WAL_DIR};

/// Cuts the last batches off the log of a stopped node, or corrupts the last one. Then checks the log as a start does,
/// and returns whether that has found damage.
pub async fn damage_and_check(node: &Machine, random: &mut Random) -> Result<bool, String> {
    let batches = 1 + random.index(2) * random.index(16);
    control::record_fault(
        Fault::DamagedLogEnd,
        &format!("member {}, {batches} batches", node.number),
    );
    let config = node.group().wal;
    let kv = std::sync::Arc::new(node.kv().fork());
    let id = node.number.into();
    let work = async move {
        damage(batches).await.map_err(|error| error.to_string())?;
        match offline::prepare(&config, &kv, id).await {
            Ok(_) => Ok(false),
            Err(raft::Error::Lost(_)) => Ok(true),
            Err(error) => Err(error.to_string()),
        }
    };
    run_in_process(node, work)
        .await
        .ok_or("the check of the log ends its process")?
}

async fn damage(batches: usize) -> io::Result<()> {
    for path in read_dir(Path::new(WAL_DIR))?.iter().rev() {
        let Some(id) = path.to_str().and_then(|path| path.strip_suffix(".wal")) else {
            continue;
        };
        let id = u64::from_str_radix(&id[id.len() - 16..], 16).map_err(io::Error::other)?;
        let file = File::open(path).await?;
        let bytes = file.read_at(0, file.len().await? as usize).await?;
        let starts = batch_starts(id, &bytes);
        let Some(&start) = starts.get(starts.len().saturating_sub(batches)) else {
            continue;
        };
        if batches > 1 {
            file.truncate(start as u64).await?;
        } else {
            let mut page = file.read_at(start as u64, ALIGNMENT).await?;
            page[20] ^= 1;
            file.write_at(page, start as u64).await?;
        }
        return file.sync_data().await;
    }
    Ok(())
}

/// Returns the offsets of the batches in a segment. Its header has the log's salt at byte 24.
fn batch_starts(id: u64, segment: &[u8]) -> Vec<usize> {
    let Some(salt) = segment.get(24..).and_then(<[u8]>::first_chunk) else {
        return Vec::new();
    };
    let salt = u64::from_le_bytes(*salt).wrapping_add(id);
    let pages = (ALIGNMENT..segment.len()).step_by(ALIGNMENT);
    pages
        .filter(|at| record::frame(salt, &segment[*at..]).is_some())
        .collect()
}
