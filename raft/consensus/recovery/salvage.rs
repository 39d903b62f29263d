//! Builds the latest possible metadata from the data that is left on the disks of a stopped node, for a recovery.
//!
//! Any intact store, checkpoint or backup can be the *base*. The intact parts of all logs, their [runs](Run), are then
//! applied to the base, so one log can bridge a bad sector in another. One of the logs must
//! [contain](super::timeline::LogTip::contains) all the others, because only then do equal entry ids mean equal
//! entries.
//!
//! An encrypted mirror is taken into account even if its master key is not given. If the result would be worse without
//! that mirror, the salvage fails and reports which key is missing. It never falls back to older metadata.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use engine::crypto::KeyRing;
use engine::io::Spool;

use super::checkpoint::{self, Checkpoint};
use super::encryption::{CheckpointHeader, decrypt_entries};
use super::log_error;
use super::pace::Urgency;
use crate::consensus::applied_state::AppliedState;
use crate::consensus::applier::Replayer;
use crate::consensus::snapshot::{self, Source};
use crate::consensus::types::{LogId, Payload};
use crate::consensus::wal::RecordLocation;
use crate::consensus::wal::salvage::{Run, SalvagedLog};
use crate::state::cluster::recount;
use crate::state::command::CommandKind;
use crate::state::kv::{Batch, Kv, Reader, Snapshot};
use crate::state::read;
use crate::state::record::BackupRecord;
use crate::{Error, Result};

/// Rows per batch while a store is copied.
const COPY_ROWS: usize = 1024;

/// Where to look for metadata.
#[derive(Default)]
pub struct Sources {
    /// The rows of metadata stores.
    pub stores: Vec<Snapshot>,
    /// Directories with a log and its checkpoints.
    pub directories: Vec<PathBuf>,
    /// How far the node is known to have applied its log.
    pub applied: AppliedState,
    /// A backup to use as the base, instead of any store or checkpoint.
    pub backup: Option<Source>,
    /// The master keys, for encrypted mirrors.
    pub master_keys: Arc<KeyRing>,
}

/// The results of a salvage.
#[derive(Clone, Debug, Default)]
pub struct SalvageReport {
    /// The index of the last log entry in the result.
    pub last_index: u64,
    /// The parts that could not be used, and why.
    pub damage: Vec<String>,
    /// The commands that were applied although they were not known to be committed. Their clients may have received an
    /// error.
    pub revived: Vec<CommandKind>,
    /// The directories whose logs are intact at their end, and have no entry beyond the result.
    pub exhausted: Vec<PathBuf>,
    /// The subset of `exhausted` whose logs end at exactly the same entry as the result.
    pub complete: Vec<PathBuf>,
    /// The description from one of the checkpoints, which identifies the cluster.
    pub description: Option<BackupRecord>,
    /// The inconsistency that was found in the rows before their index was rebuilt. If there is one, objects may be
    /// missing.
    pub inconsistency: Option<String>,
}

impl SalvageReport {
    /// Records whether a log has, or may have had, entries after `end`, the last entry of the result.
    fn note_end(&mut self, log: &SalvagedLog, end: Option<LogId>) {
        let path = log.directory.display();
        if let Some(log_end) = log.last().filter(|log_end| Some(*log_end) > end) {
            self.damage.push(format!(
                "the log in {path} reaches entry {}, but earlier entries are missing",
                log_end.index
            ));
        } else if log.has_its_end {
            self.exhausted.push(log.directory.clone());
            if log.last() == end {
                self.complete.push(log.directory.clone());
            }
        } else if log.is_damaged {
            self.damage.push(format!(
                "the end of the log is damaged or missing in {path}"
            ));
        }
    }
}

/// Rows to start from.
struct Base {
    last: Option<LogId>,
    is_consistent: bool,
    rows: BaseRows,
}

enum BaseRows {
    Empty,
    Store(Snapshot),
    Stream(Source),
    /// A checkpoint that needs the master key with this fingerprint, which was not given.
    Locked(u64),
}

/// Consecutive entries of one log.
type Link<'a> = (&'a SalvagedLog, &'a [(LogId, RecordLocation)]);

/// Fills an empty store with the latest metadata that can be built from the sources. The store stays empty if there is
/// none. This function blocks its core, and does not modify any source.
///
/// # Errors
/// Fails if the store fails, if the given backup is damaged, or if an entry cannot be applied. Returns
/// [`Error::MissingMasterKey`] if a master key is missing.
pub async fn salvage<K: Kv>(sources: Sources, target: &Arc<K>) -> Result<SalvageReport> {
    let mut findings = SalvageReport::default();
    let keys = &*sources.master_keys;

    // Read the intact parts of every log.
    let mut logs = Vec::new();
    let mut files = Vec::new();
    for directory in &sources.directories {
        let read = async {
            let paths = checkpoint::list_files(directory).await?;
            files.extend_from_slice(&paths);
            SalvagedLog::read(directory, &paths).await
        };
        match read.await {
            Ok(log) => logs.push(log),
            Err(error) => findings
                .damage
                .push(format!("cannot read {}: {error}", directory.display())),
        }
    }

    // Among logs that reach equally far, `chain` takes the first. Put the logs that need no missing key first.
    logs.sort_by_key(|log| log.last_locked_entry(keys));

    // Collect the bases, which are the rows that the logs might continue.
    let bases = match sources.backup {
        Some(mut backup) => {
            let rows = snapshot::summary(&mut backup)?.snapshot();
            let epochs = epochs(&sources.stores, &logs, &files, keys).await;
            if !epochs.is_empty() && !epochs.contains(&read::settings(&rows)?.epoch) {
                // The backup and the logs are separated by a recovery, so equal entry ids do not mean equal entries.
                logs.clear();
            }
            vec![Base {
                last: AppliedState::read(&rows)?.last,
                is_consistent: true,
                rows: BaseRows::Stream(backup),
            }]
        }
        None => find_bases(sources.stores, &files, keys, &mut findings).await?,
    };

    // Start from the base from which the logs reach furthest. In a tie, a checkpoint is better than a store, because it
    // has passed a check against the other members.
    let rank = |base: &Base| {
        let (links, end) = chain(&logs, base.last);
        let has_keys = missing_key(base, &links, keys).is_none();
        let is_store = matches!(base.rows, BaseRows::Store(_));
        (end, base.is_consistent, has_keys, !is_store, base.last)
    };
    let Some(base) = bases.into_iter().max_by_key(rank) else {
        return Ok(findings);
    };

    match base.rows {
        BaseRows::Empty => {}
        BaseRows::Store(rows) => copy_rows(&rows, &**target)?,
        BaseRows::Stream(mut source) => snapshot::restore(&**target, &mut source)?,
        BaseRows::Locked(key) => return Err(Error::MissingMasterKey(key)),
    }

    // Apply every entry that continues the base, whether or not it is known to be committed.
    let (links, end) = chain(&logs, base.last);
    findings.last_index = end.map_or(0, |end| end.index);
    let committed = logs.iter().filter_map(|log| log.committed).max();
    let committed = committed.max(sources.applied.last);
    findings.revived = replay(links, committed, keys, target).await?;

    // Record which logs were used up to their end, and which entries are known to be lost.
    for log in &logs {
        findings.note_end(log, end);
    }
    if sources.applied.last > end {
        let index = sources.applied.last_index();
        findings
            .damage
            .push(format!("the node had applied entry {index}, which is lost"));
        findings.exhausted.clear();
        findings.complete.clear();
    }

    // Recount the resulting rows, and rebuild their index if it disagrees with them.
    match recount::check(&target.snapshot()) {
        Ok(_) => {}
        Err(Error::Inconsistent(why)) => {
            findings.inconsistency = Some(why);
            target.write(recount::reindex(&target.snapshot())?)?;
        }
        Err(error) => return Err(error),
    }

    target.persist()?;
    Ok(findings)
}

/// Returns the epochs of the intact, non-empty stores, and of the intact checkpoints among `files`. Each recovery
/// raises the epoch. A store that ends before the start of the logs is ignored, because it says nothing about the epoch
/// of those logs.
async fn epochs(
    stores: &[Snapshot],
    logs: &[SalvagedLog],
    files: &[PathBuf],
    keys: &KeyRing,
) -> Vec<u32> {
    let runs = logs.iter().flat_map(|log| &log.runs);
    let log_end = runs.filter_map(Run::last).max();
    let is_current = |last| last >= log_end || chain(logs, last).1 > last;

    let mut epochs = Vec::new();
    for rows in stores {
        if AppliedState::read(rows)
            .is_ok_and(|applied| applied.last.is_some() && is_current(applied.last))
        {
            epochs.extend(read::settings(rows).map(|settings| settings.epoch));
        }
    }

    for path in files {
        if checkpoint::index_of(path).is_none() {
            continue;
        }
        if let Some(header) = locked_header(path, keys).await {
            epochs.push(header.epoch);
        } else {
            let verified = Checkpoint::verify_with(path, keys, &Urgency::always()).await;
            epochs.extend(verified.map(|found| found.epoch));
        }
    }
    epochs
}

/// Verifies the stores, and the checkpoints among `files`, and returns the usable ones together with an empty base.
async fn find_bases(
    stores: Vec<Snapshot>,
    files: &[PathBuf],
    keys: &KeyRing,
    findings: &mut SalvageReport,
) -> Result<Vec<Base>> {
    let mut bases = vec![Base {
        last: None,
        is_consistent: true,
        rows: BaseRows::Empty,
    }];

    for rows in stores {
        match (AppliedState::read(&rows), recount::check(&rows)) {
            (Ok(applied), checked @ (Ok(_) | Err(Error::Inconsistent(_)))) => bases.push(Base {
                last: applied.last,
                is_consistent: checked.is_ok(),
                rows: BaseRows::Store(rows),
            }),
            (Err(error), _) | (_, Err(error)) => findings.damage.push(error.to_string()),
        }
    }

    for path in files
        .iter()
        .filter(|path| checkpoint::index_of(path).is_some())
    {
        if let Some(header) = locked_header(path, keys).await {
            bases.push(Base {
                last: Some(header.last()),
                is_consistent: true,
                rows: BaseRows::Locked(header.master_key),
            });
            continue;
        }

        match Checkpoint::verify_with(path, keys, &Urgency::always()).await {
            Ok(found) => {
                let file = Spool::open(path).await.map_err(log_error)?;
                let (source, _) = checkpoint::decrypt(file, keys).await.map_err(log_error)?;
                findings.description = Some(found.description);
                bases.push(Base {
                    last: Some(found.last),
                    is_consistent: true,
                    rows: BaseRows::Stream(source),
                });
            }
            Err(error) => findings
                .damage
                .push(format!("cannot use {}: {error}", path.display())),
        }
    }
    Ok(bases)
}

/// Returns the header of a checkpoint that needs a master key which is not among the `keys`. Returns `None` for a
/// damaged header, which the later verification reports.
async fn locked_header(path: &Path, keys: &KeyRing) -> Option<CheckpointHeader> {
    let header = checkpoint::read_header(path).await.ok()??;
    keys.get(header.master_key).is_none().then_some(header)
}

/// Returns the fingerprint of a master key that is missing from `keys`, but is needed by the base or by the entries
/// after it.
fn missing_key(base: &Base, links: &[Link<'_>], keys: &KeyRing) -> Option<u64> {
    if let BaseRows::Locked(key) = base.rows {
        return Some(key);
    }

    links.iter().find_map(|(log, slots)| {
        let (locked_index, key) = log.last_locked_entry(keys)?;
        let (first, _) = slots.first()?;
        (locked_index >= first.index).then_some(key)
    })
}

/// Returns the cluster's id from an encrypted checkpoint in a mirror's `directory`, if there is one.
pub async fn cluster_of_encrypted(directory: &Path) -> Option<Vec<u8>> {
    for index in checkpoint::list(directory).await.ok()? {
        let path = checkpoint::path(directory, index);
        if let Some(header) = locked_header(&path, &KeyRing::default()).await {
            return Some(header.cluster);
        }
    }
    None
}

/// Builds a chain of runs of entries that starts after `last`, always choosing the run that reaches furthest. Returns
/// the runs, and the last entry of the chain.
fn chain(logs: &[SalvagedLog], mut last: Option<LogId>) -> (Vec<Link<'_>>, Option<LogId>) {
    let mut links = Vec::new();
    loop {
        let mut best = None;
        let previous = last;
        for log in logs {
            for run in &log.runs {
                let entries = run.following(previous);
                let end = entries.last().map(|(id, _)| *id);
                if end > last {
                    last = end;
                    best = Some((log, entries));
                }
            }
        }

        match best {
            Some(link) => links.push(link),
            None => return (links, last),
        }
    }
}

fn copy_rows(rows: &impl Reader, target: &impl Kv) -> Result<()> {
    let mut batch = Batch::default();
    rows.scan(&[0], &[0xff], &mut |key, value| {
        batch.put(key, value);
        if batch.changes.len() == COPY_ROWS {
            target.write(std::mem::take(&mut batch))?;
        }
        Ok(ControlFlow::Continue(()))
    })?;
    target.write(batch)
}

/// Applies the entries. Returns the commands in the entries after `committed`, which were not known to be committed.
async fn replay<K: Kv>(
    links: Vec<Link<'_>>,
    committed: Option<LogId>,
    keys: &KeyRing,
    target: &Arc<K>,
) -> Result<Vec<CommandKind>> {
    let mut revived = Vec::new();
    let mut replayer = Replayer::new(target.clone())?;

    for (log, mut slots) in links {
        while !slots.is_empty() {
            let mut entries = log.entries(slots).await.map_err(log_error)?;
            decrypt_entries(&mut entries, keys)?;
            slots = &slots[entries.len()..];

            for entry in entries
                .iter()
                .filter(|entry| Some(entry.log_id) > committed)
            {
                if let Payload::Normal(proposal) = &entry.payload {
                    let commands = proposal.take_commands()?.commands;
                    revived.extend(commands.into_iter().filter_map(|command| command.kind));
                }
            }

            replayer.apply(&entries).await?;
        }
    }
    Ok(revived)
}
