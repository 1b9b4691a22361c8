"""The gateway's bridge to an MQTT broker, which subscribes to the broker's topics and publishes their messages as events.

A message is acknowledged when Kafka has acknowledged its events or its dead letter. A "route" maps a pattern of MQTT topics to a
Kafka topic. In Sparkplug B, a node names its metrics in a birth message. Data that arrives without a known birth waits, while the
node is asked for a rebirth.

A session at the broker keeps its subscriptions when the settings change, and MQTT has no request to list them: so they
are kept in a file. No broker keeps messages at QoS 0 for a bridge that is away, so they are counted and logged.
"""

import asyncio
import json
import logging
import sys
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from itertools import groupby
from pathlib import Path
from threading import Lock
from typing import Any, Literal
from urllib.parse import urlsplit

import paho.mqtt.client as paho
from paho.mqtt.enums import CallbackAPIVersion
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from fluvial.base.formats.versions import MQTT_STATE
from fluvial.errors import FluvialError, SettingsError
from fluvial.producers.convert.mapping import DeviceMessage
from fluvial.producers.convert.written_values import UnparsedEvent
from fluvial.producers.gateway.device_times import Receipt
from fluvial.producers.gateway.ingest import IngestService, log_error
from fluvial.producers.gateway.metrics import BridgeCounts
from fluvial.producers.gateway.mqtt_client import BufferedClient, PublishPacket
from fluvial.producers.gateway.mqtt_dead_letters import KeepRejected
from fluvial.producers.gateway.mqtt_delivery import INTERNAL_ERROR, MqttDelivery, MqttMessage
from fluvial.producers.gateway.mqtt_routes import SPARKPLUG, MqttRoute, read_message
from fluvial.producers.gateway.notices import HourlyWarnings
from fluvial.producers.gateway.sparkplug import BirthFile, Events, SparkplugDecoder, rebirth_payload, state_payload
from fluvial.producers.gateway.sparkplug_metrics import split_readings

MATCHED_TOPICS = 20_000
# Events and the message of each, by event topic.
EventsByTopic = dict[str, tuple[list[Any], list[MqttMessage]]]

log = logging.getLogger(__name__)


class MqttMessageParser:
    """Parses messages in their order. ``request_rebirth`` is called with the command topic of a Sparkplug node."""

    def __init__(
        self, ingest: IngestService, routes: Sequence[MqttRoute], nodes: SparkplugDecoder, counts: BridgeCounts,
        request_rebirth: Callable[[str], None],
    ) -> None:  # fmt: skip
        self._ingest = ingest
        self._routes = routes
        self._nodes = nodes
        self._counts = counts
        self._qos_zero = QosZeroMonitor(counts)
        self._request_rebirth = request_rebirth
        self._matched: dict[str, tuple[MqttRoute | None, dict[str, str]]] = {}

    def events_of(self, batch: Sequence[MqttMessage], session: int, now_ms: int) -> EventsByTopic:
        """Return the events of messages, and of earlier Sparkplug messages whose birth has now arrived or is overdue.

        ``session`` is the number of the first connection of the broker's session.
        """
        found: EventsByTopic = {}
        qos_zero = Counter[MqttRoute]()
        for m in batch:
            route, levels = self._route_of(m.topic)
            if route and not m.qos:
                qos_zero[route] += 1
            topic = (route or self._routes[0]).topic
            try:
                if route is None:  # it was queued before the routes changed
                    made: list[Any] = [UnparsedEvent("no route matches its topic")]
                elif route.is_sparkplug:
                    self._add(found, self._sparkplug(m, session))
                    continue
                else:
                    made = self._parse(route, levels, m)
            except Exception as e:  # noqa: BLE001 – one message must not end the bridge repeatedly
                log_error("mqtt", e)
                made = [UnparsedEvent(INTERNAL_ERROR)]
            events, origin = found.setdefault(topic, ([], []))
            events += made
            origin += [m] * len(made)
        self._qos_zero.received(qos_zero)
        self._add(found, self._nodes.expired(now_ms))
        self._counts.waiting = self._nodes.waiting.messages
        return found

    def give_up_waiting(self) -> EventsByTopic:
        """Return the events of all Sparkplug messages that still wait for a birth."""
        found: EventsByTopic = {}
        self._add(found, self._nodes.reject_pending())
        return found

    def _parse(self, route: MqttRoute, levels: dict[str, str], m: MqttMessage) -> list[Any]:
        validator = self._ingest.topics[route.topic]
        message = DeviceMessage(m.topic, levels, m.payload, m.received_ms)
        events = read_message(route, message, validator, self._ingest.warnings.warn)
        if not events and route.mapping is not None:
            self._counts.messages.add(1, "ignored")
        self._ingest.live_messages.complete(events, validator, Receipt(m.received_ms, route.pattern, m.repeated))
        return events

    def _sparkplug(self, m: MqttMessage, session: int) -> Events:
        found = self._nodes.decode(m, session)
        self._counts.gaps = self._nodes.gaps
        if found.rebirth is not None:
            self._request_rebirth(found.rebirth)
        return found.events

    def _add(self, found: EventsByTopic, events: Events) -> None:
        """Fit the readings of Sparkplug messages to their tables, and add the events to ``found``."""
        for _, group in groupby(events, lambda pair: id(pair[0])):
            messages, readings = (list(column) for column in zip(*group, strict=True))
            m = messages[0]
            route = self._route_of(m.topic)[0] or self._routes[0]
            validator = self._ingest.topics[route.topic]
            drop = validator.dropped_fields.add
            readings = split_readings(readings) if validator.rows.takes_readings else readings
            of_message = [event for _, event in validator.rows.fit_readings(readings, drop)]
            self._ingest.live_messages.complete(
                of_message, validator, Receipt(m.received_ms, route.pattern, m.repeated)
            )
            of_topic, origin = found.setdefault(route.topic, ([], []))
            of_topic += of_message
            origin += [m] * len(of_message)

    def _route_of(self, mqtt_topic: str) -> tuple[MqttRoute | None, dict[str, str]]:
        """Return the first route that matches, and the fields from the topic's levels."""
        found = self._matched.get(mqtt_topic)
        if found is None:
            if len(self._matched) >= MATCHED_TOPICS:
                self._matched.clear()
            each = ((r, levels) for r in self._routes if (levels := r.match(mqtt_topic)) is not None)
            found = self._matched[mqtt_topic] = next(each, (None, {}))
        return found


class QosZeroMonitor:
    """Counts messages at QoS 0 by topic filter, and logs a warning for each filter at most once an hour."""

    def __init__(self, counts: BridgeCounts, clock: Callable[[], float] = time.monotonic) -> None:
        self._counts = counts
        self._warnings = HourlyWarnings(clock)

    def received(self, messages: Mapping[MqttRoute, int]) -> None:
        """Count the messages received for each route."""
        for route, n in messages.items():
            self._counts.qos_zero.add(n, route.filter)
            if not route.is_sparkplug:  # its specification requires QoS 0
                self._warnings.warn(
                    f"mqtt: messages for {route.filter} arrive at QoS 0: those sent while the gateway is away are lost; "
                    "publish them at QoS 1, and allow QoS 1 on the broker"
                )


MqttVersion = Literal["5", "3.1.1"]
UNACKNOWLEDGED = 5_000
SESSION_SECONDS = 86_400
BATCH_MESSAGES = 2_000
# Beyond these limits, messages at QoS 0 are dropped. Those at QoS 1 are limited by the broker (`UNACKNOWLEDGED`).
QUEUED_MESSAGES, QUEUED_BYTES = 20_000, 64 << 20
# How often the bridge checks for Sparkplug data that has waited too long, while no messages arrive.
CHECK_SECONDS = 5.0
# How long a stopping bridge waits for the broker to store its state.
OFFLINE_SECONDS = 5.0


class BridgeError(FluvialError):
    """The bridge has failed permanently."""


class SubscriptionFile:
    """A JSON file with every topic filter that was ever subscribed to."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def exists(self) -> bool:
        """Return whether the gateway has subscribed before."""
        return self._path.exists()

    def update(self, filters: Collection[str]) -> list[str]:
        """Add the current filters to the file. Return the others, to which the session may still be subscribed."""
        try:
            text = self._path.read_text() if self._path.exists() else "[]"
            known: list[str] = MQTT_STATE.parse(text, str(self._path))
            if not set(filters) <= set(known):
                new = self._path.with_name(f"{self._path.name}.new")
                new.write_text(json.dumps(sorted({*known, *filters}), indent=1))
                new.replace(self._path)
        except (OSError, ValueError) as e:
            log.warning("mqtt: %s: %s; subscriptions of earlier routes stay active", self._path, e)
            return []
        return [f for f in known if f not in filters]


class MqttBridge:
    """Receives messages, submits them to the ingest service and acknowledges them, batch by batch to keep the order.

    The broker's session outlives the connection: unacknowledged messages are sent again. Several bridges of one
    ``group`` share the messages (shared subscriptions), except for Sparkplug: every bridge must see its births, so run
    only one bridge for it. The same applies to MQTT 3.1.1, which has no shared subscriptions, and without a group.
    """

    def __init__(
        self,
        ingest: IngestService,
        routes: Sequence[MqttRoute],
        reject: KeepRejected,
        counts: BridgeCounts,
        *,
        url: str,
        client_id: str,
        group: str,
        username: str | None = None,
        password: Callable[[], str | None] = lambda: None,
        ca: str | None = None,
        certificate: tuple[Path, Path] | None = None,
        version: MqttVersion = "5",
        births: BirthFile | None = None,
        subscriptions: SubscriptionFile | None = None,
        sparkplug_host: str = "",
    ) -> None:
        """``reject`` stores the messages that have invalid events. ``certificate`` and its key identify this client.

        ``births`` keeps Sparkplug births across restarts. ``subscriptions`` remembers the topic filters, so that those of
        earlier settings are ended. ``sparkplug_host`` is the id under which nodes know this bridge as their primary host.
        """
        self._deliveries = MqttDelivery(ingest, routes, reject, counts)
        self._clock_ms = ingest.clock_ms
        self._counts = counts
        self._url = urlsplit(url)
        self._is_version_5 = version == "5"
        shared = group and self._is_version_5
        self._filters = [f"$share/{group}/{r.filter}" if shared and not r.is_sparkplug else r.filter for r in routes]
        self._state_topic = f"{SPARKPLUG}STATE/{sparkplug_host}" if sparkplug_host else None
        # Brokers may deliver a message once for each subscription that matches.
        if self._state_topic and all(r.match(self._state_topic) is None for r in routes):
            self._filters.append(self._state_topic)
        self._stopping = False
        self._subscriptions = subscriptions
        self._nodes = SparkplugDecoder(births)
        self._reader = MqttMessageParser(ingest, routes, self._nodes, counts, self._request_rebirth)
        # The number of this connection, and of the first one of the broker's session. Messages that an earlier connection
        # of the session did not acknowledge are sent again.
        self._connection = self._session = 0
        # Messages that were delivered after their connection had closed, by identifier. They keep it when they are sent
        # again.
        self._unacknowledged: dict[int, tuple[str, bytes]] = {}
        # Filled by paho's thread, which wakes the event loop only if the queue was empty.
        self._received: deque[MqttMessage] = deque()
        self._current_batch: EventsByTopic = {}
        self._has_messages = asyncio.Event()
        self._ended = False
        self._lock = Lock()
        self._queued_messages = self._queued_bytes = 0
        self._counts.problem = f"the MQTT broker {self._url.hostname} is not connected"
        self._client = BufferedClient(
            CallbackAPIVersion.VERSION2,
            client_id,
            clean_session=None if self._is_version_5 else False,
            protocol=paho.MQTTv5 if self._is_version_5 else paho.MQTTv311,
            manual_ack=True,
            reconnect_on_failure=True,
        )
        self._client.on_connect = self._on_connect
        self._client.on_connect_fail = self._on_connect_fail
        self._client.on_disconnect = self._on_disconnect
        self._client.on_subscribe = self._on_subscribe
        self._client.on_message = self._on_message
        self._client.on_publishes = self._on_publishes
        self._client.on_end = self._on_end
        self._client.reconnect_delay_set(1, 10)
        if username is not None:
            self._client.username_pw_set(username, password())

        def prepare(*_: Any) -> None:
            if self._state_topic:
                self._connecting_ms = self._clock_ms()
                self._client.will_set(
                    self._state_topic, state_payload(self._connecting_ms, online=False), 1, retain=True
                )
            if username is not None:
                try:
                    self._client.username_pw_set(username, password())
                except SettingsError as e:
                    log.warning("mqtt: %s; the previous password is used", e)

        self._client.on_pre_connect = prepare
        if self._url.scheme == "mqtts":
            cert, key = map(str, certificate) if certificate else (None, None)
            try:
                self._client.tls_set(ca, cert, key)
            except OSError as e:
                raise SettingsError(
                    f"gateway.mqtt_ca, mqtt_cert or mqtt_key cannot be used: {e}",
                    hint="use readable PEM files; the key must belong to the certificate and have no password",
                ) from None

    async def run(self, stop: asyncio.Event) -> None:
        """Run until ``stop`` is set; then finish the current batch, disconnect, and deliver what the broker does not keep."""
        self._loop = asyncio.get_running_loop()
        port = self._url.port or (8883 if self._url.scheme == "mqtts" else 1883)
        self._client.connect_async(self._url.hostname or "", port, 30, **self._session_options())
        self._client.loop_start()
        try:
            try:
                await self._deliver_until(stop)
            finally:
                await asyncio.to_thread(self._go_offline)
                self._client.disconnect()
                await asyncio.to_thread(self._client.end)
            if not self._current_batch:  # otherwise Kafka is unavailable
                await self._deliver_rest(stop)
        finally:
            self._report_lost()

    async def _deliver_until(self, stop: asyncio.Event) -> None:
        while not stop.is_set():
            batch = await self._next_batch(stop)
            if stop.is_set() and not batch:
                break
            fresh = [m for m in batch if not self._was_delivered(m)]
            if await self._deliver(fresh, stop):
                self._acknowledge(batch)
            with self._lock:
                self._queued_messages -= len(batch)
                self._queued_bytes -= sum(len(m.payload) for m in batch)

    def _publish_state(self, timestamp_ms: int, *, online: bool) -> paho.MQTTMessageInfo:
        assert self._state_topic is not None
        return self._client.publish(self._state_topic, state_payload(timestamp_ms, online=online), qos=1, retain=True)

    def _go_offline(self) -> None:
        """Report to Sparkplug nodes that they should keep their data: the broker omits the last will after a disconnect."""
        self._stopping = True
        if self._state_topic and self._counts.connected:
            with suppress(RuntimeError):  # the connection was lost
                self._publish_state(self._clock_ms(), online=False).wait_for_publish(OFFLINE_SECONDS)

    def _session_options(self) -> dict[str, Any]:
        """Return the options of a session that outlives its connection. In MQTT 3.1.1 the broker decides for how long."""
        if not self._is_version_5:
            return {}
        make: Any = Properties
        properties = make(PacketTypes.CONNECT)
        properties.SessionExpiryInterval = SESSION_SECONDS
        properties.ReceiveMaximum = UNACKNOWLEDGED
        return {"clean_start": False, "properties": properties}

    async def _next_batch(self, stop: asyncio.Event) -> list[MqttMessage]:
        while not self._received:
            if self._ended:
                raise BridgeError("the MQTT bridge has failed", hint="see the log above and restart the gateway")
            self._has_messages.clear()
            if self._received:  # a message arrived before the event was cleared
                break
            stopping, some = asyncio.ensure_future(stop.wait()), asyncio.ensure_future(self._has_messages.wait())
            timeout = CHECK_SECONDS if self._nodes.waiting.messages else None
            done, _ = await asyncio.wait({stopping, some}, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
            stopping.cancel()
            some.cancel()
            if stop.is_set() or not done:
                return []
        with self._lock:
            return [self._received.popleft() for _ in range(min(len(self._received), BATCH_MESSAGES))]

    async def _deliver(self, batch: list[MqttMessage], stop: asyncio.Event) -> bool:
        """Return true when Kafka has the events of all messages, false if the bridge is to stop before."""
        return await self._deliver_events(self._reader.events_of(batch, self._session, self._clock_ms()), stop)

    async def _deliver_events(self, found: EventsByTopic, stop: asyncio.Event) -> bool:
        self._current_batch = found
        if not all([await self._deliveries.deliver(t, events, origin, stop) for t, (events, origin) in found.items()]):
            return False
        self._current_batch = {}
        return True

    def _request_rebirth(self, command_topic: str) -> None:
        self._client.publish(command_topic, rebirth_payload(self._clock_ms()), qos=0)

    async def _deliver_rest(self, stop: asyncio.Event) -> None:
        """Deliver the queued messages at QoS 0, which the broker does not send again, and data that waits for a birth."""
        rest = [m for m in self._received if not m.qos]
        self._received.clear()
        if await self._deliver(rest, stop):
            await self._deliver_events(self._reader.give_up_waiting(), stop)

    def _report_lost(self) -> None:
        """Count messages at QoS 0 that are not in Kafka when the bridge ends: the broker does not send them again."""
        unacknowledged = (m for _, origin in self._current_batch.values() for m in origin)
        messages = {id(m): m for m in (*self._received, *unacknowledged, *self._nodes.waiting.take_all())}
        if lost := sum(not m.qos for m in messages.values()):
            self._counts.messages.add(lost, "dropped")
            log.warning(
                "mqtt: %d messages at QoS 0 are lost: Kafka had not acknowledged them when the bridge ended", lost
            )

    def _was_delivered(self, m: MqttMessage) -> bool:
        """Return whether a message was delivered before, but its connection closed before the acknowledgement."""
        return bool(m.qos) and self._unacknowledged.pop(m.mid, None) == (m.topic, m.payload) and m.repeated

    def _acknowledge(self, batch: list[MqttMessage]) -> None:
        # An identifier of an earlier connection may belong to another message now. A closed connection accepts no
        # acknowledgement.
        present = self._connection if self._counts.connected else None
        self._client.ack_all([m.mid for m in batch if m.qos and m.connection == present])
        for m in batch:
            if self._is_redelivered(m, present):
                self._unacknowledged[m.mid] = (m.topic, m.payload)

    def _on_connect(self, client: paho.Client, userdata: Any, flags: Any, reason: Any, properties: Any) -> None:
        if reason.is_failure:
            self._counts.problem = f"the MQTT broker rejected the connection: {reason}"
            hint = "; if it has no MQTT 5, set gateway.mqtt_version to 3.1.1" if self._is_version_5 else ""
            log.warning("mqtt: the broker rejected the connection: %s%s", reason, hint)
            return
        with self._lock:
            self._connection += 1
            if not flags.session_present:
                self._session = self._connection
                self._unacknowledged = {}
            self._drop_redelivered()
        self._counts.connected = True
        if not flags.session_present and self._subscriptions and self._subscriptions.exists():
            log.error(
                "mqtt: the broker no longer has this gateway's session, so the messages since its last connection are lost;"
                " a session expires after a day, and a broker without persistence forgets it at a restart"
            )
        earlier = self._subscriptions.update(self._filters) if self._subscriptions else []
        client.subscribe([(f, 1) for f in self._filters])
        if earlier:  # otherwise messages arrive twice, or are missing in the gateways that have these routes now
            client.unsubscribe(earlier)
        log.info("mqtt: connected to %s", self._url.hostname)

    def _is_redelivered(self, m: MqttMessage, present: int | None) -> bool:
        """Return whether the broker will send a message again: it came in this session, but not on the ``present`` connection."""
        return m.qos > 0 and self._session <= m.connection != present

    def _drop_redelivered(self) -> None:
        """Drop messages that the broker will send again: otherwise every reconnection would take more memory."""
        again = [m for m in self._received if self._is_redelivered(m, self._connection)]
        if again:
            self._received = deque(m for m in self._received if not self._is_redelivered(m, self._connection))
            self._queued_messages -= len(again)
            self._queued_bytes -= sum(len(m.payload) for m in again)

    def _on_end(self) -> None:
        self._ended = True
        self._counts.problem = "the MQTT bridge has ended"
        self._counts.connected = False
        with suppress(RuntimeError):  # the loop has ended as well
            self._loop.call_soon_threadsafe(self._has_messages.set)

    def _on_connect_fail(self, client: paho.Client, userdata: Any) -> None:
        # paho calls this while it handles the error, but does not pass it.
        problem = f"cannot connect to the MQTT broker {self._url.hostname}: {sys.exception()}"
        if problem != self._counts.problem:
            log.warning("mqtt: %s; retrying", problem)
        self._counts.problem = problem

    def _on_disconnect(self, client: paho.Client, userdata: Any, flags: Any, reason: Any, properties: Any) -> None:
        self._counts.connected = False
        if self._stopping:
            return
        if flags.is_disconnect_packet_from_server:
            cause = f"the broker has ended it: {reason}"
        elif reason == "Unspecified error":
            cause = str(self._client.read_error or "the broker or the network has closed it")
        else:
            cause = str(reason)
        self._counts.problem = self._counts.problem or f"the connection to the MQTT broker is lost: {cause}"
        log.warning("mqtt: connection lost (%s); reconnecting", cause)

    def _on_subscribe(self, client: paho.Client, userdata: Any, mid: int, reasons: Any, properties: Any) -> None:
        self._counts.problem = None
        if self._state_topic:  # nodes respond with their births
            self._publish_state(self._connecting_ms, online=True)
        for topic_filter, reason in zip(self._filters, reasons, strict=False):
            if reason.is_failure:
                self._counts.problem = f"the MQTT broker rejected the subscription to {topic_filter}: {reason}"
                log.error(
                    "mqtt: the broker rejected the subscription to %s: %s; its messages are not received",
                    topic_filter,
                    reason,
                )
            elif reason.value == 0:
                log.warning(
                    "mqtt: the broker grants QoS 0 instead of 1 for %s: messages sent while the gateway is away are lost;"
                    " check the broker's settings for the maximum QoS and for shared subscriptions",
                    topic_filter,
                )

    def _on_message(self, client: paho.Client, userdata: Any, message: paho.MQTTMessage) -> None:
        try:
            topic: str | None = message.topic
        except UnicodeDecodeError:
            topic = None
        self._on_publishes(
            [PublishPacket(topic, bytes(message.payload), message.mid, message.qos, message.dup, message.retain)]
        )

    def _on_publishes(self, publishes: Sequence[PublishPacket]) -> None:
        now_ms, dropped = self._clock_ms(), 0
        states = [p for p in publishes if p.topic == self._state_topic is not None]
        if states:
            self._client.ack_all([p.mid for p in states if p.qos])
            publishes = [p for p in publishes if p not in states]
            # The last will of an earlier connection may arrive after the new state. The answer has the time of this
            # connection's will: nodes would ignore that will if they had seen a later state.
            if not self._stopping and b"false" in states[-1].payload and not states[-1].retained:
                self._publish_state(self._connecting_ms, online=True)
        unwanted = [p for p in publishes if _is_unwanted(p)]
        if unwanted:
            self._client.ack_all([p.mid for p in unwanted if p.qos])
            self._counts.messages.add(len(unwanted), "ignored")
        with self._lock:
            for p in publishes:
                if p.topic is None or _is_unwanted(p):
                    continue
                full = self._queued_messages >= QUEUED_MESSAGES or self._queued_bytes >= QUEUED_BYTES
                if full and p.qos == 0:
                    dropped += 1
                    continue
                self._queued_messages += 1
                self._queued_bytes += len(p.payload)
                self._received.append(
                    MqttMessage(p.topic, p.payload, p.mid, p.qos, self._connection, now_ms, p.repeated)
                )
        if dropped:
            self._counts.messages.add(dropped, "dropped")
        if self._received and not self._has_messages.is_set():
            self._loop.call_soon_threadsafe(self._has_messages.set)


def _is_unwanted(p: PublishPacket) -> bool:
    """Return whether a message is no new event: its topic is not UTF-8 and matches no route, or it is an old state.

    The broker sends retained messages after each subscription, so a value without a time would count again each time.
    """
    return p.topic is None or (p.retained and not p.topic.startswith(SPARKPLUG))
