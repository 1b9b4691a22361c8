"""Side tables: copies of a result table's layout that a replay writes into, to be compared, promoted or dropped."""

import asyncio
import re
from collections.abc import Mapping
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any

import numpy as np
import pyarrow as pa
from cassandra.metadata import protect_name

from fluvial.avro.registry import Registry
from fluvial.cassandra import connected
from fluvial.columnar.arrow_columns import spans_from_arrow
from fluvial.columnar.columns import double_lists, doubles, longs, string_lists
from fluvial.columnar.records import I64, Column
from fluvial.correct.replay.cascade import Cascade, new_encoder
from fluvial.correct.replay.plan import pipeline_and_topic
from fluvial.correct.replay.recompute import ALL_PARTITIONS, WindowRange
from fluvial.correct.replay.writing import (
    PROVENANCE,
    RowDifferences,
    check_table_generation,
    compare_rows,
    deletion_columns,
    primary_key,
    publish_in_chunks,
    read_rows,
    wait_for_sink,
)
from fluvial.diagnostics.progress import ReportProgress, no_report
from fluvial.log.replays import DONE, READING, ReplayError, ReplayRecord, ReplayRecords
from fluvial.parsing.timestamps import EARLIEST, datetime_from_ms, ms_from_datetime
from fluvial.plan.graph import Catalog
from fluvial.plan.steps import reader_of
from fluvial.provision.tables import DDL_SECONDS
from fluvial.query import QueryTable, describe_table
from fluvial.query.plan import limited
from fluvial.settings import Settings
from fluvial.stream_apps.operators.windows.operator import exported_states
from fluvial.stream_apps.repair.protocol import Correction
from fluvial.transport.publisher import Publisher

# All rows, from the year 1 to 9998.
EVERYTHING = WindowRange(ms_from_datetime(EARLIEST), 253_370_764_800_000)

_SUFFIX = re.compile(r"[a-z][a-z0-9_]*")
MAX_NAME_LENGTH = 48


@dataclass(frozen=True, slots=True)
class CellChange:
    """A cell that differs."""

    key: tuple[Any, ...]
    window_start: int
    column: str
    table: Any
    side: Any


@dataclass(frozen=True, slots=True)
class SideTableComparison:
    """A table and its side table in a time range. ``not_final`` counts rows that the worker will still complete.

    Row numbers in ``found`` refer to the table (left) and the side table (right).
    """

    table: QueryTable
    side: str
    span: WindowRange
    made_by: ReplayRecord | None
    left: pa.Table
    right: pa.Table
    found: RowDifferences
    only_table: I64
    not_final: int

    @property
    def equal(self) -> bool:
        """Whether all final rows exist on both sides and have equal values."""
        return not (len(self.found.changed) or len(self.only_table) or len(self.found.right))

    def to_promote(self, *, settled: bool) -> I64:
        """Return the side table's rows that are missing or different in the table; all if `wait_for_table` was false."""
        if not settled:
            return np.arange(len(self.right))
        return np.sort(np.concatenate([self.found.changed[:, 1], self.found.right]))

    def changes(self, limit: int) -> list[CellChange]:
        """Return the differing cells of the first ``limit`` differing rows."""
        keys = primary_key(self.table)
        values = [c for c in self.left.column_names if c in self.right.column_names and c not in (*keys, *PROVENANCE)]
        out = []
        for mine, theirs in self.found.changed[:limit].tolist():
            a, b = self._shown(self.left, mine), self._shown(self.right, theirs)
            key = tuple(a[n] for n in keys if n != self.table.time)
            out += [CellChange(key, a[self.table.time], c, a[c], b[c]) for c in values if a[c] != b[c]]
        return out

    def _shown(self, rows: pa.Table, number: int) -> dict[str, Any]:
        """Return a row as `fluvial query` shows it."""
        one = rows.slice(number, 1)
        columns = limited({name: one[name] for name in one.column_names}, self.table.aggregates)
        return {name: column[0].as_py() for name, column in columns.items()}


def compare_side_table(
    settings: Settings, name: str, suffix: str, begin: int | None, end: int | None
) -> SideTableComparison:
    """Compare a table with its side table, by default in the range of the replay that created it. Blocking.

    Raises:
        ReplayError: the side table does not exist, or its replay is not finished.
        CassandraError, QueryError: Cassandra does not answer.
    """
    keyspace = settings.cassandra.keyspace
    side = side_name(name, suffix)
    with connected(settings.cassandra, "read", keyspace=keyspace) as session:
        table = describe_table(session, keyspace, name)
        if not exists(session, keyspace, side):
            raise ReplayError(
                f"table {side} does not exist", hint=f"`fluvial replay {name} --from … --into {suffix}` creates it"
            )
        runs = [r for r in ReplayRecords(session, keyspace).of(name) if r.destination == side]
        made_by = runs[0] if runs else None
        if made_by is not None and made_by.status != DONE:
            raise ReplayError(
                f"the replay into {side} is not finished", hint=f"run `fluvial replay {name} --into {suffix} --resume`"
            )
        whole = (
            WindowRange(ms_from_datetime(made_by.range_begin), ms_from_datetime(made_by.range_end))
            if made_by
            else EVERYTHING
        )
        span = WindowRange(whole.begin if begin is None else begin, whole.end if end is None else end)
        left = read_rows(session, table, span)
        right = read_rows(session, describe_table(session, keyspace, side), span)
    found = compare_rows(primary_key(table), left, right)
    final = left["final"].to_numpy()[found.left] == 1
    return SideTableComparison(table, side, span, made_by, left, right, found, found.left[final], int((~final).sum()))


def drop_side_table(settings: Settings, name: str, suffix: str) -> None:
    """Drop a side table. Blocking."""
    with connected(settings.cassandra, "read") as session:
        drop(session, settings.cassandra.keyspace, side_name(name, suffix))


@dataclass(frozen=True, slots=True)
class Promotion:
    """The result of a promotion: ``rows`` were published under a new generation. ``in_table`` as in `ReplaySummary`.

    ``unreached`` are the rollups that merge states, which a side table does not have.
    """

    generation: int
    rows: int
    in_table: bool
    unreached: tuple[str, ...] = ()


async def wait_for_table(
    settings: Settings, catalog: Catalog, name: str, *, report: ReportProgress = no_report
) -> bool:
    """Wait until the sink has written the pipeline's result topic, so that the comparison is complete.

    Return False if it does not: unwritten rows could then hide differences, so all rows must be promoted.
    """
    pipeline, _ = pipeline_and_topic(settings, catalog, name)
    return await wait_for_sink(settings, pipeline.result_topic, "first writes", report)


async def promote_rows(
    settings: Settings,
    catalog: Catalog,
    compared: SideTableComparison,
    rows: I64,
    *,
    report: ReportProgress = no_report,
) -> Promotion:
    """Publish rows of the side table to the result topic, under a new highest generation.

    Raises:
        PublishError: Kafka did not acknowledge all rows. The promotion can be repeated safely.
        ReplayError: the table has rows of a higher generation than the settings, written by a worker.
    """
    pipeline, plan = pipeline_and_topic(settings, catalog, compared.table.name)
    readers = plan.forwards.get(pipeline.name, ())
    reached = [rekey for rekey in readers if not exported_states([rekey])]
    if not pipeline.window.becomes_final:
        raise ReplayError(
            f"rows of {pipeline.name} cannot be promoted: with a higher generation, no newer event would replace them",
            hint="for a changed declaration, run `fluvial plan`, then `fluvial apply`",
        )
    topic, cassandra = pipeline.result_topic, settings.cassandra
    async with AsyncExitStack() as stack:
        registry = stack.enter_context(Registry(settings.registry))
        session = stack.enter_context(connected(cassandra, "read", keyspace=cassandra.keyspace))
        records = ReplayRecords(session, cassandra.keyspace)
        encoder = await asyncio.to_thread(new_encoder, settings, catalog, registry, plan, pipeline, reached)
        generation = encoder.deployment.generation(pipeline.name)
        record = await asyncio.to_thread(records.allocate, _promotion(generation, compared, topic))
        check_table_generation(compared.left, record)
        cascade = Cascade(encoder, await stack.enter_async_context(Publisher(settings.kafka)))
        columns = as_columns(compared.right.take(rows), catalog.schema_of(topic))
        columns["generation"] = longs(np.full(len(rows), record.generation))
        no_deletions = deletion_columns(pipeline, compared.right.slice(0, 0), record.generation)
        await publish_in_chunks(
            cascade, Correction(pipeline, columns, no_deletions), np.arange(len(rows)), ALL_PARTITIONS
        )
        changed = len(compared.found.changed)
        done = replace(record, status=DONE, changed=changed, added=len(rows) - changed, unchanged=0)
        await asyncio.to_thread(records.update, done)
    in_table = await wait_for_sink(settings, topic, "writes", report)
    return Promotion(record.generation, len(rows), in_table, tuple(reader_of(r) for r in readers if r not in reached))


def as_columns(table: pa.Table, schema: Mapping[str, Any]) -> dict[str, Column]:
    """Convert a plain Arrow table to the columns of a result schema."""
    out: dict[str, Column] = {}
    for field in schema["fields"]:
        column = table[field["name"]].combine_chunks()
        if pa.types.is_list(column.type):
            items = [x or [] for x in column.to_pylist()]
            out[field["name"]] = (
                string_lists(items) if pa.types.is_string(column.type.value_type) else double_lists(items)
            )
        elif pa.types.is_string(column.type):
            out[field["name"]] = spans_from_arrow(column)
        else:
            values = column.fill_null(0).to_numpy(zero_copy_only=False)
            valid = column.is_valid().to_numpy(zero_copy_only=False) if isinstance(field["type"], list) else None
            out[field["name"]] = (doubles if pa.types.is_floating(column.type) else longs)(values, valid)
    return out


def _promotion(worker_generation: int, compared: SideTableComparison, topic: str) -> ReplayRecord:
    now, made_by = datetime.now(UTC), compared.made_by
    return ReplayRecord(
        pipeline=compared.table.name, generation=0, status=READING, origin=compared.side, destination=topic,
        range_begin=datetime_from_ms(compared.span.begin), range_end=datetime_from_ms(compared.span.end),
        lateness=made_by.lateness if made_by else "", across_partitions=bool(made_by and made_by.across_partitions),
        starts={}, ends={}, worker_generation=worker_generation,
        fingerprint=made_by.fingerprint if made_by else "", finished=frozenset(), changed=0, added=0, unchanged=0,
        started_at=now, updated_at=now,
    )  # fmt: skip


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


def exists(session: Any, keyspace: str, name: str) -> bool:
    """Return whether the table exists."""
    session.cluster.refresh_keyspace_metadata(keyspace)
    return name in session.cluster.metadata.keyspaces[keyspace].tables


def create(session: Any, table: QueryTable, name: str) -> None:
    """Create a table with the same columns and keys, unless it exists. Blocking."""
    found = session.cluster.metadata.keyspaces[table.keyspace].tables[table.name]
    columns = ", ".join(f"{protect_name(c.name)} {c.cql_type}" for c in found.columns.values())
    partition = ", ".join(protect_name(c.name) for c in found.partition_key)
    clustering = [(protect_name(c.name), "DESC" if c.is_reversed else "ASC") for c in found.clustering_key]
    key = ", ".join([f"({partition})", *(column for column, _ in clustering)])
    order = ", ".join(f"{column} {direction}" for column, direction in clustering)
    options = [f"CLUSTERING ORDER BY ({order})"] if order else []
    options.append(f"comment = 'A side table of {table.name}: fluvial compare, promote or drop it.'")
    session.execute(
        f"CREATE TABLE IF NOT EXISTS {protect_name(table.keyspace)}.{protect_name(name)} ({columns}, "
        f"PRIMARY KEY ({key})) WITH {' AND '.join(options)}",
        timeout=DDL_SECONDS,
    )


def drop(session: Any, keyspace: str, name: str) -> None:
    """Drop a side table. Blocking."""
    session.execute(f"DROP TABLE IF EXISTS {protect_name(keyspace)}.{protect_name(name)}", timeout=DDL_SECONDS)
