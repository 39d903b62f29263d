"""Without --cores, a node starts as many cores as the limits of its container allow."""

import os
import shlex

import pytest

from support.nodes.server import temp_dir

pytestmark = [pytest.mark.root, pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2, reason="needs two CPUs")]
MIB = 1 << 20
VERSION_1 = "4:memory:/box\n1:cpu,cpuacct:/\n"
VERSION_2 = "0::/box\n"


def confine(node, groups, files):
    """At its next start, the node gets no --cores, reads `groups` in /proc/self/cgroup and finds `files` in
    /sys/fs/cgroup."""
    folder = temp_dir("cgroup")
    for name, text in {"groups": groups, "box/cgroup.controllers": "cpu memory", **files}.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(f"{text}")
    source = shlex.quote(str(folder))
    script = f'mount --bind {source} /sys/fs/cgroup && mount --bind {source}/groups /proc/$$/cgroup && exec "$@"'

    words = type(node).command(node)
    for flag in ("--cores", "--cpus"):
        if flag in words:
            del words[words.index(flag) : words.index(flag) + 2]
    node.command = lambda: ["unshare", "--mount", "sh", "-c", script, "sh", *words]
    return node


def cores(node):
    return len(node.status()["cores"])


@pytest.mark.parametrize(
    "groups, files, flags",
    [
        (VERSION_2, {"box/memory.max": 100 * MIB}, []),
        (VERSION_1, {"memory/memory.limit_in_bytes": 100 * MIB}, []),
        (VERSION_1, {"memory/box/memory.limit_in_bytes": 100 * MIB}, []),
        (VERSION_2, {}, ["--memory", "100MiB"]),
        (VERSION_2, {"box/cpu.max": "50000 100000"}, []),
    ],
    ids=["version-2", "version-1-in-a-container", "version-1-in-a-service", "flag", "cpu-quota"],
)
def test_a_small_limit_gives_one_core(lab, groups, files, flags):
    node = confine(lab.node(serve_args=flags), groups, files)
    node.start()
    assert cores(node) == 1


def test_a_node_keeps_its_objects_when_its_memory_limit_changes(lab):
    node = lab.add()
    objects = {}
    for limit_mib, expected in ((100, 1), (256, 2)):
        objects |= node.fill(f"small-{limit_mib}", 10, 1000) | node.fill(f"large-{limit_mib}", 2, 1 << 20)
        confine(node, VERSION_2, {"box/memory.max": limit_mib * MIB}).restart()
        assert cores(node) == expected
        node.check(objects)
    assert "room for only 1 of" in node.log()


def test_a_limit_that_is_too_small_for_one_core_does_not_advise_fewer(lab):
    said = confine(lab.node(), VERSION_2, {"box/memory.max": 64 * MIB}).refusal()
    assert said.endswith("needs 90MiB of memory, but this machine or container has 64MiB: give it more")
