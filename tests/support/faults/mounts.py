"""Stands in for mounts with directories that are renamed, and finds a node's copies of its metadata. Needs no root."""

import contextlib
import re
import shutil

from support.nodes.lab import until


@contextlib.contextmanager
def unmounted(*paths):
    """Puts empty directories in the place of these."""
    for path in paths:
        path.rename(path.with_suffix(".away"))
        path.mkdir()
    yield
    for path in paths:
        shutil.rmtree(path)
        path.with_suffix(".away").rename(path)


def clone(*paths):
    """Copies these directories, for `swap_with_clones`."""
    for path in paths:
        shutil.copytree(path, path.with_suffix(".clone"))


def swap_with_clones(*paths):
    """Exchanges each directory with its clone."""
    for path in paths:
        path.rename(path.with_suffix(".swap"))
        path.with_suffix(".clone").rename(path)
        path.with_suffix(".swap").rename(path.with_suffix(".clone"))


def holders(node):
    """Waits until the node has all copies of its metadata, and returns their drives."""

    def numbers():
        metadata = node.status()["metadata"]
        return len(metadata["copies"]) == metadata["wanted_copies"] and metadata["copies"]

    return [node.drives[number - 1] for number in until(numbers, 60, "all copies of the metadata")]


def serve(node):
    """Starts a node without `init`."""
    node.spawn()
    node.wait_ready()


def refusal(node):
    """Starts a node without `init`, which must refuse. Returns the last line of its log."""
    node.spawn()
    assert node.process.wait(60) == 3
    return node.log_tail(1)


def recover_other_timeline(node):
    """Recovers the timeline that `recover` offers besides its default, and starts the node."""
    timeline = re.search(r"--timeline (\d+)", node.run_command("recover", *node.drive_flags())[1])[1]
    node.does("recover", "--force", "--timeline", timeline, *node.drive_flags())
    serve(node)
