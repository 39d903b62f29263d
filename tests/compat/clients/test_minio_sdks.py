"""minio-py, minio-js and minio-java get the same results from Hamster with `--minio-compat` as from a real MinIO. Their
programs are in tests/compat/sdk/minio."""

import subprocess
import venv

import pytest

from support.clients import sdk
from support.nodes.server import HOST, clean_env
from support.services.minio import start_minio
from support.tools import require

# The calls whose results differ, with a part of MinIO's and of Hamster's. docs/reference/s3.md lists them too.
EXISTING_BUCKET = {"make bucket again": ("BucketAlreadyOwnedByYou", "")}
DIFFERENCES = {
    "python": {
        **EXISTING_BUCKET,
        "put with a doubled slash": ("XMinioInvalidObjectName", ""),
        "list versions": ("('copy', 0, '', True)", "('copy', None, None, True)"),
        "remove with a doubled slash": ("XMinioInvalidObjectName", ""),
    },
    "js": EXISTING_BUCKET,
    "java": EXISTING_BUCKET,
}


def build_python(place):
    venv.create(place / "venv", with_pip=True)
    pip = [place / "venv" / "bin" / "pip", "install", "--quiet", "--disable-pip-version-check"]
    sdk.build([*pip, "--no-deps", "-r", "requirements.txt"], place)
    return [place / "venv" / "bin" / "python", place / "calls.py"]


def build_js(place):
    require("node", "npm")
    sdk.build(["npm", "ci", "--no-audit", "--no-fund", "--silent"], place)
    return ["node", place / "calls.mjs"]


def build_java(place):
    require("java", "mvn")
    sdk.build(["mvn", "-B", "-q", "compile", "dependency:build-classpath", "-Dmdep.outputFile=classpath"], place)
    return ["java", "-cp", f"{place / 'target' / 'classes'}:{(place / 'classpath').read_text()}", "Calls"]


BUILDERS = {"python": build_python, "js": build_js, "java": build_java}


def results(command, server):
    """Runs a program. Returns the result of each call, by its name."""
    env = clean_env(
        SDK_ENDPOINT=server.endpoint, SDK_ACCESS_KEY=server.access_key, SDK_SECRET_KEY=server.secret_key, NO_PROXY=HOST
    )
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stdout + done.stderr
    return dict(line.split("\t") for line in done.stdout.splitlines())


@pytest.mark.parametrize("language", BUILDERS)
def test_an_sdk_of_minio_gets_the_same_results_as_from_minio(own_server, language):
    command = BUILDERS[language](sdk.sources("minio"))
    minio = start_minio()
    try:
        expected = results(command, minio)
    finally:
        minio.kill()
    assert not expected["remove bucket"].startswith("error"), expected
    node = own_server(region=None)
    node.cli("tune", "--minio-compat", "on", "--data-dir", node.data_dir)
    seen = results(command, node)
    differences = {name: (result, seen[name]) for name, result in expected.items() if seen[name] != result}
    assert differences.keys() == DIFFERENCES[language].keys(), differences
    for name, (at_minio, at_hamster) in DIFFERENCES[language].items():
        assert at_minio in expected[name] and at_hamster in seen[name] and not seen[name].startswith("error"), name
