"""Side tables: copies of a result table's layout that a replay writes into, to be compared, promoted or dropped."""

import asyncio
import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np

from fluvial.base.cassandra import connected
from fluvial.base.cassandra.names import protect_name
from fluvial.base.formats.columnar.records import Column
from fluvial.base.query import QueryTable
from fluvial.deployment.provision.tables import DDL_SECONDS, change_schema
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.repair.protocol import Correction
from fluvial.settings import Settings
from fluvial.sinks.rows import row_batches, writable_rows
from fluvial.sinks.tables import prepare_insert, replica_owner, result_target
from fluvial.sinks.writer import create_writer
from fluvial.stream_apps.log.replays import ReplayError

_SUFFIX = re.compile(r"[a-z][a-z0-9_]*")
MAX_NAME_LENGTH = 48


def side_name(table: str, suffix: str) -> str:
    """Return the name of a side table.

    Raises:
        ReplayError: Cassandra does not accept the name.
    """
    name = f"{table}_{suffix}"
    if not _SUFFIX.fullmatch(suffix) or len(name) > MAX_NAME_LENGTH:
        raise ReplayError(
            f"invalid suffix {suffix!r} for a side table of {table}",
            hint=f"use up to {MAX_NAME_LENGTH - len(table) - 1} lower-case letters, digits and _, starting with a letter",
        )
    return name


def table_exists(session: Any, keyspace: str, name: str) -> bool:
    """Return whether the table exists."""
    session.cluster.refresh_keyspace_metadata(keyspace)
    return name in session.cluster.metadata.keyspaces[keyspace].tables


def create_side_table(session: Any, table: QueryTable, name: str) -> None:
    """Create a table with the same columns and keys, unless it exists. Blocking."""
    metadata = session.cluster.metadata.keyspaces[table.keyspace].tables[table.name]
    columns = ", ".join(f"{protect_name(c.name)} {c.cql_type}" for c in metadata.columns.values())
    partition = ", ".join(protect_name(c.name) for c in metadata.partition_key)
    clustering = [(protect_name(c.name), "DESC" if c.is_reversed else "ASC") for c in metadata.clustering_key]
    key = ", ".join([f"({partition})", *(column for column, _ in clustering)])
    order = ", ".join(f"{column} {direction}" for column, direction in clustering)
    options = [f"CLUSTERING ORDER BY ({order})"] if order else []
    options.append(f"comment = 'A side table of {table.name}: fluvial compare, promote or drop it.'")
    session.execute(
        f"CREATE TABLE IF NOT EXISTS {protect_name(table.keyspace)}.{protect_name(name)} ({columns}, "
        f"PRIMARY KEY ({key})) WITH {' AND '.join(options)}",
        timeout=DDL_SECONDS,
    )


def drop_side_table(settings: Settings, name: str, suffix: str) -> None:
    """Drop a side table. Blocking."""
    table = f"{protect_name(settings.cassandra.keyspace)}.{protect_name(side_name(name, suffix))}"
    with connected(settings.cassandra, "read") as session:
        change_schema(session, f"DROP TABLE IF EXISTS {table}")


class SideTable:
    """A side table, written in the same way as by the sink."""

    def __init__(self, settings: Settings, pipeline: PlannedPipeline, session: Any, name: str) -> None:
        """Use the session for writing. Blocking."""
        table = replace(pipeline.table, name=name)
        self._rows_per_batch = settings.sink.rows_per_batch
        self._plan = prepare_insert(session, settings.cassandra.keyspace, table)
        self._owner = replica_owner(session, settings.cassandra.keyspace)
        self._target = result_target(table)
        self._now_ms = settings.clients.now_ms
        self._writer = create_writer(session, settings.cassandra, settings.sink.max_in_flight)

    async def publish(self, changed: Correction, recomputed: Mapping[str, Column], partition: int) -> None:
        """Write the changed rows; return when Cassandra has acknowledged all of them. Nothing else reads a side table."""
        await self._writer.write(await asyncio.to_thread(self._batches, changed.result_rows))

    def _batches(self, part: Mapping[str, Column]) -> Any:
        columns, stamps = self._target.rows(part)
        return row_batches(
            self._plan,
            columns,
            np.flatnonzero(writable_rows(columns, self._plan)),
            stamps,
            now_ms=self._now_ms(),
            rows_per_batch=self._rows_per_batch,
            owner=self._owner,
        )
