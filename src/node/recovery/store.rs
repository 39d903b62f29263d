//! Opens the metadata store before the cores start. It collects the facts about the data directory and the drives, and
//! carries out the decision. The [parent module](super) defines the terms.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use engine::drives::Disk;
use engine::io::block_on;
use raft::consensus::wal::WalConfig;
use raft::offline::{self, DriveMetadata, DriveSurvey, LogTip, TimelineHistory};
use raft::state::cluster::recount;
use raft::state::generation::CHECK_GENERATION;
use raft::state::kv::{DiskKv, Kv, StoreMemory, legacy};
use raft::state::read;
use raft::{GenerationGuard, OnFatal};

use super::decision::{Contents, Decision, Facts, NextStep, accepts, decide};
use super::phase::{IncarnationLogFate, Phase};
use super::replaced::{REPLACED_DIR, request_resync};
use super::{automatic, sources};
use crate::config::Config;
use crate::data_dir::drives::DriveCheck;
use crate::data_dir::{DataDir, LOG_DIR, METADATA_DIR, files, record_generation};
use crate::error::{Error, Result};
use crate::fatal;
use crate::identity::{self, NodeRecord};

/// The metadata of a node that may start.
pub struct OpenStore {
    /// The metadata store.
    pub kv: Arc<DiskKv>,
    /// The phase in which the node starts.
    pub phase: Phase,
    /// The check for a drive that is mounted only after the decision. It rejects a drive that would have changed the
    /// decision.
    pub drive_check: DriveCheck,
}

/// What was found in the data directory and on the drives.
struct Examination {
    contents: Contents,
    /// The store and the phase, if the contents are intact.
    opened: Option<(Arc<DiskKv>, Phase)>,
    /// The values of `--drive` that the node may use.
    flags: Vec<PathBuf>,
    survey: DriveSurvey,
}

impl Examination {
    fn is_unconfirmed(&self) -> Result<bool> {
        let Some((kv, phase)) = &self.opened else {
            return Ok(false);
        };
        if *phase == Phase::Resyncing {
            // The store is still empty, so it has no settings to consult. The drives are unchanged since the
            // readmission, so their manifests may still be from the abandoned timeline, which only an unconfirmed node
            // accepts.
            return Ok(true);
        }

        let settings = read::settings(&kv.snapshot());
        Ok(settings
            .map_err(|error| Error::cannot_open_metadata(&error))?
            .is_recovering)
    }
}

/// Opens the store, after a resynchronisation or a restore if it needs one. A restore changes
/// the stored identity.
///
/// # Errors
/// Fails if the node must not start. The message gives the operator's next step.
pub fn open(
    data: &DataDir,
    record: &NodeRecord,
    config: &Config,
    memory: StoreMemory,
) -> Result<OpenStore> {
    // After a resynchronisation or a restore, examine the directory again. Only one such repair is tried.
    let mut record = record.clone();
    let mut has_repaired = false;
    loop {
        let found = examine(data, &record, &config.drives, memory)?;
        let facts = Facts {
            contents: found.contents.clone(),
            has_peers: record.has_peers(),
            is_unconfirmed: found.is_unconfirmed()?,
            survey: &found.survey,
        };

        match decide(facts) {
            Decision::Start => return finish(data, &record, found),
            Decision::Refuse(reason, next_step) => return Err(next_step.refusal(&reason)),
            Decision::Resync(reason) | Decision::Restore(reason) if has_repaired => {
                return Err(NextStep::Recover.refusal(&reason));
            }
            Decision::Resync(reason) => {
                tracing::error!(
                    "{reason}. This node keeps its shards and gets the metadata from the other \
                     members again. The old files are in {REPLACED_DIR}/, which can be deleted once \
                     the node is ready"
                );
                request_resync(data.path(), IncarnationLogFate::Keep)?;
            }
            Decision::Restore(reason) => {
                // Close the store before the restore moves its files.
                drop(found.opened);
                automatic::restore(data, &found.flags, &config.keys, &reason)?;
                record = identity::load(data.path())?.record;
            }
        }
        has_repaired = true;
    }
}

/// Returns the check for a drive that comes back while the node runs. The check rejects a drive with entries that are
/// missing from the node's log.
pub fn check_while_running(data: &DataDir) -> DriveCheck {
    let directory = data.path().join(LOG_DIR);
    Arc::new(move |number, path| {
        let history = block_on(TimelineHistory::read(&directory));
        let history = history.map_err(|error| format!("it cannot be examined: {error}"))?;

        // No drive can be ahead on the branch that this process is writing, so treat the log as infinitely long.
        match history {
            Some(history) => {
                // A running node's branch has no nonce only after a resynchronisation, which needs other members.
                let has_peers = !history.has_nonce();
                check_drive(
                    &LogTip::new(history, u64::MAX, u64::MAX),
                    has_peers,
                    number,
                    path,
                )
            }
            None => Ok(()),
        }
    })
}

/// Fails if the drive has entries that would have prevented the startup of a node whose log ends at `own`.
fn check_drive(
    own: &LogTip,
    has_peers: bool,
    number: u32,
    path: &Path,
) -> std::result::Result<(), String> {
    let drive = match sources::read_drive(number, path) {
        Ok(drive) => drive,
        Err(cause) => {
            // Accept the drive anyway, because its shards may be all that is left of some objects.
            tracing::error!(
                "cannot read the metadata on {}: {cause}; check the drive",
                path.display()
            );
            return Ok(());
        }
    };

    // Apply the rule for a confirmed recovery, which is the stricter one. If it rejects the drive, the next startup
    // decides with all the facts.
    let is_unconfirmed = false;
    if drive
        .tips()
        .all(|tip| accepts(own, &tip, has_peers, is_unconfirmed))
    {
        return Ok(());
    }
    Err(
        "it holds metadata that is missing from this node's log, so it is left untouched. Restart \
         the node, which then compares the two timelines"
            .to_owned(),
    )
}

/// Collects the facts for the decision. Also completes a requested move to `replaced/`, and brings the store up to
/// date.
fn examine(
    data: &DataDir,
    record: &NodeRecord,
    flags: &[PathBuf],
    memory: StoreMemory,
) -> Result<Examination> {
    let mut opened = None;
    let mut contents = match Phase::read(data.path())? {
        Phase::Recovering => Contents::InterruptedRecovery,
        Phase::Restoring => Contents::InterruptedRestore,
        _ => {
            let phase = data.prepare_start()?;
            match open_and_prepare(data, record, memory) {
                Ok((kv, tip)) => {
                    opened = Some((kv, phase));
                    Contents::Intact(tip)
                }
                Err(raft::Error::Lost(cause)) => classify_damage(data, cause)?,
                Err(error) => return Err(Error::cannot_open_metadata(&error)),
            }
        }
    };

    // After an automatic restore, a `--drive` may bring back a drive that was absent. After `recover`, ignore each
    // `--drive` that names an unclaimed drive: this data directory may only be testing a backup, while another data
    // directory is using the drive.
    let mut flags = flags.to_vec();
    let was_restored = opened
        .as_ref()
        .map(|(kv, _)| was_restored(kv))
        .transpose()?;
    if was_restored != Some(true) {
        flags = data.without_unclaimed(flags, &record.node);
    }

    let survey = sources::survey(&[&flags[..], &data.drive_paths()].concat(), &record.node);
    if let (Contents::Intact(tip), Some((kv, _))) = (&mut contents, &opened) {
        tip.history = load_history(data, kv, tip, &survey)?;
    }

    Ok(Examination {
        contents,
        opened,
        flags,
        survey,
    })
}

/// Returns the timeline history of the log that ends at `tip`. If the log has none, as after an upgrade from version
/// 0.4, builds one from the rows and the drives.
fn load_history(
    data: &DataDir,
    kv: &DiskKv,
    tip: &LogTip,
    survey: &DriveSurvey,
) -> Result<TimelineHistory> {
    let directory = data.path().join(LOG_DIR);
    let timeline = tip.history.timeline;
    let stored = offline_work(async {
        Ok(TimelineHistory::read_at_rest(&directory, tip.last_index).await)
    })?;
    if let Some(history) = stored.filter(|history| history.timeline == timeline) {
        return Ok(history);
    }

    // A drive whose manifest is on this timeline has been accepted before, so its mirrors of older timelines count as
    // abandoned.
    let mut history = TimelineHistory::of_timeline(timeline);
    let is_accepted = |drive: &&DriveMetadata| {
        drive
            .manifest
            .as_ref()
            .is_some_and(|manifest| manifest.timeline == timeline)
    };
    let accepted = survey.drives.iter().filter(is_accepted);
    let tips = accepted.flat_map(DriveMetadata::tips);
    history.abandon_all(tips.filter(|tip| tip.history.timeline != timeline));

    let recoveries = read::recoveries(&kv.snapshot());
    let recoveries = recoveries.map_err(|error| Error::cannot_open_metadata(&error))?;
    history.unlisted_index = recoveries.last().map_or(0, |last| last.index);

    if history != TimelineHistory::of_timeline(timeline) {
        save_history(data, &history)?;
    }
    Ok(history)
}

/// Durably writes the timeline history of the data directory's log.
pub(super) fn save_history(data: &DataDir, history: &TimelineHistory) -> Result<()> {
    let directory = data.path().join(LOG_DIR);
    let written = offline_work(async { Ok(history.write(&directory).await) })?;
    written.map_err(|error| files::cannot("write the timeline history in", &directory, &error))
}

/// Distinguishes damage to the log itself from damage to the other files of the data directory.
fn classify_damage(data: &DataDir, cause: String) -> Result<Contents> {
    let log = log_at(&data.path().join(LOG_DIR));
    if offline_work(async { Ok(offline::is_log_damaged(&log).await) })? {
        Ok(Contents::DamagedLog(cause))
    } else {
        Ok(Contents::Damaged(cause))
    }
}

/// Whether the latest recovery was a restore, which the node runs without an operator.
fn was_restored(kv: &DiskKv) -> Result<bool> {
    let recoveries = read::recoveries(&kv.snapshot());
    let recoveries = recoveries.map_err(|error| Error::cannot_open_metadata(&error))?;
    Ok(recoveries.last().is_some_and(|last| last.is_automatic))
}

/// Completes the startup of a node whose data directory is intact.
fn finish(data: &DataDir, record: &NodeRecord, found: Examination) -> Result<OpenStore> {
    let (Contents::Intact(own), Some((kv, phase))) = (found.contents, found.opened) else {
        unreachable!("only an intact data directory with an identity starts");
    };
    remove_legacy_store(data, &kv)?;

    // Claim the drives that were absent during a restore. The decision has just accepted their metadata.
    let examined: Vec<PathBuf> = found
        .survey
        .drives
        .into_iter()
        .map(|drive| drive.path)
        .collect();
    if data.without_unclaimed(examined.clone(), &record.node) != examined {
        let members = read::members(&kv.snapshot());
        let members = members.map_err(|error| Error::cannot_open_metadata(&error))?;
        for member in members
            .iter()
            .filter(|member| member.number == record.number())
        {
            data.claim_drives(&member.record, &examined)?;
        }
    }

    // A drive that is mounted only later has had no part in the decision, so it must be checked when it appears.
    let has_peers = record.has_peers();
    let drive_check: DriveCheck = Arc::new(move |number, path| {
        if examined.iter().any(|examined| examined == path) {
            return Ok(());
        }
        check_drive(&own, has_peers, number, path)
    });
    Ok(OpenStore {
        kv,
        phase,
        drive_check,
    })
}

/// Opens the store, and applies the committed entries of the log to it. Also returns the tip of the log, without its
/// timeline history.
fn open_and_prepare(
    data: &DataDir,
    record: &NodeRecord,
    memory: StoreMemory,
) -> raft::Result<(Arc<DiskKv>, LogTip)> {
    let path = data.path().join(METADATA_DIR);
    let kv = Arc::new(DiskKv::open_with(&path, memory)?);
    if !data.has_started() {
        let history = TimelineHistory::of_timeline(record.timeline);
        return Ok((kv, LogTip::new(history, 0, 0)));
    }

    let log = log_at(&data.path().join(LOG_DIR));
    let no_executor = |error| raft::Error::Refused(format!("cannot start an executor: {error}"));
    let prepare =
        || block_on(offline::prepare(&log, &kv, record.number().into())).map_err(no_executor)?;

    // Try the log first. A complete log is a better source than the store of version 0.3, whose journal may have been
    // truncated.
    let mut prepared = prepare();
    let may_convert = legacy::exists(&path) && !has_left_legacy_store(&kv);
    if may_convert && matches!(prepared, Ok(None) | Err(raft::Error::Lost(_))) {
        convert(&path, &kv)?;
        prepared = prepare();
    }
    let last_index = prepared?.unwrap_or(0);

    let history = TimelineHistory::of_timeline(record.timeline);
    Ok((kv, LogTip::new(history, last_index, last_index)))
}

/// Fills the store from the store of version 0.3.
fn convert(path: &Path, kv: &DiskKv) -> raft::Result<()> {
    tracing::info!("converting the metadata store of version 0.3");
    let converted = legacy::convert(path, kv).and_then(|()| recount::check(&kv.snapshot()));
    match converted {
        Err(error @ (raft::Error::StoreDamaged(_) | raft::Error::Inconsistent(_))) => {
            kv.replace(&mut std::iter::empty())?;
            Err(raft::Error::Lost(error.to_string()))
        }
        result => result.map(drop),
    }
}

/// Whether the upgrade from version 0.3 can no longer be rolled back.
fn has_left_legacy_store(kv: &DiskKv) -> bool {
    let settings = read::settings(&kv.snapshot());
    settings.is_ok_and(|settings| settings.generation() >= CHECK_GENERATION)
}

/// Removes the store of version 0.3 once neither a rollback nor a rebuild needs it.
fn remove_legacy_store(data: &DataDir, kv: &DiskKv) -> Result<()> {
    let path = data.path().join(METADATA_DIR);
    if !has_left_legacy_store(kv) || !offline::has_checkpoint(&data.path().join(LOG_DIR)) {
        return Ok(());
    }
    for file in legacy::files(&path).map_err(|error| files::cannot("list", &path, &error))? {
        files::remove(&file)?;
    }
    Ok(())
}

/// Returns the handler for a running node whose store cannot be rebuilt. The handler requests a resynchronisation if
/// the node has peers, and terminates the process. `current_record` returns the node's record.
pub fn on_lost(
    data: &DataDir,
    current_record: impl Fn() -> NodeRecord + Send + Sync + 'static,
) -> OnFatal {
    let data_dir = data.path().to_owned();
    Arc::new(move |damage: &str| {
        let record = current_record();
        if !record.has_peers() {
            fatal::exit(&record.remedy().advise(Error::damaged(damage)));
        }
        match request_resync(&data_dir, IncarnationLogFate::Keep) {
            Ok(()) => fatal::exit(&Error::failed(format!(
                "{damage}: start this node again to get the metadata from the other members"
            ))),
            Err(error) => fatal::exit(&error),
        }
    })
}

/// The configuration of the log in a directory, for [`offline_work`].
pub(super) fn log_at(directory: &Path) -> WalConfig {
    WalConfig::new(
        directory.to_owned(),
        Disk::new(directory.parent().unwrap_or(directory)),
    )
}

/// Runs work on the log and the store, on an executor of its own.
pub(super) fn offline_work<T>(work: impl Future<Output = raft::Result<T>>) -> Result<T> {
    let result = block_on(work)
        .map_err(|error| Error::refused(format!("cannot start an executor: {error}")))?;
    result.map_err(|error| Error::refused(error.to_string()))
}

/// Returns the guard that records the cluster's generation in the data directory.
pub fn generation_guard(data: &DataDir) -> GenerationGuard {
    let data_dir = data.path().to_owned();
    GenerationGuard {
        record: Arc::new(move |generation| {
            record_generation(&data_dir, generation)
                .map_err(|error| raft::Error::Refused(error.to_string()))
        }),
        ..GenerationGuard::default()
    }
}
