"""Wrong credentials are throttled by address, and the owner of a key is served even if a guesser shares its address."""

import concurrent.futures
import contextlib
import threading

import pytest

from support.clients.access import caller, new_key
from support.clients.admin import bearer, call, send, sign_in
from support.clients.wire import RawClient, head_bytes
from support.nodes.lab import BUCKET, until

# The number of failed authentications that an address may have at once.
BURST = 100
SHORT_SECRET = "a-short-secret"


def list_from_another_address(client):
    with client.connect(source=("127.0.0.77", 0)) as wire:
        return client.exchange(listing(client), wire=wire)


def listing(client, **headers):
    return client.prepare("GET", f"/{BUCKET}", headers={name.replace("_", "-"): text for name, text in headers.items()})


def guess_until_throttled(guesser):
    """Sends wrong signatures until one is refused with 503. Returns how many were refused with 403 before."""
    with guesser.connect() as wire:
        for count in range(20 * BURST):
            reply = guesser.exchange(listing(guesser), wire=wire)
            if reply.code != "SignatureDoesNotMatch":
                assert reply.code == "SlowDown"
                return count
    pytest.fail("the guesses were not throttled")


@pytest.mark.ci
def test_a_guesser_is_throttled_and_a_client_at_its_address_is_served(lab):
    lab.cluster(3)
    node = lab.follower()
    user = new_key(node, "--read", BUCKET)
    assert guess_until_throttled(RawClient(caller(node, user.access_key, "wrong"))) >= BURST
    assert RawClient(user).request("GET", f"/{BUCKET}").status == 200
    elsewhere = RawClient(caller(node, user.access_key, "wrong"))
    assert list_from_another_address(elsewhere).code == "SignatureDoesNotMatch"
    until(lambda: node.metric("hamster_auth_throttled_total") == 1)


def import_short_secret(node, tmp_path):
    """Returns a client with the short secret of a new key, and one with a wrong secret."""
    (tmp_path / "secret").write_text(SHORT_SECRET)
    node.does(
        "key", "import", "old", "--read", BUCKET, "--access-key-id", "OLDKEY", "--secret-file", tmp_path / "secret"
    )
    return RawClient(caller(node, "OLDKEY", SHORT_SECRET)), RawClient(caller(node, "OLDKEY", "wrong"))


@contextlib.contextmanager
def guesses(owner, guesser):
    """Sends more guesses than the limit allows, and yields their connections. The limit recovers by one attempt in 200
    ms, so the guesses are sent together, and every tenth is right."""
    with contextlib.ExitStack() as stack:
        wires = [stack.enter_context(guesser.connect()) for _ in range(2 * BURST + 50)]
        for number, wire in enumerate(wires):
            wire.send(listing(owner if number % 10 == 9 else guesser))
        yield wires


@pytest.mark.ci
def test_a_right_guess_of_a_short_secret_is_not_told_from_a_wrong_one(lab, tmp_path):
    node = lab.cluster(1)[0]
    owner, guesser = import_short_secret(node, tmp_path)
    with guesses(owner, guesser) as wires:
        assert list_from_another_address(owner).status == 200
        assert RawClient(node).request("GET", f"/{BUCKET}").status == 200
        replies = [wire.final() for wire in wires]
    throttled = [(number % 10 == 9, reply.message) for number, reply in enumerate(replies) if reply.status == 503]
    assert {is_right for is_right, _ in throttled} == {True, False}
    assert len({message for _, message in throttled}) == 1
    # Anyone can read the metrics, so they may tell no more than the replies.
    codes = [reply.code for reply in replies]
    until(lambda: node.metric("hamster_auth_throttled_total") == codes.count("SlowDown"))
    until(lambda: node.metric("hamster_auth_failures_total") == codes.count("SignatureDoesNotMatch"))


@pytest.mark.ci
def test_a_throttled_right_guess_does_not_wait_for_a_quorum(lab, tmp_path):
    nodes = lab.cluster(3)
    node = lab.follower()
    owner, guesser = import_short_secret(node, tmp_path)
    assert owner.request("GET", f"/{BUCKET}").status == 200
    for other in nodes:
        if other is not node:
            other.kill()
    with guesses(owner, guesser) as wires:
        replies = [wire.final() for wire in wires]
    # A guess that waits for the quorum ends after the limit has recovered, and is then told that there is no leader.
    assert any("wrong credentials" in reply.message for reply in replies[9::10])


@contextlib.contextmanager
def flood(node, request):
    """Keeps sending `request(number)` on new connections, without waiting for replies, from when the node begins to
    refuse them."""
    done, refused = threading.Event(), node.metric("hamster_auth_throttled_total")

    def run():
        number = 0
        while not done.wait(0.01):
            number += 1
            with RawClient(node).connect() as wire:
                wire.send(request(number))

    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        running = pool.submit(run)
        try:
            until(lambda: node.metric("hamster_auth_throttled_total") > refused, 60)
            yield
        finally:
            done.set()
        running.result()


@pytest.mark.ci
def test_a_stranger_with_a_link_locks_out_neither_a_new_application_nor_the_console(lab, tmp_path):
    """Regression: HEAD requests for a URL that was signed for GET stopped every client of its key at that address."""
    node = lab.add()
    owner, _ = import_short_secret(node, tmp_path)
    link = owner.signer.presign("GET", owner.host, f"/{BUCKET}")
    assert owner.plain("GET", link).status == 200
    token = bearer(owner.server)
    with flood(node, lambda _: head_bytes("HEAD", link, {"host": owner.host})):
        assert {owner.exchange(listing(owner, user_agent="application")).status for _ in range(20)} == {200}
        assert {send(node, "GET", f"/api/console/s3?bucket={BUCKET}", headers=token)[0] for _ in range(20)} == {200}


def test_no_flood_locks_out_a_client_that_has_proved_the_secret(lab, tmp_path):
    node = lab.add()
    owner, guesser = import_short_secret(node, tmp_path)
    behind_proxy = {"user_agent": "sdk", "x_forwarded_for": "203.0.113.1"}
    assert owner.exchange(listing(owner, **behind_proxy)).status == 200
    with flood(node, lambda number: listing(guesser, user_agent="sdk", x_forwarded_for=f"198.51.100.{number % 250}")):
        assert {owner.exchange(listing(owner, **behind_proxy)).status for _ in range(20)} == {200}
    # A guesser who copies all headers of the owner cannot reach its open connections.
    with owner.connect() as wire:
        assert owner.exchange(listing(owner, **behind_proxy), wire=wire).status == 200
        with flood(node, lambda _: listing(guesser, **behind_proxy)):
            until(lambda: guesser.exchange(listing(guesser, **behind_proxy)).code == "SlowDown", 60)
            assert {owner.exchange(listing(owner, **behind_proxy), wire=wire).status for _ in range(20)} == {200}


def test_the_holder_of_a_link_cannot_make_a_node_forget_a_known_client(lab, tmp_path):
    """Regression: valid requests under many fingerprints emptied the one table of known clients."""
    node = lab.add()
    owner, guesser = import_short_secret(node, tmp_path)
    assert owner.exchange(listing(owner, user_agent="application")).status == 200
    link = owner.signer.presign("HEAD", owner.host, f"/{BUCKET}")
    with owner.connect() as wire:
        for batch in range(170):
            agents = (f"{batch}-{number}" for number in range(100))
            wire.send(b"".join(head_bytes("HEAD", link, {"host": owner.host, "user-agent": agent}) for agent in agents))
            assert {wire.final(head=True).status for _ in range(100)} == {200}
    with flood(node, lambda number: listing(guesser, user_agent=f"guesser-{number}")):
        until(lambda: guesser.exchange(listing(guesser, user_agent="new")).code == "SlowDown", 60)
        assert {owner.exchange(listing(owner, user_agent="application")).status for _ in range(20)} == {200}
    assert "only if you know that it is your own proxy" in node.log()


def test_a_guesser_who_waits_for_each_answer_only_delays_an_identical_client(lab, tmp_path):
    node = lab.add()
    owner, guesser = import_short_secret(node, tmp_path)
    with guesser.connect() as wire:
        until(
            lambda: (
                {guesser.exchange(listing(guesser), wire=wire).status for _ in range(20)} == {403}
                and "throttling an address" in node.log()
            )
        )
        for _ in range(5):
            wire.send(listing(guesser))
            assert owner.exchange(listing(owner)).status == 200
            assert wire.final().status == 403


def test_a_guesser_does_not_lock_administrators_at_its_address_out(lab, tmp_path):
    """Regression: ten wrong secrets blocked every sign-in and every signed operation from their address."""
    node = lab.add()
    owner, guesser = (client.server for client in import_short_secret(node, tmp_path))
    admin, browser = new_key(node, "--admin"), {"x-hamster-device": "1234"}
    assert sign_in(owner, browser)[0] == 200
    with concurrent.futures.ThreadPoolExecutor(40) as pool:
        attempts = [
            pool.submit(sign_in, wrong)
            for wrong in [guesser, caller(node, admin.access_key, "wrong")]
            for _ in range(20)
        ]
        until(lambda: sum(attempt.done() for attempt in attempts) >= 36)
        assert sign_in(admin)[0] == call(admin, "get-status")[0] == sign_in(owner, browser)[0] == 200
        assert sign_in(owner, {"user-agent": "another browser"})[0] == 200
    assert {attempt.result()[0] for attempt in attempts[:20]} == {401, 429}
