"""The keys whose alerts wait for a correction. This is part of a rule's state, and a function of the log.

An answer is computed while the worker goes on. So the rows and alerts of a pending key are recorded: the worker evaluates the
rows that are newer than the answer again, and compares the result with what it has published meanwhile.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluvial.base.formats.columnar.record_arrays import as_records, as_words
from fluvial.base.formats.columnar.records import I64
from fluvial.pipelines.engine.layout import NO_TIME, fields
from fluvial.pipelines.operators.alerts.corrections.messages import Answer
from fluvial.pipelines.operators.alerts.kernels import FinalRows, Rule, RuleState
from fluvial.pipelines.operators.alerts.state import ALERT_ROW, AlertRows, evaluate_rows, state_of_key

_KEY = fields("slot hash since requested_at recorded_from")
_ROW = np.dtype([(name, "<f8" if name == "value" else "<i8") for name in FinalRows._fields], align=True)
# What receivers know of an alert.
_CONTENT = ["end", "is_firing", "resolved_at", "value", "score", "bound", "resolved_value", "peak"]


@dataclass(slots=True)
class PendingKey:
    """A key whose rows were corrected.

    Attributes:
        hash: its name in messages.
        since: the least start of a corrected window, epoch ms.
        requested_at: the offset of the newest request.
        recorded_from: the offset of the first request, or of the last answer that was applied.
        rows: the final rows since then, as tuples in the order of `FinalRows`.
        alerts: the alerts that these rows have caused, as tuples in the order of `ALERT_ROW`.
        answered_from: the ``recorded_from`` for which this process has published an answer. It is not part of the state.
    """

    hash: int
    since: int
    requested_at: int
    recorded_from: int
    rows: list[tuple[Any, ...]] = field(default_factory=list)
    alerts: list[tuple[Any, ...]] = field(default_factory=list)
    answered_from: int = -1

    @property
    def needs_answer(self) -> bool:
        """Whether no usable answer is on its way through the log."""
        return self.answered_from != self.recorded_from


class PendingCorrections:
    """The pending keys of one rule in one partition, by their slots in the rule's state."""

    def __init__(self, rule: Rule, generation: int) -> None:
        self._rule = rule
        self._generation = generation
        self.keys: dict[int, PendingKey] = {}
        self._slots_by_hash: dict[int, int] = {}

    def request(self, slot: int, key_hash: int, since: int, offset: int) -> None:
        """Note that the rows of a key have changed from the window at ``since`` on."""
        key = self.keys.setdefault(slot, PendingKey(key_hash, since, offset, offset))
        key.since = min(key.since, since)
        key.requested_at = offset
        self._slots_by_hash[key_hash] = slot

    def record(self, rows: FinalRows, alerts: AlertRows) -> None:
        """Record the evaluated rows, and their alerts, that belong to pending keys."""
        if not self.keys:
            return
        for row in zip(*(column.tolist() for column in rows), strict=True):
            if row[0] in self.keys:
                self.keys[row[0]].rows.append(row)
        for slot, alert in zip(alerts["slot"].tolist(), alerts.tolist(), strict=True):
            if slot in self.keys:
                self.keys[slot].alerts.append(alert)

    def apply(self, answer: Answer, offset: int, state: RuleState) -> AlertRows:
        """Correct the state of a key by an answer at ``offset``; return the alerts that change (R82).

        The answer is ignored if it was computed before the previous one was applied: it may be that of a worker that has lost
        the partition, and its stored alerts are outdated.
        """
        slot = self._slots_by_hash.get(answer.key)
        if slot is None or not self.keys[slot].recorded_from < answer.basis <= offset:
            return np.zeros(0, ALERT_ROW)
        key = self.keys[slot]
        if not _load_state(state_of_key(self._rule, state, slot), answer.state):
            return np.zeros(0, ALERT_ROW)
        rows = np.array(key.rows, _ROW)
        published = np.array(key.alerts, ALERT_ROW)
        rows = rows[rows["offset"] >= answer.basis]
        published = published[published["offset"] >= answer.basis]
        newer_rows = FinalRows(*(np.ascontiguousarray(rows[name]) for name in FinalRows._fields))
        expected = evaluate_rows(self._rule, state, newer_rows, self._generation)
        changes = differences([*answer.expected, *expected], [*answer.stored, *published], self._generation)
        changes["slot"] = slot
        changes["offset"] = offset
        if answer.is_complete and key.requested_at < answer.basis:
            del self.keys[slot], self._slots_by_hash[answer.key]
        else:
            key.recorded_from = offset
            key.rows = []
            key.alerts = []
        return changes

    def keep_slots(self, slots: I64) -> None:
        """Renumber these ascending slots from 0. They include those of all pending keys."""
        self.keys = {int(np.searchsorted(slots, slot)): key for slot, key in self.keys.items()}
        self._slots_by_hash = {key.hash: slot for slot, key in self.keys.items()}
        for slot, key in self.keys.items():
            key.rows = [(slot, *row[1:]) for row in key.rows]
            key.alerts = [(slot, *alert[1:]) for alert in key.alerts]

    def state(self) -> dict[str, NDArray[Any]]:
        """Return a copy of the state; nothing if no key is pending."""
        if not self.keys:
            return {}
        keys = [(slot, k.hash, k.since, k.requested_at, k.recorded_from) for slot, k in self.keys.items()]
        return {
            "pending_keys": as_words(np.array(keys, _KEY)),
            "pending_rows": as_words(np.array([row for k in self.keys.values() for row in k.rows], _ROW)),
            "pending_alerts": as_words(np.array([alert for k in self.keys.values() for alert in k.alerts], ALERT_ROW)),
        }

    def restore(self, state: Mapping[str, NDArray[Any]]) -> None:
        """Restore a state that `state` returned."""
        self.keys = {}
        self._slots_by_hash = {}
        if "pending_keys" not in state:
            return
        self.keys = {slot: PendingKey(*values) for slot, *values in state["pending_keys"].tolist()}
        self._slots_by_hash = {key.hash: slot for slot, key in self.keys.items()}
        rows = as_records(state["pending_rows"], _ROW)
        self.record(
            FinalRows(*(rows[name] for name in FinalRows._fields)), as_records(state["pending_alerts"], ALERT_ROW)
        )


def differences(expected: Iterable[np.void], published: Iterable[np.void], generation: int) -> AlertRows:
    """Return the alerts of one key that must be published: first those to withdraw, then the others, each by their start.

    Both arguments have records of `ALERT_ROW`, of which the last with each start counts. An alert of an older generation is
    published again, because nothing else shows that it still follows from the rows.
    """
    targets = {int(alert["start"]): alert for alert in expected}
    current = {int(alert["start"]): alert for alert in published}
    changes = []
    for start in sorted(targets.keys() | current.keys(), key=lambda start: (start in targets, start)):
        target = targets.get(start)
        existing = current.get(start)
        if existing is None or existing["is_withdrawn"]:
            if target is None:
                continue
        elif target is not None and existing["generation"] >= generation and _has_same_content(target, existing):
            continue
        change = np.array(existing if target is None else target, ALERT_ROW)
        change["is_withdrawn"] = target is None
        # `fluvial alerts check --correct` used to write alerts in the generation of a replay.
        change["generation"] = generation if existing is None else max(generation, existing["generation"])
        changes.append(change)
    return np.array(changes, ALERT_ROW)


def state_bytes(state: RuleState) -> bytes:
    """Return the state of one key for an `Answer`."""
    return b"".join(part.tobytes() for part in state)


def _load_state(key_state: RuleState, data: bytes) -> bool:
    """Overwrite the state of one key; return false if the data are not of this rule."""
    if len(data) != sum(part.nbytes for part in key_state):
        return False
    position = 0
    for part in key_state:
        part[:] = np.frombuffer(data[position : position + part.nbytes], part.dtype)
        position += part.nbytes
    # The offset and the place of the last change only have a meaning in the evaluation that has set them.
    key_state.alerts["fired"] = NO_TIME
    key_state.alerts["change"] = 0
    return True


def _has_same_content(left: np.void, right: np.void) -> bool:
    return all(left[name] == right[name] or (np.isnan(left[name]) and np.isnan(right[name])) for name in _CONTENT)
