"""Remembers the ids that `fluvial erase` has erased, so that the copier never brings them back from an external topic.

fluvial cannot erase records in the source, only in its copy. So each erasure is stored as an entry in the control topic of erased
records, with salted hashes of the ids. `ErasedIdFilter` finds the events with such an id whose records are older than the
erasure. An entry names the id's path in the source as well as its field, so it outlives changes of the declaration.
"""

import re
import secrets
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import asdict, dataclass

import numpy as np

from fluvial.base.formats.columnar.records import I64, Column, Longs, Mask, RecordColumns, Spans, StringLists
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.erased import erased_list, hash_id
from fluvial.errors import TransportError
from fluvial.producers.event_topics import event_fields
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.declare.topics import SOURCE_SUFFIX, Topic
from fluvial.stream_apps.plan.graph import Catalog

_ENTRY = "source_ids"
_WHOLE_NUMBER = re.compile(rb"(-?[0-9]+)\.0*")


@dataclass(frozen=True, slots=True)
class ErasedIds:
    """What one erasure means for the source of one topic.

    Attributes:
        topic: the copy.
        source: the name of its source.
        field: the field with the id.
        path: where the source's records have the id, such as ``user.id``; empty for a constant.
        is_integer: whether the field is an integer, so that the source may have written 7 as 7.0.
        salt: the salt with which the ids are hashed.
        hashes: the hashes of the id and its pseudonyms.
        erased_ms: the time of the erasure.
        source_id: the source's topic id at that time; empty if Kafka did not tell.
        end_offsets: the ends of its partitions at that time.
    """

    topic: str
    source: str
    field: str
    path: str
    is_integer: bool
    salt: str
    hashes: Sequence[str]
    erased_ms: int
    source_id: str = ""
    end_offsets: Sequence[int] = ()


@dataclass(frozen=True, slots=True)
class EventOrigins:
    """The ``offset`` of the records of n events in a partition of the source, and the events' ``time`` in epoch ms."""

    partition: int
    offset: I64
    time: I64


class ErasedIdFilter:
    """Finds erased ids in the records of the source with the topic id ``source_id``. Pure.

    Attributes:
        places: the field and the path of each kind of id.
    """

    def __init__(self, erasures: Iterable[ErasedIds] = (), source_id: str = "") -> None:
        self._source_id = source_id
        self._erasures = list(erasures)
        self._by_hash: dict[str, list[ErasedIds]] = defaultdict(list)
        for erased in self._erasures:
            for digest in erased.hashes:
                self._by_hash[digest].append(erased)
        self._salts = {(erased.field, erased.salt, erased.is_integer) for erased in self._erasures}
        self.places = sorted({(erased.field, erased.path) for erased in self._erasures})

    def may_apply(self, records: RecordColumns) -> bool:
        """Return whether some records may be older than an erasure. Newer ones need no hashing."""
        return any(
            not self._has_offsets(erased) or (records.offset[:1] < _end_offset(erased, records.partition)).any()
            for erased in self._erasures
        )

    def find_erasures(self, field: str, text: bytes | None) -> list[ErasedIds]:
        """Return the erasures of a field's value."""
        if text is None:
            return []
        whole = _WHOLE_NUMBER.fullmatch(text)
        digests = {
            hash_id(salt, whole[1] if whole and is_integer else text)
            for name, salt, is_integer in self._salts
            if name == field
        }
        return [erased for digest in digests for erased in self._by_hash.get(digest, ()) if erased.field == field]

    def find_erased(self, field: str, ids: Sequence[bytes | None], origins: EventOrigins) -> Mask:
        """Return which of n events have an id that was erased after their record was written."""
        erasures = {text: self.find_erasures(field, text) for text in set(ids)}
        return np.array(
            [any(self._precedes(origins, row, erased) for erased in erasures[text]) for row, text in enumerate(ids)],
            np.bool_,
        )

    def _has_offsets(self, erased: ErasedIds) -> bool:
        return bool(erased.source_id) and erased.source_id == self._source_id

    def _precedes(self, origins: EventOrigins, row: int, erased: ErasedIds) -> bool:
        if self._has_offsets(erased):
            return bool(origins.offset[row] < _end_offset(erased, origins.partition))
        # A mirror of the source has other offsets, and may have other timestamps.
        return bool(origins.time[row] <= erased.erased_ms)


NO_ERASED_IDS = ErasedIdFilter()


def list_ids(column: Column) -> tuple[I64, Sequence[bytes | None]]:
    """Return the rows and the texts of a column's values. A list has one for each item, an integer is its decimal digits."""
    rows = np.arange(len(column))
    if isinstance(column, StringLists):
        return np.repeat(rows, np.diff(column.offsets)), column.items[column.offsets[0] : column.offsets[-1]].tolist()
    if isinstance(column, Longs):
        return rows[column.valid], [b"%d" % number for number in column.values[column.valid].tolist()]
    return (rows, column.tolist()) if isinstance(column, Spans) else (rows[:0], [])


def read_erased_ids(kafka: KafkaSettings, topic: Topic) -> list[ErasedIds]:
    """Return what was erased from a copy, or from another copy of its source. Blocking.

    Raises:
        TransportError: Kafka does not answer.
    """
    assert topic.source is not None
    erasures = (ErasedIds(**entry[_ENTRY]) for _, entry in erased_list(kafka).read_all() if _ENTRY in entry)
    return [erased for erased in erasures if erased.topic == topic.name or erased.source == topic.source.topic]


def store_erased_ids(kafka: KafkaSettings, catalog: Catalog, field: str, ids: Collection[str]) -> None:
    """Record an erasure for each external topic that has the field. Blocking.

    Raises:
        TransportError: Kafka does not accept it.
    """
    for topic in catalog.external_topics():
        kinds = {declared.name: declared.kind for declared in event_fields(catalog.schema_of(topic.name))}
        if topic.source is None or field not in kinds:
            continue
        # With a shared salt, copiers hash an id once, however many erasures there are.
        salt = next((erased.salt for erased in read_erased_ids(kafka, topic)), secrets.token_hex(16))
        source_id, end_offsets = _read_ends(kafka, topic.source.topic)
        erased = ErasedIds(
            topic=topic.name,
            source=topic.source.topic,
            field=field,
            path="" if field in topic.source.constants else topic.source.fields.get(field, field),
            is_integer=kinds[field] == "integer",
            salt=salt,
            hashes=sorted(hash_id(salt, text.encode()) for text in ids),
            erased_ms=kafka.clients.now_ms(),
            source_id=source_id,
            end_offsets=end_offsets,
        )
        # Other readers of the list skip an entry whose topic does not exist.
        entry = {"topic": topic.name + SOURCE_SUFFIX, "topic_id": None, _ENTRY: asdict(erased)}
        key = f"{entry['topic']}#{secrets.token_hex(16)}"
        erased_list(kafka).write({key: entry})


def _read_ends(kafka: KafkaSettings, source: str) -> tuple[str, list[int]]:
    """Return the id and the end offsets of a source. An erasure must not fail for lack of them: times serve instead."""
    admin = KafkaAdmin.connect(kafka)
    try:
        if (shape := admin.topic_shapes([source]).get(source)) is None:
            return "", []
        places = [(source, partition) for partition in range(shape.partitions)]
        ends = admin.end_offsets(places)
    except TransportError:
        return "", []
    return shape.id, [ends[place] for place in places]


def _end_offset(erased: ErasedIds, partition: int) -> int:
    return erased.end_offsets[partition] if partition < len(erased.end_offsets) else 0
