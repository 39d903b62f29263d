//! The metrics of the traffic by bucket and by access key.

use s3::service::traffic::Counts;

use super::families::Families;
use super::table::{Subjects, metrics};
use crate::telemetry::traffic::Traffic;

pub(super) fn by_bucket_and_key(out: &mut Families, traffic: &Traffic) {
    let buckets = traffic.buckets.lock().series();
    let keys = traffic.keys.lock().series();

    metrics! { out, &Subjects::one(());
        /// Finished requests for the bucket
        counter hamster_bucket_requests_total[bucket] = |_| each(&buckets, |counts| counts.requests);
        /// Finished requests of the access key
        counter hamster_key_requests_total[key] = |_| each(&keys, |counts| counts.requests);

        /// Requests for the bucket that failed with a 4xx error
        counter hamster_bucket_client_errors_total[bucket] = |_| each(&buckets, |counts| counts.client_errors);
        /// Requests of the access key that failed with a 4xx error
        counter hamster_key_client_errors_total[key] = |_| each(&keys, |counts| counts.client_errors);

        /// Requests for the bucket that failed with a 5xx error
        counter hamster_bucket_server_errors_total[bucket] = |_| each(&buckets, |counts| counts.server_errors);
        /// Requests of the access key that failed with a 5xx error
        counter hamster_key_server_errors_total[key] = |_| each(&keys, |counts| counts.server_errors);

        /// Request body bytes received for the bucket
        counter hamster_bucket_received_bytes_total[bucket] = |_| each(&buckets, |counts| counts.bytes_in);
        /// Request body bytes received from the access key
        counter hamster_key_received_bytes_total[key] = |_| each(&keys, |counts| counts.bytes_in);

        /// Response bytes sent for the bucket, with headers
        counter hamster_bucket_sent_bytes_total[bucket] = |_| each(&buckets, |counts| counts.bytes_out);
        /// Response bytes sent to the access key, with headers
        counter hamster_key_sent_bytes_total[key] = |_| each(&keys, |counts| counts.bytes_out);
    }
}

/// Returns one value of each series, labelled with the name of the series.
fn each(
    series: &[(String, Counts)],
    value: fn(&Counts) -> u64,
) -> impl Iterator<Item = ([&str; 1], u64)> {
    series
        .iter()
        .map(move |(name, counts)| ([name.as_str()], value(counts)))
}
