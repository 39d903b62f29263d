"""Runs packaging/publish against a real registry, with small stand-ins for the images."""

import hashlib
import json
import socket
import ssl
import subprocess
import urllib.request

import pytest
import yaml

from support.faults.network import own_network
from support.nodes.lab import until
from support.programs import PACKAGING, attempt, run
from support.tools import require

from containers import certificate

HOST = "10.78.0.1"
PORT = 5000
PREFIX = f"{HOST}:{PORT}/owner/project"
VERSION = yaml.safe_load((PACKAGING / "helm" / "Chart.yaml").read_text())["version"]
IMAGES = ("hamster", "hamster-minio")
CPUS = {"amd64": "x86_64", "arm64": "aarch64"}
MEDIA_TYPES = ",".join(f"application/vnd.docker.distribution.manifest.{kind}+json" for kind in ("list.v2", "v2"))


class Registry:
    def __init__(self, ca):
        self.context = ssl.create_default_context(cafile=ca)
        self.env = {"SSL_CERT_FILE": str(ca), "NO_PROXY": HOST}

    def get(self, path):
        request = urllib.request.Request(f"https://{HOST}:{PORT}/v2/{path}", headers={"Accept": MEDIA_TYPES})
        handlers = urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=self.context)
        return json.load(urllib.request.build_opener(*handlers).open(request, timeout=30))

    def configs(self, image, tag):
        """Returns the configuration of an image for each architecture."""
        configs = {}
        for entry in self.get(f"owner/project/{image}/manifests/{tag}")["manifests"]:
            digest = self.get(f"owner/project/{image}/manifests/{entry['digest']}")["config"]["digest"]
            configs[entry["platform"]["architecture"]] = self.get(f"owner/project/{image}/blobs/{digest}")["config"]
        return configs


def is_listening():
    with socket.socket() as probe:
        return probe.connect_ex((HOST, PORT)) == 0


@pytest.fixture
def registry(folder):
    require("buildah", "helm", "docker-registry", "ip", root=True)
    chain, key = folder / "registry.crt", folder / "registry.key"
    certificate(chain, key)
    settings = {
        "version": 0.1,
        "storage": {"filesystem": {"rootdirectory": str(folder / "registry")}},
        "http": {"addr": f"{HOST}:{PORT}", "tls": {"certificate": str(chain), "key": str(key)}},
    }
    (folder / "registry.yaml").write_text(yaml.safe_dump(settings))
    with own_network(), open(folder / "registry.log", "w") as log:
        run("ip", "address", "add", HOST, "dev", "lo")
        with subprocess.Popen(["docker-registry", "serve", folder / "registry.yaml"], stdout=log, stderr=log) as server:
            try:
                until(is_listening, what="the registry")
                yield Registry(chain)
            finally:
                server.kill()


@pytest.fixture
def assets(registry, folder):
    """The files of a release, as the release workflow names them."""
    assets = folder / "assets"
    assets.mkdir()
    buildah = ["buildah", "--root", folder / "storage", "--runroot", folder / "run", "--storage-driver", "vfs"]
    for image in IMAGES:
        for architecture, cpu in CPUS.items():
            container = run(*buildah, "from", "--format", "docker", "scratch")
            run(*buildah, "config", "--arch", architecture, "--healthcheck", f"CMD {image}-{cpu}", container)
            archive = assets / f"{image}-{VERSION}-image-{cpu}.tar"
            run(*buildah, "commit", "--format", "docker", container, f"docker-archive:{archive}:{image}:{VERSION}")
            run("gzip", archive)
    run("helm", "package", PACKAGING / "helm", "--destination", assets)
    sums = [f"{hashlib.sha256(path.read_bytes()).hexdigest()}  {path.name}\n" for path in assets.iterdir()]
    (assets / "SHA256SUMS").write_text("".join(sums))
    return assets


def test_both_images_are_pushed_for_both_architectures_and_the_chart_uses_them(registry, assets):
    run(PACKAGING / "publish", assets, PREFIX, VERSION, env=registry.env)
    assert registry.get("owner/project/hamster/tags/list")["tags"] == [VERSION]

    run(PACKAGING / "publish", assets, PREFIX, VERSION, "--latest", env=registry.env)
    for image in IMAGES:
        for tag in (VERSION, "latest"):
            checks = {name: config["Healthcheck"]["Test"] for name, config in registry.configs(image, tag).items()}
            assert checks == {name: ["CMD", f"{image}-{cpu}"] for name, cpu in CPUS.items()}
    chart = f"oci://{PREFIX}/charts/hamster"
    rendered = run("helm", "template", chart, "--version", VERSION, "--set=existingSecret=keys", env=registry.env)
    assert f"{PREFIX}/hamster:{VERSION}" in rendered


@pytest.mark.parametrize("fault", ["missing", "damaged"])
def test_nothing_is_pushed_if_a_file_is_wrong(registry, assets, fault):
    archive = assets / f"hamster-minio-{VERSION}-image-aarch64.tar.gz"
    if fault == "missing":
        archive.unlink()
    else:
        archive.write_bytes(archive.read_bytes() + b"\0")
    done = attempt(PACKAGING / "publish", assets, PREFIX, VERSION, env=registry.env)
    assert done.returncode == 1 and archive.name in done.stderr
    assert registry.get("_catalog")["repositories"] == []
