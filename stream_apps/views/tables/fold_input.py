"""The input of a `Fold`, the node that aggregates events by key and time bucket.

The input consists of single events. Only the plans without fast paths get nested rows instead. A nested row is
one row for the events of a batch that share a key and a period of up to a minute.

    (a, 10:00:01, 5), (b, 10:00:02, 7), (a, 10:00:03, 6)    becomes    (a, 10:00, [5, 6]), (b, 10:00, [7])

So only nested rows are sorted. A nested row's scope is the hash of its key, its position is the start of its period, and its id
is the id of its first event. In sorted nested rows, the order of the events does not depend on the batches, so sums of doubles do
not either.
"""

import math
from collections.abc import Sequence

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.columnar.records import I64
from fluvial.base.formats.durations import MINUTE_US
from fluvial.stream_apps.plan.views.nodes import ID, POSITION, SCOPE, SIGN, Fold, Scan
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.storage.changes import (
    REMOVED,
    consolidate,
    measure_rows,
    number_repetitions,
    numbers_of,
    take_rows,
    with_columns,
)
from fluvial.stream_apps.views.storage.equality import group_equal_rows
from fluvial.stream_apps.views.storage.hashing import as_array, hash_rows
from fluvial.stream_apps.views.storage.pairs import ABSENT, PairIndex
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.views.tables.projection import Projection
from fluvial.stream_apps.views.tables.stored import KEY_TYPES, StoredTable

# The ids of a nested row's events. They are only kept if an expression could fail, whose dead letter names the event.
EVENT_IDS = "__event_ids"
# In a backlog, a refresh waits until the nested rows have this size. They are much smaller than their records, so the fixed cost
# of a refresh matters.
WAITING_BYTES = 6 << 20
# The origin of time_bucket: Monday, 2000-01-03.
_ORIGIN_US = 946_857_600_000_000


def floor_times(times: I64, width_us: int) -> I64:
    """Return the start of each time's bucket."""
    return (times - _ORIGIN_US) // width_us * width_us + _ORIGIN_US


def unnest_events(nested_rows: pa.Table, names: Sequence[str]) -> pa.Table:
    """Return some columns for each event of some nested rows."""
    lists = _find_lists(nested_rows)
    owners = np.repeat(np.arange(len(nested_rows)), pc.list_value_length(nested_rows[lists[0]]).to_numpy())
    return pa.table(
        {
            name: pc.list_flatten(nested_rows[name]) if name in lists else nested_rows[name].take(owners)
            for name in names
        }
    )


def can_wait(changes: pa.Table) -> bool:
    """Return whether the changes are still small enough to wait for more of a backlog before they are aggregated."""
    return _measure_nested_rows(changes) < WAITING_BYTES


def _measure_nested_rows(changes: pa.Table) -> int:
    """Return their size as if each key and period had one nested row, so that it does not depend on the batches."""
    items = pa.table({name: pc.list_flatten(changes[name]) for name in _find_lists(changes)})
    periods = PairIndex(numbers_of(changes, SCOPE), numbers_of(changes, POSITION))
    shared = take_rows(changes.drop_columns(items.schema.names), periods.first_rows)
    return measure_rows(items) + measure_rows(shared)


def _find_lists(nested_rows: pa.Table) -> list[str]:
    """Return the columns with an item per event. No key is a list."""
    return [field.name for field in nested_rows.schema if pa.types.is_large_list(field.type)]


def open_projection(view: PlannedView, table_name: str) -> Projection:
    """Return the projection that turns the changes of a table into the input of a view's nodes."""
    if (fold := view.fold_of(table_name)) is not None:
        return open_fold_projection(view, fold)
    fields = set(view.fields_of(table_name))
    if view.uses_fast_paths:  # otherwise, the unread fields count towards the size of a portion
        table = view.tables[table_name]
        scans = (node for node in view.nodes if isinstance(node, Scan) and node.table == table_name)
        # Dead letters name their rows by the keys.
        read_fields = (field for scan in scans for field in (*scan.fields.values(), scan.expires_by))
        fields &= {table.key, *table.primary_key, *read_fields}
    return Projection(sorted(fields))


def open_fold_projection(view: PlannedView, fold: Fold) -> "FoldProjection":
    """Return the projection for the input of a fold.

    Nesting costs more than it saves, but it decides the order of additions in plans without fast paths.
    """
    return FoldProjection(view, fold) if fold.uses_fast_paths else NestingProjection(view, fold)


class FoldProjection(Projection):
    """Selects the columns that a fold reads.

    A removed row resets its whole group, and is followed by all events that remain in that group.
    """

    def __init__(self, view: PlannedView, fold: Fold) -> None:
        table = view.tables[fold.traits.place]
        assert table.time is not None
        super().__init__(sorted(view.fields_of(table.name)))
        self.compared = list(self.fields)  # no stored row has the id of an event
        self._fold = fold
        self._types = {**KEY_TYPES, **{column.name: column.type for column in table.columns}}
        self._time = table.time
        self._keys = [fold.fields[column] for column in fold.groups if column != fold.bucket]
        self._width_us = fold.width_us

    def derive_schema(self, workspace: Workspace) -> pa.Schema:
        """Return the schema of single events."""
        return workspace.schema_of([ID, SIGN, *self.fields], self._types)

    def select_groups(self, events: pa.Table) -> pa.Table:
        """Return the group of each event, in the columns of the fold."""
        fold = self._fold
        buckets = pa.array(self._floor_times(events, self._width_us), pa.timestamp("us"))
        return pa.table({one: buckets if one == fold.bucket else events[fold.fields[one]] for one in fold.groups})

    def find_groups(self, inputs: pa.Table) -> tuple[PairIndex, I64]:
        """Return the groups of some results of `project`, and the start of each row's bucket."""
        scopes, starts = self._find_buckets(inputs, self._width_us)
        return group_equal_rows(inputs.select(self._keys), scopes, starts), starts

    def list_events(self, inputs: pa.Table, names: Sequence[str]) -> pa.Table:
        """Return some columns for each event in results of `project`."""
        return inputs.select(names)

    def project_erasure(self, removals: pa.Table, table: StoredTable) -> pa.Table:
        groups = PairIndex(*self._find_buckets(removals, self._width_us))
        erased_keys = removals.select([*self._keys, self._time])
        inputs = [self.project(removals)]
        for events in table.scan():
            candidates = take_rows(events, groups.find(*self._find_buckets(events, self._width_us)) != ABSENT)
            if len(candidates):
                keys = pa.concat_tables([erased_keys, candidates.select(erased_keys.schema.names)])
                index = group_equal_rows(keys.select(self._keys), *self._find_buckets(keys, self._width_us))
                is_affected = index.first_rows[index.numbers[len(removals) :]] < len(removals)
                inputs.append(self.project(take_rows(candidates, is_affected)))
        return pa.concat_tables(inputs)

    def consolidate(self, inputs: pa.Table) -> pa.Table:
        removal_rows = np.flatnonzero(numbers_of(inputs, SIGN) == REMOVED)
        if not len(removal_rows):
            return consolidate(inputs)
        index, _ = self.find_groups(inputs)
        last_removals = np.full(len(index.first_rows), ABSENT)
        np.maximum.at(last_removals, index.numbers[removal_rows], removal_rows)
        removals = take_rows(inputs, last_removals[last_removals != ABSENT])
        additions = take_rows(inputs, np.arange(len(inputs)) > last_removals[index.numbers])
        return pa.concat_tables([removals, consolidate(additions)]).combine_chunks()

    def _find_buckets(self, events: pa.Table, width_us: int) -> tuple[I64, I64]:
        """Return the hash of each event's key, and the start of its bucket."""
        return hash_rows(events, self._keys), self._floor_times(events, width_us)

    def _floor_times(self, events: pa.Table, width_us: int) -> I64:
        return floor_times(numbers_of(events, self._time).view(np.int64), width_us)


class NestingProjection(FoldProjection):
    """Turns events into nested rows."""

    only_selects = False

    def __init__(self, view: PlannedView, fold: Fold) -> None:
        super().__init__(view, fold)
        self._period_us = fold.width_us if fold.width_us < MINUTE_US else math.gcd(fold.width_us, MINUTE_US)
        others = [name for name in self.fields if name not in self._keys]
        if fold.mapping is None:
            arguments = {fold.fields.get(column) for column in fold.arguments}
            self._lists = [name for name in others if name in arguments] or [self._time]
        else:
            self._lists = [*others, EVENT_IDS]
        self._shared = [SCOPE, POSITION, ID, SIGN, *self._keys]
        self.names = [*self._shared, *self._lists]

    def project(self, changes: pa.Table) -> pa.Table:
        scopes, starts = self._find_buckets(changes, self._period_us)
        events = with_columns(changes, {SCOPE: scopes, POSITION: starts, EVENT_IDS: changes[ID]}).select(self.names)
        periods = group_equal_rows(changes.select(self._keys), scopes, starts)
        order, bounds = periods.group_rows()
        items = take_rows(events.select(self._lists), order)
        return self._attach_items(take_rows(events.select(self._shared), periods.first_rows), items, bounds)

    def _attach_items(self, nested_rows: pa.Table, items: pa.Table, bounds: I64) -> pa.Table:
        offsets = pa.array(bounds)
        lists = {name: pa.LargeListArray.from_arrays(offsets, as_array(items[name])) for name in self._lists}
        return with_columns(nested_rows, lists)

    def find_groups(self, inputs: pa.Table) -> tuple[PairIndex, I64]:
        starts = floor_times(numbers_of(inputs, POSITION), self._width_us)
        return group_equal_rows(inputs.select(self._keys), numbers_of(inputs, SCOPE), starts), starts

    def list_events(self, inputs: pa.Table, names: Sequence[str]) -> pa.Table:
        return unnest_events(inputs, [EVENT_IDS if name == ID else name for name in names])

    def consolidate(self, inputs: pa.Table) -> pa.Table:
        removal_rows = np.flatnonzero(numbers_of(inputs, SIGN) == REMOVED)
        if not len(removal_rows):
            return consolidate(inputs)
        index, starts = self.find_groups(inputs)
        groups = index.numbers
        last_removals = np.zeros(len(inputs), np.int64)
        np.maximum.at(last_removals, groups[removal_rows], removal_rows)
        # A removal becomes the first nested row of its group, so that the result can be consolidated again with later inputs.
        keys = {POSITION: numbers_of(inputs, POSITION).copy(), ID: numbers_of(inputs, ID).copy()}
        keys[POSITION][removal_rows] = starts[removal_rows]
        kept_rows = np.unique(last_removals[groups[removal_rows]])
        places = PairIndex(numbers_of(inputs, SCOPE)[kept_rows], starts[kept_rows]).numbers
        keys[ID][kept_rows] = np.iinfo(np.int64).min + number_repetitions(places, kept_rows)
        return consolidate(take_rows(with_columns(inputs, keys), np.arange(len(inputs)) >= last_removals[groups]))
