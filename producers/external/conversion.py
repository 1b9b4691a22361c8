"""From the records of an external topic to encoded events and dead letters. A record's result depends on that record only."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from fluvial.declare.external import METRIC, UNIT, VALUE, Format
from fluvial.declare.topics import SOURCE_SUFFIX, Topic
from fluvial.formats.avro.encoder import Encoder
from fluvial.formats.avro.registry import Registry
from fluvial.formats.avro.sql_types import IS_TRUNCATION, ORIGIN_TYPES
from fluvial.formats.columnar.columns import repeat_text, values_of
from fluvial.formats.columnar.keys import as_key_text
from fluvial.formats.columnar.records import I64, Column, Longs, Mask, RecordColumns, RowError, Spans, is_null, take
from fluvial.plan.graph import Catalog
from fluvial.producers.convert.hashtags import with_normal_hashtags
from fluvial.producers.convert.mapping import PayloadError, PayloadMapping
from fluvial.producers.convert.privacy import NO_PRIVACY_RULES, PrivacyRules, check_private_fields, topic_privacy_rules
from fluvial.producers.external.avro_format import AvroFormat
from fluvial.producers.external.cells import RecordFormat, cells_of_documents, find_value
from fluvial.producers.external.debezium import ChangeReader
from fluvial.producers.external.detected_format import DetectedFormat
from fluvial.producers.external.erased_ids import NO_ERASED_IDS, ErasedIdFilter, EventOrigins, list_ids
from fluvial.producers.external.fields import INVALID_FIELD, MEASURE_PATHS, VALIDATE, Documents, FieldMapping
from fluvial.producers.external.json_format import JsonFormat, JsonScanner
from fluvial.producers.external.logical_types import decode_paths
from fluvial.producers.external.tombstones import find_tombstones, read_deleted_keys
from fluvial.producers.external.truncations import mark_truncations, spread_truncations
from fluvial.producers.files.record_paths import explode
from fluvial.producers.gateway.validation import MAX_EVENT_BYTES, MAX_KEY_BYTES
from fluvial.settings import Settings
from fluvial.transport.dead_letters import DeadLetter, dead_letters

NOT_KEPT = " (the record is not kept here, because its topic has private fields)"


@dataclass(frozen=True, slots=True)
class EncodedEvents:
    """n events in the order of their records: the ``offset`` of that record, and their ``time`` in epoch ms."""

    offset: I64
    time: I64
    keys: Spans
    values: Spans

    def __len__(self) -> int:
        return len(self.offset)

    def __getitem__(self, rows: slice) -> "EncodedEvents":
        return EncodedEvents(self.offset[rows], self.time[rows], self.keys[rows], self.values[rows])

    def spread_over(self, partitions: int) -> "EncodedEvents":
        """Return the records for a topic with so many partitions, each of which gets every truncation."""
        rows, keys = spread_truncations(self.keys, partitions)
        if keys is self.keys:
            return self
        return EncodedEvents(self.offset[rows], self.time[rows], keys, self.values.take(rows))


@dataclass(frozen=True, slots=True)
class Conversion:
    """What became of some records. Each has events, or an error and a dead letter, or is skipped.

    ``filled`` are the fields that are not null in some event; ``taken_as_utc`` are those with wall-clock times of no zone.
    """

    records: int
    events: EncodedEvents
    errors: Sequence[RowError]
    letters: Sequence[DeadLetter]
    skipped: int
    filled: frozenset[str]
    taken_as_utc: frozenset[str] = frozenset()


class Converter:
    """Converts the records of one external topic. Thread-safe.

    Raises:
        PipelineError: the declaration cannot work.
    """

    def __init__(
        self,
        topic: Topic,
        schema: Mapping[str, Any],
        record_format: RecordFormat,
        schema_id: int,
        privacy: PrivacyRules = NO_PRIVACY_RULES,
        *,
        erased: ErasedIdFilter = NO_ERASED_IDS,
    ) -> None:
        """``schema`` and ``schema_id`` are those of the events."""
        assert topic.source is not None
        self.topic, self.source = topic, topic.source
        self.unread = privacy.dropped
        self.mapping = FieldMapping(topic, schema, self.unread, [path for _, path in erased.places if path])
        self.schema = schema
        self._schema_id = schema_id
        self._erased = erased
        self._format = record_format
        self._encoder = Encoder(schema, schema_id)
        self._privacy = privacy
        self._measures = self._measure_mapping()
        is_one_event = self.source.explode is None and self.source.values is None
        can_scan = self.source.format == "json" and is_one_event and not self.mapping.needs_decoded
        self._scanner = JsonScanner(self.mapping.paths) if can_scan else None
        is_change_data = self.source.format == "debezium"
        self._changes = ChangeReader(self.source, self.mapping, record_format) if is_change_data else None
        self.is_changing = self.mapping.table is not None and bool(self.mapping.table.primary_key)

    def without_erased(self, erased: ErasedIdFilter) -> "Converter":
        """Return a converter that skips the events and dead letters of erased ids."""
        return Converter(self.topic, self.schema, self._format, self._schema_id, self._privacy, erased=erased)

    def convert(self, records: RecordColumns) -> Conversion:
        """Convert records. If one of a record's events is invalid, it has none.

        Raises:
            RegistryUnavailableError: a schema is not known yet, and the registry is unavailable.
        """
        documents, errors = self._decode(records)
        is_usable = (records.value.length >= 0) | (find_tombstones(records) & self.is_changing)
        is_usable[[error.row for error in errors]] = False
        is_selected = is_usable[documents.row] & self.mapping.select(documents)
        columns, field_errors = self.mapping.convert(documents, is_selected)
        columns = self._privacy.apply(with_normal_hashtags(columns), self.mapping.fields)
        all_keys = self._record_keys(columns, len(documents.row))
        is_usable[[error.row for error in field_errors]] = False
        if self._erased.may_apply(records):
            is_erased = self._find_erased(documents, columns)
            is_selected &= ~is_erased
            erased_rows = set(documents.row[is_erased].tolist())
            field_errors = [error for error in field_errors if error.row not in erased_rows]
        chosen = np.flatnonzero(is_selected & is_usable[documents.row])
        if len(chosen) < len(documents.row):
            columns = {name: take(column, chosen) for name, column in columns.items()}
        values, rows = self._encoder.encode(columns), documents.row[chosen]
        too_large = np.unique(rows[values.length > MAX_EVENT_BYTES])
        message = f"its event has more than {MAX_EVENT_BYTES:,} bytes"
        errors += [*field_errors, *(RowError(row, VALIDATE, "TooLarge", message) for row in too_large.tolist())]
        errors.sort(key=lambda error: error.row)
        fits = ~np.isin(rows, too_large)
        # Copies are sorted by these times, but changes must keep the order of the log.
        times = np.zeros_like(rows) if self.is_changing else values_of(columns, self.topic.event_time)
        rows = rows[fits]
        events = EncodedEvents(records.offset[rows], times[fits], all_keys.take(chosen[fits]), values.take(fits))
        skipped = len(records) - len(errors) - int(np.count_nonzero(np.diff(rows, prepend=-1)))
        letters = self._dead_letters(documents, errors, all_keys)
        taken_as_utc = self.mapping.find_taken_as_utc(documents)
        return Conversion(len(records), events, errors, letters, skipped, _filled_fields(columns), taken_as_utc)

    def _record_keys(self, columns: Mapping[str, Column], count: int) -> Spans:
        if self.mapping.table is not None:
            keys = self.mapping.table.record_keys(columns)
            return keys if self._changes is None else mark_truncations(keys, values_of(columns, IS_TRUNCATION) != 0)
        return as_key_text(columns[self.topic.key]) if self.topic.key else repeat_text(None, count)

    def _find_erased(self, documents: Documents, columns: Mapping[str, Column]) -> Mask:
        """Return which documents have an erased id: in its field, or at the path that this field had then."""
        times = columns[self.topic.event_time]
        assert isinstance(times, Longs)
        records = documents.records
        is_erased = np.zeros(len(documents.row), np.bool_)
        for name, path in self._erased.places:
            candidates = [list_ids(columns[name])] if name in columns else []
            if path:
                candidates.append((np.arange(len(is_erased)), self.mapping.fill_template(documents, path)))
            for rows, ids in candidates:
                origins = EventOrigins(records.partition, records.offset[documents.row[rows]], times.values[rows])
                is_erased[rows[self._erased.find_erased(name, ids, origins)]] = True
        return is_erased

    def _decode(self, records: RecordColumns) -> tuple[Documents, list[RowError]]:
        if self._changes is not None:
            documents, rows, errors = self._changes.read(records)
            return self._as_documents(records, rows, documents), errors
        tombstone_rows = np.flatnonzero(find_tombstones(records) & self.is_changing)
        tombstones = read_deleted_keys(records, tombstone_rows, self._format, self.mapping.find_key_paths())
        if self._scanner is not None and not tombstones and not self._may_have_logical_types(records):
            cells, errors = self._scanner.scan(records)
            return Documents(records, np.arange(len(records)), cells), errors
        decoded, errors = self._format.decode(records)
        for row, tombstone in tombstones.items():
            decoded[row] = tombstone
        documents, rows = [], []
        for row, record in enumerate(decoded):
            try:
                parts = [] if record is None else list(self._split(decode_paths(record, self.mapping.logical_types)))
            except PayloadError as e:
                errors.append(RowError(row, VALIDATE, INVALID_FIELD, str(e)))
            else:
                documents += parts
                rows += [row] * len(parts)
        return self._as_documents(records, rows, documents), errors

    def _as_documents(self, records: RecordColumns, rows: Sequence[int], documents: Sequence[Any]) -> Documents:
        cells = cells_of_documents(documents, self.mapping.paths)
        return Documents(records, np.array(rows, np.int64), cells, documents)

    def _may_have_logical_types(self, records: RecordColumns) -> bool:
        if self.mapping.logical_types:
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

    def _dead_letters(self, documents: Documents, errors: list[RowError], keys: Spans) -> list[DeadLetter]:
        records = replace(documents.records, topic=self.topic.name + SOURCE_SUFFIX)
        if self._privacy.changes:
            errors = [replace(error, message=error.message + NOT_KEPT) for error in errors]
        letters = dead_letters(records, errors)
        for i, error in enumerate(errors):
            hidden: dict[str, Any] = {"payload": None, "key": None, "headers": []} if self._privacy.changes else {}
            # `fluvial erase` finds a dead letter by the record key that its event would have had.
            first = int(np.searchsorted(documents.row, error.row))
            has_key = (
                first < len(keys) and documents.row[first] == error.row and 0 < keys.length[first] <= MAX_KEY_BYTES
            )
            letters[i] = DeadLetter(keys.bytes_at(first) if has_key else None, letters[i].fields | hidden)
        return letters


def _filled_fields(columns: Mapping[str, Column]) -> frozenset[str]:
    """Nobody declares the fields of an origin, so their nulls are no sign of a wrong path."""
    return frozenset(name for name, column in columns.items() if name in ORIGIN_TYPES or not is_null(column).all())


def record_format(name: Format, registry: Registry) -> RecordFormat:
    """Return the decoder of a format.

    Raises:
        SettingsError: a package is missing.
    """
    if name == "debezium":
        return DetectedFormat(registry.schema_type, lambda detected: record_format(detected, registry))
    if name == "protobuf":
        from fluvial.producers.external.protobuf_format import ProtobufFormat  # slow to import

        return ProtobufFormat(registry.protobuf_by_id)
    return AvroFormat(registry) if name == "avro" else JsonFormat(registry.json_schema_by_id)


def new_converter(settings: Settings, catalog: Catalog, registry: Registry, topic: Topic) -> Converter:
    """Return the converter of a planned topic that has a source.

    Raises:
        PipelineError, SettingsError: the declaration or the private fields cannot work.
        SchemaError: the topic's schema is not registered, because `fluvial init` was not run.
    """
    assert topic.source is not None
    schema, gateway = catalog.schema_of(topic.name), settings.gateway
    check_private_fields(gateway, catalog)
    privacy = topic_privacy_rules(gateway, topic.name, schema, gateway.pseudonyms)
    schema_id = registry.schema_id(f"{topic.name}-value", schema)
    return Converter(topic, schema, record_format(topic.source.format, registry), schema_id, privacy)
