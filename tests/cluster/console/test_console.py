"""The console in headless Chromium, at a follower of three nodes. Every task runs with all nodes up and with one down.
test_console_objects.py has the work with objects."""

import copy
import itertools
import os
import re
import signal
import subprocess
import sys
import time

import pytest
from playwright.sync_api import expect

from support.clients.access import caller, fetch, key_command, new_key, outcome, policy, statement
from support.clients.changes import root
from support.clients.console import Console, chromium, tab, three_nodes
from support.nodes.lab import BUCKET, MIB, until
from support.nodes.server import free_port
from support.services.provider import Provider, add_node, role_flags
from support.services.receiver import Receiver, notify

pytestmark = pytest.mark.browser
PEOPLE = {
    "u-ann": {"preferred_username": "ann", "groups": ["staff"]},
    "u-olga": {"preferred_username": "olga", "groups": ["ops", "staff"]},
}
_numbers = itertools.count(1)


@pytest.fixture(scope="module", params=["healthy", "one-down"])
def cluster(request):
    provider = Provider(PEOPLE)

    def add(lab, **settings):
        add_node(
            lab,
            provider,
            serve_args=["--website", f"127.0.0.1:{free_port()}", "--website-domain", "localhost"],
            **settings,
        )

    with three_nodes(request.param, add) as lab:
        lab.provider = provider
        yield lab
    provider.kill()


@pytest.fixture(scope="module")
def browser():
    with chromium() as launched:
        yield launched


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
    assert page.context.cookies() == [] and fresh.node.secret_key not in page.evaluate(
        "() => JSON.stringify([localStorage, sessionStorage])"
    )
    second = Console(page.context, fresh.node, "second")
    second.sees("Capacity")
    fresh.button("Sign out").click()
    fresh.sees("Secret key")
    second.sees("Secret key")
    fresh.sign_in(fresh.node)
    second.sees("Capacity")


def test_a_late_refusal_of_an_earlier_session_does_not_end_the_next(fresh):
    """Regression: the tab signed out, and forgot a token that was still valid."""
    page = fresh.sign_in(fresh.node).page
    held = []
    page.route(re.compile("late-request"), lambda route: held.append(route))
    page.evaluate(
        "async () => { window.late = (await import('./assets/lib/api.js')).admin('late-request')"
        ".catch((error) => error.status); }"
    )
    until(lambda: page.wait_for_timeout(50) or held)
    fresh.button("Sign out").click()
    fresh.sign_in(fresh.node).sees("Capacity")
    held[0].fulfill(status=401, body="{}")
    assert page.evaluate("() => window.late") == 401
    assert page.evaluate("() => localStorage.getItem('token')")


def test_single_sign_on(fresh, cluster, bucket):
    page, provider = fresh.page, cluster.provider
    provider.start()
    home = "${jwt:preferred_username}/*"
    staff = new_key(
        fresh.node,
        *role_flags(provider, "groups=staff"),
        statement("PutObject", f"{bucket}/{home}"),
        statement("ListBucket", bucket, Condition={"StringLike": {"s3:prefix": home}}),
    )
    key_command(fresh.node, "create", "operators", "--admin", *role_flags(provider, "groups=ops"))
    # The provider's pages ask for a font.
    fresh.origins += (provider.issuer, "https://fonts.")
    page.route("https://fonts.*/**", lambda route: route.abort())

    def sign_in(subject):
        page.context.clear_cookies()
        fresh.button("Sign in with 127.0.0.1").click()
        page.locator("[name=login]").fill(subject)
        page.locator("[name=password]").fill("any")
        fresh.button("Sign-in").click()
        with page.expect_request(lambda request: "?code=" in request.url) as returned:
            fresh.button("Continue").click()
        return returned.value.url

    page.goto(f"{page.url}#/objects?bucket={bucket}")
    response = sign_in("u-ann")
    fresh.sees(f"annRole {staff.key_name}")
    fresh.sees(f"{bucket} / ann", page.get_by_role("navigation", name="Folders"))
    assert "code=" not in page.url
    fresh.button("Sign out").click()
    fresh.sees("Secret key")
    page.goto(response)
    fresh.sees("Secret key")
    sign_in("u-olga")
    fresh.sees("Choose a role")
    fresh.look("roles")
    fresh.button("operators").click()
    fresh.follow("Overview")
    fresh.sees("Capacity")
    fresh.button("Sign out").click()
    sign_in("u-stranger")
    fresh.sees("no role accepts")
    fresh.look("sso-refused")


def test_overview(console, cluster, s3):
    if cluster.down:
        outage = re.compile(f"{cluster.down.name} (is|has been) down")
        console.sees(outage, console.card("Health").get_by_role("listitem").first)
        console.sees(re.compile("no redundancy left|needs attention"), console.card("Health").get_by_role("heading"))
    else:
        console.sees("The cluster is healthy", console.card("Health"))
    console.sees("2 of 3 up" if cluster.down else "3 of 3 up", console.card("Nodes"))
    console.sees(re.compile(r"\d MiB used"), console.card("Capacity"))
    # The charts add up the nodes, so requests at another one show.
    other, deadline = cluster.leader().s3(6), time.monotonic() + 60
    while (
        console.card("Requests").locator("polyline").first.get_attribute("points").count(",") < 3
        or "Out 0 B/s" in console.card("Throughput").inner_text()
    ):
        assert time.monotonic() < deadline
        other.get_object(Bucket=BUCKET, Key="sample0")["Body"].read()
    console.sees(re.compile(r"All nodes (?!0/s)"), console.card("Requests"))
    console.sees(re.compile(r"p99 (?!0 ms)"), console.card("Latency"))
    console.look("overview")


def test_charts_show_what_happened_before_they_were_opened(fresh, cluster):
    other = cluster.leader()
    other.fill("burst", 5, 8 * MIB)
    fresh.node.shows(
        lambda status: (
            not any(
                core["bytes_in_per_second"]
                for member in status["members"]
                for core in (member.get("status") or status)["cores"]
            )
        )
    )
    chart = fresh.sign_in(fresh.node).card("Throughput")
    fresh.sees("In 0 B/s", chart)
    # The axis would end at 1 MiB/s without the burst.
    expect(chart.locator("figure > small")).not_to_have_text("1.0 MiB/s")


def test_cluster_map_prediction_and_drain(console, cluster):
    console.go("cluster")
    if cluster.down:
        console.sees("See the findings")
    console.go("cluster")
    leader, node = cluster.leader(), cluster.asked
    for member in cluster.nodes:
        console.button(member.name, console.card(f"zone {member.zone}")).click()
        console.sees(f"{member.name}down" if member is cluster.down else "Core 1", console.card("Details"))
    console.look("cluster")
    console.button(leader.name).click()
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

    console.button(f"Drive 1 of {node.name}: ok").click()
    console.submit(f"Drain drive 1 of {node.name}", "Drain")
    until(
        lambda: node.member(node)["drives"][0]["state"] == "draining" and node.member(node)["drives"][0]["shards"] == 0,
        90,
    )
    console.page.keyboard.press("Escape")
    console.submit(f"Undrain drive 1 of {node.name}", "Undrain")
    assert node.member(node)["drives"][0]["state"] == "active"


def test_twenty_nodes_of_24_drives_fit_and_refreshing_keeps_the_focus_and_the_selected_text(console):
    page, refreshes = console.page, itertools.count()

    def enlarge(route):
        status, turn = route.fetch().json(), next(refreshes)
        own = next(member for member in status["members"] if member["number"] == status["number"])
        status["cores"] = [
            {**status["cores"][0], "core": core, "utilization": (core * 37 + turn) % 100 / 100} for core in range(64)
        ]
        report = {"cores": status["cores"], "waits_for": []}
        drives = [
            {**own["drives"][0], "number": number, "used_bytes": (number + turn) << 38, "free_bytes": 4 << 40}
            for number in range(1, 25)
        ]
        status["members"] = [
            {
                **own,
                "number": number,
                "name": f"storage-{number:02}",
                "zone": f"rack-{number % 4}",
                "role": "voter",
                "status": report,
                "drives": copy.deepcopy(drives),
            }
            for number in range(1, 21)
        ]
        status["members"][6]["drives"][9]["fault"] = "hung"
        status["members"][11].update(reachable=False, status=None, number=99)
        route.fulfill(json=status)

    page.route("**/get-status", enlarge)
    console.go("cluster")
    console.button("Drive 10 of storage-07: hung").click()
    console.sees("hung", console.card("drive 10 of storage-07"))
    console.look("large-cluster")
    page.set_viewport_size({"width": 1920, "height": 1080})
    assert page.locator(".zones").bounding_box()["height"] < 950
    assert page.get_by_role("img", name="Cores of storage-01").locator("span").count() == 64

    focused, used = (
        console.button("Drive 3", console.card("Details")),
        console.card("drive 10 of storage-07").locator("small").first,
    )
    focused.focus()
    used.evaluate("element => getSelection().selectAllChildren(element.parentElement)")
    before = used.inner_text()
    expect(used).not_to_have_text(before)
    expect(focused).to_be_focused()
    assert "Drive 10" in page.evaluate("() => String(getSelection())")
    page.unroute_all(behavior="ignoreErrors")


def test_the_trace_shows_the_requests_of_other_nodes(console, cluster, bucket):
    other = cluster.leader().s3(6)
    other.put_bucket_policy(Bucket=bucket, Policy=policy(statement("GetObject", f"{bucket}/*", Principal="*")))
    console.go("trace")
    console.page.get_by_label("Buckets").fill(bucket)
    console.page.get_by_label("Status").select_option("Errors")
    console.button("Apply").click()
    rows = console.page.locator("tbody tr")

    def is_traced():
        other.put_object(Bucket=bucket, Key="fine")
        outcome(other.get_object, Bucket=bucket, Key="<missing>")
        console.page.wait_for_timeout(100)
        return rows.count() > 2

    until(is_traced)
    console.button("Pause").click()
    console.sees(re.compile(f"404GetObject{bucket}/<missing> public.*{cluster.leader().name}"), rows.first)
    assert rows.filter(has_text="fine").count() == 0
    if cluster.down:
        console.sees(f"{cluster.down.name}: it is down")
    console.look("trace")
    rows.first.get_by_role("button").click()
    console.sees("404 NoSuchKey", console.dialog)


def test_the_quota_of_a_folder_is_added_changed_and_removed(console, cluster, bucket):
    node, folder = cluster.leader(), f"{bucket}/alice/"
    node.boto3().put_object(Bucket=bucket, Key="alice/a", Body=bytes(MIB))
    console.go("buckets")
    console.submit("Add quota", "Add", {"Tenant or folder": folder, "Limit of objects": "4"})
    row = console.card("Tenants and folders").get_by_role("row").filter(has_text=folder)
    console.sees("25 % of 4 objects", row)
    console.look("quotas")

    console.submit("Set quota", "Save", {"Size limit": "2"}, within=row)
    console.sees("25 % of 2.0 GiB or 4 objects", row)
    assert node.report("quota", folder)["quota_bytes"] == 2 << 30

    console.submit("Remove", "Remove", within=row)
    console.sees("No tenant or folder is tracked")


def test_the_traffic_page_shows_the_busiest_buckets_and_keys_of_other_nodes(console, cluster, bucket):
    key = new_key(cluster.leader(), "--write", bucket)
    s3 = key.boto3()
    console.go("overview")
    console.follow("Traffic")

    def is_first(title, name):
        return console.card(title).locator("tbody td:first-child").all_inner_texts()[:1] == [name]

    def are_both_first():
        s3.put_object(Bucket=bucket, Key="large", Body=bytes(MIB))
        console.page.wait_for_timeout(100)
        return is_first("Busiest buckets", bucket) and is_first("Busiest keys", key.key_name)

    until(are_both_first)
    console.sees(re.compile("[KM]iB"), console.card("Busiest keys").locator("tbody tr").first)
    if cluster.down:
        console.sees(f"The traffic of some nodes is missing. {cluster.down.name}: it is down")
    console.look("traffic")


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
    foreign = {
        "ID": "tagged",
        "Status": "Enabled",
        "Filter": {"And": {"Prefix": "x&\ny", "Tags": [{"Key": "a", "Value": "c"}], "ObjectSizeGreaterThan": 5}},
        "Expiration": {"Days": 99},
        "NoncurrentVersionExpiration": {"NoncurrentDays": 3, "NewerNoncurrentVersions": 2},
    }
    s3.put_bucket_lifecycle_configuration(Bucket="photos", LifecycleConfiguration={"Rules": [foreign]})
    console.button("Add rule", console.card("Lifecycle")).click()
    console.dialog.get_by_text("Only objects with tags").click()
    for label, value, refusal in [
        ("Name", "all", None),
        ("Expire objects", "1", "in the whole bucket. Limit it"),
        ("Value of tag 1", "temporary", "needs a key"),
    ]:
        console.dialog.get_by_label(label).first.fill(value)
        if refusal:
            console.button("Save", console.dialog).click()
            console.sees(refusal, console.dialog)
    console.close_dialog()
    console.submit(
        "Add rule", "Save", {"Name": "logs", "Prefix": "logs/<", "Expire objects": "30"}, console.card("Lifecycle")
    )
    console.sees("Expire objects after 30 days")
    added = {"ID": "logs", "Status": "Enabled", "Filter": {"Prefix": "logs/<"}, "Expiration": {"Days": 30}}
    assert s3.get_bucket_lifecycle_configuration(Bucket="photos")["Rules"] == [foreign, added]
    console.button("Edit", console.card("Lifecycle")).first.click()
    console.look("lifecycle-rule")
    console.close_dialog()
    console.submit(
        "Edit", "Save", {"Expire objects": "100", "Enabled": False}, console.card("Lifecycle").get_by_role("row").nth(1)
    )
    edited = {**foreign, "Status": "Disabled", "Expiration": {"Days": 100}}
    assert s3.get_bucket_lifecycle_configuration(Bucket="photos")["Rules"] == [edited, added]
    console.submit("Add rule", "Save", {"Origins": "https://app.example.com", "PUT": True}, console.card("CORS"))
    console.submit("Edit", "Save", {"cache the answer": "60", "GET": False}, console.card("CORS"))
    [rule] = s3.get_bucket_cors(Bucket="photos")["CORSRules"]
    assert (rule["AllowedOrigins"], rule["AllowedMethods"], rule["MaxAgeSeconds"]) == (
        ["https://app.example.com"],
        ["PUT"],
        60,
    )
    console.submit("Enable website", "Save", {"Error document": "404.html"})
    console.sees("The bucket is private", console.card("Website"))
    console.submit("Edit policy", "Save", {"Policy": "{}"}, closes=False)
    expect(console.dialog.get_by_role("alert")).to_be_visible()
    console.button("Use the example: anyone may download").click()
    console.button("Save").click()
    console.sees("The bucket is public")
    assert fetch(f"{console.node.endpoint}/photos/a") == 200
    s3.put_object(Bucket="photos", Key="index.html", Body=b"<h1>Holiday</h1>", ContentType="text/html")
    site = console.page.context.new_page()
    site.goto(console.card("Website").get_by_role("link").get_attribute("href"))
    expect(site.locator("h1")).to_have_text("Holiday")
    site.close()
    console.look("bucket")
    console.submit("Remove", "Remove", within=console.card("CORS"))
    assert outcome(s3.get_bucket_cors, Bucket="photos") == "NoSuchCORSConfiguration"
    console.follow("Buckets")
    console.sees("1.0 MiB", console.page.get_by_role("row").filter(has_text="photos"))
    console.look("buckets")


def test_a_restricted_key_edits_the_rules_that_it_may(fresh, s3, bucket):
    console = fresh.sign_in(
        new_key(fresh.node, statement("GetBucketCORS PutBucketCORS GetLifecycleConfiguration", bucket))
    )
    console.go(f"bucket?bucket={bucket}")
    console.sees("nothing expires")
    console.submit("Add rule", "Save", {"Origins": "https://a.example"})
    console.submit("Edit", "Save", {"Origins": "https://b.example"})
    assert s3.get_bucket_cors(Bucket=bucket)["CORSRules"][0]["AllowedOrigins"] == ["https://b.example"]
    expect(console.page.locator("main h2")).to_have_text(["Lifecycle", "CORS"])


def test_download_and_share_end_with_the_key(fresh, s3, bucket):
    s3.put_object(Bucket=bucket, Key="large.bin", Body=(large := os.urandom(20 * MIB)))
    key = new_key(fresh.node, "--read", bucket)
    console = fresh.sign_in(key)
    console.follow(bucket)
    assert console.download(console.button("Download large.bin"), "large.bin") == large
    console.follow("large.bin")
    console.submit("Share", "Create link")
    link = console.dialog.get_by_label("Link", exact=True).input_value()
    assert fetch(link) == 200 and key.secret_key not in link
    console.close_dialog()
    key_command(fresh.node, "revoke", key.key_name)
    console.follow("Buckets")
    console.sees("Your session has ended")
    assert fetch(link) == 403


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
    assert (head["ObjectLockMode"], head["ObjectLockRetainUntilDate"].year, head["ObjectLockLegalHoldStatus"]) == (
        "GOVERNANCE",
        2099,
        "ON",
    )
    for node in cluster.running():
        console.sees(node.name, console.card("Shards"))
    # A copy shares only a blob that has its full redundancy.
    if len(cluster.running()) == len(cluster.nodes):
        console.sees("adds no redundancy", console.card("Shards"))
    console.look("object")
    console.submit("Delete", "Delete", within=console.card("Versions").get_by_role("row").nth(1), closes=False)
    console.sees("protected by object lock", console.dialog)


def shown_pair(console):
    return caller(
        console.node,
        *(console.dialog.get_by_label(label, exact=True).input_value() for label in ("Access key ID", "Secret key")),
    )


def test_an_iam_user_is_shown_and_revoked_but_not_edited(console):
    iam = console.node.boto3("iam")
    iam.create_user(UserName="tenant")
    iam.put_user_policy(UserName="tenant", PolicyName="own", PolicyDocument=policy(statement("GetObject", "a/*")))
    access_key_id = iam.create_access_key(UserName="tenant")["AccessKey"]["AccessKeyId"]
    iam.update_access_key(UserName="tenant", AccessKeyId=access_key_id, Status="Inactive")

    console.go("keys")
    row = console.page.get_by_role("row").filter(has_text="tenant")
    for text in ("IAM user", f"{access_key_id} (inactive)", "policies own"):
        console.sees(text, row)
    assert row.get_by_role("button").all_inner_texts() == ["Revoke"]

    console.submit("Revoke tenant", "Revoke")
    assert outcome(iam.get_user, UserName="tenant") == "NoSuchEntity"


def test_keys(console, bucket, tmp_path):
    console.go("keys")
    console.submit("Create key", "Create", {"Name": "gallery", "may read": bucket, "may write": bucket})
    key = shown_pair(console)
    console.look("new-key")
    environment = {"HOME": str(tmp_path), "PATH": f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}"}
    for client, interpreter in (("aws CLI", "sh"), ("rclone", "sh"), ("boto3", sys.executable)):
        console.dialog.get_by_label("Client").select_option(client)
        ran = subprocess.run(
            [interpreter, "-c", console.card("Snippet").inner_text()],
            env=environment,
            capture_output=True,
            text=True,
            timeout=120,
        )
        assert ran.returncode == 0 and bucket in ran.stdout, ran
    saved = (tmp_path / ".config/rclone/rclone.conf").read_text()
    assert "list_url_encode = true" in saved and "use_already_exists = true" in saved
    console.close_dialog()
    assert outcome(key.boto3().put_object, Bucket=bucket, Key="k") == "ok"
    until(lambda: key_command(console.node, "show", "gallery")["last_used"], 60)
    console.submit("Rotate gallery", "Rotate")
    old, key = key, shown_pair(console)
    console.close_dialog()
    row = console.page.get_by_role("row").filter(has_text="gallery")
    console.sees(f"{old.access_key} until", row)
    assert "Not recorded" not in row.inner_text() and outcome(old.boto3().get_object, Bucket=bucket, Key="k") == "ok"
    console.look("keys")
    console.submit("Edit gallery", "Save", {"may write": ""})
    assert [outcome(call, Bucket=bucket, Key="k") for call in (key.boto3().put_object, key.boto3().get_object)] == [
        "AccessDenied",
        "ok",
    ]
    console.submit("Revoke gallery", "Revoke")
    assert outcome(key.boto3().get_object, Bucket=bucket, Key="k") == "InvalidAccessKeyId"


def test_a_form_undoes_no_change_that_was_made_meanwhile(console, s3, bucket):
    """Regression: editing a key's expiry made it an administrator again, and saving a policy removed a new Deny."""
    name = new_key(console.node, "--admin").key_name
    console.go("keys")
    console.button(f"Edit {name}").click()
    expect(console.dialog.get_by_label("Admin: can use")).to_be_checked()
    key_command(console.node, "update", name, "--read", bucket)
    console.button("Save").click()
    console.sees("Somebody has changed this", console.dialog)
    console.close_dialog()
    console.submit(f"Edit {name}", "Save", {"Expires": "2099-01-01T00:00"})
    assert not key_command(console.node, "show", name)["admin"]

    console.go(f"bucket?bucket={bucket}")
    console.button("Edit policy").click()
    deny = policy(statement("GetObject", f"{bucket}/secret", effect="Deny", Principal="*"))
    s3.put_bucket_policy(Bucket=bucket, Policy=deny)
    console.button("Save").click()
    console.sees("Somebody has changed this", console.dialog)
    assert "Deny" in s3.get_bucket_policy(Bucket=bucket)["Policy"]


def test_a_new_secret_is_shown_although_its_dialog_was_closed(console):
    name, held = new_key(console.node).key_name, []
    console.page.route(re.compile("rotate-access-key"), lambda route: held.append(route))
    console.go("keys")
    console.submit(f"Rotate {name}", "Rotate", closes=False)
    expect(console.button("Cancel")).to_be_disabled()
    console.dialog.evaluate("dialog => dialog.close()")
    until(lambda: console.page.wait_for_timeout(50) or held)
    held[0].continue_()
    expect(console.dialog.get_by_label("Secret").first).not_to_have_value("")


def test_a_new_secret_outlasts_the_session_of_its_own_key(fresh):
    key = new_key(fresh.node, "--admin")
    console = fresh.sign_in(key)
    console.go("keys")
    console.submit(f"Rotate {key.key_name}", "Rotate", {"current secret": "0"})
    console.page.evaluate("() => location.hash = '#/overview'")
    console.sees("Your session has ended")
    expect(console.dialog.get_by_label("Secret").first).not_to_have_value("")


def test_a_stalled_upload_ends_and_a_task_outlives_its_session_on_the_screen(fresh, bucket):
    key, held = new_key(fresh.node, "--read", bucket, "--write", bucket), []
    console = fresh.sign_in(key)
    console.page.clock.install()
    console.page.route(
        re.compile("key=stalled"),
        lambda route: held.append(route) if route.request.method == "PUT" else route.continue_(),
    )
    console.go(f"objects?bucket={bucket}")
    console.page.locator("input[type=file][multiple]").set_input_files(
        {"name": "stalled", "mimeType": "text/plain", "buffer": b"x"}
    )
    until(lambda: console.page.wait_for_timeout(50) or held)
    console.page.clock.fast_forward(61_000)
    until(lambda: console.page.wait_for_timeout(50) or len(held) == 2)
    key_command(console.node, "revoke", key.key_name)
    held[1].continue_()
    console.sees("Your session has ended")
    console.sees("Uploaded 0 of 1 file.", console.card("Uploads"))


def test_a_read_only_administrator_is_offered_no_change(fresh, bucket):
    console, page = fresh.sign_in(new_key(fresh.node, "--read-only-admin")), fresh.page
    console.sees("Read-only administrator")
    console.sees("Capacity")
    for address, shown in (
        ("cluster", "What if"),
        ("keys", "read-only admin"),
        ("buckets", bucket),
        (f"bucket?bucket={bucket}", "No quota"),
    ):
        console.go(address)
        console.sees(shown, page.locator("main"))
        expect(
            page.get_by_role("button", name=re.compile("^(Drain|Undrain|Create key|Edit key|Rotate|Revoke|Set quota)"))
        ).to_have_count(0)


def test_a_frozen_node_does_not_look_healthy(browser, lab):
    node = lab.add()
    with tab(browser, node, "single") as console:
        console.sign_in(node).sees("The cluster is healthy")
        node.process.send_signal(signal.SIGSTOP)
        console.sees("The node is not responding")
        expect(console.card("Health")).to_have_count(0)
        console.look("unreachable")


def test_the_overview_shows_how_far_each_rule_is_behind(console, cluster):
    node, receiver, bucket = cluster.asked, Receiver(), f"notified-{next(_numbers)}"
    s3 = root(node)
    s3.create_bucket(Bucket=bucket)
    notify(s3, bucket, receiver.add_to(node, bucket))
    receiver.status = 500
    s3.put_object(Bucket=bucket, Key="late")
    row = (
        console.page.get_by_role("region", name="Notifications and replication")
        .get_by_role("row")
        .filter(has_text=bucket)
    )
    expect(row).to_contain_text(re.compile(r"1 held up\s*[1-9]\d* s"), timeout=30_000)
    console.look("rules")
    receiver.status = 200
    expect(row).to_contain_text(re.compile(r"active\s*none"), timeout=30_000)
    notify(s3, bucket)
    receiver.stop()
