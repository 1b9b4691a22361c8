"""The states of a key's ordered aggregates at earlier times, so that a repair need not read its whole history (R92).

A *baseline* is the state after all readings before its time. Those that are later than a missed event are outdated. So a repair
starts from one before all pending entries of its key, and replaces the later ones. With baselines at 04:00, 08:00, 10:00 and
11:00, a missed event of 09:30 is repaired from that of 08:00, and those of 10:00 and 11:00 are corrected.
"""

from collections.abc import Iterator, Mapping
from enum import IntEnum
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluvial.base.formats.columnar.columns import values_of
from fluvial.base.formats.columnar.record_arrays import Table, as_records, as_words
from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.pipelines.engine.accumulators.ordered import OrderedAccumulator
from fluvial.pipelines.engine.layout import fields
from fluvial.pipelines.engine.windows import Aggregated, Aggregation
from fluvial.pipelines.repair.ranges import ENDLESS, KeyTimes, find
from fluvial.stream_apps.checkpoints.snapshots import SnapshotBuffer, State, load_table, store_table

# The words of the states follow these fields. `key` is a hash.
_HEAD = ("key", "time", "kind")
# New baselines are thinned out when they are as many as the others, and at least this many.
FEWEST_TO_THIN = 4_096


class _Kind(IntEnum):
    LIVE = 0  # the live windows have had this state
    CORRECTED = 1  # they have had another one
    UNKNOWN = 2  # the words of the state mean nothing
    UNCHANGED = 3  # equal to the key's previous baseline, which `_resolve` copies


class BaselineHistory:
    """The baselines of one pipeline and partition: about one for each doubling of their age. Not thread-safe."""

    def __init__(self, aggregation: Aggregation) -> None:
        self._aggregation = aggregation
        self._window = aggregation.pipeline.window
        # An open session can have readings of any age, so nothing is known about the time between two closed ones.
        self._knows_pauses = not self._window.is_merging
        accumulators = aggregation.windows.accumulators.ordered
        names = [f"{one.name}.{name}" for one in accumulators for name in one.blank.dtype.names or ()]
        self._blank = np.zeros(1, fields(" ".join([*_HEAD, *names])))
        _states(self._blank)[:] = np.hstack([as_words(one.blank) for one in accumulators])
        # Of several with the same key and time, the last one counts.
        self._parts = [self._new(0)]
        self._new_count = 0

    def note_rows(self, aggregated: Aggregated, hashes: I64) -> None:
        """Note the live states of the keys whose windows a batch has closed. ``hashes`` are those of all keys, by id."""
        final = np.flatnonzero(values_of(aggregated.columns, "final"))
        if not len(final):
            return
        final = final[np.argsort(aggregated.keys[final])]
        ids, firsts = np.unique(aggregated.keys[final], return_index=True)
        accumulators = self._aggregation.windows.accumulators
        times = (
            np.maximum.reduceat(values_of(aggregated.columns, "window_end")[final], firsts)
            - accumulators.context.overlap_ms
        )
        baselines = self._at(hashes[ids], times, _Kind.LIVE)
        for accumulator, words in _by_accumulator(self._aggregation, baselines):
            words[:] = as_words(accumulator.states[ids])
            baselines["kind"][accumulator.has_settled(ids, times)] = _Kind.UNKNOWN
        if self._knows_pauses:
            starts = np.minimum.reduceat(values_of(aggregated.columns, "window_start")[final], firsts)
            self.add(self._at(hashes[ids], starts, _Kind.UNCHANGED))
        self.add(baselines)

    def add(self, baselines: Table) -> None:
        """Add baselines, or replace those with the same key and time."""
        self._parts.append(baselines)
        self._new_count += len(baselines)
        if self._new_count > max(FEWEST_TO_THIN, len(self._parts[0])):
            self._thin()

    def of_keys(self, keys: I64, closed_through: I64) -> Table:
        """Return the baselines of some keys, by key and time. Each key has a blank one at −`ENDLESS`, before all readings."""
        keys, first = np.unique(keys, return_index=True)
        self._parts[1:] = [np.concatenate(self._parts[1:])] if self._parts[1:] else []
        parts = [part[find(keys, part["key"]) >= 0] for part in self._parts]
        parts.append(self._at(keys, np.full(len(keys), -ENDLESS), _Kind.LIVE))
        if self._knows_pauses:
            has_closed = closed_through[first] > -ENDLESS
            parts.append(
                self._at(keys[has_closed], self._window.first_start(closed_through[first][has_closed]), _Kind.UNCHANGED)
            )
        return _resolve(np.concatenate(parts))

    def state(self, buffer: SnapshotBuffer) -> State:
        """Return a copy of the state."""
        self._thin()
        return {**store_table("baselines", self._parts[0], buffer)}

    def restore(self, arrays: Mapping[str, NDArray[Any]], hashes: I64) -> None:
        """Restore what `state` returned. If the checkpoint lacks it, the past of the keys with these ``hashes`` is unknown."""
        if "baselines" in arrays:
            self._parts = [load_table(arrays, "baselines", self._new).copy()]
        else:
            self._parts = [self._at(hashes, np.full(len(hashes), 1 - ENDLESS), _Kind.UNKNOWN)]

    def _thin(self) -> None:
        """Keep fewer baselines the older they are: of hourly windows, one per 2 hours from an age of 2 hours, per 4 from 4."""
        if not self._new_count:
            return
        baselines = _resolve(np.concatenate(self._parts))
        keys = baselines["key"]
        times = baselines["time"]
        step_ms = self._window.step_ms
        ages = times[np.searchsorted(keys, keys, side="right") - 1] - times
        periods = step_ms << np.log2(np.maximum(ages // step_ms, 1)).astype(np.int64)
        is_needed = ages == 0
        is_needed[0] = True
        is_needed[1:] |= (keys[1:] != keys[:-1]) | (times[1:] // periods[1:] != times[:-1] // periods[1:])
        is_needed[:-1] |= is_needed[1:] & _precedes_pause(baselines)[:-1]
        self._parts = [baselines[is_needed]]
        self._new_count = 0

    def _at(self, keys: I64, times: I64, kind: _Kind) -> Table:
        baselines = self._new(len(keys))
        baselines["key"] = keys
        baselines["time"] = times
        baselines["kind"] = kind
        return baselines

    def _new(self, count: int) -> Table:
        return np.repeat(self._blank, count)


def choose_starts(baselines: Table, keys: I64, times: I64, *, usable_from: int, has_all_events: bool) -> Table:
    """Return for each key the latest baseline before its earliest time; ``baselines`` are those of `BaselineHistory.of_keys`.

    Baselines before ``usable_from`` are ignored. So are blank ones, unless the live windows have had all events of the partition.
    """
    times = KeyTimes(keys, np.zeros_like(times), times).least_after(keys, np.full(len(keys), -1))
    origins = np.searchsorted(baselines["key"], baselines["key"])
    is_blank = (_states(baselines) == _states(baselines)[origins]).all(axis=1)
    is_known = (baselines["kind"] != _Kind.UNKNOWN) & (baselines["time"] >= usable_from) & (has_all_events | ~is_blank)
    usable = np.flatnonzero(is_known | (baselines["time"] == -ENDLESS))
    chosen = KeyTimes(baselines["key"][usable], baselines["time"][usable], usable).greatest_through(keys, times)
    starts = baselines[chosen]
    following = baselines["time"][np.minimum(chosen + 1, len(baselines) - 1)]
    is_in_pause = is_known[chosen] & _precedes_pause(baselines)[chosen] & (times <= following)
    starts["time"][is_in_pause] = times[is_in_pause]
    return starts


def origins_of(baselines: Table, keys: I64) -> Table:
    """Return the blank baseline of each key, from which a repair reads all that remains of its history."""
    origins: Table = baselines[np.searchsorted(baselines["key"], keys)]
    return origins


def continue_from(starts: Table, baselines: Table, aggregation: Aggregation, hashes: I64) -> Table:
    """Give the keys of a recomputation their ``starts``, and return their ``baselines`` from then on, corrected.

    ``aggregation`` has all their events from then on in open windows. ``hashes`` are those of its keys, by id.
    """
    starts = starts[np.unique(starts["key"], return_index=True)[1]]
    # Keys without events get ids of their own.
    start_ids = len(hashes) + np.arange(len(starts))
    start_of_id = find(starts["key"], hashes)
    start_ids[start_of_id[start_of_id >= 0]] = np.flatnonzero(start_of_id >= 0)
    for accumulator, words in _by_accumulator(aggregation, starts):
        accumulator.reserve(len(hashes) + len(starts))
        as_words(accumulator.states)[start_ids] = words
    start = find(starts["key"], baselines["key"])
    later = np.flatnonzero((start >= 0) & (baselines["time"] >= np.maximum(starts["time"][start], 2 - ENDLESS)))
    later = later[np.argsort(start_ids[start[later]], kind="stable")]
    stored = baselines[later]
    corrected = baselines[later]
    ids = start_ids[start[later]]
    times = stored["time"].copy()
    is_equal = stored["kind"] != _Kind.UNKNOWN
    all_readings = aggregation.windows.open_readings()
    for (accumulator, words), readings in zip(_by_accumulator(aggregation, corrected), all_readings, strict=True):
        before = as_records(words, accumulator.blank.dtype)
        after = accumulator.states_at(ids, times, readings)
        # What belongs to a single window differs for ever, but has no effect on later ones.
        is_equal &= (as_words(accumulator.opened(before, times)) == as_words(accumulator.opened(after, times))).all(1)
        words[:] = as_words(after)
    corrected["kind"] = _Kind.CORRECTED
    corrected[is_equal] = stored[is_equal]
    return corrected


def right_again_at(corrected: Table, keys: I64, times: I64) -> I64:
    """Return for each key the first time after the given one at which live and corrected state are equal; else `ENDLESS`."""
    live = corrected[corrected["kind"] == _Kind.LIVE]
    return KeyTimes(live["key"], live["time"]).least_after(keys, times)


def _resolve(baselines: Table) -> Table:
    """Return one baseline for each key and time, in that order, and none of the kind `_Kind.UNCHANGED`."""
    baselines = baselines[np.lexsort((baselines["kind"] != _Kind.UNCHANGED, baselines["time"], baselines["key"]))]
    is_last = np.ones(len(baselines), np.bool_)
    is_last[:-1] = (np.diff(baselines["key"]) != 0) | (np.diff(baselines["time"]) != 0)
    baselines = baselines[is_last]
    is_first = np.ones(len(baselines), np.bool_)
    is_first[1:] = np.diff(baselines["key"]) != 0
    baselines["kind"][is_first & (baselines["kind"] == _Kind.UNCHANGED)] = _Kind.LIVE
    resolved: Table = baselines[
        np.maximum.accumulate(np.arange(len(baselines)) * (baselines["kind"] != _Kind.UNCHANGED))
    ]
    resolved["time"] = baselines["time"]
    return resolved


def _precedes_pause(baselines: Table) -> Mask:
    """Return which baselines equal the next one of their key. States count readings, so it has had none in between."""
    is_equal = as_words(baselines)[1:] == as_words(baselines)[:-1]
    is_equal[:, _HEAD.index("time")] = True
    return np.append(is_equal.all(axis=1), False)


def _states(baselines: Table) -> I64:
    return as_words(baselines)[:, len(_HEAD) :]


def _by_accumulator(aggregation: Aggregation, baselines: Table) -> Iterator[tuple[OrderedAccumulator, I64]]:
    """Yield each ordered accumulator, and a view of its words in some baselines."""
    words = _states(baselines)
    first = 0
    for accumulator in aggregation.windows.accumulators.ordered:
        end = first + as_words(accumulator.blank).shape[1]
        yield accumulator, words[:, first:end]
        first = end
