"""A pytest plugin that selects the tests of a tier. pyproject.toml describes the markers."""

import pytest

# Enough to compile Hamster on a slow machine.
SERIAL_TIMEOUT_SECONDS = 2 * 3600
LONG_TIMEOUT_SECONDS = 5 * 3600


def pytest_addoption(parser):
    group = parser.getgroup("hamster")
    group.addoption("--tier", choices=("quick", "ci", "full"), help="run only this tier")
    group.addoption("--phase", choices=("serial", "parallel"), help="run only the serial tests, or only the others")
    group.addoption("--long", action="store_true", help="also run the tests that take hours or much disk")
    group.addoption(
        "--build", choices=("dev", "checked", "release"), help="default: dev in the quick tier, else checked"
    )
    group.addoption("--binary", help="test this binary instead of a build")


def is_selected(markers, options):
    tier = next((name for name in ("quick", "ci") if name in markers), "full")
    phase = "serial" if markers & {"serial", "long"} else "parallel"
    if "long" in markers and not options.long:
        return False
    return options.tier in (None, tier) and options.phase in (None, phase)


def pytest_collection_modifyitems(config, items):
    selected = []
    deselected = []
    for item in items:
        markers = {marker.name for marker in item.iter_markers()}
        if "long" in markers:
            item.add_marker(pytest.mark.timeout(LONG_TIMEOUT_SECONDS))
        elif "serial" in markers:
            item.add_marker(pytest.mark.timeout(SERIAL_TIMEOUT_SECONDS))
        if is_selected(markers, config.option):
            selected.append(item)
        else:
            deselected.append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = selected
