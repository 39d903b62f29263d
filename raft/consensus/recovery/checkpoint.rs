//! Checkpoint files. A checkpoint has the format of a backup, is stored next to a log, and is named after the index of
//! the last entry that it includes.

use std::cell::RefCell;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use engine::crypto::{KeyRing, WrappingKey};
use engine::io::{Spool, list_inodes, remove_file, rename, sync_dir};

use super::encryption::{CheckpointHeader, encrypt_checkpoint};
use super::on_thread;
use super::pace::{Pace, Paced, Urgency};
use crate::consensus::applied_state::AppliedState;
use crate::consensus::snapshot::{self, Source};
use crate::consensus::types::LogId;
use crate::state::kv::Kv;
use crate::state::read;
use crate::state::record::BackupRecord;

const SUFFIX: &str = ".checkpoint";
/// The name of a checkpoint until it is verified.
const DRAFT_NAME: &str = "checkpoint.new";
const COPY_BYTES: usize = 1 << 20;

/// A checkpoint that has been read back from disk and verified.
#[derive(Clone)]
pub struct Checkpoint {
    pub path: PathBuf,
    /// The last entry that its rows include.
    pub last: LogId,
    /// The size of its file.
    pub bytes: u64,
    /// The size of its uncompressed rows, on which the cost of the next checkpoint depends.
    pub row_bytes: u64,
    pub description: BackupRecord,
    /// The latest scrub request that its rows contain.
    pub scrub_request: u64,
    /// The epoch in its rows, which each recovery raises.
    pub epoch: u32,
    /// The number of [erasures](crate::state::record::SettingsRecord::erasures) in its rows.
    pub erasures: u64,
    /// The fingerprint of the master key that encrypts the file. Only the checkpoint of a mirror can be encrypted.
    pub master_key: Option<u64>,
}

/// The verified checkpoints of the data directory, oldest first.
pub type Checkpoints = Rc<RefCell<Vec<Checkpoint>>>;

/// Returns the path of the checkpoint at a log index.
pub fn path(directory: &Path, index: u64) -> PathBuf {
    directory.join(format!("{index:016x}{SUFFIX}"))
}

/// Returns the log index in the name of a checkpoint.
pub fn index_of(path: &Path) -> Option<u64> {
    let name = path.file_name()?.to_str()?;
    u64::from_str_radix(name.strip_suffix(SUFFIX)?, 16).ok()
}

/// Lists the files in a directory, sorted by name. A directory that does not exist counts as empty.
pub async fn list_files(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match list_inodes(directory).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        listed => listed?,
    };
    let mut paths: Vec<PathBuf> = entries
        .iter()
        .map(|(name, _)| directory.join(name))
        .collect();
    paths.sort();
    Ok(paths)
}

/// Returns the log indexes of the checkpoints in a directory, oldest first.
pub async fn list(directory: &Path) -> io::Result<Vec<u64>> {
    let paths = list_files(directory).await?;
    Ok(paths.iter().filter_map(|path| index_of(path)).collect())
}

/// Removes all checkpoints in a directory except those in `kept`.
pub async fn retain(directory: &Path, kept: &[Checkpoint]) -> io::Result<()> {
    for index in list(directory).await? {
        if kept.iter().all(|kept| kept.last.index != index) {
            remove_if_present(&path(directory, index)).await?;
        }
    }
    Ok(())
}

pub async fn remove_if_present(path: &Path) -> io::Result<()> {
    match remove_file(path).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Reads the header of a checkpoint; `None` if the checkpoint is not encrypted.
pub async fn read_header(path: &Path) -> io::Result<Option<CheckpointHeader>> {
    CheckpointHeader::read(&Spool::open(path).await?).await
}

/// Returns the backup stream in a checkpoint's file, and the fingerprint of the master key if the file is encrypted.
pub async fn decrypt(file: Spool, keys: &KeyRing) -> io::Result<(Source, Option<u64>)> {
    let Some(header) = CheckpointHeader::read(&file).await? else {
        return Ok((Box::new(file), None));
    };

    let master_key = header.master_key;
    let source = header.decrypt(file, keys).map_err(io::Error::other)?;
    Ok((source, Some(master_key)))
}

impl Checkpoint {
    /// Reads and verifies a whole checkpoint file without pacing. The file must be unencrypted, as all checkpoints in
    /// the data directory are.
    pub async fn verify(path: &Path) -> io::Result<Checkpoint> {
        Checkpoint::verify_with(path, &KeyRing::default(), &Urgency::always()).await
    }

    /// Reads and verifies a whole file, which may be encrypted with one of the `keys`.
    pub async fn verify_with(
        path: &Path,
        keys: &KeyRing,
        urgency: &Urgency,
    ) -> io::Result<Checkpoint> {
        let file = Spool::open(path).await?;
        let bytes = file.len().await?;
        let (source, master_key) = decrypt(file, keys).await?;
        let mut source: Source = Box::new(Paced::new(source, urgency));

        let path = path.to_owned();
        let verified = on_thread("checkpoint", async move || {
            let (summary, row_bytes) = snapshot::summary_and_size(&mut source)?;
            let rows = summary.snapshot();
            let last = AppliedState::read(&rows)?.last;
            let settings = read::settings(&rows)?;
            Ok(Checkpoint {
                path,
                last: last.ok_or(crate::error::corrupt("checkpoint", "it is empty"))?,
                bytes,
                row_bytes,
                description: read::backup(&rows)?.unwrap_or_default(),
                scrub_request: settings.scrub_request,
                epoch: settings.epoch,
                erasures: settings.erasures,
                master_key,
            })
        });
        verified.await.map_err(io::Error::other)
    }

    /// Durably saves `file`, a temporary file in `directory`, as the checkpoint at `index`, and verifies it.
    pub async fn save(
        file: &Spool,
        directory: &Path,
        index: u64,
        keys: &KeyRing,
        urgency: &Urgency,
    ) -> io::Result<Checkpoint> {
        let draft = directory.join(DRAFT_NAME);
        remove_if_present(&draft).await?;
        file.save(&draft).await?;

        // Read the draft back before renaming it, so that every file with a checkpoint's name was intact when it got
        // that name.
        let verified = Checkpoint::verify_with(&draft, keys, urgency).await;
        if verified.is_err() {
            remove_if_present(&draft).await?;
        }

        let saved = Checkpoint {
            path: path(directory, index),
            ..verified?
        };
        rename(&draft, &saved.path).await?;
        sync_dir(directory).await?;
        Ok(saved)
    }

    /// Copies this unencrypted checkpoint into another directory. If a `master_key` is given, the copy is encrypted.
    pub async fn copy_to(
        &self,
        directory: &Path,
        master_key: Option<&WrappingKey>,
        urgency: &Urgency,
    ) -> io::Result<Checkpoint> {
        let source = Spool::open(&self.path).await?;
        let target = Spool::create(directory).await?;

        let mut pace = Pace::new(urgency);
        if let Some(master_key) = master_key {
            encrypt_checkpoint(self, &source, &target, master_key, &mut pace).await?;
        } else {
            for offset in (0..self.bytes).step_by(COPY_BYTES) {
                let bytes = source.read_at(offset, COPY_BYTES).await?;
                target.write_at(offset, bytes).await?;
                pace.rest().await;
            }
        }

        let keys = KeyRing::new(Vec::from_iter(master_key.cloned()));
        Checkpoint::save(&target, directory, self.last.index, &keys, urgency).await
    }
}
