"""The console in headless Chromium, at a follower of three nodes. Every task runs with all nodes up and with one down.

With HAMSTER_TEST_SCREENSHOTS=DIR, each page is saved there."""

import contextlib
import itertools
import os
import re
import shutil
import signal
import time

import pytest
from playwright.sync_api import expect, sync_playwright

from support.access import caller, fetch, key_verb, new_key, outcome, statement
from support.admin import url
from support.lab import BUCKET, MIB, Lab, until

pytestmark = pytest.mark.skipif(not shutil.which("chromium"), reason="no chromium")
expect.set_options(timeout=30_000)
HOSTILE = ["<img src=x onerror=alert(1)>", "a\"'&amp;<b>.html", "../x", "#?%2F+ x", "gpj.\u202eexe", "new\nline"]
_numbers = itertools.count(1)


@pytest.fixture(scope="module", params=["healthy", "one-down"])
def cluster(request):
    lab = Lab(drives=3)
    for zone in "abc":
        lab.add(zone=zone)
    lab.settle()
    lab.nodes[0].fill("sample", 3, MIB)
    lab.healed()
    lab.down = lab.follower() if request.param == "one-down" else None
    if lab.down:
        lab.down.kill()
        lab.follower().wait_down(lab.down)
    lab.name, lab.asked = request.param, lab.follower()
    yield lab
    lab.close()


@pytest.fixture(scope="module")
def browser():
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=shutil.which("chromium"), args=["--no-proxy-server"])


class Console:
    """A tab. It fails the test on a script error, an alert, a violation of the security policy, or a request to another origin."""

    def __init__(self, browser, node, label):
        self.node, self.label, self.problems = node, label, []
        self.page = page = browser.new_context(viewport={"width": 1280, "height": 800}).new_page()
        page.on("pageerror", lambda error: self.problems.append(error))
        page.on("dialog", lambda dialog: (self.problems.append(dialog.message), dialog.dismiss()))
        page.on("console", lambda message: message.type == "error" and "Failed to load resource" not in message.text and self.problems.append(message.text))
        page.on("request", lambda request: request.url.startswith(url(node)) or self.problems.append(request.url))
        page.goto(url(node))

    def sign_in(self, key):
        """Uses only the keyboard."""
        expect(self.page.get_by_label("Access key ID")).to_be_focused()
        self.page.keyboard.type(f"{key.access_key}")
        self.page.keyboard.press("Tab")
        self.page.keyboard.type(f"{key.secret_key}\n")
        return self

    def go(self, address):
        expect(self.button("Sign out")).to_be_visible()
        self.page.goto(f"{url(self.node)}/#/{address}")

    def button(self, name, within=None):
        return (within or self.page).get_by_role("button", name=name, exact=True)

    def follow(self, name):
        self.page.get_by_role("link", name=name, exact=True).click()

    def card(self, name):
        return self.page.get_by_role("region", name=name, exact=True)

    @property
    def dialog(self):
        return self.page.get_by_role("dialog")

    def submit(self, opener, action, fields=(), within=None, closes=True):
        """Opens a dialog, fills in its fields by label, and submits it."""
        self.button(opener, within).click()
        title = self.dialog.get_attribute("aria-label")
        for label, value in dict(fields).items():
            control = self.dialog.get_by_label(label).first
            if isinstance(value, bool):
                control.set_checked(value)
            elif control.evaluate("element => element.tagName") == "SELECT":
                control.select_option(value)
            else:
                control.fill(value)
        self.button(action, self.dialog).click()
        if closes:
            # A closed dialog is hidden at once. Only when it is removed has the dialog that follows it opened.
            expect(self.page.get_by_role("dialog", name=title, exact=True, include_hidden=True)).to_have_count(0)

    def close_dialog(self):
        self.page.keyboard.press("Escape")
        expect(self.dialog).to_have_count(0)

    def sees(self, text, within=None):
        expect(within or self.page.locator("body")).to_contain_text(text)

    def download(self, button):
        with self.page.expect_download() as started:
            button.click()
        return started.value.path().read_bytes()

    def look(self, name):
        """Checks that the page fits a wide and a narrow screen, once it has loaded."""
        expect(self.page.locator(".spinner")).to_have_count(0)
        for width, scheme in ((390, "light"), (1280, "dark"), (1280, "light")):
            self.page.set_viewport_size({"width": width, "height": 800})
            self.page.emulate_media(color_scheme=scheme)
            if directory := os.environ.get("HAMSTER_TEST_SCREENSHOTS"):
                self.page.screenshot(path=f"{directory}/{self.label}-{name}-{width}-{scheme}.png", full_page=True)
            assert self.page.evaluate("() => document.documentElement.scrollWidth") <= width, name


@contextlib.contextmanager
def tab(browser, node, label):
    console = Console(browser, node, label)
    try:
        yield console
        assert console.problems == []
    finally:
        print(console.problems, console.page.locator("body").inner_text())
        console.page.context.close()


@pytest.fixture
def fresh(browser, cluster):
    with tab(browser, cluster.asked, cluster.name) as console:
        yield console


@pytest.fixture
def console(fresh):
    return fresh.sign_in(fresh.node)


@pytest.fixture
def s3(cluster):
    return cluster.asked.s3(6)


@pytest.fixture
def bucket(s3):
    name = f"bucket-{next(_numbers)}"
    s3.create_bucket(Bucket=name)
    return name


def test_sign_in_theme_and_sign_out(fresh):
    page = fresh.page
    fresh.sign_in(caller(fresh.node, fresh.node.access_key, "wrong-secret")).sees("secret is wrong")
    fresh.look("sign-in")
    page.reload()
    fresh.sign_in(fresh.node).button("Theme").click()
    page.reload()
    fresh.sees("Overview")
    expect(page.locator("body")).to_have_css("background-color", "rgb(21, 22, 23)")
    assert page.context.cookies() == [] and fresh.node.secret_key not in page.evaluate("() => JSON.stringify([localStorage, sessionStorage])")
    fresh.button("Sign out").click()
    fresh.sees("Secret key")


def test_overview(console, cluster, s3):
    console.sees(f"{cluster.down.name} is down" if cluster.down else "The cluster is healthy", console.card("Health"))
    console.sees("2 of 3 up" if cluster.down else "3 of 3 up", console.card("Nodes"))
    console.sees(re.compile(r"\d MiB used"), console.card("Capacity"))
    # The charts add up the nodes, so requests at another one show.
    other, deadline = cluster.leader().s3(6), time.monotonic() + 60
    while console.card("Requests").locator("polyline").first.get_attribute("points").count(",") < 3 or "Out 0 B/s" in console.card("Throughput").inner_text():
        assert time.monotonic() < deadline
        other.get_object(Bucket=BUCKET, Key="sample0")["Body"].read()
    console.sees(re.compile(r"All nodes (?!0/s)"), console.card("Requests"))
    console.sees(re.compile(r"p99 (?!0 ms)"), console.card("Latency"))
    console.look("overview")


def test_cluster_map_prediction_and_drain(console, cluster):
    console.go("cluster")
    leader, node = cluster.leader(), cluster.asked
    for member in cluster.nodes:
        console.sees("down" if member is cluster.down else "Core 0", console.card(f"zone {member.zone}").get_by_role("article", name=member.name))
    console.sees("repair", console.card("Jobs"))
    console.look("cluster")
    console.button(f"What if {leader.name} fails?").click()
    console.sees("lose its quorum" if cluster.down else "Every object would stay readable", console.dialog)
    console.look("what-if")
    console.close_dialog()

    console.submit(f"Drain {leader.name}", "Drain")
    console.sees("profile: 4+2 -> 2+2", console.dialog)
    console.sees("on a node's machine", console.dialog)
    command = console.dialog.locator("code").last.inner_text().split()
    console.look("drain")
    console.close_dialog()
    assert node.member(leader)["state"] == "active"
    node.does(*command[1:], "--yes", "--no-wait")
    assert node.member(leader)["state"] == "draining"
    console.submit(f"Undrain {leader.name}", "Undrain")
    console.close_dialog()
    assert node.member(leader)["state"] == "active"

    console.submit(f"Drain drive 1 of {node.name}", "Drain")
    until(lambda: node.member(node)["drives"][0]["state"] == "draining" and node.member(node)["drives"][0]["shards"] == 0, 90)
    console.page.keyboard.press("Escape")
    console.submit(f"Undrain drive 1 of {node.name}", "Undrain")
    assert node.member(node)["drives"][0]["state"] == "active"


def test_bucket_settings(console, s3):
    console.go("buckets")
    console.submit("Create bucket", "Create", {"Name": "Not Valid"}, closes=False)
    expect(console.dialog.get_by_role("alert")).to_be_visible()
    console.close_dialog()
    console.submit("Create bucket", "Create", {"Name": "photos"})
    console.sees("This bucket is empty")
    console.look("empty-bucket")
    s3.put_object(Bucket="photos", Key="a", Body=bytes(MIB))
    console.follow("Settings")
    console.sees("1.0 MiB", console.card("Usage and quota"))
    console.submit("Set quota", "Save", {"Size limit": "2", "Limit of objects": "4"})
    console.sees("25 % of 2.0 GiB or 4 objects")
    console.submit("Enable versioning", "Enable versioning")
    console.submit("Enable Object Lock", "Save", {"Default retention": "GOVERNANCE", "Days": "7"})
    console.sees("governance, 7 days")
    foreign = {"ID": "tagged", "Status": "Enabled", "Filter": {"And": {"Prefix": "x&y", "Tags": [{"Key": "a", "Value": "c"}]}}, "Expiration": {"Days": 99}}
    s3.put_bucket_lifecycle_configuration(Bucket="photos", LifecycleConfiguration={"Rules": [foreign]})
    console.submit("Add rule", "Save", {"Name": "logs", "Prefix": "logs/<", "Expire objects": "30"}, console.card("Lifecycle"))
    console.sees("Expire objects after 30 days")
    added = {"ID": "logs", "Status": "Enabled", "Filter": {"Prefix": "logs/<"}, "Expiration": {"Days": 30}}
    assert s3.get_bucket_lifecycle_configuration(Bucket="photos")["Rules"] == [foreign, added]
    console.submit("Add rule", "Save", {"Origins": "https://app.example.com", "PUT": True}, console.card("CORS"))
    assert s3.get_bucket_cors(Bucket="photos")["CORSRules"][0]["AllowedMethods"] == ["GET", "PUT"]
    console.submit("Edit policy", "Save", {"Policy": "{}"}, closes=False)
    expect(console.dialog.get_by_role("alert")).to_be_visible()
    console.button("Use the example: anyone may download").click()
    console.button("Save").click()
    console.sees("makes the bucket public")
    assert fetch(f"{console.node.endpoint}/photos/a") == 200
    console.look("bucket")
    console.submit("Remove", "Remove", within=console.card("CORS"))
    assert outcome(s3.get_bucket_cors, Bucket="photos") == "NoSuchCORSConfiguration"
    console.follow("Buckets")
    console.sees("1.0 MiB", console.page.get_by_role("row").filter(has_text="photos"))
    console.look("buckets")


def test_browsing_pages_and_hostile_names(console, s3, bucket):
    for key in [f"many/{number:03}" for number in range(105)] + [f"odd/{name}" for name in HOSTILE]:
        s3.put_object(Bucket=bucket, Key=key, Body=b"<script>alert(1)</script>" + key.encode(), ContentType="text/html", Metadata={"x": HOSTILE[0]})
    console.go(f"objects?bucket={bucket}")
    console.follow("many/")
    expect(console.page.locator("tbody tr")).to_have_count(100)
    console.follow("Next page")
    expect(console.page.locator("tbody tr")).to_have_count(5)
    console.page.get_by_label("Filter by prefix").fill("02")
    console.page.keyboard.press("Enter")
    expect(console.page.locator("tbody tr")).to_have_count(10)
    for name in HOSTILE:
        console.go(f"objects?bucket={bucket}&prefix=odd/")
        console.sees("gpj.\\u{202e}exe")
        if name == HOSTILE[0]:
            console.look("objects")
        for part in re.findall("[^/]+/?", name.replace("\u202e", "\\u{202e}").replace("\n", "\\u{a}")):
            console.follow(part)
        console.sees(HOSTILE[0], console.card("Properties"))
        assert console.download(console.button("Download").first).endswith(f"odd/{name}".encode())


def test_upload_download_and_share(console, s3, bucket, tmp_path):
    files = {"small.txt": b"hello", "large.bin": os.urandom(20 * MIB)}
    for name, body in files.items():
        (tmp_path / name).write_bytes(body)
    console.go(f"objects?bucket={bucket}&prefix=in/")
    console.page.locator("input[type=file]").set_input_files([tmp_path / name for name in files])
    expect(console.page.get_by_role("progressbar", name="Upload of large.bin")).to_be_visible()
    console.sees("20.0 MiB", console.page.get_by_role("row").filter(has_text="large.bin"))
    stored = s3.get_object(Bucket=bucket, Key="in/large.bin")
    assert stored["ETag"].endswith('-2"') and stored["Body"].read() == files["large.bin"]
    assert console.download(console.button("Download in/large.bin")) == files["large.bin"]
    console.page.locator("input[type=file]").set_input_files([{"name": "small.txt", "mimeType": "text/plain", "buffer": b"other"}])
    console.sees("Replace the object?")
    console.close_dialog()
    console.follow("small.txt")
    console.submit("Share", "Create link")
    link = console.dialog.get_by_label("Link", exact=True).input_value()
    assert console.page.context.request.get(link).body() == b"hello" and console.node.secret_key not in link


def test_versions_tags_retention_and_shards(console, cluster, s3):
    name = {"Bucket": "records", "Key": "2026/report.pdf"}
    s3.create_bucket(Bucket="records", ObjectLockEnabledForBucket=True)
    for body in (b"1" * MIB, b"second"):
        s3.put_object(**name, Body=body, ContentType="application/pdf")
    console.go("object?bucket=records&key=2026/report.pdf")
    console.submit("Delete", "Delete", within=console.page.locator("header.page"))
    console.page.get_by_label("Show deleted").click()
    console.follow("report.pdf")
    console.sees("delete marker")
    oldest = console.card("Versions").get_by_role("row").last
    assert console.download(console.button("Download", oldest)) == b"1" * MIB
    console.submit("Restore", "Restore", within=oldest)
    assert s3.get_object(**name)["Body"].read() == b"1" * MIB
    console.submit("Edit tags", "Save", {"Key of tag 1": "owner", "Value of tag 1": "finance"})
    assert s3.get_object_tagging(**name)["TagSet"] == [{"Key": "owner", "Value": "finance"}]
    console.submit("Set retention", "Save", {"Mode": "GOVERNANCE", "Retain until": "2099-01-02T03:04"})
    console.button("Place legal hold").click()
    expect(console.button("Lift legal hold")).to_be_visible()
    head = s3.head_object(**name)
    assert (head["ObjectLockMode"], head["ObjectLockRetainUntilDate"].year, head["ObjectLockLegalHoldStatus"]) == ("GOVERNANCE", 2099, "ON")
    for node in cluster.running():
        console.sees(node.name, console.card("Shards"))
    console.look("object")
    console.submit("Delete", "Delete", within=console.card("Versions").get_by_role("row").nth(1), closes=False)
    console.sees("protected by object lock", console.dialog)


def test_keys(console, bucket):
    console.go("keys")
    console.submit("Create key", "Create", {"Name": "gallery", "may read": bucket, "may write": bucket})
    key = caller(console.node, *(console.dialog.get_by_label(label, exact=True).input_value() for label in ("Access key ID", "Secret key")))
    console.look("new-key")
    console.close_dialog()
    assert outcome(key.boto3().put_object, Bucket=bucket, Key="k") == "ok"
    console.look("keys")
    console.submit("Edit gallery", "Save", {"may write": ""})
    assert [outcome(call, Bucket=bucket, Key="k") for call in (key.boto3().put_object, key.boto3().get_object)] == ["AccessDenied", "ok"]
    console.submit("Revoke gallery", "Revoke")
    assert outcome(key.boto3().get_object, Bucket=bucket, Key="k") == "InvalidAccessKeyId"


def test_a_read_only_administrator_is_offered_no_change(fresh, bucket):
    console, page = fresh.sign_in(new_key(fresh.node, "--read-only-admin")), fresh.page
    console.sees("Read-only administrator")
    console.sees("Capacity")
    for address, shown in (("cluster", "What if it fails?"), ("keys", "read-only admin"), ("buckets", bucket), (f"bucket?bucket={bucket}", "No quota")):
        console.go(address)
        console.sees(shown, page.locator("main"))
        expect(page.get_by_role("button", name=re.compile("^(Drain|Undrain|Create key|Edit key|Revoke|Set quota)"))).to_have_count(0)


def test_a_restricted_key_sees_and_does_only_what_it_may(fresh, s3, bucket):
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    for body in (b"old", b"new"):
        s3.put_object(Bucket=bucket, Key="k", Body=body)
    key = new_key(fresh.node, "--read", bucket, statement("PutObject", f"{bucket}/inbox/*"))
    console, page = fresh.sign_in(key), fresh.page
    expect(page.get_by_role("navigation", name="Sections").get_by_role("link")).to_have_text(["Buckets"])
    expect(page.locator("tbody tr")).to_have_text([bucket])
    console.look("restricted")

    def is_refused(*arguments, **more):
        console.submit(*arguments, **more, closes=False)
        console.sees("not authorized", console.dialog)
        console.close_dialog()

    is_refused("Create bucket", "Create", {"Name": "mine"})
    for address in ("overview", "cluster", "keys"):
        console.go(address)
        console.sees("needs an admin key")
    console.go(f"objects?bucket={BUCKET}")
    console.sees("no permission")
    console.go(f"bucket?bucket={bucket}")
    for title in ("Lifecycle", "Policy", "CORS"):
        console.sees("no permission", console.card(title))
    expect(console.card("Usage and quota")).to_have_count(0)
    is_refused("Suspend versioning", "Suspend versioning")
    is_refused("Enable Object Lock", "Save")
    console.look("restricted-bucket")
    for prefix, result in (("", "not authorized"), ("inbox/", "Uploaded")):
        console.go(f"objects?bucket={bucket}&prefix={prefix}")
        console.sees("inbox" if prefix else "Download", page.locator("main"))
        page.locator("input[type=file]").set_input_files([{"name": "f", "mimeType": "text/plain", "buffer": b"f"}])
        console.sees(result, console.card("Uploads"))
    console.go(f"object?bucket={bucket}&key=k")
    console.sees("no permission", console.card("Retention"))
    assert console.download(console.button("Download").first) == b"new" and console.card("Shards").count() == 0
    is_refused("Edit tags", "Save", {"Key of tag 1": "a"})
    is_refused("Restore", "Restore")
    is_refused("Delete", "Delete", within=page.locator("header.page"))
    console.submit("Share", "Create link")
    assert fetch(console.dialog.get_by_label("Link", exact=True).input_value()) == 200
    console.close_dialog()
    key_verb(fresh.node, "revoke", key.key_name)
    console.follow("Buckets")
    console.sees("Your session has ended")


def test_a_frozen_node_does_not_look_healthy(browser, lab):
    node = lab.add()
    with tab(browser, node, "single") as console:
        console.sign_in(node).sees("The cluster is healthy")
        node.process.send_signal(signal.SIGSTOP)
        console.sees("The node is not responding")
        expect(console.card("Health")).to_have_count(0)
        console.look("unreachable")
