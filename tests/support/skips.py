"""Skip policy: a test that cannot run prints the reason. In CI a skip is a failure unless skips.txt lists the
reason."""

import os
import pathlib
from collections import Counter

LIST = pathlib.Path(__file__).with_name("skips.txt")


def allowed(reason):
    """Returns whether a test may be skipped for this reason. Outside CI it always may."""
    lines = [line for line in LIST.read_text().splitlines() if line and not line.startswith("#")]
    return os.environ.get("CI") != "true" or any(reason.startswith(line.split(" | ")[0]) for line in lines)


def record(reason):
    """Passes the reason for a skip to tests/run, which shows it in the table of the tier."""
    with open(os.environ.get("HAMSTER_TEST_SKIPS", os.devnull), "a") as file:
        print(reason, file=file)


def skip(name, reason):
    """Reports that a script is skipped and exits, with a failure if the skip is not allowed."""
    print(f"{name}: skipped: {reason}")
    record(reason)
    raise SystemExit(0 if allowed(reason) else f"{name}: CI may leave nothing out for this reason: see {LIST.name}")


def pytest_sessionfinish(session):
    """Records why tests were skipped, and fails the pytest session in CI for a reason that skips.txt does not list."""
    # The controller of pytest-xdist gets the reports of all workers, and only its exit code counts.
    if hasattr(session.config, "workerinput"):
        return
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    # A skip is reported as file, line, and `Skipped: reason`.
    reasons = Counter(report.longrepr[2].removeprefix("Skipped: ") for report in reporter.stats.get("skipped", []))
    for reason, count in sorted(reasons.items()):
        record(f"{reason} ({count} of {session.testscollected} tests)")
        if not allowed(reason):
            reporter.write_line(f"\nFAILED: CI may leave nothing out for this reason: {reason} (see {LIST.name})", red=True)
            session.exitstatus = 1
