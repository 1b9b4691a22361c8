"""Describes the Cassandra table to which the sink writes each topic, and checks that table before the first write.

`prepare_insert` and `require_expiry` compare a table with its declaration, and `replica_owner` helps to batch rows by node. A
`TableTarget` adds to decoded records what their rows need: the write timestamp, the expiry and, for alerts, the day.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from time import time_ns
from typing import Any

import numpy as np
from cassandra import InvalidRequest, Unauthorized
from cassandra.cluster import EXEC_PROFILE_DEFAULT
from cassandra.policies import HostDistance

from fluvial.base.cassandra.names import protect_name
from fluvial.base.formats.columnar.records import Column, Longs
from fluvial.base.formats.durations import DAY_MS, NEVER_MS
from fluvial.errors import CREATION_HINT, SinkError
from fluvial.sinks.deletions import prepare_delete
from fluvial.sinks.flow_control import EXPIRY_HINT
from fluvial.sinks.rows import MAX_TIME_MS, InsertPlan, ReplicaOwner, RowTimestamps, result_timestamps
from fluvial.stream_apps.declare.tables import Table
from fluvial.stream_apps.plan.results import ResultTable

_HINT = "`fluvial init` creates missing tables and lists differences"

# 2038-01-19, the last expiry that Cassandra's older storage format can express.
LAST_EXPIRY_MS = 1000 * (2**31 - 2)
# Times up to so far in the future are ordinary ones, such as the end of a window.
_DAYS_AHEAD = 366

Columns = Mapping[str, Column]


def prepare_insert(session: Any, keyspace: str, table: Table) -> InsertPlan:
    """Check a table against its declaration and prepare the INSERT of whole rows, ``USING TIMESTAMP ? [AND TTL ?]``.

    Blocking: run it in a thread.

    Raises:
        SinkError: the table is missing, has another primary key, or a collection that is not frozen.
    """
    found = _table_metadata(session, keyspace, table.name)
    partition_key = tuple(c.name for c in found.partition_key)
    clustering = tuple(c.name for c in found.clustering_key)
    expected = table.partition_key, table.clustering
    if (partition_key, clustering) != expected:
        raise SinkError(
            f"table {keyspace}.{table.name} has the primary key {_key(partition_key, clustering)}, "
            f"declared is {_key(*expected)}",
            hint=_HINT,
        )
    types = {c.name: c.cql_type for c in found.columns.values()}
    for name, kind in types.items():
        # Elements of an unfrozen list are written one by one: a repeated write would append, not replace.
        if kind.startswith(("list<", "set<", "map<")):
            raise SinkError(f"column {name} of {keyspace}.{table.name} is {kind}", hint=f"declare it as frozen<{kind}>")
    expires = table.retention_days > 0
    try:
        prepared = session.prepare(_insert(keyspace, table.name, list(types), expires))
    except InvalidRequest as e:
        raise SinkError(f"cannot write to {keyspace}.{table.name}: {e}", hint=_HINT) from None
    insert = InsertPlan(
        keyspace,
        table.name,
        prepared.query_id,
        tuple(types.items()),
        partition_key,
        clustering,
        expires,
        prepared,
    )
    return replace(insert, delete=prepare_delete(session, insert))


def require_expiry(session: Any, tables: Iterable[Table], now_ms: int) -> None:
    """Check that Cassandra accepts the expiry of new rows: its older storage format only has dates until 2038. Blocking.

    A role without access to Cassandra's settings skips the check for 5.0; then the writer stops at the first such row.

    Raises:
        SinkError: the retention of a table reaches beyond 2038-01-19, and Cassandra does not accept that.
    """
    late = [t for t in tables if t.retention_days and now_ms + t.retention_days * DAY_MS > LAST_EXPIRY_MS]
    if not late:
        return
    release = session.execute("SELECT release_version FROM system.local").one().release_version
    if int(release.split(".")[0]) >= 5:
        try:
            mode = session.execute(
                "SELECT value FROM system_views.settings WHERE name = 'storage_compatibility_mode'"
            ).one()
        except Unauthorized:
            return
        if mode is None or mode.value == "NONE":
            return
    table = max(late, key=lambda t: t.retention_days)
    raise SinkError(
        f"rows of {table.name} are kept for {table.retention_days:,} days, but Cassandra {release} rejects expiry dates "
        "after 2038-01-19",
        hint=EXPIRY_HINT,
    )


def replica_owner(session: Any, keyspace: str) -> ReplicaOwner | None:
    """Return a function that names one local replica of a routing key; None for a single node.

    Rows with the same replica may share a batch. Large clusters have so many different sets of replicas that rows with the
    same whole set would rarely fill one.
    """
    metadata = session.cluster.metadata
    if len(metadata.all_hosts()) < 2:
        return None
    distance = session.get_execution_profile(EXEC_PROFILE_DEFAULT).load_balancing_policy.distance

    def owner(routing_key: bytes) -> str:
        replicas = metadata.get_replicas(keyspace, routing_key)
        # Not the first one: the driver shuffles this list in place.
        return min((str(host.endpoint) for host in replicas if distance(host) == HostDistance.LOCAL), default="")

    return owner


def _table_metadata(session: Any, keyspace: str, name: str) -> Any:
    spaces = session.cluster.metadata.keyspaces
    if keyspace not in spaces:
        raise SinkError(f"Cassandra has no keyspace {keyspace}", hint=CREATION_HINT)
    tables = spaces[keyspace].tables
    if name not in tables:
        raise SinkError(
            f"keyspace {keyspace} has no table {name}; it has {', '.join(sorted(tables)) or 'none'}", hint=_HINT
        )
    return tables[name]


def _insert(keyspace: str, table: str, columns: Sequence[str], expires: bool) -> str:
    names = ", ".join(protect_name(c) for c in columns)
    marks = ", ".join("?" for _ in columns)
    using = "USING TIMESTAMP ? AND TTL ?" if expires else "USING TIMESTAMP ?"
    return f"INSERT INTO {protect_name(keyspace)}.{protect_name(table)} ({names}) VALUES ({marks}) {using}"  # noqa: S608 — every identifier is quoted


def _key(partition_key: Sequence[str], clustering: Sequence[str]) -> str:
    return "(" + ", ".join([f"({', '.join(partition_key)})", *clustering]) + ")"


@dataclass(frozen=True, slots=True)
class TableTarget:
    """The Cassandra table of a topic, and the functions that turn decoded records into its rows.

    Attributes:
        time: the column with the time of a row; empty if there is none.
        complete: adds the columns of the table that are not among the decoded ones.
        stamps: returns the write timestamps and the expiries of the rows.
        series_key: the key columns that are listed in the catalogue of series, the table of all keys that have rows.
        catalogued_ms: the range of times that this catalogue covers.
        indexed_bucket: the column with the time bucket, if the sink records in an index which buckets have rows.
    """

    table: Table
    time: str
    complete: Callable[[Columns], Columns]
    stamps: Callable[[Columns], RowTimestamps]
    series_key: tuple[str, ...]
    catalogued_ms: range | None = None
    indexed_bucket: str | None = None

    def rows(self, columns: Columns) -> tuple[Columns, RowTimestamps]:
        """Return all columns of the table, and the write timestamps and expiries of the rows."""
        return self.complete(columns), self.stamps(columns)


def add_day(columns: Columns) -> Columns:
    """Return rows with the column ``day``, which is that of their ``window_start`` in UTC."""
    starts = columns["window_start"]
    assert isinstance(starts, Longs)
    return {**columns, "day": Longs(starts.values.clip(-MAX_TIME_MS, MAX_TIME_MS) // DAY_MS, starts.valid)}


ALERTS_TABLE = Table("alerts", ("rule", "day"), ("window_start", "key"))
ALERTS_TARGET = TableTarget(ALERTS_TABLE, "window_start", add_day, result_timestamps, series_key=("rule",))


def declared_target(result: ResultTable) -> TableTarget:
    """Return the target of the rows of a view."""

    def stamps(columns: Columns) -> RowTimestamps:
        expires_ms = result.read_expiries(columns)
        if expires_ms is not None:
            # One row with a time in the far future must not stop the sink, so it never expires.
            # `require_expiry` has checked that Cassandra accepts the expiry of rows with present times.
            accepted_ms = max(
                LAST_EXPIRY_MS, time_ns() // 1_000_000 + (result.table.retention_days + _DAYS_AHEAD) * DAY_MS
            )
            expires_ms = np.where(expires_ms > accepted_ms, NEVER_MS, expires_ms)
        return replace(result_timestamps(columns), expires_ms=expires_ms)

    return TableTarget(
        result.table,
        stamps=stamps,
        time=result.time,
        complete=result.name_columns,
        series_key=result.series_key,
        catalogued_ms=result.catalogued_ms,
        indexed_bucket=result.indexed_bucket,
    )
