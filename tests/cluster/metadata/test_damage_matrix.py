"""Damages each kind of file of a crashed node in six ways, after flushes, compactions and a purged log.

With several drives or nodes, every object is served again, after at most one command that the error names. On one
drive, a clear error passes too. A wrong answer never does.

The files are found by walking the directories, so a new kind is covered without a change here. All cases of a shape run
on one cluster, which is built again only if a case leaves it unusable. To run only some kinds, set HAMSTER_TEST_KINDS
to a regular expression, such as `^data/raft/`."""

import contextlib
import dataclasses
import os
import pathlib
import re
import shlex
import shutil
import time

import pytest
from botocore.exceptions import BotoCoreError, ClientError

from support.faults.bad_sector import Disk
from support.faults.disk import flip_bit
from support.nodes.lab import BUCKET, Lab, until
from support.nodes.server import temp_dir

pytestmark = [pytest.mark.root, pytest.mark.timeout(3600)]

# The numbers of nodes, and of separate drives of each.
SHAPES = {"one-drive": (1, 0), "four-drives": (1, 4), "three-nodes": (3, 1)}
DAMAGES = ("removed", "truncated", "zeroed", "flipped", "unreadable", "older")
# Segments are the subject of tests/cluster/drives, and a node never reads the others.
IGNORED = re.compile(r"^(core-|replaced|lost\+found|reserve$)|\.(new|tmp)$")
NUMBER = re.compile(r"[0-9a-f][0-9a-f-]{7,}|\d+")
COMMAND = re.compile(r"`hamster ((?:recover|join)[^`]*)`")
SECTOR_BYTES = 4096
# Each scrub flushes the store and writes a checkpoint. Two purge the log, and five cause a compaction.
SCRUBS = 6
# A supervisor starts a node again if it exits without naming a command.
RESTARTS = 2
SERVE_SECONDS = 60


@dataclasses.dataclass
class File:
    """A file as it was when it was read. `contents` lacks the zeros at its end, which are mostly unused space."""

    path: pathlib.Path
    contents: bytes
    size: int

    @classmethod
    def read(cls, path):
        contents = path.read_bytes()
        return cls(path, contents.rstrip(b"\0"), len(contents))

    def is_unchanged(self):
        with contextlib.suppress(OSError):
            return File.read(self.path) == self
        return False

    def middle(self):
        """Returns the offset of the first byte from the middle on that is not zero, and so is no padding."""
        return len(self.contents) - len(self.contents[len(self.contents) // 2 :].lstrip(b"\0"))


class Site:
    """A cluster with a history. Its node `victim` has a disk for its data directory and for each drive."""

    def __init__(self, nodes, drives):
        self.node_count = nodes
        self.is_redundant = (nodes, drives) != SHAPES["one-drive"]
        self.disks = [Disk(4096) for _ in range(1 + drives)]
        self.lab = Lab()
        self.is_usable = False

    def prepare(self):
        """Builds the cluster, unless the last case has left it usable."""
        if self.is_usable:
            return
        self.lab.close()
        data_dir, *drives = self.roots = [disk.point / "hamster" for disk in self.disks]
        for root in self.roots:
            shutil.rmtree(root, True)
            root.mkdir()
        self.lab = Lab(cores=1, drives=0)
        self.victim = self.lab.node(data_dir=data_dir)
        self.victim.drives = drives
        self.victim.log_path = temp_dir("log") / "victim.log"
        self.victim.start()
        self.victim.set_up()
        self.lab.cluster(self.node_count - 1, drives=1)
        self.objects = self.victim.fill("small", 20, 100) | self.victim.fill("large", 2, 300_000)
        self.writes = 0
        # The files of the current kind, as they were before its first case.
        self.older = {}
        self.age(SCRUBS)
        self.is_usable = True

    def write(self):
        """Creates, overwrites and deletes an object, so that the loss of any recent entry shows."""
        self.writes += 1
        self.objects |= self.victim.fill(f"new{self.writes}-", 1, 100) | self.victim.fill("small", 1, 100)
        if self.objects.pop(previous := f"new{self.writes - SCRUBS}-0", None):
            self.victim.s3(6).delete_object(Bucket=BUCKET, Key=previous)

    def age(self, scrubs):
        for _ in range(scrubs):
            self.write()
            self.victim.does("scrub")

    def paths(self):
        """Returns the paths of the victim's files by kind: the relative path, with N for each number."""
        kinds = {}
        for root in self.roots:
            place = "data" if root == self.victim.data_dir else "drive"
            for folder, _, names in os.walk(root):
                for path in (pathlib.Path(folder, name) for name in names):
                    name = str(path.relative_to(root))
                    kind = f"{place}/{NUMBER.sub('N', name)}"
                    if not IGNORED.search(name) and re.search(os.environ.get("HAMSTER_TEST_KINDS", ""), kind):
                        kinds.setdefault(kind, []).append(path)
        return kinds

    def files(self, kind):
        """Reads the files of a kind, the fullest first."""
        files = []
        for path in self.paths().get(kind, []):
            # The node may be running.
            with contextlib.suppress(FileNotFoundError):
                files.append(File.read(path))
        return sorted(files, key=lambda file: (len(file.contents), file.path), reverse=True)

    def run_case(self, kind, damage):
        """Returns what it took to serve again."""
        for disk in self.disks:
            disk.heal()
        self.prepare()
        self.is_usable = False
        if kind not in self.paths():
            self.age(SCRUBS)
        if kind not in self.older:
            self.older = {kind: self.files(kind)}
            if damage == "older":
                self.victim.restart()
                self.age(1)
        self.write()
        self.victim.kill()
        files = self.files(kind)
        if not files or not self.inflict(damage, files[0], self.older[kind]):
            self.victim.start()
            self.is_usable = True
            return "nothing to damage"
        error = self.serve()
        if error and not self.is_redundant:
            assert COMMAND.search(error), f"the error names no command: {error}"
            # The command may fail, or lose what it says. If it does neither, that saves a new cluster.
            with contextlib.suppress(AssertionError):
                self.obey(error)
                self.tidy()
        elif error:
            self.obey(error)
            self.tidy()
        elif files[0].is_unchanged():
            self.is_usable = True
        else:
            self.tidy()
        return error or "no command"

    def inflict(self, damage, file, older):
        """Returns False if the damage would not change this file."""
        if damage == "removed":
            file.path.unlink()
        elif damage == "older":
            # A file that is never changed gets the contents of its predecessor.
            versions = [old for old in older if old.path == file.path] or older
            if not versions or versions[0] == file:
                return False
            file.path.write_bytes(versions[0].contents.ljust(versions[0].size, b"\0"))
        elif not file.contents:
            return False
        elif damage == "truncated":
            os.truncate(file.path, file.middle())
        elif damage == "flipped":
            flip_bit(file.path, file.middle())
        elif damage == "zeroed":
            start = file.middle() // SECTOR_BYTES * SECTOR_BYTES
            with open(file.path, "r+b") as out:
                os.pwrite(out.fileno(), bytes(min(SECTOR_BYTES, file.size - start)), start)
        else:
            disk = next(disk for disk in self.disks if disk.point in file.path.parents)
            disk.spoil(file.path, file.middle())
        return True

    def serve(self):
        """Starts the victim. Returns None once it serves every object, or else the error with which it exits."""
        victim = self.victim
        for _ in range(1 + RESTARTS):
            victim.spawn()
            until(lambda: not victim.alive() or self.serves_all(), SERVE_SECONDS, "all objects, or an error")
            if victim.alive():
                return None
            error = victim.log_tail(1)
            assert victim.process.returncode in (1, 3), f"exit code {victim.process.returncode}: {error}"
            if COMMAND.search(error):
                break
        return error

    def serves_all(self):
        """Whether the victim answers every request. Fails if an answer is wrong."""
        if not self.victim.is_ready():
            return False
        s3 = self.victim.s3()
        try:
            listed = {entry["Key"] for entry in s3.list_objects_v2(Bucket=BUCKET).get("Contents", [])}
            assert listed == set(self.objects), f"the listing is wrong about {sorted(listed ^ set(self.objects))}"
            for key, body in self.objects.items():
                assert s3.get_object(Bucket=BUCKET, Key=key)["Body"].read() == body, f"{key} has wrong contents"
        except ClientError as error:
            assert error.response["ResponseMetadata"]["HTTPStatusCode"] >= 500, f"a wrong answer: {error}"
            return False
        except BotoCoreError:
            return False
        return True

    def obey(self, error):
        """Runs the first command that an error names, after which the victim must serve every object."""
        named = COMMAND.search(error)
        assert named, f"the error names no command: {error}"
        command = shlex.split(named[1])
        if command[0] == "join":
            assert self.node_count > 1, f"a single node cannot join: {error}"
            leader = self.lab.leader()
            leader.wait_down(self.victim)
            command += ["--token", leader.cli("token", "--data-dir", leader.data_dir).split()[-1]]
        if "the disks hold two timelines" in error:
            # An older record of the timeline looks like a second timeline, so the command asks for this flag. It must
            # lose nothing.
            command.append("--force")
        self.victim.does(*command)
        second_error = self.serve()
        assert not second_error, f"after {named[0]}: {second_error}"

    def tidy(self):
        """Removes what is left of the damage, so that the next case has only its own."""
        victim = self.victim
        self.lab.settle()
        victim.does("recover", "--confirm", "--yes")
        if victim.run_command("token")[0] != 0:
            victim.does("rotate-ca")
        # This scrub may be the first to read the damage, and the node may exit to mend it.
        if victim.run_command("scrub")[0] != 0:
            if not victim.alive():
                error = self.serve()
                assert not error, f"after a scrub: {error}"
            victim.does("scrub")
        until(self.serves_all, SERVE_SECONDS, "all objects after a scrub")
        faults = [drive for drive in victim.member(victim)["drives"] if drive["fault"]]
        assert not faults, f"one file has cost a whole drive: {faults}"
        for path in victim.data_dir.glob("replaced*"):
            shutil.rmtree(path)
        self.is_usable = True


@pytest.mark.parametrize("shape", SHAPES)
def test_no_damaged_file_loses_an_object(shape):
    site = Site(*SHAPES[shape])
    site.prepare()
    kinds = sorted(site.paths())
    assert kinds
    failures = []
    for kind in kinds:
        for damage in DAMAGES:
            began = time.monotonic()
            try:
                outcome = site.run_case(kind, damage)
            except (AssertionError, ClientError, BotoCoreError) as failure:
                outcome = f"FAILED: {failure}"
                failures.append(f"{kind}, {damage}: {failure}")
            print(f"{kind}, {damage} ({time.monotonic() - began:.1f} s): {outcome}", flush=True)
    site.lab.close()
    assert not failures, "\n".join(failures)
