"""Follows the guide to OpenID Connect. One real provider plays both the company's and the CI system's."""

import shutil

import pytest
import urllib3

from support.book import Page
from support.services.provider import TOOLS, Provider, packages

from reader import ENDPOINT, client, variables

CONSOLE = "http://127.0.0.1:9001/"
JOB = "repo:example/app:ref:refs/heads/main"
PEOPLE = {
    "u-olga": {"groups": ["storage-admins"]},
    "u-sam": {"groups": ["finance"]},
    "u-ann": {"groups": ["staff"]},
    "u-eve": {"groups": ["guests"]},
}


@pytest.fixture(scope="module", autouse=True)
def installed_provider():
    """Installs the provider while the test still has the machine's network."""
    if not all(map(shutil.which, TOOLS)):
        pytest.skip("no node, npm or openssl")
    packages()


def post(path, body, session=None):
    headers = {"authorization": f"Bearer {session['token']}"} if session else {}
    return urllib3.request("POST", f"{CONSOLE}api/{path}", json=body, headers=headers, timeout=120)


def sign_in(provider, subject):
    """Returns the console's last response to a person who signs in at the provider."""
    start = post("console/sso/start", {}).json()
    return post("console/sso/finish", {"flow": start["flow"], **provider.log_in(start["url"], subject)})


def upload(session, key):
    headers = {"authorization": f"Bearer {session['token']}"}
    return urllib3.request("PUT", f"{CONSOLE}api/console/s3?bucket=home&key={key}", body=b"", headers=headers).status


def test_people_and_a_ci_job_get_their_roles(desk):
    provider = Provider(PEOPLE)
    provider.clients.append({"client_id": "hamster", "client_secret": "the-secret", "redirect_uris": [CONSOLE]})
    desk.callback(provider.kill)
    provider.start()
    with Page("how-to/single-sign-on.md") as page:
        terminal = desk.administrator(page)
        terminal.replacements = {
            "https://id.example.com": provider.issuer,
            "https://console.example.com/": CONSOLE,
            "https://token.actions.githubusercontent.com": provider.issuer,
            "/etc/hamster/": "",
            "https://s3.example.com": ENDPOINT,
        }
        terminal.save("sso-secret", "the-secret\n")
        (settings,) = page.blocks("Let people sign in to the console", "ini")
        desk.serve(page, SSL_CERT_FILE=str(provider.ca), **variables(terminal.text(settings)))
        terminal.follow("Let people sign in to the console")
        terminal.follow("Choose who may use a role")
        terminal.save("home.json", *page.blocks("Give each person a folder", "json"))
        terminal.follow("Give each person a folder")

        olga, sam, ann = (sign_in(provider, subject).json() for subject in ("u-olga", "u-sam", "u-ann"))
        assert [session["name"] for session in (olga, sam, ann)] == ["operators", "readers", "staff"]
        assert sign_in(provider, "u-eve").status == 403
        assert (upload(ann, "staff:u-ann/notes"), upload(ann, "staff:u-sam/notes")) == (200, 403)

        create, use = page.blocks("Give a CI job access without a secret")
        terminal.run(create)
        job = desk.terminal(page)
        job.replacements = terminal.replacements
        job.save("app.tar.gz", "a build")
        job.save("token", provider.tamper())
        assert "AccessDenied" in job.fails(use)
        sign_in(provider, JOB)
        job.save("token", provider.tamper())
        job.run(use)
        client().head_object(Bucket="artifacts", Key="app.tar.gz")

        assert post("v1/get-status", {}, olga).status == 200
        terminal.follow("Take access away")
        assert post("v1/get-status", {}, olga).status == 401
