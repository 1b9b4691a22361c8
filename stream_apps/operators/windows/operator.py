"""The operator that aggregates the events of a pipeline."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from fluvial.aggregates.named import state_column
from fluvial.columnar.records import Column, Longs, Spans, before_offset, take
from fluvial.engine.changed_keys import ChangeTimer
from fluvial.engine.layout import EVENT
from fluvial.engine.snapshots import SnapshotBuffer, State, part_of, with_prefix
from fluvial.engine.windows import Aggregation, StageBatch
from fluvial.plan.fingerprints import pipeline_fingerprint
from fluvial.plan.planned import PlannedPipeline, PlannedRekey
from fluvial.plan.previews import previews_in
from fluvial.stream_apps.operators.alerts.corrections.messages import can_have_unmet_keys, requests_with_fields
from fluvial.stream_apps.operators.lookup.enrichment import NO_LOOKUPS, LiveEnrichment, LookupChange, Lookups
from fluvial.stream_apps.operators.protocol import Arrays, Flow, StageOutput
from fluvial.stream_apps.operators.windows.late_events import late_events
from fluvial.stream_apps.operators.windows.previews import Previews
from fluvial.stream_apps.operators.windows.repair.state import WindowRepairs
from fluvial.stream_apps.operators.windows.row_selection import live_corrections, new_selection
from fluvial.stream_apps.validation import Rejection, take_batch

_NEWEST_COPIES = "newest_copies"
_REPAIRS = "repairs"
_LOOKUPS = "lookups"
_PREVIEWS = "previews"
# Rows with previews need a copy of the state. They wait long enough for that to take a small part of the time.
COPIED_BYTES_PER_SECOND = 20e6
# Keys are forgotten at multiples of this offset, not after batches: their ids decide the order of copies (R47).
FORGET_EVERY_OFFSETS = 1 << 16


def exported_states(forwards: Iterable[PlannedRekey]) -> frozenset[str]:
    """Return the aggregates of a pipeline whose states the readers of its rows merge."""
    rollups = [rekey.selection for rekey in forwards if rekey.selection is not None]
    return frozenset(name for rollup in rollups for name in rollup.named_aggregates.merged_columns())


def _final_rows(rows: dict[str, Column]) -> dict[str, Column]:
    final = rows["final"]
    assert isinstance(final, Longs)
    return {name: take(column, np.flatnonzero(final.values)) for name, column in rows.items()}


def _period(offsets: Any) -> Any:
    return offsets // FORGET_EVERY_OFFSETS


class WindowOperator:
    """Selects and aggregates a pipeline's events, and publishes its rows and late events.

    ``has_alerts``: alert rules keep a state for each key, by its id.
    """

    def __init__(
        self,
        pipeline: PlannedPipeline,
        forwards: tuple[PlannedRekey, ...],
        *,
        partition: int,
        generation: int,
        upstream_partitions: int,
        has_alerts: bool,
        lookups: Lookups = NO_LOOKUPS,
    ) -> None:
        self.name = pipeline.name
        self.fingerprint = pipeline_fingerprint(pipeline, upstream_partitions, forwards)
        merged = exported_states(forwards)
        self.aggregation = Aggregation(
            pipeline,
            partition=partition,
            generation=generation,
            upstream_partitions=upstream_partitions,
            exported=merged,
            tracks_changes=bool(previews_in(pipeline)) or any(rekey.preview_ms for rekey in forwards),
        )
        self._state_columns = {state_column(name) for name in merged}
        self._previews = Previews(pipeline, generation) if previews_in(pipeline) else None
        self._preview_timer = ChangeTimer()
        self.join = LiveEnrichment(pipeline, lookups) if pipeline.join else None
        self.repairs = None
        if pipeline.is_repaired:
            self.repairs = WindowRepairs(self.aggregation, merged, upstream_partitions, self.join, self._previews)
        self._selection = new_selection(
            pipeline,
            live_corrections(pipeline),
            generation=generation,
            upstream_partitions=upstream_partitions,
        )
        self._forgets_keys = self.aggregation.can_forget_keys and not has_alerts

    def parts(self, flow: Flow) -> Iterator[Flow]:
        """Yield a flow in the parts that `process` needs: keys are forgotten and added between them."""
        offsets = flow.batch.offset
        firsts = set(np.searchsorted(offsets, list(self._requested_keys(flow))).tolist())
        if self._forgets_keys and len(offsets) and _period(offsets[0]) != _period(offsets[-1]):
            firsts.update((np.flatnonzero(np.diff(_period(offsets))) + 1).tolist())
        if not (firsts := firsts - {0}):
            yield flow
            return
        for rows in np.split(np.arange(len(offsets)), sorted(firsts)):
            end = int(offsets[rows[-1] + 1]) if rows[-1] + 1 < len(offsets) else flow.records.next_offset
            yield replace(flow, records=before_offset(flow.records, end), batch=take_batch(flow.batch, rows))

    def process(self, flow: Flow) -> None:
        """Process the next batch.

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
            rows = _final_rows(aggregated.columns) if self._has_previews else aggregated.columns
            self._add_rows(rows, flow.output)
        if aggregated.deleted is not None:
            flow.output.deleted.append((self.aggregation.pipeline, aggregated.deleted))
        if not flow.is_backlog:
            self.release_rows(flow.output)
        if len(aggregated.late.record):
            pipeline, generation = self.aggregation.pipeline, self.aggregation.generation
            flow.output.late.append(late_events(pipeline, generation, flow.records, batch, aggregated.late))

    def release_rows(self, output: StageOutput) -> None:
        """Add the rows that a backlog has held back to an output."""
        if (rows := self.aggregation.take_held_rows()) is not None and not self._has_previews:
            self._add_rows(rows, output)

    def add_open_rows(self, output: StageOutput) -> None:
        """Add an early row of every open window to an output (R31), unless the end of a backlog has just added the same."""
        if (rows := self._with_previews().unreleased_rows()) is not None:
            self._add_rows(rows, output)

    def add_overdue_rows(self, now: float, output: StageOutput) -> None:
        """Add early rows with the events that have waited for one (R37). ``now`` is a monotonic time in seconds."""
        if not self._has_previews:
            if (rows := self.aggregation.overdue_rows(now)) is not None:
                self._add_rows(rows, output)
        # Previews have already waited upstream.
        elif (rows := self.changed_rows(self._preview_timer, now, 0.0)) is not None:
            columns = {name: column for name, column in rows.items() if name not in self._state_columns}
            output.rows.append((self.aggregation.pipeline, columns))

    def changed_rows(self, timer: ChangeTimer, now: float, wait_seconds: float) -> dict[str, Column] | None:
        """Return early rows, with states, of the keys that have changed since a timer was last due; None if it is not."""
        newest = self.aggregation.changes.newest
        if self._previews is not None and self._has_previews:
            newest = max(newest, self._previews.newest)
            wait_seconds = max(wait_seconds, self.aggregation.state_bytes() / COPIED_BYTES_PER_SECOND)
        if (offset := timer.take_due(newest, now, wait_seconds)) is None:
            return None
        aggregation = self._with_previews()
        if (rows := aggregation.changed_rows(offset)) is None:
            return None
        columns = self._without_outdated(aggregation.columns_with_states(rows))
        return columns if len(columns["final"]) else None

    @property
    def _has_previews(self) -> bool:
        """Whether all early rows have to include previews: otherwise two rows with one offset would differ."""
        return self._previews is not None and self._previews.newest >= 0

    def _with_previews(self) -> Aggregation:
        previews = None if self._previews is None else self._previews.as_events()
        return self.aggregation if previews is None else self.aggregation.with_events(previews)

    def _add_rows(self, rows: dict[str, Column], output: StageOutput) -> None:
        if len(rows["final"]):
            output.rows.append((self.aggregation.pipeline, self._without_outdated(rows)))

    def _without_outdated(self, rows: dict[str, Column]) -> dict[str, Column]:
        """Return live rows, except for the early ones of windows that a repair has corrected: it publishes them instead."""
        return rows if self.repairs is None else self.repairs.note_rows(rows)

    def state(self, buffer: SnapshotBuffer) -> State:
        """Return a copy of the state."""
        state = self.aggregation.state(buffer)
        if len(self._selection.newest_copies):
            state[_NEWEST_COPIES] = self._selection.newest_copies.copy()
        if self._previews is not None:
            state |= with_prefix(_PREVIEWS, self._previews.state())
        if self.join is not None:
            state |= with_prefix(_LOOKUPS, self.join.state())
        return state if self.repairs is None else state | with_prefix(_REPAIRS, self.repairs.state(buffer))

    def restore(self, arrays: Arrays) -> None:
        """Restore a state that `state` returned."""
        self.aggregation.restore(arrays)
        if self.repairs is not None:
            self.repairs.restore(part_of(_REPAIRS, arrays))
        if _NEWEST_COPIES in arrays:
            self._selection.newest_copies = arrays[_NEWEST_COPIES].copy()
        if self._previews is not None:
            self._previews.restore(part_of(_PREVIEWS, arrays), self.aggregation.windows.partition_time)
        if self.join is not None:
            self.join.restore(part_of(_LOOKUPS, arrays))

    def _select(self, flow: Flow) -> tuple[StageBatch, list[Rejection], list[LookupChange]]:
        """Return the batch as the pipeline reads it, its invalid events, and the marks of new versions in it."""
        if self.join is None:
            return *self._selection.apply(flow.records, flow.batch), []
        joined, changes = self.join.apply(flow.records, flow.batch)
        batch, rejections = self._selection.apply(flow.records, joined)
        self.join.count_unmatched(batch)
        return batch, rejections, changes

    def _requested_keys(self, flow: Flow) -> dict[int, Sequence[Spans]]:
        """Return the keys whose fields are in requests for the correction of this pipeline's alerts, by offset (R80)."""
        aggregation, batch = self.aggregation, flow.batch
        if not can_have_unmet_keys(aggregation.pipeline):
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
        batch = flow.batch
        is_due = self._forgets_keys and len(batch) and _period(batch.offset[0]) > _period(self.aggregation.last_offset)
        if is_due and self.aggregation.forget_keys() and self.repairs is not None:
            self.repairs.note_forgotten_keys()
        for fields in self._requested_keys(flow).values():
            self.aggregation.key_ids(fields)


class RepeatingWindowOperator(WindowOperator):
    """Computes the rows of a running pipeline once more from the start of the log, for an operator that was added later.

    These rows lack the late events. So it asks the running pipeline to repair them again, which also corrects the copies.
    """

    _running_repairs: WindowRepairs | None = None

    def repeat(self, running: WindowRepairs | None) -> None:
        """Name the repairs of the running pipeline."""
        self.repairs, self._running_repairs = None, running

    def process(self, flow: Flow) -> None:
        """Process the next batch without publishing anything: the pipeline has already done that."""
        batch, _, changes = self._select(flow)
        self._update_keys_before(flow)
        partition_time = self.aggregation.windows.partition_time
        flow.aggregated = self.aggregation.process_backlog(batch)
        if self._running_repairs is not None:
            self._running_repairs.repeat(flow.batch, flow.aggregated, partition_time)
            self._running_repairs.note_versions(changes)
