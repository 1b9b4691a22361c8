"""Keeps the identity of rows independent of the task that computes them.

In division 0, nodes seed their ids with their partition, and the primary key in Cassandra has that partition too. A resize must
change neither. So later divisions use a row's *home* instead: the partition that it would have had in division 0.

Most views have a single home, and nothing is computed for them. With several, a gathered node derives the home from its key.
The maps and unions before the result may drop that key, so they pass the home on in the column `HOME`.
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
from fluvial.stream_apps.plan.views.nodes import HOME, ID, SCOPE, SHUFFLE, Exchange, KeptEvents, Node, Scan
from fluvial.stream_apps.plan.views.placement import find_key, is_partial, trace_ids
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.storage.changes import numbers_of, take_rows, with_columns
from fluvial.stream_apps.views.storage.hashing import as_array, as_integers, hash_rows
from fluvial.stream_apps.views.tables.events import partition_of_event

MURMUR2 = "murmur2"
# Checkpoints store these names.
_OTHER_PARTITIONERS = {"crc32": crc32_partition, "fnv1a": fnv1a_partition}


@dataclass(frozen=True, slots=True)
class Homes:
    """The partitions with which a view has begun in one topic. Stored as JSON in the array ``homes`` of its runner.

    Attributes:
        count: 1 if it has begun in a routed division.
        partitioner: that of a table's producers. It only matters if the view `needs_partitioner`.
    """

    count: int = 1
    partitioner: str = MURMUR2

    @classmethod
    def from_array(cls, array: U8) -> Self:
        """Undo `as_array`."""
        return cls(**json.loads(array.tobytes()))

    def as_array(self) -> U8:
        """Return the stored form."""
        return np.frombuffer(json.dumps(asdict(self)).encode(), np.uint8)


@dataclass(frozen=True, slots=True)
class NodeHomes:
    """Tells one node in one task the homes of its rows.

    Attributes:
        constant: the home of all rows, unless there are ``finders``. For partial results, it is the task.
        finders: for each input, a function of rows that have its key.
        columns: `HOME`, if the output of the node has that.
    """

    task: int
    constant: int
    finders: Sequence[Callable[[pa.Table], I64]] = ()
    columns: tuple[str, ...] = ()

    def find(self, rows: pa.Table, side: int = 0) -> I64 | int:
        """Return the homes of rows that have `HOME`, or the key of an input."""
        if not self.finders or not len(rows):
            return self.constant
        return numbers_of(rows, HOME) if HOME in rows.schema.names else self.finders[side](rows)

    def find_each(self, rows: pa.Table, side: int = 0) -> I64:
        """Like `find`, but always return an array."""
        return np.full(len(rows), self.find(rows, side), np.int64)

    def attach(self, rows: pa.Table) -> pa.Table:
        """Return rows with ``columns``."""
        if not self.columns or HOME in rows.schema.names:
            return rows
        return with_columns(rows, {HOME: self.find_each(rows)})

    def attach_by_scope(self, rows: pa.Table, inputs: Sequence[pa.Table]) -> pa.Table:
        """Add `HOME` to rows without a key. Each of their scopes must be among the rows of an input."""
        scopes = np.concatenate([numbers_of(source, SCOPE) for source in inputs])
        homes = np.concatenate([self.find_each(source, side) for side, source in enumerate(inputs)])
        scopes, first_rows = np.unique(scopes, return_index=True)
        return with_columns(rows, {HOME: homes[first_rows[scopes.searchsorted(numbers_of(rows, SCOPE))]]})

    def hash_rows(self, rows: pa.Table, columns: Sequence[str], first_seed: int = 0) -> I64:
        """Return a hash of each row, whose seed is the sum of ``first_seed`` and its home."""
        homes = self.find(rows)
        if not isinstance(homes, np.ndarray):
            return hash_rows(rows, columns, first_seed + homes)
        hashes = np.empty(len(rows), np.int64)
        hashed = rows.select(list(dict.fromkeys(columns)))
        for home in np.flatnonzero(np.bincount(homes)).tolist():
            numbers = np.flatnonzero(homes == home)
            hashes[numbers] = hash_rows(take_rows(hashed, numbers), columns, first_seed + home)
        return hashes


def derive_node_homes(view: PlannedView, node: Node, task: int, homes: Homes | None) -> NodeHomes:
    """Return the homes of a node. Without ``homes``, as in division 0, they are its task."""
    if homes is None or is_partial(node):
        return NodeHomes(task, constant=task)
    if homes.count == 1:
        return NodeHomes(task, constant=0)
    columns = (HOME,) if node in trace_ids(view.nodes[-1]) else ()
    if isinstance(node, Scan | KeptEvents):
        primary_key = view.tables[node.traits.place].primary_key
        return NodeHomes(task, 0, [partial(_find_by_table_id, homes, primary_key)], columns)
    keys = [node.key] if isinstance(node, Exchange) else [find_key(node, side) for side in range(len(node.inputs))]
    find = _find_by_shuffle_key if node.traits.place == SHUFFLE else _find_by_record_key
    return NodeHomes(task, 0, [partial(find, homes, key) for key in keys if key], columns)


def list_fitting_partitioners(keys: pa.Array | pa.ChunkedArray, partition: int, count: int) -> set[str]:
    """Return the partitioners that put all of some values of a table's key column into one of so many partitions."""
    record_keys = _as_record_keys(keys.unique().drop_null())
    fitting = {MURMUR2} if (partition_for(record_keys, count) == partition).all() else set()
    for name, choose in _OTHER_PARTITIONERS.items():
        if all(choose(record_keys.bytes_at(row) or b"", count) == partition for row in range(len(record_keys))):
            fitting.add(name)
    return fitting


def _find_by_shuffle_key(homes: Homes, key: Sequence[str], rows: pa.Table) -> I64:
    return hash_rows(rows, key) % homes.count


def _find_by_record_key(homes: Homes, key: Sequence[str], rows: pa.Table) -> I64:
    [column] = key
    values = as_array(rows[column])
    if homes.partitioner == MURMUR2:
        return partition_for(_as_record_keys(values), homes.count)
    choose = _OTHER_PARTITIONERS[homes.partitioner]
    encoded = values.dictionary_encode()
    keys = _as_record_keys(encoded.dictionary)
    partitions = np.array([choose(keys.bytes_at(row) or b"", homes.count) for row in range(len(keys))], np.int64)
    return partitions[as_integers(encoded.indices)]


def _find_by_table_id(homes: Homes, primary_key: Sequence[str], rows: pa.Table) -> I64:
    """Return the partitions that have given the rows of a table their ids. That works for any partitioner."""
    ids = numbers_of(rows, ID)
    if not primary_key:
        return partition_of_event(ids) % homes.count
    partitions = np.zeros(len(rows), np.int64)
    keys = rows.select(primary_key).combine_chunks()
    for partition in range(1, homes.count):
        partitions[hash_rows(keys, primary_key, seed=1 + partition) == ids] = partition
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
