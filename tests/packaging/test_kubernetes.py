"""Runs the chart on a real Kubernetes, while an application uses its Service. tests/README.md says how to get one.

The tests wait only for what Kubernetes waits for. They never ask `can-stop` themselves.
"""

import re
import shlex

import pytest

from support.clients.application import Application
from support.docker import build_image, poll, require_docker
from support.kubernetes import Kubernetes, Release
from support.nodes.lab import flaws

pytestmark = pytest.mark.serial
ZONE = "topology.kubernetes.io/zone"


@pytest.fixture(scope="module")
def install():
    """Returns a function that installs the chart with the given values, and waits until its pods are ready."""
    cluster = Kubernetes()
    require_docker()
    image = build_image()
    cluster.load_image(image)

    def install(**values):
        release = Release(cluster, image, **values)
        release.wait_rolled_out()
        wait_until_whole(release)
        return release

    return install


def wait_until_whole(release):
    """Waits until the pods are the only members, and every object has all of its shards."""

    def is_whole():
        status = release.status("hamster-0")
        members = {member["name"]: member["reachable"] for member in status["members"]}
        return members == dict.fromkeys(release.pods(), True) and not flaws(status)

    poll(is_whole, "the cluster to have full redundancy")


def pod_ids(release):
    return {pod["metadata"]["uid"] for pod in release.pods().values()}


def machine_of(release, pod):
    return release.pods()[pod]["spec"]["nodeName"]


def replace_first_volume(release):
    """Replaces the volume of hamster-0 as the guide says, and returns while its repair is unfinished."""
    # At this rate, the repair of a few objects takes as long as that of a large volume.
    release.hamster("hamster-1", "tune", "--repair-rate", "32KiB")
    # Kubernetes keeps a claim until its pod is gone.
    release.kubectl("delete", "persistentvolumeclaim", "data-hamster-0", "--wait=false")
    release.kubectl("delete", "pod", "hamster-0")

    lost = poll(lambda: re.search(r"--replaces ([0-9a-f-]+)", release.log("hamster-0")), "the lost id")[1]
    release.upgrade(env={"HAMSTER_REPLACES": lost})
    release.kubectl("delete", "pod", "hamster-0")

    def has_joined():
        members = release.status("hamster-1")["members"]
        return any(member["name"] == "hamster-0" and member["reachable"] for member in members)

    poll(has_joined, "the new node to join")


def wait_until_it_delays_its_stop(release, pod):
    poll(lambda: "delays the stop of" in release.log(pod), f"{pod} to log why it does not stop")


def test_a_rolling_update_refuses_no_connection(install):
    release = install()
    old_pods = pod_ids(release)

    with Application(release.endpoint) as application:
        release.upgrade(env={"HAMSTER_LOG_FILTER": "info"})
        release.wait_rolled_out()

    assert pod_ids(release).isdisjoint(old_pods)
    assert "EndpointConnectionError" not in application.retried


def test_each_machine_is_drained_in_turn(install):
    release = install()
    old_pods = pod_ids(release)

    with Application(release.endpoint):
        # Each drain begins before the previous pod is back, so only the disruption budget keeps them apart.
        for machine in release.cluster.machines:
            drained = release.drain(machine)
            assert drained.returncode == 0, drained.stderr
            release.kubectl("uncordon", machine)
        release.wait_rolled_out()

    assert pod_ids(release).isdisjoint(old_pods)


def test_a_drain_waits_until_a_lost_volume_is_rebuilt(install):
    release = install()

    with Application(release.endpoint) as application:
        replace_first_volume(release)
        machine = machine_of(release, "hamster-2")
        early = release.drain(machine, seconds=60)
        application.check_objects()
        assert early.returncode != 0, "a pod was evicted during the repair"
        assert flaws(release.status("hamster-1")), "the repair has ended too early for this test"

        release.hamster("hamster-1", "tune", "--repair-rate", "default")
        late = release.drain(machine)
        assert late.returncode == 0, late.stderr
        application.check_objects()

        release.kubectl("uncordon", machine)
        release.wait_rolled_out()
    wait_until_whole(release)


def test_an_update_waits_until_a_lost_volume_is_rebuilt(install):
    """Kubernetes deletes the last pod although the first is not ready, so only that pod itself can wait."""
    release = install()

    with Application(release.endpoint) as application:
        replace_first_volume(release)
        old_pods = pod_ids(release)
        release.upgrade(env={"HAMSTER_LOG_FILTER": "info"})
        wait_until_it_delays_its_stop(release, "hamster-2")
        application.check_objects()
        assert pod_ids(release) == old_pods

        release.hamster("hamster-1", "tune", "--repair-rate", "default")
        release.wait_rolled_out()

    assert pod_ids(release).isdisjoint(old_pods)


def test_an_operator_can_end_the_wait_of_a_deleted_pod(install):
    release = install()
    drained = release.drain(machine_of(release, "hamster-0"))
    assert drained.returncode == 0, drained.stderr
    deleted = release.pods()["hamster-2"]["metadata"]["uid"]
    release.kubectl("delete", "pod", "hamster-2", "--wait=false")
    wait_until_it_delays_its_stop(release, "hamster-2")

    release.end_wait("hamster-2")
    poll(lambda: deleted not in pod_ids(release), "the pod to end")


def test_pods_that_are_deleted_together_stop_one_after_the_other(install):
    release = install()
    old_pods = pod_ids(release)

    with Application(release.endpoint):
        release.kubectl("delete", "pod", "hamster-0", "hamster-1", "--wait=false")
        poll(lambda: len(pod_ids(release) - old_pods) == 2, "two new pods")
        release.wait_rolled_out()


def test_four_pods_become_three_and_four_again(install):
    release = install(replicas=4)

    with Application(release.endpoint) as application:
        release.hamster("hamster-0", "drain", "hamster-3", "--yes")
        release.hamster("hamster-0", "remove", "hamster-3", "--yes")
        release.upgrade(replicas=3)
        release.wait_rolled_out()
        wait_until_whole(release)
        application.check_objects()

        # The fourth pod finds the volume of the node that was removed.
        release.upgrade(replicas=4)
        advice = poll(
            lambda: re.search(r"`kubectl (delete [^`]*data-hamster-3[^`]*)`", release.log("hamster-3")),
            "the fourth pod to name the claim to delete",
        )
        release.kubectl(*shlex.split(advice[1]))
        release.wait_rolled_out()
        wait_until_whole(release)

    assert len(release.status("hamster-0")["members"]) == 4


def test_the_pods_run_as_any_user(install):
    # OpenShift chooses ids like these, which the image does not know.
    user, group, volume_group = 1000650000, 1000650001, 1000650002
    release = install(podSecurityContext={"runAsUser": user, "runAsGroup": group, "fsGroup": volume_group})
    assert release.kubectl("exec", "hamster-0", "--", "id", "--user") == str(user)
    assert release.kubectl("exec", "hamster-0", "--", "id", "--groups").split() == [str(group), str(volume_group)]

    # The second mount of a volume must leave the key files closed to the group.
    old_pods = pod_ids(release)
    with Application(release.endpoint):
        release.kubectl("delete", "pod", "hamster-0")
        poll(lambda: pod_ids(release) - old_pods, "a new pod")
        release.wait_rolled_out()


def test_pods_without_the_hook_are_not_restarted_by_an_upgrade(install):
    """Regression: the first upgrade from the chart 0.4 stopped two pods while the third had lost its volume."""
    release = install()
    without_hook = '[{"op": "remove", "path": "/spec/template/spec/containers/0/lifecycle"}]'
    # Under Helm's name, so that the upgrade may overwrite the change.
    release.kubectl("patch", "statefulset/hamster", "--type=json", "--field-manager=helm", f"--patch={without_hook}")
    release.wait_rolled_out()

    release.upgrade(env={"HAMSTER_LOG_FILTER": "info"})
    assert release.get("statefulset/hamster")["spec"]["updateStrategy"] == {"type": "OnDelete"}


def test_a_change_of_the_volumes_group_does_not_stop_a_node(install):
    """Regression: Kubernetes opened the key files to the group, and the pod crashed even after a rollback."""
    release = install(drives={"count": 1, "size": "2Gi"})

    with Application(release.endpoint):
        release.upgrade(podSecurityContext={"fsGroup": 1234})
        release.wait_rolled_out()


def test_a_pod_that_has_only_its_drive_left_is_readmitted_as_the_guide_says(install):
    release = install(drives={"count": 1, "size": "2Gi"})
    members = {member["node_id"] for member in release.status("hamster-0")["members"]}

    with Application(release.endpoint):
        release.kubectl("delete", "persistentvolumeclaim", "data-hamster-1", "--wait=false")
        release.kubectl("delete", "pod", "hamster-1")
        advice = poll(lambda: re.search(r"`hamster (join --readmit .*) TOKEN`", release.log("hamster-1")), "the advice")

        release.upgrade(stoppedPods=["hamster-1"])
        release.kubectl("delete", "pod", "hamster-1")
        poll(lambda: "runs no node" in release.log("hamster-1"), "the pod without its node")
        token = release.hamster("hamster-0", "token").split()[-1]
        release.hamster("hamster-1", *shlex.split(advice[1]), token)

        release.upgrade(stoppedPods=[])
        release.kubectl("delete", "pod", "hamster-1")
        release.wait_rolled_out()
        wait_until_whole(release)

    assert {member["node_id"] for member in release.status("hamster-0")["members"]} == members


def test_each_node_has_the_zone_of_its_machine_and_uninstalling_waits_for_nothing(install):
    release = install(zones={"enabled": True})
    machines = release.cluster.machines
    zones = {pod: machines[machine_of(release, pod)]["metadata"]["labels"][ZONE] for pod in release.pods()}
    assert {member["name"]: member["zone"] for member in release.status("hamster-0")["members"]} == zones

    # Pods that waited for each other would take an hour.
    release.uninstall()
    poll(lambda: not release.pods(), "the pods to end")
