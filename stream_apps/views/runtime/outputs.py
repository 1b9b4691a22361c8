"""Turns the outcome of a refresh into what a worker publishes: rows, shuffled changes, dead letters and counts.

A view has a runner for each of its parts, but only its own rows are published. During an edit, a `Switchover` decides whether the
replaced version or the new one may publish. Rows that the nodes have left out because of an error become dead letters.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass

import numpy as np
import pyarrow as pa

from fluvial.base.diagnostics import metrics
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.results.layout import PARTITION
from fluvial.base.transport.dead_letters import EXPRESSION_ERROR, ROW_TOO_LARGE, DeadLetter, report_left_out_row
from fluvial.stream_apps.declare.alerts import FIRING, SUPPRESSED
from fluvial.stream_apps.plan.views.nodes import LOGICAL_PARTITION, SIGN
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.step import ViewStep
from fluvial.stream_apps.views.dataflow.dataflow import name_results
from fluvial.stream_apps.views.messages.bundles import BundledRecords
from fluvial.stream_apps.views.messages.result_records import ViewChanges
from fluvial.stream_apps.views.messages.shuffle import Sending, ShuffledRecords
from fluvial.stream_apps.views.runtime.frozen_rows import drop_frozen
from fluvial.stream_apps.views.runtime.refreshes import Refresh, RunnerOutput
from fluvial.stream_apps.views.runtime.switchover import Switchover
from fluvial.stream_apps.views.runtime.view_runner import ViewRunner
from fluvial.stream_apps.views.storage.changes import Failure
from fluvial.stream_apps.worker.operators.protocol import (
    EncodedColumns,
    EncodedRecords,
    OperatorContext,
    ResultChanges,
    StageOutput,
)
from fluvial.stream_apps.worker.usage import Usage

# The label values of changes in metrics, with their signs.
_CHANGE_SIGNS = {"added": 1, "removed": -1}
_ALERT_STATES = (FIRING, "resolved", SUPPRESSED)


@dataclass(frozen=True, slots=True)
class _ReplacedChanges(ResultChanges):
    """The changes of a view that is being replaced. They are encoded with that version's schema, found by ``step_name``."""

    changes: ViewChanges
    step_name: str

    def encode(
        self, encoders: Mapping[str, Encoder], source_topic: str, failures: list[DeadLetter]
    ) -> Iterator[EncodedColumns | EncodedRecords]:
        return self.changes.encode({self.changes.view.result_topic: encoders[self.step_name]}, source_topic, failures)


def name_published_rows(view: PlannedView, last_changes: pa.Table) -> pa.Table:
    """Return the changes of a view's last node with the published names of their columns."""
    rows = name_results(view, last_changes)
    if LOGICAL_PARTITION in last_changes.schema.names:
        return rows.append_column(PARTITION, last_changes[LOGICAL_PARTITION])
    return rows


class ViewOutputs:
    """Adds the output of one view to that of its partition, as far as its `Switchover` allows."""

    def __init__(self, step: ViewStep, context: OperatorContext, usage: Usage, switchover: Switchover) -> None:
        self._switchover = switchover
        self._usage = usage
        self._view = step.view
        self._declared_table = step.view.tables.get(step.place)
        self._step = step
        self._context = context
        self._row_generation = context.generation
        if context.deployment.keeps_generation(step.view.name):
            self._row_generation = context.deployment.row_generation(step.view.name)
        self._version_base = context.deployment.version_base(step.view.name)

    def add_results(self, output: StageOutput, part: PlannedView, outcome: RunnerOutput) -> None:
        """Add the rows, dead letters and alerts that the runner of ``part`` has made of a batch."""
        for refresh in outcome.refreshes.values():
            if part.name == self._view.name:
                if refresh.changes is not None:
                    self._add_rows(output, refresh.changes, refresh.offset, refresh.time_ms)
                if refresh.next_generation is not None:
                    self._switchover.follow_mark(refresh.next_generation)
            output.failures.extend(self._as_dead_letter(part, one, refresh) for one in refresh.failures)
        output.alerts.extend(outcome.alerts)

    def list_counters(self) -> list[tuple[metrics.MetricSpec, tuple[str, ...]]]:
        """Return the counters that its output can increase, with their labels."""
        changes = [(metrics.VIEW_CHANGES, (self._view.name, change)) for change in _CHANGE_SIGNS]
        declared = self._view.declared
        alerts = [(metrics.ALERTS, (declared.rule_name, state)) for state in _ALERT_STATES if declared.alert]
        return [*changes, *alerts, (metrics.VIEW_FAILURES, (self._view.name,))]

    def _add_rows(self, output: StageOutput, last_changes: pa.Table, offset: int, time_ms: int) -> None:
        context = self._context
        if not len(last_changes := drop_frozen(self._view, last_changes, context.deployment)):
            return
        self._usage.changed_rows += len(last_changes)
        if not self._switchover.admit(last_changes):
            return
        signs = last_changes[SIGN].to_numpy()
        for change, sign in _CHANGE_SIGNS.items():
            output.counts.append(
                (metrics.VIEW_CHANGES, (self._view.name, change), int(np.count_nonzero(signs == sign)))
            )
        rows = name_published_rows(self._view, last_changes)
        changes = ViewChanges(
            self._view, rows, self._row_generation, context.partition, offset, time_ms, self._usage, self._version_base
        )
        output.changes.append(_ReplacedChanges(changes, self._step.name) if self._step.is_replaced else changes)

    def add_messages(self, output: StageOutput, runner: ViewRunner, outcome: RunnerOutput) -> None:
        """Add the shuffled records of one of its runners."""
        for refresh in outcome.refreshes.values():
            for exchange, messages in refresh.messages.items():
                sending = Sending(
                    event_time=refresh.time_ms,
                    generation=self._context.generation,
                    node=exchange,
                    sender=self._context.partition,
                    sender_offset=refresh.offset,
                    part=runner.view.name,
                    recipients=",".join(runner.recipients),
                )
                self._open_shuffled(output).add(sending, messages)

    def _open_shuffled(self, output: StageOutput) -> ShuffledRecords:
        topic = self._view.shuffle_topic
        for records in output.plain:
            if isinstance(records, ShuffledRecords) and records.topic == topic:
                return records
        records_class = BundledRecords if self._view.sends_bundles else ShuffledRecords
        shuffled = records_class(topic, self._view.shuffle_schema)
        output.plain.append(shuffled)
        return shuffled

    def _as_dead_letter(self, part: PlannedView, failure: Failure, refresh: Refresh) -> DeadLetter:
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
