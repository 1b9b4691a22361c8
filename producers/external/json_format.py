"""Decodes the JSON records of an external topic, plain or after Confluent's schema id.

`JsonFormat` builds a dict for each record. It only uses a schema for its logical types, such as integers that are times.
`JsonScanner` is the fast path for records without these: it returns just the "cells", which are the texts at the declared paths.
"""

import json
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from fluvial.base.formats.avro.decode_kernel import FRAME
from fluvial.base.formats.columnar.records import RecordColumns, RowError, Spans
from fluvial.producers.convert.json_scanner import SCALAR, SCANNED, ScanOutput, build_tree, scan_json
from fluvial.producers.convert.json_values import decode_json
from fluvial.producers.convert.written_values import WrittenNumber
from fluvial.producers.external.cells import DECODE, Cells, cells_of_documents
from fluvial.producers.external.json_schemas import (
    PAYLOAD,
    TYPE_NAME,
    JsonSchemaSource,
    TypedSchemas,
    decode_logical_types,
)

NOT_JSON = "NotJson"
# Python's producers write NaN and Infinity, which JSON lacks. They only matter in a field that is read.
_DECODER = json.JSONDecoder(parse_float=WrittenNumber, parse_constant=WrittenNumber, strict=False)


class JsonFormat:
    """A `RecordFormat` that uses Python's parser."""

    def __init__(self, schemas: JsonSchemaSource | None = None) -> None:
        """Without ``schemas``, schema ids are ignored."""
        self._schemas = None if schemas is None else TypedSchemas(schemas)

    def decode(self, records: RecordColumns) -> tuple[list[Any], list[RowError]]:
        """Return a dict for each record, and the errors.

        Raises:
            RegistryUnavailableError: a schema is not known yet, and the registry is unavailable.
        """
        documents, errors = _parse_all(_without_frames(records.value))
        schemas = self._schemas.find(records) if self._schemas else {}
        return [decode_logical_types(document, schemas.get(row)) for row, document in enumerate(documents)], errors

    def may_have_logical_types(self, records: RecordColumns, paths: Sequence[str]) -> bool:
        """Return whether values at these paths may need `decode`, because a `JsonScanner` only finds their texts."""
        reads_envelope = any(path.partition(".")[0] == PAYLOAD for path in paths)
        if reads_envelope and TYPE_NAME.search(records.value.buffer.tobytes()):
            return True
        return bool(self._schemas and self._schemas.find(records))


class JsonScanner:
    """Finds the values at some paths without a Python object per record. Thread-safe."""

    def __init__(self, paths: Sequence[str]) -> None:
        self._paths = paths
        self._tree = build_tree([tuple(path.split(".")) for path in paths])

    def scan(self, records: RecordColumns) -> tuple[Cells, list[RowError]]:
        """Return the cells and the errors. Python's parser reads the records on which the compiled scanner gives up."""
        values = _without_frames(records.value)
        data = np.append(values.buffer, np.uint8(0))
        # An item and the separator after it have two bytes or more. Room for items takes no memory until it is used.
        out, items = scan_json(Spans(data, values.start, values.length), self._tree, len(data) // 2)
        cells = _as_cells(out, items)
        unusual = np.flatnonzero(out.outcome != SCANNED)
        if not len(unusual):
            return cells, []
        documents, errors = _parse_all(values.take(unusual))
        errors = [replace(error, row=int(unusual[error.row])) for error in errors]
        return cells.with_rows(unusual, cells_of_documents(documents, self._paths)), errors


def _as_cells(out: ScanOutput, list_items: Spans) -> Cells:
    """Return the scanner's output as cells, whose items are those of the lists and then the scalars. This changes ``out``."""
    is_scalar = out.shape == SCALAR
    starts = np.concatenate((list_items.start, out.start[is_scalar]))
    lengths = np.concatenate((list_items.length, out.length[is_scalar]))
    out.start[is_scalar] = np.arange(len(list_items), len(starts))
    out.length[is_scalar] = 1
    return Cells(out.shape, out.start, np.maximum(out.length, 0), Spans(list_items.buffer, starts, lengths))


def _without_frames(values: Spans) -> Spans:
    """Return the values without Confluent's framing, which begins with a 0 byte. Values that have none stay whole."""
    frame = np.zeros(len(values), np.int64)
    long_enough = np.flatnonzero(values.length > FRAME)
    frame[long_enough[values.buffer[values.start[long_enough]] == 0]] = FRAME
    return Spans(values.buffer, values.start + frame, values.length - frame)


def _parse_all(values: Spans) -> tuple[list[Any], list[RowError]]:
    documents, errors = [], []
    for row, value in enumerate(values.tolist()):
        document, problem = (None, "") if value is None else _parse(value)
        documents.append(document)
        if problem:
            errors.append(RowError(row, DECODE, NOT_JSON, problem))
    return documents, errors


def _parse(value: bytes) -> tuple[dict[str, Any] | None, str]:
    """Return an object, or None and the reason. Invalid UTF-8 only matters in a field that is read."""
    try:
        document = decode_json(value.decode("utf-8-sig", "surrogateescape"), _DECODER)
    except json.JSONDecodeError as e:
        return None, f"not JSON: {e.msg.removesuffix(' at')} at character {e.pos + 1}"
    except RecursionError:
        return None, "not JSON: nested too deeply"
    except ValueError:
        return None, "not JSON: an integer has too many digits"
    return (document, "") if isinstance(document, dict) else (None, "JSON, but not an object")
