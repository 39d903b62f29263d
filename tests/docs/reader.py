"""The machine of a reader who follows the tutorial or a guide to using Hamster. It has a network of its own, so the
pages' ports are free."""

import contextlib
import shutil

import boto3

from support.nodes.server import ACCESS_KEY, REGION, SECRET_KEY, temp_dir
from support.terminal import Terminal

ENDPOINT = "http://127.0.0.1:9000"
READY = "Ctrl-C stops it"


def client(access_key=ACCESS_KEY, secret_key=SECRET_KEY, token=None):
    """Returns a boto3 client of the node, by default with the root credentials."""
    return boto3.client(
        "s3",
        endpoint_url=ENDPOINT,
        region_name=REGION,
        aws_access_key_id=access_key,
        aws_secret_access_key=secret_key,
        aws_session_token=token,
    )


def variables(text):
    """Returns the NAME=VALUE lines of an environment file."""
    return dict(line.split("=", 1) for line in text.splitlines() if line and not line.startswith("#"))


class Desk(contextlib.ExitStack):
    """A home directory and its terminals. Leaving the context ends all their processes."""

    def __init__(self):
        super().__init__()
        self.folder = temp_dir("reader")
        self.callback(shutil.rmtree, self.folder)

    def terminal(self, page, prefix=(), **more):
        # One core keeps the nodes small, whatever the size of this machine.
        return self.enter_context(Terminal(page, self.folder, prefix, HAMSTER_CORES="1", **more))

    def serve(self, page, **settings):
        """Starts a node without buckets at the default ports. `settings` are its environment variables."""
        terminal = self.terminal(
            page, HAMSTER_ACCESS_KEY_ID=ACCESS_KEY, HAMSTER_SECRET_ACCESS_KEY=SECRET_KEY, **settings
        )
        terminal.start("hamster quickstart --no-bucket").wait_for(READY)

    def administrator(self, page, prefix=()):
        """Returns a terminal as the guides assume it: `hamster` finds the node, and the aws CLI has the root
        credentials."""
        return self.terminal(
            page,
            prefix,
            HAMSTER_DATA_DIR=str(self.folder / "hamster-data"),
            AWS_ENDPOINT_URL=ENDPOINT,
            AWS_ACCESS_KEY_ID=ACCESS_KEY,
            AWS_SECRET_ACCESS_KEY=SECRET_KEY,
            AWS_DEFAULT_REGION=REGION,
        )
