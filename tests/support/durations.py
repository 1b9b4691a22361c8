"""Record the wall and CPU time of each test file in every run, and print the most expensive files.

CPU time is that of the test process and of its child processes, which count when they end. The servers that parallel
processes share are listed on their own.
"""

import csv
import os
import time
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from support.forked import ForkedProcess
from support.servers import measure_shared_servers

PRINTED_FILES = 10


@dataclass
class Cost:
    tests: int = 0
    wall_seconds: float = 0.0
    cpu_seconds: float = 0.0


def measure_cpu_seconds() -> float:
    """Return the CPU time of this process, and of the child processes that have ended."""
    times = os.times()
    return time.process_time() + times.children_user + times.children_system + ForkedProcess.total_cpu_seconds


class CpuMeter:
    """Adds ``cpu_seconds`` to the report of each set-up, test and teardown, in the process that runs them."""

    def pytest_runtest_logstart(self) -> None:
        self._previous = measure_cpu_seconds()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Iterator[None]:
        report = yield
        current = measure_cpu_seconds()
        report.cpu_seconds = current - self._previous
        self._previous = current
        return report


class CostReport:
    """Adds up the reports of all processes, and writes ``files.csv`` and ``tests.csv`` to a folder."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._files: defaultdict[str, Cost] = defaultdict(Cost)
        self._tests: defaultdict[str, Cost] = defaultdict(Cost)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        file = report.nodeid.partition("::")[0]
        function = report.nodeid.partition("[")[0]
        for cost in (self._files[file], self._tests[function]):
            cost.tests += report.when == "setup"
            cost.wall_seconds += report.duration
            cost.cpu_seconds += getattr(report, "cpu_seconds", 0.0)  # a process that crashed reports none

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if not self._files:
            return
        for server, seconds in measure_shared_servers().items():
            self._files[f"shared server {server}"] = Cost(cpu_seconds=seconds)
        self._write("files.csv", self._files)
        self._write("tests.csv", self._tests)
        if len(self._files) <= PRINTED_FILES:
            return
        total = sum(cost.cpu_seconds for cost in self._files.values())
        terminalreporter.section(f"{total:,.0f} CPU seconds; the complete lists are in {os.path.relpath(self._folder)}")
        terminalreporter.line("  CPU s  wall s")
        for name, cost in _sort_by_cpu(self._files)[:PRINTED_FILES]:
            terminalreporter.line(f"{cost.cpu_seconds:7.1f} {cost.wall_seconds:7.1f}  {name}")

    def _write(self, file_name: str, costs: dict[str, Cost]) -> None:
        self._folder.mkdir(parents=True, exist_ok=True)
        with (self._folder / file_name).open("w", newline="") as file:
            writer = csv.writer(file, lineterminator="\n")
            writer.writerow(["name", "tests", "wall_seconds", "cpu_seconds"])
            for name, cost in _sort_by_cpu(costs):
                writer.writerow([name, cost.tests, f"{cost.wall_seconds:.2f}", f"{cost.cpu_seconds:.2f}"])


def _sort_by_cpu(costs: dict[str, Cost]) -> list[tuple[str, Cost]]:
    return sorted(costs.items(), key=lambda item: -item[1].cpu_seconds)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--durations-folder", default="build/durations/pytest", help="where to record wall and CPU time per test file"
    )


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(CpuMeter())
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(CostReport(config.rootpath / config.getoption("--durations-folder")))
