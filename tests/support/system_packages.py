"""The system's tools that each tier uses, with their Debian packages. Nothing is installed unless the user asks."""

import importlib.util
import os
import shutil
import subprocess
import sys

ESSENTIAL = {"cc": "gcc libc6-dev", "venv": "python3-venv"}
CI = {"git": "git", "openssl": "openssl"}
TORTURE = {
    **CI,
    "faketime": "faketime",
    "ip": "iproute2",
    "mkfs.ext4": "e2fsprogs",
    "mount": "mount",
    "nft": "nftables",
    "unshare": "util-linux",
}
FULL = {
    **TORTURE,
    "adduser": "adduser",
    "buildah": "buildah",
    "c++": "g++",
    "chromium": "chromium",
    "crun": "crun",
    "curl": "curl",
    "dpkg-deb": "dpkg",
    "fusermount": "fuse",
    "haproxy": "haproxy",
    "javac": "default-jdk-headless",
    "jq": "jq",
    "lintian": "lintian",
    "mkfs.btrfs": "btrfs-progs",
    "mkfs.xfs": "xfsprogs",
    "mvn": "maven",
    "nginx": "nginx",
    "node": "nodejs",
    "npm": "npm",
    "perf": "linux-perf",
    "rclone": "rclone",
    "readelf": "binutils",
    "restic": "restic",
    "runc": "runc",
    "s3cmd": "s3cmd",
    "s3fs": "s3fs",
    "shellcheck": "shellcheck",
    "ssh": "openssh-client",
    "systemd-nspawn": "systemd-container",
    "valgrind": "valgrind",
}
BY_TIER = {"ci": CI, "torture": TORTURE, "full": FULL}


def is_installed(tool):
    if tool == "venv":
        return importlib.util.find_spec("ensurepip") is not None
    return shutil.which(tool, path=os.environ["PATH"] + ":/usr/sbin:/sbin") is not None


def check(tier, may_install):
    """Installs the missing tools, or prints how to. Exits if no test can run without them."""
    if not shutil.which("cargo"):
        sys.exit("tests/run: cargo is missing: install Rust from https://rustup.rs")
    wanted = ESSENTIAL | BY_TIER.get(tier, {})
    missing = [tool for tool in wanted if not is_installed(tool)]
    if not missing:
        return
    command = "apt-get install -y --no-install-recommends " + " ".join(wanted[tool] for tool in missing)
    if may_install and os.geteuid() == 0 and shutil.which("apt-get"):
        subprocess.run(["apt-get", "update", "-qq"], check=True)
        subprocess.run(command.split(), env={**os.environ, "DEBIAN_FRONTEND": "noninteractive"}, check=True)
        return
    advice = f"tests/run: cannot find {', '.join(missing)}. On Debian, run as root:\n    {command}"
    if may_install or ESSENTIAL.keys() & missing:
        sys.exit(advice)
    print(advice, flush=True)
