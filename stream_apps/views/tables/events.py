"""A table of events: repetitions are dropped, and a row is only updated by `replacements`, which give it a new id.

An event's position is its time, and its id follows from its offset. Runs are only merged with their neighbours, so all ids of
a run are below those of the next. If the identity includes the time, the scope is a hash of its other parts, and the rows are
their own index. Any other identity needs a separate index, so that the files of the rows still cover short times. So do retry
ids, from the first event that has one.

`EventTable.receive` is the core: it drops retries, divides the other events into new ones and duplicates (`_identify`), refuses
the duplicates with other values, and stores the new events. The base class, `StoredTable`, has the history and the checkpoints.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.stream_apps.plan.views.nodes import ID, POSITION, SCOPE, SIGN, Access
from fluvial.stream_apps.views.storage.age_layers import Expiry
from fluvial.stream_apps.views.storage.changes import (
    ADDED,
    REMOVED,
    is_among,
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
from fluvial.stream_apps.views.storage.sections import Run
from fluvial.stream_apps.views.storage.segments import Segment
from fluvial.stream_apps.views.storage.store import ALL_POSITIONS, KEY_COLUMNS, MergePolicy, Store
from fluvial.stream_apps.views.tables.repetitions import Conflicts, Retries, find_conflicts, find_retries
from fluvial.stream_apps.views.tables.replacements import asks_to_replace, find_replacements
from fluvial.stream_apps.views.tables.sender_columns import RETRY_ID
from fluvial.stream_apps.views.tables.stored import KEY_TYPES, RECORD_OFFSET, ROWS, Received, StoredTable, match_names

# Wide rows fill a file before they are many.
SEALED_BYTES = 2 << 20
# Events whose offsets are unknown, or of another partition, are numbered from here. So they precede all others.
FIRST_RENUMBERED_OFFSET = -(1 << 46)
# The names of the stores with the indexes.
IDENTITIES = "identities"
RETRY_IDS = "retry_ids"
_PARTITION_BITS = 16
# Reading more events with the same time costs as much as reading a run.
_MOST_EVENTS_OF_INSTANT = 10_000


def offset_of_event(ids: I64) -> I64:
    """Return the offsets of the events with some ids. Renumbered events have negative offsets."""
    return ids >> _PARTITION_BITS


def partition_of_event(ids: I64) -> I64:
    """Return the partitions that store the events with some ids."""
    return ids & ((1 << _PARTITION_BITS) - 1)


class _Identified(NamedTuple):
    """Some events, divided by their identities.

    Attributes:
        new: the first event of each identity, and the events without an identity.
        entries: the sorted rows that the index gets for the new events. None if the table has no identity.
        duplicates: the other events, if there are any.
        original_ids: for each duplicate, the id of the first event with its identity.
    """

    new: pa.Table
    entries: pa.Table | None = None
    duplicates: pa.Table | None = None
    original_ids: I64 = np.zeros(0, np.int64)


class EventTable(StoredTable):
    """A table without a primary key."""

    def _open_stores(self) -> dict[str, Store]:
        schema = self._derive_schema({**KEY_TYPES, **self.history.types})
        is_own_index = self.declared.time in self.declared.identity
        has_separate_index = bool(self.declared.identity) and not is_own_index
        policy = MergePolicy(
            sealed_bytes=SEALED_BYTES,
            keeps_series_whole=not (has_separate_index and self.declared.time),  # see `_read_by_times`
            has_hidden_series=is_own_index and not self.declared.scope_columns,
            is_only_scanned=not is_own_index,
        )
        stores = {ROWS: Store(self._workspace, schema, is_by_time=True, policy=policy, adapt=match_names)}
        if has_separate_index:
            stores[IDENTITIES] = Store(self._workspace, self._derive_schema(KEY_TYPES), is_by_time=False)
        if RETRY_ID in self.history.types:
            stores[RETRY_IDS] = Store(self._workspace, self._derive_schema(KEY_TYPES), is_by_time=False)
        return stores

    @property
    def indexes(self) -> list[Store]:
        """The stores with its indexes: all stores except the one with the rows."""
        return [store for name, store in self.stores.items() if name != ROWS]

    @property
    def _identity_index(self) -> Store:
        return self.stores.get(IDENTITIES, self.store)

    def apply(self, records: pa.Table, offsets: I64) -> pa.Table:
        return _with_offsets(self.add_with_ids(records, offsets << _PARTITION_BITS | self.partition))

    def receive(self, records: pa.Table, offsets: I64) -> Received:
        events = _as_events(records, offsets << _PARTITION_BITS | self.partition)
        retries = self._find_retries(events) if RETRY_ID in records.schema.names else None
        identified = self._identify(take_rows(events, retries.is_new) if retries else events, self._identity_index)
        duplicates = identified.duplicates
        may_replace = duplicates is not None and asks_to_replace(duplicates).any()
        if retries and duplicates and (np.isin(retries.original_ids, numbers_of(duplicates, ID)) | may_replace).any():
            # Only a stored event can have retries. Otherwise, the rows would depend on where the batches end.
            middle = len(records) // 2
            first = self.receive(records[:middle], offsets[:middle])
            second = self.receive(records[middle:], offsets[middle:])
            removals = [one.replaced for one in (first, second) if one.replaced is not None]
            return Received(
                pa.concat_tables([first.changes, second.changes]),
                [*first.conflicts, *second.conflicts],
                pa.concat_tables(removals) if removals else None,
            )
        conflicts = retries.conflicts if retries and not self.declared.ignores_conflicts else []
        if may_replace:
            received = self._replace(identified)
            return received._replace(conflicts=[*conflicts, *received.conflicts])
        conflicts = [*conflicts, *self._find_conflicts(identified)]
        self._write(identified)
        return Received(_with_offsets(identified.new), conflicts)

    def _replace(self, identified: _Identified) -> Received:
        """Store the new events, and the duplicates that replace their originals."""
        assert identified.duplicates is not None
        replacements = find_replacements(self.declared, identified.duplicates, self._read_originals(identified))
        if not len(replacements.events):
            self._write(identified)
            return Received(_with_offsets(identified.new), replacements.conflicts)
        added = pa.concat_tables([identified.new, replacements.events]).sort_by(ID)
        replaced_ids = np.sort(numbers_of(replacements.replaced, ID))

        def is_replaced(events: pa.Table) -> Mask:
            return is_among_sorted(numbers_of(events, ID), replaced_ids)

        times = self._find_times(replacements.replaced)
        stored = self.erase(is_replaced, range(int(times.min()), int(times.max()) + 1))
        unstored = match_names(with_sign(take_rows(added, is_replaced(added)), REMOVED), stored.schema)
        self._write(self._identify(take_rows(added, ~is_replaced(added)), None))
        least, last = offset_of_event(np.array([replaced_ids[0], numbers_of(replacements.events, ID)[-1]])).tolist()
        self.history = self.history.with_replacement(self.offset_of(least), self.offset_of(last))
        return Received(_with_offsets(added), replacements.conflicts, pa.concat_tables([stored, unstored]))

    def compare(self, records: pa.Table, offsets: I64) -> Received:
        """Return the changes and conflicts that records without retry ids would cause, but store nothing."""
        events = _as_events(records, offsets << _PARTITION_BITS | self.partition)
        identified = self._identify(events, self._identity_index)
        return Received(_with_offsets(identified.new), self._find_conflicts(identified))

    def _find_conflicts(self, identified: _Identified) -> list[Conflicts]:
        if not identified.duplicates or self.declared.ignores_conflicts:
            return []
        return find_conflicts(self.declared, identified.duplicates, self._read_originals(identified))

    def add_distinct(self, records: pa.Table, offsets: I64) -> None:
        """Store events that are known to repeat no stored event.

        It skips the lookup, which would read the whole index again for each part of a long history.
        """
        self._write(self._identify(_as_events(records, offsets << _PARTITION_BITS | self.partition), None))

    def add_with_ids(self, records: pa.Table, ids: I64) -> pa.Table:
        """Store events under the given ascending ids, and return the events that are the first with their identity."""
        identified = self._identify(_as_events(records, ids), self._identity_index)
        self._write(identified)
        return identified.new

    def _write(self, identified: _Identified) -> None:
        events = identified.new
        self.note_keys(events)
        if identified.entries is not None:
            self._identity_index.write(identified.entries)
        if identified.entries is None or IDENTITIES in self.stores:
            keys = {SCOPE: np.zeros(len(events), np.int64), POSITION: self._find_times(events)}
            self.store.write(match_names(with_columns(events, keys), self.store.schema))
        self._index_retry_ids(events)

    def update_indexes(self, changes: pa.Table) -> None:
        """Let the indexes follow changes that the caller writes into the store of the rows."""
        if index := self.stores.get(IDENTITIES):
            index.write(self._derive_index_entries(changes, index))
        self._index_retry_ids(changes)

    def _index_retry_ids(self, changes: pa.Table) -> None:
        if RETRY_IDS in self.stores and RETRY_ID in changes.schema.names:
            entries = changes.select([RETRY_ID, ID, SIGN]).rename_columns({RETRY_ID: SCOPE}).drop_null()
            index = self.stores[RETRY_IDS]
            index.write(match_names(with_columns(entries, {POSITION: np.zeros(len(entries), np.int64)}), index.schema))

    def erase(self, find_erased: Callable[[pa.Table], Mask], positions: range = ALL_POSITIONS) -> pa.Table:
        changes = with_sign(self.store.cut_out(find_erased, positions), REMOVED).sort_by(ID)
        if len(changes):
            erased_ids = numbers_of(changes, ID)
            for index in self.indexes:
                index.cut_out(lambda entries: is_among_sorted(numbers_of(entries, ID), erased_ids))
        return changes.drop_columns([SCOPE, POSITION])

    def delete(self, find_deleted: Callable[[pa.Table], Mask], positions: range) -> Segment | None:
        """Remove the selected events within a range of times, and return their removals, or None if there are none.

        The removals are a segment, which can leave the memory, because one batch of marks may remove millions of events.
        """

        def find_within(rows: pa.Table) -> Mask:
            times = numbers_of(rows, POSITION)
            return find_deleted(rows) & (times >= positions.start) & (times < positions.stop)

        changes = self.erase(find_within, positions)
        return Segment(self._workspace, serialize_rows(changes), is_brief=True) if len(changes) else None

    def expire(self, horizon_ms: int) -> None:
        """Drop the events before a later horizon."""
        if self.indexes and len(bounds := self._list_expiring_ids(horizon_ms)):
            for index in self.indexes:
                index.drop_expired(Expiry(ID, bounds))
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
        """Return the ids of the expiring events as ascending ranges, in which each first id is followed by an exclusive end.

        A list of the ids themselves might not fit into the memory.
        """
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

    def _derive_index_entries(self, events: pa.Table, index: Store) -> pa.Table:
        """Return the rows that its index has for some events."""
        table = self.declared
        ids = numbers_of(events, ID)
        identities, has_identity = self._choose_identities(events)
        names = [name for name in table.identity_columns if name != table.time]
        scopes = np.where(has_identity, hash_rows(identities, names), ids)
        # Without the time, 64 bits alone could collide among billions of events.
        positions = self._find_times(events) if index is self.store else hash_rows(identities, names, seed=1) >> 3
        return match_names(with_columns(events, {SCOPE: scopes, POSITION: positions}), index.schema)

    def _identify(self, events: pa.Table, searched_index: Store | None) -> _Identified:
        """Divide events into new ones and duplicates, whose identity a stored or an earlier event has. It stores nothing."""
        table = self.declared
        if not table.identity or not len(events):
            return _Identified(events)
        index = self._identity_index
        entries = self._derive_index_entries(events, index)
        scopes, positions, ids = keys_of(entries)
        order = sort_keys((scopes, positions, ids))
        regions = Regions.of_sorted((scopes[order], positions[order], ids))
        compared = table.identity_columns if index is self.store else ()
        columns = [*KEY_COLUMNS, *compared]
        stored = index.empty.select(columns) if searched_index is None else searched_index.read(regions, columns)
        if not len(stored) and len(regions) == len(events):
            return _Identified(events, take_rows(entries, order))
        original_ids = self._find_original_ids(stored, entries.select(stored.schema.names))
        is_new = original_ids == ids
        new_entries = take_rows(entries, order[is_new[order]])
        return _Identified(take_rows(events, is_new), new_entries, take_rows(events, ~is_new), original_ids[~is_new])

    def _find_original_ids(self, stored: pa.Table, entries: pa.Table) -> I64:
        """Return for each new entry of the index the id of the first entry with its identity, which may be its own."""
        both = pa.concat_tables([stored, entries])
        identities = both.drop_columns(list(KEY_COLUMNS))
        if identities.num_columns:
            identities, _ = self._choose_identities(identities)
        groups = group_equal_rows(identities, numbers_of(both, SCOPE), numbers_of(both, POSITION))
        return numbers_of(both, ID)[groups.first_rows[groups.numbers[len(stored) :]]]

    def _read_originals(self, identified: _Identified) -> pa.Table:
        """Return the original of each duplicate. It is stored, or one of the new events."""
        assert identified.duplicates is not None
        names = [ID, *(column.name for column in self.declared.columns)]
        ids = identified.original_ids
        is_in_batch = is_among(ids, numbers_of(identified.new, ID))
        if IDENTITIES in self.stores:
            times = self._find_times(identified.duplicates)
            stored = self._read_by_times(np.unique(ids[~is_in_batch]), np.unique(times[~is_in_batch]), names)
        else:
            entries = self._derive_index_entries(take_rows(identified.duplicates, ~is_in_batch), self.store)
            stored = self.store.read(Regions.of_rows(numbers_of(entries, SCOPE), numbers_of(entries, POSITION)))
        in_batch = take_rows(identified.new, np.unique(numbers_of(identified.new, ID).searchsorted(ids[is_in_batch])))
        originals = pa.concat_tables([stored.select(names), in_batch.select(names)])
        order = np.argsort(numbers_of(originals, ID))
        return take_rows(originals, order[numbers_of(originals, ID).searchsorted(ids, sorter=order)])

    def _find_retries(self, events: pa.Table) -> Retries:
        self._add_hidden_column(RETRY_ID, "BIGINT")
        retry_ids = np.unique(events[RETRY_ID].drop_null().to_numpy())
        entries = self.stores[RETRY_IDS].read(Regions.of_scopes(retry_ids))
        names = [ID, RETRY_ID, *(column.name for column in self.declared.columns)]
        return find_retries(self.declared, events, self._read_events(np.sort(numbers_of(entries, ID)), names))

    def _read_by_times(self, ids: I64, likely_times: I64, names: Sequence[str]) -> pa.Table:
        """Return some columns of the stored events with the given ascending ids, in any order.

        An event at one of the ascending ``likely_times`` is found by reading a block, instead of a whole run.
        """
        if self.declared.time is None:
            return self._read_events(ids, names)
        regions = Regions(np.zeros(len(likely_times), np.int64), likely_times, likely_times)
        nearby = self.store.read(regions[self.store.count(regions) <= _MOST_EVENTS_OF_INSTANT])
        found = take_rows(nearby, is_among_sorted(numbers_of(nearby, ID), ids)).select(names)
        return pa.concat_tables([found, self._read_events(np.setdiff1d(ids, numbers_of(found, ID)), names)])

    def _read_events(self, ids: I64, names: Sequence[str]) -> pa.Table:
        """Return some columns of the stored events with some ascending ids, in that order."""
        parts = [self.store.empty.select(names)]
        for run in _select_runs(self.store.runs, ids):
            for page in run.pages:
                is_selected = is_among_sorted(numbers_of(page.open([ID]), ID), ids)
                if is_selected.any():
                    parts.append(take_rows(page.open(names), is_selected))
        return pa.concat_tables(parts).sort_by(ID)

    def _choose_identities(self, events: pa.Table) -> tuple[pa.Table, Mask]:
        """Return the events with only their identifying values, and a mask of the events that have an identity.

        A part of an identity can list alternative columns. The first one with a value decides, and the later ones become null.
        """
        has_identity = np.full(len(events), bool(self.declared.identity))
        for part in self.declared.identity:
            is_decided = np.zeros(len(events), np.bool_)
            for name in (part,) if isinstance(part, str) else part:
                if is_decided.any():
                    events = with_columns(events, {name: pc.if_else(is_decided, None, events[name])})
                is_decided |= find_valid(as_array(events[name]))
            has_identity &= is_decided
        return events, has_identity


def _as_events(records: pa.Table, ids: I64) -> pa.Table:
    return with_sign(with_columns(records, {ID: ids}), ADDED)


def _with_offsets(events: pa.Table) -> pa.Table:
    return with_columns(events, {RECORD_OFFSET: offset_of_event(numbers_of(events, ID))})


def _select_runs(runs: Sequence[Run], ids: I64) -> list[Run]:
    """Return the runs that may have some ascending ids. Only one id of each run is known without reading it."""

    def find_known_id(run: Run) -> int:
        return run.pages[0].first_key[-1]

    numbers = set[int]()
    while len(ids):
        later = bisect_right(runs, ids[0], key=find_known_id)
        numbers |= {later - 1, later}
        ids = ids[ids.searchsorted(find_known_id(runs[later])) :] if later < len(runs) else ids[:0]
    return [runs[number] for number in sorted(numbers) if 0 <= number < len(runs)]
