"""Runs the services of the compose files, as Docker Compose has parsed them."""

import json

import pytest

from support.nodes.server import ACCESS_KEY, SECRET_KEY
from support.programs import PACKAGING, parse_compose

from containers import CLUSTER_SECRET, check, fill, form_and_lose_the_first_disk

FILES = PACKAGING / "compose"
CREDENTIAL = {"HAMSTER_ACCESS_KEY_ID": ACCESS_KEY, "HAMSTER_SECRET_ACCESS_KEY": SECRET_KEY}
SECRETS = {"one-node.yaml": CREDENTIAL, "three-nodes.yaml": {**CREDENTIAL, "HAMSTER_CLUSTER_SECRET": CLUSTER_SECRET}}


def containers(network, file):
    done = parse_compose(FILES / file, SECRETS[file])
    assert done.returncode == 0, done.stderr
    services = json.loads(done.stdout)["services"]
    assert len({service["volumes"][0]["source"] for service in services.values()}) == len(services)
    assert len({port["published"] for service in services.values() for port in service["ports"]}) == 2 * len(services)
    for name, service in services.items():
        assert (FILES / service["build"]["context"] / service["build"]["dockerfile"]).is_file()
        assert [(port["host_ip"], port["target"]) for port in service["ports"]] == [
            ("127.0.0.1", 9000),
            ("127.0.0.1", 9001),
        ]
        (seccomp,) = (
            option.removeprefix("seccomp=") for option in service["security_opt"] if option.startswith("seccomp=")
        )
        yield network.container(
            service["hostname"],
            name=name,
            args=service.get("command"),
            env=service["environment"],
            volume=service["volumes"][0]["target"],
            seccomp=FILES / seccomp,
            memlock=service["ulimits"]["memlock"],
        )


@pytest.mark.parametrize("file, variable", [(file, variable) for file in SECRETS for variable in SECRETS[file]])
def test_no_secret_has_a_default(file, variable):
    done = parse_compose(FILES / file, {name: value for name, value in SECRETS[file].items() if name != variable})
    assert done.returncode != 0 and variable in done.stderr


def test_one_node_serves_its_bucket_and_keeps_it(network):
    (node,) = containers(network, "one-node.yaml")
    objects = fill(node.start().wait_healthy().s3(), "first-bucket")
    assert node.status()["io"] == "glommio"
    node.check_console(9001)
    assert node.kill("TERM") == 0
    check(node.start().wait_healthy().s3(), "first-bucket", objects)


def test_three_nodes_form_one_cluster_even_if_the_first_loses_its_volume(network):
    nodes = list(containers(network, "three-nodes.yaml"))
    form_and_lose_the_first_disk(nodes)
    nodes[2].check_console(9001, host="127.0.0.1:9021")
