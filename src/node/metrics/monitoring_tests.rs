//! Checks that the Grafana dashboard, the alert rules and their runbooks agree with the metrics that
//! a node exports, and generates the book's reference of those metrics.

use std::collections::BTreeSet;

use prometheus::proto::MetricType;

use super::families::Family;
use super::{NodeHealth, StatsRegistry, gather};
use crate::generated_docs::{assert_current, escape};

/// Metrics that neither the dashboard nor an alert rule uses, each with the reason.
const NOT_SHOWN: &[(&str, &str)] = &[
    ("hamster_bucket_delete_markers", PART_OF_A_QUOTA),
    ("hamster_bucket_metadata_bytes", PART_OF_A_QUOTA),
    ("hamster_bucket_quota_bytes", PART_OF_A_QUOTA),
    ("hamster_bucket_quota_objects", PART_OF_A_QUOTA),
    ("hamster_bucket_uploads", PART_OF_A_QUOTA),
    ("hamster_prefix_buckets", PART_OF_A_QUOTA),
    ("hamster_prefix_history_bytes", PART_OF_A_QUOTA),
    ("hamster_prefix_objects", PART_OF_A_QUOTA),
    ("hamster_prefix_quota_buckets", PART_OF_A_QUOTA),
    ("hamster_prefix_quota_bytes", PART_OF_A_QUOTA),
    ("hamster_prefix_quota_history_bytes", PART_OF_A_QUOTA),
    ("hamster_prefix_quota_objects", PART_OF_A_QUOTA),
    ("hamster_class_blob_bytes", ONLY_WITH_CLASSES),
    ("hamster_class_room_bytes", ONLY_WITH_CLASSES),
    ("hamster_class_spilled_bytes", ONLY_WITH_CLASSES),
    ("hamster_class_tolerated_failures", ONLY_WITH_CLASSES),
    ("hamster_class_used_bytes", ONLY_WITH_CLASSES),
    (
        "hamster_tls_handshake_failures_total",
        "a public port always has some; explains clients that cannot connect",
    ),
    (
        "hamster_straggler_shards_total",
        "explains degraded objects while all nodes are up; the event log names the drive",
    ),
    (
        "hamster_cluster_generation",
        "only relevant during an upgrade; `hamster status` shows it",
    ),
    (
        "hamster_members",
        "`hamster status` lists the members; for comparing with the number of targets",
    ),
    (
        "hamster_panics_total",
        "each is logged as an error, for which there is an alert",
    ),
    (
        "hamster_log_dropped_total",
        "explains a gap in the event log; for reading by hand",
    ),
    (
        "hamster_key_rotation_pending_blobs",
        "only relevant during a rotation; `hamster status` shows it",
    ),
    (
        "hamster_peer_disk_fault",
        "the alert comes from the node that has the disk",
    ),
    (
        "hamster_raft_term",
        "grows only by elections; for reading by hand",
    ),
    (
        "hamster_orphans_deleted_total",
        "grows only after crashes and abandoned writes; for reading by hand",
    ),
];
const PART_OF_A_QUOTA: &str =
    "explains the used ratio of a quota, which is shown; `hamster quota` has it too";
const ONLY_WITH_CLASSES: &str = "its panel would be empty in a cluster with one class of drives";

/// Labels that Prometheus adds.
const LABELS_ADDED: [&str; 5] = ["instance", "job", "le", "namespace", "runbook_site"];
/// The beginning of the name of each series that a rule records.
const RECORDED: &str = "hamster:";
/// Labels of those series.
const LABELS_RECORDED: [&str; 7] = [
    "cluster_id",
    "cluster_name",
    "node_name",
    "peer",
    "drive",
    "state",
    "target",
];
/// The link to the runbooks, without the anchor.
const RUNBOOKS: &str = "{{ or (query \"hamster:runbooks\" | first | label \"site\") $externalURL \
     }}/consoles/hamster.html";
/// The scrape job that the rules assume.
const SCRAPED_AS: &str = "up{job=\"hamster\"}";

fn file(path: &str) -> String {
    let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../..")
        .join(path);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// A query of the dashboard or a rule.
struct Query {
    /// The title of its panel, or the name of its alert.
    source: String,
    expr: String,
    /// Labels that its legend or summary names.
    shown: Vec<String>,
}

fn dashboard() -> serde_json::Value {
    serde_json::from_str(&file("packaging/grafana-dashboard.json")).expect("the dashboard is JSON")
}

/// Returns the panels of the dashboard or of a collapsed row, without those in further rows.
fn children(parent: &serde_json::Value) -> &[serde_json::Value] {
    parent["panels"].as_array().map_or(&[], Vec::as_slice)
}

/// Returns all panels, each row before those in it.
fn panels(dashboard: &serde_json::Value) -> Vec<&serde_json::Value> {
    let mut all = Vec::new();
    for panel in children(dashboard) {
        all.push(panel);
        all.extend(children(panel));
    }
    all
}

fn dashboard_queries() -> Vec<Query> {
    let panel_queries = |panel: &serde_json::Value| {
        let source = panel["title"].as_str().expect("a title").to_owned();
        let targets = panel["targets"].as_array().cloned().unwrap_or_default();
        targets.into_iter().map(move |target| Query {
            source: source.clone(),
            expr: target["expr"].as_str().expect("an expression").to_owned(),
            shown: braced(target["legendFormat"].as_str().expect("a legend")),
        })
    };
    let dashboard = dashboard();
    panels(&dashboard)
        .into_iter()
        .flat_map(panel_queries)
        .collect()
}

/// Returns the contents of each `{{…}}`.
fn braced(text: &str) -> Vec<String> {
    text.split("{{")
        .skip(1)
        .map(|rest| {
            rest.split("}}")
                .next()
                .unwrap_or_default()
                .trim()
                .to_owned()
        })
        .collect()
}

/// An alert rule or a recording rule.
struct Rule {
    name: String,
    fields: Vec<(String, String)>,
}

impl Rule {
    fn field(&self, name: &str) -> &str {
        let found = self.fields.iter().find(|(field, _)| field == name);
        &found
            .unwrap_or_else(|| panic!("{} has no {name}", self.name))
            .1
    }

    fn is_alert(&self) -> bool {
        !self.name.starts_with(RECORDED)
    }

    fn query(&self) -> Query {
        let summary = self.is_alert().then(|| self.field("summary"));
        let labels = braced(summary.unwrap_or_default()).into_iter();
        let shown = labels
            .filter_map(|word| word.strip_prefix("$labels.").map(str::to_owned))
            .collect();
        Query {
            source: self.name.clone(),
            expr: self.field("expr").to_owned(),
            shown,
        }
    }
}

/// Reads the rules. A value is on the line of its field, or on the further indented lines after `|` or `>-`.
fn rules() -> Vec<Rule> {
    let text = file("packaging/prometheus-alerts.yml");
    let indentation = |line: &str| line.len() - line.trim_start().len();
    let is_content = |line: &&str| !line.trim_start().starts_with('#');
    let mut lines = text.lines().filter(is_content).peekable();

    let mut rules: Vec<Rule> = Vec::new();
    while let Some(line) = lines.next() {
        let Some((field, value)) = line.trim_start_matches([' ', '-']).split_once(": ") else {
            continue;
        };

        let mut parts = vec![value];
        if matches!(value, "|" | ">-") {
            parts.clear();
            while let Some(part) = lines.next_if(|next| indentation(next) > indentation(line)) {
                parts.push(part.trim());
            }
        }
        let value = parts.join(" ");

        match (field, rules.last_mut()) {
            ("alert" | "record", _) => rules.push(Rule {
                name: value,
                fields: Vec::new(),
            }),
            (_, Some(rule)) => rule.fields.push((field.to_owned(), value)),
            _ => {}
        }
    }
    rules
}

/// Finds the family that the series `name` belongs to. A histogram has three series.
fn metric<'a>(all: &'a [Family], name: &str) -> Option<&'a Family> {
    all.iter().find(|family| match family.kind {
        MetricType::HISTOGRAM => name
            .strip_prefix(family.name)
            .is_some_and(|rest| matches!(rest, "_bucket" | "_sum" | "_count")),
        _ => family.name == name,
    })
}

/// A metric's name in a query, the labels that its selector names, and whether a range `[…]`
/// follows.
struct Selector {
    name: String,
    labels: Vec<String>,
    ranged: bool,
}

fn is_name(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

fn selectors(expr: &str) -> Vec<Selector> {
    let starts = expr.match_indices("hamster_").map(|(at, _)| at);
    starts
        .filter(|&at| !expr[..at].ends_with(is_name))
        .map(|at| {
            let rest = &expr[at..];
            let end = rest.find(|c| !is_name(c)).unwrap_or(rest.len());
            let (name, rest) = rest.split_at(end);
            let matchers = rest.strip_prefix('{').and_then(|rest| rest.split_once('}'));
            let (matchers, rest) = matchers.unwrap_or(("", rest));
            // Label values are in quotes; each is preceded by a label name and an operator.
            let before_values = matchers.split('"').step_by(2);
            let names = before_values.map(|text| text.trim_matches(|c| !is_name(c)).to_owned());
            let labels = names.filter(|name| !name.is_empty()).collect();
            Selector {
                name: name.to_owned(),
                labels,
                ranged: rest.starts_with('['),
            }
        })
        .collect()
}

/// The labels of all `by (…)` and `on (…)`.
fn grouped_by(expr: &str) -> Vec<String> {
    let lists = ["by (", "on ("]
        .into_iter()
        .flat_map(|word| expr.split(word).skip(1));
    lists
        .flat_map(|rest| rest.split(')').next().unwrap_or_default().split(", "))
        .filter(|label| !label.is_empty())
        .map(str::to_owned)
        .collect()
}

/// Returns a description of each error in a query.
fn query_errors(all: &[Family], query: &Query) -> Vec<String> {
    let mut found = Vec::new();
    let mut known: BTreeSet<&str> = LABELS_ADDED.into();
    if query.expr.contains(RECORDED) {
        known.extend(LABELS_RECORDED);
    }
    for selector in selectors(&query.expr) {
        let Some(family) = metric(all, &selector.name) else {
            found.push(format!("there is no metric {}", selector.name));
            continue;
        };
        known.extend(&family.labels);
        if selector.ranged != (family.kind != MetricType::GAUGE) && !in_gauge_function(&query.expr)
        {
            found.push(format!(
                "{}: use rate() or increase() on counters, and no range on gauges",
                selector.name
            ));
        }
        let unknown = |label: &&String| {
            !family.labels.contains(&label.as_str()) && !LABELS_ADDED.contains(&label.as_str())
        };
        let labels = selector.labels.iter().filter(unknown);
        found.extend(labels.map(|label| format!("{} has no label {label}", selector.name)));
    }
    let labels = grouped_by(&query.expr)
        .into_iter()
        .chain(query.shown.iter().cloned());
    found.extend(
        labels
            .filter(|label| !known.contains(label.as_str()))
            .map(|label| format!("no metric has the label {label}")),
    );
    found
        .into_iter()
        .map(|fault| format!("{}: {fault} in {}", query.source, query.expr))
        .collect()
}

/// Whether a query uses a function that takes a range of a gauge.
fn in_gauge_function(expr: &str) -> bool {
    ["predict_linear(", "resets(", "_over_time("]
        .iter()
        .any(|function| expr.contains(function))
}

fn assert_none(found: Vec<String>) {
    assert!(found.is_empty(), "{}", found.join("\n"));
}

fn all_queries() -> Vec<Query> {
    dashboard_queries()
        .into_iter()
        .chain(rules().iter().map(Rule::query))
        .collect()
}

#[test]
fn every_metric_and_label_that_a_panel_or_a_rule_names_exists() {
    let metrics = gather(&StatsRegistry::new(1), &NodeHealth::default());
    let queries = all_queries();
    assert!(queries.len() > 60, "{} queries found", queries.len());
    assert_none(
        queries
            .iter()
            .flat_map(|query| query_errors(metrics.all(), query))
            .collect(),
    );
    for query in queries
        .iter()
        .filter(|query| selectors(&query.expr).is_empty())
    {
        assert!(
            query.expr.contains(SCRAPED_AS) || query.expr.contains(RECORDED),
            "{}: {}",
            query.source,
            query.expr
        );
    }
}

/// A misspelt name would select nothing, and so switch an alert or its suppression off.
#[test]
fn the_rules_use_exactly_the_series_that_they_record() {
    let rules = rules();
    let recording_rules = rules.iter().filter(|rule| !rule.is_alert());
    let recorded: BTreeSet<&str> = recording_rules.map(|rule| rule.name.as_str()).collect();

    let mut used = BTreeSet::new();
    for (_, value) in rules.iter().flat_map(|rule| &rule.fields) {
        let words = value.split(|c| !is_name(c) && c != ':');
        used.extend(words.filter(|word| word.starts_with(RECORDED)));
    }

    assert_eq!(used, recorded, "left: used, right: recorded");
}

/// A tile with a range query would go on showing the last value of a node that has died.
#[test]
fn every_tile_shows_the_present() {
    let dashboard = dashboard();
    let tiles = panels(&dashboard)
        .into_iter()
        .filter(|panel| panel["type"] == "stat");
    for tile in tiles {
        for target in tile["targets"].as_array().expect("targets") {
            assert_eq!(target["instant"], true, "{}", tile["title"]);
        }
    }
}

#[test]
fn every_metric_is_shown_or_listed_as_not_shown() {
    let metrics = gather(&StatsRegistry::new(1), &NodeHealth::default());
    let names: Vec<String> = all_queries()
        .iter()
        .flat_map(|query| selectors(&query.expr))
        .map(|selector| selector.name)
        .collect();
    let shown: BTreeSet<&str> = names
        .iter()
        .filter_map(|name| metric(metrics.all(), name))
        .map(|family| family.name)
        .collect();
    let listed: BTreeSet<&str> = NOT_SHOWN.iter().map(|(name, _)| *name).collect();
    let all: BTreeSet<&str> = metrics.all().iter().map(|family| family.name).collect();
    let hidden: BTreeSet<&str> = all.difference(&shown).copied().collect();
    assert_eq!(
        hidden, listed,
        "left: neither shown nor on the list; right: the list"
    );
}

const REFERENCE_INTRODUCTION: &str = "\
# Metrics

Each node serves its metrics at `/metrics` on the admin port, and on the `--metrics` port if it has one.
[Monitor a cluster](../how-to/monitoring.md) shows how to collect them. For example, this query gives the number of
nodes that can still fail:

```promql
min(hamster_tolerated_failures{domain=\"node\"})
```

Counters start at zero with the process. Times are in seconds, and sizes are in bytes.

- A *blob* is the data of one object, or of one part of a multipart object.
- Every node reports the blobs and the sizes of the buckets of the whole cluster, so do not add those metrics up
  over the nodes.
- The counters `hamster_bucket_*_total` and `hamster_key_*_total` are the
  [traffic](health.md#traffic-by-bucket-and-by-key) that one node has served, so do add those up. Each has at most
  1,000 series, and one more for the rest, `(other)`.
- The label `state` of a blob is `healthy`, or one of the states in [Health checks](health.md). The label `reason`
  is `repair`, `drain`, `spread`, `optimize` or `rebalance`.
- The label `drive` is the drive's number on its node, and 0 is the data directory.
- `hamster_node_info` has the node's name. Join it to another metric with `* on (instance) group_left (node_name)`.
- The label `name` is a job that `hamster jobs --all` lists.
- The label `class` of a request is `get`, `put`, `list`, `delete` or `other`.
- The label `link` is `data` for the connections that carry object data, and `raft` for those that carry metadata.
- `hamster_scrub_finished_timestamp_seconds` is absent until the node has completed its first scrub.

| Metric | Type | Labels | Meaning |
|---|---|---|---|
";

fn reference_row(family: &Family) -> String {
    let kind = format!("{:?}", family.kind).to_lowercase();
    let labels: Vec<String> = family
        .labels
        .iter()
        .map(|label| format!("`{label}`"))
        .collect();
    format!(
        "| `{}` | {kind} | {} | {} |\n",
        family.name,
        labels.join(", "),
        escape(family.help)
    )
}

#[test]
fn the_reference_of_the_metrics_is_current() {
    let metrics = gather(&StatsRegistry::new(1), &NodeHealth::default());
    let mut rows: Vec<String> = metrics.all().iter().map(reference_row).collect();
    rows.sort();
    let page = format!("{REFERENCE_INTRODUCTION}{}", rows.concat());
    assert_current("docs/reference/metrics.md", &page);
}

#[test]
fn every_alert_says_what_happened_and_links_to_its_runbook() {
    let document = file("docs/reference/alerts.md");
    let headings: BTreeSet<&str> = document
        .lines()
        .filter_map(|line| line.strip_prefix("### "))
        .collect();
    let rules: Vec<Rule> = rules().into_iter().filter(Rule::is_alert).collect();
    for rule in &rules {
        let anchor = rule.name.to_lowercase();
        assert_eq!(rule.field("runbook_url"), format!("'{RUNBOOKS}#{anchor}'"));
        assert!(
            headings.contains(rule.name.as_str()),
            "{}: no heading in docs/reference/alerts.md",
            rule.name
        );
        let severity = rule.field("labels");
        assert!(
            ["{severity: critical}", "{severity: warning}"].contains(&severity),
            "{}: {severity}",
            rule.name
        );
    }
    let names: BTreeSet<&str> = rules.iter().map(|rule| rule.name.as_str()).collect();
    assert_eq!(headings, names, "left: runbooks, right: alerts");
}

/// Returns x, y, the width and the height of a panel.
fn position(panel: &serde_json::Value) -> [u64; 4] {
    ["x", "y", "w", "h"].map(|name| panel["gridPos"][name].as_u64().expect("a number"))
}

fn assert_no_overlap(panels: &[serde_json::Value]) {
    let mut cells = BTreeSet::new();
    for panel in panels {
        let title = &panel["title"];
        let [x, y, w, h] = position(panel);
        assert!(x + w <= 24, "{title}: wider than the grid");
        for cell in (x..x + w).flat_map(|x| (y..y + h).map(move |y| (x, y))) {
            assert!(
                cells.insert(cell),
                "{title}: overlaps another panel at {cell:?}"
            );
        }
    }
}

#[test]
fn one_screen_of_panels_is_open_and_all_others_are_in_collapsed_rows() {
    // A unit of the grid has 38 pixels, so this fits a window that is 800 pixels high.
    const SCREEN_HEIGHT: u64 = 18;

    let dashboard = dashboard();
    for panel in children(&dashboard) {
        let title = &panel["title"];
        let [_, y, _, h] = position(panel);
        if panel["type"] == "row" {
            let top = children(panel).iter().map(|child| position(child)[1]).min();
            assert_eq!(panel["collapsed"], true, "{title}");
            assert_eq!(top, Some(y + 1), "{title}: its panels must begin below it");
        } else {
            assert!(y + h <= SCREEN_HEIGHT, "{title}: below the first screen");
        }
    }
}

#[test]
fn panels_do_not_overlap_and_have_units() {
    let dashboard = dashboard();
    assert_no_overlap(children(&dashboard));

    let mut ids = BTreeSet::new();
    for panel in panels(&dashboard) {
        let title = &panel["title"];
        assert!(
            ids.insert(panel["id"].as_u64().expect("an id")),
            "{title}: duplicate id"
        );
        assert_no_overlap(children(panel));
        if panel["type"] != "row" {
            assert!(
                panel["fieldConfig"]["defaults"]["unit"].is_string(),
                "{title}: no unit"
            );
            assert_eq!(panel["datasource"]["uid"], "${datasource}", "{title}");
        }
    }
}

#[test]
fn errors_in_queries_are_detected() {
    let metrics = gather(&StatsRegistry::new(1), &NodeHealth::default());
    let count = |expr: &str, shown: &str| {
        let query = Query {
            source: String::new(),
            expr: expr.to_owned(),
            shown: braced(shown),
        };
        query_errors(metrics.all(), &query).len()
    };
    for (expr, shown, wanted) in [
        (
            "sum by (core) (rate(hamster_requests_total{status=~\"5..\"}[5m]))",
            "{{core}}",
            0,
        ),
        (
            "rate(hamster_commit_duration_seconds_bucket{le=\"0.1\"}[5m])",
            "{{instance}}",
            0,
        ),
        ("hamster_ready{instance=~\"$instance\"}", "{{core}}", 1),
        ("hamster_readiness", "", 1),
        ("hamster_requests_total", "", 1),
        ("rate(hamster_ready[5m])", "", 1),
        ("rate(hamster_commit_duration_seconds[5m])", "", 1),
        ("rate(hamster_requests_total{code=\"200\"}[5m])", "", 1),
        ("sum by (code) (rate(hamster_requests_total[5m]))", "", 1),
    ] {
        assert_eq!(count(expr, shown), wanted, "{expr}");
    }
}
