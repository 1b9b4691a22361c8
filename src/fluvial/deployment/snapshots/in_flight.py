"""Reads and encodes the *in-flight records* of a snapshot: the records between its checkpoints and the ends of their logs.

Each partition writes its checkpoints independently. So one checkpoint may include shuffled records that, according to another
checkpoint, have not been sent yet. A restore replays the in-flight records to bring all partitions to the same moment.
"""

import asyncio
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Self

import numpy as np

from fluvial.base.formats.avro.decode_kernel import FRAME
from fluvial.base.formats.avro.decode_program import STAGE
from fluvial.base.formats.avro.header_ids import WriterSchemas
from fluvial.base.formats.avro.schema import RegistryUnavailableError
from fluvial.base.formats.columnar.records import RecordColumns, Spans, before_offset
from fluvial.base.formats.division import is_task_topic
from fluvial.base.formats.packs import open_packs
from fluvial.base.formats.record_batches import all_headers
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.erased import select_records
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.base.transport.offsets import PartitionId
from fluvial.base.transport.reading import open_log_reader, read_batches
from fluvial.base.transport.registry import open_registry
from fluvial.errors import SchemaError, TransportError
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.table_lists import decode_array, encode_array
from fluvial.stream_apps.log.bounds import Log

# The records are held in memory, also in the worker that takes the daily snapshot.
MAX_IN_FLIGHT_BYTES = 128 << 20
# Disconnecting waits for the last fetch, which finds no records.
FETCH_WAIT_MS = 5


@dataclass(frozen=True, slots=True)
class InFlightRecords:
    """The in-flight records of all partitions.

    Attributes:
        batches: in the order of their offsets within each partition.
        schemas: the schemas with which the records are written, by the text of their id or GUID.
    """

    batches: Sequence[RecordColumns] = ()
    schemas: Mapping[str, Any] = field(default_factory=dict)

    def to_json(self) -> dict[str, Any]:
        """Return the stored form."""
        return {"batches": list(map(_encode_batch, self.batches)), "schemas": self.schemas}

    @classmethod
    def from_json(cls, stored: Mapping[str, Any]) -> Self:
        """Undo `to_json`."""
        return cls(list(map(_decode_batch, stored["batches"])), stored["schemas"])


class _TooLongError(Exception):
    """The in-flight records exceed `MAX_IN_FLIGHT_BYTES`."""


def capture_in_flight(
    settings: Settings, logs: Mapping[str, Log], first_offsets: Mapping[PartitionId, int]
) -> tuple[InFlightRecords, str]:
    """Return the records from ``first_offsets`` on, and an empty text. Blocking.

    If they cannot be captured, return no records and the reason.
    """
    for (topic, partition), offset in first_offsets.items():
        if not logs[topic].first_offsets[partition] <= offset <= logs[topic].end_offsets[partition]:
            return InFlightRecords(), f"{topic} did not have the records after its checkpoints"
    try:
        ends = KafkaAdmin.connect(settings.kafka).last_stable_offsets(list(first_offsets)) if first_offsets else {}
        ranges = {place: (first, ends[place]) for place, first in first_offsets.items() if first < ends[place]}
        batches = asyncio.run(_read_batches(settings, ranges)) if ranges else []
        return InFlightRecords(batches, dict(_read_schemas(settings, batches))), ""
    except _TooLongError:
        return InFlightRecords(), f"the checkpoints were more than {MAX_IN_FLIGHT_BYTES >> 20} MB of records behind"
    except (TransportError, RegistryUnavailableError) as error:  # the tables are worth a snapshot without them
        return InFlightRecords(), error.message


async def _read_batches(settings: Settings, ranges: Mapping[PartitionId, tuple[int, int]]) -> list[RecordColumns]:
    batches = []
    size_bytes = 0
    for topic in sorted({topic for topic, _ in ranges}):
        own_ranges = {partition: offsets for (name, partition), offsets in ranges.items() if name == topic}
        async with open_log_reader(settings.kafka, {topic}, wait_ms=FETCH_WAIT_MS) as reader:
            async for batch in read_batches(reader, topic, own_ranges):
                first, end = own_ranges[batch.partition]
                records = before_offset(batch.columns(), end)
                batches.append(_copy_records(select_records(records, np.flatnonzero(records.offset >= first))))
                size_bytes += sum(array.nbytes for array in _list_arrays(batches[-1]).values())
                if size_bytes > MAX_IN_FLIGHT_BYTES:
                    raise _TooLongError
    return batches


def _copy_records(records: RecordColumns) -> RecordColumns:
    """Return records with a buffer of their own. The buffer of a fetch also has earlier records, which may be erased."""
    if not len(records):
        return columns_of(records.topic, records.partition, [], records.next_offset)
    starts = [int(spans.start[0]) for spans in (records.key, records.value) if spans.length[0] >= 0]
    begin = min([*starts, int(records.header_start[0])])
    last = columns_of("", 0, [PlainRecord(0, 0, None, None, all_headers(records, len(records) - 1))], 0)
    end = int(records.header_start[-1] + len(last.value.buffer) - last.header_start[0])
    arrays = _list_arrays(records)
    # `WriterSchemas.framed` needs room before the first value.
    arrays["buffer"] = np.pad(records.value.buffer[begin:end], FRAME)
    for name in ("key_start", "value_start", "header_start"):
        arrays[name] = np.maximum(arrays[name] - begin + FRAME, 0)
    return _build_batch(records.topic, records.partition, records.next_offset, arrays)


def _read_schemas(settings: Settings, batches: Iterable[RecordColumns]) -> Iterator[tuple[str, Any]]:
    batches = (open_packs(one, one.topic)[0].records if is_task_topic(one.topic) else one for one in batches)
    with open_registry(settings.registry) as registry:
        schemas = WriterSchemas(registry)
        schema_ids = {one for records in batches for one in np.unique(schemas.framed(records, STAGE)[1]).tolist()}
        for schema_id in sorted(one for one in schema_ids if one >= 0):
            with suppress(SchemaError):  # such records are dead letters
                yield str(schemas.original_id(schema_id)), schemas.by_id(schema_id)


def _list_arrays(records: RecordColumns) -> dict[str, Any]:
    return {
        "buffer": records.value.buffer,
        "offset": records.offset,
        "timestamp": records.timestamp,
        "key_start": records.key.start,
        "key_length": records.key.length,
        "value_start": records.value.start,
        "value_length": records.value.length,
        "header_start": records.header_start,
    }


def _build_batch(topic: str, partition: int, next_offset: int, arrays: Mapping[str, Any]) -> RecordColumns:
    buffer = arrays["buffer"]
    buffer.flags.writeable = False
    keys = Spans(buffer, arrays["key_start"], arrays["key_length"])
    values = Spans(buffer, arrays["value_start"], arrays["value_length"])
    return RecordColumns(
        topic, partition, arrays["offset"], arrays["timestamp"], keys, values, arrays["header_start"], next_offset
    )


def _encode_batch(records: RecordColumns) -> dict[str, Any]:
    return {
        "topic": records.topic,
        "partition": records.partition,
        "next_offset": int(records.next_offset),
        "arrays": {name: encode_array(np.ascontiguousarray(array)) for name, array in _list_arrays(records).items()},
    }


def _decode_batch(stored: Mapping[str, Any]) -> RecordColumns:
    arrays = {name: decode_array(*array) for name, array in stored["arrays"].items()}
    return _build_batch(stored["topic"], stored["partition"], stored["next_offset"], arrays)
