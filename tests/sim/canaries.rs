//! Checks that the simulator finds the planted bugs. The bugs are the patches in `bugs/`; `tests/sim/run` applies them
//! to a copy of the sources, and checks that they and the lists here name the same bugs.

use std::collections::BTreeMap;
use std::io;
use std::process::{ExitCode, Output};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use crate::runner::{CHUNK, Flags, Timer, chunk, print_line};

/// Those that no seed with one node can find.
const OF_CLUSTERS: &[&str] = &[
    "repair-gives-all-owners-one-record",
    "reclaimed-blob-taken-for-unreachable",
    "shard-deleted-before-the-mirrors-know",
    "hash-ignores-rows",
    "blob-stays-outside-its-class",
    "refused-notification-skipped",
    "dropped-notifications-not-counted",
    "notification-overtakes-a-refused-one",
    "cursor-passes-a-copy-in-flight",
    "overflow-without-a-scan",
    "failed-copy-forgotten",
    "late-copy-stays-current",
    "new-replica-stays-empty",
    "pending-version-expires",
    "removal-of-an-older-version-not-logged",
    "command-in-a-snapshot-counts-as-cancelled",
    "completed-upload-stays-counted",
    "disabled-rule-aborts-uploads",
    "dropped-pair-of-a-changed-key-still-signs",
    "encryption-settings-of-apply-outlive-a-snapshot",
    "expired-null-version-uncovers-an-older-one",
    "later-entry-hides-an-overdue-one",
    "moved-part-stays-in-the-row-cache",
    "recovery-skips-no-incarnations-of-detached-members",
    "second-reencoding-forgets-the-encryption-id",
    "failed-write-proposed-for-ever",
    "leader-ignores-the-deadline",
    "read-passes-an-overdue-entry",
    "paused-leader-trusts-its-lease",
    "leader-stops-without-a-handover",
    "leader-without-a-quorum-blocks-the-election",
    "damaged-log-end-taken-for-torn",
    "bad-link-stays-in-use",
    "acknowledged-one-shard-early",
    "follower-reads-at-once",
    "restarted-leader-leads-on",
    "successor-speaks-for-its-predecessor",
    "written-to-one-of-several-nodes",
    "missing-shard-not-recorded",
    "two-shards-at-one-node",
    "piece-written-beyond-its-extent",
    "blob-swept-before-its-commit",
    "left-out-shard-not-repaired",
    "damage-not-repaired",
    "lease-outlives-the-leader",
    "follower-reads-before-its-cores-know",
    "removed-member-counted",
    "old-shard-kept",
    "hold-waits-for-a-second-channel",
    "hung-disk-takes-writes",
    "hedged-read-abandons-the-first",
    "emptied-founder-founds-again",
    "stale-directory-votes",
    "leader-clock-is-trusted",
    "late-core-serves-a-deleted-bucket",
    "outcome-of-another-command",
    "parts-not-repaired",
    "stalling-shard-never-recorded",
    "loss-ignores-drives-that-are-down",
    "join-lowers-the-profile",
    "replacement-lowers-the-profile",
    "single-copy-acknowledged",
    "inventory-reports-nothing",
    "scrub-skips-parity",
    "tolerance-of-the-profile",
    "moved-blob-stays-in-its-group",
    "moved-shard-kept",
    "removed-with-its-shards",
    "new-command-before-the-upgrade",
    "ca-phase-ends-early",
    "resynchronising-node-votes",
    "key-accepted-without-a-barrier",
    "expiry-by-one-clock",
    "quota-ignores-bytes",
    "straggler-recorded-as-durable",
    "unconfirmed-caller-reads",
    "early-read-of-a-replaced-version-served",
];

/// Whether only seeds with several nodes can find a planted bug.
pub fn needs_a_cluster(canary: &str) -> bool {
    OF_CLUSTERS.contains(&canary)
}

/// The others.
const OF_ANY_SEED: &[&str] = &[
    "refused-copy-frees-its-source",
    "copy-shares-a-retiring-key",
    "completion-drops-other-owners",
    "recount-counts-each-owner",
    "transition-moves-one-owner",
    "copy-onto-itself-frees-its-blob",
    "last-owner-keeps-the-shards",
    "rewind-undoes-a-later-write",
    "incomplete-rewind-holds-no-view",
    "held-view-expires",
    "rewind-deletes-what-it-should-keep",
    "expiry-counts-as-a-client",
    "rewind-skips-the-last-key-of-a-page",
    "drop-deletes-the-first-undo-record",
    "view-read-without-permission",
    "new-key-appears-in-earlier-views",
    "history-expires-early",
    "retained-blob-never-expires",
    "view-seeks-past-its-undo-record",
    "deleted-older-version-leaves-its-views",
    "tags-change-in-earlier-views",
    "rotation-skips-the-history",
    "rewind-drops-tags",
    "checkpoint-not-synced",
    "checkpoint-name-not-synced",
    "mirror-drops-its-checkpoint-first",
    "mirror-purged-past-its-checkpoint",
    "log-purged-up-to-the-newest-checkpoint",
    "summary-omits-tombstones",
    "compaction-drops-tombstones",
    "reclaim-queue-forgotten-at-a-start",
    "free-extents-forgotten-at-a-start",
    "applied-before-it-is-copied",
    "copy-left-behind-is-believed",
    "lost-index-row-not-counted",
    "log-purged-past-the-checkpoints",
    "outdated-log-not-caught-up",
    "hot-blob-by-its-origin",
    "date-never-goes-back",
    "start-after-before-the-token",
    "extents-of-another-blob-freed",
    "received-bytes-do-not-count",
    "checksum-of-the-whole-for-its-beginning",
    "head-of-a-failed-reply-kept",
    "key-trimmed",
    "mark-read-after-the-sync",
    "ack-before-sync",
    "ack-before-commit",
    "sync-skipped-on-switch",
    "extent-not-synced",
    "folder-not-synced",
    "torn-tail-accepted",
    "salt-ignored",
    "index-entry-lost-at-seal",
    "snapshot-without-persist",
    "apply-reads-clock",
    "condition-not-checked-at-commit",
    "range-off-by-one-block",
    "live-blob-reclaimed",
    "live-parts-swept",
    "refused-blob-kept",
    "replaced-part-kept",
    "unlisted-parts-kept",
    "first-blob-released",
    "common-prefix-listed-again",
    "parked-unhashed",
    "spilled-not-read-back",
    "range-of-itself",
    "extent-freed-while-read",
    "cache-not-invalidated",
    "stale-row-kept",
    "reads-do-not-wait",
    "completed-upload-forgotten",
    "modified-goes-back",
    "budget-never-returned",
    "space-never-returned",
    "failed-sync-retried",
    "rest-without-its-front",
    "buffered-rest-forgotten",
    "hang-up-ends-the-body",
    "end-of-head-missed",
    "last-chunk-unverified",
    "url-outlives-its-end",
    "unsigned-trailer-ignored",
    "window-from-the-start",
    "part-of-an-ended-upload-kept",
    "equal-part-kept-twice",
    "part-chosen-by-number",
    "complete-repeated-with-other-parts",
    "other-uploads-of-a-key-skipped",
    "part-after-marker-skipped",
    "part-offset-forgotten",
    "copy-condition-forgotten",
    "coding-lost-with-its-frame",
    "space-between-words-kept",
    "class-copied",
    "algorithm-kept-by-copies",
    "date-counts-beside-a-tag",
    "class-not-listed",
    "modified-rounded-up",
    "new-headers-not-announced",
    "deleted-whatever-it-became",
    "deleted-blob-copied-back",
    "unknown-outcome-taken-for-none",
    "deferred-error-without-end",
    "news-announced-late",
    "gap-hides-a-new-row",
    "outdated-prefetch-applied",
    "scan-skips-staged-rows",
    "staged-delete-not-seen",
    "executed-commands-forgotten",
    "parity-of-another-row",
    "failed-shard-acknowledged",
    "marker-counted-as-an-object",
    "null-replaced-while-versioning-is-on",
    "uncovered-version-not-announced",
    "conflict-overlooked",
    "locks-not-enforced",
    "uploads-get-no-default-retention",
    "nonce-used-twice",
    "block-order-not-bound",
    "keys-of-parts-not-replaced",
];

/// The names of all.
fn all() -> Vec<&'static str> {
    [OF_ANY_SEED, OF_CLUSTERS].concat()
}

/// Parses the name of a planted bug.
pub fn parse_canary(name: &str) -> Result<&'static str, String> {
    all()
        .into_iter()
        .find(|canary| *canary == name)
        .ok_or_else(|| format!("one of {}", all().join(", ")))
}

/// Lines with the name of a planted bug, a space, and the seed that last found it or the unit test that finds it.
const FINDERS: &str = include_str!("bugs/seeds.txt");

/// Returns the seed or the unit test that `bugs/seeds.txt` lists for a planted bug.
fn finder(canary: &str) -> Option<&'static str> {
    for line in FINDERS.lines() {
        let mut words = line.split_whitespace();
        if words.next() == Some(canary) {
            return words.next();
        }
    }
    None
}

/// What became of a planted bug.
enum Hunted {
    /// This seed fails with it.
    Found(u64),
    Missed,
    /// Its time was over before it was found.
    Unfinished,
}

/// Plants each bug and looks for a seed that finds it. Fails unless every bug that is hunted is found.
pub fn hunt_all(first: u64, flags: &Flags) -> ExitCode {
    let timer = Timer::start(flags);
    let mut missed = Vec::new();
    let mut verdicts = BTreeMap::new();
    let mut canaries = all();
    if flags.minutes.is_some() {
        let start = first % canaries.len() as u64;
        canaries.rotate_left(start as usize);
    }
    for canary in canaries
        .into_iter()
        .filter(|canary| flags.canary.is_none_or(|only| only == *canary))
    {
        match find(canary, first, flags, &timer, &mut verdicts) {
            Ok(how) => print_line(&format!("canary {canary}: {how}")),
            Err(why) => {
                print_line(&format!("canary {canary}: {why}"));
                missed.push(canary);
            }
        }
    }
    if missed.is_empty() {
        return ExitCode::SUCCESS;
    }
    print_line(&format!(
        "FAILED: these planted bugs were not found: {}",
        missed.join(", ")
    ));
    ExitCode::FAILURE
}

/// Tries the seed that last found a planted bug, and then the seeds from `first` on. Returns how the bug was found, or
/// why it was not. `tests/sim/run --record` reads the words "found by seed".
fn find(
    canary: &'static str,
    first: u64,
    flags: &Flags,
    timer: &Timer,
    verdicts: &mut BTreeMap<u64, bool>,
) -> Result<String, String> {
    let mut last_seed = None;
    if let Some(word) = finder(canary) {
        match word.parse::<u64>() {
            Ok(seed) => last_seed = Some(seed),
            Err(_) => return Ok(format!("left to the unit test {word}")),
        }
    }
    if timer.is_over() {
        return Err("no time left".to_owned());
    }
    if let Some(seed) = last_seed {
        let hunted = hunt(canary, seed, 1, flags, &timer.for_job());
        if matches!(hunted, Hunted::Found(_)) && passes_without_bugs(seed, flags, verdicts) {
            return Ok(format!("found by seed {seed}, as before"));
        }
    }
    match hunt(canary, first, flags.seeds, flags, &timer.for_job()) {
        Hunted::Found(seed) if passes_without_bugs(seed, flags, verdicts) => {
            let count = seed.wrapping_sub(first) + 1;
            Ok(format!("found by seed {seed}, after {count} seeds"))
        }
        Hunted::Found(seed) => Err(format!("missed: seed {seed} fails without it, too")),
        Hunted::Missed => Err("missed".to_owned()),
        Hunted::Unfinished => Err("not found in its time".to_owned()),
    }
}

/// Whether a seed passes when no bug is planted. A seed that fails anyway has found nothing.
///
/// One seed often finds many bugs, so `verdicts` remembers the answers.
fn passes_without_bugs(seed: u64, flags: &Flags, verdicts: &mut BTreeMap<u64, bool>) -> bool {
    *verdicts.entry(seed).or_insert_with(|| {
        chunk(seed, 1, flags, None)
            .output()
            .is_ok_and(|output| output.status.success())
    })
}

/// Looks for the first seed that finds a planted bug. Processes run few seeds at first, as most bugs are found soon.
fn hunt(canary: &'static str, first: u64, seeds: u64, flags: &Flags, timer: &Timer) -> Hunted {
    let next = Mutex::new(0);
    let found = AtomicU64::new(u64::MAX);
    std::thread::scope(|scope| {
        for _ in 0..flags.jobs.max(1) {
            scope.spawn(|| {
                loop {
                    let (from, count) = {
                        let mut next = next.lock().unwrap_or_else(PoisonError::into_inner);
                        let from: u64 = *next;
                        let count = (1 + from / 4).min(CHUNK).min(seeds - from);
                        *next += count;
                        (from, count)
                    };
                    if count == 0 || from >= found.load(Ordering::Relaxed) || timer.is_over() {
                        return;
                    }
                    let from = first.wrapping_add(from);
                    let mut command = chunk(from, count, flags, Some(canary));
                    if flags.minutes.is_some() {
                        command.arg(format!("--minutes={}", timer.left().as_secs_f64() / 60.0));
                    }
                    if let Some(seed) = first_failed(command.output()) {
                        found.fetch_min(
                            seed.unwrap_or(from).wrapping_sub(first) + 1,
                            Ordering::Relaxed,
                        );
                    }
                }
            });
        }
    });
    match found.into_inner() {
        u64::MAX if timer.is_over() => Hunted::Unfinished,
        u64::MAX => Hunted::Missed,
        count => Hunted::Found(first.wrapping_add(count - 1)),
    }
}

/// The seed that a process reported as failed; `Some(None)` if a seed crashed the process before it reported.
fn first_failed(output: io::Result<Output>) -> Option<Option<u64>> {
    let output = output.ok().filter(|output| !output.status.success())?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let mut failed = text
        .lines()
        .filter_map(|line| line.strip_prefix("seed ")?.split_once(" FAILED"));
    Some(failed.next().and_then(|(seed, _)| seed.parse().ok()))
}
