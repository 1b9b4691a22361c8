"""Recordings of views that a release has computed: its logs, its checkpoints, and what it has published.

`record_views.py` writes them. They have only plain values, so they do not depend on the names of modules and classes.
"""

import lzma
from functools import cache
from pathlib import Path
from typing import NamedTuple

import cbor2

from fluvial import Declaration
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.schema import StaticSchemas
from fluvial.base.transport.dead_letter_limit import DeadLetterLimit
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.checkpoints.store import CheckpointStore, StateId, StoredRecord
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.nodes import ID, SIGN
from fluvial.stream_apps.views.scheduling.pacing import EpochPacer
from fluvial.stream_apps.worker.encoding import encode_output
from fluvial.stream_apps.worker.operators.flush import Flush, FlushReason
from fluvial.stream_apps.worker.operators.protocol import EncodedColumns
from fluvial.stream_apps.worker.stage import PartitionStage
from fluvial.testing.memory import Deployment

RECORDINGS = Path(__file__).parents[1] / "data" / "view_recordings"
PARTITIONS = 2
BROKER_TIME_MS = 1_900_000_000_000
CHECKPOINT_TOPIC = "checkpoints"
SCHEMA_ID_BYTES = 5
# No current schema has this id, so a recorded value is read with the schema that it was written with.
RECORDED_SCHEMA_ID = 1_000


class Published(NamedTuple):
    """A published record. Its value lacks the schema's id."""

    topic: str
    partition: int | None
    key: bytes | None
    value: bytes | None
    headers: dict[str, bytes]


@cache
def read_recordings(release):
    """Return the recordings of a release by name."""
    return cbor2.loads(lzma.decompress((RECORDINGS / f"{release}.cbor.xz").read_bytes()))


@cache
def deploy(sql, digests=()):
    """``digests`` has pairs of a view and the digest of its plan. Other views get their newest plan."""
    catalog = Catalog([Declaration.from_sql(sql)])
    return Deployment(catalog.with_versions(dict(digests)))


def as_reader(pairs):
    """Return a function that reads a topic of one partition, whose keys and values are in a list."""
    return lambda _spans: (StoredRecord(0, offset, *pair) for offset, pair in enumerate(pairs))


def load_snapshots(moment):
    """Return the checkpoints of a recorded moment, by topic and partition."""
    store = CheckpointStore(
        KafkaSettings(),
        CHECKPOINT_TOPIC,
        1,
        as_reader(moment["checkpoints"]),
        read_segments=as_reader(moment["segments"]),
    )
    snapshots = store.load([StateId(*place, 0) for place in moment["log_ends"]])
    return {(place.topic, place.partition): snapshot for place, snapshot in snapshots.items()}


class ViewWorker:
    """All stages of the last view, with their logs. A *place* is a topic and a partition."""

    def __init__(self, sql, recorded_schemas=None, digests=()):
        self.deployment = deploy(sql, digests)
        self.expected_errors = set()
        self.dead_letters = []
        self.view = self.deployment.catalog.views[-1]
        self._recorded_schemas = recorded_schemas or self.deployment.schemas
        self._partitions = dict.fromkeys(self.deployment.plans, PARTITIONS)
        self.logs = {(topic, partition): [] for topic in self.view.route for partition in range(PARTITIONS)}
        self.stages = {place: self._new_stage(*place) for place in self.logs}
        #: The text of each row of the view, by partition and id.
        self.rows = {}

    def _new_stage(self, topic, partition):
        schema = self.deployment.schemas[topic]
        registry = StaticSchemas(
            {self.deployment.ids[topic]: schema, RECORDED_SCHEMA_ID: self._recorded_schemas[topic]}
        )
        return PartitionStage(
            self.deployment.plans[topic],
            partition,
            Decoder(schema, registry),
            limit=DeadLetterLimit(ratio=0.5, run=5),
            max_ahead_ms=300_000,
            partitions=self._partitions,
        )

    def append(self, record, schema_id=None):
        """Add a record to its log, if the view reads that topic."""
        log = self.logs.get((record.topic, record.partition))
        if log is None:
            return
        prefix = (schema_id or self.deployment.ids[record.topic]).to_bytes(SCHEMA_ID_BYTES)
        value = None if record.value is None else prefix + record.value
        log.append(PlainRecord(len(log), BROKER_TIME_MS + len(log), record.key, value, tuple(record.headers.items())))

    def process(self, place, max_records=None):
        """Process unread records, and return what follows from them. That excludes marks, which a worker writes at will."""
        stage = self.stages[place]
        if stage.is_catching_up:
            stage.catch_up(columns_of(*place, self.logs[place][stage.next_offset :], len(self.logs[place])))
        records = self.logs[place][stage.next_offset :][:max_records]
        if not records:
            return []
        end = records[-1].offset + 1
        output = stage.process(columns_of(*place, records, end), log_end=end + 1)
        assert {letter.fields["error_type"] for letter in output.dead} <= self.expected_errors
        self.dead_letters += [letter.fields for letter in output.dead]
        assert not output.marks
        for changes in output.changes:
            for row in changes.rows.to_pylist() if changes.view.name == self.view.name else ():
                row_key = stage.partition, row.pop(ID)
                if row.pop(SIGN) > 0:
                    self.rows[row_key] = str([str(value) for value in row.values()])
                else:
                    del self.rows[row_key]
        return list(self._encode(stage, output))

    def write_marks(self):
        pacer = EpochPacer(self.deployment.plans, self._partitions)
        for barriers in pacer.list_barriers(
            [] if self.list_unread_places() else self.stages.values(), Flush(FlushReason.END_OF_RUN)
        ):
            for mark in barriers.records:
                self.append(as_published(barriers.topic, mark.partition, mark))
        for stage in self.stages.values():
            for mark in self._encode(stage, stage.flush(Flush(FlushReason.END_OF_RUN))):
                self.append(mark)

    def list_unread_places(self):
        return [place for place, log in self.logs.items() if self.stages[place].next_offset < len(log)]

    def _encode(self, stage, output):
        for part in encode_output(output, stage.plan, self.deployment.writers):
            if isinstance(part, EncodedColumns):
                records = map(ProducerRecord, part.keys.tolist(), part.values.tolist(), strict=True)
            else:
                records = part.records
            for record in records:
                yield as_published(part.topic, record.partition, record)


def as_published(topic, partition, record):
    return Published(
        topic, partition, record.key, record.value and record.value[SCHEMA_ID_BYTES:], dict(record.headers)
    )
