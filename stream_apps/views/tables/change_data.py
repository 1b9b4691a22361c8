"""Applies the change data of a database to the stored rows of a table.

A record replaces the row of its key unless it `is_older`. That is no sort order: log positions start again after a failover,
and a transaction that is open during a snapshot has a lower position than it. So records are applied one after the other.
A truncation is a deletion of every key, also of those that have no row yet.
"""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from fluvial.formats.avro.sql_types import IS_TRUNCATION, ORIGIN_TYPES, TOMBSTONE
from fluvial.formats.columnar.records import I64
from fluvial.stream_apps.views.plan.nodes import ID, SCOPE
from fluvial.stream_apps.views.storage.changes import REMOVED, numbers_of, take_rows, with_columns, with_sign
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.runs import Key
from fluvial.stream_apps.views.storage.store import Store
from fluvial.stream_apps.views.tables.stored import list_updates

# A stored column: the last record of the key was an outdated deletion, so the tombstone after it is outdated too.
SKIPS_TOMBSTONE = "__skips_tombstone"
# The scope and id under which the newest truncation is stored, as the state of all keys without a row.
_UNSEEN_KEYS = (0, 0)


class Origin(NamedTuple):
    """The values of `ORIGIN_TYPES`. A tombstone has none."""

    position: str | None
    time_ms: int | None
    is_snapshot: bool | None
    is_truncation: bool | None


class _State(NamedTuple):
    """The numbers of the records from which a key has its values and its origin. These differ after a tombstone."""

    row: int
    origin_row: int
    skips_tombstone: bool = False


def is_older(record: Origin, stored: Origin) -> bool:
    """Return whether a record is certainly older than the stored one. In doubt, the order of the topic decides."""
    if record.time_ms is None or stored.time_ms is None:
        return False
    if record.position is None or stored.position is None:
        # A truncation may come through another partition of the source than the row.
        return bool(record.is_truncation or stored.is_truncation) and record.time_ms < stored.time_ms
    if stored.is_snapshot and not record.is_snapshot and not record.is_truncation:
        return False
    return record.position < stored.position and record.time_ms <= stored.time_ms


def apply_change_data(store: Store, records: pa.Table, offsets: I64) -> Iterator[pa.Table]:
    """Store records that have the keys of the store, and yield the changes of its rows."""
    records = with_columns(records, {SKIPS_TOMBSTONE: np.zeros(len(records), np.bool_)}).select(store.schema.names)
    begin = 0
    for row in np.flatnonzero(records[IS_TRUNCATION].fill_null(False).to_numpy()).tolist():
        yield _replace_rows(store, records[begin:row], offsets[begin:row])
        keys = np.concatenate([np.array([_UNSEEN_KEYS]), *map(_stack_keys, store.scan())])
        copies = np.full(len(keys), row)
        yield _replace_rows(store, _with_keys(take_rows(records, copies), keys), offsets[copies])
        begin = row + 1
    yield _replace_rows(store, records[begin:], offsets[begin:])


def _replace_rows(store: Store, records: pa.Table, offsets: I64) -> pa.Table:
    scopes = np.unique(np.append(numbers_of(records, SCOPE), _UNSEEN_KEYS[0]))
    stored = store.read(Regions(scopes, np.zeros_like(scopes), np.zeros_like(scopes)))
    versions = pa.concat_tables([stored, records]).combine_chunks()
    keys = list(map(tuple, _stack_keys(versions).tolist()))
    origins = list(map(Origin, *(versions[name].to_pylist() for name in ORIGIN_TYPES)))
    is_deletion = versions[TOMBSTONE].fill_null(False).to_pylist()
    old_states = {keys[row]: _State(row, row, skips) for row, skips in enumerate(stored[SKIPS_TOMBSTONE].to_pylist())}
    states = dict(old_states)
    updates = []
    for row in range(len(stored), len(versions)):
        own_state = states.get(keys[row])
        state = own_state or old_states.get(_UNSEEN_KEYS)
        origin = origins[row]
        if state and is_deletion[row] and origin.time_ms is None and not origin.is_truncation:
            states[keys[row]] = _State(state.row if state.skips_tombstone else row, state.origin_row)
        elif state is None or not is_older(origin, origins[state.origin_row]):
            states[keys[row]] = _State(row, row)
        elif not origin.is_truncation:
            states[keys[row]] = state._replace(skips_tombstone=is_deletion[row])
        if keys[row] in states and states[keys[row]].row == row:
            updates.append((own_state.row if own_state else -1, row))
    _store_states(store, versions, old_states, states)
    old_rows, new_rows = np.array(updates, np.int64).reshape(-1, 2).T
    return list_updates(versions, old_rows, new_rows, offsets[new_rows - len(stored)])


def _store_states(
    store: Store, versions: pa.Table, old_states: Mapping[Key, _State], states: Mapping[Key, _State]
) -> None:
    changed = {key: state for key, state in states.items() if state != old_states.get(key)}
    if not changed:
        return
    rows, origin_rows, skips_tombstone = map(np.array, zip(*changed.values(), strict=True))
    columns = {name: versions[name].take(origin_rows) for name in ORIGIN_TYPES} | {SKIPS_TOMBSTONE: skips_tombstone}
    written = _with_keys(with_columns(take_rows(versions, rows), columns), np.array(list(changed)))
    replaced = take_rows(versions[: len(old_states)], np.array([key in changed for key in old_states], np.bool_))
    store.write(pa.concat_tables([with_sign(replaced, REMOVED), written]))


def _stack_keys(rows: pa.Table) -> I64:
    return np.column_stack([numbers_of(rows, SCOPE), numbers_of(rows, ID)])


def _with_keys(rows: pa.Table, keys: I64) -> pa.Table:
    return with_columns(rows, {SCOPE: keys[:, 0], ID: keys[:, 1]})
