//! The metrics of the traffic by bucket and by key.

use s3::service::traffic::Counts;

use super::families::Families;
use crate::telemetry::traffic::Traffic;

/// A counter that exists once by bucket and once by key.
struct Metric {
    /// The name and the help text by bucket.
    by_bucket: (&'static str, &'static str),
    /// The name and the help text by key.
    by_key: (&'static str, &'static str),
    value: fn(&Counts) -> u64,
}

const METRICS: [Metric; 5] = [
    Metric {
        by_bucket: (
            "hamster_bucket_requests_total",
            "Finished requests for the bucket",
        ),
        by_key: (
            "hamster_key_requests_total",
            "Finished requests of the access key",
        ),
        value: |counts| counts.requests,
    },
    Metric {
        by_bucket: (
            "hamster_bucket_client_errors_total",
            "Requests for the bucket that failed with a 4xx error",
        ),
        by_key: (
            "hamster_key_client_errors_total",
            "Requests of the access key that failed with a 4xx error",
        ),
        value: |counts| counts.client_errors,
    },
    Metric {
        by_bucket: (
            "hamster_bucket_server_errors_total",
            "Requests for the bucket that failed with a 5xx error",
        ),
        by_key: (
            "hamster_key_server_errors_total",
            "Requests of the access key that failed with a 5xx error",
        ),
        value: |counts| counts.server_errors,
    },
    Metric {
        by_bucket: (
            "hamster_bucket_received_bytes_total",
            "Request body bytes received for the bucket",
        ),
        by_key: (
            "hamster_key_received_bytes_total",
            "Request body bytes received from the access key",
        ),
        value: |counts| counts.bytes_in,
    },
    Metric {
        by_bucket: (
            "hamster_bucket_sent_bytes_total",
            "Response bytes sent for the bucket, with headers",
        ),
        by_key: (
            "hamster_key_sent_bytes_total",
            "Response bytes sent to the access key, with headers",
        ),
        value: |counts| counts.bytes_out,
    },
];

pub(super) fn gather(out: &mut Families, traffic: &Traffic) {
    let buckets = traffic.buckets.lock().series();
    let keys = traffic.keys.lock().series();

    for metric in &METRICS {
        let mut add = |(name, help), labels: &'static [&str], series: &[(String, Counts)]| {
            let family = out.counter(name, help, labels);
            for (label, counts) in series {
                family.sample(&[label], (metric.value)(counts) as f64);
            }
        };

        add(metric.by_bucket, &["bucket"], &buckets);
        add(metric.by_key, &["key"], &keys);
    }
}
