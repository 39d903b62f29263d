//! One core's stores of each drive: opens and closes them at the start, and when another core asks.

use std::cell::{Cell, OnceCell, RefCell};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use super::request::{MeshResponse, SlotRequest};
use super::{Home, deadline};
use crate::drives::{DiskFault, NodeDrives};
use crate::error::{Error, Result};
use crate::io::{JoinHandle, Semaphore, spawn};
use crate::limits::WRITES_PER_DRIVE;
use crate::segment::{Config, Files};
use crate::transport::mesh::Replier;

/// One core's state of one drive.
pub(super) struct DriveResources {
    /// By store; `None` for the stores of other cores, and of a missing drive.
    pub(super) homes: Vec<Option<Home>>,
    pub(super) files: Rc<Files>,
    /// Whether a read has timed out.
    pub(super) read_timed_out: Cell<bool>,
    /// Bounds the writes of extents in flight.
    pub(super) write_slots: Semaphore,
    /// The tasks that were still opening a store when the drive hung. They may change its directory at any time.
    abandoned: RefCell<Vec<JoinHandle<Result<Home>>>>,
    stage: Cell<Stage>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Open,
    Closing,
    Closed,
}

/// One core's state of all drives, by slot.
pub(super) struct Slots {
    drives: Arc<NodeDrives>,
    core: usize,
    states: Box<[OnceCell<Box<DriveResources>>]>,
}

/// The tasks that open one core's stores of a drive, by store.
type Opening = Vec<Option<JoinHandle<Result<Home>>>>;

impl Slots {
    /// Opens the stores of `core` on the drives that the node starts with, concurrently. A drive that fails or hangs is marked as
    /// missing.
    ///
    /// # Errors
    /// The errors of [`Home::open`], for the data directory only.
    pub(super) async fn open(
        drives: Arc<NodeDrives>,
        core: usize,
        configure: impl Fn(Config) -> Config,
    ) -> Result<Slots> {
        let slot_count = drives.slot_count();
        let initial_slots = drives.initial_slot_count();
        let slots = Slots {
            drives,
            core,
            states: (0..slot_count).map(|_| OnceCell::new()).collect(),
        };
        let openings: Vec<Opening> = (0..initial_slots)
            .map(|slot| slots.begin_opening(slot, &configure))
            .collect();
        for (slot, opening) in openings.into_iter().enumerate() {
            slots.finish_opening(slot, opening).await?;
        }
        Ok(slots)
    }

    /// Returns the state of a drive that all cores have opened.
    pub(super) fn state(&self, slot: usize) -> &DriveResources {
        self.states[slot]
            .get()
            .unwrap_or_else(|| unreachable!("the drive in slot {slot} is not open"))
    }

    fn begin_opening(&self, slot: usize, configure: impl Fn(Config) -> Config) -> Opening {
        let drive = self.drives.in_slot(slot);
        let mut opening = Opening::new();
        for store in 0..drive.stores {
            if self.drives.core_of(drive, store) == self.core && !drive.is_gone() {
                let config = configure(Config {
                    open_files: drive.open_files.clone(),
                    ..Config::new(&drive.disk, store)
                });
                opening.push(Some(spawn(Home::open(config))));
            } else {
                opening.push(None);
            }
        }
        opening
    }

    async fn finish_opening(&self, slot: usize, opening: Opening) -> Result<()> {
        let drive = self.drives.in_slot(slot);
        let disk = &drive.disk;
        let is_system = Arc::ptr_eq(disk, &self.drives.system);
        let mut homes = Vec::new();
        let mut abandoned = Vec::new();
        for task in opening {
            let Some(mut task) = task else {
                homes.push(None);
                continue;
            };
            let is_hung = || !is_system && disk.fault() == Some(DiskFault::Hung);
            let opened = deadline::wait(Pin::new(&mut task), Duration::MAX, is_hung).await;
            if opened.is_none() {
                abandoned.push(task);
            }
            match opened.flatten().unwrap_or(Err(Error::DiskStalled)) {
                Ok(home) => homes.push(Some(home)),
                Err(error) if is_system => return Err(error),
                Err(error) => {
                    disk.set_missing(format!("cannot open its segments: {error}"));
                    homes.push(None);
                }
            }
        }
        let files = Rc::new(Files::sharing(disk.path(), drive.open_files.clone()));
        let write_slots = Semaphore::new(WRITES_PER_DRIVE);
        let state = DriveResources {
            homes,
            files,
            read_timed_out: Cell::new(false),
            write_slots,
            abandoned: RefCell::new(abandoned),
            stage: Cell::new(Stage::Open),
        };
        self.states[slot].get_or_init(|| Box::new(state));
        Ok(())
    }

    /// Executes a request of any core.
    pub(super) fn serve(
        self: &Rc<Self>,
        slot: usize,
        request: SlotRequest,
        replier: Replier<MeshResponse>,
    ) {
        match request {
            SlotRequest::Open(sizes) => {
                let slots = self.clone();
                spawn(async move {
                    let opening = slots.begin_opening(slot, |config| Config { sizes, ..config });
                    let opened = slots.finish_opening(slot, opening).await;
                    replier.send(MeshResponse::Slot(opened.is_ok()));
                });
            }
            SlotRequest::IsUnpinned => {
                let mut homes = self.state(slot).homes.iter().flatten();
                replier.send(MeshResponse::Slot(homes.all(Home::is_unpinned)));
            }
            SlotRequest::Close => {
                let stage = &self.state(slot).stage;
                if stage.get() == Stage::Open {
                    stage.set(Stage::Closing);
                    spawn(self.clone().close(slot));
                }
                replier.send(MeshResponse::Slot(stage.get() == Stage::Closed));
            }
        }
    }

    async fn close(self: Rc<Self>, slot: usize) {
        let state = self.state(slot);
        state.files.close();
        // Wait for the writes in flight. A writer that gets a slot later finds the drive gone.
        drop(state.write_slots.acquire(WRITES_PER_DRIVE).await);
        for home in state.homes.iter().flatten() {
            home.release().await;
        }
        for task in state.abandoned.take() {
            if let Some(Ok(home)) = task.await {
                home.release().await;
            }
        }
        // A store that was still opening, and then failed, has left its files in the table.
        state.files.close();
        state.stage.set(Stage::Closed);
    }
}
