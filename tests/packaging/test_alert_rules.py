"""Each failure raises one alert over three hours, with all its consequences in the metrics. promtool evaluates the
rules.

tests/cluster/operations/test_alerts.py shows the same with real nodes, for the first minutes of some of these
failures."""

import collections
import json
import re
import subprocess

import pytest

from support.book import DOCS
from support.programs import PACKAGING
from support.services.scrapes import GIB, MINUTES, START, Cluster
from support.tools import prometheus_program

RULES = PACKAGING / "prometheus-alerts.yml"
FIRING = 'ALERTS{alertstate="firing"}'
# Findings that the rules do not select by name, because they have alerts that use other metrics, or follow from one.
ALERTED_OTHERWISE = set(
    """
    no_quorum no_node_ready metadata_inconsistent critical unavailable lost node_down node_not_ready node_detached
    node_silent partition link_faulty drive_fault drive_corrupting drive_unstable drive_slow drive_full
    drive_almost_full history_full job_failing target_failing target_behind notification_refused replication_failed
    """.split()
)
# Each of these raises its alert by itself: the metric, its labels, and its value, or for a counter its rate per minute.
SYMPTOMS = {
    "AccessLogDropped n2": [("access_log_dropped_total", {}, 1)],
    "ApplyLag n2": [("raft_last_log_index", {}, 20000), ("raft_applied_index", {}, 1)],
    "BuffersFull n2": [("buffers_used_bytes", {}, 95), ("buffers_limit_bytes", {}, 100)],
    "ChangesMissed": [("health_check", {"check": "changes_missed"}, 1)],
    "CompactionLag n2": [("dead_bytes", {}, 3 * GIB), ("live_bytes", {}, GIB)],
    "ConnectionsRefused n2": [("connections_refused_total", {}, 1)],
    "CoreBusy n2": [("core_busy_seconds_total", {"core": core}, 60) for core in "01"],
    "CorruptRead n2": [("corrupt_reads_total", {}, 1)],
    "DamagedSegment n2": [("damaged_regions", {}, 1), ("drive_corrupt_shards_total", {"drive": "1"}, 1)],
    "DriveCorrupting n2 1": [("drive_corrupting", {"drive": "1"}, 1), ("damaged_regions", {}, 1)],
    "DriveErrors n2 1": [("drive_corrupt_shards_total", {"drive": "1"}, 1), ("corrupt_reads_total", {}, 1)],
    "DriveSlow n2 1": [("drive_unstable", {"drive": "1"}, 1), ("drive_hangs_total", {"drive": "1"}, 1)],
    "ErrorsLogged n2": [("log_events_total", {"level": "error"}, 1)],
    "FailedCommit n2": [("failed_commits_total", {}, 1), ("drive_write_errors_total", {"drive": "1"}, 1)],
    "HistoryAlmostFull": [("bucket_history_bytes", {}, 95), ("bucket_history_limit_bytes", {}, 100)],
    "JobFailing n2": [("job_errors_total", {"name": "scrub"}, 1)],
    "MasterKeyMissing n2": [("master_key_missing", {}, 1), ("ready", {}, 0)],
    "MetadataCheckOverdue n2": [("metadata_check_age_seconds", {}, 300000)],
    "MetadataCopiesMissing n2": [("metadata_copies", {}, 1), ("health_check", {"check": "metadata_copies"}, 1)],
    "MetadataInconsistent n2": [("metadata_inconsistent", {}, 1), ("ready", {}, 0)],
    "MetadataRebuilt n2": [("metadata_rebuilds_total", {}, 1)],
    "MetadataStoreStalls n2": [("metadata_store_stalls_total", {}, 100)],
    "NoRedundancy": [("blobs", {"state": "critical"}, 5), ("health_check", {"check": "stuck"}, 1)],
    "NotificationLag": [("rule_lag_seconds", {"kind": "notification"}, 100)],
    "QuotaAlmostFull": [("bucket_quota_used_ratio", {"bucket": "a"}, 0.95)],
    "RepairStuck": [("health_check", {"check": check}, 1) for check in ("stuck", "degraded")],
    "ReplicationFailed": [("rule_failed_versions", {}, 1)],
    "ReplicationLag": [("rule_lag_seconds", {"kind": "replication"}, 1000)],
    "RewindIncomplete": [("health_check", {"check": "rewind_incomplete"}, 1)],
    "ScrubOverdue n2": [("scrub_finished_timestamp_seconds", {}, 1), ("scrub_interval_seconds", {}, 600)],
    "ServerErrors n2": [("requests_total", {"status": "500"}, 5)],
    "SlowDisk n2": [
        ("commit_duration_seconds_bucket", {"le": "0.5"}, 9),
        ("commit_duration_seconds_bucket", {"le": "+Inf"}, 9),
        ("metadata_store_stalls_total", {}, 100),
    ],
    "SlowDown n2": [("requests_total", {"status": "503"}, 50), ("core_busy_seconds_total", {}, 60)],
    "TargetFailing": [
        ("rule_target_failing", {"target": "hook"}, 1),
        ("rule_lag_seconds", {"kind": "notification", "target": "hook"}, 100),
    ],
    "Unhealthy n2": [("health_check", {"check": "sweep_held"}, 2)],
    "UnreadableBlobs": [("blobs", {"state": "lost"}, 1)],
}


def show_symptom(node, alert):
    for metric, labels, value in SYMPTOMS[alert]:
        change = node.count if metric.endswith(("_total", "_bucket")) else node.set
        change(metric, value, **labels)


def samples(alerts):
    """Turns texts such as "DriveFault n2 1" into the samples that count them."""
    found = []
    for alert, count in collections.Counter(alerts).items():
        labels = zip(("alertname", "node_name", "drive"), f"Hamster{alert}".split())
        found.append({"labels": "{" + ",".join(f'{name}="{value}"' for name, value in labels) + "}", "value": count})
    return found


def run_promtool(folder, rules, test):
    path = folder / "test.json"
    path.write_text(json.dumps({"rule_files": [str(rules)], "evaluation_interval": "1m", "tests": [test]}))
    done = subprocess.run([prometheus_program("promtool"), "test", "rules", path], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.fixture
def raises(tmp_path):
    """Asserts which alerts have ever fired. All must fire in the last minute too, unless `at_end` lists those that
    do."""

    def check(clusters, *alerts, at_end=None):
        expectations = {f"count_over_time({FIRING}[{MINUTES}m])": alerts, FIRING: alerts if at_end is None else at_end}
        queries = [
            {
                "expr": f"count by (alertname, node_name, drive) ({query})",
                "eval_time": f"{MINUTES - 1}m",
                "exp_samples": samples(expected),
            }
            for query, expected in expectations.items()
        ]
        series = [series for cluster in clusters for node in cluster.nodes for series in node.input_series()]
        run_promtool(tmp_path, RULES, {"interval": "1m", "input_series": series, "promql_expr_test": queries})

    return check


@pytest.fixture
def cluster():
    return Cluster(3)


@pytest.mark.ci
def test_every_alert_is_expected_by_a_test(request):
    expected = set(re.findall(r'"([A-Z]\w+)[ "]', request.path.read_text()))
    assert set(re.findall(r"alert: Hamster(\w+)", RULES.read_text())) <= expected


@pytest.mark.ci
def test_every_error_and_warning_of_the_health_checks_leads_to_an_alert():
    tables = (DOCS / "reference/health.md").read_text().split("### Errors")[1].split("### Notes")[0]
    findings = set(re.findall(r"\w+", " ".join(re.findall(r"^\| (`.*?) \|", tables, re.MULTILINE))))
    selected = set("|".join(re.findall(r'check=~?"(.*?)"', RULES.read_text())).split("|"))
    assert findings - selected == ALERTED_OTHERWISE


@pytest.mark.parametrize(("site", "expected"), [("https://web", "https://web"), ("", "https://prometheus")])
def test_one_label_chooses_the_site_of_the_runbooks(tmp_path, site, expected):
    rules = tmp_path / "rules.yml"
    rules.write_text(re.sub(r'# (labels: \{site: )".*"', rf'\1"{site}"', RULES.read_text()))
    node = Cluster(1)[1]
    node.labels["instance"] = "host:9002"
    node.set("master_key_missing", 1, 0)

    labels = {**node.labels, "cluster_id": "id-main", "cluster_name": "main", "node_name": "n1", "severity": "critical"}
    annotations = {
        "summary": "n1 is missing a master key that the cluster uses",
        "runbook_url": f"{expected}/consoles/hamster.html#hamstermasterkeymissing",
    }
    alerts = [{"exp_labels": labels, "exp_annotations": annotations}]
    test = {
        "interval": "1m",
        "external_url": "https://prometheus",
        "input_series": list(node.input_series()),
        "alert_rule_test": [{"alertname": "HamsterMasterKeyMissing", "eval_time": "3m", "exp_alerts": alerts}],
    }
    run_promtool(tmp_path, rules, test)


@pytest.mark.parametrize("alert", SYMPTOMS)
def test_a_symptom_without_a_known_cause_raises_its_own_alert(cluster, raises, alert):
    show_symptom(cluster[2], alert)
    raises([cluster], alert)


@pytest.mark.ci
def test_rolling_restarts_raise_no_alert(cluster, raises):
    single = Cluster(1, "single", namespace="other")
    for restarted, node, minute in [(cluster, cluster[n], 10 + 4 * n) for n in (1, 2, 3)] + [(single, single[1], 10)]:
        restarted.kill(node, minute, minute + 2)
        node.waits_for("start", minute + 2, minute + 3)
        node.set("raft_leader_known", 0, minute + 2, minute + 3)
        restarted.repairs(minute + 3, minute + 4)
    # A pod is not a target while it has no address.
    cluster[1].scrape(None, 14, 16)
    raises([cluster, single])


@pytest.mark.ci
@pytest.mark.parametrize("up", [0, None], ids=["down", "vanished"])
def test_a_dead_node_raises_one_alert(cluster, raises, up):
    cluster.kill(cluster[3])
    cluster[3].scrape(up, 30)
    raises([cluster], "Down n3")


def test_a_node_that_died_before_prometheus_saw_it_raises_one_alert(cluster, raises):
    cluster.kill(cluster[3], 0)
    raises([cluster], "Down n3")


def test_a_long_repair_after_the_return_of_a_node_raises_no_further_alert(cluster, raises):
    cluster.kill(cluster[3], end=40)
    cluster.repairs(40, 150)
    raises([cluster], "Down n3", at_end=[])


def test_a_repair_that_stalls_after_the_return_of_a_node_is_reported(cluster, raises):
    cluster.kill(cluster[3], end=40)
    cluster.repairs(40, 50)
    for node in cluster.nodes:
        node.set("blobs", 100, 50, state="critical")
    raises([cluster], "Down n3", "NoRedundancy", at_end=["NoRedundancy"])


def test_a_node_that_keeps_crashing_raises_one_alert(cluster, raises):
    for minute in range(START, MINUTES, 10):
        cluster.kill(cluster[3], minute, minute + 1)
        cluster[3].set("uptime_seconds", 1, minute + 1, minute + 2)
    raises([cluster], "Restarts n3")


def test_a_node_that_keeps_freezing_raises_one_alert(cluster, raises):
    for minute in range(START, MINUTES, 3):
        cluster.kill(cluster[3], minute, min(minute + 2, MINUTES))
    raises([cluster], "Down n3")


@pytest.mark.ci
def test_a_dead_drive_raises_one_alert_also_after_its_replacement(cluster, raises):
    cluster.break_drive(cluster[2], "1", end=90)
    cluster.repairs(90, 120)
    raises([cluster], "DriveFault n2 1", at_end=[])


def test_a_hung_drive_raises_one_alert(cluster, raises):
    cluster.break_drive(cluster[2], "1")
    cluster[2].set("drive_slow", 1, drive="1")
    cluster[2].count("drive_hangs_total", 1, end=START + 1, drive="1")
    raises([cluster], "DriveFault n2 1")


def test_a_hung_disk_of_a_data_directory_raises_one_alert(cluster, raises):
    cluster[2].set("disk_fault", 1)
    cluster[2].waits_for("fault")
    cluster[2].set("raft_leader_known", 0)
    for drive in "12":
        cluster.break_drive(cluster[2], drive)
        cluster[2].set("drive_slow", 1, drive=drive)
    raises([cluster], "DiskFault n2")


def test_a_full_drive_raises_one_alert(cluster, raises):
    cluster.fill_drive(cluster[2], "1")
    raises([cluster], "DriveAlmostFull n2 1")


def test_a_data_directory_that_fills_up_raises_one_alert_at_a_time(cluster, raises):
    for minute in range(MINUTES):
        cluster[2].set("disk_available_bytes", max(100 - minute, 1) * GIB, minute)
    for drive in "12":
        cluster[2].set("drive_full", 1, 99, drive=drive)
    cluster[2].finds("node_warning", "drive_full", "checkpoint_failing", start=99)
    raises([cluster], "DiskFillingUp n2", "DiskFull n2", at_end=["DiskFull n2"])


def test_a_cluster_that_fills_up_raises_one_alert_at_a_time(cluster, raises):
    for node in cluster.nodes:
        for drive in "12":
            node.set("drive_room_bytes", GIB, drive=drive)
            node.set("drive_full", 1, 60, drive=drive)
        node.finds("writes_impossible", "drive_full", start=60)
    raises([cluster], "ClusterAlmostFull", "WritesImpossible", at_end=["WritesImpossible"])


def test_a_broken_link_raises_one_alert(cluster, raises):
    cluster.cut(cluster[2], [cluster[3]])
    cluster.lacks_shards()
    cluster[3].loses_quorum()
    raises([cluster], "PeerUnreachable n2")


def test_a_faulty_link_that_only_one_end_reports_raises_one_alert(cluster, raises):
    cluster[3].set("peer_link_faulty", 1, peer="n1")
    cluster[3].set("blobs", 5, state="unavailable")
    cluster.lacks_shards()
    raises([cluster], "PeerUnreachable n1")


def test_a_node_that_is_cut_off_raises_one_alert(cluster, raises):
    cluster.cut(cluster[3], cluster.others(cluster[3]))
    cluster.lacks_shards()
    cluster[3].loses_quorum()
    raises([cluster], "PeerUnreachable n3")


def test_a_quorum_that_is_lost_with_two_nodes_raises_one_alert(cluster, raises):
    cluster.kill(cluster[2])
    cluster.kill(cluster[3])
    cluster[1].loses_quorum()
    raises([cluster], "NoLeader")


def test_a_quorum_that_is_lost_with_the_network_raises_one_alert(cluster, raises):
    for node in cluster.nodes:
        cluster.cut(node, cluster.others(node))
        node.loses_quorum()
    raises([cluster], "NoLeader")


def test_a_fault_of_one_node_hides_no_quorum_that_the_network_has_cost(cluster, raises):
    for node in cluster.nodes:
        cluster.cut(node, cluster.others(node))
        node.loses_quorum()
    cluster[2].set("disk_fault", 1)
    raises([cluster], "DiskFault n2", "NoLeader")


def test_a_second_dead_node_adds_the_alert_of_the_quorum(cluster, raises):
    cluster.kill(cluster[3])
    cluster.kill(cluster[2], 60)
    cluster[1].loses_quorum(60)
    raises([cluster], "Down n3", "NoLeader")


@pytest.mark.ci
def test_a_second_failure_and_the_risk_from_both_are_reported(raises):
    cluster = Cluster(5)
    cluster.kill(cluster[5])
    cluster.break_drive(cluster[2], "1", 60)
    for node in cluster.nodes:
        node.set("blobs", 3, 60, state="unavailable")
    raises([cluster], "Down n5", "DriveFault n2 1", "NoRedundancy", "UnreadableBlobs")


@pytest.mark.parametrize("alert", ["UnreadableBlobs", "DamagedSegment n2", "ServerErrors n2", "Unhealthy n2"])
def test_a_dead_node_hides_no_independent_problem(cluster, raises, alert):
    cluster.kill(cluster[3])
    show_symptom(cluster[2], alert)
    raises([cluster], "Down n3", alert)


def test_a_dead_node_hides_no_failure_of_a_job_on_the_metadata(cluster, raises):
    cluster.kill(cluster[3])
    cluster[1].count("job_errors_total", 5, 60, name="lifecycle")
    raises([cluster], "Down n3", "JobFailing n1")


@pytest.mark.parametrize(("errors", "more"), [(5, []), (500, ["ServerErrors n2"])], ids=["few", "many"])
def test_a_lost_object_and_a_dead_drive_explain_only_a_few_server_errors(cluster, raises, errors, more):
    show_symptom(cluster[2], "UnreadableBlobs")
    cluster.break_drive(cluster[2], "1")
    cluster[2].count("requests_total", errors, 60, status="500")
    raises([cluster], "UnreadableBlobs", "DriveFault n2 1", *more)


def test_a_cluster_with_room_for_only_small_objects_raises_a_critical_alert(cluster, raises):
    for node in cluster.nodes:
        for drive in "12":
            node.set("drive_room_bytes", 800_000, drive=drive)
    cluster[1].count("requests_total", 1, 60, status="507")
    cluster[2].count("requests_total", 500, 90, status="500")
    at_end = ["WritesImpossible", "ServerErrors n2"]
    raises([cluster], "ClusterAlmostFull", *at_end, at_end=at_end)


def test_a_wrong_clock_of_one_of_two_voters_raises_one_alert(raises):
    cluster = Cluster(2)
    cluster[2].count("clock_seconds", -40, end=START + 1)
    for node, skew in zip(cluster.nodes, (40, -40)):
        node.set("clock_skew_seconds", skew)
        node.finds("node_warning")
    raises([cluster], "ClockSkew n2")


def test_a_clock_that_makes_a_node_unready_raises_one_alert(cluster, raises):
    cluster[2].set("clock_skew_seconds", 400000)
    cluster[2].set("metadata_check_age_seconds", 400000)
    cluster[2].waits_for("fault")
    for node in cluster.nodes:
        node.finds("node_warning")
    raises([cluster], "ClockWrong n2")


@pytest.mark.parametrize("kind", ["start", "fault"])
def test_an_unready_node_raises_one_alert(cluster, raises, kind):
    cluster[2].waits_for(kind)
    if kind == "start":
        cluster.cut(cluster[2], cluster.others(cluster[2]))
        cluster[2].set("raft_leader_known", 0)
        cluster.lacks_shards()
    raises([cluster], "NotReady n2")


@pytest.mark.parametrize(
    ("up", "start", "numbers", "alert"),
    [
        (0, START, [2], "ScrapeFailing n2"),
        (0, 0, [2], "Down pod-2"),
        (0, START, [1, 2, 3], "ClusterDown"),
        (0, 0, [1, 2, 3], "ClusterDown"),
        (None, START, [2], "TargetMissing n2"),
        (None, 0, [2], "TargetMissing n2"),
        (None, START, [1, 2, 3], "NotMonitored"),
        (None, 0, [1, 2, 3], "NotMonitored"),
    ],
)
def test_targets_that_fail_or_vanish_raise_one_alert(cluster, raises, up, start, numbers, alert):
    for number in numbers:
        cluster[number].scrape(up, start)
    raises([cluster], alert)


def test_a_node_that_is_removed_with_its_target_raises_no_alert(cluster, raises):
    cluster[3].scrape(None)
    for node in cluster.others(cluster[3]):
        node.set("peer_up", None, peer="n3", link="data")
    raises([cluster])


def test_the_only_node_raises_one_alert_when_it_dies(raises):
    cluster = Cluster(1)
    cluster.kill(cluster[1])
    raises([cluster], "Down n1")


@pytest.mark.parametrize("has_one_drive", [False, True])
def test_the_only_node_raises_one_alert_for_a_dead_drive(raises, has_one_drive):
    cluster = Cluster(1)
    cluster.break_drive(cluster[1], "1")
    cluster[1].finds("writes_impossible")
    cluster[1].count("requests_total", 100, status="503")
    if has_one_drive:
        cluster[1].set("health_check", 0, 0, check="single_drive")
        cluster[1].set("blobs", 100, state="unavailable")
    raises([cluster], "DriveFault n1 1")


def test_clusters_with_the_same_names_of_pods_and_nodes_do_not_hide_each_other(raises):
    clusters = [Cluster(3, name, namespace=name) for name in ("first", "second", "third", "fourth")]
    for cluster in clusters[:2]:
        cluster.kill(cluster[3])
    clusters[2][1].set("blobs", 5, state="critical")
    for node in clusters[3].nodes:
        node.scrape(None)
    raises(clusters, "Down n3", "Down n3", "NoRedundancy", "NotMonitored")


def test_nodes_that_export_no_name_are_watched_too(cluster, raises):
    for node in cluster.nodes:
        node.series = {key: values for key, values in node.series.items() if not key[0].startswith("node_")}
    cluster.kill(cluster[3], end=30)
    cluster.break_drive(cluster[2], "1", 60)
    raises([cluster], "Down n3", "DriveFault pod-2 1", at_end=["DriveFault pod-2 1"])
