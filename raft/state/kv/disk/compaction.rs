//! Decides which levels of the tree to merge. A *merge* is what `lsm-tree` calls a compaction. This module does no I/O.
//!
//! Level 0 collects the flushed write buffers. Each other level holds one *run* (tables that are sorted and do not
//! overlap), and a deeper run has older rows. A merge always takes two whole levels that have no run between them, and
//! leaves its result in the deeper level. This strategy writes about half as much as the leveled strategy of
//! `lsm-tree`, which also needs time quadratic in the number of tables to choose a merge. The price is that a merge
//! needs as much free space as both of its levels occupy.
//!
//! Invariants:
//! - The level ranges of running jobs do not overlap, so the jobs cannot change the order of the runs.
//! - Tombstones are dropped only by a merge into the last level. A *full merge* moves all rows to that level, one merge
//!   after another.

/// The number of levels in a tree of `lsm-tree`.
pub const LEVELS: usize = 7;
pub const LAST_LEVEL: usize = LEVELS - 1;
/// Maximum number of concurrent jobs. Each job occupies two levels.
pub const JOBS_MAX: usize = LEVELS / 2;

/// Level 0 is merged once it has this many runs.
const FLUSHES_PER_MERGE: usize = 4;
/// A run is merged into the next run unless the next run is more than this many times as large. With a ratio of 2, in a
/// store the size of 400 write buffers, each row is written about eight times, and a read searches about three runs
/// besides those of level 0.
const SIZE_RATIO: u64 = 2;
/// The space that a merge leaves free for flushes and the Raft log, in bytes. A merge that is smaller than this leaves
/// only its own size free.
const SPARE_BYTES: u64 = 128 << 20;

/// The contents of one level.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Level {
    pub runs: usize,
    pub size_bytes: u64,
}

/// A step that empties the level `from` into the level `to`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Job {
    pub from: usize,
    pub to: usize,
    /// Whether the job only assigns the tables to another level, without rewriting them.
    pub is_move: bool,
    /// The maximum space that the job's new tables can take, in bytes.
    pub size_bytes: u64,
    is_part_of_full_merge: bool,
}

impl Job {
    /// Returns the free space that the job needs in order to start, in bytes.
    pub fn needed_bytes(&self) -> u64 {
        self.size_bytes + self.size_bytes.min(SPARE_BYTES)
    }
}

/// The running jobs, and the progress of a full merge.
#[derive(Default)]
pub struct Planner {
    running: Vec<Job>,
    /// During a full merge, no level above this one has rows from before the full merge.
    full_merge_level: Option<usize>,
    /// A job that is due, but does not fit on the disk.
    postponed: Option<Job>,
    is_postponement_known: bool,
}

impl Planner {
    /// Begins a full merge, which moves all flushed rows to the last level.
    pub fn begin_full_merge(&mut self) {
        assert!(!self.is_in_full_merge(), "full merges follow each other");
        self.full_merge_level = Some(0);
    }

    pub fn is_in_full_merge(&self) -> bool {
        self.full_merge_level.is_some()
    }

    /// Chooses the next job that can run beside the others and fits into `free_bytes`. The caller must
    /// [finish](Self::finish) it.
    pub fn start(&mut self, levels: &[Level; LEVELS], free_bytes: u64) -> Option<Job> {
        // A full merge has nothing to take from an empty level, unless a job is still filling that level.
        while let Some(level) = self.full_merge_level
            && levels[level].runs == 0
            && !self.is_busy(level, level)
        {
            self.full_merge_level = (level < LAST_LEVEL).then_some(level + 1);
        }

        let claimed_bytes: u64 = self.running.iter().map(|job| job.size_bytes).sum();
        let fits = |job: &Job| claimed_bytes + job.needed_bytes() <= free_bytes;

        let mut wanted = self.wanted_jobs(levels);
        wanted.retain(|job| !self.is_busy(job.from, job.to));
        let job = wanted.iter().copied().find(|job| job.is_move || fits(job));
        if self.running.is_empty() && job.is_none() {
            self.postponed = wanted.first().copied();
        }

        self.running.extend(job);
        job
    }

    /// Returns a job that is waiting for disk space, but only if the previous call found no such job.
    pub fn newly_postponed(&mut self) -> Option<Job> {
        let was_known =
            std::mem::replace(&mut self.is_postponement_known, self.postponed.is_some());
        if was_known { None } else { self.postponed }
    }

    /// Notes that a job has ended.
    pub fn finish(&mut self, job: Job, has_succeeded: bool) {
        self.running.retain(|running| *running != job);

        if has_succeeded && job.is_part_of_full_merge {
            let has_dropped_tombstones = job.to == LAST_LEVEL && !job.is_move;
            self.full_merge_level = (!has_dropped_tombstones).then_some(job.to);
        }
    }

    fn is_busy(&self, from: usize, to: usize) -> bool {
        self.running
            .iter()
            .any(|job| job.from <= to && from <= job.to)
    }

    /// Returns the jobs that are due, the most urgent first:
    /// 1. Empty level 0.
    /// 2. Move runs down into empty levels.
    /// 3. Merge neighbouring runs that have comparable sizes, or that a full merge has reached.
    /// 4. Rewrite the last level, if a full merge has reached it without dropping the tombstones.
    fn wanted_jobs(&self, levels: &[Level; LEVELS]) -> Vec<Job> {
        let is_used = |level: &usize| levels[*level].runs > 0 || self.is_busy(*level, *level);
        let used: Vec<usize> = (1..LEVELS).filter(is_used).collect();
        let is_comparable = |upper: usize, lower: usize| {
            levels[upper].size_bytes * SIZE_RATIO >= levels[lower].size_bytes
        };
        let job = |from: usize, to: usize| {
            // Level 0 may get another run at any moment, and a move would mix the two.
            let is_move = from != 0 && levels[from].runs == 1 && levels[to].runs == 0;
            Job {
                from,
                to,
                is_move,
                size_bytes: if is_move {
                    0
                } else {
                    levels[from].size_bytes + levels[to].size_bytes
                },
                is_part_of_full_merge: self.full_merge_level == Some(from),
            }
        };
        let mut jobs = Vec::new();

        // Writes stall if level 0 grows, so level 0 comes first. It is merged into the newest run if that run is of
        // comparable size or no level is free. Otherwise, or if that merge cannot start, level 0 becomes a new run.
        if levels[0].runs >= FLUSHES_PER_MERGE || self.full_merge_level == Some(0) {
            match used.first() {
                None => jobs.push(job(0, LAST_LEVEL)),
                Some(&newest) => {
                    if newest == 1 || is_comparable(0, newest) {
                        jobs.push(job(0, newest));
                    }
                    if newest > 1 {
                        jobs.push(job(0, newest - 1));
                    }
                }
            }
        }

        // Move runs down into the empty levels that merges leave, so that the empty levels are at the top.
        for (position, &level) in used.iter().enumerate() {
            let next_used = used.get(position + 1).copied().unwrap_or(LEVELS);
            if level + 1 < next_used {
                jobs.push(job(level, next_used - 1));
            }
        }

        for pair in used.windows(2) {
            if is_comparable(pair[0], pair[1]) || self.full_merge_level == Some(pair[0]) {
                jobs.push(job(pair[0], pair[1]));
            }
        }
        if self.full_merge_level == Some(LAST_LEVEL) {
            jobs.push(job(LAST_LEVEL, LAST_LEVEL));
        }
        jobs
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A tree whose levels hold the numbers of flushes, newest first. Each flush has one byte.
    #[derive(Default)]
    struct Model {
        planner: Planner,
        levels: [Vec<u64>; LEVELS],
        flushes: u64,
        /// The jobs, with the number of flushes that each has taken from its upper level.
        running: Vec<(Job, usize)>,
        written_bytes: u64,
        /// The flushes up to this one have been through a merge into the last level.
        fully_merged: u64,
    }

    impl Model {
        fn flush(&mut self) {
            self.flushes += 1;
            self.written_bytes += 1;
            self.levels[0].insert(0, self.flushes);
        }

        fn start(&mut self, free_bytes: u64) -> bool {
            let levels = std::array::from_fn(|level| {
                let flushes = self.levels[level].len();
                Level {
                    runs: if level == 0 { flushes } else { flushes.min(1) },
                    size_bytes: flushes as u64,
                }
            });
            let job = self.planner.start(&levels, free_bytes);
            self.running
                .extend(job.map(|job| (job, self.levels[job.from].len())));
            job.is_some()
        }

        fn finish(&mut self, position: usize, has_succeeded: bool) {
            let (job, count) = self.running.remove(position);
            self.planner.finish(job, has_succeeded);
            if !has_succeeded {
                return;
            }

            let kept = self.levels[job.from].len() - count;
            let taken = self.levels[job.from].split_off(kept);
            self.levels[job.to].splice(..0, taken);
            self.written_bytes += job.size_bytes;
            if job.to == LAST_LEVEL && !job.is_move {
                self.fully_merged = self.levels[LAST_LEVEL][0];
            }
        }

        fn settle(&mut self) {
            while self.start(u64::MAX) || !self.running.is_empty() {
                self.finish(0, true);
            }
        }
    }

    #[test]
    fn a_row_is_written_a_few_times_also_in_a_large_store() {
        for (flushes, writes_max) in [(400, 8), (2000, 10)] {
            let mut model = Model::default();
            for _ in 0..flushes {
                model.flush();
                model.settle();
            }
            assert!(
                model.written_bytes <= writes_max * flushes,
                "{}",
                model.written_bytes
            );
        }
    }

    #[test]
    fn level_0_is_merged_while_the_largest_runs_are_busy_or_do_not_fit() {
        for free_bytes in [100, u64::MAX] {
            let mut model = Model::default();
            model.levels[5] = vec![0; 1000];
            model.levels[6] = vec![0; 1000];
            let long_jobs = usize::from(model.start(free_bytes));

            for _ in 0..40 {
                model.flush();
                while model.start(free_bytes) {
                    model.finish(long_jobs, true);
                }
                assert!(model.levels[0].len() < FLUSHES_PER_MERGE);
            }
        }
    }

    proptest! {
        #[test]
        fn jobs_keep_the_order_of_the_rows_and_a_full_merge_reaches_all_earlier_ones(
            steps in prop::collection::vec((0..20_u8, any::<u8>()), 0..600),
        ) {
            let mut model = Model::default();
            let mut full_merge_goal = 0;
            for (kind, number) in steps {
                match kind {
                    0..8 => model.flush(),
                    8..14 => drop(model.start(number.into())),
                    14..19 if !model.running.is_empty() => {
                        model.finish(usize::from(number) % model.running.len(), kind != 14);
                    }
                    19 if !model.planner.is_in_full_merge() => {
                        model.planner.begin_full_merge();
                        full_merge_goal = model.flushes;
                    }
                    _ => {}
                }

                prop_assert!(model.levels.concat().into_iter().eq((1..=model.flushes).rev()));
                prop_assert!(model.running.len() <= JOBS_MAX + 1);
                prop_assert!(model.planner.is_in_full_merge() || model.fully_merged >= full_merge_goal);
            }

            model.settle();
            prop_assert!(!model.planner.is_in_full_merge() && model.fully_merged >= full_merge_goal);
        }
    }
}
