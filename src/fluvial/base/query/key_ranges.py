"""Ranges of a table's primary key, and how to divide them in the order of reading. No I/O.

Cassandra aborts a read that meets too many tombstones, and `table_reader` then continues in narrower ranges. Cassandra seeks to
such a range, so it meets no tombstones outside of it. A "slice" is a range of clustering values within partitions. With the
clustering columns (a, b), the rest of a table after the row with token 7, a = 1 and b = 5 is three ranges:

    token = 7, a = 1, b ≥ 6
    token = 7, a ≥ 2
    token ≥ 8
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise, product
from typing import Any, NamedTuple

from fluvial.base.query.cells import time_bound

# No key has this token. As an upper bound, it would mean the end of the ring.
FIRST_TOKEN = -(1 << 63)
ALL_TOKENS = range(FIRST_TOKEN + 1, 1 << 63)
# An aborted request costs as much as dozens of empty ones, so halving would be slow.
PARTS_PER_SPLIT = 16
# The types that the driver sends as integers, with their values.
INTEGER_DOMAINS = {
    "boolean": range(2),
    "tinyint": range(-(1 << 7), 1 << 7),
    "smallint": range(-(1 << 15), 1 << 15),
    "int": range(-(1 << 31), 1 << 31),
    "bigint": range(-(1 << 63), 1 << 63),
    "timestamp": range(-(1 << 63), 1 << 63),
    "date": range(1 << 32),
}
# From an hour to 60 years.
_AGES_MS = tuple(3_600_000 << power for power in range(20))
_TIME_UNITS_MS = (86_400_000, 3_600_000, 60_000, 1_000)
_SEQUENTIAL_IDS = tuple(1 << bits for bits in range(20, 60, 4))
_SMALL_NUMBERS = (*range(16), *(16 << power for power in range(8)))


class ClusteringColumn(NamedTuple):
    """A column with one of `INTEGER_DOMAINS` or with texts, and the direction in which it is read."""

    name: str
    cql_type: str
    is_descending: bool


@dataclass(frozen=True, slots=True)
class KeyRange:
    """A range of rows that is the same in each of some partitions. By default it is a whole table.

    Attributes:
        partition: the values of the ``partition_columns``, of which one may be a sorted list. None selects the partitions by
            ``tokens``.
        prefix: the values of the first clustering columns.
        begin: the least value of the next clustering column; None is unlimited.
        end: its values are less than this; None is unlimited.
    """

    partition: tuple[Any, ...] | None = None
    tokens: range = ALL_TOKENS
    prefix: tuple[Any, ...] = ()
    begin: Any = None
    end: Any = None

    @property
    def is_sliced(self) -> bool:
        """Whether it restricts clustering columns."""
        return bool(self.prefix) or self.begin is not None or self.end is not None

    @property
    def token_count(self) -> int:
        """The number of tokens that it scans; 0 if it names its partitions."""
        return 0 if self.partition is not None else self.tokens.stop - self.tokens.start

    def at_token(self, token: int) -> "KeyRange":
        """Return the same slice of one partition."""
        return replace(self, tokens=range(token, token + 1))

    def before_token(self, token: int) -> "KeyRange":
        """Return the part with lower tokens, of which there may be none."""
        return replace(self, tokens=range(self.tokens.start, token))

    def after_token(self, token: int) -> "KeyRange":
        """Return the part with higher tokens, of which there may be none."""
        return replace(self, tokens=range(token + 1, self.tokens.stop))

    def after_row(self, columns: Sequence[ClusteringColumn], row: Sequence[Any]) -> list["KeyRange"]:
        """Return the parts of the slice that follow a row in it, given its clustering values."""
        parts = []
        for depth in reversed(range(len(self.prefix), len(columns))):
            part = self if depth == len(self.prefix) else self._with_prefix(row[:depth])
            value = row[depth]
            if columns[depth].is_descending:
                part = replace(part, end=value)
            else:
                part = replace(part, begin=value + "\0" if isinstance(value, str) else value + 1)
            if isinstance(value, str) or part._list_values(columns[depth]):
                parts.append(part)
        return parts

    def split_partitions(self) -> list["KeyRange"]:
        """Return a range for each partition that it names."""
        assert self.partition is not None
        choices = (value if isinstance(value, list) else [value] for value in self.partition)
        return [replace(self, partition=partition) for partition in product(*choices)]

    def split_tokens(self) -> list["KeyRange"]:
        """Return parts with equally many tokens."""
        edges = [self.tokens.start, *_cut_evenly(self.tokens), self.tokens.stop]
        return [replace(self, tokens=range(start, stop)) for start, stop in pairwise(edges) if start < stop]

    def split_slice(self, columns: Sequence[ClusteringColumn], now_ms: int) -> list["KeyRange"]:
        """Return narrower slices of the same partitions; none if it has one row, or only texts are left to divide."""
        depth = len(self.prefix)
        if depth == len(columns) or columns[depth].cql_type not in INTEGER_DOMAINS:
            return []
        column = columns[depth]
        values = self._list_values(column)
        if values.stop - values.start == 1:
            return self._with_prefix((*self.prefix, values.start)).split_slice(columns, now_ms)
        cuts = _choose_cuts(values, column.cql_type, now_ms)
        parts = [replace(self, begin=begin, end=end) for begin, end in pairwise([self.begin, *cuts, self.end]) if cuts]
        return parts[::-1] if column.is_descending else parts

    def _with_prefix(self, prefix: Sequence[Any]) -> "KeyRange":
        return replace(self, prefix=tuple(prefix), begin=None, end=None)

    def _list_values(self, column: ClusteringColumn) -> range:
        domain = INTEGER_DOMAINS[column.cql_type]
        return range(domain.start if self.begin is None else self.begin, domain.stop if self.end is None else self.end)


def _choose_cuts(values: range, cql_type: str, now_ms: int) -> list[int]:
    """Return the starts of all parts but the first, ascending. Any choice is correct; a good one saves aborted requests."""
    possible = values[1:]
    cuts = {cut for cut in _guess_cuts(cql_type, now_ms) if cut in possible}
    if len(cuts) < 2:
        cuts = set(_cut_evenly(values))
    # A time that many rows share is usually the start of a window, so round times get parts of their own.
    for unit_ms in _TIME_UNITS_MS if cql_type == "timestamp" else ():
        round_times = values[-values.start % unit_ms :: unit_ms]
        if len(round_times) <= PARTS_PER_SPLIT:
            cuts.update(cut for time_ms in round_times for cut in (time_ms, time_ms + 1) if cut in possible)
    return sorted(cuts)


def _cut_evenly(values: range) -> list[int]:
    step = max(1, -((values.start - values.stop) // PARTS_PER_SPLIT))
    return list(values[step::step])


def _guess_cuts(cql_type: str, now_ms: int) -> Iterable[int]:
    """Return cuts between the usual values of a type: recent times, ids that are hashes or offsets, and Kafka's partitions."""
    if cql_type in ("timestamp", "date"):
        times = [now_ms + _AGES_MS[-1], now_ms + _AGES_MS[0], *(now_ms - age for age in _AGES_MS)]
        return (time_bound(time_ms, cql_type) for time_ms in times)
    if cql_type == "bigint":
        return (*_cut_evenly(INTEGER_DOMAINS[cql_type]), *_SEQUENTIAL_IDS)
    return _SMALL_NUMBERS if cql_type == "int" else ()
