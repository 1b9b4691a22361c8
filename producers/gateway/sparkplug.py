"""Decodes Sparkplug B messages to readings for the gateway's MQTT bridge, and keeps the state of each edge node.

An edge node and each of its devices first publish a "birth", which names their metrics and gives each a numeric alias. Data
messages refer to metrics by alias, and a "death" ends the births. Sequence numbers reveal gaps, after which the node is asked for
a "rebirth": to publish its births again. Numbers such as 6.4 are sections of the specification.

Nodes publish births and data at QoS 0 (Sparkplug 3.0, 6.4), which no broker keeps for a bridge that is away. So an
alias is valid only while no birth can have been missed; after a reconnect or a gap, data that use aliases wait for the
next birth, within limits. Bytes, and integers that may be negative, wait too: only the birth has to state their type. Births are
also stored in a file, for data at QoS 1 that the broker keeps while the gateway restarts.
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
from fluvial.producers.convert.written_values import UnparsedEvent
from fluvial.producers.gateway.mqtt_delivery import MqttMessage
from fluvial.producers.gateway.sparkplug_metrics import (
    NO_DEFINITIONS,
    Definitions,
    Names,
    list_names,
    name_sensor,
    read_metrics,
)
from fluvial.schemas import sparkplug_pb2 as pb

BIRTHS, DATA, DEATHS = {"NBIRTH", "DBIRTH"}, {"NDATA", "DDATA"}, {"NDEATH", "DDEATH"}
COMMANDS = {"NCMD", "DCMD"}
SEQUENCE = 256
# The minimum time between two rebirth requests to a node: births are large messages.
REBIRTH_MS = 10_000
# How Eclipse Tahu marks a payload whose metrics are compressed in its body.
COMPRESSED = "SPBV1.0_COMPRESSED"

Events = list[tuple[MqttMessage, Any]]

log = logging.getLogger(__name__)

Device = tuple[str, str, str]

MAX_PENDING_MESSAGES, MAX_PENDING_BYTES = 20_000, 32 << 20
MAX_PENDING_MS = 60_000


@dataclass(frozen=True, slots=True)
class SparkplugEvents:
    """Readings (or `UnparsedEvent`), each with its message, and the topic to request a rebirth on, if one is needed."""

    events: Events
    rebirth: str | None = None


@dataclass(frozen=True, slots=True)
class _Birth:
    """A birth: its metrics, the connection and QoS of its message, and ``bdSeq``, the number that pairs it with its death."""

    definitions: Definitions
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
        """Read the file, if it exists, and rewrite it with only the last birth of each device."""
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
            self._nodes.setdefault((group, name), _Node()).births[device] = _Birth(Definitions(names), 0, 1)
        self.waiting = PendingData()
        self.gaps = 0

    def decode(self, m: MqttMessage, session: int = 0) -> SparkplugEvents:
        """Return the readings of a message, and after a birth also those of the messages that waited for it.

        ``sensor_id`` is ``group/node`` or ``group/node/device``, and `read_metrics` describes the other fields.
        ``session`` is the number of the first connection of the broker's session.
        """
        levels = m.topic.split("/")
        if len(levels) not in (4, 5) or levels[2] not in BIRTHS | DATA | DEATHS:
            is_from_host = levels[1:2] == ["STATE"] or not COMMANDS.isdisjoint(levels[2:3])
            return SparkplugEvents([] if is_from_host else [(m, UnparsedEvent("not a topic of Sparkplug B"))])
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
        definitions = birth.definitions if birth and birth.covers(m, session) else NO_DEFINITIONS
        unknown = [x for x in message.metrics if definitions.lacks(x)] if kind in DATA else []
        if unknown and m.qos == 0:  # others would have to be acknowledged while they are only in memory
            known = [x for x in message.metrics if not definitions.lacks(x)]
            events += _unnamed_events(self.waiting.hold(device, _with_metrics(m, message, unknown) if known else m))
        else:
            known = message.metrics
        events += [(m, e) for e in _readings(m, message, known, definitions)]
        if message.body:
            events.append((m, UnparsedEvent("a payload with a body, whose format only its vendor knows")))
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
        names = list_names(message.metrics)
        definitions = Definitions(names)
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
    return [(m, e) for m, data in each for e in _readings(m, data, data.metrics, NO_DEFINITIONS)]


def _readings(
    m: MqttMessage, message: pb.Payload, metrics: Iterable[pb.Payload.Metric], definitions: Definitions
) -> Iterable[Any]:
    time_ms = message.timestamp if message.HasField("timestamp") else m.received_ms
    return read_metrics(metrics, definitions, name_sensor(m.topic), time_ms)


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
