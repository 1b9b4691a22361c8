"""Sparkplug B: birth messages name the metrics, data messages refer to them by alias, sequence numbers reveal gaps.

Nodes publish births and data at QoS 0 (Sparkplug 3.0, 6.4), which no broker keeps for a bridge that is away. So an
alias is valid only while no birth can have been missed; after a reconnect or a gap, data that use aliases wait for the
next birth, within limits. So do integers that may be negative: only the birth has to state their type. Births are also
stored in a file, for data at QoS 1 that the broker keeps while the gateway restarts.
"""

import json
import logging
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from google.protobuf.message import DecodeError

from fluvial.base.formats.versions import MQTT_STATE
from fluvial.producers.convert.written_values import EpochMs, UnparsedEvent
from fluvial.producers.gateway.mqtt_delivery import MqttMessage
from fluvial.schemas import sparkplug_pb2 as pb

# Sparkplug 3.0, 6.4.16: signed integers travel as unsigned ones of 32 or 64 bits.
SIGNED = {1: 8, 2: 16, 3: 32, 4: 64}
INTEGER_FIELD_BITS = {"int_value": 32, "long_value": 64}
UNKNOWN_TYPE = 0
BIRTHS, DATA, DEATHS = {"NBIRTH", "DBIRTH"}, {"NDATA", "DDATA"}, {"NDEATH", "DDEATH"}
SEQUENCE = 256
# The minimum time between two rebirth requests to a node: births are large messages.
REBIRTH_MS = 10_000
# How Eclipse Tahu marks a payload whose metrics are compressed in its body.
COMPRESSED = "SPBV1.0_COMPRESSED"

Events = list[tuple[MqttMessage, Any]]

log = logging.getLogger(__name__)

# The name and type of each metric of a birth, by alias. Metrics without an alias have negative numbers instead.
Names = dict[int, tuple[str, int]]
Device = tuple[str, str, str]

MAX_PENDING_MESSAGES, MAX_PENDING_BYTES = 20_000, 32 << 20
MAX_PENDING_MS = 60_000


@dataclass(frozen=True, slots=True)
class SparkplugEvents:
    """Readings (or `UnparsedEvent`), each with its message, and the topic to request a rebirth on, if one is needed."""

    events: Events
    rebirth: str | None = None


class _Definitions:
    """The metrics that a birth defines."""

    def __init__(self, names: Names) -> None:
        self._by_alias = names
        self._by_name = {name: (name, datatype) for name, datatype in names.values()}

    def find(self, metric: pb.Payload.Metric) -> tuple[str, int] | None:
        """Return the name and type that a metric has in the birth."""
        return self._by_alias.get(metric.alias) if _is_alias(metric) else self._by_name.get(metric.name)

    def lacks(self, metric: pb.Payload.Metric) -> bool:
        """Return whether a metric cannot be read without another birth."""
        return (_is_alias(metric) or _needs_type(metric)) and self.find(metric) is None


_NO_DEFINITIONS = _Definitions({})


@dataclass(frozen=True, slots=True)
class _Birth:
    """A birth: its metrics, the connection and QoS of its message, and its ``bdSeq``."""

    definitions: _Definitions
    connection: int
    qos: int
    bd_seq: int | None = None

    def covers(self, m: MqttMessage, session: int) -> bool:
        """Return whether no later birth can have been missed before ``m``, provided that no sequence number is missing.

        At QoS 1, the broker keeps the births and data of a ``session`` while the bridge is away.
        """
        return self.connection == m.connection or (min(self.qos, m.qos) > 0 and self.connection >= session)


@dataclass(slots=True)
class _Node:
    """One edge node: its next sequence number, its last rebirth request (connection, time) and the births by device.

    The device "" is the node itself.
    """

    next: int | None = None
    last_rebirth_request: tuple[int, int] | None = None
    births: dict[str, _Birth] = field(default_factory=dict)


class BirthFile:
    """An NDJSON file with one birth per line; the last one of a device counts.

    ``known`` has the metrics of each device. A device is its group, node and name ("" is the node itself).
    """

    def __init__(self, path: Path) -> None:
        """Read the file, if it exists, and rewrite it without outdated lines."""
        self._path = path
        self.known: dict[Device, Names] = {}
        try:
            for line in path.read_text().splitlines() if path.exists() else []:
                self._read(line)
            temporary = path.with_name(f"{path.name}.new")
            temporary.write_text("".join(_birth_line(device, names) for device, names in self.known.items()))
            temporary.replace(path)
        except OSError as e:
            log.warning("mqtt: %s; after a restart, births are requested again", e)

    def save(self, device: Device, names: Names) -> None:
        """Store a birth if it differs from the last one. Without ``names``, the last one becomes invalid."""
        names = {alias: (name, kind) for alias, (name, kind) in names.items() if isinstance(name, str)}
        if self.known.get(device, {}) == names:
            return
        self.known[device] = names
        try:
            with self._path.open("a") as file:
                file.write(_birth_line(device, names))
        except OSError as e:
            log.warning("mqtt: %s; after a restart, the birth of %s is requested again", e, "/".join(device))

    def _read(self, line: str) -> None:
        try:
            group, node, name, metrics = MQTT_STATE.parse(line, str(self._path))
            self.known[group, node, name] = {int(alias): (metric, kind) for alias, (metric, kind) in metrics.items()}
        except ValueError, TypeError, AttributeError:
            pass  # an incomplete line of a gateway that was killed


class SparkplugDecoder:
    """Decodes the messages of all edge nodes. ``gaps`` counts missing sequence numbers."""

    def __init__(self, births: BirthFile | None = None) -> None:
        """``births`` has the births that an earlier process received, and stores new ones."""
        self._nodes: dict[tuple[str, str], _Node] = {}
        self._births = births
        for (group, name, device), names in births.known.items() if births else ():
            self._nodes.setdefault((group, name), _Node()).births[device] = _Birth(_Definitions(names), 0, 1)
        self.waiting = PendingData()
        self.gaps = 0

    def decode(self, m: MqttMessage, session: int = 0) -> SparkplugEvents:
        """Return the readings of a message, and after a birth also those of the messages that waited for it.

        ``sensor_id`` is ``group/node`` or ``group/node/device``, ``metric`` is the metric's name. Values keep their types;
        nulls are ignored. ``session`` is the number of the first connection of the broker's session.
        """
        levels = m.topic.split("/")
        if len(levels) not in (4, 5) or levels[2] not in BIRTHS | DATA | DEATHS:
            return SparkplugEvents([])  # STATE and commands
        _, group, kind, name, *rest = levels
        device = (group, name, rest[0] if rest else "")
        node = self._nodes.setdefault((group, name), _Node())
        message = _payload(m)
        if isinstance(message, UnparsedEvent):
            if kind in BIRTHS:  # it replaces the earlier ones, but its names are unknown
                node.births.clear()
            return SparkplugEvents([(m, message)])
        if kind == "NDEATH":
            return SparkplugEvents(self._handle_death(node, m, message, session))
        # Messages that the broker sends again have been counted; their numbers are not gaps.
        counts = not m.repeated or kind == "NBIRTH" or node.next in (None, message.seq)
        missed = counts and self._has_gap(node, kind, message)
        events: Events = []
        if kind == "DDEATH":
            node.births.pop(device[2], None)
            events += _unnamed_events(self.waiting.take(device))
        elif kind in BIRTHS:
            events += self._handle_birth(node, kind, device, m, message)
        birth = node.births.get(device[2])
        definitions = birth.definitions if birth and birth.covers(m, session) else _NO_DEFINITIONS
        unknown = [x for x in message.metrics if definitions.lacks(x)] if kind in DATA else []
        if unknown and m.qos == 0:  # others would have to be acknowledged while they are only in memory
            known = [x for x in message.metrics if not definitions.lacks(x)]
            events += _unnamed_events(self.waiting.hold(device, _with_metrics(m, message, unknown) if known else m))
        else:
            known = message.metrics
        events += [(m, e) for e in _readings(m, message, known, definitions)]
        if not (missed or unknown) or not _may_request_rebirth(node, m):
            return SparkplugEvents(events)
        node.last_rebirth_request = m.connection, m.received_ms
        return SparkplugEvents(events, f"spBv1.0/{group}/NCMD/{name}")

    def expired(self, now_ms: int) -> Events:
        """Return the events of messages that have waited too long for a birth."""
        return _unnamed_events(self.waiting.take_expired(now_ms))

    def reject_pending(self) -> Events:
        """Return the events of all messages that still wait for a birth."""
        return _unnamed_events(self.waiting.take_all())

    def _handle_death(self, node: _Node, m: MqttMessage, message: pb.Payload, session: int) -> Events:
        """Remove the births of an offline node, unless a newer session has begun (6.4.25: another ``bdSeq``)."""
        birth, ended = node.births.get(""), _bd_seq(message)
        if birth and birth.covers(m, session) and None not in (birth.bd_seq, ended) and birth.bd_seq != ended:
            return []
        node.births.clear()
        node.next = None
        group, name = m.topic.split("/")[1:4:2]
        return _unnamed_events(self.waiting.take_node(group, name))

    def _handle_birth(self, node: _Node, kind: str, device: Device, m: MqttMessage, message: pb.Payload) -> Events:
        if kind == "NBIRTH":
            node.births.clear()
        names = {
            metric.alias if metric.HasField("alias") else -number: (metric.name, metric.datatype)
            for number, metric in enumerate(message.metrics, 1)
        }
        definitions = _Definitions(names)
        node.births[device[2]] = _Birth(definitions, m.connection, m.qos, _bd_seq(message))
        if self._births is not None:
            self._births.save(
                device, names if m.qos else {}
            )  # after a restart, a later birth at QoS 0 may have been missed
        held = [(h, pb.Payload.FromString(h.payload)) for h in self.waiting.take(device)]
        return [(h, e) for h, data in held for e in _readings(h, data, data.metrics, definitions)]

    def _has_gap(self, node: _Node, kind: str, message: pb.Payload) -> bool:
        """Return whether messages of a node were missed. One may have been a birth, so all aliases become unknown."""
        if not message.HasField("seq"):
            return False
        expected, node.next = node.next, (message.seq + 1) % SEQUENCE
        if kind == "NBIRTH" or expected is None:
            return kind != "NBIRTH"
        gap = (message.seq - expected) % SEQUENCE
        self.gaps += gap
        if gap:
            node.births.clear()
        return gap > 0


def rebirth_payload(now_ms: int) -> bytes:
    """Return the command that makes an edge node publish its births again (6.4.23)."""
    metric = pb.Payload.Metric(name="Node Control/Rebirth", timestamp=now_ms, datatype=11, boolean_value=True)
    return bytes(pb.Payload(timestamp=now_ms, metrics=[metric]).SerializeToString())


def state_payload(timestamp_ms: int, *, online: bool) -> bytes:
    """Return the state of a host application, for which nodes can wait with their data (Sparkplug 3.0, STATE)."""
    return json.dumps({"online": online, "timestamp": timestamp_ms}).encode()


def _payload(m: MqttMessage) -> pb.Payload | UnparsedEvent:
    try:
        message: pb.Payload = pb.Payload.FromString(m.payload)
    except DecodeError:
        return UnparsedEvent("not a Sparkplug B payload")
    if message.uuid == COMPRESSED:
        return UnparsedEvent("a compressed payload: disable compression in the node")
    return message


def _may_request_rebirth(node: _Node, m: MqttMessage) -> bool:
    # The response to a request on an earlier connection may have been missed.
    return (
        node.last_rebirth_request is None
        or node.last_rebirth_request[0] != m.connection
        or abs(m.received_ms - node.last_rebirth_request[1]) >= REBIRTH_MS
    )


def _is_alias(metric: pb.Payload.Metric) -> bool:
    return metric.HasField("alias") and not metric.name


def _is_control(name: str | bytes) -> bool:
    return isinstance(name, str) and name.startswith(("Node Control/", "bdSeq"))


def _needs_type(metric: pb.Payload.Metric) -> bool:
    """Return whether a metric has no type, and an integer whose highest bit is the sign of some signed type."""
    kind = metric.WhichOneof("value")
    if metric.datatype != UNKNOWN_TYPE or kind not in INTEGER_FIELD_BITS or metric.is_null or _is_control(metric.name):
        return False
    return getattr(metric, kind).bit_length() in SIGNED.values()


def _bd_seq(message: pb.Payload) -> int | None:
    for m in message.metrics:
        if m.name == "bdSeq" and (kind := m.WhichOneof("value")) in ("int_value", "long_value"):
            return int(getattr(m, kind))
    return None


def _with_metrics(m: MqttMessage, message: pb.Payload, metrics: Sequence[pb.Payload.Metric]) -> MqttMessage:
    """Return a message with only some of its metrics."""
    part = pb.Payload(metrics=metrics)
    if message.HasField("timestamp"):
        part.timestamp = message.timestamp
    return replace(m, payload=part.SerializeToString())


def _unnamed_events(messages: Iterable[MqttMessage]) -> Events:
    """Return the events of messages whose aliases or types remain unknown."""
    each = ((m, pb.Payload.FromString(m.payload)) for m in messages)
    return [(m, e) for m, data in each for e in _readings(m, data, data.metrics, _NO_DEFINITIONS)]


def _readings(
    m: MqttMessage, message: pb.Payload, metrics: Iterable[pb.Payload.Metric], definitions: _Definitions
) -> Iterable[Any]:
    _, group, _, *device = m.topic.split("/")
    sensor = "/".join((group, *device))
    for x in metrics:
        definition = definitions.find(x)
        if definition is None and _is_alias(x):
            yield UnparsedEvent(f"unknown alias {x.alias}: no birth has named it")
            continue
        name, announced_type = definition or (x.name, UNKNOWN_TYPE)
        datatype = x.datatype or announced_type
        if not isinstance(name, str):  # proto2 does not check that strings are UTF-8
            yield UnparsedEvent("a metric whose name is not UTF-8")
            continue
        kind = x.WhichOneof("value")
        if x.is_null or kind is None or _is_control(name):
            continue
        if datatype == UNKNOWN_TYPE and _needs_type(x):
            yield UnparsedEvent("an integer that may be negative: no birth has stated its datatype")
            continue
        value = getattr(x, kind)
        if kind in INTEGER_FIELD_BITS and datatype in SIGNED:
            bits = min(SIGNED[datatype], INTEGER_FIELD_BITS[kind])
            value &= (1 << bits) - 1
            value -= (1 << bits) if value >> (bits - 1) else 0
        at = (
            x.timestamp
            if x.HasField("timestamp")
            else message.timestamp
            if message.HasField("timestamp")
            else m.received_ms
        )
        yield {"sensor_id": sensor, "metric": name, "event_time": EpochMs(at), "value": value}


def _birth_line(device: Device, names: Names) -> str:
    return json.dumps([*device, names]) + "\n"


@dataclass(slots=True)
class _Queue:
    """The messages of one device; ``since_ms`` is when the first one was received."""

    since_ms: int
    messages: deque[MqttMessage] = field(default_factory=deque)


class PendingData:
    """Messages that wait for a birth, by device. Messages beyond the limits are returned, oldest first.

    If the birth of a device does not arrive in time, its data is not kept again before the next birth. A node that does
    not respond may restart at any time, and its next birth would give other names to earlier data.
    """

    def __init__(self) -> None:
        self._queues: dict[Device, _Queue] = {}  # oldest first
        self._silent: set[Device] = set()
        self.messages = self.bytes = 0

    def hold(self, device: Device, m: MqttMessage) -> list[MqttMessage]:
        """Keep a message. Return the messages that are no longer kept, possibly including this one."""
        if device in self._silent:
            return [m]
        self._queues.setdefault(device, _Queue(m.received_ms)).messages.append(m)
        self.messages += 1
        self.bytes += len(m.payload)
        given_up = []
        while self.messages > MAX_PENDING_MESSAGES or self.bytes > MAX_PENDING_BYTES:
            oldest = next(iter(self._queues))
            given_up.append(self._queues[oldest].messages.popleft())
            self._forget(given_up[-1:])
            if not self._queues[oldest].messages:
                del self._queues[oldest]
        return given_up

    def take(self, device: Device) -> list[MqttMessage]:
        """Remove and return the messages of a device whose birth has arrived, or that is offline."""
        self._silent.discard(device)
        queue = self._queues.pop(device, None)
        if queue is None:
            return []
        self._forget(queue.messages)
        return list(queue.messages)

    def take_node(self, group: str, node: str) -> list[MqttMessage]:
        """Remove and return the messages of a node and all its devices."""
        devices = [d for d in self._queues if d[:2] == (group, node)]
        return [m for device in devices for m in self.take(device)]

    def take_expired(self, now_ms: int) -> list[MqttMessage]:
        """Remove and return the messages of devices whose birth has not arrived in time."""
        expired = []
        while self._queues:
            device, queue = next(iter(self._queues.items()))
            if abs(now_ms - queue.since_ms) < MAX_PENDING_MS:
                break
            expired += self.take(device)
            self._silent.add(device)
        return expired

    def take_all(self) -> list[MqttMessage]:
        """Remove and return all messages."""
        return [m for device in list(self._queues) for m in self.take(device)]

    def _forget(self, messages: "list[MqttMessage] | deque[MqttMessage]") -> None:
        self.messages -= len(messages)
        self.bytes -= sum(len(m.payload) for m in messages)
