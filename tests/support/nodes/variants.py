"""The configurations in which a test can be repeated."""

import dataclasses

import pytest


@dataclasses.dataclass(frozen=True)
class Variant:
    """`build` replaces the binary under test, `io` is the default of `--io`, and `denied` has features of
    faults/sandbox.py. They apply to every node. The other fields describe the cluster of the S3 tests."""

    build: str | None = None
    io: str | None = None
    denied: str = ""
    nodes: int = 3
    cores: int = 2
    encrypts: bool = False


VARIANTS = {
    "default": Variant(),
    "one_node": Variant(nodes=1),
    "four_cores": Variant(nodes=1, cores=4),
    "encrypted": Variant(encrypts=True),
    "sandbox": Variant(denied="io_uring,direct_io"),
    "own_executor": Variant(io="uring"),
    "release": Variant(build="release"),
    "dist": Variant(build="dist"),
}


def parametrize(metafunc, tiers):
    """Repeats a test for each variant that `tiers` names, in the tier that it gives."""
    parameters = []
    for name, tier in tiers.items():
        marks = [] if tier == "full" else [getattr(pytest.mark, tier)]
        if VARIANTS[name].build:
            marks.append(pytest.mark.serial)
        parameters.append(pytest.param(name, marks=marks))
    metafunc.parametrize("variant", parameters, indirect=True)
