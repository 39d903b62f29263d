//! [`Parts`] assembles a store from its parts, and starts their background tasks.
//!
//! Each part owns its state, and refers only to parts in earlier rows. All of them use [`SharedStore`].
//! [`crate::segment`] defines the terms.
//!
//! | part               | duty                                                | uses                                          |
//! |--------------------|-----------------------------------------------------|-----------------------------------------------|
//! | [`FileWatch`]      | finds segment files that were removed or replaced   |                                               |
//! | [`ReadBack`]       | finds logs that were truncated or overwritten       | the watch                                     |
//! | [`Preallocator`]   | prepares empty log segments, and recycles dead ones | the watch                                     |
//! | [`Summariser`]     | copies the footers of sealed logs into summaries    | the watch                                     |
//! | [`LogWriter`]      | appends batches to the log, and seals full segments | all of the above                              |
//! | [`ExtentSyncs`]    | shares the syncs of an extent segment among writers |                                               |
//! | [`ExtentFiles`]    | grows and shrinks the files of extent segments      | the syncs                                     |
//! | [`Trials`]         | tests whether a failed drive can be written again   | the syncs                                     |
//! | [`SpaceReclaimer`] | compacts, rescues and retires logs; punches holes   | watch, preallocator, summariser, extent files |

use std::cell::Cell;
use std::rc::{Rc, Weak};

use super::extent_files::ExtentFiles;
use super::log::{ActiveSegment, LogWriter};
use super::prepare::Preallocator;
use super::read_back::ReadBack;
use super::reclaim::SpaceReclaimer;
use super::shared::SharedStore;
use super::summary::{Summaries, Summariser};
use super::syncs::ExtentSyncs;
use super::trial::Trials;
use super::vanished::FileWatch;
use crate::error::Result;
use crate::io::{self, Semaphore};
use crate::limits::FILE_CHECK_INTERVAL;

/// The parts of one core's store.
pub(super) struct Parts {
    pub(super) shared: Rc<SharedStore>,
    pub(super) watch: Rc<FileWatch>,
    read_back: Rc<ReadBack>,
    pub(super) preallocator: Rc<Preallocator>,
    pub(super) summariser: Rc<Summariser>,
    pub(super) writer: Rc<LogWriter>,
    pub(super) syncs: Rc<ExtentSyncs>,
    pub(super) extent_files: Rc<ExtentFiles>,
    pub(super) trials: Trials,
    pub(super) reclaimer: SpaceReclaimer,
    /// Held while the files are checked.
    checking: Semaphore,
    /// The number of pins of locations.
    pub(super) pins: Cell<usize>,
}

impl Parts {
    /// Creates the parts around the state and the `summaries` that startup has recovered.
    pub(super) fn new(shared: SharedStore, summaries: Summaries) -> Parts {
        let shared = Rc::new(shared);
        let watch = Rc::new(FileWatch::new(&shared));
        let read_back = Rc::new(ReadBack::new(&shared, &watch));
        let preallocator = Rc::new(Preallocator::new(&shared, &watch));
        let summariser = Rc::new(Summariser::new(&shared, &watch, summaries));
        let writer = LogWriter::new(&shared, &watch, &read_back, &preallocator, &summariser);

        let syncs = Rc::new(ExtentSyncs::new(&shared));
        let extent_files = Rc::new(ExtentFiles::new(&shared, &syncs));
        let trials = Trials::new(&shared, &syncs);
        let reclaimer =
            SpaceReclaimer::new(&shared, &watch, &preallocator, &summariser, &extent_files);

        Parts {
            shared,
            watch,
            read_back,
            preallocator,
            summariser,
            writer: Rc::new(writer),
            syncs,
            extent_files,
            trials,
            reclaimer,
            checking: Semaphore::new(1),
            pins: Cell::new(0),
        }
    }

    /// Starts the background tasks. The writer appends to `active`, or to a new segment if that is `None`.
    pub(super) async fn start(self: &Rc<Self>, active: Option<ActiveSegment>) {
        self.shared.publish_usage();
        io::spawn(self.writer.clone().run(active));
        self.preallocator.prepare_in_background().await;

        if self.shared.config.background {
            // The first task keeps the parts alive while the store is open. The second task sleeps for long periods, so
            // it holds only a weak reference, which does not keep the files of a closed store open.
            let parts = self.clone();
            io::spawn(async move { parts.reclaimer.run().await });
            io::spawn(check_files_loop(Rc::downgrade(self)));
        }
    }

    /// Finds the files that were removed, replaced, overwritten or put back since the last check.
    pub(super) async fn check_files(&self) -> Result<()> {
        let _checking = self.checking.acquire(1).await;
        let compared = self.watch.compare_with_directory().await;
        self.read_back.check_logs().await;
        compared
    }

    /// Checks the files, and copies the records of log segments that would be lost when the process closes their files.
    pub(super) async fn rescue_before_shutdown(&self) -> Result<()> {
        let checked = self.check_files().await;
        self.reclaimer.rescue_before_shutdown().await?;
        checked
    }

    /// Waits until no background task touches files.
    pub(super) async fn quiesce(&self) {
        self.reclaimer.wait_until_idle().await;
        self.shared.wait_for_tasks().await;
    }
}

async fn check_files_loop(parts: Weak<Parts>) {
    loop {
        io::sleep(FILE_CHECK_INTERVAL).await;
        let Some(parts) = parts.upgrade().filter(|parts| parts.shared.is_open()) else {
            return;
        };

        let shared = &parts.shared;
        if let Err(error) = parts.check_files().await {
            tracing::warn!(
                directory = %shared.dir.display(),
                %error,
                "cannot look for removed segment files; trying again later"
            );
            continue;
        }

        // Write at most one summary after each check. A drive that has no summaries yet then keeps most of its seeks
        // for clients while it catches up.
        let _task = shared.task_permit().await;
        if let Err(error) = parts.summariser.summarise_once().await {
            tracing::warn!(directory = %shared.dir.display(), %error, "cannot summarise log \
                 segments; the next startup takes longer");
        }
    }
}
