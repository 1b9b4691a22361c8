"""Columns that divide what a suggestion takes for one series, although no two of its readings share a time.

Sensors that send in turn never conflict. They show in the name of a column, or in values that jump back and forth with it.
"""

import re
from collections.abc import Sequence

from fluvial.producers.files import column_names as names
from fluvial.producers.files.column_names import has_name, names_sensor, words_of
from fluvial.producers.files.suggest.sample import Sample
from fluvial.producers.files.suggest.series import FEW_ROWS, SeriesChoice, with_column

MAX_COMPARED_MEASURES = 8
# A jump to another series is at least this many times as large as a step within a series.
JUMP_FACTOR = 3
_LEADING_NUMBER = re.compile(r"[-+]?\d+(\.\d+)?")


def divide_series(
    sample: Sample, choice: SeriesChoice, columns: Sequence[str], time_order: Sequence[int]
) -> list[SeriesChoice]:
    """Return choices in which each of the ``columns`` that seems to divide a series has a role; ``choice`` if none does.

    ``time_order`` has the rows of the sample, sorted by time.
    """
    candidates = [
        name
        for name in columns
        if name != choice.unit and (name,) != choice.measures and not sample.determines(choice.labels, name)
    ]
    column = next((name for name in candidates if _names_source(sample, choice, name)), None)
    if column is None:
        jumps = {name: _count_jumps(sample, choice, name, time_order) for name in candidates}
        column = max(
            filter(jumps.get, jumps), key=lambda name: (name not in choice.measures, jumps[name]), default=None
        )
    if column is None:
        return [choice]
    refinements = with_column(choice, [column], list(sample.cells))
    return [divided for refined in refinements for divided in divide_series(sample, refined, columns, time_order)]


def _names_source(sample: Sample, choice: SeriesChoice, column: str) -> bool:
    """Whether the name of a column says where a reading comes from, and its cells can be ids."""
    if not sample.varies(column) or words_of(column) == "state" or not _can_be_label(sample, choice, column):
        return False
    if has_name(column, names.ADDRESS):
        return sample.repeats(column) or len(sample.values(column)) < FEW_ROWS
    # A measure can be named after its place: room_humidity.
    is_named = has_name(column, names.PLACE) if column in choice.measures else names_sensor(column)
    return is_named and _recurs(sample, column)


def _can_be_label(sample: Sample, choice: SeriesChoice, column: str) -> bool:
    is_whole = all(map(str.isdecimal, sample.values(column)))
    return column not in choice.measures or is_whole or has_name(column, names.HEIGHT)


def _recurs(sample: Sample, column: str) -> bool:
    return 3 * len(set(sample.cells[column])) <= 2 * len(sample.cells[column])


def _count_jumps(sample: Sample, choice: SeriesChoice, column: str, time_order: Sequence[int]) -> int:
    """Return how often a measure jumps back to its earlier level when a column does; 0 unless it nearly always does.

    Within one series, the previous reading is usually closer than an older one. With 4.5, 21.3, 4.6, 21.4 it is not.
    """
    if not _recurs(sample, column) or not _can_be_label(sample, choice, column):
        return 0
    is_measure = column in choice.measures
    for measure in choice.measures[:MAX_COMPARED_MEASURES]:
        if is_measure and sample.determines([column], measure):  # such as one quantity in two units
            continue
        jumps = _find_jumps(sample, choice, column, measure, time_order)
        # A state, such as that of a valve, moves measures too, but rarely changes.
        is_frequent = len(jumps) >= max(3 if is_measure else 2, len(sample.values(measure)) / 4)
        if is_frequent and sum(jumps) >= 0.8 * len(jumps):
            return sum(jumps)
    return 0


def _find_jumps(
    sample: Sample, choice: SeriesChoice, column: str, measure: str, time_order: Sequence[int]
) -> list[bool]:
    """Return, for each row in which a column returns to an earlier label, whether a measure returns to that label's level."""
    series_of_rows = sample.rows(choice.labels)
    previous_labels: dict[tuple[str, ...], str] = {}
    levels: dict[tuple[tuple[str, ...], str], float] = {}
    jumps = []
    for row in time_order:
        number = _LEADING_NUMBER.match(sample.cells[measure][row].replace(",", ".").replace("−", "-"))
        if number is None:
            continue
        value = float(number[0])
        series = series_of_rows[row]
        label = sample.cells[column][row]
        if (series, label) in levels and previous_labels[series] != label:
            step = abs(value - levels[series, label])
            jumps.append(JUMP_FACTOR * step < abs(value - levels[series, previous_labels[series]]))
        levels[series, label] = value
        previous_labels[series] = label
    return jumps
