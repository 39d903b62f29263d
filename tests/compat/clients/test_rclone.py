"""rclone, with the settings of the guide to clients: copy, sync, check and multipart uploads."""

import http.server
import shutil
import subprocess
import threading

import pytest

from support.book import Page
from support.clients.values import value
from support.nodes.server import clean_env

pytestmark = pytest.mark.skipif(not shutil.which("rclone"), reason="no rclone")
MIB = 1 << 20


@pytest.fixture
def rclone(server, tmp_path):
    return configured_rclone(server, tmp_path)


def configured_rclone(server, folder):
    """Returns a function that runs rclone, for which the server is the remote `h`."""
    (recipe,) = Page("how-to/clients.md").blocks("rclone", "ini")
    config = folder / "rclone.conf"
    config.write_text(
        recipe.text.replace("[hamster]", "[h]")
        .replace("http://127.0.0.1:9000", server.endpoint)
        .replace("us-east-1", server.region)
        .replace("YOUR_KEY_ID", server.access_key)
        .replace("YOUR_SECRET", server.secret_key)
    )

    def run(*args, ok=True):
        command = ["rclone", "--config", str(config), "--retries", "1", "--low-level-retries", "2", *map(str, args)]
        done = subprocess.run(command, env=clean_env(), capture_output=True, text=True, timeout=600)
        assert not ok or done.returncode == 0, f"rclone {args}: {done.stdout}{done.stderr}"
        return done

    return run


@pytest.fixture
def tree(tmp_path_disk):
    root = tmp_path_disk / "tree"
    for n, size in enumerate([0, 1, 100, 65504, 131073, 5 * MIB, 23 * MIB + 77]):
        path = root / f"dir {n % 3}" / f"ü {n}.bin"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(value(n, size))
    for n in range(100):
        (root / "many").mkdir(exist_ok=True)
        (root / "many" / str(n)).write_bytes(value(n, n * 31))
    return root


def same(a, b):
    files = sorted(p.relative_to(a) for p in a.rglob("*") if p.is_file())
    assert files == sorted(p.relative_to(b) for p in b.rglob("*") if p.is_file())
    for path in files:
        assert (a / path).read_bytes() == (b / path).read_bytes(), path


@pytest.mark.parametrize(
    "upload", [["--s3-chunk-size", "5M", "--s3-upload-cutoff", "5M"], []], ids=["multipart", "default"]
)
def test_copy_and_check_both_ways(rclone, bucket, tree, upload, tmp_path_disk):
    rclone("copy", *upload, tree, f"h:{bucket}/t")
    rclone("check", tree, f"h:{bucket}/t")
    rclone("check", "--download", tree, f"h:{bucket}/t")
    rclone("copy", f"h:{bucket}/t", tmp_path_disk / "back")
    same(tree, tmp_path_disk / "back")


def test_sync_follows_changes(rclone, bucket, tree, tmp_path_disk):
    rclone("sync", tree, f"h:{bucket}/t")
    (tree / "many" / "5").unlink()
    (tree / "many" / "6").write_bytes(b"changed bytes")
    rclone("sync", tree, f"h:{bucket}/t")
    rclone("check", tree, f"h:{bucket}/t")
    rclone("sync", f"h:{bucket}/t", tmp_path_disk / "back")
    same(tree, tmp_path_disk / "back")


def test_a_changed_file_is_seen_by_check(rclone, bucket, tree):
    rclone("copy", tree, f"h:{bucket}/t")
    path = tree / "many" / "50"
    path.write_bytes(bytes(len(path.read_bytes())))
    assert rclone("check", tree, f"h:{bucket}/t", ok=False).returncode != 0


def test_server_side_copy_move_list_and_purge(rclone, bucket, tree):
    rclone("copy", "--s3-chunk-size", "5M", tree, f"h:{bucket}/t")
    rclone("copy", "--s3-copy-cutoff", "5M", "--s3-chunk-size", "5M", f"h:{bucket}/t", f"h:{bucket}/u")
    rclone("check", tree, f"h:{bucket}/u")
    rclone("moveto", f"h:{bucket}/u/many/7", f"h:{bucket}/u/moved")
    assert "moved" in rclone("lsf", f"h:{bucket}/u").stdout
    rclone("purge", f"h:{bucket}/u")
    assert rclone("lsf", f"h:{bucket}").stdout.split() == ["t/"]
    assert bucket in rclone("lsd", "h:").stdout


def test_old_versions_are_listed_and_read(rclone, s3, bucket, tmp_path):
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    for body in (b"old", b"new"):
        (tmp_path / "file").write_bytes(body)
        rclone("copyto", "--ignore-times", tmp_path / "file", f"h:{bucket}/file.txt")
    names = rclone("lsf", "--s3-versions", f"h:{bucket}").stdout.split()
    (old,) = set(names) - {"file.txt"}
    assert len(names) == 2 and rclone("cat", "--s3-versions", f"h:{bucket}/{old}").stdout == "old"
    rclone("deletefile", f"h:{bucket}/file.txt")
    assert rclone("lsf", f"h:{bucket}").stdout == ""
    assert len(rclone("lsf", "--s3-versions", f"h:{bucket}").stdout.split()) == 2
    rclone("backend", "cleanup-hidden", f"h:{bucket}")
    assert "Versions" not in s3.list_object_versions(Bucket=bucket)


def test_names_with_control_characters_come_back(rclone, bucket, tmp_path):
    """Regression: the guide's settings listed without URL encoding, so such files were uploaded but never restored."""
    source = tmp_path / "source"
    for name in ("plain", "pasted\x0btitle", "bell\x07/inside", "a+b c%20d", "z\x1b"):
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        (source / name).write_text(name)

    without = "--s3-list-url-encode=false"
    rclone("sync", without, source, f"h:{bucket}")
    assert rclone("copy", without, f"h:{bucket}", tmp_path / "garbled", ok=False).returncode != 0

    # With pages of one key, each name is also a marker.
    for page_keys in ("1000", "1"):
        rclone("copy", "--s3-list-chunk", page_keys, f"h:{bucket}", tmp_path / page_keys)
        same(source, tmp_path / page_keys)


@pytest.mark.parametrize("region", ["us-east-1", "eu-west-1"])
def test_a_bucket_that_exists_can_be_created_again(own_server, tmp_path, region):
    """`use_already_exists` relies on this, because rclone creates the bucket before it uploads."""
    node = own_server(region=region)
    node.boto3().create_bucket(Bucket="photos")
    configured_rclone(node, tmp_path)("mkdir", "h:photos")


class NameIsTaken(http.server.BaseHTTPRequestHandler):
    """Refuses to create a bucket, as AWS does for the bucket of another account. Hamster has only one account."""

    def do_PUT(self):
        body = b"<Error><Code>BucketAlreadyExists</Code></Error>"
        self.send_response(409)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def test_use_already_exists_makes_rclone_report_a_name_that_is_taken(rclone):
    knows_setting = "use_already_exists" in rclone("help", "backend", "s3").stdout
    with http.server.HTTPServer(("127.0.0.1", 0), NameIsTaken) as other:
        threading.Thread(target=other.serve_forever, daemon=True).start()
        remote = f"h,endpoint='http://127.0.0.1:{other.server_port}'"
        with_setting = rclone("mkdir", f"{remote}:taken", ok=False)
        without_setting = rclone("mkdir", f"{remote},use_already_exists=false:taken", ok=False)
        other.shutdown()

    assert without_setting.returncode == 0, without_setting.stderr
    assert (with_setting.returncode != 0) == knows_setting, with_setting.stderr
