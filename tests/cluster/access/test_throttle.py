"""Wrong credentials on the S3 port are throttled by address."""

import contextlib

import pytest

from support.clients.access import caller, new_key
from support.clients.wire import RawClient
from support.nodes.lab import BUCKET, until

# The number of failed authentications that an address may have at once.
BURST = 100
SHORT_SECRET = "a-short-secret"


def list_from_another_address(client):
    with client.connect(source=("127.0.0.77", 0)) as wire:
        return client.exchange(listing(client), wire=wire)


def listing(client):
    return client.prepare("GET", f"/{BUCKET}")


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
    """Sends more guesses than the limit allows, and yields their connections. The limit recovers by one attempt in 200 ms, so
    the guesses are sent together, and every tenth is right."""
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
    assert node.metric("hamster_auth_failures_total") == codes.count("SignatureDoesNotMatch")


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
