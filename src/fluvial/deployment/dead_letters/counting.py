"""Counts the "open" dead letters: those that are neither redriven nor discarded. It is quick enough for ``fluvial status``.

Letters and their resolutions are reduced to "summaries", arrays with one row of hashes for each record, which are kept between
counts. A "queue" is a dead-letter topic.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass

import numpy as np

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.schema import SchemaSource, load_schema
from fluvial.base.formats.columnar.records import I64, RecordColumns
from fluvial.base.transport.admin import KafkaAdmin, partitions_of
from fluvial.base.transport.erased import read_erased
from fluvial.base.transport.offsets import PartitionId
from fluvial.base.transport.reading import open_log_reader, read_batches
from fluvial.base.transport.registry import Registry
from fluvial.deployment.dead_letters.letters import REPORT_ERRORS, SUFFIX, DeadLetterLog
from fluvial.deployment.provision.topics import HANDLED_DEAD_LETTERS_TOPIC
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.plan.graph import DEAD_LETTER

# Of a partition of a dead-letter topic, only so many of the newest records are counted.
MAX_LETTERS = 500_000
_NUMBERS = ("partition", "offset", "timestamp")
_TEXTS = ("topic", "error_type", "error_message")
# The columns of a summary. ``_RESOLUTION`` hashes the key by which a resolution names its letter. ``_IDENTITY`` is a hash that is
# equal for repetitions of a letter; the row of a resolution has the flag ``_IS_OPEN`` there instead. ``_ERROR`` is the hash of a
# letter's type of error.
_OFFSET, _RESOLUTION, _IDENTITY, _ERROR = range(4)
_IS_OPEN = _IDENTITY
# How `resolution_value` begins for a letter that is open again. Parsing each value would take too long.
_OPEN_PREFIX = b'{"state": "open"'
_NO_RECORDS = np.zeros((0, 4), np.int64)
# How many types of errors are listed. The example of each costs one read from Kafka.
MAX_REASONS = 20


@dataclass(frozen=True, slots=True)
class OpenLetters:
    """The open dead letters of a topic that have one type of error. ``example`` is the cause of one, and can quote its values."""

    topic: str
    error_type: str
    count: int
    example: str


class OpenLetterCounter:
    """Reads each dead letter and resolution once, however often it counts. Blocking."""

    def __init__(self, kafka: KafkaSettings) -> None:
        self._kafka = kafka
        self._resolutions_topic = kafka.topic(HANDLED_DEAD_LETTERS_TOPIC)
        self._topic_ids: dict[str, str] = {}
        self._summaries: dict[PartitionId, I64] = {}
        self._next_offsets: dict[PartitionId, int] = {}
        self._open_letters: dict[PartitionId, I64] = {}

    def count(self, queues: Collection[str], schemas: SchemaSource) -> dict[str, int]:
        """Return the number of open letters in each of ``queues`` that has any, by the queue's name without its suffix.

        Raises:
            FluvialError: Kafka or the registry does not answer.
        """
        self._open_letters = {}
        admin = KafkaAdmin.connect(self._kafka)
        places = partitions_of(admin.find_partition_counts({*queues, self._resolutions_topic}))
        firsts = admin.first_offsets(places)
        ranges = {
            place: (firsts[place], end) for place, end in admin.end_offsets(places).items() if end > firsts[place]
        }
        topics = {topic for topic, _ in ranges}
        filled_queues = sorted(topics - {self._resolutions_topic})
        if not filled_queues:
            return {}
        self._forget_replaced_topics(admin.topic_ids(topics))
        if any(self._next_offsets.get(place, 0) < end for place, (_, end) in ranges.items()):
            asyncio.run(self._read_new_records(list(ranges), _create_letter_summarizer(schemas)))
        erased = read_erased(self._kafka, filled_queues)
        for place, summary in self._summaries.items():
            offsets = summary[:, _OFFSET]
            is_present = (offsets >= firsts.get(place, 0)) & ~np.isin(offsets, erased.get(place, ()))
            self._summaries[place] = summary[is_present]
        newest_first = _collect(self._summaries, self._resolutions_topic)[::-1]
        hashes, rows = np.unique(newest_first[:, _RESOLUTION], return_index=True)
        resolutions = hashes[newest_first[rows, _IS_OPEN] == 0]
        self._open_letters = {
            place: letters[~np.isin(letters[:, _RESOLUTION], resolutions)]
            for place, letters in self._summaries.items()
            if place[0] in filled_queues
        }
        counts = {queue: len(np.unique(_collect(self._open_letters, queue)[:, _IDENTITY])) for queue in filled_queues}
        return {queue.removesuffix(SUFFIX): count for queue, count in counts.items() if count}

    def list_reasons(self, registry: Registry) -> tuple[OpenLetters, ...]:
        """Return the most frequent errors among the letters of the last `count`.

        Raises:
            FluvialError: Kafka or the registry does not answer.
        """
        examples: dict[tuple[str, int], tuple[int, int]] = {}
        for (queue, partition), letters in self._open_letters.items():
            errors, rows = np.unique(letters[:, _ERROR], return_index=True)
            examples |= {
                (queue, error): (partition, int(letters[row, _OFFSET])) for error, row in zip(errors, rows, strict=True)
            }
        counts = Counter[tuple[str, int]]()
        for queue, error in examples:
            letters = _collect(self._open_letters, queue)
            counts[queue, error] = len(np.unique(letters[letters[:, _ERROR] == error, _IDENTITY]))
        log = DeadLetterLog(self._kafka, registry)
        return tuple(
            OpenLetters(queue.removesuffix(SUFFIX), letter.error_type, count, letter.cause)
            for (queue, error), count in counts.most_common(MAX_REASONS)
            if (letter := log.read_letter(queue, *examples[queue, error]))
        )

    def _forget_replaced_topics(self, topic_ids: Mapping[str, str]) -> None:
        for place in list(self._next_offsets):
            if topic_ids.get(place[0]) != self._topic_ids.get(place[0]):
                del self._next_offsets[place], self._summaries[place]
        self._topic_ids = dict(topic_ids)

    async def _read_new_records(self, places: list[PartitionId], summarize: Callable[[RecordColumns], I64]) -> None:
        async with open_log_reader(self._kafka, {topic for topic, _ in places}, wait_ms=10) as reader:
            for place, (first, end) in (await reader.bounds(places)).items():
                topic, partition = place
                is_resolution = topic == self._resolutions_topic
                begin = max(first, self._next_offsets.get(place, 0), 0 if is_resolution else end - MAX_LETTERS)
                convert = _summarize_resolutions if is_resolution else summarize
                batches = read_batches(reader, topic, {partition: (begin, end)})
                parts = [convert(batch.columns()) async for batch in batches]
                self._summaries[place] = np.concatenate([self._summaries.get(place, _NO_RECORDS), *parts])
                self._next_offsets[place] = end


def _collect(summaries: Mapping[PartitionId, I64], topic: str) -> I64:
    return np.concatenate([_NO_RECORDS, *(one for place, one in summaries.items() if place[0] == topic)])


def _summarize_resolutions(records: RecordColumns) -> I64:
    hashes = np.fromiter(map(hash, records.key.tolist()), np.int64, len(records))
    is_open = np.array([(value or b"").startswith(_OPEN_PREFIX) for value in records.value.tolist()], np.int64)
    return np.column_stack([records.offset, hashes, is_open, np.zeros_like(hashes)])[records.value.length > 0]


def _create_letter_summarizer(schemas: SchemaSource) -> Callable[[RecordColumns], I64]:
    schema = load_schema(DEAD_LETTER)
    decoder = Decoder(
        schema | {"fields": [one for one in schema["fields"] if one["name"] in _NUMBERS + _TEXTS]}, schemas
    )
    report_errors = {error.encode() for error in REPORT_ERRORS}

    def summarize(records: RecordColumns) -> I64:
        letters = decoder.decode(records)
        rows = np.flatnonzero(letters.ok)
        topics, errors, messages = (letters.spans(name).take(rows).tolist() for name in _TEXTS)
        numbers = (letters.longs(name).values[rows].tolist() for name in _NUMBERS)
        resolutions = [hash(b"%s[%d]@%d %d" % record) for record in zip(topics, *numbers, strict=True)]
        identities = [
            hash((resolution, message)) if error in report_errors else resolution
            for resolution, error, message in zip(resolutions, errors, messages, strict=True)
        ]
        return np.array([records.offset[rows], resolutions, identities, list(map(hash, errors))], np.int64).T

    return summarize
