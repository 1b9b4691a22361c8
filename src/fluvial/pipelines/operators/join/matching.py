"""Join left events with right ones (R111). The result does not depend on the order of either."""

from dataclasses import dataclass

import numpy as np

from fluvial.base.formats.columnar.columns import (
    concat_columns,
    concat_spans,
    longs,
    repeat_text,
    take_or_null,
    values_of,
)
from fluvial.base.formats.columnar.hashing import Interner
from fluvial.base.formats.columnar.keys import key_spans
from fluvial.base.formats.columnar.records import I64, Column, EventColumns, Longs, Mask, is_null, take
from fluvial.base.formats.row_versions import OFFSET_BITS
from fluvial.pipelines.declare.joins import MATCHED, MATCHES, UPSTREAM_IDENTITY_HASH
from fluvial.pipelines.engine.runs import places_after, run_bounds
from fluvial.pipelines.plan.planned import PlannedJoin
from fluvial.pipelines.plan.row_schemas import UPSTREAM_ROW, UPSTREAM_VERSION
from fluvial.pipelines.repair.ranges import combine, hash_keys
from fluvial.stream_apps.declare.topics import RIGHT_PREFIX
from fluvial.stream_apps.worker.operators.batch import EVENT, StageBatch

Columns = dict[str, Column]

# Of the events of a side: the hash of the `on` fields, and partition and offset in their topic as one number.
KEY_HASH = "__key"
ORIGIN = "__origin"


@dataclass(frozen=True, slots=True)
class JoinResult:
    """The joined events, and the positions of the right events that match at least one left event."""

    batch: StageBatch
    matched_rights: I64


def left_events(join: PlannedJoin, copies: EventColumns, rows: I64) -> Columns:
    """Return what a join needs of some copies of left events."""
    return _select(join, copies, join.left_names, rows)


def right_events(join: PlannedJoin, copies: EventColumns, rows: I64) -> Columns:
    """Return what a join needs of some copies of right events."""
    return _select(join, copies, (*join.right_names.values(), UPSTREAM_IDENTITY_HASH), rows)


def _select(join: PlannedJoin, copies: EventColumns, names: tuple[str, ...], rows: I64) -> Columns:
    columns = {name: take(copies.columns[name], rows) for name in names}
    partition, offset = (copies.longs(f"upstream_{name}").values[rows] for name in ("partition", "offset"))
    origin = partition << OFFSET_BITS | offset
    return columns | {KEY_HASH: longs(hash_keys(key_spans(columns, join.left.on))), ORIGIN: longs(origin)}


def concat_events(parts: list[Columns]) -> Columns:
    """Concatenate events. Fields that the schema has gained since the older ones were stored are left out."""
    names = [name for name in parts[0] if all(name in part for part in parts)]
    return parts[0] if len(parts) == 1 else {name: concat_columns([part[name] for part in parts]) for name in names}


def join_events(join: PlannedJoin, lefts: Columns, rights: Columns, numbers: I64, version: int | None) -> JoinResult:
    """Return the joined event of each left one. ``numbers`` become their offsets; a correction has a ``version``."""
    count = len(numbers)
    times = values_of(lefts, join.left.event_time)
    left_keys, right_keys, key_count = _key_ids(join, lefts, rights)
    right_times = values_of(rights, join.left.event_time)
    order = np.lexsort((values_of(rights, ORIGIN), right_times))
    right_keys = right_keys[order]
    right_times = right_times[order]
    candidates = _KeyTimes(right_keys, right_times, key_count)
    interval_starts = times - join.before_ms
    interval_ends = times + join.within_ms + 1
    begin = candidates.count_before(left_keys, interval_starts)
    end = candidates.count_before(left_keys, interval_ends)
    is_matched = end > begin
    first = np.full(count, -1)
    first[is_matched] = order[candidates.position(begin[is_matched])]
    matches = end - begin
    identities = take(rights[UPSTREAM_IDENTITY_HASH], order)
    assert isinstance(identities, Longs)
    if (repeats := _Repeats.find(right_keys, right_times, key_count, identities, join.interval_ms)) is not None:
        matches -= repeats.count_within(left_keys, interval_starts, interval_ends)

    columns = {name: lefts[name] for name in join.left_names if name in lefts}
    for name, copy in join.right_names.items():
        if copy in rights:
            columns[RIGHT_PREFIX + name] = take_or_null(rights[copy], first)
    columns |= {
        MATCHED: longs(is_matched),
        MATCHES: longs(matches),
        UPSTREAM_ROW: lefts[ORIGIN],
        UPSTREAM_VERSION: longs(np.full(count, version or 0), np.full(count, version is not None)),
    }
    events = EventColumns(columns, np.ones(count, np.bool_), ())
    batch = StageBatch(
        np.full(count, EVENT, np.uint8), numbers, times, repeat_text(None, count), np.full(count, -1), events
    )
    return JoinResult(batch, order[candidates.position(_covered_ranks(begin, end, len(order)))])


def _covered_ranks(begins: I64, ends: I64, count: int) -> I64:
    """Return the numbers below ``count`` that are in at least one of some half-open ranges."""
    open_ranges = np.cumsum(np.bincount(begins, minlength=count + 1) - np.bincount(ends, minlength=count + 1))
    return np.flatnonzero(open_ranges)


def _key_ids(join: PlannedJoin, lefts: Columns, rights: Columns) -> tuple[I64, I64, int]:
    """Return numbers that are equal for equal keys, and how many there are. As in SQL, a left key with a null equals nothing."""
    sides = (key_spans(side, join.left.on) for side in (lefts, rights))
    keys = [concat_spans(fields) for fields in zip(*sides, strict=True)]
    interner = Interner(len(keys), expected=len(keys[0]))
    ids = interner.ids(keys)
    has_null: Mask = np.any([is_null(lefts[name]) for name in join.left.on], axis=0)
    return np.where(has_null, interner.count, ids[: len(has_null)]), ids[len(has_null) :], interner.count + 1


class _KeyTimes:
    """Instants with keys from 0 to ``key_count``, sorted by key and time. ``times`` must be ascending."""

    def __init__(self, keys: I64, times: I64, key_count: int) -> None:
        # A stable order by key, but several times as fast.
        bits = len(times).bit_length()
        self._order = np.sort(keys << bits | np.arange(len(times))) & ((1 << bits) - 1)
        self._bounds = run_bounds(keys, key_count)
        self._times = times[self._order]

    def count_before(self, keys: I64, times: I64) -> I64:
        """Return how many instants have a smaller key, or the same key and an earlier time."""
        return places_after(self._bounds, self._times, keys, times - 1)

    def position(self, ranks: I64) -> I64:
        """Return where the instants with these ranks were in the arguments."""
        return self._order[ranks]


class _Repeats:
    """Pairs of a right event and its previous repetition. An interval that has both counts one match less."""

    def __init__(self, keys: I64, earlier: I64, later: I64, key_count: int) -> None:
        self._earlier, self._later = (
            _KeyTimes(keys[np.argsort(times)], np.sort(times), key_count) for times in (earlier, later)
        )

    @classmethod
    def find(cls, keys: I64, times: I64, key_count: int, identities: Longs, interval_ms: int) -> "_Repeats | None":
        """Return the pairs among events in the order of their times; None if there are none."""
        rows = np.flatnonzero(identities.valid)
        codes = combine(identities.values[rows], keys[rows])
        if np.diff(np.sort(codes)).all():  # several times as fast as the stable order
            return None
        order = np.argsort(codes, kind="stable")
        pairs = np.flatnonzero(np.diff(codes[order]) == 0)
        earlier = rows[order[pairs]]
        later = rows[order[pairs + 1]]
        is_near = times[later] - times[earlier] <= interval_ms
        return cls(keys[later[is_near]], times[earlier[is_near]], times[later[is_near]], key_count)

    def count_within(self, keys: I64, begins: I64, ends: I64) -> I64:
        """Return the number of pairs in each half-open interval."""
        return self._later.count_before(keys, ends) - self._earlier.count_before(keys, begins)
