"""A table with a primary key: each record replaces or deletes a row. Its scope and id are two hashes of that key."""

from collections.abc import Callable

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.formats.avro.sql_types import ORIGIN_TYPES, TOMBSTONE
from fluvial.formats.columnar.records import I64, Mask
from fluvial.stream_apps.views.plan.nodes import ID, POSITION, SCOPE
from fluvial.stream_apps.views.plan.table_schemas import origin_columns
from fluvial.stream_apps.views.storage.changes import (
    ADDED,
    REMOVED,
    consolidate,
    numbers_of,
    starts_of,
    take_rows,
    with_columns,
    with_sign,
)
from fluvial.stream_apps.views.storage.hashing import hash_rows
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.runs import Key
from fluvial.stream_apps.views.storage.store import Store
from fluvial.stream_apps.views.tables.change_data import SKIPS_TOMBSTONE, apply_change_data
from fluvial.stream_apps.views.tables.stored import KEY_TYPES, ROWS, StoredTable, match_names


class ChangingTable(StoredTable):
    """Its files have removals and replaced versions until they are merged."""

    @property
    def _hidden_record_types(self) -> dict[str, str]:
        return {TOMBSTONE: "BOOLEAN"} | {column.name: column.type for column in origin_columns(self.declared)}

    def _open_stores(self) -> dict[str, Store]:
        types = {**KEY_TYPES, **self.history.types, **self._hidden_record_types}
        if self.declared.has_change_data:
            types[SKIPS_TOMBSTONE] = "BOOLEAN"
        return {ROWS: Store(self._workspace, self._derive_schema(types), is_by_time=False, adapt=match_names)}

    def apply(self, records: pa.Table, offsets: I64) -> pa.Table:
        del offsets  # the order of the records suffices
        self.note_keys(records)
        return self._replace_versions(with_sign(records, ADDED)).drop_columns([SCOPE, POSITION])

    def erase(self, find_erased: Callable[[pa.Table], Mask]) -> pa.Table:
        erased = [take_rows(rows, find_erased(rows)) for rows in self.store.scan()]
        changes = self.store.write(with_sign(pa.concat_tables([self.store.empty, *erased]), REMOVED))
        self.store.purge()
        return self._without_deleted(changes).drop_columns([SCOPE, POSITION])

    def count_parts(self) -> int:
        return len(self._list_bounds()) - 1

    def read_part(self, number: int) -> pa.Table:
        begin, end = self._list_bounds()[number : number + 2]
        rows = pa.concat_tables([self.store.empty, *self.store.scan((begin, end))])
        return self._without_deleted(rows).drop_columns([SCOPE, POSITION])

    def look_up(self, scopes: I64) -> pa.Table:
        """Return the rows whose primary keys have some ascending hashes."""
        positions = np.zeros_like(scopes)
        return self._without_deleted(self.store.read(Regions(scopes, positions, positions)))

    def _list_bounds(self) -> list[Key | None]:
        """Return where the files of the largest run begin. Keys are hashes, so the other runs are spread alike."""
        pages = max((run.pages for run in self.store.runs), key=len, default=())
        return [None, *(page.first_key for page in pages[1:]), None]

    def _replace_versions(self, records: pa.Table) -> pa.Table:
        table = self.declared
        scopes = hash_rows(records, table.primary_key)
        ids = hash_rows(records, table.primary_key, seed=1 + self.partition)
        records = with_columns(records, {SCOPE: scopes, POSITION: np.zeros_like(ids), ID: ids})
        records = match_names(records, self.store.schema)
        if table.has_change_data:
            return self._without_deleted(consolidate(pa.concat_tables(apply_change_data(self.store, records))))
        stored = self.store.read(Regions.of_sorted((np.sort(scopes), np.zeros_like(ids), ids)))
        versions = pa.concat_tables([stored, records])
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
