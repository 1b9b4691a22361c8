"""Routes MQTT topics to the gateway's Kafka topics, and converts the payloads of their messages to events.

A "route" is a pattern of MQTT topics with a target. Its levels can supply fields of the events. A payload is a number, JSON with
the fields of the target, or SenML. A route can instead name a mapping. Sparkplug B is only recognised here, and decoded
elsewhere.

`events_of_message` lets users test their routes with a recorded message, without a broker, Kafka or the registry.
"""

import base64
import io
import json
import logging
import re
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any

import fastavro

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import StaticSchemas
from fluvial.base.formats.avro.sql_types import MICROS, SQL_TABLE
from fluvial.base.formats.parsing.timestamps import iso
from fluvial.errors import SettingsError
from fluvial.producers.convert.json_values import load_json
from fluvial.producers.convert.mapping import DeviceMessage, PayloadMapping, metric_names
from fluvial.producers.convert.named_fields import EVENT_TIME, METRIC, SENSOR_ID, VALUE, read_measure
from fluvial.producers.convert.sql_scalars import as_text
from fluvial.producers.convert.written_values import UnparsedEvent
from fluvial.producers.event_topics import EventField, EventTopic
from fluvial.producers.gateway.device_times import LiveMessages, Receipt
from fluvial.producers.gateway.envelopes import EVENTS, is_plain_envelope, report_envelope_fields
from fluvial.producers.gateway.notices import HourlyWarnings, shorten
from fluvial.producers.gateway.senml import parse_senml
from fluvial.producers.gateway.validation import EventValidator, RejectedEvent

# A level, or the rest of the topic: {sensor_id}, {sensor_id#}
FIELD = re.compile(r"\{([A-Za-z_][A-Za-z0-9_]*)(#?)\}")
SPARKPLUG = "spBv1.0/"

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class MqttRoute:
    """Messages that match ``pattern`` go to ``topic``. Its levels are literal, ``+``, ``{field}``, or a final ``#``.

    A final ``{field#}`` takes all remaining levels. ``mapping`` describes the payload if it has a structure of its own.
    """

    pattern: str
    topic: str
    mapping: PayloadMapping | None = field(default=None, compare=False)

    @property
    def filter(self) -> str:
        """The MQTT topic filter to subscribe to."""
        return FIELD.sub(lambda found: found[2] or "+", self.pattern)

    @property
    def fields(self) -> tuple[str, ...]:
        """The fields that are taken from topic levels."""
        return tuple(name for name, _ in FIELD.findall(self.pattern))

    @property
    def is_sparkplug(self) -> bool:
        """Whether payloads are Sparkplug B."""
        return self.pattern.startswith(SPARKPLUG)

    def match(self, mqtt_topic: str) -> dict[str, str] | None:
        """Return the fields from a topic's levels, or None if the topic does not match."""
        wanted, given = self.pattern.split("/"), mqtt_topic.split("/")
        found: dict[str, str] = {}
        for i, level in enumerate(wanted):
            if level == "#":
                return found
            if i >= len(given):
                return None
            if named := FIELD.fullmatch(level):
                found[named[1]] = "/".join(given[i:]) if named[2] else given[i]
                if named[2]:
                    return found
            elif level not in ("+", given[i]):
                return None
        return found if len(given) == len(wanted) else None


def parse_routes(
    setting: str, topics: dict[str, Sequence[str]], mappings: Mapping[str, PayloadMapping] | None = None
) -> tuple[MqttRoute, ...]:
    """Return the routes of a setting: ``pattern=topic``, ``pattern=mapping`` or ``mapping``, separated by commas.

    ``topics`` has the fields of each event topic. A mapping without a pattern has its own. ``mapping:topic`` replaces its topic.

    Raises:
        SettingsError: a route is malformed, or names a topic, mapping or field that does not exist.
    """
    mappings = mappings or {}
    routes: list[MqttRoute] = []
    for text in (t.strip() for t in setting.split(",") if t.strip()):
        pattern, equals, target = (part.strip() for part in text.rpartition("="))
        target, _, own_topic = (part.strip() for part in target.partition(":"))
        mapping = mappings.get(target)
        hint = "e.g. plants/{site}/{sensor_id}/{metric}=iot.readings, zigbee2mqtt, tasmota:my_table, spBv1.0/#=iot.readings"
        patterns = mapping.topics if mapping and not equals else (pattern,)
        if mapping is None and (own_topic or not equals):
            known = f"; mappings are {', '.join(mappings)}" if mappings else ""
            raise SettingsError(f"gateway.mqtt_routes: {text!r} is not a route", hint=hint + known)
        if not patterns:
            raise SettingsError(
                f"gateway.mqtt_routes: the mapping {target} has no topics", hint=f"use PATTERN={target}"
            )
        for each in patterns:
            route = MqttRoute(each, (own_topic or mapping.to) if mapping else target, mapping)
            _check_route(route, topics, hint)
            for other in routes:
                if _overlap(route.filter.split("/"), other.filter.split("/")) and not _separate_trees(route, other):
                    raise SettingsError(
                        f"gateway.mqtt_routes: {other.pattern} and {each} overlap",
                        hint="the broker would send some messages twice; use different literal levels",
                    )
            routes.append(route)
    if not routes:
        raise SettingsError("gateway.mqtt_url is set, but gateway.mqtt_routes is empty", hint="set the routes")
    return tuple(routes)


def _check_route(route: MqttRoute, topics: Mapping[str, Sequence[str]], hint: str) -> None:
    pattern, topic = route.pattern, route.topic
    if not pattern or pattern.startswith(("/", "$")) or "#" in route.filter[:-1]:
        raise SettingsError(f"gateway.mqtt_routes: {pattern!r} is not a topic pattern", hint=hint)
    if topic not in topics:
        raise SettingsError(f"gateway.mqtt_routes: no event topic {topic}", hint=f"topics are {', '.join(topics)}")
    fields = route.fields if route.mapping is None else route.mapping.list_needed_columns(route.fields)
    unknown = [f for f in fields if f not in topics[topic]]
    if unknown:
        raise SettingsError(f"gateway.mqtt_routes: {topic} has no field {', '.join(unknown)}", hint=hint)
    literal_levels = (level for level in pattern.split("/") if level not in ("+", "#") and not FIELD.fullmatch(level))
    if any(set(level) & set("{+#") for level in literal_levels):
        raise SettingsError(f"gateway.mqtt_routes: {pattern}: a field, + or # must be a whole level", hint=hint)


def _separate_trees(a: MqttRoute, b: MqttRoute) -> bool:
    """Return whether only one of two patterns begins with the name of a device: then no real topic matches both."""
    own = [r.mapping is not None and r.filter.startswith("+/") for r in (a, b)]
    literal = [r.filter[0] not in "+#" for r in (a, b)]
    return (own[0] and literal[1]) or (own[1] and literal[0])


def _overlap(a: Sequence[str], b: Sequence[str]) -> bool:
    """Return whether a topic can match both filters."""
    for i in range(max(len(a), len(b))):
        one, other = a[i : i + 1], b[i : i + 1]
        if ["#"] in (one, other):
            return True
        if not one or not other or (one != other and ["+"] not in (one, other)):
            return False
    return True


def read_message(
    route: MqttRoute, message: DeviceMessage, validator: EventValidator, warn: Callable[[str], None]
) -> list[Any]:
    """Return the events of a message that is not Sparkplug, as objects (`UnparsedEvent` for invalid ones).

    They lack a time if the message has none. `LiveMessages.complete` later gives them the time of receipt.
    """
    if route.mapping is None:
        return parse_events(message, validator)
    dropped: list[str] = []
    events = route.mapping.map_message(message, validator.rows, dropped.extend, warn)
    if dropped and not events and not validator.ignores_unknown_fields:
        return [UnparsedEvent(f'no column takes its values: "{shorten(", ".join(dropped))}"')]
    if dropped:
        validator.dropped_fields.add(dropped)
    return events


def parse_events(message: DeviceMessage, validator: EventValidator) -> list[Any]:
    """Return the events of a message whose route has no mapping.

    A number is the ``value``. An object has the other fields of the event topic, or is the envelope of a batch. A list is
    SenML or a list of objects. A payload must not contradict the fields from topic levels.
    """
    try:
        value = load_json(message.payload)
    except ValueError, RecursionError:
        return [UnparsedEvent("not JSON")]
    if not isinstance(value, bool) and (number := read_measure(value)) is not None:
        return [{**message.levels, VALUE: number}]
    if _is_senml(value, validator.fields):
        return _senml_events(value, message, validator)
    if is_plain_envelope(value, validator.fields):
        report_envelope_fields(value, value[EVENTS], validator.dropped_fields.add)
        value = value[EVENTS]
    return [_with_levels(v, message.levels) for v in (value if isinstance(value, list) else [value])]


def _is_senml(value: Any, fields: Sequence[EventField]) -> bool:
    """Return whether a list begins with an object that has a label of SenML, but no column: a column may be called ``v``."""
    first = value[0] if isinstance(value, list) and value else None
    if not isinstance(first, dict) or first.keys().isdisjoint(("n", "bn", "v")):
        return False
    return not any(column.name in first for column in fields)


def _senml_events(pack: list[Any], message: DeviceMessage, validator: EventValidator) -> list[Any]:
    levels = message.levels
    events = parse_senml(pack, message.received_ms, levels.get(SENSOR_ID) or levels.get(validator.key))
    readings = [event for event in events if not isinstance(event, UnparsedEvent)]
    metrics = metric_names([reading[METRIC] for reading in readings], levels.get(METRIC))
    for reading, metric in zip(readings, metrics, strict=True):
        if reading[EVENT_TIME] == message.received_ms and validator.has_event_time:
            del reading[EVENT_TIME]
        reading |= {**levels, METRIC: metric}
    return [event for _, event in validator.rows.fit_readings(events, validator.dropped_fields.add)]


def _with_levels(value: Any, levels: Mapping[str, str]) -> Any:
    if not isinstance(value, dict):
        return UnparsedEvent("not a number, an object or a list of objects")
    other = [f for f, v in levels.items() if f in value and not _is_spelled_as(value[f], v)]
    if other:
        return UnparsedEvent(f"{other[0]}: the payload contradicts the topic")
    return {**value, **levels}


def _is_spelled_as(value: Any, level: str) -> bool:
    return not isinstance(value, dict | list) and as_text(value) == level


def events_of_message(
    mqtt_topic: str, payload: bytes, routes: Sequence[MqttRoute], topics: Sequence[EventTopic], max_ahead_ms: int
) -> tuple[list[dict[str, Any]], Sequence[RejectedEvent]]:
    """Return the events of a message as they would be published, and the rejected ones.

    Raises:
        SettingsError: no route matches the topic, or the route is for Sparkplug, whose messages depend on earlier ones.
    """
    route, levels = next(((r, found) for r in routes if (found := r.match(mqtt_topic)) is not None), (None, {}))
    if route is None:
        raise SettingsError(
            f"no route matches {mqtt_topic}", hint=f"gateway.mqtt_routes has {', '.join(r.pattern for r in routes)}"
        )
    if route.is_sparkplug:
        raise SettingsError(
            f"{mqtt_topic}: Sparkplug messages depend on earlier ones", hint="test messages of other routes"
        )
    now_ms = time.time_ns() // 1_000_000
    into = next(t for t in topics if t.topic == route.topic)
    validator = EventValidator(
        into.topic, into.schema, key=into.key, event_time=into.event_time, not_empty=into.not_empty,
        encoder=Encoder(into.schema, 1), decoder=Decoder(into.schema, StaticSchemas({1: into.schema})),
        max_ahead_ms=max_ahead_ms,
    )  # fmt: skip
    events = read_message(route, DeviceMessage(mqtt_topic, levels, payload, now_ms), validator, log.warning)
    LiveMessages(HourlyWarnings()).complete(events, validator, Receipt(now_ms, route.pattern))
    checked = validator.from_objects(events, now_ms)
    encoded = [io.BytesIO((checked.values.bytes_at(i) or b"")[5:]) for i in range(checked.accepted)]
    decoded: list[Any] = [fastavro.schemaless_reader(value, into.schema, None) for value in encoded]
    for event in decoded if SQL_TABLE in into.schema else ():
        if micros := event.pop(MICROS, 0):
            event[into.event_time] += timedelta(microseconds=micros)
    return decoded, checked.rejected


def format_event(event: Mapping[str, Any]) -> str:
    """Return an event of `events_of_message` as JSON."""
    return json.dumps(event, default=_format_value, ensure_ascii=False)


def _format_value(value: object) -> str:
    if isinstance(value, datetime):
        return iso(value) if value.tzinfo and not value.microsecond % 1000 else value.isoformat().replace("+00:00", "Z")
    return base64.b64encode(value).decode() if isinstance(value, bytes) else str(value)
