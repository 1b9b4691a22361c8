"""What a changing table remembers of the keys that have no row, once it has a horizon. All functions are pure.

Views still count an expired row, and nothing can take it back. So a later record of its key must not pass for a new row. The
table keeps the key and the version as a hidden row, until the horizon has passed the moment at which the row expired:

    1 March     post a, of 1 March                  a row
    5 April     the horizon passes 1 March          a is remembered until 5 April, and its records are refused
    10 May      the horizon passes 5 April          a is forgotten

A deleted key is remembered in the same way, from the next step of the horizon on. A record that was sent before that moment is
behind the horizon by the time its key is forgotten. So no repeated or delayed record brings a row back.
"""

from typing import NamedTuple

import numpy as np
import pyarrow as pa

from fluvial.base.formats.avro.sql_types import TIMESTAMPTZ, TOMBSTONE
from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.views.nodes import ID, Access
from fluvial.stream_apps.views.storage.changes import flags_of, is_among, numbers_of, with_columns
from fluvial.stream_apps.views.storage.hashing import positions_of

# The key is forgotten when the horizon passes this time. It is null in rows, and in deletions until the next step.
REMEMBERED_UNTIL = "__remembered_until"
# Whether the row has expired instead of being deleted.
HAS_EXPIRED = "__has_expired"
MEMORY_TYPES = {REMEMBERED_UNTIL: TIMESTAMPTZ, HAS_EXPIRED: "BOOLEAN"}


class LateChanges(NamedTuple):
    """The offsets of the records that become dead letters for one reason. A deletion can be applied all the same."""

    offsets: I64
    reason: str
    is_applied: bool


def find_before(rows: pa.Table, column: str | None, time_ms: int) -> Mask:
    """Return which rows have an earlier time in a column. Null is not earlier."""
    return positions_of(rows, Access(position=column)) < 1000 * time_ms


def find_deletions(table: SqlTable, rows: pa.Table) -> Mask:
    """Return which records or stored rows say that their key has no row."""
    is_tombstone = flags_of(rows, TOMBSTONE)
    return is_tombstone | flags_of(rows, table.deleted) if table.deleted else is_tombstone


def remember_keys(table: SqlTable, rows: pa.Table, until_ms: int) -> pa.Table:
    """Return the hidden rows that take the place of stored deletions and expiring rows."""
    has_expired = ~find_deletions(table, rows)
    # Hidden columns have no values of the user. Columns that are no longer declared do, so they are cleared too.
    key_and_version = {*table.primary_key, *table.version}
    cleared = [name for name in rows.schema.names if name not in key_and_version and not name.startswith("__")]
    columns = {name: pa.nulls(len(rows), rows[name].type) for name in cleared}
    # A row may be deleted before its own time has come.
    times = positions_of(rows, Access(position=table.time))
    has_time = rows[str(table.time)].is_valid().to_numpy()
    until = pa.array(np.maximum(times * has_time, 1000 * until_ms)).cast(rows[REMEMBERED_UNTIL].type)
    flags = {TOMBSTONE: np.ones(len(rows), np.bool_), HAS_EXPIRED: has_expired}
    return with_columns(rows, {**columns, **flags, REMEMBERED_UNTIL: until})


def check_changes(
    table: SqlTable, stored: pa.Table, records: pa.Table, offsets: I64, horizon_ms: int
) -> tuple[Mask, list[LateChanges]]:
    """Return which records a table applies, and its dead letters. Neither depends on where a batch ends.

    ``stored`` has the rows of the records' keys, including hidden rows. Both ``stored`` and ``records`` have the store's ids.
    """
    ids = numbers_of(records, ID)
    stored_ids = numbers_of(stored, ID)
    # After an edit of the table's time, a row can be behind the horizon until the next step.
    has_expired = find_before(stored, table.time, horizon_ms) & ~find_deletions(table, stored)
    if HAS_EXPIRED in stored.schema.names:
        has_expired |= flags_of(stored, HAS_EXPIRED)
    is_deletion = find_deletions(table, records)
    is_old = find_before(records, table.time, horizon_ms)
    is_of_expired_row = is_among(ids, stored_ids[has_expired])
    is_too_old = is_old & ~is_deletion & ~is_of_expired_row
    is_applied = ~is_of_expired_row & ~is_too_old
    is_first = np.zeros(len(records), np.bool_)
    is_first[np.flatnonzero(is_applied)[np.unique(ids[is_applied], return_index=True)[1]]] = True
    # Its row may be forgotten, or still on its way. So it is both reported and applied.
    may_miss_row = is_first & is_deletion & ~is_among(ids, stored_ids)
    may_miss_row &= is_old | records[str(table.time)].is_null().to_numpy()
    horizon = iso_from_ms(horizon_ms)
    reasons = (
        (is_of_expired_row, f"the row of this primary key has expired, like all with {table.time} before {horizon}"),
        (is_too_old, f"{table.time} is before {horizon}, up to which the table's rows have expired"),
        (may_miss_row, f"no row has this primary key. If it had {table.time} before {horizon}, views still count it"),
    )
    return is_applied, [
        LateChanges(offsets[is_late], reason, is_late is may_miss_row) for is_late, reason in reasons if is_late.any()
    ]
