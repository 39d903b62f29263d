"""A real Prometheus with the project's alert rules, in which a minute of the rules lasts five seconds."""

import json
import re
import subprocess
import urllib.parse
import urllib.request

from support.cleanup import add_cleanup
from support.nodes.lab import until
from support.nodes.server import HOST, free_port, temp_dir
from support.programs import PACKAGING
from support.tools import prometheus_program

SECONDS_PER_UNIT = {"m": 5, "h": 300}
# These depend on the load and the free space of the machine that runs the tests.
OF_THE_MACHINE = "Hamster(SlowDisk|DriveSlow|MetadataStoreStalls|CoreBusy|DiskFillingUp|.*AlmostFull)"
DASHBOARD_VARIABLES = {"$instance": ".+", "$__rate_interval": "20s"}


def hasten(rules):
    duration = re.compile(r"(for: |\[)(\d+)([mh])\b")
    return duration.sub(lambda found: f"{found[1]}{int(found[2]) * SECONDS_PER_UNIT[found[3]]}s", rules)


def fetch(url):
    with urllib.request.urlopen(url, timeout=60) as response:
        return response.read().decode()


def instance(node):
    return f"{node.host}:{node.admin_port}"


def dashboard_panels():
    """Returns the panels of the dashboard by their titles, without the rows."""
    dashboard = json.loads((PACKAGING / "grafana-dashboard.json").read_text())
    return {panel["title"]: panel for row in dashboard["panels"] for panel in row.get("panels", [row])}


class Prometheus:
    """`folder` has its files. It serves the pages in `folder / "consoles"`."""

    def __init__(self):
        program = prometheus_program("prometheus")
        self.folder = temp_dir("prometheus")
        address = f"{HOST}:{free_port()}"
        self.url = f"http://{address}"

        (self.folder / "consoles").mkdir()
        (self.folder / "rules.yml").write_text(hasten((PACKAGING / "prometheus-alerts.yml").read_text()))
        self.scrape()
        discovery = {"files": ["targets.json"], "refresh_interval": "1s"}
        configuration = {
            "global": {"scrape_interval": "2s", "evaluation_interval": "2s"},
            "rule_files": ["rules.yml"],
            "scrape_configs": [{"job_name": "hamster", "file_sd_configs": [discovery]}],
        }
        (self.folder / "prometheus.yml").write_text(json.dumps(configuration))

        flags = {
            "config.file": self.folder / "prometheus.yml",
            "storage.tsdb.path": self.folder / "data",
            "web.console.templates": self.folder / "consoles",
            "web.listen-address": address,
            "web.external-url": self.url,
            "log.level": "warn",
        }
        self.process = subprocess.Popen([program, *(f"--{name}={value}" for name, value in flags.items())])
        add_cleanup(self.close)
        until(self.is_ready, 120, "Prometheus to start")

    def close(self):
        self.process.kill()
        self.process.wait()

    def is_ready(self):
        assert self.process.poll() is None, "Prometheus has exited"
        try:
            return bool(fetch(f"{self.url}/-/ready"))
        except OSError:
            return False

    def scrape(self, *nodes):
        """Makes these nodes the only targets."""
        draft = self.folder / "draft"
        draft.write_text(json.dumps([{"targets": [instance(node) for node in nodes]}]))
        draft.rename(self.folder / "targets.json")

    def api(self, path, **parameters):
        return json.loads(fetch(f"{self.url}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"))["data"]

    def query(self, expression):
        """Returns pairs of labels and a value."""
        return [
            (sample["metric"], float(sample["value"][1])) for sample in self.api("query", query=expression)["result"]
        ]

    def panel(self, panel):
        """Returns what a panel of the dashboard shows now, by legend."""
        shown = {}
        for target in panel["targets"]:
            expression = target["expr"]
            for name, value in DASHBOARD_VARIABLES.items():
                expression = expression.replace(name, value)
            for labels, value in self.query(expression):
                shown[re.sub(r"{{(\w+)}}", lambda found: labels.get(found[1], ""), target["legendFormat"])] = value
        return shown

    def alerts(self):
        """Returns the alerts that are pending or firing."""
        alerts = self.api("alerts")["alerts"]
        return [alert for alert in alerts if not re.fullmatch(OF_THE_MACHINE, alert["labels"]["alertname"])]

    def has_fired(self):
        """Returns the name of each alert that has ever fired."""
        firing = f'ALERTS{{alertstate="firing",alertname!~"{OF_THE_MACHINE}"}}'
        return sorted(labels["alertname"] for labels, _ in self.query(f"last_over_time({firing}[1d])"))

    def failed_rules(self):
        rules = [rule for group in self.api("rules")["groups"] for rule in group["rules"]]
        return {rule["name"]: rule["lastError"] for rule in rules if rule["health"] == "err"}
