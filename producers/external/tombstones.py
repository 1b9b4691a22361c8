"""Decodes the record keys of an external topic, and finds the rows of a changing table that its tombstones delete.

A tombstone has no value, so its key must supply the primary key of the row.
"""

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

import numpy as np

from fluvial.base.formats.columnar.records import I64, Mask, RecordColumns
from fluvial.producers.external.avro_format import PrimitiveDatum
from fluvial.producers.external.cells import RecordFormat, find_value
from fluvial.producers.external.json_format import JsonFormat
from fluvial.producers.external.json_schemas import without_envelope
from fluvial.stream_apps.declare.external import KEY

# How Kafka Connect's StringConverter writes a key: Struct{shop=a,id=7}.
_STRUCT = re.compile(r"Struct\{(\w+=.*)\}", re.DOTALL)


def find_tombstones(records: RecordColumns) -> Mask:
    """Return which records have a key, but no value."""
    return (records.value.length < 0) & (records.key.length >= 0)


def read_keys(records: RecordColumns, rows: I64, record_format: RecordFormat) -> list[Any]:
    """Return the keys of some records, as objects or plain values.

    Raises:
        RegistryUnavailableError: the schema of a key is not known yet, and the registry is unavailable.
    """
    if not len(rows):
        return []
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
    as_json = JsonFormat().decode(as_values)[0] if errors else documents
    readings = zip(documents, as_json, keys.tolist(), strict=True)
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
        if struct := _STRUCT.fullmatch(key.decode()):
            return dict(field.split("=", 1) for field in re.split(r",(?=\w+=)", struct[1]))
    return key


def as_key_fields(key: Any) -> dict[str, Any]:
    """Return what the paths ``$key.NAME`` read. A key without fields is ``$key.value``."""
    return key if isinstance(key, dict) else {"value": key}


def place_key(key: Any, key_paths: Mapping[str, str]) -> dict[str, Any]:
    """Return the values of a record key by the paths at which other records have their primary key.

    ``key_paths`` has the column for each such path.
    """
    if not isinstance(key, dict):
        return dict.fromkeys(key_paths, key) if len(key_paths) == 1 else {}
    document = {}
    for path, column in key_paths.items():
        last_step = path.rpartition(".")[2]
        names = (path.removeprefix(f"{KEY}."), last_step, column, f"pk.{last_step}")  # the last is Maxwell's
        values = (find_value(key, name) for name in names)
        document[path] = next((value for value in values if value is not None), None)
    return document
