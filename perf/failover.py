"""Measures request latency on two nodes while the third is unresponsive (partitioned, frozen or killed).

    perf/failover.py [--seconds 6] [--limit 2] [--events cut_off,leader_cut_off,leader_frozen,leader_killed]

Clients of the healthy nodes write, read, list, and fetch status and metrics, one request at a time. No request may
exceed the limit, even right after the fault. A 503 is allowed, since SDKs retry it, but boto3 with its standard retries
must never fail. Needs root.
"""

import argparse
import pathlib
import subprocess
import sys
import threading
import time


from support.clients.failover import RETRYABLE
from support.faults.network import NetworkLab, NetworkMember, enter_network
from support.nodes.server import binary
from support.clients.session import Session

# For each event, the functions that inject the fault and undo it.
EVENTS = {
    "cut_off": (NetworkMember.cut, NetworkMember.heal),
    "leader_cut_off": (NetworkMember.cut, NetworkMember.heal),
    "leader_frozen": (NetworkMember.freeze, NetworkMember.thaw),
    "leader_killed": (NetworkMember.kill, NetworkMember.start),
}


KEY = "always-there"
CLIENTS = {}

def boto3_put_and_get(node, bucket):
    if node.name not in CLIENTS:
        CLIENTS[node.name] = node.user.boto3(retries={"mode": "standard"})
    client = CLIENTS[node.name]
    client.put_object(Bucket=bucket, Key=f"{node.name}-boto3", Body=b"x" * 4096)
    return client.get_object(Bucket=bucket, Key=f"{node.name}-boto3")["ResponseMetadata"]["HTTPStatusCode"]


# The client and operator requests to measure. Each returns an HTTP status.
OPERATIONS = {
    "PUT 4 KiB": lambda session, node, bucket: session.put(bucket, f"{node.name}-small", b"x" * 4096).status,
    "PUT 3 MiB": lambda session, node, bucket: session.put(bucket, f"{node.name}-large", b"x" * (3 << 20)).status,
    "GET": lambda session, _, bucket: session.get(bucket, KEY).status,
    "list": lambda session, _, bucket: session.request("GET", f"/{bucket}", [("list-type", "2")]).status,
    "metrics": lambda _, node, __: node.admin("/metrics")[0],
    "boto3": lambda _, node, bucket: boto3_put_and_get(node, bucket),
    "status": lambda _, node, __: node.cli("status", "--data-dir", node.data_dir) and 200,
}


class Client(threading.Thread):
    """Repeats one operation until `stop` is set."""

    def __init__(self, node, bucket, name, stop):
        super().__init__(daemon=True)
        self.node, self.bucket, self.name, self.stop_event = node, bucket, name, stop
        self.slowest, self.refused, self.wrong = 0, 0, None

    def run(self):
        session = Session(self.node.user)
        while not self.stop_event.is_set() and self.wrong is None:
            began = time.monotonic()
            try:
                status = OPERATIONS[self.name](session, self.node, self.bucket)
            except Exception as error:  # Any exception counts as a failed operation.
                self.wrong = error
                return
            self.slowest = max(self.slowest, time.monotonic() - began)
            self.refused += status in RETRYABLE
            self.wrong = None if status == 200 or status in RETRYABLE else status
            time.sleep(0.02)


def can_stop(node):
    """Returns the exit code and output of `hamster can-stop`."""
    command = [binary(), "can-stop", "--data-dir", node.data_dir]
    done = subprocess.run(command, env=node.env(), capture_output=True, text=True, timeout=60)
    return done.returncode, done.stdout.strip()


def wait_until(what, holds, seconds):
    began = time.monotonic()
    while not holds():
        assert time.monotonic() - began < seconds, f"{what}: not within {seconds} s"
        time.sleep(0.1)


def idle(lab):
    """Checks that an idle cluster also detects a node that is down."""
    *others, victim = lab.nodes
    wait_until("YES everywhere", lambda: all(can_stop(node)[0] == 0 for node in lab.nodes), 60)
    victim.kill()
    for node in others:
        rows = lambda: node.cli("status", "--data-dir", node.data_dir).splitlines()  # noqa: E731
        wait_until(f"down at {node.name}", lambda: any(victim.name in row and " down " in row for row in rows()), 5)
        assert can_stop(node) == (1, f"NO: {node.name} cannot be stopped safely: {victim.name} is down"), can_stop(node)
    victim.start()
    wait_until("YES again", lambda: all(can_stop(node)[0] == 0 for node in lab.nodes), 60)
    print("           idle: a node that is killed is down in every status within 5 s, and no other can stop", flush=True)


def main():
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--seconds", type=float, default=6)
    options.add_argument("--limit", type=float, default=2)
    options.add_argument("--events", default=",".join(EVENTS))
    args = options.parse_args()
    enter_network()
    lab = NetworkLab()
    lab.cluster(3)
    failures = []
    Session(lab.nodes[0].user).put(lab.bucket, KEY, b"x" * 4096)
    idle(lab)
    for event in args.events.split(","):
        leader = lab.leader()
        victim = leader if event.startswith("leader") else next(node for node in lab.nodes if node is not leader)
        others = [node for node in lab.nodes if node is not victim]
        stop = threading.Event()
        clients = [Client(node, lab.bucket, name, stop) for node in others for name in OPERATIONS]
        for client in clients:
            client.start()
        time.sleep(1)
        silence, wake = EVENTS[event]
        silence(victim)
        time.sleep(args.seconds)
        stop.set()
        for client in clients:
            client.join()
            # boto3 is exempt from the limit, since it backs off before it retries.
            if client.wrong is not None or client.slowest > args.limit and client.name != "boto3":
                failures.append(f"{event}: {client.name}: {client.slowest:.1f} s, {client.wrong!r}")
        slowest = {name: max(client.slowest for client in clients if client.name == name) for name in OPERATIONS}
        refused = sum(client.refused for client in clients)
        took = ", ".join(f"{name} {seconds:.2f} s" for name, seconds in slowest.items())
        print(f"{event:>15}: at most {took}; {refused} refused with 503", flush=True)
        wake(victim)
        lab.healed(300)
    for node in lab.nodes:
        node.stop()
    if failures:
        raise SystemExit("\n".join(["silence: too slow, or wrong:", *failures]))
    print("silence: passed")


if __name__ == "__main__":
    main()
