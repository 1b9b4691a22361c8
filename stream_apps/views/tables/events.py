"""A table of events: rows are never updated, and repetitions are dropped.

An event's position is its time, and its id follows from its offset. Runs are only merged with their neighbours, so all ids of
a run are below those of the next. If the identity includes the time, the scope is a hash of its other parts, and the rows are
their own index. Any other identity needs a separate index, so that the files of the rows still cover short times.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.stream_apps.plan.views.nodes import ID, POSITION, SCOPE, SIGN, Access
from fluvial.stream_apps.views.storage.age_layers import Expiry
from fluvial.stream_apps.views.storage.changes import (
    ADDED,
    REMOVED,
    is_among_sorted,
    keys_of,
    numbers_of,
    take_rows,
    with_columns,
    with_sign,
)
from fluvial.stream_apps.views.storage.equality import group_equal_rows
from fluvial.stream_apps.views.storage.file_format import serialize_rows
from fluvial.stream_apps.views.storage.hashing import as_array, find_valid, hash_rows, positions_of
from fluvial.stream_apps.views.storage.kernels import sort_keys
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.segments import Segment
from fluvial.stream_apps.views.storage.store import ALL_POSITIONS, KEY_COLUMNS, MergePolicy, Store
from fluvial.stream_apps.views.tables.stored import KEY_TYPES, RECORD_OFFSET, ROWS, StoredTable, match_names

# Wide rows fill a file before they are many.
SEALED_BYTES = 2 << 20
# Events whose offsets are unknown, or of another partition, are numbered from here. So they precede all others.
FIRST_RENUMBERED_OFFSET = -(1 << 46)
IDENTITIES = "identities"
_PARTITION_BITS = 16


def offset_of_event(ids: I64) -> I64:
    """Return the offsets of the events with some ids. Those of renumbered events are negative."""
    return ids >> _PARTITION_BITS


def partition_of_event(ids: I64) -> I64:
    """Return the partitions that store the events with some ids."""
    return ids & ((1 << _PARTITION_BITS) - 1)


class EventTable(StoredTable):
    """A table without a primary key."""

    def _open_stores(self) -> dict[str, Store]:
        schema = self._derive_schema({**KEY_TYPES, **self.history.types})
        policy = MergePolicy(
            sealed_bytes=SEALED_BYTES,
            keeps_series_whole=True,
            is_only_scanned=self.declared.time not in self.declared.identity,
        )
        stores = {ROWS: Store(self._workspace, schema, is_by_time=True, policy=policy, adapt=match_names)}
        if self.declared.identity and self.declared.time not in self.declared.identity:
            stores[IDENTITIES] = Store(self._workspace, self._derive_schema(KEY_TYPES), is_by_time=False)
        return stores

    def apply(self, records: pa.Table, offsets: I64) -> pa.Table:
        events = self.add_with_ids(records, offsets << _PARTITION_BITS | self.partition)
        return with_columns(events, {RECORD_OFFSET: offset_of_event(numbers_of(events, ID))})

    def add_distinct(self, records: pa.Table, offsets: I64) -> None:
        """Store events that repeat no stored one. Looking up a whole history would read the index again for each part."""
        self._add(records, offsets << _PARTITION_BITS | self.partition, None)

    def add_with_ids(self, records: pa.Table, ids: I64) -> pa.Table:
        """Store events with some ascending ids, and return those that are no repetitions."""
        return self._add(records, ids, self.stores.get(IDENTITIES, self.store))

    def _add(self, records: pa.Table, ids: I64, searched_index: Store | None) -> pa.Table:
        self.note_keys(records)
        events = with_sign(with_columns(records, {ID: ids}), ADDED)
        index = self.stores.get(IDENTITIES, self.store)
        if self.declared.identity:
            events = self._index_new_events(events, index, searched_index)
        if not self.declared.identity or index is not self.store:
            keys = {SCOPE: np.zeros(len(events), np.int64), POSITION: self._find_times(events)}
            self.store.write(match_names(with_columns(events, keys), self.store.schema))
        return events

    def erase(self, find_erased: Callable[[pa.Table], Mask], positions: range = ALL_POSITIONS) -> pa.Table:
        changes = with_sign(self.store.cut_out(find_erased, positions), REMOVED).sort_by(ID)
        if len(changes) and IDENTITIES in self.stores:
            erased_ids = numbers_of(changes, ID)
            self.stores[IDENTITIES].cut_out(lambda entries: is_among_sorted(numbers_of(entries, ID), erased_ids))
        return changes.drop_columns([SCOPE, POSITION])

    def delete(self, find_deleted: Callable[[pa.Table], Mask], positions: range) -> Segment | None:
        """Like `erase`, but the changes can leave the memory: one batch of marks may remove millions. None if there are none."""

        def find_within(rows: pa.Table) -> Mask:
            times = numbers_of(rows, POSITION)
            return find_deleted(rows) & (times >= positions.start) & (times < positions.stop)

        changes = self.erase(find_within, positions)
        return Segment(self._workspace, serialize_rows(changes), is_brief=True) if len(changes) else None

    def expire(self, horizon_ms: int) -> None:
        """Drop the events before a later horizon."""
        if IDENTITIES in self.stores and len(bounds := self._list_expiring_ids(horizon_ms)):
            self.stores[IDENTITIES].drop_expired(Expiry(ID, bounds))
        self.store.drop_before(1000 * horizon_ms)
        # A column that only expired rows lacked is complete. The last period shows that the table has had records.
        periods = self.history.periods
        earlier = (period for period in periods[:-1] if period.newest_ms is None or period.newest_ms >= horizon_ms)
        self.history = replace(self.history, horizon_ms=horizon_ms, periods=(*earlier, *periods[-1:]))

    def scan_before(self, horizon_ms: int) -> Iterator[pa.Table]:
        """Yield the events that `expire` would drop, in the order of their ids."""
        for events, is_expiring in self._read_expiring_parts(horizon_ms):
            yield take_rows(events, is_expiring)

    def _read_expiring_parts(self, horizon_ms: int) -> Iterator[tuple[pa.Table, Mask]]:
        for number in self.store.find_runs_before(1000 * horizon_ms):
            events = self.read_part(number)
            yield events, self._find_times(events) < 1000 * horizon_ms

    def _list_expiring_ids(self, horizon_ms: int) -> I64:
        """Return ascending ranges as first id, end, first id and so on. The ids themselves might not fit into the memory."""
        bounds = [np.zeros(0, np.int64)]
        for events, is_expiring in self._read_expiring_parts(horizon_ms):
            ids = numbers_of(events, ID)
            bounds.append(np.append(ids, ids[-1] + 1)[np.diff(is_expiring, prepend=False, append=False)])
        return np.concatenate(bounds)

    def count_parts(self) -> int:
        return len(self.store.runs)

    def read_part(self, number: int, fields: Sequence[str] | None = None) -> pa.Table:
        rows = self.read_stored_part(number, fields)
        return take_rows(rows, np.argsort(numbers_of(rows, ID)))

    def read_stored_part(self, number: int, fields: Sequence[str] | None = None) -> pa.Table:
        pages = self.store.runs[number].pages
        if fields is None:
            return pa.concat_tables(page.open() for page in pages).drop_columns([SCOPE, POSITION])
        return pa.concat_tables(page.open([ID, SIGN, *fields]) for page in pages)

    def _find_times(self, events: pa.Table) -> I64:
        return positions_of(events, Access(position=self.declared.time))

    def derive_index_entries(self, events: pa.Table, index: Store) -> pa.Table:
        """Return the rows that its index has for some events."""
        table = self.declared
        ids = numbers_of(events, ID)
        identities, has_identity = self._choose_identities(events)
        names = [name for name in table.identity_columns if name != table.time]
        scopes = np.where(has_identity, hash_rows(identities, names), ids)
        # Without the time, 64 bits alone could collide among billions of events.
        positions = self._find_times(events) if index is self.store else hash_rows(identities, names, seed=1) >> 3
        return match_names(with_columns(events, {SCOPE: scopes, POSITION: positions}), index.schema)

    def _index_new_events(self, events: pa.Table, index: Store, searched_index: Store | None) -> pa.Table:
        """Add the events that are no repetitions to an index, and return them."""
        table = self.declared
        entries = self.derive_index_entries(events, index)
        scopes, positions, ids = keys_of(entries)
        order = sort_keys((scopes, positions, ids))
        regions = Regions.of_sorted((scopes[order], positions[order], ids))
        compared = table.identity_columns if index is self.store else ()
        columns = [*KEY_COLUMNS, *compared]
        stored = index.empty.select(columns) if searched_index is None else searched_index.read(regions, columns)
        if len(stored) or len(regions) < len(events):
            order = order[self._find_first_occurrences(stored, entries.select(stored.schema.names))[order]]
        index.write(take_rows(entries, order))
        is_new = np.zeros(len(events), np.bool_)
        is_new[order] = True
        return take_rows(events, is_new)

    def _find_first_occurrences(self, stored: pa.Table, entries: pa.Table) -> Mask:
        """Return which entries of the index repeat neither a stored nor an earlier one."""
        both = pa.concat_tables([stored, entries])
        identities = both.drop_columns(list(KEY_COLUMNS))
        if identities.num_columns:
            identities, _ = self._choose_identities(identities)
        is_first = np.zeros(len(both), np.bool_)
        is_first[group_equal_rows(identities, numbers_of(both, SCOPE), numbers_of(both, POSITION)).first_rows] = True
        return is_first[len(stored) :]

    def _choose_identities(self, events: pa.Table) -> tuple[pa.Table, Mask]:
        """Return events in which only the deciding one of alternative columns has a value, and which have an identity."""
        has_identity = np.full(len(events), bool(self.declared.identity))
        for part in self.declared.identity:
            is_decided = np.zeros(len(events), np.bool_)
            for name in (part,) if isinstance(part, str) else part:
                if is_decided.any():
                    events = with_columns(events, {name: pc.if_else(is_decided, None, events[name])})
                is_decided |= find_valid(as_array(events[name]))
            has_identity &= is_decided
        return events, has_identity
