//! Writes a backup of the metadata to one of this node's drives at each backup interval, taking the drives in turn, and keeps
//! the latest few. With them `hamster recover` can restore a cluster whose data directories are all lost.
//!
//! A backup records where each shard was at that time, so the job writes another as soon as a
//! repair, a drain or a re-encoding has ended.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use engine::io::{Instant, now, timeout, unix_ms};
use engine::limits::RESERVE_BYTES;
use engine::placement::group::BlobCount;
use raft::state::record::BackupRecord;

use super::{Context, Job, JobError, Next, blocking};
use crate::data_dir::files;
use crate::error::{Error, Result};
use crate::identity::NodeRecord;
use crate::telemetry::metrics::JobProgress;

/// The directory of the backups on a drive.
const BACKUP_DIR: &str = "backups";
/// The number of backups that a node keeps on all of its drives together.
const BACKUPS_KEPT: usize = 4;
/// The name of a backup, with the time in UTC.
const NAME_FORMAT: &str = "metadata-%Y%m%dT%H%M%SZ.backup";
/// The job first looks at the drives this long after the start, and waits this long after a failure, unless the interval is
/// shorter.
const DELAY: Duration = Duration::from_secs(60);
/// The minimum time between two backups when the second is due to moved shards.
const MOVES_DELAY: Duration = Duration::from_secs(10);
/// A backup is outdated once one object in this many has new shards. Repairs of single shards must not displace older backups.
const OBJECTS_PER_MOVE: u64 = 100;
/// How far a backup's time may be ahead of the clock before it counts as wrong, milliseconds.
const CLOCK_SKEW_MS: u64 = 600_000;
/// The time limit of a small file operation.
const FILE_TIMEOUT: Duration = Duration::from_secs(60);
/// The time limit of writing a whole backup.
const WRITE_TIMEOUT: Duration = Duration::from_secs(6 * 3600);

/// Describes a backup that this node takes now.
pub fn describe(node: &NodeRecord) -> BackupRecord {
    BackupRecord {
        cluster: node.cluster.clone(),
        cluster_name: node.cluster_name.clone(),
        taken_ms: unix_ms(),
    }
}

/// Lists the backups on these drives with their times in milliseconds since 1970, oldest first. A time in the future
/// comes from a wrong clock, and counts as the oldest. Blocks.
pub fn list(drives: &[PathBuf]) -> Vec<(u64, PathBuf)> {
    let mut backups = Vec::new();
    for drive in drives {
        let Ok(entries) = std::fs::read_dir(drive.join(BACKUP_DIR)) else {
            continue;
        };
        for entry in entries.flatten() {
            let path = entry.path();
            if let Some(time) = time_in_name(&path) {
                backups.push((time, path));
            }
        }
    }
    let now_ms = unix_ms();
    backups.sort_by_key(|(time, _)| (*time <= now_ms + CLOCK_SKEW_MS, *time));
    backups
}

/// Returns the time in a backup's file name, in milliseconds since 1970.
fn time_in_name(path: &Path) -> Option<u64> {
    let name = path.file_name()?.to_str()?;
    let time = jiff::civil::DateTime::strptime(NAME_FORMAT, name).ok()?;
    let timestamp = jiff::tz::Offset::UTC.to_timestamp(time).ok()?;
    u64::try_from(timestamp.as_millisecond()).ok()
}

/// The job. It runs on core 0.
pub struct Backup {
    context: Context,
    group: raft::Node,
    node: NodeRecord,
    /// When the job last looked at the drives.
    checked_at: Instant,
    /// The time of the latest backup, as last seen on the drives or written by this job.
    latest_ms: Option<u64>,
    /// The census's count of moves before this job's latest backup.
    moves: u64,
}

impl Backup {
    /// Creates the job.
    pub fn new(context: Context, group: raft::Node, node: NodeRecord) -> Backup {
        Backup {
            context,
            group,
            node,
            checked_at: now(),
            latest_ms: None,
            moves: 0,
        }
    }

    /// Whether many shards have moved since the latest backup, and no more are about to.
    fn is_outdated(&self) -> bool {
        let census = self.context.metadata.census();
        let moves = census.versions().moves - self.moves;
        if moves <= census.totals().objects / OBJECTS_PER_MOVE {
            return false;
        }
        let redundancy = self.context.registry.redundancy();
        redundancy.work.iter().all(|work| work.blobs == 0)
    }

    /// Writes a backup, and deletes the oldest ones. Returns its size in bytes.
    async fn write(
        &self,
        drives: Vec<PathBuf>,
        backup: BackupRecord,
    ) -> std::result::Result<u64, JobError> {
        let name = jiff::Timestamp::from_millisecond(backup.taken_ms.cast_signed())?
            .strftime(NAME_FORMAT)
            .to_string();
        let drive_paths = drives.clone();
        let (draft, file) = blocking(FILE_TIMEOUT, move || create_draft(&drive_paths)).await?;
        let export = self.group.export(backup, Box::new(file.try_clone()?));
        let exported = match timeout(WRITE_TIMEOUT, export).await {
            Ok(result) => result.map(drop),
            Err(_) => Err(std::io::ErrorKind::TimedOut.into()),
        };
        blocking(WRITE_TIMEOUT, move || {
            let size = match exported.and_then(|()| sync_and_measure(&file)) {
                Ok(size) => size,
                Err(error) => {
                    files::remove(&draft)?;
                    return Err(files::cannot("write", &draft, &error));
                }
            };
            let path = draft.with_file_name(name);
            files::rename(&draft, &path)?;
            remove_oldest(&drives, &path)?;
            Ok(size)
        })
        .await
    }
}

/// Makes a file durable, and returns its size in bytes.
fn sync_and_measure(file: &File) -> std::io::Result<u64> {
    file.sync_all()?;
    Ok(file.metadata()?.len())
}

/// Deletes all but [`BACKUPS_KEPT`] backups. The `newest` stays, whatever the time in its name.
fn remove_oldest(drives: &[PathBuf], newest: &Path) -> Result<()> {
    let others = list(drives)
        .into_iter()
        .rev()
        .filter(|(_, path)| path != newest);
    for (_, path) in others.skip(BACKUPS_KEPT - 1) {
        files::remove(&path)?;
    }
    Ok(())
}

/// Creates the file of a new backup on the drive that has room, and whose latest backup is the oldest.
fn create_draft(drives: &[PathBuf]) -> Result<(PathBuf, File)> {
    let backups = list(drives);
    let size = backups
        .last()
        .and_then(|(_, path)| path.metadata().ok())
        .map_or(0, |file| file.len());
    let needed = RESERVE_BYTES + 2 * size;
    let drive = drives
        .iter()
        .filter(|drive| engine::io::free_bytes(drive).is_ok_and(|free| free > needed))
        .min_by_key(|drive| {
            backups
                .iter()
                .rposition(|(_, path)| path.starts_with(drive))
        });
    let drive = drive.ok_or_else(|| {
        Error::failed(
            "cannot back up the metadata, because no working drive has room: free some space",
        )
    })?;
    // A drive that was unmounted must not be created again.
    let directory = drive.join(BACKUP_DIR);
    drive
        .metadata()
        .map_err(|error| files::cannot("use", drive, &error))?;
    files::restrict_dir(&directory)?;
    let draft = directory.join("draft");
    let file = File::create(&draft).map_err(|error| files::cannot("write", &draft, &error))?;
    Ok((draft, file))
}

impl Job for Backup {
    const NAME: &'static str = "backup";

    async fn step(&mut self, progress: &Arc<JobProgress>) -> std::result::Result<Next, JobError> {
        let Context {
            metadata, bytes, ..
        } = &self.context;
        let settings = metadata.settings();
        let interval = metadata.settings().backup_interval();
        let is_outdated = self.is_outdated();
        let delay = interval.min(if is_outdated { MOVES_DELAY } else { DELAY });
        // Until a recovery is confirmed, the operator may still want a backup from before it.
        if settings.is_recovering
            || (!is_outdated && is_recent(self.latest_ms, interval))
            || self.checked_at.elapsed() < delay
        {
            return Ok(Next::Idle);
        }
        self.checked_at = now();
        let working_drives = bytes
            .drives()
            .filter(|drive| drive.disk().fault().is_none() && !drive.shared().is_gone());
        let drives: Vec<PathBuf> = working_drives
            .map(|drive| drive.disk().path().to_owned())
            .collect();
        let drive_paths = drives.clone();
        self.latest_ms = blocking(FILE_TIMEOUT, move || {
            Ok(list(&drive_paths).pop().map(|(time, _)| time))
        })
        .await?;
        if !is_outdated && is_recent(self.latest_ms, interval) {
            return Ok(Next::Idle);
        }
        // Without a quorum this node's rows may be old.
        if metadata.read_barrier().await.is_err() {
            return Ok(Next::Idle);
        }
        let _busy = progress.busy();
        let backup = describe(&self.node);
        let taken_ms = backup.taken_ms;
        let moves = metadata.census().versions().moves;
        progress.add(BlobCount::one(self.write(drives, backup).await?));
        self.latest_ms = Some(taken_ms);
        self.moves = moves;
        Ok(Next::Idle)
    }
}

/// Whether there is a latest backup, and it is less than `interval` away from the present.
fn is_recent(latest_ms: Option<u64>, interval: Duration) -> bool {
    latest_ms.is_some_and(|ms| Duration::from_millis(unix_ms().abs_diff(ms)) < interval)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_that_a_wrong_clock_dated_in_the_future_counts_as_the_oldest() {
        let drive = tempfile::tempdir().unwrap();
        std::fs::create_dir(drive.path().join(BACKUP_DIR)).unwrap();
        let paths = ["2999", "2001", "2002"].map(|year| {
            drive
                .path()
                .join(BACKUP_DIR)
                .join(format!("metadata-{year}0101T000000Z.backup"))
        });
        paths
            .iter()
            .for_each(|path| std::fs::write(path, b"").unwrap());
        let listed: Vec<PathBuf> = list(&[drive.path().to_owned()])
            .into_iter()
            .map(|(_, path)| path)
            .collect();
        assert_eq!(listed, paths);
    }
}
