//! The size, count and time limits that the storage engine's modules share. The relations between them are checked at
//! compile time.
//!
//! The memory sizes of a core are maxima, which [`crate::budget::CoreMemory`] scales down to the memory of the node.
//!
//! A simulated node has smaller segments and less memory. Even a short run therefore fills, seals, compacts and reuses
//! many segments, and makes requests wait for memory.

use std::time::Duration;

use crate::backoff::Backoff;

/// Largest payload of a block, bytes.
pub const BLOCK_PAYLOAD_BYTES: usize = 65_504;
/// Size of a block's trailer, bytes.
pub const BLOCK_TRAILER_BYTES: usize = 32;
/// Size of a full block with its trailer, bytes.
pub const BLOCK_BYTES: usize = BLOCK_PAYLOAD_BYTES + BLOCK_TRAILER_BYTES;
/// Maximum number of blocks in a slice: a batch for hashing, or the buffer of a slow body.
pub const SLICE_BLOCKS: usize = 4;
/// Largest payload of a slice, bytes.
pub const SLICE_PAYLOAD_BYTES: usize = SLICE_BLOCKS * BLOCK_PAYLOAD_BYTES;

/// Largest payload that is stored as one record in a log segment, bytes.
pub const SMALL_BLOB_BYTES: usize = 128 << 10;
/// Largest [framed](crate::frame) size of a shard of an erasure-coded blob that is stored as one record in a log
/// segment, bytes. It exceeds [`SMALL_BLOB_BYTES`] because blocks do not divide evenly among shards: a blob of 256 KiB
/// with the profile 2+1 has a shard of two blocks and 128 bytes.
pub const SMALL_SHARD_BYTES: usize = if cfg!(sim) { 72 << 10 } else { 144 << 10 };
/// On a node with at least this many cores, core 0 is reserved for Raft, whose work grows with the writes of all cores.
pub const CORES_TO_RESERVE_ONE: usize = if cfg!(sim) { 3 } else { 8 };
/// Maximum number of blocks in an extent.
pub const EXTENT_BLOCKS: usize = if cfg!(sim) { 32 } else { 1024 };
/// Largest framed size of an extent, bytes.
pub const EXTENT_BYTES: u64 = (EXTENT_BLOCKS * BLOCK_BYTES) as u64;
/// Maximum number of extents in one shard (a blob of 5 GiB has 81).
pub const MAX_EXTENTS: usize = 1 << 12;

/// Budget of one core for the bodies of all its requests (buffers, documents, long responses), bytes.
pub const BODY_BUDGET_BYTES: usize = if cfg!(sim) { 3 << 20 } else { 96 << 20 };
/// The free memory that counts as ample, bytes. While less of [`BODY_BUDGET_BYTES`] is free, stalled requests must
/// release their buffers, and new large requests start with a small buffer. Full-size buffers need less free memory
/// than this, so requests with fast clients keep their buffers.
pub const AMPLE_BODY_BYTES: usize = BODY_BUDGET_BYTES / 4 * 3;
/// The part of [`BODY_BUDGET_BYTES`] reserved for bodies of at most [`SMALL_BLOB_BYTES`], bytes.
pub const SMALL_RESERVE_BYTES: usize = BODY_BUDGET_BYTES / 6;
/// Budget of one core for incomplete request heads, and for pipelined input that follows the request being served,
/// bytes. The first [`FREE_INPUT_BYTES`] of each connection are not counted.
pub const INPUT_BUDGET_BYTES: usize = if cfg!(sim) { 1 << 20 } else { 16 << 20 };
/// Input that each connection may hold outside [`INPUT_BUDGET_BYTES`], bytes.
pub const FREE_INPUT_BYTES: usize = 8 << 10;
/// Budget of one core for disk space that is reserved for bodies in progress and not yet written, bytes.
pub const SPACE_BUDGET_BYTES: usize = EXTENT_BYTES as usize * if cfg!(sim) { 16 } else { 128 };
/// The part of [`SPACE_BUDGET_BYTES`] that is kept for reservations of at most [`SMALL_SPACE_BYTES`], bytes.
pub const SMALL_SPACE_RESERVE_BYTES: usize = SPACE_BUDGET_BYTES / 4;
/// Largest reservation that may use [`SMALL_SPACE_RESERVE_BYTES`], bytes.
pub const SMALL_SPACE_BYTES: usize = EXTENT_BYTES as usize / 8;
/// A request that has waited this long for memory is rejected.
pub const BUDGET_WAIT: Duration = Duration::from_secs(10);
/// When memory is low, a request whose client has neither read nor sent anything for this long releases its buffers.
pub const SHRINK_AFTER_STALL: Duration = Duration::from_millis(100);
/// If memory is still low after stalled requests have released their buffers, a request whose client has neither read
/// nor sent anything for this long is aborted.
pub const ABORT_AFTER_STALL: Duration = Duration::from_secs(1);
/// Maximum number of blocks that one write or read of a large blob transfers. Every extent of a shard except the last
/// holds a multiple of this number of blocks.
pub const PIECE_BLOCKS: usize = if cfg!(sim) { 8 } else { 16 };
/// While memory is plentiful, a write of a long blob has at least this many blocks for each shard.
pub const SHARD_WRITE_BLOCKS: usize = PIECE_BLOCKS / 2;
/// Maximum number of writes in flight for one request.
pub const WRITES_IN_FLIGHT: usize = 4;
/// Maximum number of writes of large blobs that one core has in flight on one drive. If the drive hangs, the buffers of
/// these writes stay allocated.
pub const WRITES_PER_DRIVE: usize = if cfg!(sim) { 4 } else { 16 };
/// Maximum number of blobs that one core copies concurrently. A copy holds its read buffers while it waits for write
/// buffers, so too many copies could hold the whole budget and deadlock.
pub const COPY_CONCURRENCY: usize = if cfg!(sim) { 1 } else { 16 };
/// Maximum number of blobs of at most [`SMALL_BLOB_BYTES`] that one core copies concurrently. These copies do not wait
/// for large copies.
pub const SMALL_COPY_CONCURRENCY: usize = if cfg!(sim) { 2 } else { 64 };
/// Maximum number of parts of an object that one read locates and pins at a time; their locations take 56 KiB. An
/// object with at most this many parts is read to its end even if it is replaced meanwhile.
pub const LOCATED_PARTS: usize = if cfg!(sim) { 3 } else { 1024 };
/// Each core's default contribution to the size of the node's block cache, bytes.
pub const CACHE_BYTES_PER_CORE: usize = if cfg!(sim) { 256 << 10 } else { 32 << 20 };
/// Size of the section of the block cache that one lock guards, bytes.
pub const CACHE_SECTION_BYTES: usize = if cfg!(sim) { 256 << 10 } else { 2 << 20 };
/// Free buffers that one core keeps for reuse, bytes.
pub const BUFFER_POOL_BYTES: usize = 64 << 20;
/// Approximate limit on the reads that all other cores together have open at one core. The same limit applies
/// separately to writes.
pub const PEER_OPERATIONS: usize = 2048;
/// Lower and upper bounds of the limit on the reads that one core has open at another core. The same limit applies
/// separately to writes.
pub const PEER_OPERATIONS_PER_PAIR: (usize, usize) = if cfg!(sim) { (4, 4) } else { (32, 1024) };

/// The minimum time for which a write that has reached its quorum waits for its remaining shards.
pub const STRAGGLER_GRACE: Duration = Duration::from_millis(if cfg!(sim) { 10 } else { 50 });
/// Memory of one core for shards that are still being written after their blob was committed, bytes.
pub const STRAGGLER_BYTES: usize = if cfg!(sim) { 512 << 10 } else { 4 << 20 };

/// Longest wait for admission to a queue: for a call over a link, a request to another core, or a command.
pub const QUEUE_TIMEOUT: Duration = Duration::from_secs(20);
/// Longest wait for one step of a peer: a response, or room for the next blocks.
pub const PEER_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest wait for this node's disk. Writes fail sooner if the disk is detected as hung.
pub const DISK_TIMEOUT: Duration = Duration::from_secs(60);
/// While a drive opens, it counts as hung if it takes longer than this for each of its files, on average.
pub const OPENING_STEP_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum number of calls (one request, one reply) that each end of a link (a multiplexed connection between two
/// nodes) may have open.
pub const LINK_CALLS: usize = if cfg!(sim) { 4 } else { 256 };
/// Maximum number of streams that each end of a link may have open: one for each connection of a
/// core. A stream stays open for as long as an upload or a download takes.
pub const LINK_STREAMS: usize = if cfg!(sim) { 32 } else { 16_384 };
/// Longest body of a message over a link, bytes.
pub const LINK_BODY_BYTES: usize = 64 << 10;
/// Longest run of blocks in a message over a link, bytes. The longest entry of the Raft log fits, too.
pub const LINK_BULK_BYTES: usize = 16 * BLOCK_BYTES + 2 * LINK_BODY_BYTES;
/// Flow-control window of a channel on a link without delay, bytes. The window limits the data that is sent but not yet
/// consumed. It holds two of the longest messages.
pub const LINK_WINDOW_BYTES: usize =
    (LINK_BULK_BYTES + LINK_BODY_BYTES + 4096) * if cfg!(sim) { 1 } else { 2 };
/// The largest window of a channel, bytes. A sender adds the link's bandwidth-delay product to [`LINK_WINDOW_BYTES`],
/// up to this limit.
pub const LINK_WINDOW_MAX_BYTES: usize = if cfg!(sim) {
    LINK_WINDOW_BYTES
} else {
    12 << 20
};
/// The bandwidth for which windows and read-ahead are sized, bytes per second: 10 Gbit/s. It is 0 in unit tests, which
/// must not depend on timing.
pub const LINK_BYTES_PER_SECOND: u64 = if cfg!(test) { 0 } else { 1_250_000_000 };
/// Maximum read-ahead of one read to cover the bandwidth-delay product, bytes.
pub const READ_AHEAD_BYTES: usize = 16 << 20;
/// Maximum number of blocks that a read verifies at a time, and that one write sends to the client.
pub const SEND_BLOCKS: usize = 8;
/// The part of the window that each call owns, bytes: enough for a small shard. The rest comes from
/// [`LINK_POOL_BYTES`].
pub const LINK_SHARE_BYTES: usize = 160 << 10;
/// The part of the window that each stream owns, bytes: enough for messages without blocks.
pub const LINK_STREAM_SHARE_BYTES: usize = 1 << 10;
/// Flow-control credit that all channels of a link share in addition to their own parts, bytes. As a result, the
/// channels that a peer opens can make a node buffer at most 88 MiB per link.
pub const LINK_POOL_BYTES: usize = if cfg!(sim) {
    LINK_WINDOW_BYTES
} else {
    32 << 20
};
/// Maximum number of bytes of a long message that are sent before other messages are interleaved.
pub const LINK_FRAME_BYTES: usize = 128 << 10;
/// When more than this many bytes of small messages are queued for a link's socket, further small messages are
/// interleaved with long messages.
pub const LINK_QUEUE_BYTES: usize = if cfg!(sim) { 64 << 10 } else { 1 << 20 };
/// How often the ends of a link ping each other.
pub const LINK_PING_INTERVAL: Duration = Duration::from_millis(250);
/// A link is broken when a ping gets no reply, and no channel makes progress, for this many intervals.
pub const LINK_TIMEOUT_INTERVALS: u32 = 4;
/// A ping that takes this much longer than the fastest ping counts as having waited in a queue.
pub const LINK_QUEUEING_DELAY: Duration = Duration::from_millis(500);
/// A link is congested when all its pings have waited in a queue for this many intervals.
pub const LINK_CONGESTED_INTERVALS: u32 = 8;
/// The size of the message that tests a faulty link, bytes. Delivering it takes many full-sized packets, and a
/// bandwidth of about 4 Mbit/s.
pub const LINK_PROBE_BYTES: usize = if cfg!(sim) { 64 << 10 } else { 512 << 10 };
/// The size of the message that regularly tests a healthy link, bytes. It exceeds a jumbo frame.
pub const LINK_EXERCISE_BYTES: usize = if cfg!(sim) { 2 << 10 } else { 16 << 10 };
/// How often a node sends the message of [`LINK_EXERCISE_BYTES`] to each peer.
pub const LINK_EXERCISE_INTERVAL: Duration = Duration::from_secs(2);
/// The time for which a circuit breaker stays open before a probe.
pub const BREAKER_BACKOFF: Backoff = Backoff::new(
    Duration::from_secs(1),
    Duration::from_secs(if cfg!(sim) { 8 } else { 30 }),
);
/// A circuit breaker forgets the failures of a part that has had none for this long.
pub const BREAKER_MEMORY: Duration = Duration::from_secs(if cfg!(sim) { 30 } else { 120 });

/// Largest body of a record, bytes.
pub const MAX_RECORD_BODY_BYTES: usize = 256 << 10;
/// Largest group commit, bytes.
pub const MAX_BATCH_BYTES: usize = if cfg!(sim) { 512 << 10 } else { 1 << 20 };
/// Writers wait while more than this many bytes are queued for group commit on one core.
pub const MAX_QUEUED_BYTES: usize = if cfg!(sim) { 512 << 10 } else { 8 << 20 };
/// Maximum number of blobs that one delete record lists.
pub const MAX_DELETES_PER_RECORD: usize = if cfg!(sim) { 3 } else { 4096 };
/// Maximum number of extents published by one call.
pub const MAX_PUBLISH: usize = MAX_EXTENTS;

/// Length of a store's first log segment, and the first step in which its extent segments grow, bytes. Both double with
/// use.
pub const FIRST_GROWTH_BYTES: u64 = (PIECE_BLOCKS * BLOCK_BYTES) as u64;
/// The length of a log segment, and each growth step of an extent segment, is at most the drive's size divided by this.
pub const GROWTH_DIVISOR: u64 = 64;
/// Largest length of a log segment, bytes.
pub const LOG_SEGMENT_BYTES: u64 = if cfg!(sim) { 2 << 20 } else { 64 << 20 };
/// Length of an extent segment, bytes.
pub const EXTENT_SEGMENT_BYTES: u64 = if cfg!(sim) { 8 << 20 } else { 1 << 30 };
/// Largest step in which an extent segment grows, bytes.
pub const EXTENT_GROWTH_BYTES: u64 = EXTENT_BYTES;
/// Size of one write when a segment is zero-filled ahead of use, bytes. Each step of a client's write may have to wait
/// at the disk for one such write. With 1 MiB, a single PUT took 4.5 ms during zero-filling, instead of 0.5 ms.
pub const ZERO_FILL_BYTES: usize = 256 << 10;
/// Size of one read or write of a segment's footer, or of a summary, bytes.
pub const FOOTER_PIECE_BYTES: usize = 1 << 20;
/// New log segments are not zero-filled while group commits have at least this average size, bytes.
pub const LARGE_BATCH_BYTES: u64 = if cfg!(sim) { 16 << 10 } else { 64 << 10 };
/// The size at which a summary of log segments is full, and is no longer merged, bytes. A hard drive reads this much in
/// the time of three seeks.
pub const FULL_SUMMARY_BYTES: u64 = if cfg!(sim) { 8 << 10 } else { 8 << 20 };
/// A store's newest summary is rewritten once that summary and the log segments that were sealed after it add up to
/// this many files.
pub const PIECES_PER_SUMMARY: usize = if cfg!(sim) { 2 } else { 8 };
/// Number of freed log segments that are kept for reuse. Any others are removed.
pub const FREE_LOG_SEGMENTS: usize = 4;
/// Freed extent space that stays allocated on disk for reuse, bytes. Holes are punched in the rest.
pub const KEPT_FREE_EXTENT_BYTES: u64 = if cfg!(sim) { 2 << 20 } else { 512 << 20 };
/// Free space of a file system that is reserved for deletes and metadata, and that new data may not use, bytes. A small
/// file system has a smaller reserve.
pub const RESERVE_BYTES: u64 = if cfg!(sim) { 4 << 20 } else { 256 << 20 };
/// The reserve of a small file system is its size divided by this, instead of [`RESERVE_BYTES`].
pub const RESERVE_DIVISOR: u64 = 3;
/// The reserve of the smallest file systems, bytes.
pub const MIN_RESERVE_BYTES: u64 = if cfg!(sim) { RESERVE_BYTES } else { 16 << 20 };
/// A drive with less room than this counts as full, bytes. Any small blob fits into this much room.
pub const LEAST_ROOM_BYTES: u64 = MAX_RECORD_BODY_BYTES as u64;
/// If the cluster has several drives, clients must leave a drive's capacity divided by this free, in addition to the
/// reserve. This *headroom* is for repair and drains.
pub const REPAIR_HEADROOM_DIVISOR: u64 = 100;
/// Upper limit of a drive's headroom for repair and drains, bytes.
pub const REPAIR_HEADROOM_MAX_BYTES: u64 = 8 << 30;
/// The number of segment files that a drive may keep open, however many drives share the node's limit.
pub const MIN_OPEN_FILES: usize = if cfg!(sim) { 2 } else { 8 };
/// How many times a running node can open a drive, new or remounted, before it needs a restart.
pub const DRIVE_SLOTS: usize = if cfg!(sim) { 16 } else { 512 };
/// The number of segment files that a node keeps open, unless it derives the number from its limit on file descriptors.
pub const DEFAULT_OPEN_FILES: usize = if cfg!(sim) { 8 } else { 256 };
/// How often each store, and the Raft log, checks that its files still exist.
pub const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of damaged locations that a report lists; all of them are counted.
pub const MAX_REPORTED_DAMAGE: usize = 1000;

/// Maximum number of signed chunks that may end in bytes not yet hashed.
pub const MAX_CHUNK_ENDS: usize = if cfg!(sim) { 3 } else { 64 };
/// Number of hash tables in the index of a core.
pub const INDEX_TABLES: usize = if cfg!(sim) { 1 } else { 64 };
/// The cache's admission filter remembers one recent read per this many bytes of cache.
pub const CACHE_BYTES_PER_FILTER_SLOT: usize = 4 << 10;
/// A long read enters the cache if it is repeated soon enough: before long reads have covered the cache's size divided
/// by this.
pub const CACHE_LONG_READS_DIVISOR: usize = 4;
/// Maximum number of data ids in one request to another node.
pub const IDS_PER_REQUEST: usize = if cfg!(sim) { 2 } else { 500 };
/// Maximum number of blocks of one shard in a step of a rebuild or a scrub; a power of two.
pub const REBUILD_BLOCKS: usize = if cfg!(sim) { 2 } else { PIECE_BLOCKS };
/// Longest read that covers several neighbouring shards, for the scrub and for moving shards in disk order, bytes.
pub const SPAN_READ_BYTES: usize = REBUILD_BLOCKS * BLOCK_BYTES;
/// Maximum number of steps that the rebuild of one shard reads at the same time.
pub const REBUILD_STEPS_IN_FLIGHT: usize = 3;
/// Maximum number of shards from peers that are tracked until a command references them. Orphans among any further
/// shards are found only by an inventory.
pub const MAX_ARRIVALS: usize = if cfg!(sim) { 64 } else { 1 << 19 };
/// Maximum number of shards of one drive that wait for verification after a failed read.
pub const MAX_SUSPECTS: usize = 10_000;
/// Number of orphans that are deleted per batch.
pub const ORPHANS_PER_BATCH: usize = 1000;

const _: () = assert!(BLOCK_BYTES == 65_536);
const _: () = assert!(
    EXTENT_BLOCKS.is_multiple_of(PIECE_BLOCKS) && PIECE_BLOCKS.is_multiple_of(SLICE_BLOCKS)
);
// A body of unknown size can still be stored as a small blob while it fits its first buffer, which is one slice.
const _: () = assert!(SMALL_BLOB_BYTES < SLICE_PAYLOAD_BYTES);
const _: () = assert!(COPY_CONCURRENCY * 3 * PIECE_BLOCKS * BLOCK_BYTES <= BODY_BUDGET_BYTES / 2);
// A small copy reads three blocks and writes one record.
const _: () = assert!(
    SMALL_COPY_CONCURRENCY * (4 * BLOCK_BYTES + MAX_RECORD_BODY_BYTES) <= BODY_BUDGET_BYTES / 2
);
// A simulated node has room for fewer uploads.
const WIDE_UPLOADS: usize = if cfg!(sim) { 1 } else { 8 };
const _: () = assert!(
    (WRITES_IN_FLIGHT + 1) * PIECE_BLOCKS * BLOCK_BYTES * WIDE_UPLOADS <= BODY_BUDGET_BYTES
);
const _: () = assert!(
    2 * SMALL_BLOB_BYTES < SMALL_RESERVE_BYTES && SMALL_RESERVE_BYTES < BODY_BUDGET_BYTES / 4
);
const _: () = assert!(SMALL_BLOB_BYTES + 3 * BLOCK_TRAILER_BYTES <= MAX_RECORD_BODY_BYTES);
const _: () = assert!(MAX_RECORD_BODY_BYTES * 2 <= MAX_BATCH_BYTES);
const _: () = assert!(MAX_DELETES_PER_RECORD * 24 <= MAX_RECORD_BODY_BYTES);
const _: () = assert!(MAX_BATCH_BYTES as u64 * 4 <= LOG_SEGMENT_BYTES);
const _: () = assert!(EXTENT_BYTES <= EXTENT_SEGMENT_BYTES);
const _: () = assert!(RESERVE_BYTES >= EXTENT_GROWTH_BYTES && RESERVE_BYTES >= LOG_SEGMENT_BYTES);
// Offsets are stored as u32 in units of 8 bytes.
const _: () = assert!(EXTENT_SEGMENT_BYTES <= 8 << 32 && LOG_SEGMENT_BYTES <= 8 << 32);
// A small shard travels in one message.
const _: () =
    assert!(SMALL_SHARD_BYTES < LINK_SHARE_BYTES && SMALL_SHARD_BYTES <= MAX_RECORD_BODY_BYTES);
const _: () = assert!(MAX_RECORD_BODY_BYTES <= LINK_BULK_BYTES);
const _: () = assert!(SPAN_READ_BYTES <= LINK_BULK_BYTES && IDS_PER_REQUEST <= LOCATED_PARTS);
