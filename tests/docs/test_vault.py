"""Follows the guide to Vault on three machines that run systemd, with a real Vault that can be sealed and stopped."""

import base64
import contextlib
import errno
import json
import os
import shutil
import socket
import subprocess

import pytest

from support.book import Page
from support.faults.network import ip
from support.nodes.lab import until
from support.nodes.machine import TOOLS
from support.nodes.server import temp_dir
from support.programs import attempt, run
from support.tools import require

from servers import NODES, assert_shown, gather_packages
from test_operations import install_steps, prepare_machines, repeat, run_section, separate_servers, wait_all_ready

ADDRESS = "192.0.2.30"
NAME = "vault.example.com"
CONFIGURATION = {
    "storage": {"file": {"path": "data"}},
    "listener": {"tcp": {"address": f"{ADDRESS}:8200", "tls_cert_file": "vault.pem", "tls_key_file": "vault.key"}},
    "disable_mlock": True,
}
AWS = """AWS_ACCESS_KEY_ID=$(cat /etc/hamster/access-key-id) \
    AWS_SECRET_ACCESS_KEY=$(cat /etc/hamster/secret-access-key) \
    AWS_ENDPOINT_URL=http://127.0.0.1:9000 AWS_DEFAULT_REGION=us-east-1 aws """
# Large enough to be stored in shards on the drives of every node.
CONTENT = "seq --format 'line %g of the object' 20000"

pytestmark = pytest.mark.timeout(3600)


class Vault:
    """A Vault with TLS on the bridge of the machines. It is sealed after each start."""

    def __init__(self):
        self.folder = temp_dir("vault")
        (self.folder / "vault.json").write_text(json.dumps(CONFIGURATION))
        request = "req -x509 -newkey rsa:2048 -nodes -subj /CN=vault -keyout vault.key -out vault.pem"
        run("openssl", *request.split(), "-addext", f"subjectAltName=DNS:{NAME},IP:{ADDRESS}", cwd=self.folder)
        ip(f"address add {ADDRESS}/24 dev nodes")

        self.token = ""
        self.start()
        created = json.loads(self.does("operator", "init", "-key-shares=1", "-key-threshold=1", "-format=json"))
        self.token = created["root_token"]
        self.unseal_key = created["unseal_keys_hex"][0]

    def start(self):
        self.process = subprocess.Popen(["vault", "server", "-config=vault.json"], cwd=self.folder)

        def is_listening():
            assert self.process.poll() is None, "Vault has exited"
            with socket.socket() as probe:
                return probe.connect_ex((ADDRESS, 8200)) == 0

        until(is_listening, 120, "Vault to listen")

    def close(self):
        self.process.kill()
        self.process.wait()

    def does(self, *words):
        variables = {"VAULT_ADDR": f"https://{ADDRESS}:8200", "VAULT_CACERT": "vault.pem", "VAULT_TOKEN": self.token}
        return run("vault", *words, env={**variables, "HOME": str(self.folder)}, cwd=self.folder)

    def unseal(self):
        self.does("operator", "unseal", self.unseal_key)

    def key(self, name):
        return self.does("kv", "get", "-mount=hamster", "-field=key", name)


@pytest.fixture(scope="module")
def packages():
    require("vault", *TOOLS, "apt-get", "dpkg-deb", "readelf", "losetup", "ip", "ssh", "openssl", "aws", root=True)
    if attempt("getent", "passwd", "hamster").returncode == 0:
        pytest.skip("Hamster is installed on this machine")
    folder = gather_packages()
    shutil.copy(shutil.which("vault"), folder)
    return folder


@pytest.fixture
def site(packages):
    """A cluster of three nodes with the bucket `trial`, and a workstation."""
    with separate_servers(packages) as servers:
        prepare_machines(servers, *NODES)
        for name in NODES:
            # Trimming would erase deleted files before the test has searched them for the key.
            servers[name].trim = lambda: None
        install_steps(servers, ["node-1"], "3. Create the root credentials")
        servers.run(Page("how-to/install.md").blocks("4. Start the node")[0], on=["node-1"])
        servers["node-1"].wait_ready()
        for heading in ("2. Prepare the other machines", "3. Join the nodes"):
            run_section(servers, Page("how-to/install-cluster.md"), heading)
        servers.boot("workstation")
        servers.wait_healthy()
        servers["node-1"].run(AWS + "s3 mb s3://trial")
        yield servers


@pytest.fixture
def vault(site):
    """Vault, with the preparations that the guide asks for."""
    with contextlib.closing(Vault()) as vault:
        vault.unseal()
        for machine in site.machines.values():
            machine.run(f"echo {ADDRESS} {NAME} >>/etc/hosts; mkdir -p /etc/hamster")
            shutil.copy(vault.folder / "vault.pem", machine.path("/etc/hamster/vault-ca.pem"))
            machine.run("chmod 644 /etc/hamster/vault-ca.pem; ln -sf /packages/vault /usr/local/bin/")

        settings = f"export VAULT_ADDR=https://{NAME}:8200 VAULT_CACERT=/etc/hamster/vault-ca.pem\n"
        site["workstation"].path("/etc/profile.d/hamster-vault.sh").write_text(settings)
        site["workstation"].run(f"vault login {vault.token}")
        yield vault


def store(site, name):
    site["node-1"].run(f"{CONTENT} | {AWS} s3 cp - s3://trial/{name}")


def assert_encrypted_and_readable(machine, name):
    machine.run(f"{AWS} s3 cp s3://trial/{name} - | cmp - <({CONTENT})")
    assert "AES256" in machine.run(f"{AWS} s3api head-object --bucket trial --key {name}")


def found_on_disks(machine, texts):
    """Returns those of `texts` that are anywhere in the images of a machine's disks."""
    machine.run("sync")
    found = set()
    for image in (machine.folder.with_name("image"), *machine.folder.glob("disk-*")):
        for piece in written_pieces(image, overlap_bytes=max(map(len, texts))):
            found.update(text for text in texts if text in piece)
    return found


def written_pieces(image, overlap_bytes):
    """Yields the content of a sparse file, without its holes."""
    piece_bytes = 1 << 20
    with open(image, "rb") as file:
        end = 0
        while end < image.stat().st_size:
            try:
                start = os.lseek(file.fileno(), end, os.SEEK_DATA)
            except OSError as error:
                if error.errno == errno.ENXIO:
                    return
                raise
            yield os.pread(file.fileno(), piece_bytes + overlap_bytes, start)
            end = start + piece_bytes


def encodings(key):
    raw = bytes.fromhex(key)
    return [key.encode(), raw, base64.b64encode(raw)]


def prepare_vault(site, page):
    enable, create = page.blocks("1. Create the master key")
    site.run(enable)
    repeat(site["workstation"], create)
    assert "check-and-set" in site.run(create, code=2)
    assert run_section(site, page, "2. Let the nodes read it").split()[-3:] == ["64"] * 3


def change_key(site, page):
    create, restart, rotate, finish = page.blocks("Change the master key")
    site.run(create)
    site.run(restart)
    wait_all_ready(site)
    site.run(rotate)
    site.run(finish)
    site.wait_healthy()


def check_that_the_role_is_narrow(site):
    """A node cannot change a key, and its secret is useless on another machine."""
    script = site["node-1"].run("cat /etc/hamster/vault-key")
    overwrite = site["node-1"].attempt(script.partition("exec ")[0] + "vault kv put -mount=hamster master-1 key=x")
    assert "permission denied" in overwrite.stderr

    thief = site["workstation"]
    thief.run("ssh node-1 tar -C /etc/hamster -c vault-key vault-secret-id | tar -C /etc/hamster -x")
    assert "CIDR" in thief.attempt("/etc/hamster/vault-key master-1").stderr


def check_that_nodes_wait_for_vault(site, page, vault):
    log, _, _ = page.blocks("If a node cannot get its key")
    node = site["node-3"]

    # Running nodes do not need Vault. The other one is started more often than systemd's default limit allows.
    vault.close()
    node.run("systemctl restart hamster")
    until(lambda: int(node.service("NRestarts")) > 5, 300, "systemd to start the node again")
    assert "connection refused" in site.run(log)
    store(site, "without-vault")
    assert_encrypted_and_readable(site["node-2"], "without-vault")

    # As after a power cut, all nodes start while Vault is sealed.
    vault.start()
    for name in NODES:
        site[name].run("systemctl restart hamster")
    until(lambda: all(int(site[name].service("NRestarts")) > 0 for name in NODES), 300, "the nodes to fail")
    assert_shown(page, site.run(log), "* Vault is sealed", "the master key command failed (exit status: 2): check")

    vault.unseal()
    site.wait_healthy()


def check_that_an_overwritten_key_is_noticed_and_restored(site, page, vault):
    _, ready, restore = page.blocks("If a node cannot get its key")
    node = site["node-3"]

    vault.does("kv", "put", "-mount=hamster", "master-2", f"key={os.urandom(32).hex()}")
    node.run("systemctl restart hamster")
    until(lambda: "master key" in node.attempt(ready.text).stdout, 180, "the node to miss its key")
    assert_shown(page, site.run(ready), "the cluster's master key", "(restart this node with that key)")
    assert not node.succeeds("curl --fail http://127.0.0.1:9001/health/ready")

    site.run(restore)
    node.run("systemctl restart hamster")
    site.wait_healthy()


def test_the_master_key_stays_in_vault_through_a_change_and_an_outage(site, vault):
    with Page("how-to/vault.md") as page:
        prepare_vault(site, page)
        check_that_the_role_is_narrow(site)
        restart, encrypt = page.blocks("3. Turn on encryption")
        site.run(restart)
        wait_all_ready(site)
        site.run(encrypt)
        store(site, "first")
        assert_encrypted_and_readable(site["node-3"], "first")

        change_key(site, page)
        keys = [vault.key("master-1"), vault.key("master-2")]
        vault.does("kv", "metadata", "delete", "-mount=hamster", "master-1")
        check_that_nodes_wait_for_vault(site, page, vault)
        check_that_an_overwritten_key_is_noticed_and_restored(site, page, vault)

    # The search finds what is known to be on the system's disk and on the drives.
    for name in NODES:
        assert_encrypted_and_readable(site[name], "first")
        site[name].run("echo known-to-be-on-a-drive >/mnt/disk2/marker")
        present = {site[name].run("cat /etc/hamster/vault-secret-id").encode(), b"known-to-be-on-a-drive"}
        assert found_on_disks(site[name], [*present, *encodings(keys[0]), *encodings(keys[1])]) == present
        assert not any(key in site[name].run("journalctl --no-pager") for key in keys)


def test_a_cluster_changes_from_a_key_in_a_file_to_one_in_vault(site, vault):
    with_file = Page("how-to/encryption.md")
    run_section(site, with_file, "1. Create the master key")
    run_section(site, with_file, "2. Give the key to the nodes")
    wait_all_ready(site)
    site["node-1"].run("hamster encrypt")
    store(site, "first")

    page = Page("how-to/vault.md")
    prepare_vault(site, page)
    change_key(site, page)

    for name in NODES:
        site[name].run("rm /etc/hamster/master-key; systemctl restart hamster")
    site.wait_healthy()
    assert_encrypted_and_readable(site["node-3"], "first")
