"""The two forms of stored rows: an Arrow stream, which is read without a copy, and a compressed file, which is small.

A compressed file is Parquet. Declared columns have their values, so other tools can read the files of a table. Internal columns,
whose names begin with two underscores, may be reduced: the file's metadata then says how to compute their values.

    {"__position": {"equals": "event_time"}}    the column has only nulls
    {"__id": {"step": 65536, "base": 3}}        the column has (value − base) / step
    {"__id": {"hash": ["__c1"], "seed": 1}}     the column has only nulls; see `hash_rows`. Tables have no such files

A column of intervals is stored as structs. Views can have values that Parquet would change, such as lists of intervals.
Their rows are stored as a compressed Arrow stream instead. Older files with any intervals may be such streams too.
"""

import base64
import json
from collections.abc import Collection
from contextlib import suppress
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.ipc
import pyarrow.parquet as pq

from fluvial.base.formats.columnar.flat_rows import flatten_table
from fluvial.base.formats.columnar.integers import find_remainders, list_distinct
from fluvial.base.formats.columnar.interval_structs import INTERVAL, intervals_to_structs, structs_to_intervals
from fluvial.base.formats.columnar.records import F64, I64
from fluvial.base.formats.versions import ROW_FILE
from fluvial.stream_apps.plan.views.nodes import ID, SCOPE, SIGN
from fluvial.stream_apps.views.storage.hashing import as_array, as_integers, hash_rows, view_texts

# The number of values that are sampled to choose the encoding of a column. Smaller files are not worth a reduction.
SAMPLE_ROWS = 2048
# A sample of long texts ends at this size. If a text repeats beyond the sample, the compression still finds that.
_SAMPLE_TEXT_BYTES = 48 << 10
_MIN_SAMPLE_ROWS = 128
# Arrow's writer has a fixed cost for each portion of a column.
_WRITTEN_ROWS = 8192
# zstd takes several microseconds to begin a page, and shrinks so few encoded numbers hardly more than Snappy does.
_SHORT_BLOCK_ROWS = 512
# For this few values, NumPy keeps the GIL. Getting it back would take longer than the work.
_DIFFERENCE_ROWS = 500
# A column counts as runs of equal values if these runs have at least this mean length.
_RUN_ROWS = 16
# Every lookup reads the dictionaries of a file with blocks.
MAX_DICTIONARY_BYTES = 32 << 10
# So large that only the number of rows ends a block.
_MAX_PAGE_BYTES = 1 << 30
# Neighbours among distinct hashes differ by more than this, even if they are sorted.
_HASH_DISTANCE = 1 << 34
_METADATA_KEY = b"fluvial"
PARQUET_MAGIC = b"PAR1"
_STREAM_MAGIC = b"\xff\xff\xff\xff"
# Ids are recognized as hashes of up to this many columns. Their seed is one more than their partition.
_MAX_HASHED_COLUMNS = 4
_SEEDS = range(1, 65)
_LOCATION = "the state of a table or view"
# A stream of up to this size is put together from its messages. Arrow's stream classes would take most of the time.
_MAX_COPIED_BYTES = 256 << 10
_CACHED_SCHEMAS = 4096
# Each message begins with a marker and the length of its metadata. The last one has no metadata.
_PREFIX_BYTES = 8
_END_OF_STREAM = b"\xff\xff\xff\xff\0\0\0\0"
_DICTIONARY = "RLE_DICTIONARY"
_DELTA = "DELTA_BINARY_PACKED"
_PLAIN = "PLAIN"
_WORD_TYPES = (pa.int64(), pa.timestamp("us"), pa.timestamp("us", "UTC"))
_TEXT_TYPES = (pa.large_string(), pa.large_binary())
# Parquet is known to preserve these types, and lists of them. Files with other types are read back and compared.
_EXACT_TYPES = frozenset(
    (*_WORD_TYPES, pa.bool_(), pa.int8(), pa.int32(), pa.float64(), pa.date32(), pa.large_string(), pa.large_binary())
)

_Reduction = dict[str, Any]


def serialize_rows(rows: pa.Table) -> pa.Buffer:
    """Return an Arrow stream with one batch."""
    rows = rows.combine_chunks()
    if len(rows) > 0 and rows.get_total_buffer_size() <= _MAX_COPIED_BYTES:
        header = rows.schema.serialize().to_pybytes()
        if _read_schema(header) is not None:
            [batch] = rows.to_batches()
            return pa.py_buffer(b"".join((header, batch.serialize(), _END_OF_STREAM)))
    # A growing buffer would be copied several times, and be up to twice too large.
    content = pa.allocate_buffer(_write_rows(rows, pa.MockOutputStream()))
    _write_rows(rows, pa.FixedSizeBufferWriter(content))
    return content


def serialize_taken(rows: pa.Table, numbers: I64) -> pa.Buffer:
    """Return the Arrow stream of the rows at some indexes. Its bytes depend only on the values, so it can be published."""
    if len(numbers) and (flat := flatten_table(rows)):
        stream, _ = flat.take(numbers)
        return stream
    return serialize_rows(rows.combine_chunks().take(numbers))


def _write_rows(rows: pa.Table, sink: pa.NativeFile, options: pa.ipc.IpcWriteOptions | None = None) -> int:
    with pa.ipc.new_stream(sink, rows.schema, options=options) as stream:
        stream.write_table(rows)
    return int(sink.tell())


def deserialize_rows(content: pa.Buffer) -> pa.Table:
    """Return the rows of a result of `serialize_rows`, without copying them."""
    view = memoryview(content)
    header_bytes = _PREFIX_BYTES + int.from_bytes(view[_PREFIX_BYTES // 2 : _PREFIX_BYTES], "little")
    has_batch = header_bytes + len(_END_OF_STREAM) < len(view)
    if has_batch and len(view) <= _MAX_COPIED_BYTES and (schema := _read_schema(bytes(view[:header_bytes]))):
        return pa.Table.from_batches([pa.ipc.read_record_batch(content.slice(header_bytes), schema)])
    return pa.ipc.open_stream(content).read_all()


@lru_cache(_CACHED_SCHEMAS)
def _read_schema(header: bytes) -> pa.Schema | None:
    """Return the schema in the first message of a stream; None if dictionaries follow it."""
    schema = pa.ipc.read_schema(pa.py_buffer(header))
    return None if any("dictionary<" in str(kind) for kind in schema.types) else schema


def compress_rows(rows: pa.Table, block_rows: int | None = None) -> pa.Buffer:
    """Return the compressed file of some rows.

    With ``block_rows``, each data page has that many rows, and the file gets Parquet's page index.
    """
    unchecked = {field.name for field in rows.schema if not _is_exact(field.type)}
    with suppress(pa.ArrowInvalid, pa.ArrowNotImplementedError, pa.ArrowTypeError, OSError):
        content = _write_parquet(rows, block_rows)
        if not unchecked or _has_same_columns(content, rows, unchecked):
            return content
    sink = pa.BufferOutputStream()
    _write_rows(rows, sink, pa.ipc.IpcWriteOptions(compression="zstd", use_threads=False))
    return sink.getvalue()


def _is_exact(kind: pa.DataType) -> bool:
    item_type = kind.value_type if pa.types.is_large_list(kind) else kind
    return item_type in _EXACT_TYPES


def _has_same_columns(content: pa.Buffer, rows: pa.Table, names: Collection[str]) -> bool:
    """Return whether a compressed file has preserved the values of the named columns. Several columns may have one name."""
    numbers = [number for number, name in enumerate(rows.schema.names) if name in names]
    return bool(_as_sent(decompress_rows(content, names)) == _as_sent(rows.select(numbers)))


def is_parquet(content: pa.Buffer) -> bool:
    """Return whether bytes are Parquet, and no Arrow stream."""
    return bytes(content[: len(PARQUET_MAGIC)]) == PARQUET_MAGIC


def is_arrow_stream(content: pa.Buffer) -> bool:
    """Return whether bytes begin like an Arrow stream."""
    return bytes(content[: len(_STREAM_MAGIC)]) == _STREAM_MAGIC


def decompress_rows(content: pa.Buffer, names: Collection[str] | None = None) -> pa.Table:
    """Return the rows of a compressed file or an Arrow stream. With ``names``, return only the named columns that exist."""
    if is_arrow_stream(content):
        rows = pa.ipc.open_stream(content).read_all()
        return rows if names is None else rows.select([name for name in rows.schema.names if name in names])
    if not is_parquet(content):  # its checksum has ruled out damage
        raise ROW_FILE.build_error(_LOCATION, "neither the header of Parquet nor that of Arrow")
    file = pq.ParquetFile(pa.BufferReader(content), pre_buffer=False)
    columns, schema = _parse_metadata(file.metadata.metadata[_METADATA_KEY])
    if names is not None:
        columns = [column for column in columns if column.field.name in names]
        schema = pa.schema([column.field for column in columns], schema.metadata)
    rows = file.read(list(dict.fromkeys(source for column in columns for source in column.sources)), use_threads=False)
    return pa.Table.from_arrays([column.restore(rows) for column in columns], schema=schema)


class _StoredColumn(NamedTuple):
    """Describes how to restore one field from a Parquet file.

    ``source`` is the Parquet column with its values. ``reduction`` has their step and base, or the seed of a hash. If the field
    is a hash, ``hashed_columns`` are the columns from which it is computed.
    """

    field: pa.Field
    source: str
    reduction: _Reduction | None
    hashed_columns: "tuple[_StoredColumn, ...]" = ()

    @property
    def sources(self) -> list[str]:
        return [column.source for column in self.hashed_columns] or [self.source]

    def restore(self, rows: pa.Table) -> pa.Array:
        if self.hashed_columns and self.reduction is not None:
            keys = pa.table({column.field.name: column.restore(rows) for column in self.hashed_columns})
            return pa.array(hash_rows(keys, keys.schema.names, self.reduction["seed"]))
        values = as_array(rows[self.source])
        kind = self.field.type
        if self.reduction is not None:
            values = pa.array(as_integers(values) * self.reduction["step"] + self.reduction["base"])
        if kind == INTERVAL:
            values = structs_to_intervals(values)
        if values.type == kind and not kind.num_fields:
            return values
        # Parquet renames the items of lists, which only a view undoes.
        return values.cast(kind).view(kind)


@lru_cache(_CACHED_SCHEMAS)
def _parse_metadata(content: bytes) -> tuple[list[_StoredColumn], pa.Schema]:
    metadata = ROW_FILE.parse(content, _LOCATION)
    schema = pa.ipc.read_schema(pa.py_buffer(base64.b64decode(metadata["schema"])))
    reductions = metadata["reductions"]
    columns = []
    for name, field in zip(_name_columns(schema), schema, strict=True):
        source = reductions.get(name, {}).get("equals", name)
        columns.append(_StoredColumn(field, source, reductions.get(source)))
    if hashed_names := reductions.get(ID, {}).get("hash"):
        by_name = {column.field.name: column for column in columns}
        by_name[ID] = by_name[ID]._replace(hashed_columns=tuple(by_name[name] for name in hashed_names))
        columns = list(by_name.values())
    return columns, schema


def _name_columns(schema: pa.Schema) -> list[str]:
    """Return the names of columns in a Parquet file, which must differ. The rule is part of the format."""
    names: list[str] = schema.names
    if "" in names or len(set(names)) < len(names):
        return [f"__{number}" for number in range(len(names))]
    return names


def _as_sent(rows: pa.Table) -> pa.Buffer:
    """Return the bytes that a shuffle would publish. They must not depend on whether the rows were compressed meanwhile."""
    return serialize_rows(rows.take(np.arange(len(rows))))


def _write_parquet(rows: pa.Table, block_rows: int | None) -> pa.Buffer:
    names = _name_columns(rows.schema)
    columns = dict(zip(names, map(as_array, intervals_to_structs(rows).columns), strict=True))
    reductions: dict[str, _Reduction] = {}
    if id_hash := _find_id_hash(rows, names):
        reductions[ID] = id_hash
        columns[ID] = pa.nulls(len(rows), pa.int64())
    if len(rows) >= SAMPLE_ROWS:
        reductions |= _reduce_columns(columns)
    encodings = {name: _choose_encoding(values) for name, values in columns.items()}
    compression: str | dict[str, str] = "zstd"
    level: int | dict[str, int] = 1
    if block_rows is not None:
        encodings = {name: _adapt_to_blocks(columns[name], encodings[name]) for name in names}
        codecs = {name: _choose_codec(columns[name], encodings[name], block_rows) for name in names}
        compression = {path: codecs[name] for name in names for path in _list_paths(name, columns[name].type)}
        level = {path: 1 for path, codec in compression.items() if codec == "zstd"}
    # Parquet spends time on each value of an optional column. Declared ones must be alike in all files, for other readers.
    fields = [pa.field(name, one.type, bool(one.null_count) or not _is_internal(name)) for name, one in columns.items()]
    stored = pa.table(columns, pa.schema(fields))
    sink = pa.BufferOutputStream()
    with pq.ParquetWriter(
        sink,
        stored.schema,
        compression=compression,
        compression_level=level,
        data_page_version="1.0",
        write_batch_size=_WRITTEN_ROWS,
        max_rows_per_page=block_rows,
        data_page_size=None if block_rows is None else _MAX_PAGE_BYTES,
        write_page_index=block_rows is not None,
        use_dictionary=[name for name in names if encodings[name] == _DICTIONARY],
        column_encoding={name: _DELTA for name in names if encodings[name] == _DELTA},
        # Rows are in no order of their texts, whose bounds would take as long as their encoding.
        write_statistics=[one.name for one in fields if not _is_internal(one.name) and one.type not in _TEXT_TYPES],
    ) as writer:
        writer.write_table(stored, row_group_size=None if block_rows is None else len(stored))
        metadata: dict[str, Any] = {
            "schema": base64.b64encode(rows.schema.serialize()).decode(),
            "reductions": reductions,
        }
        writer.add_key_value_metadata({_METADATA_KEY: json.dumps(ROW_FILE.add_version(metadata))})
    return sink.getvalue()


def _is_internal(name: str) -> bool:
    return name.startswith("__")


def _find_id_hash(rows: pa.Table, names: list[str]) -> _Reduction | None:
    """Return how a view's ids can be computed from its group keys, if they can. Stored ids take a fifth to a third of a file."""
    if len(rows) < SAMPLE_ROWS or not {SCOPE, ID, SIGN} <= set(names) or not all(map(_is_internal, names)):
        return None
    first_row = rows[:1]
    values = [field.name for field in list(rows.schema)[names.index(SIGN) + 1 :] if field.type in _EXACT_TYPES]
    keys = (values[:count] for count in range(2, _MAX_HASHED_COLUMNS + 1))
    key = next((key for key in keys if hash_rows(first_row, key)[0] == rows[SCOPE][0].as_py()), values[:1])
    ids = as_integers(as_array(rows[ID]))
    seed = next((seed for seed in _SEEDS if hash_rows(first_row, key, seed)[0] == ids[0]), None)
    if not key or seed is None or not np.array_equal(hash_rows(rows, key, seed), ids):
        return None
    return {"hash": key, "seed": seed}


def _reduce_columns(columns: dict[str, pa.Array]) -> dict[str, _Reduction]:
    """Replace internal columns with smaller ones in place, and return the reductions that restore them."""
    reductions: dict[str, _Reduction] = {}
    originals: dict[str, I64] = {}
    for name in sorted(columns, key=_is_internal):
        values = columns[name]
        if values.type not in _WORD_TYPES or values.null_count:
            continue
        words = as_integers(values)
        if _is_internal(name):
            candidates = (other for other in originals if originals[other][0] == words[0])
            if repeated := next((other for other in candidates if np.array_equal(originals[other], words)), None):
                reductions[name] = {"equals": repeated}
                columns[name] = pa.nulls(len(values), values.type)
            elif (step := _find_step(words)) > 1:
                reductions[name] = {"step": step, "base": int(words[0]) % step}
                columns[name] = pa.array(words // step).view(values.type)
        originals[name] = words
    return reductions


def _find_step(words: I64) -> int:
    """Return a common divisor of all differences. Parquet would spend bits on it in each value."""
    sample = np.append(words[:64], words[:: max(len(words) // 256, 1)])
    step = int(np.gcd.reduce(np.diff(sample)))
    return step if step > 1 and (find_remainders(words, step) == int(words[0]) % step).all() else 1


def _choose_encoding(values: pa.Array) -> str:
    kind = values.type
    if pa.types.is_nested(kind) or pa.types.is_boolean(kind) or values.null_count == len(values):
        return _PLAIN
    sample = _take_sample(values)
    if not (pa.types.is_integer(kind) or pa.types.is_timestamp(kind) or pa.types.is_date32(kind)):
        return _DICTIONARY if len(sample.unique()) < 0.95 * len(sample) else _PLAIN
    if len(sample) < 2:
        return _PLAIN
    numbers = as_integers(sample)
    differences = np.diff(numbers[:_DIFFERENCE_ROWS].astype(np.float64))
    if _RUN_ROWS * np.count_nonzero(differences) < len(differences):  # the compression finds such runs faster
        return _PLAIN
    delta_bits = np.log2(1 + 4 * _find_median(np.abs(differences - _find_median(differences))))
    if delta_bits and (distinct := len(list_distinct(numbers))) < 0.5 * len(sample) and np.log2(distinct) < delta_bits:
        return _DICTIONARY
    is_hash = delta_bits > 56
    return _PLAIN if is_hash else _DELTA


def _take_sample(values: pa.Array) -> pa.Array:
    """Return the first values of a column, without nulls."""
    sample = values[:SAMPLE_ROWS].drop_null() if values.null_count else values[:SAMPLE_ROWS]
    if sample.type not in _TEXT_TYPES or len(sample) <= _MIN_SAMPLE_ROWS:
        return sample
    _, offsets = view_texts(sample)
    return sample[: max(int(offsets.searchsorted(offsets[0] + _SAMPLE_TEXT_BYTES)), _MIN_SAMPLE_ROWS)]


def _adapt_to_blocks(values: pa.Array, encoding: str) -> str:
    """Return the encoding of a column in a file with blocks."""
    if _is_constant_integer(values):
        return _DELTA
    if encoding != _DICTIONARY:
        return encoding
    # Most dictionaries that are too large show that in the sample already.
    is_small = all(part.unique().nbytes <= MAX_DICTIONARY_BYTES for part in (values[:SAMPLE_ROWS], values))
    return _DICTIONARY if is_small else _PLAIN


def _choose_codec(values: pa.Array, encoding: str, block_rows: int) -> str:
    """Return the compression of a column in a file with blocks."""
    if _is_incompressible(values):
        return "none"
    is_compact = encoding != _PLAIN or (pa.types.is_primitive(values.type) and not pa.types.is_floating(values.type))
    return "snappy" if is_compact and block_rows <= _SHORT_BLOCK_ROWS else "zstd"


@lru_cache(_CACHED_SCHEMAS)
def _list_paths(name: str, kind: pa.DataType) -> list[str]:
    """Return the names under which Parquet has the leaves of a column."""
    if not kind.num_fields:
        return [name]
    sink = pa.BufferOutputStream()
    pq.ParquetWriter(sink, pa.schema([(name, kind)])).close()
    return [leaf.path for leaf in pq.read_metadata(pa.BufferReader(sink.getvalue())).schema]


def _is_incompressible(values: pa.Array) -> bool:
    """Return whether a column has only nulls, one number, or distinct hashes. Each compressed page has a fixed cost."""
    if values.null_count == len(values) or _is_constant_integer(values):
        return True
    if values.type != pa.int64() or values.null_count:
        return False
    is_far = np.abs(np.diff(as_integers(values))) > _HASH_DISTANCE
    return bool(np.count_nonzero(is_far) > 0.9 * len(values))


def _is_constant_integer(values: pa.Array) -> bool:
    if not pa.types.is_integer(values.type) or values.null_count:
        return False
    numbers = values.to_numpy()
    return bool(numbers[0] == numbers[-1] and (numbers == numbers[0]).all())


def _find_median(numbers: F64) -> float:
    return float(np.sort(numbers)[len(numbers) // 2])
