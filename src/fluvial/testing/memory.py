"""A worker in memory, for `fluvial.testing.run`: it turns events into the rows of views, with the code that runs in production.

`Deployment` has the plans, schemas and codecs of some declarations. `MemoryWorker` keeps a list of records for each partition of
each topic, and a stage that runs the tables and views there. It appends the stages' output to these lists, and writes marks until
no view has unpublished changes.
"""

import json
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import pairwise
from operator import itemgetter
from typing import Any

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import DatumWriter, StaticSchemas
from fluvial.base.formats.avro.sql_types import SQL_TABLE
from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.formats.columnar.records import Column, DoubleLists, Spans, StringLists
from fluvial.base.formats.parsing.timestamps import datetime_from_ms, ms_from_datetime, parse_time
from fluvial.base.transport.dead_letter_limit import DeadLetterLimit
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.base.transport.partitioner import NO_KEY, partition_for
from fluvial.errors import PipelineError, SchemaError
from fluvial.stream_apps.declare.alerts import ALERT_ROW, ALERTS_TOPIC
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.scheduling.expiry_pacing import ExpiryPacer
from fluvial.stream_apps.views.scheduling.pacing import EpochPacer
from fluvial.stream_apps.worker.encoding import TopicEncoders, encode_output
from fluvial.stream_apps.worker.operators.flush import Flush, FlushReason
from fluvial.stream_apps.worker.operators.protocol import EncodedColumns, EncodedRecords, StageOutput
from fluvial.stream_apps.worker.stage import PartitionStage
from fluvial.testing.inputs import EncodedEvent, Event, InvalidEvent, TopicInput, encode_rows, list_events, list_items
from fluvial.testing.view_tables import MemoryViewTable

# The timestamp of all records, so that no event is too far ahead of it.
ANY_TIME_MS = 1 << 60

# Several, so that keys are spread as in production.
PARTITIONS = 3


class Deployment:
    """What the workers and sinks of a catalog need: plans, tables, encoders and decoders."""

    def __init__(self, catalog: Catalog) -> None:
        self.catalog = catalog
        self.plans = catalog.plans()
        self.schemas = {t.name: dict(t.schema) for t in catalog.topics}
        self.ids = {name: number for number, name in enumerate(self.schemas, 1)}
        self._registered = StaticSchemas({self.ids[name]: schema for name, schema in self.schemas.items()})
        roles = {t.name: t.role for t in catalog.topics}
        encoders = {
            name: Encoder(schema, self.ids[name])
            for name, schema in self.schemas.items()
            if roles[name] not in ("events", "dead-letter")
        }
        self.tables = tuple(result.spec for result in catalog.results.values())
        self.writers = TopicEncoders(encoders, self.writer(next(n for n, r in roles.items() if r == "dead-letter")))

    def writer(self, topic: str) -> DatumWriter:
        """Return a writer of single records of a topic."""
        return DatumWriter(self.schemas[topic], self.ids[topic])

    def decoder(self, topic: str) -> Decoder:
        """Return a decoder of a topic's records."""
        table = self.catalog.routed_tables.get(topic)
        return Decoder(self.schemas[table.topic if table else topic], self._registered)

    def source(self, name: str | None) -> str:
        """Return the topic for the name of a table or topic.

        None stands for the only table that views read, or else for the only table of events.

        Raises:
            PipelineError: nothing has the name, or there is none and several tables come into question.
        """
        tables = self.catalog.tables
        if name is None:
            read = [table for table in tables.values() if any(table.name in view.tables for view in self.catalog.views)]
            candidates = read or list(tables.values())
            if len(candidates) > 1:
                candidates = [table for table in candidates if not table.primary_key]
            if len(candidates) == 1:
                return candidates[0].topic
        elif name in tables:
            return tables[name].topic
        elif name in self.catalog.table_topics:
            return name
        names = [*tables, *dict.fromkeys(copy.source.topic for copy in self.catalog.external_topics() if copy.source)]
        raise PipelineError(
            f"there is no table or topic {name}" if name else "the declaration has several topics",
            hint=f"give the events as a dict by table or topic: {', '.join(names)}",
        )

    def read_inputs(
        self, inputs: Mapping[Any, TopicInput], partitions: int = PARTITIONS
    ) -> tuple[dict[str, list[EncodedEvent]], list[InvalidEvent]]:
        """Return the events of each topic, and the external records that cannot be copied.

        ``inputs`` are by the name of a table, an event topic or its external source; None stands for the only event topic.

        Raises:
            PipelineError: a name is unknown.
            SchemaError: an event does not fit its schema.
        """
        events: dict[str, list[EncodedEvent]] = {}
        invalid: list[InvalidEvent] = []
        for name, given in inputs.items():
            copies = [copy for copy in self.catalog.external_topics() if copy.source and copy.source.topic == name]
            if name in self.plans or not copies:
                topic = self.source(name)
                events.setdefault(topic, []).extend(self.encode_events(topic, given))
                continue
            from fluvial.testing.external_records import copy_records  # slow to import

            records = list_items(given, name)
            for copy in copies:
                copied, rejected = copy_records(copy, self.schemas[copy.name], self.ids[copy.name], records, partitions)
                events.setdefault(copy.name, []).extend(copied)
                invalid += rejected
        return events, invalid

    def encode_events(self, topic: str, given: TopicInput) -> list[EncodedEvent]:
        """Return events with their records.

        Raises:
            SchemaError: one does not fit the topic's schema.
        """
        schema = self.schemas[topic]
        if SQL_TABLE in schema:
            return encode_rows(given, topic, schema, self.ids[topic])
        declared = self.catalog.event_topics[topic]
        events = list_events(given, topic, schema)
        return [
            EncodedEvent(event, _key_bytes(event.get(declared.key or "")), value, plain.get(declared.event_time) or 0)
            for event, (plain, value) in zip(events, encoded(self, topic, events), strict=True)
        ]


@dataclass(frozen=True, slots=True)
class Result:
    """What a run made. ``tables`` has the rows of each view by its name, as Cassandra would hold them.

    A row has the columns of the view's ``SELECT``; times are in UTC. Rows are sorted by their keys, and then by the
    ``order`` that their SQL declares, or by their times. The rows of Python declarations and of shipped views begin with the
    oldest window.

    ``alerts`` has the stored alerts, in the order of ``rule``, ``key`` and ``window_start``. Their ``state`` is
    "firing", "resolved" or "suppressed".
    """

    tables: dict[str, list[dict[str, Any]]]
    dead_letters: list[InvalidEvent] = field(default_factory=list)
    alerts: list[dict[str, Any]] = field(default_factory=list)
    #: The view that `run` was given in Python, if there is just one.
    subject: str | None = field(default=None, repr=False)

    @property
    def rows(self) -> list[dict[str, Any]]:
        """The rows of the view that `run` was given, or of the only one.

        Raises:
            PipelineError: the declaration has several.
        """
        if self.subject is not None:
            return self.tables[self.subject]
        if len(self.tables) != 1:
            raise PipelineError(f"there are {len(self.tables)} tables", hint=f"use tables[…]: {', '.join(self.tables)}")
        return next(iter(self.tables.values()))


def encoded(deployment: Deployment, topic: str, events: Iterable[object]) -> Iterator[tuple[Event, bytes]]:
    """Yield events with all times in epoch milliseconds, and their record values.

    Raises:
        SchemaError: an event does not fit its schema.
    """
    writer = deployment.writer(topic)
    times = {f["name"] for f in deployment.schemas[topic]["fields"] if "timestamp-millis" in str(f["type"])}
    fields = [f["name"] for f in deployment.schemas[topic]["fields"]]
    hint = f"use {', '.join(fields)}"
    if (declared := deployment.catalog.event_topics.get(topic)) and declared.source:
        hint += f'; for raw records, add topic="{declared.source.topic}"'
    for number, event in enumerate(events):
        if not isinstance(event, Mapping):
            raise SchemaError(f"event {number}: a {type(event).__name__}, not a dict of fields", hint=hint)
        if unknown := [name for name in event if name not in fields]:
            raise SchemaError(f"event {number}: {topic} has no field {unknown[0]}", hint=hint)
        plain = {k: milliseconds(v) if k in times else v for k, v in event.items()}
        try:
            yield plain, writer.write(plain)
        except SchemaError as e:
            raise SchemaError(f"event {number}: {e.message}", hint=e.hint) from None


class MemoryWorker:
    """All partitions of every topic with their logs, processed like a backlog by ``fluvial run --until-caught-up``."""

    def __init__(self, deployment: Deployment, clock_ms: int | None = None, partitions: int = PARTITIONS) -> None:
        self._partitions = partitions
        self._deployment = deployment
        clock_ms = int(1000 * time.time()) if clock_ms is None else clock_ms
        #: The broker time of the next records. Views read it as ``now()``.
        self.now_ms = clock_ms if self._needs_clock() else ANY_TIME_MS
        self._max_ahead_ms = ANY_TIME_MS - self.now_ms
        self._stages = {
            (topic, partition): self._new_stage(topic, partition)
            for topic in deployment.plans
            for partition in range(self._partitions)
        }
        self._logs: dict[tuple[str, int], list[PlainRecord]] = {place: [] for place in self._stages}
        # The given events with their numbers, by topic, partition and offset.
        self._events: dict[tuple[str, int, int], tuple[int, Event]] = {}
        self._views = _create_tables(deployment.catalog, clock_ms)
        # By rule, key and the start of the window.
        self._alerts: dict[tuple[str, str, datetime], dict[str, Any]] = {}
        self._invalid: list[tuple[int, InvalidEvent]] = []

    def publish_records(self, topic: str, events: Sequence[EncodedEvent]) -> None:
        """Append encoded events to a topic."""
        partitions = partition_for(spans_from_strings([event.key for event in events]), self._partitions).tolist()
        for event, partition in zip(events, partitions, strict=True):
            number = len(self._events)
            place = topic, number % self._partitions if partition == NO_KEY else partition
            self._events[*place, len(self._logs[place])] = number, event.event
            self._append(place, event.key, event.value)

    def catch_up(self) -> None:
        """Process every topic until no new records result from it."""
        while True:
            while unread := [place for place, log in self._logs.items() if len(log) > self._stages[place].next_offset]:
                for place in unread:
                    self._process(place)
            if not self._mark_views():
                break

    def run(self) -> Result:
        """Catch up, and return all results."""
        self.catch_up()
        for stage in self._stages.values():
            self._write_rows(stage.flush(Flush(FlushReason.END_OF_RUN)))
        return Result(
            {name: table.list_rows() for name, table in self._views.items()},
            [invalid for _, invalid in sorted(self._invalid, key=itemgetter(0))],
            [alert for _, alert in sorted(self._alerts.items())],
        )

    def _needs_clock(self) -> bool:
        catalog = self._deployment.catalog
        return any(view.has_clock for view in catalog.views) or any(one.arrival_time for one in catalog.tables.values())

    def _new_stage(self, topic: str, partition: int) -> PartitionStage:
        plan = self._deployment.plans[topic]
        return PartitionStage(
            plan,
            partition,
            self._deployment.decoder(topic),
            limit=DeadLetterLimit(ratio=2.0, run=ANY_TIME_MS),
            max_ahead_ms=self._max_ahead_ms,
            partitions=dict.fromkeys(self._deployment.plans, self._partitions),
        )

    def _process(self, place: tuple[str, int]) -> None:
        stage, log = self._stages[place], self._logs[place]
        output = stage.process(columns_of(*place, log[stage.next_offset :], len(log)))
        self._write_rows(output)
        self._write_alerts(output)
        for letter in output.dead:
            number, event = self._event_at(place, letter.fields["offset"])
            self._invalid.append(
                (number, InvalidEvent(event, letter.fields["error_type"], letter.fields["error_message"]))
            )
        for letter in output.failures:
            values = json.loads(letter.fields["payload"])
            self._invalid.append(
                (len(self._events), InvalidEvent(values, letter.fields["error_type"], letter.fields["error_message"]))
            )
        self._append_output(stage, output)

    def _mark_views(self) -> bool:
        """Write the marks that let views publish their pending changes and expire events; return whether there were any."""
        partitions = dict.fromkeys(self._deployment.plans, self._partitions)
        pacer = EpochPacer(self._deployment.plans, partitions)
        barriers = pacer.list_barriers(self._stages.values(), Flush(FlushReason.END_OF_RUN), self.now_ms)
        barriers += ExpiryPacer().list_marks(self._stages.values(), partitions, self.now_ms)
        self._append_copies(barriers)
        has_marked = bool(barriers)
        for stage in self._stages.values():
            output = StageOutput()
            for branch in stage.branches:
                if branch.step.name in self._views:
                    branch.operator.flush(Flush(FlushReason.END_OF_RUN), output)
            self._append_output(stage, output)
            has_marked |= bool(output.marks)
        return has_marked

    def _append_output(self, stage: PartitionStage, output: StageOutput) -> None:
        """Publish the part of an output that workers read."""
        plain = [records for records in output.plain if records.topic in self._deployment.plans]
        copies = StageOutput(plain=plain, marks=output.marks)
        self._append_copies(encode_output(copies, stage.plan, self._deployment.writers))

    def _write_alerts(self, output: StageOutput) -> None:
        topic = self._deployment.catalog.kafka.topic(ALERTS_TOPIC)
        for columns in output.alerts:
            for alert in _rows(columns, self._deployment.schemas[topic]):
                alert.pop(ALERT_ROW, None)  # the table lacks it
                key = alert["rule"], alert["key"], alert["window_start"]
                if key not in self._alerts or self._alerts[key]["source_offset"] <= alert["source_offset"]:
                    self._alerts[key] = alert

    def _append_copies(self, output: Iterable[EncodedColumns | EncodedRecords]) -> None:
        for records in output:
            if isinstance(records, EncodedColumns):
                partitions = partition_for(records.keys, self._partitions).tolist()
                for key, value, partition in zip(
                    records.keys.tolist(), records.values.tolist(), partitions, strict=True
                ):
                    self._append((records.topic, partition), key, value)
            else:
                for record in records.records:
                    self._append((records.topic, record.partition or 0), record.key, record.value, record.headers)

    def _event_at(self, place: tuple[str, int], offset: int) -> tuple[int, Event]:
        """Return the number and the given event of a record. A record that a view has written sorts last, and has no fields."""
        return self._events.get((*place, offset), (len(self._events), {}))

    def _append(
        self, place: tuple[str, int], key: bytes | None, value: bytes | None, headers: Sequence[tuple[str, Any]] = ()
    ) -> None:
        log = self._logs[place]
        log.append(PlainRecord(len(log), self.now_ms, key, value, headers))

    def _write_rows(self, output: StageOutput) -> None:
        for changes in output.changes:
            for view_table in self._views.values():
                view_table.apply(changes)


def _create_tables(catalog: Catalog, clock_ms: int) -> dict[str, MemoryViewTable]:
    """Return an empty table for each view.

    For pipelines and shipped views, whose SQL fluvial has written, a test expects windows of any age, in the order of time. So
    their rows only expire when a timeline advances the clock.
    """
    written = {view.name for one in catalog.declarations if one.sql and one.sql.origin != "user" for view in one.views}
    tables = {view.name: MemoryViewTable(view, 0 if view.name in written else clock_ms) for view in catalog.views}
    for name in written & tables.keys():
        tables[name].sort_by_windows()
    return tables


def _key_bytes(value: Any) -> bytes | None:
    return value if value is None or isinstance(value, bytes) else str(value).encode()


def _rows(columns: Mapping[str, Column], schema: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return columns as Python rows, timestamps and booleans as the schema says."""
    kinds = {f["name"]: str(f["type"]) for f in schema.get("fields", ())}
    lists = {name: _values(column, kinds.get(name, "")) for name, column in columns.items()}
    return [dict(zip(lists, values, strict=True)) for values in zip(*lists.values(), strict=True)]


def _values(column: Column, kind: str) -> list[Any]:
    if isinstance(column, Spans):
        return [None if (b := column.bytes_at(i)) is None else b.decode(errors="replace") for i in range(len(column))]
    if isinstance(column, StringLists | DoubleLists):
        items = _values(column.items, "") if isinstance(column, StringLists) else column.items.tolist()
        bounds = column.offsets.tolist()
        return [items[a:b] for a, b in pairwise(bounds)]
    values = [v if ok else None for v, ok in zip(column.values.tolist(), column.valid.tolist(), strict=True)]
    if "timestamp-millis" in kind:
        return [None if v is None else datetime_from_ms(v) for v in values]
    return [None if v is None else bool(v) for v in values] if "boolean" in kind else values


def milliseconds(time: Any) -> Any:
    """Return a datetime or a text as epoch milliseconds, everything else as it is."""
    if isinstance(time, str):
        time = parse_time(time, datetime.now(UTC))
    if isinstance(time, datetime):
        return ms_from_datetime(time)
    return time
