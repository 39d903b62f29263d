//! The main limits and timeouts of the S3 front end. A limit that concerns only one parser, such as the size of a
//! request head, is defined with that parser. The protocol's limits are AWS's ("Amazon S3 quotas", "Multipart upload
//! limits").

use std::time::Duration;

/// A connection that has sent no byte of its next request for this long is closed.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The time limit from the first byte of a head to its last.
pub const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
/// How long an idle connection keeps its boxed request future before freeing it.
pub const KEEP_STATE: Duration = Duration::from_secs(2);
/// A connection is closed if its request body or response makes no progress for this long.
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
/// The maximum number of connections on one core. It is lower if the limit on open files is low.
pub const CONNECTIONS_PER_CORE: usize = 16_384;
/// The maximum number of a core's connection slots that are reserved for evicted connections that have not closed yet.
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
/// A body of up to this many bytes reserves no quota, and is checked against its quotas only when it is committed. The
/// limits on requests bound the number of such bodies.
pub const UNRESERVED_BYTES_MAX: u64 = if cfg!(sim) { 2 << 10 } else { 1 << 20 };
/// Under each quota, a node admits concurrent uploads of at least this many bytes, even if the quota is smaller. This
/// lets a client send several parts in parallel.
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
/// Largest XML body of a DeleteObjects, in bytes. Without escaping, 1,000 keys of 1,024 bytes take half of this limit.
/// Escaped keys could exceed the limit in theory, but do not come close in practice.
pub const DELETE_XML_BYTES_MAX: usize = 2 << 20;
/// The most objects of a DeleteObjects.
pub const DELETE_OBJECTS_MAX: usize = 1000;

/// How many blobs of one object have their shards located at the same time.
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
/// Rejecting a request wastes the body that its client has already sent. For each this many bytes of body, a request
/// may therefore wait another [`QUEUE_DELAY_MAX`] for admission.
pub const BODY_BYTES_PER_QUEUE_DELAY: u64 = 64 << 10;
/// A request that has waited this long for admission is rejected.
pub const QUEUE_DELAY_MAX: Duration = Duration::from_millis(if cfg!(test) { 10 } else { 1000 });
/// A request that has waited this long for its first turn on the core is rejected.
pub const TURN_DELAY_MAX: Duration = Duration::from_secs(1);
/// The maximum number of metadata scans that the requests of one core have in flight. All cores share the scanning
/// threads, so this limit bounds the queue that one access key can put in front of the others.
///
/// Each scan may hold the memory of a page, so a small memory budget lowers the limit, down to [`SCANS_IN_FLIGHT_MIN`].
pub const SCANS_IN_FLIGHT: usize = 8;
/// The limit on scans in flight with the smallest memory budget.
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
/// The maximum total size of the long XML bodies that the requests of one core hold, in bytes, when the memory budget
/// has its full size. Their buffers take up to twice as much memory. The replies that these requests reserve have a
/// separate limit of the same size.
pub const DOCUMENT_BYTES_IN_FLIGHT: usize = engine::limits::BODY_BUDGET_BYTES / 8;
/// The maximum total size of the Raft commands that the requests of one core have in flight, in bytes. This limit
/// bounds the backlog that one access key can put in front of the others, in the Raft log and in apply.
pub const COMMAND_BYTES_IN_FLIGHT: usize = 2 << 20;
/// Every command counts as at least this many bytes, so at most 1,024 are in flight. That is more
/// than the small commands of all requests in progress, so only large commands and DeleteObjects
/// wait.
pub const COMMAND_BYTES_MIN: usize = 2 << 10;
/// Each command of a DeleteObjects counts as at least this many bytes, so that an access key can have no more of these
/// commands in flight than it can have PUTs.
pub const LISTED_DELETE_BYTES_MIN: usize = COMMAND_BYTES_IN_FLIGHT / WORKING_REQUESTS;
/// A command that completes or aborts an upload counts as at least this many bytes, because it may delete 10,000 parts
/// that it does not list. This limits the work that an access key can queue before its [debt](raft::consensus::debts)
/// is known.
pub const END_OF_UPLOAD_BYTES_MIN: usize = COMMAND_BYTES_IN_FLIGHT / 16;
/// The maximum number of lookups that the requests of one core have in flight. A lookup reads a version by its id, or
/// in a point-in-time view. No cache serves these reads, and each may load 10,000 rows on a thread that all access keys
/// share.
pub const LOOKUPS_IN_FLIGHT: usize = 16;

/// The maximum number of buckets, and of access keys, whose traffic a core counts by name within one second. There is
/// room for all keys of a cluster.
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

/// The throttle of the S3 port. The simulator has a far larger burst, because its clients share an address and a short
/// secret, and expect an immediate error for each wrong signature.
pub const S3_THROTTLE: ThrottleLimits = ThrottleLimits {
    burst: if cfg!(sim) { 1_000_000 } else { 100 },
    interval: Duration::from_millis(200),
    further_wait_max: Duration::from_secs(2),
    wait_max: Duration::from_secs(6),
};
/// An attempt that a throttle rejects is answered after this long, which slows down a client that retries immediately.
pub const THROTTLED_DELAY: Duration = Duration::from_secs(1);
/// The maximum number of ListenBucketNotification requests on one core. They are shared fairly between access keys.
pub const LISTENERS: usize = 128;
/// A bucket's changes are logged for this long after a listener has renewed its lease. The listener renews the lease
/// when half of this time has passed.
pub const LISTEN_LEASE: Duration = Duration::from_secs(if cfg!(sim) { 30 } else { 300 });
