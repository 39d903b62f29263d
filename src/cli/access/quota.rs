//! `hamster quota`: shows the usage of buckets, tenants and folders, or limits it.

use hamster_node::admin::api::{
    ChangePrefixQuota, ChangeQuota, GetStatus, ListPrefixQuotas, ListUsage, PrefixName,
    PrefixPageRequest, PrefixQuotaRequest, PrefixReport, QuotaRequest, RemovePrefixQuota,
    ShowPrefixQuota, StatusRequest, UsagePage, UsageReport, UsageRequest,
};
use hamster_node::error::{Error, Result};
use hamster_node::text::{bytes, quoted};
use raft::state::generation::QUOTA_GENERATION;

use crate::cli::Out;
use crate::cli::cluster::status::page::Page;
use crate::cli::remote::Remote;
use crate::cli::values::{count_or, size_or};

/// The flags of `quota`.
#[derive(clap::Args)]
pub struct Flags {
    #[command(flatten)]
    remote: Remote,
    /// Bucket, tenant ('alice-*') or folder (home/alice/) to show or to limit [default: show all]
    name: Option<String>,
    /// Maximum total size of versions, uploaded parts and metadata, such as 500GiB, or none
    #[arg(long, value_name = "SIZE", requires = "name", value_parser = size_or("none"))]
    bytes: Option<u64>,
    /// Maximum total number of versions, delete markers and open uploads, or none
    #[arg(long, value_name = "COUNT", requires = "name", value_parser = count_or("none"))]
    objects: Option<u64>,
    /// Maximum number of a tenant's buckets, or none
    #[arg(long, value_name = "COUNT", requires = "name", value_parser = count_or("none"))]
    buckets: Option<u64>,
    /// Maximum size of a tenant's or a folder's history; the value default uses the limit of --bytes
    #[arg(long, value_name = "SIZE", requires = "name", value_parser = size_or("default"))]
    history: Option<u64>,
    /// Remove the limits of a tenant or a folder, and stop tracking its usage
    #[arg(long, requires = "name", conflicts_with_all = ["bytes", "objects", "buckets", "history"])]
    remove: bool,
}

/// Applies the given limits, and prints the usage.
pub fn run(flags: Flags, out: Out<'_>) -> Result<()> {
    match flags.name.clone() {
        None => list(&flags.remote, out),
        Some(name) if name.contains(['*', '/']) => run_for_prefix(&flags, name, out),
        Some(name) => run_for_bucket(&flags, name, out),
    }
}

/// Returns the usage of all buckets.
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

/// Returns the usage of all tenants and folders that are tracked.
pub(crate) fn all_prefixes(remote: &Remote) -> Result<Vec<PrefixReport>> {
    let mut reports: Vec<PrefixReport> = Vec::new();

    // A node of version 0.4 does not know the operation.
    let status = remote.call::<GetStatus>(&StatusRequest { local_only: true })?;
    if status.generation < QUOTA_GENERATION {
        return Ok(reports);
    }

    loop {
        let last = reports.last();
        let after = last.map(|last| last.prefix.clone()).unwrap_or_default();
        let page = remote.call::<ListPrefixQuotas>(&PrefixPageRequest { after })?;
        if page.prefixes.is_empty() {
            return Ok(reports);
        }
        reports.extend(page.prefixes);
    }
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

fn list(remote: &Remote, out: Out<'_>) -> Result<()> {
    let buckets = all_usage(remote)?.buckets;
    let prefixes = all_prefixes(remote)?;

    let mut text = table(&buckets);
    if !prefixes.is_empty() {
        text = format!("{}\n\n{}", text.trim_end(), prefix_table(&prefixes));
    }
    let listing = serde_json::json!({ "buckets": buckets, "prefixes": prefixes });
    remote.print(out, &listing, &text)
}

fn run_for_bucket(flags: &Flags, bucket: String, out: Out<'_>) -> Result<()> {
    let name = quoted(&bucket);
    let advice = if flags.buckets.is_some() {
        Some("--buckets limits a tenant, whose name ends with *, as in 'alice-*'")
    } else if flags.history.is_some() {
        Some("limit its history with `hamster history BUCKET --limit SIZE`")
    } else if flags.remove {
        Some("remove its limits with --bytes none --objects none")
    } else {
        None
    };
    if let Some(advice) = advice {
        return Err(Error::usage(format!("{name} names one bucket: {advice}")));
    }

    let report = flags.remote.call::<ChangeQuota>(&QuotaRequest {
        bucket,
        bytes: flags.bytes,
        objects: flags.objects,
    })?;
    let text = table(std::slice::from_ref(&report));
    flags.remote.print(out, &report, &text)
}

fn run_for_prefix(flags: &Flags, prefix: String, out: Out<'_>) -> Result<()> {
    let remote = &flags.remote;
    let name = PrefixName {
        prefix: prefix.clone(),
    };
    if flags.remove {
        remote.call::<RemovePrefixQuota>(&name)?;
        let text = format!(
            "removed the quota of {prefix}, whose usage is no longer tracked. Writes there are no longer limited by \
             it, including those that a bucket's policy allows"
        );
        return remote.print(out, &serde_json::json!({ "removed": prefix }), &text);
    }

    let request = PrefixQuotaRequest {
        prefix,
        bytes: flags.bytes,
        objects: flags.objects,
        buckets: flags.buckets,
        history_bytes: flags.history,
    };
    let limits = [flags.bytes, flags.objects, flags.buckets, flags.history];
    let mut notes = Vec::new();
    let report = if limits.iter().any(Option::is_some) {
        remote.call::<ChangePrefixQuota>(&request)?
    } else if let Ok(report) = remote.call::<ShowPrefixQuota>(&name) {
        report
    } else {
        // `ShowPrefixQuota` fails if the prefix is not tracked yet, so start tracking it. If the failure had another
        // cause, this call either reports it or changes nothing, so the note must also hold for an existing quota.
        notes.push("Its usage stays tracked until you remove its quota with --remove.".to_owned());
        remote.call::<ChangePrefixQuota>(&request)?
    };

    if let Some((bucket, _)) = report.prefix.split_once('/')
        && report.objects == 0
    {
        let buckets = all_usage(remote)?.buckets;
        if !buckets
            .iter()
            .any(|it| it.bucket == bucket && !it.is_absent)
        {
            notes.push(format!("There is no bucket {bucket} now. The quota applies to the next bucket of that name."));
        }
    }

    let table = prefix_table(std::slice::from_ref(&report));
    notes.insert(0, table.trim_end().to_owned());
    remote.print(out, &report, &notes.join("\n"))
}

fn row(report: &UsageReport) -> [String; 6] {
    let unknown = if report.is_absent { "-" } else { "?" };
    let or_unknown = |text: Option<String>| text.unwrap_or(unknown.to_owned());
    [
        report.bucket.clone(),
        or_unknown(report.objects.map(count)),
        or_unknown(report.bytes.map(bytes)),
        or_unknown(report.upload_bytes.map(bytes)),
        share(report.charged_objects, report.quota_objects, count),
        share(report.charged_bytes, report.quota_bytes, bytes),
    ]
}

fn prefix_table(reports: &[PrefixReport]) -> String {
    let mut page = Page::default();
    page.table(
        [
            "tenant or folder",
            "objects",
            "size",
            "object quota",
            "size quota",
            "buckets",
            "history",
        ],
        reports.iter().map(prefix_row),
    );

    let mut text = page.text.trim_start().to_owned();
    if reports.iter().any(|report| !report.is_counted) {
        text += "? marks a usage that is still being counted. Until the count is complete, only new writes count \
                 towards its quota.";
    }
    text
}

fn prefix_row(report: &PrefixReport) -> [String; 7] {
    let known = |value: u64| report.is_counted.then_some(value);
    let amount = |used: u64, limit: Option<u64>, format: fn(u64) -> String| match limit {
        Some(_) => share(known(used), limit, format),
        None => known(used).map_or("?".to_owned(), format),
    };

    let history_limit = report.quota_history_bytes.or(report.quota_bytes);
    let buckets = report.buckets;
    [
        report.prefix.clone(),
        amount(report.objects, None, count),
        amount(report.bytes, None, bytes),
        share(known(report.charged_objects), report.quota_objects, count),
        share(known(report.charged_bytes), report.quota_bytes, bytes),
        buckets.map_or("-".to_owned(), |used| {
            amount(used, report.quota_buckets, count)
        }),
        amount(report.history_bytes, history_limit, bytes),
    ]
}

/// Formats a limit together with its usage, as in "7 of 10".
fn share(used: Option<u64>, limit: Option<u64>, format: fn(u64) -> String) -> String {
    match (used, limit) {
        (_, None) => "none".to_owned(),
        (None, Some(limit)) => format(limit),
        (Some(used), Some(limit)) => format!("{} of {}", format(used), format(limit)),
    }
}

fn count(number: u64) -> String {
    number.to_string()
}
