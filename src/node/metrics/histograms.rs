//! Converts the distributions that the cores record into Prometheus histograms, which have a few fixed buckets.

use hdrhistogram::Histogram as Recorded;
use prometheus::proto::{Bucket, Histogram};

/// Upper bounds of the latency buckets, µs.
const LATENCY_BOUNDS_US: [u64; 16] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
    1_000_000, 2_500_000, 5_000_000, 10_000_000,
];
/// Upper bounds of the batch size buckets.
const BATCH_BOUNDS: [u64; 11] = [1, 2, 4, 8, 16, 32, 64, 128, 256, 1024, 4096];

/// Returns a histogram in seconds of latencies that were recorded in microseconds.
pub(super) fn latency(recorded_us: &Recorded<u64>) -> Histogram {
    convert(recorded_us, &LATENCY_BOUNDS_US, 1e6)
}

/// Returns the histogram of records per group commit. `counts[n]` is the number of commits whose size rounds up
/// to 2ⁿ.
pub(super) fn batch_sizes(counts: &[u64]) -> Option<Histogram> {
    let mut recorded = Recorded::new_with_max(1 << counts.len(), 1).ok()?;
    for (power, count) in counts.iter().enumerate() {
        recorded.saturating_record_n(1 << power, *count);
    }
    Some(convert(&recorded, &BATCH_BOUNDS, 1.0))
}

/// Sorts recorded values into buckets. `bounds` are the upper bounds of the buckets, in the recorded unit. `per_unit`
/// is the number of recorded units per base unit, such as 1e6 for microseconds.
fn convert(recorded: &Recorded<u64>, bounds: &[u64], per_unit: f64) -> Histogram {
    let mut counts = vec![0; bounds.len()];
    let mut sum = 0.0;
    for value in recorded.iter_recorded() {
        sum += value.value_iterated_to() as f64 * value.count_at_value() as f64 / per_unit;
        // The precision is limited, so a recorded value stands for a range. Its lower end selects the bucket.
        let low = recorded.lowest_equivalent(value.value_iterated_to());
        if let Some(bucket) = bounds.iter().position(|bound| low <= *bound) {
            counts[bucket] += value.count_at_value();
        }
    }

    // In Prometheus, a bucket includes the counts of all smaller buckets.
    let mut cumulative = 0;
    let buckets = bounds.iter().zip(counts).map(|(bound, count)| {
        cumulative += count;
        let mut bucket = Bucket::default();
        bucket.set_upper_bound(*bound as f64 / per_unit);
        bucket.set_cumulative_count(cumulative);
        bucket
    });

    let mut histogram = Histogram::default();
    histogram.set_bucket(buckets.collect());
    histogram.set_sample_count(recorded.len());
    histogram.set_sample_sum(sum);
    histogram
}
