"""Invents what Prometheus scrapes from clusters with failures, minute by minute, as input for `promtool test rules`."""

import itertools

MINUTES = 180
# Failures begin in this minute, unless a scenario says otherwise.
START = 10
GIB = 1 << 30
HEALTHY = {
    "ready": 1,
    "raft_leader_known": 1,
    "disk_fault": 0,
    "disk_available_bytes": 100 * GIB,
    "disk_reserve_bytes": GIB,
    "clock_skew_seconds": 0,
    "metadata_copies": 3,
    "metadata_copies_wanted": 3,
    "health_status": 0,
}
HEALTHY_DRIVE = {
    **dict.fromkeys(("fault", "slow", "unstable", "corrupting", "full"), 0),
    **dict.fromkeys(("read_errors_total", "write_errors_total", "corrupt_shards_total", "hangs_total"), 0),
    **dict.fromkeys(("used_bytes", "free_bytes", "room_bytes"), 50 * GIB),
}


class Node:
    """The series of one target. Names of metrics are given without `hamster_`, and a span of minutes excludes its
    end."""

    def __init__(self, name, **labels):
        self.name, self.labels = name, {"job": "hamster", **labels}
        self.series = {}
        # 1 while the scrape works, 0 while it fails, and None while Prometheus has no such target.
        self.up = [1] * MINUTES

    def values(self, metric, labels, default):
        return self.series.setdefault((metric, *sorted(labels.items())), [default] * MINUTES)

    def set(self, metric, value, start=START, end=MINUTES, **labels):
        """Sets a gauge. None removes its series."""
        self.values(metric, labels, None)[start:end] = [value] * (end - start)

    def count(self, metric, per_minute, start=START, end=MINUTES, **labels):
        values = self.values(metric, labels, 0)
        for minute in range(start, MINUTES):
            values[minute] += per_minute * (min(minute + 1, end) - start)

    def scrape(self, up, start=START, end=MINUTES):
        self.up[start:end] = [up] * (end - start)

    def finds(self, *checks, start=START, end=MINUTES):
        self.set("health_status", 1, start, end)
        for check in checks:
            self.set("health_check", 1, start, end, check=check)

    def waits_for(self, kind, start=START, end=MINUTES):
        """Makes the node unready, so that it refuses requests and its jobs fail."""
        self.set("ready", 0, start, end)
        self.set("waits_for", 1, start, end, kind=kind)
        self.finds("node_not_ready", start=start, end=end)
        self.count("requests_total", 100, start, end, status="503")
        self.count("job_errors_total", 2, start, end, name="usage")

    def loses_quorum(self, start=START, end=MINUTES):
        self.waits_for("quorum", start, end)
        self.set("raft_leader_known", 0, start, end)
        self.set("blobs", 50, start, end, state="unavailable")
        self.finds("no_quorum", "writes_impossible", "unavailable", start=start, end=end)

    def input_series(self):
        yield self.render("up", {}, self.up)
        for (metric, *labels), values in self.series.items():
            scraped = [value if up else None for value, up in zip(values, self.up)]
            yield self.render(f"hamster_{metric}", dict(labels), scraped)

    def render(self, metric, labels, values):
        words = []
        for previous, value in itertools.pairwise([None, *values]):
            gap = "_" if previous is None else "stale"
            words.append(gap if value is None else str(value))
        selector = ",".join(f'{name}="{value}"' for name, value in (self.labels | labels).items())
        return {"series": f"{metric}{{{selector}}}", "values": " ".join(words)}


class Cluster:
    """Healthy nodes n1, n2 and so on, with two drives each. `labels` are those that Prometheus adds to each target."""

    def __init__(self, size, name="main", **labels):
        self.nodes = [Node(f"n{number}", instance=f"pod-{number}", **labels) for number in range(1, size + 1)]
        for number, node in enumerate(self.nodes, 1):
            node.set("node_info", 1, 0, cluster_id=f"id-{name}", cluster_name=name, node_name=node.name)
            node.set("node_number", number, 0)
            for metric, value in HEALTHY.items():
                node.set(metric, value, 0)
            for drive, (metric, value) in itertools.product("12", HEALTHY_DRIVE.items()):
                node.set(f"drive_{metric}", value, 0, drive=drive)
            for state in ("critical", "unavailable", "lost"):
                node.set("blobs", 0, 0, state=state)
            for peer in self.others(node):
                node.set("peer_up", 1, 0, peer=peer.name, link="data")
            node.count("requests_total", 1000, 0, status="200")
            node.count("uptime_seconds", 60, 1)
            node.count("clock_seconds", 60, 1)

    def __getitem__(self, number):
        return self.nodes[number - 1]

    def others(self, node):
        return [other for other in self.nodes if other is not node]

    def lacks_shards(self, start=START, end=MINUTES):
        """Adds all consequences of an outage that repair cannot make up for."""
        for node in self.nodes:
            node.set("blobs", 100, start, end, state="critical")
            node.finds("critical", "degraded", "stuck", start=start, end=end)
            node.count("job_errors_total", 1, start, end, name="repair")
            node.count("log_events_total", 1, start, end, level="error")

    def repairs(self, start, end):
        for node in self.nodes:
            node.set("blobs", 100, start, end, state="critical")
            node.finds("critical", "degraded", start=start, end=end)
            node.count("job_done_blobs_total", 1, start, end, name="repair")

    def cut(self, node, peers, start=START, end=MINUTES):
        for peer in peers:
            node.set("peer_up", 0, start, end, peer=peer.name, link="data")
            peer.set("peer_up", 0, start, end, peer=node.name, link="data")

    def kill(self, node, start=START, end=MINUTES):
        node.scrape(0, start, end)
        self.cut(node, self.others(node), start, end)
        self.lacks_shards(start, end)
        for peer in self.others(node):
            peer.finds("node_down", start=start, end=end)

    def break_drive(self, node, drive, start=START, end=MINUTES):
        node.set("drive_fault", 1, start, end, drive=drive)
        node.set("drive_free_bytes", None, start, end, drive=drive)
        node.set("drive_room_bytes", None, start, end, drive=drive)
        node.set("metadata_copies", 2, start, end)
        node.count("drive_write_errors_total", 1, start, end, drive=drive)
        node.count("failed_commits_total", 1, start, start + 1)
        node.count("requests_total", 50, start, start + 1, status="500")
        node.finds("drive_fault", "metadata_copies", start=start, end=end)
        self.lacks_shards(start, end)

    def fill_drive(self, node, drive):
        node.set("drive_full", 1, drive=drive)
        node.set("drive_room_bytes", 0, drive=drive)
        node.set("drive_free_bytes", GIB, drive=drive)
        node.set("metadata_copies", 2)
        node.finds("drive_full", "metadata_copies", "stuck", "misplaced")
