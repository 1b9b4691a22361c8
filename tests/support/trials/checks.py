"""Checks after a fault trial: the log, the dead letters and the ledger against the published records.

Each function returns its violations, one per line. tests/README.md describes the invariants I1 to I8.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from fluvial.base.formats.avro.schema import load_schema, read_datum
from fluvial.base.transport.admin import partition_counts
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.deployment.ledger.balance import read_ledger
from fluvial.settings import KafkaSettings, Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.messages.marks import MARK_KEY
from support.plain_reading import read_messages
from support.trials.load import Journal

MAX_SHOWN = 5


@dataclass(frozen=True)
class Message:
    """A record in a topic."""

    partition: int
    offset: int
    key: bytes | None
    value: bytes | None

    @property
    def is_mark(self) -> bool:
        """Whether a worker has written it. Each record of a trial's load has a key."""
        return self.key in (None, MARK_KEY)


def read_topic(kafka: KafkaSettings, topic: str) -> list[Message]:
    """Return all records of a topic, each partition in offset order."""
    return [
        Message(partition, m.offset(), m.key(), m.value())
        for partition in range(partition_counts(kafka, {topic})[topic])
        for m in read_messages({"bootstrap.servers": kafka.brokers}, topic, partition)
    ]


def check_log(journal: Journal, topic: str, log: Iterable[Message]) -> list[str]:
    """I1 and I5: check that the log has all acknowledged records, no unknown ones, and those of each key in order."""
    found: dict[bytes | None, list[bytes | None]] = {}
    for m in (m for m in log if not m.is_mark):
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


def check_ledger(settings: Settings, catalog: Catalog, event_counts: Mapping[str, int]) -> list[str]:
    """I4: check that the ledger of the last checkpoints covers the log and adds up, and that views count each event once.

    ``event_counts`` has the number of different valid events, by table.
    """
    lines, counted = [], Counter[tuple[str, str]]()
    for entry in read_ledger(settings, catalog):
        where = f"I4: {entry.name} of {entry.topic}[{entry.partition}]"
        counted[entry.name, entry.topic] += entry.aggregated
        if not entry.adds_up:
            lines.append(f"{where} does not add up: {entry}")
        if entry.covered != entry.end:
            lines.append(f"{where}: the last checkpoint covers {entry.covered} of {entry.end}")
    for view in catalog.views:
        for name in view.tables.keys() & event_counts.keys():
            count = counted[view.name, catalog.tables[name].task_topic]
            if count != event_counts[name]:
                lines.append(f"I4: {view.name} has counted {count} of {event_counts[name]} events of {name}")
    return lines


def check_dead_letters(
    kafka: KafkaSettings, topic: str, log: Iterable[Message], valid_values: Collection[bytes]
) -> list[str]:
    """I4: check that exactly the other records of a topic have dead letters, and that these have their payloads."""
    payloads = {(m.partition, m.offset): m.value for m in log if m.value not in valid_values and not m.is_mark}
    letters = _datums(kafka, f"{topic}.dead-letter", "fluvial.DeadLetter")
    found = {(letter["partition"], letter["offset"]): letter["payload"] for letter in letters}
    lines = _differences(f"I4: {topic}.dead-letter", set(found), set(payloads))
    if altered := [place for place in found.keys() & payloads.keys() if found[place] != payloads[place]]:
        lines.append(f"I4: {topic}.dead-letter: {len(altered)} payloads differ from the source records")
    return lines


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
