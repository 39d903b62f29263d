"""Runs packaging/release with binaries that are built already, and on a stand-in for the base image."""

import hashlib
import json
import tarfile

import pytest

from support.nodes.server import binary
from support.programs import PACKAGING, run
from support.tools import require

from test_licences import crates_in_the_binary


def image_config(archive):
    with tarfile.open(archive) as files:
        (manifest,) = json.load(files.extractfile("manifest.json"))
        return manifest["RepoTags"], json.load(files.extractfile(manifest["Config"]))["config"]


def test_the_sbom_names_the_crates_in_the_binary():
    sbom = json.loads(run(PACKAGING / "write-sbom", binary()))
    listed = {f"{component['name']} {component['version']}" for component in sbom["components"]}
    assert crates_in_the_binary() <= listed
    assert not any(name.startswith(("proptest ", "hamster")) for name in listed)
    assert sbom["metadata"]["component"]["hashes"][0]["content"] == hashlib.sha256(binary().read_bytes()).hexdigest()


@pytest.mark.long
def test_one_command_builds_all_artefacts(minio_image, folder, arm64):
    require("helm", "dpkg-deb", "qemu-aarch64")
    out = folder / "artefacts"
    run(
        "unshare",
        "--mount",
        PACKAGING / "release",
        "--out",
        out,
        "--amd64",
        binary(),
        "--arm64",
        arm64,
        "--",
        *minio_image.storage_flags,
        "--isolation",
        "chroot",
        "--pull-never",
        "--build-context",
        f"mc={minio_image.mc}",
        env={"DPKG_DEB_COMPRESSOR_LEVEL": "1"},
    )

    version = run(binary(), "version").split()[1]
    wanted = {
        f"hamster-{version}.tgz",
        f"hamster-{version}-image-x86_64.tar.gz",
        f"hamster-minio-{version}-image-x86_64.tar.gz",
    }
    for architecture, cpu, emulator in [
        ("amd64", "x86_64", []),
        ("arm64", "aarch64", ["qemu-aarch64", "-L", "/usr/aarch64-linux-gnu"]),
    ]:
        name = f"hamster-{version}-linux-{cpu}"
        wanted |= {name, f"{name}.cdx.json", f"{name}.tar.gz", f"hamster_{version}_{architecture}.deb"}
        assert run(*emulator, out / name, "version") == f"hamster {version}"
        assert ".symtab" not in run("readelf", "--sections", "--wide", out / name)
    assert {path.name for path in out.iterdir()} == wanted | {"SHA256SUMS"}
    assert run("sha256sum", "--check", "--strict", "SHA256SUMS", cwd=out).count(": OK") == len(wanted)

    tags, config = image_config(out / f"hamster-{version}-image-x86_64.tar.gz")
    assert tags[0].endswith(f"hamster:{version}") and config["Healthcheck"]["Test"] == ["CMD", "hamster-ready"]
    tags, config = image_config(out / f"hamster-minio-{version}-image-x86_64.tar.gz")
    assert tags[0].endswith(f"hamster-minio:{version}") and config["Entrypoint"] == ["minio"]
