"""Measures the ranges that `fluvial dead-letters discard --bad-range` lets services pass. Functions block.

To "pass" a bad range means to make dead letters of its invalid records, instead of pausing. The passed range covers all records
that the topic has now, in all partitions.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress

from fluvial.base.formats.division import is_task_topic, remove_division_number
from fluvial.base.transport.admin import KafkaAdmin, partitions_of
from fluvial.base.transport.passed_ranges import PassedRange
from fluvial.deployment.dead_letters.letters import SUFFIX, DeadLetterError, DeadLetterLog
from fluvial.errors import TransportError
from fluvial.producers.external.positions import read_positions
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.declare.topics import SOURCE_SUFFIX


def measure_ranges(kafka: KafkaSettings, log: DeadLetterLog, names: Iterable[str], reason: str) -> list[PassedRange]:
    """Return a range up to the present end of each named topic, and of its external source. ``reason`` is the user's.

    Raises:
        DeadLetterError: a topic has no dead-letter topic, or no records were ever read from it.
        TransportError: Kafka does not answer.
    """
    admin = KafkaAdmin.connect(kafka)
    topics = dict(pair for name in names for pair in _list_topics(kafka, log, name))
    return [_measure_range(admin, name, topic, reason) for name, topic in topics.items()]


def _list_topics(kafka: KafkaSettings, log: DeadLetterLog, name: str) -> Iterator[tuple[str, str]]:
    """Yield the topics that a name stands for, each as a pair of its name in dead letters and its name in Kafka."""
    queues = log.topics([name])
    topic = kafka.topic(name.removesuffix(SUFFIX))
    if not topic.endswith(SOURCE_SUFFIX):
        # Shuffle topics are passed by their own name, task topics by their table's name.
        topic = remove_division_number(topic) if is_task_topic(topic) else topic
        yield topic, topic
    copy = topic.removesuffix(SOURCE_SUFFIX)
    if copy + SOURCE_SUFFIX in queues | log.sources_of(queues):
        if (position := read_positions(kafka, [copy]).get(copy)) is None:
            raise DeadLetterError(f"no copier has read the source of {copy} yet", hint="start one first")
        yield copy + SOURCE_SUFFIX, position.source


def _measure_range(admin: KafkaAdmin, name: str, topic: str, reason: str) -> PassedRange:
    places = partitions_of(admin.partition_counts([topic]))
    ends = admin.end_offsets(places)
    newest_ms = admin.clients.now_ms()
    with suppress(TransportError):  # not all brokers can tell
        newest_ms = max(newest_ms, *admin.newest_timestamps(places).values())
    return PassedRange(name, [ends[place] for place in sorted(places)], newest_ms, reason)
