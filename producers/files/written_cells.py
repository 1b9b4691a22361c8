"""Converts cells whose value depends on how the file has written them: numbers of JSON as texts, and bytes in CSV.

A parsed 1.10 is the double 1.1, but a text column must get "1.10". So an import reads such cells again from the originals of
their chunk, in which a `WrittenNumber` remembers its text. The module also rejects the error cells of spreadsheets.
"""

import re
from collections.abc import Collection, Sequence
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.avro.sql_types import SqlType
from fluvial.producers.convert.sql_columns import select_nulls
from fluvial.producers.convert.sql_scalars import parse_bytea
from fluvial.producers.convert.values import MIXED, is_text, suggest_null_option, to_texts
from fluvial.producers.convert.written_values import Exactness, WrittenNumber
from fluvial.producers.event_topics import EventField
from fluvial.producers.files.column_names import VERSION_WORDS, has_word, is_code_name
from fluvial.producers.files.import_plan import ImportPlan
from fluvial.producers.files.rejections import InvalidRows
from fluvial.producers.files.source_files import Chunk

_WHOLE_DOUBLE = re.compile(r"-?\d+\.0|.*[eE].*")


def read_cells(chunk: Chunk, column: str, field: EventField, plan: ImportPlan, invalid: InvalidRows) -> pa.Array:
    """Return the cells of a column for a field: a text gets 1.10 and not 1.1, and a BLOB the bytes of a ``bytea``."""
    cells = chunk.columns[column]
    if chunk.error_texts and is_text(cells.type):
        cells = _without_errors(cells, chunk.error_texts, plan.nulls, invalid, field.name)
    if chunk.is_csv and field.sql_type is not None and field.sql_type.name == "BLOB" and cells.type == pa.binary():
        return pa.array(map(_decode_bytea, cells.to_pylist()), cells.type)
    may_have_fractions = pa.types.is_floating(cells.type) or cells.type == MIXED
    if field.kind != "text" or not may_have_fractions or column not in chunk.originals:
        return cells
    originals = chunk.originals[column]("spelling")
    if _repairs_ids(field, plan):
        originals = [None if _is_whole_double(value) else value for value in originals]
    if not any(isinstance(value, WrittenNumber) for value in originals):
        return cells
    where = field.name if column == field.name else f"{field.name} (column {column})"
    nulls = select_nulls(plan.nulls, field, plan.table)
    return restore_numbers(to_texts(cells, nulls, invalid, where, f"{field.name}={column}"), originals)


def choose_exactness(sql_type: SqlType | None) -> Exactness:
    """Return what a type needs of the numbers in its values. Only texts show their spelling."""
    if sql_type is None or sql_type.labels or sql_type.name in ("VARCHAR", "JSON"):
        return "spelling"
    has_texts = any(choose_exactness(member) == "spelling" for _, member in sql_type.members)
    return "spelling" if has_texts else "digits"


def restore_numbers(texts: pa.Array, originals: Sequence[Any]) -> pa.Array:
    """Return the texts of some values of JSON, with the numbers as they were written. Nulls stay."""
    pairs = zip(texts.to_pylist(), originals, strict=True)
    restored = [value.text if text and isinstance(value, WrittenNumber) else text for text, value in pairs]
    return pa.array(restored, texts.type)


def _without_errors(
    cells: pa.Array, errors: Collection[str], nulls: Sequence[str], invalid: InvalidRows, where: str
) -> pa.Array:
    """Return null for the errors of a spreadsheet, and mark their rows unless they are among the texts for null."""
    is_error = pc.is_in(cells, pa.array(list(errors), cells.type))
    for row in pc.indices_nonzero(is_error).to_pylist():
        if (text := cells[row].as_py().decode()) not in nulls:
            invalid.mark_row(row, f"{where}: the cell has the error {text}", suggest_null_option(text), kind=text)
    return pc.if_else(is_error, None, cells)


def _decode_bytea(cell: bytes | None) -> bytes | None:
    data = None if cell is None else parse_bytea(cell.decode("latin-1"))
    return cell if data is None else data


def _repairs_ids(field: EventField, plan: ImportPlan) -> bool:
    """Whether 41.0 is taken for the id 41, as pandas writes it. Other producers would store "41.0" in a table."""
    if plan.table is None:
        return True
    is_key = field.name in (*plan.table.record_key, *plan.table.primary_key)
    return plan.repair_text and (is_key or is_code_name(field.name)) and not has_word(field.name, VERSION_WORDS)


def _is_whole_double(value: Any) -> bool:
    return isinstance(value, WrittenNumber) and value.is_integer() and _WHOLE_DOUBLE.fullmatch(value.text) is not None
