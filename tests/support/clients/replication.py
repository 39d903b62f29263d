"""Sets up replication as the guide says, and reads what a bucket holds."""

import datetime
import json
import os

from support.book import Page
from support.clients.access import caller, key_command
from support.clients.changes import history, root, versioned
from support.nodes.server import temp_dir

GUIDE = "how-to/replication.md"
BOX = "photos"


def guide_policy(bucket, *more):
    policy = json.loads(Page(GUIDE).blocks("Prepare site B", "json")[0].text.replace("photos", bucket))
    policy["Statement"][0]["Action"] += more
    return policy


def replica_key(node, bucket=BOX, *more):
    """Returns the caller with the guide's policy, and with these further actions."""
    path = temp_dir("policy") / "replica.json"
    path.write_text(json.dumps(guide_policy(bucket, *more)))
    key = key_command(node, "create", f"replica-{os.urandom(4).hex()}", "--policy", path)
    return caller(node, key["access_key_id"], key["secret_access_key"])


def key_flags(site):
    path = temp_dir("secret") / "secret"
    path.write_text(site.secret_key + "\n")
    return ["--access-key-id", site.access_key, "--secret-file", path]


def add_target(node, site, name="b"):
    node.does("target", "add", name, "--s3", site.endpoint, *key_flags(site))


def replicate(node, bucket=BOX, replica=None, target="b", name="all", prefix="", markers="Enabled"):
    rule = {
        "ID": name,
        "Status": "Enabled",
        "Priority": 1,
        "Filter": {"Prefix": prefix},
        "DeleteMarkerReplication": {"Status": markers},
        "Destination": {"Bucket": f"arn:aws:s3:::{replica or bucket}"},
    }
    root(node).put_bucket_replication(Bucket=bucket, ReplicationConfiguration={"Role": target, "Rules": [rule]})


def connect(source, replica, *more, **settings):
    """Creates BOX at both nodes, and the target. Returns clients of both."""
    for node in (source, replica):
        versioned(root(node), BOX, **settings)
    add_target(source, replica_key(replica, BOX, *more))
    return source.s3(6), replica.s3(6)


def contents(s3, bucket=BOX):
    """Returns the history with the bytes, headers, tags and lock of each version."""
    found = history(s3, bucket)
    for (key, version), facts in found.items():
        if facts["ETag"]:
            reply = s3.get_object(Bucket=bucket, Key=key, VersionId=version)
            facts.update(
                {
                    name: fact
                    for name, fact in reply.items()
                    if name.startswith(("ObjectLock", "Content", "Metadata", "Cache"))
                }
            )
            facts["Body"] = hash(reply["Body"].read())
            facts["Tags"] = s3.get_object_tagging(Bucket=bucket, Key=key, VersionId=version)["TagSet"]
    return found


def current_keys(s3, bucket=BOX):
    return [entry["Key"] for entry in s3.list_objects_v2(Bucket=bucket).get("Contents", [])]


def current(s3, bucket=BOX):
    return {key: hash(s3.get_object(Bucket=bucket, Key=key)["Body"].read()) for key in current_keys(s3, bucket)}


def status_of(s3, key, **version):
    return s3.head_object(Bucket=BOX, Key=key, **version).get("ReplicationStatus")


def verify(node, bucket=BOX):
    return node.report("replication", "verify", bucket)["rules"][0]["replication"]["verification"]


def in_days(days):
    return (datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=days)).replace(microsecond=0)
