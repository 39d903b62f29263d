"""Skip policy: a test that cannot run prints the reason. In CI a skip is a failure unless skips.txt lists the
reason."""

import os
import pathlib

LIST = pathlib.Path(__file__).with_name("skips.txt")


def allowed(reason):
    """Returns whether a test may be skipped for this reason. Outside CI it always may."""
    lines = [line for line in LIST.read_text().splitlines() if line and not line.startswith("#")]
    return os.environ.get("CI") != "true" or any(reason.startswith(line.split(" | ")[0]) for line in lines)


def pytest_sessionfinish(session):
    """Fails the session in CI if a test was skipped for a reason that skips.txt does not list."""
    # The controller of pytest-xdist gets the reports of all workers, and only its exit code counts.
    if hasattr(session.config, "workerinput"):
        return
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    # A skip is reported as file, line, and `Skipped: reason`.
    reasons = {report.longrepr[2].removeprefix("Skipped: ") for report in reporter.stats.get("skipped", [])}
    for reason in sorted(reasons):
        if not allowed(reason):
            reporter.write_line(
                f"\nFAILED: CI may leave nothing out for this reason: {reason} (see {LIST.name})", red=True
            )
            session.exitstatus = 1
