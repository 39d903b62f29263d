"""Runs the README's example of a cluster."""

import pytest

from support.book import Page
from support.tools import require


@pytest.fixture
def cluster(desk):
    """A terminal beside the three nodes, and the README's remaining blocks."""
    page = Page("../README.md")
    start, load, status = page.blocks("A cluster")
    terminal = desk.terminal(page)
    terminal.run(start)
    terminal.repeat(status.text, lambda output: output.count(" active ") == 3)
    return terminal, load, status


def test_status_has_the_columns_of_the_sample(cluster):
    terminal, _, status = cluster
    [sample] = terminal.page.blocks("A cluster", "text")
    [columns] = [line.split() for line in sample.text.splitlines() if line.startswith("core ")]
    terminal.repeat(status.text, lambda output: columns in map(str.split, output.splitlines()))


def test_warp_loads_the_cluster(cluster):
    require("warp")
    terminal, load, _ = cluster
    report = terminal.run(load)
    assert "obj/s" in report
    assert "error" not in report.lower()
