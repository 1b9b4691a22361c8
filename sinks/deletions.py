"""Prepares the DELETE statement of a Cassandra table, and encodes the deletions of rows as CQL batches for the sink's writer.

Deletions use the same classes as inserts: an `InsertPlan` describes a prepared statement, and `RowBatches` has encoded batches.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np
from cassandra import InvalidRequest

from fluvial.base.cassandra.names import protect_name
from fluvial.base.formats.columnar.records import I64, Column
from fluvial.errors import SinkError
from fluvial.sinks.rows import (
    BATCH_BYTES,
    InsertPlan,
    RowBatches,
    composite_keys,
    cql_cells,
    fixed_width,
    group_keys,
    rows_as_bytes,
)


def prepare_delete(session: Any, insert: InsertPlan) -> InsertPlan:
    """Prepare the DELETE of whole rows from the table of an INSERT. Its ``columns`` are the primary key. Blocking.

    Raises:
        SinkError: the table has changed.
    """
    key = (*insert.partition_key, *insert.clustering)
    table = f"{protect_name(insert.keyspace)}.{protect_name(insert.name)}"
    conditions = " AND ".join(f"{protect_name(name)} = ?" for name in key)
    try:
        prepared = session.prepare(f"DELETE FROM {table} USING TIMESTAMP ? WHERE {conditions}")  # noqa: S608 (quoted)
    except InvalidRequest as error:
        raise SinkError(f"cannot remove rows of {table}: {error}", hint="`fluvial init` lists differences") from None
    types = dict(insert.columns)
    columns = tuple((name, types[name]) for name in key)
    return replace(insert, query_id=prepared.query_id, columns=columns, expires=False, statement=prepared)


def deletion_batches(
    plan: InsertPlan, columns: Mapping[str, Column], rows: I64, timestamps: I64, *, rows_per_batch: int
) -> RowBatches:
    """Group the deletions of some rows into batches of one Cassandra partition each.

    ``plan`` is from `prepare_delete`, and ``rows`` has the indexes of the rows to delete. ``columns`` must include the whole
    primary key, with any time bucket, and ``timestamps`` has a write timestamp for each row of ``columns``.

    A batch has at most ``rows_per_batch`` deletions, and fewer if it would exceed `BATCH_BYTES`.
    """
    cells = {name: cql_cells(columns[name], cql_type) for name, cql_type in plan.columns}
    partition_cells = [cells[name] for name in plan.partition_key]
    partitions, _ = group_keys(rows_as_bytes(b"", partition_cells, rows))
    order = np.argsort(partitions, kind="stable")
    rows, partitions = rows[order], partitions[order]
    encoded = rows_as_bytes(plan.prefix, [fixed_width(timestamps, ">i8"), *cells.values()], rows)
    batch_size = max(1, min(rows_per_batch, BATCH_BYTES // int(encoded.length.max(initial=1))))
    place_in_partition = np.arange(len(rows)) - np.searchsorted(partitions, partitions)
    firsts = np.flatnonzero(place_in_partition % batch_size == 0)
    starts = np.append(encoded.start, len(encoded.buffer))
    edges = np.append(firsts, len(rows))
    return RowBatches(
        plan=plan,
        body=encoded.buffer.data,
        bounds=starts[edges].tolist(),
        counts=np.diff(edges).tolist(),
        routing=[key or b"" for key in composite_keys(partition_cells, rows[firsts]).tolist()],
        rows=len(rows),
        expired=0,
        superseded=0,
        source=rows,
        starts=starts,
        ttl=None,
        written=timestamps[rows],
    )
