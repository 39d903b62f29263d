"""The advice on a dead drive names `hamster drive replace`, and an operator who follows it literally gets a healthy
cluster."""

import contextlib
import re
import shlex
import shutil
import subprocess

import pytest

from support.faults import disk
from support.nodes.lab import until

# A single node and a cluster, each without and with other drives that can take the shards of a dead one.
SHAPES = {"one-node": (1, 3), "one-node-spare": (1, 4), "cluster": (3, 2), "cluster-spare": (3, 3)}
DISK_MIB = 600


def start(lab, shape, last_drive=None):
    """Returns a node to ask, the owner of the drive that will die, and the objects. That drive is the owner's last."""
    nodes, drives = SHAPES[shape]
    for number in range(nodes):
        owner = lab.node(drives=drives, cores=1)
        if last_drive and number == nodes - 1:
            # Equal weights give the drive its share of the shards.
            owner.drives = [*(disk.mounted(DISK_MIB) for _ in range(drives - 1)), last_drive]
        owner.start()
        if number == 0:
            owner.set_up()
    lab.settle()

    asked = lab.nodes[0]
    if nodes == 1:
        asked.does("profile", "2+1", "--yes")
    objects = asked.fill("small", 5, 5000) | asked.fill("large", 30, 700_000)
    lab.healed()
    assert asked.drive(owner.drives[-1], owner)["shards"] > 0
    return asked, owner, objects


def step_for(asked, path):
    """Waits for the finding on a dead drive, and returns its next step. The text of `status` must show the same."""

    def find():
        health = asked.status()["health"]
        for finding in health["findings"]:
            cause = health["checks"][finding["causes"][0]]
            if cause["name"] in ("drive_fault", "drive_corrupting") and f"({path}" in cause["message"]:
                # A line may break anywhere in a long path.
                if "".join(finding["next_step"].split()) in "".join(asked.screen().split()):
                    return finding["next_step"]
        return None

    return until(find, 60, "a finding on the drive")


def command_in(step, name):
    found = re.search(rf"`hamster ({name} [^`]*)`", step)
    assert found, f"the advice does not name `hamster {name}`: {step}"
    return shlex.split(found[1])


def replace_as_told(lab, step, path, new_disk):
    """Does what the step says, with the node, the number and the path that it gives. Returns the new drive's path."""
    command = command_in(step, "drive replace")
    name = re.search(r"`hamster drive replace [^`]*` on ([\w-]+)", step)[1]
    node = next(node for node in lab.nodes if node.name == name)

    if "unmount it with --lazy" in step:
        subprocess.run(["umount", "--lazy", path], check=True)
    if "mount an empty disk in its place" in step:
        new_disk(path)
    else:
        assert "mount a new disk at another path" in step
        command[command.index("NEW_PATH")] = new_disk(None)

    def is_accepted():
        code, said = node.run_command(*command, "--yes")
        assert code == 0 or "try again" in said, said
        return code == 0

    until(is_accepted, 60, "the old drive to be closed")
    return command[-1]


def mount_disk(place):
    point = disk.mounted(DISK_MIB)
    if not place:
        return point
    subprocess.run(["mount", "--bind", point, place], check=True)
    return place


def assert_cured(lab, asked, objects):
    """Waits for full health. Meanwhile neither the old drive nor the new one may look as if it needed a replacement."""

    def is_healthy(status):
        drives = [drive for member in status["members"] for drive in member["drives"]]
        for drive in drives:
            assert not (drive["replaced"] and "drive replace" in (drive["next_step"] or "")), drive
            assert not (drive["fault"] == "missing" and drive["free_bytes"]), "its node says that it works"
        return status["health"]["status"] == "OK" and all(drive["state"] == "active" for drive in drives)

    asked.shows(is_healthy, 180)
    lab.healed()
    asked.check(objects)


def empty(path):
    for entry in path.iterdir():
        shutil.rmtree(entry) if entry.is_dir() else entry.unlink()


@contextlib.contextmanager
def unmounted(node, point):
    subprocess.run(["umount", "--lazy", point], check=True)
    yield


@contextlib.contextmanager
def failing(node, point):
    disk.shut_down(point)
    yield


@contextlib.contextmanager
def read_only(node, point):
    subprocess.run(["chattr", "-R", "+i", point], check=True)
    yield


@contextlib.contextmanager
def hung(node, point):
    with disk.frozen(point):
        yield


@contextlib.contextmanager
def corrupting(node, point):
    disk.rot_extents(point)
    node.refuses("scrub")
    node.shows(lambda status: not status["data"]["pending"]["repair"]["blobs"])
    node.corrupt_again(point)
    yield


@pytest.mark.root
@pytest.mark.parametrize("fault", [unmounted, failing, read_only, hung, corrupting])
@pytest.mark.parametrize("shape", ["one-node", "cluster"])
def test_the_advice_on_a_dead_disk_restores_the_health(lab, shape, fault):
    point = disk.mounted(DISK_MIB)
    asked, owner, objects = start(lab, shape, point)

    with fault(owner, point):
        step = step_for(asked, point)
        if shape == "cluster":
            until(lambda: "hamster drain" not in step_for(asked, point), what="no drain, as there is no spare drive")
            command = shlex.join(command_in(step, "drive replace"))
            until(lambda: f"`hamster {command}` on {owner.name}" in asked.refuses("can-stop"), what="can-stop's advice")

        replace_as_told(lab, step, point, mount_disk)
        assert_cured(lab, asked, objects)


@pytest.mark.parametrize(
    "shape, is_out",
    [
        pytest.param("cluster", False, marks=pytest.mark.ci),
        ("cluster", True),
        ("cluster-spare", True),
        ("one-node", False),
        ("one-node", True),
        ("one-node-spare", True),
    ],
)
def test_the_advice_on_an_emptied_drive_restores_the_health(lab, shape, is_out):
    asked, owner, objects = start(lab, shape)
    path = owner.drives[-1]

    empty(path)
    step_for(asked, path)
    if is_out:
        asked.does("tune", "--out-delay", "1s")
        asked.shows(lambda _: asked.drive(path, owner)["state"] == "out")
    if "spare" in shape:
        asked.shows(lambda _: asked.drive(path, owner)["shards"] == 0)

    step = step_for(asked, path)
    assert command_in(step, "drive replace") == ["drive", "replace", str(len(owner.drives)), str(path)]
    assert ("hamster drain" in step) == ("spare" in shape), "a drain needs other drives that can take the shards"
    assert "hamster drive replace" in " ".join(owner.does("drive", "list").split())
    if shape == "cluster":
        refusal = asked.refuses("can-stop")
        assert f"`hamster drive replace 2 {path}` on {owner.name}" in refusal and "wait for repair" not in refusal

    # At this rate the old drive still holds shards while the advice is read.
    asked.does("tune", "--repair-rate", "1MiB")
    replace_as_told(lab, step, path, empty)
    assert_cured(lab, asked, objects)


@pytest.mark.parametrize("shape", ["one-node-spare", "cluster-spare"])
def test_the_advice_to_do_without_a_drive_restores_the_health(lab, shape):
    asked, owner, objects = start(lab, shape)
    path = owner.drives[-1]

    empty(path)
    asked.does(*command_in(step_for(asked, path), "drain"), "--yes")

    step = step_for(asked, path)
    assert "hamster drain" not in step
    asked.does(*command_in(step, "remove"))
    assert_cured(lab, asked, objects)


def test_the_advice_on_the_only_drive_does_not_wait_for_an_impossible_repair(lab):
    node = lab.add(drives=1, cores=1)
    node.fill("k", 3, 5000)
    (path,) = node.drives

    empty(path)
    replace_as_told(lab, step_for(node, path), path, empty)

    node.does(*command_in(step_for(node, path), "remove"), "--yes")
    node.shows(lambda status: [drive["number"] for drive in status["members"][0]["drives"]] == [2])
    node.check(node.fill("k", 3, 5000))
    node.shows(lambda status: status["health"]["status"] == "OK")
