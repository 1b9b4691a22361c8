"""The operator that aggregates the events of a pipeline."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Self

import numpy as np

from fluvial.base.diagnostics import metrics
from fluvial.base.formats.columnar.records import Column, Longs, Mask, Spans, before_offset, take
from fluvial.pipelines.engine.layout import FOREVER, NO_TIME
from fluvial.pipelines.engine.windows import Aggregation
from fluvial.pipelines.operators.alerts.corrections.messages import requests_with_fields
from fluvial.pipelines.operators.gate import OutputGate
from fluvial.pipelines.operators.lookup.enrichment import LiveEnrichment, LookupChange, as_lookups
from fluvial.pipelines.operators.windows.forgetting import KeyForgetting
from fluvial.pipelines.operators.windows.late_events import late_events
from fluvial.pipelines.operators.windows.previews import Previews
from fluvial.pipelines.operators.windows.repair.state import WindowRepairs
from fluvial.pipelines.operators.windows.row_selection import live_corrections, new_selection
from fluvial.pipelines.plan.fingerprints import pipeline_fingerprint
from fluvial.pipelines.plan.planned import PlannedRekey
from fluvial.pipelines.plan.previews import previews_in
from fluvial.pipelines.plan.steps import AlertStep, CopyRowsStep, WindowStep
from fluvial.pipelines.repair.protocol import RepairedOperator
from fluvial.stream_apps.checkpoints.snapshots import SnapshotBuffer, State, part_of, with_prefix
from fluvial.stream_apps.worker.operators.batch import EVENT, StageBatch, take_batch
from fluvial.stream_apps.worker.operators.flush import Destination, Flush, FlushReason
from fluvial.stream_apps.worker.operators.protocol import Arrays, Flow, Operator, OperatorContext, StageOutput
from fluvial.stream_apps.worker.validation import Rejection

_NEWEST_COPIES = "newest_copies"
_REPAIRS = "repairs"
_LOOKUPS = "lookups"
_PREVIEWS = "previews"


def exported_states(forwards: Iterable[PlannedRekey]) -> frozenset[str]:
    """Return the aggregates of a pipeline whose states the readers of its rows merge."""
    rollups = [rekey.selection for rekey in forwards if rekey.selection is not None]
    return frozenset(name for rollup in rollups for name in rollup.named_aggregates.merged_columns())


def _final_rows(rows: dict[str, Column]) -> dict[str, Column]:
    final = rows["final"]
    assert isinstance(final, Longs)
    return {name: take(column, np.flatnonzero(final.values)) for name, column in rows.items()}


class WindowOperator(RepairedOperator):
    """Selects and aggregates a pipeline's events, and publishes its rows and late events."""

    repairs: WindowRepairs | None

    @classmethod
    def from_step(cls, step: WindowStep, context: OperatorContext) -> Self:
        return cls(step, context)

    def __init__(self, step: WindowStep, context: OperatorContext) -> None:
        pipeline = step.pipeline
        generation = context.generation
        upstream_partitions = context.upstream_partitions
        forwards = tuple(follower.rekey for follower in step.followers if isinstance(follower, CopyRowsStep))
        self._step = step
        self._context = context
        self.gate = OutputGate(pipeline.key, context.deployment.horizon(pipeline.name))
        self.name = pipeline.name
        self.fingerprint = pipeline_fingerprint(pipeline, upstream_partitions, forwards)
        merged = exported_states(forwards)
        self._previews = Previews(pipeline, generation) if previews_in(pipeline) else None
        self.aggregation = Aggregation(
            pipeline,
            partition=context.partition,
            generation=generation,
            upstream_partitions=upstream_partitions,
            exported=merged,
            previews=self._previews,
        )
        self.enrichment = LiveEnrichment(pipeline, as_lookups(context.lookups)) if pipeline.join else None
        self.repairs = None
        if pipeline.is_repaired:
            self.repairs = WindowRepairs(
                self.aggregation, merged, upstream_partitions, self.gate, self.enrichment, self._previews
            )
        self._selection = new_selection(
            pipeline,
            live_corrections(pipeline),
            generation=generation,
            upstream_partitions=upstream_partitions,
        )
        self._has_alerts = any(isinstance(follower, AlertStep) for follower in step.followers)
        self.forgetting = KeyForgetting(self.aggregation)
        if self.repairs is not None:
            self.forgetting.holders.append(self.repairs)

    def split(self, flow: Flow) -> Iterator[Flow]:
        """Yield a flow in the parts that `process` needs: keys are forgotten and added between them."""
        batch = flow.batch
        requests = np.searchsorted(batch.offset, list(self._requested_keys(flow))).tolist()
        firsts = sorted({*requests, *self.forgetting.find_boundaries(batch)} - {0})
        if not firsts:
            yield flow
            return
        # Pipelines that get the same parts also share what they compute from them.
        if (name := ("parts", *firsts)) not in batch.shared:
            batch.shared[name] = [take_batch(batch, rows) for rows in np.split(np.arange(len(batch)), firsts)]
        ends = [*batch.offset[firsts].tolist(), flow.records.next_offset]
        for part, end in zip(batch.shared[name], ends, strict=True):
            yield replace(flow, records=before_offset(flow.records, end), batch=part)

    def process(self, flow: Flow) -> None:
        """Fold the events into their windows, publish the rows that are due, and invalidate those that lack late events.

        Raises:
            PipelineError: a function of the pipeline fails.
        """
        batch, rejections, changes = self._select(flow)
        self._update_keys_before(flow)
        partition_time = self.aggregation.windows.partition_time
        aggregate = self.aggregation.process_backlog if flow.is_backlog else self.aggregation.process
        flow.aggregated = aggregated = aggregate(batch)
        flow.rejections += rejections
        if self._previews is not None:
            self._previews.note(flow.batch, self.aggregation.windows.partition_time)
        if self.repairs is not None:
            self.repairs.note_batch(flow.records, flow.batch)
            self.repairs.note_missed(aggregated, partition_time)
            self.repairs.note_versions(changes)
        if len(aggregated.keys):
            rows = _final_rows(aggregated.columns) if self.aggregation.has_previews else aggregated.columns
            self._add_rows(rows, flow.output)
        if aggregated.deleted is not None and (deleted := self.gate.admit(aggregated.deleted)):
            flow.output.deleted.append((self.aggregation.pipeline, deleted))
        if not flow.is_backlog:
            self.flush(Flush(FlushReason.END_OF_BACKLOG), flow.output)
        if len(aggregated.late.record):
            pipeline = self.aggregation.pipeline
            generation = self.aggregation.generation
            flow.output.late.append(late_events(pipeline, generation, flow.records, batch, aggregated.late))

    def flush(self, request: Flush, output: StageOutput) -> None:
        """Add the early rows that are due (R31, R37), and the final rows that no repair is going to replace (R94)."""
        has_waiting_rows = self.gate.dirty_rows > 0 and request.reason is not FlushReason.END_OF_BACKLOG
        if has_waiting_rows and self.repairs and (rows := self.gate.flush(self.repairs.repairing_keys())):
            output.rows.append((self.aggregation.pipeline, rows))
        if rows := self.aggregation.flush(request):
            self._add_rows(rows, output)

    def flush_previews(self, request: Flush, rollup: Destination) -> dict[str, Column] | None:
        """Return the dirty rows that are due for a rollup, with their states (R49); None if there are none."""
        if (rows := self.aggregation.flush(request, rollup)) is None:
            return None
        if (is_outdated := self._find_outdated(rows)) is not None:
            rows = {name: take(column, np.flatnonzero(~is_outdated)) for name, column in rows.items()}
        return rows if len(rows["final"]) else None

    def _add_rows(self, rows: dict[str, Column], output: StageOutput) -> None:
        if len(rows["final"]) and (admitted := self.gate.admit(rows, self._find_outdated(rows))):
            output.rows.append((self.aggregation.pipeline, admitted))

    def _find_outdated(self, rows: dict[str, Column]) -> Mask | None:
        return None if self.repairs is None else self.repairs.note_rows(rows)

    def ledger(self) -> dict[str, int] | None:
        """Return the outcomes, and what an audit must know in addition.

        ``holds_rows`` is 1 while a backlog leaves early rows dirty. ``unmatched`` are the filtered events that a lookup has left
        without a key. Zeros among these are left out, because older programs reject the names.
        """
        conditions = {
            "identified_from": self.aggregation.identified_from,
            **self.forgetting.offsets._asdict(),
            "holds_rows": int(self.aggregation.windows.has_due_rows),
            "unmatched": self.enrichment.unmatched if self.enrichment else 0,
        }
        return {**self.aggregation.windows.counts, **{name: value for name, value in conditions.items() if value}}

    def gauges(self) -> Mapping[metrics.MetricSpec, float]:
        return {metrics.OPEN_WINDOWS: self.aggregation.windows.open_windows}

    @property
    def newest_ms(self) -> int | None:
        time = self.aggregation.windows.partition_time
        return time if time > NO_TIME else None

    @property
    def awaits_log_end(self) -> bool:
        """Whether the pipeline has got an identity since its checkpoint."""
        return self.aggregation.identified_from == FOREVER

    def note_log_end(self, offset: int) -> None:
        """Recognise duplicates from this offset on (R36)."""
        self.aggregation.identified_from = offset

    def repeat(self, name: str) -> Operator:
        repeating = RepeatingWindowOperator(self._step, self._context)
        repeating.name = name
        repeating.repairs = None
        repeating.forgetting.holders.clear()
        repeating.forgetting.original = lambda: self.forgetting.offsets
        repeating.running_repairs = self.repairs
        return repeating

    def state_bytes(self) -> int:
        return self.aggregation.state_bytes()

    def state(self, buffer: SnapshotBuffer) -> State:
        """Return a copy of the state."""
        state = self.aggregation.state(buffer) | self.forgetting.state()
        if len(self._selection.newest_copies):
            state[_NEWEST_COPIES] = self._selection.newest_copies.copy()
        if self._previews is not None:
            state |= with_prefix(_PREVIEWS, self._previews.state())
        if self.enrichment is not None:
            state |= with_prefix(_LOOKUPS, self.enrichment.state())
        return state if self.repairs is None else state | with_prefix(_REPAIRS, self.repairs.state(buffer))

    def restore(self, arrays: Arrays) -> None:
        """Restore a state that `state` returned."""
        self.aggregation.restore(arrays)
        self.forgetting.restore(arrays)
        if self.repairs is not None:
            self.repairs.restore(part_of(_REPAIRS, arrays))
        if _NEWEST_COPIES in arrays:
            self._selection.newest_copies = arrays[_NEWEST_COPIES].copy()
        if self._previews is not None:
            self._previews.restore(part_of(_PREVIEWS, arrays), self.aggregation.windows.partition_time)
        if self.enrichment is not None:
            self.enrichment.restore(part_of(_LOOKUPS, arrays))

    def _select(self, flow: Flow) -> tuple[StageBatch, list[Rejection], list[LookupChange]]:
        """Return the batch as the pipeline reads it, its invalid events, and the marks of new versions in it."""
        if self.enrichment is None:
            return *self._selection.apply(flow.records, flow.batch), []
        joined, changes = self.enrichment.apply(flow.records, flow.batch)
        batch, rejections = self._selection.apply(flow.records, joined)
        self.enrichment.count_unmatched(batch)
        return batch, rejections, changes

    def _requested_keys(self, flow: Flow) -> dict[int, Sequence[Spans]]:
        """Return the keys whose fields are in requests for the correction of this pipeline's alerts, by offset (R80)."""
        aggregation = self.aggregation
        batch = flow.batch
        if aggregation.pipeline.time == "key" and not self._has_alerts:
            return {}
        ticks = np.searchsorted(flow.records.offset, batch.offset[batch.kind != EVENT])
        own = aggregation.pipeline.name, aggregation.generation, max(len(aggregation.pipeline.key), 1)
        return {
            offset: request.fields
            for offset, request in requests_with_fields(flow.records, ticks)
            if (request.pipeline, request.generation, len(request.fields)) == own
        }

    def _update_keys_before(self, flow: Flow) -> None:
        """Forget keys, and add those of a request. That is the first record of its part, so ids do not depend on batches."""
        if len(flow.batch):
            self.forgetting.forget_before(int(flow.batch.offset[0]))
        # Otherwise an unknown key has no closed windows.
        if self.aggregation.pipeline.time == "partition" or self.forgetting.offsets.forgets_from:
            for fields in self._requested_keys(flow).values():
                self.aggregation.key_ids(fields)


class RepeatingWindowOperator(WindowOperator):
    """Computes the rows of a running pipeline once more from the start of the log, for an operator that was added later.

    These rows lack the late events. So it asks the running pipeline to repair them again, which also corrects the copies.
    """

    running_repairs: WindowRepairs | None = None

    def restore(self, arrays: Arrays) -> None:
        """Restore its own state, or the one that the pipeline had when the follower was left out."""
        super().restore(arrays)
        if self.running_repairs is not None and (repairs := part_of(_REPAIRS, arrays)):
            self.running_repairs.repeat_pending(repairs)

    def process(self, flow: Flow) -> None:
        """Process the next batch without publishing anything: the pipeline has already done that."""
        batch, _, changes = self._select(flow)
        self._update_keys_before(flow)
        partition_time = self.aggregation.windows.partition_time
        flow.aggregated = aggregated = self.aggregation.process_backlog(batch)
        if self.running_repairs is not None:
            self.running_repairs.repeat(flow.batch, aggregated, partition_time)
            self.running_repairs.note_versions(changes)
