"""Reads Debezium's change events, for a copier that fills a changing table.

Each change event becomes documents: dicts with the values of one row by path, and with hidden fields such as the position in the
database's log. A document with `TOMBSTONE` deletes its row, so an update of the primary key yields a deletion and a new row. A
document with `IS_TRUNCATION` stands for a TRUNCATE, or for the end of a snapshot.

An "image" is the row ``before`` or ``after`` a change. The operations are c (create), r (read by a snapshot), u (update), d
(delete) and t (truncate).
"""

import zlib
from typing import Any

from fluvial.base.formats.avro.change_fields import CHANGE_KEY, UNCHANGED
from fluvial.base.formats.avro.sql_types import IS_TRUNCATION, SOURCE_POSITION, TOMBSTONE
from fluvial.errors import PipelineError
from fluvial.producers.convert.mapping import PayloadError
from fluvial.producers.external.absent_values import fill_absent, list_aliases
from fluvial.producers.external.cells import cell_text
from fluvial.producers.external.fields import FieldMapping
from fluvial.producers.external.log_positions import read_origin
from fluvial.producers.external.logical_types import decode_paths
from fluvial.producers.external.row_images import Document, RowImages, describe_left_out
from fluvial.producers.external.tombstones import as_key_fields, place_key
from fluvial.stream_apps.declare.external import KEY, SOURCE, External

# A tombstone of some versions of Connect's JsonConverter.
_WRAPPED_TOMBSTONE = {"schema": None, "payload": None}


class ChangeReader:
    """Reads the change events for one table. Thread-safe.

    Raises:
        PipelineError: the mapping is not that of a changing table.
    """

    def __init__(self, source: External, mapping: FieldMapping) -> None:
        if mapping.table is None or IS_TRUNCATION not in mapping.table.types:
            raise PipelineError(
                f"external topic {source.topic}: the format debezium needs a changing table",
                hint="declare it with CREATE TABLE and a PRIMARY KEY",
            )
        self._source = source
        self._mapping = mapping
        self._images = RowImages(source, mapping)
        key_paths = self._images.key_paths
        self._key_names = {
            name.removeprefix(f"{KEY}.") for path in key_paths for name in (path, *list_aliases(source, path))
        }
        # A tombstone does not say from which table it is. The delete before it does.
        self._skips_tombstones = any(path.startswith(f"{SOURCE}.") for path in (*key_paths, *source.where))

    def read(self, change: Any, record_key: Any) -> list[Document]:
        """Return the documents for a change event, or for a tombstone if that is None.

        Raises:
            PayloadError: it cannot be read.
        """
        identity = {CHANGE_KEY: self._sum_further_fields(record_key)}
        if change is None or change == _WRAPPED_TOMBSTONE:
            return [] if self._skips_tombstones else [self._read_key(record_key) | identity | {TOMBSTONE: True}]
        operation = change.get("op") if isinstance(change, dict) else None
        if operation not in ("c", "r", "u", "d", "t"):
            raise PayloadError(
                "no change event of Debezium: op is not c, r, u, d or t (read flattened rows as json, avro or protobuf)"
            )
        source = _read_part(change, "source")
        if not all(self._mapping.accepts(path, source.get(path.partition(".")[2])) for path in self._source.where):
            return []
        context = {SOURCE: source, KEY: as_key_fields(record_key)}
        origin = read_origin(source, operation) | identity | context
        if operation == "t":
            return [origin | {TOMBSTONE: True, IS_TRUNCATION: True}]
        before = _read_part(change, "before")
        old_key = self._images.find_key(self._complete(before | context)) if before else None
        if operation == "d":
            # Other columns of ``before`` may be placeholders, such as 0 and "".
            return [(old_key or self._read_key(record_key)) | origin | {TOMBSTONE: True}]
        new_row: dict[str, Any] = self._read_row(_read_part(change, "after"), context) | origin
        has_moved = operation == "u" and old_key and old_key != self._images.find_key(new_row)
        if new_row[UNCHANGED] and (operation != "u" or has_moved):
            # With a new primary key, the stored value is in another partition.
            raise describe_left_out(new_row[UNCHANGED].partition(",")[0])
        if old_key and has_moved:
            return [old_key | origin | {TOMBSTONE: True}, new_row]
        is_last = operation == "r" and source.get("snapshot") in ("last", "last_in_data_collection")
        if is_last and origin[SOURCE_POSITION] and self._mapping.has_change_fields:
            return [new_row, origin | {IS_TRUNCATION: True}]
        return [new_row]

    def _read_row(self, after: Document, context: Document) -> Document:
        if not after:
            raise PayloadError("after is missing or null")
        image = self._complete(after | context)
        doubt = self._images.check_columns(image, "") if self._mapping.has_change_fields else {}
        return self._images.read(image) | doubt

    def _read_key(self, record_key: Any) -> Document:
        fields = fill_absent(record_key, self._source, {}) if isinstance(record_key, dict) else record_key
        key = decode_paths(place_key(fields, self._images.key_paths), self._mapping.logical_types)
        return {path: value for path, value in key.items() if not path.startswith(f"{SOURCE}.")}

    def _complete(self, image: Document) -> Document:
        """Return an image with its declared logical types decoded, and with aliases and defaults applied."""
        types = self._mapping.logical_types
        return fill_absent(decode_paths(image, types), self._source, types)

    def _sum_further_fields(self, record_key: Any) -> int | None:
        """Return a checksum of the record key's fields that are not in the table's primary key; None if there are none."""
        if not isinstance(record_key, dict):
            return None
        values = [cell_text(record_key[name]) for name in sorted(record_key.keys() - self._key_names)]
        return zlib.crc32(b"\0".join(values)) if values else None


def _read_part(change: Document, name: str) -> Document:
    part = change.get(name) or {}
    if not isinstance(part, dict):
        raise PayloadError(f"{name} is no object; only the connectors for relational databases are supported")
    return part
