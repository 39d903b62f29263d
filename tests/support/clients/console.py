"""Drives the console in headless Chromium.

With HAMSTER_TEST_SCREENSHOTS=DIR, each page that a test looks at is saved there."""

import contextlib
import os
import shutil

from playwright.sync_api import expect, sync_playwright

from support.clients.admin import url
from support.nodes.lab import MIB, Lab
from support.services.provider import packages

expect.set_options(timeout=30_000)
SERIOUS_FINDINGS = """async () => (await axe.run({iframes: false})).violations
    .filter((finding) => ["serious", "critical"].includes(finding.impact))
    .map((finding) => [finding.id, finding.nodes.slice(0, 3).map((node) => node.html + node.failureSummary)])"""


@contextlib.contextmanager
def chromium():
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=shutil.which("chromium"), args=["--no-proxy-server"])


@contextlib.contextmanager
def three_nodes(name, add=Lab.add):
    """Yields a lab with some data. Unless `name` is "healthy", the follower `lab.down` is killed. `lab.asked` is a
    follower."""
    lab = Lab(drives=3)
    for zone in "abc":
        add(lab, zone=zone)
    lab.settle()
    lab.nodes[0].fill("sample", 3, MIB)
    lab.healed()
    lab.down = None if name == "healthy" else lab.follower()
    if lab.down:
        lab.down.kill()
        lab.follower().wait_down(lab.down)
    lab.name, lab.asked = name, lab.follower()
    yield lab
    lab.close()


class Console:
    """A tab. It fails the test on a script error, an alert, a violation of the security policy, or a request to another
    origin."""

    def __init__(self, context, node, label):
        self.node, self.label, self.problems = node, label, []
        self.origins = (url(node), "chrome-extension://", "chrome://", "data:")
        self.page = page = context.new_page()
        page.on("pageerror", lambda error: self.problems.append(error))
        page.on("dialog", lambda dialog: (self.problems.append(dialog.message), dialog.dismiss()))
        page.on(
            "console",
            lambda message: (
                message.type == "error"
                and "Failed to load resource" not in message.text
                and self.problems.append(message.text)
            ),
        )
        page.on("request", lambda request: request.url.startswith(self.origins) or self.problems.append(request.url))
        page.goto(url(node))

    def sign_in(self, key):
        """Uses only the keyboard."""
        expect(self.page.get_by_label("Access key ID")).to_be_focused()
        self.page.keyboard.type(f"{key.access_key}")
        self.page.keyboard.press("Tab")
        self.page.keyboard.type(f"{key.secret_key}\n")
        return self

    def go(self, address):
        expect(self.button("Sign out")).to_be_visible()
        self.page.goto(f"{url(self.node)}/#/{address}")

    def button(self, name, within=None):
        return (within or self.page).get_by_role("button", name=name, exact=True)

    def follow(self, name):
        self.page.get_by_role("link", name=name, exact=True).click()

    def card(self, name):
        return self.page.get_by_role("region", name=name, exact=True)

    @property
    def dialog(self):
        return self.page.get_by_role("dialog")

    def submit(self, opener, action, fields=(), within=None, closes=True):
        """Opens a dialog, fills in its fields by label, and submits it."""
        self.button(opener, within).click()
        title = self.dialog.get_attribute("aria-label")
        for label, value in dict(fields).items():
            control = self.dialog.get_by_label(label).first
            if isinstance(value, bool):
                control.set_checked(value)
            elif control.evaluate("element => element.tagName") == "SELECT":
                control.select_option(value)
            else:
                control.fill(value)
        self.button(action, self.dialog).click()
        if closes:
            # A closed dialog is hidden at once. Only when it is removed has the dialog that follows it opened.
            expect(self.page.get_by_role("dialog", name=title, exact=True, include_hidden=True)).to_have_count(0)

    def close_dialog(self):
        self.page.keyboard.press("Escape")
        expect(self.dialog).to_have_count(0)

    def sees(self, text, within=None):
        expect(within or self.page.locator("body")).to_contain_text(text)

    def download(self, button, name=None):
        with self.page.expect_download() as started:
            button.click()
        assert name in (None, started.value.suggested_filename)
        return started.value.path().read_bytes()

    def look(self, name):
        """Checks that the page fits a wide and a narrow screen, and that axe-core finds nothing serious, once it has
        loaded."""
        expect(self.page.locator(".spinner")).to_have_count(0)
        if not self.page.evaluate("() => 'axe' in window"):
            self.page.evaluate((packages() / "node_modules" / "axe-core" / "axe.min.js").read_text())
        for width, scheme in ((390, "light"), (1280, "dark"), (1280, "light")):
            self.page.set_viewport_size({"width": width, "height": 800})
            self.page.emulate_media(color_scheme=scheme)
            if directory := os.environ.get("HAMSTER_TEST_SCREENSHOTS"):
                self.page.screenshot(path=f"{directory}/{self.label}-{name}-{width}-{scheme}.png", full_page=True)
            assert self.page.evaluate("() => document.documentElement.scrollWidth") <= width, name
            findings = self.page.evaluate(SERIOUS_FINDINGS)
            assert findings == [], (name, width, scheme, findings)


@contextlib.contextmanager
def tab(browser, node, label):
    console = Console(
        browser.new_context(viewport={"width": 1280, "height": 800}, ignore_https_errors=True), node, label
    )
    try:
        yield console
        assert console.problems == []
    finally:
        print(console.problems, console.page.locator("body").inner_text())
        console.page.context.close()
