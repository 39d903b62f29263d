//! One core's stores of each drive: opens them in the background, and closes them when another core asks. A
//! [*slot*](crate::drives) identifies one opening of a drive.

use std::cell::{Cell, OnceCell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use super::request::{MeshResponse, SlotRequest};
use super::{Home, deadline};
use crate::drives::{DiskFault, NodeDrives};
use crate::error::Error;
use crate::io::{JoinHandle, Semaphore, spawn};
use crate::limits::WRITES_PER_DRIVE;
use crate::segment::{Config, Files};
use crate::transport::mesh::Replier;

/// One core's state of one drive.
pub(super) struct DriveResources {
    /// Indexed by store. A cell stays empty if another core owns the store, or if the store cannot be opened.
    homes: Vec<OnceCell<Home>>,
    pub(super) files: Rc<Files>,
    /// Whether a read has timed out.
    pub(super) read_timed_out: Cell<bool>,
    pub(super) last_page: Cell<Option<super::span::LastPage>>,
    /// Bounds the writes of extents in flight.
    pub(super) write_slots: Semaphore,
    /// The tasks that open the stores. Until they finish, they may change the drive's directories.
    openings: RefCell<Vec<JoinHandle<()>>>,
    stage: Cell<Stage>,
}

impl DriveResources {
    /// Returns a store, if this core has opened it.
    pub(super) fn home(&self, store: usize) -> Option<&Home> {
        self.homes[store].get()
    }

    /// Returns the stores that this core has opened.
    pub(super) fn homes(&self) -> impl Iterator<Item = &Home> {
        self.homes.iter().filter_map(OnceCell::get)
    }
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

impl Slots {
    pub(super) fn new(drives: Arc<NodeDrives>, core: usize) -> Slots {
        Slots {
            states: (0..drives.slot_count()).map(|_| OnceCell::new()).collect(),
            drives,
            core,
        }
    }

    /// Returns the state of the drive in a slot.
    pub(super) fn state(&self, slot: usize) -> &DriveResources {
        self.states[slot].get_or_init(|| {
            let drive = self.drives.in_slot(slot);
            Box::new(DriveResources {
                homes: (0..drive.stores).map(|_| OnceCell::new()).collect(),
                files: Rc::new(Files::sharing(drive.disk.path(), drive.open_files.clone())),
                read_timed_out: Cell::new(false),
                last_page: Cell::new(None),
                write_slots: Semaphore::new(WRITES_PER_DRIVE),
                openings: RefCell::default(),
                stage: Cell::new(Stage::Open),
            })
        })
    }

    /// Begins to open this core's stores of a drive, concurrently.
    pub(super) fn open(self: &Rc<Self>, slot: usize, configure: impl Fn(Config) -> Config) {
        let drive = self.drives.in_slot(slot);
        for store in 0..drive.stores {
            if self.drives.core_of(drive, store) == self.core && !drive.is_gone() {
                let config = configure(Config {
                    open_files: drive.open_files.clone(),
                    allows_summaries: self.drives.allows_summaries.clone(),
                    ..Config::new(&drive.disk, store)
                });
                let task = spawn(self.clone().open_store(slot, config));
                self.state(slot).openings.borrow_mut().push(task);
            }
        }
    }

    /// Opens one store. A drive that fails or hangs is marked as missing, unless it is the data directory.
    async fn open_store(self: Rc<Self>, slot: usize, config: Config) {
        let drive = self.drives.in_slot(slot);
        let disk = &drive.disk;
        let is_system = Arc::ptr_eq(disk, &self.drives.system);
        let give_up = |error: Error| {
            if is_system {
                self.drives.system_error.get_or_init(|| error);
            } else {
                disk.set_missing(format!("cannot open its segments: {error}"));
            }
        };

        let store = config.core;
        let mut opening = pin!(Home::open(config));
        let is_hung = || !is_system && disk.fault() == Some(DiskFault::Hung);
        let opened = match deadline::wait(opening.as_mut(), Duration::MAX, is_hung).await {
            Some(opened) => opened,
            None => {
                give_up(Error::DiskStalled);
                // The drive cannot be closed before this store has stopped using it.
                opening.await
            }
        };

        match opened {
            Ok(home) => {
                self.state(slot).homes[store].get_or_init(|| home);
                drive.note_store_opened();
            }
            Err(error) => give_up(error),
        }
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
                self.open(slot, |config| Config { sizes, ..config });
                replier.send(MeshResponse::Slot(true));
            }
            SlotRequest::IsUnpinned => {
                let mut homes = self.state(slot).homes();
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
        // Wait for the writes in flight. A writer that gets a permit later finds the drive gone.
        drop(state.write_slots.acquire(WRITES_PER_DRIVE).await);

        for task in state.openings.take() {
            task.await;
        }
        for home in state.homes() {
            home.release().await;
        }

        // Close the files again, because a store that was still opening and then failed has left its files in the
        // table.
        state.files.close();
        state.stage.set(Stage::Closed);
    }
}
