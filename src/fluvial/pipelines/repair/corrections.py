"""Encode the records that carry corrections to the result topic and to the pipelines that read it."""

from collections.abc import Iterator, Mapping, Set
from dataclasses import dataclass

import numpy as np

from fluvial.base.formats.columnar.columns import longs, values_of
from fluvial.base.formats.columnar.keys import record_keys
from fluvial.base.formats.columnar.records import I64, Column, Mask, take
from fluvial.base.formats.row_versions import version_of
from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.pipelines.operators.alerts.corrections.messages import request_records
from fluvial.pipelines.operators.copy.repartition import copy_events, copy_previews, rows_as_events
from fluvial.pipelines.plan.planned import PlannedPipeline, PlannedRekey
from fluvial.pipelines.plan.row_schemas import UPSTREAM_ROW, UPSTREAM_VERSION
from fluvial.pipelines.plan.steps import reader_of
from fluvial.pipelines.plan.topics import forwards_in
from fluvial.pipelines.repair.protocol import Correction, EventCorrection
from fluvial.pipelines.repair.versions import RETRACTION
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.worker.encoding import TopicEncoders, encode_deletions, encode_with_blanks
from fluvial.stream_apps.worker.operators.batch import StageBatch, take_batch
from fluvial.stream_apps.worker.operators.protocol import EncodedColumns, EncodedRecords

Encoded = EncodedColumns | EncodedRecords


@dataclass(frozen=True, slots=True)
class CorrectionEncoder:
    """Encodes the corrections of the pipelines of one topic. CPU-bound: run it in a thread.

    Attributes:
        plan: that of the topic.
        writers: the encoders of its result topics and rekeyed topics.
        partitions: the partition count of each rekeyed topic.
        deployment: has the generations of the pipelines that read these.
        sends_previews: whether rollups get the corrected rows of open windows, too (R49).
    """

    plan: TopicPlan
    writers: TopicEncoders
    partitions: Mapping[str, int]
    deployment: DeploymentRecord
    sends_previews: bool = False

    def encode(self, correction: Correction | EventCorrection) -> list[Encoded]:
        """Return all records of a correction."""
        rows = self.encode_rows(correction) if isinstance(correction, Correction) else ()
        return [*rows, *self.encode_copies(correction)]

    def encode_alert_requests(self, correction: Correction, partition: int) -> list[Encoded]:
        """Return the records that make the worker correct its alerts. Publish them after Kafka has acknowledged the rows."""
        pipeline = correction.pipeline
        requests = []
        generation = self.deployment.generation(pipeline.name)
        final = np.flatnonzero(values_of(correction.rows, "final"))
        final_rows = {name: take(correction.rows[name], final) for name in (*pipeline.key, "window_start")}
        for rows in (final_rows, correction.deleted):
            if len(rows["window_start"]):
                requests += request_records(self.plan, pipeline, partition=partition, generation=generation, rows=rows)
        return [EncodedRecords(self.plan.topic, requests)] if requests else []

    def encode_rows(self, correction: Correction) -> Iterator[Encoded]:
        """Yield the records for the result topic."""
        pipeline = correction.pipeline
        rows = correction.result_rows
        encoder = self.writers.encoders[pipeline.result_topic]
        if len(rows["window_start"]):
            yield EncodedColumns(pipeline.result_topic, record_keys(rows, pipeline.key), encoder.encode(rows))
        if len(correction.deleted["window_start"]):
            yield encode_deletions(pipeline, encoder, correction.deleted)

    def encode_copies(self, correction: Correction | EventCorrection) -> Iterator[Encoded]:
        """Yield new versions of the final rows or events, and retractions, for each topic with copies of them (R95)."""
        if isinstance(correction, EventCorrection):
            is_copied = np.ones(len(correction.events), np.bool_)
            yield from self._encode_versions(correction.rekey, correction.events, is_copied, correction.constant_fields)
            return
        pipeline = correction.pipeline
        for rekey in forwards_in(self.plan).get(pipeline.name, ()):
            rows = _as_events(pipeline, correction.rows)
            deleted = _as_events(pipeline, correction.deleted)
            yield from self._encode_versions(rekey, rows, rows.events.longs("final").values == 1, set(pipeline.key))
            if len(deleted):
                yield self._retractions(rekey, deleted)
            if self.sends_previews and rekey.preview_ms:
                yield from self._encode_previews(rekey, correction)

    def _encode_previews(self, rekey: PlannedRekey, correction: Correction) -> Iterator[Encoded]:
        if len(early := np.flatnonzero(values_of(correction.rows, "final") == 0)):
            rows = {name: take(column, early) for name, column in correction.rows.items()}
            partition = int(values_of(rows, "source_partition")[0])
            generation = self.deployment.generation(reader_of(rekey))
            copies = copy_previews(rekey, correction.pipeline, rows, partition, generation)
            values = self.writers.encoders[rekey.topic].encode(copies)
            yield EncodedColumns(rekey.topic, record_keys(copies, rekey.key), values)

    def _encode_versions(
        self, rekey: PlannedRekey, rows: StageBatch, is_copied: Mask, constant: Set[str]
    ) -> Iterator[Encoded]:
        """Yield the copies of some rows, and retractions. ``constant`` are the fields that all versions of a row share."""
        generation = self.deployment.generation(reader_of(rekey))
        copies, _ = copy_events(rekey, take_batch(rows, np.flatnonzero(is_copied)), rekey.event_time, 0, generation)
        numbers = values_of(copies, "upstream_offset")
        if len(numbers):
            copies |= _origin(rows, numbers)
            values = self.writers.encoders[rekey.topic].encode(copies)
            yield EncodedColumns(rekey.topic, record_keys(copies, rekey.key), values)
        # A new version in the partition of the old one replaces it. Otherwise, it is unknown where the old one is.
        is_retracted = is_copied.copy()
        if set(rekey.key) <= constant:
            is_retracted[numbers] = False
        if is_retracted.any():
            yield self._retractions(rekey, take_batch(rows, np.flatnonzero(is_retracted)))

    def _retractions(self, rekey: PlannedRekey, rows: StageBatch) -> EncodedRecords:
        """Return a record for each row and partition. Fields that do not name the row are blank."""
        count = len(rows)
        generation = self.deployment.generation(reader_of(rekey))
        key = rekey.row_key if rekey.row_key and rekey.selection is None else ()
        known = {name: rows.events.columns[name] for name in (*key, rekey.event_time, UPSTREAM_ROW, UPSTREAM_VERSION)}
        known |= _origin(rows, np.arange(count))
        known["upstream_index"] = longs(np.full(count, RETRACTION))
        known["upstream_generation"] = longs(np.full(count, generation))
        values = encode_with_blanks(self.writers.encoders[rekey.topic], known)
        partitions = range(self.partitions[rekey.topic])
        records = [ProducerRecord(None, value, partition=number) for value in values.tolist() for number in partitions]
        return EncodedRecords(rekey.topic, records)


def _as_events(pipeline: PlannedPipeline, rows: Mapping[str, Column]) -> StageBatch:
    """Return rows with their versions. Their offsets number them, so that the index of a copy numbers the row's items."""
    versions = version_of(values_of(rows, "generation"), values_of(rows, "source_offset"))
    return rows_as_events(pipeline.key, rows, np.arange(len(versions)), longs(versions))


def _origin(rows: StageBatch, numbers: I64) -> dict[str, Column]:
    return {f"upstream_{name}": take(rows.events.longs(f"source_{name}"), numbers) for name in ("partition", "offset")}
