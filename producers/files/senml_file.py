"""Reads SenML (RFC 8428) in JSON for an import. Records become the same readings as at the gateway.

A "pack" is an array of records, each with one measured value. Base values, such as the base name ``bn`` and the base time ``bt``,
apply to all later records of their pack.
"""

import json
from collections.abc import Iterator
from typing import Any

import numpy as np

from fluvial.producers.convert.named_fields import read_measure
from fluvial.producers.convert.time_parser import LATEST_EPOCH
from fluvial.producers.convert.times import format_time
from fluvial.producers.convert.written_values import UnparsedEvent
from fluvial.producers.files.input_files import InputFile
from fluvial.producers.files.json_objects import split_objects
from fluvial.producers.files.record_file import RecordBatch, truncated_batch
from fluvial.producers.files.record_paths import Record
from fluvial.producers.files.rejections import RejectedLine
from fluvial.producers.files.text_files import TextBlockReader
from fluvial.producers.gateway.senml import LABELS, RELATIVE_BELOW, SenmlError, parse_senml_records

_BASE_FIELDS = frozenset(name for label, name in LABELS.items() if label < 0)


def is_senml(beginning: bytes) -> bool:
    """Whether a JSON text begins with a SenML record: it has a base name or time, or only SenML's fields."""
    try:
        record, _ = json.JSONDecoder().raw_decode(beginning.decode(errors="replace").lstrip("[ \t\r\n"))
    except ValueError, RecursionError:
        return False
    if not isinstance(record, dict) or any(isinstance(value, list | dict) for value in record.values()):
        return False
    if record.keys() >= {"bn", "bt"}:
        return True
    seconds = record.get("bt", record.get("t", 0))
    if not isinstance(seconds, int | float) or seconds > LATEST_EPOCH:
        return False
    if not record.keys() <= set(LABELS.values()):
        return False
    return bool(record.keys() & _BASE_FIELDS) or (isinstance(record.get("n"), str) and seconds >= RELATIVE_BELOW)


def read_senml(file: InputFile, encoding: str | None, size: int) -> Iterator[RecordBatch]:
    """Yield the records with a value, each with its own fields and those of a sensor reading."""
    blocks = TextBlockReader(file, size, encoding)
    parser = _PackParser()
    for data, final in blocks.read_unconsumed():
        batch = parser.parse(data, final, blocks)
        if batch.records or batch.rejected:
            yield batch
    if blocks.damage:
        yield truncated_batch(blocks.line, blocks.damage, blocks.position)


class _PackParser:
    """Carries base values from block to block, up to the end of their pack."""

    def __init__(self) -> None:
        self._base: dict[str, Any] = {}

    def parse(self, data: bytes, final: bool, blocks: TextBlockReader) -> RecordBatch:
        starts, ends, line_offsets, parsed_bytes, parsed_lines = split_objects(np.frombuffer(data, np.uint8), final)
        records = []
        lines = []
        texts = []
        rejected = []
        previous_end = 0
        for start, end, line in zip(starts.tolist(), ends.tolist(), (line_offsets + blocks.line).tolist(), strict=True):
            self._skip(data[previous_end:start])
            previous_end = end
            text = data[start:end].decode(errors="backslashreplace")
            try:
                record = self._resolve(data[start:end])
            except SenmlError as error:
                rejected.append(RejectedLine(line, str(error), text))
                continue
            if record is not None:
                records.append(record)
                lines.append(line)
                texts.append(text)
        self._skip(data[previous_end:parsed_bytes])
        blocks.consume(parsed_bytes, parsed_lines)
        return RecordBatch(records, lines, texts.__getitem__, rejected, blocks.position)

    def _skip(self, between_records: bytes) -> None:
        if b"[" in between_records:
            self._base = {}

    def _resolve(self, text: bytes) -> Record | None:
        """Return a record with its reading, or None if it has only base values."""
        try:
            record = json.loads(text)
        except ValueError, RecursionError:
            self._base = {}  # the record may have changed them
            raise SenmlError("not JSON") from None
        reading = dict(parse_senml_records([self._base, record], now_ms=0)).get(1)
        if isinstance(record, dict):
            self._base |= {name: record[name] for name in record.keys() & _BASE_FIELDS}
        if reading is None:
            return None
        if isinstance(reading, UnparsedEvent):
            raise SenmlError(reading.reason)
        if (number := read_measure(reading["value"])) is None:
            raise SenmlError("SenML: not a number or a boolean")
        if reading["event_time"] < RELATIVE_BELOW * 1_000:
            raise SenmlError("SenML: the time is relative to when the pack was sent; add that time as bt")
        return {**record, **reading, "value": float(number), "event_time": format_time(reading["event_time"], 1_000)}
