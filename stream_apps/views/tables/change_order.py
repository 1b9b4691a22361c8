"""Decides what a record of change data (CDC) does to the state of its key. All functions are pure.

A record replaces the row unless it is certainly older. That is no sort order: log positions start again after a failover, and a
transaction that is open during a snapshot has a lower position than it. In doubt, the order of the topic decides. A connector
repeats all changes from some point on, so a repetition that is applied by mistake is corrected by those that follow it.
"""

from typing import NamedTuple

from fluvial.base.formats.avro.change_fields import CHANGE_KEY, CHANGE_SEQUENCE, CHANGE_TABLE, Doubt
from fluvial.base.formats.avro.sql_types import ORIGIN_TYPES

ORIGIN_COLUMNS = (*ORIGIN_TYPES, CHANGE_SEQUENCE, CHANGE_TABLE, CHANGE_KEY)


class ChangeOrigin(NamedTuple):
    """Where a change comes from in the source database, as the values of `ORIGIN_COLUMNS`.

    A tombstone has at most a ``key``. Any other record without a time has a ``time_ms`` of 0.
    """

    position: str | None
    time_ms: int | None
    is_snapshot: bool | None
    is_truncation: bool | None
    sequence: str | None
    table: str | None
    key: int | None


class KeyState(NamedTuple):
    """The state of a key: its stored row, or the row that a record would become.

    Attributes:
        row: the index of the stored row or record that has its values.
        unchanged: the names of the columns whose values the update has left out, and inherits from the row before.
        skips_tombstone: whether the last record was an outdated deletion, so that the tombstone after it is outdated too.
        streamed_position, streamed_ms: in a row from a snapshot, the log position and time of the last change before the
            snapshot.
    """

    row: int
    origin: ChangeOrigin
    is_deleted: bool | None
    unchanged: str | None
    skips_tombstone: bool | None
    streamed_position: str | None
    streamed_ms: int | None
    doubt: str | None


def advance(state: KeyState | None, record: KeyState) -> KeyState:
    """Return the state of a key after a record."""
    if state is None:
        return record
    origin = record.origin
    if record.is_deleted and origin.time_ms is None and not origin.is_truncation:
        if state.skips_tombstone or _differ(origin.key, state.origin.key):
            return state._replace(skips_tombstone=False)
        doubt = state.doubt if state.is_deleted or state.doubt == Doubt.SHARED_KEY else None
        return state._replace(row=record.row, is_deleted=True, unchanged=None, doubt=doubt)
    if origin.is_truncation:
        return state if _differ(origin.table, state.origin.table) or _is_older(origin, state.origin) else record
    if _is_older(origin, state.origin) or _was_streamed(origin, state):
        return state._replace(skips_tombstone=record.is_deleted, doubt=_doubt_ignoring(record, state))
    if origin.is_snapshot:
        record = _with_last_change(record, state)
    doubt = _doubt_applying(record, state)
    return record._replace(doubt=doubt) if doubt else record


def _is_older(record: ChangeOrigin, stored: ChangeOrigin) -> bool:
    if record.time_ms is None or stored.time_ms is None:
        return False
    # If even changes have no times, positions are all that is known.
    is_undated_source = record.time_ms == stored.time_ms == 0 and not (record.is_snapshot and stored.is_snapshot)
    if record.is_snapshot and record.time_ms == 0 and not is_undated_source:
        return False
    has_truncation = bool(record.is_truncation or stored.is_truncation)
    if record.position is None or stored.position is None:
        return has_truncation and record.time_ms < stored.time_ms
    if not _seems_older(record, stored) or _may_have_been_open(record, stored):
        return False
    # Records with different keys come through different partitions of the source, so their order in the topic says little.
    if record.time_ms < stored.time_ms or is_undated_source or has_truncation or _is_other_row(record, stored):
        return True
    return _is_committed_before(record, stored)


def _seems_older(record: ChangeOrigin, stored: ChangeOrigin) -> bool:
    if record.position is None or stored.position is None:
        return False
    return record.position < stored.position and (record.time_ms or 0) <= (stored.time_ms or 0)


def _is_committed_before(first: ChangeOrigin, second: ChangeOrigin) -> bool:
    if first.sequence is None or second.sequence is None:
        return False
    is_same_log = first.sequence.partition("/")[0] == second.sequence.partition("/")[0]
    return is_same_log and first.sequence < second.sequence


def _may_have_been_open(record: ChangeOrigin, stored: ChangeOrigin) -> bool:
    """Return whether a change may belong to a transaction that was open during the snapshot which the stored row is from.

    Only PostgreSQL, whose positions have one part, numbers a change before its transaction commits.
    """
    is_change = not record.is_snapshot and not record.is_truncation
    return is_change and bool(stored.is_snapshot) and ":" not in (record.position or "")


def _was_streamed(record: ChangeOrigin, state: KeyState) -> bool:
    """Return whether a change has already arrived once, before the snapshot that the stored row is from."""
    if record.is_snapshot or record.position is None or state.streamed_position is None:
        return False
    has_earlier_position = record.position <= state.streamed_position or record.position < (state.origin.position or "")
    return has_earlier_position and (record.time_ms or 0) <= (state.streamed_ms or 0)


def _with_last_change(snapshot: KeyState, state: KeyState) -> KeyState:
    """Return a snapshot's row with the position and time of the key's last change, if the snapshot is known to include it.

    Otherwise the row does not remember that change, because a repetition of it must be applied.
    """
    position, time_ms = state.origin.position, state.origin.time_ms
    if state.origin.is_snapshot:
        position, time_ms = state.streamed_position, state.streamed_ms
    if position is None or time_ms is None:
        return snapshot
    is_later = (snapshot.origin.position or "") > position or (snapshot.origin.time_ms or 0) > time_ms
    return snapshot._replace(streamed_position=position, streamed_ms=time_ms) if is_later else snapshot


def _doubt_applying(record: KeyState, state: KeyState) -> Doubt | None:
    origin = record.origin
    # A snapshot of PostgreSQL reads a row from its partitioned table, and then again from its partition.
    if origin.is_snapshot and state.origin.is_snapshot and (origin.table or "").startswith(f"{state.origin.table}_"):
        return None
    is_still_shared = state.doubt == Doubt.SHARED_KEY and not origin.is_snapshot
    if is_still_shared or (_is_other_row(origin, state.origin) and not state.is_deleted):
        return Doubt.SHARED_KEY
    precedes_snapshot = _may_have_been_open(origin, state.origin) and _seems_older(origin, state.origin)
    return Doubt.UNCLEAR_ORDER if precedes_snapshot and not _is_committed_before(state.origin, origin) else None


def _doubt_ignoring(record: KeyState, state: KeyState) -> str | None:
    if _is_other_row(record.origin, state.origin) and not state.is_deleted:
        # With the deletion, the two turn out to be one row that has moved.
        return None if record.is_deleted else Doubt.SHARED_KEY
    # A snapshot may be from a server whose clock is behind, and a redriven update may have the value that the row inherits.
    may_be_needed = state.unchanged or (record.origin.is_snapshot and not state.origin.is_snapshot)
    return state.doubt or (Doubt.UNCLEAR_ORDER if may_be_needed and not state.origin.is_truncation else None)


def _is_other_row(first: ChangeOrigin, second: ChangeOrigin) -> bool:
    return _differ(first.table, second.table) or _differ(first.key, second.key)


def _differ(first: object, second: object) -> bool:
    return first is not None and second is not None and first != second
