"""The command line and its node have different versions between the installation of a package and the restart."""

import json
import subprocess

import pytest

from support.clients.admin import url
from support.nodes.lab import BUCKET
from support.nodes.previous_release import RELEASE_0_4
from support.nodes.server import binary, temp_dir

pytestmark = [
    pytest.mark.serial,
    pytest.mark.skipif(
        not RELEASE_0_4.is_available(), reason="no history: the previous release is built from a commit"
    ),
]


def start(lab, server, command_line):
    node = lab.node()
    node.binary = node.cli_binary = server
    node.start()
    node.set_up()
    node.cli_binary = command_line
    return node


def over_http(node, *words):
    """Runs a command with `--endpoint`. Returns its exit code and its output."""
    env = {**node.env(), "HAMSTER_ACCESS_KEY_ID": node.access_key, "HAMSTER_SECRET_ACCESS_KEY": node.secret_key}
    command = [node.cli_binary, *words, "--endpoint", url(node)]
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=60)
    return done.returncode, done.stdout + done.stderr


def check_the_commands_of_the_guide(node):
    assert node.status()["members"][0]["name"] == node.name
    assert json.loads(node.run_command("can-stop", "--json")[1])["node"] == node.name
    assert over_http(node, "status")[0] == 0


def test_the_new_command_line_asks_for_the_restart_of_a_node_of_0_4(lab):
    node = start(lab, RELEASE_0_4.build(), binary())
    check_the_commands_of_the_guide(node)
    assert "restart the node" in node.refuses("bucket", "create", "refused")

    # The admin API of version 0.4 has JSON, and serves the requests that use no newer feature.
    assert over_http(node, "bucket", "create", "accepted")[0] == 0
    code, said = over_http(node, "bucket", "list")
    assert code == 0 and "accepted" in said and BUCKET in said and "refused" not in said
    for words in (["create", "stolen"], ["revoke", "stolen"]):
        code, said = over_http(node, "key", *words)
        assert code == 0, said
    assert "stolen" not in over_http(node, "key", "list")[1]

    file = temp_dir("apply") / "hamster.toml"
    file.write_text("[buckets.applied]\n")
    code, said = over_http(node, "apply", file)
    assert code == 1 and "nothing was changed" in said
    assert "applied" not in over_http(node, "bucket", "list")[1]

    code, said = over_http(node, "tune", "--bucket-limit", "5000")
    assert code != 0 and "bucket_limit" in said and "use the same version" in said


def test_a_new_node_tells_the_command_line_of_0_4_to_use_its_version(lab):
    node = start(lab, binary(), RELEASE_0_4.build())
    check_the_commands_of_the_guide(node)
    assert "use the same version" in node.refuses("bucket", "create", "refused")
    code, said = over_http(node, "bucket", "create", "refused")
    assert code != 0 and "use the same version" in said

    node.cli_binary = binary()
    assert "refused" not in node.does("bucket", "list")
