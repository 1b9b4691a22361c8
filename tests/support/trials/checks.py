"""Checks after a fault trial: the log, the tables and the ledger against the published records and the oracle.

Each function returns its violations, one per line. tests/README.md describes the invariants I1 to I8.
"""

import itertools
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from fluvial.base.formats.avro.schema import load_schema, read_datum
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.deployment.ledger.balance import read_ledger
from fluvial.operations.audit.plain_reading import read_messages
from fluvial.pipelines.oracle.batch import batch_rows
from fluvial.pipelines.oracle.comparison import as_table, identity
from fluvial.pipelines.oracle.oracle import OracleResult, Row
from fluvial.pipelines.plan.graph import plan_topics
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.settings import KafkaSettings, Settings
from fluvial.stream_apps.plan.graph import Catalog
from support.kafka_oracle import partitions_of, read_partition, registry, run_oracle
from support.oracle_tables import compare, read_table
from support.trials.load import Journal

MAX_SHOWN = 5
LEDGER_COUNTS = ("records", "ticks", "aggregated", "duplicates", "late", "dead_lettered")

# By pipeline and partition.
OracleResults = Mapping[str, Mapping[int, OracleResult]]


@dataclass(frozen=True)
class Message:
    """A record in a topic."""

    partition: int
    offset: int
    key: bytes | None
    value: bytes | None


def read_topic(kafka: KafkaSettings, topic: str) -> list[Message]:
    """Return all records of a topic, each partition in offset order."""
    return [
        Message(partition, m.offset(), m.key(), m.value())
        for partition in partitions_of(kafka.brokers, topic)
        for m in read_messages({"bootstrap.servers": kafka.brokers}, topic, partition)
    ]


def check_log(journal: Journal, topic: str, log: Iterable[Message]) -> list[str]:
    """I1 and I5: check that the log has all acknowledged records, no unknown ones, and those of each key in order."""
    found: dict[bytes | None, list[bytes | None]] = {}
    for m in log:
        found.setdefault(m.key, []).append(m.value)
    lines = []
    acknowledged, sent = _by_key(journal.acknowledged.get(topic, ())), _by_key(journal.sent.get(topic, ()))
    for key, values in acknowledged.items():
        missing = Counter(values) - Counter(found.get(key, ()))
        if missing:
            lines.append(f"I1: {topic}: {missing.total()} acknowledged records of {key!r} are not in the log")
    for key, values in found.items():
        unknown = set(values) - set(sent.get(key, ()))
        if unknown:
            lines.append(f"I1: {topic}: {len(unknown)} records of {key!r} were never published")
    for key, values in sent.items():
        if key is None or key not in found:
            continue
        first: dict[bytes | None, int] = {}
        for i, value in enumerate(values):
            first.setdefault(value, i)
        order = [first[v] for v in dict.fromkeys(found[key]) if v in first]
        if order != sorted(order):
            lines.append(f"I5: {topic}: records of {key!r} are not in the order of publication")
    return lines


def check_tables(settings: Settings, pipelines: Sequence[PlannedPipeline], oracle: OracleResults) -> list[str]:
    """I2 and I8: check that each table is the batch result over its source, and that corrections have reached its readers.

    All windows must have closed.
    """
    c, lines, tables = settings.cassandra, [], {}
    for pipeline in pipelines:
        tables[pipeline.name] = read_table(c.contact_points.split(","), c.port, c.keyspace, pipeline.table.name)
        expected = _expected_rows(settings, pipeline, oracle[pipeline.name], as_table(pipeline, tables[pipeline.name]))
        different = compare(pipeline, expected, tables[pipeline.name])
        lines += [f"I2: {pipeline.name}: {line}" for line in different[:MAX_SHOWN]]
        if len(different) > MAX_SHOWN:
            lines.append(f"I2: {pipeline.name}: {len(different)} differences in total")
    for reader, source in itertools.product(pipelines, pipelines):
        if reader.rekey is not None and reader.rekey.source == source.result_topic:
            totals = sum(r["sum"] for r in tables[reader.name]), sum(r[reader.value] for r in tables[source.name])
            if totals[0] != totals[1]:
                lines.append(f"I8: {reader.name} adds up to {totals[0]}, its source to {totals[1]}")
    return lines


def _expected_rows(
    settings: Settings, pipeline: PlannedPipeline, oracle: Mapping[int, OracleResult], stored: Mapping[Any, Row]
) -> Iterator[Row]:
    """Yield the final rows over all events. A corrected one has the stored offset, if that is above the live row's."""
    schemas, brokers, generation = registry(settings.registry.url), settings.kafka.brokers, settings.worker.generation
    upstream = settings.kafka.partitions if pipeline.upstream else 0
    for partition, result in oracle.items():
        live = as_table(pipeline, (row for row in result.rows if row["final"]))
        records = read_partition(brokers, schemas, pipeline.source, partition)
        for row in batch_rows(pipeline, records, upstream_partitions=upstream, generation=generation):
            at = identity(pipeline, row)
            offset = max(table[at]["source_offset"] if at in table else 0 for table in (live, stored))
            yield row | {"final": True, "source_partition": partition, "source_offset": offset}


def check_ledger(settings: Settings, catalog: Catalog, oracle: OracleResults) -> list[str]:
    """I4: check that the ledger of the last checkpoints covers the log, adds up and equals the oracle's."""
    lines, seen = [], set()
    for entry in read_ledger(settings, catalog):
        seen.add((entry.pipeline, entry.partition))
        where = f"I4: {entry.pipeline} of {entry.topic}[{entry.partition}]"
        if not entry.adds_up:
            lines.append(f"{where} does not add up: {entry}")
        if entry.repair_pending or entry.unrepairable:
            lines.append(f"{where} has late events that are not repaired: {entry}")
        if entry.covered != entry.end:
            lines.append(f"{where}: the last checkpoint covers {entry.covered} of {entry.end}")
            continue
        if entry.pipeline not in oracle:  # a SQL table or a view
            continue
        expected = oracle[entry.pipeline][entry.partition].ledger
        lines += [
            f"{where}: {name} is {getattr(entry, name)}, expected {getattr(expected, name)}"
            for name in LEDGER_COUNTS
            if getattr(entry, name) != getattr(expected, name)
        ]
    lines += [
        f"I4: partition {partition} of {pipeline} has no ledger"
        for pipeline, partitions in oracle.items()
        for partition, result in partitions.items()
        if result.ledger.records and (pipeline, partition) not in seen
    ]
    return lines


def check_late_and_dead_letters(
    settings: Settings, pipelines: Iterable[PlannedPipeline], oracle: OracleResults
) -> list[str]:
    """I4: check that late events and dead letters are those of the oracle, identified by source offset."""
    lines = []
    by_source: dict[str, list[PlannedPipeline]] = {}
    for pipeline in pipelines:
        by_source.setdefault(pipeline.source, []).append(pipeline)
    for source, readers in by_source.items():
        results = [(p.name, n, result) for p in readers for n, result in oracle[p.name].items()]
        late = {(name, n, x.offset, x.late_by_ms) for name, n, result in results for x in result.late}
        stored = _datums(settings.kafka, f"{source}.late", "fluvial.LateEvent")
        found = {(d["pipeline"], d["source_partition"], d["source_offset"], d["late_by_ms"]) for d in stored}
        lines += _differences(f"I4: {source}.late", found, late)
        dead = {(n, x.offset) for _, n, result in results for x in result.dead}
        stored = _datums(settings.kafka, f"{source}.dead-letter", "fluvial.DeadLetter")
        lines += _differences(f"I4: {source}.dead-letter", {(d["partition"], d["offset"]) for d in stored}, dead)
        payloads = {(m.partition, m.offset): m.value for m in read_topic(settings.kafka, source)}
        altered = [d for d in stored if d["payload"] != payloads[d["partition"], d["offset"]]]
        if altered:
            lines.append(f"I4: {source}.dead-letter: {len(altered)} payloads differ from the source records")
    return lines


def check_rekeyed(settings: Settings, pipelines: Iterable[PlannedPipeline], oracle: OracleResults) -> list[str]:
    """I1: check that rekeyed topics contain a copy of every valid event and nothing else; duplicates are allowed."""
    schemas, brokers, lines = registry(settings.registry.url), settings.kafka.brokers, []
    readers = {p.source: p.name for p in pipelines if not p.upstream}
    for rekey in dict.fromkeys(r for p in pipelines for r in p.upstream):
        if rekey.source not in readers or rekey.explode is None:
            continue
        expected, found = set(), set()
        for partition in partitions_of(brokers, rekey.source):
            bad = {x.offset for x in oracle[readers[rekey.source]][partition].dead}
            for r in read_partition(brokers, schemas, rekey.source, partition):
                if r.event is not None and r.offset not in bad:
                    expected |= {(partition, r.offset, item) for item in r.event[rekey.explode]}
        for partition in partitions_of(brokers, rekey.topic):
            for r in read_partition(brokers, schemas, rekey.topic, partition):
                if r.event is not None:
                    e = r.event
                    found.add((e["upstream_partition"], e["upstream_offset"], e[rekey.explode_as or ""]))
        lines += _differences(f"I1: {rekey.topic}", found, expected)
    return lines


def run_oracles(settings: Settings, pipelines: Iterable[PlannedPipeline], generation: int = 0) -> OracleResults:
    """Compute the expected results of all pipelines and partitions."""
    schemas, brokers = registry(settings.registry.url), settings.kafka.brokers
    plans = plan_topics(pipelines)
    found: dict[str, Mapping[int, OracleResult]] = {}
    for pipeline in pipelines:
        upstream = plans[pipeline.source].upstream
        count = len(partitions_of(brokers, upstream)) if upstream else 0
        found[pipeline.name] = run_oracle(pipeline, brokers, schemas, upstream_partitions=count, generation=generation)
    return found


def _by_key(records: Iterable[ProducerRecord]) -> dict[bytes | None, list[bytes | None]]:
    found: dict[bytes | None, list[bytes | None]] = {}
    for r in records:
        found.setdefault(r.key, []).append(r.value)
    return found


def _datums(kafka: KafkaSettings, topic: str, schema: str) -> list[dict[str, Any]]:
    return [read_datum(m.value, load_schema(schema)) for m in read_topic(kafka, topic) if m.value is not None]


def _differences(where: str, found: set[Any], expected: set[Any]) -> list[str]:
    lines = [f"{where}: missing {sorted(expected - found)[:MAX_SHOWN]}"] if expected - found else []
    return lines + ([f"{where}: unexpected {sorted(found - expected)[:MAX_SHOWN]}"] if found - expected else [])
