"""No command lowers the tolerated failures without the consent of an operator at a node."""

import concurrent.futures

import pytest

from support.clients.access import at, new_key
from support.clients.admin import call


@pytest.mark.ci
def test_no_zone_is_given_up_without_consent(lab):
    """Regression: only a lower profile needed consent, so an S3 credential could drain the only node of a zone."""
    first, second, third, fourth, fifth = [lab.add(zone=zone, drives=0) for zone in "aabcc"]
    lab.settle()
    first.does("profile", "2+1", "--yes")
    admin = new_key(first, "--admin")

    # Either drain is harmless by itself.
    with concurrent.futures.ThreadPoolExecutor(2) as pool:
        reports = list(pool.map(lambda node: call(at(node, admin), "drain", node=node.name)[1], (fourth, fifth)))
    refused, drained = sorted(reports, key=lambda report: report["applied"])
    assert drained["applied"] and not refused["applied"] and "zones 1 -> 0 (REDUCED)" in refused["facts"][0], reports

    for command in (["drain", refused["name"]], ["remove", third.name, "--force"], ["profile", "3+1"]):
        said = first.refuses(*command)
        assert "zones 1 -> 0 (REDUCED)" in said and "--yes" in said, said

    # With the drained node back, there are five nodes in the zones a a a b c, and the profile becomes 3+2.
    first.does("profile", "auto")
    first.does("tune", "--node", drained["name"], "--zone", "a", "--yes")
    assert call(admin, "undrain", node=drained["name"])[1]["applied"] is False
    assert "zones 1 -> 0 (REDUCED)" in first.refuses("undrain", drained["name"])
    assert second.status()["data"]["profile"] == "2+1"
    first.does("undrain", drained["name"], "--yes")
    second.shows(lambda status: status["data"]["profile"] == "3+2")


def test_a_forced_removal_asks_before_it_gives_up_shards(lab):
    """Regression: it asked only if objects were lost, and left others without any redundancy until their repair."""
    first, _, third = lab.cluster(3)
    first.fill("k", 20, 200 << 10)
    lab.healed()
    code, said = first.run_command("remove", "--node", third.name, "--drive", "1", "--force")
    assert code != 0 and "lose a shard" in said and "--yes" in said, said
    assert first.status()["data"]["tolerates"]["nodes"] == 1
