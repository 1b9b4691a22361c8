"""The operator that aggregates the events of a pipeline."""

from collections.abc import Iterable

import numpy as np

from fluvial.columns import longs, repeat_text
from fluvial.declare.fingerprints import pipeline_fingerprint
from fluvial.declare.pipelines import Pipeline, Rekey
from fluvial.engine.snapshots import SnapshotBuffer, State, part_of, with_prefix
from fluvial.engine.windows import Aggregated, Aggregation, StageBatch
from fluvial.records import Column, RecordColumns, Spans
from fluvial.stream_apps.operators.protocol import Arrays, Flow, StageOutput
from fluvial.stream_apps.operators.row_selection import live_corrections, new_selection
from fluvial.stream_apps.repair.state import RepairState

_NEWEST_COPIES = "newest_copies"
_REPAIRS = "repairs"


def exported_states(forwards: Iterable[Rekey]) -> frozenset[str]:
    """Return the aggregates of a pipeline whose states the readers of its rows merge."""
    rollups = [rekey.selection for rekey in forwards if rekey.selection is not None]
    return frozenset(name for rollup in rollups for name in rollup.named_aggregates.merged_columns())


def open_rows(aggregations: Iterable[Aggregation]) -> StageOutput:
    """Return early rows of all open windows."""
    return StageOutput(rows=[(a.pipeline, a.open_rows(a.last_offset)) for a in aggregations if a.windows.open_windows])


class WindowOperator:
    """Selects and aggregates a pipeline's events, and publishes its rows and late events."""

    def __init__(
        self,
        pipeline: Pipeline,
        forwards: tuple[Rekey, ...],
        *,
        partition: int,
        generation: int,
        upstream_partitions: int,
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
        )
        self.repairs = RepairState(self.aggregation, merged, upstream_partitions) if pipeline.is_repaired else None
        self._selection = new_selection(
            pipeline,
            live_corrections(pipeline),
            generation=generation,
            upstream_partitions=upstream_partitions,
        )

    def process(self, flow: Flow) -> None:
        """Process the next batch.

        Raises:
            PipelineError: a function of the pipeline fails.
        """
        batch, rejections = self._selection.apply(flow.records, flow.batch)
        partition_time = self.aggregation.windows.partition_time
        aggregate = self.aggregation.process_backlog if flow.is_backlog else self.aggregation.process
        flow.aggregated = aggregated = aggregate(batch)
        flow.rejections += rejections
        if self.repairs is not None:
            self.repairs.note_batch(flow.records, flow.batch)
            self.repairs.note_missed(aggregated, partition_time)
        if len(aggregated.keys):
            flow.output.rows.append((self.aggregation.pipeline, self.without_outdated(aggregated.columns)))
        if not flow.is_backlog:
            self.release_rows(flow.output)
        if len(aggregated.late.record):
            flow.output.late.append(self._late_events(flow.records, batch, aggregated))

    def release_rows(self, output: StageOutput) -> None:
        """Add the rows that a backlog has held back to an output."""
        if (rows := self.aggregation.take_held_rows()) is not None:
            output.rows.append((self.aggregation.pipeline, self.without_outdated(rows)))

    def without_outdated(self, rows: dict[str, Column]) -> dict[str, Column]:
        """Return live rows, except for the early ones of windows that a repair has corrected: it publishes them instead."""
        return rows if self.repairs is None else self.repairs.note_rows(rows)

    def state(self, buffer: SnapshotBuffer) -> State:
        """Return a copy of the state."""
        state = self.aggregation.state(buffer)
        if len(self._selection.newest_copies):
            state[_NEWEST_COPIES] = self._selection.newest_copies.copy()
        return state if self.repairs is None else state | with_prefix(_REPAIRS, self.repairs.state(buffer))

    def restore(self, arrays: Arrays) -> None:
        """Restore a state that `state` returned."""
        self.aggregation.restore(arrays)
        if self.repairs is not None:
            self.repairs.restore(part_of(_REPAIRS, arrays))
        if _NEWEST_COPIES in arrays:
            self._selection.newest_copies = arrays[_NEWEST_COPIES].copy()

    def _late_events(
        self, records: RecordColumns, batch: StageBatch, aggregated: Aggregated
    ) -> tuple[Spans, dict[str, Column]]:
        """Return the record keys and the columns of ``fluvial.LateEvent``."""
        aggregation, late = self.aggregation, aggregated.late
        offsets = batch.offset[late.record]
        rows, n = np.searchsorted(records.offset, offsets), len(offsets)
        keys = records.key.take(rows)
        return keys, {
            "pipeline": repeat_text(aggregation.pipeline.name, n),
            "key": keys,
            "source_topic": repeat_text(records.topic, n),
            "source_partition": longs(np.full(n, aggregation.partition)),
            "source_offset": longs(offsets),
            "event_time": longs(batch.events.longs(aggregation.pipeline.event_time).values[late.record]),
            "late_by_ms": longs(late.late_by_ms),
            "closed_through": longs(late.closed_through),
            "generation": longs(np.full(n, aggregation.generation)),
            "payload": records.value.take(rows),
        }


class RepeatingWindowOperator(WindowOperator):
    """Computes the rows of a running pipeline once more from the start of the log, for an operator that was added later.

    These rows lack the late events. So it asks the running pipeline to repair them again, which also corrects the copies.
    """

    _running_repairs: RepairState | None = None

    def repeat(self, running: RepairState | None) -> None:
        """Name the repairs of the running pipeline."""
        self.repairs, self._running_repairs = None, running

    def process(self, flow: Flow) -> None:
        """Process the next batch without publishing anything: the pipeline has already done that."""
        partition_time = self.aggregation.windows.partition_time
        flow.aggregated = self.aggregation.process_backlog(self._selection.apply(flow.records, flow.batch)[0])
        if self._running_repairs is not None:
            self._running_repairs.repeat(flow.batch, flow.aggregated, partition_time)
