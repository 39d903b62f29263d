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
    let board = Board::new(1);
    board.publish(0, stats(10, 100, 1000));
    let mut later = stats(18, 100, 1000);
    later.requests[0].count = 900;
    later.latency[0].histogram.saturating_record_n(50, 800);
    board.publish(0, later);
    let status = gather(&NodeRecord::default(), &board, Vec::new());
    let core = &status.cores[0];
    assert_eq!(core.requests_per_second, 100.0);
    assert_eq!((core.p50_us, core.p99_us), (50, 50));
    assert_eq!(core.busy_share, 0.5);
    assert_eq!(core.requests_total, 900);
}

#[test]
fn the_table_shows_who_reaches_a_member_and_what_it_does() {
    let node = |number: u32, reached: [bool; 3]| Status {
        number,
        members: (1..)
            .zip(reached)
            .map(|(number, reachable)| Member { number, reachable, ..Member::default() })
            .collect(),
        cores: vec![
            Core {
                requests_per_second: 100.0 * f64::from(number),
                critical_blobs: 3,
                ..Core::default()
            };
            2
        ],
        ..Status::default()
    };
    let mut status = node(1, [true, true, false]);
    status.members[1].status = Some(Box::new(node(2, [true, true, true])));
    let text = table(&status);
    let row = |start: &str| text.lines().find(|line| line.starts_with(start)).unwrap().to_owned();
    assert!(row("1 ").contains("1 of 1") && row("1 ").contains(" 200 "), "{text}");
    assert!(row("2 ").contains("1 of 1") && row("2 ").contains(" 400 "), "{text}");
    assert!(row("3 ").contains("1 of 2"), "{text}");
    assert!(text.contains("CRITICAL: 6 blobs") && !text.contains("reduced"), "{text}");
}

#[test]
fn the_table_shows_a_row_per_core_and_the_wire_keeps_everything() {
    let board = Board::new(2);
    board.publish(0, stats(10, 100, 1000));
    board.publish(1, stats(10, 0, 1));
    let status = gather(&NodeRecord::default(), &board, Vec::new());
    let text = table(&status);
    assert!(text.contains("3.0 MiB") && text.contains("waits for start"), "{text}");
    assert!(text.lines().any(|line| line.starts_with("1 ")), "{text}");
    assert_eq!(Status::decode(status.encode_to_vec().as_slice()).unwrap(), status);
    let json = serde_json::to_string(&status).unwrap();
    assert!(json.contains("\"requests_per_second\":10.0"), "{json}");
}
