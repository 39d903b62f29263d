"""What the tests of notifications and of replication share: a load that only adds versions, and faults."""

import contextlib
import json
import os
import random
import threading

from botocore.exceptions import BotoCoreError, ClientError

from support.nodes.lab import until


def root(node, attempts=6):
    """Returns a client with the root credential."""
    return node.boto3(retries={"total_max_attempts": attempts, "mode": "standard"}, read_timeout=40)


def versioned(s3, bucket, **settings):
    s3.create_bucket(Bucket=bucket, **settings)
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})


def history(s3, bucket):
    """Returns all versions and delete markers by key and id."""
    found = {}
    for page in s3.get_paginator("list_object_versions").paginate(Bucket=bucket):
        for entry in page.get("Versions", []) + page.get("DeleteMarkers", []):
            found[entry["Key"], entry["VersionId"]] = {
                name: entry.get(name) for name in ("ETag", "Size", "LastModified", "IsLatest")
            }
    return found


def rules(node):
    return node.status()["rules"]


def caught_up(node, seconds=90):
    """Waits until no rule has work left, or an error. Returns the rules."""
    names = [target["name"] for target in node.report("target", "list")["targets"]]

    def current():
        return [rule for name in names for rule in node.report("target", "show", name)["rules"]]

    def is_done():
        found = current()
        return all(rule["lag_ms"] is None and rule["state"] == "active" for rule in found) and [found]

    try:
        return until(is_done, seconds, "the rules to catch up")[0]
    except AssertionError as error:
        raise AssertionError(f"{error}: {json.dumps(current())} {node.checks()}") from None


def owner(lab):
    """Returns the node that works on the first rule."""

    def find():
        status = lab.running()[0].status()
        names = [
            member["name"]
            for member in status["members"]
            if status["rules"] and member["number"] == status["rules"][0]["node"]
        ]
        return next((node for node in lab.running() if node.name in names), None)

    return until(find, what="a node to claim the rule")


class Writers:
    """Clients that put and delete a few keys of a versioned bucket at all nodes. So the bucket's history is all that
    was committed."""

    def __init__(self, lab, bucket, sizes=(0, 100, 5000, 200_000)):
        self.lab, self.bucket, self.sizes = lab, bucket, sizes
        self.acknowledged = []

    @contextlib.contextmanager
    def running(self):
        stop = threading.Event()
        threads = [threading.Thread(target=self._write, args=(node.s3(), stop)) for node in self.lab.nodes]
        for thread in threads:
            thread.start()
        try:
            yield self
        finally:
            stop.set()
            for thread in threads:
                thread.join()

    def _write(self, s3, stop):
        while not stop.wait(0.03):
            name = {"Bucket": self.bucket, "Key": f"key {random.randrange(12)}"}
            with contextlib.suppress(BotoCoreError, ClientError):
                if random.random() < 0.2:
                    reply = s3.delete_object(**name)
                else:
                    reply = s3.put_object(**name, Body=os.urandom(random.choice(self.sizes)))
                self.acknowledged.append((name["Key"], reply["VersionId"]))

    def progress(self, count=30):
        goal = len(self.acknowledged) + count
        until(lambda: len(self.acknowledged) >= goal, 90, "further writes")

    def survive(self, stop_destination, start_destination, arrivals):
        """Kills the leader, the delivering node and the destination in turn. `arrivals` counts what the destination
        has."""
        for victim in (self.lab.leader, lambda: owner(self.lab)):
            self.progress()
            with self.lab.without(victim()):
                self.progress()
                before = arrivals()
                until(lambda: arrivals() > before, 60, "a delivery without the killed node")
        stop_destination()
        self.progress()
        self.lab.follower().shows(
            lambda status: any(check["name"] == "target_failing" for check in status["health"]["checks"])
        )
        with self.lab.without(owner(self.lab)):
            self.progress()
        start_destination()
        self.progress()


def overflow(s3, bucket):
    """Makes 1,500 changes, which is more than the smallest change log holds. Each adds a delete marker."""
    for batch in range(3):
        s3.delete_objects(
            Bucket=bucket, Delete={"Objects": [{"Key": f"marker {batch} {number}"} for number in range(500)]}
        )
