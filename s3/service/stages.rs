//! Times the stages of a request for `hamster trace`. Without a trace, no clock is read and nothing
//! is allocated.

use std::cell::Cell;
use std::time::Duration;

use engine::io::{Instant, now};

/// A stage of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Verifying the signature, and evaluating policies. For an access key this includes the read
    /// barrier.
    Auth,
    /// Waiting for admission.
    Queue,
    /// Reading metadata, and committing a change that stores no bytes.
    Metadata,
    /// Receiving or copying the bytes of an object, and writing its shards.
    Receive,
    /// Waiting until the shards are durable.
    Sync,
    /// Committing the object or part through Raft. A small blob is also written in this stage.
    Commit,
    /// Sending the response, and reading the object for it.
    Send,
}

/// The time spent in each [`Stage`], by its number.
pub type StageTimes = [Duration; 7];

/// Divides the time of a request among its stages.
pub(crate) struct Stopwatch(Option<Box<Laps>>);

struct Laps {
    last: Cell<Instant>,
    times: [Cell<Duration>; 7],
}

impl Stopwatch {
    /// Starts a stopwatch, which does nothing unless `is_on` is true.
    pub(crate) fn start(is_on: bool, started: Instant) -> Stopwatch {
        if !is_on {
            return Stopwatch(None);
        }
        let laps = Laps {
            last: Cell::new(started),
            times: Default::default(),
        };
        Stopwatch(Some(Box::new(laps)))
    }

    /// Adds the time since the last call to a stage.
    #[inline]
    pub(crate) fn lap(&self, stage: Stage) {
        if let Some(laps) = &self.0 {
            let lap_end = now();
            let elapsed = lap_end - laps.last.replace(lap_end);
            laps.times[stage as usize].update(|time| time + elapsed);
        }
    }

    /// Ends the last stage, and returns all times.
    pub(crate) fn finish(self) -> Option<Box<StageTimes>> {
        self.lap(Stage::Send);
        self.0
            .map(|laps| Box::new(laps.times.map(Cell::into_inner)))
    }
}
