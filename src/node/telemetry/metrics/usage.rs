//! The metrics of the usage and the quotas of buckets, tenants and folders.

use raft::state::record::{PrefixRecord, Usage, UsageRecord};

use super::families::Families;

/// Adds the metrics of the buckets that have some.
pub(super) fn buckets(out: &mut Families, buckets: &[(String, UsageRecord)]) {
    let mut gauge = |name, help, value: fn(&UsageRecord) -> Option<u64>| {
        let family = out.gauge(name, help, &["bucket"]);
        for (bucket, record) in buckets {
            family.sample_if_known(&[bucket], value(record).map(|value| value as f64));
        }
    };

    gauge(
        "hamster_bucket_objects",
        "Object versions in each of the 100 fullest buckets",
        |record| Some(record.usage.objects),
    );
    gauge(
        "hamster_bucket_bytes",
        "Size of those versions, and of the parts of open uploads",
        |record| Some(record.usage.data_only().charged_bytes()),
    );
    gauge(
        "hamster_bucket_delete_markers",
        "Delete markers in the bucket",
        |record| Some(metadata_usage(record)?.delete_markers),
    );
    gauge(
        "hamster_bucket_uploads",
        "Open multipart uploads in the bucket",
        |record| Some(metadata_usage(record)?.uploads),
    );
    gauge(
        "hamster_bucket_metadata_bytes",
        "Size of the metadata of the bucket's versions, delete markers, uploads and parts",
        |record| Some(metadata_usage(record)?.metadata_bytes),
    );

    gauge(
        "hamster_bucket_quota_objects",
        "The bucket's limit of versions, delete markers and open uploads together",
        |record| if_limited(record.quota.objects),
    );
    gauge(
        "hamster_bucket_quota_bytes",
        "The bucket's limit in bytes",
        |record| if_limited(record.quota.bytes),
    );
    gauge(
        "hamster_bucket_history_bytes",
        "Size of the bucket's history, without redundancy",
        |record| Some(record.history?.bytes),
    );
    gauge(
        "hamster_bucket_history_limit_bytes",
        "The limit of that size",
        |record| if_limited(record.history?.limit_bytes),
    );

    let help = "Used fraction of the bucket's quota in bytes or in objects, whichever is higher";
    let family = out.gauge("hamster_bucket_quota_used_ratio", help, &["bucket"]);
    for (bucket, record) in buckets {
        family.sample_if_known(&[bucket], record.quota.used_ratio(record.usage));
    }
}

/// Adds the metrics of the tenants and folders that have some.
pub(super) fn prefixes(out: &mut Families, prefixes: &[PrefixRecord]) {
    let mut gauge = |name, help, value: fn(&PrefixRecord) -> Option<u64>| {
        let family = out.gauge(name, help, &["prefix"]);
        for record in prefixes {
            family.sample_if_known(&[&record.prefix], value(record).map(|value| value as f64));
        }
    };

    gauge(
        "hamster_prefix_objects",
        "Versions, delete markers and open uploads in each of the 1,000 fullest tenants and folders",
        |record| Some(record.usage.charged_objects()),
    );
    gauge(
        "hamster_prefix_bytes",
        "Size of the prefix's versions and parts, and of its metadata beyond the first MiB",
        |record| Some(record.usage.charged_bytes()),
    );
    gauge(
        "hamster_prefix_buckets",
        "Buckets of the tenant",
        |record| (!record.prefix.contains('/')).then_some(record.usage.buckets),
    );
    gauge(
        "hamster_prefix_history_bytes",
        "Size of the prefix's history",
        |record| Some(record.usage.history_bytes),
    );

    gauge(
        "hamster_prefix_quota_objects",
        "The prefix's limit of versions, delete markers and open uploads together",
        |record| if_limited(record.quota.objects),
    );
    gauge(
        "hamster_prefix_quota_bytes",
        "The prefix's limit in bytes",
        |record| if_limited(record.quota.bytes),
    );
    gauge(
        "hamster_prefix_quota_buckets",
        "The tenant's limit in buckets",
        |record| if_limited(record.quota.buckets),
    );
    gauge(
        "hamster_prefix_quota_history_bytes",
        "The limit of the prefix's history",
        |record| if_limited(record.quota.history_limit_bytes()),
    );

    let help = "Used fraction of the prefix's limit that is nearest";
    let family = out.gauge("hamster_prefix_quota_used_ratio", help, &["prefix"]);
    for record in prefixes {
        family.sample_if_known(&[&record.prefix], record.quota.used_ratio(record.usage));
    }
}

fn metadata_usage(record: &UsageRecord) -> Option<Usage> {
    record.is_metadata_counted.then_some(record.usage)
}

fn if_limited(limit: u64) -> Option<u64> {
    (limit > 0).then_some(limit)
}
