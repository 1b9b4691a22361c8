"""Faust's transport ``kafka+batch://``: batch topics, explicit positions, exact acknowledgements, drains with a time limit.

Workers and sinks read Kafka through it. `Consumer` delivers fetched batches, and `AckOnResume` is the stream in which an agent
gets and acknowledges them. ``self.app`` is an app from `transport.app.batch_app`.

- A "batch topic" delivers all that one fetch returned for a partition as one message, a `FetchedBatch`.
- A "position" is the next offset to read. The app may choose it, for example from a checkpoint, instead of the committed offset.
- The "finished prefix" of a partition is the range of offsets before its first unacknowledged message. Only that is committed.
- An agent "holds" a batch to acknowledge it later than at its request for the next one.
- A "drain" precedes each rebalance and stop: agents finish their messages, the app hands over (stores) its state, and the offsets
  are committed.
- ``app.fail_stop`` ends the service without any further commit.

Group membership, heartbeats, the producer and per-event topics are the stock driver's. aiokafka runs in a
thread of its own (`fluvial.base.transport.thread`). tests/contract/test_faust_internals.py verifies the private methods and
attributes that are used or overridden here.
"""

import asyncio
import contextlib
import logging
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from functools import partial
from types import TracebackType
from typing import Any

import faust
from aiokafka.errors import IllegalStateError, KafkaError, KafkaTimeoutError, OffsetOutOfRangeError
from faust.transport.conductor import Conductor
from faust.transport.consumer import ensure_TP, ensure_TPset
from faust.transport.drivers import aiokafka as stock
from faust.types import TP, ConsumerMessage, EventT, Message
from faust.types.tuples import ack_lock
from mode.utils.futures import maybe_async, notify

from fluvial.base.diagnostics.running_code import format_thread_stacks
from fluvial.base.transport.commit_notes import CommitNotes, append_notes, encode_notes, read_notes
from fluvial.base.transport.fetch import FetchedBatch, FinishedPrefix
from fluvial.base.transport.gaps import (
    LOOKUP_SECONDS,
    Gap,
    StartPosition,
    missing_offsets_error,
    report_new_group,
    start_offsets,
)
from fluvial.base.transport.groups import MAX_METADATA_BYTES, add_revision
from fluvial.base.transport.lag import PartitionStatus, build_stall_error
from fluvial.base.transport.polling import growing_pauses
from fluvial.base.transport.thread import ConsumerThread, RebalanceListener
from fluvial.base.transport.timeouts import running_timeout
from fluvial.errors import FluvialError, TransportError

log = logging.getLogger(__name__)

# The time limit of the last commit in a drain. If positions come from checkpoints, only lag tools need the commit.
COMMIT_SECONDS = 10.0
FULL_BUFFER_SECONDS = 0.02
REJOIN_SECONDS = 0.2
_SKIPPED = object()


class Consumer(stock.Consumer):  # type: ignore[misc]
    """The consumer of a worker or sink. It runs in the app's event loop.

    In a rebalance, Faust calls `on_partitions_revoked`, which drains, then `on_partitions_assigned`, and then `perform_seek`,
    which sets the positions. Between rebalances, `getmany` delivers batches, `ack` extends the finished prefixes, and
    `force_commit` commits them. Faust's base class has ``_thread``, the `ConsumerThread`, and the last read and committed offset
    of each partition. Setting ``_committed_offset`` to None forces the next commit.
    """

    RebalanceListener = RebalanceListener

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        #: The finished prefix of every partition that got a position since the last rebalance.
        self.prefixes: dict[TP, FinishedPrefix] = {}
        #: Messages that agents are processing right now.
        self.in_progress: set[Message | None] = set()
        #: True when nothing may be committed any more.
        self.frozen = False
        #: The metadata of each partition's running or last commit.
        self.commit_metadata: dict[TP, str] = {}
        #: The size limit of that metadata. It is lowered when Kafka refuses a commit as too large.
        self.max_metadata_bytes = MAX_METADATA_BYTES
        #: Whether its last assignment was empty.
        self.is_standby = False
        self._handed_over = True
        self._drained = False
        self._draining = asyncio.Lock()
        self._buffer_dropped = asyncio.Event()
        #: The group generation that this member was last in, and whether it is joining the next one.
        self._generation: int | None = None
        self._joining = False
        self._switch_topics: Callable[[], None] | None = None
        super().__init__(*args, **kwargs)

    def _new_consumer_thread(self) -> ConsumerThread:
        return ConsumerThread(self, loop=self.loop, beacon=self.beacon)

    @property
    def has_joined(self) -> bool:
        """Whether this member has received its first assignment."""
        return self._generation is not None

    async def rejoin(self, switch_topics: Callable[[], None]) -> None:
        """Start a rebalance, and return when ``switch_topics`` has been called after its drain.

        A new subscription would start one too, but aiokafka would drop the partitions before their hand-over.
        """
        self._switch_topics = switch_topics
        pauses = growing_pauses(REJOIN_SECONDS)
        while self._switch_topics is not None:
            if not self._joining:
                self._thread.request_rejoin()
            await asyncio.sleep(next(pauses))

    # --- positions

    async def on_partitions_assigned(self, assigned: set[TP], generation_id: int = 0) -> None:
        """First discard the app's state if the group continued without this member: others may have processed more."""
        missed = self._generation is not None and generation_id - self._generation not in (0, 1)
        self._generation, self._joining = generation_id, False
        if not assigned and not self.is_standby and (missing_topics := self._thread.list_missing_topics()):
            log.warning(
                "this process has no work, because Kafka has lost topics such as %s. "
                "It stands by until they are back: run `fluvial plan`",
                missing_topics[0],
            )
        elif not assigned and not self.is_standby:
            log.warning(
                "this process has no work in the group %s, which has more members than partitions. "
                "It stands by until another ends. To give it work, %s",
                self.app.conf.id,
                self.app.standby_hint,
            )
        self.is_standby = not assigned
        if (missed or not assigned) and self.app.positions is not None and not self.app.should_stop:
            try:
                await self.app.positions(frozenset())
            except Exception as e:  # noqa: BLE001 — the app's own code
                await self.app.fail_stop(e)
        await super().on_partitions_assigned(assigned, generation_id)

    async def perform_seek(self) -> None:
        """Seek every assigned partition to its next offset. A timeout repeats that, and any other error stops the worker."""
        # Faust empties the agents' buffers after this call. It has not stopped the flow if this member had no partitions.
        self.stop_flow()
        limit = 0.95 * self.app.conf.broker_request_timeout
        self.app.assignments += 1
        generation = self._generation
        try:
            async with asyncio.timeout(limit):
                await self._verify_topics()
                positions = await self.seek_to_committed()
        except IllegalStateError:
            raise  # another rebalance has started, so Faust repeats the recovery
        except (TimeoutError, KafkaTimeoutError) as e:
            self.log.warning("Finding the positions of the partitions has timed out, trying again: %r", e)
            self.app.tables.recovery.signal_recovery_start.set()
            raise IllegalStateError("the positions are not known yet") from None
        except Exception as e:
            await self.app.fail_stop(e)
            raise
        if self._joining or self._generation != generation:
            raise IllegalStateError("the group rebalances again")  # the partitions may belong to another member by now
        for tp, offset in positions.items():
            self._read_offset[tp] = offset
            self._committed_offset[tp] = None  # the position itself must be committed, whatever is committed now
            self.prefixes[tp] = FinishedPrefix(offset)
        self._handed_over = self._drained = False
        if self.app.revision:  # `fluvial apply` waits until all partitions have committed it
            self.app.early_commit.fire()

    async def _verify_topics(self) -> None:
        """Verify the topics again: since the start, they may have been recreated or got more partitions."""
        try:
            await self.app.verify_topics()
        except TransportError as e:
            self.log.warning("Cannot verify the topics, assuming that they are unchanged: %s", e)

    async def seek_to_committed(self) -> Mapping[TP, int]:
        """Seek to the app's positions (batch topics) or the committed ones, and return all of them.

        Raises:
            MissingOffsetsError: a position is older than the earliest remaining record.
        """
        assigned = self.assignment()
        if not assigned:
            return {}
        ask: Callable[[frozenset[TP]], Awaitable[Mapping[TP, int | StartPosition]]] | None = self.app.positions
        ours = frozenset(tp for tp in assigned if ask is not None and tp.topic in self.app.batch_topic_names)
        requested: dict[TP, int | StartPosition] = {}
        if ask is not None and ours:
            requested |= {ensure_TP(tp): at for tp, at in (await ask(ours)).items() if tp in ours}
        noted = assigned if self.app.pauses is not None else assigned - ours
        commits = await self._thread.read_commits(noted) if noted else {}
        if self.app.pauses is not None:
            self.app.pauses.restore({tp: read_notes(commit.metadata or "").bad_range for tp, commit in commits.items()})
        committed = {tp: commit.offset for tp, commit in commits.items() if tp not in ours}
        requested |= committed
        bounds = await self._bounds(*assigned)
        new = {tp for tp in assigned - ours - committed.keys() if not self._is_changelog_tp(tp)}
        report_new_group(self.app.conf.id, {tp: bounds[tp][0] for tp in new if bounds[tp][0]}, self.app.gaps)
        positions = await start_offsets(
            {tp: requested.get(tp) for tp in assigned}, bounds, self.app.gaps, self.app.kafka
        )
        await self._thread.seek_all(positions)
        return positions

    async def seek(self, partition: TP, offset: int) -> None:
        """Seek one partition. Acknowledgements of its earlier deliveries are ignored from now on."""
        tp = ensure_TP(partition)
        self.prefixes[tp] = FinishedPrefix(offset)
        self._committed_offset[tp] = None
        await super().seek(tp, offset)

    def stop_partition(self, tp: TP) -> None:
        """Fetch nothing of a partition until `rewind_partition` or the next assignment, even if Faust resumes it."""
        self._thread.move_partition(tp, None)

    def rewind_partition(self, tp: TP) -> None:
        """Fetch the unfinished batches of a partition again."""
        if (prefix := self.prefixes.get(tp)) is not None:
            prefix.rewind()
            self._thread.move_partition(tp, prefix.position)

    # --- deliveries and acknowledgements

    def _to_message(self, tp: TP, record: Any) -> ConsumerMessage:
        message = super()._to_message(tp, record)
        prefix = self.prefixes.get(tp)
        if prefix is not None and self.app.topics.acks_enabled_for(message.topic):
            prefix.deliver(message, message.offset + 1)
        return message

    def ack(self, message: Message) -> bool:
        """Record that every stream has finished a message."""
        with ack_lock:
            message.acked = True
            self._unacked_messages.discard(message)
            prefix = self.prefixes.get(message.tp)
            counted = prefix is not None and prefix.finish(message)
            self._n_acked += counted
        self.wake()
        return counted

    async def _wait_for_ack(self, timeout: float) -> None:  # noqa: ASYNC109 — the base's signature
        # The base class suppresses cancellation here, and with it every timeout around it.
        self._waiting_for_ack = self.loop.create_future()
        try:
            await asyncio.wait([self._waiting_for_ack], timeout=timeout)
        finally:
            self._waiting_for_ack = None

    def wake(self) -> None:
        """Wake up the drain, which waits for agents to finish."""
        notify(self._waiting_for_ack)

    def _filter_tps_with_pending_acks(self, topics: Any = None) -> Iterator[TP]:
        return (tp for tp in list(self.prefixes) if topics is None or tp in topics or tp.topic in topics)

    def _new_offset(self, tp: TP) -> int | None:
        return self.prefixes[tp].committable

    def _should_commit(self, tp: TP, offset: int) -> bool:
        """Build a partition's commit metadata, and return whether that or the offset has changed since the last commit."""
        max_bytes = self.max_metadata_bytes - len(add_revision("", self.app.revision))
        notes = encode_notes(collect_notes(self.app, tp), max_bytes * 3 // 4)
        description = self.app.describe_commit(tp, max_bytes - len(notes)) if self.app.describe_commit else ""
        metadata = add_revision(append_notes(description, notes), self.app.revision)
        if metadata != self.commit_metadata.get(tp, ""):
            self.commit_metadata[tp] = metadata
            self._committed_offset[tp] = None
        return bool(offset != self._committed_offset[tp])

    async def _add_gap(self, tp: TP, offset_from: int, offset_to: int) -> None:
        """Do nothing: acknowledging a message also finishes the unused offsets before it."""

    async def force_commit(self, topics: Any = None, start_new_transaction: bool = True) -> bool:
        """Commit the finished prefixes, unless the worker is failing."""
        if self.frozen:
            return False
        return bool(await super().force_commit(topics, start_new_transaction))

    # --- fetching

    async def getmany(self, timeout: float) -> AsyncIterator[tuple[TP, Message]]:  # noqa: ASYNC109 — the base's signature
        """Deliver or yield the messages of one round of fetches. While the flow is stopped, drop them, because a seek follows."""
        records, active = await self._wait_next_records(timeout)
        generation = self.app.consumer_generation_id
        if not records or self.should_stop:
            return
        for tp, record in self.scheduler.iterate(records):
            if not self.flow_active or self.app.consumer_generation_id != generation:
                return
            is_needed = (
                active is None or tp in active or tp in self._buffered_partitions or tp in self._paused_partitions
            )
            if not is_needed or not self._follows(tp, record):
                continue
            self.app.monitor.track_tp_end_offset(tp, self.highwater(tp))
            message = self._to_message(tp, record)
            if self._can_deliver_at_once(message):
                # Faust would start four tasks for the message, to be able to interrupt its delivery.
                await self.callback(message)
            else:
                yield tp, message

    def _can_deliver_at_once(self, message: Message) -> bool:
        if not isinstance(message.value, FetchedBatch) or not self.app.flow_control.is_active():
            return False
        return not any(channel.queue.full() for channel in self.app.topics._topic_name_index.get(message.topic, ()))

    def _get_active_partitions(self) -> set[TP]:
        """Return the partitions to fetch. Faust's own method would check the type of each partition at every call."""
        active: set[TP] = self._active_partitions or super()._get_active_partitions()
        return active

    def _follows(self, tp: TP, record: Any) -> bool:
        """Return false for a batch that was fetched before a seek: it does not follow the last delivered one."""
        batch = record.value
        if not isinstance(batch, FetchedBatch):
            return True
        prefix = self.prefixes.get(tp)
        return prefix is not None and batch.first_offset == prefix.delivered

    def is_current(self, message: Message) -> bool:
        """Return whether a delivered message is still valid: not after its partition was sought or revoked."""
        prefix = self.prefixes.get(message.tp)
        return prefix is not None and message in prefix

    async def _wait_next_records(self, timeout: float) -> tuple[Any, set[TP] | None]:  # noqa: ASYNC109 — as above
        if self.flow_active and not self.app.client_only and not self._get_active_partitions():
            # Every buffer is full; Faust would sleep for a second here.
            self._buffer_dropped.clear()
            waiting = asyncio.ensure_future(self._buffer_dropped.wait())
            await self.wait_first(waiting, timeout=timeout)
            if not self._get_active_partitions():
                return None, None
        if self._buffered_partitions or self._paused_partitions:
            # A fetch only waits for the partitions that were active at its start, and those may all be idle.
            timeout = min(timeout, FULL_BUFFER_SECONDS)
        fetched: tuple[Any, set[TP] | None] = await super()._wait_next_records(timeout)
        return fetched

    def on_buffer_drop(self, tp: TP) -> None:
        """Resume fetching of a partition whose buffer has space again."""
        super().on_buffer_drop(tp)
        self._buffer_dropped.set()

    def resume_partitions(self, tps: Iterable[TP]) -> None:
        """Resume fetching of partitions."""
        super().resume_partitions(tps)
        self._buffer_dropped.set()

    async def _drain_messages(self, fetcher: Any) -> None:
        try:
            await super()._drain_messages(fetcher)
        except asyncio.CancelledError:
            raise
        except self.consumer_stopped_errors:
            raise
        except OffsetOutOfRangeError as e:
            await self.app.fail_stop(await self._out_of_range(e))
        except Exception as e:  # noqa: BLE001 — any error must stop the worker
            error = e if isinstance(e, FluvialError) else TransportError(f"reading from Kafka failed: {e!r}")
            await self.app.fail_stop(error)

    async def _bounds(self, *tps: TP) -> dict[TP, tuple[int, int]]:
        first = {ensure_TP(tp): at for tp, at in (await self.earliest_offsets(*tps)).items()}
        end = {ensure_TP(tp): at for tp, at in (await self.highwaters(*tps)).items()}
        return {tp: (first[tp], end[tp]) for tp in first}

    async def _out_of_range(self, error: OffsetOutOfRangeError) -> TransportError:
        [(at, offset)] = error.args[0].items()
        tp = ensure_TP(at)
        try:
            async with asyncio.timeout(LOOKUP_SECONDS):
                first, end = (await self._bounds(tp))[tp]
        except Exception as e:  # noqa: BLE001 — only completes another error's text
            self.log.warning("cannot read the bounds of %s: %r", tp, e)
            return TransportError(
                f"{tp.topic}[{tp.partition}] has no offset {offset}; its bounds could not be read",
                hint="restart: the error then names the offsets that the log has",
            )
        return await missing_offsets_error(
            [Gap(tp.topic, tp.partition, offset, first, end)], self.app.gaps, self.app.kafka
        )

    async def partition_status(self) -> dict[TP, PartitionStatus]:
        """Return the status of every partition that has a position, with its end from the brokers."""
        ends: Mapping[TP, int] = {}
        with contextlib.suppress(TimeoutError, KafkaError):
            async with asyncio.timeout(10):
                ends = await self._thread.ends(self.prefixes)
        paused = {*self._paused_partitions, *(self.app.pauses.list_bad_ranges() if self.app.pauses else ())}
        return {
            tp: PartitionStatus(prefix.position, ends.get(tp), tp in paused) for tp, prefix in self.prefixes.items()
        }

    def find_open_transaction(self, tp: TP) -> int | None:
        """Return the first offset of a partition's oldest open transaction, as of the last fetch."""
        offset: int | None = self._thread.find_open_transaction(tp)
        return offset

    def verify_event_path(self, now: float, tp: TP) -> None:
        """Skip Faust's search for stalled agents in batch topics, whose lag is monitored instead.

        It logs an error with tracebacks if a partition is paused on purpose, or gets a record after five quiet minutes.
        """
        if tp.topic not in self.app.batch_topic_names:
            super().verify_event_path(now, tp)

    # --- leaving

    async def on_partitions_revoked(self, revoked: set[TP]) -> None:
        """Let agents finish, hand over the state and commit; then remove the partitions."""
        tps = ensure_TPset(revoked)
        self._joining = True
        self._active_partitions.difference_update(tps)
        self._paused_partitions.difference_update(tps)
        try:
            await self._on_partitions_revoked(tps)
            if (
                self.app.should_stop
            ):  # then Faust returns at once, and another worker would start before the state is handed over
                await self.wait_empty()
        finally:
            for tp in tps:
                self.prefixes.pop(tp, None)
                self._read_offset.pop(tp, None)
                self._committed_offset.pop(tp, None)
        if self._switch_topics is not None:
            self._switch_topics()
            self._switch_topics = None
            self._thread.next_topics = self.app.list_subscribed_topics()

    async def wait_empty(self) -> None:
        """Wait until no agent is processing an unheld event, let the app hand over its state, and commit."""
        async with self._draining:  # a rebalance and a stop may both call this
            await self._drain()

    async def _drain(self) -> None:
        if self.frozen or (self._drained and not self._busy()):
            return
        limit = self.app.drain_seconds
        try:
            async with running_timeout(limit):
                while self._busy():
                    await self._wait_for_ack(timeout=1)
        except TimeoutError:
            stuck = ", ".join(str(m) for m in self._busy())
            tracebacks = self.app.agents.human_tracebacks()
            self.log.error("Agents are still processing %s:\n%s\n%s", stuck, tracebacks, format_thread_stacks())
            problem = f"the service did not finish {stuck} within {limit:.0f} s of a rebalance or shutdown"
            hint = "start it again, which repeats the unfinished work. If it recurs, check the servers with `fluvial status`"
            await self.app.fail_stop(build_stall_error(problem, limit, hint))
            return
        if not self._handed_over:
            self._handed_over = True
            await self._hand_over(limit)
        if not self.frozen:
            try:
                async with asyncio.timeout(COMMIT_SECONDS):
                    # A running commit may not include what was just finished.
                    await self.maybe_wait_for_commit_to_finish()
                    await self.commit_and_end_transactions()
            except TimeoutError:
                self.log.warning("Offsets were not committed: no answer within %.0f s", COMMIT_SECONDS)
            self._drained = True

    def _busy(self) -> list[Message]:
        return [m for m in self.in_progress if m is not None and not m.acked]

    async def _hand_over(self, limit: float) -> None:
        tell: Callable[[frozenset[TP]], Awaitable[None]] | None = self.app.on_revoked
        tps = frozenset(tp for tp in self.prefixes if tp.topic in self.app.batch_topic_names)
        if tell is None or not tps:
            return
        try:
            async with running_timeout(limit):
                await tell(tps)
        except TimeoutError:
            await self.app.fail_stop(
                TransportError(
                    f"handing over {len(tps)} partitions took more than {limit:.0f} s",
                    hint="check that Kafka accepts records for the result and checkpoint topics",
                )
            )
        except Exception as e:  # noqa: BLE001 — the app's own code
            await self.app.fail_stop(e)


def collect_notes(app: Any, tp: TP) -> CommitNotes:
    """Return the notes for a partition's commit metadata: its bad range, its horizon and the app's failing tasks.

    Only the first of the app's partitions reports the failing tasks.
    """
    failures = app.list_failures()
    has_failures = failures and tp == min(app.consumer.prefixes, default=tp)
    bad_range = app.pauses.find_bad_range(tp) if app.pauses else None
    horizon_ms = app.find_horizon(tp) if app.find_horizon else 0
    return CommitNotes(bad_range, tuple(failures) if has_failures else (), horizon_ms)


class BatchSchema(faust.Schema):  # type: ignore[misc]
    """Passes the `FetchedBatch` of a batch topic to the agents, with a separate handle for each."""

    def compile(self, app: Any, **_: Any) -> Callable[..., Awaitable[EventT]]:
        """Return the function that converts a message to an event."""

        async def decode(message: Message, *, propagate: bool = False) -> EventT:
            return app.create_event(None, message.value.handle(), message.headers, message)

        return decode


class StrictTopic(faust.Topic):  # type: ignore[misc]
    """A topic that stops the worker if a record cannot be decoded, instead of acknowledging it."""

    async def on_key_decode_error(self, exc: Exception, message: Message) -> None:
        """Stop the worker."""
        await self._undecodable("key", exc, message)

    async def on_value_decode_error(self, exc: Exception, message: Message) -> None:
        """Stop the worker."""
        await self._undecodable("value", exc, message)

    async def _undecodable(self, part: str, exc: Exception, message: Message) -> None:
        # The conductor has already acknowledged the message; `fail_stop` prevents its commit.
        await self.app.fail_stop(
            TransportError(
                f"cannot decode the {part} of {message.topic}[{message.partition}]@{message.offset}: {exc}",
                hint="correct the serializer of that topic in your Faust app, or read it raw and decode it in your agent",
            )
        )


class BatchesTopic(StrictTopic):
    """A batch topic. Its buffer requests a pause long before it is full, so a slow agent does not block other topics."""

    @property
    def queue(self) -> Any:
        """The buffer between the consumer and this topic's agent."""
        fresh = self._queue is None
        queue = super().queue
        if fresh:
            queue.pressure_high_size = self.app.buffered_batches
            queue.pressure_drop_size = self.app.buffered_batches // 2
        return queue


class StrictEvent(faust.Event):  # type: ignore[misc]
    """An event that ``async with event:`` acknowledges when its block ends without an exception."""

    async def __aexit__(
        self,
        kind: type[BaseException] | None = None,
        error: BaseException | None = None,
        traceback: TracebackType | None = None,
    ) -> None:
        if kind is None:
            self.ack()


class AckOnResume(faust.Stream):  # type: ignore[misc]
    """A stream that acknowledges an event when the agent requests the next one, and in no other case.

    Faust acknowledges in a ``finally``, so also if the agent raised an exception, was cancelled or left the loop.
    """

    async def _py_aiter(self) -> AsyncIterator[Any]:
        self._finalized = True
        started = await self.maybe_start()
        consumer = self.app.consumer
        value: Any = None
        try:
            while not self.should_stop:
                # An agent that only collects batches gets all of a fetch before other tasks run.
                if not (isinstance(value, FetchedBatch) and value.held):
                    await asyncio.sleep(0)
                event, value, state = await self._take_next()
                if value is not _SKIPPED:
                    self.events_total += 1
                    in_hand = event.message if event is not None else None
                    if isinstance(value, FetchedBatch):
                        value.bind(partial(self._finish, event))
                    if in_hand is not None:
                        consumer.in_progress.add(in_hand)
                    try:
                        yield value
                    finally:
                        self.current_event = None
                        consumer.in_progress.discard(in_hand)
                        consumer.wake()
                    if isinstance(value, FetchedBatch) and self.enable_acks and not value.held:
                        value.bind(None)  # otherwise a reference cycle keeps the bytes until a garbage collection
                if event is not None:
                    if self.enable_acks and not (isinstance(value, FetchedBatch) and value.held):
                        self._finish(event)
                    self._on_stream_event_out(event.message.tp, event.message.offset, self, event, state)
        except StopAsyncIteration:
            return
        finally:
            self._channel_stop_iteration(self.channel)
            if started:
                await self.stop()
                self.service_reset()

    _c_aiter = _py_aiter

    async def _take_next(self) -> tuple[EventT | None, Any, Any]:
        """Return the next event, its processed value (`_SKIPPED` when filtered out), and the sensors' state."""
        while True:
            item = await self.channel.__anext__()
            if not isinstance(item, EventT):
                self._set_current_event(None)
                event, value, state = None, item, None
            else:
                event, message, value = item, item.message, item.value
                if not self.app.flow_control.is_active() or message.generation_id != self.app.consumer_generation_id:
                    continue  # from before a rebalance: the partition's new owner reads it again
                if message.topic in self.app.topics.acking_topics:
                    if not self.app.consumer.is_current(message):
                        continue  # from before a seek
                    if not message.tracked:
                        message.tracked = True
                        self.app.consumer.track_message(message)
                state = self._on_stream_event_in(message.tp, message.offset, self, event)
                self._set_current_event(event)
            try:
                for processor in self._processors:
                    value = await maybe_async(processor(value))
                value = await self.on_merge(value)
            except faust.exceptions.Skip:
                value = _SKIPPED
            if event is not None or value is not None:
                return event, value, state

    def _finish(self, event: EventT) -> None:
        if event.ack():
            self._on_message_out(event.message.tp, event.message.offset, event.message)

    async def ack(self, event: EventT) -> bool:
        """Acknowledge an event, but not while the agent is being torn down: ``take`` would acknowledge its buffer then."""
        if isinstance(sys.exception(), GeneratorExit | asyncio.CancelledError):
            return False
        return bool(await super().ack(event))


class FailStopAgent(faust.Agent):  # type: ignore[misc]
    """An agent whose exception stops the worker; Faust would acknowledge the event and restart the agent."""

    async def _execute_actor(self, coro: Awaitable[Any], aref: Any) -> None:
        await super()._execute_actor(self._guarded(coro), aref)

    async def _guarded(self, coro: Awaitable[Any]) -> None:
        try:
            await coro
        except asyncio.CancelledError, GeneratorExit, KeyboardInterrupt, SystemExit:
            raise
        except BaseException as e:
            # Native decoders panic with a BaseException; asyncio would lose it, and the partition would stall.
            error = e if isinstance(e, Exception) else TransportError(f"agent {self.name} failed: {e!r}")
            await self.app.fail_stop(error)
            raise error from e


class BatchConductor(Conductor):  # type: ignore[misc]
    """Faust's dispatcher of messages to topics, changed so that adding a batch topic to a running app does not subscribe.

    `Consumer.rejoin` does that. Faust would hold up all assignments for 45 s, and then subscribe.
    """

    def add(self, topic: Any) -> None:
        """Register the channel of an agent."""
        if self._subscription_changed is None or not isinstance(topic, BatchesTopic):
            super().add(topic)
            return
        self._topics.add(topic)
        self._acking_topics.update(topic.topics)


class Transport(stock.Transport):  # type: ignore[misc]
    """``kafka+batch://host:port``; give the producer a ``kafka://`` URL."""

    Consumer = Consumer
    Conductor = BatchConductor
    driver_version = f"fluvial on {stock.Transport.driver_version}"
