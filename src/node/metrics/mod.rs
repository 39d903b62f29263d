//! The Prometheus metrics. Each is declared once, as a row of a `metrics!` table (see `table.rs`).
//!
//! A scrape only reads values that were published earlier: the statistics in the [`StatsRegistry`], and the latest
//! status report in [`NodeHealth`]. It never waits for a core, a drive or a peer, so it also works while those hang.
//!
//! Names start with `hamster_`, and values are in base units (seconds, bytes). No label is called `node` or `cluster`,
//! because many scrape configurations attach those labels, and Prometheus would then rename ours.
//!
//! The metrics, the dashboard, the alert rules and their runbooks must agree. `monitoring_tests.rs` compares them, and
//! generates the reference of the metrics. `CONTRIBUTING.md` describes how to add a metric.

mod cluster;
mod consumers;
mod cores;
mod drives;
mod families;
mod histograms;
mod metadata;
#[cfg(test)]
mod monitoring_tests;
mod node;
mod table;
mod traffic;
mod usage;

use families::Families;

use crate::health::NodeHealth;
use crate::health::report::{Member, Status};
use crate::telemetry::stats::StatsRegistry;

/// Renders all metrics in the Prometheus text format.
pub fn render(registry: &StatsRegistry, health: &NodeHealth) -> String {
    gather(registry, health).text()
}

/// Returns every metric family in the order of the output, including the families that have no samples yet.
fn gather(registry: &StatsRegistry, health: &NodeHealth) -> Families {
    let cores = cores::latest(registry);
    let report = health.report();
    let status = report.as_deref().map(|report| &report.status);
    let mut out = Families::default();

    cores::requests(&mut out, &cores);
    traffic::by_bucket_and_key(&mut out, &registry.traffic);
    cores::storage(&mut out, &cores);

    cluster::identity(&mut out, status);
    cluster::health(&mut out, status);
    cluster::blobs(&mut out, &registry.redundancy(), status);
    drives::classes(&mut out, status);

    usage::buckets(&mut out, &registry.buckets());
    usage::prefixes(&mut out, &registry.prefixes());
    usage::histories(&mut out, &registry.histories());

    drives::drives(&mut out, status);
    node::jobs(&mut out, &registry.jobs());
    node::scrub(&mut out, report.as_deref());
    consumers::rules(&mut out, &registry.consumers());

    cores::peers(&mut out, &cores);
    cores::resources(&mut out, &cores);
    metadata::all(&mut out, &registry.raft(), registry.uptime());
    node::master_keys(&mut out, &registry.keys());
    node::process(&mut out, registry, health);
    out
}

/// Returns this node's own entry in its status report.
fn own_member(status: &Status) -> Option<&Member> {
    let mut members = status.members.iter();
    members.find(|member| member.number == status.number)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::health::LocalReport;
    use crate::health::report::Drive;
    use crate::telemetry::stats::{CoreStats, Latency, RequestCount, histogram};

    #[test]
    fn counts_carry_their_core_and_durations_are_seconds() {
        let registry = StatsRegistry::new(2);
        let mut latency = histogram();
        for micros in [90, 900, 900, 20_000_000] {
            latency.saturating_record(micros);
        }
        registry.cores.publish(
            1,
            CoreStats {
                requests: vec![RequestCount {
                    operation: "GetObject",
                    status: 206,
                    count: 4,
                }],
                latency: vec![Latency {
                    class: "get",
                    histogram: latency,
                }],
                store: engine::segment::Stats {
                    log_segments: 3,
                    ..Default::default()
                },
                ..CoreStats::default()
            },
        );
        let text = render(&registry, &NodeHealth::default());
        for line in [
            "hamster_requests_total{core=\"1\",operation=\"GetObject\",status=\"206\"} 4",
            "hamster_request_duration_seconds_bucket{core=\"1\",class=\"get\",le=\"0.0001\"} 1",
            "hamster_request_duration_seconds_bucket{core=\"1\",class=\"get\",le=\"0.001\"} 3",
            "hamster_request_duration_seconds_bucket{core=\"1\",class=\"get\",le=\"+Inf\"} 4",
            "hamster_request_duration_seconds_count{core=\"1\",class=\"get\"} 4",
            "hamster_segments{core=\"1\",class=\"log\"} 3",
            "hamster_ready 0",
        ] {
            assert!(
                text.lines().any(|printed| printed == line),
                "{line} is not in\n{text}"
            );
        }
        assert!(!text.contains("core=\"0\""), "core 0 published nothing");
    }

    #[test]
    fn the_metrics_of_the_status_report_appear_with_it_and_describe_only_this_nodes_drives() {
        let registry = StatsRegistry::new(1);
        let health = NodeHealth::default();
        let text = render(&registry, &health);
        assert!(!text.contains("hamster_health_status"), "{text}");

        let member = |number: u32| Member {
            number,
            drives: vec![Drive {
                number: 10 + number,
                used_bytes: 4096,
                free_bytes: None,
                ..Drive::default()
            }],
            ..Member::default()
        };
        health.set_report(LocalReport {
            status: Status {
                number: 2,
                members: vec![member(1), member(2)],
                ..Status::default()
            },
            scrub_finished_ms: None,
            scrub_interval: Duration::from_secs(60),
        });

        let text = render(&registry, &health);
        for (part, is_expected) in [
            ("\nhamster_health_status 0\n", true),
            ("\nhamster_drive_used_bytes{drive=\"12\"} 4096\n", true),
            ("drive=\"11\"", false),
            ("hamster_drive_free_bytes", false),
        ] {
            assert_eq!(text.contains(part), is_expected, "{part} in\n{text}");
        }
    }
}
