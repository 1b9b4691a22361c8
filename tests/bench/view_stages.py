"""Views in a worker's stages, without servers."""

import time
from abc import ABC, abstractmethod
from collections.abc import Sequence

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.base.transport.dead_letter_limit import DeadLetterLimit
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.library.events import encode_table_rows
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.scheduling.expiry_pacing import ExpiryPacer
from fluvial.stream_apps.views.scheduling.pacing import EpochPacer
from fluvial.stream_apps.worker.encoding import encode_output
from fluvial.stream_apps.worker.operators.flush import Flush, FlushReason
from fluvial.stream_apps.worker.operators.protocol import EncodedRecords, StageOutput
from fluvial.stream_apps.worker.stage import PartitionStage
from fluvial.testing.memory import ANY_TIME_MS, Deployment


class ViewStages(ABC):
    """One partition of each topic of some tables and views. ``cpu_seconds`` counts decoding, computing and encoding."""

    def __init__(self, declarations: str) -> None:
        self.now_ms = ANY_TIME_MS
        self.cpu_seconds = 0.0
        self.catalog = Catalog([Declaration.from_sql(declarations)])
        self._deployment = Deployment(self.catalog)
        self._partitions = dict.fromkeys(self._deployment.schemas, 1)
        self.stages = {
            topic: PartitionStage(
                plan,
                0,
                self._deployment.decoder(topic),
                limit=DeadLetterLimit(ratio=0.5, run=1),
                max_ahead_ms=0,
                partitions=self._partitions,
            )
            for topic, plan in self._deployment.plans.items()
        }

    def append(self, topic: str, rows: pa.Table) -> int:
        """Process rows of any table, without a refresh. Return the bytes of their record values."""
        encoded = encode_table_rows(rows, self._deployment.schemas[topic], self._deployment.ids[topic])
        offsets = self.stages[topic].next_offset + np.arange(len(rows))
        times = np.full(len(rows), self.now_ms)
        no_headers = np.full(len(rows), -1)
        self._process(
            RecordColumns(topic, 0, offsets, times, encoded.keys, encoded.values, no_headers, int(offsets[-1]) + 1)
        )
        return int(encoded.values.length.sum())

    @abstractmethod
    def note_changes(self, view: PlannedView, changes: pa.Table) -> None:
        """Take the signed rows that a view publishes."""

    def end_epoch(self) -> None:
        """Write marks until the views have published everything."""
        self._deliver(ExpiryPacer().list_marks(self.stages.values(), self._partitions, self.now_ms))
        is_dirty = True
        while is_dirty:
            pacer = EpochPacer(self._deployment.plans, self._partitions)
            barriers = pacer.list_barriers(self.stages.values(), Flush(FlushReason.END_OF_RUN))
            self._deliver(barriers)
            is_dirty = bool(barriers)
            for stage in self.stages.values():
                output = stage.flush(Flush(FlushReason.END_OF_RUN))
                is_dirty |= bool(output.marks)
                self._publish(stage, output, time.thread_time())

    def _process(self, records: RecordColumns) -> None:
        stage = self.stages[records.topic]
        started = time.thread_time()
        self._publish(stage, stage.process(records), started)

    def _publish(self, stage: PartitionStage, output: StageOutput, started: float) -> None:
        parts = encode_output(output, stage.plan, self._deployment.writers)
        self.cpu_seconds += time.thread_time() - started
        for changes in output.changes:
            self.note_changes(changes.view, changes.rows)
        self._deliver(parts)

    def _deliver(self, parts: Sequence[object]) -> None:
        for part in parts:
            if isinstance(part, EncodedRecords) and part.topic in self.stages:
                first = self.stages[part.topic].next_offset
                records = [
                    PlainRecord(offset, self.now_ms, record.key, record.value, record.headers)
                    for offset, record in enumerate(part.records, first)
                ]
                self._process(columns_of(part.topic, 0, records, first + len(records)))
