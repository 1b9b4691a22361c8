"""Keeps the identity of rows independent of the task that computes them.

In division 0, before any resize, nodes seed their ids with their partition, and the primary key in Cassandra has that partition
too. A resize must change neither. So later divisions use a row's *logical partition* instead: the partition that it would have
had in division 0.

Most views have a single logical partition, and nothing is computed for them. With several, a gathered node derives the logical
partition from its key. The maps and unions before the result may drop the key, so they pass the logical partition on in the
column `LOGICAL_PARTITION`. The dataflow gives each runner a `NodeLogicalPartitions`, with which the runner seeds its ids.
"""

import json
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from decimal import Decimal
from functools import partial
from typing import Self

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.arrow_columns import spans_from_arrow
from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.formats.columnar.records import I64, U8, Spans
from fluvial.base.transport.other_partitioners import crc32_partition, fnv1a_partition
from fluvial.base.transport.partitioner import partition_for
from fluvial.stream_apps.plan.views.nodes import (
    ID,
    LOGICAL_PARTITION,
    SCOPE,
    SHUFFLE,
    Access,
    Exchange,
    KeptEvents,
    Node,
    Scan,
)
from fluvial.stream_apps.plan.views.placement import find_key, is_partial, trace_ids
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.storage.changes import numbers_of, take_rows, with_columns
from fluvial.stream_apps.views.storage.hashing import as_array, as_integers, hash_rows, mix, positions_of
from fluvial.stream_apps.views.tables.events import partition_of_event

MURMUR2 = "murmur2"
# Checkpoints store these names.
_OTHER_PARTITIONERS = {"crc32": crc32_partition, "fnv1a": fnv1a_partition}


@dataclass(frozen=True, slots=True)
class LogicalPartitions:
    """The partitions with which a view has begun in one topic. Stored as JSON in the array ``logical_partitions`` of its runner.

    Attributes:
        count: the number of partitions. It is 1 if the view has begun in a routed division.
        partitioner: the partitioner of the table's producers. It only matters if the view `needs_partitioner`.
    """

    count: int = 1
    partitioner: str = MURMUR2

    @classmethod
    def from_array(cls, array: U8) -> Self:
        """Restore an instance from the result of `as_array`."""
        return cls(**json.loads(array.tobytes()))

    def as_array(self) -> U8:
        """Return the stored form."""
        return np.frombuffer(json.dumps(asdict(self)).encode(), np.uint8)


@dataclass(frozen=True, slots=True)
class NodeLogicalPartitions:
    """Tells one node in one task the logical partitions of its rows.

    Attributes:
        constant: the logical partition of all rows, unless there are ``finders``. For partial results, it is the task.
        finders: for each input, a function that computes the logical partitions from rows with the input's key.
        columns: the column `LOGICAL_PARTITION` if the output of the node has it, and otherwise empty.
    """

    task: int
    constant: int
    finders: Sequence[Callable[[pa.Table], I64]] = ()
    columns: tuple[str, ...] = ()

    def find(self, rows: pa.Table, side: int = 0) -> I64 | int:
        """Return the logical partitions of rows that have `LOGICAL_PARTITION`, or the key of an input."""
        if not self.finders or not len(rows):
            return self.constant
        return (
            numbers_of(rows, LOGICAL_PARTITION) if LOGICAL_PARTITION in rows.schema.names else self.finders[side](rows)
        )

    def find_each(self, rows: pa.Table, side: int = 0) -> I64:
        """Return the logical partition of each row as an array, even if all rows have the same one."""
        return np.full(len(rows), self.find(rows, side), np.int64)

    def attach(self, rows: pa.Table) -> pa.Table:
        """Return the rows with the column `LOGICAL_PARTITION`, if the output of the node needs it."""
        if not self.columns or LOGICAL_PARTITION in rows.schema.names:
            return rows
        return with_columns(rows, {LOGICAL_PARTITION: self.find_each(rows)})

    def attach_by_scope(self, rows: pa.Table, inputs: Sequence[pa.Table]) -> pa.Table:
        """Add `LOGICAL_PARTITION` to rows without a key. Each of their scopes must be among the rows of an input."""
        scopes = np.concatenate([numbers_of(source, SCOPE) for source in inputs])
        logical_partitions = np.concatenate([self.find_each(source, side) for side, source in enumerate(inputs)])
        scopes, first_rows = np.unique(scopes, return_index=True)
        return with_columns(
            rows, {LOGICAL_PARTITION: logical_partitions[first_rows[scopes.searchsorted(numbers_of(rows, SCOPE))]]}
        )

    def hash_rows(self, rows: pa.Table, columns: Sequence[str], first_seed: int = 0) -> I64:
        """Return a hash of each row, whose seed is the sum of ``first_seed`` and its logical partition."""
        logical_partitions = self.find(rows)
        if not isinstance(logical_partitions, np.ndarray):
            return hash_rows(rows, columns, first_seed + logical_partitions)
        hashes = np.empty(len(rows), np.int64)
        hashed = rows.select(list(dict.fromkeys(columns)))
        for logical_partition in np.flatnonzero(np.bincount(logical_partitions)).tolist():
            numbers = np.flatnonzero(logical_partitions == logical_partition)
            hashes[numbers] = hash_rows(take_rows(hashed, numbers), columns, first_seed + logical_partition)
        return hashes


def derive_logical_partitions(
    view: PlannedView, node: Node, task: int, logical_partitions: LogicalPartitions | None
) -> NodeLogicalPartitions:
    """Return the logical partitions of a node. Without ``logical_partitions``, as in division 0, they are its task."""
    if logical_partitions is None or is_partial(node):
        return NodeLogicalPartitions(task, constant=task)
    if logical_partitions.count == 1:
        return NodeLogicalPartitions(task, constant=0)
    columns = (LOGICAL_PARTITION,) if node in trace_ids(view.nodes[-1]) else ()
    if isinstance(node, KeptEvents) and isinstance(scan := node.inputs[0], Scan) and scan.expires_by:
        by_name = {name: column for column, name in scan.fields.items()}
        key = [by_name[name] for name in view.tables[scan.table].primary_key]
        find_kept = partial(_find_by_table_id, logical_partitions, key, time=by_name[scan.expires_by])
        return NodeLogicalPartitions(task, 0, [find_kept], columns)
    if isinstance(node, Scan | KeptEvents):
        primary_key = view.tables[node.traits.place].primary_key
        return NodeLogicalPartitions(task, 0, [partial(_find_by_table_id, logical_partitions, primary_key)], columns)
    keys = [node.key] if isinstance(node, Exchange) else [find_key(node, side) for side in range(len(node.inputs))]
    find = _find_by_shuffle_key if node.traits.place == SHUFFLE else find_by_record_key
    return NodeLogicalPartitions(task, 0, [partial(find, logical_partitions, key) for key in keys if key], columns)


def list_fitting_partitioners(keys: pa.Array | pa.ChunkedArray, partition: int, count: int) -> set[str]:
    """Return the names of the partitioners that put all these keys of a table into ``partition``, out of ``count`` partitions."""
    record_keys = _as_record_keys(keys.unique().drop_null())
    fitting = {MURMUR2} if (partition_for(record_keys, count) == partition).all() else set()
    for name, choose in _OTHER_PARTITIONERS.items():
        if all(choose(record_keys.bytes_at(row) or b"", count) == partition for row in range(len(record_keys))):
            fitting.add(name)
    return fitting


def _find_by_shuffle_key(logical_partitions: LogicalPartitions, key: Sequence[str], rows: pa.Table) -> I64:
    return hash_rows(rows, key) % logical_partitions.count


def find_by_record_key(logical_partitions: LogicalPartitions, key: Sequence[str], rows: pa.Table) -> I64:
    """Return the partitions into which producers put the values of a table's key column."""
    [column] = key
    values = as_array(rows[column])
    if logical_partitions.partitioner == MURMUR2:
        return partition_for(_as_record_keys(values), logical_partitions.count)
    choose = _OTHER_PARTITIONERS[logical_partitions.partitioner]
    encoded = values.dictionary_encode()
    keys = _as_record_keys(encoded.dictionary)
    partitions = np.array(
        [choose(keys.bytes_at(row) or b"", logical_partitions.count) for row in range(len(keys))], np.int64
    )
    return partitions[as_integers(encoded.indices)]


def _find_by_table_id(
    logical_partitions: LogicalPartitions, primary_key: Sequence[str], rows: pa.Table, time: str | None = None
) -> I64:
    """Return the partitions that have given the rows of a table their ids. That works for any partitioner.

    The ids also cover the column ``time``, if there is one; see `Scan.expires_by`.
    """
    ids = numbers_of(rows, ID)
    if not primary_key:
        return partition_of_event(ids) % logical_partitions.count
    partitions = np.zeros(len(rows), np.int64)
    keys = rows.select(primary_key).combine_chunks()
    for partition in range(1, logical_partitions.count):
        own_ids = hash_rows(keys, primary_key, seed=1 + partition)
        if time is not None:
            own_ids = mix(own_ids, positions_of(rows, Access(position=time)))
        partitions[own_ids == ids] = partition
    return partitions


def _as_record_keys(values: pa.Array) -> Spans:
    """Return the texts of `TableRules.record_keys` for values without nulls."""
    if pa.types.is_temporal(values.type):
        values = pa.array(as_integers(values))
    if pa.types.is_integer(values.type) or values.type in (pa.string(), pa.large_string()):
        return spans_from_arrow(values.cast(pa.large_string()))
    return spans_from_strings([_print_key(value) for value in values.to_pylist()])


def _print_key(value: object) -> str:
    match value:
        case bytes():
            return value.hex()
        case Decimal():
            return str(int(f"{value:f}".replace(".", "")))
        case bool() | float():
            return str(value + 0)
    return str(value)
