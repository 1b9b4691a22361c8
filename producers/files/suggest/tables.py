"""Suggests a SQL table for files: each column gets the first type that the import accepts for all sampled cells."""

import re
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import UTC

import pyarrow as pa

from fluvial.avro.sql_types import TIMESTAMPTZ, parse_sql_type
from fluvial.declare.views import SqlColumn, SqlTable
from fluvial.errors import FluvialError
from fluvial.producers.convert.sql_columns import convert_field
from fluvial.producers.convert.times import TimeRules
from fluvial.producers.convert.values import MIXED, is_list, is_measure
from fluvial.producers.event_topics import sql_field
from fluvial.producers.external.inference import ID_WORDS, TIME_WORDS, new_field_name, split_words
from fluvial.producers.files.import_plan import ImportRequest
from fluvial.producers.files.rejections import InvalidRows
from fluvial.producers.files.source_files import SourceFile
from fluvial.producers.files.suggest.commands import MAX_FILES
from fluvial.producers.files.suggest.sample import read_sample
from fluvial.producers.table_text import format_table

ASSUMED_ZONE = "--timezone UTC"
_MONEY_WORDS = frozenset({"amount", "price", "total", "cost", "fee", "balance"})


@dataclass(frozen=True, slots=True)
class FileTable:
    """A table for some files, and the options that their import needs, quoted for a shell."""

    table: SqlTable
    options: tuple[str, ...]


def suggest_table(name: str, sources: Sequence[SourceFile], request: ImportRequest) -> str:
    """Return the paragraphs of a hint with a table for these files; none if they have neither a time nor a unique column."""
    inferred = infer_table(name, sources, request)
    if inferred is None:
        return ""
    options = f" with {' '.join(inferred.options)}" if inferred.options else ""
    return (
        f"\n\nOr add this table to a .sql file:\n\n{format_table(inferred.table)}\n"
        f"Check its types and keys, run `fluvial up FILE` or `fluvial apply`, and import again{options}"
    )


def infer_table(name: str, sources: Sequence[SourceFile], request: ImportRequest) -> FileTable | None:
    """Return a table for these files; None if they have neither a time nor a unique column."""
    sample = read_sample(sources[:MAX_FILES], request.nulls)
    in_utc = replace(request.times, zone=UTC)
    columns: dict[str, SqlColumn] = {}
    for path in sample.cells:
        texts = sample.values(path)
        types = (sql_type for sql_type in _candidates(path, texts) if _fits(texts, sql_type, in_utc))
        default = "DOUBLE" if is_measure(texts, request.nulls, request.decimal) else "VARCHAR"
        sql_type = next(types, default) if texts else _type_without_texts(sources[0], path)
        columns[path] = SqlColumn(new_field_name(path, [column.name for column in columns.values()]), sql_type)
    complete = [path for path, cells in sample.cells.items() if len(sample.values(path)) == len(cells) > 0]
    labels = [path for path in complete if columns[path].type in ("VARCHAR", "BIGINT", "UUID")]
    ids = [path for path in labels if ID_WORDS.intersection(split_words(path))]
    labels = ids or [path for path in labels if columns[path].type != "BIGINT"]
    times = [path for kind in (TIMESTAMPTZ, "DATE") for path in complete if columns[path].type == kind]
    unique = next((path for path in labels[:1] if not sample.repeats(path)), None)
    table = SqlTable(name, name, ())
    if unique is not None and not any(columns[path].type == TIMESTAMPTZ for path in times):
        table = replace(table, primary_key=(columns[unique].name,))
    elif times:
        columns[times[0]] = replace(columns[times[0]], type=TIMESTAMPTZ, is_nullable=False)
        table = replace(table, time=columns[times[0]].name)
        if labels:
            columns[labels[0]] = replace(columns[labels[0]], is_nullable=False)
            table = replace(table, key=columns[labels[0]].name)
    else:
        return None
    options = [
        f"--map {shlex.quote(f'{column.name}={path}')}" for path, column in columns.items() if column.name != path
    ]
    instants = [path for path, column in columns.items() if column.type == TIMESTAMPTZ]
    if request.times.zone is None and any(_lacks_zone(sample.values(path), request.times) for path in instants):
        options.append(ASSUMED_ZONE)
    return FileTable(replace(table, columns=tuple(columns.values())), tuple(options))


def _lacks_zone(texts: Sequence[str], rules: TimeRules) -> bool:
    try:
        return not _fits(texts, TIMESTAMPTZ, rules)
    except FluvialError:
        return True


def _candidates(path: str, texts: Sequence[str]) -> Iterator[str]:
    words = set(split_words(path))
    if {text.lower() for text in texts} <= {"true", "false"}:
        yield "BOOLEAN"
    if not all(re.fullmatch(r"[+-]?\d+(\.\d+)?", text) for text in texts):
        yield from ("DATE", "TIME", TIMESTAMPTZ)
        yield from ["UUID"] if "-" in texts[0] else []
        return
    if words & TIME_WORDS:
        yield TIMESTAMPTZ
    if any(re.match(r"0\d", text) for text in texts):  # a number would lose the leading zeros
        yield "VARCHAR"
    if words & _MONEY_WORDS:
        yield "DECIMAL(18,2)"
    if not any("." in text for text in texts):
        yield "BIGINT"


def _fits(texts: Sequence[str], sql_type: str, rules: TimeRules) -> bool:
    invalid = InvalidRows(len(texts))
    convert_field(list(texts), sql_field("", parse_sql_type(sql_type)), rules, (), invalid, "")
    return bool(invalid.good.all())


def _type_without_texts(source: SourceFile, path: str) -> str:
    """A sample has no texts for lists and objects."""
    arrow_type = next((chunk.columns[path].type for chunk in source.chunks([path], ())), pa.null())
    if is_list(arrow_type) and not pa.types.is_nested(item := arrow_type.value_type):
        return "BIGINT[]" if pa.types.is_integer(item) else "DOUBLE[]" if pa.types.is_floating(item) else "VARCHAR[]"
    return "JSON" if pa.types.is_nested(arrow_type) or arrow_type == MIXED else "VARCHAR"
