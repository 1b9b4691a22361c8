"""Limit the schema that Cassandra's driver keeps to the tables of fluvial's keyspace.

By itself, the driver reads all tables of the cluster at each connection, and a table again whenever anyone changes it. On a
shared cluster, that costs the nodes more than a short command's queries. The tables of other keyspaces are still there for
programs that look at them: the first access loads the whole schema.

tests/integration/test_cassandra_sessions.py verifies the private parts of the driver that are used here.
"""

from collections.abc import Callable, Iterator, Mapping, Set
from typing import Any

from cassandra.metadata import Metadata, protect_value

_LIMITED_QUERIES = ("_SELECT_TABLES", "_SELECT_COLUMNS", "_SELECT_VIEWS", "_SELECT_INDEXES", "_SELECT_TRIGGERS")
# A node builds all rows of a virtual table for any query, so these get a query of a stored table that has no result.
_VIRTUAL_QUERIES = ("_SELECT_VIRTUAL_TABLES", "_SELECT_VIRTUAL_COLUMNS")
_SELECT_NOTHING = "SELECT * FROM system_schema.tables WHERE keyspace_name = '0'"


def limit_schema(cluster: Any, keyspaces: Set[str]) -> None:
    """Let a cluster that has not connected yet load and follow only the tables of some keyspaces."""
    metadata = _LimitedMetadata(keyspaces, cluster.refresh_schema_metadata)
    handle_event = cluster.control_connection._handle_schema_change

    def handle_own_event(event: Mapping[str, Any]) -> None:
        if not metadata.ignores(event):
            handle_event(event)

    cluster.metadata = metadata
    cluster.control_connection._handle_schema_change = handle_own_event


class _LimitedMetadata(Metadata):  # type: ignore[misc]
    """The driver's metadata, limited to the tables of our own keyspaces. Routing needs the replication of all keyspaces."""

    def __init__(self, own_keyspaces: Set[str], reload: Callable[[], None]) -> None:
        super().__init__()
        self._own_keyspaces = own_keyspaces
        self._reload = reload
        self._is_limited = True

    def ignores(self, change: Mapping[str, Any]) -> bool:
        """Return whether a change of the schema is about a table that is not loaded."""
        return change.get("target_type") == "TABLE" and self._is_unloaded(change["keyspace"])

    def refresh(self, connection: Any, timeout: float, **change: Any) -> None:
        """Read a changed part of the schema, or without a ``change`` all of it."""
        if not self.ignores(change):
            super().refresh(connection, timeout, **change)

    def load_tables(self, keyspace: str) -> Mapping[str, Any]:
        """Return the tables of any keyspace, and follow the whole schema from now on. Blocking."""
        self._is_limited = False
        if isinstance(self.keyspaces[keyspace].tables, _UnloadedTables):
            self._reload()
        tables: Mapping[str, Any] = self.keyspaces[keyspace].tables
        return tables

    def _is_unloaded(self, keyspace: str) -> bool:
        return self._is_limited and keyspace not in self._own_keyspaces

    def _rebuild_all(self, parser: Any) -> None:
        if self._is_limited:
            names = ", ".join(map(protect_value, sorted(self._own_keyspaces)))
            for query in _LIMITED_QUERIES:
                setattr(parser, query, f"{getattr(parser, query)} WHERE keyspace_name IN ({names})")
            for query in _VIRTUAL_QUERIES:
                setattr(parser, query, _SELECT_NOTHING)
        super()._rebuild_all(parser)
        for keyspace in self.keyspaces.values():
            self._mark_if_unloaded(keyspace)

    def _update_keyspace(self, keyspace: Any, new_user_types: Any = None) -> None:
        self._mark_if_unloaded(keyspace)
        super()._update_keyspace(keyspace, new_user_types)

    def _mark_if_unloaded(self, keyspace: Any) -> None:
        if self._is_unloaded(keyspace.name):
            keyspace.tables = _UnloadedTables(self, keyspace.name)


class _UnloadedTables(Mapping[str, Any]):
    def __init__(self, metadata: _LimitedMetadata, keyspace: str) -> None:
        self._metadata = metadata
        self._keyspace = keyspace

    def __getitem__(self, name: str) -> Any:
        return self._metadata.load_tables(self._keyspace)[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._metadata.load_tables(self._keyspace))

    def __len__(self) -> int:
        return len(self._metadata.load_tables(self._keyspace))
