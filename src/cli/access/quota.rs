//! `hamster quota`: shows the usage of buckets, or limits it.

use hamster_node::admin::api::{
    ChangeQuota, ListUsage, QuotaRequest, UsagePage, UsageReport, UsageRequest,
};
use hamster_node::error::Result;
use hamster_node::text::bytes;

use crate::cli::Out;
use crate::cli::cluster::status::page::Page;
use crate::cli::remote::Remote;
use crate::cli::values::{count_or, size_or};

/// The flags of `quota`.
#[derive(clap::Args)]
pub struct Flags {
    #[command(flatten)]
    remote: Remote,
    /// Bucket to show or to limit [default: show all]
    bucket: Option<String>,
    /// Maximum total size of the bucket's versions and uploaded parts, such as 500GiB, or none
    #[arg(long, value_name = "SIZE", requires = "bucket", value_parser = size_or("none"))]
    bytes: Option<u64>,
    /// Maximum number of object versions in the bucket, or none
    #[arg(long, value_name = "COUNT", requires = "bucket", value_parser = count_or("none"))]
    objects: Option<u64>,
}

/// Applies the given limits, and prints the usage.
pub fn run(flags: Flags, out: Out<'_>) -> Result<()> {
    let Flags {
        remote,
        bucket,
        bytes,
        objects,
    } = flags;
    if let Some(bucket) = bucket {
        let report = remote.call::<ChangeQuota>(&QuotaRequest {
            bucket,
            bytes,
            objects,
        })?;
        return remote.print(out, &report, &table(std::slice::from_ref(&report)));
    }
    let listing = all_usage(&remote)?;
    remote.print(out, &listing, &table(&listing.buckets))
}

/// Returns the usage of all pages.
pub(crate) fn all_usage(remote: &Remote) -> Result<UsagePage> {
    let mut listing = UsagePage::default();
    loop {
        let after = listing
            .buckets
            .last()
            .map(|last| last.bucket.clone())
            .unwrap_or_default();
        let page = remote.call::<ListUsage>(&UsageRequest { after })?;
        if page.buckets.is_empty() {
            return Ok(listing);
        }
        listing.buckets.extend(page.buckets);
    }
}

fn row(report: &UsageReport) -> [String; 6] {
    let unknown = if report.is_absent { "-" } else { "?" };
    [
        report.bucket.clone(),
        report
            .objects
            .map_or(unknown.to_owned(), |count| count.to_string()),
        report.bytes.map_or(unknown.to_owned(), bytes),
        report.upload_bytes.map_or(unknown.to_owned(), bytes),
        report
            .quota_objects
            .map_or("none".to_owned(), |count| count.to_string()),
        report.quota_bytes.map_or("none".to_owned(), bytes),
    ]
}

/// Formats the usage and the quotas of buckets.
pub(crate) fn table(reports: &[UsageReport]) -> String {
    let mut page = Page::default();
    page.table(
        [
            "bucket",
            "objects",
            "size",
            "uploads",
            "object quota",
            "size quota",
        ],
        reports.iter().map(row),
    );
    let mut notes = Vec::new();
    if reports
        .iter()
        .any(|report| report.objects.is_none() && !report.is_absent)
    {
        notes.push(
            "? marks a bucket whose usage is still being counted. Its quota applies after that.",
        );
    }
    if reports.iter().any(|report| report.is_absent) {
        notes.push(
            "- marks a name that has no bucket now. Its quota applies to the next bucket of that \
             name.",
        );
    }
    format!("{}{}", page.text.trim_start(), notes.join("\n"))
}
