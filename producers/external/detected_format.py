"""Decodes the records of a Debezium topic, which may be JSON, Avro or Protobuf.

A record's first bytes or its header have a schema id, and the registry knows the format of that schema.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import cache
from typing import Any
from uuid import UUID

import numpy as np

from fluvial.base.formats.avro.header_ids import SCHEMA_ID_HEADER
from fluvial.base.formats.avro.schema import UnknownSchemaError
from fluvial.base.formats.columnar.records import RecordColumns, RowError
from fluvial.base.formats.record_batches import header_values
from fluvial.producers.external.cells import RecordFormat
from fluvial.producers.external.sampling import FORMATS, find_frame
from fluvial.stream_apps.declare.external import Format


class DetectedFormat:
    """A `RecordFormat` that passes each record to the decoder of its own format."""

    def __init__(self, schema_type: Callable[[int | UUID], str], open_format: Callable[[Format], RecordFormat]) -> None:
        self._schema_type = cache(schema_type)
        self._open_format = cache(open_format)

    def decode(self, records: RecordColumns) -> tuple[list[Any], list[RowError]]:
        """Return a dict for each record, and the errors. Records that are null or have an error give None."""
        headers = header_values(records, SCHEMA_ID_HEADER)
        header_ids = [None] * len(records) if headers is None else headers.tolist()
        names = list(map(self._detect, records.value.tolist(), header_ids, strict=False))
        documents = {}
        errors = []
        for name in set(names):
            own_values = replace(records.value, length=np.where(np.array(names) == name, records.value.length, -1))
            documents[name], own_errors = self._open_format(name).decode(replace(records, value=own_values))
            errors += own_errors
        return [documents[name][row] for row, name in enumerate(names)], errors

    def _detect(self, value: bytes | None, header: bytes | None) -> Format:
        frame = find_frame(value or b"", header)
        if frame is None or isinstance(frame, str):
            return "json"
        try:
            return FORMATS[self._schema_type(frame)]
        except UnknownSchemaError:
            return "avro"  # whose decoder reports the id
