"""Compares all rows that a result topic stands for with DuckDB's.

Results have up to gigabytes, so each row is reduced to a *digest*: a hash of its exact columns, and its floating-point numbers.
"""

from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any

import duckdb
import numpy as np
import pyarrow as pa
from expected_rows import SUM_ERROR, WrongRowsError, query

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.columnar.arrow_columns import column_to_arrow, spans_to_arrow
from fluvial.base.transport.deletions import is_deletion
from fluvial.base.transport.registry import Registry
from fluvial.settings import Settings
from fluvial.stream_apps.declare.sql.definitions import SqlColumn
from fluvial.stream_apps.log.sources import TopicSource
from fluvial.stream_apps.plan.views.database import WINDOW_MACROS
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.results import view_schema

FETCH_BYTES = 8 << 20
# In a changelog, 1 for an added row and −1 for a removed one.
SIGN_COLUMN = SqlColumn("change_sign", "INTEGER")
# Result topics have times as epoch ms, and dates as days.
_AS_PUBLISHED = {"TIMESTAMP WITH TIME ZONE": 'epoch_ms("{}")', "DATE": "\"{}\" - DATE '1970-01-01'"}


def compute_digests(select: str, columns: Sequence[SqlColumn], tables: Mapping[str, pa.Table]) -> pa.Table:
    """Return the digests of DuckDB's rows."""
    cells = [_AS_PUBLISHED.get(column.type, '"{}"').format(column.name) + f' AS "{column.name}"' for column in columns]
    return query(
        f"{WINDOW_MACROS} SELECT {_select_digest(columns)} FROM (SELECT {', '.join(cells)} FROM ({select}))", **tables
    )


async def read_view_digests(settings: Settings, view: PlannedView) -> pa.Table:
    """Return the digests of the rows that a sink would leave in a view's table. At equal versions, a deletion wins."""
    layout = view.layout
    key = ", ".join(f'"{layout.fields[name]}"' for name in (*layout.partition_key, *layout.clustering))
    change = f"hash(concat_ws(',', {key})) AS row_key, 2 * source_offset + is_deleted::INTEGER AS version"
    return await _read_digests(_read_changes(settings, view.result_topic, view_schema(layout)), change, view.columns)


async def read_flink_digests(
    settings: Settings, topic: str, schema: Mapping[str, Any], columns: Sequence[SqlColumn]
) -> pa.Table:
    """Return the digests of the last record of each key, and of all records without a key."""
    key = "if(record_key IS NULL, (record_offset << 16 | record_partition)::UBIGINT, hash(record_key))"
    return await _read_digests(
        _read_changes(settings, topic, schema), f"{key} AS row_key, record_offset AS version", columns
    )


async def read_changelog_digests(
    settings: Settings, topic: str, schema: Mapping[str, Any], columns: Sequence[SqlColumn]
) -> pa.Table:
    """Return the digests of the rows that a topic of additions and removals adds up to."""
    chunks = [chunk async for chunk in _read_changes(settings, topic, schema)]
    if not chunks:
        return pa.table({})
    return query(
        f"""WITH counted AS (
            SELECT {_select_digest(columns)}, sum({SIGN_COLUMN.name})::BIGINT AS copies FROM changes GROUP BY ALL
        )
        SELECT counted.* EXCLUDE (copies) FROM counted, range(abs(copies))""",
        changes=pa.concat_tables(chunks),
    )


def require_same_rows(published: pa.Table, expected: pa.Table, relative_error: float = SUM_ERROR) -> None:
    """Raise `WrongRowsError` unless two tables have the same digests equally often, in any order."""
    if len(published) != len(expected):
        raise WrongRowsError(f"the result has {len(published):,} rows, SQL has {len(expected):,}")
    if not len(expected):
        return
    published = query("FROM digests ORDER BY ALL", digests=published)
    expected = query("FROM digests ORDER BY ALL", digests=expected)
    if not published["exact"].equals(expected["exact"]):
        raise WrongRowsError(f"the {len(expected):,} rows have other texts, integers or times than those of SQL")
    for name in expected.schema.names[1:]:
        if not np.allclose(published[name], expected[name], rtol=relative_error, atol=0):
            raise WrongRowsError(f"the column {name} differs from SQL")


def _select_digest(columns: Sequence[SqlColumn]) -> str:
    """Deletions have blank fields, which are no numbers."""
    exact_values = []
    numbers = []
    for column in columns:
        if column.type.startswith(("DOUBLE", "DECIMAL")):
            numbers.append(f', TRY_CAST("{column.name}" AS DOUBLE) AS "{column.name}"')
        else:
            exact_values.append(f'TRY_CAST("{column.name}" AS {"VARCHAR" if column.type == "VARCHAR" else "BIGINT"})')
    return f"hash({', '.join(exact_values) or 0}) AS exact{''.join(numbers)}"


async def _read_digests(chunks: AsyncIterator[pa.Table], change: str, columns: Sequence[SqlColumn]) -> pa.Table:
    """``change`` selects the ``row_key`` and the ``version`` of a record."""
    with duckdb.connect() as connection:
        projection = f"{_select_digest(columns)}, {change}, is_deleted"
        changes = [connection.from_arrow(chunk).project(projection).to_arrow_table() async for chunk in chunks]
    if not changes:
        return pa.table({})
    return query(
        """SELECT * EXCLUDE (row_key, version, is_deleted)
        FROM (SELECT DISTINCT ON (row_key) * FROM changes ORDER BY version DESC) WHERE NOT is_deleted""",
        changes=pa.concat_tables(changes),
    )


async def _read_changes(settings: Settings, topic: str, schema: Mapping[str, Any]) -> AsyncIterator[pa.Table]:
    """Yield the fields of all records, with their places in the topic.

    Raises:
        WrongRowsError: one cannot be decoded.
    """
    with Registry(settings.registry) as registry:
        decoder = Decoder(schema, registry)
        async with TopicSource(settings.kafka, topic, fetch_bytes=FETCH_BYTES) as source:
            async for batch in source.read(await source.read_bounds()):
                records = batch.columns()
                rows = decoder.decode(records)
                if rows.errors:
                    raise WrongRowsError(f"cannot decode {topic}: {rows.errors[0]}")
                yield pa.table(
                    {
                        **{name: column_to_arrow(column) for name, column in rows.columns.items()},
                        "record_key": spans_to_arrow(records.key, pa.large_binary()),
                        "record_partition": np.full(len(records), records.partition),
                        "record_offset": records.offset,
                        "is_deleted": is_deletion(records) | (records.value.length < 0),
                    }
                )
