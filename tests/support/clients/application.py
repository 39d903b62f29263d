"""An application that keeps using S3 while its servers are changed. It is boto3 with its default retries and timeouts,
so whatever fails here would have failed for a user."""

import collections
import contextlib
import itertools
import os
import random
import threading
import time

import boto3
import pytest
from botocore.config import Config

from support.nodes.lab import until
from support.nodes.server import ACCESS_KEY, REGION, SECRET_KEY

BUCKET = "application"
# Objects that stay in the metadata, small ones, and ones that are split into shards.
SIZES = (100, 100, 4_000, 200_000, 200_000, 2_000_000)
# These are written before anything fails, so a lost volume takes a shard of each of the larger ones.
FIRST_OBJECTS = 120
WORKERS = 4
# Each worker deletes its oldest objects beyond this number, and pauses between rounds, to spare a small machine.
OBJECTS_PER_WORKER = 30
PAUSE_SECONDS = 0.2


def default_client(endpoint, key=(ACCESS_KEY, SECRET_KEY)):
    """Returns a client whose retries the developer's own settings cannot change."""
    with pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            patch.delenv(name)
        patch.setenv("AWS_CONFIG_FILE", os.devnull)
        return boto3.Session(*key, region_name=REGION).client("s3", endpoint_url=endpoint, config=Config(proxies={}))


def close_connection(request, **_):
    request.headers["Connection"] = "close"


def content(key):
    """A key ends with the size of its object."""
    return random.Random(key).randbytes(int(key.rpartition("-")[2]))


class Application:
    """Writes, reads and deletes objects through the endpoints inside a `with` statement. At its end, no request may
    have failed, and every object must have its bytes.

    Half of the workers keep their connections, and so notice a server that closes them badly. The others connect for
    each request, and so notice an address that refuses. `retried` counts the failed attempts by their cause."""

    def __init__(self, *endpoints, key=(ACCESS_KEY, SECRET_KEY)):
        self.endpoints = list(endpoints)
        self.clients = [{url: self._client(url, key, number) for url in endpoints} for number in range(WORKERS)]
        self.checkers = {url: default_client(url, key) for url in endpoints}
        self.first_keys = [f"first-{number}-{SIZES[number % len(SIZES)]}" for number in range(FIRST_OBJECTS)]
        self.own_keys = [collections.deque() for _ in range(WORKERS)]
        self.failures = []
        self.retried = collections.Counter()
        self.rounds = [0] * WORKERS
        # A worker holds its lock for a whole round.
        self.locks = [threading.Lock() for _ in range(WORKERS)]
        self.stopping = threading.Event()
        self.threads = [threading.Thread(target=self._work, args=[number], daemon=True) for number in range(WORKERS)]

    def __enter__(self):
        s3 = self.checkers[self.endpoints[0]]
        s3.create_bucket(Bucket=BUCKET)
        for key in self.first_keys:
            s3.put_object(Bucket=BUCKET, Key=key, Body=content(key))

        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, kind, error, trace):
        try:
            if kind is None:
                self.wait_for_progress()
        finally:
            self.stopping.set()
            for thread in self.threads:
                thread.join()
            print(f"{sum(self.rounds)} rounds; failed attempts: {dict(self.retried)}", *self.failures[:50], sep="\n")

        if kind is None:
            assert not self.failures, f"{len(self.failures)} requests have failed, the first at {self.failures[0]}"
            self.check_objects()

    def wait_for_progress(self):
        """Waits until every worker has tried a few more rounds."""
        goals = [done + 3 for done in self.rounds]
        until(lambda: all(done >= goal for done, goal in zip(self.rounds, goals)), 300, "the application's requests")

    def check_objects(self):
        """Reads every object that exists. Meanwhile the workers wait, so that they delete none."""
        with self._paused():
            keys = [*self.first_keys, *itertools.chain(*self.own_keys)]
            errors = []
            for key in keys:
                with self._recording(errors, f"GET {key}"):
                    self._read(self.checkers[random.choice(self.endpoints)], key)
        assert not errors, f"{len(errors)} of {len(keys)} objects are unreadable, the first at {errors[0]}"

    @contextlib.contextmanager
    def avoiding(self, endpoint):
        """Takes an endpoint out of use, as a load balancer would. If it is the only one, the application waits."""
        self.wait_for_progress()
        with self._paused():
            self.endpoints.remove(endpoint)
        yield
        self.endpoints.append(endpoint)

    @contextlib.contextmanager
    def _paused(self):
        with contextlib.ExitStack() as stack:
            for lock in self.locks:
                stack.enter_context(lock)
            yield

    @contextlib.contextmanager
    def _recording(self, errors, request):
        try:
            yield
        except Exception as error:
            errors.append(f"{time.strftime('%T', time.gmtime())} {request}: {error!r}")

    def _client(self, endpoint, key, number):
        s3 = default_client(endpoint, key)
        s3.meta.events.register("response-received.s3", self._count_attempt)
        if number % 2:
            s3.meta.events.register("before-send.s3", close_connection)
        return s3

    def _count_attempt(self, exception, response_dict, **_):
        if exception:
            self.retried[type(exception).__name__] += 1
        elif response_dict["status_code"] >= 500:
            self.retried[response_dict["status_code"]] += 1

    def _work(self, number):
        while not self.stopping.wait(PAUSE_SECONDS):
            with self.locks[number]:
                if self.endpoints:
                    self._round(number, self.clients[number][random.choice(self.endpoints)])
                    self.rounds[number] += 1

    def _round(self, number, s3):
        keys = self.own_keys[number]
        key = f"worker-{number}-{self.rounds[number]}-{random.choice(SIZES)}"
        with self._recording(self.failures, f"PUT {key}"):
            s3.put_object(Bucket=BUCKET, Key=key, Body=content(key))
            keys.append(key)

        key = random.choice(random.choice([self.first_keys, keys or self.first_keys]))
        with self._recording(self.failures, f"GET {key}"):
            self._read(s3, key)

        if len(keys) > OBJECTS_PER_WORKER:
            key = keys.popleft()
            with self._recording(self.failures, f"DELETE {key}"):
                s3.delete_object(Bucket=BUCKET, Key=key)

    def _read(self, s3, key):
        if s3.get_object(Bucket=BUCKET, Key=key)["Body"].read() != content(key):
            raise ValueError("the object has other bytes than were written")
