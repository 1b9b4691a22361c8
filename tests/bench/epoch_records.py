"""The records and bytes of one epoch with many partitions and tasks, from real packers and stages without servers."""

import argparse
import gc
import time
from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field

import pyarrow as pa
from application_input import History, RowsByTable
from buildings_input import BuildingsInput
from social_input import SocialInput

from fluvial import Declaration
from fluvial.base.formats.avro.schema import StaticSchemas
from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.base.formats.division import Division
from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.base.transport.partitioner import partition_for
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.library.events import encode_table_rows
from fluvial.settings import WorkerSettings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.messages.forwarded_marks import read_forwarded_marks
from fluvial.stream_apps.views.routing.packing import Packer
from fluvial.stream_apps.views.runtime.progress import list_progress
from fluvial.stream_apps.views.scheduling.pacing import EpochPacer
from fluvial.stream_apps.worker.encoding import encode_output
from fluvial.stream_apps.worker.operators.flush import Flush, FlushReason
from fluvial.stream_apps.worker.operators.protocol import StageOutput
from fluvial.stream_apps.worker.stage import PartitionStage
from fluvial.stream_apps.worker.stage_factory import StageFactory
from fluvial.testing.memory import Deployment

HISTORY = History(2_000, 1_780_272_000)
ORIGIN_MARKS = "marks in the tables' topics"
TASK_MARKS = "marks of tasks"
PACKS = "packs"
BUNDLES = "bundles"
_FLUSH = Flush(FlushReason.END_OF_RUN)


@dataclass(slots=True)
class EpochCounts:
    """What workers write for an epoch apart from results, by kind. Bytes are uncompressed keys, values and headers."""

    records: Counter[str] = field(default_factory=Counter)
    size_bytes: Counter[str] = field(default_factory=Counter)
    changed_rows: int = 0

    def add(self, kind: str, record: ProducerRecord) -> None:
        self.records[kind] += 1
        parts = (record.key, record.value, *(part for header in record.headers for part in header))
        self.size_bytes[kind] += sum(len(part or b"") for part in parts)


class CountedTasks:
    """All routers and tasks of an application. Each router makes one round for each epoch."""

    def __init__(self, sql: str, partitions: int, tasks: int) -> None:
        division = Division(1, tasks)
        self._catalog = Catalog([Declaration.from_sql(sql)]).with_division(division)
        self._deployment = deployment = Deployment(self._catalog)
        self._partitions = partitions
        plans = deployment.plans
        self._tasks = dict.fromkeys(plans, tasks)
        decoders = {topic: deployment.decoder(topic) for topic in plans}
        factory = StageFactory(WorkerSettings(), plans, decoders, self._tasks, DeploymentRecord(0, division=division))
        self._stages = {(topic, task): factory.new_stage(topic, task) for topic in plans for task in range(tasks)}
        schemas = StaticSchemas({deployment.ids[topic]: schema for topic, schema in deployment.schemas.items()})
        self._packers = {
            table.topic: Packer(table, deployment.schemas[table.topic], schemas, [0] * partitions)
            for table in self._catalog.tables.values()
        }
        self._now_ms = 1000 * (HISTORY.end_seconds + 3_600)
        self._ends = Counter[tuple[str, int]]()
        self._unread = defaultdict[tuple[str, int], list[PlainRecord]](list)
        self._counts = EpochCounts()

    def run_epoch(self, rows_by_table: RowsByTable) -> EpochCounts:
        """Send some rows, and process them until no view is dirty."""
        self._counts = EpochCounts()
        self._now_ms += 1000
        for table in self._catalog.tables.values():
            if rows := rows_by_table.get(table.name):
                self._send_rows(table.topic, rows)
            self._publish(table.task_topic, self._packers[table.topic].pack(self._fetch(table.topic)))
        self._read_logs()
        while any(progress.is_dirty for progress in list_progress(self._stages.values())):
            self._write_barriers()
            for stage in self._stages.values():
                self._publish_output(stage, stage.flush(_FLUSH))
            self._read_logs()
        return self._counts

    def _send_rows(self, topic: str, rows: pa.Table) -> None:
        encoded = encode_table_rows(rows, self._deployment.schemas[topic], self._deployment.ids[topic])
        partitions = partition_for(encoded.keys, self._partitions).tolist()
        for key, value, partition in zip(encoded.keys.tolist(), encoded.values.tolist(), partitions, strict=True):
            self._append(topic, ProducerRecord(key, value, partition=partition))

    def _write_barriers(self) -> None:
        pacer = EpochPacer(self._deployment.plans, self._tasks)
        for marks in pacer.list_barriers(self._stages.values(), _FLUSH, self._now_ms):
            self._publish(marks.topic, marks.records)
        for table in self._catalog.tables.values():
            for records in self._fetch(table.topic):
                for mark in read_forwarded_marks(records, table):
                    self._publish(table.task_topic, mark.records)
        self._read_logs()

    def _read_logs(self) -> None:
        while batches := [records for topic in self._tasks for records in self._fetch(topic)]:
            for records in batches:
                stage = self._stages[records.topic, records.partition]
                self._publish_output(stage, stage.process(records))

    def _publish_output(self, stage: PartitionStage, output: StageOutput) -> None:
        assert not output.dead, output.dead[0].fields
        self._counts.changed_rows += sum(len(changes.rows) for changes in output.changes)
        internal = StageOutput(plain=output.plain, marks=output.marks)
        for encoded in encode_output(internal, stage.plan, self._deployment.writers):
            self._publish(encoded.topic, encoded.records)

    def _publish(self, topic: str, records: Iterable[ProducerRecord]) -> None:
        mark_kind = TASK_MARKS if topic in self._tasks else ORIGIN_MARKS
        value_kind = BUNDLES if topic == self._catalog.shuffle_topic else PACKS
        for record in records:
            self._counts.add(mark_kind if record.value is None else value_kind, record)
            self._append(topic, record)

    def _append(self, topic: str, record: ProducerRecord) -> None:
        place = (topic, record.partition)
        self._unread[place].append(
            PlainRecord(self._ends[place], self._now_ms, record.key, record.value, record.headers)
        )
        self._ends[place] += 1

    def _fetch(self, topic: str) -> list[RecordColumns]:
        places = [place for place in self._unread if place[0] == topic]
        return [columns_of(*place, self._unread.pop(place), self._ends[place]) for place in places]


def main() -> None:
    """Print the counts of both applications, for an epoch after a short history."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--partitions", type=int, default=256)
    parser.add_argument("--tasks", type=int, default=64)
    parser.add_argument("--events", type=int, default=200, help="of the epoch")
    options = parser.parse_args()
    gc.disable()  # a real process has the objects of only a few tasks
    for source in (BuildingsInput(), SocialInput()):
        tasks = CountedTasks(source.declarations.read_text(), options.partitions, options.tasks)
        tasks.run_epoch({**source.list_initial_rows(), **source.draw_events(range(HISTORY.events), HISTORY)})
        rows = source.draw_events(range(HISTORY.events, HISTORY.events + options.events), HISTORY)
        began = time.process_time()
        counts = tasks.run_epoch(rows)
        task_ms = 1000 * (time.process_time() - began) / options.tasks
        print(
            f"{source.declarations.name}: {counts.changed_rows:,} changes, {task_ms:.0f} ms of CPU time for each task"
        )
        for kind, records in counts.records.items():
            print(f"  {kind}: {records:,} records, {counts.size_bytes[kind]:,} bytes")


if __name__ == "__main__":
    main()
