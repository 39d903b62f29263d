"""Sequences of mistakes: how they are drawn from a seed, and their text, from which they can be replayed.

A text such as `single 3: dead data; rollback 1 2 write kill undo` gives the shape, the number of drives, and the steps.
A step has an event, its subjects, and any of the `SEQUELS`. A subject is `data` or the number of a drive."""

import dataclasses
import random

STEPS_MAX = 4
# The slot of the data directory. The slot of a drive is its number.
DATA = 0
# `member` is one node of three.
SHAPES = [("single", 2), ("single", 3), ("single", 4), ("member", 2)]
CORE_COUNTS = [1, 3, 4]
EVENTS = {
    "late": "the drives are mounted only after the next start",
    "absent": "the disks are not mounted",
    "dead": "the disk is destroyed; a new, empty disk replaces that of the data directory",
    "clone": "the disks are copied to new ones, which take over, and the old ones are kept",
    "rollback": "the disks' latest old copies are mounted, and the right disks are kept aside",
    "move": "the drives get other paths",
    "cores": "the node gets this number of cores",
    "recover": "`recover --force` is run, without naming these drives",
    "readmit": "`join --readmit` is run, without naming these drives",
    "nothing": "no further mistake is made",
}
SEQUELS = {
    "start": "the operator tries to start the node, and stops it again",
    "write": "as `start`, and clients write meanwhile",
    "linger": "the node runs for some seconds before it is stopped",
    "kill": "the stop is a `kill -9`",
    "undo": "the operator then mounts the right disks",
}


@dataclasses.dataclass(frozen=True)
class Step:
    event: str
    subjects: tuple[int, ...]
    sequels: tuple[str, ...]

    @classmethod
    def parse(cls, text):
        event, *words = text.split()
        assert event in EVENTS, f"{event} is not one of {list(EVENTS)}"
        subjects = [DATA if word == "data" else int(word) for word in words if word not in SEQUELS]
        return cls(event, tuple(subjects), tuple(word for word in words if word in SEQUELS))

    def __str__(self):
        subjects = ["data" if subject == DATA else str(subject) for subject in self.subjects]
        return " ".join([self.event, *subjects, *self.sequels])


@dataclasses.dataclass(frozen=True)
class Sequence:
    shape: str
    drive_count: int
    steps: tuple[Step, ...]

    @classmethod
    def parse(cls, text):
        head, steps = text.split(":")
        shape, drive_count = head.split()
        assert shape in dict(SHAPES), f"{shape} is not one of {list(dict(SHAPES))}"
        return cls(shape, int(drive_count), tuple(map(Step.parse, steps.split(";"))))

    @classmethod
    def draw(cls, seed):
        rng = random.Random(seed)
        shape, drive_count = rng.choice(SHAPES)
        length = rng.choice([2, 3, STEPS_MAX, STEPS_MAX, STEPS_MAX])

        # The hardest cases follow the loss of the data directory, so half of the sequences begin with it.
        steps = []
        if rng.random() < 0.5:
            steps.append(Step(rng.choice(["dead", "absent"]), (DATA,), rng.choice([(), (), draw_sequels(rng)])))

        while len(steps) < length:
            candidate = cls(shape, drive_count, (*steps, draw_step(rng, shape, drive_count)))
            if candidate.is_fair():
                steps = list(candidate.steps)
        return cls(shape, drive_count, tuple(steps))

    def __str__(self):
        return f"{self.shape} {self.drive_count}: " + "; ".join(map(str, self.steps))

    def drives_of(self, *events):
        """Returns the drives that are subjects of these events."""
        return {subject for step in self.steps if step.event in events for subject in step.subjects} - {DATA}

    def is_fair(self):
        """Whether Hamster can be expected to cope.

        Every profile here tolerates one dead drive. An empty directory at a new path is how a drive is added, so a
        drive that moves must be mounted."""
        return len(self.drives_of("dead")) <= 1 and not self.drives_of("move") & self.drives_of(
            "late", "absent", "dead"
        )


def draw_step(rng, shape, drive_count):
    drives = range(1, drive_count + 1)
    some_drives = tuple(sorted(rng.sample(drives, rng.choice([1, rng.choice(drives), drive_count]))))
    some_disks = rng.choice([some_drives, some_drives, (DATA,), (DATA, *some_drives)])
    unnamed_drives = rng.choice([(), (), (rng.choice(drives),)])
    command = "recover" if shape == "single" else "readmit"

    # An event that is listed twice is twice as likely.
    event, subjects = rng.choice(
        [
            ("late", some_drives),
            ("late", some_drives),
            ("absent", some_disks),
            ("absent", some_disks),
            ("dead", (DATA,)),
            ("dead", (rng.choice(drives),)),
            ("clone", some_disks),
            ("rollback", some_disks),
            ("rollback", some_disks),
            ("move", some_drives),
            ("cores", (rng.choice(CORE_COUNTS),)),
            ("recover", unnamed_drives),
            (command, unnamed_drives),
            ("nothing", ()),
        ]
    )
    needs_start = event in ("late", "nothing")
    return Step(event, subjects, draw_sequels(rng) if needs_start or rng.random() < 0.6 else ())


def draw_sequels(rng):
    sequels = [rng.choice(["start", "write", "write"])]
    sequels += [sequel for sequel in ("linger", "kill", "undo") if rng.random() < 0.3]
    return tuple(sequels)
