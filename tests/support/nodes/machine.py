"""Throw-away machines that boot systemd under systemd-nspawn, with host names, addresses and empty disks. Needs
root."""

import contextlib
import os
import pathlib
import pty
import signal
import subprocess

from support.cleanup import add_cleanup
from support.faults import disk
from support.faults.network import ip
from support.nodes.lab import until

TOOLS = ("systemd-nspawn", "nsenter", "unshare", "findmnt", "mkfs.ext4", "curl", "adduser")
ENVIRONMENT = {
    "PATH": "/usr/local/bin:/usr/sbin:/usr/bin",
    "HOME": "/root",
    "LANG": "C.UTF-8",
    "DEBIAN_FRONTEND": "noninteractive",
}
DISK_MIB = 8192
CGROUPS = pathlib.Path("/sys/fs/cgroup")
# Runs in a mount namespace, and takes flags for systemd-nspawn. The new machine sees this one's /usr, /etc and /var
# through overlays, which keep all its writes. It starts none of this machine's services, and has no network but
# loopback.
BOOT = """
set -eu
# This namespace must not keep the file systems of other tests mounted.
findmnt --raw --noheadings --output SOURCE,TARGET | while read -r source target; do
    case "$source" in /dev/loop*) [ "$target" = "$(pwd -P)" ] || umount --lazy "$target" || true ;; esac
done
mkdir -p tree/root tree/mnt
mount --bind tree tree
for name in usr etc var; do
    mkdir "tree/$name" "$name" "$name.overlay"
    mount -t overlay overlay -o "lowerdir=/$name,upperdir=$PWD/$name,workdir=$PWD/$name.overlay" "tree/$name"
done
cp --no-dereference /bin /sbin /lib /lib64 tree/ 2>/dev/null || true
(cd tree &&
    rm -rf etc/systemd/system etc/fstab etc/hostname etc/dpkg/dpkg.cfg.d etc/apt/apt.conf.d usr/sbin/policy-rc.d)
exec systemd-nspawn --quiet --directory tree --private-network --register no --link-journal no --console pipe "$@" \
    --boot -- systemd.unit=sysinit.target systemd.mask=systemd-tmpfiles-setup.service
"""


def new_cgroups(name):
    """Creates a control group in each hierarchy that systemd manages, and returns their directories."""
    groups = []
    for line in pathlib.Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        roots = {"name=systemd": [CGROUPS / "systemd"], "": [CGROUPS / "unified", CGROUPS]}.get(controllers, [])
        groups += [root / path.lstrip("/") / name for root in roots if (root / "cgroup.procs").exists()]
    for group in groups:
        group.mkdir()
    return groups


def remove_cgroup(group):
    """Removes an empty control group with those below it, and returns whether it is gone."""
    for directory, _, _ in os.walk(group, topdown=False):
        with contextlib.suppress(OSError):
            os.rmdir(directory)
    return not group.exists()


class Machine:
    """A machine that is booting. `shared` maps its paths to directories of this machine, which it can then read."""

    def __init__(self, name, shared):
        self.name = name
        self.folder = disk.mounted(DISK_MIB)
        self.log = self.folder / "log"
        self.pid = None
        self.loops = []
        self.cgroups = []
        unique = f"hamster-{os.urandom(6).hex()}"
        flags = [
            "--machine",
            unique,
            "--hostname",
            name,
            *(f"--bind-ro={source}:{path}" for path, source in shared.items()),
        ]
        # Only systemd can give the machine a unit of its own. Machines in one control group would stop each other's
        # services.
        if not os.path.isdir("/run/systemd/system"):
            flags.append("--keep-unit")
            self.cgroups = new_cgroups(unique)
        enter = "".join(f"echo $$ >{group}/cgroup.procs\n" for group in self.cgroups)
        with open(self.log, "wb") as log:
            self.process = subprocess.Popen(
                ["unshare", "--mount", "sh", "-c", enter + BOOT, "sh", *flags],
                cwd=self.folder,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        add_cleanup(self.destroy)

    def _find_systemd(self):
        assert self.process.poll() is None, self.log.read_text()
        for pid in pathlib.Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text().split():
            with contextlib.suppress(OSError):
                if pathlib.Path(f"/proc/{pid}/comm").read_text() == "systemd\n":
                    return int(pid)
        return None

    def wait_booted(self):
        self.pid = until(self._find_systemd, 180, "systemd to start")
        until(lambda: self.succeeds("systemctl is-active sysinit.target"), 180, f"{self.name} to boot")

    def connect(self, address):
        """Plugs the machine into the bridge of `network.own_network`."""
        ip(f"link add veth{self.pid} type veth peer name eth0 netns {self.pid}")
        ip(f"link set veth{self.pid} master nodes up")
        self.run(f"ip address add {address}/24 dev eth0; ip link set eth0 up")

    def attempt(self, script, typed=None):
        """Runs a script as root, in /root, with Hamster's part of the login profile. It reads `typed` from a
        terminal."""
        profile = "for file in /etc/profile.d/hamster*.sh; do [ ! -e $file ] || . $file; done; cd; umask 022\n"
        enter = ["nsenter", "--all", "--root", "--wd", "--target", str(self.pid)]
        command = [*enter, "bash", "-euo", "pipefail", "-c", profile + script]
        with contextlib.ExitStack() as stack:
            stdin = subprocess.DEVNULL
            if typed:
                keyboard, stdin = pty.openpty()
                stack.callback(os.close, keyboard)
                stack.callback(os.close, stdin)
                os.write(keyboard, typed.encode())
            return subprocess.run(command, env=ENVIRONMENT, stdin=stdin, capture_output=True, text=True, timeout=900)

    def run(self, script):
        """Runs a script that must succeed, and returns its standard output."""
        done = self.attempt(script)
        assert done.returncode == 0, (
            f"on {self.name}, {script} exited with {done.returncode}:\n{done.stdout}{done.stderr}"
        )
        return done.stdout.strip()

    def succeeds(self, script):
        return self.attempt(script).returncode == 0

    def path(self, name):
        """Returns the path by which this process reaches a file of the machine."""
        return pathlib.Path(f"/proc/{self.pid}/root{name}")

    def service(self, name):
        """Returns a property of hamster.service."""
        return self.run(f"systemctl show --value --property {name} hamster")

    def wait_ready(self):
        until(lambda: self.succeeds("curl --fail http://127.0.0.1:9001/health/ready"), 180, f"{self.name} to be ready")

    def insert_disk(self, device):
        """Gives the machine an empty disk, such as /dev/sdb."""
        image = self.folder / f"disk-{len(self.loops)}"
        with open(image, "wb") as file:
            file.truncate(DISK_MIB * disk.MIB)
        loop = subprocess.run(
            ["losetup", "--find", "--show", image], check=True, capture_output=True, text=True
        ).stdout.strip()
        self.loops.append(loop)
        number = os.stat(loop).st_rdev
        self.run(f"mknod {device} b {os.major(number)} {os.minor(number)}")

    def break_disk(self, device):
        """Makes every operation on a mounted disk fail, and removes its device."""
        disk.shut_down(self.path(self.run(f"findmnt --noheadings --output TARGET --source {device}")))
        self.run(f"rm {device}")

    def trim(self):
        """Returns the free space of all its disks to the machine that runs the tests."""
        self.attempt("for disk in /mnt/*; do fstrim $disk || true; done")
        disk.quiet("fstrim", self.folder)

    def destroy(self):
        """Cuts the power, and discards the disks."""
        if self.process.poll() is None:
            # The kernel ends all processes of the machine with its first one.
            os.kill(self.pid or self.process.pid, signal.SIGKILL)
            self.process.wait(180)
        while self.loops:
            disk.quiet("losetup", "--detach", self.loops.pop())
        for group in self.cgroups:
            until(lambda: remove_cgroup(group), 60, f"{group} to be empty")
        disk.release(self.folder)
