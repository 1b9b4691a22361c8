"""Plans an import: decides where each field of an event comes from, and checks that against the schema and the files.

A field gets its values from columns (``--map``, or the column of the same name), from a constant (``--constant``), from a hash of
columns (``--hash``), or from its default. ``--melt`` names measures, and each of their cells becomes a reading with the column's
name as ``metric`` and the cell as ``value``. A "leaf" is a number or text at the end of a dotted path in a nested record.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC
from difflib import get_close_matches

import pyarrow as pa

from fluvial.base.formats.avro.tables import TableRules
from fluvial.base.formats.columnar.columns import double_lists, string_lists
from fluvial.base.formats.columnar.records import Column
from fluvial.producers.convert.accents import list_spellings
from fluvial.producers.convert.sql_columns import convert_field, repeat_default
from fluvial.producers.convert.time_formats import AUTO
from fluvial.producers.convert.times import TimeRules
from fluvial.producers.convert.units import shared_unit, units_in_cells
from fluvial.producers.convert.values import (
    DEFAULT_NULLS,
    FLAGGED_NUMBER,
    DecimalSeparator,
    is_measure,
    similar_to_number,
)
from fluvial.producers.event_topics import EventField, EventTopic, event_fields, map_old_names
from fluvial.producers.files.clocks import find_clock
from fluvial.producers.files.rejections import InvalidRows
from fluvial.producers.files.source_files import ImportFileError, MeltedColumn, SourceFile, comparable_name, list_names
from fluvial.producers.files.table_columns import find_symbols, match_columns

# The fields of a sensor reading.
SENSOR_ID, EVENT_TIME, METRIC, VALUE, UNIT, SEQUENCE = "sensor_id", "event_time", "metric", "value", "unit", "sequence"
# A part of a column's name, or of an option that names columns.
_WORD = re.compile(r"[^.,= ]+")


@dataclass(frozen=True, slots=True)
class ImportRequest:
    """The user's options for an import.

    Attributes:
        columns: the column for each field. A time or a text may be in several columns: ``date,time``.
        constants: the constant for each field, as text.
        hashes: the columns to hash for each field.
        melt: the measures, also several in one text: ``column``, ``metric=column``, or ``prefix.*`` for all numbers below a
            prefix.
        nulls: the texts that mean null in columns of numbers and times.
        decimal: the decimal separator of numbers in texts, whose thousands may then be separated too.
        drop_flags: whether to remove quality flags after numbers.
        repair_text: whether to undo what exports do to texts, such as encoding them twice or decomposing their accents.
    """

    columns: Mapping[str, str] = field(default_factory=dict)
    constants: Mapping[str, str] = field(default_factory=dict)
    hashes: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    melt: tuple[str, ...] = ()
    times: TimeRules = field(default_factory=lambda: TimeRules(time_format=AUTO))
    nulls: tuple[str, ...] = DEFAULT_NULLS
    decimal: DecimalSeparator | None = None
    drop_flags: bool = False
    repair_text: bool = False


@dataclass(frozen=True, slots=True)
class ImportPlan:
    """A validated request: each event field has exactly one source, or its default.

    Attributes that `ImportRequest` has too mean the same here.

    Attributes:
        key: the field of the record key.
        not_empty: the text fields that must not be empty.
        columns: the column for each field. If a file lacks it, the field has its default there.
        constants: a converted column of one row for each constant field.
        notes: what the user should know, such as the columns that are omitted.
        joined: the columns of each field that is read from several, such as date and time.
        units: the units of the measures by metric, or that of the field ``value``.
        labels: further text fields by which events are grouped or identified.
        table: the keys and constraints of a SQL table; None if the event has an Avro schema of its own.
        symbols: the currency or percent sign to remove from the numbers of each field.
        replaces: whether each event takes the place of the stored one with its identity.
    """

    fields: tuple[EventField, ...]
    key: str
    not_empty: frozenset[str]
    columns: Mapping[str, str]
    constants: Mapping[str, Column]
    hashes: Mapping[str, tuple[str, ...]]
    melt: tuple[MeltedColumn, ...]
    times: TimeRules
    nulls: tuple[str, ...]
    notes: tuple[str, ...] = ()
    decimal: DecimalSeparator | None = None
    joined: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    units: Mapping[str, str] = field(default_factory=dict)
    drop_flags: bool = False
    repair_text: bool = False
    labels: frozenset[str] = frozenset()
    table: TableRules | None = None
    symbols: Mapping[str, str] = field(default_factory=dict)
    replaces: bool = False

    def with_labels(self, labels: frozenset[str]) -> "ImportPlan":
        """Return the plan with its ``labels``. Other required text fields are free text, and default to the empty text."""
        fields = tuple(
            replace(f, has_default=True, default="")
            if f.kind == "text" and f.required and not f.symbols and f.name not in labels | self.not_empty
            else f
            for f in self.fields
        )
        return replace(self, fields=fields, labels=labels)

    def columns_of(self, field_name: str) -> tuple[str, ...]:
        """Return the columns that are mapped to a field."""
        return self.joined.get(field_name, (self.columns[field_name],)) if field_name in self.columns else ()

    @property
    def source_columns(self) -> tuple[str, ...]:
        """All columns to read, except measures."""
        mapped = [c for name in self.columns for c in self.columns_of(name)]
        return tuple(dict.fromkeys([*mapped, *(c for h in self.hashes.values() for c in h)]))


def plan_import(
    request: ImportRequest,
    fields: Sequence[EventField],
    key: str,
    not_empty: frozenset[str],
    sources: Sequence[SourceFile],
) -> ImportPlan:
    """Validate a request against the event's fields and the files.

    Fields without an option use the column of the same name.

    Raises:
        ImportFileError: a field or column does not exist, a field has two sources or none, or a constant is invalid.
    """
    request = _spell_as_in_files(request, sources)
    by_name = {f.name: f for f in fields}
    with_commas = frozenset(comparable_name(n) for s in sources for n in s.available() if "," in n)
    request = replace(
        request,
        melt=tuple(part for text in request.melt for part in split_columns(text, with_commas)),
        hashes={f: tuple(split_columns(",".join(columns), with_commas)) for f, columns in request.hashes.items()},
    )
    joined = {
        f: tuple(split_columns(text, with_commas))
        for f, text in request.columns.items()
        if f in by_name and by_name[f].kind in ("time", "text") and "," in text
    }
    joined = {f: parts for f, parts in joined.items() if len(parts) > 1}
    melting = (METRIC, VALUE) if request.melt else ()
    taken: dict[str, str] = dict.fromkeys(melting, "--melt")
    for option, names in (("--map", request.columns), ("--constant", request.constants), ("--hash", request.hashes)):
        for name in names:
            if name not in by_name:
                raise ImportFileError(
                    f"{option} {name}=…: the event has no field {name}",
                    hint=_unknown_name(name, list(by_name), "fields are"),
                )
            if name in taken:
                raise ImportFileError(f"field {name} is set by both {taken[name]} and {option}", hint="use one of them")
            if by_name[name].kind == "unsupported":
                raise ImportFileError(f"field {name} has a type that cannot be imported", hint="omit it")
            taken[name] = option
    if request.melt and not _can_melt(by_name):
        raise ImportFileError(
            "--melt needs an event with a text field metric and a number field value",
            hint=f"fields are {', '.join(by_name)}",
        )
    for name in request.hashes:
        if by_name[name].kind != "text":
            raise ImportFileError(
                f"--hash {name}=…: field {name} is not a text field", hint="a hash needs a text field"
            )
    hashed = [c for columns in request.hashes.values() for c in columns]
    _check_columns([c for f, text in request.columns.items() for c in joined.get(f, (text,))], sources, "--map")
    _check_columns(hashed, sources, "--hash")
    free = [f for f in fields if f.name not in taken and f.kind != "unsupported"]
    columns = {**request.columns, **{f.name: f.name for f in free if _available(f, sources)}}
    columns |= _match_sql_fields(free, map_old_names(fields), sources)
    used = frozenset([*(c for f, text in columns.items() for c in joined.get(f, (text,))), *hashed])
    melted = [_parse_melt(text, sources, used, request) for text in request.melt]
    melt, notes = tuple(m for m, _ in melted), [note for _, note in melted if note]
    _check_columns([m.column for m in melt if not m.every_leaf], sources, "--melt")
    _check_metrics(melt)
    if any(not m.every_leaf for m in melt):
        texts = sources[0].leaves("").texts
        melt = tuple(replace(m, unit=shared_unit(texts.get(m.column, ()), request.nulls)) for m in melt)
    lacking = [f.name for f in fields if f.required and f.name not in taken and f.name not in columns]
    if lacking:
        source = next((s for s in sources if s.missing(lacking)), sources[0])
        _check_readable(source)
        raise ImportFileError(
            f"the event needs {' and '.join(lacking)}",
            hint="add "
            + " ".join(f"--map {f}=COLUMN" for f in lacking)
            + f"; columns are {list_names(source.available())}",
        )
    unrelated = next((s for s in sources if s.available() and not any(map(s.may_have, used))), None)
    if unrelated is not None and not melt:
        raise ImportFileError(
            f"{unrelated.file.path} has none of the columns {list_names([f.name for f in free])}",
            hint=f"add --map FIELD=COLUMN, or select other files with --member; columns are {list_names(unrelated.available())}",
        )
    constants = {name: _constant(by_name[name], text, request) for name, text in request.constants.items()}
    units: dict[str, str] = {}
    if UNIT in by_name and UNIT not in request.constants and _can_melt(by_name):
        units = _units(melt, sources, notes)
        if VALUE in columns and (unit := _unit(columns[VALUE], sources, notes)):
            units[VALUE] = unit
    if request.times.zone is not None:
        times = [c for f, text in columns.items() if by_name[f].kind == "time" for c in joined.get(f, (text,))]
        clock = find_clock(sources, times)
        if clock is not None and clock.contradicts(request.times.zone):
            notes.append(f"--timezone {request.times.zone} may shift the times. {clock.advice}")
    if not melt and any(f.sql_type is not None and not f.ignores_unknown_members for f in fields):
        notes += _describe_unread_columns(used, sources)
    symbols = _find_field_symbols(fields, columns, sources)
    notes += [f"the numbers of {name} are read without their {symbol}" for name, symbol in symbols.items()]
    return ImportPlan(
        tuple(fields),
        key,
        not_empty,
        columns,
        constants,
        request.hashes,
        melt,
        request.times,
        request.nulls,
        tuple(notes),
        request.decimal,
        joined,
        units,
        request.drop_flags,
        request.repair_text,
        symbols=symbols,
    )


def _spell_as_in_files(request: ImportRequest, sources: Sequence[SourceFile]) -> ImportRequest:
    """Return a request whose names of columns have their accents composed or decomposed as in the files."""
    words = {word for source in sources for name in source.available() for word in _WORD.findall(name)}
    spellings = {spelling: word for word in words for spelling in list_spellings(word) if spelling not in words}

    def respell(text: str) -> str:
        return _WORD.sub(lambda word: spellings.get(word[0], word[0]), text)

    return replace(
        request,
        columns={name: respell(text) for name, text in request.columns.items()},
        hashes={name: tuple(map(respell, columns)) for name, columns in request.hashes.items()},
        melt=tuple(map(respell, request.melt)),
    )


def _match_sql_fields(
    fields: Sequence[EventField], new_names: Mapping[str, str], sources: Sequence[SourceFile]
) -> dict[str, str]:
    """Return the paths that the columns of a SQL table are named after. Every file must have the required ones."""
    paths = match_columns([f.name for f in fields if f.sql_type is not None], sources)
    old_paths = match_columns(new_names, sources)
    paths = {new_names[old]: path for old, path in old_paths.items() if path not in paths.values()} | paths
    return {
        f.name: paths[f.name] for f in fields if f.name in paths and _available(replace(f, name=paths[f.name]), sources)
    }


def _describe_unread_columns(used: frozenset[str], sources: Sequence[SourceFile]) -> list[str]:
    """Return a note about the columns of files that a table does not store. Derived ones, which begin with @, don't count."""
    names = dict.fromkeys(name for source in sources for name in source.available() if not name.startswith("@"))
    read_names = set(map(comparable_name, used))
    unread = [
        name
        for name, own in zip(names, map(comparable_name, names), strict=True)
        if not any(own == other or own.startswith(f"{other}.") or other.startswith(f"{own}.") for other in read_names)
    ]
    return [f"not imported, because the table has no such columns: {list_names(unread)}"] if unread else []


def _find_field_symbols(
    fields: Sequence[EventField], columns: Mapping[str, str], sources: Sequence[SourceFile]
) -> dict[str, str]:
    names = [f.name for f in fields if f.sql_type is not None and f.is_number and f.name in columns]
    symbols = find_symbols(sources[0]) if names else {}
    return {name: symbols[columns[name]] for name in names if columns[name] in symbols}


def split_columns(text: str, names: frozenset[str]) -> Iterator[str]:
    """Yield the column names in a list that is separated by commas.

    ``names`` are the `comparable_name` of columns whose names contain commas. The longest possible name is used.
    """
    parts = text.split(",")
    at = 0
    while at < len(parts):
        for end in range(len(parts), at, -1):
            whole = ",".join(parts[at:end]).strip()
            if end == at + 1 or comparable_name(whole) in names or comparable_name(whole.partition("=")[2]) in names:
                break
        if whole:
            yield whole
        at = end


def default_column(f: EventField) -> Column:
    """Return a column of one row for a field without a source: its default, or null."""
    if f.sql_default is not None:
        return repeat_default(f, 1)
    if f.kind == "texts":
        return string_lists([list(f.default or ())])
    if f.kind == "numbers":
        return double_lists([list(f.default or ())])
    null = pa.array([None if f.default is None else str(f.default) if f.kind == "text" else f.default])
    return convert_field(
        null, f, TimeRules(epoch_unit="ms" if f.per_second == 1_000 else "us"), (), InvalidRows(1), f.name
    )


def _can_melt(fields: Mapping[str, EventField]) -> bool:
    return METRIC in fields and VALUE in fields and fields[METRIC].kind == "text" and fields[VALUE].kind == "number"


def _available(f: EventField, sources: Sequence[SourceFile]) -> bool:
    """Whether a field uses the column of the same name: one file has it or, for required fields, every file."""
    return all(not s.missing([f.name]) for s in sources) if f.required else any(s.may_have(f.name) for s in sources)


def _parse_melt(
    text: str, sources: Sequence[SourceFile], used: frozenset[str], request: ImportRequest
) -> tuple[MeltedColumn, str]:
    """Return the measures of one --melt item, and a note about omitted columns ('' for none)."""
    if text == "*" or text.endswith(".*"):
        return _parse_wildcard_melt(text, sources, used, request)
    metric, equals, column = text.partition("=")
    if equals and sources[0].missing([text]):
        return MeltedColumn(metric, column), ""
    _check_columns([text], sources, "--melt")
    return MeltedColumn(sources[0].last_name(text), text), ""


def _parse_wildcard_melt(
    text: str, sources: Sequence[SourceFile], used: frozenset[str], request: ImportRequest
) -> tuple[MeltedColumn, str]:
    """Return the measures of ``*`` or ``prefix.*``, and a note about omitted texts. ``used`` columns are no measures."""
    prefix = text.removesuffix("*").removesuffix(".")
    leaves_of_files = [s.leaves(prefix) for s in sources]
    texts: dict[str, list[str]] = {}
    for leaves in leaves_of_files:
        for path, seen in leaves.texts.items():
            texts.setdefault(path, []).extend(seen)
    if request.drop_flags:
        # Through float, since leading zeros would mark the column as an id.
        texts = {
            path: [re.sub(FLAGGED_NUMBER, lambda cell: str(float(cell[1])), text) for text in cells]
            for path, cells in texts.items()
        }
    units = {path: units_in_cells(seen, request.nulls) for path, seen in texts.items() if path not in used}
    leaf_units = {path: names[0] for path, names in units.items() if len(names) == 1}
    changing = {path: names for path, names in units.items() if len(names) > 1}
    quoted = {
        path: path in leaf_units or is_measure(seen, request.nulls, request.decimal) for path, seen in texts.items()
    }
    if not any(leaves.numbers for leaves in leaves_of_files) and not any(quoted.values()):
        raise ImportFileError(
            f"--melt {text}: {sources[0].file.path} has no numeric columns there",
            hint=f"name the columns; available are {list_names(sources[0].available())}",
        )
    similar = {
        path: similar_to_number(texts[path]) for path in texts if not quoted[path] and path not in {*used, *changing}
    }
    shown = [f'{path} ("{example}")' for path, example in similar.items() if example is not None]
    notes = [
        f"--melt {text} omits {path}, whose unit changes ({', '.join(names)})." for path, names in changing.items()
    ]
    if shown:
        notes.append(
            f"--melt {text} omits texts that are not all numbers: {list_names(shown)}. To import one, name its column."
        )
    return MeltedColumn("", prefix, every_leaf=True, without=used, quoted=quoted, leaf_units=leaf_units), " ".join(
        notes
    )


def _units(melt: Sequence[MeltedColumn], sources: Sequence[SourceFile], notes: list[str]) -> dict[str, str]:
    """Return the units of measures by metric: a unit in the cells takes precedence over one in the header."""
    unit_by_metric = {}
    for m in melt:
        columns = dict.fromkeys(n for s in sources for n in s.available()) if m.every_leaf else [m.column]
        for column in columns:
            metric = m.leaf(column) if m.every_leaf else m.metric
            if metric is not None and (unit := m.unit or m.leaf_units.get(column) or _unit(column, sources, notes)):
                unit_by_metric[metric] = unit
    return unit_by_metric


def _unit(column: str, sources: Sequence[SourceFile], notes: list[str]) -> str:
    """Return the unit of a column, or "" if it has none. If files have different ones, add a note."""
    units = {s.unit(column): s.file.path for s in sources if s.may_have(column)}
    if len(units) > 1:
        differing = ", ".join(f"{unit or 'none'} in {path}" for unit, path in units.items())
        notes.append(f"the unit of {column} differs ({differing}), so its readings have no unit")
    return next(iter(units)) if len(units) == 1 else ""


def _check_columns(columns: Sequence[str], sources: Sequence[SourceFile], option: str) -> None:
    for s in sources:
        missing = s.missing(list(dict.fromkeys(columns)))
        if missing:
            _check_readable(s)
            raise ImportFileError(
                f"{option}: {s.file.path} has no column {missing[0]}",
                hint=_unknown_name(missing[0], s.available(), "columns are"),
            )


def _check_readable(source: SourceFile) -> None:
    """Report the reason if a file has no columns because it is empty, or its lines are rejected. No mapping would help."""
    if source.available():
        return
    chunk = next(source.chunks((), ()), None)
    if chunk is None or not chunk.lines:
        raise ImportFileError(f"{source.file.path} has no records", hint="check how it was written")
    if chunk.rejected:
        problem, _, hint = chunk.rejected[0].reason.partition("; ")
        raise ImportFileError(
            f"{source.file.path}, line {chunk.rejected[0].line}: {problem}", hint=hint or "check the file"
        )


def _check_metrics(melt: Sequence[MeltedColumn]) -> None:
    named = [m.metric for m in melt if not m.every_leaf]
    for metric in named:
        if named.count(metric) > 1:
            raise ImportFileError(
                f"--melt: two columns have the metric name {metric}", hint="rename one: --melt NAME=COLUMN"
            )


def _constant(f: EventField, text: str, request: ImportRequest) -> Column:
    invalid = InvalidRows(1)
    items = [t.strip() for t in text.split(",")] if text else []
    if f.kind == "texts":
        return string_lists([items])
    cell = pa.array([items] if f.kind == "numbers" else [text], pa.list_(pa.string()) if f.kind == "numbers" else None)
    column = convert_field(cell, f, request.times, (), invalid, f.name)
    if invalid.bad_rows().size:
        raise ImportFileError(f"--constant {f.name}={text}: {invalid.reason(0)}", hint="correct the constant")
    return column


def _unknown_name(wrong: str, names: Sequence[str], label: str) -> str:
    close = get_close_matches(wrong, names, n=1)
    return (f"did you mean {close[0]}? " if close else "") + f"{label} {list_names(names)}"


def plan_table_rows(topic: EventTopic) -> ImportPlan:
    """Return the plan for rows that already have the columns of a topic's table."""
    fields = event_fields(topic.schema)
    return ImportPlan(
        fields,
        topic.key,
        topic.not_empty,
        columns={one.name: one.name for one in fields},
        constants={},
        hashes={},
        melt=(),
        times=TimeRules(UTC),
        nulls=(),
        table=TableRules.of(topic.schema),
    )
