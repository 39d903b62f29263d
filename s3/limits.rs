//! Every limit of the S3 front end, in one place. The protocol's limits are AWS's ("Amazon S3
//! quotas", "Multipart upload limits").

use std::time::Duration;

/// A connection that has sent no byte of its next request for this long is closed.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The time limit from the first byte of a head to its last.
pub const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
/// How long an idle connection keeps its boxed request future before freeing it.
pub const KEEP_STATE: Duration = Duration::from_secs(2);
/// A body or response that makes no progress for this long ends its connection.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The minimum transfer rate of a request or response body; a slower client is disconnected. The
/// rate is measured over all the time spent waiting for the client, and [`STALL_TIMEOUT`] is
/// allowed on top. Unit tests use a higher rate to run quickly.
pub const BODY_BYTES_PER_SECOND: u64 = if cfg!(test) { 1 << 20 } else { 1024 };
/// The response to a long copy begins after this time, before the work is done. Unit tests do not
/// wait.
pub const DEFERRED_AFTER: Duration = Duration::from_millis(if cfg!(test) {
    0
} else if cfg!(sim) {
    200
} else {
    5000
});
/// The interval at which such a response sends white space as a keepalive.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(if cfg!(test) {
    1
} else if cfg!(sim) {
    100
} else {
    5000
});
/// How long a copy waits for a copy permit.
pub const COPY_QUEUE_TIMEOUT: Duration = Duration::from_secs(300);
/// The time limit of a TLS handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest PROXY header, in bytes; the specification itself advises to stay below 536.
pub const PROXY_HEADER_BYTES_MAX: usize = 1024;
/// The time limit from the first byte of a PROXY header to its last.
pub const PROXY_HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// How many entries of `X-Forwarded-For` are read, counted from the last.
pub const PROXY_HOPS_MAX: usize = 32;
/// The most connections that one core holds; fewer if the limit on open files is low.
pub const CONNECTIONS_PER_CORE: usize = 16_384;
/// The most of those that are set aside for evicted connections that have yet to close.
pub const CLOSING_CONNECTIONS: usize = 64;
/// The capacity of a core's inbox for connections that other cores hand over.
pub const HANDED_CONNECTIONS: usize = 256;
/// The most bytes of an unwanted body that are read so that the connection can be reused; if more
/// are left, the connection is closed.
pub const DISCARD_BYTES: u64 = 256 << 10;
/// The most bytes read after the last response, so that a reset does not destroy it.
pub const LINGER_BYTES: usize = 16 << 20;
/// How long input is read after the last response: see [`LINGER_BYTES`].
pub const LINGER: Duration = Duration::from_secs(5);

/// Largest body of one PUT or one part, in bytes.
pub const OBJECT_PUT_BYTES_MAX: u64 = 5 << 30;
/// A body of up to this size is checked against its quotas only at its commit, bytes. The limits on requests bound how many
/// there are.
pub const UNRESERVED_BYTES_MAX: u64 = if cfg!(sim) { 2 << 10 } else { 1 << 20 };
/// Even under a smaller quota, a node receives this many bytes at once, so that a client can send several parts in parallel.
pub const UPLOADING_BYTES_MIN: u64 = 64 << 20;
/// Smallest part except the last, in bytes.
pub const PART_BYTES_MIN: u64 = raft::limits::MIN_PART_BYTES;
/// Highest part number.
pub const PART_NUMBER_MAX: u32 = raft::state::key::MAX_PART_NUMBER;
/// The most entries of one page of a list.
pub const LIST_KEYS_MAX: u32 = 1000;
/// Largest XML body, in bytes: 10,000 parts with checksums fit.
pub const XML_BODY_BYTES_MAX: usize = 4 << 20;
/// Largest XML body of a setting, in bytes: the tags of a bucket take up to 80 KiB.
pub const SETTING_XML_BYTES_MAX: usize = 128 << 10;
/// Largest XML body of a DeleteObjects, in bytes. Unescaped, 1,000 keys of 1,024 bytes take half of
/// it; escaping could exceed it in theory, but does not come close in practice.
pub const DELETE_XML_BYTES_MAX: usize = 2 << 20;
/// The most objects of a DeleteObjects.
pub const DELETE_OBJECTS_MAX: usize = 1000;

/// How many blobs of one object are located at the same time.
pub const LOCATE_CONCURRENCY: usize = if cfg!(sim) { 1 } else { 32 };
/// A larger reply body is charged to the memory budget while it is sent. Smaller ones fit the
/// connection's own allowance.
pub const UNCHARGED_REPLY_BYTES: usize = if cfg!(sim) {
    1 << 10
} else {
    engine::limits::FREE_INPUT_BYTES
};
/// The number of concurrent deletes per DeleteObjects request: enough to share group commits.
pub const DELETE_CONCURRENCY: usize = if cfg!(sim) { 2 } else { 128 };
/// The number of requests of one class that a core works on at the same time. Fewer requests
/// already saturate the disks and the group commits, so requests queue only under overload.
pub const WORKING_REQUESTS: usize = if cfg!(sim) { 16 } else { 256 };
/// A request may wait another [`QUEUE_DELAY_MAX`] for each this many bytes that its refusal would waste.
pub const BODY_BYTES_PER_QUEUE_DELAY: u64 = 64 << 10;
/// A request that has waited this long for admission is refused.
pub const QUEUE_DELAY_MAX: Duration = Duration::from_millis(if cfg!(test) { 10 } else { 1000 });
/// A request that has waited this long for its first turn on the core is refused.
pub const TURN_DELAY_MAX: Duration = Duration::from_secs(1);
/// The scans of the metadata that the requests of one core have in flight. All cores share the
/// scanning threads, so this limit bounds the queue that one key can put in front of the others.
/// Each may hold the memory of a page, so a small memory budget lowers it, down to the next limit.
pub const SCANS_IN_FLIGHT: usize = 8;
/// The same limit with the smallest memory budget.
pub const SCANS_IN_FLIGHT_MIN: usize = 2;
/// The memory that a listing reserves for its page, in bytes. The simulator's pages are short.
pub const LISTED_PAGE_BYTES: usize = if cfg!(sim) {
    16 << 10
} else {
    raft::limits::PAGE_BYTES_MAX
};
/// The most memory that one entry of a page takes, in bytes.
pub const LISTED_RECORD_BYTES_MAX: usize = 48 << 10;
/// The memory that a listing reserves for each entry of its document before it knows the keys, in
/// bytes.
pub const LISTED_DOCUMENT_BYTES: usize = if cfg!(sim) { 32 } else { 1152 };
/// The bytes of the long XML bodies that the requests of one core hold, at the full size of the
/// memory budget. Their buffers take up to twice as much. The replies that these requests reserve
/// have the same limit.
pub const DOCUMENT_BYTES_IN_FLIGHT: usize = engine::limits::BODY_BUDGET_BYTES / 8;
/// The bytes of the commands that the requests of one core have in flight. This limit bounds the
/// backlog that one key can put in front of the others, in the Raft log and in apply.
pub const COMMAND_BYTES_IN_FLIGHT: usize = 2 << 20;
/// Every command counts as at least this many bytes, so at most 1,024 are in flight. That is more
/// than the small commands of all requests in progress, so only large commands and DeleteObjects
/// wait.
pub const COMMAND_BYTES_MIN: usize = 2 << 10;
/// A command of a DeleteObjects counts as at least this many bytes, so that a key can have no more
/// of them in flight than of PUTs.
pub const LISTED_DELETE_BYTES_MIN: usize = COMMAND_BYTES_IN_FLIGHT / WORKING_REQUESTS;
/// A command that ends an upload counts as at least this many bytes, because it may delete 10,000 parts that it does not list.
/// That limits the work that a key can queue before its [debt](raft::consensus::debts) is known.
pub const END_OF_UPLOAD_BYTES_MIN: usize = COMMAND_BYTES_IN_FLIGHT / 16;
/// The reads of a version by its id, or in a view, that the requests of one core have in flight. No cache serves them, and each
/// may load 10,000 rows on a thread that all keys share.
pub const LOOKUPS_IN_FLIGHT: usize = 16;

/// The most buckets, and the most keys, whose traffic a core counts by name within a second. All keys of a cluster fit.
pub const TALLY_NAMES_MAX: usize = 14_000;
const _: () = assert!(raft::limits::KEYS_MAX < TALLY_NAMES_MAX);

/// The limits of each queue of a throttle.
#[derive(Clone, Copy)]
pub struct ThrottleLimits {
    /// The number of failures that cause no wait.
    pub burst: u32,
    /// After the burst, one attempt gets its turn in each interval of this length.
    pub interval: Duration,
    /// The longest wait of a client that already has an attempt in the queue.
    pub further_wait_max: Duration,
    /// The longest wait of any other client.
    pub wait_max: Duration,
}

/// The throttle of the S3 port. The simulator's clients share an address and a short secret, and expect the error of each wrong
/// signature at once.
pub const S3_THROTTLE: ThrottleLimits = ThrottleLimits {
    burst: if cfg!(sim) { 1_000_000 } else { 100 },
    interval: Duration::from_millis(200),
    further_wait_max: Duration::from_secs(2),
    wait_max: Duration::from_secs(6),
};
/// An attempt that a throttle refuses is answered after this long, which slows down a client that retries at once.
pub const THROTTLED_DELAY: Duration = Duration::from_secs(1);
/// The number of requests of a core that listen for changes, divided between keys.
pub const LISTENERS: usize = 128;
/// A bucket's changes are logged for this long after a listener's renewal, which is due when half of that has passed.
pub const LISTEN_LEASE: Duration = Duration::from_secs(if cfg!(sim) { 30 } else { 300 });
