"""The npm packages of the browser tests, and an OpenID provider that runs from them."""

import fcntl
import functools
import http.cookiejar
import json
import re
import shutil
import ssl
import subprocess
import urllib.error
import urllib.parse
import urllib.request

from support.cleanup import add_cleanup
from support.clients import sdk
from support.nodes.lab import until
from support.nodes.server import HOST, ROOT, free_port, target_dir, temp_dir

TOOLS = ("node", "npm", "openssl")


@functools.cache
def packages():
    """Installs the packages into a directory that is kept between runs, and returns that directory."""
    source, place = ROOT / "tests" / "support" / "browser", target_dir().resolve() / "sdk" / "browser"
    place.mkdir(parents=True, exist_ok=True)
    with open(place / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        shutil.copytree(source, place, dirs_exist_ok=True)
        wanted, installed = (source / "package-lock.json").read_text(), place / "installed"
        if not installed.exists() or installed.read_text() != wanted:
            sdk.build(["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund"], place)
            installed.write_text(wanted)
    return place


class NoRedirects(urllib.request.HTTPRedirectHandler):
    def redirect_request(self, *_):
        return None


class Provider:
    """An OpenID provider with HTTPS. `people` has the claims of each subject, and `clients` the registrations."""

    def __init__(self, people):
        self.people, self.clients = people, []
        self.folder = temp_dir("provider")
        sdk.authority(self.folder)
        self.ca = self.folder / "ca.pem"
        self.issuer = f"https://{HOST}:{free_port()}"
        self.process = None
        add_cleanup(self.kill)

    def start(self):
        settings = {
            "issuer": self.issuer,
            "clients": self.clients,
            "people": self.people,
            "cert": str(self.folder / "cert.pem"),
            "key": str(self.folder / "key.pem"),
        }
        with open(self.folder / "log", "ab") as log:
            self.process = subprocess.Popen(
                ["node", "provider.js", json.dumps(settings)], cwd=packages(), stdout=log, stderr=log
            )
        until(self.is_up, 60)

    def is_up(self):
        assert self.process.poll() is None, (self.folder / "log").read_text()
        try:
            self.tamper()
            return True
        except urllib.error.URLError:
            return False

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def opener(self):
        https = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=self.ca))
        cookies = urllib.request.HTTPCookieProcessor(http.cookiejar.CookieJar())
        return urllib.request.build_opener(urllib.request.ProxyHandler({}), https, cookies, NoRedirects)

    def tamper(self, **how):
        """Sets how the later ID tokens are falsified. Returns the last ID token."""
        with self.opener().open(f"{self.issuer}/tamper", json.dumps(how).encode(), timeout=30) as reply:
            return json.load(reply).get("lastToken")

    def log_in(self, url, subject):
        """Goes through the provider's pages as a browser would. Returns the parameters with which it sends the browser
        back."""
        opener, form = self.opener(), None
        while url.startswith(self.issuer):
            try:
                with opener.open(url, form, timeout=30) as page:
                    prompt = re.search(r'name="prompt" value="(\w+)"', page.read().decode())[1]
                form = urllib.parse.urlencode({"prompt": prompt, "login": subject, "password": "any"}).encode()
            except urllib.error.HTTPError as redirect:
                assert redirect.code == 303, redirect.read()
                url, form = urllib.parse.urljoin(url, redirect.headers["location"]), None
        return dict(urllib.parse.parse_qsl(urllib.parse.urlsplit(url).query))


def add_node(lab, provider, client_id="console", secret="s3cr3t +/:%", **settings):
    """Starts a node with single sign-on, and registers it. The provider must be started afterwards."""
    environment = {"HAMSTER_SSO_CLIENT_SECRET": secret} if secret else {}
    node = lab.node(extra_env=environment, **settings)
    console = f"http://{node.host}:{node.admin_port}/"
    node.serve_args += [
        "--sso-issuer",
        provider.issuer,
        "--sso-client-id",
        client_id,
        "--sso-ca",
        provider.ca,
        "--console-url",
        console,
        *(flag for scope in ("email", "profile", "groups") for flag in ("--sso-scope", scope)),
    ]
    client = next((client for client in provider.clients if client["client_id"] == client_id), None)
    if not client:
        client = {
            "client_id": client_id,
            "redirect_uris": [],
            **({"client_secret": secret} if secret else {"token_endpoint_auth_method": "none"}),
        }
        provider.clients.append(client)
    client["redirect_uris"].append(console)
    node.start()
    if len(lab.nodes) == 1:
        node.set_up()
    return node


def role_flags(provider, *claims, client_id="console"):
    """Returns the flags of `key create` for a role that accepts the tokens with these claims."""
    return [
        "--oidc-issuer",
        provider.issuer,
        "--oidc-audience",
        client_id,
        "--oidc-ca",
        str(provider.ca),
        *(flag for claim in claims for flag in ("--oidc-claim", claim)),
    ]
