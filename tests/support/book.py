"""Reads the code blocks of the book in docs/, so that tests run what readers are told to run."""

import dataclasses
import re

from support.nodes.server import ROOT

DOCS = ROOT / "docs"
FENCE = re.compile(r"( *)```(\w*)\s*$")
# The first line of a block may say where to run it, as in "# On node-2" or "# At site B".
PLACE = re.compile(r"# (?:On|At) (.+)\n")


@dataclasses.dataclass(frozen=True)
class Block:
    """A fenced block. `heading` is the last heading above it, of any level, and `line` counts from 1."""

    heading: str
    language: str
    text: str
    line: int

    @property
    def place(self):
        """Returns where the block is to be run, or None if it does not say."""
        found = PLACE.match(self.text)
        return found[1] if found else None


def read_blocks(text):
    """Returns the fenced blocks of a Markdown text, also those in list items."""
    blocks = []
    heading = None
    lines = enumerate(text.splitlines(), 1)
    for number, line in lines:
        if line.startswith("#"):
            heading = line.lstrip("#").strip()
        elif opening := FENCE.match(line):
            body = []
            for _, inner in lines:
                if FENCE.match(inner):
                    break
                body.append(inner.removeprefix(opening[1]) + "\n")
            blocks.append(Block(heading, opening[2], "".join(body), number))
    return blocks


class Page:
    """A page of the book, such as "how-to/drives.md". It remembers which blocks a test has taken.

    Used in a `with` statement, it fails at the end unless every `sh` block was taken."""

    def __init__(self, name):
        self.name = name
        self.all = read_blocks((DOCS / name).read_text())
        self.taken = set()

    def blocks(self, heading, language="sh"):
        """Returns the blocks in one language between a heading and the next one. There must be at least one."""
        found = [block for block in self.all if block.heading == heading and block.language == language]
        assert found, f"{self.name} has no {language} block under {heading!r}"
        self.taken.update(found)
        return found

    def __enter__(self):
        return self

    def __exit__(self, kind, error, trace):
        if kind is None:
            left = [block.line for block in self.all if block.language == "sh" and block not in self.taken]
            assert not left, f"no test runs the commands in {self.name} at the lines {left}"
