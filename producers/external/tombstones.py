"""The tombstones of an external topic, as documents that delete a row of a changing table."""

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

import numpy as np

from fluvial.avro.sql_types import TOMBSTONE
from fluvial.columnar.records import Mask, RecordColumns
from fluvial.producers.external.cells import RecordFormat, find_value
from fluvial.producers.external.json_format import JsonFormat
from fluvial.producers.external.json_schemas import PAYLOAD, is_envelope


def find_tombstones(records: RecordColumns) -> Mask:
    """Return which records have a key, but no value."""
    return (records.value.length < 0) & (records.key.length >= 0)


def read_tombstones(
    records: RecordColumns, record_format: RecordFormat, key_paths: Mapping[str, str]
) -> dict[int, dict[str, Any]]:
    """Return a document for each tombstone, by row. It lacks the parts of the primary key that the record key lacks.

    ``key_paths`` has the column of each path from which other records get their primary key.

    Raises:
        RegistryUnavailableError: the schema of a key is not known yet, and the registry is unavailable.
    """
    rows = np.flatnonzero(find_tombstones(records))
    keys = records.key.take(rows)
    as_values = replace(
        records,
        offset=records.offset[rows],
        timestamp=records.timestamp[rows],
        key=keys,
        value=keys,
        header_start=np.full(len(rows), -1),
    )
    # Keys are often JSON although the values are not.
    readings = zip(record_format.decode(as_values)[0], JsonFormat().decode(as_values)[0], keys.tolist(), strict=True)
    return {
        row: _place_key(in_format or in_json or _read_plain_key(key or b""), key_paths) | {TOMBSTONE: True}
        for row, (in_format, in_json, key) in zip(rows.tolist(), readings, strict=True)
    }


def _read_plain_key(key: bytes) -> Any:
    if key.startswith(b"\0"):  # a schema id or a binary number, which is no text
        return None
    with suppress(ValueError):
        if key.startswith(b'"'):
            return json.loads(key)
    return key


def _place_key(key: Any, key_paths: Mapping[str, str]) -> dict[str, Any]:
    if isinstance(key, dict) and is_envelope(key):
        key = key[PAYLOAD]
    if not isinstance(key, dict):
        return dict.fromkeys(key_paths, key) if len(key_paths) == 1 else {}
    document = {}
    for path, column in key_paths.items():
        values = (find_value(key, name) for name in (path, path.rpartition(".")[2], column))
        document[path] = next((value for value in values if value is not None), None)
    return document
