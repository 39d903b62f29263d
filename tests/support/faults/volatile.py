"""A model of a file system that keeps only what POSIX promises when its power is cut. It does no I/O.

- The contents and the size of a file are durable once the file is synced. Until then, each page may be kept, dropped or
  torn into sectors, whatever the order of the writes.
- A name is durable once its directory is synced. Syncing the file does not do that. The changes of one directory reach
  the disk in their order, and a rename is atomic, but different directories are independent.
"""

import itertools
import stat
import time

PAGE_BYTES, SECTOR_BYTES = 4096, 512
# The share of the pages that are not kept whole of which some sectors are kept.
TORN_SHARE = 0.2

_numbers = itertools.count(2)


class Inode:
    def __init__(self, mode):
        self.number, self.mode = next(_numbers), mode
        self.modified_ns = time.time_ns()
        # The latest place of the inode, which only serves to describe it.
        self.parent, self.name = None, "(unnamed)"

    def path(self):
        return f"{self.parent.path()}/{self.name}" if self.parent else self.name


class File(Inode):
    def __init__(self, mode):
        super().__init__(mode)
        self.size = self.durable_size = 0
        # The pages by index. A page that is absent reads as zeros.
        self.pages = {}
        # What the disk holds of each page that has changed since the last sync.
        self.old_pages = {}

    def page(self, index):
        return self.pages.get(index) or bytes(PAGE_BYTES)

    def read(self, offset, length):
        end = min(offset + length, self.size)
        first = offset // PAGE_BYTES
        whole = b"".join(map(self.page, range(first, -(-end // PAGE_BYTES))))
        return whole[offset - first * PAGE_BYTES : max(end - first * PAGE_BYTES, 0)]

    def write(self, offset, data):
        done = 0
        while done < len(data):
            index, start = divmod(offset + done, PAGE_BYTES)
            piece = bytes(data[done : done + PAGE_BYTES - start])
            old = self.page(index)
            self.old_pages.setdefault(index, old)
            self.pages[index] = old[:start] + piece + old[start + len(piece) :]
            done += len(piece)
        self.size = max(self.size, offset + len(data))
        self.modified_ns = time.time_ns()

    def zero(self, start, end):
        """Overwrites a range with zeros, without changing the size."""
        size = self.size
        for index in [index for index in self.pages if start // PAGE_BYTES <= index and index * PAGE_BYTES < end]:
            low, high = max(start, index * PAGE_BYTES), min(end, (index + 1) * PAGE_BYTES)
            self.write(low, bytes(high - low))
        self.size = size

    def resize(self, size):
        if size < self.size:
            self.zero(size, self.size)
        self.size = size

    def sync(self):
        self.old_pages.clear()
        self.durable_size = self.size

    def lose_power(self, rng, kept_share):
        """Returns the number of pages that were dropped or torn."""
        lost = {index: old for index, old in self.old_pages.items() if rng.random() >= kept_share}
        for index, old in lost.items():
            is_torn = kept_share > 0 and rng.random() < TORN_SHARE
            self.pages[index] = tear(old, self.pages[index], rng) if is_torn else old

        # Nothing beyond the surviving size may show up when the file grows again.
        size = self.size if rng.random() < kept_share else self.durable_size
        self.size = max(self.size, self.durable_size)
        self.resize(size)
        self.sync()
        return len(lost)


class Directory(Inode):
    def __init__(self, mode):
        super().__init__(stat.S_IFDIR | mode)
        self.size = 0
        self.entries, self.durable_entries = {}, {}


class FileSystem:
    """A *change* is a list of edits that reach the disk together. An edit is (directory, name, inode or None)."""

    def __init__(self, name):
        self.root = Directory(0o755)
        self.root.name = name
        self.unsynced_changes = []

    def change(self, *edits):
        for directory, name, inode in edits:
            edit(directory.entries, name, inode)
            if inode:
                inode.parent, inode.name = directory, name
        self.unsynced_changes.append(edits)

    def sync_directory(self, directory):
        # A rename from or to another directory takes the earlier changes of that directory along.
        affected, synced, unsynced = {directory}, [], []
        for change in reversed(self.unsynced_changes):
            if affected & directories_of(change):
                affected |= directories_of(change)
                synced.append(change)
            else:
                unsynced.append(change)

        for change in reversed(synced):
            make_durable(change)
        self.unsynced_changes = unsynced[::-1]

    def lose_power(self, rng, kept_share):
        """Keeps about this share of what was not synced. Returns the number of pages and changes that were lost."""
        lost_count, stopped = 0, set()
        for change in self.unsynced_changes:
            if stopped & directories_of(change) or rng.random() >= kept_share:
                stopped |= directories_of(change)
                lost_count += 1
            else:
                make_durable(change)
        self.unsynced_changes = []

        pending = [self.root]
        while pending:
            directory = pending.pop()
            directory.entries = dict(directory.durable_entries)
            for name, inode in directory.entries.items():
                inode.parent, inode.name = directory, name
                if isinstance(inode, Directory):
                    pending.append(inode)
                else:
                    lost_count += inode.lose_power(rng, kept_share)
        return lost_count


def tear(old, new, rng):
    starts = range(0, PAGE_BYTES, SECTOR_BYTES)
    return b"".join(rng.choice([old, new])[start : start + SECTOR_BYTES] for start in starts)


def directories_of(change):
    return {directory for directory, _, _ in change}


def make_durable(change):
    for directory, name, inode in change:
        edit(directory.durable_entries, name, inode)


def edit(entries, name, inode):
    if inode:
        entries[name] = inode
    else:
        del entries[name]
