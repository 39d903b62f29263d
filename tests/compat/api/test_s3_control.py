"""The three calls of S3 Control on a bucket's tags, through which Terraform's AWS provider manages them."""

import concurrent.futures
import json

import pytest

from support.clients.access import ACCOUNT, at, new_key, outcome, policy, statement
from support.clients.wire import RawClient

ACCOUNT_ID = ACCOUNT.split(":")[-1]
ALL = "ListTagsForResource TagResource UntagResource"
DENIED = "AccessDenied"


class Control:
    """The tags of one bucket, through boto3's client of S3 Control."""

    def __init__(self, caller, bucket, account_id=ACCOUNT_ID):
        self.client = caller.boto3("s3control")
        self.names = {"AccountId": account_id, "ResourceArn": f"arn:aws:s3:::{bucket}"}

        def connect_without_dns(request, **_):
            # The signed host has the account id before its name, and no DNS knows that name.
            request.headers["Host"] = request.url.split("/")[2]
            request.url = request.url.replace(f"//{account_id}.", "//")

        self.client.meta.events.register("before-send", connect_without_dns)

    def list(self):
        return {tag["Key"]: tag["Value"] for tag in self.client.list_tags_for_resource(**self.names)["Tags"]}

    def tag(self, tags):
        self.client.tag_resource(**self.names, Tags=[{"Key": key, "Value": value} for key, value in tags.items()])

    def untag(self, keys):
        self.client.untag_resource(**self.names, TagKeys=keys)

    def outcomes(self):
        return outcome(self.list), outcome(self.tag, tags={"a": "b"}), outcome(self.untag, keys=["a"])


def path_of(bucket):
    return f"/v20180820/tags/arn%3Aaws%3As3%3A%3A%3A{bucket}"


def test_an_edit_changes_the_tags_of_the_bucket_and_keeps_the_others(user, s3, bucket, refused):
    control = Control(user, bucket)
    assert control.list() == {}

    s3.put_bucket_tagging(Bucket=bucket, Tagging={"TagSet": [{"Key": "old", "Value": "1"}]})
    control.tag({"größe + x": "", "team": "a"})
    control.tag({"team": "b"})
    assert control.list() == {"größe + x": "", "old": "1", "team": "b"}

    control.untag(["team", "größe + x", "never set"])
    assert s3.get_bucket_tagging(Bucket=bucket)["TagSet"] == [{"Key": "old", "Value": "1"}]

    control.untag(["old"])
    with refused(404, "NoSuchTagSet"):
        s3.get_bucket_tagging(Bucket=bucket)
    assert Control(user, "no-such-bucket").outcomes() == ("NoSuchBucket",) * 3


def test_concurrent_edits_all_take_effect_up_to_the_limit(servers, user, bucket):
    controls = [Control(at(node, user), bucket) for node in servers]

    def add(number):
        return outcome(controls[number % len(controls)].tag, tags={f"key-{number}": "x"})

    with concurrent.futures.ThreadPoolExecutor(8) as pool:
        outcomes = list(pool.map(add, range(56)))

    assert sorted(outcomes) == ["BadRequest"] * 6 + ["ok"] * 50
    assert set(controls[0].list()) == {f"key-{number}" for number, result in enumerate(outcomes) if result == "ok"}


def test_invalid_tags_are_refused(user, bucket):
    control = Control(user, bucket)
    for tags in ({"aws:owner": "x"}, {"a<b": "x"}, {"a": "x" * 257}):
        assert outcome(control.tag, tags=tags) == "InvalidTag"
    assert outcome(control.untag, keys=["x" * 129]) == "InvalidTag"
    assert outcome(control.untag, keys=[str(number) for number in range(51)]) == "BadRequest"
    assert control.list() == {}


def test_each_call_needs_its_action_and_obeys_a_restriction_of_the_older_one(server, bucket):
    everything = statement("*", bucket)
    all_but_tagging = {"Effect": "Allow", "NotAction": "s3:PutBucketTagging", "Resource": "*"}
    for grants, expected in (
        ([statement("ListTagsForResource", bucket)], ("ok", DENIED, DENIED)),
        ([statement("TagResource", bucket)], (DENIED, "ok", DENIED)),
        ([statement("UntagResource", bucket)], (DENIED, DENIED, "ok")),
        ([statement(ALL, "another")], (DENIED,) * 3),
        (["--read", bucket, "--write", bucket], (DENIED,) * 3),
        ([everything, statement("PutBucketTagging", bucket, effect="Deny")], ("ok", DENIED, DENIED)),
        ([everything, statement("GetBucketTagging", bucket, effect="Deny")], (DENIED, "ok", "ok")),
        (["--admin", statement("Put*", bucket, effect="Deny")], ("ok", DENIED, DENIED)),
        ([all_but_tagging], ("ok", DENIED, DENIED)),
    ):
        assert Control(new_key(server, *grants), bucket).outcomes() == expected, grants


def test_a_bucket_policy_can_deny_the_calls_but_not_open_them_to_the_public(server, s3, raw, bucket):
    opened = statement(ALL, bucket, Principal="*")
    s3.put_bucket_policy(Bucket=bucket, Policy=policy(opened))
    for method in ("GET", "POST", "DELETE"):
        assert raw.plain(method, path_of(bucket), {"x-amz-account-id": ACCOUNT_ID}).code == DENIED

    frozen = statement("PutBucketTagging", bucket, effect="Deny", Principal="*")
    s3.put_bucket_policy(Bucket=bucket, Policy=policy(opened, frozen))
    assert Control(server, bucket).outcomes() == ("ok", DENIED, DENIED)


def test_another_account_is_refused(user, bucket):
    assert Control(user, bucket, "111122223333").outcomes() == (DENIED,) * 3


def test_the_audit_log_names_the_key_and_the_edit(server, user, bucket):
    Control(user, bucket).tag({"team": "a"})

    records = json.loads(server.cli("audit", "--about", bucket, "--json", "--data-dir", server.data_dir))["records"]
    assert (records[-1]["action"], records[-1]["key"]) == (f"change the tags of the bucket {bucket}", user.key_name)
    assert json.loads(records[-1]["details"])["added"] == [{"key": "team", "value": "a"}]


def test_a_bucket_with_the_name_of_the_api_is_never_confused_with_it(user, s3, bucket):
    s3.create_bucket(Bucket="v20180820")
    names = {"Bucket": "v20180820", "Key": f"tags/arn:aws:s3:::{bucket}"}
    s3.put_object(**names, Body=b"an object")

    control = Control(user, bucket)
    assert control.outcomes() == ("ok",) * 3
    assert s3.get_object(**names)["Body"].read() == b"an object"

    # This would otherwise store an object, and report that the account is protected.
    block = {"AccountId": ACCOUNT_ID, "PublicAccessBlockConfiguration": {"BlockPublicAcls": True}}
    assert outcome(control.client.put_public_access_block, **block) == "NotImplemented"
    assert s3.list_objects_v2(Bucket="v20180820")["KeyCount"] == 1


@pytest.mark.slow
def test_the_account_id_before_a_domain_is_not_taken_for_a_bucket(own_server):
    node = own_server(serve_args=["--domain", "s3.example.com"])
    tags = {"Tags": [{"Key": "team", "Value": "storage"}]}
    node.boto3().create_bucket(Bucket="photos", CreateBucketConfiguration=tags)

    raw = RawClient(node)
    raw.host = f"{ACCOUNT_ID}.s3.example.com"
    reply = raw.request("GET", path_of("photos"), headers={"x-amz-account-id": ACCOUNT_ID})
    assert reply.status == 200 and b"<Value>storage</Value>" in reply.body, reply
