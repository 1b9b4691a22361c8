"""Reads Avro object container files for an import, with the schema in their header."""

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import fastavro

from fluvial.producers.files.input_files import InputFile
from fluvial.producers.files.record_file import RECORD_BYTES, RecordBatch, batch_of_objects, truncated_batch
from fluvial.producers.files.source_files import ImportFileError


def read_avro(file: InputFile, size: int) -> Iterator[RecordBatch]:
    """Yield the records of a file in batches of about ``size`` bytes. Their numbers, from 1, are used as line numbers.

    Raises:
        ImportFileError: the header is invalid, or the file holds other values than records.
    """
    with closing(file.open()) as content:
        try:
            reader = fastavro.reader(content)
        except Exception as error:  # noqa: BLE001 - fastavro has no class of its own for invalid input
            raise ImportFileError(f"{file.path} is not an Avro file: {error}", hint="check the file") from None
        if not isinstance(reader.writer_schema, dict) or reader.writer_schema["type"] not in ("record", "map"):
            raise ImportFileError(f"{file.path} holds no Avro records", hint="export records with named fields")
        single_precision = frozenset(_float_fields(reader.writer_schema, ""))
        records: list[Any] = []
        line, damage = 1, None
        try:
            for record in reader:
                records.append(record)
                if len(records) * RECORD_BYTES >= size:
                    yield batch_of_objects(records, line, content.position, single_precision)
                    line, records = line + len(records), []
        except Exception as error:  # noqa: BLE001 - as above, and each codec has its own errors
            damage = f"the file is damaged from here on: {error or type(error).__name__}"
        if records:
            yield batch_of_objects(records, line, content.position, single_precision)
        if reason := content.damage or damage:
            yield truncated_batch(line + len(records), reason, content.position)


def _float_fields(schema: Any, name: str) -> Iterator[str]:
    """Yield the names of the fields that hold numbers of 32 bits."""
    if schema == "float":
        yield name
    elif isinstance(schema, list):
        for branch in schema:
            yield from _float_fields(branch, name)
    elif isinstance(schema, dict):
        for key in ("type", "items", "values", "fields"):
            yield from _float_fields(schema.get(key), schema.get("name", name))
