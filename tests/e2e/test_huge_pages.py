"""Only I/O buffers are in transparent huge pages.

Elsewhere the kernel would fill the holes that the allocator has returned, and the node would grow for hours. The kernel
does that too slowly for a short test, so these tests check the advice that the kernel has for each mapping.
"""

import dataclasses
import pathlib
import resource

import pytest

from support.nodes.lab import MIB


def has_huge_pages():
    settings = pathlib.Path("/sys/kernel/mm/transparent_hugepage")
    if not settings.exists() or "[never]" in (settings / "enabled").read_text():
        return False
    return int((settings / "hpage_pmd_size").read_text()) == 2 * MIB


pytestmark = [pytest.mark.ci, pytest.mark.skipif(not has_huge_pages(), reason="needs huge pages of 2 MiB")]

# The flags in /proc/PID/smaps for MADV_HUGEPAGE and MADV_NOHUGEPAGE.
ADVISED_FOR = "hg"
ADVISED_AGAINST = "nh"


@dataclasses.dataclass
class Mapping:
    size_bytes: int
    resident_bytes: int
    flags: list[str]


def mappings(node):
    """Returns the node's mappings. Only their anonymous memory counts as resident."""
    found = []
    fields = {}
    for line in pathlib.Path(f"/proc/{node.pid}/smaps").read_text().splitlines():
        name, *values = line.split()
        fields[name] = values
        if name == "VmFlags:":
            found.append(Mapping(int(fields["Size:"][0]) * 1024, int(fields["Anonymous:"][0]) * 1024, values))
    return found


def resident_bytes(node, flag):
    return sum(mapping.resident_bytes for mapping in mappings(node) if flag in mapping.flags)


@pytest.mark.skipif(resource.getrlimit(resource.RLIMIT_AS)[0] != resource.RLIM_INFINITY, reason="needs no `ulimit -v`")
def test_huge_pages_are_requested_for_buffers_and_refused_for_the_rest_of_the_heap(lab):
    node = lab.add(serve_args=["--memory", "512MiB"])
    objects = node.fill("large", 8, 4 * MIB)
    node.check(objects)

    advised_for = [mapping for mapping in mappings(node) if ADVISED_FOR in mapping.flags]
    assert sum(mapping.size_bytes for mapping in advised_for) == 512 * MIB
    assert resident_bytes(node, ADVISED_FOR) > 8 * MIB
    assert resident_bytes(node, ADVISED_AGAINST) > 8 * MIB

    # A kernel whose setting is "always" would use huge pages wherever it has no advice.
    without_advice = [mapping for mapping in mappings(node) if not {ADVISED_FOR, ADVISED_AGAINST} & {*mapping.flags}]
    assert max(mapping.resident_bytes for mapping in without_advice) < 8 * MIB


def test_a_node_with_limited_address_space_serves_without_huge_pages(lab):
    node = lab.node(serve_args=["--memory", "512MiB"])
    node.command = lambda: ["prlimit", f"--as={4096 * MIB}", *type(node).command(node)]
    node.start()

    assert "the address space is limited: remove the limit" in node.log_path.read_text()
    assert "THP_enabled:\t0" in pathlib.Path(f"/proc/{node.pid}/status").read_text()
    assert node.status()["cores"]
