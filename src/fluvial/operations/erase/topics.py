"""Finds the topics that can contain the ids of an erasure, and the records in them that do.

`searched_topics` lists the topics of tables, results, alerts and dead letters, and a `RecordMatcher` searches one of them in
Kafka or in an archive. The `Subject` is the ids with their field. A "report" is a dead letter about a row that a view has left
out, with that row as JSON.
"""

import dataclasses
import json
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.archive.cells import RECORD, from_arrow
from fluvial.base.archive.events import column_name
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.schema import DatumReader, SchemaSource, load_schema
from fluvial.base.formats.avro.sql_arrow import sql_array
from fluvial.base.formats.avro.sql_types import SQL_TABLE, SQL_TYPE, parse_sql_type
from fluvial.base.formats.columnar.arrow import spans_to_binary
from fluvial.base.formats.columnar.records import (
    I64,
    Column,
    EventColumns,
    Longs,
    Mask,
    RecordColumns,
    Spans,
    StringLists,
    take,
)
from fluvial.base.formats.division import remove_division_number
from fluvial.base.formats.record_batches import header_values
from fluvial.base.query import parse_key
from fluvial.base.transport.dead_letters import RECEIVE_STAGE
from fluvial.base.transport.erased import NOTHING_ERASED, ErasedOffsets
from fluvial.producers.convert.privacy import DELETIONS
from fluvial.producers.external.erased_ids import list_ids
from fluvial.stream_apps.declare.alerts import ROW_HEADER
from fluvial.stream_apps.declare.topics import DEAD_LETTER_SUFFIX, SOURCE_SUFFIX
from fluvial.stream_apps.plan.graph import DEAD_LETTER, Catalog
from fluvial.stream_apps.plan.upgrade.released_plans import as_first_plan
from fluvial.stream_apps.plan.views.id_columns import id_columns_of_view
from fluvial.stream_apps.plan.views.planned import PlannedView

DELETION = "fluvial.social.PostDeletion"
LETTER_FIELDS = ("payload", "topic", "partition", "offset", "stage", "error_message")
# The types of ids that the decoder of a table leaves encoded.
_ENCODED_TYPES = ("UBIGINT", "VARCHAR[]")


class _Words:
    """Finds any of some texts as a whole word, in any case. Its cost depends on their lengths, not on their number."""

    def __init__(self, words: Collection[str]) -> None:
        self._words = frozenset(word.lower() for word in words)
        self._lengths = frozenset(map(len, words))

    def occur_in(self, text: str) -> bool:
        separators = [position for position, character in enumerate(text) if not character.isalnum()]
        ends = {*separators, len(text)}
        return any(
            text[start : start + length].lower() in self._words
            for start in (0, *(position + 1 for position in separators))
            for length in self._lengths
            if start + length in ends
        )


@dataclass(frozen=True)
class Subject:
    """Whose data is erased: the ``ids`` in a ``field``, such as the names and pseudonyms of some authors.

    ``computed_alerts`` has the view and key of the subject's alerts whose key is computed from an id.
    ``matched_ids`` collects the ids that its searches have met.
    """

    field: str
    ids: frozenset[str]
    computed_alerts: frozenset[tuple[str, str]] = frozenset()
    matched_ids: set[str] = dataclasses.field(default_factory=set, compare=False)

    def has(self, text: str) -> bool:
        """Return whether a text is one of the ids."""
        self.matched_ids.update(self.ids & {text})
        return text in self.ids

    def find_in(self, column: Column) -> Mask:
        """Return where a decoded column is one of the ids, or a list with one, and note the ids that match."""
        matches = has_id(column, self._encoded_ids)
        _, texts = list_ids(take(column, np.flatnonzero(matches)))
        self._note_matches(texts)
        return matches

    def find_in_arrow(self, column: pa.Array) -> Mask:
        """Return which values of an Arrow array are one of the ids, and note the ids that match."""
        matches = arrow_has_id(column, self._encoded_ids)
        values = column.filter(matches)
        self._note_matches(_as_binary(values.flatten() if _is_list(values) else values).unique().to_pylist())
        return matches

    def _note_matches(self, texts: Iterable[bytes | None]) -> None:
        self.matched_ids.update(self.ids.intersection(text.decode(errors="replace") for text in set(texts) if text))

    @cached_property
    def _encoded_ids(self) -> list[bytes]:
        return [text.encode() for text in self.ids]

    def is_named_in(self, text: str) -> bool:
        """Return whether a computed text has one of the ids as a whole word, in any case."""
        return self._words.occur_in(text)

    @cached_property
    def _words(self) -> _Words:
        return _Words(self.ids)

    @cached_property
    def _words_without_numbers(self) -> _Words:
        return _Words([text for text in self.ids if not text.removeprefix("-").isdecimal()])

    def owns_row(self, payload: bytes, id_columns: Collection[str] = ()) -> bool:
        """Return whether the JSON of a row, from a report or an alert, names an id.

        Numbers count only in the id's field, and in ``id_columns``.
        """
        try:
            values = json.loads(payload)
        except ValueError, RecursionError:
            return False
        for label, value in values.items() if isinstance(values, dict) else ():
            is_id_column = self.field in label or label in id_columns
            words = self._words if is_id_column else self._words_without_numbers
            if words.occur_in(str(value)):
                return True
        return False

    def owns_message(self, payload: bytes, reason: bytes) -> bool:
        """Return whether a rejected MQTT message names an id. Numbers count only in the id's field."""
        text = (payload + b" " + reason).decode(errors="replace")
        return self.owns_row(payload) or self._words_without_numbers.occur_in(text)

    def owns_alert(self, views: Iterable[PlannedView], view_name: str, key: str) -> bool:
        """Return whether an alert with this view and key text is about the subject."""
        source = next((view for view in views if view.name == view_name), None)
        if source is None:
            return False
        if (view_name, key) in self.computed_alerts:
            return True
        id_names = id_columns_of_view(source, self.field)
        return any(
            name in id_names and part in self.ids for name, part in zip(source.key, parse_key(key), strict=False)
        )


@dataclass(frozen=True, slots=True)
class SearchedTopic:
    """A topic whose records can contain an id.

    Attributes:
        name: its full name.
        schema: the Avro schema with which its values are read.
        is_keyed_by_id: whether a record key can be the id. That also finds records that cannot be decoded.
        is_alerts: whether its values are alerts, whose key or row contains the id.
        wraps: the topic whose records are the payloads of these dead letters.
        view_fields: if these are the rows of a view, the fields that have the id there.
        has_reports: whether these dead letters include reports of rows that views have left out.
    """

    name: str
    schema: Mapping[str, Any]
    is_keyed_by_id: bool
    is_alerts: bool = False
    wraps: "SearchedTopic | None" = None
    view_fields: tuple[str, ...] = ()
    has_reports: bool = False


def searched_topics(catalog: Catalog, field: str, column_types: Mapping[str, str] | None = None) -> list[SearchedTopic]:
    """Return all topics whose records have a field: events, rows, alerts and dead letters.

    ``column_types`` has its SQL type by stored table. Older records have the field even if it is no longer declared.
    """
    schemas = {topic.name: topic.schema for topic in catalog.topics_of_all_versions}
    for table_name, sql_type in (column_types or {}).items():
        table_topic = catalog.tables[table_name].topic
        schemas[table_topic] = _with_field(schemas[table_topic], field, sql_type)
    record_keys = {name: topic.key for name, topic in catalog.event_topics.items()}
    topics: dict[str, SearchedTopic] = {}
    views = {view.result_topic: view for view in catalog.views}
    # The dead letters of a view's own shuffle topic outlast its rebuild.
    versions = [version for view in catalog.newest.views for version in (as_first_plan(view), view)]
    internal_topics = {*catalog.routed_tables, *(view.shuffle_topic for view in versions)}
    report_topics = {
        topic
        for view in versions
        if any(_has_field(schemas[table.topic], field) for table in view.tables.values())
        for topic in list_report_topics(view)
    }
    for topic in catalog.topics_of_all_versions:
        if topic.role == "dead-letter":
            wrapped = topics.get(topic.name.removesuffix(DEAD_LETTER_SUFFIX)) or _copy_of(topic.name, topics)
            has_reports = topic.name in report_topics
            if wrapped or has_reports:
                schema = {**topic.schema, "fields": [f for f in topic.schema["fields"] if f["name"] in LETTER_FIELDS]}
                is_keyed_by_id = wrapped is not None and wrapped.is_keyed_by_id
                topics[topic.name] = SearchedTopic(
                    topic.name, schema, is_keyed_by_id, wraps=wrapped, has_reports=has_reports
                )
        elif topic.role == "alerts":
            topics[topic.name] = SearchedTopic(topic.name, topic.schema, is_keyed_by_id=False, is_alerts=True)
        elif view := views.get(topic.name):
            if fields := tuple(view.layout.fields[name] for name in id_columns_of_view(view, field)):
                topics[topic.name] = SearchedTopic(topic.name, topic.schema, is_keyed_by_id=False, view_fields=fields)
        elif topic.name not in internal_topics and _has_field(schemas[topic.name], field):
            topics[topic.name] = SearchedTopic(topic.name, schemas[topic.name], record_keys.get(topic.name) == field)
    if field == "author_id":  # feeds write it, but no table has to read it
        name = catalog.kafka.topic(DELETIONS)
        topics.setdefault(name, SearchedTopic(name, load_schema(DELETION), is_keyed_by_id=True))
    return list(topics.values())


def list_report_topics(view: PlannedView) -> list[str]:
    """Return the dead-letter topics in which a view reports the rows that it leaves out."""
    return [remove_division_number(topic) + DEAD_LETTER_SUFFIX for topic in view.topics.values()]


def _with_field(schema: Mapping[str, Any], name: str, sql_type: str) -> Mapping[str, Any]:
    if _has_field(schema, name):
        return schema
    avro_type = parse_sql_type(sql_type).as_avro(f"{name}_type")
    if SQL_TABLE not in schema and sql_type == "VARCHAR[]":  # only SQL allows null items
        avro_type["items"] = "string"
    field = {"name": name, "type": ["null", avro_type], "default": None, SQL_TYPE: sql_type}
    return {**schema, "fields": [*schema["fields"], field]}


def _copy_of(name: str, topics: Mapping[str, SearchedTopic]) -> SearchedTopic | None:
    """Return the topic whose external source has these dead letters. They have the record keys of its events."""
    return topics.get(name.removesuffix(SOURCE_SUFFIX + DEAD_LETTER_SUFFIX))


class RecordMatcher:
    """Finds the records of a subject in one topic, in Kafka or in an archive.

    ``event_offsets`` has the subject's records that were found so far. Reports about these may lack the id.
    For a task topic, it has the numbers of the events. ``observe`` gets all decoded records, and which of them have an id.
    """

    def __init__(
        self,
        topic: SearchedTopic,
        subject: Subject,
        views: Collection[PlannedView],
        schemas: SchemaSource,
        event_offsets: ErasedOffsets = NOTHING_ERASED,
        observe: Callable[[EventColumns, Mask], None] | None = None,
    ) -> None:
        self._observe = observe
        self._event_offsets = event_offsets
        self.topic = topic
        self._subject = subject
        self._views = views
        # The dead letters of a shuffle topic have only reports, and no column with the id.
        self._columns = topic.view_fields or ((subject.field,) if _has_field(topic.schema, subject.field) else ())
        self._sql_types = {field["name"]: str(field.get(SQL_TYPE)) for field in topic.schema["fields"]}
        self._decoder = Decoder(dict(topic.schema), schemas)
        self._schemas = schemas
        self._wrapped = RecordMatcher(topic.wraps, subject, views, schemas) if topic.wraps else None

    def in_records(self, records: RecordColumns) -> Mask:
        """Return which records contain an id of the subject.

        Raises:
            RegistryUnavailableError: the registry does not answer.
        """
        events = self._decoder.decode(records)
        if self._wrapped is not None:
            payloads = replace(records, value=events.spans("payload"), header_start=np.full(len(records), -1))
            matches = self._wrapped.in_records(payloads)
            if self._wrapped.topic.is_alerts:
                matches = matches | self._in_alert_rows(self._list_rejected_rows(records, events.ok))
        elif self.topic.is_alerts:
            matches = self._in_alerts(_texts(events.spans("pipeline")), _texts(events.spans("key")))
            if (rows := header_values(records, ROW_HEADER)) is not None:
                matches |= self._in_alert_rows(rows.tolist())
        else:
            matches = np.any([self._in_column(events, name) for name in self._columns], axis=0)
        if self.topic.has_reports:
            matches = matches | self._in_reports(events)
        if self.topic.name.endswith(DEAD_LETTER_SUFFIX):
            matches = matches | self._in_messages(events)
        matches = matches & events.ok
        if self._observe is not None:
            self._observe(events, matches)
        return matches | self._subject.find_in(records.key) if self.topic.is_keyed_by_id else matches

    def in_archived(self, rows: pa.Table) -> Mask:
        """Return which rows of an archive file belong to the subject. They are raw records, or decoded events or results."""
        if not rows.num_rows:
            return np.zeros(0, np.bool_)
        if "record_key" not in rows.column_names:
            return self.in_records(from_arrow(rows.cast(RECORD), self.topic.name, 0))
        if self.topic.is_alerts:
            return self._in_alerts(*(rows[name].fill_null("").to_pylist() for name in ("pipeline", "key")))
        names = [*map(column_name, self._columns), *(["record_key"] if self.topic.is_keyed_by_id else [])]
        matches = np.zeros(rows.num_rows, np.bool_)
        for name in set(names) & set(rows.column_names):  # older files may lack a field
            matches |= self._subject.find_in_arrow(rows[name].combine_chunks())
        return matches

    def _in_column(self, events: EventColumns, name: str) -> Mask:
        sql_type = self._sql_types.get(name, "")
        if sql_type not in _ENCODED_TYPES or SQL_TABLE not in self.topic.schema:
            return self._subject.find_in(events.columns[name])
        rows = np.flatnonzero(events.ok)
        matches = np.zeros(len(events), np.bool_)
        if len(rows):
            matches[rows] = self._subject.find_in_arrow(
                sql_array(take(events.columns[name], rows), parse_sql_type(sql_type))
            )
        return matches

    def _in_reports(self, letters: EventColumns) -> Mask:
        matches = has_id(letters.spans("stage"), [b"aggregate"])
        payloads = letters.spans("payload").take(np.flatnonzero(matches)).tolist()
        matches[np.flatnonzero(matches)] = [self._subject.owns_row(payload or b"") for payload in payloads]
        for (topic, partition), offsets in self._event_offsets.items():
            if remove_division_number(topic) + DEAD_LETTER_SUFFIX == self.topic.name:
                is_in_partition = letters.longs("partition").values == partition
                is_in_partition &= has_id(letters.spans("topic"), [topic.encode()])
                matches |= is_in_partition & np.isin(letters.longs("offset").values, offsets)
        return matches

    def _in_messages(self, letters: EventColumns) -> Mask:
        matches = has_id(letters.spans("stage"), [RECEIVE_STAGE.encode()])
        rows = np.flatnonzero(matches)
        parts = zip(*(letters.spans(name).take(rows).tolist() for name in ("payload", "error_message")), strict=True)
        matches[rows] = [self._subject.owns_message(payload or b"", reason or b"") for payload, reason in parts]
        return matches

    def _list_rejected_rows(self, letters: RecordColumns, is_valid: Mask) -> Iterator[bytes | None]:
        """Yield the row of the alert in each dead letter."""
        reader = DatumReader(load_schema(DEAD_LETTER), self._schemas.by_id)
        for value, is_letter in zip(letters.value.tolist(), is_valid.tolist(), strict=True):
            headers = reader.read(value)["headers"] if value and is_letter else ()
            yield next((header["value"] for header in headers if header["name"] == ROW_HEADER), None)

    def _in_alert_rows(self, rows: Iterable[bytes | None]) -> Mask:
        columns = {name for view in self._views for name in id_columns_of_view(view, self._subject.field)}
        return np.array([row is not None and self._subject.owns_row(row, columns) for row in rows], np.bool_)

    def _in_alerts(self, view_names: list[str], keys: list[str]) -> Mask:
        alerts = zip(view_names, keys, strict=True)
        return np.array([self._subject.owns_alert(self._views, *alert) for alert in alerts], np.bool_)


def has_id(column: Column, ids: Collection[bytes]) -> Mask:
    """Return where a column is one of ``ids``, or is a list that contains one. Integers are compared as decimal digits."""
    matches = np.zeros(len(column), np.bool_)
    if isinstance(column, Spans):
        matches[rows_with_key(column, ids)] = True
    elif isinstance(column, Longs):
        numbers = [int(text) for text in ids if text.removeprefix(b"-").isdigit() and abs(int(text)) < 2**63]
        matches = column.valid & np.isin(column.values, np.array(numbers, np.int64))
    elif isinstance(column, StringLists):
        items = rows_with_key(column.items, ids)
        items = items[(items >= column.offsets[0]) & (items < column.offsets[-1])]
        matches[np.searchsorted(column.offsets, items, side="right") - 1] = True
    return matches


def rows_with_key(keys: Spans, values: Collection[bytes]) -> I64:
    """Return the rows whose key is one of ``values``, ascending."""
    return np.flatnonzero(arrow_has_id(spans_to_binary(keys), values))


def arrow_has_id(column: pa.Array, ids: Collection[bytes]) -> Mask:
    """Return which values of an Arrow array are one of some ids, or are lists that have one."""
    if _is_list(column):
        matches = np.zeros(len(column), np.bool_)
        matches[np.asarray(pc.list_parent_indices(column))[arrow_has_id(column.flatten(), ids)]] = True
        return matches
    return np.asarray(pc.is_in(_as_binary(column), pa.array(list(ids), pa.binary())))


def _is_list(column: pa.Array) -> bool:
    return bool(pa.types.is_list(column.type) or pa.types.is_large_list(column.type))


def _as_binary(column: pa.Array) -> pa.Array:
    return column if pa.types.is_binary(column.type) else column.cast(pa.string()).cast(pa.binary())


def _has_field(schema: Mapping[str, Any], name: str) -> bool:
    return any(field["name"] == name for field in schema["fields"])


def _texts(column: Spans) -> list[str]:
    return [(text or b"").decode(errors="replace") for text in column.tolist()]
