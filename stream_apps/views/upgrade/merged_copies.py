"""Combines the columns of several copies of a table's partition, a segment at a time.

In release 0.3, each view stored its own copy of a table, with only the columns that it needed. An upgrade builds the table from
these copies.

One copy is the base, and decides which rows there are. It is left-joined with each copy that has further columns: by id, or else
the n-th event of a key and time with the n-th. A row without a certain partner gets nulls, and the table's history says so.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.stream_apps.plan.views.nodes import ID, POSITION, SCOPE, Access
from fluvial.stream_apps.plan.views.table_schemas import find_event_time
from fluvial.stream_apps.views.storage.changes import ADDED, keys_of, numbers_of, starts_of, with_columns, with_sign
from fluvial.stream_apps.views.storage.hashing import hash_rows, positions_of
from fluvial.stream_apps.views.storage.kernels import sort_keys
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.store import KEY_COLUMNS, MergePolicy, Store
from fluvial.stream_apps.views.tables.events import SEALED_BYTES
from fluvial.stream_apps.views.tables.stored import StoredTable
from fluvial.stream_apps.views.upgrade.private_copies import CopiedRows


@dataclass(frozen=True, slots=True)
class TableCopy:
    """What a view has of a table, after the records before ``next_offset``.

    Attributes:
        types: the SQL types of the columns that all of its rows have.
        fork: the table with the rows, unless they are in the format of 0.3.
    """

    rows: CopiedRows
    types: Mapping[str, str]
    next_offset: int
    missing_records: int
    fork: StoredTable | None = None

    @property
    def extent(self) -> tuple[int, int, int]:
        """Copies with the same extent have the same rows."""
        return self.next_offset, self.missing_records, self.rows.summary.rows


class CopyMerger:
    """Adds the columns of other copies of a table to the rows of one copy, the base.

    Attributes:
        types: the SQL types of all columns of the result.
        newest_times: for each set of columns that some rows have got, their greatest event time (epoch ms) if it is known.
    """

    def __init__(self, base: TableCopy, others: Iterable[TableCopy]) -> None:
        self._base = base
        self._joins: list[_ColumnJoin] = []
        self.types = dict(base.types)
        self.newest_times: dict[tuple[str, ...], int | None] = {}
        complete_columns = set(base.types)
        for other in sorted(others, key=self._rank):
            added = {name: sql_type for name, sql_type in other.types.items() if name not in self.types}
            match_columns = base.rows.ordered_by | other.rows.ordered_by
            has_same_rows = other.extent == base.extent
            # Only the id of an event means the same values at every offset.
            is_certain = has_same_rows or not (match_columns or base.rows.table.primary_key)
            if added and is_certain and match_columns <= complete_columns & other.types.keys():
                self._joins.append(_ColumnJoin(other.rows, list(added), sorted(match_columns)))
                self.types |= added
                complete_columns.update(added if has_same_rows else ())

    def _rank(self, copy: TableCopy) -> tuple[int, ...]:
        return copy.extent != self._base.extent, copy.missing_records, not copy.rows.has_ids, -len(copy.types)

    def read(self, end_offset: int | None) -> Iterator[pa.Table]:
        """Yield the rows of the base with all columns; of events, only those before ``end_offset``. Call it only once."""
        for join in self._joins:
            join.build_index()
        for part in self._base.rows.read(end_offset):
            rows = part
            groups = {tuple(self._base.types): np.ones(len(rows), np.bool_)}
            for join in self._joins:
                rows, has_partner = join.add_columns(rows)
                groups = _split_groups(groups, join.columns, has_partner)
            for columns, is_member in groups.items():
                self._note_rows(tuple(sorted(columns)), rows, is_member)
            yield rows

    def _note_rows(self, columns: tuple[str, ...], rows: pa.Table, is_member: Mask) -> None:
        time = find_event_time(self._base.rows.table)
        if time not in columns:
            self.newest_times[columns] = None
            return
        newest_ms = int(positions_of(rows, Access(position=time))[is_member].max()) // 1000
        self.newest_times[columns] = max(newest_ms, self.newest_times.get(columns) or newest_ms)


def _split_groups(
    groups: Mapping[tuple[str, ...], Mask], added: Collection[str], has_partner: Mask
) -> dict[tuple[str, ...], Mask]:
    """Return which rows have which columns after a join."""
    halves = {}
    for columns, is_member in groups.items():
        halves[columns] = is_member & ~has_partner
        halves[*columns, *added] = is_member & has_partner
    return {columns: is_member for columns, is_member in halves.items() if is_member.any()}


class _ColumnJoin:
    """Looks up some columns in a copy: by ``match_columns``, or by id if there are none."""

    def __init__(self, copy: CopiedRows, columns: Sequence[str], match_columns: Sequence[str]) -> None:
        self.columns = columns
        self._copy = copy
        self._match_columns = match_columns
        self._index: Store | None = None
        # The keys of the rows that were looked up so far.
        self._earlier_rows = self._open_store(copy.store.empty.select(KEY_COLUMNS).schema)

    def build_index(self) -> None:
        for rows in self._copy.read():
            keys = self._derive_keys(rows, 0 if self._index is None else self._index.count_rows())
            entries = with_columns(keys, {name: rows[name] for name in self.columns})
            self._index = self._index or self._open_store(entries.schema)
            self._index.write(entries)

    def add_columns(self, rows: pa.Table) -> tuple[pa.Table, Mask]:
        """Return the next rows of the base with the columns, and which of them have a partner."""
        if self._index is None:
            return rows, np.zeros(len(rows), np.bool_)
        keys = self._derive_keys(rows, self._earlier_rows.count_rows())
        order = sort_keys(keys_of(keys))
        scopes, positions, _ = (numbers[order] for numbers in keys_of(keys))
        is_first = starts_of(scopes, positions)
        regions = Regions(scopes[is_first], positions[is_first], positions[is_first])
        region_numbers = np.cumsum(is_first) - 1
        occurrences = np.arange(len(rows)) - np.flatnonzero(is_first)[region_numbers]
        if self._match_columns:
            occurrences += self._earlier_rows.count(regions)[region_numbers]
            self._earlier_rows.write(keys)
        candidates = self._index.read(regions)
        begins, ends = regions.locate(keys_of(candidates))
        inverse_order = np.argsort(order)
        partner_rows = (begins[region_numbers] + occurrences)[inverse_order]
        has_partner = partner_rows < ends[region_numbers][inverse_order]
        partners = candidates.take(pa.array(partner_rows, mask=~has_partner))
        return with_columns(rows, {name: partners[name] for name in self.columns}), has_partner

    def _derive_keys(self, rows: pa.Table, first_number: int) -> pa.Table:
        scopes, positions = self._locate(rows)
        return with_sign(pa.table({SCOPE: scopes, POSITION: positions, ID: first_number + np.arange(len(rows))}), ADDED)

    def _locate(self, rows: pa.Table) -> tuple[I64, I64]:
        table = self._copy.table
        if table.primary_key:
            return numbers_of(rows, SCOPE), numbers_of(rows, ID) >> 3  # a position has 61 bits
        if self._match_columns:
            return hash_rows(rows, self._match_columns), positions_of(rows, Access(position=table.time))
        return np.zeros(len(rows), np.int64), numbers_of(rows, ID)

    def _open_store(self, schema: pa.Schema) -> Store:
        return Store(self._copy.workspace, schema, is_by_time=True, policy=MergePolicy(sealed_bytes=SEALED_BYTES))
