"""A real Prometheus watches real nodes: each failure raises one alert, which names its cause and links to its runbook.

A test waits until no other alert is even pending, so none would follow however long the failure lasted."""

import contextlib
import glob
import time
import urllib.parse

import pytest

from support.faults import disk
from support.faults.mounts import unmounted
from support.nodes.lab import Lab, until
from support.services.prometheus import Prometheus, dashboard_panels, fetch, instance

FAKETIME = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")
RUNBOOKS = "/consoles/hamster.html"
# Failed scrapes, discovery and the windows of the rules all add to the time that an alert takes.
ALERT_SECONDS = 240


def watch(*nodes):
    """Starts a Prometheus that has a copy of the runbooks, and waits until it has seen all nodes."""
    prometheus = Prometheus()
    (prometheus.folder / RUNBOOKS[1:]).write_text(nodes[0].admin(RUNBOOKS)[1])
    prometheus.scrape(*nodes)
    until(lambda: len(prometheus.query("count_over_time(hamster_ready[1m]) > 2")) == len(nodes), 120, "the scrapes")
    expect(prometheus)
    return prometheus


def expect(prometheus, **summaries):
    """Waits until exactly these alerts fire, each with this text in its summary, and follows their links."""
    wanted = sorted((f"Hamster{name}", "firing", True) for name in summaries)

    def describe(alert):
        name = alert["labels"]["alertname"]
        return name, alert["state"], summaries.get(name.removeprefix("Hamster"), "") in alert["annotations"]["summary"]

    deadline = time.monotonic() + ALERT_SECONDS
    while sorted(map(describe, alerts := prometheus.alerts())) != wanted:
        assert time.monotonic() < deadline, f"wanted {summaries}, found {alerts} and {prometheus.failed_rules()}"
        time.sleep(0.5)

    assert prometheus.failed_rules() == {}
    for alert in alerts:
        url, anchor = urllib.parse.urldefrag(alert["annotations"]["runbook_url"])
        assert f'<h3 id="{anchor}">{alert["labels"]["alertname"]}</h3>' in fetch(url)
    return alerts


def shows(prometheus, title):
    return prometheus.panel(dashboard_panels()[title])


def test_a_dead_node_raises_one_alert_until_the_quorum_is_lost_too(lab):
    nodes = lab.cluster(3, drives=1)
    nodes[0].fill("k", 10, 1_000_000)
    nodes[0].does("tune", "--out-delay", "3s")
    lab.healed()
    prometheus = watch(*nodes)

    # Every query is valid, and no panel of the first screen is empty.
    for title, panel in dashboard_panels().items():
        assert prometheus.panel(panel) or panel["gridPos"]["y"] >= 18, title
    assert shows(prometheus, "Ready") == {"node1": 1, "node2": 1, "node3": 1}

    nodes[2].kill()
    until(lambda: nodes[0].member(nodes[2])["state"] == "out", 120, "the node to be marked out")
    [alert] = expect(prometheus, Down="node3 is down")
    assert alert["labels"]["instance"] == instance(nodes[2])
    assert "that are critical: 10." in alert["annotations"]["description"]
    assert shows(prometheus, "Ready") == {"node1": 1, "node2": 1, "node3": 0}

    prometheus.scrape(*nodes[:2])
    until(lambda: len(prometheus.query("up")) == 2, 120, "the target to vanish")
    expect(prometheus, Down="node3 is down")
    assert shows(prometheus, "Ready") == {"node1": 1, "node2": 1, "node3": 0}
    assert prometheus.has_fired() == ["HamsterDown"]

    nodes[1].kill()
    expect(prometheus, Down="node3 is down", NoLeader="node2 is down. node3 is down.")
    assert shows(prometheus, "Ready") == {"node1": 0, "node2": 0, "node3": 0}


def test_a_missing_drive_raises_one_alert_also_while_its_shards_are_rebuilt(lab):
    nodes = lab.cluster(3)
    nodes[0].fill("k", 10, 100_000)
    nodes[0].does("tune", "--out-delay", "3s")
    lab.healed()
    prometheus = watch(*nodes)
    drive = nodes[1].drives[0]
    number = nodes[1].drive(drive)["number"]

    with unmounted(drive):
        until(lambda: nodes[0].drive(drive, nodes[1])["state"] == "out", 120, "the drive to be marked out")
        lab.healed()
        expect(prometheus, DriveFault=f"Drive {number} of node2 ")
        until(lambda: prometheus.query('hamster_job_done_blobs_total{name="repair"} > 0'), 120, "the repair's metric")
        free = shows(prometheus, "Free disk")
        assert free.pop(f"node2 drive {number}") == -1
        assert len(free) == 5 and min(free.values()) > 0
        assert prometheus.has_fired() == ["HamsterDriveFault"]


@pytest.mark.root
def test_a_drive_of_a_single_node_raises_one_alert_when_it_hangs_or_is_full(lab):
    node = lab.node(drives=0)
    node.drives += [disk.mounted(1024) for _ in range(2)]
    node.start()
    node.set_up()
    node.fill("k", 10, 100_000)
    prometheus = watch(node)
    point = node.drives[0]
    name = f"Drive {node.drive(point)['number']} of node1 "
    free = shows(prometheus, "Free disk")
    assert len(free) == 2 and max(free.values()) < 1024 * disk.MIB

    with disk.frozen(point):
        [alert] = expect(prometheus, DriveFault=name)
        assert "New objects cannot be stored." in alert["annotations"]["description"]
    expect(prometheus)
    assert prometheus.has_fired() == ["HamsterDriveFault"]

    disk.fill(point, 4 * disk.MIB)
    expect(prometheus, WritesImpossible=f"{name}is full.")
    assert shows(prometheus, "Fullest drive") == {"used": 1}


def test_targets_that_vanish_raise_one_alert_for_their_own_cluster(lab):
    nodes = lab.cluster(2)
    with contextlib.closing(Lab()) as other_lab:
        single = other_lab.add()
        prometheus = watch(*nodes, single)

        prometheus.scrape(nodes[0], single)
        expect(prometheus, TargetMissing="node2 is running")
        assert shows(prometheus, "Ready")["node2"] == 2

        prometheus.scrape(single)
        expect(prometheus, NotMonitored="node1 has vanished. node2 has vanished.")

        # No node is left that could serve the runbooks.
        single.kill()
        until(lambda: not prometheus.query("hamster_ready"), 120, "the scrape to fail")
        alerts = expect(prometheus, NotMonitored="node2 has vanished.", Down="node1 is down")
        assert all(alert["annotations"]["runbook_url"].startswith(prometheus.url) for alert in alerts)
        assert shows(prometheus, "Ready") == {"node1": 0}


@pytest.mark.root
def test_a_broken_link_and_a_node_that_is_cut_off_raise_one_alert(network):
    nodes = network.cluster(3)
    nodes[0].fill("k", 10, 100_000)
    prometheus = watch(*nodes)

    network.drop(nodes[1], [nodes[2]])
    expect(prometheus, PeerUnreachable="node2 has no working link to node3")
    network.drop(nodes[1], [nodes[0]])
    expect(prometheus, PeerUnreachable="node2 has no working link to node1, node3")
    assert prometheus.has_fired() == ["HamsterPeerUnreachable"]


@pytest.mark.skipif(not FAKETIME, reason="libfaketime is not installed")
def test_a_wrong_clock_raises_one_alert(lab, tmp_path):
    clock = tmp_path / "clock"
    clock.write_text("+0\n")
    env = {
        "LD_PRELOAD": FAKETIME[0],
        "FAKETIME_TIMESTAMP_FILE": str(clock),
        "FAKETIME_CACHE_DURATION": "1",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        "NO_FAKE_STAT": "1",
    }
    nodes = [lab.add(), lab.add(extra_env=env)]
    lab.settle()
    prometheus = watch(*nodes)

    clock.write_text("+40\n")
    expect(prometheus, ClockSkew="The clock of node2 ")

    prometheus.scrape(*nodes, lab.add())
    clock.write_text("+3600\n")
    expect(prometheus, ClockWrong="node2 is not ready")
