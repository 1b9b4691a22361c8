"""Finds the readings of an import that share their sensor, metric and time, and the columns that would tell them apart.

These fields and the sequence number are the identity of a reading. Lines with one identity form a "group", which is a "conflict"
if their values differ.

If the import's plan omits a column that tells them apart, two sensors would silently become one. The search must not slow down
an import, so only a hash of each line's identity is kept. The files are read again if two hashes are equal.
"""

import shlex
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median

import numpy as np
from numpy.typing import NDArray

from fluvial.base.formats.columnar.hashing import hash_spans
from fluvial.base.formats.columnar.records import I64, Column, Doubles, Longs, Spans, is_null, take
from fluvial.producers.convert.time_formats import is_time_of_day
from fluvial.producers.convert.times import format_time
from fluvial.producers.convert.values import cell_texts, is_quoted_number
from fluvial.producers.files import column_names as names
from fluvial.producers.files.column_names import has_name, names_sensor
from fluvial.producers.files.derived_columns import FILE, FOLDER, ROW
from fluvial.producers.files.events import EventRows, build_events
from fluvial.producers.files.import_plan import EVENT_TIME, METRIC, SEQUENCE, VALUE, ImportPlan
from fluvial.producers.files.source_files import ImportFileError, SourceFile, comparable_name

Hashes = NDArray[np.uint64]

# These take 128 MB. Beyond that, only the hashes below a limit are kept: a sample in which equal hashes stay together.
MAX_HASHES = 1 << 24
MAX_GROUPS, MAX_GROUP_LINES, MAX_LINES = 2_000, 50, 20_000
_ODD_MULTIPLIER = np.uint64(0x9E3779B97F4A7C15)
SEPARATE_READINGS = f"--map {SEQUENCE}={ROW}"


class MergedSeriesError(ImportFileError):
    """Different series would become one. ``columns`` tell them apart."""

    def __init__(self, message: str, *, hint: str, columns: Sequence[str]) -> None:
        super().__init__(message, hint=hint)
        self.columns = columns


@dataclass(frozen=True, slots=True)
class _Line:
    """A line of the file ``source`` (a position in the list of files) with its values by metric. ``row`` counts from 0."""

    source: int
    row: int
    number: int
    sensor: str
    time: int
    values: Mapping[str, float]
    has_sequence: bool


@dataclass(frozen=True, slots=True)
class SharedTimes:
    """What is known about lines with the same sensor, metric and time that no column tells apart.

    Attributes:
        notes: warnings for the user.
        starts_again: whether the times seem to start again, as in a file with one block per sensor: many lines conflict, and
            they are far apart.
        first_conflict: the description of two such lines with different values.
    """

    notes: tuple[str, ...] = ()
    starts_again: bool = False
    first_conflict: str = ""


def identity_fields(plan: ImportPlan) -> tuple[str, ...]:
    """Return the fields that identify the readings of a line; none for other events than readings."""
    if plan.table is not None or not {EVENT_TIME, METRIC, VALUE, SEQUENCE} <= {f.name for f in plan.fields}:
        return ()
    return tuple(name for name in (plan.key, METRIC, SEQUENCE, EVENT_TIME) if name in plan.columns)


def hash_columns(columns: Sequence[Column]) -> Hashes:
    """Return a hash of each row of some columns of texts and numbers."""
    hashes = np.zeros(len(columns[0]), np.uint64)
    for column in columns:
        if isinstance(column, Spans):
            hashes ^= hash_spans(column)
        elif isinstance(column, Longs | Doubles):
            hashes ^= column.values.view(np.uint64)
        hashes *= _ODD_MULTIPLIER
        hashes ^= hashes >> np.uint64(32)
    return hashes


def describe_lines(first: tuple[Path, int], second: tuple[Path, int]) -> str:
    """Return the place of two lines for a message. Each is given by its file and its number."""
    if first[0] == second[0]:
        return f"{first[0]}, lines {first[1]} and {second[1]}"
    return f"{first[0]}, line {first[1]}, and {second[0]}, line {second[1]}"


class ConflictFinder:
    """Collects the identities of all lines of an import."""

    def __init__(self, sources: Sequence[SourceFile], plan: ImportPlan) -> None:
        self._sources = sources
        self._plan = plan
        self._fields = identity_fields(plan)
        self._hashes: list[Hashes] = []
        self._count = 0
        self._limit = np.iinfo(np.uint64).max

    def add(self, events: EventRows) -> None:
        """Add the events of a chunk. They only need the `identity_fields`."""
        if not self._fields:
            return
        hashes, _ = self._line_hashes(events)
        self._hashes.append(hashes if self._limit == np.iinfo(np.uint64).max else hashes[hashes <= self._limit])
        self._count += len(self._hashes[-1])
        if self._count > MAX_HASHES and self._limit > 1 << 32:
            self._limit //= 2
            self._hashes = [part[part <= self._limit] for part in self._hashes]
            self._count = sum(map(len, self._hashes))

    def finish(self) -> SharedTimes:
        """Compare the lines that have the same identity.

        Raises:
            MergedSeriesError: their values differ, and so does a column that is not part of the identity.
        """
        hashes = np.concatenate([np.zeros(0, np.uint64), *self._hashes])
        hashes.sort()
        repeats = hashes[1:][hashes[1:] == hashes[:-1]]
        if not len(repeats):
            return SharedTimes()
        groups = self._read_groups(np.unique(repeats)[:MAX_GROUPS])
        conflicts = [group for group in groups if _first_pair(group, "different")]
        if conflicts and (columns := self._distinguishing_columns(conflicts)):
            raise self._error(columns)
        notes = []
        numbered = next((group for group in conflicts if group[0].has_sequence), None)
        first_conflict = self._describe(numbered or conflicts[0], "different") if conflicts else ""
        if numbered:
            notes.append(
                f"{first_conflict}. No column tells them apart, and their {SEQUENCE} is equal, so "
                f"the second is dropped as a duplicate; if they are separate readings, use {SEPARATE_READINGS}"
            )
        elif conflicts:
            notes.append(
                f"{first_conflict}. No column tells them apart, so both are imported. "
                f"Equal values in such lines count once, unless you add {SEPARATE_READINGS}"
            )
        if equal := next((group for group in groups if _first_pair(group, "equal")), None):
            notes.append(
                f"{self._describe(equal, 'equal')}. Such duplicates count once; "
                f"if they are separate readings, add {SEPARATE_READINGS}"
            )
        apart = sum(a.source != b.source or b.row - a.row > 1 for a, b, *_ in conflicts)
        return SharedTimes(tuple(notes), 4 * len(repeats) >= len(hashes) and 2 * apart > len(groups), first_conflict)

    def _line_hashes(self, events: EventRows) -> tuple[Hashes, I64]:
        """Return a hash of each line's identity, and the position of the line's first event."""
        first = np.flatnonzero(np.diff(events.row, prepend=-1))
        columns = [events.columns[name] for name in self._fields]
        return hash_columns(columns if len(first) == len(events) else [take(c, first) for c in columns]), first

    def _read_groups(self, selected: Hashes) -> list[list[_Line]]:
        """Return the lines with some hashes, grouped by hash."""
        groups: dict[int, list[_Line]] = defaultdict(list)
        for source, rows_before, numbers, events in self._read_events():
            hashes, first = self._line_hashes(events)
            has_sequence = ~is_null(events.columns[SEQUENCE])[first]
            ends = np.append(first[1:], len(events))
            for i in np.flatnonzero(np.isin(hashes, selected)).tolist():
                if len(group := groups[int(hashes[i])]) < MAX_GROUP_LINES:
                    row = int(events.row[first[i]])
                    readings = self._readings(events, range(first[i], ends[i]))
                    group.append(_Line(source, rows_before + row, int(numbers[row]), *readings, bool(has_sequence[i])))
            selected = selected[[len(groups.get(value, ())) < MAX_GROUP_LINES for value in selected.tolist()]]
            if not len(selected) or sum(map(len, groups.values())) > MAX_LINES:
                break
        return [group for group in groups.values() if len(group) > 1]

    def _read_events(self) -> Iterator[tuple[int, int, I64, EventRows]]:
        for number, source in enumerate(self._sources):
            rows_before = 0
            for chunk in source.chunks(self._plan.source_columns, self._plan.melt):
                yield number, rows_before, chunk.line, build_events(chunk, self._plan)
                rows_before += len(chunk)

    def _readings(self, events: EventRows, positions: range) -> tuple[str, int, dict[str, float]]:
        """Return the sensor, the time and the values of a line."""
        sensors, metrics, times, values = (events.columns[name] for name in (self._plan.key, METRIC, EVENT_TIME, VALUE))
        assert isinstance(times, Longs)
        assert isinstance(values, Doubles)
        by_metric = {_text_at(metrics, i): float(values.values[i]) for i in positions}
        return _text_at(sensors, positions[0]), int(times.values[positions[0]]), by_metric

    def _distinguishing_columns(
        self, conflicts: Sequence[Sequence[_Line]]
    ) -> dict[str, tuple[Sequence[_Line], list[str]]]:
        """Return the columns that tell the lines apart, the most likely first, each with a group and its cells there."""
        plan = self._plan
        mapped = {comparable_name(c) for name in (*self._fields, VALUE) for c in plan.columns_of(name)}
        columns = list(
            dict.fromkeys(c for s in self._sources for c in s.available() if comparable_name(c) not in mapped)
        )
        if len(self._sources) > 1:
            columns += [c for c in (FOLDER, FILE) if c not in mapped]
        cells = self._read_cells([line for group in conflicts for line in group], columns)
        metrics = {comparable_name(metric) for group in conflicts for metric in group[0].values} if plan.melt else set()
        measures = metrics | {comparable_name(m.column) for m in plan.melt}
        distinguishing = {}
        for column in columns:
            by_group = [[cells[line.source, line.row].get(column, "") for line in group] for group in conflicts]
            is_measure = comparable_name(column) in measures
            if is_measure and (
                len(metrics) < 2 or (len(conflicts) < 3 and not has_name(column, names.NUMBERED_SENSOR))
            ):
                continue
            if _tells_apart(column, by_group):
                example = next(i for i, texts in enumerate(by_group) if len(set(texts)) > 1)
                distinguishing[column] = (conflicts[example], by_group[example])
        return dict(
            sorted(distinguishing.items(), key=lambda item: (item[0] in (FILE, FOLDER), not names_sensor(item[0])))
        )

    def _read_cells(self, lines: Sequence[_Line], columns: Sequence[str]) -> dict[tuple[int, int], dict[str, str]]:
        """Return the cells of some lines by file and row."""
        cells: dict[tuple[int, int], dict[str, str]] = {(line.source, line.row): {} for line in lines}
        for number in {line.source for line in lines} if columns else ():
            rows = np.array(sorted(row for source, row in cells if source == number))
            source = self._sources[number]
            available = {*source.available(), FILE, FOLDER}
            rows_before = 0
            for chunk in source.chunks([c for c in columns if c in available], ()):
                inside = rows[(rows >= rows_before) & (rows < rows_before + len(chunk))]
                for column, array in chunk.columns.items():
                    for row, text in zip(inside.tolist(), cell_texts(array.take(inside - rows_before)), strict=True):
                        cells[number, row][column] = text
                rows_before += len(chunk)
                if rows_before > rows[-1]:
                    break
        return cells

    def _describe(self, group: Sequence[_Line], values: str) -> str:
        pair = _first_pair(group, values)
        assert pair is not None
        first, second, metric = pair
        where = describe_lines(*((self._sources[line.source].file.path, line.number) for line in (first, second)))
        per_second = next(f.per_second for f in self._plan.fields if f.name == EVENT_TIME)
        return (
            f"{where}: sensor {first.sensor!r} has {values} values of {metric!r} at {format_time(first.time, per_second)} "
            f"({first.values[metric]:.15g} and {second.values[metric]:.15g})"
        )

    def _error(self, columns: Mapping[str, tuple[Sequence[_Line], list[str]]]) -> MergedSeriesError:
        plan = self._plan
        column, (group, cells) = next(iter(columns.items()))
        what = {FILE: "the file name", FOLDER: "the folder name"}.get(column, f"the column {column}")
        examples = " and ".join(map(repr, list(dict.fromkeys(cell[:40] for cell in cells))[:2]))
        others = [name for name in list(columns)[1:] if name not in (FILE, FOLDER)]
        message = f"{self._describe(group, 'different')}; {what} tells them apart ({examples})"
        message += f", and so {'does' if len(others) == 1 else 'do'} {', '.join(others)}" if others else ""

        def option(field: str, parts: Sequence[str]) -> str:
            return "--map " + shlex.quote(f"{field}={','.join(parts)}")

        if all(map(is_time_of_day, cells)) or has_name(column, names.HOUR):
            choices = [f"it is the time of day: {option(EVENT_TIME, [*plan.columns_of(EVENT_TIME), column])}"]
        elif names.TIME_NAME.search(column):
            choices = [f"it is the exact time: {option(EVENT_TIME, [column])}"]
        else:
            parts = [column, *(name for name in others if names_sensor(name)), *plan.columns_of(plan.key)]
            order = self._sources[0].available()
            parts.sort(key=lambda name: order.index(name) if name in order else -1)
            choices = [f"they are different sensors: {option(plan.key, parts)}"]
            if not plan.melt:
                choices.append(f"they are different metrics: {option(METRIC, [*plan.columns_of(METRIC), column])}")
        choices.append(f"they are separate readings of one sensor: {SEPARATE_READINGS}")
        hint = "\n".join(["use the option that is right:", *(f"  if {choice}" for choice in choices)])
        return MergedSeriesError(message, hint=hint, columns=list(columns))


def _text_at(column: object, row: int) -> str:
    return (column.bytes_at(row) or b"").decode(errors="replace") if isinstance(column, Spans) else ""


def _first_pair(group: Sequence[_Line], values: str) -> tuple[_Line, _Line, str] | None:
    """Return two lines with "equal" or "different" values of a metric, and the metric. Equal lines agree in all values."""
    earlier: dict[str, _Line] = {}
    for line in group:
        for metric, value in line.values.items():
            other = earlier.setdefault(metric, line)
            if other is not line and (
                other.values == line.values if values == "equal" else other.values[metric] != value
            ):
                return other, line, metric
    return None


def _tells_apart(column: str, groups: Sequence[Sequence[str]]) -> bool:
    """Whether the cells of a column in groups of conflicting lines name their series, or complete their time.

    Row ids, times of arrival and other measures differ between such lines, too. But their values don't recur from group
    to group, as the names of sensors do.
    """
    differing = [cells for cells in groups if len(set(cells)) > 1]
    cells = [cell for group in differing for cell in group if cell]
    if not cells:
        return False
    numeric = all(is_quoted_number(cell.replace(",", ".")) for cell in cells)
    share = len(differing) / len(groups)
    if all(map(is_time_of_day, cells)) or has_name(column, names.HOUR):
        return share >= 0.5
    if names.TIME_NAME.search(column):
        return share >= 0.9 and median(map(len, differing)) > 3
    numbered = all(map(str.isdecimal, cells)) and (
        has_name(column, names.NUMBERED_SENSOR) or has_name(column, names.PLACE)
    )
    if column in (FILE, FOLDER) or (names_sensor(column) and (numbered or not numeric)):
        return True
    recurring = len(set(cells)) <= 0.6 * len(cells)
    if numeric and not has_name(column, names.CODE) and not has_name(column, names.COORDINATE):
        return recurring and share >= 0.9 and len(set(cells)) <= max(map(len, differing))
    return share >= 0.5 and (recurring or (len(groups) == 1 and not has_name(column, names.LINE_NUMBER)))
