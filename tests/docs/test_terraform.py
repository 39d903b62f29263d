"""Follows the guide to Terraform, with OpenTofu and the real AWS provider."""

import json
import os
import pathlib
import re
import shutil

import pytest

from support.book import Page
from support.clients.access import outcome
from support.clients.changes import root, versioned
from support.clients.replication import key_flags, replica_key
from support.nodes.lab import until
from support.nodes.server import Server
from support.terminal import field
from support.tools import conda_package, require

from reader import client

# The tests share the installation of the tools, and the provider needs a gigabyte of memory.
pytestmark = pytest.mark.serial
YES = "yes\n"


@pytest.fixture(scope="module")
def tools():
    """Returns the directory of `tofu`, and that of the providers."""
    return conda_package("opentofu") / "bin", conda_package("terraform-provider-aws") / "plugins"


def workplace(tools, desk, page, prefix=()):
    """Starts a node that encrypts. Returns an administrator's terminal, in which `tofu` finds the provider offline."""
    (desk.folder / "master-key").touch(mode=0o600)
    (desk.folder / "master-key").write_text(os.urandom(32).hex())
    desk.serve(page, HAMSTER_MASTER_KEY_FILE=str(desk.folder / "master-key"))

    terminal = desk.administrator(page, prefix)
    terminal.run("hamster encrypt")

    # The package files the provider under Terraform's registry, and OpenTofu looks for it under its own.
    programs, providers = tools
    mirror = desk.folder / "mirror"
    shutil.copytree(providers / "registry.terraform.io", mirror / "registry.opentofu.org", copy_function=os.symlink)
    terminal.save(".tofurc", f'provider_installation {{\n  filesystem_mirror {{ path = "{mirror}" }}\n}}\n')

    # Only the provider's settings may lead it to the node.
    terminal.stand_in("tofu", f'exec env -u AWS_ENDPOINT_URL -u AWS_DEFAULT_REGION {programs}/tofu "$@"')
    terminal.run("export TF_CLI_ARGS=-no-color TF_CLI_CONFIG_FILE=$PWD/.tofurc")
    return terminal


def edit(path, old, new):
    text = path.read_text()
    assert old in text
    path.write_text(text.replace(old, new))


def tags_of(bucket):
    return {tag["Key"]: tag["Value"] for tag in client().get_bucket_tagging(Bucket=bucket)["TagSet"]}


def change_tags(terminal, file):
    edit(terminal.folder / file, 'team = "web", stage = "trial"', 'team = "art", "cost centre" = "7"')


def served_operations(terminal):
    return set(
        re.findall(r'^hamster_requests_total.*operation="(\w+)".*status="20', terminal.run("hamster metrics"), re.M)
    )


def test_the_example_is_created_changed_and_destroyed(tools, desk):
    with Page("how-to/terraform.md") as page:
        terminal = workplace(tools, desk, page)
        terminal.save("provider.tf", *page.blocks("Configure the provider", "hcl"))
        terminal.save("main.tf", *page.blocks("Declare buckets and a user", "hcl"))
        apply, upload = page.blocks("Apply the files")
        terminal.run(apply, typed=YES)
        terminal.run(upload)

        s3 = client()
        assert tags_of("photos") == {"team": "web", "stage": "trial"}
        assert s3.get_bucket_versioning(Bucket="photos")["Status"] == "Enabled"
        lock = s3.get_object_lock_configuration(Bucket="invoices")["ObjectLockConfiguration"]
        assert lock["Rule"]["DefaultRetention"] == {"Mode": "GOVERNANCE", "Days": 90}

        outputs = json.loads(terminal.run("tofu output -json"))
        gallery = client(outputs["access_key_id"]["value"], outputs["secret_access_key"]["value"])
        hello = {"Bucket": "photos", "Key": "hello.txt"}
        assert gallery.get_object(**hello)["Body"].read() == b"Hello\n"
        assert outcome(gallery.delete_object, **hello) == "AccessDenied"
        assert outcome(gallery.list_objects_v2, Bucket="invoices") == "AccessDenied"
        terminal.follow("Change something")

        change_tags(terminal, "main.tf")
        edit(desk.folder / "main.tf", '"s3:PutObject"', '"s3:DeleteObject"')
        assert "0 added, 2 changed, 0 destroyed" in terminal.run("tofu apply", typed=YES)
        assert tags_of("photos") == {"team": "art", "cost centre": "7"}
        assert (outcome(gallery.put_object, **hello), outcome(gallery.delete_object, **hello)) == ("AccessDenied", "ok")

        edit(desk.folder / "main.tf", '"Active"', '"Inactive"')
        assert "0 added, 1 changed, 0 destroyed" in terminal.run("tofu apply", typed=YES)
        assert outcome(gallery.list_objects_v2, Bucket="photos") == "InvalidAccessKeyId"
        terminal.follow("Change something")

        terminal.run(*page.blocks("Remove everything"), typed=YES)
        assert s3.list_buckets()["Buckets"] == []
        assert "gallery" not in terminal.run("hamster key list")
        assert "ListTagsForResource" not in served_operations(terminal)


def test_every_listed_setting_is_read_back_and_tags_use_s3_control_by_default(tools, desk):
    require("unshare", "mount")
    page = Page("how-to/terraform.md")
    terminal = workplace(tools, desk, page, ["unshare", "--mount"])

    terminal.save("hosts", *page.blocks("Let the provider ask for the account id", "hosts"))
    terminal.run("mount --bind hosts /etc/hosts; export TF_VAR_endpoint=http://s3.example.com:9000")
    (provider,) = page.blocks("Configure the provider", "hcl")
    terminal.save("provider.tf", re.sub(r" *skip_.*\n", "", provider.text))
    terminal.save("main.tf", pathlib.Path(__file__).with_name("every_setting.tf").read_text())

    site = Server()
    site.start()
    desk.callback(site.kill)
    versioned(root(site), "replica")
    flags = " ".join(map(str, key_flags(replica_key(site, "replica"))))
    far = terminal.run(f"hamster target add far --s3 {site.endpoint} {flags}")
    hook = terminal.run("hamster target add hook --webhook http://127.0.0.1:1/")
    terminal.run(f"export TF_VAR_role={field(far, 'ARN')} TF_VAR_queue_arn={field(hook, 'ARN')}")

    terminal.run("tofu init; tofu apply", typed=YES)
    terminal.follow("Change something")

    change_tags(terminal, "main.tf")
    terminal.run("tofu apply", typed=YES)
    assert tags_of("site") == {"team": "art", "cost centre": "7"}
    # The cores publish their counters only from time to time.
    until(lambda: {"ListTagsForResource", "TagResource", "UntagResource"} <= served_operations(terminal))
    assert "PutBucketTagging" not in served_operations(terminal)
    terminal.follow("Change something")

    terminal.run("tofu destroy", typed=YES)
    assert client().list_buckets()["Buckets"] == []
