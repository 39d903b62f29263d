"""Follows the guides to clients and applications, with the real programs."""

import json
import pathlib
import re
import venv

import pytest

from support.book import DOCS, Page
from support.clients import sdk
from support.clients.access import outcome
from support.nodes.lab import until
from support.nodes.server import target_dir
from support.programs import PACKAGING
from support.terminal import field
from support.tools import require

from reader import client

DJANGO_PROGRAM = """
import urllib.request
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage

name = default_storage.save("avatars/ann.png", ContentFile(b"a picture"))
assert default_storage.open(name).read() == urllib.request.urlopen(default_storage.url(name)).read() == b"a picture"
default_storage.delete(default_storage.save(name, ContentFile(b"another with the same name")))
"""


def keys_in(bucket):
    return [entry["Key"] for entry in client().list_objects_v2(Bucket=bucket).get("Contents", [])]


def test_each_client_stores_a_file_with_the_settings_of_the_guide(desk):
    require("rclone", "s3cmd")
    with Page("how-to/clients.md") as page:
        desk.serve(page)
        client().create_bucket(Bucket="photos")
        desk.administrator(page).run(
            "hamster key import app --access-key-id YOUR_KEY_ID --read photos --write photos", typed="YOUR_SECRET"
        )
        (desk.folder / "cat.jpg").write_bytes(b"a cat")
        # A terminal for each, so that none relies on the other's variables.
        for block in page.blocks("aws CLI"):
            assert " 5 cat.jpg" in desk.terminal(page).run(block)
        terminal = desk.terminal(page)
        for name, file in (("rclone", ".config/rclone/rclone.conf"), ("s3cmd", ".s3cfg")):
            terminal.save(file, *page.blocks(name, "ini"))
            assert "rclone/cat.jpg" in terminal.follow(name)
        terminal.save("upload.py", *page.blocks("Python with boto3", "python"))
        assert terminal.run("python3 upload.py") == "5\n"
        assert keys_in("photos") == ["boto3/cat.jpg", "cat.jpg", "rclone/cat.jpg", "s3cmd/cat.jpg"]
        (mc,) = page.blocks("mc")
    require("mc")
    assert "mc/cat.jpg" in terminal.run(mc)


@pytest.fixture(scope="module")
def python():
    """Returns a Python that has the applications. It is kept between runs."""
    place = target_dir().resolve() / "sdk" / "applications"
    if not (place / "bin" / "pip").exists():
        venv.create(place, with_pip=True)
    requirements = pathlib.Path(__file__).with_name("requirements.txt")
    sdk.build([place / "bin" / "pip", "install", "--quiet", "--disable-pip-version-check", "-r", requirements], place)
    return place / "bin" / "python"


def machine_of(desk, page, setup, prefix=()):
    """Runs a recipe's first block, and returns a terminal that knows only the key which it has created."""
    created = desk.administrator(page).run(setup)
    terminal = desk.terminal(page, prefix)
    terminal.replacements = {
        "YOUR_KEY_ID": field(created, "access key id"),
        "YOUR_SECRET": field(created, "secret access key"),
    }
    return terminal


def back_up_with_restic(desk, page):
    setup, back_up = page.blocks("Back up with restic")
    (policy,) = page.blocks("Back up with restic", "json")
    (desk.folder / "append-only.json").write_text(policy.text)
    terminal = machine_of(desk, page, setup)
    terminal.save("documents/letter.txt", "Dear Ann")
    terminal.run(back_up)
    assert (desk.folder / "restored" / "documents" / "letter.txt").read_text() == "Dear Ann"
    (snapshot,) = (key for key in keys_in("backups") if key.startswith("snapshots/"))
    assert (
        outcome(client(*terminal.replacements.values()).delete_object, Bucket="backups", Key=snapshot) == "AccessDenied"
    )

    terminal.save("documents/letter.txt", "Dear Bob")
    terminal.run("restic backup documents")
    pruner = desk.administrator(page).run("hamster key create pruner --read backups --write backups")
    terminal.run(
        f"AWS_ACCESS_KEY_ID={field(pruner, 'access key id')} "
        f"AWS_SECRET_ACCESS_KEY={field(pruner, 'secret access key')} "
        "restic forget --keep-last 1 --prune"
    )
    assert snapshot not in keys_in("backups")

    repository = keys_in("backups")
    desk.administrator(page).follow("Survive ransomware")
    assert keys_in("backups") == repository
    assert "no errors were found" in terminal.run("restic check --read-data")


def mount_with_s3fs(desk, page):
    setup, mount, unmount = page.blocks("Mount a bucket with s3fs-fuse")
    # s3fs leaves the terminal's process group. These namespaces end it and its mount even if the test fails.
    terminal = machine_of(desk, page, setup, ["unshare", "--mount", "--pid", "--fork", "--kill-child"])
    terminal.run(mount)
    until(lambda: client().get_object(Bucket="files", Key="todo.txt")["Body"].read() == b"buy seeds\n")
    assert terminal.run("mv files/todo.txt files/done.txt; cat files/done.txt") == "buy seeds\n"
    terminal.run(unmount)
    assert keys_in("files") == ["done.txt"]


def test_each_application_works_with_its_recipe(python, desk):
    require("restic", "s3fs", "fusermount", "unshare")
    with Page("how-to/applications.md") as page:
        desk.serve(page)
        back_up_with_restic(desk, page)
        mount_with_s3fs(desk, page)

        terminal = machine_of(desk, page, *page.blocks("Store Django's uploads"))
        terminal.save("settings.py", *page.blocks("Store Django's uploads", "python"))
        terminal.run(f"DJANGO_SETTINGS_MODULE=settings {python} -", typed=DJANGO_PROGRAM)
        assert keys_in("media") == ["avatars/ann.png"]

        terminal = machine_of(desk, page, *page.blocks("Read and write Parquet with PyArrow"))
        (program,) = page.blocks("Read and write Parquet with PyArrow", "python")
        assert terminal.check(program, terminal.run(f"{python} -", typed=terminal.text(program))) == "[20, 30]\n"


def test_each_load_tool_runs_without_a_failed_request(desk):
    require("warp", "s3-benchmark", "s3bench")
    with Page("how-to/load-testing.md") as page:
        desk.serve(page)
        administrator = desk.administrator(page)
        setup, variables = page.blocks("1. Create a bucket and a key")
        terminal = machine_of(desk, page, setup)
        terminal.run(variables)
        for tool in ("warp", "s3-benchmark", "s3bench"):
            terminal.follow(tool)
        requests = administrator.run("hamster metrics | grep ^hamster_requests_total")
        for operation in ("PutObject", "GetObject", "DeleteObject"):
            statuses = set(re.findall(rf'operation="{operation}".*status="(\d+)"', requests))
            # s3-benchmark draws the keys that it reads from the number of its reads, and not of its writes.
            statuses -= {"503", "404"} if operation == "GetObject" else {"503"}
            assert statuses in ({"200"}, {"204"}), requests
        assert "p99 ms" in administrator.follow("3. Watch the cores")
        administrator.follow("4. Clean up")
        assert client().list_buckets()["Buckets"] == []

    dashboard = json.loads((PACKAGING / "grafana-dashboard.json").read_text())
    rows = re.findall(r"^\|[^|(]+\(([^)]+)\) \|", (DOCS / page.name).read_text(), re.M)
    panels = {panel for row in rows for panel in row.split(", ")}
    titles = {panel["title"] for row in dashboard["panels"] for panel in row.get("panels", [row])}
    assert panels and panels <= titles
