"""A large bucket that is filled before the faults begin, so that repair, scrubs and restarts work on an aged store.

Most of its objects are small. Some are erasure-coded, and each of those has a copy that shares its blob. The bucket has
a history, and a quota that the objects fill exactly."""

import concurrent.futures
import contextlib
import random

from support.clients.access import new_key, statement
from support.clients.changes import root
from support.clients.history import moment, stamp, wait_for_rewind
from support.clients.session import Session
from support.clients.values import describe, value

from .client import Connections, Violation

BUCKET = "archive"
OBJECTS_PER_FOLDER = 1000
# Of this many objects, the first is large, and the second is its copy.
OBJECTS_PER_COPY = 1000
LARGE_BYTES = 300_000
# So many that the writes form large batches, which the nodes sync together.
CLIENTS_MAX = 160
OBJECTS_PER_CLIENT_MIN = 50
SAMPLED_OBJECTS = 200
DAMAGED_OBJECTS = 20


def folder_of(number):
    return f"{number // OBJECTS_PER_FOLDER:05}/"


def key_of(number):
    return f"{folder_of(number)}{number:09}"


def path_of(number):
    return f"/{BUCKET}/{key_of(number)}"


def is_copy(number):
    return number % OBJECTS_PER_COPY == 1


def body_of(number):
    if is_copy(number):
        return body_of(number - 1)
    is_large = number % OBJECTS_PER_COPY == 0
    return value(number, LARGE_BYTES if is_large else 24 + number % 500)


class Archive:
    """The objects are numbered from 0 to `objects` - 1, and their contents follow from their numbers."""

    def __init__(self, cluster, objects):
        self.cluster = cluster
        self.objects = objects
        node = cluster.nodes[0]
        root(node).create_bucket(Bucket=BUCKET)
        self.key = new_key(node, statement("GetObject PutObject DeleteObject", f"{BUCKET}/*"))

    def fill(self):
        nodes = self.cluster.nodes

        def put(connections, number):
            if is_copy(number):
                source = {"x-amz-copy-source": path_of(number - 1)}
                reply = connections.insist(nodes, "PUT", path_of(number), headers=source)
            else:
                reply = connections.insist(nodes, "PUT", path_of(number), body=body_of(number))
            if reply.status != 200:
                raise Violation(f"the write of {path_of(number)} got {reply}")

        self.for_each([number for number in range(self.objects) if not is_copy(number)], put)
        self.for_each([number for number in range(self.objects) if is_copy(number)], put)

        nodes[0].does("history", BUCKET, "--window", "30d")
        nodes[0].does("quota", BUCKET, "--objects", str(self.objects))

    def for_each(self, numbers, action):
        """Calls `action` with a client's connections and a number, in several threads."""
        clients = min(CLIENTS_MAX, 1 + len(numbers) // OBJECTS_PER_CLIENT_MIN)

        def run_client(first):
            connections = Connections(self.key)
            for number in numbers[first::clients]:
                action(connections, number)
            connections.close()

        with concurrent.futures.ThreadPoolExecutor(clients) as pool:
            list(pool.map(run_client, range(clients)))

    def verify(self, nodes, numbers):
        def read(connections, number):
            reply = connections.insist(nodes, "GET", path_of(number))
            if reply.body != body_of(number):
                raise Violation(f"a read of {path_of(number)} got {reply.status} with {describe(reply.body)}")

        self.for_each(numbers, read)

    def verify_sample(self, nodes):
        """Reads some objects of each kind."""
        copies = range(1, self.objects, OBJECTS_PER_COPY)
        numbers = random.choices(range(self.objects), k=SAMPLED_OBJECTS) + random.choices(copies, k=10)
        self.verify(nodes, numbers)

    def damage_and_rewind(self):
        """Deletes the first objects of a folder, among them both owners of a blob, and restores them by a rewind."""
        nodes = self.cluster.nodes
        first = random.randrange(0, self.objects - 1, OBJECTS_PER_FOLDER)
        numbers = range(first, min(first + DAMAGED_OBJECTS, self.objects))

        before = moment()
        self.for_each(numbers, lambda connections, number: connections.insist(nodes, "DELETE", path_of(number)))

        node = random.choice(nodes)
        node.does("rewind", BUCKET, "--to", stamp(before), "--prefix", folder_of(first), "--yes", "--detach")
        wait_for_rewind(node, BUCKET)
        self.verify(nodes, numbers)

    def check_quota(self):
        """The bucket's count must be exact, so its quota must refuse one more object."""
        counted = random.choice(self.cluster.nodes).report("quota", BUCKET)["objects"]
        if counted != self.objects:
            raise Violation(f"{BUCKET} has {self.objects} objects, but its usage counts {counted}")

        connections = Connections(self.key)
        reply = connections.insist(self.cluster.nodes, "PUT", f"/{BUCKET}/one-too-many", body=b"x")
        connections.close()
        if reply.code != "QuotaExceeded":
            raise Violation(f"a write beyond the quota got {reply}")

    def verify_all(self):
        """Lists the bucket, and reads every byte of it."""
        # boto3 would take minutes to parse the listing of a million objects.
        with contextlib.closing(Session(self.cluster.nodes[0])) as session:
            listed = session.list_keys(BUCKET)
        if listed != [key_of(number) for number in range(self.objects)]:
            raise Violation(f"the listing of {BUCKET} has {len(listed)} keys, and differs from what was written")

        self.verify(self.cluster.nodes, range(self.objects))
