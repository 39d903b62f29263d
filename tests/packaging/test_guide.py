"""Pastes the guide to containers into a shell in which docker, kubectl and helm only record their arguments, and then
does what those calls ask for. test_image.py and test_minio_image.py start the containers of its `docker run`
commands."""

import json
import re
import urllib.request

import pytest
import yaml

from support.book import Page
from support.faults.network import own_network
from support.nodes.server import ROOT, temp_dir
from support.programs import parse_compose, run
from support.terminal import Terminal
from support.tools import require

from containers import documented_example

RECORDER = """import json, os, sys
print(json.dumps({"words": sys.argv[1:], "env": dict(os.environ)}))
"""
CI_JOB = "Start a throwaway server in a CI job"
HEADINGS = (
    "Run one container",
    "Replace MinIO's image",
    "Run three nodes with Compose",
    "Install on Kubernetes",
    "Update the pods and drain machines",
    "Change the number of pods",
    "If a node has lost its volume",
    "Run a command that needs a stopped node",
)


@pytest.fixture(scope="module")
def calls():
    """Returns the `words` and the `env` of each call of docker, kubectl and helm in the guide."""
    require("openssl")
    folder = temp_dir("guide")
    (folder / "record.py").write_text(RECORDER)
    with Page("how-to/containers.md") as page:
        # This block needs no container, and has a test of its own.
        page.blocks(CI_JOB)
        with Terminal(page, folder) as terminal:
            for program in ("docker", "kubectl", "helm"):
                terminal.stand_in(program, f'exec python3 record.py {program} "$@"')
            return [json.loads(line) for heading in HEADINGS for line in terminal.follow(heading).splitlines()]


def calls_of(calls, command):
    """Returns the calls that begin with the words of `command`. There must be at least one."""
    found = [call for call in calls if call["words"][: len(command.split())] == command.split()]
    assert found, command
    return found


def values_of(call, flag):
    words = call["words"]
    return [words[index + 1] for index, word in enumerate(words) if word == flag]


def test_a_ci_job_can_use_its_bucket_as_soon_as_the_block_has_ended(folder):
    require("curl", "ip", root=True)
    page = Page("how-to/containers.md")
    with own_network(), Terminal(page, folder, HAMSTER_CORES="1") as terminal:
        terminal.follow(CI_JOB)
        terminal.run(
            "curl --fail --aws-sigv4 aws:amz:us-east-1:s3 --user demo:demo-secret "
            "--header 'x-amz-content-sha256: UNSIGNED-PAYLOAD' http://127.0.0.1:9000/test"
        )
        assert urllib.request.urlopen("http://127.0.0.1:9001/health/ready", timeout=60).status == 200


def test_each_image_is_built_before_it_is_run_and_gets_its_variables(calls):
    builds = calls_of(calls, "docker build")
    assert [values_of(call, "-t") + values_of(call, "--target") for call in builds] == [
        ["hamster"],
        ["hamster-minio", "minio"],
    ]
    for build, start in zip(builds, calls_of(calls, "docker run"), strict=True):
        assert (ROOT / values_of(build, "-f")[0]).is_file()
        assert values_of(build, "-t")[0] in start["words"]
        assert all("=" in name or start["env"][name] for name in values_of(start, "--env"))
        assert all((ROOT / option.removeprefix("seccomp=")).is_file() for option in values_of(start, "--security-opt"))


def test_commands_run_inside_the_container(calls, network):
    start = calls_of(calls, "docker run")[0]
    variables, _, args = documented_example("hamster")
    passed = {name: start["env"][name] for name in values_of(start, "--env") if "=" not in name}
    node = network.container("node", args=args, env={**variables, **passed}).start().wait_healthy()
    (call,) = calls_of(calls, f"docker exec {values_of(start, '--name')[0]}")
    assert re.search(r"^health +OK", node.execute(*call["words"][3:]).stdout, re.MULTILINE)
    status, can_stop, drain, remove = (call["words"][4:] for call in calls_of(calls, "kubectl exec"))
    assert node.execute(*status).returncode == 0
    # A single node cannot be spared and has no member hamster-3. A wrong command line would give 2.
    assert [node.execute(*command).returncode for command in (can_stop, drain, remove)] == [1, 1, 1]


def test_compose_gets_its_secrets_and_the_id_of_a_lost_node(calls):
    replaced = []
    for call in calls_of(calls, "docker compose"):
        exported = {name: value for name, value in call["env"].items() if name.startswith("HAMSTER_")}
        done = parse_compose(ROOT / values_of(call, "-f")[0], exported)
        assert done.returncode == 0, done.stderr
        services = json.loads(done.stdout)["services"]
        assert set(call["words"][call["words"].index("--detach") + 1 :]) <= services.keys()
        replaced.append(services["node1"]["environment"]["HAMSTER_REPLACES"])
    assert replaced == ["", "LOST_ID"]


def test_the_chart_uses_the_secret_and_has_the_pods_that_the_guide_names(calls):
    require("helm")
    (install,) = calls_of(calls, "helm install")
    upgrades = calls_of(calls, "helm upgrade")
    (upgrade,) = (call for call in upgrades if "env.HAMSTER_REPLACES=LOST_ID" in call["words"])
    for call in upgrades:
        assert call["words"][2:4] == install["words"][2:4] and "--reuse-values" in call["words"]
    rendered = run("helm", "template", *install["words"][2:], "--set", *values_of(upgrade, "--set"), cwd=ROOT)
    objects = {(found["kind"], found["metadata"]["name"]): found for found in yaml.safe_load_all(rendered) if found}
    assert objects["Service", "hamster"]["spec"]["ports"][0]["port"] == 9000
    pod = objects["StatefulSet", "hamster"]["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    variables = {entry["name"]: entry.get("value", "") for entry in container["env"]}
    assert objects["ConfigMap", "hamster-members"]["data"]["replaces"] == "LOST_ID"

    (secret,) = calls_of(calls, "kubectl create secret generic")
    name, *literals = secret["words"][4:]
    assert [volume["secret"]["secretName"] for volume in pod["volumes"]] == [name]
    files = {value for variable, value in variables.items() if variable.endswith("_FILE")}
    assert files == {f"/etc/hamster/{literal.split('=')[1]}" for literal in literals}

    calls_of(calls, "kubectl delete pod hamster-0")
    (forward,) = calls_of(calls, "kubectl port-forward hamster-0")
    assert {port["name"]: str(port["containerPort"]) for port in container["ports"]}["console"] == forward["words"][-1]
