"""Select the tests to run, and run test files that share a resource in the same process."""

import inspect
import os
from contextlib import suppress
from typing import Any

import pytest
from hypothesis import is_hypothesis_test
from xdist.scheduler import LoadFileScheduling

# Test files by the resource that they share.
_SHARED_RESOURCES = {
    "parsed_imports": ("unit/project/test_imports_run_one_way.py", "unit/project/test_packaging.py"),
}
_GROUPS = {f"tests/{file}": group for group, files in _SHARED_RESOURCES.items() for file in files}
# Their tests share nothing, and would keep one process busy after all others have ended.
_SPREAD_FILES = {
    "tests/integration/test_changes.py",
    "tests/simulation/test_commands.py",
    "tests/unit/stream_apps/views/test_equals_sql.py",
    "tests/unit/stream_apps/views/test_incremental.py",
    "tests/unit/stream_apps/views/test_random_views.py",
}

# Its services fall behind their traffic beside other tests, and then work for much longer. So it follows those on servers.
_LAST_FILE = "tests/faults/test_year.py"

# These only compute, and so can use the time in which other tests wait for servers.
_COMPUTING_FOLDERS = (
    "tests/simulation/",
    "tests/unit/pipelines/",
    "tests/unit/stream_apps/views/",
    "tests/unit/stream_apps/plan/views/",
    "tests/unit/stream_apps/declare/sql/",
    "tests/unit/operations/apply/moving/",
)
# Services poll and end epochs for as long as their test is delayed. So the processes that run these folders give way to them.
BACKGROUND_NICENESS = 10
BACKGROUND_TIMEOUT_SECONDS = 4_000
# Two of five, so that they can use two cores when the others have ended.
_BACKGROUND_PATTERN = (False, False, False, True, True)


def is_background(worker_id: str) -> bool:
    """Return whether one of the parallel processes, such as ``gw3``, runs the computing tests."""
    return _BACKGROUND_PATTERN[int(worker_id.removeprefix("gw")) % len(_BACKGROUND_PATTERN)]


class Scheduling(LoadFileScheduling):
    """Runs all tests of a file, or of files that share a resource, in the same process."""

    def _split_scope(self, nodeid: str) -> str:
        file = super()._split_scope(nodeid)
        return nodeid if file in _SPREAD_FILES else _GROUPS.get(file, file)

    def _assign_work_unit(self, node: Any) -> None:
        """Give a process the next tests of its kind. Without a process of the other kind, it gets those tests too."""
        kinds = {is_background(other.gateway.id) for other in self.nodes if not other.shutting_down}
        if len(kinds) > 1:
            computes = is_background(node.gateway.id)
            own_scopes = (scope for scope in self.workqueue if scope.startswith(_COMPUTING_FOLDERS) == computes)
            if (scope := next(own_scopes, None)) is None:
                node.shutdown()
                return
            self.workqueue.move_to_end(scope, last=False)
        super()._assign_work_unit(node)


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session: pytest.Session) -> None:
    """Set the priority of a parallel process, after its collection. Its servers and services inherit it."""
    if (worker := getattr(session.config, "workerinput", None)) is None:
        return
    # Hundreds of threads would interrupt each other whenever they wake. Only Linux has this policy.
    with suppress(AttributeError, OSError):
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    if is_background(worker["workerid"]):
        os.nice(BACKGROUND_NICENESS)
        for item in session.items:
            item.add_marker(pytest.mark.timeout(BACKGROUND_TIMEOUT_SECONDS))


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> Scheduling:
    """Use it for every ``pytest -n``: the tests of a file often share a fixture."""
    config.option.loadscopereorder = False  # the order of files is deliberate: long ones start first
    return Scheduling(config, log)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--suite", choices=("unit", "default", "extended", "all", "trials"), help="select the tests of a target of make"
    )


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Select the tests of a suite. Without ``--suite``, a command that names a file or a marker gets all of its tests."""
    suite = config.getoption("--suite")
    if suite is None and (config.option.markexpr or any(a.partition("::")[0].endswith(".py") for a in config.args)):
        return
    selected_suites = {"default", "extended"} if suite == "all" else {suite or "default"}
    deselected = {item for item in items if not selected_suites & find_suites(item)}
    config.hook.pytest_deselected(items=list(deselected))
    items[:] = [item for item in items if item not in deselected]
    items.sort(key=lambda item: item.nodeid.startswith(_LAST_FILE))


def find_suites(item: pytest.Item) -> set[str]:
    """Return the suites that run a test. CI runs "default" and "extended", and so all that is not marked ``trial``."""
    markers = {marker.name for marker in item.iter_markers()}
    if "trial" in markers:
        return {"trials"}
    suites = {"extended" if "extended" in markers else "default"}
    if not markers & {"extended", "slow", "integration"}:
        suites.add("unit")
    if hasattr(item.module, "given") and _draws_examples(item.function, set()):
        suites.add("trials")  # with more examples
    return suites


def _draws_examples(function: Any, seen: set[str]) -> bool:
    """Return whether a function applies `given`: to itself, to an inner function, or in another function of its module."""
    names = set(function.__code__.co_names) - seen
    if is_hypothesis_test(function) or "given" in names:
        return True
    called = filter(inspect.isfunction, map(function.__globals__.get, names))
    return any(_draws_examples(other, seen | names) for other in called if other.__module__ == function.__module__)
