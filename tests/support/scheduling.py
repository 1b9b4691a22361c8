"""Select the tests to run, and run test files that share a resource in the same process."""

from typing import Any

import pytest
from xdist.scheduler import LoadFileScheduling

# Test files by the resource that they share.
_SHARED_RESOURCES = {
    # These stop the same broker.
    "own_broker": ("integration/test_gateway_broker_killed.py", "faults/test_transport_broker_outage.py"),
}  # fmt: skip
_GROUPS = {f"tests/{file}": group for group, files in _SHARED_RESOURCES.items() for file in files}
# Their tests share nothing, and would keep one process busy after all others have ended.
_SPREAD_FILES = {"tests/integration/test_changes.py", "tests/simulation/test_commands.py"}


class Scheduling(LoadFileScheduling):
    """Runs all tests of a file, or of files that share a resource, in the same process."""

    def _split_scope(self, nodeid: str) -> str:
        file = super()._split_scope(nodeid)
        return nodeid if file in _SPREAD_FILES else _GROUPS.get(file, file)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> Scheduling:
    """Use it for every ``pytest -n``: the tests of a file often share a fixture."""
    config.option.loadscopereorder = False  # the order of files is deliberate: long ones start first
    return Scheduling(config, log)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--suite", choices=("unit", "default", "extended"), help="select the tests of a target of make")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Select the tests of a suite. Without ``--suite``, a command that names a file or a marker gets all of its tests."""
    suite = config.getoption("--suite")
    if suite is None and (config.option.markexpr or any(a.partition("::")[0].endswith(".py") for a in config.args)):
        return
    deselected = {item for item in items if (suite or "default") not in find_suites(item)}
    config.hook.pytest_deselected(items=list(deselected))
    items[:] = [item for item in items if item not in deselected]


def find_suites(item: pytest.Item) -> set[str]:
    """Return the suites that run a test. CI runs "default" and "extended", and so everything that is not marked ``soak``."""
    markers = {marker.name for marker in item.iter_markers()}
    if "soak" in markers:
        return set()
    if "extended" in markers:
        return {"extended"}
    suites = {"default"}
    if not markers & {"slow", "integration"}:
        suites.add("unit")
    # With more examples. By module, because some tests apply `given` to an inner function.
    if hasattr(item.module, "given"):
        suites.add("extended")
    return suites
