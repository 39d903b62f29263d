"""One key cannot take the time, the memory or the disk of a node from the others. With -s, the tests show what they
measure."""

import contextlib
import re
import select
import socket
import statistics
import time

import pytest

from support.clients.access import outcome
from support.clients.hostile_tenant import (
    DATA,
    LONGEST_HEADERS,
    PATTERN,
    QUOTES,
    Flood,
    Form,
    HostileTenant,
    operation_rows,
)
from support.clients.session import Session
from support.nodes.lab import BUCKET, KIB, MIB, until

CORES = 2
MEMORY_BYTES = 256 * MIB
# The disk may hold the rows four times: in the store, in two checkpoints and in the log since the older one. The logs
# have a fixed size besides, which docs/how-to/hardware.md states.
DISK_FACTOR = 4
LOG_BYTES = 640 * MIB
# What a delete marker with the longest names is charged.
MARKER_BYTES = 256 + 3 * (63 + 1024)


def memory_bound(connections):
    """Returns the memory that docs/reference/configuration.md asks for a single node, in bytes."""
    budget = max(1.5 * MEMORY_BYTES, MEMORY_BYTES + 128 * MIB)
    return budget + connections * 23 * KIB + CORES * 40 * MIB + 16 * MIB


def allocated_bytes(node):
    total = 0
    for path in node.data_dir.rglob("*"):
        # Compaction deletes files meanwhile.
        with contextlib.suppress(FileNotFoundError):
            total += path.stat().st_blocks * 512
    return total


def beside(node, flood):
    """Writes, reads and lists with another key during a flood. Each request must succeed.

    Returns the median milliseconds of each kind of request, the flood's statuses, and the peak of the node's use of
    disk."""
    bystander = Session(node.user)
    requests = {
        "PUT": lambda: bystander.put(BUCKET, "bystander", b"x" * 100),
        "GET": lambda: bystander.get(BUCKET, "bystander"),
        "LIST": lambda: bystander.request("GET", f"/{BUCKET}"),
    }
    times_ms = {name: [] for name in requests}
    disk_bytes = 0

    with flood.running() as statuses, contextlib.closing(bystander):
        while not statuses.done():
            for name, request in requests.items():
                began = time.monotonic()
                reply = request()
                times_ms[name].append(1000 * (time.monotonic() - began))
                assert reply.status == 200, f"{name}: {reply}"

            disk_bytes = max(disk_bytes, allocated_bytes(node))
            time.sleep(0.05)

    medians_ms = {name: round(statistics.median(times), 1) for name, times in times_ms.items()}
    return medians_ms, statuses.result(), disk_bytes


def routed_operations(node):
    return set(re.findall(r'hamster_requests_total{.*operation="(\w+)"', node.admin("/metrics")[1]))


@pytest.mark.parametrize(
    "seconds, scale, connections",
    [pytest.param(6, 0.1, 64, marks=pytest.mark.ci, id="briefly"), pytest.param(60, 1, 256, id="for_a_minute")],
)
def test_a_key_that_sends_every_operation_in_its_most_expensive_form_harms_no_other(lab, seconds, scale, connections):
    node = lab.add(cores=CORES, drives=0, serve_args=["--memory", f"{MEMORY_BYTES // MIB}MiB"])
    quota_bytes = int(100 * scale + 64) * MIB
    node.does("quota", PATTERN, "--bytes", f"{quota_bytes // MIB}MiB", "--objects", "100000", "--buckets", "200")
    tenant = HostileTenant(node, scale)
    tenant.store()

    # A form that is refused early by mistake would cost nothing.
    forms = tenant.forms()
    replies = [tenant.raw.exchange(form.message, tenant.rows[form.operation].method) for form in forms]
    unexpected = [f"{form.operation}: {reply}" for form, reply in zip(forms, replies) if reply.status != form.status]
    assert not unexpected, "\n".join(unexpected)

    address = (node.host, node.s3_port)
    small_put = [Form("PutObject", tenant.message("PutObject", "mallory-0/small", body=b"x" * 100), 200)]
    ordinary_ms, _, _ = beside(node, Flood(address, connections, seconds / 4, small_put, small_put))

    # Copies and large objects come last, because most other writes are refused once those have used up the quota.
    copies = [form for form in forms if form.operation == "CopyObject"]
    large_put = tenant.form("PutObject", 200, f"{DATA}/filler", body=bytes(4 * MIB))
    repeated = [form for form in forms if form not in copies]
    focused = [form for form in repeated if form.status != 501] + copies + [large_put] * 8
    flood = Flood(address, connections, seconds, repeated, focused, tenant.final_forms(), tenant.unread_forms())
    hostile_ms, statuses, disk_bytes = beside(node, flood)

    memory_bytes = node.memory_bytes("VmHWM")
    print(f"median ms of the other key: {hostile_ms}, and {ordinary_ms} beside a flood of small PUTs")
    print(f"{statuses.total()} requests; memory {memory_bytes // MIB} MiB; disk {disk_bytes // MIB} MiB")

    assert [(operation, status) for operation, status in statuses if status == 500] == []
    assert memory_bytes <= memory_bound(2 * connections)
    assert disk_bytes <= DISK_FACTOR * quota_bytes + LOG_BYTES

    # The node's own count shows that no operation is missing, and that none was sent under a wrong name.
    operations = {row.operation for row in operation_rows()}
    sent = {form.operation for form in [*forms, *flood.final, *flood.unread]}
    assert sent == operations
    until(lambda: routed_operations(node) >= operations, 60, "the metrics of all operations")

    # The tenant can store no more than its quota.
    for _ in range(quota_bytes // (4 * MIB)):
        if (reply := tenant.raw.exchange(large_put.message)).status == 403:
            break
    assert reply.code == "QuotaExceeded"

    # The margin of docs/reference/quotas.md. The bound on the disk above includes the logs, and so would miss a small
    # breach.
    usage = node.report("quota", PATTERN)
    assert (
        usage["bytes"] + usage["upload_bytes"] + usage["metadata_bytes"]
        <= quota_bytes + MIB + MARKER_BYTES * usage["delete_markers"]
    )
    assert usage["objects"] + usage["uploads"] + usage["delete_markers"] <= 2 * usage["quota_objects"]
    assert usage["bytes"] + usage["upload_bytes"] <= quota_bytes


@pytest.mark.ci
def test_a_replica_finds_its_place_below_a_thousand_versions(lab):
    node = lab.add()
    tenant = HostileTenant(node, 1)
    s3 = tenant.key.boto3()
    s3.create_bucket(Bucket=DATA)
    s3.put_bucket_versioning(Bucket=DATA, VersioningConfiguration={"Status": "Enabled"})
    tenant.send([tenant.message("PutObject", f"{DATA}/deep")] * 1010)

    for number in (2, 1, 3):
        headers = {"x-amz-hamster-replica": f"modified=1&id={number:032x}"}
        tenant.send([tenant.message("DeleteObject", f"{DATA}/deep", headers=headers)])

    pages = s3.get_paginator("list_object_versions").paginate(Bucket=DATA)
    markers = [marker["VersionId"] for page in pages for marker in page.get("DeleteMarkers", [])]
    assert markers == [f"{number:032x}" for number in (3, 2, 1)]


@pytest.mark.ci
def test_versions_with_long_headers_are_listed_in_shorter_pages(lab):
    tenant = HostileTenant(lab.add(), 1)
    s3 = tenant.key.boto3()
    s3.create_bucket(Bucket=DATA)
    keys = [f"{number:03}" for number in range(300)]
    tenant.send([tenant.message("PutObject", f"{DATA}/{key}", headers=LONGEST_HEADERS) for key in keys])

    pages = list(s3.get_paginator("list_object_versions").paginate(Bucket=DATA))
    assert len(pages) > 1
    assert [version["Key"] for page in pages for version in page["Versions"]] == keys
    assert s3.list_objects_v2(Bucket=DATA)["KeyCount"] == len(keys)


@pytest.mark.ci
def test_listings_that_nobody_reads_leave_memory_for_those_of_another_key(lab):
    node = lab.add(cores=1)
    tenant = HostileTenant(node, 1)
    tenant.key.boto3().create_bucket(Bucket=DATA)
    tenant.send([tenant.message("PutObject", f"{DATA}/{number}{QUOTES}") for number in range(500)])

    with contextlib.ExitStack() as stack:
        # Each reply has 3 MB, and together they exceed the core's 96 MiB.
        wires = [stack.enter_context(tenant.raw.connect()) for _ in range(40)]
        for wire in wires:
            wire.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            wire.send(tenant.message("ListObjects", DATA))

        def answered():
            return len(select.select([wire.socket for wire in wires], [], [], 0)[0])

        # These listings queue for the same scanning threads, so the tenant's have had their turns in the end.
        until(answered)
        with contextlib.closing(Session(node.user)) as other:
            for _ in range(10):
                assert other.request("GET", f"/{DATA}").status == 200
        assert answered() <= 4


@pytest.mark.ci
def test_the_number_of_buckets_has_a_limit_that_can_be_tuned(lab):
    node = lab.add()
    s3 = node.s3()
    assert "bucket-limit 100000" in node.does("tune")

    assert "bucket-limit 2\n" in node.does("tune", "--bucket-limit", "2")
    s3.create_bucket(Bucket="second")
    assert outcome(s3.create_bucket, Bucket="third") == "TooManyBuckets"
    assert "tune --bucket-limit" in node.refuses("bucket", "create", "third")
    assert outcome(s3.create_bucket, Bucket="second") == "ok"

    s3.delete_bucket(Bucket="second")
    s3.create_bucket(Bucket="third")
    node.does("tune", "--bucket-limit", "default")
    s3.create_bucket(Bucket="fourth")
