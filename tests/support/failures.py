"""Report the command that repeats a failed test, and the last log lines of its servers and processes."""

import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.servers import SHARED
from support.soak_failures import keep

LINES = 15
SERVERS = {"kafka", "registry", "cassandra", "cluster_settings"}
# Without its JMX metrics, Cassandra prints this after every garbage collection.
_HARMLESS_TRACE = re.compile(r'.*"gcState" is null\n(\tat .*\n)*')


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the option with which `make soak` records failures."""
    parser.addoption("--keep-failures", action="store_true", help="add failed tests to tests/found-by-soak.txt")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> Iterator[None]:
    report = yield
    if report.failed:
        report.sections.append(
            ("Command that repeats the test", _repeat_command(item).replace("pytest", ".venv/bin/pytest", 1))
        )
        for log in _logs(item):
            if log.stat().st_mtime >= call.start:
                report.sections.append((f"End of {log}", _last_lines(log)))
        if item.config.getoption("--keep-failures"):
            keep(_repeat_command(item))
    return report


def _repeat_command(item: pytest.Item) -> str:
    """Return the command that runs this test with the same seeds."""
    option = item.config.getoption
    if option("--seeds", default=None):
        return f"pytest {item.nodeid.partition('[')[0]} --seed {item.callspec.params['seed']}"
    variables = f"SEED={os.environ['SEED']} " if "SEED" in os.environ else ""
    hypothesis_options = (
        f" --hypothesis-profile fresh --hypothesis-seed {seed}" if (seed := option("--hypothesis-seed")) else ""
    )
    return f"{variables}pytest '{item.nodeid}'{hypothesis_options}"


def _logs(item: pytest.Item) -> Iterator[Path]:
    """Yield the logs of processes that this test process started, and of the shared servers if the test uses them."""
    folder = item.config._tmp_path_factory.getbasetemp()
    yield from sorted(log for log in folder.rglob("*.log") if "data" not in log.parts)  # Kafka's segments are not text
    if SHARED in os.environ and SERVERS & set(getattr(item, "fixturenames", ())):
        yield from sorted(Path(os.environ[SHARED]).glob("logs/*.log"))


def _last_lines(log: Path) -> str:
    with log.open("rb") as file:
        file.seek(max(0, os.fstat(file.fileno()).st_size - (64 << 10)))
        text = _HARMLESS_TRACE.sub("", file.read().decode(errors="replace"))
    return "\n".join(text.splitlines()[-LINES:])
