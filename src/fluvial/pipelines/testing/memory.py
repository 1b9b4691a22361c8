"""Workers in memory that also repair rows and correct alerts, and their lookups."""

from collections.abc import Iterable, Mapping
from datetime import datetime
from functools import cache, partial
from typing import Any

from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.base.formats.parsing.timestamps import ms_from_datetime
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.pipelines.declare.lookups import VALID_FROM
from fluvial.pipelines.operators.alerts.corrections.evaluation import compute_answers
from fluvial.pipelines.operators.alerts.corrections.messages import message_record
from fluvial.pipelines.operators.alerts.corrections.service import correctable_operators
from fluvial.pipelines.operators.lookup.enrichment import Lookups
from fluvial.pipelines.operators.lookup.table import LookupTable
from fluvial.pipelines.plan.graph import graph_of
from fluvial.pipelines.repair.corrections import CorrectionEncoder
from fluvial.pipelines.repair.offline import run_repairs
from fluvial.pipelines.repair.protocol import Correction, EventCorrection, repairs_in
from fluvial.pipelines.repair.slices import Offsets, Surroundings
from fluvial.pipelines.testing.alert_history import MemoryHistory
from fluvial.serving.alerts.stored import TABLE as ALERTS_TABLE
from fluvial.stream_apps.plan.lookups import find_lookup
from fluvial.stream_apps.worker.operators.flush import Flush, FlushReason
from fluvial.stream_apps.worker.operators.protocol import StageOutput
from fluvial.stream_apps.worker.stage import PartitionStage
from fluvial.testing.inputs import Event, TopicInput, list_items
from fluvial.testing.memory import ANY_TIME_MS, Deployment, MemoryWorker, encoded
from fluvial.testing.timeline import TimelineWorker


def lookups_in_memory(deployment: Deployment, versions: Mapping[str, TopicInput]) -> Lookups:
    """Return lookups whose versions, by name, all pipelines know from their start.

    Raises:
        LookupsError, SchemaError: a lookup is not declared, or a version does not fit it.
    """
    tables = {name: LookupTable(lookup) for name, lookup in graph_of(deployment.catalog).lookups.items()}
    for name, some in versions.items():
        append_versions(
            deployment, tables[find_lookup(graph_of(deployment.catalog).lookups, name).name], list_items(some, name)
        )
    starts = {(p.name, lookup.name): tables[lookup.name].end for p in deployment.pipelines for lookup in p.join}
    return Lookups(tables, starts)


def append_versions(deployment: Deployment, table: LookupTable, versions: Iterable[Event]) -> None:
    """Add versions to a table, as if they were read from its topic.

    Raises:
        SchemaError: one does not fit the lookup.
    """
    topic = table.lookup.topic
    noun = f"lookup {table.lookup.name}, version"
    values = [value for _, value in encoded(deployment, topic, ({VALID_FROM: 0, **one} for one in versions), noun)]
    plain = [PlainRecord(offset, ANY_TIME_MS, None, value) for offset, value in enumerate(values, table.end)]
    records = columns_of(topic, 0, plain, table.end + len(plain))
    table.extend(deployment.decoder(topic).decode(records).columns, records.offset, records.next_offset)


class PipelineWorker(MemoryWorker):
    """A `MemoryWorker` for deployments with pipelines."""

    def _repair(self) -> bool:
        """Run the repairs of all partitions; return whether any was due."""
        due = [stage for stage in self._stages.values() if any(repairs.due for repairs in repairs_in(stage).values())]
        for stage in due:
            for correction in run_repairs(stage, self._surroundings(stage), partial(self._read_log, stage)):
                self._write_correction(stage, correction)
            self._write_rows(stage.flush(Flush(FlushReason.END_OF_REPAIR)))
        return bool(due)

    def _write_correction(self, stage: PartitionStage, correction: Correction | EventCorrection) -> None:
        encoder = self._new_encoder(stage)
        if isinstance(correction, Correction):
            self._write_rows(StageOutput(rows=[(correction.pipeline, correction.result_rows)]))
            self._delete_rows(correction.pipeline, correction.deleted)
            self._append_copies(encoder.encode_alert_requests(correction, stage.partition))
        self._append_copies(encoder.encode_copies(correction))

    def _correct_alerts(self) -> bool:
        """Answer the requests that repairs have made for corrections of alerts; return whether there were any."""
        history = MemoryHistory(cache(self._read_table))
        due = [(place, *rule) for place, stage in self._stages.items() for rule in correctable_operators(stage)]
        for place, branch, operator in due:
            stage = self._stages[place]
            job = operator.correction_job(list(operator.pending_keys), branch.next_offset)
            for answer in compute_answers(history, job):
                record = message_record(stage.plan, stage.partition, answer)
                self._append(place, record.key, record.value, record.headers)
        return bool(due)

    def _read_table(self, name: str) -> list[dict[str, Any]]:
        """Return the rows of a pipeline, or the alerts, with times in epoch ms."""
        rows = list(self._alerts.values()) if name == ALERTS_TABLE else list(self._tables[name].values())
        return [
            {column: ms_from_datetime(cell) if isinstance(cell, datetime) else cell for column, cell in row.items()}
            for row in rows
        ]

    def _new_encoder(self, stage: PartitionStage) -> CorrectionEncoder:
        counts = dict.fromkeys(self._deployment.plans, self._partitions)
        return CorrectionEncoder(stage.plan, self._deployment.writers, counts, stage.rebuilds.deployment)

    def _surroundings(self, stage: PartitionStage) -> Surroundings:
        return Surroundings([(0, len(self._logs[stage.plan.topic, stage.partition]))])

    def _read_log(self, stage: PartitionStage, offsets: Offsets) -> list[RecordColumns]:
        place = stage.plan.topic, stage.partition
        begin, end = offsets
        return [columns_of(*place, self._logs[place][begin:end], end)]


class PipelineTimelineWorker(TimelineWorker, PipelineWorker):
    """A `TimelineWorker` for deployments with pipelines."""
