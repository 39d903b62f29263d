"""Background jobs log the start and the end of real work once, and nothing while they are idle."""

import os
import time
from concurrent.futures import ThreadPoolExecutor

from support.lab import BUCKET, until
from support.server import temp_dir


def logged_once(nodes, job):
    node = until(lambda: next((node for node in nodes if f"{job} finished" in node.log()), None), 120, job)
    assert [node.log().count(f"{job} {event}") for event in ("started", "finished")] == [1, 1]


def test_repair_is_logged(lab):
    lab.add().fill("k", 3, 1000)
    lab.add()
    logged_once(lab.nodes, "repair")
    assert "key rotation" not in lab.nodes[0].log()


def test_key_rotation_is_logged(lab):
    old, new = (temp_dir("keys") / "key" for _ in range(2))
    for path in (old, new):
        path.write_bytes(os.urandom(32))
    node = lab.add(serve_args=["--master-key-file", old, "--new-master-key-file", new])
    assert node.verb("encrypt")[0] == 0
    node.fill("k", 3, 1000)
    assert node.verb("rotate-key")[0] == 0
    logged_once([node], "key rotation")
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
