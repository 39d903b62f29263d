"""Counts what nodes do during a workload, with the kernel's tracepoints and through /proc."""

import contextlib
import io
import json
import pathlib
import re
import subprocess
import tempfile
import time

from support.clients.generator import command_for, relay
from support.nodes.lab import MIB, Lab

# The tracepoints that add up to each count.
TRACEPOINTS = {
    "system calls": ["raw_syscalls:sys_enter"],
    "syncs": [
        "syscalls:sys_enter_fdatasync",
        "syscalls:sys_enter_fsync",
        "io_uring:io_uring_submit_req",
        "iomap:iomap_dio_rw_begin",
    ],
    "thread sleeps": ["sched:sched_switch"],
    "file opens": ["syscalls:sys_enter_open*"],
    "sends": ["syscalls:sys_enter_sendto", "syscalls:sys_enter_sendmsg"],
}
FILTERS = {
    # A thread that is only preempted does not sleep.
    "sched:sched_switch": "prev_state & 3",
    # IORING_OP_FSYNC
    "io_uring:io_uring_submit_req": "opcode == 3",
    # A direct write with RWF_DSYNC
    "iomap:iomap_dio_rw_begin": "ki_flags & 2",
}
ATTACH_ATTEMPTS = 5


def bytes_written(nodes):
    return sum(node.disk_bytes()[1] for node in nodes)


def table_bytes_written(node):
    """Returns the bytes that the flushes and merges of the node's metadata store have written since its startup."""
    total = 0
    for task in pathlib.Path(f"/proc/{node.pid}/task").iterdir():
        with contextlib.suppress(OSError):
            if (task / "comm").read_text().strip() in ("store-flush", "store-compact"):
                total += int(re.search(r"^write_bytes: (\d+)", (task / "io").read_text(), re.M)[1])
    return total


def kernel_counts(nodes, client, operation, **flags):
    """Runs a workload as `client`. Returns the counts of TRACEPOINTS and the bytes written, over all `nodes`, and the
    seconds that the workload took. Each figure is per request."""
    command = ["perf", "stat", "--field-separator=,", "--pid", ",".join(str(node.pid) for node in nodes)]
    for events in TRACEPOINTS.values():
        for event in events:
            command += ["--event", event]
            if event in FILTERS:
                command += ["--filter", FILTERS[event]]
    with tempfile.NamedTemporaryFile("r") as output:
        command += ["--output", output.name, "--", *command_for(client, operation, **flags)]
        for _ in range(ATTACH_ATTEMPTS):
            written_before = bytes_written(nodes)
            done = subprocess.run(command, env=client.client_env(), capture_output=True, text=True)
            # If an idle thread exits while perf attaches, perf gives up before it starts the workload.
            if done.stdout or "No such process" not in done.stderr:
                break
        rows = [line.split(",") for line in output if line[0].isdigit()]
    assert rows, f"perf has counted nothing; it needs root, and a kernel with tracepoints: {done.stderr}"
    report = json.loads(done.stdout)
    assert not report["errors"], f"requests have failed: {report['errors']}"
    totals = {}
    for name, events in TRACEPOINTS.items():
        prefixes = tuple(event.rstrip("*") for event in events)
        totals[name] = sum(int(count) for count, _unit, event, *_ in rows if event.startswith(prefixes))
    totals["bytes written"] = bytes_written(nodes) - written_before
    totals["seconds"] = report["seconds"]
    return {name: total / report["requests"] for name, total in totals.items()}


def read_calls(node, thread_name):
    """Returns the number of read system calls that a thread has made."""
    for task in pathlib.Path(f"/proc/{node.pid}/task").iterdir():
        if (task / "comm").read_text().strip() == thread_name:
            return int(re.search(r"syscr: (\d+)", (task / "io").read_text())[1])
    raise LookupError(f"the node has no thread named {thread_name}")


@contextlib.contextmanager
def cluster(nodes, round_trip_ms=None, **shape):
    """Yields the nodes of a new cluster. The last one is a follower, if there are several."""
    lab = Lab(**shape)
    try:
        for _ in range(nodes):
            node = lab.node()
            if round_trip_ms:
                node.serve_args += ["--advertise", f"{node.host}:{relay(node.host, node.cluster_port, round_trip_ms)}"]
            node.start(timeout=300)
        lab.settle()
        leader = lab.leader()
        leader.set_up()
        yield [leader, *(node for node in lab.nodes if node is not leader)]
    except Exception:
        lab.close()
        raise
    with contextlib.redirect_stdout(io.StringIO()):
        lab.close()


def wait_until_quiet(nodes):
    """Waits until the nodes have prepared their next segments."""
    for _ in range(300):
        before = bytes_written(nodes)
        time.sleep(1)
        if bytes_written(nodes) - before < MIB:
            return
    raise TimeoutError("the nodes keep writing without any requests")
