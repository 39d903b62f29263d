"""Replication and events on a bucket's page, in headless Chromium."""

import itertools
import os
import re

import pytest
from playwright.sync_api import expect

from support.clients.access import key_command, new_key, outcome, statement
from support.clients.changes import caught_up, history, root, versioned
from support.clients.console import chromium, tab
from support.nodes.lab import KIB, Lab
from support.nodes.server import temp_dir
from support.services.receiver import Receiver, key_of, notify

pytestmark = pytest.mark.browser
_numbers = itertools.count(1)


@pytest.fixture(scope="module")
def browser():
    with chromium() as launched:
        yield launched


@pytest.fixture(scope="module")
def site():
    """The second site."""
    lab = Lab()
    yield lab.add()
    lab.close()


@pytest.fixture
def node(lab):
    return lab.add()


@pytest.fixture
def bucket(node, site):
    """A bucket with versioning at both sites."""
    name = f"bucket-{next(_numbers)}"
    for server in (node, site):
        versioned(root(server), name)
    return name


@pytest.fixture
def fresh(browser, node):
    with tab(browser, node, "changes") as console:
        yield console


@pytest.fixture
def receiver():
    started = Receiver()
    yield started
    started.stop()


def add_site(node, site, name, *flags):
    secret = temp_dir("secret") / "secret"
    secret.write_text(site.secret_key)
    credentials = ["--access-key-id", site.access_key, "--secret-file", secret]
    node.does("target", "add", name, "--s3", site.endpoint, *credentials, *flags)


def open_card(console, key, bucket, title):
    console.sign_in(key).go(f"bucket?bucket={bucket}")
    return console.card(title)


def configuration(node, bucket):
    return root(node).get_bucket_replication(Bucket=bucket)["ReplicationConfiguration"]


def notifications(node, bucket):
    found = root(node).get_bucket_notification_configuration(Bucket=bucket)
    del found["ResponseMetadata"]
    return found


def question(console):
    return console.page.get_by_role("dialog", name="Save the rule?")


def test_a_replication_rule_is_added_watched_disabled_and_removed(fresh, node, site, bucket):
    s3 = root(node)
    for number in range(40):
        s3.put_object(Bucket=bucket, Key=f"a/{number:02}", Body=os.urandom(16 * KIB if number < 4 else 1024 * KIB))
    card = open_card(fresh, node, bucket, "Replication")
    fresh.button("Add rule", card).click()
    fresh.sees("hamster target add NAME --s3", fresh.dialog)
    expect(fresh.button("Save")).to_have_count(0)
    fresh.close_dialog()

    add_site(node, site, "b", "--bandwidth", "256KiB")
    fresh.submit("Add rule", "Save", {"Name": "all", "Bucket at the target": "absent"}, card, closes=False)
    fresh.sees('The rule "all" cannot work', fresh.dialog)
    fresh.look("replication-refused")
    fresh.close_dialog()
    fresh.submit("Add rule", "Save", {"Name": "all", "Prefix": "a/"}, card)
    expect(card).to_contain_text(re.compile(r"scanning.*Scanned [1-9]\d* of 40 versions \(.* of 36.1 MiB\), about"))
    fresh.look("replication-scanning")

    fresh.button("Remove", card).click()
    fresh.sees("The rule is behind: it is scanning", fresh.dialog)
    fresh.look("replication-behind")
    fresh.close_dialog()
    fresh.submit("Edit", "Save", {"Enabled": False}, card, closes=False)
    fresh.sees("The rule is behind", question(fresh))
    fresh.button("Cancel", question(fresh)).click()
    fresh.sees("Nothing was saved")
    fresh.close_dialog()
    assert configuration(node, bucket)["Rules"][0]["Status"] == "Enabled"
    fresh.follow("Overview")
    fresh.sees("of 40 versions", fresh.card("Notifications and replication"))
    fresh.look("overview-scanning")
    fresh.go(f"bucket?bucket={bucket}")

    node.does("target", "update", "b", "--bandwidth", "none")
    caught_up(node)
    fresh.sees("Lag none, backlog 0, done 40", card)
    expect(card).not_to_contain_text("Scanned")
    assert history(root(site), bucket) == history(s3, bucket)
    fresh.submit("Edit", "Save", {"Enabled": False}, card)
    fresh.sees("disabled", card)
    assert configuration(node, bucket)["Rules"][0]["Status"] == "Disabled"
    fresh.submit("Remove", "Remove", within=card)
    fresh.sees("nothing is copied", card)
    assert outcome(s3.get_bucket_replication, Bucket=bucket) == "ReplicationConfigurationNotFoundError"


def test_an_edit_keeps_the_rest_of_the_replication_and_deletions_need_consent(fresh, node, site, bucket):
    for name in "bc":
        add_site(node, site, name)
    replica = {"Bucket": f"arn:aws:s3:::{bucket}"}
    rules = [
        {"ID": "older", "Status": "Enabled", "Prefix": "<a> & ", "Destination": replica},
        {
            "ID": "other",
            "Status": "Enabled",
            "Priority": 7,
            "Filter": {"Prefix": "c/"},
            "DeleteMarkerReplication": {"Status": "Disabled"},
            "Destination": {**replica, "Account": "c"},
        },
    ]
    role = "arn:aws:iam::1:role/b"
    root(node).put_bucket_replication(Bucket=bucket, ReplicationConfiguration={"Role": role, "Rules": rules})
    card = open_card(fresh, node, bucket, "Replication")
    row = card.get_by_role("row").filter(has_text="other")
    fresh.submit("Edit", "Save", {"Delete versions": True}, row, closes=False)
    fresh.sees(f"permanently deleted at c/{bucket}", question(fresh))
    fresh.look("replication-deletions")
    assert configuration(node, bucket) == {"Role": role, "Rules": rules}
    fresh.button("Save anyway").click()
    fresh.sees("deletes versions", row)
    assert configuration(node, bucket) == {
        "Role": role,
        "Rules": [rules[0], {**rules[1], "ID": "other+delete-versions"}],
    }
    fresh.submit("Edit", "Save", {"Delete versions": False}, row)
    expect(row).not_to_contain_text("deletes versions")
    assert configuration(node, bucket) == {"Role": role, "Rules": rules}

    # A rule of the older form copies delete markers without saying so.
    fresh.submit("Edit", "Save", {"Name": "renamed"}, card.get_by_role("row").filter(has_text="older"))
    renamed = configuration(node, bucket)["Rules"][0]
    assert (renamed["Filter"], renamed["DeleteMarkerReplication"]) == ({"Prefix": "<a> & "}, {"Status": "Enabled"})

    def add_unknown_element(route):
        if route.request.method != "GET":
            return route.continue_()
        response = route.fetch()
        route.fulfill(response=response, body=response.text().replace("</Destination>", "<New>1</New></Destination>"))

    fresh.page.route(re.compile("replication="), add_unknown_element)
    fresh.page.reload()
    with fresh.page.expect_request(lambda request: request.method == "PUT") as sent:
        fresh.submit("Edit", "Save", within=row, closes=False)
    assert sent.value.post_data.count("<New>1</New>") == 2


def test_failed_versions_and_a_failing_target_are_explained(fresh, node, site, bucket):
    limited = new_key(
        site,
        statement("* ReplicateObject ReplicateDelete", bucket, f"{bucket}/*"),
        statement("PutObject ReplicateObject", f"{bucket}/<b>*", effect="Deny"),
    )
    add_site(node, limited, "limited")
    root(node).put_object(Bucket=bucket, Key="<b>refused")
    card = open_card(fresh, node, bucket, "Replication")
    fresh.submit("Add rule", "Save", {"Name": "all", "Target": "limited"}, card)
    fresh.button("Show failures", card).click()
    fresh.sees("<b>refused", fresh.dialog)
    fresh.look("replication-failures")
    fresh.close_dialog()
    key_command(site, "revoke", limited.key_name)
    fresh.sees("failing", card)
    expect(card.locator(".problem")).to_be_visible()
    fresh.look("replication-failing")


def test_a_notification_rule_is_added_watched_edited_and_removed(fresh, node, bucket, receiver):
    card = open_card(fresh, node, bucket, "Events")
    fresh.button("Add rule", card).click()
    fresh.sees("hamster target add NAME --webhook", fresh.dialog)
    fresh.close_dialog()
    arn = receiver.add_to(node, "hook")
    fresh.submit("Add rule", "Save", {"Name": "new", "Created": False, "Deleted": False}, card, closes=False)
    fresh.sees("must name an event", fresh.dialog)
    fresh.look("events-refused")
    fresh.close_dialog()
    fresh.submit("Add rule", "Save", {"Name": "new", "Suffix": ".jpg", "Deleted": False}, card)
    receiver.status = 500
    for key in ("a.txt", "a.jpg"):
        root(node).put_object(Bucket=bucket, Key=key)
    fresh.sees("1 held up", card)
    fresh.sees("ObjectCreated:Put of a.jpg", card)
    fresh.look("events-failing")
    receiver.status = 200
    assert [key_of(record) for record in receiver.wait_for(1)] == ["a.jpg"]
    fresh.sees("Lag none, backlog 0, done 1", card)

    fresh.submit("Edit", "Save", {"Prefix": "day=1/a b+é%"}, card)
    fresh.sees("prefix day=1/a b+é%, suffix .jpg", card)
    (rule,) = notifications(node, bucket)["QueueConfigurations"]
    assert (rule["QueueArn"], rule["Events"]) == (arn, ["s3:ObjectCreated:*"])
    assert rule["Filter"]["Key"]["FilterRules"][0]["Value"] == "day%3D1/a+b%2B%C3%A9%25"
    fresh.submit("Remove", "Remove", within=card)
    fresh.sees("no events are sent", card)
    assert notifications(node, bucket) == {}


def test_an_edit_keeps_what_the_form_does_not_offer_of_a_notification_rule(fresh, node, bucket, receiver):
    receiver.add_to(node, "hook")
    events = ["s3:ObjectCreated:Put", "s3:ObjectAccessed:*"]
    rule = {"Id": "topic", "TopicArn": "arn:minio:sqs::hook:webhook", "Events": events}
    root(node).put_bucket_notification_configuration(
        Bucket=bucket, NotificationConfiguration={"TopicConfigurations": [rule]}
    )
    card = open_card(fresh, node, bucket, "Events")
    fresh.submit("Edit", "Save", {"Name": "renamed"}, card)
    assert notifications(node, bucket) == {"TopicConfigurations": [{**rule, "Id": "renamed"}]}
    notify(root(node), bucket)
    fresh.submit("Edit", "Save", within=card, closes=False)
    fresh.sees("Somebody has changed this rule", fresh.dialog)


def test_a_restricted_key_sees_no_state_and_uses_only_targets_that_are_open_to_it(fresh, node, site, bucket, receiver):
    add_site(node, site, "b")
    receiver.add_to(node, "closed")
    receiver.add_to(node, "open", "--open-to", bucket)
    rule = {"Status": "Enabled", "Prefix": "", "Destination": {"Bucket": f"arn:aws:s3:::{bucket}"}}
    root(node).put_bucket_replication(Bucket=bucket, ReplicationConfiguration={"Role": "b", "Rules": [rule]})
    admin_calls = []
    fresh.page.on("request", lambda request: "/api/v1/" in request.url and admin_calls.append(request.url))
    card = open_card(fresh, new_key(node, statement("*", bucket)), bucket, "Events")
    fresh.sees(f"b/{bucket}", fresh.card("Replication"))
    expect(fresh.card("Replication").get_by_role("button")).to_have_count(0)
    fresh.submit("Add rule", "Save", {"Name": "mine", "Target": "closed"}, card, closes=False)
    fresh.sees("No webhook or Kafka target that you may use", fresh.dialog)
    fresh.close_dialog()
    fresh.submit("Add rule", "Save", {"Name": "mine", "Target": "open"}, card)
    fresh.sees("mine", card)
    fresh.look("restricted")
    assert admin_calls == []
