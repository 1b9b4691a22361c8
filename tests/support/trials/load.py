"""The load of a fault trial: seeded readings and posts, some out of order, duplicated, late or bad.

`LoadPublisher` publishes them and records which ones Kafka acknowledged.
"""

import asyncio
import contextlib
import random
import struct
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from fluvial.base.formats.avro.schema import DatumWriter
from fluvial.base.transport.publisher import Delivery, ProducerRecord, Publisher
from fluvial.errors import PublishError
from fluvial.settings import KafkaSettings

BASE_MS = 1_704_067_200_000  # 2024-01-01, a Monday
MINUTE_MS = 60_000
DAY_MS = 86_400_000
# Steps that are published immediately: enough for the first rows.
INITIAL_STEPS = 8
UNKNOWN_SCHEMA = 2_000_000_000
READINGS, POSTS = "readings", "posts"


@dataclass(frozen=True)
class Shape:
    """The size of a load and its share of unusual events.

    ``events`` are published over about ``seconds``. ``duplicates``, ``late`` and ``poison`` (bad records) are
    shares of the events. After the share ``good`` of the load, all records are bad.
    """

    events: int = 6_000
    seconds: float = 8.0
    keys: int = 12
    event_minutes: float = 20.0
    disorder_seconds: float = 40.0
    duplicates: float = 0.03
    late: float = 0.01
    poison: float = 0.01
    times_sent: int = 1
    good: float = 1.0


@dataclass(frozen=True)
class Chunk:
    """Records of one topic that are published ``at`` seconds after the start."""

    at: float
    topic: str
    records: Sequence[ProducerRecord]


class Load:
    """Generates the records of a trial from a seeded random generator. ``writers`` are by table: readings, and perhaps posts.

    Attributes:
        events: the valid events of the chunks so far, by table and without their duplicates.
    """

    def __init__(self, rng: random.Random, shape: Shape, writers: Mapping[str, DatumWriter]) -> None:
        self._rng = rng
        self.shape = shape
        self._writers = writers
        self._only_bad = False
        self.events: dict[str, list[dict[str, Any]]] = {table: [] for table in writers}

    def chunks(self, kafka: KafkaSettings) -> Iterator[Chunk]:
        """Yield chunks of a tenth of a second."""
        s = self.shape
        steps = max(1, int(s.seconds * 10))
        share = 0.3 if POSTS in self._writers else 0.0
        posts_each, readings_each = round(s.events * share / steps), round(s.events * (1 - share) / steps)
        sequences = [0] * s.keys
        for step in range(steps):
            now = BASE_MS + int(s.event_minutes * MINUTE_MS * (step + 1) / steps)
            self._only_bad = step >= s.good * steps
            at = step / 10 if step >= INITIAL_STEPS else 0.0
            records = [r for _ in range(readings_each) for r in self._reading(now, sequences)]
            yield Chunk(at, kafka.topic(READINGS), records * s.times_sent)
            if POSTS in self._writers:
                records = [r for n in range(posts_each) for r in self._post(now, step * posts_each + n)]
                yield Chunk(at, kafka.topic(POSTS), records * s.times_sent)

    def _reading(self, now: int, sequences: list[int]) -> list[ProducerRecord]:
        rng, s = self._rng, self.shape
        i = rng.randrange(s.keys)
        sensor = f"sensor-{i:03d}"
        sequences[i] += 1
        event = {
            "sensor_id": sensor,
            "metric": rng.choice(("t", "h")),
            "event_time": self._time(now),
            "value": rng.gauss(20, 5),
            "sequence": sequences[i],
        }
        return self._records(READINGS, sensor.encode(), event)

    def _post(self, now: int, n: int) -> list[ProducerRecord]:
        rng = self._rng
        author = f"author-{min(int(rng.expovariate(0.2)), 40)}"
        tags = [f"tag-{min(int(rng.expovariate(0.3)), 15)}" for _ in range(rng.choice((0, 1, 1, 2, 3)))]
        event = {
            "post_id": f"post-{n}",
            "author_id": author,
            "network": rng.choice(("a", "b")),
            "event_time": self._time(now),
            "hashtags": tags,
        }
        return self._records(POSTS, author.encode(), event)

    def _time(self, now: int) -> int:
        rng, s = self._rng, self.shape
        if rng.random() < s.late:
            return now - rng.randrange(5 * MINUTE_MS, 30 * MINUTE_MS)
        return now - int(rng.random() ** 2 * s.disorder_seconds * 1000)

    def _records(self, table: str, key: bytes, event: dict[str, Any]) -> list[ProducerRecord]:
        rng, writer = self._rng, self._writers[table]
        if self._only_bad or rng.random() < self.shape.poison:
            return [ProducerRecord(key, bad_value(rng, event, writer))]
        self.events[table].append(event)
        record = ProducerRecord(key, writer.write(event))
        return [record, record] if rng.random() < self.shape.duplicates else [record]


def bad_value(rng: random.Random, event: dict[str, Any], writer: DatumWriter) -> bytes | None:
    """Return a random kind of value that a worker must dead-letter: malformed, or from the future."""
    good = writer.write(event)
    kind = rng.randrange(9)
    if kind == 0:
        return rng.randbytes(rng.randrange(0, 60))
    if kind == 1:
        return good[: rng.randrange(5, len(good))]
    if kind == 2:
        return good + b"\0"
    if kind == 3:
        return b"\0" + struct.pack(">I", UNKNOWN_SCHEMA) + good[5:]
    if kind == 4:
        return None
    if kind == 5:
        # A block count or length of 2⁶², for which a decoder must not allocate memory.
        return good[:5] + b"\xfe\xff\xff\xff\xff\xff\xff\xff\xff\x01" * 3
    if kind == 6:
        # A negative length.
        return good[:5] + b"\x01" * 40
    if kind == 7:
        return good[:5] + b"\x80" * 11 + good[5:]
    return writer.write(event | {"event_time": int(time.time() * 1000) + 10 * DAY_MS})


@dataclass
class Journal:
    """The published and the acknowledged records of each topic, in the order of publication."""

    sent: dict[str, list[ProducerRecord]] = field(default_factory=dict)
    acknowledged: dict[str, list[ProducerRecord]] = field(default_factory=dict)

    @property
    def events(self) -> int:
        """The number of acknowledged records."""
        return sum(map(len, self.acknowledged.values()))


class LoadPublisher(threading.Thread):
    """Context manager that publishes chunks at their times with fluvial's publisher, and retries failed ones.

    The first chunks are published immediately, the others after ``resume`` is set. This lets the workers and sinks start
    before the faults begin.
    """

    def __init__(self, kafka: KafkaSettings, chunks: Sequence[Chunk]) -> None:
        super().__init__(name="load-publisher", daemon=True)
        self._kafka = kafka
        self.chunks = chunks
        self.journal = Journal()
        self.error: BaseException | None = None
        self.stopped = threading.Event()
        self.resume = threading.Event()

    def __enter__(self) -> "LoadPublisher":
        self.start()
        return self

    def __exit__(self, *error: object) -> None:
        self.stopped.set()
        self.resume.set()

    def run(self) -> None:
        """Publish all chunks and wait until they are acknowledged."""
        try:
            asyncio.run(self._publish())
        except BaseException as e:
            self.error = e

    async def _publish(self) -> None:
        started: float | None = None
        failed: list[Chunk] = []
        async with contextlib.AsyncExitStack() as stack:
            publisher = await stack.enter_async_context(Publisher(self._kafka))
            deliveries: list[asyncio.Task[None]] = []
            for chunk in self.chunks:
                if self.stopped.is_set():
                    break
                if chunk.at > 0 and started is None:
                    await asyncio.to_thread(self.resume.wait)
                    started = time.monotonic()
                if started is not None:
                    await asyncio.sleep(max(0.0, started + chunk.at - time.monotonic()))
                self.journal.sent.setdefault(chunk.topic, []).extend(chunk.records)
                delivery = await publisher.publish_records(chunk.topic, chunk.records)
                deliveries.append(asyncio.create_task(self._wait_for_delivery(chunk, delivery, failed)))
            for task in deliveries:
                await task
            while failed:
                retried, failed = failed, []
                await asyncio.sleep(1.0)
                for chunk in retried:
                    delivery = await publisher.publish_records(chunk.topic, chunk.records)
                    await self._wait_for_delivery(chunk, delivery, failed)

    async def _wait_for_delivery(self, chunk: Chunk, delivery: Delivery, failed: list[Chunk]) -> None:
        try:
            await delivery
        except PublishError:
            failed.append(chunk)
        else:
            self.journal.acknowledged.setdefault(chunk.topic, []).extend(chunk.records)
