//! The limits that are smaller in the simulator, so that its short runs reach them. Other limits are defined where they are used.

use std::time::Duration;

/// Maximum number of batches queued for the apply thread; openraft hands over one at a time.
pub const APPLY_QUEUE: usize = if cfg!(sim) { 2 } else { 16 };
/// The Raft core decodes the entries of a peer's message itself up to this size, bytes. That is about fifty PUTs.
pub const DECODE_ON_CORE_BYTES: usize = if cfg!(sim) { 512 } else { 16 << 10 };
/// Maximum number of larger messages that wait to be decoded.
pub const DECODE_QUEUE: usize = 16;
/// Maximum number of applied batches that wait to be written to the store. A read may search each of them.
pub const STAGED_BATCHES: usize = if cfg!(sim) { 3 } else { 32 };
/// Apply waits for the store while those batches are larger than this, bytes.
pub const STAGED_BYTES: usize = 4 << 20;
/// The store's writer is woken once the staged batches have this size, bytes. That is about twenty PUTs.
pub const STORE_WRITE_BYTES: usize = 8 << 10;
/// Smaller amounts are written at this interval.
pub const STORE_WRITE_INTERVAL: Duration = Duration::from_millis(50);
/// Reading or writing a row counts as this many bytes of work, besides the bytes of the row.
pub const ROW_WORK_BYTES: u64 = 512;
/// A command adds to the [debt](crate::consensus::debts) of its key only with the work beyond this, bytes. An ordinary PUT
/// takes a few KiB.
pub const FREE_WORK_BYTES: u64 = 16 << 10;
/// A debt is this many times as long as its work took. The factor also covers the later writes and compactions of the store.
pub const DEBT_FACTOR: u32 = 4;
/// A key is throttled once its debt is longer than this.
pub const DEBT_TOLERANCE: Duration = Duration::from_millis(50);
/// The longest debt. It is reached when a node replays its log, and is far below the time for which a command may queue.
pub const DEBT_MAX: Duration = Duration::from_millis(if cfg!(sim) { 100 } else { 4000 });
/// Maximum number of entries whose rows are read ahead of apply.
pub const PREFETCH_ENTRIES: usize = if cfg!(sim) { 6 } else { 256 };
/// Apply itself reads the rows of entries up to this total size, bytes. That is about three PUTs.
pub const PREFETCH_MIN_BYTES: usize = if cfg!(sim) { 256 } else { 1024 };
/// The number of rows that one thread prefetches at a time. A larger entry is shared among the threads.
pub const PREFETCH_CHUNK_ROWS: usize = if cfg!(sim) { 2 } else { 64 };
/// Interval at which a node looks for a damaged store and for a check that is due, and at which trailing copies of its log
/// catch up.
pub const DURABILITY_INTERVAL: Duration = Duration::from_millis(500);
/// The pause before a new node's first check of its metadata, and the shortest pause after a failed one.
pub const CHECK_RETRY_DELAY: Duration = Duration::from_secs(if cfg!(sim) { 3 } else { 60 });
/// Work on a checkpoint that is not urgent rests this many times as long as it runs. The simulator's threads cannot block.
pub const CHECKPOINT_PAUSE_FACTOR: u32 = if cfg!(sim) { 0 } else { 3 };
/// A copy of the metadata that holds up a write or a delete for this long is left out of the manifest.
pub const MIRROR_STALL_TIMEOUT: Duration =
    Duration::from_millis(if cfg!(sim) { 500 } else { 2000 });
/// The length of the first segments of a Raft log, bytes. The longest entry fits into one.
pub const MIN_SEGMENT_BYTES: u64 = if cfg!(sim) { 64 << 10 } else { 2 << 20 };
/// Interval at which the leader reconciles the Raft membership.
pub const MEMBERSHIP_INTERVAL: Duration = Duration::from_millis(if cfg!(sim) { 200 } else { 1000 });
/// The default time in which the continuous scrub reads every shard once.
pub const SCRUB_INTERVAL: Duration =
    Duration::from_secs(if cfg!(sim) { 3600 } else { 14 * 24 * 3600 });
/// Maximum number of rows that one read of a background job returns.
pub const JOB_BATCH: usize = if cfg!(sim) { 7 } else { 256 };
/// A client's copy shares a blob only if the blob has fewer owners than this. Repair edits the rows of all owners at once.
pub const OWNERS_FOR_COPIES_MAX: usize = if cfg!(sim) { 3 } else { 8 };
/// The same for a rewind that was started with an access key. The further owners are reserved, so that no client can use them up.
pub const OWNERS_FOR_REWINDS_MAX: usize = if cfg!(sim) { 4 } else { 24 };
/// The same for a rewind that was started on a node.
pub const OWNERS_MAX: usize = if cfg!(sim) { 5 } else { 64 };
/// Maximum number of blobs that one client's copy shares, and about the most that one command of a rewind touches.
pub const SHARED_BLOBS_PER_COMMAND: usize = if cfg!(sim) { 4 } else { 1024 };
/// Maximum number of a key's versions that apply passes for one request. The proposer makes a longer search on a scanning thread.
pub const VERSIONS_WALKED_MAX: usize = 8;
/// The same before generation 10. A repeated CompleteMultipartUpload still finds its version among this many.
pub const VERSIONS_SEARCHED_MAX: usize = 1000;
/// Maximum number of keys in one command of a rewind.
pub const REWIND_BATCH_KEYS: usize = if cfg!(sim) { 2 } else { 64 };
/// Maximum number of counts in one row of the census.
pub const CENSUS_ROW_COUNTS: usize = if cfg!(any(sim, test)) { 4 } else { 4096 };
/// The number of groups after which a reader of the census releases its lock for the apply thread.
pub const GROUPS_PER_TURN: usize = if cfg!(sim) { 8 } else { 256 };
/// By default, a node or drive that has been down for this long is out: its shards are rebuilt elsewhere.
pub const OUT_AFTER: Duration = Duration::from_secs(if cfg!(sim) { 20 } else { 600 });
/// Interval between probes of the other members, and between tests of the quorum.
pub const PROBE_INTERVAL: Duration = Duration::from_millis(if cfg!(sim) { 1000 } else { 500 });
/// The size of one chunk of a snapshot transfer, bytes.
pub const SNAPSHOT_CHUNK_BYTES: usize = if cfg!(sim) { 2 << 10 } else { 1 << 20 };
/// Maximum number of entries that one read for replication returns; the next read gets the rest.
pub const MAX_READ_ENTRIES: u64 = if cfg!(sim) { 16 } else { 4096 };
/// Maximum number of change feed messages queued for one core; each is at most one apply batch.
pub const FEED_MAILBOX: usize = if cfg!(sim) { 4 } else { 256 };
/// Maximum number of commands in one entry.
pub const ENTRY_COMMANDS: usize = if cfg!(sim) { 4 } else { 1024 };
/// Maximum number of entries in flight. They may commit out of order, and apply tracks a limited number of gaps.
pub const MAX_ENTRIES_IN_FLIGHT: usize = if cfg!(sim) { 6 } else { 48 };
/// A command's deadline: it enters the log within this time, or never. It outlasts an election.
pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(if cfg!(sim) { 2 } else { 5 });
/// After this time a command can no longer enter the log, even if the leader's clock runs a fifth slower than this node's.
pub const ABANDON_WAIT: Duration = COMMAND_TIMEOUT.saturating_add(Duration::from_secs(1));
/// How long to wait for a command's outcome. The time beyond the deadline covers a slow commit, and clocks that run at
/// different rates.
pub const OUTCOME_TIMEOUT: Duration = Duration::from_millis(if cfg!(sim) { 2500 } else { 30_000 });
const _: () = assert!(COMMAND_TIMEOUT.as_millis() < OUTCOME_TIMEOUT.as_millis());
/// Maximum number of unanswered requests for a read index of one core.
pub const READ_INDEXES_IN_FLIGHT: u32 = if cfg!(sim) { 2 } else { 12 };
/// Maximum number of reads in each queue of the reader pool; further reads wait for space.
pub const READ_QUEUE: usize = if cfg!(sim) { 4 } else { 1024 };
/// A point read that takes this long has probably waited for the disk. One from the page cache takes about 20 µs. A simulated read takes no time.
pub const COLD_READ_TIME: Duration = Duration::from_micros(if cfg!(sim) { 0 } else { 80 });
/// Maximum number of blobs in one `Reclaimed` command.
pub const RECLAIM_BATCH: usize = if cfg!(sim) { 7 } else { 1000 };
/// One in this many cores reclaims the space of released blobs.
pub const CORES_PER_RECLAIMER: usize = if cfg!(sim) { 2 } else { 8 };
/// The minimum size of a part that is not the last, bytes.
pub const MIN_PART_BYTES: u64 = if cfg!(sim) { 64 << 10 } else { 5 * 1024 * 1024 };
/// A run of this many tombstones is remembered as a gap, which scans skip.
pub const GAP_TOMBSTONES_MIN: usize = if cfg!(sim) { 3 } else { 256 };
/// Maximum number of such gaps.
pub const GAPS_MAX: usize = if cfg!(any(sim, test)) { 4 } else { 256 };
/// Rows that a listing steps over one by one before it seeks: a seek costs as much as reading about twenty rows.
pub const STEPS_BEFORE_SEEK: usize = if cfg!(sim) { 2 } else { 16 };
/// Maximum number of entries in one append message. Simulated entries are too small to reach its limit in bytes.
pub const APPEND_ENTRIES_MAX: usize = if cfg!(sim) { 8 } else { usize::MAX };
/// Maximum number of unanswered append requests to one member.
pub const APPENDS_IN_FLIGHT: usize = if cfg!(sim) { 3 } else { 16 };
/// The round-trip time divided by this duration is the number of additional append requests that
/// may be in flight.
pub const ROUND_TRIP_PER_APPEND: Duration =
    Duration::from_micros(if cfg!(sim) { 100 } else { 500 });
/// Maximum number of unanswered chunks of a snapshot.
pub const SNAPSHOT_CHUNKS_IN_FLIGHT: usize = if cfg!(sim) { 3 } else { 8 };
/// A page of a listing ends once its entries take this much memory, bytes. That is enough for 1,000 objects with the longest keys.
pub const PAGE_BYTES_MAX: usize = 2 << 20;
/// Rows that one turn of a scan may read: enough for a page of 1,000 keys with a few versions each.
pub const ROWS_PER_TURN: usize = if cfg!(sim) { 11 } else { 4096 };
/// Whether some committed proposals are sent again, as after a lost response. Only the simulator does so.
pub const REPEATS_PROPOSALS: bool = cfg!(sim);
/// The latest [generation](crate::state::generation) that this binary supports.
pub const GENERATION: u32 = 10;
/// How long the leader waits for progress from a snapshot transfer, or from a member that is
/// catching up after one, before it gives up.
pub const TRANSFER_STALL_TIMEOUT: Duration = Duration::from_secs(if cfg!(sim) { 10 } else { 60 });
/// The default of the maximum number of buckets. Jobs, `status` and ListBuckets read the rows of all buckets.
pub const BUCKET_LIMIT: u64 = if cfg!(test) { 100 } else { 100_000 };
/// Maximum number of access keys and roles. Every core keeps them in memory.
pub const KEYS_MAX: usize = 10_000;
/// Maximum size of all named policies of `mc admin`, in bytes. Each change rewrites them all.
pub const MINIO_POLICIES_BYTES_MAX: usize = 256 << 10;
/// Maximum number of key pairs per access key, counting the current pair and the earlier pairs in
/// their grace periods.
pub const KEY_PAIRS_MAX: usize = 4;
/// Maximum number of revoked credentials that the cluster remembers. They share one row, and take 20 bytes each.
pub const REVOKED_PAIRS_MAX: usize = 4096;
/// The length of a day in lifecycle rules, milliseconds. All members must be built with the same value.
pub const LIFECYCLE_DAY_MS: u64 = if cfg!(any(sim, feature = "short-days")) {
    10_000
} else {
    86_400_000
};
/// The default of the maximum number of events in a bucket's change log. They take about 1 GB on each node.
pub const CHANGE_LOG_EVENTS: u64 = 10_000_000;
/// Maximum number of events that one command trims.
pub const TRIM_EVENTS: u64 = if cfg!(any(sim, test)) { 5 } else { 2048 };
/// Maximum number of versions that one command sets aside or resolves.
pub const DEFERRED_PER_SAVE: usize = if cfg!(sim) { 3 } else { 256 };
/// Maximum number of tenants and folders whose usage is kept. Apply keeps their records in memory.
pub const QUOTA_PREFIXES_MAX: usize = if cfg!(test) { 8 } else { 10_000 };
/// Maximum number of targets.
pub const TARGETS_MAX: u32 = 100;
/// Maximum number of consumers of one bucket, including those whose rules were removed and that are not done yet.
pub const CONSUMERS_PER_BUCKET_MAX: usize = 32;
/// Maximum number of consumers of all buckets. Every node looks at each of them about once a second.
pub const CONSUMERS_MAX: usize = 10_000;
/// If the clock of a bucket's history is further ahead of the time than this, seconds, its changes count as misdated.
pub const HISTORY_LEAD_MAX_S: u64 = 10;
