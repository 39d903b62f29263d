"""Point-in-time recovery in the console, in headless Chromium at a follower of three nodes."""

import contextlib
import io
import itertools
import re
import zipfile

import pytest
from playwright.sync_api import expect

from support.clients.access import new_key, statement
from support.clients.console import chromium, tab, three_nodes
from support.clients.history import moment, stamp, view_of
from support.nodes.lab import MIB, until

pytestmark = pytest.mark.browser
HOSTILE = "<img src=x onerror=alert(1)>`x`\u202e"
ESCAPED = "<img src=x onerror=alert(1)>`x`\\u{202e}"
_numbers = itertools.count(1)


@pytest.fixture(scope="module")
def node():
    with three_nodes("healthy") as lab:
        yield lab.asked


@pytest.fixture(scope="module")
def browser():
    with chromium() as launched:
        yield launched


@pytest.fixture
def console(browser, node):
    with tab(browser, node, "history") as opened:
        yield opened.sign_in(node)


class Bucket:
    """A bucket with a history."""

    def __init__(self, node, name=None):
        self.s3, self.name = node.s3(6), name or f"history-{next(_numbers)}"
        self.s3.create_bucket(Bucket=self.name)
        node.report("history", self.name, "--window", "7d")

    def put(self, *keys, body=b"old"):
        for key in keys:
            self.s3.put_object(Bucket=self.name, Key=key, Body=body)

    def delete(self, *keys, caller=None):
        s3 = caller.boto3() if caller else self.s3
        s3.delete_objects(Bucket=self.name, Delete={"Objects": [{"Key": key} for key in keys]})

    def contents(self):
        pages = self.s3.get_paginator("list_objects_v2").paginate(Bucket=self.name)
        keys = [entry["Key"] for page in pages for entry in page.get("Contents", [])]
        return {key: self.s3.get_object(Bucket=self.name, Key=key)["Body"].read() for key in keys}


@pytest.fixture
def bucket(node):
    return Bucket(node)


def names(console):
    return console.page.locator("tbody .entry")


def bars_with_deletes(console):
    return console.page.get_by_role("toolbar").get_by_role("button", name=re.compile(r": [1-9]\d* deleted"))


def preview(console, bucket, second):
    console.go(f"history?bucket={bucket.name}&at={second}")
    console.button("Rewind the bucket").click()
    console.sees("would return", console.dialog)


def confirm(console):
    console.button("Rewind", console.dialog).click()
    expect(console.dialog).to_have_count(0)
    return console.card("Latest rewind")


@contextlib.contextmanager
def altered_reports(console, alter):
    """Passes each report of a history through `alter` on its way to the console."""
    console.page.route("**/change-history", lambda route: route.fulfill(json=alter(route.fetch().json())))
    try:
        yield
    finally:
        console.page.unroute_all(behavior="ignoreErrors")


def test_the_keyboard_leads_from_the_chart_to_the_start_of_a_burst_and_a_rewind_undoes_it(console, node):
    thief = new_key(node, "--write", "*")
    keys = ["a", "b", "c", "d", "logs/1", HOSTILE]

    def burst():
        """Deletes in two successive seconds. Returns `None` if the machine was too slow for that."""
        bucket = Bucket(node)
        bucket.put(*keys)
        first = moment()
        bucket.delete("a", caller=thief)
        moment()
        bucket.delete("b", "c", "logs/1", HOSTILE, caller=thief)
        return (bucket, first) if moment() == first + 2 else None

    bucket, first = until(burst, 120, "deletes in two successive seconds")
    bucket.put("later")

    console.go(f"objects?bucket={bucket.name}")
    expect(console.page.get_by_label("As it was at")).not_to_have_value("")
    console.follow("History")
    console.sees("Created 7Deleted 5Overwritten 0")
    console.button("Show").focus()
    # The tab key stops at the bar with the most damage, which is not the first of the burst.
    console.page.keyboard.press("Tab")
    expect(bars_with_deletes(console).last).to_be_focused()
    console.page.keyboard.press("Enter")
    console.sees(f"key {thief.key_name} has also deleted or overwritten 1 object")
    console.look("chart")
    console.button("Go back to where that began").press("Enter")
    console.sees(view_of(first, bucket.name))
    expect(bars_with_deletes(console).first).to_be_focused()

    console.page.keyboard.press("ArrowRight")
    expect(bars_with_deletes(console).last).to_be_focused()
    expect(names(console)).to_have_text(["logs/", ESCAPED, "a", "b", "c", "d"])
    console.button("Rewind the bucket").press("Enter")
    console.sees("5 objects would return", console.dialog)
    console.sees("1 object would be deleted", console.dialog)
    console.sees(ESCAPED, console.dialog)
    console.sees("5 restored (15 B), 1 deleted, 0 skipped, 0 failed", confirm(console))
    console.sees("done Rewind of all objects")
    assert bucket.contents() == dict.fromkeys(keys, b"old")

    console.submit("Undo", "Rewind")
    console.sees("1 restored (3 B), 5 deleted")
    assert list(bucket.contents()) == ["d", "later"]


def test_a_long_bar_snaps_to_the_exact_second_and_can_be_zoomed(console, node, bucket):
    thief = new_key(node, "--write", "*")
    keys = [f"many/{number:03}" for number in range(600)]
    bucket.put("log", *keys)
    overwritten = moment()
    bucket.put("log", body=b"new")
    deleted = moment()
    bucket.delete(*keys, caller=thief)

    # A bucket that is a week old has bars of three hours.
    with altered_reports(console, lambda report: {**report, "from_s": report["to_s"] - 7 * 86400}):
        console.go(f"history?bucket={bucket.name}")
        console.sees("Created 601Deleted 600Overwritten 1")
        bars_with_deletes(console).click()
        is_same_bar = overwritten // 10800 == deleted // 10800
        console.sees(view_of(overwritten if is_same_bar else deleted, bucket.name))
        console.page.get_by_role("row", name=f"key {thief.key_name}").get_by_role("button").click()
        console.sees(view_of(deleted, bucket.name))
        console.look("week")

        console.sees("A bar covers 3 h")
        console.button("Zoom in").click()
        expect(console.button("Show the whole window")).to_be_visible()
        expect(console.page.locator("figure")).not_to_contain_text("A bar covers 3 h")
        console.follow("many/")
        console.sees("Created 600Deleted 600Overwritten 0")
        console.button("Rewind this folder").click()
        console.sees("600 objects would return", console.dialog)
        console.sees("600 restored", confirm(console))
        assert len(bucket.contents()) == 601


def test_harmful_settings_need_their_own_agreement_and_a_later_change_needs_it_again(console, bucket):
    def expire(days):
        rule = {"ID": HOSTILE, "Status": "Enabled", "Filter": {}, "Expiration": {"Days": days}}
        bucket.s3.put_bucket_lifecycle_configuration(Bucket=bucket.name, LifecycleConfiguration={"Rules": [rule]})

    bucket.put("a")
    second = moment()
    bucket.delete("a")
    expire(30)
    preview(console, bucket, second)
    console.sees("<img src=x onerror=alert(1)>`x`", console.dialog)
    console.sees("could expire restored objects", console.dialog)
    assert "\u202e" not in console.dialog.inner_text()
    expect(console.button("Rewind", console.dialog)).to_be_disabled()
    console.look("preview")

    agreement = console.dialog.get_by_label("Restore the objects under these settings anyway")
    agreement.check()
    expire(1)
    console.button("Rewind", console.dialog).click()
    console.sees("a setting has changed", console.dialog)
    expect(agreement).not_to_be_checked()
    assert bucket.contents() == {}

    agreement.check()
    console.sees("done Rewind", confirm(console))
    assert bucket.contents() == {"a": b"old"}


def test_skipped_keys_and_the_held_view_are_shown_until_a_rewind_succeeds(console, bucket):
    bucket.put("a", HOSTILE)
    second = moment()
    bucket.put("a", HOSTILE, body=b"bad")
    preview(console, bucket, second)
    bucket.put(HOSTILE, body=b"meanwhile")

    result = confirm(console)
    console.sees("1 key skipped", result)
    console.sees("does not expire until a rewind of all objects", result)
    console.look("skipped")
    console.button("List the skipped keys").click()
    console.sees(f"{ESCAPED}, changed at", console.dialog)
    console.close_dialog()
    assert bucket.contents() == {"a": b"old", HOSTILE: b"meanwhile"}

    console.submit("Rewind again", "Rewind")
    console.sees("done Rewind", result)
    expect(result).not_to_contain_text("does not expire")
    assert bucket.contents() == {"a": b"old", HOSTILE: b"old"}


def test_failures_are_shown_and_an_obstacle_blocks_the_next_rewind(console, node, bucket):
    bucket.put("a", "b", "kept")
    second = moment()
    bucket.delete("a", "b")
    preview(console, bucket, second)
    node.report("quota", bucket.name, "--objects", "2")

    result = confirm(console)
    console.sees("1 key failed", result)
    console.sees("1 object could not be rewound. The last was", result)
    console.sees("does not expire", result)
    console.button("Rewind again").click()
    console.sees("The rewind would fail: the bucket would have 3 objects", console.dialog)
    expect(console.button("Rewind", console.dialog)).to_be_disabled()
    console.look("obstacle")


def test_a_selected_folder_is_rewound_alone_and_can_keep_later_uploads(console, bucket):
    bucket.put("logs/a", "logs/b", "other")
    second = moment()
    bucket.delete("logs/a", "other")
    bucket.put("logs/b", "logs/later", body=b"new")

    console.go(f"history?bucket={bucket.name}&at={second}")
    console.page.get_by_label("Select logs/", exact=True).check()
    selection = console.page.get_by_role("group", name="Selection")
    expect(selection.get_by_role("button")).to_have_text(["Rewind", "Restore", "Download", "Clear"])
    console.button("Rewind", selection).click()
    console.sees("1 object would be deleted", console.dialog)
    console.dialog.get_by_label("Keep the objects that were added later").check()
    console.sees("0 objects would be deleted", console.dialog)

    console.sees("2 restored (6 B), 0 deleted", confirm(console))
    assert bucket.contents() == {"logs/a": b"old", "logs/b": b"old", "logs/later": b"new"}


def test_a_running_rewind_shows_its_progress_and_offers_to_cancel(console, bucket):
    bucket.put("a")
    second = moment()
    bucket.delete("a")
    preview(console, bucket, second)
    console.sees("done Rewind", confirm(console))

    # A real rewind ends too soon to be watched.
    def running(report):
        return {**report, "rewind": {**report["rewind"], "is_running": True, "expected": 4}}

    with altered_reports(console, running):
        expect(console.page.get_by_role("progressbar")).to_have_attribute("aria-valuenow", "25")
        console.look("progress")
        console.button("Cancel the rewind").click()
        console.sees(f"no rewind of the bucket {bucket.name} is running")

        bucket.delete("a")
        preview(console, bucket, second)
        console.sees("Another rewind of this bucket is running", console.dialog)
        expect(console.button("Rewind", console.dialog)).to_be_disabled()


def test_a_dropped_span_is_marked(console, node, bucket):
    bucket.put("a")
    second = moment()
    moment()
    bucket.put("a", body=b"junk")
    node.report("history", bucket.name, "--drop-after", stamp(second), "--yes")

    console.go(f"history?bucket={bucket.name}")
    console.sees("An operator has dropped the history of")
    expect(console.page.get_by_role("button", name="history dropped").first).to_be_visible()


def test_the_limit_can_be_lowered_and_raising_it_names_the_command(console, node, bucket):
    console.go(f"bucket?bucket={bucket.name}")
    card = console.card("History")
    console.submit("Set window", "Save", {"Size limit in GiB": "1"}, card)
    console.sees("of 1.0 GiB", card)
    console.submit("Set window", "Save", {"Window in days": "8"}, card)
    console.sees("Window8 d", card)

    for typed, limit in (("2", str(2 << 30)), ("", "none")):
        console.submit("Set window", "Save", {"Size limit in GiB": typed}, card, closes=False)
        console.sees("Nothing was saved", console.dialog)
        expect(console.dialog.locator("code")).to_have_text(f"hamster history {bucket.name} --limit {limit}")
        console.close_dialog()
    assert node.report("history", bucket.name)["limit_bytes"] == 1 << 30
    assert node.report("history", bucket.name, "--limit", str(2 << 30))["limit_bytes"] == 2 << 30


def test_a_restricted_key_reads_the_view_of_a_bucket_with_a_long_name(console, node):
    bucket = Bucket(node, "history-".ljust(63, "x"))
    bucket.put("a")
    second = moment()
    bucket.delete("a")
    console.button("Sign out").click()
    reader = new_key(node, "--read", "*", statement("ReadBucketHistory", "history-*"))
    console.sign_in(reader)

    console.go(f"objects?bucket={bucket.name}&at={second}")
    assert console.download(console.button("Download a")) == b"old"
    archive = zipfile.ZipFile(io.BytesIO(console.download(console.button("Download as zip"))))
    assert archive.read("a") == b"old"
    view = console.page.locator(".notice code").inner_text()
    assert len(view) <= 63
    assert reader.boto3().get_object(Bucket=view, Key="a")["Body"].read() == b"old"


def test_the_shards_of_an_object_name_the_copies_that_share_them(console, bucket):
    bucket.put("a", body=bytes(MIB))
    bucket.s3.copy_object(Bucket=bucket.name, Key=HOSTILE, CopySource=f"{bucket.name}/a")

    console.go(f"object?bucket={bucket.name}&key=a")
    console.sees(f"The same shards hold {bucket.name}/{ESCAPED}. Such a copy", console.card("Shards"))
