"""Lints the chart, and runs the pods of its StatefulSet as `helm template` has rendered them."""

import os
import re
import shutil

import pytest
import yaml

from support.nodes.lab import until
from support.nodes.server import ACCESS_KEY, ROOT, SECRET_KEY
from support.programs import PACKAGING, attempt, run
from support.tools import require

from containers import CLUSTER_SECRET, SECCOMP, certificate, check, fill, form_and_lose_the_first_disk, one_cluster

CHART = PACKAGING / "helm"
NAMESPACE = "storage"
REQUIRED = {
    "image.repository": "registry.example.com/hamster",
    "secret.accessKeyId": ACCESS_KEY,
    "secret.secretAccessKey": SECRET_KEY,
    "secret.clusterSecret": CLUSTER_SECRET,
}
OPTIONAL = {
    "image.repository": "hamster",
    "existingSecret": "mine",
    "seccompProfile": "hamster.json",
    "replicas": 5,
    "antiAffinity": "preferred",
    "storage.className": "local",
    "env.HAMSTER_REGION": "eu-west-1",
    "zones.enabled": "true",
    "updateStrategy": "OnDelete",
}
FEATURES = {
    **REQUIRED,
    "tls.existingSecret": "certificate",
    "masterKey.existingSecret": "key",
    "drives.count": 2,
    "drives.className": "disks",
    "console.enabled": "true",
    "ingress.host": "s3.example.com",
    "ingress.consoleHost": "console.example.com",
    "ingress.tlsSecret": "public",
    "ingress.className": "edge",
    "serviceMonitor.enabled": "true",
    "serviceMonitor.labels.release": "prometheus",
    "podSecurityContext.runAsUser": 1000680000,
    "podSecurityContext.runAsGroup": 0,
    "podSecurityContext.fsGroup": 1000680000,
}
ADDED_SINCE_0_4 = (
    *("extraEnv", "extraVolumes", "extraVolumeMounts", "nodeAffinity", "podAnnotations", "podLabels"),
    *("podSecurityContext", "priorityClassName", "shutdown", "stoppedPods", "topologySpreadConstraints", "zones"),
)


@pytest.fixture(autouse=True)
def helm():
    require("helm")


def flags(values):
    return ["--namespace", NAMESPACE, *(f"--set={name}={value}" for name, value in values.items())]


def render(values):
    """Returns the objects by kind and name."""
    objects = yaml.safe_load_all(run("helm", "template", "s3", CHART, *flags(values)))
    return {(found["kind"], found["metadata"]["name"]): found for found in objects if found}


def environment(container, objects, fields):
    """Returns a container's variables as the kubelet computes them. `fields` are those of its pod."""
    variables = {}
    for entry in container["env"]:
        match entry:
            case {"valueFrom": {"fieldRef": {"fieldPath": path}}}:
                value = fields[path]
            case {"valueFrom": {"configMapKeyRef": {"name": name, "key": key}}}:
                value = objects["ConfigMap", name]["data"][key]
            case _:
                value = re.sub(r"\$\((\w+)\)", lambda reference: variables[reference[1]], entry["value"])
        variables[entry["name"]] = value
    return variables


def pods(network, objects, own_secrets=()):
    """Does what the StatefulSet's controller, the cluster's DNS and the kubelet would. `own_secrets` has the contents
    of the Secrets that the chart does not create."""
    stateful = objects["StatefulSet", "s3-hamster"]["spec"]
    pod, service = stateful["template"]["spec"], objects["Service", stateful["serviceName"]]["spec"]
    # Otherwise the first pod would wait for the others, and they for it.
    assert stateful["podManagementPolicy"] == "Parallel"
    assert service["clusterIP"] == "None" and service["publishNotReadyAddresses"]
    (container,), claims = pod["containers"], [claim["metadata"]["name"] for claim in stateful["volumeClaimTemplates"]]
    mounts, security = (
        {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]},
        pod["securityContext"],
    )
    assert security["fsGroupChangePolicy"] == "OnRootMismatch"
    assert mounts.keys() == {*claims, *(volume["name"] for volume in pod["volumes"])}
    secrets = {name: found["stringData"] for (kind, name), found in objects.items() if kind == "Secret"} | dict(
        own_secrets
    )
    files = {}
    for volume in pod["volumes"]:
        secret = files[mounts[volume["name"]]] = network.folder / volume["name"]
        secret.mkdir()
        for key, value in secrets[volume["secret"]["secretName"]].items():
            (secret / key).write_text(value)
            os.chown(secret / key, 0, security["fsGroup"])
            os.chmod(secret / key, volume["secret"]["defaultMode"])
    for number in range(stateful["replicas"]):
        name = f"s3-hamster-{number}"
        env = environment(container, objects, {"metadata.name": name, "spec.nodeName": f"machine-{number}.example.com"})
        yield network.container(
            name,
            name=f"{name}.{stateful['serviceName']}.{NAMESPACE}.svc.cluster.local",
            entrypoint=container["command"],
            args=container["args"],
            env=env,
            volume=mounts[claims[0]],
            drives=[mounts[claim] for claim in claims[1:]],
            files=files,
            user=(security["runAsUser"], security["runAsGroup"]),
            fs_group=security["fsGroup"],
            seccomp=SECCOMP.parent / security["seccompProfile"]["localhostProfile"],
        )


def check_probes(node, objects):
    """Returns the pod's ports by name."""
    (container,) = objects["StatefulSet", "s3-hamster"]["spec"]["template"]["spec"]["containers"]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
        target = container[probe]["httpGet"]
        until(lambda: node.request(ports[target["port"]], target["path"]).status == 200, 60, probe)
    return ports


@pytest.mark.parametrize("values", [REQUIRED, OPTIONAL, FEATURES], ids=["required", "optional", "features"])
def test_the_chart_passes_lint_and_its_selectors_match_its_pods(values):
    run("helm", "lint", "--strict", CHART, *flags(values))
    objects = render(values)
    labels = objects["StatefulSet", "s3-hamster"]["spec"]["template"]["metadata"]["labels"]
    for kind, name in (("Service", "s3-hamster"), ("Service", "s3-hamster-peers")):
        assert objects[kind, name]["spec"]["selector"] == labels
    for kind in ("StatefulSet", "PodDisruptionBudget"):
        assert objects[kind, "s3-hamster"]["spec"]["selector"] == {"matchLabels": labels}
    assert (("Secret", "s3-hamster") in objects) == ("existingSecret" not in values)
    assert (
        (("Ingress", "s3-hamster") in objects) == (("Service", "s3-hamster-console") in objects) == (values is FEATURES)
    )


def test_the_service_monitor_finds_each_pod_once_with_the_job_of_the_alerts():
    assert ("ServiceMonitor", "s3-hamster") not in render(REQUIRED)
    objects = render(FEATURES)
    monitor = objects["ServiceMonitor", "s3-hamster"]
    assert monitor["metadata"]["labels"]["release"] == "prometheus"
    (endpoint,) = monitor["spec"]["endpoints"]
    scraped = []
    for (kind, _), service in objects.items():
        if kind != "Service":
            continue
        is_selected = monitor["spec"]["selector"]["matchLabels"].items() <= service["metadata"]["labels"].items()
        if is_selected and endpoint["port"] in (port["name"] for port in service["spec"]["ports"]):
            scraped.append(service)
    (service,) = scraped
    assert service["spec"]["publishNotReadyAddresses"]
    job = service["metadata"]["labels"][monitor["spec"]["jobLabel"]]
    assert f'up{{job="{job}"}}' in (PACKAGING / "prometheus-alerts.yml").read_text()


@pytest.mark.parametrize(
    ("values", "site"),
    [
        ({**REQUIRED, "serviceMonitor.enabled": "true"}, f"http://s3-hamster-peers.{NAMESPACE}.svc.cluster.local:9002"),
        (FEATURES, "https://console.example.com"),
        ({**FEATURES, "serviceMonitor.runbookSite": "http://mine"}, "http://mine"),
    ],
)
def test_the_alerts_link_to_a_site_that_serves_the_runbooks(values, site):
    (endpoint,) = render(values)["ServiceMonitor", "s3-hamster"]["spec"]["endpoints"]
    assert {"targetLabel": "runbook_site", "replacement": site} in endpoint["relabelings"]


def test_the_chart_has_the_version_of_the_binary():
    (version,) = re.findall(r'^version = "(.*)"', (ROOT / "Cargo.toml").read_text(), re.M)
    assert yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"] == version


@pytest.mark.parametrize("missing", REQUIRED)
def test_the_image_and_the_secrets_have_no_default(missing):
    done = attempt(
        "helm", "template", CHART, *flags({name: value for name, value in REQUIRED.items() if name != missing})
    )
    assert done.returncode != 0 and missing in done.stderr


def test_the_pods_form_one_cluster_even_if_the_first_loses_its_volume(network):
    objects = render({**REQUIRED, "seccompProfile": SECCOMP.name})
    nodes = list(pods(network, objects))
    form_and_lose_the_first_disk(nodes)

    ports = check_probes(nodes[0], objects)
    (port,) = objects["Service", "s3-hamster"]["spec"]["ports"]
    nodes[0].s3(ports[port["targetPort"]]).head_bucket(Bucket="kept")
    assert nodes[0].status()["io"] == "glommio"
    with pytest.raises(ConnectionRefusedError):
        nodes[0].request(ports["console"], "/")


def test_an_ingress_for_a_closed_console_is_refused():
    done = attempt("helm", "template", CHART, *flags({**FEATURES, "console.enabled": "false"}))
    assert done.returncode != 0 and "console.enabled" in done.stderr


def test_the_pods_serve_https_encrypt_and_use_their_drives(network, folder):
    objects, ca = render({**FEATURES, "seccompProfile": SECCOMP.name}), folder / "tls.crt"
    certificate(ca, folder / "tls.key")
    secrets = {
        "certificate": {name: (folder / name).read_text() for name in ("tls.crt", "tls.key")},
        "key": {"master-key": "5a" * 32},
    }
    nodes = [node.start() for node in pods(network, objects, secrets)]
    first = nodes[0]
    for node in nodes:
        node.wait_healthy()
    until(lambda: first.execute("hamster", "encrypt").returncode == 0, 60, "all members to confirm the key")
    one_cluster(nodes)
    ports = check_probes(first, objects)
    for member in first.status()["members"]:
        assert [drive["path"] for drive in member["drives"]] == ["/mnt/drive-1", "/mnt/drive-2"]

    # Follow the Ingress through the Services to the ports of the first pod.
    ingress, reached = objects["Ingress", "s3-hamster"]["spec"], {}
    labels = {
        **objects["StatefulSet", "s3-hamster"]["spec"]["template"]["metadata"]["labels"],
        "statefulset.kubernetes.io/pod-name": first.hostname,
    }
    for rule in ingress["rules"]:
        backend = rule["http"]["paths"][0]["backend"]["service"]
        service = objects["Service", backend["name"]]["spec"]
        (port,) = (port for port in service["ports"] if port["name"] == backend["port"]["name"])
        assert service["selector"].items() <= labels.items() and port["appProtocol"] == "https"
        reached[rule["host"]] = ports[port["targetPort"]]
    assert ingress["tls"] == [{"secretName": "public", "hosts": list(reached)}]
    first.check_console(reached["console.example.com"], host="console.example.com", ca=ca)
    assert nodes[1].request(ports["console"], "/consoles/hamster.html", ca=ca).status == 200

    s3 = first.s3(reached["s3.example.com"], ca=ca)
    s3.create_bucket(Bucket="kept")
    stored = fill(s3, "kept")
    assert {s3.head_object(Bucket="kept", Key=key)["ServerSideEncryption"] for key in stored} == {"AES256"}
    # A restart mounts the volumes again, and needs the key.
    assert first.kill("TERM") == 0
    check(first.start().wait_healthy().s3(ca=ca), "kept", stored)


def test_a_hook_applies_the_file_with_secrets_from_a_secret(network, folder):
    (folder / "values.toml").write_text(
        '[buckets.photos]\n[keys.app]\naccess-key-id = "app"\nsecret = { env = "APP_SECRET" }\nread = ["photos"]\n'
    )
    values = {**REQUIRED, "replicas": 1, "seccompProfile": SECCOMP.name, "apply.existingSecret": "mine"}
    command = ["helm", "template", "s3", CHART, *flags(values), f"--set-file=apply.file={folder / 'values.toml'}"]
    assert "console.enabled" in attempt(*command).stderr
    rendered = yaml.safe_load_all(run(*command, "--set=console.enabled=true"))
    objects = {(found["kind"], found["metadata"]["name"]): found for found in rendered if found}
    job = objects["Job", "s3-hamster-apply"]
    assert job["metadata"]["annotations"]["helm.sh/hook"] == "post-install,post-upgrade"
    template = job["spec"]["template"]
    assert not objects["Service", "s3-hamster"]["spec"]["selector"].items() <= template["metadata"]["labels"].items()

    (container,) = template["spec"]["containers"]
    assert container["envFrom"] == [{"secretRef": {"name": "mine"}}]
    files = {}
    for mount, volume in zip(container["volumeMounts"], template["spec"]["volumes"], strict=True):
        assert mount["name"] == volume["name"]
        if "configMap" in volume:
            contents = objects["ConfigMap", volume["configMap"]["name"]]["data"]
        else:
            secret = objects["Secret", volume["secret"]["secretName"]]["stringData"]
            contents = {item["path"]: secret[item["key"]] for item in volume["secret"]["items"]}
        directory = files[mount["mountPath"]] = folder / volume["name"]
        directory.mkdir()
        for name, text in contents.items():
            (directory / name).write_text(text)
    env = {entry["name"]: entry["value"] for entry in container["env"]} | {"APP_SECRET": "the-apps-secret"}
    hook = network.container("hook", args=container["args"], env=env, files=files)
    # The Job's policy retries this exit code.
    assert hook.start().wait() == 3

    (node,) = pods(network, objects)
    node.start().wait_healthy()
    network.addresses[f"s3-hamster-console.{NAMESPACE}.svc.cluster.local"] = network.addresses[node.name]
    assert hook.start().wait() == 0
    assert node.s3(key=("app", "the-apps-secret")).list_objects_v2(Bucket="photos")["KeyCount"] == 0


def pod_of(objects, kind="StatefulSet", name="s3-hamster"):
    return objects[kind, name]["spec"]["template"]


def test_updates_roll_by_default_and_each_pod_waits_until_it_may_stop():
    objects = render({**REQUIRED, "shutdown.waitSeconds": 600, "shutdown.delaySeconds": 0})
    strategy = objects["StatefulSet", "s3-hamster"]["spec"]["updateStrategy"]
    assert strategy == {"type": "RollingUpdate", "rollingUpdate": {"partition": 0}}

    pod = pod_of(objects)["spec"]
    (container,) = pod["containers"]
    assert container["readinessProbe"]["httpGet"]["path"] == "/health/settled"
    assert container["lifecycle"]["preStop"]["exec"]["command"][-1] == "hamster can-stop --reserve --wait 600s; sleep 0"
    assert pod["terminationGracePeriodSeconds"] == 720


@pytest.mark.parametrize(("name", "value"), [("shutdown.waitSeconds", "1h"), ("shutdown.delaySeconds", 90)])
def test_a_time_that_would_turn_the_protection_off_is_refused(name, value):
    done = attempt("helm", "template", CHART, *flags({**REQUIRED, name: value}))
    assert done.returncode != 0 and name in done.stderr


@pytest.mark.parametrize("change", [{"replicas": 4}, {"env.HAMSTER_REPLACES": "an-id"}, {"stoppedPods": "{a,b}"}])
def test_scaling_replacing_and_stopping_restart_no_other_pod(change):
    before = render(REQUIRED)
    after = render({**REQUIRED, **change})
    assert pod_of(after) == pod_of(before)
    assert after["ConfigMap", "s3-hamster-members"] != before["ConfigMap", "s3-hamster-members"]


def test_the_pods_get_the_operators_additions():
    additions = {
        "podAnnotations.team": "storage",
        "podLabels.tier": "data",
        "priorityClassName": "high",
        "service.annotations.scheme": "internal",
        "extraEnv[0].name": "SSL_CERT_FILE",
        "extraEnv[0].value": "/etc/ca/ca.crt",
        "extraVolumes[0].name": "ca",
        "extraVolumes[0].configMap.name": "ca",
        "extraVolumeMounts[0].name": "ca",
        "extraVolumeMounts[0].mountPath": "/etc/ca",
        "topologySpreadConstraints[0].topologyKey": "rack",
        "zones.enabled": "true",
    }
    objects = render({**REQUIRED, **additions})
    metadata = pod_of(objects)["metadata"]
    selector = objects["StatefulSet", "s3-hamster"]["spec"]["selector"]
    assert metadata["annotations"] == {"team": "storage"}
    assert metadata["labels"] == {"tier": "data", **selector["matchLabels"]}
    assert objects["Service", "s3-hamster"]["metadata"]["annotations"] == {"scheme": "internal"}

    pod = pod_of(objects)["spec"]
    (container,) = pod["containers"]
    assert pod["priorityClassName"] == "high"
    assert {"name": "ca", "configMap": {"name": "ca"}} in pod["volumes"]
    assert {"name": "ca", "mountPath": "/etc/ca"} in container["volumeMounts"]
    assert {"name": "SSL_CERT_FILE", "value": "/etc/ca/ca.crt"} in container["env"]

    spread = {rule["topologyKey"]: rule["labelSelector"] for rule in pod["topologySpreadConstraints"]}
    assert spread == {"rack": selector, "topology.kubernetes.io/zone": selector}
    assert "api-access" not in (mount["name"] for mount in container["volumeMounts"])


def test_the_ids_can_be_left_to_the_platform():
    ids = {f"podSecurityContext.{name}": "null" for name in ("runAsUser", "runAsGroup", "fsGroup")}
    objects = render({**REQUIRED, **ids, "console.enabled": "true", "apply.file": "#"})
    for pod in (pod_of(objects), pod_of(objects, "Job", "s3-hamster-apply")):
        assert pod["spec"]["securityContext"].keys() == {"runAsNonRoot", "fsGroupChangePolicy", "seccompProfile"}


def test_the_chart_renders_with_the_values_of_its_previous_version(folder):
    """`helm upgrade --reuse-values` leaves out the defaults that are new."""
    chart = shutil.copytree(CHART, folder / "chart")
    values = yaml.safe_load((CHART / "values.yaml").read_text())
    for name in ADDED_SINCE_0_4:
        del values[name]
    (chart / "values.yaml").write_text(yaml.safe_dump(values))

    assert run("helm", "template", chart, *flags(REQUIRED)) == run("helm", "template", CHART, *flags(REQUIRED))
