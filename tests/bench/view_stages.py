"""Views in a worker's stages, without servers: ``view_stages.py cost|memory WORKLOAD RECORDS`` prints a result as JSON."""

import json
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict

import numpy as np
import processes
import pyarrow as pa
from bench import Result
from view_workloads import CHUNK, WORKLOADS, Log, require_equal, sum_hashes

from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.base.transport.dead_letter_limit import DeadLetterLimit
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.library.events import encode_table_rows
from fluvial.settings import WorkerSettings
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.nodes import SIGN
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.scheduling.expiry_pacing import ExpiryPacer
from fluvial.stream_apps.views.scheduling.pacing import EpochPacer
from fluvial.stream_apps.views.storage.workspace import open_workspace
from fluvial.stream_apps.worker.encoding import encode_output
from fluvial.stream_apps.worker.operators.flush import Flush, FlushReason
from fluvial.stream_apps.worker.operators.protocol import EncodedRecords, StageOutput
from fluvial.stream_apps.worker.stage import PartitionStage
from fluvial.testing.memory import ANY_TIME_MS, Deployment

# What one of four partitions gets between two refreshes, at 2,000 changes per second. Late events come singly.
CHANGES_PER_REFRESH = 500
REFRESHES = 25
THREADS = 2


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


class Stages(ViewStages):
    """The stages of a workload's view, and a checksum of its rows."""

    def __init__(self, log: Log) -> None:
        super().__init__(log.workload.declarations)
        self.log = log
        self.records = 0
        self.checksum = 0
        self._topic = self.catalog.tables[log.workload.table].topic

    def send(self, count: int) -> None:
        """Process the next records of the log, and refresh the view."""
        for rows in self.log.read(self.records, self.records + count):
            self.append(self._topic, rows)
        self.records += count
        self.end_epoch()

    def note_changes(self, view: PlannedView, changes: pa.Table) -> None:
        self.checksum += sum_hashes(changes, [column.name for column in view.columns], SIGN)


def measure_cost(name: str, history: int) -> Result:
    """Compare the CPU time of refreshes after a history and after a tenth of it. Both take turns."""
    workload = WORKLOADS[name]
    changes = 1 if workload.is_late else CHANGES_PER_REFRESH
    # Whole minutes, so that the open window is the same in both.
    tenth = max(history // 10 // CHUNK, 1) * CHUNK
    short = Stages(Log(workload, tenth))
    long = Stages(Log(workload, 10 * tenth))
    figures = {}
    for stages in (short, long):
        stages.send(stages.log.history)
        figures["records of the history per CPU second"] = stages.records / stages.cpu_seconds
        stages.send(changes)
        stages.cpu_seconds = 0.0
    for stages in (short, long) * REFRESHES:
        stages.send(changes)
    peak_mb = processes.peak_mb("self")
    for stages in (short, long):
        require_equal(stages.checksum, stages.log.compute_view(0, stages.records))
        figures[f"CPU ms for {changes} after {stages.log.history:,} records"] = 1000 * stages.cpu_seconds / REFRESHES
    note = f"{long.cpu_seconds / short.cpu_seconds:.2f} × with ten times the history (target: 1.5); equals SQL"
    return Result(name, REFRESHES * changes, long.cpu_seconds, long.cpu_seconds, peak_mb, note, figures=figures)


def measure_memory(name: str, events: int) -> Result:
    """Store events in two partitions at once, as a worker does. The view's windows must be minutes, which are checked in turn."""
    log = Log(WORKLOADS[name], events // THREADS)

    def fill(stages: Stages) -> None:
        while (first := stages.records) < log.history:
            stages.checksum = 0
            stages.send(min(10 * CHUNK, log.history - first))
            checksums[stages, first, stages.records] = stages.checksum

    checksums: dict[tuple[Stages, int, int], int] = {}
    partitions = [Stages(log) for _ in range(THREADS)]
    started = time.perf_counter()
    with ThreadPoolExecutor(THREADS) as pool:
        list(pool.map(fill, partitions))
        seconds = time.perf_counter() - started
        peak_mb = processes.peak_mb("self")
        # Both partitions have the same records.
        parts = {(checksum, first, end) for (_, first, end), checksum in checksums.items()}
        list(pool.map(lambda part: require_equal(part[0], log.compute_view(*part[1:])), parts))
    settings = WorkerSettings()
    cache = open_workspace(settings.view_cache_dir, settings.view_memory_mb, settings.view_disk_mb).cache
    figures = {"bytes per event on disk": cache.used_bytes / events}
    cpu_seconds = sum(stages.cpu_seconds for stages in partitions)
    return Result(name, events, seconds, cpu_seconds, peak_mb, f"{events:,} stored events; equals SQL", figures=figures)


if __name__ == "__main__":
    measure = {"cost": measure_cost, "memory": measure_memory}[sys.argv[1]]
    print(json.dumps(asdict(measure(sys.argv[2], int(sys.argv[3])))))
