//! Coverage points: the states that the code marks with `engine::reach!`. A run of many seeds must reach each of them,
//! or that code is untested. `tests/sim/run` checks that this list and the code name the same states.

use std::collections::BTreeMap;

use engine::io::sim::Random;

/// A run of at least this many seeds must reach every state that is not rare.
const MANY_SEEDS: u64 = 2000;
/// A run of at least this many seeds must reach those of them that are not [`INFREQUENT`].
const FEW_SEEDS: u64 = 200;

/// The states that a run of [`MANY_SEEDS`] seeds must reach.
pub const REACHED: &[&str] = &[
    "change-log-overflows",
    "change-log-removed",
    "consumer-taken-over",
    "copy-failed",
    "copy-set-aside",
    "expiry-awaits-replication",
    "failed-copy-succeeds",
    "notification-held",
    "notification-refused",
    "notifications-missed",
    "replica-replaced",
    "replication-resynchronises",
    "save-in-several-commands",
    "save-of-a-former-owner",
    "drive-passed-its-trial",
    "drive-taken-back",
    "upload-leaves-a-straggler",
    "small-shards-stored",
    "metadata-replaced-in-place",
    "gap-split",
    "scan-skips-a-gap",
    "committed-without-a-straggler",
    "early-read-discarded",
    "unconfirmed-caller-checked-again",
    "read-index-requests-overlap",
    "log-segment-only-allocated",
    "prefetched-row-outdated",
    "apply-waits-for-the-store",
    "scan-includes-staged-rows",
    "removed-drive-closed",
    "repair-group-interrupted",
    "quota-exceeded",
    "version-expired",
    "unfilled-segment-removed",
    "extent-file-not-grown-yet",
    "free-segment-found-at-open",
    "log-header-damaged",
    "log-continued-at-open",
    "log-sealed-at-open",
    "prepared-log-kept-at-open",
    "log-loaded-from-its-footer",
    "footer-damaged",
    "page-unreadable-at-open",
    "torn-tail-cut-off",
    "batch-lost-before-a-later-one",
    "batch-damaged-before-a-later-one",
    "batch-failed",
    "log-abandoned",
    "log-sealed",
    "log-sealed-to-the-brim",
    "free-segment-reused",
    "no-space-for-a-log-segment",
    "publish-record-copied",
    "tombstone-copied",
    "delete-failed",
    "overlapping-extents-replayed",
    "older-copy-replayed",
    "space-reclaimed-while-short",
    "dead-log-retired",
    "hole-punched",
    "compaction-begun",
    "compaction-finished",
    "compacted-log-still-read",
    "log-full",
    "no-space-for-an-extent",
    "extents-grow-by-less-than-a-step",
    "hollow-range-backed",
    "extent-segment-grown",
    "extent-segment-created",
    "published-but-not-synced",
    "dead-log-released-by-its-last-reader",
    "orphans-swept",
    "extent-segment-sealed",
    "extent-deleted-while-read",
    "extent-freed-by-its-last-reader",
    "extent-sync-shared",
    "extent-sync-refused-after-one-that-failed",
    "abandoned-extent-written",
    "sealed-extents-refused",
    "open-file-evicted",
    "block-restored",
    "reservation-returned",
    "read-buffer-released",
    "record-located-again",
    "upload-parked",
    "upload-spilled",
    "memory-waited-for",
    "memory-served-after-a-wait",
    "asked-to-shrink",
    "asked-to-end",
    "wal-refused",
    "wal-blank-found",
    "wal-blank-was-used-before",
    "wal-batch-torn",
    "wal-tail-zeroed",
    "wal-failed",
    "wal-waits-for-a-segment",
    "wal-segment-switched",
    "wal-spare-removed",
    "wal-segment-recycled",
    "wal-purged",
    "wal-entry-read-back",
    "start-founds-the-group",
    "start-applies-all-of-the-log",
    "start-with-the-log-purged-to-the-mark",
    "start-with-all-of-the-log-applied",
    "start-applies-the-rest-of-the-log",
    "checkpoint-begun",
    "checkpoint-written",
    "store-rebuilt",
    "metadata-copy-given-up",
    "snapshot",
    "read-waits-for-a-late-core",
    "cache-entry-evicted",
    "hot-blob-served",
    "stale-row-not-cached",
    "reclaim-queue-refilled-from-the-store",
    "blobs-not-reclaimed",
    "condition-failed-at-commit",
    "conditional-write-conflicts",
    "time-kept-from-going-back",
    "command-repeated",
    "part-replaced",
    "part-of-an-ended-upload",
    "complete-repeated",
    "reclaimed-version-resolved-again",
    "complete-of-a-completed-upload",
    "download-broken-off",
    "download-released",
    "client-too-slow",
    "client-ended-for-memory",
    "rest-of-a-body-discarded",
    "request-behind-another",
    "delete-while-a-copy-is-queued",
    "copied-blob-deleted-in-the-meantime",
    "update-won-over-a-read",
    "reply-deferred",
    "keepalive-sent",
    "deferred-reply-ended-in-an-error",
    "outcome-unknown",
    "index-table-grown",
    "index-table-shrunk",
    "compaction-aborted",
    "head-skipped",
    "keys-replaced",
    // Several nodes.
    "copy-written-to-another-drive",
    "earlier-profile-kept",
    "another-copy-read",
    "arrivals-overflow",
    "blob-written-anew",
    "census-checkpoint",
    "commands-forwarded",
    "damaged-blob-found",
    "drive-out-or-back",
    "extent-file-missing",
    "leaving-leader-hands-over",
    "link-broken",
    "link-handed-over",
    "member-out-or-back",
    "ca-phase-completed",
    "membership-changed",
    "resynchronised",
    "most-endangered-repaired-first",
    "orphans-of-a-live-writer",
    "piece-crosses-extents",
    "read-gives-up-on-the-log",
    "read-waits-for-the-log",
    "read-waits-for-a-changed-bucket",
    "read-without-a-leader",
    "reclaimed-for-a-removed-node",
    "repaired-in-vain",
    "row-restored",
    "appends-pipelined",
    "snapshot-chunks-pipelined",
    "scrub-finished",
    "shard-left-out",
    "shard-rebuilt",
    "snapshot-received",
    "space-withheld-for-a-hidden-blob",
    "written-narrower",
    "written-round-a-full-node",
];

/// The states that such a run may miss, grouped by reason.
pub const RARE: &[&str] = &[
    "early-snapshot",
    "client-left-during-its-commit",
    "scrub-skipped-a-shard",
    "shard-keeps-stalling",
    "loss-stated",
    "written-round-a-slow-drive",
    // No request needs a command of a generation after the oldest.
    "command-awaits-the-upgrade",
    // These need one particular fault of a cluster at the right moment.
    "command-cancelled",
    "entry-arrived-after-its-deadline",
    "link-probe-failed",
    "link-slow",
    "read-waits-for-an-overdue-entry",
    "wal-end-lost",
    "written-to-a-skipped-node",
    // Only one seed in hundreds reaches these.
    "blob-on-a-removed-drive",
    "blob-on-one-of-several-nodes",
    "ca-given-up-after-a-removal",
    "purge-waits-for-a-transfer",
    "request-shed",
    "snapshot-transfer-resumed",
    "snapshot-acknowledged-again",
    "download-follows-a-move",
    "unreadable-record-left-behind",
    // These need corruption, which is usually detected elsewhere first.
    "older-batch-at-the-end",
    "extent-outside-its-file",
    "log-ends-before-the-store",
    // A crash or an error has to hit one short moment.
    "last-batch-salvaged",
    "last-log-sealed-at-open",
    "unused-log-retired-at-open",
    "log-segment-not-ready",
    "copy-of-a-record-failed",
    "copy-of-a-tombstone-failed",
    "failed-delete-retried",
    "filling-a-segment-failed",
    "wal-draft-removed",
    "compaction-found-damage",
    "footer-torn",
    "footer-failed",
    "log-retired-again",
    "hollow-range-not-backed",
    "hole-not-punched",
    "wal-header-without-a-batch",
    "wal-second-blank-removed",
    "wal-committed-mark-moved-back",
    // A client or a reader has to race with a compaction in a short window.
    "record-died-before-its-copy",
    "stored-blob-dropped",
    "read-buffer-kept",
    "copy-waits-for-its-turn",
    // Runs store too few blobs at a time, or fill the disk too little.
    "free-segment-removed",
    "wal-waits-for-space",
    "extent-shortened",
    "space-refused",
    "memory-not-served-in-time",
    // The command has to be in the log's queue while the node dies.
    "command-of-an-ended-process",
    // Disks are rarely slow for seconds.
    "client-of-a-deferred-reply-left",
    "a-core-is-behind",
    "first-bucket-tried-again",
    // A member has to propose while it is so far behind that it receives a snapshot.
    "outcome-lost",
    // A write has to fall between a scan of the lifecycle job and its command.
    "changed-before-its-expiry",
    // The clock of a single node does not jump while it has lifecycle rules.
    "lifecycle-paused",
    // No disk is emptied.
    "data-directory-has-forgotten",
    // The only member of a group always leads it.
    "proposal-not-taken",
    "proposal-refused",
    "blob-stored-but-not-proposed",
];

/// The states of [`REACHED`] that fewer than one seed in 20 reaches.
const INFREQUENT: &[&str] = &[
    "asked-to-end",
    "batch-lost-before-a-later-one",
    "blobs-not-reclaimed",
    "change-log-overflows",
    "change-log-removed",
    "client-ended-for-memory",
    "compacted-log-still-read",
    "compaction-aborted",
    "copied-blob-deleted-in-the-meantime",
    "dead-log-released-by-its-last-reader",
    "deferred-reply-ended-in-an-error",
    "delete-failed",
    "delete-while-a-copy-is-queued",
    "download-broken-off",
    "drive-out-or-back",
    "drive-taken-back",
    "earlier-profile-kept",
    "expiry-awaits-replication",
    "extent-file-missing",
    "extent-file-not-grown-yet",
    "extent-sync-refused-after-one-that-failed",
    "extents-grow-by-less-than-a-step",
    "footer-damaged",
    "head-skipped",
    "leaving-leader-hands-over",
    "log-full",
    "log-header-damaged",
    "metadata-replaced-in-place",
    "no-space-for-a-log-segment",
    "no-space-for-an-extent",
    "notifications-missed",
    "older-copy-replayed",
    "piece-crosses-extents",
    "published-but-not-synced",
    "reclaimed-for-a-removed-node",
    "record-located-again",
    "removed-drive-closed",
    "replica-replaced",
    "replication-resynchronises",
    "save-of-a-former-owner",
    "sealed-extents-refused",
    "shard-left-out",
    "space-withheld-for-a-hidden-blob",
    "time-kept-from-going-back",
    "torn-tail-cut-off",
    "unconfirmed-caller-checked-again",
    "upload-leaves-a-straggler",
    "wal-batch-torn",
    "written-round-a-full-node",
];

/// Returns the states that a run of this many seeds must reach.
pub fn expected(seeds: u64) -> impl Iterator<Item = &'static str> {
    REACHED.iter().copied().filter(move |name| {
        let needed = if INFREQUENT.contains(name) {
            MANY_SEEDS
        } else {
            FEW_SEEDS
        };
        seeds >= needed
    })
}

/// States that mark the start of a long operation, which faults and clients can interfere with.
const OPERATION_STARTS: [&str; 8] = [
    "compaction-begun",
    "snapshot",
    "log-sealed",
    "extent-segment-grown",
    "upload-parked",
    "read-waits-for-a-late-core",
    "wal-segment-switched",
    "reply-deferred",
];

/// The state reached when a client receives the acknowledgement of a write.
pub const ACKNOWLEDGED: &str = "write-acknowledged";

/// Draws a state, with a bias towards [`OPERATION_STARTS`].
pub fn draw(random: &mut Random) -> &'static str {
    if random.one_in(3) {
        return OPERATION_STARTS[random.index(OPERATION_STARTS.len())];
    }
    let place = random.index(REACHED.len() + RARE.len());
    REACHED
        .get(place)
        .copied()
        .unwrap_or_else(|| RARE[place - REACHED.len()])
}

/// Adds one seed to the numbers of seeds that have reached each state.
pub fn add(sums: &mut BTreeMap<&'static str, u64>, counts: &BTreeMap<&'static str, u64>) {
    for (name, count) in counts {
        *sums.entry(name).or_default() += u64::from(*count > 0);
    }
}
