"""Reads Parquet and Arrow files in batches. Dotted paths address fields in structs and in lists of structs.

`ParquetFile` is the reader that an import usually gets: it yields chunks with only the requested columns. For Arrow files and for
``--explode``, rows become Python records instead. A "melted" column is one that ``--melt`` turns into readings.
"""

import json
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import reduce

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from fluvial.producers.convert.values import is_list
from fluvial.producers.files.input_files import InputFile
from fluvial.producers.files.record_file import RECORD_BYTES, RecordBatch, batch_of_objects, truncated_batch
from fluvial.producers.files.record_paths import PathParts, Record
from fluvial.producers.files.source_files import (
    Chunk,
    ImportFileError,
    LeafColumns,
    MeasureColumn,
    MeltedColumn,
    SourceFile,
    truncated_chunk,
)

BATCH_ROWS = 65_536
SAMPLE_ROWS = 1_000


class ParquetFile(SourceFile):
    """A Parquet file. Row numbers, from 1, are used as line numbers.

    Raises:
        ImportFileError: the file is not Parquet.
    """

    def __init__(self, file: InputFile) -> None:
        self.file = file
        try:
            with _open_parquet(file) as parquet:
                fields = list(_list_fields(parquet.schema_arrow))
                self._rows = parquet.metadata.num_rows
        except (pa.ArrowInvalid, OSError) as e:
            raise ImportFileError(
                f"{file.path} is not a Parquet file: {e}", hint="set --format if it has another format"
            ) from None
        self._steps: dict[str, PathParts] = {}
        for steps, _ in fields:
            path = ".".join(steps)
            # A name that contains dots has precedence over a path.
            self._steps[path] = min(self._steps.get(path, steps), steps, key=len)
        types = dict(fields)
        self._types = {path: types[steps] for path, steps in self._steps.items()}

    def available(self) -> list[str]:
        """Return the dotted paths of all fields."""
        return list(self._steps)

    def last_name(self, column: str) -> str:
        """Return the name of the innermost field."""
        return self._steps[column][-1]

    def leaves(self, prefix: str) -> LeafColumns:
        """Return the numeric fields below a prefix ('' for all), and the texts of the first rows."""
        below = {path: kind for path, kind in self._types.items() if not prefix or path.startswith(prefix + ".")}
        text_paths = [path for path, kind in below.items() if kind in (pa.string(), pa.large_string())]
        first = next(self._read(text_paths, (), SAMPLE_ROWS), None) if text_paths else None
        texts = {path: cells.drop_null().to_pylist() for path, cells in first.columns.items()} if first else {}
        return LeafColumns([path for path, kind in below.items() if _is_number(kind)], texts)

    def chunks(self, columns: Sequence[str], melted: Sequence[MeltedColumn]) -> Iterator[Chunk]:
        """Read the file from its start."""
        numbers = {path for path, kind in self._types.items() if _is_number(kind)}
        melted = [part for m in melted for part in m.expand(self._steps, numbers)]
        return self._read([c for c in columns if c in self._steps], melted, BATCH_ROWS)

    def _read(self, columns: Sequence[str], melted: Sequence[MeltedColumn], batch_rows: int) -> Iterator[Chunk]:
        outermost = {self._steps[path][0] for path in (*columns, *(m.column for m in melted))}
        rows = 0
        try:
            with _open_parquet(self.file) as file:
                for batch in file.iter_batches(batch_rows, columns=[n for n in self._steps if n in outermost]):
                    rows += len(batch)
                    yield self._chunk(batch, rows, columns, melted)
        except (pa.ArrowException, OSError) as e:
            yield truncated_chunk(columns, rows + 1, f"the file is damaged from here on: {e}", self.file.size)

    def _chunk(self, batch: pa.RecordBatch, last: int, columns: Sequence[str], melted: Sequence[MeltedColumn]) -> Chunk:
        def read_cells(path: str) -> pa.Array:
            outermost, *inner = self._steps[path]
            return reduce(_field, inner, batch.column(outermost))

        return Chunk(
            {c: read_cells(c) for c in columns},
            [MeasureColumn(m.metric, read_cells(m.column)) for m in melted],
            np.arange(last - len(batch) + 1, last + 1),
            [],
            lambda i: json.dumps(_rows(batch.slice(i, 1))[0], default=str),
            len(batch),
            self.file.size * last // max(self._rows, 1),
        )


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
            fields = _list_fields(batch.schema)
            single_precision = frozenset(steps[-1] for steps, kind in fields if _item(kind) == pa.float32())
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


def _list_fields(fields: Iterable[pa.Field]) -> Iterator[tuple[PathParts, pa.DataType]]:
    """Yield the steps to each field and its type, including structs and their members."""
    for field in fields:
        yield (field.name,), field.type
        if pa.types.is_struct(_item(field.type)):
            for steps, kind in _list_fields(_item(field.type)):
                yield (field.name, *steps), pa.large_list(kind) if is_list(field.type) else kind
