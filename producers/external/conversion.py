"""Converts batches of an external topic's records to encoded events and dead letters, for the copier.

`Converter.convert` decodes each record to documents. It selects them by the option ``where``, converts their fields, applies the
privacy rules, leaves out erased ids, and encodes the rest as Avro. For a changing table, the events are changes of rows. The
doubt about a change is stored in a hidden column.

A record's result depends only on that record and on the "encodings". These are decisions that earlier records have settled, such
as the unit of a column's times. The copier stores them with its position.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import pyarrow as pa

from fluvial.base.formats.avro.change_fields import CHANGE_TABLE, CHANGE_TYPES, DOUBT, Doubt
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.sql_types import IS_TRUNCATION, ORIGIN_TYPES, TOMBSTONE
from fluvial.base.formats.columnar.arrow_columns import spans_to_arrow
from fluvial.base.formats.columnar.columns import concat_spans, repeat_text, values_of
from fluvial.base.formats.columnar.keys import as_key_text
from fluvial.base.formats.columnar.records import (
    I64,
    Column,
    Longs,
    Mask,
    RecordColumns,
    RowError,
    Spans,
    is_null,
    take,
)
from fluvial.base.transport.dead_letters import DeadLetter, dead_letters
from fluvial.base.transport.registry import Registry
from fluvial.base.transport.truncations import mark_truncations, spread_truncations
from fluvial.producers.convert.hashtags import with_normal_hashtags
from fluvial.producers.convert.privacy import NO_PRIVACY_RULES, PrivacyRules, check_private_fields, topic_privacy_rules
from fluvial.producers.convert.time_formats import AUTO
from fluvial.producers.external.absent_fields import AbsentFields
from fluvial.producers.external.avro_format import AvroFormat
from fluvial.producers.external.cells import AliasingFormat, RecordFormat
from fluvial.producers.external.detected_format import DetectedFormat
from fluvial.producers.external.documents import DocumentReader
from fluvial.producers.external.erased_ids import NO_ERASED_IDS, ErasedIdFilter, EventOrigins, list_ids
from fluvial.producers.external.fields import VALIDATE, Documents, FieldMapping
from fluvial.producers.external.json_format import JsonFormat
from fluvial.producers.external.key_forms import KeyForms
from fluvial.producers.external.renamed_fields import RenamedFields
from fluvial.producers.external.tombstones import find_tombstones
from fluvial.producers.external.upserts import require_followable_items
from fluvial.producers.external.vanished_fields import BatchFields
from fluvial.producers.files.column_formats import find_epoch_units, sample_epoch_shapes
from fluvial.producers.gateway.validation import MAX_EVENT_BYTES, MAX_KEY_BYTES
from fluvial.settings import Settings
from fluvial.stream_apps.declare.external import External, Format
from fluvial.stream_apps.declare.topics import SOURCE_SUFFIX, Topic
from fluvial.stream_apps.plan.graph import Catalog

NOT_KEPT = " (the record is not kept here, because its topic has private fields)"


class EpochUnits:
    """Finds the epoch numbers of a topic whose size shows another unit than their column has. Thread-safe.

    Among milliseconds, 864000000 is either January 1970, or 1997 from a producer that writes seconds. Topics with several
    producers rely on the second reading, so it applies, and the user is told.
    """

    def __init__(self, source: External, mapping: FieldMapping, encodings: dict[str, str]) -> None:
        """The unit of each column is kept in ``encodings``, the decisions that the copier stores."""
        self._encodings = encodings
        is_detected = source.time_unit == "auto" and source.time_format in (None, AUTO)
        paths = [source.fields.get(field.name, field.name) for field in mapping.fields if field.kind == "time"]
        self._positions = {path: mapping.paths.index(path) for path in paths if is_detected and path in mapping.paths}

    def find_others(self, documents: Documents, is_checked: Mask) -> dict[str, Mask]:
        """Return the paths at which some of the checked documents have another unit, each with these documents."""
        others = {}
        for path, position in self._positions.items():
            texts = spans_to_arrow(documents.cells.scalars(position).take(is_checked), pa.large_binary())
            shown_units = find_epoch_units(texts.take(sample_epoch_shapes(texts)))
            entry = f"$unit {path}"
            if shown_units.keys() <= {self._encodings.get(entry)}:
                continue
            units = find_epoch_units(texts)
            counts = {unit: int(has_unit.sum()) for unit, has_unit in units.items()}
            column_unit = self._encodings.setdefault(entry, max(reversed(counts), key=counts.__getitem__))
            units.pop(column_unit, None)
            if units:
                others[path] = np.zeros_like(is_checked)
                others[path][is_checked] = np.logical_or.reduce(list(units.values()))
        return others


@dataclass(frozen=True, slots=True)
class EncodedEvents:
    """n events in the order of their records: the ``offset`` of that record, and their ``time`` in epoch ms.

    Changes have the time 0, and the timestamp of their record in ``record_ms``.
    """

    offset: I64
    time: I64
    keys: Spans
    values: Spans
    record_ms: I64 | None = None

    def __len__(self) -> int:
        return len(self.offset)

    def __getitem__(self, rows: slice) -> "EncodedEvents":
        return EncodedEvents(self.offset[rows], self.time[rows], self.keys[rows], self.values[rows])

    def spread_over(self, partitions: int) -> "EncodedEvents":
        """Return the events for a topic with so many partitions. A truncation, which empties the table, is repeated for each."""
        rows, keys = spread_truncations(self.keys, partitions)
        if keys is self.keys:
            return self
        return EncodedEvents(self.offset[rows], self.time[rows], keys, self.values.take(rows))


@dataclass(frozen=True, slots=True)
class Conversion:
    """The result for a batch of records. Each record has events, or an error and a dead letter, or is skipped.

    Attributes:
        letters: the dead letter for each of the ``errors``.
        filled: the fields that are not null in some event.
        taken_as_utc: the fields with wall-clock times for which no zone is declared.
        mixed_units: the paths with epoch numbers in another unit than their column has.
        fields: samples by which vanished fields are noticed; None for a changing table.
    """

    records: int
    events: EncodedEvents
    errors: Sequence[RowError]
    letters: Sequence[DeadLetter]
    skipped: int
    filled: frozenset[str]
    taken_as_utc: frozenset[str] = frozenset()
    mixed_units: frozenset[str] = frozenset()
    fields: BatchFields | None = None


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
        """``schema`` is the Avro schema of the resulting events, and ``schema_id`` is its id in the registry."""
        assert topic.source is not None
        self.topic, self.source = topic, topic.source
        self.unread = privacy.dropped
        self.mapping = FieldMapping(topic, schema, self.unread, [path for _, path in erased.places if path])
        if defaults := self.mapping.list_defaults():
            self.source = replace(self.source, defaults=defaults | dict(self.source.defaults))
        self.schema = schema
        self._schema_id = schema_id
        self._erased = erased
        self._format = record_format
        self._encoder = Encoder(schema, schema_id)
        self._privacy = privacy
        self._reader = DocumentReader(self.source, self.mapping, record_format)
        self._units = EpochUnits(self.source, self.mapping, self._reader.columns.encodings)
        self.absent_fields = AbsentFields(self.source, self.mapping)
        if isinstance(record_format, AliasingFormat):
            record_format.expect_names(self.absent_fields.known_names)
        self._renamed_fields = RenamedFields(self.absent_fields, self._reader.columns.encodings)
        self.is_changing = self.mapping.is_changing
        self._key_forms = None
        if len(self.mapping.find_key_paths()) == 1 and self.source.format != "debezium":
            self._key_forms = KeyForms(self.mapping, record_format, self._reader.columns.encodings)

    @property
    def encodings(self) -> dict[str, str]:
        """The decisions that records have settled so far, such as the unit of a column's times."""
        return dict(self._reader.columns.encodings)

    def adopt_encodings(self, encodings: Mapping[str, str]) -> None:
        """Continue with the decisions of an earlier converter."""
        self._reader.columns.encodings.update(encodings)

    def without_erased(self, erased: ErasedIdFilter) -> "Converter":
        """Return a converter that skips the events and dead letters of erased ids."""
        return Converter(self.topic, self.schema, self._format, self._schema_id, self._privacy, erased=erased)

    def convert(self, records: RecordColumns) -> Conversion:
        """Convert records of one partition. If one of a record's events is invalid, the record yields no events.

        Raises:
            RegistryUnavailableError: a schema is not known yet, and the registry is unavailable.
        """
        documents, errors = self._reader.read(records)
        is_usable = (records.value.length >= 0) | (find_tombstones(records) & self.is_changing)
        is_usable[[error.row for error in errors]] = False
        is_selected = is_usable[documents.row] & self.mapping.select(documents)
        columns, field_errors = self.mapping.convert(documents, is_selected)
        if self._key_forms is not None:
            stray_tombstones = self._key_forms.find_stray_tombstones(documents, is_selected)
            field_errors = list({error.row: error for error in (*field_errors, *stray_tombstones)}.values())
        if self.mapping.table is not None and self.source.format != "debezium":
            renames = self._renamed_fields.find(documents, is_selected & self._find_rows(columns))
            field_errors = list({error.row: error for error in (*renames, *field_errors)}.values())
        columns = self._privacy.apply(with_normal_hashtags(columns), self.mapping.fields)
        all_keys = self._record_keys(columns, len(documents.row))
        is_usable[[error.row for error in field_errors]] = False
        if self._erased.may_apply(records):
            is_erased = self._find_erased(documents, columns)
            is_selected &= ~is_erased
            erased_rows = set(documents.row[is_erased].tolist())
            field_errors = [error for error in field_errors if error.row not in erased_rows]
        is_chosen = is_selected & is_usable[documents.row]
        other_units = self._units.find_others(documents, is_chosen)
        if self.mapping.has_change_fields:
            columns = {**columns, DOUBT: self._add_doubts(documents, columns, is_chosen, other_units)}
        chosen = np.flatnonzero(is_chosen)
        if len(chosen) < len(documents.row):
            columns = {name: take(column, chosen) for name, column in columns.items()}
        values, rows = self._encoder.encode(columns), documents.row[chosen]
        too_large = np.unique(rows[values.length > MAX_EVENT_BYTES])
        message = f"its event has more than {MAX_EVENT_BYTES:,} bytes"
        errors += [*field_errors, *(RowError(row, VALIDATE, "TooLarge", message) for row in too_large.tolist())]
        errors.sort(key=lambda error: error.row)
        fits = ~np.isin(rows, too_large)
        times = np.zeros_like(rows) if self.is_changing else values_of(columns, self.topic.event_time)
        rows = rows[fits]
        events = EncodedEvents(records.offset[rows], times[fits], all_keys.take(chosen[fits]), values.take(fits))
        if self.is_changing:
            events = replace(events, record_ms=records.timestamp[rows])
        skipped = len(records) - len(errors) - int(np.count_nonzero(np.diff(rows, prepend=-1)))
        letters = self._dead_letters(documents, errors, all_keys)
        taken_as_utc = self.mapping.find_taken_as_utc(documents)
        filled = _filled_fields(columns)
        fields = None if self.is_changing else self.absent_fields.sample(documents, chosen)
        return Conversion(
            len(records), events, errors, letters, skipped, filled, taken_as_utc, frozenset(other_units), fields
        )

    def _find_rows(self, columns: Mapping[str, Column]) -> Mask | bool:
        """Return which documents of a table are no deletions."""
        assert self.mapping.table is not None
        is_row: Mask | bool = True
        for name in (TOMBSTONE, self.mapping.table.deleted):
            if name and name in columns:
                is_row &= values_of(columns, name) == 0
        return is_row

    def _add_doubts(
        self, documents: Documents, columns: Mapping[str, Column], is_chosen: Mask, other_units: Mapping[str, Mask]
    ) -> Column:
        """Return the column `DOUBT` with further doubts: a time in another unit, or a JSON field that may have been renamed."""
        doubts = columns[DOUBT]
        is_checked = is_chosen & is_null(doubts) & self._find_rows(columns)
        for has_other_unit in other_units.values():
            doubts = _with_text(doubts, is_checked & has_other_unit, Doubt.OTHER_UNIT)
        if self.source.format != "json":
            return doubts
        is_plain = is_checked & is_null(columns[CHANGE_TABLE])
        return _with_text(doubts, self.absent_fields.find(documents, is_plain), Doubt.ABSENT_COLUMN)

    def _record_keys(self, columns: Mapping[str, Column], count: int) -> Spans:
        if self.mapping.table is not None:
            keys = self.mapping.table.record_keys(columns)
            return mark_truncations(keys, values_of(columns, IS_TRUNCATION) != 0) if IS_TRUNCATION in columns else keys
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


def _with_text(texts: Column, is_replaced: Mask, text: str) -> Column:
    assert isinstance(texts, Spans)
    if not is_replaced.any():
        return texts
    return concat_spans([texts, repeat_text(text, 1)]).take(np.where(is_replaced, len(texts), np.arange(len(texts))))


def _filled_fields(columns: Mapping[str, Column]) -> frozenset[str]:
    """Return the fields that have a value in some row. Hidden fields always count, since their nulls show no wrong path."""
    hidden = ORIGIN_TYPES | CHANGE_TYPES
    return frozenset(name for name, column in columns.items() if name in hidden or not is_null(column).all())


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
    require_followable_items(topic, schema)
    check_private_fields(gateway, catalog)
    privacy = topic_privacy_rules(gateway, topic.name, schema, gateway.pseudonyms)
    schema_id = registry.schema_id(f"{topic.name}-value", schema)
    return Converter(topic, schema, record_format(topic.source.format, registry), schema_id, privacy)
