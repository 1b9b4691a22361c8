"""Stores the events of a `Fold` in *packs*: one row for the events of a batch that share a key and a period of up to a minute.

    (a, 10:00:01, 5), (b, 10:00:02, 7), (a, 10:00:03, 6)    becomes    (a, [10:00:01, 10:00:03], [5, 6]), (b, [10:00:02], [7])

So only packs are sorted, and an event takes no more than its own values on disk and in checkpoints. A pack's scope is the hash of
its key, and its id that of its first event. In the store, its position is its greatest time, so that events in order find no
pack to be compared with. In changes, it is the start of the period: sorted changes then have the events in an order that does not
depend on the batches, and neither do sums of doubles.
"""

import math
from collections.abc import Callable, Sequence

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.formats.columnar.records import I64, Mask
from fluvial.stream_apps.views.plan.nodes import ID, POSITION, SCOPE, SIGN, Fold
from fluvial.stream_apps.views.plan.planned import PlannedView
from fluvial.stream_apps.views.storage.changes import (
    ADDED,
    REMOVED,
    measure_rows,
    numbers_of,
    take_rows,
    with_columns,
    with_sign,
)
from fluvial.stream_apps.views.storage.hashing import as_array, hash_rows, mix
from fluvial.stream_apps.views.storage.pairs import ABSENT, PairIndex
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.store import MergePolicy, Store
from fluvial.stream_apps.views.tables.stored import StoredTable
from fluvial.stream_apps.views.workspace import Workspace

# The ids of a pack's events. They are only kept if an expression could fail, whose dead letter names the event.
EVENT_IDS = "__event_ids"
# Packs are few, but merging them copies all of their events.
SEALED_BYTES = 256 << 10
# In a backlog, a refresh waits for so many bytes of packs. They are much smaller than their records, so its fixed cost matters.
WAITING_BYTES = 6 << 20
# That of time_bucket: Monday, 2000-01-03.
_ORIGIN_US = 946_857_600_000_000
_MINUTE_US = 60_000_000


def open_table(view: PlannedView, name: str, workspace: Workspace, partition: int) -> StoredTable:
    """Return an empty table in the form that the nodes of a view read."""
    if fold := view.fold_of(name):
        return PackedTable(view, fold, workspace, partition)
    return StoredTable(view.tables[name], view.fields_of(name), workspace, partition)


def floor_times(times: I64, width_us: int) -> I64:
    """Return the start of each time's bucket."""
    return (times - _ORIGIN_US) // width_us * width_us + _ORIGIN_US


def unpack_events(packs: pa.Table, names: Sequence[str]) -> pa.Table:
    """Return some columns for each event of some packs."""
    lists = _find_lists(packs)
    owners = np.repeat(np.arange(len(packs)), pc.list_value_length(packs[lists[0]]).to_numpy())
    return pa.table(
        {name: pc.list_flatten(packs[name]) if name in lists else packs[name].take(owners) for name in names}
    )


def can_wait(changes: pa.Table) -> bool:
    """Return whether a backlog can add more to some changes before they are folded. It does not depend on the batches."""
    items = pa.table({name: pc.list_flatten(changes[name]) for name in _find_lists(changes)})
    periods = PairIndex(numbers_of(changes, SCOPE), numbers_of(changes, POSITION))
    shared = take_rows(changes.drop_columns(items.schema.names), periods.first_rows)
    return measure_rows(items) + measure_rows(shared) < WAITING_BYTES


def _find_lists(packs: pa.Table) -> list[str]:
    """Return the columns with an item per event. No key is a list."""
    return [field.name for field in packs.schema if pa.types.is_large_list(field.type)]


class PackedTable(StoredTable):
    """A table of events whose stored rows and changes are packs."""

    def __init__(self, view: PlannedView, fold: Fold, workspace: Workspace, partition: int) -> None:
        table = view.tables[fold.traits.place]
        assert table.time is not None
        super().__init__(table, view.fields_of(table.name), workspace, partition)
        self._time = table.time
        self._keys = [fold.fields[column] for column in fold.groups if column != fold.bucket]
        self._other_identity = [name for name in table.identity_columns if name not in (*self._keys, self._time)]
        self._width_us = fold.width_us
        self._period_us = fold.width_us if fold.width_us < _MINUTE_US else math.gcd(fold.width_us, _MINUTE_US)
        self._lists = [name for name in self.schema.names if name not in self._keys]
        fields = [
            field.with_type(pa.large_list(field.type)) if field.name in self._lists else field
            for field in self.store.schema
        ]
        arguments = {fold.fields.get(column) for column in fold.arguments}
        self._folded_lists = [name for name in self._lists if name in arguments] or [self._time]
        if fold.mapping is not None:
            fields.append(pa.field(EVENT_IDS, pa.large_list(pa.int64())))
            self._lists.append(EVENT_IDS)
            self._folded_lists = self._lists
        self.store = Store(workspace, pa.schema(fields), is_by_time=True, policy=MergePolicy(sealed_bytes=SEALED_BYTES))

    def apply(self, records: pa.Table, offsets: I64) -> pa.Table:
        ids = self._number_events(offsets)
        events = with_columns(records, {SCOPE: hash_rows(records, self._keys), ID: ids, EVENT_IDS: ids})
        periods = self._index_periods(events)
        if self.declared.identity and (is_repeated := self._find_repetitions(events, periods)).any():
            events = take_rows(events, ~is_repeated)
            periods = self._index_periods(events)
        return self._write(self._pack(events, periods))

    def count_rows(self, changes: pa.Table) -> int:
        return int(pc.list_value_length(changes[self._folded_lists[0]]).to_numpy().sum())

    def remove(self, find_erased: Callable[[pa.Table], Mask]) -> pa.Table:
        """Remove all packs of the groups that have erased events, and add their other events again, as `Folder` expects."""
        rows = self._select_rows(find_erased)
        starts = floor_times(numbers_of(rows, POSITION), self._width_us)
        packs = self.store.read(Regions(numbers_of(rows, SCOPE), starts, starts + self._width_us - 1).merged())
        events = unpack_events(packs.sort_by(ID), packs.schema.names)
        events = take_rows(events, ~find_erased(events))
        remaining = self._pack(events, self._index_periods(events))
        return self._write(pa.concat_tables([with_sign(packs, REMOVED), remaining]))

    def _times_of(self, events: pa.Table) -> I64:
        return numbers_of(events, self._time).view(np.int64)

    def _index_periods(self, events: pa.Table) -> PairIndex:
        return PairIndex(numbers_of(events, SCOPE), floor_times(self._times_of(events), self._period_us))

    def _pack(self, events: pa.Table, periods: PairIndex) -> pa.Table:
        order, bounds = periods.group_rows()
        items = take_rows(events.select(self._lists), order)
        columns = {name: pa.LargeListArray.from_arrays(bounds, as_array(items[name])) for name in self._lists}
        columns[POSITION] = np.maximum.reduceat(self._times_of(items), bounds[:-1])
        shared = take_rows(events.select([SCOPE, ID, *self._keys]), periods.first_rows)
        return with_sign(with_columns(shared, columns), ADDED).select(self.store.schema.names)

    def _write(self, packs: pa.Table) -> pa.Table:
        self.store.write(packs)
        changes = packs.select([SCOPE, ID, SIGN, *self._keys, *self._folded_lists])
        return with_columns(changes, {POSITION: floor_times(numbers_of(packs, POSITION), self._period_us)})

    def _find_repetitions(self, events: pa.Table, periods: PairIndex) -> Mask:
        """Return which events have the identity of a stored one, or of an earlier one among them."""
        times = self._times_of(events)
        identities = PairIndex(self._hash_identities(events), times)
        is_repeated = np.ones(len(events), np.bool_)
        is_repeated[identities.first_rows] = False
        firsts = times[periods.first_rows]
        np.minimum.at(firsts, periods.numbers, times)
        lasts = floor_times(firsts, self._period_us) + self._period_us - 1
        regions = Regions(numbers_of(events, SCOPE)[periods.first_rows], firsts, lasts).merged()
        names = [SCOPE, *(self.declared.identity_columns if self._other_identity else [self._time])]
        # The store has no removals: only an erasure writes them, and it purges the store at once.
        for packs in self.store.read_changes(regions, names):
            stored = unpack_events(packs, names)
            rows = identities.find(self._hash_identities(stored), self._times_of(stored))
            is_repeated[rows[rows != ABSENT]] = True
        return is_repeated & self._choose_identities(events)[1] if is_repeated.any() else is_repeated

    def _hash_identities(self, events: pa.Table) -> I64:
        """Return a hash of all parts of the identity but the time."""
        scopes = numbers_of(events, SCOPE)
        if not self._other_identity:
            return scopes
        return mix(scopes, hash_rows(self._choose_identities(events)[0], self._other_identity))
