"""Whatever mistakes an operator makes, the right disks and Hamster's advice bring back every acknowledged object.

support/mistakes/sequence.py describes the sequences, and trial.py what is checked after each. Two variables change
what `test_a_fresh_sequence_loses_nothing` runs:

    HAMSTER_MISTAKES_COUNT=200                                   this many sequences from fresh seeds
    HAMSTER_MISTAKES='single 2: dead data; late 1 2 write kill'  this sequence, or that of a seed
"""

import os
import random

import pytest

from support.mistakes.sequence import Sequence
from support.mistakes.trial import Trial

REPLAYED = os.environ.get("HAMSTER_MISTAKES")
FRESH_COUNT = 1 if REPLAYED else int(os.environ.get("HAMSTER_MISTAKES_COUNT", 30))
FIXED_SEEDS = [1, 2, 3]
# Each of these has lost objects or shards.
REGRESSIONS = {
    "late_mount_after_a_recovery": "single 2: dead data; cores 4; recover; late 1 2 start",
    "late_mount_after_a_readmission": "member 2: dead data; cores 4; readmit; late 1 2 start",
    "new_system_disk_and_a_dead_drive": "single 4: dead data; dead 1",
    "restoration_from_old_clones": "single 2: dead data; rollback 1 2 start",
    "writes_on_old_clones": "single 2: dead data; rollback 1 2 write",
    "recovery_from_old_clones": "single 3: dead data; rollback 1 2; recover write",
    "late_drives_with_newer_metadata": "single 2: absent data write undo; late 1 2 write",
}


def survives(lab, sequence, origin):
    print(f"{origin}: {sequence}")
    try:
        Trial(lab, sequence).run()
    except Exception as error:
        replay = f"HAMSTER_MISTAKES='{sequence}' tests/run tests/cluster/recovery/test_mistakes.py -k fresh"
        raise AssertionError(f"{origin} has failed: {error}\nTo replay it, run: {replay}") from error


@pytest.mark.ci
@pytest.mark.parametrize("name", REGRESSIONS)
def test_a_sequence_that_once_lost_data_loses_nothing(lab, name):
    survives(lab, Sequence.parse(REGRESSIONS[name]), name)


@pytest.mark.ci
@pytest.mark.parametrize("seed", FIXED_SEEDS)
def test_a_fixed_sequence_loses_nothing(lab, seed):
    survives(lab, Sequence.draw(seed), f"seed {seed}")


@pytest.mark.parametrize("number", range(FRESH_COUNT))
def test_a_fresh_sequence_loses_nothing(lab, number):
    if REPLAYED and not REPLAYED.isdigit():
        survives(lab, Sequence.parse(REPLAYED), "the given sequence")
    else:
        seed = int(REPLAYED or random.SystemRandom().randrange(1 << 32))
        survives(lab, Sequence.draw(seed), f"seed {seed}")
