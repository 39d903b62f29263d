"""A cluster of an earlier release, built from its own sources, is filled with all its features and upgraded under
load."""

import io
import json
import os
import re
import shutil
import subprocess
import time

import pytest
import urllib3

from support.clients.access import ACCOUNT, at, fetch, key_command, new_key, outcome, policy, session, statement
from support.clients.admin import call
from support.clients.changes import Writers, caught_up, history, root, versioned
from support.clients.history import moment, stamp, view_of
from support.clients.replication import BOX, connect, contents, replicate, verify
from support.clients.traffic import DataSet, Load
from support.clients.values import value
from support.faults import disk
from support.nodes.lab import MIB, Lab, Member, start_together, until
from support.nodes.previous_release import PREVIOUS, RELEASE_0_3, RELEASE_0_4
from support.nodes.server import ROOT, binary, temp_dir
from support.services.receiver import Receiver, notify
from support.services.tokens import public_key, token

pytestmark = [
    pytest.mark.serial,
    pytest.mark.skipif(
        not (RELEASE_0_3.is_available() and RELEASE_0_4.is_available()),
        reason="no history: the previous release is built from a commit",
    ),
]

ISSUER = "https://id.example"
SETTINGS = [
    "get_public_access_block",
    *(
        f"get_bucket_{name}"
        for name in (
            "policy",
            "cors",
            "lifecycle_configuration",
            "ownership_controls",
            "acl",
            "tagging",
            "encryption",
            "versioning",
            "website",
        )
    ),
]
CHECKSUMS = ("CRC32", "CRC32C", "CRC64NVME", "SHA1", "SHA256")
WEBSITE = {"IndexDocument": {"Suffix": "index.html"}}


def without_transport(reply):
    return {name: field for name, field in reply.items() if name != "ResponseMetadata"}


class Features:
    """All that version 0.3 stores besides a `DataSet`. `check` shows that each still is, and does, what it was."""

    def __init__(self, node):
        self.objects = []
        self._configure_buckets(node)
        self._write_objects(root(node))
        self._create_credentials(node)
        self._import_a_bucket(node)
        self.facts = self._read_facts(node)

    def _configure_buckets(self, node):
        s3 = root(node)
        bucket = {"Bucket": "settings"}
        s3.create_bucket(**bucket, ObjectOwnership="ObjectWriter")
        s3.put_bucket_policy(
            **bucket,
            Policy=policy(
                statement("GetObject", "settings/public/*", Principal="*"),
                statement("DeleteObject", "settings/public/*", effect="Deny", Principal="*"),
            ),
        )
        s3.put_bucket_cors(
            **bucket, CORSConfiguration={"CORSRules": [{"AllowedOrigins": ["*"], "AllowedMethods": ["GET"]}]}
        )
        rule = {
            "ID": "past",
            "Status": "Enabled",
            "Filter": {"Prefix": "expiring/"},
            "Expiration": {"Date": "2020-01-01T00:00:00Z"},
        }
        s3.put_bucket_lifecycle_configuration(**bucket, LifecycleConfiguration={"Rules": [rule]})
        s3.put_bucket_tagging(**bucket, Tagging={"TagSet": [{"Key": "team", "Value": "storage"}]})
        encryption = {"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "AES256"}}
        s3.put_bucket_encryption(**bucket, ServerSideEncryptionConfiguration={"Rules": [encryption]})
        s3.put_public_access_block(**bucket, PublicAccessBlockConfiguration={"BlockPublicAcls": False})
        s3.put_bucket_website(**bucket, WebsiteConfiguration=WEBSITE)
        s3.create_bucket(Bucket="full")
        node.does("quota", "full", "--objects", "1")
        s3.put_object(Bucket="full", Key="only")
        s3.create_bucket(Bucket="small")
        node.does("quota", "small", "--bytes", "1000")
        self._put(s3, "small", "first", 600)
        s3.create_bucket(Bucket="retaining", ObjectLockEnabledForBucket=True)
        default = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "GOVERNANCE", "Days": 3}}}
        s3.put_object_lock_configuration(Bucket="retaining", ObjectLockConfiguration=default)

    def _put(self, s3, bucket, key, size, read_with=(), **settings):
        body = value(len(self.objects), size)
        reply = s3.put_object(Bucket=bucket, Key=key, Body=body, **settings, **dict(read_with))
        version = {"VersionId": reply["VersionId"]} if "VersionId" in reply else {}
        self.objects.append(({"Bucket": bucket, "Key": key, **version, **dict(read_with)}, body))

    def _write_objects(self, s3):
        self._put(s3, "settings", "public/by policy", 100)
        self._put(s3, "settings", "by-acl", 100, ACL="public-read")
        self._put(
            s3,
            "settings",
            "private",
            100,
            Tagging="a=1&b=2",
            Metadata={"owner": "ann"},
            ContentType="text/plain",
            CacheControl="no-cache",
            StorageClass="STANDARD_IA",
        )
        for algorithm in CHECKSUMS:
            self._put(s3, "settings", algorithm, 200_000, ChecksumAlgorithm=algorithm)
        for size in (100, MIB):
            self._put(
                s3, "settings", f"sse-c-{size}", size, {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": "k" * 32}
            )
        form = s3.generate_presigned_post("settings", "by form")
        assert urllib3.request("POST", form["url"], fields={**form["fields"], "file": ("name", b"form")}).status == 204
        self.objects.append(({"Bucket": "settings", "Key": "by form"}, b"form"))
        self._put(s3, "retaining", "by default", 100)
        versioned(s3, "suspended")
        self._put(s3, "suspended", "key", 300_000, Tagging="first=yes")
        s3.delete_object(Bucket="suspended", Key="key")
        s3.put_bucket_versioning(Bucket="suspended", VersioningConfiguration={"Status": "Suspended"})
        self._put(s3, "suspended", "key", 5000)

    def _create_credentials(self, node):
        self.reader = new_key(node, "--read", "settings", "--expires", "30d")
        self.administrator = new_key(node, "--admin")
        self.revoked = new_key(node, "--read", "settings")
        key_command(node, "revoke", self.revoked.key_name)
        assumed = self.reader.boto3("sts").assume_role(
            RoleArn=f"{ACCOUNT}:role/{self.reader.key_name}", RoleSessionName="old", DurationSeconds=7200
        )
        self.temporary = session(node, assumed)
        keys = temp_dir("oidc") / "keys.json"
        keys.write_text(json.dumps({"keys": [public_key()]}))
        self.role = new_key(
            node,
            "--oidc-issuer",
            ISSUER,
            "--oidc-audience",
            "hamster",
            "--oidc-subject",
            "ann",
            "--oidc-keys",
            str(keys),
            "--read",
            "settings",
        ).key_name
        self.web_identity = self._assume_role(node)
        presigner = self.reader.boto3(signature_version="s3v4")
        self.presigned = presigner.generate_presigned_url(
            "get_object", {"Bucket": "settings", "Key": "private"}, ExpiresIn=7200
        )

    def _assume_role(self, node):
        identity = token({"iss": ISSUER, "aud": "hamster", "sub": "ann", "exp": int(time.time()) + 7200})
        sts = node.boto3("sts")
        return session(
            node,
            sts.assume_role_with_web_identity(
                RoleArn=f"{ACCOUNT}:role/{self.role}", RoleSessionName="ann", WebIdentityToken=identity
            ),
        )

    def _import_a_bucket(self, node):
        source = Member(name="source", cores=1, drives=0)
        source.start()
        versioned(root(source), "imported")
        self._put(root(source), "imported", "key", 300_000)
        root(source).delete_object(Bucket="imported", Key="key")
        env = {
            **node.env(),
            "HAMSTER_SOURCE_ACCESS_KEY_ID": source.access_key,
            "HAMSTER_SOURCE_SECRET_ACCESS_KEY": source.secret_key,
        }
        subprocess.run(
            [node.cli_binary, "import", "--from", source.endpoint, "--to", node.endpoint], env=env, check=True
        )
        source.kill()
        source.delete()
        # The copy may have another id.
        address, _ = self.objects[-1]
        address["VersionId"] = root(node).list_object_versions(Bucket="imported")["Versions"][0]["VersionId"]

    def _read_facts(self, node):
        s3 = root(node)
        facts = {name: without_transport(getattr(s3, name)(Bucket="settings")) for name in SETTINGS}
        facts["lock"] = without_transport(s3.get_object_lock_configuration(Bucket="retaining"))
        for number, (address, _) in enumerate(self.objects):
            name = {field: text for field, text in address.items() if not field.startswith("SSE")}
            facts["head", number] = without_transport(s3.head_object(**address, ChecksumMode="ENABLED"))
            facts["tags", number] = s3.get_object_tagging(**name)["TagSet"]
            facts["grants", number] = s3.get_object_acl(**name)["Grants"]
        for bucket in ("settings", "suspended", "imported"):
            facts["history", bucket] = history(s3, bucket)
        facts["out delay"] = node.report("tune")["out_delay_ms"]
        return facts

    def check(self, node):
        for name, fact in self._read_facts(node).items():
            assert fact == self.facts[name], f"{name} at {node.name}"
        s3 = root(node)
        for address, body in self.objects:
            assert s3.get_object(**address, ChecksumMode="ENABLED")["Body"].read() == body, address
        public = [fetch(f"{node.endpoint}/settings/{key}") for key in ("public/by%20policy", "by-acl", "private")]
        assert public == [200, 200, 403]
        assert fetch(self.presigned) == 200
        assert outcome(node.s3(6).delete_object, Bucket="settings", Key="public/by policy") == "AccessDenied"
        assert outcome(s3.put_object, Bucket="full", Key="second") == "QuotaExceeded"
        assert outcome(s3.put_object, Bucket="small", Key="second", Body=bytes(600)) == "QuotaExceeded"
        for user in (self.reader, self.temporary, self.web_identity, self._assume_role(node)):
            client = root(at(node, user))
            assert outcome(client.get_object, Bucket="settings", Key="private") == "ok"
            assert outcome(client.put_object, Bucket="settings", Key="private") == "AccessDenied"
        assert (
            outcome(root(at(node, self.revoked)).get_object, Bucket="settings", Key="private") == "InvalidAccessKeyId"
        )
        assert call(at(node, self.administrator), "get-status")[0] == 200

    def finish(self, node):
        """Makes the checks that change what is stored."""
        self._check_expiry(node)

    def _check_expiry(self, node):
        """The rule of the earlier release must still be understood, and a change of the rules starts a scan."""
        s3 = root(node)
        s3.put_object(Bucket="settings", Key="expiring/key")
        rules = s3.get_bucket_lifecycle_configuration(Bucket="settings")["Rules"]
        s3.put_bucket_lifecycle_configuration(
            Bucket="settings", LifecycleConfiguration={"Rules": [{**rules[0], "ID": "again"}]}
        )
        until(
            lambda: outcome(s3.head_object, Bucket="settings", Key="expiring/key") == "404", 60, "the object to expire"
        )


class FeaturesOf04(Features):
    """Adds what version 0.4 has begun to store."""

    def __init__(self, node):
        self._keep_a_history(node)
        self._choose_classes(node)
        super().__init__(node)

        # These need the bucket and the form of `Features`, and the form has Signature Version 2.
        self.prefix_reader = new_key(node, "--read", "settings/public/")
        node.does("tune", "--signature-v2", "off")

    def _keep_a_history(self, node):
        s3 = root(node)
        s3.create_bucket(Bucket="past")
        node.does("history", "past", "--window", "7d", "--limit", "1GiB")
        sizes = {"replaced": 300_000, "deleted": 100, "rewound": MIB}
        self.past = {key: value(size, size) for key, size in sizes.items()}
        for key, body in self.past.items():
            s3.put_object(Bucket="past", Key=key, Body=body)
        self.past_second = moment()

        for key in ("replaced", "added"):
            s3.put_object(Bucket="past", Key=key, Body=b"later")
        for key in ("deleted", "rewound"):
            s3.delete_object(Bucket="past", Key=key)
        node.does("rewind", "past", "--to", stamp(self.past_second), "--prefix", "rewound", "--yes")
        self.present = {"replaced": b"later", "added": b"later", "rewound": self.past["rewound"]}

    def _choose_classes(self, node):
        self.ssd = (node.drives[0], node)
        node.does("drive", "class", node.drives[0], "ssd", "--yes")

        node.does("bucket", "create", "hot", "--storage-class", "EXPRESS_ONEZONE")
        transition = {"Days": 30, "StorageClass": "STANDARD_IA"}
        rule = {"ID": "cool", "Status": "Enabled", "Filter": {"Prefix": ""}, "Transitions": [transition]}
        root(node).put_bucket_lifecycle_configuration(Bucket="hot", LifecycleConfiguration={"Rules": [rule]})

    def _read_facts(self, node):
        facts = super()._read_facts(node)
        facts["transitions"] = without_transport(root(node).get_bucket_lifecycle_configuration(Bucket="hot"))
        report = node.report("history", "past")
        for name in ("window_s", "from_s", "limit_bytes"):
            facts["past", name] = report[name]

        # Later versions report more about a rewind.
        for name in ("to_s", "started_s", "prefix", "is_running", "restored", "restored_bytes", "failed"):
            facts["rewind", name] = report["rewind"][name]
        return facts

    def check(self, node):
        super().check(node)
        s3 = root(node)
        assert bodies(s3, view_of(self.past_second, "past")) == self.past
        assert bodies(s3, "past") == self.present

        assert node.drive(*self.ssd)["class"] == "ssd"
        s3.put_object(Bucket="hot", Key="new")
        assert s3.head_object(Bucket="hot", Key="new")["StorageClass"] == "EXPRESS_ONEZONE"

        reader = root(at(node, self.prefix_reader))
        assert outcome(reader.get_object, Bucket="settings", Key="public/by policy") == "ok"
        assert outcome(reader.get_object, Bucket="settings", Key="private") == "AccessDenied"
        assert outcome(node.boto3(signature_version="s3").list_objects, Bucket="past") == "InvalidRequest"

    def finish(self, node):
        super().finish(node)
        node.does("rewind", "past", "--to", stamp(self.past_second), "--yes")
        assert bodies(root(node), "past") == self.past


def bodies(s3, bucket):
    keys = [entry["Key"] for entry in s3.list_objects_v2(Bucket=bucket)["Contents"]]
    return {key: s3.get_object(Bucket=bucket, Key=key)["Body"].read() for key in keys}


def restart_with(node, program, serve_args=None):
    """Does what the guide says: installs a binary, asks it `can-stop`, and restarts the node."""
    node.cli_binary = program
    until(lambda: node.run_command("can-stop")[0] == 0, 180, f"can-stop at {node.name}")
    assert node.stop() == 0
    node.binary = program
    node.serve_args = serve_args or node.serve_args
    node.start()


def form_cluster(lab, program):
    """Returns a data set, of which parts were written before the founder left, before encryption, and before a change
    of the master key."""
    first_key = temp_dir("keys") / "first"
    second_key = first_key.with_name("second")
    for path in (first_key, second_key):
        path.write_bytes(os.urandom(32))
    for zone in "aabc":
        node = lab.node(
            zone=zone,
            serve_args=["--sse-c-without-tls", "--master-key-file", first_key, "--new-master-key-file", second_key],
        )
        node.binary = program
        node.cli_binary = program
        node.start()
    node.set_up()
    lab.settle()
    kept = DataSet(node)
    kept.add(node, "unencrypted")
    founder = lab.nodes[0]
    lab.retire(founder, "--yes")
    lab.nodes.remove(founder)
    lab.settle()
    node.does("encrypt")
    kept.add(node, "first key")
    for command in (["rotate-key"], ["rotate-ca"], ["scrub"], ["tune", "--out-delay", "7m"]):
        node.does(*command)
    node.add_drive()
    restart_with(node, program, ["--sse-c-without-tls", "--master-key-file", second_key])
    for command in ("drain", "remove"):
        node.does(command, "--node", node.name, "--drive", "1", "--yes")
    node.drives.pop(0)
    return kept


@pytest.mark.parametrize("damaged_offset", [None, 4096, 8192, 20480])
def test_the_store_of_version_0_3_is_converted_if_its_log_is_purged(lab, damaged_offset):
    """Damage to the journal is either reported, or cuts it silently. A cut before the recovery used to discard the
    log."""
    node = lab.node(drives=3)
    node.binary = node.cli_binary = RELEASE_0_3.build()
    node.start()
    node.set_up()
    objects = node.fill("early", 50, 100)
    node.stop()
    # A recovery purges the whole log.
    node.does("recover", "--force")
    node.start()
    node.does("recover", "--confirm")
    backup = node.data_dir.with_name("backup")
    node.does("backup", backup)
    objects |= node.fill("late", 5, 300_000)
    node.kill()
    node.binary = node.cli_binary = binary()
    if damaged_offset:
        disk.rot(min(node.data_dir.glob("meta/*.jnl")), [damaged_offset])
        assert "hamster recover" in node.refusal()
        assert "different recoveries" not in node.does("recover", "--force", "--from", backup)
    node.start()
    node.check(objects)
    node.does("scrub")
    node.restart()
    assert not list(node.data_dir.glob("meta/*.jnl"))
    node.kill()
    shutil.rmtree(node.data_dir)
    node.start()
    node.check(objects)


def test_a_scrub_and_a_drain_work_among_mixed_versions_and_across_a_rollback(lab):
    old = PREVIOUS.build()
    new = binary()
    for program in (old, new, new):
        node = lab.node()
        node.binary = node.cli_binary = program
        node.start()
    node.set_up()
    lab.settle()
    objects = {**node.fill("small", 200, 20_000), **node.fill("large", 10, 3 * MIB)}
    lab.healed()

    def scrubbed_shards():
        found = re.search(r'^hamster_job_done_blobs_total{.*"scrub".*} (\d+)', node.admin("/metrics")[1], re.MULTILINE)
        return int(found[1]) if found else 0

    node.does("tune", "--scrub-rate", "1MiB")
    node.does("scrub", "--no-wait")
    for program in (old, new):
        until(lambda: scrubbed_shards() >= 30, 60, "a part of the scrub")
        restart_with(node, program)
    node.does("tune", "--scrub-rate", "default")
    node.wait_logged("scrub finished")
    shards = re.search(r"scrub finished .*damaged=0 shards=(\d+) skipped=0", node.log())
    assert int(shards[1]) >= node.shards(node)

    for drained in lab.nodes[:2]:
        node.does("drain", "--node", drained.name, "--drive", "1", "--yes")
    lab.healed()
    assert "the scrub found no damage" in node.does("scrub")
    node.check(objects)


def test_a_cluster_of_0_3_is_not_upgraded_node_by_node_but_all_at_once(lab):
    old = RELEASE_0_3.build()
    kept = form_cluster(lab, old)
    leader = lab.leader()
    features = Features(leader)

    # A single upgraded node stays out of the cluster and says why. Version 0.3 then works on it again.
    early = lab.follower()
    assert early.stop() == 0
    early.binary = binary()
    early.spawn()
    early.wait_logged("upgrade every node to 0.4 first")
    kept.add(leader, "without the upgraded node")
    assert not early.is_ready()
    restart_all([early], old)
    lab.healed()

    assert "made by Hamster 0.3" in add_new_node(lab, leader).refusal()
    lab.nodes.pop()
    assert len(leader.status()["members"]) == len(lab.nodes)

    # A member that is still down keeps the cluster at the old generation, and the others serve meanwhile.
    *first, last = lab.nodes
    assert last.stop() == 0
    restart_all(first, binary())
    assert first[0].status()["generation"] == RELEASE_0_3.generation
    features.check(first[0])

    last.binary = last.cli_binary = binary()
    last.start()
    until(lambda: last.status()["generation"] > RELEASE_0_4.generation, what="the generation")
    lab.healed()
    assert "the scrub found no damage" in last.does("scrub")
    kept.finish(last)
    features.finish(last)


def restart_all(nodes, program):
    """Stops all nodes before it starts any with another binary."""
    for node in nodes:
        assert node.stop() == 0
        node.binary = node.cli_binary = program
    start_together(nodes)


def test_a_cluster_of_the_previous_release_is_upgraded_under_load_with_a_rollback(lab):
    release = PREVIOUS
    old = release.build()
    new = binary()
    kept = form_cluster(lab, old)
    leader = lab.leader()
    second = lab.follower()
    last = lab.follower(second)
    features = FeaturesOf04(leader)
    receiver = Receiver()
    notify(root(leader), "settings", receiver.add_to(leader, "hook"), prefix="private")
    generation = leader.status()["generation"]
    assert generation == release.generation
    assert {member["version"] for member in leader.status()["members"]} == {release.version}

    def step(node, program):
        restart_with(node, program)
        check_all(node)

    def check_all(node):
        for asked in lab.nodes:
            features.check(asked)
            kept.check(asked)
        kept.add(node, f"step {len(kept.locked)}")

    def elect(program):
        """Makes a node of this release the leader. A leader that is restarted quickly could be elected again."""
        if (former := lab.leader()).binary != program:
            until(lambda: former.run_command("can-stop")[0] == 0, 180, f"can-stop at {former.name}")
            assert former.stop() == 0
            assert lab.leader().binary == program
            former.start()
            check_all(former)

    with Load(lab).running():
        step(leader, new)
        elect(old)
        step(second, new)
        elect(new)
        new_generation = second.member(second)["generation"]
        step(leader, old)
        step(last, new)
        assert last.status()["generation"] == generation
        if new_generation > generation:
            assert leader.name in last.checks()["upgrade"]
        step(leader, new)
        until(lambda: all(node.status()["generation"] == new_generation for node in lab.nodes), what="the generation")
        lab.healed()
        last.does("optimize", "--yes")

    assert "the scrub found no damage" in last.does("scrub")
    with lab.without(second):
        features.check(leader)
        kept.finish(last)
    features.finish(second)
    root(last).delete_object(Bucket="settings", Key="private")
    receiver.wait_for(1)
    receiver.stop()

    assert second.stop() == 0
    second.binary = old
    if new_generation > generation:
        assert "generation" in second.refusal()
        second.binary = new
    second.start()
    kept.check(second)


def make_every_kind_of_change(node, name):
    """Waits for replication after each step, so that the next one changes a copy that exists."""
    s3 = root(node)
    s3.upload_fileobj(io.BytesIO(bytes(9 * MIB)), BOX, f"{name} in parts")
    for number, key in enumerate(("always", name)):
        s3.put_object(Bucket=BOX, Key=key, Body=value(number, 300_000))
    for key in ("retagged", name):
        s3.put_object_tagging(Bucket=BOX, Key=key, Tagging={"TagSet": [{"Key": "step", "Value": name}]})
    doomed = {"Bucket": BOX, "Key": "always", "VersionId": s3.head_object(Bucket=BOX, Key="always")["VersionId"]}
    s3.put_object_legal_hold(**doomed, LegalHold={"Status": "ON"})
    caught_up(node)
    s3.put_object_legal_hold(**doomed, LegalHold={"Status": "OFF"})
    s3.delete_object(**doomed)
    s3.delete_object(Bucket=BOX, Key=f"{name} in parts")
    caught_up(node)


@pytest.mark.parametrize("first", ["source", "replica"])
def test_replication_goes_on_while_both_sites_are_upgraded(request, lab, first):
    remote = Lab()
    request.addfinalizer(remote.close)
    for site in (lab, remote):
        for _ in range(3):
            node = site.node()
            node.binary = node.cli_binary = PREVIOUS.build()
            node.start()
        node.set_up()
        site.settle()
    node = lab.nodes[0]
    more = ("s3:DeleteObjectVersion", "s3:PutObjectLegalHold")
    source, replica = connect(node, remote.nodes[0], *more, ObjectLockEnabledForBucket=True)
    replicate(node, name="all+delete-versions")
    source.put_object(Bucket=BOX, Key="retagged")
    make_every_kind_of_change(node, "before")

    sites = [lab, remote] if first == "source" else [remote, lab]
    for number, upgraded in enumerate(member for site in sites for member in site.nodes):
        with Writers(lab, BOX).running() as writers:
            writers.progress(10)
            restart_with(upgraded, binary())
            writers.progress(10)
        make_every_kind_of_change(node, f"step {number}")
        assert contents(replica) == contents(source)
        assert set(writers.acknowledged) <= set(history(replica, BOX))
    assert verify(node)["repaired"] == 0
    node.shows(lambda status: status["health"]["status"] == "OK")


def add_new_node(lab, old):
    """Returns a node of this version that has not started, with a token that the binary of `old` has made."""
    node = lab.node(first=old)
    node.cli_binary = old.binary
    node.init()
    node.cli_binary = node.binary
    return node


def test_a_cluster_that_has_not_completed_the_upgrade_to_0_3_is_refused_untouched(lab):
    """The backup is one of version 0.2, with a second member added. That member holds the cluster at generation 7."""
    advice = "to Hamster 0.3 first"
    backup = ROOT / "tests/fixtures/generation-7.backup"
    key = temp_dir("keys") / "master"
    key.write_bytes(bytes(range(32)))
    lab.shape = {"drives": 0, "serve_args": ["--master-key-file", key]}
    old = lab.node()
    recover = ["recover", "--force", "--from", backup, "--node", old.name]
    assert advice in old.run_command(*recover)[1]
    assert [path.name for path in old.data_dir.iterdir()] == ["lock"]

    old.binary = old.cli_binary = RELEASE_0_3.build()
    old.does(*recover)
    old.start()
    assert old.status()["generation"] == 7
    new = add_new_node(lab, old)
    assert "made by Hamster 0.3 or earlier" in new.refusal()
    assert len(old.status()["members"]) == 2

    assert old.stop() == 0
    before = old.contents()
    old.binary = old.cli_binary = binary()
    assert advice in old.refusal() and advice in old.run_command("token")[1]
    assert old.contents() == before
    (old.data_dir / "generation").unlink()
    assert advice in old.refusal()

    # The advice works.
    old.binary = old.cli_binary = RELEASE_0_3.build()
    old.start()
    old.does("remove", "--node", "absent", "--force", "--yes")
    until(lambda: old.status()["generation"] == 8)
    restart_all([old], binary())
