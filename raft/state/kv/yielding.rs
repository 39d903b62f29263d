//! Lets a long loop of a background thread share its CPU with the threads that serve requests.
//!
//! Linux may leave a busy thread on its CPU until the next tick, for up to 4 ms, even though a pinned core or a per-CPU
//! kernel worker has woken up on that CPU. A single write needs nine wake-ups, so one such busy thread raised the
//! median latency of a write from 0.7 ms to 5 ms or more. A thread that yields every 100 µs causes no such delay, and
//! still gets its fair share of a busy machine.

/// A row takes a few hundred nanoseconds.
const ROWS_PER_YIELD: u32 = 200;

/// Counts the rows of a loop, and yields the CPU from time to time.
#[derive(Clone, Default)]
pub struct Yielder {
    rows: u32,
}

impl Yielder {
    #[inline]
    pub fn count_row(&mut self) {
        self.rows += 1;
        if self.rows == ROWS_PER_YIELD {
            self.rows = 0;
            std::thread::yield_now();
        }
    }
}
