//! Estimates the progress of a scan, and when it will finish. Only reports depend on the estimate.
//!
//! The totals come from a separate listing that runs alongside the scan. The bucket's usage counters cannot provide
//! them, because they do not account for a rule's prefix, delete markers or the scan's range. Each new owner of the
//! consumer lists again, so that work that it repeats after the previous owner is not counted twice.

use std::time::Duration;

use engine::io::{now, sleep, unix_ms, yield_if_needed};
use futures_lite::future;
use raft::state::generation::ESTIMATE_GENERATION;
use raft::state::record::{Scan, ScanEstimate, TargetServer, VersionCount, VersionSummary};

use super::Replicator;
use super::scan::Purpose;
use crate::changes::worker::{Forever, Stop};
use crate::limits::SCANNED_COPY_CONCURRENCY;
use crate::text::eta_seconds;

/// The time between two estimates.
const INTERVAL: Duration = Duration::from_secs(1);
/// The requests for one version are assumed to take as long as transferring this many bytes.
const VERSION_OVERHEAD_BYTES: u64 = 32 << 10;

pub(super) fn count<'a>(
    versions: impl ExactSizeIterator<Item = &'a VersionSummary>,
) -> VersionCount {
    VersionCount {
        versions: versions.len() as u64,
        bytes: versions.map(|version| version.size).sum(),
    }
}

/// Estimates the seconds needed for `left`, given that `handled` took `elapsed`. `bandwidth` is the limit in bytes per
/// second, or 0 for no limit. Returns `None` if there is no basis for an estimate yet.
fn seconds_left(
    left: VersionCount,
    handled: VersionCount,
    elapsed: Duration,
    bandwidth: u64,
) -> Option<u64> {
    let work = |count: VersionCount| count.bytes + count.versions * VERSION_OVERHEAD_BYTES;
    let per_second = |amount: u64| amount as f64 / elapsed.as_secs_f64();

    // A scan can be faster than the limit if the replica already has the versions.
    let limit = (bandwidth > 0).then(|| per_second(handled.bytes).max(bandwidth as f64));
    let at_the_limit = limit.and_then(|limit| eta_seconds(left.bytes, limit));

    // A copy is counted only when it finishes, so the measured rate means little while more work is in progress than
    // has finished. Until then, estimate from the bandwidth limit alone, and only if the work in progress takes more
    // than a second at that limit.
    let under_way = work(left) / (left.versions / SCANNED_COPY_CONCURRENCY as u64).max(1);
    if work(handled) < under_way {
        if under_way <= bandwidth {
            return None;
        }
        return at_the_limit;
    }
    at_the_limit.max(eta_seconds(work(left), per_second(work(handled))))
}

impl Replicator {
    /// Keeps the estimate up to date whenever there is a scan.
    pub(super) async fn keep_estimating(&self) -> Forever {
        loop {
            let number = self.scans.number();
            let estimate = async {
                if let Some(scan) = self.worker.progress(|progress| progress.scan.clone()) {
                    self.estimate(scan).await?;
                }
                future::pending().await
            };
            let begins_anew = async {
                self.scans.wait_for_next(number).await;
                Ok(())
            };
            future::or(begins_anew, estimate).await?;
        }
    }

    /// Publishes estimates for a scan until the scan finishes. This node continues the scan from its `after_key`.
    async fn estimate(&self, scan: Scan) -> Result<(), Stop> {
        let worker = &self.worker;
        if let Some(inherited) = worker.progress(|progress| progress.estimate) {
            self.publish(Some(ScanEstimate {
                end_ms: None,
                ..inherited
            }));
            // Wait until the replica works before listing the bucket. During an outage the nodes take turns as owner,
            // and each of them would otherwise list it again.
            self.connection().await;
        }

        let (earlier, total) = self.count_range(&scan).await?;
        let mut estimate = ScanEstimate::default();
        // The rate is measured from this point. The measurement restarts after an outage or a change of the target.
        let mut start = (now(), self.scans.handled.get());
        let mut revision = worker.target_revision();
        while worker.progress(|progress| progress.scan.is_some()) {
            let (target, _) = worker.client()?;
            let handled = self.scans.handled.get();
            let done = earlier + handled;
            let left = total - done;

            let is_failing = worker.progress(|progress| progress.outage.is_some());
            if is_failing || revision != Some(target.revision) {
                start = (now(), handled);
                revision = Some(target.revision);
                estimate.end_ms = None;
            } else if done != estimate.done || estimate.end_ms.is_none() {
                let bandwidth = match &target.server {
                    Some(TargetServer::S3(server)) => server.bandwidth,
                    _ => 0,
                };
                let (started_at, at_start) = start;
                let seconds =
                    seconds_left(left, handled - at_start, started_at.elapsed(), bandwidth);
                estimate.end_ms =
                    seconds.map(|seconds| unix_ms().saturating_add(seconds.saturating_mul(1000)));
            }

            estimate.done = done;
            // The scan may have copied versions that were deleted before they were counted.
            estimate.total = done + left;
            self.publish(Some(estimate));
            sleep(INTERVAL).await;
        }

        self.publish(None);
        Ok(())
    }

    /// Counts a scan's versions. Returns the count up to its `after_key`, and the total.
    async fn count_range(&self, scan: &Scan) -> Result<(VersionCount, VersionCount), Stop> {
        let range = Scan {
            after_key: String::new(),
            ..scan.clone()
        };
        let mut earlier = VersionCount::default();
        let mut total = VersionCount::default();
        let mut after = String::new();

        loop {
            let (keys, is_last) = self.read_keys(after.clone()).await?;
            for (key, versions) in keys {
                let selected = self.select(&range, Purpose::Copy, &key, &versions);
                total = total + count(selected.iter().map(|original| &original.version));
                if key <= scan.after_key {
                    earlier = total;
                }
                after = key;
                yield_if_needed().await;
            }
            if is_last {
                return Ok((earlier, total));
            }
        }
    }

    fn publish(&self, estimate: Option<ScanEstimate>) {
        let worker = &self.worker;
        if worker.metadata().generation() >= ESTIMATE_GENERATION
            && worker.progress(|progress| progress.estimate != estimate)
        {
            worker.update(|progress| progress.estimate = estimate);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn after_ten_seconds(left: (u64, u64), handled: (u64, u64), bandwidth: u64) -> Option<u64> {
        let count = |(versions, bytes)| VersionCount { versions, bytes };
        let elapsed = Duration::from_secs(10);
        seconds_left(count(left), count(handled), elapsed, bandwidth)
    }

    #[test]
    fn the_time_left_follows_the_pace_even_of_empty_versions() {
        assert_eq!(
            after_ten_seconds((300, 300 * MIB), (100, 100 * MIB), 0),
            Some(30)
        );
        assert_eq!(after_ten_seconds((500, 0), (100, 0), MIB), Some(50));
    }

    #[test]
    fn before_the_pace_is_known_only_a_limit_that_will_be_felt_gives_a_time() {
        assert_eq!(after_ten_seconds((64, 64 * MIB), (1, MIB), 0), None);
        assert_eq!(after_ten_seconds((64, 64 * MIB), (1, MIB), MIB), Some(64));
        assert_eq!(after_ten_seconds((9000, 9000), (0, 0), MIB), None);
    }

    #[test]
    fn the_limit_bounds_the_time_unless_the_replica_has_the_versions_already() {
        assert_eq!(
            after_ten_seconds((600, 600 * MIB), (9000, 9000), MIB),
            Some(600)
        );
        assert_eq!(
            after_ten_seconds((10, 1000 * MIB), (10, 1000 * MIB), MIB),
            Some(10)
        );
    }
}
