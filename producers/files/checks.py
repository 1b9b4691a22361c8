"""Checks an import's plan against the data, and stops the import before it publishes anything that is probably misread.

`check_beginnings` looks for a missing option, such as the time zone, the decimal separator or the encoding. `DataCheck` follows
all lines. It looks for a second header within a file, and for readings of different sensors that the plan would merge.
"""

import re
import shlex
from collections.abc import Iterable, Sequence
from dataclasses import replace
from itertools import chain

from fluvial.base.formats.columnar.records import Column
from fluvial.producers.convert.times import NO_ZONE
from fluvial.producers.convert.values import DECIMAL_HINT, decoded_array, is_text
from fluvial.producers.files.clocks import find_clock
from fluvial.producers.files.column_formats import ColumnFormats
from fluvial.producers.files.conflicts import ConflictFinder, SharedTimes, identity_fields
from fluvial.producers.files.derived_columns import time_column_range
from fluvial.producers.files.event_order import is_ordered
from fluvial.producers.files.events import EventRows, build_events
from fluvial.producers.files.import_plan import ImportPlan
from fluvial.producers.files.rejections import Cause, RejectedLine
from fluvial.producers.files.source_files import NOT_UTF8, Chunk, ImportFileError, SourceFile, list_names
from fluvial.producers.files.text_files import encoding_hint

# A file that is wrong throughout must not make the search for a header slow.
MAX_SEARCHED_LINES = 1_000
_HAS_TIME = re.compile(r"\d[-./]\d\d?[-./]\d|\d:\d\d|\d{8}")


def check_beginnings(sources: Sequence[SourceFile], plan: ImportPlan) -> list[EventRows]:
    """Return the events of the first chunk of every file, after a search for errors that affect the whole file.

    Raises:
        ImportFileError: the time zone, the separators of numbers or the encoding must be specified; or the names of the
            measures are times.
    """
    beginnings = []
    for source in sources:
        chunks = source.chunks(plan.source_columns, plan.melt)
        chunk = next(chunks, None)
        if chunk is None:
            continue
        events = build_events(chunk, plan)
        _check_measure_names(source, chunk)
        _check_reasons(source, [*events.rejected, *events.dropped], chunk.lines, plan)
        _check_formats(source, chain([chunk], chunks), plan)
        if paths := _list_written_numbers(chunk, plan):
            _check_separators(source, paths, plan)
        beginnings.append(events)
    return beginnings


def _check_reasons(source: SourceFile, rejected: Sequence[RejectedLine], lines: int, plan: ImportPlan) -> None:
    """Stop if the rejected ones among a chunk's ``lines`` show that the encoding, zone or decimal separator must be given."""
    path = source.file.path
    # Single typos and damaged lines are only rejected.
    many = max(1, lines // 100)
    undecodable = [r for r in rejected if r.fault.cause is Cause.NOT_UTF8]
    if len(undecodable) >= min(max(many, 2), lines) > 0:
        raise ImportFileError(
            f"{path}, line {undecodable[0].line}: the text is {NOT_UTF8}", hint=encoding_hint(source.file)
        )
    if local := next((r for r in rejected if r.fault.cause is Cause.NO_ZONE), None):
        clock = find_clock([source], [c for f in plan.fields if f.kind == "time" for c in plan.columns_of(f.name)])
        advice = f" with --timezone. {clock.advice}" if clock else ", e.g. --timezone Europe/Berlin or --timezone UTC"
        raise ImportFileError(
            f"{path}, line {local.line}: {local.reason.replace(NO_ZONE, 'the time has no zone, so it is ambiguous')}",
            hint=f"set the zone of the file's times{advice}",
        )
    # Otherwise the file's other numbers could be misread: 1.234 may mean 1234 there.
    separated = [r for r in rejected if r.fault.hint == DECIMAL_HINT]
    if len(separated) >= many:
        raise ImportFileError(f"{path}, line {separated[0].line}: {separated[0].fault.reason}", hint=DECIMAL_HINT)


def _check_formats(source: SourceFile, chunks: Iterable[Chunk], plan: ImportPlan) -> None:
    """Check the first chunk, and read on while its numbers can be read in two ways."""
    formats = ColumnFormats(plan)
    for chunk in chunks:
        formats.add(chunk)
        _raise_contradiction(source, formats)
        if not formats.is_undecided:
            return


def _list_written_numbers(chunk: Chunk, plan: ImportPlan) -> list[str]:
    """Return the file's text columns that fill numeric columns of a table, unless an option says how to read their numbers."""
    if plan.table is None or plan.decimal is not None or plan.drop_flags:
        return []
    paths = {path for field in plan.fields if field.is_number for path in plan.columns_of(field.name)}
    return [path for path, cells in chunk.columns.items() if path in paths and is_text(decoded_array(cells).type)]


def _check_separators(source: SourceFile, paths: Sequence[str], plan: ImportPlan) -> None:
    """Check some columns of the whole file. A misread event would stay in its table when the import is repeated."""
    formats = ColumnFormats(plan)
    for chunk in source.chunks(paths, ()):
        formats.add(chunk)
    _raise_contradiction(source, formats)


def _raise_contradiction(source: SourceFile, formats: ColumnFormats) -> None:
    if contradiction := next(formats.list_contradictions(), None):
        raise ImportFileError(f"{source.file.path}: {contradiction.problem}", hint=contradiction.hint)


def _check_measure_names(source: SourceFile, chunk: Chunk) -> None:
    """Stop if the columns that ``--melt`` would turn into metrics are named after times of day."""
    times = time_column_range([measure.metric for measure in chunk.melted if ":" in measure.metric])
    if times is not None:
        raise ImportFileError(
            f"{source.file.path}: the columns {times} are times of day, but would become metrics",
            hint=f"use --time-columns {shlex.quote(times)} --map event_time=DATE,@time --melt METRIC=@value",
        )


class DataCheck:
    """Checks all lines of an import, chunk by chunk."""

    def __init__(self, sources: Sequence[SourceFile], plan: ImportPlan) -> None:
        self._conflicts = ConflictFinder(sources, plan)
        # The file, number and cells of the last line that looked like a header.
        self._header: tuple[SourceFile, int, Sequence[str]] | None = None

    def add(self, source: SourceFile, events: EventRows) -> None:
        """Add the events of a chunk.

        Raises:
            ImportFileError: another header follows, so the lines below it would be read with the wrong names.
        """
        for rejected in events.rejected[:MAX_SEARCHED_LINES]:
            if names := source.names_in_line(rejected.raw):
                self._header = (source, rejected.line, names)
            elif _HAS_TIME.search(rejected.raw):
                self._check_line_below_header(source, rejected.line)
        self._check_line_below_header(source, events.last_valid_line)
        self._conflicts.add(events)

    def _check_line_below_header(self, source: SourceFile, line: int) -> None:
        """Stop at a line with a time below another header. Without such a line, that is only the title of a footer."""
        if self._header is None or self._header[0] is not source or self._header[1] >= line:
            return
        _, header_line, names = self._header
        raise ImportFileError(
            f"{source.file.path}, line {header_line}: another header begins here: {list_names(names)}",
            hint=f"if the lines above it are no data, use --header-line {header_line}; "
            "otherwise save each table as a file of its own",
        )

    def finish(self) -> SharedTimes:
        """Compare the lines that share sensor, metric and time, and return notes about them.

        Raises:
            MergedSeriesError: their values differ, and a column that the plan omits tells them apart.
        """
        return self._conflicts.finish()


def check_ordered_files(sources: Sequence[SourceFile], plan: ImportPlan, event_time: str) -> SharedTimes | None:
    """Check files whose events can be published as they are read. Return None as soon as they are not in time order.

    Unordered files are sorted first, and checked during that. Here, only the columns that identify a line are read.

    Raises:
        ImportFileError: a file has a second header, or the plan would merge different sensors.
    """
    if event_time not in plan.columns:
        return SharedTimes()
    names = {event_time, *identity_fields(plan)}
    identities = replace(
        plan,
        fields=tuple(f for f in plan.fields if f.name in names),
        columns={name: column for name, column in plan.columns.items() if name in names},
        hashes={},
        melt=(),
        units={},
    )
    check = DataCheck(sources, plan)

    def read_times(source: SourceFile, chunk: Chunk) -> Column:
        events = build_events(chunk, identities)
        check.add(source, events)
        return events.columns[event_time]

    times = (read_times(s, chunk) for s in sources for chunk in s.chunks(identities.source_columns, ()))
    return check.finish() if is_ordered(times) else None
