//! Statistics of one store.

use hdrhistogram::Histogram;

/// Number of buckets of the batch size histogram: 1, 2, 3–4, 5–8, ... records; the last is unbounded.
pub const BATCH_BUCKETS: usize = 12;

/// The statistics of one store at one moment.
#[derive(Debug, Clone, Default)]
#[allow(missing_docs, reason = "some fields need no more than their names")]
pub struct Stats {
    /// Group commits that became durable.
    pub batches: u64,
    /// Records in these commits.
    pub records: u64,
    /// Bytes written by these commits.
    pub bytes: u64,
    /// Group commits by number of records: 1, 2, 3–4, 5–8, ... .
    pub batch_sizes: [u64; BATCH_BUCKETS],
    /// Group commits that failed.
    pub failed_batches: u64,
    /// Data syncs of extent segments.
    pub extent_syncs: u64,
    /// Duration of the write and data sync of each group commit, microseconds.
    pub commit_us: Option<Histogram<u64>>,
    /// Intact log segments in use.
    pub log_segments: usize,
    /// Log segments with damage, whose space is not reused.
    pub damaged_log_segments: usize,
    /// Log segments ready for reuse.
    pub free_log_segments: usize,
    /// Bytes of batches in log segments.
    pub log_used_bytes: u64,
    /// The part of these bytes that is still needed.
    pub log_live_bytes: u64,
    pub extent_segments: usize,
    /// Bytes of extents in use or reserved.
    pub extent_live_bytes: u64,
    /// Bytes free inside extent segments.
    pub extent_free_bytes: u64,
    pub index_entries: usize,
    /// Memory of the index and of the tables of segments and extents, bytes.
    pub index_bytes: usize,
    /// Log segments compacted since startup.
    pub compactions: u64,
    /// Blobs deleted as orphans.
    pub orphans_deleted: u64,
    /// Damaged locations found during and since startup.
    pub damaged: u64,
    /// Free bytes of the file system at the last reading.
    pub free_bytes: u64,
}

impl Stats {
    /// Returns the sum of the statistics of two stores. `free_bytes` is taken from `other`.
    pub fn plus(self, other: Stats) -> Stats {
        Stats {
            batches: self.batches + other.batches,
            records: self.records + other.records,
            bytes: self.bytes + other.bytes,
            failed_batches: self.failed_batches + other.failed_batches,
            extent_syncs: self.extent_syncs + other.extent_syncs,
            log_segments: self.log_segments + other.log_segments,
            damaged_log_segments: self.damaged_log_segments + other.damaged_log_segments,
            free_log_segments: self.free_log_segments + other.free_log_segments,
            log_used_bytes: self.log_used_bytes + other.log_used_bytes,
            log_live_bytes: self.log_live_bytes + other.log_live_bytes,
            extent_segments: self.extent_segments + other.extent_segments,
            extent_live_bytes: self.extent_live_bytes + other.extent_live_bytes,
            extent_free_bytes: self.extent_free_bytes + other.extent_free_bytes,
            index_entries: self.index_entries + other.index_entries,
            index_bytes: self.index_bytes + other.index_bytes,
            compactions: self.compactions + other.compactions,
            orphans_deleted: self.orphans_deleted + other.orphans_deleted,
            damaged: self.damaged + other.damaged,
            batch_sizes: std::array::from_fn(|bucket| {
                self.batch_sizes[bucket] + other.batch_sizes[bucket]
            }),
            commit_us: [self.commit_us, other.commit_us]
                .into_iter()
                .flatten()
                .reduce(|sum, more| sum + &more),
            free_bytes: other.free_bytes,
        }
    }
}

/// The store's own counters.
pub(super) struct Counters {
    pub(super) batches: u64,
    pub(super) records: u64,
    pub(super) bytes: u64,
    pub(super) batch_sizes: [u64; BATCH_BUCKETS],
    pub(super) failed_batches: u64,
    pub(super) extent_syncs: u64,
    pub(super) compactions: u64,
    pub(super) orphans_deleted: u64,
    pub(super) damaged: u64,
    pub(super) sync_us: Option<Histogram<u64>>,
}

impl Counters {
    pub(super) fn new() -> Counters {
        Counters {
            batches: 0,
            records: 0,
            bytes: 0,
            batch_sizes: [0; BATCH_BUCKETS],
            failed_batches: 0,
            extent_syncs: 0,
            compactions: 0,
            orphans_deleted: 0,
            damaged: 0,
            sync_us: Histogram::new_with_bounds(1, 60_000_000, 2).ok(),
        }
    }

    pub(super) fn record_batch(&mut self, records: usize, bytes: u64, took_us: u64) {
        self.batches += 1;
        self.records += records as u64;
        self.bytes += bytes;

        let bucket = records.max(1).next_power_of_two().ilog2() as usize;
        self.batch_sizes[bucket.min(BATCH_BUCKETS - 1)] += 1;
        if let Some(histogram) = &mut self.sync_us {
            histogram.saturating_record(took_us.max(1));
        }
    }
}
