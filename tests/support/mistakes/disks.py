"""The disks of a node. Each is a directory, which is "mounted" by renaming it, so that no test needs root.

A *slot* is the place of the data directory or of one drive. It has one *right* disk, and perhaps old copies of it."""

import dataclasses
import itertools
import pathlib
import shutil
import subprocess

from support.mistakes.sequence import DATA


@dataclasses.dataclass(eq=False)
class Disk:
    # Where the directory is while it is not mounted.
    shelf: pathlib.Path
    # The writes that were made while this disk, or the disk that it was later copied from, was in use.
    writes: set = dataclasses.field(default_factory=set)
    is_dead: bool = False


class Disks:
    """`mounted`, `right` and `old` map each slot to a disk. Only the stopped node's disks may be unmounted."""

    def __init__(self, node):
        self.node = node
        self.numbers = itertools.count()
        self.slots = range(len(node.drives) + 1)
        self.right = {slot: self.new_disk() for slot in self.slots}
        self.mounted = dict(self.right)
        self.old = {}

        # A node writes to the bare mount point of its data directory, which therefore counts as a disk.
        self.under_data_dir = self.empty_disk()

    def path(self, slot):
        return self.node.data_dir if slot == DATA else self.node.drives[slot - 1]

    def mount(self, slot, disk):
        """Replaces the disk in a slot. With None or a dead disk, the mount point stays bare."""
        if disk is None or disk.is_dead:
            disk = self.under_data_dir if slot == DATA else None
        if disk is self.mounted[slot]:
            return

        path = self.path(slot)
        if self.mounted[slot]:
            path.rename(self.mounted[slot].shelf)
            path.mkdir(mode=0o700)
        else:
            self.check_bare_mount_points()
        if disk:
            # This replaces the empty directory at once, as a mount does.
            disk.shelf.rename(path)
        self.mounted[slot] = disk

    def mount_all(self, disks):
        """Mounts these disks, by slot. A dead data directory gets its replacement."""
        for slot, disk in disks.items():
            self.mount(slot, self.right[DATA] if slot == DATA and disk.is_dead else disk)

    def copy(self, slot):
        """Returns a copy of a slot's right disk, which is not mounted."""
        original, copy = self.right[slot], self.new_disk()
        source = self.path(slot) if self.mounted[slot] is original else original.shelf
        subprocess.run(["cp", "-a", "--sparse=always", source, copy.shelf], check=True)
        copy.writes = set(original.writes)
        return copy

    def clone(self, slot):
        """Copies the right disk to a new one, which takes over."""
        if not self.right[slot].is_dead:
            self.old[slot], self.right[slot] = self.right[slot], self.copy(slot)
            self.mount(slot, self.right[slot])

    def destroy(self, slot):
        disk = self.right[slot]
        if disk.is_dead:
            return
        if slot == DATA:
            self.right[DATA] = self.empty_disk()
        self.mount(slot, self.right[DATA] if slot == DATA else None)
        shutil.rmtree(disk.shelf)
        disk.is_dead = True
        disk.writes.clear()

    def move(self, slot):
        """Gives a drive another mount point, and changes its flag. The old mount point stays behind."""
        old_path = self.path(slot)
        self.node.drives[slot - 1] = old_path.rename(old_path.with_name(f"moved-{next(self.numbers)}"))
        old_path.mkdir()

    def check_bare_mount_points(self):
        for slot, disk in self.mounted.items():
            if disk is None:
                names = [path.name for path in self.path(slot).iterdir()]
                assert not names, f"the node has written {names} to the bare mount point of drive {slot}"

    def new_disk(self):
        return Disk(self.node.data_dir.with_name(f"disk-{next(self.numbers)}"))

    def empty_disk(self):
        disk = self.new_disk()
        disk.shelf.mkdir(mode=0o700)
        return disk
