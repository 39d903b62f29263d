"""Runs the README's commands, the compose files and the MinIO-compatible image in a real Docker, through published
ports. tests/README.md says how to get a Docker."""

import json
import re
import shlex
import urllib.request

import pytest

from support.book import Page
from support.cleanup import add_cleanup
from support.clients.application import Application, default_client
from support.docker import Compose, build_image, poll, ready_stages, remove_container, require_docker, unique_name
from support.nodes.lab import flaws
from support.nodes.server import ACCESS_KEY, ROOT, SECRET_KEY, free_port
from support.programs import PACKAGING, attempt, run

from containers import CLUSTER_SECRET, check, fill

pytestmark = [pytest.mark.serial, pytest.mark.usefixtures("docker")]
FILES = PACKAGING / "compose"
VARIABLES = {
    "HAMSTER_ACCESS_KEY_ID": ACCESS_KEY,
    "HAMSTER_SECRET_ACCESS_KEY": SECRET_KEY,
    "HAMSTER_CLUSTER_SECRET": CLUSTER_SECRET,
}


@pytest.fixture(scope="module")
def docker():
    require_docker()


@pytest.fixture(scope="module")
def image(docker):
    return build_image()


@pytest.fixture
def three_nodes(image):
    compose = Compose(FILES / "three-nodes.yaml", image, VARIABLES)
    compose.up()
    wait_until_whole(compose)
    return compose


def wait_until_whole(compose):
    def is_whole():
        status = json.loads(compose.hamster("node1", "status", "--json").stdout)
        members = {member["name"]: member["reachable"] for member in status["members"]}
        return members == dict.fromkeys(compose.services, True) and not flaws(status)

    poll(is_whole, "the cluster to have full redundancy")


def stop_safely(compose, service):
    """Stops a node as the guides say. It must end by itself, before Docker kills it."""
    poll(lambda: compose.hamster(service, "can-stop").returncode == 0, f"can-stop to allow {service}")
    compose.run("stop", service)
    assert compose.run("ps", "--all", "--format", "{{.ExitCode}}", service) == "0"


def wait_healthy(container):
    def is_healthy():
        state = json.loads(run("docker", "inspect", "--format", "{{json .State}}", container))
        assert state["Running"], state
        return state["Health"]["Status"] == "healthy"

    poll(is_healthy, f"{container} to be healthy")


def test_the_two_commands_of_the_readme_give_a_server_that_keeps_its_objects():
    (block,) = Page("../README.md").blocks("In a container")
    name = unique_name()
    ports = {port: free_port() for port in (9000, 9001)}

    # The developer may have an image, a volume and a server from these very commands.
    text = re.sub(r"(?<= )hamster(?=[\s:])", name, block.text.replace("\\\n", ""))
    text = re.sub(r"(?<=127\.0\.0\.1:)\d+", lambda port: str(ports[int(port[0])]), text)
    build, start = map(shlex.split, text.splitlines())
    run(*build, *ready_stages(), cwd=ROOT)
    add_cleanup(run, "docker", "image", "rm", name)
    add_cleanup(run, "docker", "volume", "rm", "--force", name)
    add_cleanup(remove_container, name)

    def start_server():
        run(*start[:2], "--detach", "--name", name, *start[2:], cwd=ROOT)
        wait_healthy(name)

    start_server()
    printed = dict(re.findall(r"\b(AWS_\w+)=(\S+)", run("docker", "logs", name)))
    s3 = default_client(
        f"http://127.0.0.1:{ports[9000]}", (printed["AWS_ACCESS_KEY_ID"], printed["AWS_SECRET_ACCESS_KEY"])
    )
    objects = fill(s3, "first-bucket")
    with urllib.request.urlopen(f"http://127.0.0.1:{ports[9001]}", timeout=60) as console:
        assert console.headers.get_content_type() == "text/html"

    # This is what Ctrl-C sends.
    run("docker", "kill", "--signal=INT", name)
    poll(lambda: attempt("docker", "container", "inspect", name).returncode != 0, "the container to be removed")
    start_server()
    check(s3, "first-bucket", objects)


def test_one_node_keeps_its_objects_in_a_new_container(image):
    compose = Compose(FILES / "one-node.yaml", image, VARIABLES)
    compose.up()
    # Docker's own seccomp profile would deny io_uring.
    assert json.loads(compose.hamster("hamster", "status", "--json").stdout)["io"] == "glommio"

    with Application(compose.endpoint("hamster")) as application, application.avoiding(compose.endpoint("hamster")):
        compose.run("down")
        compose.up()


def test_three_nodes_are_restarted_in_turn(three_nodes):
    with Application(*map(three_nodes.endpoint, three_nodes.services)) as application:
        for service in three_nodes.services:
            with application.avoiding(three_nodes.endpoint(service)):
                stop_safely(three_nodes, service)
                application.wait_for_progress()
                three_nodes.up(service)
    wait_until_whole(three_nodes)


def test_three_nodes_rebuild_a_lost_volume(three_nodes):
    with Application(*map(three_nodes.endpoint, three_nodes.services)) as application:
        with application.avoiding(three_nodes.endpoint("node1")):
            three_nodes.run("kill", "node1")
            three_nodes.run("rm", "--force", "node1")
            run("docker", "volume", "rm", f"{three_nodes.project}_node1")
            three_nodes.run("up", "--detach", "--no-build", "node1")
            lost = poll(lambda: re.search(r"--replaces ([0-9a-f-]+)", three_nodes.run("logs", "node1")), "the lost id")
            three_nodes.up("node1", HAMSTER_REPLACES=lost[1])

        # Without the second node, every read needs the rebuilt shards.
        with application.avoiding(three_nodes.endpoint("node2")):
            stop_safely(three_nodes, "node2")
            application.check_objects()
            three_nodes.up("node2")
    wait_until_whole(three_nodes)


def test_the_image_for_minios_users_keeps_its_objects_across_a_restart():
    image = build_image("--target", "minio")
    name = unique_name()
    port = free_port()
    add_cleanup(remove_container, name)
    run(
        *("docker", "run", "--detach", "--name", name, "--publish", f"127.0.0.1:{port}:9000", "--stop-timeout", "120"),
        *("--env", f"MINIO_ROOT_USER={ACCESS_KEY}", "--env", f"MINIO_ROOT_PASSWORD={SECRET_KEY}"),
        *("--health-cmd", "curl -f http://localhost:9000/minio/health/ready", "--health-interval", "2s"),
        *(image, "server", "/data", "--console-address", ":9001"),
    )
    wait_healthy(name)

    endpoint = f"http://127.0.0.1:{port}"
    with Application(endpoint) as application, application.avoiding(endpoint):
        run("docker", "stop", name)
        assert run("docker", "wait", name) == "0"
        run("docker", "start", name)
        wait_healthy(name)
