"""Describes the topic that a producer writes to: its Avro schema, its fields, its record key and its identity.

An "event topic" is the Kafka topic of a SQL table, or a topic whose events have an Avro schema of their own. Imports, the gateway
and the copier convert their input to its `EventField` list. In parameters and options, ``event`` is the full name of an Avro
schema, such as fluvial.iot.SensorReading.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from pathlib import Path
from typing import Any, Literal

from fluvial.base.formats.avro.schema import SCHEMA_DIR, has_schema, load_schema
from fluvial.base.formats.avro.sql_types import (
    IGNORES_UNKNOWN_FIELDS,
    MICROS,
    SQL_DEFAULT,
    SQL_TABLE,
    SQL_TYPE,
    TIMESTAMPS,
    SqlType,
    parse_sql_type,
)
from fluvial.base.formats.avro.tables import TableRules
from fluvial.base.transport.registry import Registry
from fluvial.producers.files.source_files import ImportFileError
from fluvial.stream_apps.declare.topics import SHIPPED_TOPICS, Topic
from fluvial.stream_apps.plan.graph import Catalog

# How the values of a field are converted. "texts" and "numbers" are lists. "typed" covers the remaining SQL types: decimals,
# dates, times of day, UUID, BLOB, JSON, enums, intervals and nested types.
Kind = Literal["text", "number", "integer", "time", "texts", "numbers", "typed", "unsupported"]

_RANGES = {"int": (-(1 << 31), (1 << 31) - 1), "long": (-(1 << 63), (1 << 63) - 1), "boolean": (0, 1)}
# The shipped views group by these fields.
_BUILT_IN_LABELS = {"fluvial.iot.SensorReading": ("site",), "fluvial.social.SocialPost": ("network",)}
_PER_SECOND = {"timestamp-millis": 1_000, "timestamp-micros": 1_000_000}


@dataclass(frozen=True, slots=True)
class EventField:
    """One field of an event, with all that is needed to convert values for it.

    Attributes:
        default: the Avro default; None if it is null, or if there is none.
        per_second: the resolution of a time, such as 1,000 for epoch milliseconds.
        low: the least value of an integer.
        high: the greatest value of an integer.
        symbols: the symbols of an Avro enum.
        sql_type: the type of a table's column; None if the event has an Avro schema of its own.
        ignores_unknown_members: whether the field's structs may have undeclared members, which are dropped.
        sql_default: the ``DEFAULT`` of a SQL column, as a JSON value. It replaces an absent value, but not null.
        old_names: the names that the column had before it was renamed.
    """

    name: str
    kind: Kind
    nullable: bool = False
    has_default: bool = False
    default: Any = None
    per_second: int = 0
    low: int = _RANGES["long"][0]
    high: int = _RANGES["long"][1]
    symbols: tuple[str, ...] = ()
    sql_type: SqlType | None = None
    ignores_unknown_members: bool = False
    sql_default: Any = None
    old_names: tuple[str, ...] = ()

    @property
    def is_boolean(self) -> bool:
        """Whether it is a boolean, which is an integer from 0 to 1 here."""
        return self.kind == "integer" and self.high == 1

    @property
    def is_number(self) -> bool:
        """Whether it has numbers of any type."""
        is_decimal = self.sql_type is not None and self.sql_type.is_decimal
        return is_decimal or (self.kind in ("number", "integer") and not self.is_boolean)

    @property
    def required(self) -> bool:
        """Whether an import must specify a source for this field."""
        return not (self.nullable or self.has_default) and self.sql_default is None


def event_fields(schema: Mapping[str, Any]) -> tuple[EventField, ...]:
    """Return the fields of an Avro record schema (parsed JSON), in its order.

    The schema of a SQL table stores the event time in two fields. The result has one field in microseconds instead, whose
    values `TableRules.split_time` splits before they are encoded.
    """
    fields = tuple(_field(f) for f in schema["fields"] if f["name"] != MICROS or SQL_TABLE not in schema)
    if ignores_unknown_fields(schema):
        return tuple(replace(field, ignores_unknown_members=True) for field in fields)
    return fields


def ignores_unknown_fields(schema: Mapping[str, Any]) -> bool:
    """Return whether this is the schema of a table with ``unknown_fields = 'ignore'``."""
    return bool(schema.get(IGNORES_UNKNOWN_FIELDS))


def map_old_names(fields: Sequence[EventField]) -> dict[str, str]:
    """Return the present name for each old name, which senders and files may still use unless another field has it now."""
    names = {field.name for field in fields}
    return {old: field.name for field in fields for old in field.old_names if old not in names}


@lru_cache(maxsize=4_096)
def sql_field(name: str, sql_type: SqlType) -> EventField:
    """Return a nullable field for the values of a SQL type."""
    field = EventField(name, "typed", nullable=True, sql_type=sql_type)
    if sql_type.name in TIMESTAMPS:
        return replace(field, kind="time", per_second=1_000_000)
    if sql_type.carrier in _RANGES and not sql_type.logical:
        low, high = sql_type.bounds or _RANGES[sql_type.carrier]
        return replace(field, kind="integer", low=low, high=high)
    if sql_type.carrier in ("float", "double"):
        return replace(field, kind="number")
    return replace(field, kind="text") if sql_type.name == "VARCHAR" else field


def _field(declared: Mapping[str, Any]) -> EventField:
    name, avro = declared["name"], declared["type"]
    has_default, default = "default" in declared, declared.get("default")
    nullable = isinstance(avro, list) and "null" in avro
    if SQL_TYPE in declared:
        column = sql_field(name, parse_sql_type(declared[SQL_TYPE]))
        old_names = tuple(declared.get("aliases", ()))
        return replace(column, nullable=nullable, sql_default=declared.get(SQL_DEFAULT), old_names=old_names)
    if isinstance(avro, list):
        rest = [b for b in avro if b != "null"]
        avro = rest[0] if len(rest) == 1 else "unsupported"
    outer: Mapping[str, Any] = avro if isinstance(avro, Mapping) else {"type": avro}

    def field(kind: Kind, **more: Any) -> EventField:
        return EventField(name, kind, nullable, has_default, default, **more)

    if outer.get("logicalType") in _PER_SECOND:
        return field("time", per_second=_PER_SECOND[outer["logicalType"]])
    match outer["type"]:
        case "string":
            return field("text")
        case "enum":
            return field("text", symbols=tuple(outer["symbols"]))
        case "float" | "double":
            return field("number")
        case "int" | "long" | "boolean" as plain if "logicalType" not in outer:
            low, high = _RANGES[plain]
            return field("integer", low=low, high=high)
        case "array" if outer["items"] == "string" and not nullable:
            return field("texts")
        case "array" if outer["items"] in ("float", "double") and not nullable:
            return field("numbers")
    return field("unsupported")


@dataclass(frozen=True, slots=True)
class EventIdentity:
    """Events are duplicates if they agree in all fields of ``scope``, and in the first of ``choices`` that is not null."""

    scope: frozenset[str]
    choices: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class EventTopic:
    """An event topic with its Avro schema, and the roles of its fields.

    Attributes:
        key: the field that is the record key.
        event_time: the field with the event time.
        not_empty: the fields whose text must not be empty.
        declared: whether a declaration has this topic. If not, the user has named its schema with ``--event``.
        labels: the fields by which events are grouped or identified.
        identity: the fields by which the topic's table drops repeated events.
    """

    topic: str
    schema: dict[str, Any]
    key: str
    event_time: str
    not_empty: frozenset[str]
    declared: bool
    labels: frozenset[str] = frozenset()
    identity: EventIdentity | None = None

    def schema_id(self, registry: Registry) -> int:
        """Return the schema's id. For a topic that is not declared, register the schema.

        Raises:
            SchemaError: `fluvial init` was not run for a declared topic, or the schema is incompatible.
        """
        subject = f"{self.topic}-value"
        if self.declared:
            return registry.schema_id(subject, self.schema)
        return registry.register(subject, self.schema)


def event_topic(catalog: Catalog, topic: str, event: str | None = None, key: str | None = None) -> EventTopic:
    """Describe a topic by its declared schema or, if it is not declared, by the schema that ``event`` names.

    By default, record key and time field are those of the declared topic, or of another one with the same schema.

    Raises:
        ImportFileError: the topic's event or record key is unknown.
        SchemaError: the event does not exist.
    """
    topic = catalog.kafka.topic(topic)
    declared = catalog.event_topics.get(topic)
    if declared is None and event is None:
        raise ImportFileError(
            f"{topic} is not a declared table or event topic",
            hint=f"use one of {', '.join(catalog.event_topics)}, or specify --event, e.g. fluvial.iot.SensorReading",
        )
    if declared is not None and event not in (None, declared.event):
        raise ImportFileError(f"topic {topic} holds {declared.event}, not {event}", hint="remove --event")
    schema = catalog.schema_of(topic) if declared else load_schema(event or "", _directory(catalog, event or ""))
    model = declared or next((t for t in (*catalog.event_topics.values(), *SHIPPED_TOPICS) if t.event == event), None)
    fields = {field.name: field for field in event_fields(schema)}
    if key is not None and key not in fields:
        raise ImportFileError(f"--key {key}: the event has no such field", hint=f"use one of {', '.join(fields)}")
    if declared is not None and (table := TableRules.of(schema)) is not None:
        if key not in (None, declared.key):
            raise ImportFileError(f"--key {key}: the table {topic} declares its record key", hint="remove --key")
        first_key = (*table.record_key, *fields)[0]
        identity = _find_identity(declared, {*fields, MICROS})
        return EventTopic(topic, schema, first_key, declared.event_time, frozenset(), declared=True, identity=identity)
    key = key or (model.key if model else None)
    if key is None and declared is not None:
        # Its events may be in any partition, so any field spreads the events well enough.
        key = next((name for name, field in fields.items() if field.kind == "text" and field.required), None)
    if key is None:
        hint = f"set --key to one of {', '.join(fields)}, or state it in the Topic"
        raise ImportFileError(f"the record key of topic {topic} is unknown", hint=hint)
    identifying = model.identity_scope if model else ()
    not_empty = frozenset({key, *(name for name in identifying if fields[name].required)})
    labels = {name for name in fields if name.endswith("_id")}
    labels.update(_BUILT_IN_LABELS.get(event or (model.event if model else ""), ()))
    if model is None:
        return EventTopic(topic, schema, key, "event_time", not_empty, declared=False, labels=frozenset(labels))
    readers = (view for view in catalog.views if any(table.topic == topic for table in view.tables.values()))
    labels.update(name for view in readers for name in view.declared.key or () if name in fields)
    if identity := _find_identity(model, set(fields)):
        labels.update(identity.scope, identity.choices)
    return EventTopic(
        topic, schema, key, model.event_time, not_empty, declared is not None, frozenset(labels), identity
    )


def _find_identity(topic: Topic, fields: set[str]) -> EventIdentity | None:
    """Return the identity of a topic, if it consists of the event's own fields."""
    scope, choices = topic.identity_scope, topic.identity_choices
    if not choices or not {*scope, *choices} <= fields:
        return None
    return EventIdentity(frozenset((*scope, topic.event_time) if topic.identity_has_time else scope), tuple(choices))


def _directory(catalog: Catalog, event: str) -> Path:
    directories = [d.schema_dir for d in catalog.declarations]
    return next((d for d in directories if has_schema(event, d)), SCHEMA_DIR)
