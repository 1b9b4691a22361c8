"""Reads the values of some files as texts, column by column, so that `fluvial infer` can choose types and keys.

A column of nested records is a dotted path such as ``a.b``. Files are read in chunks of rows, until `MAX_BYTES` are in memory.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.columnar.arrow_columns import mask_of
from fluvial.base.formats.columnar.records import I64
from fluvial.producers.convert.values import MIXED, decoded_array, is_text, mixed_values, to_utf8
from fluvial.producers.convert.written_values import WrittenNumber
from fluvial.producers.files.formats import detect_format
from fluvial.producers.files.rejections import InvalidRows
from fluvial.producers.files.source_files import Chunk, ImportFileError, SourceFile
from fluvial.producers.files.written_cells import restore_numbers

# The size of the cells in memory, at which reading stops.
MAX_BYTES = 512 << 20
# An object with more members is taken to use data as its keys, so it becomes one column.
MAX_MEMBERS = 100


@dataclass(frozen=True, slots=True)
class FileColumn:
    """The values at one path.

    Attributes:
        distinct: the different texts in the order of their appearance. Null, lists and objects are "".
        positions: the position of each row's text in ``distinct``.
        arrow_types: the types of the chunks that have values. `MIXED` stands for lists or objects among other values.
    """

    path: str
    distinct: pa.Array
    positions: I64
    arrow_types: frozenset[pa.DataType]

    def list_values(self, nulls: Sequence[str]) -> pa.Array:
        """Return the different texts that do not mean null."""
        return self.distinct.filter(~mask_of(pc.is_in(self.distinct, pa.array(["", *nulls], self.distinct.type))))

    def find_texts(self, texts: Sequence[str]) -> set[str]:
        """Return those of some texts that occur in the column."""
        return set(self.distinct.filter(pc.is_in(self.distinct, pa.array(texts, self.distinct.type))).to_pylist())


def read_columns(sources: Sequence[SourceFile], notes: list[str]) -> dict[str, FileColumn]:
    """Return the columns that any row has, by their paths. What is not read is added to ``notes``.

    Raises:
        ImportFileError: there are no rows.
    """
    paths = _list_paths(sources)
    texts: dict[str, list[pa.Array]] = defaultdict(list)
    arrow_types: dict[str, set[pa.DataType]] = defaultdict(set)
    first_problem = ""
    row_count = rejected_count = 0
    for source, chunk in _read_chunks(sources, paths, notes):
        row_count += len(chunk)
        rejected_count += len(chunk.rejected)
        if chunk.rejected and not first_problem:
            first_problem = f"{source.file.path}, line {chunk.rejected[0].line}: {chunk.rejected[0].reason}"
        for path in paths:
            chunk_texts, arrow_type = _read_texts(source, chunk, path)
            texts[path].append(pc.utf8_trim_whitespace(chunk_texts).fill_null(""))
            arrow_types[path] |= {arrow_type} - {pa.null()}
    if not row_count and first_problem:
        raise ImportFileError(first_problem, hint="check the line")
    if not row_count or not paths:
        raise ImportFileError(
            f"{sources[0].file.path} has no rows", hint="use a file with some rows, which show the types"
        )
    if rejected_count:
        notes.append(f"{rejected_count:,} of the lines cannot be read, such as {first_problem}.")
    columns = {}
    for path in _select_paths(paths, arrow_types):
        encoded = pa.concat_arrays(texts.pop(path)).dictionary_encode()
        positions = np.asarray(encoded.indices, np.int64)
        columns[path] = FileColumn(path, encoded.dictionary, positions, frozenset(arrow_types[path]))
    return columns


def _read_chunks(
    sources: Sequence[SourceFile], paths: Sequence[str], notes: list[str]
) -> Iterator[tuple[SourceFile, Chunk]]:
    size = row_count = 0
    for source in sources:
        for chunk in source.chunks(paths, ()):
            if size > MAX_BYTES:
                notes.append(f"Only the first {row_count:,} rows were read. `fluvial import --dry-run` checks all.")
                return
            size += sum(cells.nbytes for cells in chunk.columns.values()) + 8 * len(chunk) * len(paths)
            row_count += len(chunk)
            yield source, chunk


def _list_paths(sources: Sequence[SourceFile]) -> list[str]:
    """Return the paths of all values. Any record can have further ones."""
    paths = dict.fromkeys(path for source in sources for path in source.available())
    cell_count = 0
    for source in sources:
        for chunk in source.chunks((), ()):
            if chunk.list_paths is None or 8 * cell_count > MAX_BYTES:
                break
            paths = _merge_members(paths | dict.fromkeys(chunk.list_paths(())))
            cell_count += len(chunk) * len(paths)
    return list(paths)


def _merge_members(paths: dict[str, None]) -> dict[str, None]:
    """Replace the members of objects that have too many by these objects."""
    members: dict[str, set[str]] = defaultdict(set)
    for path in paths:
        for parent in _list_parents(path):
            members[parent].add(path[len(parent) + 1 :].partition(".")[0])
    large = {parent for parent, names in members.items() if len(names) > MAX_MEMBERS}
    return dict.fromkeys(next((parent for parent in _list_parents(path) if parent in large), path) for path in paths)


def _list_parents(path: str) -> list[str]:
    return [path[:position] for position, character in enumerate(path) if character == "."]


def _select_paths(paths: Sequence[str], arrow_types: dict[str, set[pa.DataType]]) -> list[str]:
    """Return the paths that become columns, so that no value is in two of them.

    A path that always has an object is replaced by its members. One that also has other values is kept whole, without its
    members.
    """
    parents = {parent for path in paths for parent in _list_parents(path)}
    objects = {
        path
        for path in parents
        if all(pa.types.is_struct(kind) and kind.num_fields <= MAX_MEMBERS for kind in arrow_types[path])
    }
    whole = {path for path in parents - objects if any(kind == MIXED or kind.num_fields for kind in arrow_types[path])}
    return [path for path in paths if path not in objects and whole.isdisjoint(_list_parents(path))]


def _read_texts(source: SourceFile, chunk: Chunk, path: str) -> tuple[pa.Array, pa.DataType]:
    """Return the cells of a chunk as texts, and their type. Of bytes, only those that are no text are binary."""
    cells = chunk.columns.get(path)
    no_texts = pa.nulls(len(chunk), pa.large_string())
    if cells is None or (cells.null_count == len(cells) and is_text(cells.type)):
        return no_texts, pa.null()
    if chunk.error_texts and is_text(cells.type):
        cells = pc.if_else(pc.is_in(cells, pa.array(list(chunk.error_texts), cells.type)), None, cells)
    if cells.type == MIXED and any(isinstance(value, dict | list) for value in mixed_values(cells)):
        return no_texts, MIXED
    if pa.types.is_nested(cells.type) or cells.type == pa.uuid():
        return no_texts, cells.type
    if pa.types.is_floating(cells.type) and path in chunk.originals:
        return pa.array(map(_write_number, chunk.originals[path]("spelling")), pa.large_string()), cells.type
    if cells.type == MIXED and path in chunk.originals:
        fractions = [None if _is_whole(value) else value for value in chunk.originals[path]("spelling")]
        return restore_numbers(decoded_array(cells), fractions), pa.string()
    cells = decoded_array(cells)
    invalid = InvalidRows(len(cells))
    texts = to_utf8(cells, invalid, path)
    if not invalid.good.all() and detect_format(source.file) == "parquet":
        return no_texts, pa.binary()
    return texts, pa.string() if is_text(cells.type) else cells.type


def _is_whole(value: Any) -> bool:
    return isinstance(value, float) and value.is_integer()


def _write_number(number: Any) -> str | None:
    if number is None:
        return None
    text = number.text if isinstance(number, WrittenNumber) else repr(number)
    has_exponent = "e" in text.lower()
    return (repr(number) if has_exponent else text).removesuffix(".0")
