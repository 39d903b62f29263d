"""Counts what nodes do during a workload: with the kernel's tracepoints, through /proc, and under callgrind."""

import collections
import json
import pathlib
import re
import subprocess
import sys
import tempfile

from support.clients.generator import command_for, load

# The tracepoints that add up to each count.
TRACEPOINTS = {
    "system calls": ["raw_syscalls:sys_enter"],
    "syncs": ["syscalls:sys_enter_fdatasync", "syscalls:sys_enter_fsync"],
    "thread sleeps": ["sched:sched_switch"],
    "file opens": ["syscalls:sys_enter_open*"],
    "sends": ["syscalls:sys_enter_sendto", "syscalls:sys_enter_sendmsg"],
}
# A thread that is only preempted does not sleep.
FILTERS = {"sched:sched_switch": "prev_state & 3"}
ATTACH_ATTEMPTS = 5
ALLOCATORS = re.compile(r"mi_(malloc|zalloc|realloc)_aligned")
# Valgrind has no SHA-NI, so hashing takes many more instructions there than on a server.
HASHING = re.compile(r"sha2|sha256|md5|crc", re.IGNORECASE)
# Timers run these functions, so their share of a request depends on the speed of the machine. None may call another, because
# callgrind would count again inside the inner one.
PERIODIC_FUNCTIONS = (
    "hamster::node::stats::core_stats",
    "hamster::admin::Admin::monitor_cluster::{{closure}}",
    "hamster::jobs::start::{{closure}}",
)


def bytes_written(nodes):
    return sum(node.disk_bytes()[1] for node in nodes)


def kernel_counts(nodes, client, operation, **flags):
    """Runs a workload as `client`. Returns the counts of TRACEPOINTS and the bytes written, per request, over all `nodes`."""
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
    return {name: total / report["requests"] for name, total in totals.items()}


def read_calls(node, thread_name):
    """Returns the number of read system calls that a thread has made."""
    for task in pathlib.Path(f"/proc/{node.pid}/task").iterdir():
        if (task / "comm").read_text().strip() == thread_name:
            return int(re.search(r"syscr: (\d+)", (task / "io").read_text())[1])
    raise LookupError(f"the node has no thread named {thread_name}")


def executions_by_function(profile):
    """Returns how often each instruction in a profile of callgrind ran, as {function: {address: count}}."""
    executions = collections.defaultdict(collections.Counter)
    function = None
    lines = iter(profile.splitlines())
    for line in lines:
        if line.startswith("fn="):
            function = line.removeprefix("fn=")
        elif line.startswith("calls="):
            # The next line is the cost of the callee.
            next(lines)
        elif cost := re.fullmatch(r"(0x[0-9a-f]+) (\d+)", line):
            executions[function][int(cost[1], 16)] += int(cost[2])
    return executions


class Callgrind:
    """Restarts a node under callgrind, which counts instructions also where the CPU's counters are not available."""

    def __init__(self, node):
        self.node = node
        self.output = node.data_dir.parent / "callgrind.out"
        self.dumps = 0
        symbols = subprocess.check_output(["nm", "--demangle", "--just-symbols", f"/proc/{node.pid}/exe"], text=True).splitlines()
        for function in PERIODIC_FUNCTIONS:
            if function not in symbols:
                print(f"warning: the counts include {function}, which has been renamed or inlined", file=sys.stderr)
        exclusions = [f"--toggle-collect={function}" for function in PERIODIC_FUNCTIONS]
        command = ["valgrind", "--tool=callgrind", "--fair-sched=yes", "--compress-strings=no", "--max-threads=2000",
                   "--dump-instr=yes", "--dump-line=no", "--compress-pos=no", *exclusions, "--collect-atstart=yes",
                   "--instr-atstart=no", f"--callgrind-out-file={self.output}", *node.command()]
        assert node.stop() == 0
        node.command = lambda: command
        node.start(timeout=600)
        # An instrumented start of many cores is so slow that the node takes its drives for hung.
        self.control("instrumentation on")

    def control(self, command):
        subprocess.run(["vgdb", f"--pid={self.node.pid}", command], check=True, capture_output=True, timeout=120)

    def counts(self, operation, **flags):
        """Runs a workload. Returns the allocations and the instructions per request, without the kernel, hashing and
        `PERIODIC_FUNCTIONS`."""
        self.control("zero")
        requests = load(self.node.user, operation, **flags)["requests"]
        self.control("dump")
        self.dumps += 1
        profile = pathlib.Path(f"{self.output}.{self.dumps}").read_text()
        allocations = 0
        instructions = 0
        for function, executions in executions_by_function(profile).items():
            if ALLOCATORS.fullmatch(function):
                # Callgrind counts calls also in excluded functions, so this counts the allocator's first instruction.
                allocations += executions[min(executions)]
            if not HASHING.search(function):
                instructions += executions.total()
        assert allocations, "the profile names no allocator: the binary must have its symbols"
        return {"allocations": allocations / requests, "instructions": instructions / requests}
