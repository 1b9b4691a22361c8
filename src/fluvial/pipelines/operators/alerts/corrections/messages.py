"""Requests and answers as records of a source partition.

Each is a tick for the earliest possible time, which changes no window, with its content as JSON in `CORRECTION_HEADER`.
Every other reader of the topic treats it like any tick. Keys are named by their hashes. Since the worker may not know a key,
a request has its fields too; an erasure finds these with `requests_with_fields`.
"""

import base64
import json
import logging
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.formats.columnar.hashing import hash_spans
from fluvial.base.formats.columnar.keys import key_spans
from fluvial.base.formats.columnar.records import EARLIEST_MS, I64, Column, Longs, RecordColumns, Spans
from fluvial.base.formats.record_batches import GENERATION_HEADER, TICK_HEADER, UPSTREAM_HEADER, header_values
from fluvial.base.formats.versions import ALERT_CORRECTION
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.pipelines.operators.alerts.state import ALERT_ROW, AlertRows
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.plan.topics import has_row_rules
from fluvial.stream_apps.declare.alerts import CORRECTION_HEADER
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.worker.operators.batch import EVENT, StageBatch

log = logging.getLogger(__name__)

VERSION = 1
# No event has this record key. A compacted topic rejects records without one.
RECORD_KEY = b"\0fluvial-alerts"
# Before base64. That is well below the limit of a record, also with one more key of the greatest length.
REQUEST_BYTES = 160_000
_ODD = np.uint64(0x9E3779B97F4A7C15)


@dataclass(frozen=True, slots=True)
class Request:
    """Rows of a pipeline were corrected or deleted, and Kafka has acknowledged that.

    Attributes:
        keys: the `key_hashes` of their keys.
        since: for each key, the least ``window_start`` (epoch ms) of these rows.
        fields: the columns of the keys. The live windows may have forgotten a key, or never met it: rows also come from corrected
            rows upstream, from new versions of lookups, and from replays. Stored requests can lack them.
    """

    pipeline: str
    generation: int
    keys: I64
    since: I64
    fields: Sequence[Spans] = ()


@dataclass(frozen=True, slots=True)
class Answer:
    """What follows for one key from the stored rows of the windows that had closed before an offset.

    Attributes:
        key: its hash.
        basis: that offset.
        state: the bytes of the key's `RuleState` after these rows.
        expected: the alerts that follow from them, except for resolved ones that are stored already.
        stored: the alerts in the table, with the same exception.
        is_complete: false if further alerts differ, which did not fit into the record.
    """

    rule: str
    generation: int
    key: int
    basis: int
    state: bytes
    expected: AlertRows
    stored: AlertRows
    is_complete: bool


Message = Request | Answer


def key_hashes(key_columns: Sequence[Spans]) -> I64:
    """Return a hash of each key; the columns are those of `fluvial.base.formats.columnar.keys.key_spans`."""
    hashes = np.zeros(len(key_columns[0]), np.uint64)
    for column in key_columns:
        hashes = hashes * _ODD + hash_spans(column)
    return hashes.view(np.int64)


def request_records(
    plan: TopicPlan, pipeline: PlannedPipeline, *, partition: int, generation: int, rows: Mapping[str, Column]
) -> list[ProducerRecord]:
    """Return the requests for ``plan.topic`` after some rows were corrected or deleted; none if no rule reads them.

    Publish them only after Kafka has acknowledged the rows. These need their key fields and ``window_start``. ``generation`` is
    that of the pipeline's workers, also if a replay has written the rows.
    """
    if not has_row_rules(plan, pipeline):
        return []
    starts = rows["window_start"]
    assert isinstance(starts, Longs)
    order = np.argsort(starts.values, kind="stable")
    columns = key_spans(rows, pipeline.key)
    keys, earliest = np.unique(key_hashes(columns)[order], return_index=True)
    since = starts.values[order[earliest]]
    fields = [column.take(order[earliest]) for column in columns]
    sizes = np.full(len(keys), keys.itemsize + since.itemsize)
    for column in fields:
        sizes += column.length + len('"==", ')
    numbers = np.cumsum(sizes) // REQUEST_BYTES
    requests = (
        Request(pipeline.name, generation, keys[part], since[part], [column.take(part) for column in fields])
        for part in (np.flatnonzero(numbers == number) for number in np.unique(numbers))
    )
    return [message_record(plan, partition, request) for request in requests]


def message_record(plan: TopicPlan, partition: int, message: Message) -> ProducerRecord:
    """Return the record of a message for a partition of ``plan.topic``."""
    content: dict[str, Any] = {"version": VERSION, "generation": message.generation}
    if isinstance(message, Request):
        content |= {"pipeline": message.pipeline, "keys": _text(message.keys), "since": _text(message.since)}
        if message.fields:
            content["fields"] = [[_text(text or b"") for text in column.tolist()] for column in message.fields]
    else:
        content |= {
            "rule": message.rule,
            "key": message.key,
            "basis": message.basis,
            "state": _text(message.state),
            "expected": _text(message.expected),
            "stored": _text(message.stored),
            "is_complete": message.is_complete,
        }
    headers = [(TICK_HEADER, b"%d" % EARLIEST_MS), (CORRECTION_HEADER, json.dumps(content).encode())]
    if plan.upstream is None:
        return ProducerRecord(RECORD_KEY, None, tuple(headers), partition)
    # R20: a tick of a rekeyed topic has no key, and names an upstream partition.
    headers += [(UPSTREAM_HEADER, b"0"), (GENERATION_HEADER, b"%d" % message.generation)]
    return ProducerRecord(None, None, tuple(headers), partition)


def messages_in(records: RecordColumns, batch: StageBatch) -> list[tuple[int, Message]]:
    """Return the messages among the ticks of a batch of some records, with their offsets."""
    if batch.kind.max(initial=EVENT) == EVENT:
        return []
    ticks = np.searchsorted(records.offset, batch.offset[batch.kind != EVENT])
    return list(_read_messages(records, ticks, logging.WARNING))


def requests_with_fields(records: RecordColumns, rows: I64) -> Iterator[tuple[int, Request]]:
    """Yield the requests that have the fields of their keys, among some rows of records, with their offsets."""
    for offset, message in _read_messages(records, rows, logging.DEBUG):  # `messages_in` warns
        if isinstance(message, Request) and message.fields:
            yield offset, message


def _read_messages(records: RecordColumns, rows: I64, log_level: int) -> Iterator[tuple[int, Message]]:
    """Yield the messages among some rows of records, with their offsets. Invalid ones are logged and skipped."""
    headers = header_values(records, CORRECTION_HEADER) if len(rows) else None
    if headers is None:
        return
    for row in rows[headers.length[rows] >= 0].tolist():
        offset = int(records.offset[row])
        try:
            location = f"{records.topic}[{records.partition}]@{offset}"
            message = _parse(ALERT_CORRECTION.parse(headers.bytes_at(row) or b"", location))
        except (ValueError, KeyError, TypeError, OverflowError, RecursionError) as error:
            log.log(
                log_level,
                "%s[%d]@%d: ignoring the invalid header %s (%r); `fluvial alerts check` shows whether alerts are wrong",
                records.topic,
                records.partition,
                offset,
                CORRECTION_HEADER,
                error,
            )
        else:
            yield offset, message


def _parse(content: Any) -> Message:
    generation = int(content["generation"])
    if "pipeline" in content:
        keys, since = (np.frombuffer(base64.b64decode(content[name]), "<i8") for name in ("keys", "since"))
        fields = [spans_from_strings(list(map(base64.b64decode, texts))) for texts in content.get("fields", ())]
        if {len(since), *map(len, fields)} != {len(keys)}:
            raise ValueError("keys, times and fields differ in number")
        return Request(str(content["pipeline"]), generation, keys, since, fields)
    return Answer(
        rule=str(content["rule"]),
        generation=generation,
        key=int(np.int64(content["key"])),
        basis=int(content["basis"]),
        state=base64.b64decode(content["state"]),
        expected=np.frombuffer(base64.b64decode(content["expected"]), ALERT_ROW),
        stored=np.frombuffer(base64.b64decode(content["stored"]), ALERT_ROW),
        is_complete=bool(content["is_complete"]),
    )


def _text(data: bytes | AlertRows) -> str:
    return base64.b64encode(data if isinstance(data, bytes) else data.tobytes()).decode()
