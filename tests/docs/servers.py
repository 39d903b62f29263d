"""The machines that the guides for operators speak of, with the names, addresses and disks that they have there."""

import json
import re
import shutil
import sys

from support.nodes.lab import flaws, until
from support.nodes.machine import Machine
from support.nodes.server import binary, temp_dir
from support.programs import attempt, build_deb, run

ADDRESSES = {
    "node-1": "192.0.2.1",
    "node-2": "192.0.2.2",
    "node-3": "192.0.2.3",
    "node-4": "192.0.2.4",
    "proxy": "192.0.2.10",
    "monitor": "192.0.2.20",
    "workstation": "192.0.2.100",
}
NODES = ("node-1", "node-2", "node-3")
HOSTS = "127.0.0.1 localhost\n" + "".join(f"{address} {name}\n" for name, address in ADDRESSES.items())
# The machines have no network, so apt finds these in its cache. They are never installed on the machine that runs the
# tests.
DEBIAN_PACKAGES = ("openssh-server", "nginx", "caddy", "prometheus")
PREPARE = """
mkdir -p /etc/systemd/system /etc/apt/apt.conf.d /var/cache/apt/archives/partial /usr/local/bin
echo 'APT::Get::Assume-Yes "true"; APT::Install-Recommends "false"; Dpkg::Use-Pty "false";' \
    >/etc/apt/apt.conf.d/unattended
echo force-unsafe-io >>/etc/dpkg/dpkg.cfg
rm -f /var/lib/man-db/auto-update
find /packages/debian -maxdepth 1 -name '*.deb' -exec ln -sf -t /var/cache/apt/archives {} +
ln -s /packages/hamster_*.deb ~/
install -d -m 700 ~/.ssh
install -m 600 /packages/id_ed25519 ~/.ssh/
install -m 600 /packages/id_ed25519.pub ~/.ssh/authorized_keys
printf 'StrictHostKeyChecking no\nLogLevel ERROR\n' >~/.ssh/config
"""


def gather_packages():
    """Returns a directory with Hamster's package, the Debian packages that the guides install, and an SSH key."""
    folder = temp_dir("packages")
    folder.chmod(0o755)
    build_deb(binary(), folder)
    (folder / "debian" / "partial").mkdir(parents=True)
    download = [
        "apt-get",
        "install",
        "--yes",
        "--download-only",
        "--no-install-recommends",
        "--option",
        "Debug::NoLocking=true",
        "--option",
        f"Dir::Cache::archives={folder / 'debian'}",
        *DEBIAN_PACKAGES,
    ]
    if attempt(*download).returncode != 0:
        run("apt-get", "update")
        run(*download)
    run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / "id_ed25519")
    return folder


def squeeze(text):
    return " ".join(text.split())


class Servers:
    """Machines on one bridge, by name. Use it inside `own_network`. As the guides assume, root can log in to node-1
    with SSH."""

    def __init__(self, packages):
        self.packages = packages
        self.machines = {}

    def __getitem__(self, name):
        return self.machines[name]

    def boot(self, *names):
        """Boots new machines. Each has the aws CLI of the tests, and each node has two empty disks."""
        python = {prefix: prefix for prefix in (sys.prefix, sys.base_prefix) if not prefix.startswith("/usr")}
        for name in names:
            self.machines[name] = Machine(name, {"/packages": self.packages, **python})
        for name in names:
            machine = self[name]
            machine.wait_booted()
            machine.connect(ADDRESSES[name])
            machine.path("/etc/hosts").write_text(HOSTS)
            machine.run(f"{PREPARE} ln -sf {shutil.which('aws')} /usr/local/bin/aws")
            if name.startswith("node-"):
                machine.insert_disk("/dev/sdb")
                machine.insert_disk("/dev/sdc")
            if name == "node-1":
                machine.run("apt-get install openssh-server; systemctl start ssh")

    def destroy(self, *names):
        for name in names:
            self.machines.pop(name).destroy()

    def close(self):
        self.destroy(*self.machines)

    def places(self, block):
        """Returns the machines that the first line of a block names."""
        if "each node" in block.place:
            return NODES
        names = re.findall("|".join(ADDRESSES), block.place)
        assert names, f"no machine is called {block.place!r}"
        return names

    def run(self, block, on=None, typed=None, code=0):
        """Runs a block of a page where it says, or on the machines `on`. Returns all that it printed."""
        printed = ""
        for name in on or self.places(block):
            done = self[name].attempt("exec 2>&1\n" + block.text, typed)
            print(f"--- on {name}:\n{block.text}--- exit code {done.returncode}:\n{done.stdout}", flush=True)
            assert done.returncode == code, f"the block at line {block.line} exited with {done.returncode} on {name}"
            printed += done.stdout
        return printed

    def status(self, name="node-1"):
        return json.loads(self[name].run("hamster status --json"))

    def checks(self, name="node-1"):
        """Returns the findings of the health verdict as one text."""
        return json.dumps(self.status(name)["health"])

    def wait_healthy(self, nodes=NODES):
        """Waits until the cluster consists of these nodes, is fully redundant, and has no work left."""
        for name in nodes:
            self[name].wait_ready()

        def is_healthy():
            status = self.status(nodes[0])
            members = sorted(member["name"] for member in status["members"])
            return status["health"]["status"] == "OK" and members == sorted(nodes) and not flaws(status)

        try:
            until(is_healthy, 300, "the cluster to be healthy")
        except AssertionError:
            print(self[nodes[0]].run("hamster status; journalctl --unit hamster --no-pager --lines 30"))
            raise
        for name in nodes:
            self[name].trim()


def assert_shown(page, printed, *phrases):
    """Asserts that each phrase was printed, and is in the output that the page shows. Spacing does not count."""
    shown = squeeze(" ".join(block.text for block in page.all if block.language == "text"))
    for phrase in phrases:
        assert phrase in squeeze(printed), f"{phrase!r} was not printed"
        assert phrase in shown, f"{page.name} does not show {phrase!r}"
