"""CI runs every test that is not marked as a trial, and each run records what its files cost."""

import csv
import shutil
import subprocess
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from support import durations
from support.scheduling import Scheduling, find_suites

ROOT = Path(__file__).parents[3]


def without_examples():
    pass


@given(st.none())
def with_examples(_value):
    pass


def with_inner_examples():
    given(st.none())(lambda _value: None)()


def with_a_helper():
    with_inner_examples()


@pytest.mark.parametrize(
    ("markers", "function", "suites"),
    [
        ((), without_examples, {"unit", "default"}),
        ((), with_examples, {"unit", "default", "trials"}),
        ((), with_inner_examples, {"unit", "default", "trials"}),
        ((), with_a_helper, {"unit", "default", "trials"}),
        (("slow",), without_examples, {"default"}),
        (("integration",), without_examples, {"default"}),
        (("integration", "extended"), without_examples, {"extended"}),
        (("extended",), with_examples, {"extended", "trials"}),
        (("extended", "trial"), without_examples, {"trials"}),
    ],
)
def test_markers_decide_the_suites(markers, function, suites):
    marks = [SimpleNamespace(name=name) for name in markers]
    item = SimpleNamespace(iter_markers=lambda: marks, function=function, module=SimpleNamespace(given=given))

    assert find_suites(item) == suites


class Process:
    """What xdist's scheduler needs of a parallel process."""

    def __init__(self, number):
        self.gateway = SimpleNamespace(id=f"gw{number}")
        self.shutting_down = False
        self.pending = []
        self.send_runtest_some = self.pending.extend

    def shutdown(self):
        self.shutting_down = True


@pytest.mark.parametrize("process_count", [1, 3, 5])
@pytest.mark.parametrize(("on_servers", "computing"), [(20, 4), (4, 20), (0, 9), (9, 0), (1, 1)])
def test_each_test_runs_once_and_none_on_servers_has_a_low_priority(process_count, on_servers, computing):
    tests = [f"tests/integration/test_{number}.py::test" for number in range(on_servers)]
    tests += [f"tests/simulation/test_{number}.py::test" for number in range(computing)]
    config = Mock(getvalue=lambda _: [f"{process_count}*popen"], option=SimpleNamespace(loadscopereorder=False))
    scheduling = Scheduling(config, Mock())
    processes = list(map(Process, range(process_count)))
    for process in processes:
        scheduling.add_node(process)
        scheduling.add_node_collection(process, tests)

    scheduling.schedule()
    runs = []
    while busy_processes := [process for process in processes if process.pending]:
        for process in busy_processes:
            index = process.pending.pop(0)
            runs.append((index, process.gateway.id))
            scheduling.mark_test_complete(process, index)

    assert sorted(index for index, _ in runs) == list(range(len(tests)))
    assert {name for index, name in runs if index < on_servers} <= {"gw0", "gw1", "gw2"}


def test_ci_runs_both_suites():
    assert "make test SUITE=all" in (ROOT / ".ci" / "run").read_text().splitlines()


@pytest.mark.parametrize("function", ["install_from_debian", "install_from_conda_forge"])
@pytest.mark.parametrize("installer_status", [0, 1])
def test_ci_fails_if_a_program_is_missing_after_its_installation(function, installer_status, tmp_path):
    for installer in (tmp_path / "apt-get", tmp_path / "micromamba"):
        installer.write_text(f"#!/bin/sh\nexit {installer_status}\n")
        installer.chmod(0o755)
    script = f"set -eu; source .ci/install.sh; {function} broker broker-package; echo tests"
    environment = {"PATH": str(tmp_path), "HOME": str(tmp_path)}

    done = subprocess.run(
        [shutil.which("bash"), "-c", script], cwd=ROOT, env=environment, capture_output=True, text=True
    )

    assert (done.returncode, done.stdout) == (1, "")
    assert "CI needs broker, but could not install broker-package" in done.stderr


def test_costs_are_added_up_by_file(tmp_path, monkeypatch):
    monkeypatch.setattr(durations, "measure_shared_servers", lambda: {"kafka": 3.0})
    costs = durations.CostReport(tmp_path)
    for nodeid in ("a.py::test", "b.py::test[1]", "b.py::test[2]"):
        for when in ("setup", "call"):
            costs.pytest_runtest_logreport(SimpleNamespace(nodeid=nodeid, when=when, duration=2.0, cpu_seconds=1.0))

    costs.pytest_terminal_summary(None)

    assert list(csv.reader((tmp_path / "files.csv").read_text().splitlines()))[1:] == [
        ["b.py", "2", "8.00", "4.00"],
        ["shared server kafka", "0", "0.00", "3.00"],
        ["a.py", "1", "4.00", "2.00"],
    ]
