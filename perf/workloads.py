"""The workloads of perf/run benchmark that resemble a server in use: a filled store, HTTPS and a restricted key.

They use the load generator, because warp can neither overwrite objects nor delete them one by one.
"""

import concurrent.futures
import json
import subprocess

from support.clients import generator

from servers import BUCKET
from warp_client import Watch

SMALL = {"bucket": f"{BUCKET}-small", "size": 4096, "keys": 4000}
LARGE = {"bucket": f"{BUCKET}-large", "size": 64 << 20, "keys": 8}
UPLOADS = {"bucket": f"{BUCKET}-uploads", "size": 4 << 20, "connections": 4}


def run(endpoint, certificate, objects, seconds):
    """Fills a server with `objects` of 100 kB, and yields the result of each workload."""

    def load(operation, **flags):
        options = [f"--{name}={value}" for name, value in flags.items()]
        # Over HTTPS, the SDKs do not sign the body.
        command = [
            generator.program(),
            operation,
            endpoint.host,
            f"--access-key={endpoint.access_key}",
            f"--secret-key={endpoint.secret_key}",
            f"--tls-cert={certificate}",
            "--signing=unsigned",
            *options,
        ]
        done = subprocess.run(command, capture_output=True, text=True)
        if not done.stdout or not json.loads(done.stdout)["requests"]:
            raise RuntimeError(f"no {operation} has succeeded: {done.stdout}{done.stderr}")
        return json.loads(done.stdout)

    def measure(title, operation, **flags):
        watch = Watch(endpoint.pids)
        watch.start()
        report = load(operation, **flags)
        peak_mib = watch.stop()
        cpu_seconds = watch.cpu[-1] - watch.cpu[0]
        return {
            "workload": title,
            "is_large": report["bytes"] / report["requests"] >= 1 << 20,
            "errors": sum(report["errors"].values()),
            "p99_ms": report["p99_ms"],
            "peak_mib": peak_mib,
            "req_per_s": report["requests"] / report["seconds"],
            "gb_per_s": report["bytes"] / report["seconds"] / 1e9,
            "cpu_s_per_1000": cpu_seconds / report["requests"] * 1000,
            "cpu_s_per_gb": cpu_seconds / max(1, report["bytes"]) * 1e9,
        }

    filling = {"bucket": f"{BUCKET}-filling", "size": 100_000, "keys": objects}
    yield measure("PUT 100 kB", "put", requests=objects, **filling)
    yield measure("GET 100 kB", "get", seconds=seconds, **filling)
    yield measure("HEAD", "head", seconds=seconds, **filling)
    yield measure("LIST of up to 1,000 keys", "list", seconds=seconds, connections=4, **filling)
    yield measure("PUT 4 KiB", "put", requests=SMALL["keys"], **SMALL)
    yield measure("overwrite 4 KiB", "put", seconds=seconds, **SMALL)
    yield measure("overwrite 4 KiB, one connection", "put", seconds=seconds, connections=1, **SMALL)
    yield measure("GET 4 KiB, one connection", "get", seconds=seconds, connections=1, **SMALL)
    with concurrent.futures.ThreadPoolExecutor() as pool:
        uploads = pool.submit(load, "put", seconds=seconds, **UPLOADS)
        yield measure("the same beside PUTs of 4 MiB, with their CPU", "get", seconds=seconds, connections=1, **SMALL)
        uploads.result()
    yield measure("copy 4 KiB", "copy", seconds=seconds, **SMALL)
    yield measure("DELETE", "delete", requests=SMALL["keys"], **SMALL)
    for suffix, connections in (("", 8), (", one connection", 1)):
        flags = {"connections": connections, **LARGE}
        yield measure(f"multipart 8 × 8 MiB{suffix}", "multipart", requests=LARGE["keys"], **flags)
        yield measure(f"PUT 64 MiB{suffix}", "put", requests=LARGE["keys"], **flags)
        yield measure(f"copy 64 MiB{suffix}", "copy", requests=LARGE["keys"], **flags)
        yield measure(f"GET 64 MiB{suffix}", "get", seconds=seconds, **flags)
    yield measure("GET 64 KiB of 64 MiB", "get", seconds=seconds, range=64 << 10, **LARGE)
