"""Tortures a cluster of real nodes, and checks that it keeps its promises. Needs root, and about 3 GiB of disk for each
node.

The nodes have several cores and drives, and serve HTTPS. Clients with restricted keys store objects, encrypted and not,
and locked versions, which are replicated to a second site. Lifecycle rules expire some. Each round has these steps:

1. A fault (faults.py) strikes under load, while the operator runs a command (commands.py). The cluster must go on
   serving.
2. The fault is mended. Without a wait for repair, the test asks `status` what is tolerated, and takes that much away,
   at times for good. Every acknowledged byte must still be readable (ledger.py), and so must the views of earlier
   rounds (views.py).
3. The cluster must heal, the replica must equal its source, and the history of some contested keys must be strictly
   linearizable (registers.py).

Before the first round, a further bucket is filled with --objects objects (archive.py). Each round reads some of them,
deletes some, rewinds the deletion and checks the quota. At the end, every one is read.

A single node gets the faults of its machine and its disks. It must go on serving only through those of its drives.

After a warm-up the first node is never restarted, so that a leak shows (resources.py). The seed chooses the faults and
the commands, but cannot repeat their timing. Logs and the last history stay in target/torture."""

import argparse
import collections
import concurrent.futures
import contextlib
import itertools
import os
import random
import shutil
import signal
import time

from support.clients.changes import caught_up, history, root
from support.clients.traffic import DataSet, needed_bytes
from support.clients.values import value
from support.faults.disk import enter_mount_namespace
from support.faults.network import own_network
from support.nodes.builds import use_build
from support.nodes.lab import MIB, until
from support.nodes.server import target_dir
from torture import commands, faults, losses, resources
from torture.archive import Archive
from torture.client import Connections, Load, Violation
from torture.cluster import DEFAULT_MEMORY, EXPIRING, PLAIN, VAULT, Cluster
from torture.ledger import PlainLedger, VaultLedger
from torture.registers import Registers, build_checker
from torture.views import Views

CLIENT_PAUSE_SECONDS = 0.04
HEAL_SECONDS = 400
HISTORY_WINDOW = "15s"
# For a write, its read and its deletion, with all retries. One write that is caught by an election can take 35 seconds.
SERVE_SECONDS = 45
# Within this time a node has noticed that it cannot reach the leader.
LINK_NOTICE_SECONDS = 8


class Deck:
    """Draws each card once, in random order, before it repeats one. So a short run has many kinds."""

    def __init__(self, cards, rng):
        self.cards = cards
        self.rng = rng
        self.left = []

    def draw(self):
        if not self.left:
            self.left = self.rng.sample(self.cards, len(self.cards))
        return self.left.pop()


class Torture:
    def __init__(self, cluster, checker, options):
        self.cluster = cluster
        self.rng = random.Random(options.seed)
        self.began = time.monotonic()
        self.seconds = options.minutes * 60
        self.warm_up = options.warm_up
        self.witness = cluster.nodes[0]
        kinds = itertools.product([PlainLedger, VaultLedger], [False, True])
        self.ledgers = [kind(cluster, number, is_balanced) for number, (kind, is_balanced) in enumerate(kinds, 1)]
        self.registers = Registers(cluster, checker)
        self.load = Load([*self.ledgers, *self.registers.clients, *self.registers.late_readers], CLIENT_PAUSE_SECONDS)
        self.data_set = DataSet(self.witness)
        self.views = Views(cluster)
        self.archive = Archive(cluster, options.objects)
        self.heal_seconds = HEAL_SECONDS + cluster.extra_job_seconds
        self.is_single = len(cluster.nodes) == 1
        usual = faults.OF_A_SINGLE_NODE if self.is_single else faults.OF_A_CLUSTER
        self.faults = Deck(options.faults or usual, self.rng)
        self.commands = Deck(commands.DURING_FAULTS, self.rng)
        self.samples = []
        # The duration of each round that had a permanent loss, in seconds.
        self.rebuild_seconds = []
        self.counts = collections.Counter()
        self.probe_numbers = itertools.count(1)
        self.slowest_probe_seconds = 0

    def say(self, text):
        print(f"{time.strftime('%H:%M:%S', time.gmtime())} {time.monotonic() - self.began:5.0f} s  {text}", flush=True)

    def progress(self):
        return (time.monotonic() - self.began) / self.seconds

    def run(self, has_all_faults):
        """`has_all_faults` is false if --fault has chosen some. The steps that add other faults are then left out."""
        self.set_up_history_and_quotas()
        self.data_set.add(self.witness, "unencrypted")
        self.witness.does("encrypt")
        self.data_set.add(self.witness, "encrypted")
        self.say(f"store {self.archive.objects} objects")
        self.archive.fill()
        self.say("the clock of the run starts now")
        self.began = time.monotonic()

        self.run_round(faults.power_cut_of_all, spared=None)
        if has_all_faults:
            self.say("rotate the master key, with two rolling restarts")
            with self.load.running():
                commands.rotate_master_key(self.cluster)
        while self.progress() < self.warm_up:
            self.run_round(faults.power_cut_of_all if self.rng.random() < 0.2 else self.faults.draw(), spared=None)
        if has_all_faults:
            self.fill_caches()

        if self.is_single:
            self.faults = Deck([fault for fault in self.faults.cards if fault not in faults.RESTARTING], self.rng)
        while self.progress() < 1 or len(self.samples) < resources.LEAST_SAMPLES:
            self.run_round(self.faults.draw(), spared=self.witness)
            self.take_sample()
        if self.is_single:
            # This comes last, because the node then keeps its orphans for a day, which would look like a leak.
            self.run_round(faults.lost_system_disk, spared=None)

        self.say(f"read {self.archive.objects} objects")
        self.archive.verify_all()
        self.data_set.finish(self.witness)
        self.report_load()

        print(f"resources: {resources.check_flat(self.samples, self.archive.objects)}")
        nodes = "one node" if self.is_single else f"{len(self.cluster.nodes)} nodes"
        print(f"torture: {nodes} passed after {(time.monotonic() - self.began) / 60:.0f} minutes")

    def set_up_history_and_quotas(self):
        """The window is short, so that history keeps expiring. The quotas never refuse a write, but count each."""
        self.witness.does("history", PLAIN, "--window", HISTORY_WINDOW)
        for ledger in self.ledgers:
            self.witness.does("quota", f"{ledger.bucket}/{ledger.prefix}", "--bytes", "100GiB")

    def fill_caches(self):
        """Runs a round in which a scrub and a re-encoding pass all objects, after the witness's last restart.

        These jobs fill the caches and the pools of buffers. If they first ran between two samples, the step in the
        witness's memory would look like a leak."""
        self.run_round(faults.rotting_drive, spared=self.witness, command=commands.change_profile)

    def run_round(self, fault, spared, command=None):
        """`spared` is a node whose process must not end. Without a `command`, one is drawn."""
        began = time.monotonic()
        with self.load.running():
            time.sleep(2)
            self.strike(fault, command or self.commands.draw(), spared)
            time.sleep(self.rng.uniform(0, 3))

        # The clients are stopped while `status` is asked, because its promise covers only what is stored by then.
        loss = losses.choose(self.cluster, self.rng, spared, self.has_time_for_a_rebuild())
        self.inflict(loss)
        self.check_healed()

        self.counts["rounds"] += 1
        if loss.is_permanent:
            self.counts["permanent losses"] += 1
            self.rebuild_seconds.append(time.monotonic() - began)

    def has_time_for_a_rebuild(self):
        """Repairing a permanent loss in a large store takes as long as ten other rounds. Such rounds get at most half
        of the time, and none begins that would outlast the run."""
        elapsed = time.monotonic() - self.began
        longest = max(self.rebuild_seconds, default=0)
        return sum(self.rebuild_seconds) <= elapsed / 2 and elapsed + longest <= self.seconds

    def choose_victim(self, fault, spared, others):
        """Chooses the leader half of the time."""
        candidates = [node for node in self.cluster.nodes if node not in others]
        if fault in faults.RESTARTING and spared in candidates:
            candidates.remove(spared)
        victim = self.rng.choice(candidates)
        if self.rng.random() < 0.5 and (leader := self.cluster.leader()) in candidates:
            return leader
        return victim

    def strike(self, fault, command, spared):
        """Runs one fault and a command, or two faults if the cluster tolerates the loss of two nodes."""
        victims = {self.choose_victim(fault, spared, []): fault}
        may_have_two = fault is not faults.power_cut_of_all and self.witness.status()["data"]["tolerates"]["nodes"] >= 2
        # The second fault is mended first, and the scrub that mends rot needs all nodes.
        if (
            may_have_two
            and self.rng.random() < 0.5
            and (second := self.faults.draw()) not in (fault, faults.rotting_drive)
        ):
            victims[self.choose_victim(second, spared, victims)] = second
            command = commands.scrub
        leader = self.cluster.leader()
        names = [
            f"{each.__name__} at {node.name}{' (the leader)' * (node is leader)}" for node, each in victims.items()
        ]
        self.say(f"{' and '.join(names)}, with {command.__name__}")
        # The longer faults outlast the out delay.
        ends = time.monotonic() + self.rng.choice([4, 10, 15, 40])
        with contextlib.ExitStack() as active:
            link_ends = []
            for node, each in victims.items():
                node.begin_fault()
                if other_end := active.enter_context(each(self.cluster, node)):
                    other_end.begin_fault()
                    link_ends = [node, other_end]
                self.counts[each.__name__] += 1
            sound = [node for node in self.cluster.nodes if not node.has_fault()]
            if self.is_single and fault in faults.OF_DRIVES:
                sound = self.cluster.nodes
            finish_command = self.run_command(command, sound)
            if link_ends and len(victims) == 1:
                self.check_ends_of_link(link_ends)
            time.sleep(max(0, ends - time.monotonic()))
        for node in self.cluster.nodes:
            node.end_fault()
        self.check_processes()
        finish_command()

    def run_command(self, command, nodes):
        """Runs a command at one of the nodes, which must serve meanwhile. Returns the function that finishes it."""
        if not nodes:
            return lambda: command(self.cluster, self.witness)()
        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            first_probe = pool.submit(self.check_serves, nodes)
            finish = command(self.cluster, self.rng.choice(nodes))
            first_probe.result()
        self.check_serves(nodes)
        return finish

    def check_serves(self, nodes):
        """A small and a large object must be written and read, with retries, at these nodes."""
        connections = Connections(self.cluster.keys[PLAIN])
        for size in (100, MIB):
            began = time.monotonic()
            number = next(self.probe_numbers)
            path = f"/{PLAIN}/probe-{number}"
            body = value(number, size)
            written = connections.insist(nodes, "PUT", path, body=body)
            read = connections.insist(nodes, "GET", path)
            if written.status != 200 or read.body != body:
                raise Violation(f"a write got {written}, and its read {read}")
            connections.insist(nodes, "DELETE", path)
            self.note_probe(size, time.monotonic() - began)
        connections.close()

    def check_ends_of_link(self, nodes):
        """At most one end of a broken link is cut off from the leader. Each end that says that it is ready must
        serve."""
        time.sleep(LINK_NOTICE_SECONDS)
        for node in until(
            lambda: [node for node in nodes if node.is_ready()], SERVE_SECONDS, "one end of the link to be ready"
        ):
            self.check_serves([node])

    def note_probe(self, size, seconds):
        self.slowest_probe_seconds = max(self.slowest_probe_seconds, seconds)
        report = f"writing, reading and deleting {size} bytes took {seconds:.0f} s"
        if seconds > SERVE_SECONDS:
            raise Violation(f"{report} at nodes without a fault")
        if seconds > SERVE_SECONDS / 5:
            self.say(f"  {report}")

    def check_processes(self):
        for node in [*self.cluster.nodes, self.cluster.replica]:
            if not node.alive():
                raise Violation(f"{node.name} has exited with {node.process.returncode}:\n{node.log_tail(5)}")
            if "panicked at" in node.log():
                raise Violation(f"{node.name} has panicked: see {node.log_path}")

    def inflict(self, loss):
        """Takes away what `status` has promised to tolerate, and reads everything back."""
        self.say(f"  {loss.description}")
        self.counts[loss.kind] += 1
        with contextlib.ExitStack() as running:
            with loss.inflicted() as survivors:
                self.for_each_ledger(lambda ledger: ledger.verify(survivors))
                self.data_set.check(self.rng.choice(survivors))
                self.views.verify(survivors)
                self.archive.verify_sample(survivors)
                running.enter_context(self.load.running())
                time.sleep(2)

    def for_each_ledger(self, action):
        with concurrent.futures.ThreadPoolExecutor(len(self.ledgers)) as pool:
            list(pool.map(action, self.ledgers))

    def check_healed(self):
        cluster = self.cluster
        self.check_processes()
        for node in cluster.nodes:
            self.check_serves([node])
        self.registers.finish_round()
        self.for_each_ledger(lambda ledger: ledger.audit(cluster.nodes))
        cluster.apply_lifecycle_rules(self.witness)
        s3 = root(self.witness)
        until(
            lambda: not s3.list_objects_v2(Bucket=PLAIN, Prefix=EXPIRING)["KeyCount"],
            self.heal_seconds,
            "objects to expire",
        )
        self.check_replica()
        self.views.add()
        self.archive.damage_and_rewind()
        self.archive.check_quota()
        self.check_usage()
        cluster.healed(self.heal_seconds)

    def check_usage(self):
        """The usage that a folder's quota counts must equal the folder's listing. No client may be running."""
        s3 = root(self.witness)
        for ledger in self.ledgers:
            if ledger.bucket != PLAIN:
                continue

            def is_exact(prefix=ledger.prefix):
                listed = s3.list_objects_v2(Bucket=PLAIN, Prefix=prefix)["KeyCount"]
                uploads = s3.list_multipart_uploads(Bucket=PLAIN, Prefix=prefix).get("Uploads", [])
                return self.witness.report("quota", f"{PLAIN}/{prefix}")["objects"] == listed + len(uploads)

            # An unanswered write may still take effect between the listing and the report.
            until(is_exact, SERVE_SECONDS, f"the usage of {ledger.prefix} to equal its listing")

    def check_replica(self):
        replica = self.cluster.replica
        caught_up(self.witness, self.heal_seconds)
        originals = history(root(self.witness), VAULT)
        copies = history(root(replica), VAULT)
        differing = [name for name in originals.keys() | copies.keys() if originals.get(name) != copies.get(name)]
        if differing:
            name = differing[0]
            raise Violation(
                f"the replica differs in {len(differing)} versions. "
                f"{name} is {originals.get(name)} here, {copies.get(name)} there"
            )
        connections = Connections(replica)
        for ledger in self.ledgers:
            if ledger.bucket == VAULT:
                ledger.verify([replica], connections)
        connections.close()

    def take_sample(self):
        # The shards of a history would count as surplus. No client is writing, so this one must expire completely.
        until(lambda: self.witness.report("history", PLAIN)["bytes"] == 0, self.heal_seconds, "the history to expire")

        profile = self.witness.status()["data"]["profile"]
        needed = needed_bytes(self.witness, profile)
        sample = resources.take_sample(self.cluster, self.witness, needed, self.archive.objects)
        self.samples.append(sample)
        self.say("  " + ", ".join(f"{name} {number:.0f}" for name, number in vars(sample).items()))

    def report_load(self):
        requests = sum((client.connections.counts for client in self.load.clients), collections.Counter())
        acknowledged = sum(ledger.acknowledged_bytes for ledger in self.ledgers)
        verified = sum(ledger.verified_bytes for ledger in self.ledgers)
        print("events:    " + ", ".join(f"{count} {name}" for name, count in self.counts.most_common()))
        print("requests:  " + ", ".join(f"{count} {outcome}" for outcome, count in requests.most_common()))
        print(f"bytes:     {acknowledged // MIB} MiB acknowledged, {verified // MIB} MiB read back and compared")
        print(f"history:   {self.registers.checked} requests are strictly linearizable")
        print(f"service:   a write, its read and its deletion took at most {self.slowest_probe_seconds:.1f} s")


def fault_by_name(name):
    known = {fault.__name__: fault for fault in [*faults.RESTARTING, *faults.OTHERS]}
    if name not in known:
        raise argparse.ArgumentTypeError(f"there is no fault {name}: choose from {', '.join(known)}")
    return known[name]


def parse_options():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, choices=(1, 3, 6, 9), default=3)
    parser.add_argument("--cores", type=int, default=2, help="of each node")
    parser.add_argument("--drives", type=int, choices=range(2, 9), default=2, help="of each node")
    parser.add_argument("--memory", default=DEFAULT_MEMORY, help="the budget of each node")
    parser.add_argument("--minutes", type=float, default=30, help="without the time to store and to read --objects")
    parser.add_argument("--objects", type=int, default=2000, help="stored before the first fault; at least 2")
    parser.add_argument(
        "--warm-up", type=float, default=0.35, help="the fraction of the run in which every node may be restarted"
    )
    parser.add_argument("--seed", type=int, default=int.from_bytes(os.urandom(4), "big"))
    parser.add_argument(
        "--fault", dest="faults", action="append", type=fault_by_name, help="draw only this fault; repeatable"
    )
    options = parser.parse_args()
    if not 0 <= options.warm_up < 1:
        parser.error(f"--warm-up {options.warm_up:g} is not a fraction of the run: give at least 0 and less than 1")
    if options.objects < 2:
        parser.error(f"--objects {options.objects} is too few for an object and its copy: give at least 2")
    if options.nodes == 1 and options.drives < 4:
        parser.error("a single node needs --drives 4 or more, to write while one is faulty")
    return options


def save_statuses(cluster):
    for node in cluster.running():
        with contextlib.suppress(Exception):
            (cluster.evidence / f"{node.name}.status").write_text(
                node.run_command("status")[1] + node.run_command("jobs", "--all")[1]
            )


def torture(cluster, checker, options):
    try:
        cluster.set_up(options.nodes)
        Torture(cluster, checker, options).run(has_all_faults=not options.faults)
    except Exception:
        print(
            f"torture: FAILED at {time.strftime('%H:%M:%S', time.gmtime())}; the logs are in {cluster.evidence}",
            flush=True,
        )
        save_statuses(cluster)
        raise
    finally:
        cluster.close()


def main():
    options = parse_options()
    if os.geteuid() != 0:
        raise SystemExit("the torture test mounts file systems and creates networks: run it as root")
    use_build("checked")
    checker = build_checker()
    # The handlers that thaw and unmount the disks must also run after SIGTERM.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    print(f"torture: --nodes {options.nodes} --minutes {options.minutes:g} --seed {options.seed}", flush=True)
    random.seed(options.seed)
    evidence = target_dir() / "torture" / f"{options.nodes}-nodes-seed-{options.seed}"
    shutil.rmtree(evidence, ignore_errors=True)
    evidence.mkdir(parents=True)
    enter_mount_namespace()
    with own_network():
        cluster = Cluster(evidence, options.cores, options.drives, options.memory, options.objects)
        torture(cluster, checker, options)


if __name__ == "__main__":
    main()
