//! Computes the rates and latencies of this node's cores from the samples of their counters.

use hdrhistogram::Histogram;

use crate::health::report::{ClassLatency, Core, NamedCount};
use crate::telemetry::stats::{CoreStats, Latency, StatsRegistry, StatsWindow};

/// Describes each core that has published a sample of its counters.
pub fn all(registry: &StatsRegistry) -> Vec<Core> {
    registry
        .cores
        .windows()
        .map(|(core, window)| core_status(core, &window))
        .collect()
}

fn core_status(core: u16, samples: &StatsWindow) -> Core {
    let latest = &*samples.latest;
    let zero = CoreStats::default();
    let earlier = samples.earlier.as_deref().unwrap_or(&zero);
    // Without an earlier sample, the window begins at the start of the process.
    let window = samples
        .earlier
        .as_ref()
        .map_or(latest.total, |earlier| latest.at - earlier.at);
    let seconds = window.as_secs_f64().max(1e-3);
    let rate = |now: u64, then: u64| now.saturating_sub(then) as f64 / seconds;

    let mut all_classes: Option<Histogram<u64>> = None;
    let mut classes = Vec::new();
    for latency in &latest.latency {
        let recent = latencies_since(latency, earlier);
        classes.push(ClassLatency {
            class: latency.class.to_owned(),
            requests_per_second: recent.len() as f64 / seconds,
            p50_us: recent.value_at_quantile(0.5),
            p99_us: recent.value_at_quantile(0.99),
        });
        match &mut all_classes {
            Some(all_classes) => {
                // All classes have the same bounds, so this cannot fail.
                let _ = all_classes.add(&recent);
            }
            None => all_classes = Some(recent),
        }
    }

    let quantile = |fraction: f64| {
        all_classes
            .as_ref()
            .map_or(0, |all_classes| all_classes.value_at_quantile(fraction))
    };

    let total = latest.total.saturating_sub(earlier.total).as_secs_f64();
    let busy = latest.busy.saturating_sub(earlier.busy).as_secs_f64();
    Core {
        core: u32::from(core),
        requests_per_second: rate(request_count(latest), request_count(earlier)),
        bytes_in_per_second: rate(latest.bytes_in, earlier.bytes_in),
        bytes_out_per_second: rate(latest.bytes_out, earlier.bytes_out),
        p50_us: quantile(0.5),
        p99_us: quantile(0.99),
        utilization: if total > 0.0 {
            (busy / total).min(1.0)
        } else {
            0.0
        },
        connections: latest.connections_open,
        queues: named_counts(&latest.queues),
        segments: named_counts(&latest.segments()),
        live_bytes: latest.live_bytes(),
        dead_bytes: latest.dead_bytes(),
        requests_total: request_count(latest),
        classes,
    }
}

/// Returns the latencies that a class has recorded since an earlier sample.
fn latencies_since(latency: &Latency, earlier: &CoreStats) -> Histogram<u64> {
    let mut recent = latency.histogram.clone();
    if let Some(before) = earlier
        .latency
        .iter()
        .find(|before| before.class == latency.class)
        && recent.subtract(&before.histogram).is_err()
    {
        // The histograms are incompatible, so fall back to all latencies since startup.
        recent.clone_from(&latency.histogram);
    }
    recent
}

fn request_count(stats: &CoreStats) -> u64 {
    stats.requests.iter().map(|request| request.count).sum()
}

fn named_counts(pairs: &[(&'static str, u64)]) -> Vec<NamedCount> {
    pairs
        .iter()
        .map(|(name, count)| NamedCount {
            name: (*name).to_owned(),
            count: *count,
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use engine::io::Instant;

    use super::*;
    use crate::telemetry::stats::{RequestCount, histogram};

    fn stats(second: u64, requests: u64, micros: u64) -> CoreStats {
        let mut latency = histogram();
        latency.saturating_record_n(micros, requests);
        CoreStats {
            at: Instant(second * 1_000_000_000),
            requests: vec![RequestCount {
                operation: "GetObject",
                status: 200,
                count: requests,
            }],
            latency: vec![Latency {
                class: "get",
                histogram: latency,
            }],
            bytes_out: requests * 1000,
            busy: Duration::from_secs(second / 2),
            total: Duration::from_secs(second),
            ..CoreStats::default()
        }
    }

    #[test]
    fn rates_and_percentiles_are_those_of_the_window() {
        let registry = StatsRegistry::new(1);
        registry.cores.publish(0, stats(10, 100, 1000));
        let mut later = stats(18, 100, 1000);
        later.requests[0].count = 900;
        later.latency[0].histogram.saturating_record_n(50, 800);
        registry.cores.publish(0, later);
        let core = &all(&registry)[0];
        assert_eq!(core.requests_per_second, 100.0);
        assert_eq!((core.p50_us, core.p99_us), (50, 50));
        assert_eq!(core.utilization, 0.5);
        assert_eq!(core.requests_total, 900);
    }
}
