"""The book builds, its links lead somewhere, and each page with commands has a test that runs them."""

import re
import shutil
import subprocess

import pytest

from support.book import DOCS, read_blocks
from support.nodes.server import ROOT
from support.tools import crate

SOURCES = [
    "git",
    "grep",
    "--only-matching",
    "--no-color",
    "-I",
    "-E",
    r"docs/[A-Za-z0-9/_-]+\.md",
    "--",
    ":!docs",
    ":!tests/docs/test_book.py",
]


def pages():
    return sorted(str(path.relative_to(DOCS)) for path in DOCS.rglob("*.md") if path.name != "SUMMARY.md")


def run(*command):
    if not shutil.which(command[0]):
        pytest.skip(f"no {command[0]}")
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


@pytest.mark.ci
def test_the_summary_lists_every_page():
    assert sorted(re.findall(r"\]\((.+\.md)\)", (DOCS / "SUMMARY.md").read_text())) == pages()


@pytest.mark.ci
def test_every_page_with_commands_is_opened_by_a_test():
    tests = "".join(path.read_text() for path in (ROOT / "tests").rglob("*.py"))
    for page in pages():
        if page.startswith(("tutorial/", "how-to/")):
            text = (DOCS / page).read_text()
            languages = {block.language for block in read_blocks(text)}
            assert not languages & {"", "bash", "shell", "console"}, (
                f"{page}: commands are marked as sh, and output as text"
            )
            assert "sh" not in languages or f'with Page("{page}")' in tests, f"no test runs the commands of {page}"


@pytest.mark.ci
def test_the_documents_that_code_and_messages_name_exist():
    mentions = [line.split(":") for line in run(*SOURCES).splitlines()]
    assert [(source, page) for source, page in mentions if not (ROOT / page).exists()] == []


@pytest.mark.serial
def test_the_book_builds_and_its_links_and_anchors_exist(tmp_path):
    """The built book stands alone, so a link to a file outside of docs/ fails too. Links to other sites are not
    fetched."""
    assert "WARN" not in run(crate("mdbook"), "build", "docs", "--dest-dir", str(tmp_path / "book"))
    built = [str(tmp_path / "book" / page.replace(".md", ".html")) for page in pages()]
    run(
        crate("lychee"),
        "--offline",
        "--include-fragments",
        "--no-progress",
        *built,
        "README.md",
        "CONTRIBUTING.md",
        "CHANGELOG.md",
        "SECURITY.md",
        "packaging/RELEASING.md",
        "perf/README.md",
        "tests/README.md",
        "benches/README.md",
        "tests/sim/README.md",
    )
