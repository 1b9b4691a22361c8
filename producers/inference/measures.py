"""Chooses the main measure of a table, and decides how its values may be aggregated.

`fluvial infer` aggregates that measure in the view that it proposes. It decides by the words of a column's name, its ``path``,
and by the steps between consecutive values of a series.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto

import numpy as np

from fluvial.base.formats.columnar.records import I64
from fluvial.producers.files import column_names as names
from fluvial.producers.files.column_names import has_name, is_code_name, is_measure_name, may_be_measure
from fluvial.producers.inference import vocabulary as words
from fluvial.producers.inference.columns import SampledColumn
from fluvial.producers.inference.series import MIN_STEPS, list_steps
from fluvial.producers.inference.vocabulary import list_words, mentions

# Meters are reset and corrected, so a few of their steps lead down.
_MIN_RISING_SHARE = 0.9
# If the name says so, values only need to rise more often than noise would.
_MIN_RISING_SHARE_IF_NAMED = 0.7
_AMOUNT_WORDS = words.MONEY_AMOUNT_WORDS | words.QUANTITY_WORDS | words.COUNTED_WORDS | words.METERED_WORDS


class MeasureKind(Enum):
    """What the values of a measure are, which decides how they are aggregated."""

    #: Such as a temperature: averaged.
    LEVEL = auto()
    #: Such as sales: summed.
    AMOUNT = auto()
    #: The readings of a meter: their increase counts.
    CUMULATIVE = auto()
    #: Perhaps the readings of a meter: only their least and greatest are sure to mean something.
    UNCLEAR = auto()


@dataclass(frozen=True, slots=True)
class Measure:
    """A column to aggregate. If it is a quantity of goods, ``unit_price`` may name the column with their price."""

    name: str
    kind: MeasureKind
    unit_price: str | None = None


def choose_main_column(columns: Sequence[SampledColumn]) -> SampledColumn | None:
    """Return the number that the rows are most likely about. Of equally likely ones, people put that one first."""
    ranked = sorted(filter(_may_be_measured, columns), key=_rank, reverse=True)
    return next((column for column in ranked if _is_named(column.path) or not _is_flag_or_sequence(column)), None)


def describe_measure(
    column: SampledColumn, columns: Sequence[SampledColumn], groups: Sequence[SampledColumn], times_ms: I64 | None
) -> Measure:
    """Return how a view aggregates one of some columns by ``groups``. Without times, no meter can be recognised."""
    kind = _choose_kind(column, groups, times_ms)
    if kind is not MeasureKind.AMOUNT or not mentions(column.path, words.QUANTITY_WORDS):
        return Measure(column.name, kind)
    prices = (other.name for other in columns if other.is_numeric and other.is_complete and _names_unit_price(other))
    return Measure(column.name, kind, next(prices, None))


def names_money(path: str) -> bool:
    """Whether a name is that of an amount of money. The word "total" only says so at the end, or beside "price"."""
    if not _names_amount(path):
        return False
    return list_words(path)[-1] == "total" or mentions(path, words.MONEY_AMOUNT_WORDS - {"total"} | words.PRICE_WORDS)


def _may_be_measured(column: SampledColumn) -> bool:
    path = column.path
    if not column.is_numeric or not column.filled_count or is_code_name(path):
        return False
    if has_name(path, names.COORDINATE) or mentions(path, words.SEQUENCE_WORDS):
        return False
    # These words count even if the name also looks like that of a time, as bytes_sent does.
    return may_be_measure(path) or mentions(path, _AMOUNT_WORDS | words.LEVEL_WORDS) or column.type == "DOUBLE"


def _rank(column: SampledColumn) -> tuple[bool, ...]:
    """Return a key that sorts the likeliest main measure last."""
    path = column.path
    return (
        not mentions(path, words.SECONDARY_WORDS),
        column.varies,
        names_money(path),
        _names_amount(path) and mentions(path, words.QUANTITY_WORDS),
        _is_named(path),
        column.filled_share >= 0.5,
        # Whole numbers under an unknown name are often codes.
        column.type != "BIGINT" and not _is_named(path),
    )


def _is_named(path: str) -> bool:
    """Whether a name is known as that of a measure."""
    is_flag = mentions(path, words.FLAG_WORDS)
    known_words = _AMOUNT_WORDS | words.LEVEL_WORDS
    return not is_flag and (is_measure_name(path) or mentions(path, known_words) or _names_meter(path))


def _is_flag_or_sequence(column: SampledColumn) -> bool:
    numbers = column.read_numbers()
    numbers = numbers[~np.isnan(numbers)]
    if np.isin(numbers, (0, 1)).all():
        return True
    return len(numbers) > MIN_STEPS and bool((np.diff(numbers) == 1).mean() >= _MIN_RISING_SHARE)


def _names_amount(path: str) -> bool:
    return mentions(path, _AMOUNT_WORDS) and not _names_level(path)


def _names_level(path: str) -> bool:
    # In total_price and power_kwh, the other word decides.
    is_total_price = mentions(path, words.PRICE_WORDS) and mentions(path, frozenset({"total"}))
    if mentions(path, words.RATIO_WORDS) and not is_total_price:
        return True
    return mentions(path, words.LEVEL_WORDS) and not mentions(path, words.ENERGY_UNITS)


def _names_meter(path: str) -> bool:
    return mentions(path, words.CUMULATIVE_WORDS) or {"meter", "reading"} <= set(list_words(path))


def _names_unit_price(column: SampledColumn) -> bool:
    return mentions(column.path, words.PRICE_WORDS) and _names_level(column.path)


def _choose_kind(column: SampledColumn, groups: Sequence[SampledColumn], times_ms: I64 | None) -> MeasureKind:
    path = column.path
    names_meter = _names_meter(path)
    if _names_level(path):
        return MeasureKind.LEVEL
    plain_kind = MeasureKind.AMOUNT if _names_amount(path) else MeasureKind.LEVEL
    if times_ms is None:
        return MeasureKind.UNCLEAR if names_meter else plain_kind
    # Sales can grow month after month.
    names_goods = mentions(path, words.MONEY_AMOUNT_WORDS | words.QUANTITY_WORDS) and "total" not in list_words(path)
    if names_goods and not names_meter:
        return plain_kind
    steps = list_steps(column.read_numbers(), groups, times_ms)
    # Rows with the same time may have been sorted by their values.
    is_later = steps.durations_ms > 0
    rises = np.bincount(steps.series, is_later & (steps.differences > 0))
    changes = np.bincount(steps.series, is_later & (steps.differences != 0))
    if changes.sum() < MIN_STEPS:
        may_be_meter = mentions(path, words.METERED_WORDS) and not mentions(path, words.COUNTED_WORDS)
        return MeasureKind.UNCLEAR if names_meter or may_be_meter else plain_kind
    # A column "value" can have the readings of meters among those of other sensors.
    is_meter = (rises >= _MIN_RISING_SHARE * changes)[changes >= MIN_STEPS]
    if has_name(path, names.VALUE) and is_meter.any() and not is_meter.all():
        return MeasureKind.UNCLEAR
    min_share = _MIN_RISING_SHARE_IF_NAMED if names_meter else _MIN_RISING_SHARE
    if rises.sum() >= min_share * changes.sum():
        return MeasureKind.CUMULATIVE
    return MeasureKind.UNCLEAR if names_meter else plain_kind
