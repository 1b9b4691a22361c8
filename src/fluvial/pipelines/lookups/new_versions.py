"""New versions of a lookup from files, or from the texts of a command line. Nothing here contacts a server."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import Column, Spans
from fluvial.base.formats.parsing.timestamps import iso
from fluvial.pipelines.declare.lookups import DELETED, VALID_FROM, VALID_TO, Lookup
from fluvial.pipelines.lookups.preparation import complete_versions, version_fields
from fluvial.pipelines.lookups.versions import equals_previous, sort_versions, to_arrow
from fluvial.producers.convert.privacy import PrivacyRules
from fluvial.producers.convert.times import TimeRules
from fluvial.producers.convert.values import convert_column
from fluvial.producers.files.checks import check_beginnings
from fluvial.producers.files.events import build_events
from fluvial.producers.files.import_plan import ImportPlan, ImportRequest, plan_import
from fluvial.producers.files.rejections import InvalidRows
from fluvial.producers.files.source_files import Chunk, SourceFile, list_names
from fluvial.stream_apps.plan.lookups import LookupsError

# Columns that say where a version is from. No field of a lookup has two underscores.
_FILE, _LINE = "__file", "__line"
_NOTHING_CHANGED = "nothing was changed"


@dataclass(frozen=True, slots=True)
class FileRules:
    """How files become versions.

    Attributes:
        request: which columns are the fields, and how to read them.
        valid_from: of the lines that have none, epoch ms.
        privacy: gives keys their pseudonyms.
        last_line_wins: whether lines may contradict each other.
    """

    request: ImportRequest
    valid_from: int
    privacy: PrivacyRules
    last_line_wins: bool = False


def read_files(lookup: Lookup, sources: Sequence[SourceFile], rules: FileRules) -> tuple[pa.Table, list[str]]:
    """Return one version for each key and ``valid_from`` in some files, and notes for the user.

    Raises:
        LookupsError, ImportFileError: a column is missing, a line is invalid, or two lines contradict each other.
    """
    plan = plan_import(rules.request, version_fields(lookup), lookup.key, frozenset({lookup.key}), sources)
    for source in sources:
        _require_columns(lookup, plan, source)
    check_beginnings(sources, plan)
    parts = [
        _read_chunk(lookup, plan, rules, source, chunk).append_column(_FILE, pa.repeat(number, len(chunk)))
        for number, source in enumerate(sources)
        for chunk in source.chunks(plan.source_columns, ())
    ]
    if not sum(map(len, parts)):
        raise LookupsError(f"{sources[0].file.path} has no versions", hint="check the file")
    versions = sort_versions(lookup, pa.concat_tables(parts))
    is_repeated = equals_previous(versions, (lookup.key, VALID_FROM))
    conflicts = np.flatnonzero(is_repeated & ~equals_previous(versions, (*lookup.fields, DELETED)))
    if len(conflicts) and not rules.last_line_wins:
        raise _conflict(lookup, sources, versions.slice(int(conflicts[0]) - 1, 2))
    notes = list(plan.notes)
    if any(not source.missing([VALID_TO]) for source in sources):
        notes.append(
            f"{VALID_TO} is not read: a version is valid until the next one of its key, which may be a deletion"
        )
    return versions.filter(pa.array(~np.roll(is_repeated, -1))).drop_columns([_FILE, _LINE]), notes


def parse_version(lookup: Lookup, texts: Mapping[str, str], valid_from: int, privacy: PrivacyRules) -> pa.Table:
    """Return one version from the texts of its key and of some other fields. Empty and missing ones are null.

    Raises:
        LookupsError: a text does not fit its field.
    """
    fields, invalid = version_fields(lookup), InvalidRows(1)
    cells = {field.name: pa.array([texts.get(field.name) or None], pa.string()) for field in fields}
    columns = {f.name: convert_column(cells[f.name], f, TimeRules(), (), invalid, f.name) for f in fields}
    columns = complete_versions(lookup, columns, valid_from, invalid)
    if not invalid.good.all():
        raise LookupsError(f"lookup {lookup.name}: {invalid.reason(0)}", hint=f"correct it; {_NOTHING_CHANGED}")
    return to_arrow(lookup, privacy.apply(columns, fields))


def _require_columns(lookup: Lookup, plan: ImportPlan, source: SourceFile) -> None:
    """Refuse a file without a field, which would silently become null for every key."""
    for name in lookup.fields:
        if name not in plan.constants and (name not in plan.columns or source.missing(plan.columns_of(name))):
            raise LookupsError(
                f"{source.file.path} has no column {name}",
                hint=f"add --map {name}=COLUMN or --constant {name}=VALUE; columns are {list_names(source.available())}",
            )


def _read_chunk(lookup: Lookup, plan: ImportPlan, rules: FileRules, source: SourceFile, chunk: Chunk) -> pa.Table:
    rows = build_events(chunk, plan)
    columns = {
        name: _empty_as_null(column) if name in lookup.fields else column for name, column in rows.columns.items()
    }
    invalid, lines = InvalidRows(len(rows)), chunk.line[rows.row]
    columns = complete_versions(lookup, columns, rules.valid_from, invalid)
    problems = [(rejected.line, rejected.reason) for rejected in rows.rejected]
    problems += [(int(lines[row]), invalid.reason(row)) for row in invalid.bad_rows()[:1].tolist()]
    if problems:
        line, reason = min(problems)
        raise LookupsError(f"{source.file.path}, line {line}: {reason}", hint=f"correct the file; {_NOTHING_CHANGED}")
    return to_arrow(lookup, rules.privacy.apply(columns, plan.fields)).append_column(_LINE, pa.array(lines))


def _empty_as_null(column: Column) -> Column:
    """Return null for empty texts: CSV has no other way to say it."""
    return (
        replace(column, length=np.where(column.length == 0, -1, column.length)) if isinstance(column, Spans) else column
    )


def _conflict(lookup: Lookup, sources: Sequence[SourceFile], pair: pa.Table) -> LookupsError:
    first, second = pair.to_pylist()
    other_file = "" if first[_FILE] == second[_FILE] else f" of {sources[first[_FILE]].file.path}"
    return LookupsError(
        f"{sources[second[_FILE]].file.path}, line {second[_LINE]}: {lookup.key} {second[lookup.key]!r} has other "
        f"values in line {first[_LINE]}{other_file}, and both are valid from {iso(second[VALID_FROM])}",
        hint=f"give them different times in a column {VALID_FROM}, or add --last-line-wins; {_NOTHING_CHANGED}",
    )
