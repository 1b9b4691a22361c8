"""Applies the change data (CDC) of a database to the stored rows of a table, record by record, by the rules in `change_order`.

Two kinds of records concern all rows that come from one table of the database. A truncation is a deletion of every key, also of
the keys that have no row yet. The end of a snapshot is a truncation that deletes nothing: it marks the rows that the snapshot
lacks.
"""

import zlib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.avro.change_fields import CHANGE_TABLE, DOUBT, UNCHANGED, Doubt
from fluvial.base.formats.avro.sql_types import IS_TRUNCATION, SOURCE_MS, SOURCE_POSITION, TOMBSTONE
from fluvial.base.formats.columnar.records import I64
from fluvial.stream_apps.plan.views.nodes import ID, SCOPE
from fluvial.stream_apps.views.storage.changes import REMOVED, numbers_of, take_rows, with_columns, with_sign
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.runs import Key
from fluvial.stream_apps.views.storage.store import Store
from fluvial.stream_apps.views.tables.change_order import ORIGIN_COLUMNS, ChangeOrigin, KeyState, advance
from fluvial.stream_apps.views.tables.stored import list_updates
from fluvial.stream_apps.views.tables.unchanged_values import inherit_values

# The columns that stored rows have in addition to those of records. `KeyState` explains them.
_SKIPS_TOMBSTONE = "__skips_tombstone"
STATE_TYPES = {_SKIPS_TOMBSTONE: "BOOLEAN", "__streamed_position": "VARCHAR", "__streamed_ms": "BIGINT"}
_STATE_COLUMNS = (TOMBSTONE, UNCHANGED, *STATE_TYPES, DOUBT)
# The scope in which the newest truncation of each source table is stored, as the state of its keys without a row.
TRUNCATIONS_SCOPE = 0


@dataclass(frozen=True, slots=True)
class ChangeApplier:
    """Applies change data to one partition of a table. It reads ``store``, and changes it through ``write``."""

    store: Store
    write: Callable[[pa.Table], object]

    def apply(self, records: pa.Table, offsets: I64) -> Iterator[pa.Table]:
        """Store records that have the columns of the store, and yield the changes of its rows."""
        records = with_columns(records, {_SKIPS_TOMBSTONE: np.zeros(len(records), np.bool_)})
        begin = 0
        for row in np.flatnonzero(records[IS_TRUNCATION].fill_null(False).to_numpy()).tolist():
            yield self._replace_rows(records[begin:row], offsets[begin:row])
            [record] = _read_states(records[row : row + 1])
            if record.is_deleted:
                keys = self._list_truncated_keys(record.origin.table)
                copies = np.full(len(keys), row)
                yield self._replace_rows(_with_keys(take_rows(records, copies), keys), offsets[copies])
            else:
                self._mark_rows_before(record.origin)
            begin = row + 1
        yield self._replace_rows(records[begin:], offsets[begin:])

    def _list_truncated_keys(self, table: str | None) -> I64:
        parts = (_stack_keys(rows.filter(_may_be_from(table))) for rows in self.store.scan())
        return np.concatenate([np.array([_key_of_truncation(table)]), *parts])

    def _mark_rows_before(self, snapshot: ChangeOrigin) -> None:
        is_missed = _may_be_from(snapshot.table) & ~pc.field(TOMBSTONE)
        is_missed &= pc.field(SOURCE_POSITION).is_null() | (pc.field(SOURCE_POSITION) != snapshot.position)
        if snapshot.time_ms:
            is_missed &= pc.field(SOURCE_MS) < snapshot.time_ms
        for rows in self.store.fork().scan():
            if len(missed := rows.filter(is_missed)):
                doubts = pa.array([Doubt.NOT_IN_SNAPSHOT] * len(missed), missed[DOUBT].type)
                self.write(pa.concat_tables([with_sign(missed, REMOVED), with_columns(missed, {DOUBT: doubts})]))

    def _replace_rows(self, records: pa.Table, offsets: I64) -> pa.Table:
        scopes = np.unique(np.append(numbers_of(records, SCOPE), TRUNCATIONS_SCOPE))
        stored = self.store.read(Regions(scopes, np.zeros_like(scopes), np.zeros_like(scopes)))
        versions = pa.concat_tables([stored, records]).combine_chunks()
        keyed = list(zip(map(tuple, _stack_keys(versions).tolist()), _read_states(versions), strict=True))
        old_states = dict(keyed[: len(stored)])
        states = dict(old_states)
        updates = []
        for key, record in keyed[len(stored) :]:
            own_state = states.get(key)
            states[key] = advance(own_state or _find_truncation(old_states, record.origin.table), record)
            if states[key].row == record.row:
                updates.append((own_state.row if own_state else -1, record.row))
        old_rows, new_rows = np.array(updates, np.int64).reshape(-1, 2).T
        versions = inherit_values(versions, old_rows, new_rows)
        if changed := {key: state for key, state in states.items() if state != old_states.get(key)}:
            replaced = take_rows(stored, np.array([key in changed for key in old_states], np.bool_))
            self.write(pa.concat_tables([with_sign(replaced, REMOVED), _as_rows(changed, versions)]))
        return list_updates(versions, old_rows, new_rows, offsets[new_rows - len(stored)])


def _read_states(versions: pa.Table) -> list[KeyState]:
    origins = map(ChangeOrigin, *(versions[name].to_pylist() for name in ORIGIN_COLUMNS), strict=True)
    return list(
        map(
            KeyState,
            range(len(versions)),
            origins,
            *(versions[name].to_pylist() for name in _STATE_COLUMNS),
            strict=True,
        )
    )


def _as_rows(states: Mapping[Key, KeyState], versions: pa.Table) -> pa.Table:
    rows, origins, *others = zip(*states.values(), strict=True)
    named = zip((*ORIGIN_COLUMNS, *_STATE_COLUMNS), (*zip(*origins, strict=True), *others), strict=True)
    columns = {name: pa.array(values, versions[name].type) for name, values in named}
    return _with_keys(with_columns(take_rows(versions, np.array(rows)), columns), np.array(list(states)))


def _may_be_from(table: str | None) -> pc.Expression:
    if table is None:
        return pc.scalar(True)
    is_row = pc.field(SCOPE) != TRUNCATIONS_SCOPE
    return is_row & (pc.field(CHANGE_TABLE).is_null() | (pc.field(CHANGE_TABLE) == table))


def _key_of_truncation(table: str | None) -> Key:
    return TRUNCATIONS_SCOPE, 0 if table is None else 1 + zlib.crc32(table.encode())


def _find_truncation(states: Mapping[Key, KeyState], table: str | None) -> KeyState | None:
    return states.get(_key_of_truncation(table)) or states.get(_key_of_truncation(None))


def _stack_keys(rows: pa.Table) -> I64:
    return np.column_stack([numbers_of(rows, SCOPE), numbers_of(rows, ID)])


def _with_keys(rows: pa.Table, keys: I64) -> pa.Table:
    return with_columns(rows, {SCOPE: keys[:, 0], ID: keys[:, 1]})
