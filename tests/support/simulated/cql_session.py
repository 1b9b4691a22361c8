"""The part of Cassandra's driver that commands use, for the simulated cluster."""

import struct
from collections import deque
from dataclasses import dataclass, replace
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
        self._callbacks = deque()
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

    def execute_async(self, statement, parameters=None, timeout=None, execution_profile=None):
        if not isinstance(statement, Statement):
            return super().execute_async(statement, timeout)
        return _Response(lambda: self.execute(statement, parameters), self._callbacks)

    def _create_response_future(self, statement, *options):
        """Only `execute_raw` calls this."""
        return _RawResponse(lambda: self.execute(statement))


class _Response:
    """The future of a statement, which runs when its result is asked for."""

    _col_names = _col_types = None

    def __init__(self, execute, callbacks: deque) -> None:
        self.result = execute
        self._callbacks = callbacks

    def add_callbacks(self, callback, errback, callback_args, errback_args):
        """The driver's callback sends the next statement. The session's queue keeps that from becoming a deep recursion."""
        self.result()
        self._callbacks.append(lambda: callback([], *callback_args))
        if len(self._callbacks) > 1:
            return
        try:
            while self._callbacks:
                self._callbacks[0]()
                self._callbacks.popleft()
        finally:
            self._callbacks.clear()

    def clear_callbacks(self):
        pass


class _RawResponse:
    """The future of rows that are not decoded. All are on one page."""

    has_more_pages = False

    def __init__(self, execute) -> None:
        self._execute = execute

    def send_request(self):
        self.current_rows = [_encode_page(self._execute())]

    def result(self):
        return self


def _encode_page(result) -> RawPage:
    body = bytearray()
    for row in result:
        for value, cql_type in zip(row, result.types.values(), strict=True):
            data = encode(value, cql_type)
            body += struct.pack(">i", -1 if value is None else len(data)) + data
    columns = tuple((name, driver_type(cql_type)) for name, cql_type in result.types.items())
    return RawPage(columns, len(result.rows), bytes(body), PROTOCOL)
