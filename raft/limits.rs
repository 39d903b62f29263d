//! Limits of the metadata layer. Most are smaller in the simulator, so that its short runs reach them. Limits that are
//! not listed here are defined where they are used.

use std::time::Duration;

/// Maximum number of batches queued for the apply thread; openraft hands over one at a time.
pub const APPLY_QUEUE: usize = if cfg!(sim) { 2 } else { 16 };
/// The Raft core itself decodes the entries of a peer's message up to this size, in bytes. That is about fifty PUTs.
pub const DECODE_ON_CORE_BYTES: usize = if cfg!(sim) { 512 } else { 16 << 10 };
/// Maximum number of larger messages that wait to be decoded.
pub const DECODE_QUEUE: usize = 16;
/// Maximum number of applied batches that wait to be written to the store. A read may search each of them.
pub const STAGED_BATCHES: usize = if cfg!(sim) { 3 } else { 32 };
/// Apply waits for the store while the staged batches together exceed this size, in bytes.
pub const STAGED_BYTES: usize = 4 << 20;
/// The store's writer is woken once the staged batches have this size, bytes. That is about twenty PUTs.
pub const STORE_WRITE_BYTES: usize = 8 << 10;
/// Staged batches that do not reach [`STORE_WRITE_BYTES`] are written at this interval.
pub const STORE_WRITE_INTERVAL: Duration = Duration::from_millis(50);
/// Reading or writing a row counts as this many bytes of work, besides the bytes of the row.
pub const ROW_WORK_BYTES: u64 = 512;
/// Only the work beyond this many bytes adds to the [debt](crate::consensus::debts) of a command's access key. An
/// ordinary PUT takes a few KiB.
pub const FREE_WORK_BYTES: u64 = 16 << 10;
/// A debt is the time that the work took, multiplied by this factor. The factor also accounts for the store's later
/// writes and compactions.
pub const DEBT_FACTOR: u32 = 4;
/// An access key is throttled once its debt is longer than this.
pub const DEBT_TOLERANCE: Duration = Duration::from_millis(50);
/// The upper limit of a debt, which is reached when a node replays its log. It is far below the time for which a
/// command may be queued.
pub const DEBT_MAX: Duration = Duration::from_millis(if cfg!(sim) { 100 } else { 4000 });
/// Maximum number of entries whose rows are read ahead of apply.
pub const PREFETCH_ENTRIES: usize = if cfg!(sim) { 6 } else { 256 };
/// Entries up to this total size, in bytes, are not prefetched: apply reads their rows itself. That is about three
/// PUTs.
pub const PREFETCH_MIN_BYTES: usize = if cfg!(sim) { 256 } else { 1024 };
/// The number of rows that one thread prefetches at a time. A larger entry is shared among the threads.
pub const PREFETCH_CHUNK_ROWS: usize = if cfg!(sim) { 2 } else { 64 };
/// Interval at which a node tests whether its store is damaged or a consistency check is due, and at which its trailing
/// mirrors catch up with the log.
pub const DURABILITY_INTERVAL: Duration = Duration::from_millis(500);
/// The delay before a new node first checks its metadata, and the minimum delay after a failed check.
pub const CHECK_RETRY_DELAY: Duration = Duration::from_secs(if cfg!(sim) { 3 } else { 60 });
/// A checkpoint that is not urgent pauses for this many times as long as it works. The simulator does not pause,
/// because its threads cannot block.
pub const CHECKPOINT_PAUSE_FACTOR: u32 = if cfg!(sim) { 0 } else { 3 };
/// A metadata mirror that delays a write or a deletion for this long is left out of the manifest.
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
/// A CopyObject shares a blob only if the blob has fewer owners than this. The number is limited because repair edits
/// the rows of all owners in one command.
pub const OWNERS_FOR_COPIES_MAX: usize = if cfg!(sim) { 3 } else { 8 };
/// The limit on owners for a rewind that was started with an access key. It is higher than [`OWNERS_FOR_COPIES_MAX`],
/// so that clients cannot use up the owners that a rewind needs.
pub const OWNERS_FOR_REWINDS_MAX: usize = if cfg!(sim) { 4 } else { 24 };
/// The limit on owners for a rewind that was started on a node.
pub const OWNERS_MAX: usize = if cfg!(sim) { 5 } else { 64 };
/// Maximum number of blobs that one CopyObject shares. One command of a rewind also touches at most about this many
/// blobs.
pub const SHARED_BLOBS_PER_COMMAND: usize = if cfg!(sim) { 4 } else { 1024 };
/// Maximum number of a key's versions that apply steps through for one request. The proposing node does any longer
/// search beforehand, on a scanning thread.
pub const VERSIONS_WALKED_MAX: usize = 8;
/// The limit that apply uses instead of [`VERSIONS_WALKED_MAX`] before generation 10. A repeated
/// CompleteMultipartUpload still searches this many versions for its result.
pub const VERSIONS_SEARCHED_MAX: usize = 1000;
/// Maximum number of keys in one command of a rewind.
pub const REWIND_BATCH_KEYS: usize = if cfg!(sim) { 2 } else { 64 };
/// Maximum number of counts in one row of the census.
pub const CENSUS_ROW_COUNTS: usize = if cfg!(any(sim, test)) { 4 } else { 4096 };
/// A reader of the census releases its lock after this many groups, so that the apply thread is not blocked.
pub const GROUPS_PER_TURN: usize = if cfg!(sim) { 8 } else { 256 };
/// By default, a node or drive that has been down for this long is out: its shards are rebuilt elsewhere.
pub const OUT_AFTER: Duration = Duration::from_secs(if cfg!(sim) { 20 } else { 600 });
/// Interval between probes of the other members, and between tests of the quorum.
pub const PROBE_INTERVAL: Duration = Duration::from_millis(if cfg!(sim) { 1000 } else { 500 });
/// The size of one chunk of a snapshot transfer, bytes.
pub const SNAPSHOT_CHUNK_BYTES: usize = if cfg!(sim) { 2 << 10 } else { 1 << 20 };
/// Maximum number of log entries that Raft replication reads at a time.
pub const MAX_READ_ENTRIES: u64 = if cfg!(sim) { 16 } else { 4096 };
/// Maximum number of change feed messages queued for one core; each is at most one apply batch.
pub const FEED_MAILBOX: usize = if cfg!(sim) { 4 } else { 256 };
/// Maximum number of commands in one entry.
pub const ENTRY_COMMANDS: usize = if cfg!(sim) { 4 } else { 1024 };
/// Maximum number of entries in flight. They may commit out of order, and apply tracks a limited number of gaps.
pub const MAX_ENTRIES_IN_FLIGHT: usize = if cfg!(sim) { 6 } else { 48 };
/// A command's deadline: the command enters the log within this time, or never. The deadline is longer than an election
/// takes.
pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(if cfg!(sim) { 2 } else { 5 });
/// After this time a command can no longer enter the log, even if the leader's clock runs a fifth slower than this
/// node's.
pub const ABANDON_WAIT: Duration = COMMAND_TIMEOUT.saturating_add(Duration::from_secs(1));
/// How long to wait for a command's outcome. The time beyond the deadline covers a slow commit, and clocks that run at
/// different rates.
pub const OUTCOME_TIMEOUT: Duration = Duration::from_millis(if cfg!(sim) { 2500 } else { 30_000 });
const _: () = assert!(COMMAND_TIMEOUT.as_millis() < OUTCOME_TIMEOUT.as_millis());
/// Maximum number of unanswered read index requests per core.
pub const READ_INDEXES_IN_FLIGHT: u32 = if cfg!(sim) { 2 } else { 12 };
/// Maximum number of reads in each queue of the reader pool; further reads wait for space.
pub const READ_QUEUE: usize = if cfg!(sim) { 4 } else { 1024 };
/// A point read that takes this long has probably waited for the disk. A read from the page cache takes about 20 µs,
/// and a simulated read takes no time.
pub const COLD_READ_TIME: Duration = Duration::from_micros(if cfg!(sim) { 0 } else { 80 });
/// Maximum number of blobs in one `Reclaimed` command.
pub const RECLAIM_BATCH: usize = if cfg!(sim) { 7 } else { 1000 };
/// One in this many cores reclaims the space of released blobs.
pub const CORES_PER_RECLAIMER: usize = if cfg!(sim) { 2 } else { 8 };
/// The minimum size of a part that is not the last, bytes.
pub const MIN_PART_BYTES: u64 = if cfg!(sim) { 64 << 10 } else { 5 * 1024 * 1024 };
/// A run of this many tombstones is remembered as a gap, which scans skip.
pub const GAP_TOMBSTONES_MIN: usize = if cfg!(sim) { 3 } else { 256 };
/// Maximum number of gaps that are remembered.
pub const GAPS_MAX: usize = if cfg!(any(sim, test)) { 4 } else { 256 };
/// The number of rows that a listing steps over one by one before it seeks. A seek costs as much as reading about
/// twenty rows.
pub const STEPS_BEFORE_SEEK: usize = if cfg!(sim) { 2 } else { 16 };
/// Maximum number of entries in one append message. The simulator needs this limit, because its entries are too small
/// to reach the limit in bytes.
pub const APPEND_ENTRIES_MAX: usize = if cfg!(sim) { 8 } else { usize::MAX };
/// Maximum number of unanswered append requests to one member.
pub const APPENDS_IN_FLIGHT: usize = if cfg!(sim) { 3 } else { 16 };
/// The round-trip time divided by this duration is the number of additional append requests that
/// may be in flight.
pub const ROUND_TRIP_PER_APPEND: Duration =
    Duration::from_micros(if cfg!(sim) { 100 } else { 500 });
/// Maximum number of unanswered chunks of a snapshot.
pub const SNAPSHOT_CHUNKS_IN_FLIGHT: usize = if cfg!(sim) { 3 } else { 8 };
/// A page of a listing ends once its entries take this much memory, bytes. That is enough for 1,000 objects with the
/// longest keys.
pub const PAGE_BYTES_MAX: usize = 2 << 20;
/// Maximum number of rows that one turn of a scan may read. That is enough for a page of 1,000 keys with a few versions
/// each.
pub const ROWS_PER_TURN: usize = if cfg!(sim) { 11 } else { 4096 };
/// Whether some committed proposals are sent again, as after a lost response. Only the simulator does so.
pub const REPEATS_PROPOSALS: bool = cfg!(sim);
/// The latest [generation](crate::state::generation) that this binary supports.
pub const GENERATION: u32 = 10;
/// The leader stops waiting for a snapshot transfer, or for a member that is catching up after a transfer, once it has
/// made no progress for this long.
pub const TRANSFER_STALL_TIMEOUT: Duration = Duration::from_secs(if cfg!(sim) { 10 } else { 60 });
/// The default limit on the number of buckets. Jobs, `status` and ListBuckets read the rows of all buckets.
pub const BUCKET_LIMIT: u64 = if cfg!(test) { 100 } else { 100_000 };
/// Maximum number of access keys and roles. Every core keeps them in memory.
pub const KEYS_MAX: usize = 10_000;
/// Maximum size of all named policies of `mc admin`, in bytes. Each change rewrites them all.
pub const MINIO_POLICIES_BYTES_MAX: usize = 256 << 10;
/// Maximum number of credentials per access key, counting the current credentials and earlier ones that are still in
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
/// The default limit on the number of events in a bucket's change log. That many events take about 1 GB on each node.
pub const CHANGE_LOG_EVENTS: u64 = 10_000_000;
/// Maximum number of events that one command trims.
pub const TRIM_EVENTS: u64 = if cfg!(any(sim, test)) { 5 } else { 2048 };
/// Maximum number of versions that one command defers or resolves.
pub const DEFERRED_PER_SAVE: usize = if cfg!(sim) { 3 } else { 256 };
/// Maximum number of tenants and folders whose usage is kept. Apply keeps their records in memory.
pub const QUOTA_PREFIXES_MAX: usize = if cfg!(test) { 8 } else { 10_000 };
/// Maximum number of targets.
pub const TARGETS_MAX: u32 = 100;
/// Maximum number of consumers per bucket, including consumers that are still finishing after their rules were removed.
pub const CONSUMERS_PER_BUCKET_MAX: usize = 32;
/// Maximum number of consumers of all buckets together. Every node polls each consumer about once a second.
pub const CONSUMERS_MAX: usize = 10_000;
/// If the clock of a bucket's history is more than this many seconds ahead of the real time, the bucket's changes count
/// as misdated.
pub const HISTORY_LEAD_MAX_S: u64 = 10;
