"""`recover --confirm` says how much it will delete, and asks."""

from support.nodes.lab import MIB, until


def test_the_shards_of_all_nodes_are_counted_and_kept_until_the_operator_agrees(lab):
    first, second, third = nodes = lab.cluster(3)
    objects = first.fill("kept", 3, MIB)
    lab.healed()
    backup = first.data_dir.with_name("backup")
    first.does("backup", backup)
    first.fill("later", 4, MIB)
    lab.healed()
    for node in nodes:
        node.kill()
    first.does("recover", "--force", "--from", backup, "--discard-log")
    first.start()
    second.readmit(first, "--force")
    assert f"may delete more on {third.name}" in first.refuses("recover", "--confirm")
    third.readmit(first, "--force")
    lab.settle()
    lab.healed()
    # The profile is 4+2.
    amount = "deletes 24 shards (6.0 MiB)"
    question = second.refuses("recover", "--confirm")
    assert amount in question and "--yes" in question and "more" not in question, question
    assert "recovery_unconfirmed" in first.checks()
    assert amount in second.does("recover", "--confirm", "--yes")
    until(lambda: sum(node.metric("hamster_orphans_deleted_total") for node in nodes) == 24)
    first.check(objects)


def test_a_recovery_that_has_lost_nothing_is_confirmed_without_a_question(lab):
    node = lab.add()
    node.fill("k", 3, 5000)
    node.stop()
    node.does("recover", "--force")
    node.start()
    lab.healed()
    assert "the recovery is confirmed" in node.does("recover", "--confirm")
