"""Turns the outcome of a refresh into what a worker publishes: rows, shuffled changes, dead letters and counts."""

import pyarrow as pa

from fluvial.diagnostics import metrics
from fluvial.stream_apps.operators.protocol import OperatorContext, StageOutput
from fluvial.stream_apps.views.dataflow import name_results
from fluvial.stream_apps.views.epochs.flow import EpochStep
from fluvial.stream_apps.views.plan.nodes import SIGN, Exchange
from fluvial.stream_apps.views.plan.step import ViewStep
from fluvial.stream_apps.views.results.records import ViewChanges
from fluvial.stream_apps.views.shuffle import as_records, cut_pieces, list_barrier_pieces, list_purge_pieces
from fluvial.stream_apps.views.storage.changes import Failure
from fluvial.transport.dead_letters import EXPRESSION_ERROR, ROW_TOO_LARGE, DeadLetter, report_left_out_row

# The label values of changes in metrics, with their signs.
_CHANGE_SIGNS = {"added": 1, "removed": -1}


class ViewOutputs:
    """Those of one view in one partition. It has no state."""

    def __init__(self, step: ViewStep, context: OperatorContext) -> None:
        self._view = step.view
        self._declared_table = step.view.tables.get(step.place)
        self._context = context

    def add(self, output: StageOutput, step: EpochStep, offset: int, time_ms: int) -> None:
        """Add the outcome of the refresh at a record."""
        if step.refreshed.last_changes is not None:
            self._add_rows(output, step.refreshed.last_changes, offset, time_ms)
        self._add_shuffled(output, step, offset, time_ms)
        output.failures.extend(self._as_dead_letter(one, offset, time_ms) for one in step.refreshed.failures)

    def list_counters(self) -> list[tuple[metrics.MetricSpec, tuple[str, ...]]]:
        """Return the counters that its output can increase, with their labels."""
        changes = [(metrics.VIEW_CHANGES, (self._view.name, change)) for change in _CHANGE_SIGNS]
        return [*changes, (metrics.VIEW_FAILURES, (self._view.name,))]

    def _add_rows(self, output: StageOutput, last_changes: pa.Table, offset: int, time_ms: int) -> None:
        context = self._context
        signs = last_changes[SIGN].to_numpy()
        for change, sign in _CHANGE_SIGNS.items():
            output.counts.append((metrics.VIEW_CHANGES, (self._view.name, change), int((signs == sign).sum())))
        rows = name_results(self._view, last_changes)
        output.changes.append(ViewChanges(self._view, rows, context.generation, context.partition, offset, time_ms))

    def _add_shuffled(self, output: StageOutput, step: EpochStep, offset: int, time_ms: int) -> None:
        context = self._context
        refreshed = step.refreshed
        origin = {
            "generation": context.generation,
            "sender": context.partition,
            "sender_offset": offset,
            "event_time": time_ms,
        }
        for number in sorted({*refreshed.exchanged, *refreshed.purged, *step.barriers}):
            exchange = self._view.nodes[number]
            assert isinstance(exchange, Exchange)
            partitions = context.partitions[self._view.shuffle_topic]
            changes = refreshed.exchanged.get(number)
            pieces = [] if changes is None else list(cut_pieces(exchange, changes, partitions))
            if number in refreshed.purged:
                pieces += list_purge_pieces(partitions)
            if number in step.barriers:
                pieces += list_barrier_pieces(step.barriers[number], partitions)
            output.plain.append(as_records(self._view.shuffle_topic, pieces, origin | {"node": number}))

    def _as_dead_letter(self, failure: Failure, offset: int, time_ms: int) -> DeadLetter:
        describe = self._view.describe_column
        values = {describe(column): text for column, text in failure.values.items()}
        offset = offset if failure.offset is None or failure.offset < 0 else failure.offset
        record = (self._context.plan.topic, self._context.partition, offset, time_ms)
        error_type = ROW_TOO_LARGE if failure.is_oversized else EXPRESSION_ERROR
        letter = report_left_out_row(self._view.name, error_type, describe(failure.message[:1000]), values, record)
        key = None if self._declared_table is None else values.get(self._declared_table.key or "")
        if key is None or not failure.is_oversized:
            return letter
        return DeadLetter(key.encode(), letter.fields | {"key": key.encode()})
