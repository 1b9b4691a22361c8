"""The part of Cassandra's driver that commands use, for the simulated cluster."""

import struct
from dataclasses import dataclass, replace
from types import SimpleNamespace
from typing import Any

from fluvial.base.query.cells import RawPage
from fluvial.testing.cassandra import SimulatedSession, _table_metadata
from fluvial.testing.loop import current_process
from support.simulated import blocking
from support.simulated.cql import PROTOCOL, CqlCassandra, driver_type, encode


@dataclass
class Statement:
    """A prepared statement, or a bound one. Only those that sinks put into batches need an id."""

    query_string: str
    query_id: bytes
    values: Any = ()

    def bind(self, values) -> "Statement":
        return replace(self, values=values)


class CqlSession(SimulatedSession):
    """A session of the running process. It has the schema of the time at which it has connected, or has refreshed a table."""

    def __init__(self, cassandra: CqlCassandra, settings, purpose, *, keyspace=None) -> None:
        super().__init__(cassandra, current_process(), settings.keyspace)
        self.keyspace = keyspace
        self.cluster.refresh_table_metadata = self._refresh_table
        for name in cassandra.tables:
            self._refresh_table(settings.keyspace, name)

    def _refresh_table(self, keyspace, name):
        if stored := self._cassandra.tables.get(name):
            table = self.cluster.metadata.keyspaces[keyspace].tables[name] = _table_metadata(stored)
            table.name = name
            table.options = {"comment": stored.note}

    def prepare(self, query):
        return Statement(query, self._cassandra.prepare(query) if "USING TIMESTAMP ?" in query else b"")

    def execute(self, statement, parameters=None, timeout=None):
        blocking.sleep(self._cassandra.rng.uniform(*self._cassandra.conditions.latency) / 4)
        query = getattr(statement, "query_string", statement)
        return self._cassandra.execute(query, parameters or getattr(statement, "values", ()))

    def execute_async(self, statement, parameters=None, timeout=None):
        if isinstance(statement, Statement):
            return SimpleNamespace(result=lambda: self.execute(statement, parameters))
        return super().execute_async(statement, timeout)


def execute_concurrent_with_args(session, statement, parameters, concurrency):
    """Replace the driver's function."""
    return [(True, session.execute(statement, values)) for values in parameters]


def execute_raw(session, statement):
    """Replace `fluvial.base.query.cells.execute_raw`. All rows are on one page."""
    result = session.execute(statement)
    body = bytearray()
    for row in result:
        for value, cql_type in zip(row, result.types.values(), strict=True):
            data = encode(value, cql_type)
            body += struct.pack(">i", -1 if value is None else len(data)) + data
    columns = tuple((name, driver_type(cql_type)) for name, cql_type in result.types.items())
    page = RawPage(columns, len(result.rows), bytes(body), PROTOCOL)
    return SimpleNamespace(result=lambda: SimpleNamespace(current_rows=[page]), has_more_pages=False)
