"""Follows the guide to moving from MinIO, with a real MinIO."""

from support.book import Page
from support.clients.access import outcome
from support.services.minio import start_minio
from support.terminal import field
from support.tools import require

from reader import ENDPOINT, client

GALLERY = ("gallery", "the-gallery-secret")


def contents(s3):
    keys = [entry["Key"] for entry in s3.list_objects_v2(Bucket="photos")["Contents"]]
    return {key: s3.get_object(Bucket="photos", Key=key)["Body"].read() for key in keys}


def test_an_application_keeps_its_objects_and_its_credentials(desk):
    require("minio", "mc")
    minio = start_minio()
    desk.callback(minio.kill)
    source = minio.boto3()
    source.create_bucket(Bucket="photos")
    for key in ("cat.jpg", "dog.jpg"):
        source.put_object(Bucket="photos", Key=key, Body=key.encode())
    with Page("how-to/migrate-from-minio.md") as page:
        desk.serve(page)
        terminal = desk.administrator(page)
        terminal.run(
            f"mc alias set minio {minio.endpoint} {minio.access_key} {minio.secret_key}\n"
            f"mc admin user add minio {' '.join(GALLERY)}\n"
            "mc admin policy attach minio readwrite --user gallery"
        )
        importer = terminal.follow("1. Prepare Hamster")
        terminal.replacements = {
            "IMPORTER_KEY_ID": field(importer, "access key id"),
            "IMPORTER_SECRET": field(importer, "secret access key"),
            "MINIO_KEY_ID": minio.access_key,
            "MINIO_SECRET": minio.secret_key,
            "minioadmin": minio.access_key,
            "https://minio.example.com:9000": minio.endpoint,
            "https://s3.example.com": ENDPOINT,
        }
        credentials, dry_run, copy = page.blocks("2. Copy the buckets")
        terminal.run(credentials)
        terminal.run(dry_run)
        assert outcome(client().list_objects_v2, Bucket="photos") == "NoSuchBucket"
        terminal.run(copy)
        terminal.follow("3. Move users and their rights")
        assert contents(client(*GALLERY)) == contents(source)

        source.delete_object(Bucket="photos", Key="dog.jpg")
        source.put_object(Bucket="photos", Key="hamster.jpg", Body=b"new")
        terminal.follow("4. Catch up, and switch")
        assert contents(client(*GALLERY)) == {"cat.jpg": b"cat.jpg", "hamster.jpg": b"new"}
        assert "importer" not in terminal.run("hamster key list")
