"""Builds an SSTable for a bulk load: rows in the format and order of Cassandra's data file, and the header that describes them.

The node that receives the file builds the index, the Bloom filter and the statistics. It relies on the sender for the order of
the rows in a partition, and for valid keys. The file stores times as differences from the values in a `TimeBase`.
"""

import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from cassandra.marshal import uvint_pack
from cassandra.murmur3 import murmur3
from numpy.typing import NDArray

from fluvial.base.formats.columnar.arrow_columns import mask_of, spans_to_arrow
from fluvial.base.formats.columnar.records import I64, Mask, Spans
from fluvial.sinks.bulk.row_format import TimeBase, convert_rows
from fluvial.sinks.bulk.schema import ORDERED_AS, NotLoadedError, TableSchema
from fluvial.sinks.rows import MAX_KEY_BYTES, RowBatches, composite_keys, fixed_width
from fluvial.sinks.tables import LAST_EXPIRY_MS

VERSION = "nb"
FORMAT = "big"

# The header's times count from 22 September 2015.
_HEADER_EPOCH_SECONDS = 1_442_880_000
_NOT_DELETED = struct.pack(">iq", 2**31 - 1, -(2**63))
_END_OF_PARTITION = b"\x01"
_PIECES_PER_READ = 4096


@dataclass(frozen=True, slots=True)
class SSTable:
    """A data file in memory. Its bytes are the byte strings in ``pieces``, taken at the indexes in ``order``.

    Partition i has the token ``tokens[i]`` and consists of ``piece_counts[i]`` pieces: its key, each of its rows, and an end
    marker.
    """

    header: bytes
    tokens: I64
    piece_counts: I64
    pieces: pa.LargeBinaryArray
    order: I64

    def select(self, is_selected: Mask) -> "SSTable":
        """Return the file with only some of the partitions."""
        if is_selected.all():
            return self
        order = self.order[np.repeat(is_selected, self.piece_counts)]
        return SSTable(self.header, self.tokens[is_selected], self.piece_counts[is_selected], self.pieces, order)

    def count_bytes(self) -> int:
        """Return the size of the file."""
        return int(pc.binary_length(self.pieces).to_numpy()[self.order].sum())

    def read(self) -> Iterator[memoryview]:
        """Yield the bytes of the file."""
        for first in range(0, len(self.order), _PIECES_PER_READ):
            pieces = self.pieces.take(self.order[first : first + _PIECES_PER_READ])
            yield memoryview(pieces.buffers()[2])[: pieces.total_values_length]


def build_sstable(slices: Sequence[RowBatches], schema: TableSchema, now_ms: int) -> SSTable:
    """Return an SSTable with the newest row of each primary key.

    ``slices`` are rows that were encoded for CQL. None of them may be empty, and their times to live count from ``now_ms``.

    Raises:
        NotLoadedError: CQL might reject one of the rows, or the format cannot express it.
    """
    for batches in slices:
        if np.diff(batches.starts).max() > MAX_KEY_BYTES:
            raise NotLoadedError("a row is larger than 64 KiB")
        if batches.ttl is not None and now_ms + 1000 * int(batches.ttl.max()) > LAST_EXPIRY_MS:
            raise NotLoadedError("a row expires after 2038-01-19")
    # A row with nulls has a deletion just below its timestamp.
    base = TimeBase(min(int(batches.written.min()) for batches in slices) - 1, now_ms // 1000)
    return sort_rows(pa.concat_tables(_convert_slice(batches, schema, base) for batches in slices), schema, base)


def sort_rows(rows: pa.Table, schema: TableSchema, base: TimeBase) -> SSTable:
    """Return an SSTable of encoded rows, sorted in Cassandra's order and with only the newest row of each primary key.

    ``rows`` has the columns ``row`` (the encoded bytes), ``key`` (the partition key), ``written`` (the write timestamp), and the
    clustering columns, named by their position.
    """
    keys = rows["key"].combine_chunks().dictionary_encode()
    partitions = _sort_partitions(keys.dictionary)
    places = np.empty(len(partitions), np.int64)
    places[partitions["number"].to_numpy()] = np.arange(len(partitions))
    partition_of_row = places[keys.indices.to_numpy()]
    if len(partitions) == len(rows):
        row_order = partitions["number"].to_numpy()
    else:
        row_order = _sort_newest(rows.drop_columns(["key", "row"]), partition_of_row, schema)

    # The pieces are all rows, then the start of each partition, then one end marker that all partitions use.
    starts = _encode_starts(partitions["key"].combine_chunks())
    pieces = pa.concat_arrays([*rows["row"].chunks, starts, pa.array([_END_OF_PARTITION], pa.large_binary())])
    sorted_partitions = partition_of_row[row_order]
    piece_counts = np.bincount(sorted_partitions) + 2
    # Fill all places with the end marker, and then put in the start of each partition and its rows. A row is preceded by the
    # two extra pieces of each earlier partition, and by the start of its own.
    order = np.full(piece_counts.sum(), len(pieces) - 1)
    order[np.cumsum(piece_counts) - piece_counts] = len(rows) + np.arange(len(partitions))
    order[np.arange(len(row_order)) + 2 * sorted_partitions + 1] = row_order
    tokens = partitions["token"].to_numpy()
    return SSTable(_encode_header(schema, base), tokens, piece_counts, pieces, order)


def _sort_partitions(keys: pa.Array) -> pa.Table:
    """Return distinct keys in the order of the ring, with their tokens and their indexes before the sort."""
    tokens = np.fromiter(map(murmur3, keys.to_numpy(zero_copy_only=False)), np.int64, len(keys))
    tokens[tokens == -(2**63)] = 2**63 - 1  # Cassandra reserves the least token
    partitions = pa.table({"token": tokens, "key": keys, "number": np.arange(len(keys))})
    order = np.argsort(tokens)  # several times as fast as Arrow
    if np.diff(tokens[order]).all():
        return partitions.take(order)
    return partitions.sort_by([("token", "ascending"), ("key", "ascending")])


def _encode_starts(keys: pa.Array) -> pa.Array:
    """Return what precedes the rows of each partition."""
    lengths = pc.binary_length(keys).to_numpy()
    if not lengths.all():
        raise NotLoadedError("a partition key is empty")
    prefixes = spans_to_arrow(fixed_width(lengths, ">u2"), keys.type)
    return pc.binary_join_element_wise(prefixes, keys, pa.scalar(_NOT_DELETED, keys.type), pa.scalar(b"", keys.type))


def _convert_slice(batches: RowBatches, schema: TableSchema, base: TimeBase) -> pa.Table:
    """Convert rows from the encoding of CQL to that of an SSTable, and return them as the table that `sort_rows` takes."""
    rows, cells = convert_rows(batches, schema, base)

    def join_cells(names: Sequence[str]) -> Spans:
        return composite_keys([cells[name] for name in names], np.arange(batches.rows))

    columns = {
        "row": spans_to_arrow(rows, pa.large_binary()),
        "key": spans_to_arrow(join_cells(schema.plan.partition_key), pa.large_binary()),
        "written": pa.array(batches.written),
    }
    types = dict(schema.plan.columns)
    for position, name in enumerate(schema.plan.clustering):
        values = join_cells([name])
        if dtype := ORDERED_AS[types[name]]:
            columns[str(position)] = pa.array(_as_sortable_integers(values.buffer.view(dtype)))
        else:
            columns[str(position)] = spans_to_arrow(values, pa.large_binary())
    return pa.table(columns)


def _as_sortable_integers(numbers: NDArray[Any]) -> I64:
    """Return integers in the order of Cassandra, for which -0.0 precedes 0.0, and all NaN are equal and last."""
    if numbers.dtype.kind != "f":
        return numbers.astype(np.int64)
    bits = np.where(np.isnan(numbers), np.nan, numbers.astype(np.float64)).view(np.int64)
    return np.where(bits < 0, bits ^ np.iinfo(np.int64).max, bits)


def _sort_newest(rows: pa.Table, partition_of_row: I64, schema: TableSchema) -> I64:
    """Return the numbers of the rows in Cassandra's order, without those that another one replaces."""
    rows = rows.combine_chunks().append_column("partition", pa.array(partition_of_row))
    primary_key = {"partition": "ascending"}
    for position, name in enumerate(schema.plan.clustering):
        primary_key[str(position)] = "descending" if name in schema.descending else "ascending"
    order: I64 = pc.sort_indices(rows, [*primary_key.items(), ("written", "ascending")]).to_numpy().astype(np.int64)
    is_replaced = np.ones(len(order) - 1, np.bool_)
    for name in primary_key:
        values = rows[name].chunk(0).take(order)
        is_replaced &= mask_of(pc.equal(values[:-1], values[1:]))
    return order.compress(np.append(~is_replaced, True))


def _encode_header(schema: TableSchema, base: TimeBase) -> bytes:
    """Return Cassandra's SerializationHeader: the bases of times, and the types of the keys and of the columns."""
    key_types = [schema.stored_type(name).name for name in schema.plan.partition_key]
    fields = [
        uvint_pack((base.timestamp - _HEADER_EPOCH_SECONDS * 1_000_000) % 2**64),
        uvint_pack((base.now_seconds - _HEADER_EPOCH_SECONDS) % 2**64),
        uvint_pack(0),  # the base of times to live
        _encode_text(key_types[0] if len(key_types) == 1 else f"CompositeType({','.join(key_types)})"),
        uvint_pack(len(schema.plan.clustering)),
    ]
    for name in schema.plan.clustering:
        type_name = schema.stored_type(name).name
        fields.append(_encode_text(f"ReversedType({type_name})" if name in schema.descending else type_name))
    fields.append(uvint_pack(0))  # static columns
    fields.append(uvint_pack(len(schema.regular)))
    fields.extend(_encode_text(name) + _encode_text(schema.stored_type(name).name) for name in schema.regular)
    return b"".join(fields)


def _encode_text(text: str) -> bytes:
    return bytes(uvint_pack(len(text.encode()))) + text.encode()
