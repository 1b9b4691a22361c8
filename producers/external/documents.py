"""Decodes the records of an external topic to documents, for the copier.

Documents are dicts. A record yields several if the declaration splits a list into its items (``explode``) or an object into its
measures (``values``), or if a change implies a deletion. The result also has the "cells": the texts at the declared paths. For
plain JSON, a compiled scanner finds these without building any dicts.

The module also rejects database rows in which a declared column was renamed.
"""

import json
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from fluvial.base.formats.avro.sql_types import TOMBSTONE
from fluvial.base.formats.columnar.records import RecordColumns, RowError
from fluvial.producers.convert.mapping import PayloadError, PayloadMapping
from fluvial.producers.external.absent_values import fill_absent
from fluvial.producers.external.cells import RecordFormat, cells_of_documents, find_value
from fluvial.producers.external.debezium import ChangeReader
from fluvial.producers.external.encodings import ColumnDecoder
from fluvial.producers.external.envelopes import read_envelope
from fluvial.producers.external.fields import INVALID_FIELD, MEASURE_PATHS, VALIDATE, Documents, FieldMapping
from fluvial.producers.external.json_format import JsonFormat, JsonScanner
from fluvial.producers.external.json_schemas import is_envelope, without_envelope
from fluvial.producers.external.logical_types import decode_paths
from fluvial.producers.external.row_images import LAYOUT, Document, RowChange, RowLayout
from fluvial.producers.external.tombstones import as_key_fields, find_tombstones, place_key, read_keys
from fluvial.producers.external.upserts import UpsertReader, may_be_special
from fluvial.producers.files.record_paths import explode
from fluvial.stream_apps.declare.external import KEY, METRIC, UNIT, VALUE, External


class DocumentReader:
    """Reads the records of one topic. Thread-safe.

    Raises:
        PipelineError: the declaration cannot work.
    """

    def __init__(self, source: External, mapping: FieldMapping, record_format: RecordFormat) -> None:
        self.source = source
        self.mapping = mapping
        self.columns = ColumnDecoder(source, mapping)
        self._format = record_format
        self._measures = self._measure_mapping()
        self._debezium = ChangeReader(source, mapping) if source.format == "debezium" else None
        self._upserts = UpsertReader(source, mapping) if mapping.has_change_fields and not self._debezium else None
        self._reads_key_fields = any(path.startswith(f"{KEY}.") for path in mapping.paths)
        self._needs_all_keys = self._reads_key_fields or bool(self._debezium or (self._upserts and source.where))
        self._scanner = JsonScanner(mapping.paths) if self._can_scan() else None

    def read(self, records: RecordColumns) -> tuple[Documents, list[RowError]]:
        """Return the documents, and at most one error for each record. A record with an error may have documents.

        Raises:
            RegistryUnavailableError: a schema is not known yet, and the registry is unavailable.
        """
        is_tombstone = find_tombstones(records) & self.mapping.is_changing
        if self._scanner is not None and not is_tombstone.any() and not self._needs_parser(records):
            cells, errors = self._scanner.scan(records)
            return Documents(records, np.arange(len(records)), cells), errors
        values, errors = self._format.decode(records)
        keyed_rows = np.flatnonzero(records.key.length >= 0 if self._needs_all_keys else is_tombstone)
        keys = dict(zip(keyed_rows.tolist(), read_keys(records, keyed_rows, self._format), strict=True))
        documents: list[Document] = []
        rows: list[int] = []
        encoded: list[RowChange] = []
        for row, value in enumerate(values):
            if value is None and not is_tombstone[row]:
                continue
            try:
                parts = self._read_record(value, keys.get(row))
            except PayloadError as error:
                errors.append(RowError(row, VALIDATE, INVALID_FIELD, str(error)))
                continue
            documents += parts
            rows += [row] * len(parts)
            if self._has_encodings_of_debezium(value):
                encoded += [RowChange(row, part, _has_schema(records, row, value)) for part in parts]
        renames = find_renames(records, rows, documents, self.columns.encodings) if self.mapping.is_changing else []
        errors += {error.row: error for error in (*self.columns.decode(encoded), *renames)}.values()
        cells = cells_of_documents(documents, self.mapping.paths)
        result = Documents(records, np.array(rows, np.int64), cells, documents)
        return replace(result, are_values_selected=self._upserts is not None), errors

    def _read_record(self, value: Document | None, key: Any) -> list[Document]:
        if self._debezium:
            return self._debezium.read(without_envelope(value), key)
        if value is None:
            return [decode_paths(part, self.mapping.logical_types) for part in self._read_tombstone(key)]
        record = value | {KEY: as_key_fields(key)} if self._reads_key_fields else value
        types = self.mapping.logical_types
        items = [fill_absent(item, self.source, types) for item in self._split(decode_paths(record, types))]
        return list(self._upserts.read(items, read_envelope(value), key)) if self._upserts else items

    def _read_tombstone(self, key: Any) -> list[Document]:
        if self._upserts:
            return self._upserts.read_tombstone(key)
        return [place_key(key, self.mapping.find_key_paths()) | {TOMBSTONE: True}]

    def _has_encodings_of_debezium(self, value: Document | None) -> bool:
        envelope = read_envelope(value) if self._upserts and value else None
        return self._debezium is not None or (envelope is not None and envelope.is_flattened)

    def _can_scan(self) -> bool:
        """Return whether the declaration allows the JSON scanner: each record is one event, and no option needs its dict."""
        source = self.source
        table = self.mapping.table
        is_one_event = source.explode is None and source.values is None
        has_versioned_deletes = self._upserts and table and table.deleted and table.version
        has_defaults = any(default is not None for default in source.defaults.values())
        needs_documents = self.mapping.needs_decoded or self._needs_all_keys or source.aliases or has_defaults
        return source.format == "json" and is_one_event and not needs_documents and not has_versioned_deletes

    def _needs_parser(self, records: RecordColumns) -> bool:
        """Return whether a batch may have logical types, envelopes or placeholders, which the scanner cannot read."""
        if self.mapping.logical_types or (self._upserts and may_be_special(records.value.buffer.tobytes())):
            return True
        return isinstance(self._format, JsonFormat) and self._format.may_have_logical_types(records, self.mapping.paths)

    def _split(self, record: dict[str, Any]) -> Iterator[dict[str, Any]]:
        """Yield a document for each event of a record."""
        for item in self._items(record):
            # Without its measures, an item lacks a metric. That is reported unless ``where`` drops it.
            if self._measures is None or (self._measures.values and find_value(item, self._measures.values) is None):
                yield item
                continue
            for metric, value, unit in self._measures.find_measures(item):
                yield {**item, MEASURE_PATHS[METRIC]: metric, MEASURE_PATHS[VALUE]: value, MEASURE_PATHS[UNIT]: unit}

    def _items(self, record: dict[str, Any]) -> list[dict[str, Any]]:
        if (path := self.source.explode) is None:
            return [record]
        items = find_value(record, path)
        # A record without the list is one event, so that its missing fields are reported.
        return [record] if not isinstance(items, list) else explode(record, [path]) if items else []

    def _measure_mapping(self) -> PayloadMapping | None:
        source = self.source
        if source.values is None:
            return None
        # What another field reads is no measure.
        others = [path for path in self.mapping.declared_paths if path not in MEASURE_PATHS.values()]
        return PayloadMapping(
            values=source.values,
            fields={path: f"{{{path}}}" for path in others},
            units=source.units,
            texts=source.texts,
            ignore=frozenset(source.ignore),
        )


def _has_schema(records: RecordColumns, row: int, value: Document | None) -> bool:
    data = records.value.bytes_at(row) or records.key.bytes_at(row) or b""
    return is_envelope(value) or data.startswith((b"\0", b'{"schema":{'))


def find_renames(
    records: RecordColumns, rows: Sequence[int], documents: Sequence[Document], encodings: dict[str, str]
) -> list[RowError]:
    """Return an error for each document in which a declared column has a new name. ``rows`` are the rows of their records.

    A renamed column keeps its place, unlike one that was added or dropped. So each row is compared with the first row of its
    partition, whose names are kept in ``encodings``, the decisions that the copier stores with its position. The result depends
    only on the partition's log, so an audit or a redrive repeats it.
    """
    entry = f"$columns {records.partition}"
    errors = []
    for row, document in zip(rows, documents, strict=True):
        layout = document.get(LAYOUT)
        if not isinstance(layout, RowLayout):
            continue
        if entry not in encodings:
            encodings[entry] = json.dumps([int(records.offset[row]), layout.list_names()])
        if not layout.absent:
            continue
        first_offset, first_names = json.loads(encodings[entry])
        if records.offset[row] > first_offset and (message := _describe_rename(layout, first_names)):
            errors.append(RowError(row, VALIDATE, INVALID_FIELD, message))
    return errors


def _describe_rename(layout: RowLayout, first_names: Sequence[str]) -> str | None:
    for old_name, new_name in zip(first_names, layout.list_names(), strict=False):
        if old_name in layout.absent and new_name in layout.undeclared and new_name not in first_names:
            return (
                f"field {layout.prefix}{old_name} is not in the record, which has {new_name!a} in its place; "
                "declare aliases if the column was renamed, or defaults if it was dropped"
            )
    return None
