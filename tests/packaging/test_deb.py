"""Builds the Debian package, and installs it in a throw-away machine that runs systemd."""

import hashlib
import json

import pytest

from support.book import Page
from support.nodes.machine import TOOLS, Machine
from support.nodes.server import binary, temp_dir
from support.programs import PACKAGING, attempt, build_deb, run
from support.tools import require

PACKAGE = "~/hamster_*.deb"
CURL = (
    'curl --silent --show-error --fail --noproxy "*" --aws-sigv4 aws:amz:us-east-1:s3 '
    '--user "$(cat /etc/hamster/access-key-id):$(cat /etc/hamster/secret-access-key)" '
    "--header x-amz-content-sha256:UNSIGNED-PAYLOAD"
)


@pytest.fixture(scope="module")
def package():
    require("dpkg-deb", "readelf")
    return build_deb(binary(), temp_dir("deb"))


@pytest.fixture
def machine(package):
    """A machine that has the package as ~/hamster_VERSION_ARCH.deb."""
    require(*TOOLS, root=True)
    if attempt("getent", "passwd", "hamster").returncode == 0:
        pytest.skip("Hamster is installed on this machine")
    machine = Machine("node-1", {"/packages": package.parent})
    try:
        machine.wait_booted()
        machine.run(f"ln -s /packages/{package.name} ~/")
        yield machine
        print(machine.run("journalctl --no-pager --lines 40"))
    finally:
        machine.destroy()


def documented_setup():
    """Returns the commands that docs/how-to/install.md gives for the first start of a server that stays alone."""
    page = Page("how-to/install.md")
    blocks = [page.blocks(heading)[0] for heading in ("3. Create the root credentials", "4. Start the node")]
    return "".join(block.text for block in blocks).replace(" --listen 192.0.2.1:7946", "")


def test_lintian_finds_no_error_and_no_warning(package):
    require("lintian")
    run("lintian", "--fail-on", "error,warning", package)


def test_a_binary_of_another_architecture_is_refused(folder):
    require("dpkg-deb", "readelf")
    other = "arm64" if run("dpkg", "--print-architecture") == "amd64" else "amd64"
    done = attempt(PACKAGING / "deb" / "build", "--binary", binary(), "--arch", other, "--out", folder)
    assert done.returncode == 1 and f"is not a binary for {other}" in done.stderr


def test_installing_sets_up_files_and_a_user_but_starts_nothing(machine):
    machine.run(f"dpkg --install {PACKAGE}")
    expected = {
        "/usr/bin/hamster": "755 root root",
        "/etc/hamster": "750 root hamster",
        "/etc/hamster/flags": "600 root root",
        "/var/lib/hamster": "700 hamster hamster",
        "/usr/share/man/man1/hamster-serve.1.gz": "644 root root",
        "/usr/share/zsh/vendor-completions/_hamster": "644 root root",
        "/usr/share/doc/hamster/README.md": "644 root root",
        "/usr/share/fish/vendor_completions.d/hamster.fish": "644 root root",
    }
    assert {path: machine.run(f"stat --format '%a %U %G' {path}") for path in expected} == expected
    _, _, uid, _, _, _, shell = machine.run("getent passwd hamster").split(":")
    assert 0 < int(uid) < 1000 and shell == "/usr/sbin/nologin"
    assert machine.run("bash -c '. /usr/share/bash-completion/completions/hamster; complete -p hamster'").endswith(
        " hamster"
    )
    assert machine.run("ls /etc/hamster") == "flags"
    assert machine.run("dpkg --verify hamster; systemd-analyze verify --man=no hamster.service 2>&1") == ""
    assert (machine.service("ActiveState"), machine.service("UnitFileState")) == ("inactive", "disabled")


def test_an_upgrade_leaves_the_node_running_and_a_purge_keeps_the_data(machine, package):
    machine.run(f"dpkg --install {PACKAGE}")
    machine.run(documented_setup())
    machine.wait_ready()
    pid = machine.service("MainPID")
    assert machine.run(f"stat --format %U /proc/{pid}/task") == "hamster"
    assert json.loads(machine.run("hamster status --json --data-dir /var/lib/hamster"))["io"] == "glommio"
    machine.run(f"{CURL} --request PUT http://127.0.0.1:9000/kept")
    machine.run(f"{CURL} --upload-file {PACKAGE} http://127.0.0.1:9000/kept/object")

    machine.run("echo 'HAMSTER_FLAGS=--s3 127.0.0.1:9100' >/etc/hamster/flags")
    machine.run(f"dpkg-deb --raw-extract {PACKAGE} /tmp/next; sed -i 's/^Version: .*/&+1/' /tmp/next/DEBIAN/control")
    assert "can-stop" in machine.run("dpkg-deb -Znone --build /tmp/next /tmp/next.deb; dpkg --install /tmp/next.deb")
    assert (machine.service("MainPID"), machine.service("ActiveState")) == (pid, "active")
    machine.run("systemctl restart hamster")
    machine.wait_ready()
    machine.run(f"{CURL} --head http://127.0.0.1:9100/kept/object")

    pid = machine.service("MainPID")
    machine.run("dpkg --purge hamster")
    for gone in (f"/proc/{pid}", "/usr/bin/hamster", "/etc/hamster/flags", "/etc/systemd/system/*/hamster.service"):
        assert not machine.succeeds(f"ls -d {gone}"), gone
    machine.run(f"dpkg --install {PACKAGE}; systemctl start hamster")
    machine.wait_ready()
    digest = machine.run(f"{CURL} http://127.0.0.1:9000/kept/object | sha256sum").split()[0]
    assert digest == hashlib.sha256(package.read_bytes()).hexdigest()
