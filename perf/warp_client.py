"""Runs one scenario of MinIO's warp against an S3 endpoint, and measures the server's CPU time and memory meanwhile."""

import argparse
import bisect
import csv
import datetime
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import time

UNITS = {"KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30, "B": 1}
SAMPLE_SECONDS = 0.02
TICKS = os.sysconf("SC_CLK_TCK")


class Endpoint:
    """One S3 server to benchmark."""

    def __init__(self, text):
        found = re.fullmatch(r"([\w.-]+)=(https?)://([^,/]+)/?,([^,]+),([^,]+)((?:,\w+=[^,]*)*)", text)
        if not found:
            raise argparse.ArgumentTypeError(
                f"{text!r} is not NAME=URL,ACCESS_KEY,SECRET_KEY[,pid=PID][,region=REGION]"
            )
        self.name, scheme, self.host, self.access_key, self.secret_key, rest = found.groups()
        extra = dict(item.split("=", 1) for item in rest.split(",") if item)
        self.tls, self.region = scheme == "https", extra.get("region", "us-east-1")
        self.pids = [int(pid) for pid in extra.get("pid", "").split("+") if pid]


class Watch(threading.Thread):
    """Samples the CPU time of processes, so that the cost of any interval can be computed afterwards."""

    def __init__(self, pids):
        super().__init__(daemon=True)
        self.pids, self.times, self.cpu, self.ended = pids, [], [], threading.Event()
        for pid in pids:
            try:
                pathlib.Path(f"/proc/{pid}/clear_refs").write_text("5")  # Resets the peak RSS.
            except OSError:
                pass

    def run(self):
        while not self.ended.is_set():
            self.sample()
            self.ended.wait(SAMPLE_SECONDS)
        self.sample()

    def sample(self):
        fields = [pathlib.Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split() for pid in self.pids]
        self.times.append(time.time())
        self.cpu.append(sum(int(of_one[11]) + int(of_one[12]) for of_one in fields) / TICKS)

    def at(self, moment):
        """CPU seconds spent until a moment, interpolated between samples."""
        n = min(max(bisect.bisect_left(self.times, moment), 1), len(self.times) - 1)
        (t0, t1), (c0, c1) = self.times[n - 1 : n + 1], self.cpu[n - 1 : n + 1]
        share = min(max((moment - t0) / (t1 - t0), 0), 1) if t1 > t0 else 1
        return c0 + (c1 - c0) * share

    def stop(self):
        """Stops sampling and returns the peak memory in MiB."""
        self.ended.set()
        self.join()
        statuses = "".join(pathlib.Path(f"/proc/{pid}/status").read_text() for pid in self.pids)
        return sum(int(peak) for peak in re.findall(r"^VmHWM:\s+(\d+)", statuses, re.MULTILINE)) / 1024


def size_bytes(text):
    number, unit = re.fullmatch(r"(\d+)([A-Za-z]+)", text).groups()
    return int(number) * UNITS[unit]


class Plan:
    """One scenario: the warp subcommand, the operation to measure, and extra options."""

    def __init__(self, name, size, concurrency, args):
        self.name, self.size, self.concurrency = name, size, concurrency
        self.bucket = f"perf-{name if name in ('mixed', 'list', 'delete') else 'io'}-{size.lower()}"
        self.operations = {"put": {"PUT"}, "get": {"GET"}, "list": {"LIST"}, "delete": {"DELETE"}}.get(name)
        few = max(concurrency, min(2500, (2 << 30) // size_bytes(size)))
        self.options = {
            "put": [],
            "get": ["--list-existing"],
            "mixed": ["--objects", str(few)],
            "list": ["--objects", str(args.list_objects), "--max-keys", "1000"],
            "delete": ["--objects", str(max(args.delete_objects, 400 * concurrency)), "--batch", "100"],
        }[name]
        self.title = f"{name} {size} x{concurrency}"


def warp(args, endpoint, verb, bucket, concurrency, seconds, size, *options):
    command = [
        args.warp,
        verb,
        "--no-color",
        "--host",
        endpoint.host,
        "--access-key",
        endpoint.access_key,
        "--secret-key",
        endpoint.secret_key,
        "--region",
        endpoint.region,
        "--bucket",
        bucket,
        "--lookup",
        "path",
        "--concurrent",
        str(concurrency),
        "--duration",
        f"{seconds}s",
        "--obj.size",
        size,
        "--full",
        *options,
    ]
    if endpoint.tls:
        command += ["--tls", "--insecure"]
    with tempfile.TemporaryDirectory() as folder:
        done = subprocess.run([*command, "--benchdata", f"{folder}/out"], capture_output=True, text=True, cwd=folder)
        files = list(pathlib.Path(folder).glob("out*.csv.zst"))
        if done.returncode != 0 or not files:
            raise RuntimeError(f"warp {verb} at {endpoint.name}: {(done.stdout + done.stderr).strip()[-600:]}")
        text = subprocess.run(["zstd", "-dcq", str(files[0])], capture_output=True, text=True, check=True).stdout
    return [row for row in csv.DictReader(text.splitlines(), delimiter="\t") if row["idx"].isdigit()]


def moment(text):
    """Converts an RFC 3339 time with nanoseconds to Unix seconds."""
    whole, _, fraction = text.rstrip("Z").partition(".")
    base = datetime.datetime.fromisoformat(whole).replace(tzinfo=datetime.UTC).timestamp()
    return base + float(f"0.{fraction or 0}")


def percentile(ordered, share):
    return ordered[min(len(ordered) - 1, int(len(ordered) * share))]


def measure(args, endpoint, plan):
    """Runs one scenario on one endpoint and returns the measurements as a dictionary."""
    watch = Watch(endpoint.pids) if endpoint.pids else None
    if watch:
        watch.start()
    try:
        rows = warp(
            args,
            endpoint,
            plan.name,
            plan.bucket,
            plan.concurrency,
            args.duration,
            plan.size,
            "--noclear",
            *plan.options,
        )
    finally:
        peak = watch.stop() if watch else None
    first_get = min((moment(r["start"]) for r in rows if r["op"] == "GET"), default=0)
    if plan.operations:
        rows = [r for r in rows if r["op"] in plan.operations]
    else:
        rows = [r for r in rows if moment(r["start"]) >= first_get]  # The first uploads of mixed are preparation.
    errors = sum(bool(r["error"]) for r in rows)
    good = [r for r in rows if not r["error"]]
    if not good:
        raise RuntimeError(
            f"{plan.title} at {endpoint.name}: no request succeeded: {rows[0]['error'] if rows else 'nothing ran'}"
        )
    start, end = min(moment(r["start"]) for r in good), max(moment(r["end"]) for r in good)
    durations = sorted(int(r["duration_ns"]) / 1e6 for r in good)
    sent = sum(int(r["bytes"]) for r in good)
    result = {
        "scenario": plan.title,
        "endpoint": endpoint.name,
        "requests": len(good),
        "errors": errors,
        "req_per_s": len(good) / (end - start),
        "gb_per_s": sent / 1e9 / (end - start),
        "p50_ms": percentile(durations, 0.5),
        "p99_ms": percentile(durations, 0.99),
    }
    if plan.name in ("list", "delete"):
        result["objects_per_s"] = sum(int(r["n_objects"]) for r in good) / (end - start)
    if watch:
        cpu = watch.at(end) - watch.at(start)
        result.update(cpu_s_per_1000=cpu / len(good) * 1000, peak_mib=peak)
        if sent:
            result["cpu_s_per_gb"] = cpu / (sent / 1e9)
    return result


def find_warp():
    """Returns the path of warp, or exits."""
    program = os.environ.get("WARP") or shutil.which("warp")
    if not program or not os.access(program, os.X_OK):
        sys.exit("warp is missing: put MinIO's warp (v1.3.1 works) on PATH, or name it with WARP=/path/to/warp")
    if not shutil.which("zstd"):
        sys.exit("zstd is missing: install it (apt-get install zstd); warp's records are compressed with it")
    return program
