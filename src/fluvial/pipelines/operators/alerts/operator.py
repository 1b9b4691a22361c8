"""Alert rules of one pipeline in one partition: a deterministic fold over final rows, and over the events of silent keys."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Any, Protocol, Self

import numpy as np
from numpy.typing import NDArray

from fluvial.base.formats.columnar.columns import repeat_text, spans_from_strings, values_of
from fluvial.base.formats.columnar.record_arrays import Table, as_records, as_words
from fluvial.base.formats.columnar.records import EARLIEST_MS, F64, I64, Column, Doubles, Longs, Mask, Spans, is_null
from fluvial.base.formats.parsing.timestamps import datetime_from_ms
from fluvial.errors import CheckpointError
from fluvial.pipelines.declare.alert_rules import AlertRule, Silence
from fluvial.pipelines.engine.layout import BY_PARTITION, NO_TIME, REKEYED, Records
from fluvial.pipelines.engine.open_windows import renumber
from fluvial.pipelines.engine.windows import Aggregated, Aggregation
from fluvial.pipelines.operators.alerts.corrections.evaluation import CorrectionJob, KeyToCorrect
from fluvial.pipelines.operators.alerts.corrections.messages import (
    Answer,
    Message,
    Request,
    key_hashes,
    messages_in,
)
from fluvial.pipelines.operators.alerts.corrections.pending import PendingCorrections, PendingKey
from fluvial.pipelines.operators.alerts.kernels import (
    ALERT,
    ALERT_VALUES,
    CELL,
    CELL_VALUES,
    CHANGE,
    LISTENED,
    LISTENER,
    FinalRows,
    RuleState,
    find_silent,
)
from fluvial.pipelines.operators.alerts.state import (
    ALERT_ROW,
    AlertRows,
    affects_later_rows,
    alert_rows,
    cells_per_key,
    evaluate_rows,
    initial_state,
    rule_configuration,
    series_key,
    take_keys,
)
from fluvial.pipelines.operators.gate import OutputGate
from fluvial.pipelines.operators.windows.operator import WindowOperator
from fluvial.pipelines.plan.fingerprints import rule_fingerprint
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.plan.steps import AlertStep
from fluvial.stream_apps.checkpoints.snapshots import SnapshotBuffer, State
from fluvial.stream_apps.declare.alerts import WITHDRAWN
from fluvial.stream_apps.worker.operators.protocol import Arrays, Flow, Follower, OperatorContext

Columns = Mapping[str, Column]


class KeyTable(Protocol):
    """The keys of a pipeline in a partition, as numbered by `Aggregation`."""

    @property
    def key_count(self) -> int: ...
    def key_columns(self, ids: I64) -> list[Spans]: ...
    def closed_for(self, ids: I64) -> I64: ...


class PartitionClock(Protocol):
    """The time of the partition, and the times that upstream partitions have announced."""

    @property
    def upstream_times(self) -> I64: ...
    @property
    def partition_time(self) -> int: ...


@dataclass(frozen=True, slots=True)
class Origin:
    """The source columns of alert rows."""

    partition: int
    generation: int


class _MatchingKeys:
    """The keys that match a rule's `where`, numbered in order of appearance. Derived from the keys, so not checkpointed."""

    def __init__(self, rule: AlertRule, key: tuple[str, ...]) -> None:
        self._patterns = [(key.index(field), pattern) for field, pattern in rule.where]
        self._slots = np.empty(0, np.int64)
        self.ids = np.empty(0, np.int64)
        self._hashes = np.empty(0, np.int64)

    def slots(self, keys: KeyTable) -> I64:
        """Return the number of each key, int64[keys]; −1 if it does not match."""
        known = len(self._slots)
        count = keys.key_count
        if count > known:
            new = np.arange(known, count)
            chosen = np.ones(len(new), np.bool_)
            columns = keys.key_columns(new)
            for field, pattern in self._patterns:
                texts = (columns[field].bytes_at(i) or b"" for i in range(len(new)))
                chosen &= np.fromiter(
                    (fnmatchcase(t.decode(errors="replace"), pattern) for t in texts), np.bool_, len(new)
                )
            slots = np.where(chosen, len(self.ids) + np.cumsum(chosen) - 1, -1)
            self._slots = np.concatenate([self._slots, slots])
            self.ids = np.concatenate([self.ids, new[chosen]])
        return self._slots

    def hashes(self, keys: KeyTable) -> I64:
        """Return the hash of each matching key, in the order of their numbers."""
        self.slots(keys)
        if len(new := self.ids[len(self._hashes) :]):
            self._hashes = np.concatenate([self._hashes, key_hashes(keys.key_columns(new))])
        return self._hashes

    def keep(self, ids: I64, keys: KeyTable) -> I64:
        """Renumber the keys with these ascending ids from 0. Return the former numbers of those that match."""
        former_slots = self.slots(keys)[ids]
        matches = former_slots >= 0
        self._slots = np.where(matches, np.cumsum(matches) - 1, -1)
        self.ids = np.flatnonzero(matches)
        self._hashes = np.empty(0, np.int64)
        matching_slots: I64 = former_slots[matches]
        return matching_slots


class RowRule:
    """A rule on a column of final rows, with its state per key."""

    def __init__(self, rule: AlertRule, pipeline: PlannedPipeline, origin: Origin) -> None:
        self.rule = rule
        self._chosen = _MatchingKeys(rule, pipeline.key)
        self._origin = origin
        self._config = rule_configuration(rule)
        self._cells = cells_per_key(self._config)
        self._since = NO_TIME if rule.since_ms is None else rule.since_ms
        self._used = 0
        self._known = initial_state(self._config, 0)
        self.pending = PendingCorrections(self._config, origin.generation)

    def process(
        self, rows: Columns, key: I64, keys: KeyTable, messages: Sequence[tuple[int, Message]] = ()
    ) -> Columns | None:
        """Evaluate the final rows among a pipeline's result rows (``key``: their key ids); return alert rows.

        ``messages`` are those about corrections in the same batch, with their offsets.
        """
        final, start, offset = (values_of(rows, f) for f in ("final", "window_start", "source_offset"))
        slots = self._chosen.slots(keys)
        at = np.flatnonzero((final != 0) & (start >= self._since) & ~is_null(rows[self.rule.column]))
        at = at[slots[key[at]] >= 0]
        if not len(at) and not messages:
            return None
        # An order that depends on the log only, not on batch boundaries; the windows of each key are in sequence.
        at = at[np.lexsort((start[at], key[at], offset[at]))]
        self._make_room(len(self._chosen.ids))
        end = values_of(rows, "window_end")
        value = _doubles(rows[self.rule.column])
        chosen = FinalRows(slots[key[at]], start[at], end[at], offset[at], value[at])
        parts = []
        first = 0
        for message_offset, message in messages:
            after = int(np.searchsorted(chosen.offset, message_offset, side="right"))
            parts += [self._evaluate(chosen, slice(first, after)), self._apply(message, message_offset, keys)]
            first = after
        alerts = self._evaluate(chosen, slice(first, None))
        alerts = np.concatenate([*parts, alerts]) if parts else alerts
        return _rows(self.rule, self._origin, keys, self._chosen.ids, alerts) if len(alerts) else None

    def watches(self, key_ids: I64, keys: KeyTable) -> Mask:
        """Return which keys match the rule's ``where``."""
        return self._chosen.slots(keys)[key_ids] >= 0

    def key_ids(self, slots: Sequence[int], keys: KeyTable) -> I64:
        """Return the ids of the keys with some numbers in the rule's state."""
        self._chosen.slots(keys)  # after a restore, the keys are not numbered yet
        return self._chosen.ids[list(slots)]

    def needed_keys(self, earliest_start: int, keys: KeyTable) -> I64:
        """See `KeyHolder`."""
        slots = np.flatnonzero(affects_later_rows(self._config, self._known, earliest_start))
        return self.key_ids([*slots.tolist(), *self.pending.keys], keys)

    def keep_keys(self, ids: I64, keys: KeyTable) -> None:
        """See `KeyHolder`."""
        slots = self._chosen.keep(ids, keys)
        slots = slots[slots < self._used]
        self._known = take_keys(self._config, self._known, slots)
        self._used = len(slots)
        self.pending.keep_slots(slots)

    def _evaluate(self, rows: FinalRows, part: slice) -> AlertRows:
        rows = FinalRows(*(column[part] for column in rows))
        alerts = evaluate_rows(self._config, self._known, rows, self._origin.generation)
        self.pending.record(rows, alerts)
        return alerts

    def _apply(self, message: Message, offset: int, keys: KeyTable) -> AlertRows:
        """Apply a message if it is for this rule and generation; return the alerts that change."""
        if message.generation == self._origin.generation:
            if isinstance(message, Answer) and message.rule == self.rule.name:
                return self.pending.apply(message, offset, self._known)
            if isinstance(message, Request) and message.pipeline == self.rule.pipeline:
                hashes = self._chosen.hashes(keys)
                since = dict(zip(message.keys.tolist(), message.since.tolist(), strict=True))
                for slot in np.flatnonzero(np.isin(hashes, message.keys)).tolist():
                    key_hash = int(hashes[slot])
                    self.pending.request(slot, key_hash, max(since[key_hash], self._since, EARLIEST_MS), offset)
        return np.zeros(0, ALERT_ROW)

    def can_begin(self, keys: KeyTable, clock: PartitionClock) -> bool:
        """Return whether the rule can start at this point of the log: no window that it counts has closed yet."""
        # The next id stands for the forgotten keys.
        closed = keys.closed_for(np.arange(keys.key_count + 1))
        return self._since > NO_TIME and (not keys.key_count or int(closed.max()) <= self._since)

    def begin(self, clock: PartitionClock) -> None:
        """Start within the log. Only valid if `can_begin`."""

    def state(self, buffer: SnapshotBuffer) -> State:
        """Return a copy of the state."""
        keys = self._used
        cells = self._used * self._cells
        known = self._known
        alerts = buffer.copy(as_words(known.alerts[:keys]))
        as_records(alerts, ALERT)["change"] = 0
        return {
            "ai": alerts, "af": buffer.copy(as_words(known.values[:keys])),
            "hi": buffer.copy(as_words(known.cells[:cells])), "hf": buffer.copy(as_words(known.cell_values[:cells])),
            **self.pending.state(),
        }  # fmt: skip

    def restore(self, state: Mapping[str, NDArray[Any]]) -> None:
        """Restore a state that `state` returned."""
        kinds = {"ai": ALERT, "af": ALERT_VALUES, "hi": CELL, "hf": CELL_VALUES}
        self._known = RuleState(*(as_records(state[name].copy(), kind) for name, kind in kinds.items()))
        self._used = len(self._known.alerts)
        self.pending.restore(state)

    def _make_room(self, keys: int) -> None:
        have = len(self._known.alerts)
        self._used = max(keys, self._used)
        if keys > have:
            more = max(keys, 2 * have) - have
            new = initial_state(self._config, more)
            self._known = RuleState(*(np.concatenate(pair) for pair in zip(self._known, new, strict=True)))


class SilenceRule:
    """A silence rule: when each key last sent an event (in partition time), and which keys are silent."""

    def __init__(self, rule: AlertRule, pipeline: PlannedPipeline, origin: Origin, upstream_partitions: int) -> None:
        assert isinstance(rule.condition, Silence)
        self.rule = rule
        self._after = rule.condition.after_ms
        self._chosen = _MatchingKeys(rule, pipeline.key)
        self._origin = origin
        self._mode = REKEYED if pipeline.time == "partition" and upstream_partitions else BY_PARTITION
        self._since = NO_TIME if rule.since_ms is None else rule.since_ms
        self._listener = as_records(np.array([[NO_TIME, -1, -1]]), LISTENER)
        self._upstream_times = np.full(max(upstream_partitions, 1), NO_TIME, np.int64)
        self._used = 0
        self._keys = _not_seen(0)

    def process(self, records: Records, keys: KeyTable) -> Columns | None:
        """Evaluate the records of a batch; return alert rows."""
        slots = self._chosen.slots(keys)
        count = len(self._chosen.ids)
        n = len(records.key)
        self._used = max(count, self._used)
        if count > len(self._keys):
            self._keys = np.concatenate([self._keys, _not_seen(max(count, 2 * len(self._keys)) - len(self._keys))])
        slot = np.where(records.key >= 0, slots[records.key], -1) if len(slots) else np.full(n, -1, np.int64)
        changes = np.empty(count + 2 * n, CHANGE)
        m = find_silent(
            records,
            slot,
            self._mode,
            self._after,
            self._since,
            self._listener,
            self._upstream_times,
            self._keys,
            changes,
        )
        if not m:
            return None
        changes = changes[:m].copy()
        for name in ("value", "score", "bound"):
            changes[name] = self._after / 1000
        for name in ("resolved_value", "peak"):
            changes[name] = (changes["resolved_at"] - changes["start"]) / 1000
        return _rows(self.rule, self._origin, keys, self._chosen.ids, alert_rows(changes, self._origin.generation))

    def needed_keys(self, earliest_start: int, keys: KeyTable) -> I64:
        """Return the ids of all keys that it has seen: each will raise an alert, or has one that its next event resolves."""
        self._chosen.slots(keys)
        return self._chosen.ids[np.flatnonzero(self._keys["seen"] != NO_TIME)]

    def keep_keys(self, ids: I64, keys: KeyTable) -> None:
        """See `KeyHolder`."""
        slots = self._chosen.keep(ids, keys)
        slots = slots[slots < self._used]
        self._keys = self._keys[slots]
        self._used = len(slots)
        for links in (self._keys["previous"], self._keys["next"], self._listener["oldest"], self._listener["newest"]):
            renumber(links, slots)

    def can_begin(self, keys: KeyTable, clock: PartitionClock) -> bool:
        """Return whether the rule can start at this point of the log: its `since` has not been reached yet."""
        return clock.partition_time < self._since

    def begin(self, clock: PartitionClock) -> None:
        """Start within the log. Only valid if `can_begin`."""
        self._listener["time"] = clock.partition_time
        self._upstream_times = clock.upstream_times.copy()

    def state(self, buffer: SnapshotBuffer) -> State:
        """Return a copy of the state."""
        return {
            "st": as_words(self._listener)[0].copy(), "ups": self._upstream_times.copy(),
            "si": buffer.copy(as_words(self._keys[: self._used])),
        }  # fmt: skip

    def restore(self, state: Mapping[str, NDArray[Any]]) -> None:
        """Restore a state that `state` returned."""
        self._listener = as_records(state["st"][None].copy(), LISTENER)
        self._upstream_times = state["ups"].copy()
        self._keys = as_records(state["si"].copy(), LISTENED)
        self._used = len(self._keys)


def new_rule(
    rule: AlertRule, pipeline: PlannedPipeline, origin: Origin, upstream_partitions: int
) -> RowRule | SilenceRule:
    """Return the evaluator of a rule in its initial state."""
    if isinstance(rule.condition, Silence):
        return SilenceRule(rule, pipeline, origin, upstream_partitions)
    return RowRule(rule, pipeline, origin)


def _rows(rule: AlertRule, origin: Origin, keys: KeyTable, ids: I64, changes: AlertRows) -> Columns:
    n = len(changes)
    every = np.ones(n, np.bool_)
    firing = changes["is_firing"] == 1
    states = np.where(changes["is_withdrawn"] == 1, WITHDRAWN, np.where(firing, "firing", "resolved"))
    parts = keys.key_columns(ids[changes["slot"]])
    names = [series_key([(p.bytes_at(i) or b"").decode(errors="replace") for p in parts]) for i in range(n)]

    def longs(name: str) -> Longs:
        return Longs(np.ascontiguousarray(changes[name]), every)

    def numbers(name: str) -> Doubles:
        return Doubles(np.ascontiguousarray(changes[name]), every)

    def same(number: int) -> Longs:
        return Longs(np.full(n, number, np.int64), every)

    return {
        "rule": repeat_text(rule.name, n),
        "key": spans_from_strings(names),
        "window_start": longs("start"),
        "window_end": longs("end"),
        "state": spans_from_strings(states.tolist()),
        "severity": repeat_text(rule.severity, n),
        "pipeline": repeat_text(rule.pipeline, n),
        "measure": repeat_text(rule.column, n),
        "value": numbers("value"),
        "score": numbers("score"),
        "bound": numbers("bound"),
        "resolved_at": Longs(np.where(firing, 0, changes["resolved_at"]), ~firing),
        "resolved_value": Doubles(np.where(firing, 0.0, changes["resolved_value"]), ~firing),
        "peak": numbers("peak"),
        "generation": longs("generation"),
        "source_partition": same(origin.partition),
        "source_offset": longs("offset"),
    }


def _not_seen(keys: int) -> Table:
    return as_records(np.tile(np.array([NO_TIME, -1, -1, 0]), (keys, 1)), LISTENED)


def _doubles(column: Column) -> F64:
    assert isinstance(column, Doubles | Longs)
    return column.values.astype(np.float64, copy=False)


class AlertOperator(Follower):
    """Evaluates one alert rule over the output of a pipeline's windows."""

    @classmethod
    def from_step(cls, step: AlertStep, context: OperatorContext) -> Self:
        assert isinstance(context.head, WindowOperator)
        operator = cls(step.rule, context.head.aggregation, context.head.gate, context.upstream_partitions)
        context.head.forgetting.holders.append(operator)
        return operator

    def __init__(self, rule: AlertRule, aggregation: Aggregation, gate: OutputGate, upstream_partitions: int) -> None:
        self._gate = gate
        self.name = f"alert:{rule.name}"
        self.pipeline = rule.pipeline
        self.fingerprint = rule_fingerprint(rule)
        self._aggregation = aggregation
        origin = Origin(aggregation.partition, aggregation.generation)
        self._evaluator = new_rule(rule, aggregation.pipeline, origin, upstream_partitions)

    def count_open_requests(self) -> int:
        return len(self.pending_keys)

    def process(self, flow: Flow) -> None:
        """Evaluate the rows or the records of a batch, and publish the changes of alerts."""
        aggregated = flow.aggregated
        assert isinstance(aggregated, Aggregated)
        if isinstance(self._evaluator, RowRule):
            messages = messages_in(flow.records, flow.batch)
            alerts = self._evaluator.process(aggregated.columns, aggregated.keys, self._aggregation, messages)
        else:
            alerts = self._evaluator.process(aggregated.inputs, self._aggregation)
        if alerts is not None and (admitted := self._gate.admit(alerts)):
            flow.output.alerts.append(admitted)

    def watches(self, key_ids: I64) -> Mask:
        """Return for which keys the rule reads the rows."""
        if isinstance(self._evaluator, RowRule):
            return self._evaluator.watches(key_ids, self._aggregation)
        return np.zeros(len(key_ids), np.bool_)

    def needed_keys(self, earliest_start: int) -> I64:
        """See `KeyHolder`."""
        return self._evaluator.needed_keys(earliest_start, self._aggregation)

    def keep_keys(self, ids: I64) -> None:
        """See `KeyHolder`."""
        self._evaluator.keep_keys(ids, self._aggregation)

    @property
    def pending_keys(self) -> Mapping[int, PendingKey]:
        """The keys whose alerts wait for a correction, by their numbers in the rule's state."""
        return self._evaluator.pending.keys if isinstance(self._evaluator, RowRule) else {}

    def correction_job(self, slots: Sequence[int], basis: int) -> CorrectionJob:
        """Return the job for some of the `pending_keys`. ``basis`` is the offset after the processed records."""
        evaluator = self._evaluator
        aggregation = self._aggregation
        assert isinstance(evaluator, RowRule)
        ids = evaluator.key_ids(slots, aggregation)
        columns = [column.tolist() for column in aggregation.key_columns(ids)][: len(aggregation.pipeline.key)]
        keys = []
        for row, (slot, closed_through) in enumerate(zip(slots, aggregation.closed_for(ids).tolist(), strict=True)):
            key_fields = tuple((column[row] or b"").decode(errors="replace") for column in columns)
            pending = self.pending_keys[slot]
            keys.append(KeyToCorrect(key_fields, pending.hash, pending.since, closed_through))
        return CorrectionJob(evaluator.rule, aggregation.pipeline, aggregation.generation, basis, tuple(keys))

    def state(self, buffer: SnapshotBuffer) -> State:
        """Return a copy of the state."""
        return self._evaluator.state(buffer)

    def restore(self, arrays: Arrays) -> None:
        """Restore a state that `state` returned."""
        self._evaluator.restore(arrays)

    def start_after(self, windows_state: Arrays) -> bool:
        """Start a new rule.

        Raises:
            CheckpointError: it would need earlier rows. Catching up would notify receivers of all past alerts.
        """
        aggregation = self._aggregation
        if not self._evaluator.can_begin(aggregation, aggregation.windows):
            reached = datetime_from_ms(max(aggregation.windows.partition_time, 0))
            raise CheckpointError(
                f"alert rule {self._evaluator.rule.name!r} is new, and partition {aggregation.partition} of "
                f"{aggregation.pipeline.source} has already reached {reached:%Y-%m-%d %H:%M}: the rule needs all rows since "
                "its `since`",
                hint="set its `since` to a time that is still ahead when the workers start, or run `fluvial apply`",
            )
        self._evaluator.begin(aggregation.windows)
        return True
