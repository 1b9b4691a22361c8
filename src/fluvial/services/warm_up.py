"""Warms up a worker: processes some generated records of every topic before the worker joins its group.

numba compiles kernels at their first call, which takes a minute without a cache. During a rebalance, the worker would seem to be
stuck with its partitions for that time. `compile_all` uses the same samples to fill the cache in advance.
"""

import dataclasses
import gc
import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from typing import Any

import numpy as np
from numba.core.event import Listener, install_listener

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import DatumWriter, StaticSchemas, load_schema
from fluvial.base.formats.columnar.columns import repeat_text, spans_from_strings
from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.base.formats.record_batches import TICK_HEADER, header_value
from fluvial.base.transport.dead_letter_limit import DeadLetterLimit
from fluvial.base.transport.fetch import compile_kernels
from fluvial.base.transport.gapless import compile_partitioner
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.errors import SchemaError
from fluvial.settings import WorkerSettings
from fluvial.stream_apps.checkpoints.format import block_hashes
from fluvial.stream_apps.checkpoints.snapshots import Blocks, arrays_of, blocks_of
from fluvial.stream_apps.declare.alerts import ALERTS_TOPIC
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.worker.encoding import TopicEncoders, encode_output
from fluvial.stream_apps.worker.operators.flush import Flush, FlushReason
from fluvial.stream_apps.worker.stage import PartitionStage

log = logging.getLogger(__name__)

# The times of the generated events, in epoch ms. The last event arrives out of order.
TIMES = (0, 10**12, 0)
SAMPLE_VIEW = """
CREATE TABLE samples (id BIGINT NOT NULL, event_time TIMESTAMPTZ NOT NULL, label VARCHAR)
WITH (key = 'id', time = 'event_time');
CREATE MATERIALIZED VIEW gaps AS
SELECT id, label, [label] AS labels, median(gap) AS typical, [median(gap)] AS listed
FROM (SELECT *, epoch(event_time - lag(event_time) OVER (PARTITION BY id ORDER BY event_time)) AS gap FROM samples)
GROUP BY id, label;
CREATE MATERIALIZED VIEW counts AS
SELECT id, date_trunc('minute', event_time) AS minute, count(*) AS events FROM samples GROUP BY ALL;
CREATE MATERIALIZED VIEW firsts AS SELECT id FROM samples QUALIFY rank() OVER (PARTITION BY id, label ORDER BY event_time) = 1;
"""


def compile_all(catalog: Catalog) -> None:
    """Compile the kernels of a catalog, and the kernels of views in any case, so that no later declaration has to wait."""
    compile_declared(catalog)
    compile_views()


def compile_declared(catalog: Catalog) -> None:
    """Fill the cache with the compiled code that workers of a catalog need. No server is contacted. Blocking."""
    warm_up_plans(catalog, catalog.plans())
    compile_kernels()
    compile_partitioner()


def _sample_writers(catalog: Catalog) -> TopicEncoders:
    encoders = {t.name: Encoder(t.schema, 1) for t in catalog.topics if t.role not in ("events", "dead-letter")}
    dead_letter = DatumWriter(load_schema("fluvial.DeadLetter"), 1)
    return TopicEncoders(encoders, dead_letter, catalog.kafka.topic(ALERTS_TOPIC))


def warm_up(catalog: Catalog, plans: Mapping[str, TopicPlan], settings: WorkerSettings) -> None:
    """Process some generated records of each topic. No server is contacted. Blocking."""
    with announced_compilation(log.info):
        warm_up_plans(catalog, {topic: _keep_first_view(plan) for topic, plan in plans.items()}, settings)
        compile_partitioner()


def _keep_first_view(plan: TopicPlan) -> TopicPlan:
    """Return a plan with only its first view. All views use the same kernels, so the others would only take time."""
    other_names = {view.name for view in plan.views[1:]}
    return dataclasses.replace(plan, steps=tuple(step for step in plan.steps if step.name not in other_names))


@contextmanager
def announced_compilation(say: Callable[[str], object]) -> Iterator[None]:
    """Call ``say`` with a message when numba first compiles something during the block."""
    listener = _FirstCompilation(say)
    with install_listener("numba:compile", listener):
        yield
    if listener.has_started:
        gc.collect()  # a service keeps all objects that exist at the end of its start


class _FirstCompilation(Listener):  # type: ignore[misc]
    def __init__(self, say: Callable[[str], object]) -> None:
        self.has_started = False
        self._say = say

    def on_start(self, event: Any) -> None:
        if not self.has_started:
            self.has_started = True
            self._say("compiling code for later runs: about a minute after an installation")

    def on_end(self, event: Any) -> None:
        """Do nothing."""


def warm_up_plans(catalog: Catalog, plans: Mapping[str, TopicPlan], settings: WorkerSettings | None = None) -> None:
    """Process generated records with each plan, and restore the resulting state."""
    schemas = {topic.name: dict(topic.schema) for topic in catalog.topics}
    partitions = dict.fromkeys(schemas, 1)
    writers = _sample_writers(catalog)
    if any(plan.tables for plan in plans.values()):
        compile_views(settings)
    for topic, plan in plans.items():
        if catalog.division.is_routed:  # its topics hold containers of records, which cannot be generated here
            continue
        schema = schemas[topic]
        try:
            records = _records(plan, schema)
        except SchemaError:  # no records can be generated: its loops are compiled at its first real record
            continue
        first, restarted = (
            PartitionStage(
                plan,
                0,
                Decoder(schema, StaticSchemas({1: schema})),
                limit=DeadLetterLimit(ratio=1.0, run=len(TIMES) + 1),
                max_ahead_ms=0,
                partitions=partitions,
                settings=settings,
            )
            for _ in range(2)
        )
        encode_output(first.process(records), plan, writers)
        encode_output(first.flush(Flush(FlushReason.END_OF_RUN)), plan, writers)
        snapshot = first.state()
        for component in snapshot["components"].values():
            for part in component["arrays"].values():
                if isinstance(part, np.ndarray | Blocks):
                    block_hashes(blocks_of(part), seed=1)
            component["arrays"] = arrays_of(component["arrays"])
        restarted.restore(snapshot)


@cache
def compile_views(settings: WorkerSettings | None = None) -> None:
    """Fill the cache with the kernels of a refresh, which are the same for all views.

    The user's views are not refreshed: between generated times, one that fills gaps would have billions of rows.
    """
    from fluvial.stream_apps.views.storage.changes import compile_changes  # loads Arrow
    from fluvial.stream_apps.views.storage.lookups import compile_lookups

    compile_lookups()
    compile_changes()
    catalog = Catalog([Declaration.from_sql(SAMPLE_VIEW)])
    plan = catalog.plans()["samples"]
    schema = catalog.schema_of(plan.topic)
    limit = DeadLetterLimit(ratio=1.0, run=len(TIMES) + 1)
    decoder = Decoder(schema, StaticSchemas({1: schema}))
    stage = PartitionStage(plan, 0, decoder, limit=limit, max_ahead_ms=0, settings=settings)
    stage.process(_records(plan, schema))
    for mark in stage.flush(Flush(FlushReason.END_OF_RUN)).marks:
        record = PlainRecord(stage.next_offset, 0, mark.key, None, tuple(mark.headers))
        records = columns_of(plan.topic, 0, [record], record.offset + 1)
        # The search of headers is compiled separately for read-only records like these, and for fetched ones.
        header_value(records, 0, TICK_HEADER)
        values = dataclasses.replace(records.value, buffer=records.value.buffer.copy())
        encode_output(stage.process(dataclasses.replace(records, value=values)), plan, _sample_writers(catalog))


def _records(plan: TopicPlan, schema: Any) -> RecordColumns:
    """Return a batch with a generated event for each of `TIMES`."""
    writer = DatumWriter(schema, 1)
    blank = {f["name"]: _blank(f["type"]) for f in schema["fields"]}
    values = [writer.write(blank | {plan.event_time: t}) for t in TIMES]
    n = len(values)
    value = spans_from_strings(values)
    at, offsets = np.zeros(n, np.int64), np.arange(n, dtype=np.int64)
    return RecordColumns(plan.topic, 0, offsets, np.array(TIMES, np.int64), repeat_text("k", n), value, at, n)


def _blank(kind: Any) -> Any:
    """Return a value of an Avro type; null only if no other value is allowed."""
    if isinstance(kind, list):
        return _blank(next((k for k in kind if k != "null"), "null"))
    if isinstance(kind, Mapping):
        match kind["type"]:
            case "array":
                return [_blank(kind["items"])]
            case "map":
                return {}
            case "record":
                return {f["name"]: _blank(f["type"]) for f in kind["fields"]}
            case "enum":
                return kind["symbols"][0]
            case "fixed":
                return bytes(kind["size"])
            case inner:
                return _blank(inner)
    blanks: dict[str, Any] = {
        "string": "x", "bytes": b"x", "boolean": False, "int": 0, "long": 0, "float": 0.0, "double": 0.0,
    }  # fmt: skip
    return blanks.get(kind)
