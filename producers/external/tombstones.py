"""The tombstones of an external topic, as documents that delete a row of a changing table."""

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

import numpy as np

from fluvial.formats.avro.sql_types import TOMBSTONE
from fluvial.formats.columnar.records import I64, Mask, RecordColumns
from fluvial.producers.external.avro_format import PrimitiveDatum
from fluvial.producers.external.cells import RecordFormat, find_value
from fluvial.producers.external.json_format import JsonFormat
from fluvial.producers.external.json_schemas import without_envelope


def find_tombstones(records: RecordColumns) -> Mask:
    """Return which records have a key, but no value."""
    return (records.value.length < 0) & (records.key.length >= 0)


def read_deleted_keys(
    records: RecordColumns, rows: I64, record_format: RecordFormat, key_paths: Mapping[str, str]
) -> dict[int, dict[str, Any]]:
    """Return a deletion for each of some rows. It lacks the parts of the primary key that the record key lacks.

    ``key_paths`` has the column of each path from which other records get their primary key.

    Raises:
        RegistryUnavailableError: the schema of a key is not known yet, and the registry is unavailable.
    """
    keys = read_keys(records, rows, record_format) if len(rows) else []
    return {row: _place_key(key, key_paths) | {TOMBSTONE: True} for row, key in zip(rows.tolist(), keys, strict=True)}


def read_keys(records: RecordColumns, rows: I64, record_format: RecordFormat) -> list[Any]:
    """Return the keys of some records, as objects or plain values."""
    keys = records.key.take(rows)
    as_values = replace(
        records,
        offset=records.offset[rows],
        timestamp=records.timestamp[rows],
        key=keys,
        value=keys,
        header_start=np.full(len(rows), -1),
    )
    documents, errors = record_format.decode(as_values)
    primitives = {error.row: error.value for error in errors if isinstance(error, PrimitiveDatum)}
    # Keys are often JSON although the values are not.
    readings = zip(documents, JsonFormat().decode(as_values)[0], keys.tolist(), strict=True)
    return [
        primitives.get(row, without_envelope(in_format or in_json or _read_plain_key(key or b"")))
        for row, (in_format, in_json, key) in enumerate(readings)
    ]


def _read_plain_key(key: bytes) -> Any:
    if key.startswith(b"\0"):  # a schema id or a binary number, which is no text
        return None
    with suppress(ValueError):
        if key.startswith(b'"'):
            return json.loads(key)
    return key


def _place_key(key: Any, key_paths: Mapping[str, str]) -> dict[str, Any]:
    if not isinstance(key, dict):
        return dict.fromkeys(key_paths, key) if len(key_paths) == 1 else {}
    document = {}
    for path, column in key_paths.items():
        values = (find_value(key, name) for name in (path, path.rpartition(".")[2], column))
        document[path] = next((value for value in values if value is not None), None)
    return document
