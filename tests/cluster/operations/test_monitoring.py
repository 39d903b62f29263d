"""The dashboard, the alert rules and the book select series that a real node exports."""

import re

import pytest

from support.nodes.server import ROOT

SOURCES = ("packaging/grafana-dashboard.json", "packaging/prometheus-alerts.yml", "docs/reference/metrics.md")
SELECTOR = re.compile(r"(hamster_\w+)\{([^}]*)\}")
MATCHER = re.compile(r'(\w+)=~?"([^"]*)"')
# A healthy, idle node has none of the series that these select.
SEEN_ONLY_LATER = {
    *(("hamster_job_done_blobs_total", "name", job) for job in ("repair", "drain", "spread")),
    *(("hamster_job_errors_total", "name", job) for job in ("spread", "transition", "optimize", "rebalance")),
    ("hamster_log_events_total", "level", "error"),
    ("hamster_requests_total", "status", "503"),
    ("hamster_requests_total", "status", "507"),
    ("hamster_requests_total", "status", "5.."),
    ("hamster_requests_total", "status", "[45].."),
    ("hamster_rule_lag_seconds", "kind", "notification"),
    ("hamster_rule_lag_seconds", "kind", "replication"),
}


def label_values(text):
    """Returns triples of a metric, a label, and a value or pattern. An alternation gives one for each of its values."""
    found = set()
    for metric, matchers in SELECTOR.findall(text.replace('\\"', '"')):
        for label, pattern in MATCHER.findall(matchers):
            found.update((metric, label, value) for value in pattern.split("|") if label != "instance")
    return found


@pytest.mark.ci
def test_every_label_value_that_a_query_selects_exists(lab):
    node = lab.add()
    s3 = node.s3()
    s3.create_bucket(Bucket="watched")
    s3.put_object(Bucket="watched", Key="key", Body=b"1")
    s3.get_object(Bucket="watched", Key="key")["Body"].read()
    node.wait_for_metric("hamster_requests_total", 1, operation="GetObject")
    node.metric("hamster_tolerated_failures")
    exported = label_values(node.admin("/metrics")[1])
    checks = re.findall(r"`(\w+)`", (ROOT / "docs/reference/health.md").read_text())
    exported.update(("hamster_health_check", "check", name) for name in checks)
    for source in SOURCES:
        selected = label_values((ROOT / source).read_text())
        assert selected, source
        assert selected - exported - SEEN_ONLY_LATER == set(), source
