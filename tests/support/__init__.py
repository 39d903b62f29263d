"""Helpers shared by the Python suites: server and cluster launchers, a signer, raw HTTP, and checked workloads."""

import sys

# An older Python would report only a syntax error in one of the modules.
if sys.version_info < (3, 15):  # noqa: UP036
    sys.exit(f"the tests need Python 3.15 or newer, but {sys.executable} is older: see https://www.python.org")
