"""Reads the JSON, Avro or Protobuf records of an external topic as upserts and deletions of a changing table.

A record has one "item", or several if the option ``explode`` names a list. Each item becomes documents with a row's values by
path. A document with `TOMBSTONE` deletes its row. Records also imply deletions: of a row that no longer meets the option
``where``, and of the old primary key after an update of that key.

An "envelope" is what Maxwell, Canal or Debezium's flattening adds to a row to describe its change.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from fluvial.base.formats.avro.change_fields import CHANGE_TABLE, DOUBT, Doubt
from fluvial.base.formats.avro.sql_types import TOMBSTONE
from fluvial.errors import PipelineError
from fluvial.producers.convert.mapping import PayloadError
from fluvial.producers.convert.values import SQL_TRUTH_WORDS
from fluvial.producers.external.absent_values import fill_absent, has_path
from fluvial.producers.external.cells import cell_text, find_value
from fluvial.producers.external.envelopes import DELETING_OPERATIONS, TABLE_IDENTIFIER, Envelope
from fluvial.producers.external.fields import FieldMapping
from fluvial.producers.external.placeholders import JSON_MARKS
from fluvial.producers.external.row_images import PLAIN_RECORD, Document, RowImages, is_envelope_name
from fluvial.producers.external.tombstones import place_key
from fluvial.stream_apps.declare.external import External, template_parts
from fluvial.stream_apps.declare.topics import Topic

# What a delete has in the place of a version that the database's log lacks.
_NO_VERSION = re.compile(rb"0?|(1970-01-01|0000-00-00|0001-01-01)([T ][0:.+Z]*)?")
_TRUE_TEXTS = frozenset(text.encode() for text in ("1", *SQL_TRUTH_WORDS[1::2], *DELETING_OPERATIONS))
_CANAL_ROWS = "data"
_ITEMS_STAY = "with explode, an item that leaves its list would keep its row"
_LIST_HINT = (
    "store the list in a column such as lines STRUCT(sku VARCHAR, items INTEGER)[], and unnest it in a view. "
    "If the items are changes of independent rows, read the primary key and a column for the option deleted from them"
)


class UpsertReader:
    """Reads the records for one table, and applies ``where`` to their values. Thread-safe."""

    def __init__(self, source: External, mapping: FieldMapping) -> None:
        assert mapping.table is not None
        self._mapping = mapping
        self._images = RowImages(source, mapping)
        self._conditions = [path for path in source.where if path in mapping.paths]
        self._version_paths = [source.fields.get(name, name) for name in mapping.table.version]
        deleted = mapping.table.deleted
        self._deleted_paths = [TOMBSTONE, *([source.fields.get(deleted, deleted)] if deleted else [])]
        self._has_child_rows = _has_child_rows(source, mapping)
        self._source = source
        # JSON may leave out a null, but a record with a schema has all fields of that schema.
        self._schema_paths = [path for path in self._images.column_paths if source.format != "json" and "." not in path]

    def read_tombstone(self, record_key: Any) -> list[Document]:
        """Return the deletion for a tombstone, unless its key shows that ``where`` excludes it."""
        if isinstance(record_key, dict):
            known = dict(record_key)
            if identifier := record_key.get(TABLE_IDENTIFIER):
                known |= dict.fromkeys(("__table", "__source_table"), str(identifier).rpartition(".")[2])
            if any(path in known and not self._mapping.accepts(path, known[path]) for path in self._conditions):
                return []
            record_key = fill_absent(record_key, self._source, {})
        return [place_key(record_key, self._images.key_paths) | {TOMBSTONE: True}]

    def read(self, items: Sequence[Document], envelope: Envelope | None, record_key: Any) -> Iterator[Document]:
        """Yield the documents for the items of one record. ``record_key`` is only needed with ``where``.

        Raises:
            PayloadError: an item cannot be read.
        """
        if envelope and envelope.is_notice:
            return
        for number, item in enumerate(items):
            failed = [path for path in self._conditions if not self._mapping.accepts(path, find_value(item, path))]
            if not all(self._describes_row(path, item, envelope, record_key) for path in failed):
                continue
            if envelope and (old_key := self._find_old_key(item, number, envelope)):
                yield self._read_deletion(item, envelope) | old_key
            is_deletion = envelope is not None and envelope.is_deletion
            if (is_deletion or self._is_marked_deleted(item)) and self._lacks_version(item, envelope):
                no_version = {path: None for path in self._version_paths if path not in self._images.key_paths}
                yield self._read_deletion(item, envelope) | no_version
            elif is_deletion or (failed and self._images.find_key(item) is not None):
                yield self._read_deletion(item, envelope)
            elif not failed:
                yield self._read_row(item, envelope)

    def _read_row(self, item: Document, envelope: Envelope | None) -> Document:
        document = self._images.read(item) | ({} if envelope else {PLAIN_RECORD: item})
        if envelope:
            document |= self._images.check_columns(item, envelope.prefix) | {CHANGE_TABLE: envelope.table}
        elif any(path not in item for path in self._schema_paths):
            document[DOUBT] = Doubt.ABSENT_COLUMN
        is_batch = envelope is not None and envelope.prefix == f"{self._source.explode}."
        if not self._has_child_rows or is_batch:
            return document
        if self._source.explode == _CANAL_ROWS:
            raise PayloadError(f"this is no record of Canal, so {_ITEMS_STAY}; {_LIST_HINT}")
        # Only the earlier declarations of a copy get here, when an edit or an audit converts its records again.
        return document | {DOUBT: Doubt.LIST_ITEM}

    def _read_deletion(self, item: Document, envelope: Envelope | None) -> Document:
        """Return a deletion with only the key and the version of an item, whose other values need not fit their columns."""
        document = {path: find_value(item, path) for path in (*self._images.key_paths, *self._version_paths)}
        return document | {TOMBSTONE: True, CHANGE_TABLE: envelope.table if envelope else None}

    def _describes_row(self, path: str, item: Document, envelope: Envelope | None, record_key: Any) -> bool:
        """Return whether a failed condition means that a row has left the table, and not that the record is of another kind."""
        images = self._images
        if path in images.key_paths or is_envelope_name(path):
            return False
        if envelope:
            return path.startswith(envelope.prefix) and not is_envelope_name(path.removeprefix(envelope.prefix))
        if self._is_marked_deleted(item) and find_value(item, path) is None:
            return True
        if path in images.column_paths:
            own_paths = {*images.key_paths, *self._conditions}
            other_columns = [name for name in images.column_paths if name not in own_paths]
            has_other_column = any(has_path(item, name) for name in other_columns)
            return has_other_column or not other_columns or item.keys() <= own_paths
        own_key = _as_texts(images.find_key(item) or {})
        has_own_key = record_key is not None and _as_texts(place_key(record_key, images.key_paths)) == own_key
        is_complete = all(has_path(item, name) for name in images.column_paths if name not in self._deleted_paths)
        return has_own_key and is_complete

    def _is_marked_deleted(self, item: Document) -> bool:
        return any(cell_text(find_value(item, path)).lower() in _TRUE_TEXTS for path in self._deleted_paths)

    def _lacks_version(self, item: Document, envelope: Envelope | None) -> bool:
        if not self._version_paths or self._version_paths[0] not in self._mapping.paths:
            return False
        version = find_value(item, self._version_paths[0])
        # Debezium also fills in the default of a column, which for a counter is usually 1.
        is_default = version == 1 and envelope is not None and envelope.is_flattened
        is_missing = version is None or str(version) in self._source.nulls
        return is_missing or is_default or bool(_NO_VERSION.fullmatch(cell_text(version)))

    def _find_old_key(self, item: Document, number: int, envelope: Envelope) -> Document:
        """Return the previous values of changed key columns. Maxwell and Canal send them in the field ``old`` of an update."""
        old = None if envelope.is_flattened else item.get("old")
        if isinstance(old, list):
            old = old[number] if number < len(old) else None
        if not isinstance(old, dict):
            return {}
        names = {path: path.removeprefix(envelope.prefix) for path in self._images.key_paths}
        return {path: old[name] for path, name in names.items() if name != path and old.get(name) is not None}


def require_followable_items(topic: Topic, schema: Mapping[str, Any]) -> None:
    """Refuse a changing table whose rows are the items of a list, because no record deletes an item that has left it.

    Raises:
        PipelineError: the topic is declared as such a table.
    """
    assert topic.source is not None
    if topic.source.explode not in (None, _CANAL_ROWS) and _has_child_rows(topic.source, FieldMapping(topic, schema)):
        raise PipelineError(f"external topic {topic.source.topic}: {_ITEMS_STAY}", hint=_LIST_HINT)


def _has_child_rows(source: External, mapping: FieldMapping) -> bool:
    """Return whether the table's rows are list items that belong to their record, like the lines of an order.

    They do not if the list is a batch of independent changes: each with its own key, and able to be a deletion.
    """
    if source.explode is None or mapping.table is None or not mapping.is_changing:
        return False
    deleted = mapping.table.deleted
    paths = [source.fields.get(name, name) for name in (*mapping.table.primary_key, deleted or "")]
    own_paths = [path for text in paths for path in template_parts(text)[1::2]]
    return not all(f"{path}.".startswith(f"{source.explode}.") for path in own_paths)


def may_be_special(json_records: bytes) -> bool:
    """Return whether some JSON may have an envelope or a placeholder. Without these, a scanner can read it."""
    return any(mark in json_records for mark in (b'"__', b'"database"', *JSON_MARKS))


def _as_texts(key: Document) -> dict[str, bytes]:
    return {path: cell_text(value) for path, value in key.items()}
