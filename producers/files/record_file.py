"""Turns nested records, such as those of JSON and Avro files, into chunks of columns that dotted paths address.

The reader of a format yields a `RecordBatch` at a time, and `RecordFile` gives an import the same interface to them as to a CSV
file. A "leaf" is a number or text at the end of a path. A "melted" column is a measure that ``--melt`` turns into readings. To
"explode" a list means to make a row of each of its items.
"""

import json
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import date, time
from decimal import Decimal
from functools import cache, partial
from itertools import islice
from typing import Any

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import Mask
from fluvial.producers.convert.values import is_quoted_number, mixed_array
from fluvial.producers.convert.written_values import Exactness, WrittenBytes, WrittenNumber
from fluvial.producers.files.input_files import InputFile
from fluvial.producers.files.record_paths import (
    PathParts,
    Record,
    UnequalListsError,
    explode,
    find_filled_paths,
    leaves_of,
    paths_of,
    resolve_path,
    value_at,
)
from fluvial.producers.files.rejections import RejectedLine
from fluvial.producers.files.source_files import Chunk, LeafColumns, MeasureColumn, MeltedColumn, SourceFile
from fluvial.producers.files.typed_json import without_type_names

BLOCK_BYTES = 4 << 20
SAMPLE_BYTES = 1 << 18
SAMPLE_LINES = 1_000
# An estimate that turns the size of a batch into a number of records, for binary formats.
RECORD_BYTES = 200


@dataclass(frozen=True, slots=True)
class RecordBatch:
    """n records of a file.

    Attributes:
        records: the values of JSON: objects, lists, texts, numbers, booleans and null.
        lines: the line number of each record, from 1.
        raw: returns the original text of a record, by its position in the batch.
        rejected: the lines that are not records.
        position: the number of stored bytes that have been read.
        parse_exactly: returns the records with all digits of their numbers, if ``records`` may lack some.
    """

    records: Sequence[Record]
    lines: Sequence[int]
    raw: Callable[[int], str]
    rejected: Sequence[RejectedLine]
    position: int
    parse_exactly: Callable[[Exactness], Sequence[Record]] | None = None

    def exact_records(self, exactness: Exactness) -> Sequence[Record]:
        """Return the records with all digits. That is slower, and only texts and some SQL types need it."""
        return self.records if self.parse_exactly is None else self.parse_exactly(exactness)


def truncated_batch(line: int, reason: str, position: int) -> RecordBatch:
    """Return the last batch of a file that could not be read to its end."""
    return RecordBatch([], [], str, [RejectedLine(line, reason, "")], position)


# Reads a file from its start, in batches of about a number of bytes.
ReadRecords = Callable[[int], Iterator[RecordBatch]]


class RecordFile(SourceFile):
    """A file of records.

    A column is a key or a dotted path: ``a.b.0`` is item 0 of list b in object a, ``a.b.name`` the names of all its
    items. A key that contains dots has precedence. Records without the path are null there.
    """

    def __init__(
        self, file: InputFile, read: ReadRecords, notes: Sequence[str] = (), exploded: Sequence[str] = ()
    ) -> None:
        """``notes`` tell the user about the format. ``exploded`` has the values of --explode, outer lists first."""
        self.file = file
        self._read = read
        self._notes = tuple(notes)
        self._exploded = exploded
        self._resolved: dict[str, PathParts] = {}
        self._available: list[str] | None = None

    def missing(self, columns: Sequence[str]) -> list[str]:
        """Return the columns that no record has. Reads until all columns have been found."""
        unresolved = [c for c in columns if c not in self._resolved]
        if not unresolved:
            return []
        untyped = {c: without_type_names(c) for c in unresolved}
        for record in self.records():
            for c in unresolved:
                steps = resolve_path(record, c)
                if steps is None and untyped[c] != c:
                    steps = resolve_path(record, untyped[c])
                if steps is not None:
                    self._resolved[c] = steps
            unresolved = [c for c in unresolved if c not in self._resolved]
            if not unresolved:
                break
        return unresolved

    def available(self) -> list[str]:
        """Return the paths of all values in the first lines. A list is one value."""
        if self._available is None:
            names: dict[str, None] = {}
            for record in islice(self.records(), SAMPLE_LINES):
                names |= dict.fromkeys(paths_of(record))
            self._available = list(names)
        return self._available

    def may_have(self, column: str) -> bool:
        """Return true: any later line may have the column."""
        return True

    def last_name(self, column: str) -> str:
        """Return the last key of a path that `missing` has found, with the list positions after it."""
        steps = self._resolved.get(column, (column,))
        keys = [i for i, s in enumerate(steps) if not s.isdecimal()]
        return ".".join(steps[keys[-1] if keys else 0 :])

    def leaves(self, prefix: str) -> LeafColumns:
        """Return the leaves below a prefix ('' for all) in the first lines. Reads on until it finds numbers."""
        numbers: dict[str, None] = {}
        texts: dict[str, list[str]] = {}
        quoted = False
        for count, record in enumerate(self.records()):
            if count >= SAMPLE_LINES and (numbers or quoted):
                break
            steps = resolve_path(record, prefix) if prefix else ()
            if steps is None:
                continue
            for leaf, value in leaves_of(value_at(record, steps)).items():
                path = ".".join((*steps, leaf))
                if isinstance(value, str):
                    quoted = quoted or is_quoted_number(value)
                    if len(seen := texts.setdefault(path, [])) < SAMPLE_LINES:
                        seen.append(value)
                else:
                    numbers[path] = None
        return LeafColumns(list(numbers), texts)

    def findings(self) -> Sequence[str]:
        """Return what was inferred about the file's format."""
        return self._notes

    def records(self) -> Iterator[Record]:
        """Yield all records."""
        for batch in self._batches(SAMPLE_BYTES):
            yield from batch.records

    def chunks(self, columns: Sequence[str], melted: Sequence[MeltedColumn]) -> Iterator[Chunk]:
        """Read the file from its start. A wildcard of ``--melt`` yields the measures that each chunk has, sorted by name."""
        # A name without dots is a key of the record. Only paths must be resolved first.
        self.missing([c for c in (*columns, *(m.column for m in melted)) if "." in c])
        for batch in self._batches(BLOCK_BYTES):
            yield self._chunk(batch, columns, melted)

    def _batches(self, size: int) -> Iterator[RecordBatch]:
        for batch in self._read(size):
            for paths in self._exploded:
                batch = _explode_batch(batch, paths.split(","))
            yield batch

    def _chunk(self, batch: RecordBatch, columns: Sequence[str], melted: Sequence[MeltedColumn]) -> Chunk:
        records = batch.records
        cells = {c: _cells(records, self._resolved.get(c, (c,))) for c in columns}
        measures: list[MeasureColumn] = []
        for m in melted:
            steps = self._resolved.get(m.column, (m.column,) if m.column else ())
            if m.every_leaf:
                measures += _leaf_measures([leaves_of(value_at(r, steps)) for r in records], m)
            else:
                measures.append(MeasureColumn(m.metric, _cells(records, steps)))
        exact_records = cache(batch.exact_records)

        def read_original(column: str, exactness: Exactness) -> list[Any]:
            return _values(exact_records(exactness), self._resolved.get(column, (column,)))

        def find_absent(column: str) -> Mask:
            path = ".".join(self._resolved.get(column, (column,)))
            return np.array([resolve_path(record, path) is None for record in records], np.bool_)

        originals = {c: partial(read_original, c) for c in columns}
        lines = np.array(batch.lines, np.int64)
        return Chunk(
            cells,
            measures,
            lines,
            batch.rejected,
            batch.raw,
            len(lines) + len(batch.rejected),
            batch.position,
            originals,
            lambda skipped: list(find_filled_paths(records, skipped)),
            find_absent,
        )


def _explode_batch(batch: RecordBatch, paths: Sequence[str]) -> RecordBatch:
    rows: list[Record] = []
    origins: list[int] = []
    rejected = list(batch.rejected)
    for i, record in enumerate(batch.records):
        try:
            items = explode(record, paths)
        except UnequalListsError as error:
            rejected.append(RejectedLine(batch.lines[i], str(error), batch.raw(i), "unequal lists"))
            continue
        rows += items
        origins += [i] * len(items)

    def parse_exactly(exactness: Exactness) -> Sequence[Record]:
        return _explode_batch(replace(batch, records=batch.exact_records(exactness)), paths).records

    # The original line can be a whole file, which would be repeated for each rejected item.
    return replace(
        batch,
        records=rows,
        lines=[batch.lines[i] for i in origins],
        raw=lambda row: json.dumps(rows[row], ensure_ascii=False),
        rejected=rejected,
        parse_exactly=parse_exactly,
    )


def _cells(records: Sequence[Record], steps: PathParts) -> pa.Array:
    return arrow_of(_values(records, steps))


def _values(records: Sequence[Record], steps: PathParts) -> list[Any]:
    if len(steps) == 1:
        (key,) = steps
        return [record.get(key) for record in records]
    return [value_at(record, steps) for record in records]


def arrow_of(values: list[Any]) -> pa.Array:
    """Return JSON values as an Arrow array of one type, or of mixed JSON."""
    try:
        return pa.array(values)
    except pa.ArrowInvalid, pa.ArrowTypeError, pa.ArrowNotImplementedError, OverflowError, UnicodeEncodeError:
        return mixed_array(values)


def _leaf_measures(rows: list[dict[str, float | str]], m: MeltedColumn) -> list[MeasureColumn]:
    before = f"{m.column}." if m.column else ""
    names = sorted(name for name in set().union(*rows) if m.leaf(before + name) is not None)
    cells = {name: _numeric([row.get(name) for row in rows], m.quoted.get(before + name)) for name in names}
    return [MeasureColumn(name, array, sparse=True) for name, array in cells.items() if array.null_count < len(array)]


def _numeric(cells: list[float | str | None], quoted: bool | None) -> pa.Array:
    """Return the numbers of a leaf, including its texts if ``quoted`` says that they are numbers in quotes.

    ``quoted`` is None for a leaf that was not in the sample. Each text is then checked by itself.
    """
    try:
        return pa.array(cells, pa.float64())
    except pa.ArrowInvalid, pa.ArrowTypeError:
        pass
    kept = [c if quoted or not isinstance(c, str) or (quoted is None and is_quoted_number(c)) else None for c in cells]
    return pa.array([c if c is None or isinstance(c, str) else repr(c) for c in kept], pa.large_string())


def batch_of_objects(
    objects: Sequence[Record], first_line: int, position: int, single_precision: frozenset[str]
) -> RecordBatch:
    """Return the records of a binary format as a batch. ``single_precision`` names the fields with numbers of 32 bits."""

    def plain(value: Any, name: str) -> Any:
        match value:
            case float() if name in single_precision:
                short = np.float32(value)
                return float(str(short)) if float(short) == value else value
            case str() | int() | float() | None:
                return value
            case dict():
                return {key: plain(inner, name if name in single_precision else key) for key, inner in value.items()}
            case list() | tuple():
                return [plain(item, name) for item in value]
            case date() | time():
                return value.isoformat()
            case Decimal():
                return int(value) if value == value.to_integral_value() else WrittenNumber(str(value))
            case bytes():
                return WrittenBytes(value)
        return str(value)

    records = [plain(record, "") for record in objects]
    lines = range(first_line, first_line + len(records))
    return RecordBatch(records, lines, lambda i: json.dumps(records[i], ensure_ascii=False), (), position)
