"""The system's tools that each tier uses, with their Debian packages. Nothing is installed unless the user asks."""

import os
import re
import shutil
import subprocess
import sys

ESSENTIAL = {"cc": "gcc libc6-dev"}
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
    "jq": "jq",
    "lintian": "lintian",
    "mkfs.btrfs": "btrfs-progs",
    "mkfs.xfs": "xfsprogs",
    "nginx": "nginx",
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
    "wget": "wget",
}
BY_TIER = {"ci": CI, "torture": TORTURE, "full": FULL}
# The full tier also needs these. Debian's packages of them are too old, so the user must install them.
TOOLCHAINS = {
    "javac": ("JDK", "25", "https://adoptium.net"),
    "mvn": ("Maven", "3.10", "https://maven.apache.org"),
    "node": ("Node.js", "26", "https://nodejs.org"),
}


def is_installed(tool):
    return shutil.which(tool, path=os.environ["PATH"] + ":/usr/sbin:/sbin") is not None


def has_version(tool, minimum):
    """Tells whether the tool is on the PATH, in this version or a later one."""
    if not shutil.which(tool):
        return False
    output = subprocess.run([tool, "--version"], capture_output=True, text=True).stdout
    version = re.search(r"\d+(\.\d+)+|\b\d+$", output, re.MULTILINE)
    return version is not None and numbers(version[0]) >= numbers(minimum)


def numbers(version):
    return [int(part) for part in version.split(".")]


def check_toolchains(may_install):
    """Prints where to get the toolchains that are missing or too old. Exits if the user asked for a complete
    installation."""
    steps = [
        f"    {name} {minimum} or later, from {address}"
        for tool, (name, minimum, address) in TOOLCHAINS.items()
        if not has_version(tool, minimum)
    ]
    if not steps:
        return

    advice = "\n".join(["tests/run: Debian's packages are too old for the full tier. Install on your PATH:", *steps])
    if may_install:
        sys.exit(advice)
    print(advice, flush=True)


def check(tier, may_install):
    """Installs the missing tools, or prints how to. Exits if no test can run without them."""
    if not shutil.which("cargo"):
        sys.exit("tests/run: cargo is missing: install Rust from https://rustup.rs")
    if tier == "full":
        check_toolchains(may_install)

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
