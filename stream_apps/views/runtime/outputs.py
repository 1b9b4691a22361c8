"""Turns the outcome of a refresh into what a worker publishes: rows, shuffled changes, dead letters and counts."""

from collections.abc import Sequence

import pyarrow as pa

from fluvial.diagnostics import metrics
from fluvial.stream_apps.operators.protocol import OperatorContext, StageOutput
from fluvial.stream_apps.usage import Usage
from fluvial.stream_apps.views.dataflow.dataflow import name_results
from fluvial.stream_apps.views.messages.result_records import ViewChanges
from fluvial.stream_apps.views.messages.shuffle import (
    Piece,
    Sending,
    ShuffledRecords,
    cut_pieces,
    list_barrier_pieces,
    list_purge_pieces,
    name_recipient,
)
from fluvial.stream_apps.views.plan.nodes import SIGN, Exchange
from fluvial.stream_apps.views.plan.planned import PlannedView
from fluvial.stream_apps.views.plan.step import ViewStep
from fluvial.stream_apps.views.runtime.frozen_rows import drop_frozen
from fluvial.stream_apps.views.runtime.view_runner import PartOutcome, PartRefresh
from fluvial.stream_apps.views.storage.changes import Failure
from fluvial.transport.dead_letters import EXPRESSION_ERROR, ROW_TOO_LARGE, DeadLetter, report_left_out_row

# The label values of changes in metrics, with their signs.
_CHANGE_SIGNS = {"added": 1, "removed": -1}


class ViewOutputs:
    """Those of one view in one partition. It has no state."""

    def __init__(self, step: ViewStep, context: OperatorContext, usage: Usage) -> None:
        self._usage = usage
        self._view = step.view
        self._declared_table = step.view.tables.get(step.place)
        self._place = step.place
        self._context = context

    def add(self, output: StageOutput, part: PlannedView, outcome: PartOutcome) -> None:
        """Add what one of its parts has made of a batch."""
        for refresh in outcome.refreshes.values():
            refreshed = refresh.step.refreshed
            if refreshed.last_changes is not None and part.name == self._view.name:
                self._add_rows(output, refreshed.last_changes, refresh.offset, refresh.time_ms)
            if not outcome.recipients:
                self._add_shuffled(output, part, refresh, outcome.recipients)
            output.failures.extend(self._as_dead_letter(part, one, refresh) for one in refreshed.failures)
        output.alerts.extend(outcome.alerts)
        # The views that share a part share its records too. So they can also share the part that reads these.
        outcome.recipients.append(name_recipient(self._view.name, self._context.generation))

    def list_counters(self) -> list[tuple[metrics.MetricSpec, tuple[str, ...]]]:
        """Return the counters that its output can increase, with their labels."""
        changes = [(metrics.VIEW_CHANGES, (self._view.name, change)) for change in _CHANGE_SIGNS]
        return [*changes, (metrics.VIEW_FAILURES, (self._view.name,))]

    def _add_rows(self, output: StageOutput, last_changes: pa.Table, offset: int, time_ms: int) -> None:
        context = self._context
        if not len(last_changes := drop_frozen(self._view, last_changes, context.deployment)):
            return
        signs = last_changes[SIGN].to_numpy()
        for change, sign in _CHANGE_SIGNS.items():
            output.counts.append((metrics.VIEW_CHANGES, (self._view.name, change), int((signs == sign).sum())))
        rows = name_results(self._view, last_changes)
        self._usage.changed_rows += len(rows)
        output.changes.append(
            ViewChanges(self._view, rows, context.generation, context.partition, offset, time_ms, self._usage)
        )

    def _add_shuffled(
        self, output: StageOutput, part: PlannedView, refresh: PartRefresh, recipients: Sequence[str]
    ) -> None:
        context = self._context
        step = refresh.step
        refreshed = step.refreshed
        origin = {"sender": context.partition, "sender_offset": refresh.offset, "event_time": refresh.time_ms}
        if not part.has_shared_shuffle:
            origin["generation"] = context.generation
        for number in sorted({*refreshed.exchanged, *refreshed.purged, *step.barriers}):
            partitions = context.partitions[self._view.shuffle_topic]
            pieces: list[Piece] = []
            if number in refreshed.exchanged:
                exchange = part.nodes[number]
                assert isinstance(exchange, Exchange)
                pieces += cut_pieces(exchange, refreshed.exchanged[number], partitions)
            if number in refreshed.purged:
                pieces += list_purge_pieces(partitions)
            if number in step.barriers:
                horizon_ms = refresh.horizons.get(self._place, 0)
                pieces += list_barrier_pieces(
                    step.barriers[number], partitions, horizon_ms, refresh.checksums.get(number, ())
                )
            sending = Sending(origin | {"node": number}, part.name, recipients, pieces)
            self._open_shuffled(output).sendings.append(sending)

    def _open_shuffled(self, output: StageOutput) -> ShuffledRecords:
        topic = self._view.shuffle_topic
        for records in output.plain:
            if isinstance(records, ShuffledRecords) and records.topic == topic:
                return records
        shuffled = ShuffledRecords(topic, self._view.has_shared_shuffle)
        output.plain.append(shuffled)
        return shuffled

    def _as_dead_letter(self, part: PlannedView, failure: Failure, refresh: PartRefresh) -> DeadLetter:
        describe = part.describe_column
        values = {describe(column): text for column, text in failure.values.items()}
        offset = refresh.offset if failure.offset is None or failure.offset < 0 else failure.offset
        record = (self._context.plan.topic, self._context.partition, offset, refresh.time_ms)
        error_type = ROW_TOO_LARGE if failure.is_oversized else EXPRESSION_ERROR
        letter = report_left_out_row(self._view.name, error_type, describe(failure.message[:1000]), values, record)
        key = None if self._declared_table is None else values.get(self._declared_table.key or "")
        if key is None or not failure.is_oversized:
            return letter
        return DeadLetter(key.encode(), letter.fields | {"key": key.encode()})
