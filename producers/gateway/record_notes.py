"""Builds the "notes" of the gateway's records: the headers with which a table handles partial rows and retries correctly.

One header lists the "unstated" columns, whose values are not the sender's: an event that is only a part of a row lacks them, or
the gateway has filled them. The other header is the retry id, which a record needs unless the table's identity recognises its
copies. The id follows from the event's "origin", if its format says what identifies it (such as series and time), or else from
the sender's idempotency key. All gateways compute the same id, so they share no state.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from hashlib import blake2b
from typing import Any, NamedTuple

import numpy as np

from fluvial.base.formats.avro.tables import TableRules
from fluvial.base.formats.columnar.records import I64, Column, Mask, is_null
from fluvial.base.transport.row_headers import RETRY_ID_BYTES, RETRY_ID_HEADER, UNSTATED_HEADER
from fluvial.producers.convert.named_fields import DeviceEvent
from fluvial.producers.event_topics import EventField, EventIdentity
from fluvial.producers.files.rejections import InvalidRows

# For each name of a header, the value of each record, or None.
HeaderColumns = dict[str, list[bytes | None]]
# In `RecordNotes.numbers`: the record needs no id from its request.
NO_NUMBER = -1
_CACHED_SHAPES = 1_024


def hash_origin(*parts: Any) -> bytes:
    """Return the retry id for some texts and numbers."""
    return blake2b(repr(parts).encode(), digest_size=RETRY_ID_BYTES).digest()


@dataclass(frozen=True, slots=True)
class RecordNotes:
    """The headers of some records.

    Attributes:
        numbers: for each record that still needs a retry id, the index of its event in the request, and else `NO_NUMBER`.
            None if no record needs one.
    """

    headers: HeaderColumns
    numbers: I64 | None = None

    def take(self, rows: I64) -> "RecordNotes":
        """Return the notes of some records."""
        headers = {name: [values[row] for row in rows.tolist()] for name, values in self.headers.items()}
        return RecordNotes(headers, None if self.numbers is None else self.numbers[rows])

    def cut(self, start: int, end: int, first_number: int) -> "RecordNotes":
        """Return the notes of one request in a combined batch. ``first_number`` is the index of its first event there."""
        headers = {name: values[start:end] for name, values in self.headers.items()}
        if self.numbers is None:
            return RecordNotes(headers)
        return RecordNotes(headers, np.maximum(self.numbers[start:end] - first_number, NO_NUMBER))

    def complete_headers(self, list_retry_ids: Callable[[I64], list[bytes]]) -> HeaderColumns:
        """Return the headers with the retry ids that a function gives for the indexes of events."""
        if self.numbers is None:
            return self.headers
        rows = np.flatnonzero(self.numbers != NO_NUMBER)
        new_ids = list_retry_ids(self.numbers[rows])
        if len(rows) == len(self.numbers):
            return {**self.headers, RETRY_ID_HEADER: list(new_ids)}
        retry_ids = list(self.headers.get(RETRY_ID_HEADER) or [None] * len(self.numbers))
        for row, retry_id in zip(rows.tolist(), new_ids, strict=True):
            retry_ids[row] = retry_id
        return {**self.headers, RETRY_ID_HEADER: retry_ids}


NO_NOTES = RecordNotes({})


class _Shape(NamedTuple):
    """What follows for an event from the columns that it has.

    Attributes:
        unstated: the value of the header with the unstated columns, or None.
        has_own_identity: false if the gateway has filled a column of the identity, which then differs in a retry.
        problem: why the table cannot take the event, or None.
    """

    unstated: bytes | None
    has_own_identity: bool
    problem: str | None


class NoteWriter:
    """Derives the notes for the events of one topic. Thread-safe."""

    def __init__(
        self, fields: Sequence[EventField], table: TableRules | None, identity: EventIdentity | None, time_field: str
    ) -> None:
        self._table = table
        self._is_changing = table is not None and bool(table.primary_key)
        self._identity = identity
        self._identity_names = {*identity.scope, *identity.choices} if identity else set()
        self._time_field = time_field
        nullable_names = {field.name for field in fields if field.nullable and field.name != time_field}
        self._may_lack_identity = identity is None or not nullable_names.isdisjoint(self._identity_names)
        if table is not None and table.version:  # the version tells a retry from later records
            self._may_lack_identity = False
        self._describe: Callable[[tuple[str, ...] | None, tuple[str, ...]], _Shape]
        self._describe = lru_cache(_CACHED_SHAPES)(self._describe_shape)

    def write_notes(
        self, columns: Mapping[str, Column], objects: Sequence[Any], lacks_time: Mask | None, invalid: InvalidRows
    ) -> RecordNotes:
        """Return the notes of all events of a batch, and mark the parts of rows that their table cannot take.

        ``objects`` are the events as they were parsed, if any. ``lacks_time`` says which have got the time of receipt.
        """
        has_details = lacks_time is not None or DeviceEvent in set(map(type, objects))
        if not has_details and not self._may_lack_identity:
            return NO_NOTES
        count = len(invalid.good)
        needs_id = self._find_unidentified(columns, count)
        headers: HeaderColumns = {}
        if has_details:
            events = objects or [None] * count
            shapes = self._list_shapes(events, [False] * count if lacks_time is None else lacks_time.tolist())
            for row, shape in enumerate(shapes):
                if shape.problem:
                    invalid.mark_row(row, shape.problem)
            needs_id |= [not shape.has_own_identity for shape in shapes]
            headers[UNSTATED_HEADER] = [shape.unstated for shape in shapes]
            if needs_id.any() and not self._is_changing:  # there, a point with the same series and time is an update
                pairs = zip(events, needs_id.tolist(), strict=True)
                retry_ids = headers[RETRY_ID_HEADER] = [
                    _find_own_id(event) if needs else None for event, needs in pairs
                ]
                needs_id &= [retry_id is None for retry_id in retry_ids]
        numbers = np.where(needs_id, np.arange(count), NO_NUMBER) if needs_id.any() else None
        return RecordNotes({name: values for name, values in headers.items() if any(values)}, numbers)

    def _find_unidentified(self, columns: Mapping[str, Column], count: int) -> Mask:
        if not self._may_lack_identity:
            return np.zeros(count, np.bool_)
        if self._identity is None:
            return np.ones(count, np.bool_)
        has_no_choice = np.all([is_null(columns[name]) for name in self._identity.choices], axis=0)
        lacks_identity: Mask = np.any(
            [has_no_choice, *(is_null(columns[name]) for name in self._identity.scope)], axis=0
        )
        return lacks_identity

    def _list_shapes(self, events: Sequence[Any], lacks_time: Sequence[bool]) -> list[_Shape]:
        shapes = []
        for event, is_timeless in zip(events, lacks_time, strict=True):
            supplied = (self._time_field,) if is_timeless else ()
            if type(event) is DeviceEvent:
                shapes.append(self._describe(tuple(event) if event.is_part else None, supplied + event.supplied))
            else:
                shapes.append(self._describe(None, supplied))
        return shapes

    def _describe_shape(self, part_names: tuple[str, ...] | None, supplied: tuple[str, ...]) -> _Shape:
        """``part_names`` are the columns of a part of a row, or else None. The gateway has filled the ``supplied`` ones."""
        table = self._table
        absent = set[str]() if table is None or part_names is None else table.types.keys() - set(part_names)
        if table is not None and self._is_changing:
            return _Shape(_join_names(absent), True, _find_divided_check(table, absent))
        return _Shape(_join_names(absent.union(supplied)), self._identity_names.isdisjoint(supplied), None)


def _find_own_id(event: Any) -> bytes | None:
    return hash_origin(*event.origin) if type(event) is DeviceEvent and event.origin else None


def _join_names(names: Collection[str]) -> bytes | None:
    return ",".join(sorted(names)).encode() or None


def _find_divided_check(table: TableRules, absent: set[str]) -> str | None:
    """Return a reason if a partial row has only some columns of a ``CHECK``, or else None.

    The stored values of the absent columns are unknown here, and the row with them might fail the check.
    """
    for check in table.checks:
        names = set(check.columns).difference(table.primary_key)
        if names & absent and names - absent:
            return f"{min(names & absent)}: missing, but {check} needs it together with {min(names - absent)}"
    return None
