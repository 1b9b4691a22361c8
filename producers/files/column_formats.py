"""Finds the columns of an imported file whose cells contradict each other about their format.

The formats are the decimal separator, the order of day and month, and the unit of epoch numbers. An import stops or warns at a
contradiction.

Each cell is converted by itself, and 1.250 is a valid number. Only the 19,90 in another line shows that it may mean 1250.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.columnar.arrow_columns import mask_of, spans_from_arrow
from fluvial.base.formats.columnar.records import I64, U8, Mask
from fluvial.producers.convert.time_formats import DAY_FIRST, MONTH_FIRST
from fluvial.producers.convert.time_parser import EARLIEST_EPOCH, LATEST_EPOCH
from fluvial.producers.convert.times import UNIT_NAMES
from fluvial.producers.convert.values import bytes_of, cell_texts, decoded_array, has_thousands_with_points, is_text
from fluvial.producers.event_topics import EventField
from fluvial.producers.files.import_plan import ImportPlan
from fluvial.producers.files.rejections import quoted
from fluvial.producers.files.source_files import Chunk

POINT_HINT = "use --decimal , if points separate thousands, otherwise --decimal ."
_SAMPLE_ROWS = 1_000
# Kinds of cells, as patterns. A pattern is also the key under which its first example is kept.
# Signs and symbols may surround a number.
_UNCLEAR_POINT = r"^[^\d.]*[1-9]\d{0,2}\.\d{3}\D*$"
_DECIMAL_POINT = r"^\D*((0?|\d{4,})\.\d+|\d+\.(\d{1,2}|\d{4,}))\D*$"
_COMMA_NOTATION = r"^\D*([\d.]+,\d+|\d{1,3}(\.\d{3}){2,})\D*$"
_WHOLE = r"^[^\d.]*[1-9]\d{0,2}\D*$"
_ABOVE_TWELVE = r"(1[3-9]|2\d|3[01])"
_UP_TO_TWELVE = r"(0?[1-9]|1[0-2])"
# By the format of an import, the dates that are only valid in the other order.
_SWAPPED_DATES = {
    DAY_FIRST: rf"^{_UP_TO_TWELVE}[-/. ]{_ABOVE_TWELVE}[-/. ]\d\d",
    MONTH_FIRST: rf"^{_ABOVE_TWELVE}[-/. ]{_UP_TO_TWELVE}[-/. ]\d\d",
}
_CLEAR_DATES = {DAY_FIRST: _SWAPPED_DATES[MONTH_FIRST], MONTH_FIRST: _SWAPPED_DATES[DAY_FIRST]}
# Further kinds, which no pattern finds.
_FAR_FROM_OTHERS = "far from the other numbers"
_AMONG_COMMAS = "an unclear point among decimal commas"
_SURPLUS_DECIMALS = "more decimals than its type"


@dataclass(frozen=True, slots=True)
class Contradiction:
    """Why a column is probably misread, and the option that decides."""

    problem: str
    hint: str


@dataclass(frozen=True, slots=True)
class _Cell:
    line: int
    text: str

    def __str__(self) -> str:
        return f"{quoted(self.text)} in line {self.line}"


class ColumnFormats:
    """Remembers the first cell of each kind in each column of one file."""

    def __init__(self, plan: ImportPlan) -> None:
        self._plan = plan
        self._examples: dict[str, dict[str, _Cell]] = defaultdict(dict)

    def add(self, chunk: Chunk) -> None:
        """Add the next chunk."""
        for measure in chunk.melted:
            self._add_numbers(EventField(measure.metric, "number"), measure.cells, chunk.line)
        for field in self._plan.fields:
            paths = self._plan.columns_of(field.name)
            if not paths or paths[0] not in chunk.columns:
                continue
            if field.is_number:
                self._add_numbers(field, chunk.columns[paths[0]], chunk.line)
            elif field.sql_type is not None and (field.kind == "time" or field.sql_type.name == "DATE"):
                self._add_times(field.name, decoded_array(chunk.columns[paths[0]]), chunk.line)

    @property
    def is_undecided(self) -> bool:
        """Whether a column has a number such as 1.250, and none that shows what its point means."""
        return any(_UNCLEAR_POINT in cells and _DECIMAL_POINT not in cells for cells in self._examples.values())

    def list_contradictions(self) -> Iterator[Contradiction]:
        """Yield the contradictions about decimal separators and the order of dates in the chunks so far."""
        time_format = self._plan.times.time_format or ""
        for name, cells in self._examples.items():
            if _UNCLEAR_POINT in cells and _DECIMAL_POINT not in cells:
                yield from self._question_point(name, cells)
            if _AMONG_COMMAS in cells:
                yield Contradiction(
                    f"{name} has {cells[_DECIMAL_POINT]} and {cells[_COMMA_NOTATION]}, so {cells[_AMONG_COMMAS]} is unclear",
                    "import the parts separately, each with its --decimal",
                )
            swapped = cells.get(_SWAPPED_DATES.get(time_format, ""))
            if swapped and _CLEAR_DATES[time_format] not in cells:
                yield Contradiction(
                    f"{name} has {swapped}, so its other dates may not be {time_format} either", "check --time-format"
                )

    def list_mixed_units(self) -> Iterator[Contradiction]:
        """Yield the columns whose epoch numbers have several units. That may be right, as for devices of two kinds."""
        for name, cells in self._examples.items():
            if len(units := [f"{unit} ({cells[unit]})" for unit in UNIT_NAMES if unit in cells]) > 1:
                yield Contradiction(
                    f"{name} is read as {' and as '.join(units)}", "if the column has one unit, set it with --time-unit"
                )

    def _question_point(self, name: str, cells: Mapping[str, _Cell]) -> Iterator[Contradiction]:
        """Yield a contradiction if other cells suggest that the point in a number such as 1.250 separates thousands."""
        number = cells[_UNCLEAR_POINT].text
        problem = f"{number} in {name} could be {number.replace('.', '')}"
        # One program has written all columns.
        commas = [others[_COMMA_NOTATION] for others in self._examples.values() if _COMMA_NOTATION in others]
        if commas:
            yield Contradiction(f"{problem}, because of {commas[0]}", POINT_HINT)
        elif _FAR_FROM_OTHERS in cells or {_SURPLUS_DECIMALS, _WHOLE} <= cells.keys():
            yield Contradiction(problem, POINT_HINT)

    def _add_numbers(self, field: EventField, cells: pa.Array, lines: I64) -> None:
        examples = self._examples[field.name]
        if self._plan.decimal is not None or self._plan.drop_flags:
            return
        cells = decoded_array(cells)
        characters = bytes_of(cells)
        if _DECIMAL_POINT in examples:
            if field.sql_type is not None and (characters == ord(",")).any():
                self._find_change_of_notation(field.name, cells, lines)
            return
        if not ((characters == ord(".")) | (characters == ord(","))).any():
            return
        for pattern in (_DECIMAL_POINT, _UNCLEAR_POINT, _COMMA_NOTATION, _WHOLE):
            if _DECIMAL_POINT not in examples:
                self._search(field.name, pattern, cells, lines)
        if _UNCLEAR_POINT not in examples:
            return
        if field.sql_type is not None and field.kind != "number" and field.sql_type.scale < 3:
            examples[_SURPLUS_DECIMALS] = examples[_UNCLEAR_POINT]
        sample = [examples[_UNCLEAR_POINT].text, *cell_texts(cells[:_SAMPLE_ROWS])]
        if has_thousands_with_points(sample):
            examples[_FAR_FROM_OTHERS] = examples[_UNCLEAR_POINT]

    def _find_change_of_notation(self, name: str, cells: pa.Array, lines: I64) -> None:
        """Notice a part from another program, as in joined files. Single typos are only rejected."""
        has_comma = find_matches(cells, _COMMA_NOTATION)
        if has_comma.sum() > max(1, len(cells) // 100):
            self._remember(name, _COMMA_NOTATION, has_comma, cells, lines)
            self._remember(name, _AMONG_COMMAS, find_matches(cells, _UNCLEAR_POINT), cells, lines)

    def _add_times(self, name: str, cells: pa.Array, lines: I64) -> None:
        rules = self._plan.times
        if rules.time_format in _SWAPPED_DATES and is_text(cells.type):
            self._search(name, _SWAPPED_DATES[rules.time_format], cells, lines)
            self._search(name, _CLEAR_DATES[rules.time_format], cells, lines)
        elif rules.only_format is None and rules.epoch_unit == "auto":
            if is_text(cells.type):
                rows = sample_epoch_shapes(cells)
                cells, lines = cells.take(rows), lines[rows]
            for unit, has_unit in find_epoch_units(cells).items():
                self._remember(name, unit, has_unit, cells, lines)

    def _search(self, name: str, pattern: str, cells: pa.Array, lines: I64) -> None:
        for part in (cells[:_SAMPLE_ROWS], cells):
            if pattern not in self._examples[name]:
                self._remember(name, pattern, find_matches(part, pattern), cells, lines)

    def _remember(self, name: str, kind: str, is_kind: Mask, cells: pa.Array, lines: I64) -> None:
        if is_kind.any():
            row = int(is_kind.argmax())
            self._examples[name].setdefault(kind, _Cell(int(lines[row]), cell_texts(cells[row : row + 1])[0]))


def find_matches(texts: pa.Array, pattern: str) -> Mask:
    """Return which texts contain a regular expression."""
    return mask_of(pc.match_substring_regex(texts, pattern).fill_null(False))


def read_characters(texts: pa.Array, position: int) -> U8:
    """Return the byte at a position of each text, or 0. That is many times faster than a regular expression."""
    spans = spans_from_arrow(texts)
    if not len(spans.buffer):
        return np.zeros(len(texts), np.uint8)
    characters: U8 = spans.buffer.take(spans.start + position, mode="clip") * (spans.length > position)
    return characters


def sample_epoch_shapes(texts: pa.Array) -> I64:
    """Return the first row for each length of text, with and without a point after ten digits.

    These few rows show the units of all epoch numbers in the column.
    """
    lengths = np.asarray(pc.binary_length(texts).fill_null(0)).astype(np.uint8)
    shapes = 2 * lengths + (read_characters(texts, len(str(LATEST_EPOCH))) == ord("."))
    return np.sort(np.unique(shapes, return_index=True)[1])


def find_epoch_units(cells: pa.Array) -> dict[str, Mask]:
    """Return the units in which some cells are plausible epoch numbers, each with these cells."""
    if is_text(cells.type):
        is_number = find_matches(cells, r"^\d{9,19}(\.\d+)?$")
        if not is_number.any():
            return {}
        cells = pc.if_else(is_number, cells, None)
    elif not (pa.types.is_integer(cells.type) or pa.types.is_floating(cells.type)):
        return {}
    numbers = np.asarray(cells.cast(pa.float64(), safe=False).fill_null(0))
    units = {
        unit: (numbers >= EARLIEST_EPOCH * 1e3**power) & (numbers < LATEST_EPOCH * 1e3**power)
        for power, unit in enumerate(UNIT_NAMES)
    }
    return {unit: has_unit for unit, has_unit in units.items() if has_unit.any()}
