//! The metrics of the usage and the quotas of buckets, tenants and folders.

use raft::state::record::{PrefixRecord, Usage, UsageRecord};

use super::families::Families;
use super::table::{Subjects, metrics};
use crate::telemetry::stats::HistoryStats;

pub(super) fn buckets(out: &mut Families, buckets: &[(String, UsageRecord)]) {
    let buckets = buckets.iter().map(|(name, record)| ([name], record));

    metrics! { out, &Subjects::labelled(&["bucket"], buckets);
        /// Object versions in each of the 100 fullest buckets
        gauge hamster_bucket_objects = |bucket| bucket.usage.objects;
        /// Size of the bucket's object versions, and of the parts of its open uploads
        gauge hamster_bucket_bytes = |bucket| bucket.usage.data_only().charged_bytes();
        /// Delete markers in the bucket
        gauge hamster_bucket_delete_markers = |bucket| metadata_usage(bucket).map(|usage| usage.delete_markers);
        /// Open multipart uploads in the bucket
        gauge hamster_bucket_uploads = |bucket| metadata_usage(bucket).map(|usage| usage.uploads);
        /// Size of the metadata of the bucket's versions, delete markers, uploads and parts
        gauge hamster_bucket_metadata_bytes = |bucket| metadata_usage(bucket).map(|usage| usage.metadata_bytes);

        /// The bucket's limit on the total number of versions, delete markers and open uploads
        gauge hamster_bucket_quota_objects = |bucket| if_limited(bucket.quota.objects);
        /// The bucket's limit in bytes
        gauge hamster_bucket_quota_bytes = |bucket| if_limited(bucket.quota.bytes);
        /// Size of the bucket's history, without redundancy
        gauge hamster_bucket_history_bytes = |bucket| bucket.history.map(|history| history.bytes);
        /// The limit on the size of the bucket's history
        gauge hamster_bucket_history_limit_bytes = |bucket| if_limited(bucket.history?.limit_bytes);
        /// Used fraction of the bucket's quota in bytes or in objects, whichever is higher
        gauge hamster_bucket_quota_used_ratio = |bucket| bucket.quota.used_ratio(bucket.usage);
    }
}

/// Adds the metrics of tenants and folders.
pub(super) fn prefixes(out: &mut Families, prefixes: &[PrefixRecord]) {
    let prefixes = prefixes.iter().map(|record| ([&record.prefix], record));

    metrics! { out, &Subjects::labelled(&["prefix"], prefixes);
        /// Versions, delete markers and open uploads in each of the 1,000 fullest tenants and folders
        gauge hamster_prefix_objects = |record| record.usage.charged_objects();
        /// Size of the prefix's versions and parts, and of its metadata beyond the first MiB
        gauge hamster_prefix_bytes = |record| record.usage.charged_bytes();
        /// Buckets of the tenant
        gauge hamster_prefix_buckets = |record| (!record.prefix.contains('/')).then_some(record.usage.buckets);
        /// Size of the prefix's history
        gauge hamster_prefix_history_bytes = |record| record.usage.history_bytes;

        /// The prefix's limit on the total number of versions, delete markers and open uploads
        gauge hamster_prefix_quota_objects = |record| if_limited(record.quota.objects);
        /// The prefix's limit in bytes
        gauge hamster_prefix_quota_bytes = |record| if_limited(record.quota.bytes);
        /// The tenant's limit on the number of buckets
        gauge hamster_prefix_quota_buckets = |record| if_limited(record.quota.buckets);
        /// The limit on the size of the prefix's history
        gauge hamster_prefix_quota_history_bytes = |record| if_limited(record.quota.history_limit_bytes());
        /// Used fraction of the prefix's quota, for whichever of its limits has the highest fraction
        gauge hamster_prefix_quota_used_ratio = |record| record.quota.used_ratio(record.usage);
    }
}

pub(super) fn histories(out: &mut Families, histories: &[HistoryStats]) {
    metrics! { out, &Subjects::one(histories);
        /// Size of the histories of all buckets, without redundancy
        gauge hamster_history_bytes = |histories| histories.iter().map(|history| history.record.bytes).sum::<u64>();
    }
}

/// Returns a bucket's usage, provided that it includes the bucket's metadata.
fn metadata_usage(record: &UsageRecord) -> Option<Usage> {
    record.is_metadata_counted.then_some(record.usage)
}

/// Returns a limit, or `None` for 0, which means unlimited.
fn if_limited(limit: u64) -> Option<u64> {
    (limit > 0).then_some(limit)
}
