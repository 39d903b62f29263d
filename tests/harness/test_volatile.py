"""The storage of the power-cut test keeps what was synced, and does lose, tear and reorder the rest."""

import random
import stat

import pytest

from support.faults.volatile import PAGE_BYTES, Directory, File, FileSystem

pytestmark = pytest.mark.ci


def outcomes(prepare):
    """Returns the different states that cuts leave. `prepare` changes a file system, and returns how to read it."""
    found = set()
    for seed in range(300):
        files = FileSystem("disk")
        read = prepare(files)
        files.lose_power(random.Random(seed), 0.5)
        found.add(read())
    return found


def synced_file(files, name, contents):
    file = File(stat.S_IFREG)
    files.change((files.root, name, file))
    files.sync_directory(files.root)
    file.write(0, contents)
    file.sync()
    return file


def test_unsynced_pages_are_dropped_torn_and_reordered_but_synced_ones_stay():
    def prepare(files):
        file = synced_file(files, "log", b"a" * 3 * PAGE_BYTES)
        file.write(PAGE_BYTES, b"b" * PAGE_BYTES)
        file.write(2 * PAGE_BYTES, b"c" * PAGE_BYTES)
        return lambda: tuple(bytes(sorted(set(file.read(n * PAGE_BYTES, PAGE_BYTES)))) for n in range(3))

    assert outcomes(prepare) == {
        (b"a", second, third) for second in (b"a", b"b", b"ab") for third in (b"a", b"c", b"ac")
    }


def test_a_file_that_is_renamed_before_its_sync_may_be_empty():
    def prepare(files):
        synced_file(files, "record", b"old")
        new = synced_file(files, "record.new", b"")
        new.write(0, b"new")
        files.change((files.root, "record.new", None), (files.root, "record", new))
        return lambda: files.root.entries["record"].read(0, 10)

    assert outcomes(prepare) == {b"old", b"new", b"", b"\0\0\0"}


def test_a_name_is_durable_only_once_its_own_directory_is_synced():
    def prepare(files):
        directory = Directory(0o700)
        files.change((files.root, "directory", directory))
        files.change((directory, "file", File(stat.S_IFREG)))
        files.sync_directory(directory)
        return lambda: tuple(name for found in files.root.entries.values() for name in (found.name, *found.entries))

    assert outcomes(prepare) == {(), ("directory", "file")}
