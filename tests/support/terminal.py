"""A shell into which a test pastes the blocks of a page, as a reader does."""

import contextlib
import os
import pathlib
import re
import shlex
import signal
import subprocess
import sys

from support.book import Block
from support.nodes.lab import until
from support.nodes.server import binary, clean_env, temp_dir

SECONDS = 300
# In the output that a page shows, these stand for anything of their kind: an omission, a generated id or secret, a
# number.
VARIABLE = re.compile(r"(\.\.\.|(?=[A-Za-z0-9+=_-]*\d)[A-Za-z0-9+=_-]{20,}|\d+)")


def line_pattern(line):
    """Returns the regular expression for one line of a page's output."""
    pattern = ""
    for index, piece in enumerate(VARIABLE.split(" ".join(line.split()))):
        if index % 2 == 0:
            pattern += re.escape(piece)
        elif piece == "...":
            pattern += ".*"
        elif piece.isdigit():
            pattern += r"\d+"
        else:
            pattern += r"\S+"
    return pattern


def missing_lines(shown, output):
    """Returns the lines of `shown` that the real output lacks. The order of lines and the amount of white space do not
    count."""
    flat = " ".join(output.split())
    return [line for line in shown.splitlines() if not re.search(line_pattern(line), flat)]


def field(output, name):
    """Returns the value in a line such as `access key id      HMST...`."""
    return re.search(rf"^{name} +(\S+)$", output, re.MULTILINE)[1]


def is_running(group):
    try:
        os.killpg(group, 0)
    except ProcessLookupError:
        return False
    return True


class Job:
    """A block that keeps running, such as a server in a terminal of its own."""

    def __init__(self, group, log):
        self.group = group
        self.log = log

    def output(self):
        return self.log.read_text(errors="replace")

    def wait_for(self, text):
        """Waits until the job has printed `text`, and returns all its output."""

        def has_printed():
            was_running = is_running(self.group)
            found = text in self.output()
            assert found or was_running, f"the job has ended without printing {text!r}:\n{self.output()}"
            return found

        until(has_printed, SECONDS, f"the job to print {text!r}")
        return self.output()

    def interrupt(self):
        """Presses Ctrl-C, and waits for the job to end."""
        os.killpg(self.group, signal.SIGINT)
        until(lambda: not is_running(self.group), SECONDS, "the job to end")


class Terminal:
    """One `bash -euo pipefail` in `folder`, which keeps its variables from block to block. It finds the binary under
    test as `hamster`, and the tests' Python with the aws CLI.

    If the page shows a `text` block right after a block that is run, the real output must have its lines.
    `replacements` maps the page's example addresses and secrets to real ones. `prefix` is a command that runs the
    shell."""

    def __init__(self, page, folder, prefix=(), **variables):
        self.page = page
        self.folder = folder
        self.replacements = {}
        self.files = temp_dir("terminal")
        self.count = 0
        (self.files / "hamster").symlink_to(binary().resolve())
        path = os.pathsep.join([str(self.files), str(pathlib.Path(sys.executable).parent), os.environ["PATH"]])
        env = clean_env(**{"HOME": str(folder), "PATH": path, "AWS_EC2_METADATA_DISABLED": "true", **variables})
        # Tests that were started in the background ignore SIGINT, and their jobs would inherit that.
        shell = ["env", "--default-signal=INT", "bash", "-euo", "pipefail"]
        self.shell = subprocess.Popen(
            [*prefix, *shell],
            cwd=folder,
            env=env,
            text=True,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            start_new_session=True,
        )
        self.groups = [self.shell.pid]

    @classmethod
    def at(cls, node, page, folder):
        """Returns a terminal in which `hamster` and the aws CLI administer a `Server`."""
        return cls(
            page,
            folder,
            HAMSTER_DATA_DIR=str(node.data_dir),
            AWS_ENDPOINT_URL=node.endpoint,
            AWS_ACCESS_KEY_ID=node.access_key,
            AWS_SECRET_ACCESS_KEY=node.secret_key,
            AWS_DEFAULT_REGION=node.region,
        )

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for group in self.groups:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(group, signal.SIGKILL)
        self.shell.wait()

    def text(self, block):
        """Returns the text of a block, or a string, with the replacements made."""
        text = block.text if isinstance(block, Block) else block
        for example, real in self.replacements.items():
            text = text.replace(example, str(real))
        return text

    def save(self, name, block):
        """Writes a block to a file, as the page tells the reader to."""
        path = self.folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(self.text(block))

    def stand_in(self, name, script):
        """Puts a shell script on the PATH in place of a program."""
        (self.files / name).write_text(f"#!/bin/bash\n{script}\n")
        (self.files / name).chmod(0o755)

    def _send(self, template, block, typed=""):
        """Runs `template`, whose {paste} runs the block and whose {result} is the file for a number. Returns that
        number and the file with the block's output."""
        self.count += 1
        script, keys, log, result = (self.files / f"{self.count}.{kind}" for kind in ("sh", "in", "log", "result"))
        script.write_text(self.text(block))
        keys.write_text(typed)
        log.touch()
        result.touch()
        paste = "source {} <{} &>{}".format(*(shlex.quote(str(path)) for path in (script, keys, log)))
        self.shell.stdin.write(template.format(paste=paste, result=shlex.quote(str(result))) + "\n")
        self.shell.stdin.flush()

        def number():
            assert self.shell.poll() is None, (
                f"this has failed:\n{script.read_text()}\n{log.read_text(errors='replace')}"
            )
            return result.read_text()

        return int(until(number, SECONDS, script.read_text())), log

    def transcript(self):
        """Returns what all blocks have printed so far, including the later output of their background jobs."""
        logs = (self.files / f"{number}.log" for number in range(1, self.count + 1))
        return "".join(log.read_text(errors="replace") for log in logs)

    def lacks(self, block, output):
        """Returns the lines that the page shows after `block` and that the real output does not have."""
        if not isinstance(block, Block):
            return []
        following = self.page.all[self.page.all.index(block) + 1 :][:1]
        if not following or following[0].language != "text" or following[0].heading != block.heading:
            return []
        return missing_lines(self.text(following[0]), output)

    def check(self, block, output):
        missing = self.lacks(block, output)
        assert not missing, f"{self.page.name} shows {missing} after line {block.line}, but the output is:\n{output}"
        return output

    def _run(self, block, typed=""):
        _, log = self._send("{paste}; echo 0 >{result}", block, typed)
        return log.read_text(errors="replace")

    def run(self, block, typed=""):
        """Runs a block or a string, which must succeed. Returns what it has printed. `typed` is its standard input."""
        return self.check(block, self._run(block, typed))

    def attempt(self, block):
        """Runs a block in a subshell. Returns its exit code and what it has printed."""
        code, log = self._send("set +e; (set -e; {paste}); echo $? >{result}; set -e", block)
        return code, log.read_text(errors="replace")

    def fails(self, block):
        """Runs a block that must fail. Returns what it has printed."""
        code, output = self.attempt(block)
        assert code != 0, f"this should have failed:\n{self.text(block)}\n{output}"
        return self.check(block, output)

    def repeat(self, block, condition=None):
        """Runs a block until it succeeds, prints what the page shows, and its output meets `condition`. Returns that
        output."""
        outputs = []

        def is_as_shown():
            code, output = self.attempt(block)
            outputs.append(output)
            return code == 0 and not self.lacks(block, output) and (condition is None or condition(output))

        try:
            until(is_as_shown, SECONDS, self.text(block))
        except AssertionError as error:
            raise AssertionError(f"{error}\nmissing: {self.lacks(block, outputs[-1])}\n{outputs[-1]}") from None
        return outputs[-1]

    def start(self, block):
        """Starts a block that runs until it is interrupted."""
        group, log = self._send("set -m; ({paste}) & set +m; echo $! >{result}", block)
        self.groups.append(group)
        return Job(group, log)

    def follow(self, heading):
        """Runs all `sh` blocks under a heading. Returns what they have printed."""
        return "".join(self.run(block) for block in self.page.blocks(heading))
