"""An operator who starts and stops one node, and runs the commands that Hamster names. Everything is printed."""

import json
import re
import time

from support.mistakes.ledger import listing
from support.nodes.lab import until

# The exit code of a node that will not start on these disks.
REFUSED = 3
# A command may also exit with 1 if it is refused, and with 2 if it lacks a flag.
ORDERLY_EXITS = (0, 1, 2, REFUSED)
# Advice that has not helped after this many rounds goes in circles.
ROUNDS_MAX = 4
WAIT_SECONDS = 60
# The operator asks for the status of a member that does not serve after this long.
PATIENCE_SECONDS = 10


class Operator:
    """`peer` is another member of the node's cluster, if it has any."""

    def __init__(self, node, peer):
        self.node, self.peer = node, peer
        # A member exits with 1 if it is already running when its peers tell it that it is stale.
        self.refusal_codes = (1, REFUSED) if peer else (REFUSED,)
        # Whether a refusal or a command has said that there is another timeline.
        self.knows_of_timelines = False

    def try_start(self):
        """Starts the node. Returns None if it serves. Otherwise stops it, and returns its advice."""
        self.node.spawn()
        began = time.monotonic()
        while self.node.alive():
            if listing(self.node):
                return None
            waited_seconds = time.monotonic() - began
            if self.peer and waited_seconds > PATIENCE_SECONDS and (advice := self.advice_to_readmit()):
                print(f"  the node does not serve, and status says: {advice}")
                self.stop()
                return advice
            assert waited_seconds < WAIT_SECONDS, "the node neither serves nor says what to do"
            time.sleep(0.1)
        return self.refusal()

    def advice_to_readmit(self):
        """A member that its peers turn away keeps running, so its advice is in its status."""
        status = self.status()
        return status and next((text for text in check_texts(status) if "`hamster join --readmit" in text), None)

    def refusal(self):
        """Returns the last words of a node that has exited by itself."""
        line = self.node.log_tail(1)
        print(f"  the node exits with {self.node.process.returncode}: {line}")
        assert self.node.process.returncode in self.refusal_codes, f"the node has failed: {line}"
        self.knows_of_timelines |= "two timelines" in line
        return line

    def stop(self):
        if self.node.alive():
            # A node that is about to refuse may do so now.
            assert self.node.stop() in (0, *self.refusal_codes), f"the node has failed: {self.node.log_tail(1)}"

    def recover(self, *flags, unnamed=()):
        return self.run("recover", flags, unnamed)

    def readmit(self, *flags, unnamed=()):
        token = self.peer.cli("token", "--data-dir", self.peer.data_dir).split()[-1]
        address = f"{self.node.host}:{self.node.cluster_port}"
        return self.run("join", ["--readmit", *flags, "--listen", address, "--token", token], unnamed)

    def run(self, name, flags, unnamed):
        """Runs a command with all drives but those of the `unnamed` numbers. Returns its exit code and output."""
        drives = [f"--drive={path}" for number, path in enumerate(self.node.drives, 1) if number not in unnamed]
        code, said = self.node.run_command(name, *flags, *drives)
        print(f"  `{' '.join([name, *flags[:3]])}` exits with {code}:", *said.splitlines(), sep="\n      ")
        assert code in ORDERLY_EXITS, f"{name} has failed: {said}"
        self.knows_of_timelines |= bool(timelines_in(said))
        return code, said

    def bring_up(self, drives):
        """Starts the node, and follows the advice until it serves with the drives of these numbers."""
        for _ in range(ROUNDS_MAX):
            advice = self.try_start() or self.wait_for_drives(drives)
            if advice is None:
                return
            self.stop()
            self.follow(advice)
        raise AssertionError(f"the advice has not helped {ROUNDS_MAX} times: {advice}")

    def wait_for_drives(self, drives):
        """Waits until the node uses these drives, and returns None, or until it gives advice, and returns that."""
        advice = None

        def is_decided():
            nonlocal advice
            if not self.node.alive():
                advice = self.refusal()
                return True
            if not (status := self.status()):
                return False
            own_drives = [drive for drive in own_member(status)["drives"] if drive["number"] in drives]
            if len(own_drives) == len(drives) and not any(drive["fault"] or drive["opening"] for drive in own_drives):
                return True
            advice = advice_on(status, [drive for drive in own_drives if drive["fault"]])
            return advice

        until(is_decided, WAIT_SECONDS, f"the node to use the drives {drives}, or to say what to do")
        if advice and self.node.alive():
            print(f"  status says: {advice}")
        return advice

    def follow(self, advice):
        """Runs the command that the advice names. If it names one for each case, takes the one that applies."""
        if self.peer and "`hamster join --readmit" in advice:
            code, said = self.readmit()
        elif named := re.search(r"`hamster recover( --force)?", advice):
            code, said = self.recover("--force") if named[1] else self.recover()
            if "pass --force" in said:
                code, said = self.recover("--force")
        else:
            assert self.node.process.returncode == 0, f"the refusal names no command for this node: {advice}"
            return
        assert code == 0, f"the advice was: {advice}\nThat command has failed: {said}"

    def status(self):
        """Returns None if the node does not answer."""
        code, said = self.node.run_command("status", "--json")
        return json.loads(said) if code == 0 else None


def own_member(status):
    return next(member for member in status["members"] if member["number"] == status["number"])


def check_texts(status):
    return [f"{check['message']}. Next: {check['next_step']}" for check in status["health"]["checks"]]


def advice_on(status, drives):
    """Returns what a status says about these drives, if it asks for a restart or a command of recovery."""
    for text in check_texts(status):
        # The advice for an empty directory offers to "restart with --replaces-drive", which is for a new disk.
        asks_for_help = re.search(r"`hamster (recover|join --readmit)|[Rr]estart (?!with)", text)
        if asks_for_help and any(drive["path"] in text for drive in drives):
            return text
    return None


def timelines_in(output):
    """Returns the ids of the other timelines that `recover` offers."""
    return re.findall(r"--timeline (\d+)", output)
