"""The thread in which aiokafka's consumer runs for a worker or sink: group membership, fetches, seeks and commits.

`ConsumerThread` extends Faust's thread, and wraps private methods of aiokafka to pace the fetches, commit metadata, change the
subscription and set the time limits of requests. `StickyAssignor` divides the partitions among the members of a group. A
"position" is the next offset to read, which the app sets after each assignment. A "drain" is the time in which a member finishes
its batches and stores its state, before it joins the group again.
"""

import asyncio
import contextlib
import hashlib
from collections.abc import Awaitable, Callable, Iterable, Mapping, Set
from functools import partial
from itertools import islice
from typing import Any

from aiokafka import AIOKafkaConsumer
from aiokafka.client import ConnectionGroup
from aiokafka.coordinator.protocol import ConsumerProtocolMemberAssignment as Assignment
from aiokafka.coordinator.protocol import ConsumerProtocolMemberMetadata as Subscription
from aiokafka.errors import IllegalStateError, KafkaError, NoOffsetForPartitionError, OffsetMetadataTooLargeError
from aiokafka.protocol.group import JoinGroupRequest, SyncGroupRequest
from aiokafka.structs import OffsetAndMetadata
from faust.transport.consumer import ensure_TP
from faust.transport.drivers import aiokafka as stock
from faust.types import TP

from fluvial.base.transport.admin import correct_committed_offsets
from fluvial.base.transport.fetch import enable_batches
from fluvial.base.transport.fetch_codec import EncodedFetch, raise_limits
from fluvial.base.transport.fetch_pace import BACKLOG_WAIT_MS, IDLE_WAIT_MS, FetchPace
from fluvial.base.transport.metadata_requests import correct_metadata_requests
from fluvial.errors import TransportError

CLOSE_SECONDS = 10.0
# After these times, a broker that hangs or is unreachable is abandoned for the broker that takes over: a fetch may return
# megabytes, but a heartbeat has to reach the next coordinator within the session.
FETCH_SECONDS = 30.0
HEARTBEAT_SECONDS = 10.0
RETRY_MS = 500


class _StaleAssignmentError(Exception):
    """An assignment was made for other topics than those of this member."""


class StickyAssignor:
    """Divides each topic evenly and moves as few partitions as possible, because their state has to be loaded.

    aiokafka's sticky assignor balances only the sum of all topics, and shares its state among the consumers of a process.
    """

    # Members of a group must have the same name here. Those with Faust's default assignor can lead or follow this one.
    name = "roundrobin"

    def __init__(self) -> None:
        self._assigned = Assignment(0, [], b"").encode()

    def metadata(self, topics: Iterable[str]) -> Subscription:
        """Return this member's topics and current partitions, for the leader."""
        return Subscription(0, list(topics), self._assigned)

    def on_assignment(self, assignment: Assignment) -> None:
        """Remember this member's partitions."""
        self._assigned = assignment.encode()

    def assign(self, cluster: Any, members: Mapping[str, Subscription]) -> dict[str, Assignment]:
        """Return the partitions of all members."""
        before = {m: dict(Assignment.decode(s.user_data).assignment) if s.user_data else {} for m, s in members.items()}
        after: dict[str, dict[str, list[int]]] = {m: {} for m in members}
        for topic in sorted({t for s in members.values() for t in s.subscription}):
            free = set(cluster.partitions_for_topic(topic) or ())
            owned = {m: before[m].get(topic, []) for m, s in members.items() if topic in s.subscription}
            least, extra = divmod(len(free), len(owned))
            # The remainder goes to the members with the fewest partitions so far, and of these to its previous owners.
            order = sorted(owned, key=lambda m: (sum(map(len, after[m].values())), -len(owned[m]), m))
            shares = {m: least + (i < extra) for i, m in enumerate(order)}
            for m, share in shares.items():
                after[m][topic] = sorted(free.intersection(owned[m]))[:share]
                free.difference_update(after[m][topic])
            rest = iter(sorted(free))
            for m, share in shares.items():
                after[m][topic] += islice(rest, share - len(after[m][topic]))
        return {
            m: Assignment(0, [(t, ps) for t, ps in topics.items() if ps], _digest_topics(topics))
            for m, topics in after.items()
        }

    def is_stale(self, assignment: Assignment, topics: Set[str]) -> bool:
        """Return whether an assignment was made for other topics. If its leader has added no digest, its partitions tell."""
        if assignment.user_data:
            return bool(assignment.user_data != _digest_topics(topics))
        return any(tp.topic not in topics for tp in assignment.partitions())


def _digest_topics(topics: Iterable[str]) -> bytes:
    return hashlib.blake2b(" ".join(sorted(topics)).encode(), digest_size=8).digest()


class RebalanceListener(stock.ConsumerRebalanceListener):  # type: ignore[misc]
    """Prevents aiokafka from reading a partition before its position is set.

    By default, it starts at the committed offset, which may be out of range or missing although the app's position is valid.
    """

    async def on_partitions_assigned(self, assigned: Iterable[Any]) -> None:
        """Pause the new partitions (except for changelogs, which recovery reads first), then continue as usual."""
        await_position = [tp for tp in assigned if not self._thread.consumer._is_changelog_tp(tp)]
        self._thread._ensure_consumer().pause(*await_position)
        await super().on_partitions_assigned(assigned)


class ConsumerThread(stock.AIOKafkaConsumerThread):  # type: ignore[misc]
    """The thread that runs aiokafka.

    From Faust's base class, ``self.consumer`` is the `Consumer` of `transport.consumer`, in the app's event loop.
    ``_ensure_consumer()`` returns aiokafka's consumer, and ``call_thread`` runs a coroutine in this thread.
    """

    #: Ends the fetch that is waiting for records, if there is one.
    _fetch_deadline: asyncio.Timeout | None = None
    #: The subscription from the next join on, if it has changed since the start.
    next_topics: set[str] | None = None

    def _create_worker_consumer(self, transport: Any) -> AIOKafkaConsumer:
        consumer = super()._create_worker_consumer(transport)
        correct_metadata_requests(consumer)
        consumer.commit = partial(self._commit_with_metadata, consumer.commit)
        if self._assignor is not self.app.assignor:  # which Faust's tables need
            consumer._partition_assignment_strategy = [StickyAssignor()]
        options = self.app.fetch_options
        consumer._isolation_level = "read_committed"
        # A position that no longer exists must stop the worker instead of skipping unread records.
        consumer._auto_offset_reset = "none"
        consumer._max_partition_fetch_bytes = options.partition_bytes
        consumer._fetch_max_bytes = options.request_bytes
        consumer._fetch_min_bytes = min(options.min_bytes, options.partition_bytes)
        consumer._fetch_max_wait_ms = options.wait_ms
        self._pace = FetchPace(options.wait_ms, options.longest_wait_ms, idle_after_seconds=options.idle_after_seconds)
        # Faust's setting also limits the loading of state.
        consumer._request_timeout_ms = int(1000 * self._join_seconds)
        consumer._client._request_timeout_ms = int(1000 * FETCH_SECONDS)
        # Each attempt to reach an unavailable broker logs several lines.
        consumer._retry_backoff_ms = RETRY_MS
        consumer._client._retry_backoff = RETRY_MS / 1000
        return consumer

    async def on_start(self) -> None:
        """Start aiokafka, make its fetcher return batches, and get notified if it cannot be in the group."""
        await super().on_start()
        consumer = self._ensure_consumer()
        enable_batches(consumer._fetcher, self.app.batch_topic_names)
        # After each response, aiokafka fetches nothing from that broker for up to this time, until all partitions are taken.
        consumer._fetcher._prefetch_backoff = BACKLOG_WAIT_MS / 1000
        consumer._fetcher._get_actions_per_node = partial(
            self._plan_fetches, consumer, consumer._fetcher._get_actions_per_node
        )
        coordinator = consumer._coordinator
        coordinator._push_error_to_user = partial(self._on_not_in_group, coordinator._push_error_to_user)
        coordinator._send_req = partial(self._ask_coordinator, coordinator._send_req)
        coordinator._on_join_complete = partial(self._take_assignment, coordinator._on_join_complete)
        coordinator._do_rejoin_group = partial(self._try_joining, coordinator._do_rejoin_group)
        correct_committed_offsets(coordinator)

    def _plan_fetches(self, consumer: AIOKafkaConsumer, plan: Callable[[Any], Any], assignment: Any) -> Any:
        """Set how long the next fetches wait. A long one must have all partitions, or it would delay the others."""
        fetcher = consumer._fetcher
        self._pace.assigned_partitions = len(assignment.tps)
        states = map(assignment.state_value, assignment.tps)
        is_idle = self._pace.is_idle and not fetcher._records
        if is_idle and all(state.has_valid_position and not state.paused for state in states):
            fetcher._fetch_min_bytes = 1
            fetcher._fetch_max_wait_ms = IDLE_WAIT_MS
            fetcher._fetcher_timeout = 2 * IDLE_WAIT_MS / 1000  # after which it plans again without a response
        else:
            fetcher._fetch_min_bytes = consumer._fetch_min_bytes
            fetcher._fetch_max_wait_ms = self._pace.choose_wait_ms([one._created for one in fetcher._records.values()])
            fetcher._fetcher_timeout = consumer._consumer_timeout
        requests, *other_actions = plan(assignment)
        for _, request in requests:
            raise_limits(request, self.app.wide_partitions, consumer._fetch_max_bytes)
        return [(node, EncodedFetch(request)) for node, request in requests], *other_actions

    async def _commit_with_metadata(self, commit: Callable[[Any], Awaitable[None]], offsets: Mapping[Any, Any]) -> None:
        """Commit offsets with the consumer's metadata, which Faust would leave out.

        If the metadata is too large, commit the offsets alone; the next commit has shorter metadata.
        """
        consumer = self.consumer
        metadata = {tp: consumer.commit_metadata.get(ensure_TP(tp), "") for tp in offsets}
        try:
            await commit({tp: at._replace(metadata=metadata[tp]) for tp, at in offsets.items()})
        except OffsetMetadataTooLargeError:
            refused_bytes = max(map(len, metadata.values()))
            while consumer.max_metadata_bytes >= refused_bytes > 0:
                consumer.max_metadata_bytes //= 2
            self.log.warning(
                "Kafka refuses %d bytes of commit metadata: using at most %d",
                refused_bytes,
                consumer.max_metadata_bytes,
            )
            consumer.commit_metadata.clear()
            await commit(offsets)

    async def _take_assignment(
        self, take: Callable[..., Awaitable[None]], generation: int, member_id: str, protocol: str, encoded: bytes
    ) -> None:
        """Accept an assignment, unless it was made for other topics.

        Kafka gives a static member the assignment of the crashed process that had its id, which may have read other topics.
        """
        consumer = self._ensure_consumer()
        assignor = consumer._coordinator._lookup_assignor(protocol)
        assignment = Assignment.decode(encoded)
        if isinstance(assignor, StickyAssignor) and assignor.is_stale(assignment, consumer.subscription()):
            assignor.on_assignment(assignment)  # changes its metadata, so that the next join starts a rebalance
            raise _StaleAssignmentError
        await take(generation, member_id, protocol, encoded)

    def list_missing_topics(self) -> list[str]:
        """Return the subscribed topics that the last metadata has not listed. It may be called in any thread."""
        consumer = self._ensure_consumer()
        return sorted(topic for topic in consumer.subscription() if not consumer.partitions_for_topic(topic))

    def request_rejoin(self) -> None:
        """Start a rebalance. It may be called in any thread."""
        self.thread_loop.call_soon_threadsafe(self._ensure_consumer()._coordinator.request_rejoin)

    async def _try_joining(self, join: Callable[[Any], Awaitable[bool]], subscription: Any) -> bool:
        if self.next_topics is not None and self.next_topics != subscription.topics:
            self._ensure_consumer().subscribe(self.next_topics, listener=self._rebalance_listener)
            return False
        try:
            return await join(subscription)
        except _StaleAssignmentError:
            self._ensure_consumer()._coordinator.request_rejoin()
            return False

    @property
    def _join_seconds(self) -> float:
        """The time limit of a join: it can take as long as the slowest member's drain."""
        return float(self.app.conf.broker_rebalance_timeout) + 10

    async def _ask_coordinator(self, send: Callable[[Any], Awaitable[Any]], request: Any) -> Any:
        """Send a request. If the coordinator has to wait for all members, allow that time for its response."""
        consumer = self._ensure_consumer()
        connection = consumer._client._conns.get((consumer._coordinator.coordinator_id, ConnectionGroup.COORDINATION))
        if connection is not None:
            joins = isinstance(request, JoinGroupRequest | SyncGroupRequest)
            connection._request_timeout = self._join_seconds if joins else HEARTBEAT_SECONDS
        return await send(request)

    async def _on_not_in_group(self, wait_for_user: Callable[[KafkaError], Awaitable[None]], error: KafkaError) -> None:
        """Stop the worker: aiokafka stays out of the group until a call raises the error, and there may be no such call."""
        if not self.app.should_stop:
            failure = TransportError(
                f"cannot join the group {self.app.conf.id}, or it rejects this member: {error!r}",
                hint="check whether another process has the same instance id, and the logs of the brokers",
            )
            asyncio.run_coroutine_threadsafe(self.app.fail_stop(failure), self.parent_loop)
        await wait_for_user(error)

    def close(self) -> None:
        """Do nothing: stopping the thread closes aiokafka, which leaves the group.

        The method of the base class, called by a rebalance during a stop, marks it as closed, so that it is never closed.
        """

    async def on_thread_stop(self) -> None:
        """Close aiokafka, which leaves the group. If the brokers are unavailable, give up soon."""
        if self.app.leaves_group and self._consumer is not None:
            # aiokafka never makes a member with an instance id leave; the broker identifies it by its member id.
            self._consumer._coordinator._group_instance_id = None
        try:
            async with asyncio.timeout(CLOSE_SECONDS):
                await super().on_thread_stop()
        except (asyncio.CancelledError, TimeoutError, KafkaError) as e:
            # Closing awaits tasks that it has cancelled, and these raise an error if they were waiting for a retry.
            self.log.warning("The consumer did not leave its group: %r", e)
            await self._ensure_consumer()._client.close()

    async def stop(self) -> None:
        """Stop the thread. If it was never started, close its event loop here, because no thread does."""
        await super().stop()
        if not self._thread_started.is_set():
            self.thread_loop.close()

    def _stopped_set(self) -> None:
        # After a crash, the thread may have ended, and closed its loop, before this call.
        with contextlib.suppress(RuntimeError):
            super()._stopped_set()

    async def read_commits(self, tps: Iterable[TP]) -> dict[TP, OffsetAndMetadata]:
        """Return the group's commits; partitions without one are omitted."""
        commits: dict[TP, OffsetAndMetadata] = await self.call_thread(self._read_commits, list(tps))
        return commits

    async def _read_commits(self, tps: list[TP]) -> dict[TP, OffsetAndMetadata]:
        commits = await self._ensure_consumer()._coordinator.fetch_committed_offsets(
            [stock.ensure_aiokafka_TP(tp) for tp in tps]
        )
        return {ensure_TP(tp): commit for tp, commit in commits.items() if commit.offset >= 0}

    def move_partition(self, tp: TP, offset: int | None) -> None:
        """Fetch a partition from an offset on, or not at all. It may be called in any thread; calls keep their order."""

        def move() -> None:
            consumer = self._ensure_consumer()
            partition = stock.ensure_aiokafka_TP(tp)
            if partition not in consumer.assignment():  # the next assignment seeks it
                return
            if offset is None:
                consumer.pause(partition)
            else:
                consumer.seek(partition, offset)
                consumer.resume(partition)

        self.thread_loop.call_soon_threadsafe(move)

    async def seek_all(self, positions: Mapping[TP, int]) -> None:
        """Seek every partition, dropping its buffered records, and end a waiting fetch.

        That fetch would take the first records at the new positions while the flow is stopped, so they would be dropped.

        Raises:
            IllegalStateError: a partition is not assigned any more.
        """
        await self.call_thread(self._seek_all, dict(positions))

    async def _seek_all(self, positions: dict[TP, int]) -> None:
        consumer = self._ensure_consumer()
        # Between a new subscription and its assignment, aiokafka would fail an assertion instead.
        if not positions.keys() <= consumer.assignment():
            raise IllegalStateError("the partitions are no longer assigned")
        if self._fetch_deadline is not None and not self._fetch_deadline.expired():
            self._fetch_deadline.reschedule(0)
        for tp, offset in positions.items():
            consumer.seek(stock.ensure_aiokafka_TP(tp), offset)
            consumer.resume(stock.ensure_aiokafka_TP(tp))

    async def _fetch_records(
        self,
        consumer: AIOKafkaConsumer,
        active_partitions: set[TP],
        timeout: float | None = None,  # noqa: ASYNC109 — the base's signature
        max_records: int | None = None,
    ) -> Mapping[Any, Any]:
        try:
            async with asyncio.timeout(None) as self._fetch_deadline:
                fetched: Mapping[Any, Any] = await super()._fetch_records(
                    consumer, active_partitions, timeout, max_records
                )
        except TimeoutError:
            return {}  # ended by a seek
        except NoOffsetForPartitionError:
            return {}  # aiokafka looked for a committed offset before the position was set
        finally:
            self._fetch_deadline = None
        batches = [record.value for tp in fetched if tp.topic in self.app.batch_topic_names for record in fetched[tp]]
        self._pace.note_fetch(fetched.keys(), sum(max(batch.log_end - batch.next_offset, 0) for batch in batches))
        return fetched

    async def ends(self, tps: Iterable[TP]) -> dict[TP, int]:
        """Request the ends of partitions from the brokers; cancelling it stops the request.

        It does not use the thread's queue of calls, because a request that waits for a broker would block fetching.
        """
        asking = asyncio.run_coroutine_threadsafe(self._highwaters(list(tps)), self.thread_loop)
        return {ensure_TP(tp): end for tp, end in (await asyncio.wrap_future(asking)).items()}

    def find_open_transaction(self, tp: TP) -> int | None:
        """Return the first offset of a partition's oldest open transaction, as of the last fetch."""
        assignment = self._ensure_consumer()._subscription.subscription.assignment
        state = assignment and assignment.state_value(tp)
        if state is None or state.lso is None or state.highwater is None:
            return None
        return int(state.lso) if 0 <= state.lso < state.highwater else None

    def highwater(self, tp: TP) -> int:
        """Return the end of the readable records: the last stable offset."""
        end: int = self._ensure_consumer().last_stable_offset(tp)
        return end
