"""Decodes the logical types in the JSON records of an external topic, such as integers that are times.

Kafka Connect names these types either in a registered JSON Schema, or in an envelope: a record of the form ``{"schema": ...,
"payload": ...}``.
"""

import json
import re
from collections.abc import Callable, Iterator
from typing import Any
from uuid import UUID

import numpy as np

from fluvial.base.formats.avro.decode_kernel import FRAME
from fluvial.base.formats.avro.header_ids import SCHEMA_ID_HEADER, schema_id_of
from fluvial.base.formats.avro.schema import UnknownSchemaError
from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.base.formats.record_batches import header_values
from fluvial.errors import SchemaError
from fluvial.producers.external.logical_types import NAMES, find_logical_type
from fluvial.producers.files.record_paths import MAX_DEPTH, value_at

# Returns the text of a JSON Schema.
JsonSchemaSource = Callable[[int | UUID], str]

SCHEMA = "schema"
PAYLOAD = "payload"
TYPE_NAME = re.compile(b"|".join(re.escape(f'"{name}"'.encode()) for name in NAMES))


class TypedSchemas:
    """The registered JSON Schemas that have logical types. All other schema ids are ignored: JSON describes itself."""

    def __init__(self, source: JsonSchemaSource) -> None:
        self._source = source
        self._schemas: dict[int | UUID, Any] = {}

    def find(self, records: RecordColumns) -> dict[int, Any]:
        """Return the schema of each record whose registered schema has logical types, by row.

        Raises:
            RegistryUnavailableError: a schema is not known yet, and the registry is unavailable.
        """
        values = records.value
        rows = np.flatnonzero(values.length > FRAME)
        rows = rows[values.buffer[values.start[rows]] == 0]
        ids = values.buffer[values.start[rows, None] + np.arange(1, FRAME)].view(">u4").ravel()
        by_row: dict[int, Any] = {}
        for schema_id in np.unique(ids).tolist():
            if (schema := self._load(schema_id)) is not None:
                by_row |= dict.fromkeys(rows[ids == schema_id].tolist(), schema)
        if (headers := header_values(records, SCHEMA_ID_HEADER)) is not None:
            texts = headers.tolist()
            schemas = {text: self._load(schema_id_of(text or b"")) for text in set(texts)}
            by_row |= {row: schemas[text] for row, text in enumerate(texts) if schemas[text] is not None}
        return by_row

    def _load(self, schema_id: int | UUID | None) -> Any:
        if schema_id is None:
            return None
        if schema_id not in self._schemas:
            try:
                text = self._source(schema_id)
                self._schemas[schema_id] = json.loads(text) if TYPE_NAME.search(text.encode()) else None
            except UnknownSchemaError:  # not kept: there may be any number of them
                return None
            except SchemaError, ValueError, RecursionError:
                self._schemas[schema_id] = None
        return self._schemas[schema_id]


def is_envelope(document: Any) -> bool:
    """Return whether Connect's ``JsonConverter`` has written a record together with its schema."""
    return isinstance(document, dict) and document.keys() == {SCHEMA, PAYLOAD} and isinstance(document[SCHEMA], dict)


def without_envelope(document: Any) -> Any:
    """Return a record without the schema that Connect may have written around it."""
    return document[PAYLOAD] if is_envelope(document) else document


def decode_logical_types(document: Any, registered: Any) -> Any:
    """Return a record whose values are decoded by its ``registered`` schema, which may be None, or by its envelope."""
    if isinstance(document, dict) and registered is not None:
        decoded = _decode(document, registered, registered, 0)
        return decoded if isinstance(decoded, dict) else document
    if is_envelope(document):
        return document | {PAYLOAD: _decode(document[PAYLOAD], document[SCHEMA], None, 0)}
    return document


def _decode(value: Any, node: Any, root: Any, depth: int) -> Any:
    """Decode a value by its ``node`` in a schema. References are resolved in ``root``, the whole JSON Schema."""
    if value is None or not isinstance(node, dict) or depth > MAX_DEPTH:
        return value
    if (logical_type := find_logical_type(node)) is not None:
        return logical_type.decode(value)
    if isinstance(reference := node.get("$ref"), str) and reference.startswith("#"):
        return _decode(value, value_at(root, tuple(reference.split("/")[1:])), root, depth + 1)
    # This is how a JSON Schema has an optional value, or a reference with a description.
    choices = node.get("oneOf") or node.get("anyOf") or node.get("allOf")
    branches = [branch for branch in _nodes(choices) if branch.get("type") != "null"]
    if len(branches) == 1 and "properties" not in node:
        return _decode(value, branches[0], root, depth + 1)
    if isinstance(value, list):
        return [_decode(item, node.get("items"), root, depth + 1) for item in value]
    if not isinstance(value, dict):
        return value
    members = node.get("properties")
    if not isinstance(members, dict):
        members = {str(field.get("field")): field for field in _nodes(node.get("fields"))}
    of_map = node.get("values") or node.get("additionalProperties")
    return {name: _decode(inner, members.get(name, of_map), root, depth + 1) for name, inner in value.items()}


def _nodes(nodes: Any) -> Iterator[dict[str, Any]]:
    return (node for node in (nodes if isinstance(nodes, list) else ()) if isinstance(node, dict))
