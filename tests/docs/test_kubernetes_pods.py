"""Follows the guide for pods, with a real API server of Kubernetes. No kubelet runs, so the test does its part: it
requests the tokens that a pod's specification names, and runs the pod's command with the pod's variables."""

import base64
import json
import shlex
import subprocess

import boto3
import pytest

from support.book import Page
from support.clients.access import ACCOUNT, outcome
from support.nodes.lab import until
from support.nodes.server import REGION, temp_dir
from support.programs import run
from support.tools import require

from reader import ENDPOINT, client

# The API server refuses to advertise a loopback address. This one belongs to the test's own network.
ADDRESS = "10.77.0.254"
API_SERVER = f"https://{ADDRESS}:6443"
INTERNAL_ISSUER = "https://kubernetes.default.svc.cluster.local"
ADMIN_TOKEN = "the-administrator"


class Kubernetes:
    """etcd and an API server, with a `kubectl` configuration in the desk's home directory."""

    def __init__(self, desk, page):
        self.folder = temp_dir("kubernetes")
        self.terminal = desk.terminal(page)
        self.api_server = None
        desk.callback(self.stop)

        (self.folder / "users.csv").write_text(f"{ADMIN_TOKEN},admin,1,system:masters\n")
        for name in ("first", "second"):
            run("openssl", "genrsa", "-out", self.folder / name, "2048")
        self.terminal.start(f"etcd --data-dir {self.folder}/etcd").wait_for("ready to serve client requests")

    def start(self, issuer, signing_key, *other_keys):
        """Starts or restarts the API server. It signs with one key, and publishes the others too."""
        self.stop()
        command = [
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            f"--advertise-address={ADDRESS}",
            "--service-cluster-ip-range=10.96.0.0/24",
            "--cert-dir=.",
            "--token-auth-file=users.csv",
            "--authorization-mode=RBAC",
            f"--service-account-issuer={issuer}",
            f"--service-account-signing-key-file={signing_key}",
            *(f"--service-account-key-file={key}" for key in (signing_key, *other_keys)),
        ]
        self.api_server = subprocess.Popen(command, cwd=self.folder)

        # The API server makes its own certificate, and stores its CA in the same file.
        def is_ready():
            assert self.api_server.poll() is None, "the API server has exited"
            code, _ = self.terminal.attempt(f"""
                kubectl config set-cluster test --server {API_SERVER} \
                    --certificate-authority {self.folder}/apiserver.crt
                kubectl config set-credentials admin --token {ADMIN_TOKEN}
                kubectl config set-context test --cluster test --user admin
                kubectl config use-context test
                kubectl get --raw /readyz
            """)
            return code == 0

        until(is_ready, 300, "the API server to be ready")

    def stop(self):
        if self.api_server:
            self.api_server.kill()
            self.api_server.wait()

    def token(self, account="gallery", namespace="shop", flags="--audience hamster"):
        return self.terminal.run(f"kubectl create token {account} --namespace {namespace} {flags}").strip()

    def run_pod(self, terminal):
        """Runs the pod `upload` in a terminal that has no credentials."""
        pod = json.loads(self.terminal.run("kubectl get pod upload --namespace shop --output json"))["spec"]
        (container,) = pod["containers"]
        volumes = {volume["name"]: volume for volume in pod["volumes"]}

        for mount in container["volumeMounts"]:
            folder = terminal.folder / "volumes" / mount["name"]
            terminal.replacements[mount["mountPath"]] = folder
            for source in volumes[mount["name"]]["projected"]["sources"]:
                if wanted := source.get("serviceAccountToken"):
                    flags = (
                        f"--bound-object-kind Pod --bound-object-name upload --duration {wanted['expirationSeconds']}s"
                    )
                    if "audience" in wanted:
                        flags += f" --audience {wanted['audience']}"
                    terminal.save(folder / wanted["path"], self.token(pod["serviceAccountName"], flags=flags))

        variables = [f"{variable['name']}={variable['value']}" for variable in container["env"]]
        terminal.run(shlex.join(["env", *variables, *container["command"]]))


def assume(token):
    sts = boto3.client("sts", endpoint_url=ENDPOINT, region_name=REGION)
    role = f"{ACCOUNT}:role/gallery"
    return sts.assume_role_with_web_identity(RoleArn=role, RoleSessionName="test", WebIdentityToken=token)


def verdict(token):
    return outcome(assume, token=token)


def session(token):
    """Returns an S3 client with the temporary credentials for a token."""
    credentials = assume(token)["Credentials"]
    return client(credentials["AccessKeyId"], credentials["SecretAccessKey"], credentials["SessionToken"])


def reads(s3):
    return outcome(s3.get_object, Bucket="photos", Key="hello.txt") == "ok"


def key_id(token):
    return json.loads(base64.urlsafe_b64decode(token.partition(".")[0] + "=="))["kid"]


def check_pod(desk, page, kubernetes):
    """The pod stores its object, and the tokens of others are refused."""
    client().delete_object(Bucket="photos", Key="hello.txt")
    kubernetes.run_pod(desk.terminal(page))
    assert client().get_object(Bucket="photos", Key="hello.txt")["Body"].read() == b"Hello from a pod\n"
    assert outcome(session(kubernetes.token()).list_objects_v2, Bucket="private") == "AccessDenied"

    assert verdict(kubernetes.token(account="gallery-2")) == "AccessDenied"
    assert verdict(kubernetes.token(namespace="default")) == "AccessDenied"
    assert verdict(kubernetes.token(flags="--audience vault")) == "InvalidIdentityToken"
    assert verdict(kubernetes.token(flags="")) == "InvalidIdentityToken"


def check_that_fetched_keys_follow_the_issuer(terminal, kubernetes):
    old_token = kubernetes.token()
    kubernetes.stop()
    until(lambda: "cannot refresh the keys" in terminal.run("hamster status --json"), 120, "the warning")
    assert verdict(old_token) == "ok"

    kubernetes.start(API_SERVER, "second")
    new_token = kubernetes.token()
    assert key_id(new_token) != key_id(old_token)
    until(lambda: verdict(new_token) == "ok", 120, "the new key to be fetched")
    assert verdict(old_token) == "InvalidIdentityToken"


def check_that_copied_keys_need_an_update(terminal, kubernetes, update):
    old_token = kubernetes.token()
    old_session = session(old_token)

    kubernetes.start(INTERNAL_ISSUER, "first", "second")
    new_token = kubernetes.token()
    assert verdict(new_token) == "InvalidIdentityToken"
    terminal.run(update)
    assert (verdict(old_token), verdict(new_token)) == ("ok", "ok")
    assert reads(old_session)

    kubernetes.start(INTERNAL_ISSUER, "first")
    terminal.run(update)
    assert (verdict(old_token), verdict(new_token)) == ("InvalidIdentityToken", "ok")
    assert not reads(old_session)


@pytest.mark.timeout(1800)
def test_a_pod_gets_its_role_with_the_token_of_its_service_account(desk):
    require("kube-apiserver", "kubectl", "etcd", "jq", "openssl")
    with Page("how-to/kubernetes-pods.md") as page:
        desk.serve(page)
        client().create_bucket(Bucket="private")
        kubernetes = Kubernetes(desk, page)
        kubernetes.start(API_SERVER, "first")
        terminal = desk.administrator(page)
        terminal.replacements = {"https://s3.example.com": ENDPOINT}

        terminal.follow("1. Create the service account and the bucket")
        terminal.run("kubectl create serviceaccount gallery-2 --namespace shop; kubectl create serviceaccount gallery")
        assert terminal.follow("2. Create the role") == f"{API_SERVER}\n"
        publish, create = page.blocks("If the nodes can reach the issuer")
        assert "403" in terminal.fails(create)
        terminal.run(publish)
        terminal.repeat(create)

        terminal.save("pod.yaml", *page.blocks("3. Give the token to a pod", "yaml"))
        terminal.follow("3. Give the token to a pod")
        check_pod(desk, page, kubernetes)
        check_that_fetched_keys_follow_the_issuer(terminal, kubernetes)

        # The same key now signs for an issuer that the node cannot reach.
        token_of_other_issuer = kubernetes.token()
        terminal.run("hamster key revoke gallery; kubectl delete clusterrolebinding public-issuer")
        kubernetes.start(INTERNAL_ISSUER, "second")
        assert terminal.follow("2. Create the role") == f"{INTERNAL_ISSUER}\n"
        terminal.follow("If the nodes cannot reach the issuer")
        check_pod(desk, page, kubernetes)
        assert verdict(token_of_other_issuer) == "InvalidIdentityToken"
        (update,) = page.blocks("When the cluster's signing key changes")
        check_that_copied_keys_need_an_update(terminal, kubernetes, update)

        token = kubernetes.token()
        terminal.run("kubectl delete serviceaccount gallery --namespace shop")
        open_session = session(token)
        assert reads(open_session)
        terminal.follow("Take access away")
        assert verdict(token) == "AccessDenied"
        assert not reads(open_session)
