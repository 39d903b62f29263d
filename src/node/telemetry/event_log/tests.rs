//! Tests of the event log.

use super::*;

/// Runs `events` while the writer is blocked, and then ends the log. Returns the written lines and the counts.
fn logged(format: Format, filter: &str, events: impl FnOnce()) -> (Vec<String>, Counts) {
    let (queue, lines) = flume::unbounded();
    let log: &EventLog = Box::leak(Box::new(EventLog {
        format,
        queue,
        state: Mutex::default(),
    }));
    let subscriber = tracing_subscriber::registry()
        .with(log)
        .with(parse_filter(filter).unwrap());
    tracing::subscriber::with_default(subscriber, events);

    let last = Line::Last {
        text: String::new(),
        written: flume::bounded(1).0,
    };
    let mut out = Vec::new();
    for line in lines.drain().chain([last]) {
        log.write_line(line, &mut out);
    }
    assert!(!log.state().backlog.has_audit_lines());

    let text = String::from_utf8(out).unwrap();
    let lines = text.split_inclusive('\n').map(str::to_owned).collect();
    (lines, log.state().counts.clone())
}

fn parsed(lines: &[String]) -> Vec<Value> {
    let parse = |line: &String| serde_json::from_str(line).unwrap();
    lines.iter().map(parse).collect()
}

fn change(key: &str, details: &str) {
    tracing::info!(name: CHANGE, target: AUDIT, key, details, "a change");
}

fn refusal(port: &str, caller: &str, reason: &str) {
    tracing::warn!(name: REFUSAL, target: AUDIT, port, caller, reason, "refused");
}

#[test]
fn a_field_cannot_end_its_line_or_reverse_it() {
    for format in [Format::Text, Format::Json] {
        let arguments = "{\"name\":\"\u{85}\u{2028}\u{202e}\u{7f}é\"}";
        let (lines, _) = logged(format, "info", || tracing::warn!(%arguments, "event"));
        assert!(
            lines[0].contains(r#"{"name":"\u0085\u2028\u202e\u007fé"}"#),
            "{}",
            lines[0]
        );
    }
}

#[test]
fn an_event_is_one_line_with_time_level_and_fields() {
    let event = || tracing::warn!(target: "s3", count = 3, "a\nb");
    assert!(logged(Format::Text, "info", event).0[0].ends_with("Z WARN  s3: a b count=3\n"));
    let json: Value = serde_json::from_str(&logged(Format::Json, "info", event).0[0]).unwrap();
    assert!(
        json["level"] == "WARN" && json["message"] == "a\nb" && json["count"] == 3,
        "{json}"
    );
    assert!(
        json["time"]
            .as_str()
            .unwrap()
            .parse::<jiff::Timestamp>()
            .is_ok()
    );
}

#[test]
fn libraries_log_only_warnings_unless_the_filter_names_them() {
    let events = || {
        tracing::info!(target: "raft::consensus::node", "own");
        tracing::info!(target: "openraft::core", "chatter");
        let record = tracing_log::log::Record::builder()
            .target("fjall")
            .level(Level::WARN.as_log())
            .build();
        tracing_log::format_trace(&record).unwrap();
    };
    for (filter, lines) in [
        ("info", 2),
        ("openraft=info", 3),
        ("raft=warn", 1),
        ("error", 0),
    ] {
        assert_eq!(
            logged(Format::Text, filter, events).0.len(),
            lines,
            "{filter}"
        );
    }
    assert!(parse_filter("verbose").is_err() && parse_filter("raft=loud").is_err());
}

#[test]
fn libraries_log_their_problems_but_not_their_false_alarms() {
    let events = || {
        tracing::error!(target: "openraft::raft::raft_inner", "missing_response_error: error: raft stopped");
        tracing::warn!(target: "lsm_tree::tree", "Cache shard capacity is less than 1 MB");
        tracing::warn!(target: "lsm_tree::tree", "Version GC failed");
    };

    let (lines, _) = logged(Format::Text, "info", events);

    assert_eq!(lines.len(), 1);
    assert!(lines[0].contains("Version GC failed"), "{}", lines[0]);
}

#[test]
fn openraft_logs_only_errors_unless_the_filter_names_it() {
    let events = || {
        tracing::warn!(target: "openraft::core::heartbeat::worker", "no heartbeat");
        tracing::error!(target: "openraft::core::raft_core", "storage error");
    };
    assert_eq!(logged(Format::Text, "debug", events).0.len(), 1);
    assert_eq!(logged(Format::Text, "openraft=warn", events).0.len(), 2);
}

#[test]
fn a_flood_of_one_statement_is_limited_and_counted() {
    let (lines, counts) = logged(Format::Text, "info", || {
        (0..100).for_each(|_| tracing::error!("again"))
    });
    assert_eq!(
        (lines.len(), counts.dropped, counts.events.values().sum()),
        (20, 0, 100u64)
    );
    let mut limiter = RateLimiter::default();
    let admitted =
        [0, 1, 2, 600].map(|at| limiter.admit(LIBRARY_LIMIT, Instant(0) + Duration::from_secs(at)));
    assert_eq!(admitted, [Some(0), None, None, Some(2)]);
}

#[test]
fn a_blocked_writer_drops_ordinary_lines_without_blocking_and_keeps_changes() {
    let mut backlog = Backlog::default();
    let mut reserve = |lane: &Lane| backlog.reserve(lane, 100, Instant(0));
    let kept = (0..2000).filter(|_| reserve(&Lane::Ordinary)).count();

    assert_eq!(kept, backlog::ORDINARY_LINES_MAX);
    assert!(reserve(&Lane::Changes("root".into())));

    backlog.release(&Lane::Ordinary, 100);
    assert!(backlog.reserve(&Lane::Ordinary, 100, Instant(0)));
}

/// Regression: all lines shared one queue, so a flood dropped the lines of new admin keys, and only a metric said so.
#[test]
fn a_key_that_floods_a_blocked_log_loses_only_its_own_lines_and_that_is_reported() {
    let (lines, counts) = logged(Format::Json, "error", || {
        let details = "d".repeat(20_000);
        (0..100).for_each(|_| change("flood", &details));
        (0..2000).for_each(|_| tracing::info!(target: AUDIT, key = "root", "an operation"));
        (0..20).for_each(|_| change("root", "{}"));
    });
    let lines = parsed(&lines);
    let count = |key: &str, message: &str| {
        let is_match = |line: &&Value| line["key"] == key && line["message"] == message;
        lines.iter().filter(is_match).count() as u64
    };

    assert_eq!(count("root", "a change"), 20);
    assert_eq!(count("root", "an operation"), 600);
    assert!(counts.dropped > 0);
    assert_eq!(count("flood", "a change"), 100 - counts.dropped);

    let report = lines.last().unwrap();
    assert_eq!(report["count"], counts.dropped);
    assert_eq!(report["keys"], serde_json::json!(["flood"]));
}

/// Regression: each malformed credential wrote a line of 2 KiB.
#[test]
fn refusals_are_summarised_for_each_port_with_a_few_examples() {
    let (lines, _) = logged(Format::Json, "info", || {
        (0..500).for_each(|number| refusal("admin", "flood", &format!("{number:<3000}")));
        (0..3).for_each(|_| refusal("admin", "other", "wrong"));
        (0..500).for_each(|number| refusal("admin", &format!("host {number}"), "wrong"));
        refusal("s3", "single", "wrong");
    });
    assert_eq!(lines.len(), 20 + 1 + 1);
    assert!(lines.concat().len() < 8000);

    let lines = parsed(&lines);
    assert_eq!(lines[20]["caller"], "single");
    assert_eq!(lines[21]["message"], "summary: refused");
    assert_eq!(lines[21]["count"], 1003);
    assert_eq!(
        lines[21]["examples"][4],
        serde_json::json!({ "caller": "other", "reason": "wrong", "count": 3 })
    );
}

#[test]
fn a_window_of_refusals_ends_after_a_minute_and_the_next_has_new_examples() {
    let at = |seconds| Instant(0) + Duration::from_secs(seconds);
    let mut refusals = Refusals::default();
    let count = |refusals: &mut Refusals, now| refusals.count(Level::WARN, "", &Map::new(), now);

    assert!(count(&mut refusals, at(0)) && !count(&mut refusals, at(1)));
    assert_eq!(refusals.report_at(), Some(at(60)));
    assert!(refusals.take_reports(at(59), at(59)).is_empty());
    assert_eq!(refusals.take_reports(at(60), at(60)).len(), 1);
    assert_eq!(refusals.report_at(), None);
    assert!(count(&mut refusals, at(61)));
}
