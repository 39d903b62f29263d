"""Makes a sequence of mistakes, corrects them, and checks what Hamster promises:

1. With the right disks, the commands that Hamster names bring the node back with all drives that have survived.
2. Every acknowledged write is then there, unless more of its disks are gone than the profile tolerates, or it is on
   another timeline.
3. Hamster reports such a timeline, and `recover --timeline` brings it back from the disks on which it was written.
4. Confirming the recovery deletes nothing that an object needs.
"""

import re
import time

from support.mistakes.disks import Disks
from support.mistakes.ledger import Ledger, read_back
from support.mistakes.operator import WAIT_SECONDS, Operator, own_member, timelines_in
from support.mistakes.sequence import DATA
from support.nodes.lab import until

# Long enough for a node to probe its disks several times, by which it later tells their age.
LINGER_SECONDS = 5


class Trial:
    def __init__(self, lab, sequence):
        self.lab, self.sequence = lab, sequence
        nodes = lab.cluster(3 if sequence.shape == "member" else 1, drives=sequence.drive_count)
        self.node = nodes[-1]
        self.peer = nodes[0] if sequence.shape == "member" else None
        # A service's flags do not keep the token with which it has joined.
        self.node.joining = []

        self.operator = Operator(self.node, self.peer)
        self.disks = Disks(self.node)
        self.ledger = Ledger()
        # The disks that are mounted after the next start, by slot.
        self.late = {}

    def run(self):
        self.prepare()
        for step in self.sequence.steps:
            print(f"step: {step}")
            self.make_mistake(step)
            if {"start", "write"} & set(step.sequels):
                self.run_node(step)
            if "undo" in step.sequels:
                self.disks.mount_all(self.disks.right)

        print("the right disks are mounted")
        self.disks.mount_all(self.disks.right)
        self.bring_up()
        if self.peer:
            self.check_member()
        else:
            self.check_single_node()

        self.disks.check_bare_mount_points()

        # Repair would hide the deletion of a live shard. But a DELETE on one timeline may take a shard from another.
        if not self.sequence.drives_of("dead", "rollback") and len(self.ledger.tips()) == 1:
            losses = re.findall(r".*shards are missing from a drive.*", self.node.log())
            assert not losses, f"no drive was lost or rolled back, but the node has logged: {losses}"

    def prepare(self):
        """Writes objects before and after an old copy of each disk is made, and stops the node."""
        self.write()
        self.operator.stop()
        self.disks.old = {slot: self.disks.copy(slot) for slot in self.disks.slots}

        self.node.start()
        self.lab.settle()
        self.write()
        self.operator.stop()
        assert self.ledger.acknowledged() == self.ledger.writes[1:], "a write has failed before any mistake"

    def make_mistake(self, step):
        if step.event == "cores":
            (self.node.cores,) = step.subjects
            # The CPUs were chosen for the earlier number.
            self.node.serve_args = []
        elif step.event == "recover":
            self.operator.recover("--force", unnamed=step.subjects)
        elif step.event == "readmit":
            self.operator.readmit(unnamed=step.subjects)
        else:
            for slot in step.subjects:
                self.change_disk(step.event, slot)

    def change_disk(self, event, slot):
        self.late.pop(slot, None)
        match event:
            case "late":
                self.late[slot] = self.disks.mounted[slot] or self.disks.right[slot]
                self.disks.mount(slot, None)
            case "absent":
                self.disks.mount(slot, None)
            case "dead":
                self.disks.destroy(slot)
            case "clone":
                self.disks.clone(slot)
            case "rollback":
                self.disks.mount(slot, self.disks.old[slot])
            case "move":
                self.disks.move(slot)

    def run_node(self, step):
        """Starts the node on whatever is mounted, and stops it again. The operator ignores any advice."""
        log_start = len(self.node.log())
        self.operator.try_start()
        late, self.late = self.late, {}
        self.disks.mount_all(late)
        for slot in late:
            if self.disks.mounted[slot] and self.node.alive():
                self.operator.wait_for_drives([slot])

        if "write" in step.sequels and (self.peer or self.node.alive()):
            self.write()

        if "linger" in step.sequels and self.node.alive():
            time.sleep(LINGER_SECONDS)

        latest = self.ledger.latest(self.node) if self.node.alive() and not self.peer else None
        if "kill" in step.sequels and self.node.alive():
            self.ledger.note_kill()
            self.node.kill()
        self.wait_until(is_settled)
        self.operator.stop()

        if latest and "repair started" in self.node.log()[log_start:]:
            self.ledger.note_repair(latest, self.disks.mounted)

    def write(self):
        disks = dict(self.disks.mounted)
        if not self.peer:
            self.wait_until(has_copies)
            # A drive that the node has refused is mounted, but gets no write.
            disks |= {drive["number"]: None for drive in own_member(self.node.status())["drives"] if drive["fault"]}

        before = len(self.ledger.acknowledged())
        self.ledger.write_batch(self.peer or self.node, disks)
        print(f"  {len(self.ledger.acknowledged()) - before} writes are acknowledged, up to {self.ledger.writes[-1]}")

    def wait_until(self, condition):
        """Waits until a condition holds for the node's status, unless the node does not run."""

        def is_over():
            return not self.node.alive() or ((status := self.operator.status()) and condition(status))

        until(is_over, WAIT_SECONDS, condition.__name__)

    def bring_up(self):
        self.operator.bring_up([slot for slot, disk in self.disks.mounted.items() if slot != DATA and disk])
        self.wait_until(is_settled)

    def check_member(self):
        """The other two members have kept a quorum and enough shards, so there is one timeline, and nothing is lost."""
        latest = self.ledger.latest(self.node)
        assert set(self.ledger.tips()) <= set(latest.history()), f"the member is at {latest}"
        read_back(self.node, latest.objects, lambda put: True)

        # Only a read without another member needs this one's shards. With a dead drive, that is one failure too many.
        if not self.sequence.drives_of("dead"):
            self.lab.healed()
            self.peer.kill()
            read_back(self.node, latest.objects, lambda put: True)

    def check_single_node(self):
        latest = self.check_objects()
        for write in self.ledger.acknowledged():
            if write.has_metadata_on(self.disks.mounted) and write not in latest.history():
                assert self.operator.knows_of_timelines, f"{write} is gone without a word; the node is at {latest}"

        for tip in self.ledger.tips():
            if tip not in latest.history():
                self.check_timeline(tip)

        self.confirm()

    def check_objects(self):
        """Reads the objects that the node lists, and returns its latest write."""
        latest = self.ledger.latest(self.node)
        print(f"  the node serves, and is at {latest}")
        read_back(self.node, latest.objects, lambda put: put.has_shards_on(self.disks.mounted))
        return latest

    def check_timeline(self, tip):
        """Mounts the disks on which a timeline was last written, and recovers it."""
        print(f"the disks of {tip} are mounted")
        self.operator.stop()
        self.disks.mount_all(tip.disks)
        surviving = [write for write in tip.history() if write.acknowledged_at]
        surviving = [write for write in surviving if write.has_metadata_on(self.disks.mounted)]
        self.bring_up()

        # The ids mean nothing to the test, so it tries one after the other.
        tried = set()
        while surviving and surviving[0] not in self.ledger.latest(self.node).history():
            self.operator.stop()
            offered = [timeline for timeline in timelines_in(self.operator.recover()[1]) if timeline not in tried]
            assert offered, f"no timeline that `recover` offers has {surviving[0]}"
            tried.add(offered[0])
            code, said = self.operator.recover("--force", "--timeline", offered[0])
            assert code == 0, said
            self.bring_up()
        self.check_objects()

    def confirm(self):
        """Confirms a recovery if the status asks for it, and reads again after a restart, which checks the drives."""
        before = self.ledger.latest(self.node)
        if "recovery_unconfirmed" in self.node.checks():
            print(" ", self.node.does("recover", "--confirm", "--yes"))
        self.wait_until(is_settled)
        self.operator.stop()

        refusal = self.operator.try_start()
        assert not refusal, f"the node does not start again on the same disks: {refusal}"
        self.wait_until(is_settled)
        assert self.check_objects() is before, f"the node was at {before} before its restart"


def has_copies(status):
    """Whether the metadata is on as many drives as it can be. Until then, the node promises less, and says so."""
    usable_count = sum(not drive["fault"] for drive in own_member(status)["drives"])
    return len(status["metadata"]["copies"]) >= min(status["metadata"]["wanted_copies"], usable_count)


def is_settled(status):
    """Whether the node has had its chance to do harm: it has written its copies, and looked for orphans."""
    return has_copies(status) and all(drive["verified"] or drive["fault"] for drive in own_member(status)["drives"])
