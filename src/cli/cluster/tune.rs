//! `hamster tune`: shows or changes the cluster's settings and a node's labels.

use std::time::Duration;

use hamster_node::admin::api::{Labels, Settings, Tune, TuneRequest};
use hamster_node::admin::default_cors;
use hamster_node::error::{Error, Result};
use hamster_node::text::{bytes, duration};

use crate::cli::Out;
use crate::cli::remote::Remote;
use crate::cli::values::{
    count_or, parse_period_ms, parse_rate_or_default, parse_switch, parse_switch_on_by_default,
    parse_window, size_or, window_text,
};

/// The flags of `tune`.
#[derive(clap::Args)]
pub struct Flags {
    #[command(flatten)]
    remote: Remote,
    /// Bytes per second that each node writes for repair, drain and rebalancing, such as 100MiB
    #[arg(long, value_name = "SIZE", value_parser = parse_rate_or_default)]
    repair_rate: Option<u64>,
    /// Maximum bytes per second that the scrub reads on each node [default: 200MiB]
    #[arg(long, value_name = "SIZE", value_parser = parse_rate_or_default)]
    scrub_rate: Option<u64>,
    /// Time in which the continuous scrub reads every shard once [default: 14d]
    #[arg(long, value_name = "TIME", value_parser = parse_time_ms)]
    scrub_interval: Option<u64>,
    /// How long a node or drive must be down before its shards are rebuilt elsewhere [default: 10m]
    #[arg(long, value_name = "TIME", value_parser = parse_time_ms)]
    out_delay: Option<u64>,
    /// Maximum time between two checkpoints of the metadata, each of which also checks it [default: 24h]
    #[arg(long, value_name = "TIME", value_parser = parse_time_ms)]
    backup_interval: Option<u64>,
    /// Enable ACLs on new buckets, for clients that send x-amz-acl: public-read [default: off]
    #[arg(long, value_name = "on|off", value_parser = parse_switch)]
    default_acls: Option<bool>,
    /// Give new buckets a history with this window for point-in-time recovery, such as 7d. Such a bucket cannot be
    /// deleted until its history has been turned off on a node [default: off]
    #[arg(long, value_name = "WINDOW|off", value_parser = parse_default_window)]
    default_history: Option<u64>,
    /// Allow web pages from this origin, such as https://app.example.com or '*', to use the buckets that have no CORS
    /// rules; repeatable. This replaces the earlier list [default: off]
    #[arg(long, value_name = "ORIGIN|off", value_delimiter = ',')]
    #[allow(rustdoc::bare_urls)]
    default_cors: Vec<String>,
    /// Imitate MinIO where its clients depend on its behaviour, and serve the `mc admin` commands for users, policies
    /// and quotas [default: off]
    #[arg(long, value_name = "on|off", value_parser = parse_switch)]
    minio_compat: Option<bool>,
    /// Place objects on SSDs or hard drives by their size and storage class [default: on, unless the cluster was
    /// created by version 0.3]
    #[arg(long, value_name = "on|off", value_parser = parse_switch_on_by_default)]
    drive_classes: Option<bool>,
    /// Maximum number of changes that a bucket keeps for targets and watchers that are behind [default: 10000000]
    #[arg(long, value_name = "COUNT", value_parser = count_or("default"))]
    change_log_limit: Option<u64>,
    /// Maximum size of the audit log on each node; each key may use a sixteenth of it [default: 128MiB]
    #[arg(long, value_name = "SIZE", value_parser = size_or("default"))]
    audit_limit: Option<u64>,
    /// Maximum number of buckets in the cluster [default: 100000]
    #[arg(long, value_name = "COUNT", value_parser = count_or("default"))]
    bucket_limit: Option<u64>,
    /// Accept Signature Version 2 in headers, presigned URLs and forms [default: on]
    #[arg(long, value_name = "on|off", value_parser = parse_switch_on_by_default)]
    signature_v2: Option<bool>,
    /// Confirm that the clock of a one-node cluster is correct after a jump, so that lifecycle rules resume
    #[arg(long)]
    trust_clock: bool,
    /// Proceed even if new labels reduce fault tolerance, or drive classes use more space
    #[arg(long)]
    yes: bool,
    /// Name, number or id of the node whose labels to show or change
    #[arg(long, value_name = "NODE", help_heading = "Labels")]
    node: Option<String>,
    /// Zone of that node
    #[arg(long, value_name = "NAME", requires = "node", help_heading = "Labels")]
    zone: Option<String>,
    /// Physical machine of that node
    #[arg(long, value_name = "NAME", requires = "node", help_heading = "Labels")]
    host: Option<String>,
    /// Capacity of that node, which determines its share of new shards [default: the size of its drives]
    #[arg(
        long,
        value_name = "SIZE",
        requires = "node",
        value_parser = size_or("default"),
        help_heading = "Labels"
    )]
    capacity: Option<u64>,
}

/// Applies the given settings, and prints all settings.
pub fn run(flags: Flags, out: Out<'_>) -> Result<()> {
    let settings = flags.remote.call::<Tune>(&TuneRequest {
        repair_rate: flags.repair_rate,
        scrub_rate: flags.scrub_rate,
        scrub_interval_ms: flags.scrub_interval,
        out_delay_ms: flags.out_delay,
        backup_interval_ms: flags.backup_interval,
        default_acls: flags.default_acls,
        default_history_s: flags.default_history,
        default_cors: flags.default_cors.clone(),
        change_log_limit: flags.change_log_limit,
        audit_limit_bytes: flags.audit_limit,
        bucket_limit: flags.bucket_limit,
        signature_v2: flags.signature_v2,
        minio_compat: flags.minio_compat,
        drive_classes: flags.drive_classes,
        trust_clock: flags.trust_clock,
        node: flags.node,
        zone: flags.zone,
        host: flags.host,
        capacity_bytes: flags.capacity,
        confirmed: flags.yes,
    })?;

    let origins = if settings.default_cors.is_empty() {
        default_cors::OFF.to_owned()
    } else {
        settings.default_cors.join(",")
    };

    // A node of an earlier version silently ignores the settings that it does not know, so check each result.
    if flags
        .default_acls
        .is_some_and(|acls| acls != settings.default_acls)
    {
        return Err(ignored_by_node("--default-acls"));
    }
    if !flags.default_cors.is_empty() && flags.default_cors.join(",") != origins {
        return Err(ignored_by_node("--default-cors"));
    }
    if flags.minio_compat == Some(!settings.minio_compat) {
        return Err(ignored_by_node("--minio-compat"));
    }
    if flags.drive_classes == Some(!settings.drive_classes) {
        return Err(ignored_by_node("--drive-classes"));
    }
    if flags.change_log_limit.is_some() && settings.change_log_limit == 0 {
        return Err(ignored_by_node("--change-log-limit"));
    }
    if flags.audit_limit.is_some() && settings.audit_limit_bytes.is_none() {
        return Err(ignored_by_node("--audit-limit"));
    }
    if flags.bucket_limit.is_some() && settings.bucket_limit.is_none() {
        return Err(ignored_by_node("--bucket-limit"));
    }
    if flags.signature_v2.is_some() && settings.signature_v2.is_none() {
        return Err(ignored_by_node("--signature-v2"));
    }
    if flags.default_history.is_some() && settings.default_history_s.is_none() {
        return Err(ignored_by_node("--default-history"));
    }

    let mut lines = describe(&settings, &origins);
    if flags.trust_clock {
        lines.push(
            "The clock is trusted: within a minute, lifecycle resumes and its warning clears."
                .to_owned(),
        );
    }
    if !settings.is_repair_rate_set {
        lines.push(
            "The cluster sets no repair rate: each node has its own, and this node's is shown."
                .to_owned(),
        );
    }
    flags.remote.print(out, &settings, &lines.join("\n"))
}

/// Returns a line for each setting. `origins` is the text of the default CORS rule.
fn describe(settings: &Settings, origins: &str) -> Vec<String> {
    let mut lines = vec![
        format!("repair-rate {}/s", bytes(settings.repair_rate)),
        format!("scrub-rate {}/s", bytes(settings.scrub_rate)),
        format!(
            "scrub-interval {}",
            duration(Duration::from_millis(settings.scrub_interval_ms))
        ),
        format!(
            "out-delay {}",
            duration(Duration::from_millis(settings.out_delay_ms))
        ),
        format!(
            "backup-interval {}",
            duration(Duration::from_millis(settings.backup_interval_ms))
        ),
        format!("default-acls {}", on_or_off(settings.default_acls)),
        format!("default-cors {origins}"),
        format!(
            "default-history {}",
            window_text(settings.default_history_s.unwrap_or(0))
        ),
        format!("minio-compat {}", on_or_off(settings.minio_compat)),
        format!("drive-classes {}", on_or_off(settings.drive_classes)),
        format!("change-log-limit {}", settings.change_log_limit),
        format!(
            "signature-v2 {}",
            on_or_off(settings.signature_v2 != Some(false))
        ),
    ];

    if let Some(limit) = settings.bucket_limit {
        lines.push(format!("bucket-limit {limit}"));
    }

    if let Some(limit_bytes) = settings.audit_limit_bytes {
        lines.push(format!("audit-limit {}", bytes(limit_bytes)));
    }

    if let Some(Labels {
        name,
        zone,
        host,
        capacity_bytes,
    }) = &settings.node
    {
        let capacity = capacity_bytes.map_or("default".to_owned(), bytes);
        lines.push(format!(
            "node {name}: zone {zone}, host {host}, capacity {capacity}"
        ));
    }
    lines
}

fn on_or_off(is_on: bool) -> &'static str {
    if is_on { "on" } else { "off" }
}

fn ignored_by_node(flag: &str) -> Error {
    Error::failed(format!(
        "the node has not changed {flag}, because it runs an older version: finish the upgrade"
    ))
}

/// Parses a duration into milliseconds, or `default` as 0.
fn parse_time_ms(text: &str) -> std::result::Result<u64, &'static str> {
    if text == "default" {
        return Ok(0);
    }
    parse_period_ms(text)
}

/// Parses a window into seconds, or `off` and `default` as 0.
fn parse_default_window(text: &str) -> std::result::Result<u64, &'static str> {
    if text == "default" {
        return Ok(0);
    }
    parse_window(text)
}
