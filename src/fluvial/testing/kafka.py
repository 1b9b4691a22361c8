"""Simulated Kafka: logs, a publisher and consumer groups, with latency, lost requests, offset gaps and compaction.

`Simulation` runs workers and sinks on it. All random values come from the run's generator, so that runs are repeatable. Requests
in transit belong to no process: they can arrive after their sender was killed.
"""

import asyncio
import random
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np
from faust.types import TP

from fluvial.base.formats.columnar.records import I64, Spans
from fluvial.base.transport.fencing import require_lease
from fluvial.base.transport.messages import PlainRecord
from fluvial.base.transport.outgoing import HeaderColumns, Headers, from_columns
from fluvial.base.transport.partitioner import NO_KEY, partition_for
from fluvial.base.transport.publisher import Delivery, ProducerRecord
from fluvial.stream_apps.checkpoints.store import StoredRecord
from fluvial.testing.loop import NO_PROCESS, Process, VirtualLoop

HEARTBEAT_SECONDS = 3.0
SESSION_SECONDS = 12.0
REBALANCE_SECONDS = 20.0


@dataclass(slots=True)
class PartitionLog:
    """The log of a partition; ``end`` is its end offset, and retention has deleted the offsets before ``start``."""

    records: list[PlainRecord] = field(default_factory=list)
    end: int = 0
    start: int = 0

    def read_from(self, offset: int) -> list[PlainRecord]:
        """Return the present records at and after an offset."""
        return self.records[bisect_left(self.records, offset, key=lambda record: record.offset) :]


@dataclass(frozen=True, slots=True)
class NetworkConditions:
    """The one-way latency in seconds, as a range, and the probabilities of faults for each request.

    Attributes:
        offset_gap: some offsets are skipped before the records.
        delivery_lost: the records never arrive.
        delivery_unanswered: the records are stored, but the sender gets a timeout.
    """

    latency: tuple[float, float] = (0.002, 0.04)
    offset_gap: float = 0.0
    delivery_lost: float = 0.0
    delivery_unanswered: float = 0.0


class SimulatedKafka:
    """Brokers with one log for each partition."""

    def __init__(self, loop: VirtualLoop, rng: random.Random, conditions: NetworkConditions, start_ms: int) -> None:
        self.loop = loop
        self.start_ms = start_ms
        self.rng = rng
        self.conditions = conditions
        self.topics: dict[str, list[PartitionLog]] = {}
        self.stalled_until = 0.0
        self._last_arrival: dict[tuple[str, str, int], float] = {}
        self._broken_links: set[tuple[str, str, int]] = set()
        self._listeners: dict[str, list[tuple[Process, Callable[[], None]]]] = defaultdict(list)

    def create(self, topic: str, partitions: int) -> None:
        self.topics[topic] = [PartitionLog() for _ in range(partitions)]

    @property
    def now_ms(self) -> int:
        """Return the brokers' time in epoch ms."""
        return self.start_ms + int(self.loop.time() * 1000)

    def latency(self) -> float:
        """Draw a one-way latency in seconds."""
        return self.rng.uniform(*self.conditions.latency)

    def listen(self, topic: str, process: Process, on_append: Callable[[], None]) -> None:
        """Call ``on_append`` in the process whenever the topic has new records."""
        self._listeners[topic].append((process, on_append))

    def append(self, topic: str, partition: int, records: Sequence[PlainRecord]) -> None:
        """Store records immediately and assign their offsets."""
        log = self.topics[topic][partition]
        if self.rng.random() < self.conditions.offset_gap:
            log.end += self.rng.randint(1, 3)  # as after a control batch or an aborted transaction
        for r in records:
            at = r.timestamp or self.now_ms
            log.records.append(PlainRecord(log.end, at, r.key, r.value, r.headers))
            log.end += 1
        self._listeners[topic] = [(p, f) for p, f in self._listeners[topic] if p.alive]
        for process, on_append in self._listeners[topic]:
            self.loop.call_later(self.latency(), on_append, context=process.context)

    def produce(
        self,
        process: Process,
        topic: str,
        partition: int,
        records: Sequence[PlainRecord],
        done: Callable[[str | None], None],
        gaps: set[tuple[str, int]] | None = None,
    ) -> None:
        """Send records to a partition, in order. In the process, call ``done`` with an error message or None.

        If the process is killed, a random number of its requests in transit still arrive, in order. ``gaps`` are the
        partitions for which a gapless publisher has lost a request: none of its later ones arrives there.
        """
        link = (process.name, topic, partition)
        at = max(self.loop.time() + self.latency(), self.stalled_until, self._last_arrival.get(link, 0.0)) + 1e-6
        self._last_arrival[link] = at
        outcome = self.rng.random()

        def arrive() -> None:
            if not process.alive and (link in self._broken_links or self.rng.random() < 0.5):
                self._broken_links.add(link)
                return
            if outcome < self.conditions.delivery_lost or (gaps and (topic, partition) in gaps):
                if gaps is not None:
                    gaps.add((topic, partition))
                respond("timed out", self.rng.uniform(4.0, 12.0))
                return
            self.append(topic, partition, records)
            unanswered = outcome < self.conditions.delivery_lost + self.conditions.delivery_unanswered
            respond("timed out, possibly persisted" if unanswered else None)

        def respond(error: str | None, waited: float = 0.0) -> None:
            self.loop.call_later(waited + self.latency(), done, error, context=process.context)

        self.loop.call_at(at, arrive, context=NO_PROCESS)

    def partition_of(self, topic: str, key: bytes | None) -> int:
        """Return the partition of a record: the one that a Java client chooses, or a random one without a key."""
        count = len(self.topics[topic])
        partition = NO_KEY if key is None else int(partition_for(one_span(key), count)[0])
        return self.rng.randrange(count) if partition == NO_KEY else partition

    def fetch(self, topic: str, partition: int, offset: int, limit: int) -> tuple[list[PlainRecord], int]:
        """Return up to ``limit`` records from an offset, and the next offset to fetch."""
        log = self.topics[topic][partition]
        records = log.read_from(offset)
        return records[:limit], (records[limit - 1].offset + 1 if len(records) > limit else log.end)

    def read(self, topic: str, spans: Mapping[int, tuple[int, int | None]]) -> Iterator[StoredRecord]:
        """Yield the records of partitions, each from a first through a last offset (None: the end)."""
        for partition, (first, last) in spans.items():
            for r in self.topics[topic][partition].read_from(first):
                if last is None or r.offset <= last:
                    yield StoredRecord(partition, r.offset, r.key or b"", r.value)

    def bounds(self, topic: str, partition: int) -> tuple[int, int]:
        """Return a partition's first offset and end offset."""
        log = self.topics[topic][partition]
        return log.start, log.end

    def compact(self, topic: str) -> None:
        """Keep only the last record of every key."""
        for log in self.topics[topic]:
            last = {r.key: r.offset for r in log.records}
            log.records = [r for r in log.records if last[r.key] == r.offset]


class SimulatedPublisher:
    """Replaces `fluvial.base.transport.publisher.Publisher`, and returns real `Delivery` objects.

    If it is ``gapless``, no record reaches a partition after an earlier one for that partition was lost.
    """

    def __init__(self, kafka: SimulatedKafka, process: Process, *, gapless: bool = False) -> None:
        self.shared_headers: Headers = []
        self._kafka = kafka
        self._gaps = set[tuple[str, int]]() if gapless else None
        self._process = process
        self._unflushed: list[Delivery] = []

    async def __aenter__(self) -> "SimulatedPublisher":
        return self

    async def __aexit__(self, *_: object) -> None:
        return None

    def hurry(self) -> None:
        """Do nothing, because no record waits for others."""

    async def flush_or_abandon(self, within_seconds: float) -> None:
        return None

    async def publish(
        self,
        topic: str,
        keys: Spans | None,
        values: Spans,
        *,
        partition: int | None = None,
        timestamps: I64 | None = None,
        headers: HeaderColumns | None = None,
    ) -> Delivery:
        own_headers = from_columns(keys, values, partition, timestamps, headers).headers
        records = [
            ProducerRecord(
                None if keys is None else keys.bytes_at(i),
                values.bytes_at(i),
                (*self.shared_headers, *(own_headers[i] if own_headers else ())),
                partition=partition,
                timestamp=None if timestamps is None else int(timestamps[i]),
            )
            for i in range(len(values))
        ]
        return await self.publish_records(topic, records)

    async def publish_records(self, topic: str, records: Sequence[ProducerRecord]) -> Delivery:
        require_lease()
        delivery = Delivery(topic, len(records), self._process.loop)
        self._unflushed.append(delivery)
        by_partition: dict[int, list[PlainRecord]] = {}
        for r in records:
            partition = self._kafka.partition_of(topic, r.key) if r.partition is None else r.partition
            stored = PlainRecord(-1, r.timestamp or 0, r.key, r.value, r.headers)
            by_partition.setdefault(partition, []).append(stored)
        for partition, batch in by_partition.items():

            def done(error: str | None, n: int = len(batch)) -> None:
                delivery.settle(n, n if error else 0, error)

            self._kafka.produce(self._process, topic, partition, batch, done, self._gaps)
        return delivery

    def forget_topics(self) -> None:
        return None

    async def flush(self) -> None:
        deliveries, self._unflushed = self._unflushed, []
        for delivery in deliveries:
            if not delivery.awaited:
                await delivery


class NotAMemberError(Exception):
    """The process is not a member of the current generation."""


class FencedError(NotAMemberError):
    """Another process has taken over the static member's instance id. This one must end."""


@dataclass(slots=True)
class _Member:
    name: str
    instance_id: str | None
    topics: tuple[str, ...]
    last_heartbeat: float
    pending_join: "asyncio.Future[tuple[int, tuple[TP, ...]]] | None" = None
    assigned: tuple[TP, ...] = ()
    generation: int = 0


@dataclass(slots=True)
class Group:
    """A consumer group with the eager protocol: in a rebalance, every member revokes all partitions and rejoins."""

    loop: VirtualLoop
    rng: random.Random
    partitions: dict[str, int]
    members: dict[str, _Member] = field(default_factory=dict)
    committed: dict[TP, int] = field(default_factory=dict)
    #: The encoded notes that were committed with the offsets, such as why a partition is paused.
    notes: dict[TP, str] = field(default_factory=dict)
    generation: int = 0
    rebalancing_since: float | None = None
    fenced: set[str] = field(default_factory=set)

    def start(self) -> None:
        """Check the members every second from now on."""
        self.loop.call_later(1.0, self._check_members, context=NO_PROCESS)

    def join(
        self, name: str, instance_id: str | None, topics: tuple[str, ...]
    ) -> "asyncio.Future[tuple[int, tuple[TP, ...]]]":
        """Return a future of the generation and assignment.

        A static member that rejoins before its session times out keeps its partitions without a rebalance.
        """
        if name in self.fenced:
            raise FencedError(name)
        future: asyncio.Future[tuple[int, tuple[TP, ...]]] = self.loop.create_future()
        previous = next(
            (m for m in self.members.values() if instance_id is not None and m.instance_id == instance_id), None
        )
        if previous is not None and previous.name != name:
            del self.members[previous.name]
            self.fenced.add(previous.name)
            if previous.pending_join is not None and not previous.pending_join.done():
                previous.pending_join.set_exception(FencedError(previous.name))
            member = _Member(name, instance_id, topics, self.loop.time(), None, previous.assigned, previous.generation)
            self.members[name] = member
            if set(topics) != set(previous.topics):
                self._start_rebalance()
            if self.rebalancing_since is None:
                future.set_result((member.generation, member.assigned))
                return future
            member.pending_join = future
        else:
            member = self.members.setdefault(name, _Member(name, instance_id, topics, 0.0))
            member.topics = topics
            member.pending_join, member.last_heartbeat = future, self.loop.time()
            self._start_rebalance()
        self._complete_if_all_joined()
        return future

    def heartbeat(self, name: str, generation: int) -> bool:
        """Record a heartbeat and return whether the member must rejoin.

        Raises:
            NotAMemberError: the member was removed.
        """
        member = self._current_member(name, generation)
        member.last_heartbeat = self.loop.time()
        return self.rebalancing_since is not None

    def commit(self, name: str, generation: int, offsets: dict[TP, int], notes: dict[TP, str]) -> None:
        """Store committed offsets and their notes.

        Raises:
            NotAMemberError: the process is no longer a member of this generation.
        """
        self._current_member(name, generation)
        self.committed |= offsets
        self.notes |= notes

    def leave(self, name: str) -> None:
        """Remove a member and start a rebalance."""
        if self.members.pop(name, None) is not None:
            self._start_rebalance()
            self._complete_if_all_joined()

    def _current_member(self, name: str, generation: int) -> _Member:
        if name in self.fenced:
            raise FencedError(name)
        member = self.members.get(name)
        if member is None or member.generation != generation:
            raise NotAMemberError(f"{name} in generation {generation}")
        return member

    def _start_rebalance(self) -> None:
        if self.rebalancing_since is None:
            self.rebalancing_since = self.loop.time()

    def _complete_if_all_joined(self) -> None:
        if self.rebalancing_since is not None and all(m.pending_join for m in self.members.values()):
            self._complete_rebalance()

    def _check_members(self) -> None:
        self.loop.call_later(1.0, self._check_members, context=NO_PROCESS)
        now = self.loop.time()
        for m in [
            m for m in self.members.values() if m.pending_join is None and now - m.last_heartbeat > SESSION_SECONDS
        ]:
            del self.members[m.name]
            self._start_rebalance()
        if self.rebalancing_since is not None and now - self.rebalancing_since > REBALANCE_SECONDS:
            for m in [m for m in self.members.values() if m.pending_join is None]:
                del self.members[m.name]
            self._complete_rebalance()
        else:
            self._complete_if_all_joined()

    def _complete_rebalance(self) -> None:
        self.rebalancing_since = None
        self.generation += 1
        names = sorted(self.members)
        self.rng.shuffle(names)
        assignments: dict[str, list[TP]] = {name: [] for name in names}
        for topic in sorted({t for m in self.members.values() for t in m.topics}):
            subscribers = [n for n in names if topic in self.members[n].topics]
            for p in range(self.partitions[topic]):
                assignments[subscribers[p % len(subscribers)]].append(TP(topic, p))
        for name, tps in assignments.items():
            m = self.members[name]
            m.generation, m.assigned, m.last_heartbeat = self.generation, tuple(sorted(tps)), self.loop.time()
            pending_join, m.pending_join = m.pending_join, None
            if pending_join is not None and not pending_join.done():
                pending_join.set_result((m.generation, m.assigned))


def one_span(data: bytes) -> Spans:
    """Return a column with one value."""
    return Spans(np.frombuffer(data or b"\0", np.uint8), np.zeros(1, np.int64), np.array([len(data)], np.int64))
