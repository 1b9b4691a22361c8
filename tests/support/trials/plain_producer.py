"""Producers as other teams write them: they use nothing of fluvial but the registered schemas."""

import heapq
import io
import itertools
import random
import threading
import time
from collections.abc import Mapping, Sequence

import fastavro
from confluent_kafka import Producer

from fluvial.base.formats.durations import HOUR_MS, MINUTE_MS
from fluvial.base.transport.registry import Registry
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from support.all_tables import AUTHORS, TOPICS, Event, random_event

STEP_SECONDS = 0.1
# A request for each event would keep three brokers busy with a whole core.
LINGER_MS = 1_000
DUPLICATES = 0.1
LONGEST_DELAY_MS = 10 * MINUTE_MS
FLUSH_SECONDS = 120
# Until an author's next turn, the session has closed.
TURN_MS = 2 * MINUTE_MS


class SteadyProducer(threading.Thread):
    """Calls `step` for ten moments per second until it is stopped.

    Attributes:
        sent: the events by topic, with their duplicates.
    """

    def __init__(self, settings: Settings, topics: Sequence[str], rng: random.Random) -> None:
        super().__init__(name="steady-producer", daemon=True)
        self._kafka, self._rng = settings.kafka, rng
        self._producer = Producer(
            {
                "bootstrap.servers": settings.kafka.brokers,
                "partitioner": "murmur2_random",
                "enable.idempotence": True,
                "linger.ms": LINGER_MS,
                "log_level": 2,
            }
        )
        self.sent: dict[str, list[Event]] = {topic: [] for topic in topics}
        self.stopped = threading.Event()
        self._errors: list[str] = []
        self._delayed: list[tuple[int, int, str, Event]] = []
        self._numbers = itertools.count()

    def step(self, now_ms: int) -> None:
        """Send the events of this moment."""
        raise NotImplementedError

    def encode(self, topic: str, event: Event) -> tuple[str, bytes | None, bytes]:
        """Return the topic in Kafka, the key and the value of an event."""
        raise NotImplementedError

    def run(self) -> None:
        """Send events at every step."""
        while not self.stopped.wait(STEP_SECONDS):
            self.advance(time.time_ns() // 1_000_000)

    def advance(self, now_ms: int) -> None:
        """Send the events of a moment, and the delayed ones that are due."""
        self.step(now_ms)
        while self._delayed and self._delayed[0][0] <= now_ms:
            self.send(*heapq.heappop(self._delayed)[2:])
        self._producer.poll(0)

    def send(self, topic: str, event: Event) -> None:
        """Send an event now."""
        name, key, value = self.encode(topic, event)
        self._producer.produce(name, value, key, on_delivery=self._note_error)
        self.sent[topic].append(event)

    def send_unreliably(self, topic: str, event: Event, share: float) -> None:
        """Send an event at its time. This share of the events comes minutes later instead, and as many also come again."""
        late_ms = self._rng.randrange(LONGEST_DELAY_MS)
        (delays_ms,) = self._rng.choices(([0], [late_ms], [0, late_ms]), (1 - 2 * share, share, share))
        for delay_ms in delays_ms:
            heapq.heappush(self._delayed, (event["event_time"] + delay_ms, next(self._numbers), topic, event))

    def stop(self) -> None:
        """Send the delayed events that have happened, and require that Kafka has acknowledged all."""
        self.stopped.set()
        self.join()
        now_ms = time.time_ns() // 1_000_000
        for *_, topic, event in sorted(self._delayed):
            if event["event_time"] <= now_ms:
                self.send(topic, event)
        self._flush()

    def _flush(self) -> None:
        assert self._producer.flush(FLUSH_SECONDS) == 0
        assert not self._errors, self._errors[:3]

    def _note_error(self, error: object, _: object) -> None:
        if error is not None:
            self._errors.append(str(error))


class AvroProducer(SteadyProducer):
    """Writes Avro with the registered schemas. ``key_fields`` has the field of the record key, by topic."""

    def __init__(self, settings: Settings, catalog: Catalog, key_fields: Mapping[str, str], rng: random.Random) -> None:
        super().__init__(settings, tuple(key_fields), rng)
        self._key_fields = key_fields
        schemas = {topic: catalog.schema_of(topic) for topic in key_fields}
        with Registry(settings.registry) as registry:
            self._ids = {t: registry.schema_id(f"{self._kafka.topic(t)}-value", s) for t, s in schemas.items()}
        self._schemas = {topic: fastavro.parse_schema(dict(schema)) for topic, schema in schemas.items()}

    def encode(self, topic: str, event: Event) -> tuple[str, bytes | None, bytes]:
        value = io.BytesIO()
        value.write(b"\0" + self._ids[topic].to_bytes(4, "big"))
        fastavro.schemaless_writer(value, self._schemas[topic], event)
        return self._kafka.topic(topic), event[self._key_fields[topic]].encode(), value.getvalue()


class PlainProducer(AvroProducer):
    """Sends live events of some of `TOPICS` as Avro, and their planned history once ``with_history`` is set.

    ``unreliable_share`` of the live events are late, and as many are repeated. Unless ``authors_take_turns``, all authors
    post all the time, so their sessions never close.
    """

    def __init__(self, settings: Settings, catalog: Catalog, topics: Sequence[str], rng: random.Random) -> None:
        super().__init__(settings, catalog, {topic: TOPICS[topic][0] for topic in topics}, rng)
        self._history: list[tuple[str, Event]] = []
        self._history_per_step = self._history_due = 0.0
        self.with_history = threading.Event()
        self.unreliable_share = 0.0
        self.authors_take_turns = False

    @property
    def has_history(self) -> bool:
        """Whether some history is not sent yet."""
        return bool(self._history)

    def plan_history(self, count: int, hours: int, seconds: float) -> None:
        """Plan so many events per topic from the last hours, to be sent within some seconds: in random order, some twice."""
        events = self._draw_past(count, hours)
        self._history = events + self._rng.choices(events, k=int(DUPLICATES * len(events)))
        self._rng.shuffle(self._history)
        self._history_per_step = len(self._history) * STEP_SECONDS / seconds

    def send_past(self, count: int, hours: int) -> None:
        """Send so many events per topic from the last hours now, in the order of their times."""
        for topic, event in sorted(self._draw_past(count, hours), key=lambda pair: pair[1]["event_time"]):
            self.send(topic, event)
        self._flush()

    def step(self, now_ms: int) -> None:
        for topic in self.sent:
            event = random_event(self._rng, topic, now_ms)
            if self.authors_take_turns and "author_id" in event:
                event["author_id"] = AUTHORS[now_ms // TURN_MS % len(AUTHORS)]
            self.send_unreliably(topic, event, self.unreliable_share)
        self._history_due += self._history_per_step * self.with_history.is_set()
        while self._history and self._history_due >= 1:
            self.send(*self._history.pop())
            self._history_due -= 1

    def _draw_past(self, count: int, hours: int) -> list[tuple[str, Event]]:
        now = time.time_ns() // 1_000_000
        return [
            (topic, random_event(self._rng, topic, at))
            for topic in self.sent
            for at in self._rng.sample(range(now - hours * HOUR_MS, now), count)
        ]
