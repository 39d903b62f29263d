"""Installs the chart on a real Kubernetes.

The tests drain machines, so they use only those with the label DISPOSABLE. A cluster with too few is left alone.
Each release has a namespace of its own, which the cleanup deletes. The image stays on the machines.
"""

import json
import os
import shlex
import shutil

import pytest

from support.cleanup import add_cleanup
from support.docker import SECONDS, poll, unique_name
from support.nodes.server import ACCESS_KEY, SECRET_KEY, temp_dir
from support.programs import PACKAGING, attempt, run

DISPOSABLE = "hamster.test/disposable"
MACHINES = 4
CHART = PACKAGING / "helm"


class Kubernetes:
    """The cluster of kubectl's current context. skips.txt does not list the reasons for skipping, so CI fails."""

    def __init__(self):
        for tool in ("kubectl", "helm"):
            if not shutil.which(tool):
                pytest.skip(f"no Kubernetes: {tool} is missing")

        # The developer may switch to another context while the tests run.
        self.context = attempt("kubectl", "config", "current-context").stdout.strip()
        self.kubectl = ["kubectl", f"--context={self.context}"]
        found = attempt(*self.kubectl, "--request-timeout=30s", "get", "nodes", f"-l{DISPOSABLE}=true", "-ojson")
        if found.returncode != 0:
            pytest.skip("no Kubernetes: `kubectl get nodes` fails; see tests/README.md")

        self.machines = {machine["metadata"]["name"]: machine for machine in json.loads(found.stdout)["items"]}
        if len(self.machines) < MACHINES:
            pytest.skip(f"no Kubernetes with {MACHINES} machines that have the label {DISPOSABLE}=true")

    def load_image(self, image):
        """Copies an image from Docker to the machines."""
        provider = next(iter(self.machines.values()))["spec"].get("providerID", "")
        if command := os.environ.get("HAMSTER_TEST_LOAD_IMAGE"):
            run(*shlex.split(command), image)
        elif provider.startswith("kind://"):
            # The id is kind://ENGINE/CLUSTER/MACHINE.
            run("kind", "load", "docker-image", "--name", provider.split("/")[3], image)
        else:
            pytest.skip("no Kubernetes that can get the image: use kind, or set HAMSTER_TEST_LOAD_IMAGE")

    def address(self):
        """Returns the address of a machine. Its kube-proxy serves every Service, even while the machine is drained."""
        addresses = next(iter(self.machines.values()))["status"]["addresses"]
        return next(entry["address"] for entry in addresses if entry["type"] == "InternalIP")


class Release:
    """The chart under the name `hamster`, with small pods and a Service that this machine can reach."""

    def __init__(self, cluster, image, **values):
        self.cluster = cluster
        self.namespace = unique_name()
        self.command = [*cluster.kubectl, f"--namespace={self.namespace}"]
        self.helm = ["helm", f"--kube-context={cluster.context}", f"--namespace={self.namespace}"]
        self.kubectl("create", "namespace", self.namespace)
        add_cleanup(self._remove)

        repository, tag = image.split(":")
        defaults = {
            "image": {"repository": repository, "tag": tag, "pullPolicy": "Never"},
            "secret": {"accessKeyId": ACCESS_KEY, "secretAccessKey": SECRET_KEY, "clusterSecret": "0123abcd" * 4},
            "cores": 1,
            "resources": {"requests": {"cpu": "100m", "memory": "256Mi"}},
            "storage": {"size": "2Gi"},
            "service": {"type": "NodePort"},
            "nodeSelector": {DISPOSABLE: "true"},
        }
        self._helm("install", {**defaults, **values})
        (port,) = self.get("service/hamster")["spec"]["ports"]
        self.endpoint = f"http://{cluster.address()}:{port['nodePort']}"

    def _helm(self, verb, values, *flags):
        file = temp_dir("values") / "values.json"
        file.write_text(json.dumps(values))
        run(*self.helm, verb, "hamster", CHART, "--values", file, *flags)

    def _remove(self):
        """Prints what pytest shows if the test has failed."""
        print(self.attempt("get", "pods,persistentvolumeclaims,poddisruptionbudgets", "--output=wide").stdout)
        print(self.attempt("events").stdout[-6000:])
        print(self.attempt("logs", "--selector=app.kubernetes.io/name=hamster", "--prefix", "--tail=60").stdout)

        # A release may have objects outside of its namespace. The pods of a failed test may wait an hour to stop.
        self.uninstall()
        poll(self._end_pods, "the pods to end")
        self.kubectl("delete", "namespace", self.namespace, f"--timeout={SECONDS}s")

    def _end_pods(self):
        """Returns whether none was left."""
        pods = self.pods()
        for pod in pods:
            self.end_wait(pod)
        return not pods

    def upgrade(self, **values):
        self._helm("upgrade", values, "--reuse-values")

    def uninstall(self):
        run(*self.helm, "uninstall", "hamster", "--ignore-not-found")

    def end_wait(self, pod):
        """Makes a deleted pod stop without waiting for the others, as the guide says."""
        return self.attempt("exec", pod, "--", "sh", "-c", "kill 1")

    def kubectl(self, *words):
        return run(*self.command, *words)

    def attempt(self, *words):
        return attempt(*self.command, *words)

    def get(self, resource):
        return json.loads(self.kubectl("get", resource, "--output=json"))

    def pods(self):
        return {pod["metadata"]["name"]: pod for pod in self.get("pods")["items"]}

    def log(self, pod):
        """Returns nothing while the pod has no container."""
        return self.attempt("logs", pod).stdout

    def hamster(self, pod, *words):
        return self.kubectl("exec", pod, "--", "hamster", *words)

    def status(self, pod):
        return json.loads(self.hamster(pod, "status", "--json"))

    def is_rolled_out(self):
        """Tells whether Kubernetes has as many pods as it wants, all ready, and will replace none of them."""
        found = self.get("statefulset/hamster")
        status = found["status"]
        counts = ["replicas", "readyReplicas"]
        if found["spec"]["updateStrategy"]["type"] == "RollingUpdate":
            counts.append("updatedReplicas")
        is_current = status.get("observedGeneration") == found["metadata"]["generation"]
        return is_current and all(status.get(count) == found["spec"]["replicas"] for count in counts)

    def wait_rolled_out(self):
        poll(self.is_rolled_out, "all pods to be current and ready")

    def drain(self, machine, seconds=SECONDS):
        """Runs `kubectl drain` for Hamster's pods, and returns its result. The machine stays cordoned."""
        add_cleanup(self.kubectl, "uncordon", machine)
        selector = "--pod-selector=app.kubernetes.io/name=hamster"
        return self.attempt("drain", machine, selector, f"--timeout={seconds}s")
