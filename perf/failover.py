"""Measures request latency on two nodes while the third is partitioned, frozen or killed. Needs root.

Clients of the healthy nodes write, read, list, and fetch status and metrics, one request at a time."""

import argparse
import threading
import time

from support.clients.session import Session
from support.faults.network import NetworkLab, NetworkMember, own_network
from support.nodes.builds import use_dist_build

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
            self.refused += status == 503
            self.wrong = None if status == 200 or status == 503 else status
            time.sleep(0.02)


def main():
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--seconds", type=float, default=6)
    options.add_argument("--events", default=",".join(EVENTS))
    args = options.parse_args()
    use_dist_build()
    with own_network():
        measure(args)


def measure(args):
    lab = NetworkLab()
    lab.cluster(3)
    failures = []
    Session(lab.nodes[0].user).put(lab.bucket, KEY, b"x" * 4096)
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
            if client.wrong is not None:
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
        raise SystemExit("\n".join(["These requests have failed:", *failures]))


if __name__ == "__main__":
    main()
