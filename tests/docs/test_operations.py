"""Follows the guides for operators on machines that run systemd, with the Debian package, disks and a network.

The guides build on each other, so the fixtures follow the first four, and the tests share the cluster that they leave.
Each test leaves it healthy, with three nodes of two drives. Run this file in one process."""

import contextlib
import json
import re
import shutil

import pytest

from support.book import Page
from support.faults.network import own_network
from support.nodes.lab import until
from support.nodes.machine import TOOLS
from support.nodes.server import binary
from support.tools import require

from servers import NODES, Servers, assert_shown, gather_packages, squeeze
from through_proxy import check_proxy

# servers.py makes this module importable.
from support.programs import PACKAGING, attempt, run  # isort: skip

AWS = "aws --profile hamster "
FULL_TOLERANCE = "tolerates the loss of 2 drives, 1 node, 1 host"

# The first test also waits for the installation of seven machines.
pytestmark = pytest.mark.timeout(3600)


@pytest.fixture(autouse=True)
def cleanup_after_test():
    """Overrides the cleanup after each test, because later tests use the machines and disks that earlier ones add."""


@pytest.fixture(scope="module")
def packages():
    require(*TOOLS, "apt-get", "dpkg-deb", "readelf", "losetup", "ip", "ssh", "jq", "openssl", "aws", root=True)
    if attempt("getent", "passwd", "hamster").returncode == 0:
        pytest.skip("Hamster is installed on this machine")
    return gather_packages()


@contextlib.contextmanager
def separate_servers(packages):
    with own_network(), contextlib.closing(Servers(packages)) as servers:
        yield servers


def install_steps(servers, names, *headings):
    """Follows steps of how-to/install.md, as other pages tell the reader to."""
    for heading in headings:
        for block in Page("how-to/install.md").blocks(heading):
            servers.run(block, on=names)


def prepare_machines(servers, *names):
    servers.boot(*names)
    install_steps(servers, names, "1. Install the package", "2. Prepare the disks")


def run_section(servers, page, heading, **settings):
    return "".join(servers.run(block, **settings) for block in page.blocks(heading))


def repeat(machine, block):
    """Repeats a block until it succeeds, as its page says to, and returns what it printed."""

    def succeeded():
        done = machine.attempt(block.text)
        print(done.stdout, done.stderr)
        return done if done.returncode == 0 else None

    return until(succeeded, 120, f"the block at line {block.line} to succeed").stdout


def wait_all_ready(servers):
    """Waits until node-1 sees every node ready, which `can-stop` checks."""
    for name in NODES:
        servers[name].wait_ready()
    until(lambda: servers["node-1"].succeeds("hamster can-stop"), 180, "all nodes to be up")


def assert_objects_intact(servers):
    client = servers["workstation"]
    client.run(AWS + "s3 cp s3://trial/large.bin - | cmp - large.bin")
    assert client.run(AWS + "s3 cp s3://trial/hello.txt -") == "Hello, Hamster"


def install_and_uninstall_other_machines(servers, page):
    """Runs the parts of how-to/install.md that node-1 does not need."""
    servers.boot("node-4")
    machine = servers["node-4"]
    run_section(servers, page, "1. Install the package", on=["node-4"])
    run_section(servers, page, "Uninstall", on=["node-4"])
    machine.run("test ! -e /usr/bin/hamster; test ! -e /etc/hamster/flags; test -d /var/lib/hamster; id hamster")
    servers.destroy("node-4")

    # Without disks and without --listen, as the page allows for a trial.
    servers.boot("node-4")
    machine = servers["node-4"]
    shutil.move(
        run(PACKAGING / "build-archive", "--binary", binary(), "--out", servers.packages), machine.path("/root")
    )
    run_section(servers, page, "Install from the archive", on=["node-4"])
    run_section(servers, page, "3. Create the root credentials", on=["node-4"])
    machine.run(page.blocks("4. Start the node")[0].text.replace(" --listen 192.0.2.1:7946", ""))
    machine.wait_ready()
    assert "Hello, Hamster" in run_section(servers, page, "5. Store an object", on=["node-4"])
    servers.destroy("node-4")


@pytest.fixture(scope="module")
def one_server(packages):
    with separate_servers(packages) as servers:
        with Page("how-to/install.md") as page:
            install_and_uninstall_other_machines(servers, page)
            servers.boot("node-1")
            for heading in ("1. Install the package", "2. Prepare the disks", "3. Create the root credentials"):
                run_section(servers, page, heading, on=["node-1"])
            start, status = page.blocks("4. Start the node")
            servers.run(start, on=["node-1"])
            servers.wait_healthy(["node-1"])
            assert_shown(
                page, servers.run(status, on=["node-1"]), "health OK", "this is a single node", "2 /mnt/disk2 active"
            )
            assert_shown(page, run_section(servers, page, "5. Store an object", on=["node-1"]), "Hello, Hamster")
            run_section(servers, page, "Change a setting", on=["node-1"])
            servers.wait_healthy(["node-1"])
        yield servers


def form_without_tokens(packages, page):
    with separate_servers(packages) as servers:
        prepare_machines(servers, *NODES)
        install_steps(servers, ["node-1"], "3. Create the root credentials")
        settings, start = page.blocks("Form a cluster without tokens")
        servers.run(settings)
        run_section(servers, page, "2. Prepare the other machines")
        servers.run(start)
        servers.wait_healthy()


@pytest.fixture(scope="module")
def cluster(one_server, packages):
    servers = one_server
    with Page("how-to/install-cluster.md") as page:
        form_without_tokens(packages, page)
        prepare_machines(servers, "node-2", "node-3")
        run_section(servers, page, "2. Prepare the other machines")
        assert_shown(page, run_section(servers, page, "3. Join the nodes"), "(node-2), number 2")
        servers.wait_healthy()
        assert_shown(page, run_section(servers, page, "4. Check the cluster"), FULL_TOLERANCE, "profile 4+2")
        run_section(servers, page, "Survive the loss of a rack")
        until(lambda: "or 1 zone" in servers["node-1"].run("hamster status"), 120, "the zones to count")
    return servers


@pytest.fixture(scope="module")
def https(cluster):
    servers = cluster
    servers.boot("workstation")
    with Page("how-to/tls.md") as page:
        for heading in ("1. Get a certificate", "2. Install the certificate", "3. Turn on HTTPS"):
            run_section(servers, page, heading)
        servers.wait_healthy()
        assert not servers["workstation"].succeeds("curl https://node-1:9000")
        assert_shown(page, run_section(servers, page, "4. Connect a client"), "Hello, Hamster", "ready")

        servers.run(page.blocks("1. Get a certificate")[1])
        run_section(servers, page, "2. Install the certificate")
        renewed = servers["node-1"].run("cat certificates/s3.pem")
        for address in ("node-1:9000", "node-3:9000", "node-3:9001"):
            until(lambda: renewed in servers["workstation"].attempt(f"openssl s_client -connect {address}").stdout, 60)
    return servers


@pytest.fixture(scope="module")
def site(https):
    """The cluster behind nginx, after Caddy has had its turn."""
    servers = https
    files = {"Caddy": ("caddyfile", "/etc/caddy/Caddyfile"), "nginx": ("nginx", "/etc/nginx/conf.d/hamster.conf")}
    with Page("how-to/proxy.md") as page:
        run_section(servers, page, "1. Tell the nodes about the proxy")
        servers.wait_healthy()
        for name, (language, path) in files.items():
            if "proxy" in servers.machines:
                servers.destroy("proxy")
            servers.boot("proxy")
            run_section(servers, page, "2. Copy the certificates")
            install, load = page.blocks(name)
            servers.run(install)
            servers["proxy"].path(path).write_text(page.blocks(name, language)[0].text)
            servers.run(load)
            until(
                lambda: servers["workstation"].succeeds("curl --insecure --connect-to ::proxy: https://s3.example.com"),
                60,
            )
            assert_shown(page, run_section(servers, page, "4. Send clients to the proxy"), "the same")
            check_proxy(servers, name)
            assert_shown(page, run_section(servers, page, "5. Try it with a node down"), "the same")
            servers.wait_healthy()
    return servers


def test_a_newcomer_installs_three_nodes_behind_a_proxy_with_tls(site):
    assert_objects_intact(site)


def test_the_checklist_finds_the_new_cluster_sound(site):
    with Page("how-to/production-checklist.md") as page:
        wait_all_ready(site)
        printed = run_section(site, page, "Ask the cluster", on=["node-1"])
        assert_shown(
            page, printed, "health OK", FULL_TOLERANCE, "on glommio", "YES: node-1", "the scrub found no damage"
        )


def test_prometheus_scrapes_all_nodes_and_notices_one_that_is_down(site):
    site.boot("monitor")
    monitor = site["monitor"]

    def query(expression):
        return monitor.attempt(f"promtool query instant http://localhost:9090 '{expression}'").stdout

    with Page("how-to/monitoring.md") as page:
        run_section(site, page, "1. Open the metrics port")
        install, load = page.blocks("2. Set up Prometheus")
        site.run(install)
        monitor.path("/etc/prometheus/prometheus.yml").write_text(page.blocks("2. Set up Prometheus", "yaml")[0].text)
        site.run(load)
        site.wait_healthy()
        until(lambda: query("hamster_ready").count("=> 1 ") == 3, 180, "three ready nodes")
        assert_shown(
            page, run_section(site, page, "3. Check that it works"), '{instance="192.0.2.3:9002", job="hamster"} => 1'
        )
        run_section(site, page, "4. Make the runbooks reachable")
        assert 'id="hamsterdown"' in monitor.run("curl --silent http://localhost:9090/consoles/hamster.html")
        site.wait_healthy()
        assert re.search("^(busiest|bucket) ", run_section(site, page, "Find the busiest buckets and keys"), re.M)
        assert run_section(site, page, "Monitor without Prometheus").split() == ["ready", "OK"]
    site["node-1"].run("jq .panels /usr/share/doc/hamster/packaging/grafana-dashboard.json")
    site["node-3"].run("systemctl stop hamster")
    until(lambda: "192.0.2.3:9002" in query('ALERTS{alertname="HamsterDown",node_name="node-3"}'), 180, "the alert")
    site["node-3"].run("systemctl start hamster")
    site.destroy("monitor")
    site.wait_healthy()


def test_drives_are_replaced_added_and_removed(site):
    with Page("how-to/drives.md") as page:
        site["node-2"].break_disk("/dev/sdc")
        until(lambda: "failing or read-only" in site.checks() and "degraded" in site.checks(), 120, "the drive to fail")
        assert_shown(
            page, run_section(site, page, "1. Find the drive"), "drive 2 of node-2 (/mnt/disk2", "1 drive, 0 nodes"
        )
        assert_objects_intact(site)
        assert_shown(page, run_section(site, page, "2. Unmount the old disk"), "node-2 2 /mnt/disk2 missing")
        site["node-2"].insert_disk("/dev/sdc")
        run_section(site, page, "3. Mount the new disk")
        replace, status = page.blocks("4. Tell Hamster")
        assert_shown(page, repeat(site["node-2"], replace), "/mnt/disk2 is drive 3")
        site.wait_healthy()
        assert_shown(page, site.run(status), "health OK", FULL_TOLERANCE)

        # The rehearsal: a healthy disk is unmounted, and takes its own place.
        run_section(site, page, "2. Unmount the old disk", on=["node-3"])
        repeat(site["node-3"], page.blocks("3. Mount the new disk")[0])
        repeat(site["node-3"], replace)
        site.wait_healthy()

        node = site["node-1"]
        node.insert_disk("/dev/sdd")
        node.insert_disk("/dev/sde")
        (add,) = page.blocks("Add a drive")
        assert_shown(page, site.run(add), "/mnt/disk3 is drive 3; shards move to it in the background")
        site.wait_healthy()
        node.run(add.text.partition("hamster drive add")[0].replace("disk3", "disk4").replace("sdd", "sde"))
        run_section(site, page, "Replace a drive that still works")
        until(lambda: "/mnt/disk3" not in node.run("hamster drive list"), 180, "the old drive to go")
        assert_shown(
            page, run_section(site, page, "Remove a drive"), "drive 4 of node-1 is drained", "of node-1 was removed"
        )
    for path in ("/mnt/disk3", "/mnt/disk4"):
        until(lambda: node.succeeds(f"umount {path}"), 60, f"{path} to be closed")
    site.wait_healthy()
    assert_objects_intact(site)


def add_node_3(servers):
    """Prepares a new machine in the place of node-3, and returns the command that adds it as how-to/nodes.md adds
    node-4."""
    prepare_machines(servers, "node-3")
    copy, join = Page("how-to/nodes.md").blocks("Add a node")
    servers.run(copy, on=["node-3"])
    return join.text.replace("192.0.2.4", "192.0.2.3").replace("rack-4", "rack-3")


def test_nodes_are_restarted_added_removed_and_replaced(site):
    with Page("how-to/nodes.md") as page:
        assert_shown(page, run_section(site, page, "Restart the nodes"), "YES: node-1 can be stopped safely")
        prepare_machines(site, "node-4")
        run_section(site, page, "Add a node")
        site.wait_healthy([*NODES, "node-4"])
        assert "node-4 node-4 rack-4 learner active" in squeeze(site["node-1"].run("hamster status"))
        drain, undrain, remove = page.blocks("Remove a node")
        assert_shown(page, site.run(drain), "node-4 is drained: remove it with")
        site.run(undrain)
        site.wait_healthy([*NODES, "node-4"])
        site.run(drain)
        assert_shown(page, site.run(remove), "node-4 was removed: its process exits")
        until(
            lambda: site["node-4"].service("ActiveState") in ("inactive", "failed"),
            120,
            "the removed node to stay down",
        )
        site.destroy("node-4")
        site.wait_healthy()

        site.destroy("node-3")
        add_node_3(site)
        run_section(site, page, "Replace a dead node")
    site.wait_healthy()
    assert_objects_intact(site)


def test_the_profile_and_the_rates_change_and_return(site):
    with Page("how-to/redundancy.md") as page:
        show, pin, unpin = page.blocks("Tolerate more failed drives")
        assert_shown(page, site.run(show, on=["node-1"]), "profile 4+2 (auto)")
        assert_shown(page, site.run(pin, on=["node-1"]), "drives 2 -> 3, nodes 1", "profile 3+3 (pinned)")
        until(lambda: "loss of 3 drives" in site["node-1"].run("hamster status"), 300, "the objects to be re-encoded")
        assert_shown(page, site.run(unpin, on=["node-1"], typed="y\n"), "Lower the profile to 4+2? [y/N]")
        optimize, insist = page.blocks("Re-encode existing objects")
        assert_shown(
            page, site.run(optimize, on=["node-1"], code=1), "would tolerate fewer failures with the profile 4+2"
        )
        assert_shown(page, site.run(insist, on=["node-1"]), "all objects have the cluster's profile")
        site.wait_healthy()
        printed = run_section(site, page, "Check all data now", on=["node-1"])
        assert_shown(page, printed, "the scrub found no damage")
        assert "scrub-interval 30d" in printed
        assert "repair-rate 400.0 MiB/s" in run_section(site, page, "Change the speed of repair", on=["node-1"])
        assert "out-delay 2h" in run_section(site, page, "Delay repair during maintenance", on=["node-1"])
        printed = run_section(site, page, "Return to the defaults", on=["node-1"])
        assert_shown(page, printed, "scrub-rate 200.0 MiB/s scrub-interval 14d out-delay 10m")
    assert_objects_intact(site)


def test_objects_are_encrypted_and_outlive_the_first_master_key(site):
    with Page("how-to/encryption.md") as page:
        run_section(site, page, "1. Create the master key")
        first_key = site["node-1"].run("cat /etc/hamster/master-key")
        run_section(site, page, "2. Give the key to the nodes")
        wait_all_ready(site)
        assert "encryption_off" in site.checks()
        assert_shown(page, run_section(site, page, "3. Turn on encryption"), '"AES256"')
        assert "AES256" in run_section(site, page, "Encrypt an existing object")
        create, copy, restart, rotate, finish = page.blocks("Change the master key")
        for block in (create, copy, restart):
            site.run(block)
        wait_all_ready(site)
        site.run(rotate)
        site.run(finish)
    site.wait_healthy()
    assert site["node-2"].run("cat '/etc/hamster/master-key.~1~'") == first_key
    assert site["workstation"].run(AWS + "s3 cp s3://trial/secret.txt -") == "Top secret"
    assert_objects_intact(site)


def test_the_root_credentials_and_the_ca_change_while_keys_keep_working(site):
    client = site["workstation"]
    key = json.loads(site["node-1"].run("hamster key create reader --read trial --json"))
    as_key = (
        f"AWS_PROFILE=hamster AWS_ACCESS_KEY_ID={key['access_key_id']} "
        f"AWS_SECRET_ACCESS_KEY={key['secret_access_key']} "
    )
    old_url = client.run(AWS + "s3 presign s3://trial/hello.txt")
    with Page("how-to/credentials.md") as page:
        run_section(site, page, "1. Keep the old credentials")
        run_section(site, page, "2. Create new ones")
        restart, status = page.blocks("3. Restart the nodes with both")
        site.run(restart)
        wait_all_ready(site)
        until(lambda: "differ" not in site.checks(), 120, "the cluster to adopt the credentials")
        assert_shown(page, site.run(status), "health WARN", "the previous root credential is still accepted")
        client.run(f"curl --fail '{old_url}'")
        run_section(site, page, "4. Update the clients")
        run_section(site, page, "5. Drop the old credentials")
        site.wait_healthy()
        assert_shown(page, run_section(site, page, "Replace the cluster's CA"), "the CA was replaced")
    assert "InvalidAccessKeyId" in client.run(f"curl --silent '{old_url}'")
    assert client.run(as_key + "aws s3 cp s3://trial/hello.txt -") == "Hello, Hamster"
    assert_objects_intact(site)


def test_the_package_is_upgraded_and_rolled_back_and_keeps_the_settings(site):
    """Both packages hold the binary under test. They differ in their version and in the file of settings that they
    bring."""
    tree = site.packages / "tree"
    run("dpkg-deb", "--raw-extract", next(site.packages.glob("hamster_*.deb")), tree)
    (site.packages / "versions").mkdir()
    for version in ("0.4.0", "0.5.0"):
        run("sed", "-i", f"s/^Version: .*/Version: {version}+test/", tree / "DEBIAN/control")
        (tree / "etc/hamster/flags").write_text(f"# {version}\n")
        run("dpkg-deb", "-Znone", "--build", tree, site.packages / "versions" / f"hamster_{version}_test.deb")
    for name in NODES:
        site[name].run(
            "rm hamster_*.deb; ln -s /packages/versions/* .; dpkg --force-confold --install hamster_0.4.0_test.deb"
        )
    settings = site["node-2"].run("cat /etc/hamster/flags")

    with Page("how-to/upgrade.md") as page:
        assert_shown(page, run_section(site, page, "1. Prepare"), "health OK")
        for heading, version in (("2. Upgrade the nodes", "0.5.0"), ("Roll back", "0.4.0")):
            pid = site["node-2"].service("MainPID")
            run_section(site, page, heading)
            site.wait_healthy()
            assert site["node-2"].service("MainPID") != pid
            assert site["node-2"].run("dpkg-query --show hamster").split() == ["hamster", f"{version}+test"]
            assert site["node-2"].run("cat /etc/hamster/flags") == settings
            assert_shown(page, run_section(site, page, "3. Check the result"), "health OK", "node-1, hamster")
    assert_objects_intact(site)


def test_a_backup_is_taken_and_tested_beside_the_running_node(site):
    with Page("how-to/backups.md") as page:
        assert_shown(page, run_section(site, page, "Take a backup", on=["node-1"]), "the metadata of 1 bucket")
        run_section(site, page, "Save the secrets too", on=["node-1"])
        assert "hamster/secret-access-key" in site["node-1"].run("tar -tf hamster-secrets.tar")
        assert_shown(page, run_section(site, page, "Test a backup", on=["node-1"]), "recovered 1 bucket")
    site.wait_healthy()
    assert_objects_intact(site)


def test_the_commands_for_troubleshooting_name_the_cause(site):
    node = site["node-3"]
    with Page("how-to/troubleshooting.md") as page:
        node.run("chmod 600 /etc/hamster/s3.key; systemctl restart hamster")
        until(lambda: node.service("ActiveState") == "failed", 120, "the node to refuse")
        until(lambda: "node-3 has been down for" in site.checks(), 60)
        assert_shown(page, run_section(site, page, "Ask the cluster", on=["node-1"]), "node-3 has been down for")
        log, ready = page.blocks("Read the log")
        assert_shown(page, site.run(log, on=["node-3"]), "/etc/hamster/s3.key")
        site["node-2"].run("systemctl stop hamster")
        until(lambda: "a quorum" in site["node-1"].run(ready.text), 60, "the quorum to be lost")
        assert_shown(page, site.run(ready, on=["node-1"]), "waits for: a quorum")
    node.run("chmod 640 /etc/hamster/s3.key; systemctl start hamster")
    site["node-2"].run("systemctl start hamster")
    site.wait_healthy()


def lose_data_directory(machine):
    machine.run("systemctl stop hamster; find /var/lib/hamster -mindepth 1 -delete")


def wait_undamaged(servers, page):
    (damaged,) = page.blocks("4. Bring back every node that has data")
    until(
        lambda: servers["node-1"].run(damaged.text).startswith("no object"), 120, "the drives to be back and verified"
    )
    assert_shown(page, servers.run(damaged), "no object is unavailable or lost")


def with_master_key(site, block):
    """Adds the master key to the commands that name drives, as the page says to if the cluster encrypts objects."""
    if site["node-1"].attempt("test -e /etc/hamster/master-key").returncode != 0:
        return block.text
    last_drive = "--drive /mnt/disk2"
    return block.text.replace(last_drive, f"{last_drive} --master-key-file /etc/hamster/master-key")


def test_the_cluster_recovers_from_a_lost_quorum_and_from_its_drives(site):
    with Page("how-to/disasters.md") as page:
        site.destroy("node-3")
        lose_data_directory(site["node-2"])
        site["node-2"].run("rm /etc/hamster/*")
        until(lambda: "no_quorum" in site.checks(), 120, "the quorum to be lost")
        assert_shown(page, run_section(site, page, "1. Try to bring the voters back"), "health ERROR", "has no quorum")
        printed = run_section(site, page, "2. Choose the survivor", code=2)
        assert_shown(page, printed, "This makes node-1 the only voter", "Choose the survivor", "nothing was changed")
        assert_shown(page, run_section(site, page, "3. Recover that node"), "recovered 1 bucket")
        site["node-1"].wait_ready()
        copy_secrets, readmit = page.blocks("If the data directory is lost")
        site.run(copy_secrets)
        site["node-2"].run(with_master_key(site, readmit))
        site["node-2"].wait_ready()
        wait_undamaged(site, page)
        printed = run_section(site, page, "5. Remove the lost nodes", typed="y\n")
        assert_shown(page, printed, "no object is lost", "Remove node-3?")
        assert_shown(page, run_section(site, page, "6. Confirm the recovery", typed="y\n"), "the recovery is confirmed")
        assert_objects_intact(site)
        join = add_node_3(site)
        site["node-3"].run(join)
        site.wait_healthy()
        assert FULL_TOLERANCE in site["node-1"].run("hamster status")

        run_section(site, page, "If the data directory still exists")
        site.wait_healthy()
        site["node-2"].run("test -d /var/lib/hamster/replaced/raft")

        # The node that stops last has the longest log.
        for name in reversed(NODES):
            lose_data_directory(site[name])
        [recover] = page.blocks("Recover from the drives")
        site["node-1"].run(with_master_key(site, recover))
        site["node-1"].wait_ready()
        site["node-2"].run(with_master_key(site, readmit))
        site["node-2"].wait_ready()
        site["node-3"].run(with_master_key(site, readmit).replace("192.0.2.2", "192.0.2.3"))
        site["node-3"].wait_ready()
        wait_undamaged(site, page)
        run_section(site, page, "6. Confirm the recovery", typed="y\n")
    site.wait_healthy()
    assert_objects_intact(site)
