"""Follows the guides to keys, sharing, versions, history, lifecycle, websites and the console, each with one node."""

import json
import re

import pytest
import urllib3
from botocore.exceptions import ClientError

from support.book import Page
from support.clients import sdk
from support.clients.access import fetch, outcome
from support.clients.history import moment, view_of
from support.nodes.lab import until
from support.terminal import field
from support.tools import require

from reader import ENDPOINT, client, variables


def client_for(output):
    """Returns a client with the credentials that `hamster key` has printed."""
    return client(field(output, "access key id"), field(output, "secret access key"))


def reads(s3):
    """Returns the outcome of reading photos/cat.jpg."""
    return outcome(s3.get_object, Bucket="photos", Key="cat.jpg")


def body(bucket, key):
    return client().get_object(Bucket=bucket, Key=key)["Body"].read()


def test_a_key_is_created_limited_rotated_and_revoked(desk):
    with Page("how-to/keys.md") as page:
        desk.serve(page)
        terminal = desk.administrator(page)
        for bucket in ("photos", "logos", "inbox"):
            client().create_bucket(Bucket=bucket)
        first = client_for(terminal.follow("Create a key"))
        terminal.follow("See which keys exist")
        first.put_object(Bucket="photos", Key="cat.jpg")
        assert outcome(first.list_objects_v2, Bucket="logos") == "AccessDenied"
        terminal.follow("Change what a key may do")
        first.list_objects_v2(Bucket="logos")

        terminal.save("scanner.json", *page.blocks("Allow only certain actions", "json"))
        scanner = client_for(terminal.follow("Allow only certain actions"))
        assert outcome(scanner.put_object, Bucket="inbox", Key="scans/1.pdf") == "AccessDenied"
        allowed, denied = page.blocks("Find out why a request is denied")
        terminal.run(allowed)
        terminal.fails(denied)

        second = client_for(terminal.follow("Replace a key's secret"))
        assert (reads(first), reads(second)) == ("ok", "ok")
        terminal.save("wiki.secret", "the-old-secret\n")
        terminal.follow("Keep credentials from another server")
        client("AKIAWIKIEXAMPLE", "the-old-secret").create_bucket(Bucket="wiki")

        session = json.loads(terminal.follow("Hand out temporary credentials"))["Credentials"]
        viewer = client(session["AccessKeyId"], session["SecretAccessKey"], session["SessionToken"])
        assert reads(viewer) == "ok"
        assert outcome(viewer.put_object, Bucket="photos", Key="dog.jpg") == "AccessDenied"

        disable, enable, revoke = page.blocks("Disable or revoke a key")
        terminal.run(disable)
        assert reads(second) != "ok"
        terminal.run(enable)
        assert reads(second) == "ok"
        terminal.run(revoke)
        assert "ok" not in [reads(s3) for s3 in (first, second, viewer)]


def upload_like_a_page(program):
    """Runs the application's part of the guide, and sends what a browser would."""
    signed = {"s3": client()}
    exec(program.text, signed)
    assert urllib3.request("PUT", signed["url"], body=b"avatar").status == 200
    form = signed["form"]
    for content, status in ((b"picture", 204), (bytes(10_000_001), 400)):
        assert (
            urllib3.request("POST", form["url"], fields={**form["fields"], "file": ("me.png", content)}).status
            == status
        )
    assert (body("photos", "uploads/avatar.png"), body("photos", "uploads/me.png")) == (b"avatar", b"picture")


def test_objects_are_shared_and_made_private_again(desk):
    with Page("how-to/sharing.md") as page:
        desk.serve(page)
        terminal = desk.administrator(page)
        client().create_bucket(Bucket="photos")
        client().put_object(Bucket="photos", Key="cat.jpg", Body=b"cat")
        client().put_object(Bucket="photos", Key="public/logo.png", Body=b"logo")
        terminal.follow("Share one object with a link")
        assert (desk.folder / "copy.jpg").read_bytes() == b"cat"

        publish, ask, close = page.blocks("Make a folder public")
        terminal.run(publish)
        terminal.run(ask)
        assert (desk.folder / "logo.png").read_bytes() == b"logo"
        assert [fetch(f"{ENDPOINT}/photos/{path}") for path in ("cat.jpg", "?prefix=public/")] == [403, 403]
        terminal.run(close)
        assert fetch(f"{ENDPOINT}/photos/public/logo.png") == 403

        terminal.follow("Let a web page upload")
        upload_like_a_page(*page.blocks("Let a web page upload", "python"))
        terminal.follow("Allow an origin for all buckets")
        client().create_bucket(Bucket="other")
        preflight = {"Origin": "http://localhost:3000", "Access-Control-Request-Method": "PUT"}
        assert urllib3.request("OPTIONS", f"{ENDPOINT}/other/key", headers=preflight).status == 200

        assert (
            outcome(client().put_object, Bucket="photos", Key="a", ACL="public-read") == "AccessControlListNotSupported"
        )
        terminal.follow("If an upload fails with AccessControlListNotSupported")
        assert fetch(f"{ENDPOINT}/photos/banner.png") == 200
        client().create_bucket(Bucket="later")
        client().put_object(Bucket="later", Key="a", ACL="public-read")

        terminal.follow("Keep a bucket from becoming public")
        assert fetch(f"{ENDPOINT}/photos/banner.png") == 403
        assert "AccessDenied" in terminal.fails(publish)
        terminal.follow("Share one object with a link")


def count_versions(bucket):
    return len(client().list_object_versions(Bucket=bucket).get("Versions", []))


def test_a_bucket_is_read_as_it_was_and_rewound(desk):
    with Page("how-to/rewind.md") as page:
        desk.serve(page)
        terminal = desk.administrator(page)
        terminal.follow("Give a bucket a window")
        terminal.follow("Read an earlier time")
        terminal.follow("Find out who changed what")
        terminal.follow("Rewind a bucket")
        assert body("photos", "2026/cat.jpg") == b"a cat\n"
        terminal.follow("After an access key was stolen")
        terminal.save("history.json", *page.blocks("Let a key read the history", "json"))
        backup = client_for(terminal.follow("Let a key read the history"))
        assert backup.list_objects_v2(Bucket=view_of(moment(), "photos"))["KeyCount"] == 1
        terminal.follow("Erase history")
        client().delete_object(Bucket="photos", Key="2026/cat.jpg")
        until(lambda: outcome(client().delete_bucket, Bucket="photos") == "ok", 30, "the end of the history")


def test_versions_are_restored_and_locks_hold(desk):
    with Page("how-to/versions.md") as page:
        desk.serve(page)
        terminal = desk.administrator(page)
        terminal.follow("Turn versioning on")
        terminal.follow("Restore an earlier version")
        delete, restore = page.blocks("Bring back a deleted object")
        terminal.run(delete)
        assert outcome(client().get_object, Bucket="documents", Key="report.txt") == "NoSuchKey"
        terminal.run(restore)
        assert count_versions("documents") == 3
        terminal.follow("Delete a version for good")
        terminal.follow("Stop keeping versions")
        assert count_versions("documents") == 2
        assert client().get_bucket_versioning(Bucket="documents")["Status"] == "Suspended"

        lock, destroy = page.blocks("Lock objects")
        terminal.run(lock)
        terminal.fails(destroy)
        hold, remove = page.blocks("Hold an object without an end date")
        terminal.run(hold)
        version = client().head_object(Bucket="records", Key="invoice.txt")["VersionId"]
        with pytest.raises(ClientError, match="AccessDenied"):
            client().delete_object(
                Bucket="records", Key="invoice.txt", VersionId=version, BypassGovernanceRetention=True
            )
        terminal.run(remove)
        assert outcome(client().list_objects_v2, Bucket="records") == "NoSuchBucket"


def test_teams_get_their_own_buckets_folders_and_quotas(desk):
    with Page("how-to/teams.md") as page:
        desk.serve(page)
        terminal = desk.administrator(page)

        def new_client(heading):
            said = terminal.follow(heading)
            return client(*(re.search(rf"{label} +(\S+)", said)[1] for label in ("access key id", "secret access key")))

        terminal.save("alice.json", *page.blocks("Give a team its own buckets", "json"))
        alice = new_client("Give a team its own buckets")
        created = [outcome(alice.create_bucket, Bucket=f"alice-{number}") for number in range(21)]
        assert created == ["ok"] * 20 + ["QuotaExceeded"]
        assert outcome(alice.create_bucket, Bucket="carol-1") == "AccessDenied"
        alice.put_object(Bucket="alice-1", Key="report", Body=b"report")

        bob = new_client("Give a user a folder in a shared bucket")
        assert [outcome(bob.put_object, Bucket="home", Key=key) for key in ("bob/a", "bobby/a")] == [
            "ok",
            "AccessDenied",
        ]
        terminal.save("teams.toml", *page.blocks("Or declare both in a file", "toml"))
        terminal.follow("Or declare both in a file")
        assert "6 B of 500.0 GiB" in terminal.follow("See what each team stores")

        terminal.follow("Find the team that causes the load")
        assert "alice-19" in terminal.follow("See what a team has changed")
        terminal.follow("Remove a team")
        assert outcome(alice.list_objects_v2, Bucket="alice-1") == "InvalidAccessKeyId"


def test_lifecycle_rules_and_quotas_are_set_and_removed(desk):
    with Page("how-to/lifecycle.md") as page:
        desk.serve(page)
        terminal = desk.administrator(page)
        client().create_bucket(Bucket="logs")
        terminal.save("lifecycle.json", *page.blocks("Expire objects", "json"))
        terminal.follow("Expire objects")
        terminal.repeat(*page.blocks("See when objects are deleted"))
        terminal.save("transition.json", *page.blocks("Move objects to hard drives", "json"))
        terminal.follow("Move objects to hard drives")
        assert client().get_bucket_lifecycle_configuration(Bucket="logs")["Rules"][0]["Transitions"]
        terminal.follow("Remove the rules")
        assert "Expiration" not in client().head_object(Bucket="logs", Key="debug/today.log")

        limit, show, lift = page.blocks("Limit a bucket")
        terminal.run(limit)
        assert "500.0 GiB" in terminal.run(show)
        terminal.run("hamster quota logs --objects 1")
        assert outcome(client().put_object, Bucket="logs", Key="more") == "QuotaExceeded"
        terminal.run(lift)
        client().put_object(Bucket="logs", Key="more")
        terminal.follow("If a single node stops expiring objects")


def visit(path):
    return urllib3.request("GET", f"http://127.0.0.1:8080{path}", headers={"Host": "docs.sites.example.com"})


def test_a_website_is_published_and_taken_down(desk):
    with Page("how-to/websites.md") as page:
        (settings,) = page.blocks("Open the website port", "ini")
        desk.serve(page, **variables(settings.text))
        terminal = desk.administrator(page)
        terminal.follow("Publish a bucket")
        missing = visit("/missing")
        assert (missing.status, missing.data) == (403, b"<h1>No such page</h1>\n")
        assert "301" in terminal.follow("Redirect a page")
        terminal.follow("Take the site down")
        assert (visit("/").status, fetch(f"{ENDPOINT}/docs/index.html")) == (404, 403)


def test_the_admin_port_serves_the_console_commands_and_the_api_over_https(desk):
    require("openssl")
    with Page("how-to/console.md") as page:
        sdk.authority(desk.folder)
        (settings,) = page.blocks("Reach the console from other machines", "ini")
        text = settings.text.replace("/etc/hamster/admin.pem", "cert.pem").replace("/etc/hamster/admin.key", "key.pem")
        desk.serve(page, **variables(text))
        on_node = desk.administrator(page)
        keys = on_node.follow("Sign in")
        pair = {"access_key_id": field(keys, "access key id"), "secret_access_key": field(keys, "secret access key")}
        browser = urllib3.PoolManager(ca_certs=str(desk.folder / "ca.pem"))
        assert browser.request("POST", "https://localhost:9001/api/console/sign-in", json=pair).status == 200

        elsewhere = desk.terminal(page, HAMSTER_DATA_DIR="nowhere")
        elsewhere.replacements = {
            "node-1.example.com": "localhost",
            "YOUR_KEY_ID": pair["access_key_id"],
            "YOUR_SECRET": pair["secret_access_key"],
        }
        elsewhere.repeat(*page.blocks("Run commands from another machine"))
        elsewhere.follow("Run commands from another machine")
        assert "secret_access_key" in elsewhere.follow("Call the admin API")
        assert "read photos" in on_node.run("hamster key show gallery")

        client().create_bucket(Bucket="photos")
        (block,) = page.blocks("Watch requests as they happen")
        trace = on_node.start(block)
        trace.wait_for("tracing")
        until(lambda: outcome(client().get_object, Bucket="photos", Key="dog.jpg") and "dog.jpg" in trace.output(), 120)
        on_node.check(block, trace.output())
        trace.interrupt()


def test_a_file_sets_up_buckets_and_keys(desk):
    with Page("how-to/apply.md") as page:
        desk.serve(page)
        terminal = desk.administrator(page)
        terminal.save("hamster.toml", *page.blocks("Write the file", "toml"))
        terminal.follow("Apply it")
        client("gallery", terminal.run("echo $GALLERY_SECRET").strip()).put_object(Bucket="photos", Key="cat.jpg")
        terminal.follow("See what a cluster has")
        assert "nothing differs" in terminal.run("hamster apply present.toml")
        terminal.save("reference.toml", *Page("reference/apply.md").blocks("`[buckets.NAME]`", "toml"))
        assert "would make" in terminal.run("SITE_B_SECRET=secret hamster apply reference.toml --dry-run")


def test_the_aws_cli_creates_an_iam_user(desk):
    with Page("reference/iam.md") as page:
        desk.serve(page)
        client().create_bucket(Bucket="photos")
        client().put_object(Bucket="photos", Key="cat.jpg")

        output = desk.administrator(page).run(*page.blocks("IAM API"))
        viewer = client(*(re.search(f'"{name}": "(.*)"', output)[1] for name in ("AccessKeyId", "SecretAccessKey")))
        assert reads(viewer) == "ok"
        assert outcome(viewer.put_object, Bucket="photos", Key="cat.jpg") == "AccessDenied"
