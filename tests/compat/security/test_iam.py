"""The IAM API: users, their access keys and their inline policies."""

import itertools
import json
import urllib.parse
from concurrent.futures import ThreadPoolExecutor

import pytest
from botocore.exceptions import ClientError

from support.clients.access import ACCOUNT, at, caller, key_command, new_key, outcome, policy, session, statement

DENIED = "AccessDenied"
UNKNOWN_KEY = "InvalidAccessKeyId"
EVERYTHING = {"Effect": "Allow", "Action": "*", "Resource": "*"}
_numbers = itertools.count(1)


@pytest.fixture
def iam(server):
    return server.boto3("iam")


@pytest.fixture
def name(iam):
    """The name of a new user."""
    return iam.create_user(UserName=f"User-{next(_numbers)}")["User"]["UserName"]


def new_access_key(server, name):
    created = server.boto3("iam").create_access_key(UserName=name)["AccessKey"]
    return caller(server, created["AccessKeyId"], created["SecretAccessKey"])


def allow(iam, name, policy_name, *statements):
    iam.put_user_policy(UserName=name, PolicyName=policy_name, PolicyDocument=policy(*statements))


def lists(user, bucket):
    return outcome(user.boto3().list_objects_v2, Bucket=bucket)


def listed_rows(server, name):
    """Returns the access key id and the state in each row that `hamster key list` has for a user."""
    rows = [line.split() for line in server.does("key", "list").splitlines()]
    return [row[1:3] for row in rows if row[:1] == [name]]


def refusal(call, **arguments):
    """Returns the status, the code and the message of a call that must fail."""
    with pytest.raises(ClientError) as raised:
        call(**arguments)
    response = raised.value.response
    return response["ResponseMetadata"]["HTTPStatusCode"], response["Error"]["Code"], response["Error"]["Message"]


def test_a_user_is_provisioned_and_removed_and_every_node_follows_at_once(servers, server, iam, name, bucket):
    assert iam.list_access_keys(UserName=name)["AccessKeyMetadata"] == []
    user = at(servers[0], new_access_key(server, name))
    assert lists(user, bucket) == DENIED

    allow(iam, name, "own", statement("ListBucket", bucket))
    assert lists(user, bucket) == "ok"
    assert outcome(user.boto3().put_object, Bucket=bucket, Key="a") == DENIED
    assert servers[0].boto3("iam").list_user_policies(UserName=name)["PolicyNames"] == ["own"]

    assert refusal(iam.delete_user, UserName=name)[:2] == (409, "DeleteConflict")
    iam.delete_access_key(UserName=name, AccessKeyId=user.access_key)
    assert lists(user, bucket) == UNKNOWN_KEY
    assert refusal(iam.delete_user, UserName=name)[:2] == (409, "DeleteConflict")

    iam.delete_user_policy(UserName=name, PolicyName="own")
    iam.delete_user(UserName=name)
    expected = (404, "NoSuchEntity", f"The user with name {name} cannot be found.")
    assert refusal(servers[0].boto3("iam").get_user, UserName=name) == expected
    assert refusal(iam.delete_user, UserName=name) == expected


def test_names_ignore_case_and_a_later_user_of_the_same_name_has_another_id(iam, name):
    first = iam.get_user(UserName=name.upper())["User"]
    assert (first["UserName"], first["Arn"]) == (name, f"{ACCOUNT}:user/{name}")
    assert refusal(iam.create_user, UserName=name.lower())[:2] == (409, "EntityAlreadyExists")

    iam.delete_user(UserName=name.lower())
    assert iam.create_user(UserName=name)["User"]["UserId"] != first["UserId"]


@pytest.mark.parametrize(
    "arguments",
    [
        {"UserName": "root"},
        {"UserName": "Anonymous"},
        {"UserName": "a/b"},
        {"UserName": "a" * 65},
        {"UserName": "valid", "Path": "/no-end"},
        {"UserName": "valid", "Path": "/*/"},
    ],
)
def test_a_reserved_or_malformed_name_or_path_is_refused(iam, arguments):
    assert outcome(iam.create_user, **arguments) == "ValidationError"


def test_users_are_listed_in_pages_by_name_and_filtered_by_path(iam):
    names = ["page-a", "Page-B", "page-b+", "page-c"]
    for listed in reversed(names):
        iam.create_user(UserName=listed, Path=f"/paged/{listed}/")

    pages = iam.get_paginator("list_users").paginate(PathPrefix="/paged/", PaginationConfig={"PageSize": 1})
    assert [[user["UserName"] for user in page["Users"]] for page in pages] == [[listed] for listed in names]


def test_access_keys_are_independent_and_their_sessions_end_with_them(server, iam, name, bucket):
    allow(iam, name, "own", statement("ListBucket", bucket))
    first, second = new_access_key(server, name), new_access_key(server, name)
    callers = [first, second, *(session(server, key.boto3("sts").get_session_token()) for key in (first, second))]

    def work():
        return [lists(user, bucket) == "ok" for user in callers]

    iam.update_access_key(UserName=name, AccessKeyId=first.access_key, Status="Inactive")
    assert work() == [False, True, False, True]
    listed = iam.list_access_keys(UserName=name)["AccessKeyMetadata"]
    assert {key["AccessKeyId"]: key["Status"] for key in listed} == {
        first.access_key: "Inactive",
        second.access_key: "Active",
    }

    iam.update_access_key(UserName=name, AccessKeyId=first.access_key, Status="Active")
    iam.delete_access_key(UserName=name, AccessKeyId=second.access_key)
    assert work() == [True, False, True, False]
    assert outcome(iam.delete_access_key, UserName=name, AccessKeyId=second.access_key) == "NoSuchEntity"

    assert [outcome(iam.create_access_key, UserName=name) for _ in range(4)] == ["ok"] * 3 + ["LimitExceeded"]


def test_a_user_without_an_active_access_key_cannot_be_assumed(server, name):
    role = f"{ACCOUNT}:role/{name}"
    assert outcome(server.boto3("sts").assume_role, RoleArn=role, RoleSessionName="test") == DENIED
    new_access_key(server, name)
    assert outcome(server.boto3("sts").assume_role, RoleArn=role, RoleSessionName="test") == "ok"


def test_a_policy_is_read_back_byte_for_byte(iam, name):
    document = (
        '{ "Statement":\n\t{"Resource": "arn:aws:s3:::a/%41 +<&ü", "Effect": "Allow", "Action": "s3:GetObject"} }\n'
    )
    iam.put_user_policy(UserName=name, PolicyName="odd", PolicyDocument=document)

    bodies = []
    iam.meta.events.register("before-parse.*.*", lambda response_dict, **_: bodies.append(response_dict["body"]))
    assert iam.get_user_policy(UserName=name, PolicyName="odd")["PolicyDocument"] == json.loads(document)
    assert f"<PolicyDocument>{urllib.parse.quote(document, safe='')}<".encode() in bodies[0]


def test_a_deny_in_one_policy_overrides_another_policy_and_the_bucket_s(server, s3, iam, name, bucket):
    user = new_access_key(server, name)
    granted = statement("ListBucket", bucket, Principal={"AWS": f"{ACCOUNT}:user/{name}"})
    s3.put_bucket_policy(Bucket=bucket, Policy=policy(granted))
    assert lists(user, bucket) == "ok"

    allow(iam, name, "locked", statement("ListBucket", bucket, effect="Deny", Sid="Same"))
    assert lists(user, bucket) == DENIED
    allow(iam, name, "all", EVERYTHING | {"Sid": "Same"})
    assert lists(user, bucket) == DENIED
    assert "locked: Same" in server.refuses("key", "check", name, "s3:ListBucket", bucket)

    iam.delete_user_policy(UserName=name, PolicyName="locked")
    assert lists(user, bucket) == "ok"


def test_a_bucket_policy_knows_a_user_by_the_arn_and_the_id_that_the_api_reports(server, s3, iam, bucket):
    created = iam.create_user(UserName="with-path", Path="/teams/a/")["User"]
    assert created["Arn"] == f"{ACCOUNT}:user/teams/a/with-path"
    allow(iam, "with-path", "all", EVERYTHING)
    user = new_access_key(server, "with-path")
    identity = user.boto3("sts").get_caller_identity()
    assert (identity["Arn"], identity["UserId"]) == (created["Arn"], created["UserId"])

    for elements in (
        {"Principal": {"AWS": created["Arn"]}},
        {"Principal": "*", "Condition": {"ArnEquals": {"aws:PrincipalArn": created["Arn"]}}},
        {"Principal": "*", "Condition": {"StringEquals": {"aws:userid": created["UserId"]}}},
        {"Principal": "*", "Condition": {"StringEquals": {"aws:username": "with-path"}}},
    ):
        s3.put_bucket_policy(Bucket=bucket, Policy=policy(statement("ListBucket", bucket, effect="Deny", **elements)))
        assert lists(user, bucket) == DENIED, elements
        s3.list_objects_v2(Bucket=bucket)


def test_a_policy_that_cannot_be_enforced_is_refused_and_the_earlier_one_stays(iam, name):
    allow(iam, name, "own", EVERYTHING)
    misspelt = {"Effect": "Deny", "Action": "s3:DeleteObjekt", "Resource": "*"}
    for document in ("{", policy(), policy(misspelt), policy(EVERYTHING | {"Principal": "*"})):
        call = iam.put_user_policy
        assert outcome(call, UserName=name, PolicyName="own", PolicyDocument=document) == "MalformedPolicyDocument"

    # In the request, each tab takes three bytes.
    large = policy(EVERYTHING) + "\t" * 20_000
    assert outcome(iam.put_user_policy, UserName=name, PolicyName="large", PolicyDocument=large) == "ok"
    assert outcome(iam.put_user_policy, UserName=name, PolicyName="more", PolicyDocument=large) == "LimitExceeded"
    assert iam.list_user_policies(UserName=name)["PolicyNames"] == ["large", "own"]


def test_concurrent_changes_of_one_user_at_several_nodes_all_take_effect(servers, iam, name):
    clients = [node.boto3("iam") for node in servers]
    names = [f"policy-{number:02}" for number in range(24)]

    with ThreadPoolExecutor(12) as pool:
        calls = [
            pool.submit(allow, client, name, policy_name, statement("GetObject", f"{policy_name}/*"))
            for client, policy_name in zip(itertools.cycle(clients), names)
        ]
        calls += [pool.submit(client.create_access_key, UserName=name) for client in clients]
    for call in calls:
        call.result()

    assert iam.list_user_policies(UserName=name)["PolicyNames"] == names
    assert len(json.loads(key_command(servers[0], "show", name)["policy"])["Statement"]) == len(names)
    assert len(iam.list_access_keys(UserName=name)["AccessKeyMetadata"]) == len(clients)


def test_of_concurrent_creations_of_one_name_in_any_case_only_one_succeeds(servers, name):
    clients = [node.boto3("iam") for node in servers]
    with ThreadPoolExecutor(3) as pool:
        for number in range(10):
            spellings = [f"{name}-{number}-{end}" for end in ("ab", "Ab", "AB")]
            calls = [
                pool.submit(outcome, client.create_user, UserName=spelling)
                for client, spelling in zip(itertools.cycle(clients), spellings)
            ]
            assert sorted(call.result() for call in calls) == ["EntityAlreadyExists", "EntityAlreadyExists", "ok"]


def test_each_cure_of_an_admin_key_says_that_its_changes_remain(server, name):
    stolen = new_key(server, "--admin")
    planted = stolen.boto3("iam").create_access_key(UserName=name)["AccessKey"]["AccessKeyId"]

    for cure in ("rotate", "disable", "revoke"):
        assert f"`hamster audit --key {stolen.key_name}`" in server.does("key", cure, stolen.key_name)
    assert planted in server.does("audit", "--key", stolen.key_name)


def test_only_administrators_may_call_and_no_policy_makes_one(server, iam, name):
    allow(iam, name, "all", EVERYTHING, {"Effect": "Allow", "Action": ["iam:*", "admin:*"], "Resource": "*"})
    admin = new_key(server, "--admin")
    others = [
        new_access_key(server, name),
        new_key(server, "--read-only-admin"),
        new_key(server, "--admin", statement("DeleteBucket", "*", effect="Deny")),
        session(server, admin.boto3("sts").get_session_token()),
        session(server, server.boto3("sts").get_session_token()),
    ]

    for other in others:
        client = other.boto3("iam")
        assert outcome(client.create_access_key, UserName=name) == outcome(client.list_users) == DENIED
    assert not key_command(server, "show", name)["admin"]
    assert outcome(caller(server, admin.access_key, "wrong").boto3("iam").list_users) == "SignatureDoesNotMatch"

    assert admin.boto3("iam").get_user()["User"]["Arn"] == f"{ACCOUNT}:user/{admin.key_name}"
    assert iam.get_user()["User"]["Arn"] == f"{ACCOUNT}:root"


def test_other_keys_are_neither_shown_nor_changed(server, iam):
    admin = new_key(server, "--admin")
    name = admin.key_name

    assert outcome(iam.create_user, UserName=name) == "EntityAlreadyExists"
    for call, arguments in (
        (iam.get_user, {}),
        (iam.create_access_key, {}),
        (iam.delete_access_key, {"AccessKeyId": admin.access_key}),
        (iam.put_user_policy, {"PolicyName": "p", "PolicyDocument": policy(EVERYTHING)}),
        (iam.delete_user, {}),
    ):
        assert outcome(call, UserName=name, **arguments) == "UnmodifiableEntity"
    assert outcome(admin.boto3("iam").create_access_key) == "ValidationError"
    assert name not in [user["UserName"] for user in iam.list_users()["Users"]]


def test_what_a_user_cannot_have_is_an_empty_list_or_is_refused_by_name(iam, name):
    for call, element in (
        (iam.list_groups_for_user, "Groups"),
        (iam.list_attached_user_policies, "AttachedPolicies"),
        (iam.list_user_tags, "Tags"),
        (iam.list_mfa_devices, "MFADevices"),
        (iam.list_ssh_public_keys, "SSHPublicKeys"),
        (iam.list_signing_certificates, "Certificates"),
        (iam.list_service_specific_credentials, "ServiceSpecificCredentials"),
    ):
        assert call(UserName=name)[element] == []
        assert outcome(call, UserName="absent") == "NoSuchEntity"
    assert iam.list_groups()["Groups"] == iam.list_virtual_mfa_devices()["VirtualMFADevices"] == []
    assert outcome(iam.delete_login_profile, UserName=name) == "NoSuchEntity"

    boundary = "arn:aws:iam::aws:policy/AmazonS3ReadOnlyAccess"
    tags = [{"Key": "team", "Value": "a"}]
    for word, call, arguments in (
        ("CreateGroup", iam.create_group, {"GroupName": "g"}),
        ("ListRoles", iam.list_roles, {}),
        ("AttachUserPolicy", iam.attach_user_policy, {"UserName": name, "PolicyArn": boundary}),
        ("TagUser", iam.tag_user, {"UserName": name, "Tags": tags}),
        ("PermissionsBoundary", iam.create_user, {"UserName": "bounded", "PermissionsBoundary": boundary}),
        ("Tags", iam.create_user, {"UserName": "bounded", "Tags": tags}),
    ):
        status, _, message = refusal(call, **arguments)
        assert status == 400 and word in message
    assert outcome(iam.create_user, UserName="bounded", Tags=[]) == "ok"


def test_hamster_key_shows_disables_and_revokes_a_user_but_does_not_edit_it(server, iam, name, bucket):
    assert listed_rows(server, name) == [["(none)", "active"]]
    allow(iam, name, "own", statement("ListBucket", bucket))
    server.does("key", "check", name, "s3:ListBucket", bucket)
    user, spare = new_access_key(server, name), new_access_key(server, name)
    iam.update_access_key(UserName=name, AccessKeyId=spare.access_key, Status="Inactive")
    shown = server.does("key", "show", name)
    assert f"{user.access_key}, {spare.access_key} (inactive)" in shown and "inline policies    own" in shown
    assert listed_rows(server, name) == [[user.access_key, "active"], [spare.access_key, "inactive"]]
    assert "choose another name" in server.refuses("key", "create", name.upper())

    for words in (["update", name, "--admin"], ["update", name, "--expires", "1d"], ["rotate", name]):
        assert "the IAM API manages it" in server.refuses("key", *words)

    # The IAM API cannot end a lockout.
    server.does("key", "disable", name)
    activation = refusal(iam.update_access_key, UserName=name, AccessKeyId=spare.access_key, Status="Active")
    assert f"hamster key enable {name}" in activation[2]
    assert lists(user, bucket) == lists(new_access_key(server, name), bucket) == UNKNOWN_KEY
    server.does("key", "enable", name)
    assert [lists(user, bucket), lists(spare, bucket)] == ["ok", UNKNOWN_KEY]

    server.does("key", "revoke", name)
    assert lists(user, bucket) == UNKNOWN_KEY
    assert outcome(iam.get_user, UserName=name) == "NoSuchEntity"


def test_a_user_whose_name_begins_with_a_dash_can_be_revoked(server, iam):
    iam.create_user(UserName="-dash")
    server.cli("key", "revoke", "--data-dir", server.data_dir, "--", "-dash")
    assert outcome(iam.get_user, UserName="-dash") == "NoSuchEntity"


def test_the_audit_log_names_the_caller_and_the_change_but_no_secret(server, name):
    admin = new_key(server, "--admin")
    created = admin.boto3("iam").create_access_key(UserName=name)["AccessKey"]
    admin.boto3("iam").update_access_key(UserName=name, AccessKeyId=created["AccessKeyId"], Status="Inactive")

    records = [record for record in server.report("audit")["records"] if record["key"] == admin.key_name]
    assert [(record["route"], record["action"]) for record in records] == [("iam", f"change the access key {name}")] * 2
    assert created["AccessKeyId"] in json.dumps(records) and "inactive_access_key_ids" in json.dumps(records)
    assert created["SecretAccessKey"] not in json.dumps(records) + server.log()
