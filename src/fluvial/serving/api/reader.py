"""How the API reads views and alerts: the `ApiReader` protocol, and its implementation for Cassandra.

The Cassandra session is wrapped so that it can only execute SELECTs. All calls block, so the application makes them in threads.
"""

import copy
import re
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Protocol

import pyarrow as pa
from cassandra import ConsistencyLevel
from cassandra.query import SimpleStatement

from fluvial.base.cassandra import DRIVER_ERRORS, prepare_cached
from fluvial.base.query import (
    Page,
    Query,
    QueryTable,
    TimeRange,
    describe_tables,
    read_pages,
    series,
)
from fluvial.base.query.key_lookups.statements import LoopSession
from fluvial.base.query.key_lookups.views import KeyLookups
from fluvial.base.query.plan import NoAnswerError
from fluvial.base.query.tables import reload_tables, tabulate_series
from fluvial.base.query.views.listed_keys import name_series
from fluvial.errors import FluvialError
from fluvial.serving.alerts.stored import list_alert_ranges, rules_with_alerts
from fluvial.serving.sql.views.key_search import KeySearch, search_keys
from fluvial.serving.sql.views.saved_readers import LazyViewReader
from fluvial.settings import ApiSettings, CassandraSettings
from fluvial.stream_apps.plan.graph import Catalog

TABLES_SECONDS = 1.0
# Limits of what a stream holds for a slow client. With the reader's defaults, 50 streams of 200 keys each took 1.2 GB.
STREAM_ROWS = 5_000
STREAMED_AHEAD = 8
# The columns of views can have any name.
_QUOTED_NAME = re.compile(r'"[^"]*"')


class ApiReader(Protocol):
    """A source of tables and rows. All methods raise `fluvial.base.query.QueryError` if it does not respond."""

    def tables(self) -> Sequence[QueryTable]:
        """Return the tables that can be read by key and time."""
        ...

    def reload_tables(self) -> None:
        """Forget all that is cached about the tables."""
        ...

    def pages(self, query: Query, consistency: str | None) -> Iterator[Page]:
        """Yield the rows of a query, in its order, in bounded pages."""
        ...

    def series(self, table: str, prefix: str, after: str | None, limit: int, consistency: str | None) -> pa.Table:
        """Return up to ``limit`` series whose key begins with ``prefix`` and follows ``after``, ordered by their text.

        The columns are key, first_seen and last_seen.
        """
        ...

    def name_series(self, table: QueryTable, listed: pa.Table, consistency: str | None) -> pa.Table:
        """Return a result of `series` with the keys as queries name them."""
        ...

    def alert_ranges(self) -> dict[str, list[TimeRange]]:
        """Return time ranges that cover all alerts of each rule, newest first."""
        ...


class NotASelectError(FluvialError):
    """A read-only session can only execute SELECTs."""


class SelectSession:
    """A driver session that only executes SELECTs, and prepares each statement once.

    All other attributes are those of the session. ``consistency`` applies to statements without a level.
    """

    def __init__(self, session: Any, consistency: str | None = None) -> None:
        self._session = session
        self._level = None if consistency is None else ConsistencyLevel.name_to_value[consistency]

    def __getattr__(self, name: str) -> Any:
        """Return an attribute of the driver's session."""
        return getattr(self._session, name)

    def at(self, consistency: str | None) -> "SelectSession":
        """Return the same session with another consistency level; None is the session's default."""
        return SelectSession(self._session, consistency)

    def prepare(self, cql: str) -> Any:
        """Return a prepared statement that the caller may change.

        Raises:
            NotASelectError: it is not a SELECT.
        """
        statement = copy.copy(prepare_cached(self._session, only_select(cql)))
        if self._level is not None:
            statement.consistency_level = self._level
        return statement

    def execute(self, statement: Any, *arguments: Any, **named: Any) -> Any:
        """Execute a SELECT, like the session's own method."""
        return self._session.execute(self._checked(statement), *arguments, **named)

    def execute_async(self, statement: Any, *arguments: Any, **named: Any) -> Any:
        """Execute a SELECT, like the session's own method."""
        return self._session.execute_async(self._checked(statement), *arguments, **named)

    def _checked(self, statement: Any) -> Any:
        if isinstance(statement, str):
            return SimpleStatement(only_select(statement), consistency_level=self._level, is_idempotent=True)
        prepared = getattr(statement, "prepared_statement", statement)
        only_select(prepared.query_string)
        return statement


class CassandraReader:
    """Implements `fluvial.serving.api.reader.ApiReader`."""

    def __init__(self, session: Any, keyspace: str) -> None:
        self._session = SelectSession(session)
        self._keyspace = keyspace
        self.key_lookups = KeyLookups(LoopSession(self._session), keyspace)
        self._tables: Sequence[QueryTable] = ()
        self._until = 0.0
        #: The readers that SQL statements use, by view. Searches for keys share them.
        self.view_readers: Mapping[str, LazyViewReader] = {}

    def tables(self) -> Sequence[QueryTable]:
        """Return the tables that can be read by key and time. The result is cached for one second."""
        if time.monotonic() >= self._until:
            self._tables = describe_tables(self._session, self._keyspace)
            self._until = time.monotonic() + TABLES_SECONDS
        return self._tables

    def reload_tables(self) -> None:
        """Forget all that is cached about the tables."""
        reload_tables(self._session)
        self._until = 0.0

    def probe(self) -> None:
        """Execute a minimal query.

        Raises:
            QueryError: Cassandra does not answer.
        """
        try:
            self._session.execute("SELECT key FROM system.local")
        except DRIVER_ERRORS as e:
            raise NoAnswerError(f"Cassandra does not answer: {type(e).__name__}") from None

    def pages(self, query: Query, consistency: str | None) -> Iterator[Page]:
        """Yield the rows of a query. Streams are read in small batches, as rows wait in memory for the client."""
        if query.limit:
            return read_pages(self._session, query, consistency=consistency)
        return read_pages(self._session, query, consistency=consistency, batch_rows=STREAM_ROWS, ahead=STREAMED_AHEAD)

    def alert_ranges(self) -> dict[str, list[TimeRange]]:
        """Return time ranges that cover all alerts of each rule, newest first."""
        return list_alert_ranges(self._session, self._keyspace)

    def alert_rules(self, catalog: Catalog) -> tuple[str, ...]:
        """Return the declared alert rules, and the removed rules that still have alerts."""
        declared = set(catalog.alert_sources)
        return tuple(sorted(declared | set(rules_with_alerts(self._session, self._keyspace))))

    def series(self, table: str, prefix: str, after: str | None, limit: int, consistency: str | None) -> pa.Table:
        """Return series of a table."""
        at = self._session.at(consistency)
        described = next((one for one in self.tables() if one.name == table), None)
        if described and (view_reader := self.view_readers.get(table)):
            keys = search_keys(at, view_reader, described, KeySearch(prefix, after, limit))
            if keys is not None:
                return tabulate_series([(key, None, None) for key in keys])
        return series(at, self._keyspace, table=table, prefix=prefix, after=after, limit=limit)

    def name_series(self, table: QueryTable, listed: pa.Table, consistency: str | None) -> pa.Table:
        """Return a result of `series` with the keys as queries name them."""
        return name_series(self._session.at(consistency), table, listed)


def only_select(cql: str) -> str:
    """Check that a statement is a single SELECT, and return it.

    Raises:
        NotASelectError: it is not.
    """
    if not cql.lstrip()[:7].upper() == "SELECT " or ";" in _QUOTED_NAME.sub("", cql):
        raise NotASelectError(f"not a SELECT: {cql[:60]}", hint="the API only reads")
    return cql


def reading_settings(cassandra: CassandraSettings, api: ApiSettings) -> CassandraSettings:
    """Return the settings of a session with the API's read-only role, if one is configured."""
    if api.cassandra_username is None:
        return cassandra
    login = (api.cassandra_username, api.cassandra_password, api.cassandra_password_file)
    return cassandra.model_copy(update=dict(zip(("username", "password", "password_file"), login, strict=True)))
