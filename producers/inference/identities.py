"""Chooses the identity or the primary key of a table for `fluvial infer`: the columns by which a repetition is recognised.

The "subject" of a label is what it names, such as "customer" for ``customer_id``.

An identity that is wrong drops events. So being unique in the rows is not enough: the columns must also be a natural
identity, which later events will not share either. That is the id of an event, or the source and time of a reading.
The same goes for a primary key, because rows that share one replace each other.
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from fluvial.base.formats.columnar.records import I64
from fluvial.producers.files.column_names import is_id_name
from fluvial.producers.inference.columns import SampledColumn, count_groups, number_groups
from fluvial.producers.inference.labels import is_row_number
from fluvial.producers.inference.vocabulary import ENTITIES, MESSAGES, OCCURRENCES, find_subject, list_words

# Fewer rows are unique by chance.
MIN_ROWS = 20
_ADVICE = "So there is no identity, and an event that is sent or imported twice counts twice."


@dataclass(frozen=True, slots=True)
class IdentityChoice:
    """The names of the columns of an identity, or none, and a note that says what follows from it."""

    names: tuple[str, ...]
    note: str


def choose_identity(
    columns: Sequence[SampledColumn], candidates: Sequence[Sequence[SampledColumn]], row_count: int
) -> IdentityChoice:
    """Return the first candidate whose values are shared only by rows that are equal in all ``columns``."""
    if row_count < MIN_ROWS:
        return IdentityChoice((), f"There are too few rows to tell what identifies an event. {_ADVICE}")
    reason = "No columns are known to identify an event."
    for candidate in candidates:
        names = tuple(column.name for column in candidate)
        events = number_groups([column.codes for column in candidate], row_count)
        _, first_rows = np.unique(events, return_index=True)
        if conflict_count := _count_conflicts(columns, first_rows[events]):
            reason = f"{conflict_count:,} of the rows have the {_join(names)} of a different row."
            continue
        note = f"Events with the same {_join(names)} count once: remove the identity if different ones can share that."
        if repeat_count := row_count - len(first_rows):
            note += f" Here, it drops exact repeats: {repeat_count:,} of the rows."
        return IdentityChoice(names, note)
    return IdentityChoice((), f"{reason} {_ADVICE}")


def list_event_ids(labels: Sequence[SampledColumn], columns: Sequence[SampledColumn]) -> Iterator[SampledColumn]:
    """Yield the labels that are named as the id of an event, and of which no two different rows have the same."""
    for label in labels:
        is_id = is_id_name(label.path) or label.type == "UUID"
        names_event = is_id and find_subject(label.path) in OCCURRENCES
        if not names_event or not label.is_complete or _numbers_rows(label):
            continue
        if label.is_unique or _has_only_repeats(label, columns):
            yield label


def choose_primary_key(labels: Sequence[SampledColumn], table_name: str) -> SampledColumn | None:
    """Return the label that is the id of the rows themselves: customer_id in a table of customers, but not in one of sales."""
    subjects = _list_subjects(table_name)
    for label in labels:
        subject = find_subject(label.path)
        is_plain_id = subject in ("id", "uuid", "guid")
        is_beyond_chance = len(label.codes) >= MIN_ROWS and not _numbers_rows(label)
        is_own_id = subject in subjects or (is_plain_id and (lists_entities(table_name) or is_beyond_chance))
        if is_own_id and label.is_complete and label.is_unique and not is_row_number(label):
            return label
    return None


def lists_entities(table_name: str) -> bool:
    """Whether a table is named after things that last, such as customers or sensors."""
    return not ENTITIES.isdisjoint(_list_subjects(table_name))


def _list_subjects(table_name: str) -> set[str]:
    """Return the possible singulars of a name such as cities_2026. A name of several words, such as sales_by_city, has none."""
    words = [word for word in list_words(table_name) if not word.isdecimal()]
    if len(words) != 1:
        return set()
    [word] = words
    return {word, word.removesuffix("s"), word.removesuffix("es"), re.sub("ies$", "y", word)}


def names_message(label: SampledColumn) -> bool:
    """Whether an id is that of one message, and not of an order or a trip, about which more events may follow."""
    return find_subject(label.path) in MESSAGES


def _join(names: Sequence[str]) -> str:
    *others, last = names
    return f"{', '.join(others)} and {last}" if others else last


def _numbers_rows(label: SampledColumn) -> bool:
    """Whether a mere ``id`` counts from the start, as it may do again in the next file."""
    return label.is_numeric and find_subject(label.path) == "id" and bool(label.read_numbers().min() <= 1)


def _has_only_repeats(label: SampledColumn, columns: Sequence[SampledColumn]) -> bool:
    row_count = len(label.codes)
    # An id that most rows repeat is a category.
    if 2 * label.distinct_count < row_count:
        return False
    return count_groups([column.codes for column in columns], row_count) == label.distinct_count


def _count_conflicts(columns: Sequence[SampledColumn], first_rows: I64) -> int:
    """Return how many rows differ from the first row with their identity."""
    differs = np.zeros(len(first_rows), np.bool_)
    for column in columns:
        differs |= column.codes != column.codes[first_rows]
    return int(differs.sum())
