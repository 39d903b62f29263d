"""What the console shows of drive classes, and of a dead drive."""

import re
import shlex
import shutil

import pytest
from playwright.sync_api import expect

from support.clients.console import chromium, tab
from support.nodes.lab import MIB, until

pytestmark = pytest.mark.browser


@pytest.fixture
def console(lab):
    """A tab at one of three nodes with two SSDs and a hard drive each."""
    for node in lab.cluster(3, drives=3, cores=1):
        for path, name in zip(node.drives, ("ssd", "hdd", "ssd")):
            node.does("drive", "class", path, name, "--yes")
    lab.nodes[0].fill("sample", 3, MIB)
    lab.healed()

    with chromium() as browser, tab(browser, lab.nodes[0], "drives") as console:
        yield console.sign_in(console.node)


def shown_bytes(text):
    value, unit = re.search(r"([\d.]+) ([KMGT])iB", text).groups()
    return float(value) * 1024 ** ("KMGT".index(unit) + 1)


def test_the_overview_shows_the_profiles_and_the_rooms_of_the_classes(console):
    console.sees("1+2 (data + parity shards)", console.card("Cluster"))

    # One evaluation reads all figures from the same status.
    total, ssd, hdd = console.page.evaluate("""() => [
        document.querySelector('[aria-label="Capacity"] small').textContent,
        ...[...document.querySelectorAll('[aria-label="Drive classes"] tbody tr')]
            .map((row) => [...row.cells].map((cell) => cell.textContent)),
    ]""")
    assert [(row[0], row[5], row[6]) for row in (ssd, hdd)] == [("ssd", "4+2", "1+2"), ("hdd", "1+2", "1+2")]
    rooms = shown_bytes(ssd[4]) + shown_bytes(hdd[4])
    assert shown_bytes(total.partition("room for")[2]) == pytest.approx(rooms, rel=0.05)
    console.look("classes")


def test_the_drive_map_shows_the_classes(console, lab):
    console.go("cluster")

    for node in lab.nodes:
        for name, numbers in (("ssd", (1, 3)), ("hdd", (2,))):
            row = console.page.get_by_role("group", name=f"{name} drives of {node.name}")
            expect(row.get_by_text(name, exact=True)).to_be_visible()
            expect(row.get_by_role("button")).to_have_count(len(numbers))
            for number in numbers:
                expect(console.button(f"Drive {number} of {node.name} ({name}): ok", row)).to_be_visible()

    expect(console.card("Details").get_by_role("row", name="Drive 2")).to_contain_text("hdd")
    console.look("map")


def test_a_dead_drive_shows_the_command_that_replaces_it(console, lab):
    owner = lab.nodes[2]
    path = owner.drives[1]
    shutil.rmtree(path)
    path.mkdir()
    advice = f"hamster drive replace 2 {path} on {owner.name}"

    console.sees(advice, console.card("Health"))
    console.look("finding")

    console.go("cluster")
    console.button(f"Drive 2 of {owner.name} (hdd): missing").click()
    details = console.card(f"drive 2 of {owner.name}")
    console.sees(advice, details)
    console.look("dead-drive")

    command = shlex.split(details.locator("code", has_text="drive replace").last.inner_text())
    until(lambda: owner.run_command(*command[1:], "--yes")[0] == 0, what="the old drive to be closed")
    console.node.shows(lambda status: status["health"]["status"] == "OK")
    console.go("")
    console.sees("The cluster is healthy", console.card("Health"))
