"""The console's work with objects, in headless Chromium at a follower of three nodes: as root with all nodes up and
with one down, and with a restricted key while one is down."""

import io
import itertools
import os
import re
import struct
import time
import wave
import zipfile
import zlib

import pytest
from playwright.sync_api import expect

from support.clients.access import fetch, new_key, outcome, policy, statement
from support.clients.admin import url
from support.clients.console import chromium, tab, three_nodes
from support.clients.history import moment, view_of
from support.nodes.lab import MIB, until

pytestmark = pytest.mark.browser
HOSTILE = ["<img src=x onerror=alert(1)>", "a\"'&amp;<b>.html", "../x", "#?%2F+ x", "gpj.\u202eexe", "new\nline"]
_numbers = itertools.count(1)


@pytest.fixture(scope="module", params=["healthy", "one-down", "restricted"])
def cluster(request):
    with three_nodes(request.param) as lab:
        yield lab


@pytest.fixture(scope="module")
def browser():
    with chromium() as launched:
        yield launched


class Bucket:
    def __init__(self, s3):
        self.s3, self.name = s3, f"objects-{next(_numbers)}"
        s3.create_bucket(Bucket=self.name)

    def put(self, *keys, body=None, **more):
        for key in keys:
            self.s3.put_object(Bucket=self.name, Key=key, Body=key.encode() if body is None else body, **more)

    def get(self, key):
        return self.s3.get_object(Bucket=self.name, Key=key)["Body"].read()

    def keys(self):
        pages = self.s3.get_paginator("list_objects_v2").paginate(Bucket=self.name)
        return [entry["Key"] for page in pages for entry in page.get("Contents", [])]

    def keep_versions(self):
        self.s3.put_bucket_versioning(Bucket=self.name, VersioningConfiguration={"Status": "Enabled"})

    def version_count(self):
        listing = self.s3.list_object_versions(Bucket=self.name)
        return len(listing.get("Versions", [])) + len(listing.get("DeleteMarkers", []))


@pytest.fixture
def bucket(cluster):
    return Bucket(cluster.asked.s3(6))


@pytest.fixture
def fresh(browser, cluster):
    with tab(browser, cluster.asked, cluster.name) as console:
        yield console


@pytest.fixture
def console(fresh, cluster, bucket):
    if cluster.name != "restricted":
        return fresh.sign_in(fresh.node)
    versions = statement("DeleteObjectVersion GetObjectRetention GetObjectLegalHold PutObjectRetention", "objects-*/*")
    return fresh.sign_in(new_key(fresh.node, "--read", "*", "--write", "*", versions))


def select(console, *keys):
    for key in keys:
        console.page.get_by_label(f"Select {key}", exact=True).check()
    return console.page.get_by_role("group", name="Selection")


def choose_files(console, **files):
    payloads = [{"name": name, "mimeType": "text/plain", "buffer": body} for name, body in files.items()]
    console.page.locator("input[type=file][multiple]").set_input_files(payloads)


def names(console):
    return console.page.locator("tbody .entry")


def test_sorting_and_paging_in_both_directions(console, bucket):
    for number in range(205):
        bucket.put(f"many/{number:03}", body=bytes(number * 7 % 205))
    console.go(f"objects?bucket={bucket.name}")
    console.follow("many/")
    for text, first in (("Next page", "100"), ("Next page", "200"), ("Previous page", "100")):
        console.button(text).click()
        expect(names(console).first).to_have_text(first)
    console.page.reload()
    console.sees("101 to 200 of 205")
    console.button("Previous page").click()
    expect(names(console).first).to_have_text("000")
    # The largest object, 117, is not on the first page.
    for column, first in (("Name", "204"), ("Size", "000"), ("Size", "117")):
        console.button(column).click()
        expect(names(console).first).to_have_text(first)
    time.sleep(1.1)  # Listings have whole seconds.
    bucket.put("many/050")
    console.page.reload()
    console.button("Modified").click()
    expect(console.page.locator("th[aria-sort=ascending]")).to_have_text("Modified")
    console.button("Modified").click()
    expect(names(console).first).to_have_text("050")
    console.page.get_by_label("Filter by prefix").fill("02")
    console.page.keyboard.press("Enter")
    expect(names(console)).to_have_count(10)


def test_hostile_names_are_shown_downloaded_moved_and_deleted(console, bucket):
    for name in HOSTILE:
        bucket.put(
            f"odd/{name}",
            body=b"<script>alert(1)</script>" + name.encode(),
            ContentType="text/html",
            Metadata={"x": HOSTILE[0]},
        )
    for name in HOSTILE:
        console.go(f"objects?bucket={bucket.name}&prefix=odd/")
        console.sees("gpj.\\u{202e}exe")
        for part in re.findall("[^/]+/?", name.replace("\u202e", "\\u{202e}").replace("\n", "\\u{a}")):
            console.follow(part)
        console.sees(HOSTILE[0], console.card("Properties"))
        console.sees("<script>alert(1)</script>", console.card("Preview"))
        assert console.download(console.button("Download").first).endswith(name.encode())
    bucket.put("odd/bell\a", "odd/ space ")
    before = bucket.keys()
    console.go(f"objects?bucket={bucket.name}")
    console.submit("Move", "Move", {"Name": "even"}, select(console, "odd/"))
    console.sees("Moved 8 of 8 objects.")
    assert bucket.keys() == [key.replace("odd/", "even/") for key in before]
    console.submit("Delete", "Delete", within=select(console, "even/"))
    console.sees("Deleted 8 objects.")
    assert bucket.keys() == []


def test_folders_are_uploaded_by_dropping_and_by_choosing(console, bucket, tmp_path):
    # A browser lists a dropped folder in batches of 100.
    files = {f"trip/day1/{number:03}": b"%d" % number for number in range(105)} | {
        "trip/large.bin": os.urandom(20 * MIB)
    }
    for path, body in files.items():
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_bytes(body)
    (tmp_path / "trip" / "empty").mkdir()
    console.go(f"objects?bucket={bucket.name}")
    console.submit("New folder", "Create", {"Name": "in"})
    console.sees("This folder is empty")
    tools, box = console.page.context.new_cdp_session(console.page), console.page.locator(".empty").bounding_box()
    for kind in ("dragEnter", "dragOver", "drop"):
        data = {"items": [], "files": [str(tmp_path / "trip")], "dragOperationsMask": 1}
        tools.send("Input.dispatchDragEvent", {"type": kind, "x": box["x"] + 50, "y": box["y"] + 20, "data": data})
    console.sees(re.compile(r"of 107 files, .* of 20\.0 MiB"), console.card("Uploads"))
    console.sees("Uploaded 107 of 107 files.")
    expect(names(console)).to_have_text(["trip/"])
    assert bucket.keys() == sorted(["in/", "in/trip/empty/", *(f"in/{path}" for path in files)])
    stored = bucket.s3.get_object(Bucket=bucket.name, Key="in/trip/large.bin")
    assert stored["ETag"].endswith('-2"') and stored["Body"].read() == files["trip/large.bin"]
    console.go(f"objects?bucket={bucket.name}")
    expect(names(console)).to_have_text(["in/"])
    console.page.locator("input[webkitdirectory]").set_input_files(tmp_path / "trip" / "day1")
    console.sees("Uploaded 105 of 105 files.")
    assert bucket.get("day1/104") == b"104"


def test_one_question_about_replacing(console, bucket):
    bucket.put("a", "b")
    console.go(f"objects?bucket={bucket.name}")
    for answer, summary, content in (
        ("Cancel", "Cancelled.", b"a"),
        ("Skip", "Uploaded 1 of 3 files, and skipped 2.", b"a"),
        ("Replace", "Uploaded 3 of 3", b"new"),
    ):
        choose_files(console, a=b"new", b=b"new", c=b"new")
        console.sees("objects exist already", console.dialog)
        if answer == "Skip":
            console.look("replace")
        console.button(answer, console.dialog).click()
        console.sees(summary, console.card("Uploads"))
        assert bucket.get("a") == content and ("c" in bucket.keys()) == (answer != "Cancel")


def test_replacing_covers_only_the_objects_that_the_question_has_named(console, bucket):
    bucket.put("a")
    console.go(f"objects?bucket={bucket.name}")
    choose_files(console, a=b"new", b=b"new")
    console.sees("This object exists already", console.dialog)
    bucket.put("b")
    console.button("Replace", console.dialog).click()
    console.sees("Uploaded 1 of 2 files.1 failure.b: An object with this name has appeared", console.card("Uploads"))
    assert (bucket.get("a"), bucket.get("b")) == (b"new", b"b")


def test_a_cancelled_upload_leaves_nothing(console, bucket):
    held = []
    console.page.route(re.compile("partNumber=2"), lambda route: held.append(route))
    console.go(f"objects?bucket={bucket.name}")
    choose_files(console, large=bytes(17 * MIB))
    console.sees("16.0 MiB of 17.0 MiB", console.card("Uploads"))
    console.look("uploading")
    console.button("Cancel", console.card("Uploads")).click()
    console.sees("Cancelled.", console.card("Uploads"))
    assert bucket.keys() == [] and "Uploads" not in bucket.s3.list_multipart_uploads(Bucket=bucket.name)


def test_a_selection_is_deleted_after_a_dialog_that_names_it(console, bucket):
    bucket.keep_versions()
    bucket.put("a", "a", "ab", "logs/1", "logs/deep/2", "logs2/3")
    console.go(f"objects?bucket={bucket.name}")
    console.button("Delete", select(console, "a", "logs/")).click()
    console.sees(f"{bucket.name}/a{bucket.name}/logs/", console.dialog)
    console.sees("This deletes 3 objects (18 B).", console.dialog)
    console.look("delete")
    console.button("Delete", console.dialog).click()
    console.sees("Deleted 3 objects.")
    expect(names(console)).to_have_text(["logs2/", "ab"])
    console.page.get_by_label("Show deleted").click()
    console.submit("Delete", "Delete", {"all their versions": True}, select(console, "a", "logs/"))
    console.sees("Deleted 7 versions.")
    assert bucket.keys() == ["ab", "logs2/3"] and bucket.version_count() == 2


def test_a_bucket_is_emptied_and_what_stays_is_named(console, bucket):
    bucket.keep_versions()
    bucket.s3.put_object_lock_configuration(
        Bucket=bucket.name, ObjectLockConfiguration={"ObjectLockEnabled": "Enabled"}
    )
    bucket.put("held", ObjectLockLegalHoldStatus="ON")
    bucket.s3.delete_object(Bucket=bucket.name, Key="held")
    # Delete markers are the quickest way to more than one page of versions.
    for _ in range(2):
        bucket.s3.delete_objects(
            Bucket=bucket.name, Delete={"Objects": [{"Key": f"k{number}"} for number in range(600)]}
        )
    bucket.s3.create_multipart_upload(Bucket=bucket.name, Key="open")
    console.go(f"bucket?bucket={bucket.name}")
    console.submit("Empty bucket", "Empty", {"to confirm": "another"}, closes=False)
    console.sees("1,202 versions", console.dialog)
    console.sees("not the name", console.dialog)
    console.dialog.get_by_label("to confirm").fill(bucket.name)
    console.button("Empty", console.dialog).click()
    console.sees("Deleted 1,200 versions.1 failure.held: ", console.card("Changes"))
    console.look("emptied")
    assert (bucket.version_count(), bucket.keys()) == (2, []) and "Uploads" not in bucket.s3.list_multipart_uploads(
        Bucket=bucket.name
    )


def test_copy_and_move(console, bucket):
    other = Bucket(bucket.s3)
    bucket.put(
        "docs/a",
        "docs/sub/b",
        "top",
        Metadata={"owner": "ann"},
        Tagging="t=1",
        StorageClass="STANDARD_IA",
        WebsiteRedirectLocation="/x",
    )
    other.put("backup/top", body=b"theirs")
    console.go(f"objects?bucket={bucket.name}")
    selection = select(console, "docs/", "top")
    console.look("objects")
    console.submit("Move", "Move", {"To the folder": "docs/sub"}, selection, closes=False)
    console.sees("inside it", console.dialog)
    console.look("move")
    console.close_dialog()
    console.submit("Move", "Move", {"To the bucket": other.name, "To the folder": "backup"}, selection)
    console.button("Skip", console.dialog).click()
    console.sees("Moved 2 of 3 objects, and skipped 1.")
    assert (bucket.keys(), other.keys(), other.get("backup/top")) == (
        ["top"],
        ["backup/docs/a", "backup/docs/sub/b", "backup/top"],
        b"theirs",
    )
    moved = other.s3.get_object(Bucket=other.name, Key="backup/docs/a")
    assert [moved[field] for field in ("Metadata", "TagCount", "StorageClass", "WebsiteRedirectLocation")] == [
        {"owner": "ann"},
        1,
        "STANDARD_IA",
        "/x",
    ]
    expect(names(console)).to_have_text(["top"])
    console.submit("Copy", "Copy", {"Name": "second"}, select(console, "top"))
    expect(names(console)).to_have_text(["second", "top"])


@pytest.mark.parametrize("body", [b"newer", b"a"])
def test_a_move_never_deletes_what_it_has_not_copied(console, bucket, body):
    """Regression: two moves in opposite directions deleted both objects, because a copy has the same ETag."""
    bucket.put("a")

    def overwrite_first(route):
        if route.request.method == "DELETE":
            bucket.put("a", body=body)
        route.continue_()

    console.page.route(re.compile("api/console/s3"), overwrite_first)
    console.go(f"objects?bucket={bucket.name}")
    console.submit("Move", "Move", {"Name": "b"}, select(console, "a"))
    console.sees("its source a was not deleted", console.card("Changes"))
    assert (bucket.get("a"), bucket.get("b")) == (body, b"a")


def test_a_folder_is_downloaded_as_a_zip(console, bucket):
    large = os.urandom(3 * MIB)
    bucket.put("f/a b+ä.txt", "f/sub/c", "f/../evil", "f/_.._/evil", "f/secret", "other")
    bucket.put("f/", "f/empty/", body=b"")
    bucket.put("f/large", body=large)
    bucket.s3.put_bucket_policy(
        Bucket=bucket.name,
        Policy=policy(statement("GetObject", f"{bucket.name}/f/secret", effect="Deny", Principal="*")),
    )
    console.go(f"objects?bucket={bucket.name}&prefix=f/")
    archive = zipfile.ZipFile(io.BytesIO(console.download(console.button("Download as zip"), "f.zip")))
    assert archive.testzip() is None
    assert archive.namelist() == [
        "_.._/evil",
        "_.._/evil (2)",
        "a b+ä.txt",
        "empty/",
        "large",
        "sub/c",
        "MISSING-FILES.txt",
    ]
    assert archive.read("large") == large and archive.read("MISSING-FILES.txt") == b"f/secret: 403 Forbidden\n"
    expect(console.button("Download f/secret")).to_have_count(0)
    archive = zipfile.ZipFile(
        io.BytesIO(console.download(console.button("Download", select(console, "f/sub/", "f/large"))))
    )
    assert archive.namelist() == ["large", "sub/c"]


def test_metadata_is_edited_and_all_else_stays(console, bucket):
    name = {"Bucket": bucket.name, "Key": "k"}
    bucket.s3.put_bucket_ownership_controls(
        Bucket=bucket.name, OwnershipControls={"Rules": [{"ObjectOwnership": "ObjectWriter"}]}
    )
    bucket.keep_versions()
    bucket.s3.put_object_lock_configuration(
        Bucket=bucket.name, ObjectLockConfiguration={"ObjectLockEnabled": "Enabled"}
    )
    bucket.put(
        "k",
        Metadata={"a": "1", "b": "2"},
        Tagging="t=1",
        ContentLanguage="de",
        StorageClass="ONEZONE_IA",
        ACL="public-read",
        ObjectLockMode="GOVERNANCE",
        ObjectLockRetainUntilDate="2099-01-01T00:00:00Z",
    )
    console.go(f"object?bucket={bucket.name}&key=k")
    changes = {
        "Content-Type": "text/csv",
        "Cache-Control": "max-age=60",
        "Key of entry 1": "",
        "Key of entry 3": "City",
        "Value of entry 3": "Köln " * 20 + "x",
    }
    console.submit("Edit metadata", "Save", changes)
    console.sees("Köln " * 20 + "x", console.card("Properties"))
    stored = bucket.s3.get_object(**name)
    fields = ("ContentType", "CacheControl", "ContentLanguage", "StorageClass", "TagCount", "ObjectLockMode")
    assert [stored[field] for field in fields] == ["text/csv", "max-age=60", "de", "ONEZONE_IA", 1, "GOVERNANCE"]
    assert sorted(stored["Metadata"]) == ["b", "city"] and fetch(f"{console.node.endpoint}/{bucket.name}/k") == 200
    console.button("Edit metadata").click()
    console.look("metadata")
    bucket.put("k", body=b"somebody else's")
    console.button("Save").click()
    expect(console.dialog.get_by_role("alert")).to_be_visible()
    assert bucket.s3.head_object(**name)["Metadata"] == {}


def test_editing_metadata_keeps_a_lock_that_was_set_after_the_page_had_loaded(console, bucket):
    name = {"Bucket": bucket.name, "Key": "k"}
    bucket.keep_versions()
    bucket.s3.put_object_lock_configuration(
        Bucket=bucket.name, ObjectLockConfiguration={"ObjectLockEnabled": "Enabled"}
    )
    bucket.put("k")
    console.go(f"object?bucket={bucket.name}&key=k")
    console.button("Edit metadata").click()
    console.dialog.get_by_label("Cache-Control").fill("no-store")
    bucket.s3.put_object_retention(**name, Retention={"Mode": "GOVERNANCE", "RetainUntilDate": "2099-01-01T00:00:00Z"})
    console.button("Save").click()
    console.sees("no-store", console.card("Properties"))
    assert bucket.s3.head_object(**name)["ObjectLockMode"] == "GOVERNANCE"


def png():
    def chunk(kind, data):
        return struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))

    rows = b"".join(b"\0" + bytes(range(240)) for _ in range(120))
    return (
        b"\x89PNG\r\n\x1a\n"
        + chunk(b"IHDR", struct.pack(">IIBBBBB", 240, 120, 8, 0, 0, 0, 0))
        + chunk(b"IDAT", zlib.compress(rows))
        + chunk(b"IEND", b"")
    )


def wav():
    with wave.open(file := io.BytesIO(), "wb") as sound:
        sound.setparams((1, 1, 8000, 0, "NONE", ""))
        sound.writeframes(bytes(16000))
    return file.getvalue()


RECORD_VIDEO = """async () => {
    const canvas = Object.assign(document.createElement("canvas"), {width: 320, height: 180});
    const recorder = new MediaRecorder(canvas.captureStream(), {mimeType: "video/webm"});
    const chunks = [];
    recorder.ondataavailable = (event) => event.data.size > 0 && chunks.push(event.data);
    canvas.getContext("2d").fillStyle = "teal";
    recorder.start(100);
    while (chunks.length < 2) {
        canvas.getContext("2d").fillRect(0, 0, 320, 180);
        await new Promise((resolve) => setTimeout(resolve, 30));
    }
    return [...new Uint8Array(await new Blob(chunks).arrayBuffer())];
}"""
PDF = (
    b"%PDF-1.4\n1 0 obj<</Type/Catalog/Pages 2 0 R>>endobj\n2 0 obj<</Type/Pages/Kids[3 0 R]/Count 1>>endobj\n"
    b"3 0 obj<</Type/Page/Parent 2 0 R/MediaBox[0 0 200 100]/Contents 4 0 R>>endobj\n"
    b"4 0 obj<</Length 26>>stream\n1 0 0 rg 20 20 160 60 re f\nendstream endobj\ntrailer<</Root 1 0 R>>\n%%EOF"
)
THEFT = (
    b'<svg xmlns="http://www.w3.org/2000/svg" width="50" height="50">'
    b'<script>alert(localStorage.token)</script><circle cx="25" cy="25" r="20"/></svg>'
)


def test_previews(console, bucket):
    page, shown = console.page, console.card("Preview")
    files = {
        "a.png": png(),
        "a.wav": wav(),
        "a.webm": bytes(page.evaluate(RECORD_VIDEO)),
        "a.pdf": PDF,
        "a.log": "é".encode() * MIB,
        "a.bin": bytes(9),
    }
    for key, body in files.items():
        bucket.put(key, body=body)
    for key, element, field, value in (
        ("a.png", "img", "naturalWidth", 240),
        ("a.wav", "audio", "duration", 2),
        ("a.webm", "video", "videoWidth", 320),
    ):
        console.go(f"object?bucket={bucket.name}&key={key}")
        expect(shown.locator(element)).to_have_js_property(field, value)
    console.look("preview-video")
    console.go(f"object?bucket={bucket.name}&key=a.log")
    console.sees("éééThese are the first 256 KiB", shown)
    console.go(f"object?bucket={bucket.name}&key=a.bin")
    console.sees("No preview", shown)
    console.go(f"object?bucket={bucket.name}&key=a.pdf")
    page.get_by_role("button", name="Load the preview").click()
    expect(shown.locator("iframe")).to_be_visible()
    # The browser's own viewer has taken over.
    until(
        lambda: page.wait_for_timeout(50) or any(frame.url.startswith("chrome-extension://") for frame in page.frames)
    )
    console.look("preview-pdf")


def test_no_preview_runs_in_the_origin_of_the_console(console, bucket):
    page = console.page
    bucket.put("a.svg", body=THEFT, ContentType="image/svg+xml")
    bucket.put("a.pdf", body=b"<html><script>alert(localStorage.token)</script>", ContentType="text/html")
    console.go(f"object?bucket={bucket.name}&key=a.svg")
    image = console.card("Preview").locator("img")
    expect(image).to_have_js_property("naturalWidth", 50)
    link = image.evaluate("image => image.src")
    # A victim may be lured to open the link as a page.
    opened = page.context.new_page()
    opened.on("dialog", lambda dialog: (console.problems.append(dialog.message), dialog.dismiss()))
    opened.goto(link)
    assert opened.evaluate("() => window.origin") == "null"
    console.go(f"object?bucket={bucket.name}&key=a.pdf")
    page.get_by_role("button", name="Load the preview").click()
    frame = console.card("Preview").locator("iframe")
    expect(frame).to_be_visible()
    assert page.request.get(frame.evaluate("frame => frame.src")).headers["content-type"] == "application/pdf"
    session = {"authorization": "Bearer " + page.evaluate("() => localStorage.token")}
    for kind in ("text/html", "text/javascript", "application/xhtml+xml", "image/svg+xml; x"):
        request = {"bucket": bucket.name, "key": "a.svg", "content_type": kind}
        assert (
            page.request.post(f"{url(console.node)}/api/console/preview", data=request, headers=session).status == 400
        )
    console.button("Sign out").click()
    console.sees("Secret key")
    assert page.request.get(link).status == 401


def test_a_public_bucket_is_marked_wherever_it_appears(console, bucket, cluster):
    bucket.put("k")
    bucket.s3.put_bucket_policy(
        Bucket=bucket.name, Policy=policy(statement("GetObject", f"{bucket.name}/*", Principal="*"))
    )
    private, marks = Bucket(bucket.s3), console.page.locator(".mark .badge")
    console.go("buckets")
    rows = console.page.get_by_role("row")
    console.sees("public", rows.filter(has=console.page.get_by_role("link", name=bucket.name, exact=True)))
    expect(
        rows.filter(has=console.page.get_by_role("link", name=private.name, exact=True)).locator(".badge")
    ).to_have_count(0)
    for page in ("bucket?", "object?key=k&", "objects?"):
        console.go(f"{page}bucket={bucket.name}")
        expect(marks).to_have_text(["public"])
    console.button("Copy", select(console, "k")).click()
    console.sees(f"{bucket.name} (public)", console.dialog)
    console.close_dialog()
    bucket.s3.put_public_access_block(
        Bucket=bucket.name, PublicAccessBlockConfiguration={"RestrictPublicBuckets": True}
    )
    console.page.reload()
    expect(console.button("Upload files")).to_be_visible()
    expect(marks).to_have_count(0)


def offered(console):
    expect(console.page.locator(".spinner")).to_have_count(0)
    return set(console.page.locator("main button:not(.sort)").all_inner_texts())


def test_a_reader_is_offered_no_change(fresh, bucket):
    bucket.keep_versions()
    bucket.put("k", "k")
    console = fresh.sign_in(new_key(fresh.node, "--read", bucket.name))
    expect(console.page.get_by_role("navigation", name="Sections").get_by_role("link")).to_have_text(["Buckets"])
    console.sees(bucket.name)
    assert offered(console) == {"Open another"}
    console.follow(bucket.name)
    select(console, "k")
    assert offered(console) == {"Download as zip", "Download", "Copy", "Clear"}
    console.look("reader")
    console.follow("k")
    console.sees("No tags")
    assert (
        offered(console) == {"Download", "Share"}
        and console.card("Retention").count() == console.card("Shards").count() == 0
    )
    console.go(f"bucket?bucket={bucket.name}")
    expect(console.page.locator("main h2")).to_have_text(["Versioning", "Object Lock"])
    assert offered(console) == set()
    for address in ("overview", "cluster", "keys", "trace"):
        console.go(address)
        console.sees("needs an admin key")


def test_a_key_is_led_to_its_folders(fresh, bucket):
    bucket.put("team/notes", "inbox/taken", "others/secret")
    listing = statement("ListBucket", bucket.name, Condition={"StringLike": {"s3:prefix": "team/*"}})
    console = fresh.sign_in(new_key(fresh.node, listing, statement("GetObject", f"{bucket.name}/team/*")))
    console.follow(bucket.name)
    expect(names(console)).to_have_text(["notes"])
    console.button("Sign out").click()

    console.sign_in(new_key(fresh.node, listing, statement("PutObject", f"{bucket.name}/inbox/*")))
    console.go(f"objects?bucket={bucket.name}")
    expect(names(console)).to_have_text(["inbox/", "team/"])
    assert offered(console) == set()
    console.look("entrances")
    console.follow("inbox/")
    console.sees("You may upload here")
    # This key cannot see that the object exists, and is asked all the same.
    choose_files(console, taken=bytes(8 * MIB), new=b"new")
    console.button("Skip", console.dialog).click()
    console.sees("Uploaded 1 of 2 files, and skipped 1.")
    assert (
        bucket.get("inbox/taken") == b"inbox/taken"
        and outcome(bucket.s3.head_object, Bucket=bucket.name, Key="inbox/new") == "ok"
    )


def test_deleted_files_and_folders_are_restored_from_their_versions(console, bucket):
    bucket.keep_versions()
    bucket.put("a", "logs/1", "logs/kept", body=b"old")
    bucket.put("a", "logs/deep/2", "logs/kept", "other")
    for key in ("a", "a", "logs/1", "logs/deep/2", "other"):
        bucket.s3.delete_object(Bucket=bucket.name, Key=key)
    console.go(f"objects?bucket={bucket.name}&deleted=1")
    console.submit("Restore", "Restore", within=select(console, "a", "logs/"))
    console.sees("Restored 3 of 3 objects.")
    expected = {"a": b"a", "logs/1": b"old", "logs/deep/2": b"logs/deep/2", "logs/kept": b"logs/kept"}
    assert {key: bucket.get(key) for key in bucket.keys()} == expected


def test_an_earlier_time_is_browsed_and_restored(fresh, cluster, bucket):
    node = cluster.asked
    console = fresh.sign_in(node)
    console.go(f"bucket?bucket={bucket.name}")
    console.submit("Set window", "Save", {"Window in days": "7"}, console.card("History"))
    console.sees("Window7 d", console.card("History"))
    console.look("history")
    console.submit("Set window", "Save", {"Window in days": "1"}, console.card("History"), closes=False)
    console.sees("A shorter window destroys history", console.dialog)
    console.close_dialog()
    bucket.put("a", "logs/replaced", "logs/same", "logs/deep/deleted", "other", Metadata={"m": "1"})
    bucket.put("logs/tagged", Tagging="t=1")
    second = moment()
    bucket.put("logs/replaced", "logs/later", body=b"new")
    bucket.s3.delete_object_tagging(Bucket=bucket.name, Key="logs/tagged")
    for key in ("a", "logs/deep/deleted", "other"):
        bucket.s3.delete_object(Bucket=bucket.name, Key=key)
    if cluster.name == "restricted":
        console.button("Sign out").click()
        console.sign_in(new_key(node, "--read", "*", "--write", "*", statement("ReadBucketHistory", "objects-*")))

    console.go(f"objects?bucket={bucket.name}")
    console.button("Delete", select(console, "logs/")).click()
    console.sees("The bucket keeps a history", console.dialog)
    console.close_dialog()
    # A browser drops the seconds from a value if they are zero.
    picked = time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(second)).removesuffix(":00")
    console.page.get_by_label("As it was at").fill(picked)
    console.button("Show").click()
    console.sees(view_of(second, bucket.name))
    expect(names(console)).to_have_text(["logs/", "a", "other"])
    assert console.download(console.button("Download a")) == b"a"
    selection = select(console, "a")
    console.look("view")
    expect(selection.get_by_role("button")).to_have_text(["Restore", "Download", "Clear"])
    console.submit("Restore", "Restore", within=selection)
    console.sees("Restored 1 of 1 object.")
    console.follow("logs/")
    expect(names(console)).to_have_text(["deep/", "replaced", "same", "tagged"])
    archive = zipfile.ZipFile(io.BytesIO(console.download(console.button("Download as zip"))))
    assert archive.read("replaced") == b"logs/replaced"
    if cluster.name == "restricted":
        expect(console.page.get_by_role("link", name="History", exact=True)).to_have_count(0)
        expect(console.button("Rewind this folder")).to_have_count(0)
        console.submit("Restore this folder", "Restore")
        console.button("Replace", console.dialog).click()
        console.sees("Restored 3 of 3 objects.")
    else:
        expect(console.button("Restore this folder")).to_have_count(0)
        console.submit("Rewind this folder", "Rewind", {"Keep the objects that were added later": True})
        console.sees("done Rewind of the objects under logs/", console.card("Latest rewind"))
        console.sees("3 restored", console.card("Latest rewind"))
        console.go(f"objects?bucket={bucket.name}&prefix=logs/&at={second}")
    assert bucket.keys() == ["a", "logs/deep/deleted", "logs/later", "logs/replaced", "logs/same", "logs/tagged"]
    assert bucket.s3.get_object(Bucket=bucket.name, Key="logs/tagged")["TagCount"] == 1
    assert bucket.get("logs/replaced") == b"logs/replaced"
    assert bucket.s3.head_object(Bucket=bucket.name, Key="a")["Metadata"] == {"m": "1"}
    console.follow("Back to the present")
    expect(names(console)).to_have_text(["deep/", "later", "replaced", "same", "tagged"])
    console.go(f"objects?bucket={bucket.name}&at={second - 3600}")
    console.sees("Its window is from")
