//! Changes the drives of a running node: adds a drive at an operator's request, closes missing or
//! removed drives so that they can be unmounted, and reopens a drive that is mounted again.
//!
//! A new drive is recorded in the data directory first, then opened, and then reported to the
//! metadata. Only then does it get shards. After a crash in between, the next start reports it.

use engine::placement::DriveId;
use raft::state::generation::DRIVE_CLASS_GENERATION;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine::backoff::Backoff;
use engine::drives::DriveConfig;
use engine::io::{Instant, Semaphore, now, spawn};
use engine::segment::Sizes;
use engine::shard::LocalDrive;
use raft::state::command::{ChangeDriveClasses, CommandKind, Outcome, ReportDrives};
use raft::state::record::{DriveRecord, DriveState, MemberState, StoredDriveClass};

use super::{Context, Job, JobError, Next, blocking};
use crate::data_dir::drives::{DriveSource, FileSystem, FoundDrive};
use crate::limits::JOB_POLL_INTERVAL;
use crate::telemetry::metrics::JobProgress;

/// The time within which a directory must be examined and made a drive. Each of those steps has a shorter limit of its own.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(120);
/// The time limit of checking whether a missing drive is mounted again. After it, a new thread
/// tries.
const MOUNT_CHECK_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// A removed drive is closed after this long, even if downloads still read the old copies of its shards.
const PIN_TIMEOUT: Duration = Duration::from_secs(600);
/// The pause before taking back a drive that keeps going missing. The back-off is reset
/// once the drive has worked for twice as long.
const RETURN_BACKOFF: Backoff = Backoff::new(JOB_POLL_INTERVAL, Duration::from_secs(600));

/// The most times that one drive is taken back automatically. Each time uses up a slot, which
/// another drive may need.
const RETURNS_MAX: u32 = 32;

/// The job, and the handle with which admin operations add drives. It stays on core 0.
#[derive(Clone)]
pub struct DriveKeeper {
    context: Context,
    /// Finds the drives.
    pub source: Arc<dyn DriveSource>,
    sizes: Sizes,
    state: Rc<KeeperState>,
}

struct KeeperState {
    /// Held while a drive is being opened or released.
    changing: Semaphore,
    drives: RefCell<BTreeMap<u16, Absence>>,
    /// The records that the metadata may still lack.
    unreported: RefCell<Option<Vec<DriveRecord>>>,
}

/// The progress of closing or taking back a drive that is or was missing, or is removed.
#[derive(Default)]
struct Absence {
    /// Whether its files are closed, and its directory is unlocked.
    is_released: bool,
    /// Whether a task is checking if the drive is mounted again.
    is_checking_mount: bool,
    /// The number of times that the drive was taken back recently.
    returns: u32,
    returned_at: Instant,
    /// How often the drive was opened again since the node's start.
    openings: u32,
    /// When the drive was first seen as removed.
    removed_at: Option<Instant>,
}

impl DriveKeeper {
    /// Creates the job.
    pub fn new(context: Context, source: Arc<dyn DriveSource>, sizes: Sizes) -> DriveKeeper {
        let state = KeeperState {
            changing: Semaphore::new(1),
            drives: RefCell::default(),
            unreported: RefCell::default(),
        };
        DriveKeeper {
            context,
            source,
            sizes,
            state: Rc::new(state),
        }
    }

    fn with_absence<T>(&self, drive: &LocalDrive, change: impl FnOnce(&mut Absence) -> T) -> T {
        let mut drives = self.state.drives.borrow_mut();
        change(drives.entry(drive.id().number()).or_default())
    }

    /// The numbers of this node's drives that the metadata shows as removed.
    fn removed(&self) -> Vec<u32> {
        let members = self.context.metadata.members();
        let own_member = members
            .iter()
            .filter(|member| member.number == self.context.cluster.number());
        let drives = own_member.flat_map(|member| &member.record.drives);
        drives
            .filter(|drive| drive.state() == DriveState::Removed)
            .map(|drive| drive.number)
            .collect()
    }

    /// The numbers of the drives that this process may still write.
    fn in_use(&self) -> Vec<u16> {
        let open_drives = self
            .context
            .shards
            .drives()
            .filter(|drive| !self.with_absence(drive, |absence| absence.is_released));
        open_drives.map(|drive| drive.id().number()).collect()
    }

    /// See [`DriveSource::inspect`].
    ///
    /// # Errors
    /// The directory does not exist or does not respond.
    pub async fn inspect(&self, path: PathBuf) -> Result<FileSystem, JobError> {
        let source = self.source.clone();
        blocking(SOURCE_TIMEOUT, move || source.inspect(&path)).await
    }

    /// Ends the retirement of a drive. The work continues even if the caller stops waiting.
    ///
    /// # Errors
    /// [`DriveSource::reinstate`] fails, or the change is not reported yet.
    pub async fn reinstate(&self, number: u16) -> Result<(), JobError> {
        let keeper = self.clone();
        let task = spawn(async move {
            let _changing = keeper.state.changing.acquire(1).await;
            let source = keeper.source.clone();
            let records = blocking(SOURCE_TIMEOUT, move || source.reinstate(number)).await?;
            keeper.state.unreported.replace(Some(records));
            keeper.report().await
        });
        task.await.ok_or("the node is stopping")?
    }

    /// Makes a directory a drive of this node, and returns its number. The work continues even if
    /// the caller stops waiting.
    ///
    /// # Errors
    /// [`DriveSource::add`] fails, or the drive was added, but is not in use or not reported yet.
    pub async fn add(&self, path: PathBuf, replaces: Option<u16>) -> Result<u16, JobError> {
        let keeper = self.clone();
        let task = spawn(async move {
            let _changing = keeper.state.changing.acquire(1).await;
            keeper.context.shards.node_drives().check_free_slot()?;
            let source = keeper.source.clone();
            let in_use = keeper.in_use();
            let removed = keeper.removed();
            let found_drive = blocking(SOURCE_TIMEOUT, move || {
                source.add(&path, replaces, &in_use, &removed)
            })
            .await?;
            let drive = keeper.open(found_drive).await?;
            let number = drive.id().number();
            keeper.report().await.map_err(|error| {
                format!(
                    "drive {number} was added, but the cluster has not recorded it yet ({error}). \
                     The node retries automatically"
                )
            })?;
            Ok::<_, JobError>(drive)
        });
        let drive = task.await.ok_or("the node is stopping")??;
        // Other drives may be added or taken back meanwhile.
        drive.wait_until_open().await;
        let number = drive.id().number();
        match drive.disk().missing_cause() {
            Some(cause) => Err(format!("drive {number} was added, but is missing: {cause}").into()),
            None => Ok(number),
        }
    }

    /// Begins to open a drive on all cores. The caller holds `changing`.
    async fn open(
        &self,
        FoundDrive { config, records }: FoundDrive,
    ) -> Result<LocalDrive, JobError> {
        let shards = &self.context.shards;
        if let Some(old) = shards
            .drives()
            .find(|drive| drive.id().number() == config.number)
        {
            let history = old.disk().fault_counts();
            config.disk.update_fault_counts(|new| *new = history);
        }
        let drive = shards.open_drive(config, self.sizes).await?;
        self.with_absence(&drive, |absence| {
            absence.is_released = false;
            absence.openings += 1;
        });
        if !records.is_empty() {
            self.state.unreported.replace(Some(records));
        }
        spawn(log_opening(drive.clone()));
        Ok(drive)
    }

    /// Commits what the metadata may lack about the drives. The caller holds `changing`.
    async fn report(&self) -> Result<(), JobError> {
        self.report_records().await?;
        self.report_classes().await
    }

    /// Commits the detected classes that differ from the recorded ones, and tells the disks of the chosen ones.
    async fn report_classes(&self) -> Result<(), JobError> {
        let Context {
            metadata,
            shards,
            cluster,
            ..
        } = &self.context;
        if metadata.generation() < DRIVE_CLASS_GENERATION {
            return Ok(());
        }
        let members = metadata.members();
        let own_member = members.iter().filter(|member| {
            member.number == cluster.number() && member.record.state() != MemberState::Removed
        });
        let mut classes = BTreeMap::new();
        for record in own_member.flat_map(|member| &member.record.drives) {
            let drive = shards.drive(DriveId::new(cluster.number(), record.number as u16));
            if let Some(drive) = &drive {
                drive.disk().declare_class(record.chosen_class().class());
            }
            let detected = drive.and_then(|drive| drive.disk().device()?.class);
            if record.state() != DriveState::Removed
                && detected.is_some()
                && detected != record.detected_class().class()
            {
                classes.insert(record.number, StoredDriveClass::from(detected).into());
            }
        }
        if classes.is_empty() {
            return Ok(());
        }
        let change = ChangeDriveClasses {
            node: cluster.number().into(),
            classes,
            is_detected: true,
        };
        // A refusal means that a drive has just been removed. The next step leaves it out.
        metadata
            .commit(CommandKind::ChangeDriveClasses(change))
            .await?;
        Ok(())
    }

    async fn report_records(&self) -> Result<(), JobError> {
        let Context {
            metadata, cluster, ..
        } = &self.context;
        let Some(drives) = self.state.unreported.borrow().clone() else {
            return Ok(());
        };
        let report = ReportDrives {
            node: cluster.number().into(),
            drives,
        };
        let outcome = metadata.commit(CommandKind::ReportDrives(report)).await?;
        if outcome != Outcome::Done {
            return Err(
                format!("the cluster refused this node's list of drives: {outcome}").into(),
            );
        }
        self.state.unreported.take();
        Ok(())
    }

    /// Tries to close a drive that is missing or removed. If it is in use, a later step retries.
    async fn close(&self, drive: LocalDrive, is_removed: bool) -> Result<(), JobError> {
        if is_removed && !drive.shared().is_gone() {
            let removed_at = self.with_absence(&drive, |absence| {
                *absence.removed_at.get_or_insert_with(now)
            });
            if removed_at.elapsed() < PIN_TIMEOUT && !drive.is_unpinned().await? {
                return Ok(());
            }
        }
        if !drive.close().await? {
            return Ok(());
        }
        let source = self.source.clone();
        let number = drive.id().number();
        blocking(SOURCE_TIMEOUT, move || {
            source.release(number, is_removed);
            Ok(())
        })
        .await?;
        self.with_absence(&drive, |absence| absence.is_released = true);
        if is_removed {
            engine::reach!("removed-drive-closed");
            tracing::info!(drive = %drive.id(), path = %drive.disk().path().display(), "closed a removed drive");
            drive.forget();
        }
        Ok(())
    }

    /// Starts to look for a missing drive that is closed, unless that is under way or the drive has only just returned.
    fn start_mount_check(&self, drive: LocalDrive, progress: Arc<JobProgress>) {
        let is_due = self.with_absence(&drive, |absence| {
            if absence.is_checking_mount {
                return false;
            }
            let is_backing_off = absence.returns > 0
                && absence.returned_at.elapsed() <= RETURN_BACKOFF.pause(absence.returns);
            if is_backing_off {
                return false;
            }
            absence.is_checking_mount = true;
            true
        });
        if !is_due {
            return;
        }
        let keeper = self.clone();
        spawn(async move {
            if let Err(error) = keeper.take_back(&drive).await {
                progress.fail(&format_args!("cannot take back {}: {error}", drive.id()));
            }
            keeper.with_absence(&drive, |absence| absence.is_checking_mount = false);
        });
    }

    async fn take_back(&self, drive: &LocalDrive) -> Result<(), JobError> {
        let old = DriveConfig {
            number: drive.id().number(),
            disk: drive.disk().clone(),
            stores: drive.shared().stores as u16,
        };
        let source = self.source.clone();
        let config_to_check = old.clone();
        // A directory that hangs keeps only this task and its thread waiting.
        if !blocking(MOUNT_CHECK_TIMEOUT, move || {
            Ok(source.is_mounted(&config_to_check))
        })
        .await?
        {
            return Ok(());
        }
        let _changing = self.state.changing.acquire(1).await;
        // An operator may have added the drive again meanwhile.
        let is_current = self
            .context
            .shards
            .drive(drive.id())
            .is_some_and(|current| current.is_same(drive));
        if !is_current {
            return Ok(());
        }
        self.with_absence(drive, |absence| {
            let has_worked = absence.returned_at.elapsed() > 2 * RETURN_BACKOFF.longest;
            absence.returns = if has_worked { 1 } else { absence.returns + 1 };
            absence.returned_at = now();
        });
        if self.with_absence(drive, |absence| absence.openings >= RETURNS_MAX) {
            return Err(
                "it keeps going missing. Replace it, or take it back with `hamster drive add`"
                    .into(),
            );
        }
        self.context.shards.node_drives().check_free_slot()?;
        let source = self.source.clone();
        let in_use = self.in_use();
        let removed = self.removed();
        let found_drive = blocking(SOURCE_TIMEOUT, move || {
            let found = source.find_again(&old, &in_use, &removed);
            found.inspect_err(|error| old.disk.set_refusal(error.to_string()))
        })
        .await?;
        engine::reach!("drive-taken-back");
        self.open(found_drive).await?;
        Ok(())
    }
}

/// Logs the end of a drive's opening. A failure is logged where it happens.
pub(crate) async fn log_opening(drive: LocalDrive) {
    drive.wait_until_open().await;
    if !drive.shared().is_gone() {
        tracing::info!(drive = %drive.id(), path = %drive.disk().path().display(), "opened a drive");
    }
}

impl Job for DriveKeeper {
    const NAME: &'static str = "drives";

    async fn step(&mut self, progress: &Arc<JobProgress>) -> Result<Next, JobError> {
        let Some(_changing) = self.state.changing.try_acquire(1) else {
            return Ok(Next::Idle);
        };
        let removed = self.removed();
        for drive in self.context.shards.drives().collect::<Vec<_>>() {
            let is_removed = removed.contains(&drive.id().number().into());
            let is_released = self.with_absence(&drive, |absence| absence.is_released);
            if is_removed || (drive.shared().is_gone() && !is_released) {
                self.close(drive, is_removed).await?;
            } else if is_released {
                self.start_mount_check(drive, progress.clone());
            }
        }
        self.report().await?;
        Ok(Next::Idle)
    }
}
