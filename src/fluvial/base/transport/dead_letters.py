"""Builds dead letters: records that could not be processed, kept unchanged with their origin and the error.

A service publishes them to ``TOPIC.dead-letter``. That topic also gets reports of the rows that a view leaves out, because an
expression fails or the row is too large. Nothing here performs I/O.
"""

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from fluvial.base.formats.columnar.records import RecordColumns, RowError
from fluvial.base.formats.division import remove_division_number
from fluvial.base.formats.record_batches import all_headers

if TYPE_CHECKING:
    from fluvial.base.formats.packs import PackedRecords

# The errors of `report_left_out_row`.
EXPRESSION_ERROR = "ExpressionError"
ROW_TOO_LARGE = "RowTooLarge"
# The stage of an MQTT message that the gateway has rejected. Its payload is that message, which never became a record.
RECEIVE_STAGE = "receive"
# The error of an event whose identity its table has with other values.
CONFLICT = "Conflict"
# This wording must not change: the message identifies a stored report, which a worker may repeat after an upgrade.
_READERS = re.compile(r" \(pipelines: ([\w:, ]+)\); kept in \S+$")

# The size limit of a record in a dead-letter topic. A dead letter has the unchanged record and a description of the error.
WRAPPED_BYTES = 2 << 20
# The maximum size of a dead letter before compression, a little below the topic's limit.
MAX_PAYLOAD_BYTES = WRAPPED_BYTES - (64 << 10)


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """The record key of a dead letter, which is that of the bad record, and its fields in the schema ``fluvial.DeadLetter``."""

    key: bytes | None
    fields: dict[str, Any]


def name_readers(message: str, readers: Sequence[str]) -> str:
    """Return the error message of an event that is invalid for these tables and views, but not for every reader of its topic."""
    return f"{message} (pipelines: {', '.join(readers)})"


def list_named_readers(error_message: str) -> list[str]:
    """Return the names that `name_readers` has put into the message of a dead letter; none if it concerns all."""
    match = _READERS.search(error_message)
    return match[1].split(", ") if match else []


def dead_letters(records: RecordColumns, errors: list[RowError]) -> list[DeadLetter]:
    """Return a dead letter for each error.

    Parts that would be too large for the dead-letter topic are left out, largest first: the source topic still has them.
    """
    out = []
    for e in errors:
        key, payload, headers = records.key.bytes_at(e.row), records.value.bytes_at(e.row), all_headers(records, e.row)
        sizes = {
            "payload": len(payload or b""),
            "headers": sum(len(name) + len(value or b"") for name, value in headers),
            "key": 2 * len(key or b""),  # it is also the key of the dead letter
        }
        left_out = 0
        while sum(sizes.values()) > MAX_PAYLOAD_BYTES:
            largest = max(sizes, key=lambda part: sizes[part])
            left_out += sizes.pop(largest)
        payload, headers, key = (
            payload if "payload" in sizes else None,
            headers if "headers" in sizes else [],
            key if "key" in sizes else None,
        )
        offset = int(records.offset[e.row])
        where = f"{records.topic}[{records.partition}]@{offset}"
        fields = {
            "payload": payload,
            "topic": records.topic,
            "partition": records.partition,
            "offset": offset,
            "key": key,
            "headers": [{"name": name, "value": value} for name, value in headers],
            "timestamp": int(records.timestamp[e.row]),
            "stage": e.stage,
            "error_type": e.error_type,
            "error_message": f"cannot {e.stage} {where}: {e.message}; kept in {records.topic}.dead-letter",
            "payload_left_out": left_out,
        }
        out.append(DeadLetter(key, fields))
    return out


def packed_dead_letters(packed: "PackedRecords", errors: Sequence[RowError]) -> list[DeadLetter]:
    """Return a dead letter for each error among records that a router has bundled into the packs of a task topic.

    The dead letters name the partitions and offsets in the table's own topic.
    """
    records = replace(packed.records, offset=packed.entries["offset"])
    partitions = packed.entries["partition"]
    return [dead_letters(replace(records, partition=int(partitions[one.row])), [one])[0] for one in errors]


def report_left_out_row(
    view: str, error_type: str, reason: str, values: Mapping[str, str | None], record: tuple[str, int, int, int]
) -> DeadLetter:
    """Return the report of a row or group that a view leaves out. Its payload is no record, but ``values`` as JSON.

    ``record`` is the topic, partition, offset and timestamp of the event, or of the refresh.
    """
    topic, partition, offset, timestamp = record
    letter_topic = f"{remove_division_number(topic)}.dead-letter"
    payload = json.dumps(values, ensure_ascii=False)
    message = name_readers(f"{reason}, for {payload}", [view])
    fields = {
        "payload": payload.encode(),
        "topic": topic,
        "partition": partition,
        "offset": offset,
        "key": None,
        "headers": [],
        "timestamp": timestamp,
        "stage": "aggregate",
        "error_type": error_type,
        "error_message": f"cannot compute {topic}[{partition}]@{offset}: {message}; kept in {letter_topic}",
        "payload_left_out": 0,
    }
    return DeadLetter(None, fields)
