"""MinIO's client, whose commands use MinIO's extensions."""

import shutil

import pytest

from support.clients.access import new_key, statement
from support.services.minio import mc


@pytest.fixture(autouse=True)
def installed():
    if not shutil.which("mc"):
        pytest.skip("no mc")


def keys(s3, bucket):
    return [entry["Key"] for entry in s3.list_objects_v2(Bucket=bucket).get("Contents", [])]


def test_find_selects_by_tags_and_metadata(server, user, s3, bucket, tmp_path):
    s3.put_object(Bucket=bucket, Key="kept", Tagging="keep=yes", Metadata={"author": "ann"})
    s3.put_object(Bucket=bucket, Key="other")
    store = f"store/{bucket}"
    assert mc(user, tmp_path, "find", store, "--metadata", "author=ann").split()[-1] == f"{store}/kept"

    remove_untagged = ("find", store, "--tags", "keep=", "--exec", "mc --config-dir config rm {}")
    blind = new_key(server, statement("ListBucket GetBucketLocation GetObject DeleteObject", bucket, f"{bucket}/*"))
    # As at MinIO, a key that may not read tags sees none.
    assert f"{store}/kept" in mc(blind, tmp_path, "find", store, "--tags", "keep=")
    mc(user, tmp_path, *remove_untagged)
    assert keys(s3, bucket) == ["kept"]


def test_mirror_and_removal_work_and_a_purge_is_refused(user, s3, bucket, tmp_path):
    copy = f"{bucket}-copy"
    s3.create_bucket(Bucket=copy)
    for key in ("folder/a", "folder/b"):
        s3.put_object(Bucket=bucket, Key=key, Body=b"text", Tagging="keep=yes", Metadata={"author": "ann"})
    mirror = ("mirror", "--preserve", f"store/{bucket}", f"store/{copy}")
    assert "folder/a" in mc(user, tmp_path, *mirror)
    assert s3.head_object(Bucket=copy, Key="folder/a")["Metadata"]["author"] == "ann"
    assert "folder/a" not in mc(user, tmp_path, *mirror)

    assert "not implemented" in mc(user, tmp_path, "rm", "--force", "--purge", f"store/{copy}/folder/", check=False)
    mc(user, tmp_path, "rm", f"store/{copy}/folder/a")
    assert keys(s3, copy) == ["folder/b"]
    mc(user, tmp_path, "rb", "--force", f"store/{copy}")
    assert copy not in [entry["Name"] for entry in s3.list_buckets()["Buckets"]]
