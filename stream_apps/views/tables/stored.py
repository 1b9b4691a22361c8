"""Turns the records of a table's partition into changes of its rows."""

from collections.abc import Callable, Sequence

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.formats.avro.sql_types import ORIGIN_TYPES, TOMBSTONE
from fluvial.formats.columnar.records import I64, Mask
from fluvial.stream_apps.views.declare.definitions import SqlTable
from fluvial.stream_apps.views.plan.nodes import ID, POSITION, SCOPE, SIGN, Access
from fluvial.stream_apps.views.plan.table_schemas import origin_columns
from fluvial.stream_apps.views.storage.changes import (
    ADDED,
    REMOVED,
    consolidate,
    keys_of,
    numbers_of,
    starts_of,
    take_rows,
    with_columns,
    with_sign,
)
from fluvial.stream_apps.views.storage.hashing import hash_rows, positions_of
from fluvial.stream_apps.views.storage.kernels import sort_keys
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.store import MergePolicy, Store
from fluvial.stream_apps.views.tables.change_data import SKIPS_TOMBSTONE, apply_change_data
from fluvial.stream_apps.views.workspace import Workspace

# Events that are never looked up are only merged in order to have fewer files.
SEALED_BYTES = 512 << 10
_PARTITION_BITS = 16
_KEY_TYPES = {SCOPE: "BIGINT", POSITION: "BIGINT", ID: "BIGINT", SIGN: "TINYINT"}


def offset_of_event(ids: I64) -> I64:
    """Return the offsets of the events with some ids."""
    return ids >> _PARTITION_BITS


class StoredTable:
    """The columns ``fields`` of a table's rows in one partition.

    Repetitions, updates and erasures all need the earlier row, however old it is, so every row is kept.

    Attributes:
        schema: that of the records that `apply` takes.
    """

    def __init__(self, table: SqlTable, fields: Sequence[str], workspace: Workspace, partition: int) -> None:
        self.declared = table
        self._partition = partition
        types = _KEY_TYPES | {column.name: column.type for column in (*table.columns, *origin_columns(table))}
        if table.primary_key:
            fields = [*fields, TOMBSTONE, *(column.name for column in origin_columns(table))]
            types[TOMBSTONE] = "BOOLEAN"
        self.schema = workspace.schema_of(fields, types)
        if table.has_change_data:
            fields = [*fields, SKIPS_TOMBSTONE]
            types[SKIPS_TOMBSTONE] = "BOOLEAN"
        # Events without an identity are never looked up.
        is_by_time = not table.primary_key and (not table.identity or table.time in table.identity)
        policy = MergePolicy(sealed_bytes=np.inf if table.identity else SEALED_BYTES)
        schema = workspace.schema_of([*_KEY_TYPES, *fields], types)
        self.store = Store(workspace, schema, is_by_time=is_by_time, policy=policy)

    def apply(self, records: pa.Table, offsets: I64) -> pa.Table:
        """Store the next records, and return the changes. Their net effect does not depend on how the log is cut."""
        records = with_sign(with_columns(records, {ID: self._number_events(offsets)}), ADDED)
        changes = self._replace_versions(records) if self.declared.primary_key else self._drop_repetitions(records)
        return changes.drop_columns([SCOPE, POSITION])

    def remove(self, find_erased: Callable[[pa.Table], Mask]) -> pa.Table:
        """Remove the rows that a function selects as if their records had never come, and return the changes."""
        rows = self._select_rows(find_erased)
        changes = self.store.write(with_sign(rows, REMOVED)).drop_columns([SCOPE, POSITION])
        return (
            self._without_deleted(changes)
            if self.declared.primary_key
            else changes.select([*self.schema.names, ID, SIGN])
        )

    def count_rows(self, changes: pa.Table) -> int:
        """Return for how many rows of the table its changes stand."""
        return len(changes)

    def _select_rows(self, select: Callable[[pa.Table], Mask]) -> pa.Table:
        return pa.concat_tables([self.store.empty, *(take_rows(rows, select(rows)) for rows in self.store.scan())])

    def _number_events(self, offsets: I64) -> I64:
        return offsets << _PARTITION_BITS | self._partition

    def _drop_repetitions(self, events: pa.Table) -> pa.Table:
        table = self.declared
        ids = numbers_of(events, ID)
        if not table.identity:
            events = with_columns(events, dict.fromkeys((SCOPE, POSITION), np.zeros_like(ids)))
            self.store.write(events)
            return events
        identities, has_identity = self._choose_identities(events)
        names = [name for name in table.identity_columns if name != table.time]
        scopes = np.where(has_identity, hash_rows(identities, names), ids)
        if table.time in table.identity:
            positions = positions_of(events, Access(position=table.time))
        else:  # 64 bits alone could collide among billions of events
            positions = hash_rows(identities, names, seed=1) >> 3
        events = with_columns(events, {SCOPE: scopes, POSITION: positions})
        order = sort_keys((scopes, positions, ids))
        order = order[starts_of(scopes[order], positions[order])]
        regions = Regions(scopes[order], positions[order], positions[order])
        begins, ends = regions.locate(keys_of(self.store.read(regions, list(_KEY_TYPES))))
        order = order[begins == ends]
        self.store.write(take_rows(events, order))
        is_new = np.zeros(len(events), np.bool_)
        is_new[order] = True
        return take_rows(events, is_new)

    def _choose_identities(self, events: pa.Table) -> tuple[pa.Table, Mask]:
        """Return events in which only the deciding one of alternative columns has a value, and which have an identity."""
        has_identity = np.full(len(events), bool(self.declared.identity))
        for part in self.declared.identity:
            is_decided = np.zeros(len(events), np.bool_)
            for name in (part,) if isinstance(part, str) else part:
                if is_decided.any():
                    events = with_columns(events, {name: pc.if_else(is_decided, None, events[name])})
                is_decided |= events[name].is_valid().to_numpy()
            has_identity &= is_decided
        return events, has_identity

    def _replace_versions(self, records: pa.Table) -> pa.Table:
        table = self.declared
        scopes = hash_rows(records, table.primary_key)
        ids = hash_rows(records, table.primary_key, seed=1 + self._partition)
        records = with_columns(records, {SCOPE: scopes, POSITION: np.zeros_like(ids), ID: ids})
        if table.has_change_data:
            return self._without_deleted(consolidate(pa.concat_tables(apply_change_data(self.store, records))))
        stored = self.store.read(Regions.of_sorted((np.sort(scopes), np.zeros_like(ids), ids)))
        versions = pa.concat_tables([stored, records.select(stored.schema.names)])
        # The sort is stable, so the last of equal versions is the last in the log.
        sort_columns = [(name, "ascending", "at_start") for name in (SCOPE, ID, *table.version)]
        order = pc.sort_indices(versions.combine_chunks(), sort_columns).to_numpy().astype(np.int64)
        newest = order[np.roll(starts_of(numbers_of(versions, SCOPE)[order], numbers_of(versions, ID)[order]), -1)]
        is_buried = self._find_buried(versions, order, newest, len(stored))
        is_written = (newest >= len(stored)) | is_buried
        is_replaced = np.ones(len(stored), np.bool_)
        is_replaced[newest[~is_written]] = False
        written = take_rows(versions, newest[is_written])
        written = with_columns(written, {TOMBSTONE: pc.or_(written[TOMBSTONE].fill_null(False), is_buried[is_written])})
        removed = with_sign(take_rows(stored, is_replaced), REMOVED)
        # A deleted row stays in the store: its version keeps an older record from bringing it back.
        return self._without_deleted(self.store.write(pa.concat_tables([removed, written])))

    def _without_deleted(self, changes: pa.Table) -> pa.Table:
        is_deleted = pc.or_(changes[TOMBSTONE], changes[self.declared.deleted or TOMBSTONE].fill_null(False))
        hidden = [TOMBSTONE, SKIPS_TOMBSTONE, *ORIGIN_TYPES] if self.declared.has_change_data else [TOMBSTONE]
        return changes.drop_columns(hidden).filter(pc.invert(is_deleted))

    def _find_buried(self, versions: pa.Table, order: I64, newest: I64, first_record: int) -> Mask:
        """Return after which newest versions the log has a tombstone without a version, which deletes all before it."""
        is_tombstone = versions[TOMBSTONE].fill_null(False).to_numpy()
        for name in self.declared.version:
            is_tombstone = is_tombstone & versions[name].is_null().to_numpy()
        if not is_tombstone[first_record:].any():
            return np.zeros(len(newest), np.bool_)
        starts = np.flatnonzero(starts_of(numbers_of(versions, SCOPE)[order], numbers_of(versions, ID)[order]))
        is_buried: Mask = np.maximum.reduceat(np.where(is_tombstone[order], order, -1), starts) > newest
        return is_buried
