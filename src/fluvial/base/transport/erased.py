"""The list of erased records, which Kafka still has: sinks, rebuilds, archives, live rows and redrives ignore them.

Kafka cannot delete single records, so `fluvial erase` stores their offsets in a compacted topic, "the list". It never contains
the erased ids. An "entry" is one JSON record of that topic. This module writes and reads three kinds:

- The offsets of erased records in one partition.
- Outdated records: records of a result topic that newer ones have replaced, and that an erasure hides too. They are too many for
  lists of offsets, so an entry has a bitmap for one block of offsets.
- The announcement of a ``DELETE`` statement, by which an undo or a restore finds that statement.
"""

import base64
import hashlib
import json
import zlib
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any

import numpy as np

from fluvial.base.formats.columnar.records import (
    I64,
    Mask,
    RecordColumns,
    take_records,
)
from fluvial.base.formats.versions import ERASURE_ENTRY
from fluvial.base.transport.admin import KafkaAdmin, partitions_of
from fluvial.base.transport.control import ControlTopic
from fluvial.base.transport.offset_bitmaps import OffsetBitmaps
from fluvial.base.transport.offsets import PartitionId
from fluvial.settings import KafkaSettings

ERASED_TOPIC = "fluvial.erased-records"
# 100,000 offsets take at most 300 kB, well below the usual limit of a record.
OFFSETS_PER_RECORD = 100_000

ErasedOffsets = Mapping[PartitionId, I64]
NOTHING_ERASED: ErasedOffsets = {}
_NO_OFFSETS = np.zeros(0, np.int64)


@dataclass(frozen=True, slots=True)
class MarkedViews:
    """The generation of each view and stored table (``table:NAME``) at the time of an erasure, and the field that has the id.

    These generations have already read the erased records, and remove them when they reach the erasure's mark in the log. So they
    must not skip the records after a restart, or they would not remove the rows that they have already passed on. Other views and
    later generations skip the records.
    """

    field: str
    generations: Mapping[str, int]


@dataclass(frozen=True, slots=True)
class DeletionPlace:
    """The offsets of a ``DELETE`` in the table's own topic.

    Its lasting marks are in that topic, and name the deleted events by their values, so that a rebuild can delete them again.

    Attributes:
        mark_offsets: the first offset and the end of the lasting marks, in partition 0.
        seen_offsets: by partition. The statement has evaluated its condition on the records before these offsets.
        done_offsets: by partition. The records from these offsets on have reached the tasks after the statement's marks.
    """

    topic_id: str
    mark_offsets: Sequence[int]
    seen_offsets: Sequence[int]
    done_offsets: Sequence[int]

    def select_end_offsets(self, identity: Sequence[str]) -> Sequence[int]:
        """Return the offsets before which its lasting marks apply, in a table with these columns as its identity."""
        # With an identity, the table has dropped all repetitions until the marks. Without one, equal events were new ones.
        return self.done_offsets if identity else self.seen_offsets


@dataclass(frozen=True, slots=True)
class AnnouncedDeletion:
    """A ``DELETE`` that removes a number of ``events``. Its marks have the id ``statement``, and follow ``time_ms``.

    Without a ``place``, it has no marks in the table's own topic from which a rebuild could repeat it.
    """

    statement: str
    table: str
    events: int
    time_ms: int
    place: DeletionPlace | None = None


def erased_list(kafka: KafkaSettings) -> ControlTopic[dict[str, Any]]:
    """Return the topic with the entries of the list."""
    topic = kafka.topic(ERASED_TOPIC)
    parse = partial(ERASURE_ENTRY.parse, location=topic)
    return ControlTopic(kafka, topic, lambda entry: json.dumps(ERASURE_ENTRY.add_version(entry)).encode(), parse)


def read_erased(
    kafka: KafkaSettings, topics: Iterable[str] | None = None, *, below_generation: int | None = None
) -> ErasedOffsets:
    """Return the ascending offsets of the erased records of some topics, or of all. Blocking.

    ``below_generation`` selects what was erased while workers had a lower generation. Workers ignore only these records:
    what they compute again in the same generation must not change.

    Raises:
        TransportError: Kafka does not answer.
    """
    entries = _read_entries(kafka, topics)
    return _offsets_of(e for e in entries if below_generation is None or e["generation"] < below_generation)


def read_skipped_by_views(
    kafka: KafkaSettings, topics: Iterable[str], generations: Mapping[str, int]
) -> dict[str, ErasedOffsets]:
    """Return the erased records that each view skips: all but those that its generation removes at a mark. Blocking.

    Raises:
        TransportError: Kafka does not answer.
    """
    entries = _read_entries(kafka, topics) if generations else []
    return {
        view: _offsets_of(entry for entry in entries if not _is_marked(entry, view, generation))
        for view, generation in generations.items()
    }


def read_marked_fields(kafka: KafkaSettings, topic: str, view: str, generation: int) -> set[str]:
    """Return the id fields of the erasures in a topic that this generation of a view applies at a mark. Blocking.

    Raises:
        TransportError: Kafka does not answer.
    """
    return {entry["views"]["field"] for entry in _read_entries(kafka, [topic]) if _is_marked(entry, view, generation)}


def _is_marked(entry: Mapping[str, Any], view: str, generation: int) -> bool:
    return "views" in entry and generation <= entry["views"]["generations"].get(view, -1)


def read_outdated(kafka: KafkaSettings, topics: Iterable[str] | None = None) -> OffsetBitmaps:
    """Return the records of result topics that were erased because newer ones had replaced them. Blocking.

    Some of them delete a row. A reader that already has that row still needs such a record.

    Raises:
        TransportError: Kafka does not answer.
    """
    return _outdated_of(_read_entries(kafka, topics))


def _outdated_of(entries: Iterable[Mapping[str, Any]]) -> OffsetBitmaps:
    outdated = OffsetBitmaps()
    for entry in entries:
        if stored := entry.get("outdated"):
            outdated.add_block(
                (entry["topic"], entry["partition"], stored["block"]), base64.b64decode(stored["bitmap"])
            )
    return outdated


def store_outdated(kafka: KafkaSettings, outdated: OffsetBitmaps) -> None:
    """Add outdated records of result topics to the list. An entry replaces the previous one of its block. Blocking.

    Raises:
        TransportError: Kafka does not accept it.
    """
    listed = read_outdated(kafka, {topic for topic, _, _ in outdated.blocks})
    entries = {}
    for block, bitmap in outdated.blocks.items():
        previous_bitmap = listed.blocks.get(block)
        listed.add_block(block, bitmap)
        if listed.blocks[block] != previous_bitmap:
            topic, partition, number = block
            stored = {"block": number, "bitmap": base64.b64encode(listed.blocks[block]).decode()}
            entries[f"{topic}[{partition}]~{number}"] = _entry(topic, partition, 0, _NO_OFFSETS) | {"outdated": stored}
    if entries:
        _write_entries(kafka, entries)


class ErasedRowFilter:
    """Finds the erased rows of a result topic, for a reader that outlives erasures. Blocking, and not thread-safe."""

    def __init__(self, kafka: KafkaSettings, topic: str) -> None:
        self._kafka = kafka
        self._topic = topic
        self._admin = KafkaAdmin.connect(kafka)
        self._list_ends: Mapping[PartitionId, int] = {}
        self._offsets = NOTHING_ERASED
        self._outdated = OffsetBitmaps()

    def refresh(self) -> None:
        """Read the list again if it has grown, which one request shows.

        Raises:
            TransportError: Kafka does not answer, or denies access.
        """
        places = list(self._list_ends)
        if not places:
            shapes = self._admin.topic_shapes([self._kafka.topic(ERASED_TOPIC)])
            places = partitions_of({topic: shape.partitions for topic, shape in shapes.items()})
        ends = self._admin.end_offsets(places)
        if ends != self._list_ends and any(ends.values()):
            entries = _read_entries(self._kafka, [self._topic])
            self._offsets = _offsets_of(entries)
            self._outdated = _outdated_of(entries)
        self._list_ends = ends

    def find_erased(self, records: RecordColumns) -> Mask:
        """Return which records were erased before the last `refresh`."""
        is_listed = np.isin(records.offset, self._offsets.get((records.topic, records.partition), ()))
        return is_listed | self._outdated.contains(records)


def store_erased(
    kafka: KafkaSettings,
    erased: ErasedOffsets,
    generation: int,
    views: MarkedViews | None = None,
) -> None:
    """Add records to the list. Blocking; returns when Kafka has stored it.

    ``generation`` is the workers' present one. ``views`` are the views and tables that remove the records at a mark.

    Raises:
        TransportError: Kafka does not accept it.
    """
    entries: dict[str, dict[str, Any]] = {}
    marked = {"views": asdict(views)} if views else {}
    for (topic, partition), offsets in sorted(erased.items()):
        for at in range(0, len(offsets), OFFSETS_PER_RECORD):
            part = offsets[at : at + OFFSETS_PER_RECORD]
            entries[f"{topic}[{partition}]@{part[0]}"] = _entry(topic, partition, generation, part) | marked
    if entries:
        _write_entries(kafka, entries)


def announce_deletions(kafka: KafkaSettings, topic: str, deletion: AnnouncedDeletion) -> None:
    """Note that a topic gets deletion marks. Blocking.

    Raises:
        TransportError: Kafka does not accept it.
    """
    fields = asdict(deletion)
    entry = {"topic": topic, "has_deletions": True, "place": fields.pop("place"), "deletion": fields}
    _write_entries(kafka, {f"{topic}|deletions|{deletion.statement}": entry})


def read_deletions(kafka: KafkaSettings) -> list[AnnouncedDeletion]:
    """Return the announced deletions of all tables. Blocking.

    Raises:
        TransportError: Kafka does not answer.
    """
    entries = dict(erased_list(kafka).read_all()).values()
    return [
        AnnouncedDeletion(**entry["deletion"], place=DeletionPlace(**entry["place"]) if entry.get("place") else None)
        for entry in entries
        if "deletion" in entry
    ]


def _entry(topic: str, partition: int, generation: int, offsets: I64) -> dict[str, Any]:
    return {"topic": topic, "partition": partition, "generation": generation, "offsets": _packed(offsets)}


def _write_entries(kafka: KafkaSettings, entries: Mapping[str, Mapping[str, Any]]) -> None:
    ids = KafkaAdmin.connect(kafka).topic_ids({entry["topic"] for entry in entries.values()})
    erased_list(kafka).write(
        {key: {**entry, "topic_id": ids.get(entry["topic"], "")} for key, entry in entries.items()}
    )


def _read_entries(kafka: KafkaSettings, topics: Iterable[str] | None) -> list[dict[str, Any]]:
    """Return the entries with erased or outdated records of some topics, or of all, except those of deleted topics."""
    entries = [entry for _, entry in erased_list(kafka).read_all() if "has_deletions" not in entry]
    selected = {entry["topic"] for entry in entries}
    if topics is not None:
        selected &= set(topics)
    if not selected:
        return []
    admin = KafkaAdmin.connect(kafka)
    selected &= admin.find_partition_counts(selected).keys()
    # A topic that was deleted and created again has other records at these offsets.
    ids = admin.topic_ids(selected)
    return [
        entry for entry in entries if entry["topic"] in selected and entry["topic_id"] == ids.get(entry["topic"], "")
    ]


def _offsets_of(entries: Iterable[Mapping[str, Any]]) -> ErasedOffsets:
    parts: dict[PartitionId, list[I64]] = defaultdict(list)
    for entry in entries:
        if len(offsets := _unpacked(entry["offsets"])):
            parts[entry["topic"], entry["partition"]].append(offsets)
    return {place: np.unique(np.concatenate(offsets)) for place, offsets in parts.items()}


def hash_id(salt: str, value: bytes) -> str:
    """Return the salted hash that is stored instead of an erased id. ``salt`` is hexadecimal."""
    return hashlib.blake2b(value, digest_size=16, salt=bytes.fromhex(salt)).hexdigest()


def without_erased(records: RecordColumns, erased: ErasedOffsets) -> RecordColumns:
    """Return the records that are not erased; all other properties stay the same."""
    gone = erased.get((records.topic, records.partition))
    if gone is None or not len(records):
        return records
    rows = np.flatnonzero(~np.isin(records.offset, gone))
    return select_records(records, rows)


def select_records(records: RecordColumns, rows: I64) -> RecordColumns:
    """Return some of the records."""
    return records if len(rows) == len(records) else take_records(records, rows)


def _packed(offsets: I64) -> str:
    """Encode ascending offsets: their differences are small and compress well."""
    return base64.b85encode(zlib.compress(np.diff(offsets, prepend=0).astype("<i8").tobytes())).decode()


def _unpacked(text: str) -> I64:
    offsets: I64 = np.cumsum(np.frombuffer(zlib.decompress(base64.b85decode(text)), "<i8"))
    return offsets
