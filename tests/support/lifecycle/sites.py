"""What operations need of a deployment, whether its servers are simulated or real. All methods block."""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Protocol

from fluvial.operations.audit.views.reference import Row
from fluvial.settings import Settings

TABLES = ("orders", "customers")
SQL_FILE = "views.sql"
# While that file has a draft, this one has its text from before.
STASHED_FILE = "views.sql.stashed"


def read_intended_sql(folder: Path) -> str:
    """Return the text of the file without a draft."""
    return (folder / (STASHED_FILE if (folder / STASHED_FILE).exists() else SQL_FILE)).read_text()


def discard_draft(folder: Path) -> None:
    with suppress(FileNotFoundError):
        (folder / STASHED_FILE).replace(folder / SQL_FILE)


class LifecycleError(AssertionError):
    """The product has broken one of the test's rules."""


@dataclass(frozen=True)
class Kill:
    """Ends a command at the so-manyth failpoint that it reaches, or else after some seconds."""

    failpoints: int = 0
    seconds: float = 0.0


@dataclass(frozen=True)
class Outcome:
    """A killed command has no exit code."""

    exit_code: int | None
    output: str


class Site(Protocol):
    settings: Settings
    #: The working directory of commands. It has `SQL_FILE`.
    folder: Path
    start_time: datetime

    def note(self, text: str) -> None:
        """Add to the log of the test."""

    def run_fluvial(self, arguments: Sequence[str], kill: Kill | None, send_traffic: Callable[[], None]) -> Outcome:
        """Run a command, and send traffic meanwhile."""

    def overlap(self, first: Callable[[], None], second: Callable[[], None]) -> None:
        """Begin the second function while the first one runs."""

    def has_topic(self, table: str) -> bool: ...

    def append(self, table: str, key: bytes, value: bytes) -> None:
        """Return when Kafka has a record."""

    def read_rows(self, view: str) -> list[Row]: ...

    def watch_keys(self, observe: Callable[[Mapping[str, Sequence[object]]], None]) -> AbstractContextManager[None]:
        """Keep passing on the keys of the rows in each table of a view, also at the beginning and the end."""

    def wait_for_views(self, find_differences: Callable[[], Iterable[str]]) -> None:
        """Raise `LifecycleError` unless the services work until there are no differences."""

    def wait_for_servers(self) -> None:
        """Return when no server is down."""

    def wait_until_stored(self) -> None:
        """Return when checkpoints and the storage have all records."""

    def expire_events(self) -> None:
        """Give the table of events its horizon, and wait until the frozen rows are saved."""

    def delete_records(self) -> None:
        """Do what Kafka does when all records have grown old. Dead letters are kept for longer."""

    def stop_services(self) -> None: ...

    def start_services(self) -> None:
        """Until the views are right again, services may refuse to run."""

    def restart(self, kinds: Collection[str]) -> None:
        """Kill the workers or sinks. Their supervisor starts them again."""

    def count_tasks(self) -> int: ...

    def set_parallelism(self, tasks: int) -> None: ...

    def add_partitions(self) -> None:
        """Give each table's topic one more."""

    def empty(self, systems: Collection[str]) -> None:
        """Replace servers with empty ones."""
