"""The alerts of a view in one partition: compares its rows with the alerts that are active.

Here, an "identity" is the key and the time of an alert. Its alert fires when the view gets a row with that identity, and resolves
when the last such row is gone. A "predecessor" is the version of the view before a rebuild.

The comparison happens at the end of each epoch, so all workers publish the same alerts and versions. It begins after an
`AlertMark`, because a rebuilt view first has to get the alerts of its predecessor. Any number of epochs can end before a
slow worker reads that mark. Their rows are deferred: they fire afterwards, and resolve at once if they are gone by then.
"""

import json
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.columns import doubles, longs, repeat_text, spans_from_strings
from fluvial.base.formats.columnar.records import I64, Column
from fluvial.base.formats.durations import HOUR_MS
from fluvial.base.formats.row_versions import MAX_OFFSET
from fluvial.base.transport.deployment import DeploymentRecord, Rebuild
from fluvial.stream_apps.checkpoints.chunked_dict import ChunkedDict, join_blocks
from fluvial.stream_apps.checkpoints.snapshots import State, blocks_of
from fluvial.stream_apps.declare.alerts import ALERT_ROW, FIRING, SUPPRESSED
from fluvial.stream_apps.plan.views.nodes import SIGN
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.messages.marks import AlertMark
from fluvial.stream_apps.views.runtime.alert_rows import AlertRows, Identity
from fluvial.stream_apps.views.runtime.frozen_rows import drop_frozen
from fluvial.stream_apps.views.runtime.refreshes import Refresh
from fluvial.stream_apps.worker.operators.protocol import Arrays

# An alert with an older time is suppressed if a newer one of its key fires together with it.
RECENT_MS = HOUR_MS
# The years 1 to 9999, which all readers of alerts can show.
_VALID_TIMES_MS = range(-62_135_596_800_000, 253_402_300_800_000)
# About what an entry takes in a checkpoint.
_ENTRY_BYTES = 100


class IdentityRows(NamedTuple):
    """How many rows have one identity, and the values of the one that was added last."""

    number: int = 0
    value: float = math.nan
    bound: float = math.nan


class Alert(NamedTuple):
    """The fields that differ between the alerts of a view. Times are epoch ms."""

    key: str
    window_start: int
    state: str
    measure: str
    value: float
    bound: float
    resolved_at: int | None = None


class ViewAlerts:
    """Fires and resolves the alerts of a view in one partition. Its state follows from the log.

    Attributes:
        pending: the identities that have rows but no alert, or the reverse. Each has the least offset that can have caused
            this, and these ascend.
        has_begun: whether rows and alerts are compared.
    """

    def __init__(self, view: PlannedView, generation: int, partition: int, rebuild: Rebuild | None) -> None:
        assert view.declared.alert is not None
        self._view = view
        self._declared = view.declared.alert
        self._origin = {"generation": generation, "source_partition": partition}
        self._rows = ChunkedDict[Identity, IdentityRows]()
        self._active = ChunkedDict[Identity, Alert]()
        self._deferred: dict[Identity, IdentityRows] = {}
        self._reported = AlertRows(view)
        # A rebuilt view repeats epochs whose alerts its predecessor has sent, so it defers rows only after a mark.
        self._has_predecessor = rebuild is not None and bool(rebuild.earlier_digests)
        self._has_replaced_predecessor = False
        self._observed_before = 0
        self._updated_at = -1
        self.pending: dict[Identity, int] = {}
        self.has_begun = False

    def follow(
        self, refresh: Refresh, mark: AlertMark | None, deployment: DeploymentRecord, *, is_consistent: bool
    ) -> Iterator[Mapping[str, Column]]:
        """Take the changes and any mark of a refresh, and yield the alerts that fire or resolve.

        ``is_consistent`` says whether the view's published rows are now the result of its query.
        """
        if refresh.changes is not None:
            self.observe(drop_frozen(self._view, refresh.changes, deployment), refresh.offset)
        if refresh.finished_before is not None:
            yield from self._update_or_defer(MAX_OFFSET, refresh)
        if mark is not None:
            self.apply_mark(mark)
            if mark.through is not None and is_consistent:
                yield from self._update_or_defer(mark.through, refresh)

    def _update_or_defer(self, through: int, refresh: Refresh) -> Iterator[Mapping[str, Column]]:
        if refresh.ends_purge:
            self.drop_vanished_rows()
        if not self.has_begun:
            self.defer_rows()
        elif columns := self.update(through, refresh.offset, refresh.time_ms):
            yield columns

    def observe(self, changes: pa.Table, offset: int) -> None:
        """Note the changes of the view's last node."""
        changed = []
        columns = (changes[name].to_pylist() for name in (SIGN, *self._view.alert_columns))
        for sign, key, time_ms, value, bound in zip(*columns, strict=True):
            identity = (key, None if time_ms is None else _as_valid_time(time_ms))
            rows = self._rows.pop(identity, IdentityRows())
            if number := rows.number + sign:
                self._rows[identity] = IdentityRows(number, value, bound) if sign > 0 else rows._replace(number=number)
            changed.append(identity)
        self._reported.observe(changes, changed)
        for identity in changed:
            self._update_pending(identity)
        self._observed_before = offset + 1

    def hand_over(self, heirs: Sequence["ViewAlerts"], choose_heirs: Callable[[Sequence[str]], I64]) -> None:
        """Divide the rows and alerts among ``heirs``, the partitions after a resize. ``choose_heirs`` gives each key's index."""
        identities = [
            identity for entries in (self._rows, self._active, self._deferred) for identity, _ in entries.items()
        ]
        numbers = choose_heirs([key for key, _ in identities]).tolist()
        for identity, number in zip(identities, numbers, strict=True):
            heir = heirs[number]
            if identity in self._rows:
                heir._rows[identity] = self._rows[identity]
            if identity in self._active:
                heir._active[identity] = self._active[identity]
            if identity in self._deferred:
                heir._deferred[identity] = self._deferred[identity]
            self._reported.hand_over(identity, heir._reported)
            heir._update_pending(identity)
        for heir in heirs:
            heir.has_begun |= self.has_begun
            heir._has_replaced_predecessor |= self._has_replaced_predecessor

    def forget_offsets(self) -> None:
        """Continue at the start of another log."""
        self._observed_before = 0
        self._updated_at = -1
        self.pending = dict.fromkeys(self.pending, 0)

    def forget_alerts(self) -> None:
        """Keep only the rows, like a rebuilt view that waits for the alerts of its predecessor."""
        self._active = ChunkedDict()
        self._deferred = {}
        self._reported.release_all()
        self._has_replaced_predecessor = False
        self.has_begun = False
        self.pending = {identity: 0 for identity, _ in self._rows.items()}

    def defer_rows(self) -> None:
        """Let the present rows fire when the alerts begin, even if they are gone by then."""
        if not self.has_begun and (self._has_replaced_predecessor or not self._has_predecessor):
            self._deferred |= {identity: rows for identity, rows in self._rows.items() if identity not in self._active}
            self._reported.defer(self._deferred)

    def drop_vanished_rows(self) -> None:
        """Forget the deferred rows that are gone. After an erasure, any of them may have an erased id."""
        self._reported.release_all()
        for identity in [identity for identity in self._deferred if identity not in self._rows]:
            del self._deferred[identity]
            self._update_pending(identity)

    def _update_pending(self, identity: Identity) -> None:
        needs_alert = identity in self._rows or identity in self._deferred
        if needs_alert == (identity in self._active):
            self.pending.pop(identity, None)
        else:
            self.pending.setdefault(identity, self._observed_before)

    def apply_mark(self, mark: AlertMark) -> None:
        """Take over the predecessor's active alerts that a mark carries, and begin to compare if the mark says so."""
        # A repeated `fluvial apply` may hand over alerts that are resolved by now.
        for fields in () if self.has_begun else mark.inherited:
            self._inherit(Alert(*fields))
        self.has_begun |= mark.through is not None
        if mark.through is None and not mark.inherited:
            self._has_replaced_predecessor = True
            self.defer_rows()

    def update(self, through: int, offset: int, time_ms: int) -> dict[str, Column] | None:
        """Fire and resolve the alerts that have been pending since the offset ``through`` or longer. Return any records.

        ``offset`` and ``time_ms`` are those of the record at which this happens.
        """
        if offset == self._updated_at:  # the resolution of a deferred row needs a higher version than its firing
            return None
        self._updated_at = offset
        due = [identity for identity, since in self.pending.items() if since <= through]
        due.sort(key=lambda identity: (identity[0], identity[1] or 0))
        if not due:
            return None
        alerts, rows = zip(*self._change_alerts(due, time_ms), strict=True)
        return self._as_columns(alerts, offset) | {ALERT_ROW: spans_from_strings(rows)}

    def _inherit(self, alert: Alert) -> None:
        identity: Identity = (alert.key, None)
        # If the view has lost its time column, one alert of each key continues, and the others resolve.
        if self._view.time or self._active.get(identity, alert).window_start != alert.window_start:
            identity = (alert.key, alert.window_start)
        self._active[identity] = alert
        self._end_deferral(identity)

    def _end_deferral(self, identity: Identity) -> None:
        self._deferred.pop(identity, None)
        self._reported.release(identity)
        self._update_pending(identity)

    def _change_alerts(self, due: list[Identity], now_ms: int) -> Iterator[tuple[Alert, str | None]]:
        """Yield each alert with its row. A resolution has none, because an erasure may be its cause."""
        newest = dict(identity for identity in due if identity not in self._active)
        # A row that is gone must not suppress one that still needs attention.
        newest_present = dict(identity for identity in due if identity in self._rows)
        for identity in due:
            del self.pending[identity]
            if alert := self._active.pop(identity, None):
                state = SUPPRESSED if alert.state == SUPPRESSED else "resolved"
                yield alert._replace(state=state, resolved_at=_as_valid_time(now_ms)), None
                continue
            key, time_ms = identity
            start_ms = _as_valid_time(now_ms) if time_ms is None else time_ms
            is_present = identity in self._rows
            is_newest = time_ms == (newest_present if is_present else newest)[key]
            state = FIRING if is_newest or start_ms >= now_ms - RECENT_MS else SUPPRESSED
            rows = self._rows[identity] if is_present else self._deferred[identity]
            value = rows.value if self._declared.value else rows.number
            self._active[identity] = Alert(key, start_ms, state, self._declared.value or "rows", value, rows.bound)
            row = self._reported.find(identity) if state == FIRING else None
            self._end_deferral(identity)
            yield self._active[identity], row

    def _as_columns(self, alerts: Sequence[Alert], offset: int) -> dict[str, Column]:
        count = len(alerts)
        texts = {
            "rule": self._view.declared.rule_name,
            "pipeline": self._view.name,
            "severity": self._declared.severity,
        }
        numbers = self._origin | {"source_offset": self._view.division.version_base + offset}
        starts = longs(np.array([alert.window_start for alert in alerts]))
        values = doubles(np.array([alert.value for alert in alerts], np.float64))
        is_resolved = np.array([alert.resolved_at is not None for alert in alerts])
        return {
            **{name: repeat_text(text, count) for name, text in texts.items()},
            **{name: longs(np.full(count, number)) for name, number in numbers.items()},
            "key": spans_from_strings([alert.key for alert in alerts]),
            "window_start": starts,
            "window_end": starts,
            "state": spans_from_strings([alert.state for alert in alerts]),
            "measure": spans_from_strings([alert.measure for alert in alerts]),
            "value": values,
            "score": values,
            "bound": doubles(np.array([alert.bound for alert in alerts])),
            "peak": doubles(np.full(count, math.nan)),
            "resolved_at": longs(np.array([alert.resolved_at or 0 for alert in alerts]), is_resolved),
            "resolved_value": doubles(np.zeros(count), np.zeros(count, np.bool_)),
        }

    def state_bytes(self) -> int:
        """Return about the size of `state`."""
        entries = len(self._rows) + len(self._active) + len(self.pending) + len(self._deferred)
        return _ENTRY_BYTES * entries + self._reported.state_bytes()

    def state(self) -> State:
        """Return the state, for a checkpoint: one JSON array, in which unchanged rows and alerts keep their blocks."""
        last_parts: list[object] = [[*self.pending.items()]]
        if self._deferred or (self._has_replaced_predecessor and not self.has_begun):
            # Only while it is needed: a sixth element needs a later format of checkpoints.
            last_parts.append(
                {"has_replaced_predecessor": self._has_replaced_predecessor, "rows": [*self._deferred.items()]}
            )
        head = f"[{json.dumps(self.has_begun)}, {self._observed_before}, [".encode()
        tail = f"], {', '.join(map(json.dumps, last_parts))}]".encode()
        texts = [head, *self._rows.encode_items(), b"], [", *self._active.encode_items(), tail]
        return {"alerts": join_blocks(texts), **self._reported.state()}

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        text = blocks_of(arrays["alerts"]).array.tobytes()
        self.has_begun, self._observed_before, rows, active, pending, *further = json.loads(text)
        if further:
            [deferred] = further
            self._has_replaced_predecessor = deferred["has_replaced_predecessor"]
            self._deferred = {tuple(identity): IdentityRows(*fields) for identity, fields in deferred["rows"]}
        self._rows = ChunkedDict((tuple(identity), IdentityRows(*fields)) for identity, fields in rows)
        self._active = ChunkedDict((tuple(identity), Alert(*fields)) for identity, fields in active)
        self.pending = {tuple(identity): offset for identity, offset in pending}
        self._reported.restore(arrays)


def _as_valid_time(time_ms: int) -> int:
    return time_ms if time_ms in _VALID_TIMES_MS else 0
