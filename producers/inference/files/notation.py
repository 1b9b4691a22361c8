"""Decides how a file writes numbers, dates and missing values. Each is decided once, from all values of all columns.

`fluvial infer` turns the results into the import's options ``--decimal``, ``--time-format`` and ``--null``.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import pyarrow as pa

from fluvial.producers.convert.time_formats import AMBIGUOUS_DATE, DAY_FIRST, MONTH_FIRST, parse_formatted
from fluvial.producers.convert.values import DEFAULT_NULLS, DecimalSeparator, has_thousands_with_points
from fluvial.producers.files.column_formats import find_matches
from fluvial.producers.files.column_names import is_code_name
from fluvial.producers.files.value_changes import NULL_MARKERS
from fluvial.producers.inference.files.column_types import FIRST_VALUES, read_numbers
from fluvial.producers.inference.files.file_columns import FileColumn


@dataclass(frozen=True, slots=True)
class DecimalChoice:
    """The value of --decimal, and the paths whose numbers can be read in two ways, which must stay texts."""

    decimal: DecimalSeparator | None
    ambiguous_paths: frozenset[str] = frozenset()


def choose_decimal(texts_by_path: Mapping[str, pa.Array], notes: list[str]) -> DecimalChoice:
    """Return the separator that most columns prove, given their different texts."""
    votes: Counter[DecimalSeparator] = Counter()
    examples: dict[str, str] = {}
    separated_paths = set()
    for path, texts in texts_by_path.items():
        if is_code_name(path) or find_matches(texts, r"^[+-]?\d+$").all():
            continue
        with_point, with_comma = read_numbers(texts, "."), read_numbers(texts, ",")
        if with_point is None and with_comma is None:
            continue
        if with_point is not None and read_numbers(texts, None) is None:
            separated_paths.add(path)
        if with_point is None or with_comma is None:
            votes["," if with_point is None else "."] += 1
        elif not with_point.equals(with_comma):
            examples[path] = texts.filter(find_matches(texts, r"\d[.,]\d"))[0].as_py()
    ambiguous_paths = set()
    for path, example in examples.items() if len(votes) != 1 else ():
        advice = (
            f"--decimal , if {example} in {path} means {example.replace('.', '').replace(',', '.')}, "
            f"or with --decimal . if it means {example.replace(',', '')}"
        )
        if votes or path in separated_paths or has_thousands_with_points(texts_by_path[path].to_pylist()):
            ambiguous_paths.add(path)
            notes.append(f"{path} stays a text, because it can be read in two ways. Run this again with {advice}.")
        else:
            notes.append(f"The point is taken for a decimal point. To decide, run this again with {advice}.")
    if votes[","] > votes["."]:
        return DecimalChoice(",", frozenset(ambiguous_paths))
    needs_option = bool(separated_paths - ambiguous_paths or examples.keys() - ambiguous_paths)
    return DecimalChoice("." if needs_option else None, frozenset(ambiguous_paths))


def choose_date_order(columns: Sequence[FileColumn], nulls: Sequence[str]) -> str | None:
    """Return whether the day or the month comes first, if some dates show it and none contradicts them."""
    orders = set[str]()
    for column in columns:
        texts = column.list_values(nulls)
        first_texts = texts[:FIRST_VALUES]
        if is_code_name(column.path) or not find_matches(first_texts, AMBIGUOUS_DATE).any():
            continue
        dates = texts.filter(find_matches(texts, AMBIGUOUS_DATE))
        fitting = [order for order in (DAY_FIRST, MONTH_FIRST) if parse_formatted(dates, order).found.all()]
        if find_matches(dates, r"^\d+\.").all():  # nobody writes the month first with points
            fitting = [order for order in fitting if order == DAY_FIRST]
        orders.update(fitting if len(fitting) == 1 else ())
    return orders.pop() if len(orders) == 1 else None


def choose_nulls(columns: Sequence[FileColumn], types: Mapping[str, str]) -> list[str]:
    """Return the values of --null if text columns have a database's marker for null, such as NULL; otherwise an empty list.

    The list is also empty if the option would turn other texts of these columns into null.
    """
    in_texts: set[str] = set()
    in_others: set[str] = set()
    for column in columns:
        null_texts = in_texts if types[column.path] == "VARCHAR" else in_others
        null_texts |= column.find_texts(DEFAULT_NULLS) - {""}
    markers = in_texts.intersection(NULL_MARKERS)
    # A file has one marker, and the option replaces the usual texts.
    if len(markers) != 1 or (in_texts & in_others) - markers:
        return []
    return sorted(markers | in_others)
