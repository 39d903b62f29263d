"""Lints the chart, and runs the pods of its StatefulSet as `helm template` has rendered them."""

import http.client
import os
import re

import pytest
import yaml

from containers import CLUSTER_SECRET, SECCOMP, form_and_lose_the_first_disk
from programs import PACKAGING, attempt, require, run
from support.server import ACCESS_KEY, ROOT, SECRET_KEY

CHART = PACKAGING / "helm"
NAMESPACE = "storage"
REQUIRED = {"image.repository": "registry.example.com/hamster", "secret.accessKeyId": ACCESS_KEY,
            "secret.secretAccessKey": SECRET_KEY, "secret.clusterSecret": CLUSTER_SECRET}
OPTIONAL = {"image.repository": "hamster", "existingSecret": "mine", "seccompProfile": "hamster.json", "replicas": 5,
            "antiAffinity": "preferred", "storage.className": "local", "env.HAMSTER_REGION": "eu-west-1"}


@pytest.fixture(autouse=True)
def helm():
    require("helm")


def flags(values):
    return ["--namespace", NAMESPACE, *(f"--set={name}={value}" for name, value in values.items())]


def render(values):
    """Returns the objects by kind and name."""
    objects = yaml.safe_load_all(run("helm", "template", "s3", CHART, *flags(values)))
    return {(found["kind"], found["metadata"]["name"]): found for found in objects if found}


def pods(network, objects):
    """Does what the StatefulSet's controller, the cluster's DNS and the kubelet would."""
    stateful = objects["StatefulSet", "s3-hamster"]["spec"]
    pod, service = stateful["template"]["spec"], objects["Service", stateful["serviceName"]]["spec"]
    # Otherwise the first pod would wait for the others, and they for it.
    assert stateful["podManagementPolicy"] == "Parallel"
    assert service["clusterIP"] == "None" and service["publishNotReadyAddresses"]
    (container,), (volume,), (claim,) = pod["containers"], pod["volumes"], stateful["volumeClaimTemplates"]
    mounts, security = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}, pod["securityContext"]
    assert security["fsGroupChangePolicy"] == "OnRootMismatch"
    secret = network.folder / "secret"
    secret.mkdir()
    for key, value in objects["Secret", volume["secret"]["secretName"]]["stringData"].items():
        (secret / key).write_text(value)
        os.chown(secret / key, 0, security["fsGroup"])
        os.chmod(secret / key, volume["secret"]["defaultMode"])
    for number in range(stateful["replicas"]):
        name, fields = f"s3-hamster-{number}", {"spec.nodeName": f"machine-{number}.example.com"}
        env = {entry["name"]: entry.get("value") or fields[entry["valueFrom"]["fieldRef"]["fieldPath"]]
               for entry in container["env"]}
        yield network.container(
            name, name=f"{name}.{stateful['serviceName']}.{NAMESPACE}.svc.cluster.local", args=container["args"], env=env,
            volume=mounts[claim["metadata"]["name"]], files={mounts[volume["name"]]: secret},
            user=(security["runAsUser"], security["runAsGroup"]), fs_group=security["fsGroup"],
            seccomp=SECCOMP.parent / security["seccompProfile"]["localhostProfile"])


@pytest.mark.parametrize("values", [REQUIRED, OPTIONAL], ids=["required", "optional"])
def test_the_chart_passes_lint_and_its_selectors_match_its_pods(values):
    run("helm", "lint", "--strict", CHART, *flags(values))
    objects = render(values)
    labels = objects["StatefulSet", "s3-hamster"]["spec"]["template"]["metadata"]["labels"]
    for kind, name in (("Service", "s3-hamster"), ("Service", "s3-hamster-peers")):
        assert objects[kind, name]["spec"]["selector"] == labels
    for kind in ("StatefulSet", "PodDisruptionBudget"):
        assert objects[kind, "s3-hamster"]["spec"]["selector"] == {"matchLabels": labels}
    assert (("Secret", "s3-hamster") in objects) == ("existingSecret" not in values)


def test_the_chart_has_the_version_of_the_binary():
    (version,) = re.findall(r'^version = "(.*)"', (ROOT / "Cargo.toml").read_text(), re.M)
    assert yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"] == version


@pytest.mark.parametrize("missing", REQUIRED)
def test_the_image_and_the_secrets_have_no_default(missing):
    done = attempt("helm", "template", CHART, *flags({name: value for name, value in REQUIRED.items() if name != missing}))
    assert done.returncode != 0 and missing in done.stderr


def test_the_pods_form_one_cluster_even_if_the_first_loses_its_volume(network):
    objects = render({**REQUIRED, "seccompProfile": SECCOMP.name})
    nodes = list(pods(network, objects))
    form_and_lose_the_first_disk(nodes)

    (container,) = objects["StatefulSet", "s3-hamster"]["spec"]["template"]["spec"]["containers"]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
        connection = http.client.HTTPConnection(nodes[0].address, ports[container[probe]["httpGet"]["port"]], timeout=10)
        connection.request("GET", container[probe]["httpGet"]["path"])
        assert connection.getresponse().status == 200, probe
        connection.close()
    (port,) = objects["Service", "s3-hamster"]["spec"]["ports"]
    nodes[0].s3(ports[port["targetPort"]]).head_bucket(Bucket="kept")
    assert nodes[0].status()["io"] == "io_uring"
