"""Edits of a deployment on a secured cluster, whose worker and sink have only the documented permissions."""

import csv
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from support.commands import CommandOutput, Commands

TABLES = """
CREATE TABLE visits (person VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, room VARCHAR NOT NULL, steps INTEGER)
WITH (key = 'person', time = 'event_time', identity = 'person, event_time');
CREATE TABLE rooms (room VARCHAR PRIMARY KEY, floor BIGINT NOT NULL);
"""
SELECTS = {
    "people": "SELECT person, count(*) AS n FROM visits GROUP BY person",
    "floors": "SELECT floor, count(*) AS n FROM visits JOIN rooms USING (room) GROUP BY floor",
}


class SecuredOffice:
    """``log_in`` returns the commands of a service's user. ``options`` are the WITH clauses of views."""

    def __init__(self, administrator: Commands, log_in: Callable[[str], Commands], folder: Path) -> None:
        self.administrator = administrator
        self.log_in = log_in
        self.tables = TABLES
        self.selects = dict(SELECTS)
        self.options: dict[str, str] = {}
        self._folder = folder
        self._visits = 0
        self._services = []

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run a worker and a sink."""
        with ExitStack() as stack:
            self._services = [stack.enter_context(self.log_in(name).started(name)) for name in ("worker", "sink")]
            yield

    def write_declarations(self) -> None:
        views = (
            f"CREATE MATERIALIZED VIEW {name} {self.options.get(name, '')} AS {select};"
            for name, select in self.selects.items()
        )
        (self._folder / "views.sql").write_text("\n".join([self.tables, *views]))

    def grant(self) -> None:
        """Do what the documentation asks for before `apply`. The exit code shows whether anything differs yet."""
        self.write_declarations()
        assert "are in place" in self.administrator.run("init", "--quiet", "--rights", "create", code=None).out

    def apply(self, *options: str) -> CommandOutput:
        self.grant()
        output = self.administrator.run("apply", "--yes", *options)
        self.require_live_views()
        return output

    def require_live_views(self) -> None:
        """Add an event, which only the services can bring into the views, and compare these with their queries."""
        self._visits += 1
        values = f"'p{self._visits % 3}', TIMESTAMPTZ '2026-03-01' + INTERVAL {self._visits} HOUR, 'hall'"
        self.log_in("import").run("sql", f"INSERT INTO visits (person, event_time, room) VALUES ({values})")
        assert [service.args for service in self._services if service.poll() is not None] == []
        for name, select in self.selects.items():
            rows = self.select(f"FROM {name}")
            assert rows
            assert rows == self.select(select), name

    def select(self, statement: str) -> list[list[str]]:
        output = self.log_in("api").run("sql", "--wait", "--timeout", "120", "--format", "csv", statement)
        _, *rows = csv.reader(output.out.splitlines())
        return sorted(rows)
