"""Follows the three parts of the tutorial."""

import re
import urllib.request

from support.book import Page
from support.nodes.lab import until
from support.nodes.server import binary
from support.terminal import field

from reader import READY

# Does what `cargo run -- ARGUMENTS` does after the build.
CARGO = '[ "$1 $2" = "run --" ] && exec target/debug/hamster "${@:3}"'


def terminal_in_a_clone(desk, page):
    """Returns a terminal in a directory with a finished build. Only the page puts `hamster` on its PATH."""
    program = desk.folder / "target" / "debug" / "hamster"
    if not program.exists():
        program.parent.mkdir(parents=True)
        program.symlink_to(binary().resolve())
    terminal = desk.terminal(page)
    (terminal.files / "hamster").unlink()
    terminal.stand_in("cargo", CARGO)
    return terminal


def exports(output):
    return "".join(line for line in output.splitlines(True) if line.startswith("export "))


def store_the_first_object(desk):
    """Returns the running server and the second terminal."""
    with Page("tutorial/first-object.md") as page:
        first = terminal_in_a_clone(desk, page)
        second = terminal_in_a_clone(desk, page)
        (start,) = page.blocks("Start the server")
        server = first.start(start)
        pasted = exports(first.check(start, server.wait_for(READY)))
        second.run(pasted)
        second.follow("Connect the aws CLI")
        second.follow("Store a file and read it back")
        with urllib.request.urlopen("http://127.0.0.1:9001", timeout=60) as console:
            assert console.headers["content-type"].startswith("text/html")
        (status,) = page.blocks("Ask the server how it is")
        second.repeat(status)
        second.run(status)

        server.interrupt()
        restart, read = page.blocks("Stop it and start it again")
        server = first.start(restart)
        assert exports(server.wait_for(READY)) == pasted
        second.run(read)
    return server, second


def test_a_reader_stores_an_object_and_gives_an_application_its_own_bucket(desk):
    server, terminal = store_the_first_object(desk)
    with Page("tutorial/application.md") as page:
        terminal.page = page
        key = terminal.follow("Create a bucket and a key")
        configure, upload, trespass, ask = page.blocks("Act as the application")
        terminal.run(configure, typed=f"{field(key, 'access key id')}\n{field(key, 'secret access key')}\n\n\n")
        terminal.run(upload)
        terminal.fails(trespass)
        terminal.fails(ask)
        terminal.follow("Share a photo")

        delete, restore = page.blocks("Undo a mistake")
        assert terminal.run(delete).count("cat.jpg") == 1
        terminal.run(restore)
        destroy = "aws --profile gallery s3api delete-object --bucket photos --key cat.jpg --version-id null"
        assert "AccessDenied" in terminal.fails(destroy)

        terminal.follow("Take the key away")
        server.interrupt()
        terminal.follow("Clean up")
        assert {path.name for path in desk.folder.iterdir()} == {".aws", "target"}


def has_three_voters(status):
    return sorted(re.findall(r" (leader|voter) +active ", status)) == ["leader", "voter", "voter"]


def test_a_reader_kills_one_of_three_nodes_and_keeps_the_data(desk):
    with Page("tutorial/three-nodes.md") as page:
        terminal = terminal_in_a_clone(desk, page)
        terminal.follow("Prepare the terminal")
        found, join, status = page.blocks("Start three nodes")
        terminal.run(found)
        terminal.run(join)
        # The tokens are made in the background, so their warning may come later.
        until(lambda: "other machines cannot connect" in terminal.transcript(), what="the warning of `hamster token`")
        terminal.repeat(status, has_three_voters)

        upload, download, status = page.blocks("Store a file")
        terminal.run(upload)
        terminal.run(download)
        shown = terminal.repeat(status, lambda output: "9.0 MiB used" in output)
        assert "1 drive, 1 node, 0 hosts or 1 zone" in shown and "profile 2+1" in shown

        kill, use, status = page.blocks("Kill a node")
        terminal.run(kill)
        terminal.run(use)
        terminal.repeat(status, lambda output: "n2 has been down for" in output)

        restart, status, download = page.blocks("Bring it back")
        terminal.run(restart)
        terminal.repeat(status, has_three_voters)
        terminal.run(download)
        terminal.follow("Clean up")
        assert not (desk.folder / "target" / "demo").exists()
