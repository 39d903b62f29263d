"""What the clients have written, and which of it a set of disks must still have.

The writes form a tree, because a node that is restored from old disks continues from an earlier write. Each object has
its own size, so a listing of the bucket shows which write is the node's latest."""

import contextlib
import dataclasses
import itertools
import time

from support.clients.session import FAULTS, Session
from support.clients.values import describe, value
from support.mistakes.sequence import DATA
from support.nodes.lab import BUCKET, until

# An object of up to 128 KiB is stored as whole copies, and a larger one as shards.
SMALL_BYTES, LARGE_BYTES = 3000, 200_000
# A single node with two to four drives has one parity shard.
TOLERATED_DRIVES = 1
# The further copies of the metadata trail by at most this long.
TRAIL_SECONDS = 1
# A drive that has just been mounted may need this long until it serves reads.
READ_SECONDS = 30


@dataclasses.dataclass(eq=False)
class Write:
    """A PUT or a DELETE."""

    name: str
    parent: Write | None
    # The disks that the node used, by slot.
    disks: dict
    # The size of the object; None for a DELETE.
    size: int | None = None
    # The bucket afterwards: for each key, the write of its object.
    objects: dict = dataclasses.field(default_factory=dict)
    # None if the write has failed, in which case it may still have taken effect.
    acknowledged_at: float | None = None
    # Whether the node was killed before every copy of the metadata had to have this write.
    may_trail: bool = False
    # The later repairs that may have moved this write's shards. Each counts as a write to the disks of its time.
    repairs: list = dataclasses.field(default_factory=list)

    def __repr__(self):
        return self.name

    def history(self):
        """Returns this write and all that came before it on its timeline."""
        writes = [self]
        while writes[-1].parent:
            writes.append(writes[-1].parent)
        return writes

    def lost_drives(self, disks):
        """Returns the drives that were in use for this write, and for which `disks` has no disk or another one."""
        slots = [slot for slot, disk in self.disks.items() if slot != DATA and disk]
        return {slot for slot in slots if disks[slot] is None or self not in disks[slot].writes}

    def has_shards_on(self, disks):
        lost = self.lost_drives(disks).union(*(repair.lost_drives(disks) for repair in self.repairs))
        return len(lost) <= TOLERATED_DRIVES

    def has_metadata_on(self, disks):
        if self in disks[DATA].writes:
            return True
        drive_count = sum(slot != DATA and disk is not None for slot, disk in self.disks.items())
        tolerated = 0 if self.may_trail else TOLERATED_DRIVES
        return len(self.lost_drives(disks)) <= min(tolerated, drive_count - 1)


class Ledger:
    def __init__(self):
        self.writes = [Write("the empty bucket", None, {})]
        self.numbers = itertools.count(1)
        self.deleted_keys = set()

    def acknowledged(self):
        return [write for write in self.writes if write.acknowledged_at]

    def tips(self):
        """Returns the last acknowledged write of each timeline."""
        continued = {earlier for write in self.acknowledged() for earlier in write.history()[1:]}
        return [write for write in self.acknowledged() if write not in continued]

    def note_kill(self):
        """Call this just before the node is killed."""
        for write in self.acknowledged():
            write.may_trail |= time.monotonic() - write.acknowledged_at <= TRAIL_SECONDS

    def note_repair(self, latest, disks):
        """Records that a node whose latest write is `latest` has rebuilt or moved shards on these disks."""
        repair = Write("a repair", None, dict(disks))
        for disk in filter(None, disks.values()):
            disk.writes.add(repair)
        for put in latest.objects.values():
            put.repairs.append(repair)

    def latest(self, node):
        """Returns the latest write that a node shows."""
        listed = dict(until(lambda: listing(node), what="a listing")[0])
        for write in self.writes:
            if listed == {key: put.size for key, put in write.objects.items()}:
                return write
        raise AssertionError(f"the bucket has never had these objects and sizes: {listed}")

    def write_batch(self, node, disks):
        """Writes new objects of both sizes, and overwrites and deletes earlier ones. Any request may fail."""
        latest = self.latest(node)
        earlier_keys = list(latest.objects)
        batch = len(self.writes)
        requests = [(f"{batch}-{number}", size) for number, size in enumerate([SMALL_BYTES, LARGE_BYTES] * 6)]
        requests += zip(earlier_keys[-2:], [LARGE_BYTES, SMALL_BYTES])

        # Deleting the newest key, or one key on two timelines, would give two writes the same listing.
        doomed_keys = [key for key in earlier_keys[:-2] if key not in self.deleted_keys][:2]
        self.deleted_keys.update(doomed_keys)
        requests += [(key, None) for key in doomed_keys]

        with contextlib.closing(Session(node)) as session:
            for key, base_size in requests:
                write = self.add(latest, key, base_size, disks)
                with contextlib.suppress(*FAULTS):
                    if write.size:
                        reply = session.put(BUCKET, key, value(write.size, write.size))
                    else:
                        reply = session.delete(BUCKET, key)
                    if reply.status in (200, 204):
                        write.acknowledged_at = time.monotonic()
                if not node.alive():
                    return
                latest = write if write.acknowledged_at else self.latest(node)

    def add(self, parent, key, base_size, disks):
        number = next(self.numbers)
        write = Write(f"write {number} ({'PUT' if base_size else 'DELETE'} {key})", parent, dict(disks))
        write.objects = {other: put for other, put in parent.objects.items() if other != key}
        if base_size:
            write.size = base_size + number
            write.objects[key] = write
        for disk in filter(None, disks.values()):
            disk.writes.add(write)
        self.writes.append(write)
        return write


def listing(node):
    """Returns a list whose only item is the list of keys and sizes, or None if the node does not serve."""
    with contextlib.suppress(*FAULTS), contextlib.closing(Session(node, timeout=10)) as session:
        return [session.list_sizes(BUCKET)]
    return None


def read_back(node, objects, is_owed):
    """Reads the objects. Those whose write `is_owed` must return. The others may fail, but never with wrong bytes."""
    deadline = time.monotonic() + READ_SECONDS
    with contextlib.closing(Session(node)) as session:

        def is_readable(key, size):
            try:
                reply = session.get(BUCKET, key)
            except FAULTS:
                return False
            assert reply.status == 200 or reply.status >= 500, f"{key} is listed, but gives {reply}"
            assert reply.status != 200 or reply.body == value(size, size), f"{key} holds {describe(reply.body)}"
            return reply.status == 200

        pending = objects
        while pending := {key: put for key, put in pending.items() if not is_readable(key, put.size) and is_owed(put)}:
            assert time.monotonic() < deadline, f"cannot read {len(pending)} of {len(objects)} objects: {pending}"
            time.sleep(0.2)
