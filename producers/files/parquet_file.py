"""Reads Parquet and Arrow files in batches. Dotted paths address fields in structs and in lists of structs.

`ParquetFile` is the reader that an import usually gets: it yields chunks, which are batches of rows, with only the requested
columns. For Arrow files and for ``--explode``, rows become Python records instead. A melted column is one that ``--melt`` turns
into readings, one for each of its numbers.
"""

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from fluvial.producers.convert.units import unit_in_name
from fluvial.producers.convert.values import is_list
from fluvial.producers.files.input_files import InputFile
from fluvial.producers.files.record_file import RECORD_BYTES, RecordBatch, batch_of_objects, truncated_batch
from fluvial.producers.files.record_paths import Record
from fluvial.producers.files.source_files import (
    Chunk,
    ImportFileError,
    LeafColumns,
    MeasureColumn,
    MeltedColumn,
    truncated_chunk,
)

BATCH_ROWS = 65_536
SAMPLE_ROWS = 1_000


class ParquetFile:
    """A Parquet file. Row numbers, from 1, are used as line numbers.

    Raises:
        ImportFileError: the file is not Parquet.
    """

    def __init__(self, file: InputFile) -> None:
        self.file = file
        try:
            with _open_parquet(file) as parquet:
                self._schema = parquet.schema_arrow
                self._rows = parquet.metadata.num_rows
        except (pa.ArrowInvalid, OSError) as e:
            raise ImportFileError(
                f"{file.path} is not a Parquet file: {e}", hint="set --format if it has another format"
            ) from None
        self._columns = dict(_leaves(self._schema))

    def missing(self, columns: Sequence[str]) -> list[str]:
        """Return the columns that the schema does not have."""
        return [c for c in columns if c not in self._columns]

    def available(self) -> list[str]:
        """Return the dotted paths of all fields."""
        return list(self._columns)

    def may_have(self, column: str) -> bool:
        """Whether the schema has a column."""
        return column in self._columns

    def last_name(self, column: str) -> str:
        """Return the name of the innermost field."""
        names, at = self._schema, column
        while True:
            head = next(h for h in _prefixes(at) if h in {f.name for f in names})
            if head == at:
                return head
            names, at = _item(names.field(head).type), at[len(head) + 1 :]

    def unit(self, column: str) -> str:
        """Return the unit in a column's name."""
        return unit_in_name(column, self.available())

    def leaves(self, prefix: str) -> LeafColumns:
        """Return the numeric fields below a prefix ('' for all), and the texts of the first rows."""
        below = {n: kind for n, kind in self._columns.items() if not prefix or n.startswith(prefix + ".")}
        texts = [name for name, kind in below.items() if pa.types.is_string(kind) or pa.types.is_large_string(kind)]
        return LeafColumns([name for name, kind in below.items() if _is_number(kind)], self._sample(texts))

    def findings(self) -> Sequence[str]:
        """Return nothing: Parquet files describe themselves."""
        return ()

    def heading(self) -> str:
        """Return nothing: the file has only rows."""
        return ""

    def names_in_line(self, line: str) -> Sequence[str]:
        """Return nothing: the schema has all names."""
        return ()

    def chunks(self, columns: Sequence[str], melted: Sequence[MeltedColumn]) -> Iterator[Chunk]:
        """Read the file from its start."""
        columns = [c for c in columns if c in self._columns]
        melted = [part for m in melted for part in self._expanded(m)]
        names = list(dict.fromkeys([*columns, *(m.column for m in melted)]))
        size, row = self.file.size, 0
        try:
            with _open_parquet(self.file) as file:
                for batch in file.iter_batches(BATCH_ROWS, columns=self._tops(names)):
                    row += len(batch)
                    yield _chunk(batch, row, columns, melted, size * row // max(self._rows, 1))
        except (pa.ArrowInvalid, pa.ArrowException, OSError) as e:
            yield truncated_chunk(columns, row + 1, f"the file is damaged from here on: {e}", size)

    def _expanded(self, m: MeltedColumn) -> list[MeltedColumn]:
        """Return the columns for one ``--melt`` item. A wildcard stands for all numbers below its prefix."""
        if not m.every_leaf:
            return [m]
        named = [(m.leaf(name), name) for name, kind in self._columns.items() if _is_number(kind) or m.quoted.get(name)]
        return [MeltedColumn(metric, column) for metric, column in named if metric is not None]

    def _sample(self, columns: Sequence[str]) -> dict[str, list[str]]:
        """Return the texts of some columns in the first rows; none if the file is damaged, which `chunks` reports."""
        if not columns:
            return {}
        try:
            with _open_parquet(self.file) as file:
                batch = next(file.iter_batches(SAMPLE_ROWS, columns=self._tops(columns)), None)
        except pa.ArrowInvalid, pa.ArrowException, OSError:
            return {}
        if batch is None:
            return {}
        return {c: [t for t in _column_at(batch, c).to_pylist() if t is not None] for c in columns}

    def _tops(self, names: Sequence[str]) -> list[str]:
        """Return the top-level fields that hold some columns."""
        return [f.name for f in self._schema if any(n == f.name or n.startswith(f.name + ".") for n in names)]


@contextmanager
def _open_parquet(file: InputFile) -> Iterator[pq.ParquetFile]:
    with file.open_seekable() as stream, pq.ParquetFile(stream, pre_buffer=False) as parquet:
        yield parquet


def read_parquet_records(file: InputFile, size: int) -> Iterator[RecordBatch]:
    """Yield the rows of a Parquet file as records, whose lists can be exploded."""

    def read_batches() -> Iterator[tuple[pa.RecordBatch, float]]:
        with _open_parquet(file) as parquet:
            rows = 0
            for batch in parquet.iter_batches(max(size // RECORD_BYTES, 1), use_threads=False):
                rows += len(batch)
                yield batch, rows / parquet.metadata.num_rows

    return _record_batches(file, read_batches())


def read_arrow_records(file: InputFile, size: int) -> Iterator[RecordBatch]:
    """Yield the rows of an Arrow (Feather) file as records."""

    def read_batches() -> Iterator[tuple[pa.RecordBatch, float]]:
        with file.open_seekable() as stream, pa.ipc.open_file(stream) as reader:
            for i in range(reader.num_record_batches):
                for batch in pa.table(reader.get_batch(i)).to_batches(max(size // RECORD_BYTES, 1)):
                    yield batch, (i + 1) / reader.num_record_batches

    return _record_batches(file, read_batches())


def _record_batches(file: InputFile, batches: Iterator[tuple[pa.RecordBatch, float]]) -> Iterator[RecordBatch]:
    """Convert batches, which come with the share of the file that has been read."""
    line = 1
    try:
        for batch, share in batches:
            single_precision = frozenset(
                path.rpartition(".")[2] for path, kind in _leaves(batch.schema) if _item(kind) == pa.float32()
            )
            yield batch_of_objects(_rows(batch), line, int(file.size * share), single_precision)
            line += len(batch)
    except (pa.ArrowException, OSError) as e:
        yield truncated_batch(line, f"the file is damaged from here on: {e}", file.size)


def _rows(batch: pa.RecordBatch) -> list[Record]:
    rows: list[Record] = batch.cast(pa.schema(map(_in_microseconds, batch.schema)), safe=False).to_pylist()
    return rows


def _in_microseconds(field: pa.Field) -> pa.Field:
    """Return a field whose timestamps fit into Python's datetime."""
    kind = field.type
    if pa.types.is_timestamp(kind):
        return field.with_type(pa.timestamp("us", kind.tz))
    if pa.types.is_struct(kind):
        return field.with_type(pa.struct(map(_in_microseconds, kind)))
    return field.with_type(pa.large_list(_in_microseconds(kind.value_field))) if is_list(kind) else field


def _chunk(
    batch: pa.RecordBatch, last: int, columns: Sequence[str], melted: Sequence[MeltedColumn], position: int
) -> Chunk:
    return Chunk(
        {c: _column_at(batch, c) for c in columns},
        [MeasureColumn(m.metric, _column_at(batch, m.column)) for m in melted],
        np.arange(last - len(batch) + 1, last + 1),
        [],
        lambda i: json.dumps(_rows(batch.slice(i, 1))[0], default=str),
        len(batch),
        position,
    )


def _column_at(batch: pa.RecordBatch, column: str) -> pa.Array:
    names = set(batch.schema.names)
    head = next(h for h in _prefixes(column) if h in names)
    array, rest = batch.column(head), column[len(head) + 1 :]
    while rest:
        kind = _item(array.type)
        head = next(h for h in _prefixes(rest) if h in {kind.field(i).name for i in range(kind.num_fields)})
        array, rest = _field(array, head), rest[len(head) + 1 :]
    return array


def _field(array: pa.Array, name: str) -> pa.Array:
    """Return a field of each object; for lists of objects, lists of that field."""
    if not is_list(array.type):
        return pc.struct_field(array, name)
    lengths = np.asarray(pc.list_value_length(array).fill_null(0)).astype(np.int64)
    offsets = pa.array(np.concatenate(([0], np.cumsum(lengths))), pa.int64())
    return pa.LargeListArray.from_arrays(offsets, _field(array.flatten(), name), mask=array.is_null())


def _item(kind: pa.DataType) -> pa.DataType:
    """Return the type of the items of a list, also of nested lists; for other types, the type itself."""
    while is_list(kind):
        kind = kind.value_type
    return kind


def _is_number(kind: pa.DataType) -> bool:
    return bool(pa.types.is_integer(kind) or pa.types.is_floating(kind) or pa.types.is_decimal(kind))


def _prefixes(column: str) -> Iterator[str]:
    """Yield the whole name, then its prefixes up to each dot, longest first: a name may contain dots."""
    yield column
    at = column.rfind(".")
    while at > 0:
        yield column[:at]
        at = column.rfind(".", 0, at)


def _leaves(fields: Sequence[pa.Field] | pa.Schema | pa.StructType) -> Iterator[tuple[str, pa.DataType]]:
    """Yield the dotted path and the type of each field, including structs and their members."""
    for f in fields:
        yield f.name, f.type
        if pa.types.is_struct(_item(f.type)):
            for name, kind in _leaves(_item(f.type)):
                yield f"{f.name}.{name}", pa.large_list(kind) if is_list(f.type) else kind
