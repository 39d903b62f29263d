"""The common calls of minio-py. Prints the name and the result of each, with a tab between them."""

import io
import json
import os
from datetime import UTC, datetime, timedelta

import urllib3
from minio import Minio
from minio.commonconfig import ENABLED, ComposeSource, CopySource, Filter, Tags
from minio.datatypes import PostPolicy
from minio.deleteobjects import DeleteObject
from minio.error import S3Error
from minio.lifecycleconfig import Expiration, LifecycleConfig, Rule
from minio.versioningconfig import VersioningConfig

ENDPOINT = os.environ["SDK_ENDPOINT"]
BUCKET = "python"
client = Minio(
    ENDPOINT.removeprefix("http://"), os.environ["SDK_ACCESS_KEY"], os.environ["SDK_SECRET_KEY"], secure=False
)


def step(name, call):
    try:
        result = call()
    except S3Error as error:
        result = f"error {error.code}"
    print(f"{name}\t{result}")


def put(key, data=b"some text", **options):
    return client.put_object(BUCKET, key, io.BytesIO(data), len(data), **options).etag


def stat(key):
    found = client.stat_object(BUCKET, key)
    return found.size, found.etag, found.content_type, found.metadata.get("x-amz-meta-colour"), found.version_id


def listing(**options):
    found = client.list_objects(BUCKET, **options)
    return [(entry.object_name, entry.size, entry.etag, entry.is_delete_marker) for entry in found]


def post():
    policy = PostPolicy(BUCKET, datetime.now(UTC) + timedelta(hours=1))
    policy.add_equals_condition("key", "/form")
    fields = {**client.presigned_post_policy(policy), "key": "/form", "file": ("file", b"posted")}
    return urllib3.request("POST", f"{ENDPOINT}/{BUCKET}", fields=fields).status


def remove_all():
    found = client.list_objects(BUCKET, recursive=True, include_version=True)
    return list(client.remove_objects(BUCKET, [DeleteObject(entry.object_name, entry.version_id) for entry in found]))


tags = Tags.new_object_tags()
tags["team"] = "a b"
statement = {
    "Effect": "Allow",
    "Principal": {"AWS": ["*"]},
    "Action": ["s3:GetObject"],
    "Resource": [f"arn:aws:s3:::{BUCKET}/*"],
}
rule = Rule(ENABLED, rule_filter=Filter(prefix="old/"), rule_id="old", expiration=Expiration(days=7))

step("missing bucket", lambda: client.bucket_exists(BUCKET))
step("make bucket", lambda: client.make_bucket(BUCKET))
step("make bucket again", lambda: client.make_bucket(BUCKET))
step("list buckets", lambda: [bucket.name for bucket in client.list_buckets()])
step("put", lambda: put("a b+c", content_type="text/plain", metadata={"colour": "red"}, tags=tags))
step("put with an ACL", lambda: put("folder/public", metadata={"x-amz-acl": "public-read"}))
step("anonymous get", lambda: urllib3.request("GET", f"{ENDPOINT}/{BUCKET}/folder/public").status)
step("put with a leading slash", lambda: put("/folder//slash"))
step("put with a doubled slash", lambda: put("doubled//slash"))
step("remove with a doubled slash", lambda: client.remove_object(BUCKET, "doubled//slash"))
step("put in parts", lambda: put("large", bytes(11 << 20), part_size=5 << 20))
step("stat", lambda: stat("a b+c"))
step("stat of a missing object", lambda: stat("missing"))
step("get a range", lambda: client.get_object(BUCKET, "/folder/slash", 2, 5).data)
step("get from a missing bucket", lambda: client.get_object("missing", "key"))
step("tags", lambda: dict(client.get_object_tags(BUCKET, "a b+c")))
step("copy", lambda: client.copy_object(BUCKET, "copy", CopySource(BUCKET, "a b+c")).etag)
sources = [ComposeSource(BUCKET, "large"), ComposeSource(BUCKET, "copy")]
step("compose", lambda: client.compose_object(BUCKET, "composed", sources).etag)
step("presigned put", lambda: urllib3.request("PUT", client.presigned_put_object(BUCKET, "url"), body=b"sent").status)
step("presigned get", lambda: urllib3.request("GET", client.presigned_get_object(BUCKET, "url")).data)
step("form", post)
step("list", listing)
step("list a folder", lambda: listing(prefix="folder/", recursive=True))
step("no policy", lambda: client.get_bucket_policy(BUCKET))
policy_text = json.dumps({"Version": "2012-10-17", "Statement": [statement]})
step("set policy", lambda: client.set_bucket_policy(BUCKET, policy_text))
step("policy", lambda: json.loads(client.get_bucket_policy(BUCKET)))
step("public get", lambda: urllib3.request("GET", f"{ENDPOINT}/{BUCKET}/copy").status)
step("no lifecycle", lambda: client.get_bucket_lifecycle(BUCKET))
step("set lifecycle", lambda: client.set_bucket_lifecycle(BUCKET, LifecycleConfig([rule])))
step("lifecycle", lambda: [(it.rule_id, it.expiration.days) for it in client.get_bucket_lifecycle(BUCKET).rules])
step("default encryption", lambda: client.get_bucket_encryption(BUCKET) is not None)
step("set versioning", lambda: client.set_bucket_versioning(BUCKET, VersioningConfig(ENABLED)))
step("remove", lambda: client.remove_object(BUCKET, "copy"))
step("list versions", lambda: listing(prefix="copy", include_version=True))
step("remove a full bucket", lambda: client.remove_bucket(BUCKET))
step("remove all", remove_all)
step("remove bucket", lambda: client.remove_bucket(BUCKET))
