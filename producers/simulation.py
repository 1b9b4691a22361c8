"""Generates simulated events, decides the order in which they arrive, and publishes them at a given speed.

`plan_simulation` turns the user's options into an endless `EventStream`, which yields numbered blocks of `BLOCK_EVENTS` events as
columns. `arrivals` delays and duplicates events as a network would, and `ArrivalPublisher` sends them to Kafka.

Sensors follow a daily wave with noise and some spikes; each reports all of its metrics at once, with a counter. Posts
have authors with sessions, networks, languages, and hashtags by Zipf's law that trend in bursts. Every random number is
a function of the seed and of its position in the stream, not of the numbers drawn before.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Literal, NamedTuple, Protocol

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.columnar.arrow_columns import spans_from_arrow
from fluvial.base.formats.columnar.columns import concat_columns, spans_from_strings
from fluvial.base.formats.columnar.records import F64, I64, U8, Column, Doubles, Longs, Spans, StringLists, take_columns
from fluvial.base.transport.publisher import Delivery, Publisher
from fluvial.errors import FluvialError

READING_INTERVAL_SECONDS = 10.0
SPIKE_SHARE = 0.001
_DAY_SECONDS = 86_400.0

POST_INTERVAL_SECONDS = 600.0
NETWORKS, NETWORK_SHARES = ("mastodon", "bluesky", "lemmy", "pixelfed"), (0.45, 0.35, 0.12, 0.08)
LANGUAGES, LANGUAGE_SHARES = ("en", "de", "ja", "pt-BR", "fr", None), (0.5, 0.14, 0.12, 0.1, 0.06, 0.08)
HASHTAGS = 2_000
ZIPF_EXPONENT = 1.1
TAG_COUNT_SHARES = (0.35, 0.35, 0.18, 0.09, 0.03)
TRENDING_SHARE = 0.3
# A burst lasts for three slots: it rises, peaks and decays.
BURST_SLOT_SECONDS, BURST_SHARES = 600.0, (0.3, 0.5, 0.2)
SESSION_SLOT_SECONDS, ACTIVE_SHARE = 1_200.0, 0.05
REPLY_SHARE = 0.2
_SUBJECTS = ("rain", "the bus", "my garden", "this city", "the match", "coffee", "the news", "a stray cat", "winter")
_VERBS = ("surprises", "delights", "annoys", "inspires", "tires", "amuses", "puzzles", "haunts")
_OBJECTS = ("me", "everyone", "the neighbours", "nobody", "half of the town", "my sister", "the whole team")
_ENDINGS = ("again", "today", "as always", "for once", "before breakfast", "and how", "since Monday")
_NATURE = ("weather", "garden", "climate", "cats")
_TOPICS = (
    *_NATURE,
    "football",
    "music",
    "coding",
    "travel",
    "books",
    "art",
    "food",
    "science",
    "trains",
    "games",
    "news",
)

U64 = NDArray[np.uint64]

# One stream of random numbers per purpose, so that an additional draw in one of them does not change the others.
SENSOR_TRAITS, SENSOR_BLOCKS, POST_BLOCKS, ARRIVAL_BLOCKS, HASHTAG_TABLE, TEXT_TABLE = range(6)
BLOCK_EVENTS = 16_384


@dataclass(frozen=True, slots=True)
class SimulatedMetric:
    """The parameters of one metric: mean, daily amplitude, difference between sensors, noise, and limits."""

    name: str
    unit: str
    mean: float
    daily: float
    between: float
    noise: float
    low: float
    high: float


METRICS = (
    SimulatedMetric("temperature", "°C", 14.0, 6.0, 2.0, 0.2, -40.0, 60.0),
    SimulatedMetric("humidity", "%", 65.0, -15.0, 5.0, 1.0, 0.0, 100.0),
    SimulatedMetric("pressure", "hPa", 1013.0, 2.0, 6.0, 0.3, 870.0, 1085.0),
    SimulatedMetric("pm2.5", "µg/m³", 12.0, 4.0, 4.0, 2.0, 0.0, 500.0),
)


class SimulatedSensors:
    """The readings of ``keys`` sensors, about 20 per site.

    Every sensor measures each metric once in `READING_INTERVAL_SECONDS`, or as often as needed for ``per_second`` readings in
    total. The same seed gives the same sensors and readings.
    """

    def __init__(self, seed: int, keys: int, start_ms: int, per_second: float | None = None) -> None:
        self._seed = seed
        self._start_ms = start_ms
        self._keys = keys
        self._per_second = per_second or keys * len(METRICS) / READING_INTERVAL_SECONDS
        traits = random_generator(seed, SENSOR_TRAITS)
        sites = max(1, keys // 20)
        # Sensors report in a random order, not in the order of their names.
        self._order = traits.permutation(keys)
        self._site_of = traits.integers(0, sites, keys)
        self._phase = traits.normal(0.0, 0.5, keys)
        self._offset = traits.normal(0.0, 1.0, (keys, len(METRICS)))
        self._names = _table(numbered_names("sensor-", np.arange(keys), max(4, len(str(keys - 1)))))
        self._sites = _table(numbered_names("site-", np.arange(sites), max(2, len(str(sites - 1)))))
        self._metrics = spans_from_strings([m.name for m in METRICS])
        self._units = spans_from_strings([m.unit for m in METRICS])

    @property
    def per_second(self) -> float:
        """Readings per second of event time."""
        return self._per_second

    def block(self, number: int) -> Mapping[str, Column]:
        """Return the readings of a block, in the order of their event times."""
        draw = random_generator(self._seed, SENSOR_BLOCKS, number)
        index = number * BLOCK_EVENTS + np.arange(BLOCK_EVENTS)
        report, metric = np.divmod(index, len(METRICS))
        round_, place = np.divmod(report, self._keys)
        sensor = self._order[place]
        second = report * len(METRICS) / self._per_second
        every = np.ones(BLOCK_EVENTS, np.bool_)
        return {
            "sensor_id": self._names.take(sensor),
            "site": self._sites.take(self._site_of[sensor]),
            "metric": self._metrics.take(metric),
            "event_time": Longs(self._start_ms + np.floor(second * 1000.0).astype(np.int64), every),
            "value": Doubles(self._values(draw, sensor, metric, second), every),
            "unit": self._units.take(metric),
            "sequence": Longs(round_, every),
        }

    def _values(self, draw: np.random.Generator, sensor: I64, metric: I64, second: F64) -> F64:
        def trait(name: str) -> F64:
            values: F64 = np.array([getattr(m, name) for m in METRICS])[metric]
            return values

        day = (self._start_ms / 1000.0 + second) / _DAY_SECONDS
        noise = draw.normal(0.0, 1.0, BLOCK_EVENTS)
        spike = draw.random(BLOCK_EVENTS) < SPIKE_SHARE
        # The daily maximum is at 15:00 UTC, shifted by each sensor's phase.
        wave = np.sin(2.0 * np.pi * (day - 0.375) + self._phase[sensor])
        value = trait("mean") + trait("between") * self._offset[sensor, metric] + trait("daily") * wave
        value += trait("noise") * noise * np.where(spike, 30.0, 1.0)
        # Two decimals, as devices send them.
        return np.round(np.clip(value, trait("low"), trait("high")), 2).astype(np.float64)


def _table(names: U8) -> Spans:
    """Return the rows of a byte matrix as strings."""
    n, width = names.shape
    return Spans(names.reshape(-1), np.arange(n) * width, np.full(n, width, np.int64))


class SimulatedPosts:
    """The posts of ``keys`` authors: one per author in `POST_INTERVAL_SECONDS` on average, or ``per_second`` in total.

    The same seed gives the same authors and posts.
    """

    def __init__(self, seed: int, keys: int, start_ms: int, per_second: float | None = None) -> None:
        self._seed = seed
        self._start_ms = start_ms
        self._keys = keys
        self._per_second = per_second or keys / POST_INTERVAL_SECONDS
        self._active = max(1, round(keys * ACTIVE_SHARE))
        names = numbered_names("author-", np.arange(keys), max(4, len(str(keys - 1))))
        self._authors = Spans(names.reshape(-1), np.arange(keys) * names.shape[1], np.full(keys, names.shape[1]))
        self._networks = spans_from_strings(NETWORKS)
        self._languages = spans_from_strings(LANGUAGES)
        self._tags = spans_from_strings([_hashtag(i) for i in range(HASHTAGS)])
        self._hash_tags = pa.array(["#" + _hashtag(i) for i in range(HASHTAGS)], pa.string())
        weights = 1.0 / np.arange(1, HASHTAGS + 1) ** ZIPF_EXPONENT
        self._popularity = np.cumsum(weights) / weights.sum()
        self._sentences = pa.array(_sentences(seed), pa.string())
        # Runs with different start times have different posts, even with the same seed.
        self._id_prefix = f"{seed:x}-{start_ms:x}-"

    @property
    def per_second(self) -> float:
        """Posts per second of event time."""
        return self._per_second

    def block(self, number: int) -> Mapping[str, Column]:
        """Return the posts of a block, in the order of their event times."""
        draw = random_generator(self._seed, POST_BLOCKS, number)
        index = number * BLOCK_EVENTS + np.arange(BLOCK_EVENTS)
        second = index / self._per_second
        every = np.ones(BLOCK_EVENTS, np.bool_)
        author = self._author(draw, second)
        # Most authors write in one language and on one network.
        network = _choice(draw, NETWORK_SHARES, random_words(self._seed, author, np.full_like(author, 1)))
        language = _choice(draw, LANGUAGE_SHARES, random_words(self._seed, author, np.full_like(author, 2)))
        offsets, tags = self._hashtags(draw, second)
        return {
            "post_id": self._ids(index),
            "author_id": self._authors.take(author),
            "network": self._networks.take(network),
            "event_time": Longs(self._start_ms + np.floor(second * 1000.0).astype(np.int64), every),
            "text": self._text(draw, offsets, tags),
            "language": self._languages.take(language),
            "hashtags": StringLists(offsets, self._tags.take(tags)),
            "reply_to": self._reply(draw, index),
        }

    def _author(self, draw: np.random.Generator, second: F64) -> I64:
        """Draw from the few active authors, some of them more often than others. They change with every slot."""
        rank = (self._active * draw.random(BLOCK_EVENTS) ** 2).astype(np.int64)
        # The slots of each rank start at a different time, so that sessions do not all start together.
        shift = random_words(self._seed, rank) / 2.0**64
        slot = np.floor(second / SESSION_SLOT_SECONDS + shift).astype(np.int64)
        return (random_words(self._seed, slot, rank) % np.uint64(self._keys)).astype(np.int64)

    def _hashtags(self, draw: np.random.Generator, second: F64) -> tuple[I64, I64]:
        count = draw.choice(len(TAG_COUNT_SHARES), BLOCK_EVENTS, p=TAG_COUNT_SHARES)
        offsets = np.concatenate([np.zeros(1, np.int64), np.cumsum(count)]).astype(np.int64)
        n = int(offsets[-1])
        tags = np.searchsorted(self._popularity, draw.random(n), side="right")
        age = draw.choice(len(BURST_SHARES), n, p=BURST_SHARES)
        slot = np.floor(np.repeat(second, count) / BURST_SLOT_SECONDS).astype(np.int64)
        trend = random_words(self._seed, slot - age, np.full(n, 3)) % np.uint64(HASHTAGS)
        return offsets, np.where(
            draw.random(n) < TRENDING_SHARE, trend.astype(np.int64), np.minimum(tags, HASHTAGS - 1)
        )

    def _text(self, draw: np.random.Generator, offsets: I64, tags: I64) -> Spans:
        sentence = self._sentences.take(pa.array(draw.integers(0, len(self._sentences), BLOCK_EVENTS)))
        words = pa.ListArray.from_arrays(pa.array(offsets, pa.int32()), self._hash_tags.take(pa.array(tags)))
        text = pc.binary_join_element_wise(sentence, pc.binary_join(words, " "), " ")
        return spans_from_arrow(pc.utf8_rtrim_whitespace(text))

    def _ids(self, index: I64) -> Spans:
        return _table(numbered_names(self._id_prefix, index, 12))

    def _reply(self, draw: np.random.Generator, index: I64) -> Spans:
        """Some posts reply to one of the thousand posts before them."""
        back = draw.integers(1, 1_001, BLOCK_EVENTS)
        replies = (draw.random(BLOCK_EVENTS) < REPLY_SHARE) & (index >= back)
        ids = self._ids(np.maximum(index - back, 0))
        return Spans(ids.buffer, np.where(replies, ids.start, 0), np.where(replies, ids.length, -1))


def _choice(draw: np.random.Generator, shares: tuple[float, ...], own: U64) -> I64:
    """Return each author's usual choice, or another one in one of ten cases."""
    now = np.where(draw.random(len(own)) < 0.1, draw.random(len(own)), own / 2.0**64)
    return np.minimum(np.searchsorted(np.cumsum(shares), now, side="right"), len(shares) - 1)


def _hashtag(number: int) -> str:
    generation, topic = divmod(number, len(_TOPICS))
    return _TOPICS[topic] + (str(generation) if generation else "")


def _sentences(seed: int) -> list[str]:
    draw = random_generator(seed, TEXT_TABLE)
    parts = [draw.integers(0, len(words), 4_096) for words in (_SUBJECTS, _VERBS, _OBJECTS, _ENDINGS)]
    return [
        f"{_SUBJECTS[s].capitalize()} {_VERBS[v]} {_OBJECTS[o]} {_ENDINGS[e]}"
        for s, v, o, e in zip(*(p.tolist() for p in parts), strict=True)
    ]


def random_generator(seed: int, stream: int, block: int = 0) -> np.random.Generator:
    """Return the generator of one block of one stream: Philox, a counter-based generator, keyed by seed and stream."""
    key = np.array([seed & 0xFFFFFFFFFFFFFFFF, stream], np.uint64)
    return np.random.Generator(np.random.Philox(key=key, counter=np.array([0, 0, 0, block], np.uint64)))


def random_words(seed: int, *parts: I64) -> U64:
    """Return a pseudo-random uint64 for each row of integers.

    Source: the finalizer of splitmix64 (Steele, Lea, Flood: Fast Splittable Pseudorandom Number Generators, 2014).
    """
    mixed = np.full(np.shape(parts[0]), (seed * 0x9E3779B97F4A7C15) & 0xFFFFFFFFFFFFFFFF, np.uint64)
    for part in parts:
        mixed = (mixed ^ part.astype(np.uint64)) * np.uint64(0x9E3779B97F4A7C15) + np.uint64(0x632BE59BD9B4E019)
        mixed = (mixed ^ (mixed >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
        mixed = (mixed ^ (mixed >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
        mixed ^= mixed >> np.uint64(31)
    return mixed


def numbered_names(prefix: str, numbers: I64, width: int) -> U8:
    """Return uint8[n, len(prefix) + width]: the prefix and each number in decimal, with leading zeros."""
    head = np.frombuffer(prefix.encode(), np.uint8)
    out = np.empty((len(numbers), len(head) + width), np.uint8)
    out[:, : len(head)] = head
    rest = numbers.copy()
    for place in range(len(head) + width - 1, len(head) - 1, -1):
        rest, digit = np.divmod(rest, 10)
        out[:, place] = digit + 48
    return out


SimulationKind = Literal["sensors", "posts", "tables"]
_STREAMS: dict[SimulationKind, type[SimulatedSensors] | type[SimulatedPosts]] = {
    "sensors": SimulatedSensors,
    "posts": SimulatedPosts,
}

# Paced events are sent in slices of this many seconds.
SLICE_SECONDS = 0.05

# A duplicate arrives this many seconds after the first copy.
REPEAT_FROM, REPEAT_TO = 1.0, 5.0


class SimulationError(FluvialError):
    """A simulation has invalid options, or neither a rate nor an end, or cannot make valid events."""


@dataclass(frozen=True, slots=True)
class SimulationRequest:
    """The options of a simulation.

    ``events`` (with duplicates) and ``duration_seconds`` (of event time) limit it; ``rate`` is in events per second.

    With ``start_ms`` (epoch ms), the events depend only on it and on seed, keys, disorder and duplicates, not on the
    rate. Without it, a simulation with a rate starts now and its event times follow the clock; one without a rate ends
    now.
    """

    kind: SimulationKind
    seed: int = 1
    keys: int = 1_000
    rate: float | None = None
    events: int | None = None
    duration_seconds: float | None = None
    start_ms: int | None = None
    disorder_seconds: float = 0.0
    duplicates: float = 0.0


@dataclass(frozen=True, slots=True)
class Arrivals:
    """Events in order of arrival; ``second`` is the arrival time in seconds since the start."""

    columns: Mapping[str, Column]
    second: F64

    def __len__(self) -> int:
        return len(self.second)


@dataclass(frozen=True, slots=True)
class SimulationBounds:
    """The end of a simulation: a number of events, or seconds of simulated time. None means no limit."""

    events: int | None = None
    seconds: float | None = None

    def limit(self, arriving: Iterator[Arrivals]) -> Iterator[Arrivals]:
        """Yield the arrivals within the bounds. A shorter run is the start of a longer one."""
        left = self.events
        for a in arriving:
            n = len(a)
            if self.seconds is not None:
                n = int(np.searchsorted(a.second, self.seconds, side="left"))
            if left is not None:
                n = min(n, left)
                left -= n
            if n == len(a):
                yield a
            elif n:
                yield first_rows(a, 0, n)
            if n < len(a) or left == 0:
                return


class EventStream(Protocol):
    """The events of a simulation, in order of event time."""

    @property
    def per_second(self) -> float:
        """Events per second of event time."""
        ...

    def block(self, number: int) -> Mapping[str, Column]:
        """Return `BLOCK_EVENTS` events, starting with event ``number`` · `BLOCK_EVENTS`."""
        ...


@dataclass(frozen=True, slots=True)
class SimulationPlan:
    """A simulation to run. ``speed`` is seconds of event time per second of the clock; None means full speed."""

    request: SimulationRequest
    stream: EventStream
    speed: float | None
    bounds: SimulationBounds

    def arrivals(self) -> Iterator[Arrivals]:
        """Yield the events in the order in which they are sent."""
        r = self.request
        return self.bounds.limit(arrivals(self.stream, r.seed, r.disorder_seconds, r.duplicates))


# Takes the seed, the number of keys, the first event time in epoch ms, and the events per second unless the stream chooses them.
StreamFactory = Callable[[int, int, int, float | None], EventStream]


def plan_simulation(request: SimulationRequest, now_ms: int, make: StreamFactory | None = None) -> SimulationPlan:
    """Determine the start time, the rate of events, and the speed.

    ``make`` creates the stream of events. It is only needed for tables, because the streams of sensors and posts are built in.

    Raises:
        SimulationError: there is neither a rate nor an end, or a number is out of range.
    """
    if request.keys < 1 or not 0.0 <= request.duplicates <= 1.0 or request.disorder_seconds < 0.0:
        raise SimulationError(
            "keys must be positive, disorder must not be negative, and duplicates must be between 0 and 1",
            hint="e.g. --keys 100 --duplicates 0.01",
        )
    if request.rate is not None and request.rate <= 0:
        raise SimulationError(f"the rate must be positive, not {request.rate}", hint="omit --rate for full speed")
    if request.rate is None and request.events is None and request.duration_seconds is None:
        raise SimulationError("a simulation at full speed needs an end", hint="set --events, --duration or --rate")
    make = make or _STREAMS[request.kind]
    sent_per_event = 1.0 + request.duplicates
    live = request.start_ms is None
    if live and request.rate is not None:
        stream: EventStream = make(request.seed, request.keys, now_ms, request.rate / sent_per_event)
        return SimulationPlan(request, stream, 1.0, SimulationBounds(request.events, request.duration_seconds))
    density = make(request.seed, request.keys, 0, None).per_second * sent_per_event
    start = request.start_ms
    if start is None:
        spans = [s for s in (request.duration_seconds, (request.events or 0) / density or None) if s is not None]
        start = now_ms - round(1000 * min(spans))
    speed = None if request.rate is None else request.rate / density
    stream = make(request.seed, request.keys, start, None)
    return SimulationPlan(request, stream, speed, SimulationBounds(request.events, request.duration_seconds))


@dataclass(frozen=True, slots=True)
class SimulationProgress:
    """Events passed to the publisher, the number of acknowledged ones, and the elapsed seconds."""

    events: int
    acknowledged: int
    seconds: float


class RecordBatch(NamedTuple):
    """Encoded events for one topic, and the headers that each of them gets."""

    topic: str
    keys: Spans
    values: Spans
    headers: Sequence[tuple[str, bytes | None]] = ()


# Turns the columns of some arrivals into their records.
EncodeEvents = Callable[[Mapping[str, Column]], Iterable[RecordBatch]]


def encode_columns(topic: str, key: str, encoder: Encoder, columns: Mapping[str, Column]) -> list[RecordBatch]:
    """Return the records of events that have the fields of their schema. ``key`` is the field of the record key."""
    keys = columns[key]
    assert isinstance(keys, Spans)
    return [RecordBatch(topic, keys, encoder.encode(columns))]


class ArrivalPublisher:
    """Publishes arrivals. Everything sent is acknowledged when `run` returns."""

    def __init__(self, publisher: Publisher, encode: EncodeEvents, clock: Callable[[], float]) -> None:
        """``clock`` returns seconds since any fixed time."""
        self._publisher = publisher
        self._encode = encode
        self._clock = clock
        self._deliveries: list[Delivery] = []
        self._acknowledged = 0
        self._events = 0

    async def run(
        self,
        arriving: Iterator[Arrivals],
        *,
        speed: float | None,
        stop: asyncio.Event,
        report: Callable[[SimulationProgress], None],
    ) -> SimulationProgress:
        """Send all arrivals, or until ``stop`` is set.

        ``speed`` is simulated seconds per second of the clock. None means as fast as possible.

        Raises:
            PublishError: an event was not acknowledged.
        """
        started = self._clock()
        while not stop.is_set():
            chunk = await asyncio.to_thread(next, arriving, None)
            if chunk is None:
                break
            for a, b in _slices(chunk.second, speed):
                if speed is not None:
                    await _until(started + chunk.second[b - 1] / speed, self._clock, stop)
                if stop.is_set():
                    break
                await self._send(chunk if b - a == len(chunk) else first_rows(chunk, a, b))
                report(self._progress(started))
        await self._publisher.flush()
        return self._progress(started)

    async def _send(self, due: Arrivals) -> None:
        for batch in await asyncio.to_thread(lambda: list(self._encode(due.columns))):
            self._publisher.shared_headers = list(batch.headers)
            self._deliveries.append(await self._publisher.publish(batch.topic, batch.keys, batch.values))
            self._events += len(batch.keys)

    def _progress(self, started: float) -> SimulationProgress:
        done = [d for d in self._deliveries if d.future.done()]
        self._acknowledged += sum(d.records - d.failed for d in done)
        self._deliveries = [d for d in self._deliveries if not d.future.done()]
        return SimulationProgress(self._events, self._acknowledged, self._clock() - started)


def first_rows(a: Arrivals, start: int, stop: int) -> Arrivals:
    """Return the arrivals from row ``start`` up to ``stop``."""
    rows = np.arange(start, stop)
    return Arrivals(take_columns(a.columns, rows), a.second[start:stop])


def _slices(second: F64, speed: float | None) -> list[tuple[int, int]]:
    """Return the start and stop of each range of rows that is due within the same `SLICE_SECONDS`."""
    if speed is None or not len(second):
        return [(0, len(second))] if len(second) else []
    slot = np.floor(second / speed / SLICE_SECONDS)
    edges = np.flatnonzero(np.concatenate([[True], slot[1:] != slot[:-1], [True]])).tolist()
    return list(zip(edges, islice(edges, 1, None), strict=False))


async def _until(when: float, clock: Callable[[], float], stop: asyncio.Event) -> None:
    wait = when - clock()
    if wait > 0:
        try:
            await asyncio.wait_for(stop.wait(), wait)
        except TimeoutError:
            return


def arrivals(stream: EventStream, seed: int, disorder_seconds: float, duplicates: float) -> Iterator[Arrivals]:
    """Yield the events of a stream in order of arrival, without end.

    Each event is delayed by up to ``disorder_seconds``; most delays are much shorter (the cube of a uniform draw). A
    fraction ``duplicates`` of the events arrives a second time, some seconds later. The result does not depend on the
    size of the chunks.
    """
    chunk = _blocks_per_chunk(stream, disorder_seconds if not duplicates else disorder_seconds + REPEAT_TO)
    waiting: Arrivals | None = None
    first = 0
    while True:
        parts = [] if waiting is None else [waiting]
        for number in range(first, first + chunk):
            parts += _arriving(stream, seed, number, disorder_seconds, duplicates)
        first += chunk
        arriving = _concat_arrivals(parts)
        # Events of later blocks arrive after this time.
        known = first * BLOCK_EVENTS / stream.per_second
        order = np.argsort(arriving.second, kind="stable")
        behind = int(np.searchsorted(arriving.second[order], known, side="left"))
        for a in range(0, behind, BLOCK_EVENTS):
            yield _select(arriving, order[a : min(a + BLOCK_EVENTS, behind)])
        # Waiting rows stay in the order of generation, so that ties are broken as if all rows were sorted at once.
        waiting = _compact(_select(arriving, np.sort(order[behind:]))) if behind < len(order) else None


def _blocks_per_chunk(stream: EventStream, delay_seconds: float) -> int:
    return max(1, int(np.ceil(delay_seconds * stream.per_second / BLOCK_EVENTS)))


def _arriving(
    stream: EventStream, seed: int, number: int, disorder_seconds: float, duplicates: float
) -> Sequence[Arrivals]:
    """Return the events of one block with their arrival times, and then the duplicates among them."""
    second = (number * BLOCK_EVENTS + np.arange(BLOCK_EVENTS)) / stream.per_second
    columns = stream.block(number)
    if not disorder_seconds and not duplicates:
        return [Arrivals(columns, second)]
    draws = random_generator(seed, ARRIVAL_BLOCKS, number).random((3, BLOCK_EVENTS))
    second = second + disorder_seconds * draws[0] ** 3
    once = Arrivals(columns, second)
    again = np.flatnonzero(draws[1] < duplicates)
    if not len(again):
        return [once]
    later = second[again] + REPEAT_FROM + (REPEAT_TO - REPEAT_FROM) * draws[2][again]
    return [once, Arrivals(take_columns(columns, again), later)]


def _select(arriving: Arrivals, rows: I64) -> Arrivals:
    return Arrivals(take_columns(arriving.columns, rows), arriving.second[rows])


def _concat_arrivals(parts: Sequence[Arrivals]) -> Arrivals:
    if len(parts) == 1:
        return parts[0]
    names = parts[0].columns
    columns = {name: concat_columns([p.columns[name] for p in parts]) for name in names}
    return Arrivals(columns, np.concatenate([p.second for p in parts]))


def _compact(waiting: Arrivals) -> Arrivals:
    """Copy the strings of waiting rows, to free the buffers of sent rows. Tables of names are small and are kept."""
    return Arrivals({name: _compacted(c) for name, c in waiting.columns.items()}, waiting.second)


def _compacted(column: Column) -> Column:
    if isinstance(column, StringLists):
        return StringLists(column.offsets, _copy_spans(column.items))
    return _copy_spans(column) if isinstance(column, Spans) else column


def _copy_spans(spans: Spans) -> Spans:
    width = np.maximum(spans.length, 0)
    if len(spans.buffer) <= 4 * int(width.sum()) + (1 << 20):
        return spans
    end = np.cumsum(width)
    index = np.repeat(spans.start - (end - width), width) + np.arange(int(end[-1]))
    return Spans(spans.buffer[index], end - width, spans.length)
