"""The entry point of the image that stands in for MinIO's: what it translates, what it refuses, and what it reports."""

import base64
import fcntl
import http.server
import json
import os
import shutil

import pytest
from botocore.exceptions import ClientError

from support.nodes.lab import until
from support.nodes.server import ACCESS_KEY, SECRET_KEY
from support.programs import PACKAGING, run
from support.tools import require

from containers import GATEWAY, SECCOMP, bucket_names, certificate, check, documented_example, fill, like_docker

CREDENTIAL = {"MINIO_ROOT_USER": ACCESS_KEY, "MINIO_ROOT_PASSWORD": SECRET_KEY}
SERVER = ["server", "/data"]


@pytest.fixture
def minio(minio_network):
    """Returns a container that has not been started."""

    def container(args=SERVER, env=(), credential=CREDENTIAL, hostname="minio", **settings):
        return minio_network.container(
            hostname, args=args, env={**credential, **dict(env)}, **{**like_docker(minio_network), **settings}
        )

    return container


def serving(node, url="http://localhost:9000"):
    node.start()
    until(
        lambda: node.execute("curl", "-fsk", f"{url}/minio/health/cluster").returncode == 0, 120, "the node to be ready"
    )
    return node


def refusal(node):
    assert node.start().wait() == 1
    return node.log()


def warnings(node):
    return [line.removeprefix("minio: warning: ") for line in node.log().splitlines() if line.startswith("minio: ")]


def directory_with(path, files):
    for name, text in files.items():
        (path / name).parent.mkdir(parents=True, exist_ok=True)
        (path / name).write_text(text)
    return path


def snapshot(path):
    """Everything about a tree that a write would change."""
    return {
        entry: (entry.stat().st_mode, entry.stat().st_ctime_ns, entry.is_file() and entry.read_bytes())
        for entry in (path, *path.rglob("*"))
    }


def allows(node, origin):
    headers = {"Origin": origin, "Access-Control-Request-Method": "GET"}
    return (
        node.request(9000, "/photos/key", "OPTIONS", headers=headers).getheader("Access-Control-Allow-Origin")
        is not None
    )


def test_the_script_passes_shellcheck():
    require("shellcheck")
    run("shellcheck", PACKAGING / "container" / "minio")


def test_the_documented_example_serves_s3_the_console_and_the_health_checks(minio):
    env, published, args = documented_example("hamster-minio")
    assert published == ["127.0.0.1:9000:9000", "127.0.0.1:9001:9001"]
    node = serving(minio(args, env))
    for name in ("live", "ready", "cluster", "cluster/read"):
        assert node.request(9000, f"/minio/health/{name}").status == 200, name
    if os.path.exists("/proc/net/if_inet6"):
        assert node.execute("curl", "-fg", "http://[::1]:9000/minio/health/live").returncode == 0
    node.check_console(9001)
    assert bucket_names(node.s3()) == [] and warnings(node) == [] and SECRET_KEY not in node.log()
    # The health checks do not take the name away from a bucket.
    node.s3().create_bucket(Bucket="minio")
    objects = fill(node.s3(), "minio")
    assert node.status()["io"] == "epoll"
    assert node.kill("TERM") == 0
    check(serving(node).s3(), "minio", objects)


def test_s3_works_as_soon_as_a_health_check_is_answered(minio):
    """Many compose files accept any answer to /minio/health/live, and then run mc, which does not retry a 503."""
    script = (
        "until curl -s http://127.0.0.1:9000/minio/health/live; do :; done;"
        "curl -s -o /dev/null -w ' %{http_code}' http://127.0.0.1:9000/"
    )
    assert minio().start().execute("sh", "-c", script).stdout.split()[-1] == "403"


def test_health_checks_with_the_flags_of_gnus_and_busyboxs_wget_work(minio):
    node = serving(minio([*SERVER, "--console-address", ":9001"]))
    for flags in (
        "",
        "--spider",
        "-q --spider",
        "-qO-",
        "-q -O /dev/null",
        "--no-verbose --tries=1 --spider",
        "--quiet --timeout=30 --output-document=- --no-check-certificate",
        "-S -T 30 -t 1 -Y off -U probe --spider",
    ):
        statuses = [
            node.execute("wget", *flags.split(), f"http://localhost:{rest}").returncode
            for rest in ("9000/minio/health/live", "9000/minio/health/ready", "9001", "9000/minio/health/other")
        ]
        assert statuses == [0, 0, 0, 8], flags


@pytest.mark.parametrize("auth_type", ["", "jwt", "public"])
def test_minios_metrics_paths_serve_the_metrics_only_if_they_are_public(minio, auth_type):
    node = serving(minio(env={"MINIO_PROMETHEUS_AUTH_TYPE": auth_type}))
    for path in ("v2/metrics/cluster", "v2/metrics/node", "metrics/v3", "metrics/v3/api?list", "prometheus/metrics"):
        for headers in ({}, {"Authorization": "Bearer token"}):
            answer = node.request(9000, f"/minio/{path}", headers=headers)
            if auth_type == "public":
                assert answer.status == 200 and b"\nhamster_ready " in answer.body
                assert answer.getheader("Content-Type").startswith("text/plain; version=0.0.4")
            else:
                assert answer.status == 404 and b"/metrics on the console's port" in answer.body
                assert b"hamster_" not in answer.body
    assert len(warnings(node)) == (auth_type == "jwt")

    # Signed requests still reach a bucket with the name minio.
    s3, place = node.s3(), {"Bucket": "minio", "Key": "v2/metrics/cluster"}
    s3.create_bucket(Bucket="minio")
    s3.put_object(**place, Body=b"object")
    assert s3.get_object(**place)["Body"].read() == b"object"
    assert node.request(9000, s3.generate_presigned_url("get_object", place).partition(":9000")[2]).body == b"object"


def test_an_unwritable_volume_is_reported_with_the_user_and_the_cure(minio):
    node = minio(user=(1234, 1234))
    node.volume.mkdir(0o755)
    assert node.start().wait() == 3
    assert "the user 1234 may not write /data, which belongs to the user 0" in node.log()
    node.run_cure()
    serving(node)


def test_an_unwritable_drive_is_reported_with_the_user_and_the_cure(minio):
    node = minio(["server", "/data", "/second", "/third"], drives=["/second", "/third"], user=(1234, 1234))
    for point, volume in node.volumes.items():
        volume.mkdir(0o755)
        os.chown(volume, 0 if point == "/third" else 1234, 0)
    assert node.start().wait() != 0
    assert "`chown 1234 /third`" in warnings(node)[0]
    os.chown(node.volumes["/third"], 1234, 0)
    serving(node)


def test_a_read_only_volume_is_reported_as_such(minio, folder):
    node = minio(["server", "/fixed"], files={"/fixed": directory_with(folder / "fixed", {".keep": ""})})
    assert node.start().wait() == 3
    assert "the user 0 must write there, but the file system is read-only" in node.log()


def test_as_root_it_takes_over_the_files_of_another_user(minio):
    node = serving(minio(capabilities=["CAP_CHOWN", "CAP_DAC_OVERRIDE"]))
    node.s3().create_bucket(Bucket="photos")
    assert node.kill("TERM") == 0
    run("chown", "-R", "1234:1234", node.volume)
    with open(node.volume / ".hamster/lock") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert node.start().wait() == 3 and (node.volume / ".hamster").stat().st_uid == 1234
    assert bucket_names(serving(node).s3()) == ["photos"]
    assert "now belongs to root" in warnings(node)[0] and node.volume.stat().st_uid == 1234


def test_it_runs_as_any_user_with_a_read_only_root_and_the_seccomp_profile(minio):
    node = serving(
        minio(entrypoint=["/usr/bin/docker-entrypoint.sh"], user=(1000, 1000), read_only=True, seccomp=SECCOMP)
    )
    (node.volume / "photos").mkdir()
    until(lambda: bucket_names(node.s3()) == ["photos"], what="the bucket")
    assert node.status()["io"] == "glommio" and warnings(node) == []


def test_variables_set_the_region_the_origins_and_the_buckets(minio):
    env = {
        "MINIO_SITE_REGION": "eu-west-1",
        "MINIO_API_CORS_ALLOW_ORIGIN": "https://a.example, https://*.b.example",
        "MINIO_DEFAULT_BUCKETS": "photos:download,logs;mail:none",
        "MINIO_DOMAIN": "one.example,two.example",
        "MINIO_BROWSER_REDIRECT_URL": "https://console.example",
        "MINIO_VOLUMES": "/data",
        "MINIO_CONSOLE_ADDRESS": "minio:9005",
    }
    node = minio(["--json", "server"], env)
    (node.network.folder / "hosts").write_text("127.0.0.1 localhost\n10.78.0.1 minio\n")
    s3 = serving(node).s3(region="eu-west-1")
    assert bucket_names(s3) == ["logs", "mail", "photos"]
    assert s3.get_bucket_location(Bucket="logs")["LocationConstraint"] == "eu-west-1"
    assert [allows(node, f"https://{host}.example") for host in ("a", "x.b", "c")] == [True, True, False]
    # With the bucket in the host name, the path is a key.
    hosted = [
        node.request(9000, "/logs", headers={"Host": f"absent.{domain}.example"}).status
        for domain in ("one", "two", "other")
    ]
    assert hosted == [404, 404, 403]
    page = node.request(9000, "/", headers={"Accept": "text/html", "User-Agent": "Mozilla/5.0"})
    assert "https://console.example" in page.body.decode() + page.getheader("Location", "")
    node.check_console(9005)
    assert [node.request(9000, f"/{bucket}").status for bucket in ("photos", "mail")] == [200, 403]
    assert warnings(node) == []
    assert json.loads(next(line for line in node.log().splitlines() if line.startswith("{")))
    # A directory that is made later needs a request that is signed for the region.
    (node.volume / "later").mkdir()
    until(lambda: "later" in bucket_names(s3), what="the bucket")


def test_variables_declare_encryption_webhooks_and_public_buckets_beside_a_file(minio, folder):
    key = base64.b64encode(b"k" * 32).decode()
    env = {
        "MINIO_KMS_SECRET_KEY": f"name:{key}",
        "MINIO_KMS_AUTO_ENCRYPTION": "on",
        "MINIO_DEFAULT_BUCKETS": "down:download,inbox:upload,open:public",
        "MINIO_NOTIFY_WEBHOOK_ENABLE": "on",
        "MINIO_NOTIFY_WEBHOOK_ENDPOINT": f"http://{GATEWAY}:8080/plain",
        "MINIO_NOTIFY_WEBHOOK_ENABLE_PRIMARY": "on",
        "MINIO_NOTIFY_WEBHOOK_ENDPOINT_PRIMARY": f"http://{GATEWAY}:8080/hidden",
        "MINIO_NOTIFY_WEBHOOK_AUTH_TOKEN_PRIMARY": "Bearer hidden-token",
        "HAMSTER_APPLY": "/setup/hamster.toml",
    }
    setup = directory_with(folder / "setup", {"hamster.toml": "[buckets.mine]\nversioning = true\n"})
    node = minio([*SERVER, "--console-address", ":9001"], env, files={"/setup": setup}).start()
    until(lambda: "API: http://localhost:9000" in node.log(), 120, "the line that Testcontainers waits for")
    s3 = node.s3()
    assert bucket_names(s3) == ["down", "inbox", "mine", "open"]
    assert [node.request(9001, f"/minio/health/{name}").status for name in ("live", "ready", "x")] == [200, 200, 404]
    for bucket, statuses in (("down", [200, 403]), ("inbox", [403, 200]), ("open", [200, 200])):
        assert s3.put_object(Bucket=bucket, Key="a", Body=b"a")["ServerSideEncryption"] == "AES256"
        assert [node.request(9000, f"/{bucket}/a", method).status for method in ("GET", "PUT")] == statuses

    received = set()

    class Hook(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers["content-length"]))
            received.add((self.path, self.headers["authorization"]))
            self.send_response(204)
            self.end_headers()

    rules = [
        {"QueueArn": f"arn:minio:sqs::{name}:webhook", "Events": ["s3:ObjectCreated:*"]} for name in ("_", "PRIMARY")
    ]
    s3.put_bucket_notification_configuration(Bucket="mine", NotificationConfiguration={"QueueConfigurations": rules})
    with http.server.HTTPServer((GATEWAY, 8080), Hook) as hook:
        hook.timeout = 1
        s3.put_object(Bucket="mine", Key="a", Body=b"kept")
        until(lambda: hook.handle_request() or len(received) == 2, what="both notifications")
    assert received == {("/plain", None), ("/hidden", "Bearer hidden-token")}
    assert warnings(node) == [] and "hidden" not in node.log() and key not in node.log()

    s3.delete_bucket_policy(Bucket="open")
    assert node.kill("TERM") == 0
    assert serving(node).request(9000, "/open/a").status == 403, "a restart has opened the bucket again"
    assert node.kill("TERM") == 0
    assert serving(node).s3().get_object(Bucket="mine", Key="a")["Body"].read() == b"kept"


def test_ignored_settings_are_named_without_their_values(minio):
    env = {
        "MINIO_NOTIFY_WEBHOOK_AUTH_TOKEN_A": "hidden-1",
        "MINIO_ACCESS_KEY": "hidden-2",
        "MINIO_KMS_AUTO_ENCRYPTION": "off",
        "MINIO_EMPTY": "",
        "MINIO_BROWSER": "off",
        "MINIO_KMS_SECRET_KEY_FILE": "kms_master_key",
    }
    node = serving(
        minio(
            [
                "minio",
                "server",
                "--quiet=true",
                "--address=:9001",
                "-console-address",
                ":9002",
                "--idle-timeout",
                "hidden-3",
                "/data",
            ],
            env,
        ),
        "http://127.0.0.1:9001",
    )
    (warning,) = warnings(node)
    assert sorted(warning.split(": ")[1].split()) == [
        "--idle-timeout",
        "MINIO_ACCESS_KEY",
        "MINIO_KMS_AUTO_ENCRYPTION",
        "MINIO_NOTIFY_WEBHOOK_AUTH_TOKEN_A",
    ]
    assert "hidden" not in node.log()
    # No filter hides the audit log.
    assert all("hamster::audit" in line for line in node.log().splitlines() if " INFO " in line)
    with pytest.raises(ConnectionRefusedError):
        node.request(9002, "/")


@pytest.mark.parametrize(
    "env, files",
    [
        ({}, {"access_key": "ann@example.com\n", "secret_key": 'a "quoted" \\secret\n'}),
        (
            {
                "MINIO_ROOT_USER": "overridden",
                "MINIO_ROOT_USER_FILE": "user",
                "MINIO_SECRET_KEY_FILE": "/run/secrets/password",
            },
            {"user": " ann@example.com\r\n", "password": 'a "quoted" \\secret'},
        ),
        (
            {"MINIO_CONFIG_ENV_FILE": "/run/secrets/env"},
            {
                "env": (
                    '# A comment\nexport MINIO_ROOT_USER="ann@example.com"\nMINIO_ROOT_PASSWORD=\'a "quoted" \\secret\''
                )
            },
        ),
    ],
    ids=["default-names", "variables", "env-file"],
)
def test_the_credential_comes_from_files(minio, folder, env, files):
    node = serving(minio(credential=env, files={"/run/secrets": directory_with(folder / "secrets", files)}))
    (node.volume / "photos").mkdir()
    until(
        lambda: bucket_names(node.s3(key=("ann@example.com", 'a "quoted" \\secret'))) == ["photos"], what="the bucket"
    )
    assert warnings(node) == []


def test_minio_compatibility_is_on(minio):
    s3 = serving(minio()).s3()
    s3.create_bucket(Bucket="photos", ACL="public-read")
    s3.put_object(Bucket="photos", Key="/cat", ACL="public-read")
    assert s3.list_objects_v2(Bucket="photos")["Contents"][0]["Key"] == "cat"


def test_the_default_credential_is_reported_and_can_be_replaced(minio):
    node, default = serving(minio(credential={})), ("minioadmin", "minioadmin")
    node.s3(key=default).create_bucket(Bucket="photos")
    assert "MinIO's default" in warnings(node)[0]
    assert node.kill("TERM") == 0
    for name, value in CREDENTIAL.items():
        node.set_variable(name, value)
    assert bucket_names(serving(node).s3()) == ["photos"]
    with pytest.raises(ClientError, match="InvalidAccessKeyId"):
        node.s3(key=default).list_buckets()


@pytest.mark.parametrize("point, flags", [("/account/.minio/certs", []), ("/tls", ["--certs-dir", "/tls"])])
def test_a_certificate_turns_on_https_for_s3_and_the_console(minio, folder, point, flags):
    ca = folder / "certs" / "public.crt"
    ca.parent.mkdir()
    certificate(ca, ca.with_name("private.key"))
    node = minio([*SERVER, "--console-address=:9001", *flags], {"HOME": "/account"}, files={point: ca.parent})
    serving(node, "https://localhost:9000").check_console(9001, ca=ca)
    (node.volume / "photos").mkdir()
    until(lambda: bucket_names(node.s3(ca=ca)) == ["photos"], what="the bucket")
    node.kill()
    ca.with_name("private.key").unlink()
    assert "cannot serve HTTPS" in refusal(node)


def test_only_empty_directories_become_buckets_and_a_deleted_one_stays_deleted(minio):
    node = minio()
    directory_with(node.volume, {"full/file": "kept", "hidden/.keep": "", "file": "kept"})
    for name in ("photos", "logs", "lost+found", "Not_A_Bucket"):
        (node.volume / name).mkdir()
    assert bucket_names(serving(node).s3()) == ["logs", "photos"]
    assert sorted(line.split()[0] for line in warnings(node)) == [
        "/data/Not_A_Bucket",
        "/data/file",
        "/data/full",
        "/data/hidden",
    ]
    node.s3().delete_bucket(Bucket="logs")
    left = [".hamster", "Not_A_Bucket", "file", "full", "hidden", "lost+found"]
    until(lambda: sorted(os.listdir(node.volume)) == left, what="the directories to be removed")
    assert node.kill("TERM") == 0
    assert bucket_names(serving(node).s3()) == ["photos"]
    assert (node.volume / "full/file").read_text() == "kept"


def test_several_directories_become_drives(minio):
    node = serving(minio(["server", "/disk{09...10}", "/other/"], volume="/disk09", drives=["/disk10", "/other"]))
    (member,) = node.status()["members"]
    assert [drive["path"] for drive in member["drives"]] == [
        f"/{name}/.hamster-drive" for name in ("disk09", "disk10", "other")
    ]
    node.s3().create_bucket(Bucket="photos")
    objects = fill(node.s3(), "photos")
    assert node.kill("TERM") == 0
    # Without its first volume, the node restores its metadata from the others.
    node.volume.rename(node.folder / "unmounted")
    check(serving(node).s3(), "photos", objects)
    node.s3().create_bucket(Bucket="later")
    assert node.kill("TERM") == 0
    shutil.rmtree(node.volume)
    (node.folder / "unmounted").rename(node.volume)
    serving(node)
    assert node.kill("TERM") == 0
    shutil.rmtree(node.volumes["/other"])
    check(serving(node).s3(), "photos", objects)
    node.s3().head_bucket(Bucket="later")


def test_without_a_command_the_data_goes_to_the_volume_of_bitnamis_image(minio):
    node = serving(minio([], {"MINIO_API_PORT_NUMBER": "9100"}, volume="/bitnami/minio/data"), "http://localhost:9100")
    assert os.listdir(node.volume) == [".hamster"] and node.status()


def test_a_volume_with_minios_data_is_refused_untouched(minio):
    node = minio(["server", "/data{1...2}"], volume="/data1", drives=["/data2"])
    node.volume.mkdir()
    directory_with(node.volumes["/data2"], {".minio.sys/format.json": "{}", "photos/cat/xl.meta": "XL2"})
    (node.volumes["/data2"] / "empty").mkdir()
    before = [snapshot(volume) for volume in node.volumes.values()]
    log = refusal(node)
    assert all(
        text in log
        for text in ("/data2", "hamster import --from", "hamster key import-minio", "docs/how-to/migrate-from-minio.md")
    )
    assert [snapshot(volume) for volume in node.volumes.values()] == before


@pytest.mark.parametrize(
    "args, env, expected",
    [
        (["server", "http://node{1...4}/data"], {}, "three-nodes.yaml"),
        (["server"], {}, "without a directory"),
        (["server", "/data{1..4}"], {}, "/data{1...4}"),
        (["gateway", "s3"], {}, "'gateway'"),
        ([*SERVER, "--sftp=password=hidden"], {}, "--sftp"),
        ([*SERVER, "--address"], {}, "without a value"),
        ([*SERVER, "--address", "9000"], {}, "no port"),
        (SERVER, {"MINIO_KMS_SECRET_KEY": "name:hidden"}, "32 bytes in base64"),
        (SERVER, {"MINIO_KMS_AUTO_ENCRYPTION": "on"}, "MINIO_KMS_AUTO_ENCRYPTION"),
        (SERVER, {"MINIO_KMS_SECRET_KEY_FILE": "/etc/hosts"}, "32 bytes in base64"),
        (SERVER, {"MINIO_KMS_KES_ENDPOINT": "https://hidden"}, "no key server"),
        (SERVER, {"MINIO_DEFAULT_BUCKETS": "photos:everyone"}, "photos:everyone"),
        (SERVER, {"MINIO_NOTIFY_WEBHOOK_ENABLE_A": "on"}, "MINIO_NOTIFY_WEBHOOK_ENDPOINT_A"),
        (SERVER, {"MINIO_API_ROOT_ACCESS": "off"}, "MINIO_API_ROOT_ACCESS"),
        (SERVER, {"MINIO_POLICY_PLUGIN_URL": "http://hidden"}, "--policy"),
        (SERVER, {"MINIO_AUDIT_WEBHOOK_ENABLE_FIRST": "on"}, "HAMSTER_ACCESS_LOG"),
        (SERVER, {"MINIO_UID": "1000"}, "container's user"),
        (SERVER, {"MINIO_SCHEME": "https"}, "cannot serve HTTPS"),
        (SERVER, {"MINIO_ROOT_PASSWORD": "hidden"}, "at least 8"),
        (SERVER, {"MINIO_ROOT_USER": ""}, "at least 3"),
        (SERVER, {"MINIO_ROOT_PASSWORD_FILE": "absent"}, "MINIO_ROOT_PASSWORD_FILE"),
        (SERVER, {"HAMSTER_SECRET_ACCESS_KEY": "hidden"}, "HAMSTER_SECRET_ACCESS_KEY"),
        ([], {"MINIO_DISTRIBUTED_MODE_ENABLED": "yes"}, "single node"),
    ],
)
def test_what_cannot_be_honoured_is_refused_before_anything_is_written(minio, args, env, expected):
    node = minio(args, env)
    log = refusal(node)
    assert expected in log and "hidden" not in log
    assert os.listdir(node.volume) == []


@pytest.mark.parametrize("program", ["minio", "/opt/bin/minio"])
def test_the_version_is_hamsters(minio, program):
    node = minio(["--version"], entrypoint=[program])
    assert node.start().wait() == 0 and node.log().startswith("hamster ")


def test_a_volume_that_kubernetes_has_opened_to_its_group_starts_again(minio):
    node = serving(minio())
    node.s3().create_bucket(Bucket="photos")
    assert node.kill("TERM") == 0
    run("chmod", "-R", "g+rwX", node.volume)
    assert bucket_names(serving(node).s3()) == ["photos"]


def test_a_line_of_the_environment_file_that_cannot_be_read_is_refused(minio):
    node = minio(credential={}, env={"MINIO_CONFIG_ENV_FILE": "/data/config"})
    directory_with(node.volume, {"config": "# MINIO_ROOT_USER = old\nMINIO_ROOT_PASSWORD = private-word\n"})
    log = refusal(node)
    assert "line 2" in log and "private-word" not in log


def test_a_bucket_that_a_variable_and_the_file_both_declare_is_refused_by_name(minio, folder):
    setup = directory_with(folder / "twice", {"hamster.toml": "[buckets.photos]\nversioning = true\n"})
    env = {"MINIO_DEFAULT_BUCKETS": "photos:download", "HAMSTER_APPLY": "/setup/hamster.toml"}
    assert "both MINIO_DEFAULT_BUCKETS and /setup/hamster.toml" in refusal(minio(SERVER, env, files={"/setup": setup}))
