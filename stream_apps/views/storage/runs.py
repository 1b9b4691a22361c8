"""Runs: changes in the order of their keys, cut into segments. They are merged one range of keys at a time."""

from collections.abc import Callable, Sequence
from itertools import pairwise

import numpy as np
import pyarrow as pa

from fluvial.formats.columnar.records import I64
from fluvial.stream_apps.views.plan.nodes import SIGN
from fluvial.stream_apps.views.storage.changes import REMOVED, consolidate, keys_of, measure_rows, numbers_of
from fluvial.stream_apps.views.storage.kernels import search_keys
from fluvial.stream_apps.views.storage.segments import Segment

# Scope, position and id.
Key = tuple[int, ...]
# The first key, and the one after the last. None is no limit.
KeyRange = tuple[Key | None, Key | None]
# Gives stored rows the current schema of their store.
Adapt = Callable[[pa.Table, pa.Schema], pa.Table]

# If positions are times, a slot has about a minute, and the slots repeat after three days.
_SLOT_BITS = 26
_SLOTS = 4096


def match_positions(rows: pa.Table, schema: pa.Schema) -> pa.Table:
    """Return rows with the names of a schema. An edit that keeps a view's digest may renumber its columns."""
    return rows if rows.schema.names == schema.names else rows.rename_columns(schema.names)


class Page:
    """A segment of a run, and what is known without opening it."""

    def __init__(self, segment: Segment, rows: pa.Table, adapt: Adapt = match_positions) -> None:
        keys = keys_of(rows)
        self.segment = segment
        self._schema = rows.schema
        self._adapt = adapt
        self.rows = len(rows)
        self.value_bytes = measure_rows(rows)
        self.removals = int((numbers_of(rows, SIGN) == REMOVED).sum())
        self.first_key: Key = tuple(int(numbers[0]) for numbers in keys)
        self.last_key: Key = tuple(int(numbers[-1]) for numbers in keys)
        self.least_position = int(keys[1].min())
        self.greatest_position = int(keys[1].max())
        self.slots = find_slots(keys[1], keys[1])

    def open(self) -> pa.Table:
        """Return its rows."""
        return self._adapt(self.segment.open(), self._schema)

    def overlaps(self, keys: KeyRange) -> bool:
        """Return whether it may have keys of a range."""
        begin, end = keys
        return (begin is None or self.last_key >= begin) and (end is None or self.first_key < end)


class Run:
    """Its sizes do not depend on where it is cut."""

    def __init__(self, pages: Sequence[Page]) -> None:
        self.pages = pages
        self.rows = sum(page.rows for page in pages)
        self.removals = sum(page.removals for page in pages)
        self.value_bytes = sum(page.value_bytes for page in pages)


def find_slots(firsts: I64, lasts: I64) -> int:
    """Return a bit for each slot that some ranges of positions touch. Ranges without a common bit do not overlap.

    The least and the greatest position would not do: a single late event stretches them over the whole history.
    """
    begins = firsts >> _SLOT_BITS
    width = 1 if lasts is firsts else 1 + int(((lasts >> _SLOT_BITS) - begins).max())
    if width >= _SLOTS:
        return (1 << _SLOTS) - 1
    is_touched = np.zeros(_SLOTS, np.bool_)
    is_touched[begins & (_SLOTS - 1)] = True
    slots = int.from_bytes(np.packbits(is_touched, bitorder="little").tobytes(), "little")
    for doubling in range((width - 1).bit_length()):
        slots |= slots << (1 << doubling)
    return slots | slots >> _SLOTS


def divide_keys(pages: Sequence[Page], part_bytes: int, keys: KeyRange = (None, None)) -> list[KeyRange]:
    """Divide a range into parts of which some pages have about so many bytes, by a sample."""
    begin, end = keys
    if sum(page.segment.size_bytes for page in pages) <= part_bytes:
        return [keys]
    samples_per_part = min(max(16, len(pages) // 4), 64)
    samples: list[Key] = []
    for number, page in enumerate(pages):
        if count := page.segment.size_bytes * samples_per_part // part_bytes:
            # Pages with similar keys are sampled at different places.
            rows = ((np.arange(count) + (number + 0.5) / len(pages)) * page.rows / count).astype(np.int64)
            samples += zip(*(part[rows].tolist() for part in keys_of(page.open())), strict=True)
    inside = [key for key in sorted(samples) if (begin is None or key > begin) and (end is None or key < end)]
    return list(pairwise([begin, *inside[samples_per_part::samples_per_part], end]))


def merge_range(pages: Sequence[Page], keys: KeyRange, empty: pa.Table) -> pa.Table:
    """Return the net changes of a range in their order. Older runs come first in ``pages``."""
    parts = [empty]
    pages = [page for page in pages if page.overlaps(keys)]
    for page in pages:
        rows = page.open()
        begin = _find_key(rows, keys[0], 0)
        end = _find_key(rows, keys[1], len(rows))
        # A slice keeps the file mapped, with more memory than the slice has. That adds up over many pages.
        parts.append(rows[begin:end] if 8 * (end - begin) > len(rows) else rows.take(np.arange(begin, end)))
    return consolidate(pa.concat_tables(parts))


def _find_key(rows: pa.Table, key: Key | None, default: int) -> int:
    if key is None:
        return default
    scope, position, row_id = (np.array([part], np.int64) for part in key)
    return int(search_keys(keys_of(rows), (scope, position, row_id))[0])
