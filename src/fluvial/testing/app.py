"""Replaces the Faust app of a worker or sink in simulations.

`SimulatedApp` does on a `SimulatedKafka` what Faust and aiokafka do in production: it joins a consumer group, fetches batches,
and commits offsets. An "agent" is the service's coroutine that consumes the batches of a topic. A partition's `FinishedPrefix`
tracks up to which offset all batches are acknowledged, which is what may be committed. A generation here is that of the consumer
group, and grows with each rebalance.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from typing import Any

from faust.types import TP

from fluvial.base.diagnostics.housekeeping import LastingFailure
from fluvial.base.transport.app import EARLY_COMMIT_SECONDS, BatchTopic, Positions, Revoked
from fluvial.base.transport.commit_notes import encode_notes, read_notes
from fluvial.base.transport.consumer import collect_notes
from fluvial.base.transport.fetch import FetchedBatch, FinishedPrefix
from fluvial.base.transport.gaps import Gap, GapPolicy, start_offsets
from fluvial.base.transport.groups import MAX_METADATA_BYTES
from fluvial.base.transport.messages import columns_of
from fluvial.base.transport.pauses import Pauses
from fluvial.base.transport.timeouts import running_timeout
from fluvial.base.transport.triggers import Trigger
from fluvial.settings import KafkaSettings
from fluvial.testing.kafka import HEARTBEAT_SECONDS, FencedError, Group, NotAMemberError, SimulatedKafka
from fluvial.testing.loop import Process

COMMIT_SECONDS = 2.8
DRAIN_SECONDS = 30.0


class DrainError(Exception):
    """Revoking partitions exceeded the time limit."""


@dataclass(eq=False, slots=True)
class PendingBatch:
    """An unacknowledged batch, and the `FinishedPrefix` that tracks it."""

    tp: TP
    batch: FetchedBatch
    prefix: FinishedPrefix
    generation: int


class AgentStream:
    """The batches for an agent. Requesting the next batch acknowledges the last, unless the agent has called its ``hold``."""

    def __init__(self, app: "SimulatedApp") -> None:
        self._app = app
        self._last: tuple[PendingBatch, FetchedBatch] | None = None
        self.waiting: list[PendingBatch] = []
        self.filled = asyncio.Event()

    def __aiter__(self) -> "AgentStream":
        return self

    async def __anext__(self) -> FetchedBatch:
        app = self._app
        if self._last is not None:
            pending, batch = self._last
            self._last = None
            app.in_progress.discard(pending)
            if not batch.held:
                app.finish(pending)
        while True:
            await asyncio.sleep(0)
            if not self.waiting:
                self.filled.clear()
                await self.filled.wait()
                continue
            pending = self.waiting.pop(0)
            app.wake()
            if not app.flowing or pending.generation != app.generation or pending not in pending.prefix:
                continue
            handle = pending.batch.handle()
            handle.bind(partial(app.finish, pending))
            app.in_progress.add(pending)
            self._last = (pending, handle)
            return handle


@dataclass(slots=True)
class FetchConditions:
    """How long a fetch waits in seconds, and how many records it returns at most."""

    wait: tuple[float, float] = (1.0, 3.0)
    max_records: int = 60


class SimulatedApp:
    """Replaces `BatchApp`, with its consumer and flow control.

    ``groups`` returns a consumer group by its name. The parameters from ``group`` on are those of `batch_app`.

    Attributes:
        flowing: whether batches are fetched and delivered; not during a rebalance.
        frozen: whether the app has failed, so that it commits nothing more.
        revision: the revision of the deployment.
    """

    # A simulated restore takes no time, so no stop interrupts it.
    should_stop = False

    describe_commit: Callable[[TP, int], str] | None = None
    find_horizon: Callable[[TP], int] | None = None

    def __init__(
        self,
        process: Process,
        kafka: SimulatedKafka,
        groups: Callable[[str], Group],
        fetching: FetchConditions,
        group: str,
        settings: KafkaSettings,
        *,
        topics: Sequence[BatchTopic],
        positions: Positions | None = None,
        on_revoked: Revoked | None = None,
        instance_id: str | None = None,
        buffered_batches: int = 8,
        gaps: GapPolicy | None = None,
        **_ignored: Any,
    ) -> None:
        self._settings = settings
        self._gaps = gaps or GapPolicy()
        self._process = process
        self._kafka = kafka
        self._group = groups(group)
        self._fetching = fetching
        self._topics = tuple(t.name for t in topics)
        self._positions = positions
        self._on_revoked = on_revoked
        self._instance_id = instance_id
        self._buffered = buffered_batches
        self._agents: list[tuple[str, Callable[[Any], Awaitable[None]]]] = []
        self._timers: list[tuple[float, Callable[[], Awaitable[None]]]] = []
        self.early_commit = Trigger(self.commit, EARLY_COMMIT_SECONDS)
        self._tasks: list[Callable[[], Awaitable[None]]] = [self.early_commit.serve]
        self._streams: dict[str, AgentStream] = {}
        self._exits = contextlib.AsyncExitStack()
        self._wake = asyncio.Event()
        #: When this is set, `run` drains and returns.
        self.stopping = asyncio.Event()
        self._member_id = self._process.name
        self.conf = SimpleNamespace(id=group)
        self.flow_control = self.consumer = self
        self.failure: BaseException | None = None
        self.advancing_topics: set[str] = set()
        self.wide_partitions: set[tuple[str, int]] = set()
        self.topic_ids: Mapping[str, str] = {}
        self.drain_seconds = DRAIN_SECONDS
        self.frozen = False
        self.flowing = False
        self.rebalancing = False
        self.generation = 0
        self._must_rejoin = False
        self.revision = 0
        self._running_tasks: list[asyncio.Task[None]] = []
        self.assigned: tuple[TP, ...] = ()
        self.paused: set[TP] = set()
        self._stopped: set[TP] = set()
        self.pauses: Pauses | None = None
        self.list_failures: Callable[[], list[LastingFailure]] = list
        self.prefixes: dict[TP, FinishedPrefix] = {}
        self.in_progress: set[PendingBatch] = set()

    # --- interface for the product

    def is_active(self) -> bool:
        return self.flowing

    @property
    def flow_active(self) -> bool:
        return self.flowing

    def assignment(self) -> set[TP]:
        return set(self.assigned)

    def pause_partitions(self, tps: Any) -> None:
        self.paused |= set(tps)

    def resume_partitions(self, tps: Any) -> None:
        self.paused -= set(tps)
        self.wake()

    def stop_partition(self, tp: TP) -> None:
        self._stopped.add(tp)

    def rewind_partition(self, tp: TP) -> None:
        self._stopped.discard(tp)
        self.prefixes[tp].rewind()
        self.wake()

    def batch_topic(self, name: str) -> str:
        return name

    def agent(self, topic: str, name: str) -> Callable[[Any], None]:
        return lambda function: self._agents.append((topic, function))

    def timer(self, seconds: float, name: str) -> Callable[[Any], None]:
        return lambda function: self._timers.append((seconds, function))

    def task(self, function: Callable[[], Awaitable[None]]) -> None:
        self._tasks.append(function)

    async def commit(self) -> None:
        if self.flowing and not self.frozen:
            await self._commit()

    @contextlib.contextmanager
    def expected_wait(self, why: str) -> Iterator[None]:
        yield

    async def fail_stop(self, error: BaseException) -> None:
        """Stop the app because of an error, without a further commit. `run` raises the first such error."""
        self.frozen = True
        if self.failure is None:
            self.failure = error
            self.stopping.set()

    async def add_async_context(self, context: Any) -> Any:
        return await self._exits.enter_async_context(context)

    async def run(self) -> None:
        """Run until stopped. Raise the error that stopped the app, if any."""
        tasks = self._running_tasks
        tasks += [asyncio.create_task(self._agent(topic, f)) for topic, f in self._agents]
        tasks += [asyncio.create_task(self._timer(s, f)) for s, f in self._timers]
        tasks += [asyncio.create_task(self._task(function)) for function in self._tasks]
        tasks += [asyncio.create_task(self._task(self._fetch)), asyncio.create_task(self._commits())]
        for topic in self._topics:
            self._kafka.listen(topic, self._process, self.wake)
        try:
            while not self.stopping.is_set():
                await self._run_generation()
            if self.failure is None:
                await self._revoke()
                await asyncio.sleep(self._kafka.latency())
                self._group.leave(self._member_id)
        except Exception as error:
            await self.fail_stop(error)
            raise
        finally:
            for task in tasks:
                task.cancel()
        if self.failure is not None:
            raise self.failure
        await self._exits.aclose()

    # --- membership

    async def _run_generation(self) -> None:
        """Join the group, process one generation and revoke all partitions."""
        self.rebalancing = True
        await asyncio.sleep(self._kafka.latency())
        previous = self.generation
        self.generation, self.assigned = await self._group.join(self._member_id, self._instance_id, self._topics)
        await asyncio.sleep(self._kafka.latency())
        missed = previous > 0 and self.generation - previous not in (0, 1)
        self._process.loop.trace.note(
            f"{self._member_id} is assigned {_format_partitions(self.assigned)} in generation {self.generation}"
        )
        heartbeats = asyncio.create_task(self._heartbeats())
        try:
            if self._positions is not None and (missed or not self.assigned):
                await self._positions(OrderedPartitions())
            await self._start_reading()
            self.rebalancing = False
            stopping = asyncio.create_task(self.stopping.wait())
            await asyncio.wait([heartbeats, stopping], return_when=asyncio.FIRST_COMPLETED)
            stopping.cancel()
        finally:
            heartbeats.cancel()
        if not self.stopping.is_set():
            await self._revoke()

    async def _start_reading(self) -> None:
        positions: dict[TP, Any] = dict.fromkeys(self.assigned)
        if self._positions is None:
            positions |= {tp: at for tp, at in self._group.committed.items() if tp in positions}
        elif self.assigned:
            positions |= await self._positions(OrderedPartitions(self.assigned))
        bounds = {tp: self._kafka.bounds(tp.topic, tp.partition) for tp in positions}
        for tp, at in (await start_offsets(positions, bounds, self._gaps, self._settings)).items():
            self.prefixes[tp] = FinishedPrefix(at)
        if self.pauses is not None:
            self.pauses.restore({tp: read_notes(self._group.notes.get(tp, "")).bad_range for tp in positions})
        self.paused.clear()
        self._stopped.clear()
        self.flowing = True
        self.wake()

    async def _heartbeats(self) -> None:
        """Send heartbeats. Return when the member must rejoin."""
        while True:
            await asyncio.sleep(HEARTBEAT_SECONDS)
            try:
                if self._group.heartbeat(self._member_id, self.generation) or self._must_rejoin:
                    return
            except FencedError as e:
                await self.fail_stop(e)
            except NotAMemberError:
                self._process.loop.trace.note(f"{self._member_id} is no longer a member")
                return

    async def _revoke(self) -> None:
        self.flowing = False
        if self.frozen:
            return
        self.rebalancing = True
        await self._stop_on_error(self._drain())
        if self.frozen:
            return
        await self._commit()
        self.prefixes.clear()
        for stream in self._streams.values():
            stream.waiting.clear()

    async def _drain(self) -> None:
        """Wait until the agents have finished their batches, then let the service hand over the partitions."""
        try:
            async with running_timeout(DRAIN_SECONDS):
                while any(p.prefix is self.prefixes.get(p.tp) for p in self.in_progress):
                    self._wake.clear()
                    await self._wake.wait()
                if self._on_revoked is not None and self.prefixes:
                    await self._on_revoked(OrderedPartitions(sorted(self.prefixes)))
        except TimeoutError:
            raise DrainError(f"{self._member_id}: revoking partitions took too long") from None

    # --- reading and committing

    def finish(self, pending: PendingBatch) -> None:
        """Acknowledge a batch, unless its partition has been revoked since it was fetched."""
        if self.prefixes.get(pending.tp) is pending.prefix:
            pending.prefix.finish(pending)
        self.wake()

    def wake(self) -> None:
        self._wake.set()

    async def _fetch(self) -> None:
        rng = self._kafka.rng
        while True:
            self._wake.clear()
            await self._wake.wait()
            # The next fetch includes records that arrive meanwhile, as when a broker waits for more bytes.
            await asyncio.sleep(rng.uniform(*self._fetching.wait))
            if not self.flowing:
                continue
            for tp in self.assigned:
                prefix = self.prefixes.get(tp)
                if prefix is None or tp in self.paused | self._stopped or tp.topic not in self._streams:
                    continue
                self._fetch_one(tp, prefix, rng.randint(1, self._fetching.max_records))

    def _fetch_one(self, tp: TP, prefix: FinishedPrefix, limit: int) -> None:
        stream = self._streams[tp.topic]
        if len(stream.waiting) >= self._buffered:
            return
        first = prefix.delivered
        log_start, log_end = self._kafka.bounds(tp.topic, tp.partition)
        if first < log_start:
            raise self._gaps.error([Gap(tp.topic, tp.partition, first, log_start, log_end)])
        records, end = self._kafka.fetch(tp.topic, tp.partition, first, limit)
        if end <= first:
            return
        batch = FetchedBatch(
            tp.topic,
            tp.partition,
            first,
            end,
            len(records),
            lambda: columns_of(tp.topic, tp.partition, records, end),
            log_end=log_end,
        )
        pending = PendingBatch(tp, batch, prefix, self.generation)
        prefix.deliver(pending, end)
        stream.waiting.append(pending)
        stream.filled.set()
        if end < log_end:
            self.wake()

    async def _commits(self) -> None:
        while True:
            await asyncio.sleep(COMMIT_SECONDS)
            await self.commit()

    async def _commit(self) -> None:
        store = self._prepare_commit()
        await asyncio.sleep(self._kafka.latency())
        with contextlib.suppress(NotAMemberError):
            store()

    def _prepare_commit(self) -> Callable[[], None]:
        """Return what the group does when a commit of the present offsets arrives."""
        offsets = {tp: prefix.committable for tp, prefix in self.prefixes.items()}
        notes = {tp: encode_notes(collect_notes(self, tp), MAX_METADATA_BYTES) for tp in offsets}
        return partial(self._group.commit, self._member_id, self.generation, offsets, notes)

    # --- agents and timers

    async def _agent(self, topic: str, function: Callable[[Any], Awaitable[None]]) -> None:
        stream = self._streams[topic] = AgentStream(self)
        await self._stop_on_error(function(stream))

    async def _timer(self, seconds: float, function: Callable[[], Awaitable[None]]) -> None:
        while self.failure is None:
            await asyncio.sleep(seconds)
            await self._stop_on_error(function())

    async def _task(self, function: Callable[[], Awaitable[None]]) -> None:
        await self._stop_on_error(function())

    async def _stop_on_error(self, step: Awaitable[None]) -> None:
        try:
            await step
        except Exception as e:  # noqa: BLE001 -- any error stops the app
            await self.fail_stop(e)


class OrderedPartitions(frozenset[TP]):
    """A frozen set with sorted iteration, because runs must not depend on string hashes."""

    def __iter__(self) -> Iterator[TP]:
        return iter(sorted(super().__iter__()))


def _format_partitions(tps: tuple[TP, ...]) -> str:
    return " ".join(f"{tp.topic}[{tp.partition}]" for tp in tps) or "nothing"
