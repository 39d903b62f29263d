//! Changes the drives of a running node: adds a drive at an operator's request, closes missing or
//! removed drives so that they can be unmounted, and reopens a drive that is mounted again.
//!
//! A new drive is first recorded in the data directory, then opened, and then reported to the metadata. Only then does
//! it receive shards. If the node crashes in between, it reports the drive at the next startup.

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
use crate::telemetry::stats::JobProgress;

/// The time limit for examining a directory and making it a drive. Each individual step has a shorter limit of its own.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(120);
/// The time limit of checking whether a missing drive is mounted again. After this time, a new thread repeats the
/// check.
const MOUNT_CHECK_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// A removed drive is closed after this long, even if downloads are still reading its shards, which have been moved.
const PIN_TIMEOUT: Duration = Duration::from_secs(600);
/// The pause before reopening a drive that keeps going missing. The back-off is reset once the drive has worked for
/// twice the longest pause.
const RETURN_BACKOFF: Backoff = Backoff::new(JOB_POLL_INTERVAL, Duration::from_secs(600));

/// The maximum number of times that one drive is reopened automatically. Each opening uses up one of the node's drive
/// slots, which another drive may need.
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
    /// The drive records that may not have reached the metadata yet.
    unreported: RefCell<Option<Vec<DriveRecord>>>,
}

/// The progress of closing or reopening a drive that is missing, was missing, or has been removed.
#[derive(Default)]
struct Absence {
    /// Whether its files are closed, and its directory is unlocked.
    is_released: bool,
    /// Whether a task is checking if the drive is mounted again.
    is_checking_mount: bool,
    /// The number of times that the drive was reopened recently.
    returns: u32,
    returned_at: Instant,
    /// How often this job has opened the drive since the node started.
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

    /// The numbers of the drives that this process may still write to.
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
    /// Fails if the directory does not exist or does not respond.
    pub async fn inspect(&self, path: PathBuf) -> Result<FileSystem, JobError> {
        let source = self.source.clone();
        blocking(SOURCE_TIMEOUT, move || source.inspect(&path)).await
    }

    /// Cancels the retirement of a drive. The work continues even if the caller stops waiting.
    ///
    /// # Errors
    /// Fails if [`DriveSource::reinstate`] fails, or if the change could not be reported to the metadata yet.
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
    /// Fails if [`DriveSource::add`] fails. Also fails if the drive was added, but is missing or could not be reported
    /// to the metadata yet.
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

        // Wait without holding `changing`, so that other drives can be added or reopened in the meantime.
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

        // A drive that is reopened keeps its fault counts.
        if let Some(old) = shards
            .drives()
            .find(|drive| drive.id().number() == config.number)
        {
            let fault_counts = old.disk().fault_counts();
            config.disk.update_fault_counts(|new| *new = fault_counts);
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

    /// Commits the changes of the drives that the metadata may be missing. The caller holds `changing`.
    async fn report(&self) -> Result<(), JobError> {
        self.report_records().await?;
        self.report_classes().await
    }

    /// Commits the detected drive classes that differ from the recorded classes, and passes the classes that the
    /// operator chose on to the disks.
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
        // If apply rejects the command, a drive has just been removed. The next step omits that drive.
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

    /// Tries to close a drive that is missing or removed. If the drive is in use, a later step retries. A removed drive
    /// stays open for up to [`PIN_TIMEOUT`] while downloads *pin* its shards, which means that they are still reading
    /// them.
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

    /// Starts to check whether a closed, missing drive is mounted again. Does nothing if a check is already running, or
    /// if the drive was reopened too recently.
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

    /// Reopens a closed, missing drive if it is mounted again.
    async fn take_back(&self, drive: &LocalDrive) -> Result<(), JobError> {
        let old = DriveConfig {
            number: drive.id().number(),
            disk: drive.disk().clone(),
            stores: drive.shared().stores as u16,
        };
        let source = self.source.clone();
        let config_to_check = old.clone();

        // If the directory hangs, only this task and its thread wait for it.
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

/// Waits until a drive is open, and logs that. A failure is logged where it happens.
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
