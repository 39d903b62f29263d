"""Real clients with restricted keys, at a follower of three nodes of which one is down."""

import http.server
import json
import os
import queue
import shutil
import subprocess
import sys
import threading

import pytest

from support.clients.access import ACCOUNT, fetch, new_key, outcome, policy, statement
from support.nodes.lab import BUCKET, Lab, until

PAGE = """<script type="module">
const [form, url, other] = %s, results = [], body = new FormData(), file = new Blob([new Uint8Array(3 << 20).fill(7)]);
Object.entries(form.fields).forEach(field => body.append(...field));
body.append("file", file, "photo.png");
for (const [to, options] of [
    [form.url, {method: "POST", body}],
    [url, {method: "PUT", body: file}],
    [other, {method: "PUT", body: file}],
])
    results.push(await fetch(to, options).then(reply => [reply.status, reply.headers.get("ETag")], () => "blocked"));
await fetch("/", {method: "POST", body: JSON.stringify(results)});
</script>"""


def needs(program):
    return pytest.mark.skipif(not shutil.which(program), reason=f"no {program}")


@pytest.fixture(scope="module")
def node():
    lab = Lab()
    lab.cluster(3)
    down = lab.follower()
    down.kill()
    lab.follower().wait_down(down)
    yield lab.follower()
    lab.close()


def run(user, *command, ok=True, stdin="", **env):
    done = subprocess.run(
        list(map(str, command)),
        env={**user.client_env(), **env},
        input=stdin,
        capture_output=True,
        text=True,
        timeout=300,
    )
    assert ok is None or (done.returncode == 0) == ok, f"{command}: {done.stdout}{done.stderr}"
    return done.stdout


@needs("restic")
def test_restic_backs_up_with_an_append_only_key_and_cannot_forget(node, tmp_path):
    def restic(*words, ok=True):
        return run(
            user, "restic", "--no-cache", "-r", f"s3:{node.endpoint}/backups", *words, ok=ok, RESTIC_PASSWORD="test"
        )

    node.s3().create_bucket(Bucket="backups")
    node.s3().put_bucket_versioning(Bucket="backups", VersioningConfiguration={"Status": "Enabled"})
    user = new_key(
        node, "--read", "backups", statement("PutObject", "backups/*"), statement("DeleteObject", "backups/locks/*")
    )
    restic("init")
    for _ in range(2):
        (tmp_path / "file").write_bytes(os.urandom(3 << 20))
        restic("backup", tmp_path / "file")
    # restic retries a refused delete for minutes.
    run(
        user,
        "timeout",
        "-s",
        "INT",
        "5",
        "restic",
        "--no-cache",
        "-r",
        f"s3:{node.endpoint}/backups",
        "forget",
        "--keep-last",
        "1",
        ok=None,
        RESTIC_PASSWORD="test",
    )
    restic("unlock", "--remove-all")
    assert len(json.loads(restic("snapshots", "--json"))) == 2
    restic("check", "--read-data")


def test_the_aws_cli_assumes_a_role_from_its_profile(node, tmp_path):
    role = f"{ACCOUNT}:role/{new_key(node, '--read', BUCKET, '--write', BUCKET).key_name}"
    user = new_key(node, {"Effect": "Allow", "Action": "sts:AssumeRole", "Resource": role})
    (tmp_path / "config").write_text(f"[profile app]\nrole_arn = {role}\ncredential_source = Environment\n")
    (tmp_path / "up").write_bytes(os.urandom(20 << 20))
    aws, env = [sys.executable, "-m", "awscli"], {"AWS_CONFIG_FILE": str(tmp_path / "config"), "HOME": str(tmp_path)}
    run(user, *aws, "s3", "cp", tmp_path / "up", f"s3://{BUCKET}/k", ok=False, **env)
    run(user, *aws, "--profile", "app", "s3", "cp", tmp_path / "up", f"s3://{BUCKET}/k", **env)
    run(user, *aws, "--profile", "app", "s3", "cp", f"s3://{BUCKET}/k", tmp_path / "down", **env)
    assert (tmp_path / "down").read_bytes() == (tmp_path / "up").read_bytes()
    limit = policy(statement("ListBucket", BUCKET))
    made = json.loads(
        run(user, *aws, "sts", "assume-role", "--role-arn", role, "--role-session-name", "test", "--policy", limit)
    )
    env = dict(zip(("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"), made["Credentials"].values()))
    assert " k" in run(user, *aws, "s3", "ls", BUCKET, **env)
    run(user, *aws, "s3", "rm", f"s3://{BUCKET}/k", ok=False, **env)


@pytest.mark.skipif("MinIO" not in subprocess.getoutput("mc --version"), reason="no mc")
def test_mc_publishes_a_prefix_and_manages_lifecycle_rules(node, tmp_path):
    def mc(*words, stdin=""):
        return run(user, "mc", "--config-dir", tmp_path, *words, stdin=stdin)

    user, s3, url = new_key(node, "--admin"), node.s3(), f"{node.endpoint}/site"
    mc("alias", "set", "h", node.endpoint, user.access_key, user.secret_key)
    mc("mb", "h/site")
    for key in ("open/k", "old/k"):
        s3.put_object(Bucket="site", Key=key)
    mc("anonymous", "set", "download", "h/site/open")
    assert "download" in mc("anonymous", "get", "h/site/open") and [fetch(url + "/open/k"), fetch(url + "/old/k")] == [
        200,
        403,
    ]
    mc("anonymous", "set", "none", "h/site/open")
    assert fetch(url + "/open/k") == 403
    mc("ilm", "rule", "add", "--prefix", "open/", "--expire-days", "30", "--noncurrent-expire-days", "7", "h/site")
    mc("ilm", "rule", "add", "--tags", "a=b&c=d", "--size-gt", "1MiB", "--expire-days", "1", "h/site")
    mc("ilm", "rule", "add", "--expire-delete-marker", "h/site")
    assert len(json.loads(mc("ilm", "rule", "export", "h/site"))["Rules"]) == 3 and "open/" in mc(
        "ilm", "rule", "ls", "h/site"
    )
    assert "Expiration" in mc("stat", "h/site/open/k")
    past = {
        "ID": "past",
        "Status": "Enabled",
        "Filter": {"Prefix": "old/"},
        "Expiration": {"Date": "2020-01-01T00:00:00Z"},
    }
    mc("ilm", "rule", "import", "h/site", stdin=json.dumps({"Rules": [past]}))
    until(lambda: outcome(s3.head_object, Bucket="site", Key="old/k") == "404")
    mc("ilm", "rule", "rm", "--all", "--force", "h/site")
    assert outcome(s3.get_bucket_lifecycle_configuration, Bucket="site") == "NoSuchLifecycleConfiguration"


@needs("chromium")
def test_chromium_uploads_across_origins_by_form_and_by_presigned_put(node, tmp_path):
    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.send_header("Content-Type", "text/html")
            self.end_headers()
            self.wfile.write(
                (PAGE % json.dumps([signer.generate_presigned_post("uploads", "${filename}"), *urls])).encode()
            )

        def do_POST(self):
            results.put(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))

    s3, results, signer = node.s3(), queue.Queue(), new_key(node, "--write", "*").boto3(signature_version="s3v4")
    urls = [
        signer.generate_presigned_url("put_object", {"Bucket": bucket, "Key": "put"}) for bucket in ("uploads", BUCKET)
    ]
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as site:
        origin = f"http://localhost:{site.server_port}"
        s3.create_bucket(Bucket="uploads")
        rule = {
            "AllowedOrigins": [origin],
            "AllowedMethods": ["POST", "PUT"],
            "AllowedHeaders": ["*"],
            "ExposeHeaders": ["ETag"],
        }
        s3.put_bucket_cors(Bucket="uploads", CORSConfiguration={"CORSRules": [rule]})
        threading.Thread(target=site.serve_forever).start()
        flags = (
            "--headless --disable-gpu --no-first-run --disable-background-networking "
            "--disable-component-update --disable-sync"
        )
        browser = subprocess.Popen(
            ["chromium", *flags.split(), *["--no-sandbox"] * (os.geteuid() == 0), f"--user-data-dir={tmp_path}", origin]
        )
        try:
            seen = results.get(timeout=120)
        finally:
            browser.terminate()
            browser.wait()
            site.shutdown()
    etag = s3.head_object(Bucket="uploads", Key="put")["ETag"]
    assert seen == [[204, etag], [200, etag], "blocked"] and outcome(s3.head_object, Bucket=BUCKET, Key="put") == "404"
    assert s3.get_object(Bucket="uploads", Key="photo.png")["Body"].read() == b"\7" * (3 << 20)
