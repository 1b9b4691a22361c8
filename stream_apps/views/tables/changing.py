"""A table with a primary key: each record replaces or deletes a row. Its scope and id are two hashes of that key.

The base class, `StoredTable`, has the store, the history and the checkpoints. `_replace_versions` is the core: it reads the
stored rows of a batch's keys, orders them and the records by version, and returns an update for each record that wins.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.avro.sql_types import TOMBSTONE
from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.stream_apps.checkpoints.snapshots import State
from fluvial.stream_apps.plan.views.nodes import ID, POSITION, SCOPE, SIGN
from fluvial.stream_apps.plan.views.table_schemas import hidden_columns
from fluvial.stream_apps.views.storage.age_layers import Expiry
from fluvial.stream_apps.views.storage.changes import (
    ADDED,
    REMOVED,
    flags_of,
    is_among,
    keys_of,
    numbers_of,
    starts_of,
    take_rows,
    with_columns,
    with_sign,
)
from fluvial.stream_apps.views.storage.hashing import hash_rows
from fluvial.stream_apps.views.storage.kernels import sort_keys
from fluvial.stream_apps.views.storage.pairs import ABSENT, PairIndex
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.runs import Key
from fluvial.stream_apps.views.storage.store import Store
from fluvial.stream_apps.views.tables.change_data import STATE_TYPES, ChangeApplier
from fluvial.stream_apps.views.tables.doubts import count_doubts, may_have_doubts, with_doubts
from fluvial.stream_apps.views.tables.expired_keys import (
    MEMORY_TYPES,
    REMEMBERED_UNTIL,
    check_changes,
    find_before,
    find_deletions,
    remember_keys,
)
from fluvial.stream_apps.views.tables.history import TableHistory
from fluvial.stream_apps.views.tables.partial_rows import COLUMN_VERSIONS, RecordFlags, complete_rows
from fluvial.stream_apps.views.tables.recent_writes import RECENT_WRITES, drop_retries
from fluvial.stream_apps.views.tables.sender_columns import RESETS_VERSION, RETRY_ID, UNSTATED, find_unstated
from fluvial.stream_apps.views.tables.stored import KEY_TYPES, ROWS, Received, StoredTable, list_updates, match_names
from fluvial.stream_apps.views.tables.unchanged_values import find_unknown_values, inherit_values
from fluvial.stream_apps.worker.operators.protocol import Arrays

HIDDEN_COUNT = "hidden_rows"
_RESET_COUNT = "__reset_count"


class ChangingTable(StoredTable):
    """The rows of a table with a primary key, in one partition.

    Its files keep removals and replaced versions until they are merged. The store also has hidden rows, which views do not see:
    deleted keys, and rows that still lack a required value.
    """

    # How many rows of the store are hidden. None while unknown: the rows of a private copy get there without `write_versions`.
    _hidden_count: int | None = None

    @property
    def _hidden_record_types(self) -> dict[str, str]:
        return {TOMBSTONE: "BOOLEAN"} | {column.name: column.type for column in hidden_columns(self.declared)}

    def _open_stores(self) -> dict[str, Store]:
        types = {**KEY_TYPES, **self.history.types, **self._hidden_record_types}
        if self.declared.has_change_data:
            types |= STATE_TYPES
        return {ROWS: Store(self._workspace, self._derive_schema(types), is_by_time=False, adapt=match_names)}

    def apply(self, records: pa.Table, offsets: I64) -> pa.Table:
        self.note_keys(records)
        return self.select_visible(self._replace_versions(with_sign(records, ADDED), offsets)).drop_columns(
            [SCOPE, POSITION]
        )

    def receive(self, records: pa.Table, offsets: I64) -> Received:
        if UNSTATED in records.schema.names and self.declared.version:
            self._add_hidden_column(COLUMN_VERSIONS, "VARCHAR")
        if RETRY_ID in records.schema.names and not self.declared.version:
            self._add_hidden_column(RECENT_WRITES, "BLOB")
        if not self.history.horizon_ms or self.declared.time is None:
            return Received(self.apply(records, offsets))
        keyed, regions = self._add_keys(records)
        stored = self.store.read(regions)
        if self.declared.division.is_routed:
            keyed = self._keep_stored_ids(keyed, stored)
        is_applied, late_changes = check_changes(self.declared, stored, keyed, offsets, self.history.horizon_ms)
        return Received(self.apply(take_rows(records, is_applied), offsets[is_applied]), late_changes=late_changes)

    def expire(self, horizon_ms: int, now_ms: int | None = None) -> None:
        """Drop the rows before a later horizon, but remember their keys for a while, as `expired_keys` explains.

        ``now_ms`` is the time of the expiry mark, if a worker has written it.
        """
        self.history = replace(self.history, horizon_ms=horizon_ms)
        table = self.declared
        if table.time is None:
            return
        for name, sql_type in MEMORY_TYPES.items():
            self._add_hidden_column(name, sql_type)

        def find_expiring(rows: pa.Table) -> Mask:
            is_unmarked: Mask = rows[REMEMBERED_UNTIL].is_null().to_numpy()
            return is_unmarked & find_before(rows, table.time, horizon_ms)

        for rows in self.store.fork().scan():
            is_new_deletion = find_deletions(table, rows) & rows[REMEMBERED_UNTIL].is_null().to_numpy()
            is_replaced = find_expiring(rows) | is_new_deletion
            removed = take_rows(rows, is_replaced | find_before(rows, REMEMBERED_UNTIL, horizon_ms))
            if len(removed):
                keys = remember_keys(table, take_rows(rows, is_replaced), now_ms or horizon_ms + table.retention_ms)
                self.write_versions(pa.concat_tables([with_sign(removed, REMOVED), keys]))
        # Merges would leave the old versions and their removals in the files for up to a further retention.
        self.store.drop_expired(Expiry.before(table.time, 1000 * horizon_ms, find_expiring))
        self.store.drop_expired(Expiry.before(REMEMBERED_UNTIL, 1000 * horizon_ms))

    def scan_before(self, horizon_ms: int) -> Iterator[pa.Table]:
        for rows in self.scan() if self.declared.time else ():
            yield take_rows(rows, find_before(rows, self.declared.time, horizon_ms))

    def erase(self, find_erased: Callable[[pa.Table], Mask]) -> pa.Table:
        erased = [take_rows(rows, find_erased(rows)) for rows in self.store.scan()]
        changes = self.write_versions(with_sign(pa.concat_tables([self.store.empty, *erased]), REMOVED))
        self.store.purge()
        return self.select_visible(changes).drop_columns([SCOPE, POSITION])

    def count_rows(self) -> int:
        if not self.store.runs:
            return 0
        if self._hidden_count is None:
            self._hidden_count = sum(map(self._count_hidden, self.store.scan()))
        return self.store.count_rows() - self._hidden_count

    def state(self) -> State:
        state = super().state()
        if self._hidden_count is not None and self.store.runs:
            state[HIDDEN_COUNT] = np.array([self._hidden_count], np.int64)
        return state

    def reset(self, history: TableHistory) -> None:
        super().reset(history)
        self._hidden_count = None

    def restore(self, arrays: Arrays) -> None:
        super().restore(arrays)
        if HIDDEN_COUNT in arrays:
            self._hidden_count = int(arrays[HIDDEN_COUNT][0])

    def count_parts(self) -> int:
        return len(self._list_bounds()) - 1

    def read_part(self, number: int, fields: Sequence[str] | None = None) -> pa.Table:
        begin, end = self._list_bounds()[number : number + 2]
        rows = pa.concat_tables([self.store.empty, *self.store.scan((begin, end))])
        rows = self.select_visible(rows)
        return rows.drop_columns([SCOPE, POSITION]) if fields is None else rows.select([ID, SIGN, *fields])

    def look_up(self, scopes: I64) -> pa.Table:
        """Return the rows whose primary keys have some ascending hashes."""
        positions = np.zeros_like(scopes)
        return self.select_visible(self.store.read(Regions(scopes, positions, positions)))

    def _list_bounds(self) -> list[Key | None]:
        """Return the keys that divide the rows into parts: the first keys of the largest run's files.

        Keys are hashes, so the other runs are spread in the same way.
        """
        pages = max((run.pages for run in self.store.runs), key=len, default=())
        # After an expiry, the pages of a run may overlap.
        return [None, *sorted({page.first_key for page in pages})[1:], None]

    def _add_keys(self, records: pa.Table) -> tuple[pa.Table, Regions]:
        """Return the records with their scope, position and id, and the regions that have their stored rows."""
        table = self.declared
        scopes = hash_rows(records, table.primary_key)
        ids = hash_rows(records, table.primary_key, seed=1 if table.division.is_routed else 1 + self.partition)
        records = with_columns(records, {SCOPE: scopes, POSITION: np.zeros_like(ids), ID: ids})
        return records, Regions.of_sorted((np.sort(scopes), np.zeros_like(ids), ids))

    def _replace_versions(self, records: pa.Table, offsets: I64) -> pa.Table:
        """Store the records that replace or delete rows, and return the changes, including those of hidden rows."""
        table = self.declared
        records, regions = self._add_keys(records)
        if table.has_change_data:
            records = match_names(records, self.store.schema)
            if table.division.is_routed:
                records = self._keep_stored_ids(records, self.store.read(regions))
            return pa.concat_tables(ChangeApplier(self.store, self.write_versions).apply(records, offsets))
        stored = self.store.read(regions)
        if table.division.is_routed:
            records = self._keep_stored_ids(records, stored)
        # A copied row has its hidden columns already.
        if RECENT_WRITES in stored.schema.names and RECENT_WRITES not in records.schema.names and not table.version:
            is_new, recent_writes = drop_retries(table, stored, records)
            records = with_columns(records, {RECENT_WRITES: pa.array(recent_writes, stored[RECENT_WRITES].type)})
            records, offsets = take_rows(records, is_new), offsets[is_new]
        is_reset = (
            flags_of(records, RESETS_VERSION)
            if RESETS_VERSION in records.schema.names
            else np.zeros(len(records), np.bool_)
        )
        sent_records, records = records, match_names(records, self.store.schema)
        if _needs_completion(sent_records, stored):
            records = complete_rows(table, stored, records, RecordFlags(find_unstated(sent_records, table), is_reset))
        versions = pa.concat_tables([stored, records]).combine_chunks()
        causes, states = self._follow_versions(versions, len(stored) + np.flatnonzero(is_reset))
        previous = np.where(starts_of(*keys_of(states)), -1, np.arange(len(states)) - 1)
        new = np.flatnonzero(causes >= len(stored))
        states = inherit_values(states, previous[new], new)
        changes = list_updates(states, previous[new], new, offsets[causes[new] - len(stored)])
        # A deleted row stays in the store: its version keeps an older record from bringing it back.
        if may_have_doubts(versions):
            is_last_of_key = np.roll(previous < 0, -1)
            final_rows = with_doubts(take_rows(states, is_last_of_key), versions, causes)
            self.write_versions(pa.concat_tables([with_sign(stored, REMOVED), final_rows]))
        else:
            self.write_versions(changes)
        return changes

    def _keep_stored_ids(self, records: pa.Table, stored: pa.Table) -> pa.Table:
        """Give records the ids that their keys have got before the first resize, when each partition had its own seed."""
        scopes, _, ids = keys_of(records)
        has_other_id = ~is_among(numbers_of(stored, ID), ids)
        if not has_other_id.any():
            return records
        key = self.declared.primary_key
        old_rows = take_rows(stored.select([SCOPE, POSITION, ID, *key]), has_other_id)
        old_scopes, _, old_ids = keys_of(old_rows)
        # A truncated row has lost its key, so only its scope can be compared.
        has_key = hash_rows(old_rows, key) == old_scopes
        index = PairIndex(old_scopes, np.where(has_key, hash_rows(old_rows, key, seed=1), 0))
        matches = index.find(scopes, ids)
        if not has_key.all():
            matches = np.where(matches == ABSENT, index.find(scopes, np.zeros_like(ids)), matches)
        return with_columns(records, {ID: np.where(matches == ABSENT, ids, old_ids[matches])})

    def write_versions(self, changes: pa.Table) -> pa.Table:
        """Apply changes that have the columns of the store, and return them consolidated."""
        if not self.store.runs:
            self._hidden_count = 0
        net_changes = self.store.write(changes)
        if self._hidden_count is not None:
            self._hidden_count += self._count_hidden(net_changes)
        self.doubts = dict(Counter(self.doubts) + count_doubts(net_changes, self.history.types))
        return net_changes

    def _follow_versions(self, versions: pa.Table, reset_rows: I64) -> tuple[I64, pa.Table]:
        """Return the indexes of the versions that change their row, sorted by key and log order, and the row after each."""
        in_order = sort_keys(keys_of(versions))
        if not self.declared.version:  # each record replaces the row before
            return in_order, take_rows(_fill_tombstones(versions), in_order)
        by_version = self._sort_by_version(versions, in_order, reset_rows)
        places = np.arange(len(versions))
        ranks = np.empty_like(places)
        ranks[by_version] = places
        is_newest = ranks[in_order] == np.maximum.accumulate(ranks[in_order])
        # A tombstone without a version deletes all before it.
        is_burial = flags_of(versions, TOMBSTONE)
        for name in self.declared.version_beyond_key:
            is_burial = is_burial & versions[name].is_null().to_numpy()
        is_change = is_newest | is_burial[in_order]
        states = take_rows(versions, in_order[np.maximum.accumulate(places * is_newest)[is_change]])
        is_deleted = flags_of(states, TOMBSTONE) | ~is_newest[is_change]
        return in_order[is_change], with_columns(states, {TOMBSTONE: is_deleted})

    def _sort_by_version(self, versions: pa.Table, in_order: I64, reset_rows: I64) -> I64:
        """Return the order of rows by key and version. The sort is stable, so equal versions keep the order of the log."""
        if not len(reset_rows):
            return _sort_rows(versions, [SCOPE, ID, *self.declared.version])
        reset_counts = np.empty_like(in_order)
        reset_counts[in_order] = np.cumsum(np.isin(in_order, reset_rows))
        counted = with_columns(versions, {_RESET_COUNT: reset_counts})
        return _sort_rows(counted, [SCOPE, ID, _RESET_COUNT, *self.declared.version])

    def _count_hidden(self, changes: pa.Table) -> int:
        """Return how many hidden rows some changes add."""
        return int(numbers_of(changes, SIGN)[self._find_hidden(changes)].sum())

    def select_visible(self, changes: pa.Table) -> pa.Table:
        """Return the changes of the store that views see."""
        hidden = [*self._hidden_record_types, *(STATE_TYPES if self.declared.has_change_data else ())]
        return take_rows(changes.drop_columns(hidden), ~self._find_hidden(changes))

    def _find_hidden(self, changes: pa.Table) -> Mask:
        tombstones = changes[TOMBSTONE]
        is_deleted: Mask = (tombstones.fill_null(True) if tombstones.null_count else tombstones).to_numpy()
        if self.declared.deleted:
            is_deleted = is_deleted | flags_of(changes, self.declared.deleted)
        # Plans rely on NOT NULL, so such a row waits for its value.
        required = [column.name for column in self.declared.columns if not column.is_nullable]
        return is_deleted | find_unknown_values(changes, required)


def _needs_completion(records: pa.Table, stored: pa.Table) -> bool:
    """Return whether records must be completed from the stored rows, by `complete_rows`.

    Even a record with all columns needs that if it is late, and some columns of its row are older still. A row that was copied
    from another store is already complete.
    """
    if COLUMN_VERSIONS in records.schema.names:
        return False
    has_older_columns = COLUMN_VERSIONS in stored.schema.names and stored[COLUMN_VERSIONS].null_count < len(stored)
    return UNSTATED in records.schema.names or has_older_columns


def _fill_tombstones(rows: pa.Table) -> pa.Table:
    return with_columns(rows, {TOMBSTONE: flags_of(rows, TOMBSTONE)}) if rows[TOMBSTONE].null_count else rows


def _sort_rows(rows: pa.Table, columns: Sequence[str]) -> I64:
    order: I64 = (
        pc.sort_indices(rows, [(name, "ascending", "at_start") for name in columns]).to_numpy().astype(np.int64)
    )
    return order
