"""Divides the instructions in callgrind's profiles among the stages of a request.

A function that belongs to a stage keeps its own cost. Any other function, such as memcpy, the allocator or a map,
passes its cost on to its callers, in proportion to the cost of their calls."""

import collections
import functools
import re

from support.nodes.callgrind import HASHING, Profile

# The first pattern that matches the name of a function decides its stage.
STAGES = {
    "hashing": HASHING.pattern,
    "clocks and timers": r"io::time::Instant|os::(now|unix_ms)|native::(sleep|timer)",
    "drive threads": r"host::(thread_pool|direct_file|descriptor)|native::file",
    "links": r"transport::link|host::tls|shard::(client|server)|^<?hamster(_node)?::cluster",
    "executor and mesh": r"^<?(glommio|engine::(io::(native|glommio|mailbox)|transport::mesh))",
    "signature": r"^<?s3::auth",
    "rights and admission": r"^<?s3::(iam|pipeline::authorise|service)",
    "HTTP": r"^<?(s3::(http|conn::(wire|reply|body)|server|route|operation)|httparse)",
    "handler": r"^<?s3::",
    "metadata store": r"^<?(lsm_tree|raft::state::kv)",
    "prefetch and readers": r"^<?raft::(consensus::(prefetch|reader_pool)|state::(read|catalog::list))",
    "apply": r"^<?raft::(state::.*(apply|census)|consensus::applier)",
    "Raft": r"^<?(openraft|raft::consensus)",
    "row cache and commit": r"^<?raft::metadata",
    "blobs and segments": r"^<?engine::(blob|shard|segment|placement|drives|format|frame|budget|hash)",
    "background": r"^<?hamster(_node|_client)?::",
}
OTHER = "other"
# Recursion would pass a cost around for ever, so what is left after this many callers counts as OTHER.
DEPTH_MAX = 40


@functools.cache
def stage_of(function):
    for stage, pattern in STAGES.items():
        if re.search(pattern, function):
            return stage
    return None


def charge(profile):
    """Returns the instructions of each function that keeps its cost, including those that were passed on to it."""
    kept = collections.Counter()
    moving = profile.own_cost
    for _ in range(DEPTH_MAX):
        passed = collections.Counter()
        for function, cost in moving.items():
            callers = profile.cost_by_caller[function]
            cost_of_calls = callers.total()
            if stage_of(function) or cost_of_calls == 0:
                kept[function] += cost
                continue
            for caller, cost_of_caller in callers.items():
                passed[caller] += cost * cost_of_caller / cost_of_calls
        moving = passed
    return kept + moving


def divide(paths, requests):
    """Returns the instructions per request in these profiles, by stage and then by function."""
    stages = {stage: collections.Counter() for stage in [*STAGES, OTHER]}
    for path in paths:
        for function, cost in charge(Profile(path)).items():
            stages[stage_of(function) or OTHER][function] += cost / requests
    return stages


def print_table(rows):
    """Prints a line for each stage and a column for each row. `rows` has the result of `divide` for each name."""
    print(" " * 22 + "".join(f"{row:>12}" for row in rows))
    for stage in [*STAGES, OTHER]:
        print(f"{stage:22}" + "".join(f"{stages[stage].total():12,.0f}" for stages in rows.values()))


def print_functions(stages, count):
    """Prints the `count` most expensive functions of each stage."""
    for stage, functions in stages.items():
        for function, cost in functions.most_common(count):
            print(f"{stage:22}{cost:12,.0f}  {function}")
