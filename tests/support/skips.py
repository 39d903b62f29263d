"""Leaving a test out: where it can't run, it says so. In CI that is a failure, unless skips.txt lists the reason."""

import os
import pathlib

LIST = pathlib.Path(__file__).with_name("skips.txt")


def allowed(reason):
    """Whether a test may be left out for this reason: anywhere but in CI it may."""
    lines = [line for line in LIST.read_text().splitlines() if line and not line.startswith("#")]
    return os.environ.get("CI") != "true" or any(reason.startswith(line.split(" | ")[0]) for line in lines)


def skip(name, reason):
    """Ends this process."""
    print(f"{name}: skipped: {reason}")
    raise SystemExit(0 if allowed(reason) else f"{name}: CI may leave nothing out for this reason: see {LIST.name}")


def pytest_sessionfinish(session):
    """In CI a test that is left out is a failure, unless skips.txt lists the reason."""
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    # A skip is reported as file, line, and `Skipped: reason`.
    reasons = {report.longrepr[2].removeprefix("Skipped: ") for report in reporter.stats.get("skipped", [])}
    for reason in sorted(reasons):
        if not allowed(reason):
            reporter.write_line(f"\nFAILED: CI may leave nothing out for this reason: {reason} (see {LIST.name})", red=True)
            session.exitstatus = 1
