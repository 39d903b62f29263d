use std::time::Duration;

use engine::io::Instant;
use prost::Message;

use super::*;
use crate::telemetry::metrics::{RequestCount, histogram};

fn stats(second: u64, requests: u64, micros: u64) -> CoreStats {
    let mut latency = histogram();
    latency.saturating_record_n(micros, requests);
    CoreStats {
        at: Instant(second * 1_000_000_000),
        requests: vec![RequestCount { operation: "GetObject", status: 200, count: requests }],
        latency: vec![Latency { class: "get", histogram: latency }],
        bytes_out: requests * 1000,
        busy: Duration::from_secs(second / 2),
        total: Duration::from_secs(second),
        segments: vec![("log", 2)],
        live_bytes: 3 << 20,
        ..CoreStats::default()
    }
}

#[test]
fn rates_and_percentiles_are_those_of_the_window() {
    let registry = StatsRegistry::new(1);
    registry.publish(0, stats(10, 100, 1000));
    let mut later = stats(18, 100, 1000);
    later.requests[0].count = 900;
    later.latency[0].histogram.saturating_record_n(50, 800);
    registry.publish(0, later);
    let status = gather(&NodeRecord::default(), &registry, Vec::new());
    let core = &status.cores[0];
    assert_eq!(core.requests_per_second, 100.0);
    assert_eq!((core.p50_us, core.p99_us), (50, 50));
    assert_eq!(core.utilization, 0.5);
    assert_eq!(core.requests_total, 900);
}

#[test]
fn protobuf_round_trips_and_json_names_enums() {
    let registry = StatsRegistry::new(2);
    registry.publish(0, stats(10, 100, 1000));
    registry.publish(1, stats(10, 0, 1));
    let status = gather(&NodeRecord::default(), &registry, Vec::new());
    assert_eq!((status.cores.len(), &status.waits_for[0][..]), (2, "start"));
    assert_eq!(Status::decode(status.encode_to_vec().as_slice()).unwrap(), status);
    let json = serde_json::to_string(&status).unwrap();
    for field in [
        r#""requests_per_second":10.0"#,
        r#""role":"learner""#,
        r#""state":"starting""#,
        r#""disk_fault":null"#,
    ] {
        assert!(json.contains(field), "{field} is not in {json}");
    }
}
