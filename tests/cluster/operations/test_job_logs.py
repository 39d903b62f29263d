"""Background jobs log the start and the end of real work once, and nothing while they are idle."""

import os
import re
import time
from concurrent.futures import ThreadPoolExecutor

from support.nodes.lab import BUCKET, until
from support.nodes.server import temp_dir


def logged_once(node, job):
    until(lambda: f"{job} finished" in node.log(), 120, job)
    assert [node.log().count(f"{job} {event}") for event in ("started", "finished")] == [1, 1]


def repair_events(node, core):
    return re.findall(rf"repair (started|finished) .*\bcore={core}\b", node.log())


def repaired_blobs(nodes):
    return sum(int(count) for node in nodes for count in re.findall(r"repair finished blobs=(\d+)", node.log()))


def test_repair_is_logged(lab):
    """Each core repairs its own partitions, and logs its own work."""
    lab.add().fill("k", 3, 1000)
    lab.add()
    until(lambda: repaired_blobs(lab.nodes) == 3, 120, "repair")
    for node in lab.nodes:
        for core in range(node.cores):
            assert repair_events(node, core) in ([], ["started", "finished"])
    assert "key rotation" not in lab.nodes[0].log()


def test_key_rotation_is_logged(lab):
    old, new = (temp_dir("keys") / "key" for _ in range(2))
    for path in (old, new):
        path.write_bytes(os.urandom(32))
    node = lab.add(serve_args=["--master-key-file", old, "--new-master-key-file", new])
    assert node.run_command("encrypt")[0] == 0
    node.fill("k", 3, 1000)
    assert node.run_command("rotate-key")[0] == 0

    # The job does not log "finished", because the drives' copies of the metadata may still need the old key.
    end = "no object needs the old master key any more"
    node.wait_logged(end)
    assert [node.log().count(line) for line in ("key rotation started", end)] == [1, 1]
    assert "repair started" not in node.log() and "orphan collection" not in node.log()


def test_orphan_collection_is_logged(lab):
    """A kill between the write of a blob and its commit leaves an orphan."""
    node = lab.add()
    s3 = node.s3()

    def write():
        while node.alive():
            s3.put_object(Bucket=BUCKET, Key=os.urandom(8).hex(), Body=b"x")

    def crash_and_restart():
        with ThreadPoolExecutor(10) as pool:
            for _ in range(10):
                pool.submit(write)
            time.sleep(0.5)
            node.kill()
        node.start()
        return "orphan collection finished" in node.log()

    until(crash_and_restart, 180, "an orphan")
    assert "inventory started" in node.log()
