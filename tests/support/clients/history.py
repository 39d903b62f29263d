"""Names the views of a bucket. Times are seconds since 1970."""

import time

from support.nodes.lab import BUCKET, until


def moment():
    """Waits for the next second, and returns it. Its view has all earlier changes, and no later one."""
    second = int(time.time()) + 1
    time.sleep(second + 0.05 - time.time())
    return second


def stamp(second):
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(second))


def view_of(second, bucket=BUCKET):
    return time.strftime(f"{bucket}--at-%Y%m%dt%H%M%Sz", time.gmtime(second))


def wait_for_rewind(node, bucket=BUCKET):
    """Returns the report of a bucket's latest rewind, once it has ended."""
    until(lambda: not node.report("history", bucket)["rewind"]["is_running"], 120, "the rewind")
    return node.report("history", bucket)["rewind"]
