"""`batch_app`: a Faust app whose agents receive whole record batches, with every option set for exact recovery.

Workers and sinks are such apps. An agent is a Faust coroutine that processes the stream of a topic. To "drain" is to let the
agents finish their current batches, hand over the state and commit, before a rebalance or a stop.

    app = batch_app(
        "fluvial-worker", settings.kafka,
        topics=[BatchTopic("iot.readings", partitions=4)],
        positions=worker.positions,     # the offset to resume each partition from: the checkpoints'
        on_revoked=worker.hand_over,    # revoked partitions: write their checkpoints, then drop their state
    )

    @app.agent(app.batch_topic("iot.readings"))
    async def readings(stream):
        async for batch in stream:                                # a FetchedBatch
            columns = await asyncio.to_thread(batch.columns)      # CRC, decompression, parsing
            ...                                                   # requesting the next batch acknowledges this one

Run it with ``faust -A …``, ``faust.Worker(app).execute_from_commandline()``, or ``await app.run()`` in your own event
loop. An exception in an agent, a corrupt batch, a missing offset or a stalled partition ends the worker: nothing
unprocessed is acknowledged, the process exits with a non-zero status, and the next start resumes from ``positions``.
Agents of a batch app never acknowledge an event that failed. Stock per-event agents (``app.topic(…)``) can run in the same app.

Members have static ids that need no configuration (`MemberId`). Kafka reserves the partitions of a static member until
its session times out, so a restart within that time causes no rebalance, even after a kill. The id must be the same
after a restart and never be shared by two processes. So it is kept in a file that its process holds locked: the system
releases the lock when the process dies, and the next one of that group on this machine takes the id over.
"""

import asyncio
import contextlib
import fcntl
import inspect
import logging
import os
import re
import secrets
import socket
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self
from urllib.parse import quote

import faust
from faust.app import base as faust_base
from faust.assignor import PartitionAssignor
from faust.tables import TableManager
from faust.types import TP
from mode.utils import imports as mode_imports
from yarl import URL

from fluvial.base.transport.admin import verify_topics
from fluvial.base.transport.connection import (
    bootstrap_servers,
    credentials,
    idle_ms,
    oauth_tokens,
    ssl_context,
)
from fluvial.base.transport.consumer import (
    REJOIN_SECONDS,
    AckOnResume,
    BatchesTopic,
    BatchSchema,
    FailStopAgent,
    StrictEvent,
    StrictTopic,
)
from fluvial.base.transport.fetch import compile_kernels
from fluvial.base.transport.fetch_pace import IDLE_AFTER_SECONDS
from fluvial.base.transport.gaps import GapPolicy, StartPosition
from fluvial.base.transport.lag import Watchdog
from fluvial.base.transport.triggers import Trigger
from fluvial.errors import TransportError
from fluvial.paths import private_folder
from fluvial.settings import KafkaSettings

if TYPE_CHECKING:
    from fluvial.base.diagnostics.housekeeping import LastingFailure
    from fluvial.base.transport.pauses import Pauses

MAX_PARTITIONS = 1024

log = logging.getLogger(__name__)

# Faust would read the metadata of all installed packages again for each of its kinds of extension.
mode_imports.entry_points = cache(mode_imports.entry_points)

Positions = Callable[[frozenset[TP]], Awaitable[Mapping[TP, int | StartPosition]]]
Revoked = Callable[[frozenset[TP]], Awaitable[None]]
BatchAgent = Callable[[Any], Awaitable[None]]

AUTO = "auto"
# How long a stop waits for services that are starting.
FINISH_START_SECONDS = 10.0
EARLY_COMMIT_SECONDS = 1.0
# A service with views may make this many early commits in quick succession. One change reaches its views in several steps, and a
# reader waits for the commit of the last step.
VIEW_COMMIT_BURST = 8
_UNLIMITED_SECONDS = 7 * 86_400.0
_TOKEN = re.compile(r"[0-9a-f]{8}")


@dataclass(frozen=True, slots=True)
class BatchTopic:
    """A topic whose agents get `FetchedBatch` objects; ``partitions`` is the required partition count (None: any)."""

    name: str
    partitions: int | None = None


@dataclass(frozen=True, slots=True)
class FetchOptions:
    """Limits of fetches, per partition and per request.

    The broker responds when ``min_bytes`` are available, or after ``wait_ms``; in a busy process, after up to
    ``longest_wait_ms`` (chosen by `FetchPace`). This delays live records, but a small batch takes almost as much CPU time as one
    of a thousand records. After ``idle_after_seconds`` without records, the broker responds at the first one.
    """

    partition_bytes: int
    min_bytes: int = 512 << 10
    wait_ms: int = 100
    longest_wait_ms: int = 500
    idle_after_seconds: float = IDLE_AFTER_SECONDS

    @classmethod
    def for_bursts(cls, partition_bytes: int, wait_ms: int) -> "FetchOptions":
        """Return options that fetch the start of a burst at once, and collect its other records for a fixed time."""
        return cls(partition_bytes, wait_ms=wait_ms, longest_wait_ms=wait_ms, idle_after_seconds=wait_ms / 1000)

    @property
    def request_bytes(self) -> int:
        """The limit of a response. It is copied several times, so it must not grow with the number of partitions."""
        return 2 * self.partition_bytes


class MemberId:
    """A member id, `name`, which is reserved until `release`."""

    def __init__(self, folder: Path) -> None:
        """Reserve the first free id of a folder, or add one. Blocking, but not for long."""
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        slot = 0
        while True:
            handle = os.open(folder / str(slot), os.O_RDWR | os.O_CREAT, 0o600)
            try:
                fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except OSError:
                os.close(handle)
                slot += 1
        token = os.pread(handle, 64, 0).decode(errors="replace")
        if not _TOKEN.fullmatch(token):
            # Containers can share a host name: the token distinguishes them.
            token = secrets.token_hex(4)
            os.ftruncate(handle, 0)
            os.pwrite(handle, token.encode(), 0)
        self._handle: int | None = handle
        self.name = f"{socket.gethostname()}-{token}"

    def release(self) -> None:
        """Release the id for other processes."""
        handle, self._handle = self._handle, None
        if handle is not None:
            os.close(handle)

    def __enter__(self) -> Self:
        """Keep the id while the block runs."""
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Release the id."""
        self.release()


class CompactAssignor(PartitionAssignor):  # type: ignore[misc]
    """Omits the partitions of all other members from what each member receives and sends.

    Only Faust's request router for tables uses them. With some fifty members, they would exceed Kafka's limit of 1 MB for the
    state of a group.
    """

    def _get_external_topic_distribution(self, assignments: Any) -> dict[str, Any]:
        return {}


class PromptTableManager(TableManager):  # type: ignore[misc]
    """Lets an app without Faust tables subscribe at once. Faust's own manager first sleeps for a second."""

    async def on_start(self) -> None:
        """Start the recovery, which also resumes the partitions after each assignment."""
        if self.data:
            await super().on_start()
        elif not self.should_stop:
            await self._update_channels()
            await self.recovery.start()


class BatchApp(faust.App):  # type: ignore[misc]
    """The Faust app that `batch_app` builds, whose streams deliver whole record batches."""

    # Set by `batch_app`; read by the transport.
    batch_topics: tuple[BatchTopic, ...] = ()
    batch_topic_names: set[str]
    positions: Positions | None = None
    on_revoked: Revoked | None = None
    #: Takes a partition and a size limit in bytes, and returns the metadata that is committed with the partition's offset.
    describe_commit: Callable[[TP, int], str] | None = None
    #: Returns the time (epoch ms) before which the events of a partition's table have expired. It is committed too.
    find_horizon: Callable[[TP], int] | None = None
    #: The revision of the deployment record that the service follows. It is committed too, and `fluvial apply` waits for it.
    revision: int = 0
    #: The partitions that are paused at bad records, and the failing background tasks. Both are reported in commit metadata.
    pauses: "Pauses | None" = None
    list_failures: "Callable[[], list[LastingFailure]]" = list
    #: Fire it to commit before the next regular commit is due. Commands, readers and corrections of alerts wait for commits.
    early_commit: Trigger
    gaps: GapPolicy = GapPolicy()
    kafka: KafkaSettings = KafkaSettings()
    drain_seconds: float = 30.0
    fetch_options: FetchOptions = FetchOptions(2 << 20)
    buffered_batches: int = 8
    stall_seconds: float = 120.0
    failure: BaseException | None = None
    #: The number of partition assignments that this member has received.
    assignments: int = 0
    #: For how long the most delayed partition has had waiting records but no progress.
    standing_seconds: float = 0.0
    #: Topics whose slow work has advanced without acknowledging anything. The watchdog for stalls clears the set.
    advancing_topics: set[str]
    #: The (topic, partition) pairs that may fill a whole fetch response, beyond the usual limit for one partition.
    wide_partitions: set[tuple[str, int]]
    #: Whether a regular stop leaves the group. A static member that does not leave keeps its partitions for the session.
    leaves_group: bool = True
    instance_id: str | None = None
    #: The advice that a member without partitions logs, on how to give it work.
    standby_hint: str = "use topics with more partitions (docs/reference/sizing.md)"
    #: Kafka's ids of the topics, as of the last assignment. A recreated topic has another id.
    topic_ids: Mapping[str, str] = {}
    _member_id: MemberId | None = None
    _expected_waits: int = 0
    _services_started: asyncio.Event | None = None
    _stopping: asyncio.Future[None] | None = None

    def batch_topic(self, name: str) -> Any:
        """Return the Faust topic of one of the app's batch topics, for ``@app.agent``.

        Raises:
            TransportError: the app was not declared to read that topic in batches.
        """
        if name not in self.batch_topic_names:
            raise TransportError(f"{name} is not a batch topic of {self.conf.id}", hint="add it to batch_app(topics=…)")
        # While the pause of a partition takes effect, one more of its batches may arrive.
        return BatchesTopic(self, topics=[name], schema=BatchSchema(), maxsize=self.buffered_batches + MAX_PARTITIONS)

    @contextlib.contextmanager
    def expected_wait(self, why: str) -> Iterator[None]:
        """Suppress the watchdog while an agent waits for an external service that is known to be unavailable."""
        self.log.warning("Waiting: %s", why)
        self._expected_waits += 1
        try:
            yield
        finally:
            self._expected_waits -= 1

    @property
    def is_waiting(self) -> bool:
        """True inside any `expected_wait`."""
        return self._expected_waits > 0

    async def fail_stop(self, error: BaseException) -> None:
        """End the worker with ``error``: log it, commit nothing more, exit with a non-zero status."""
        is_first = self.failure is None
        self._freeze(error)
        if is_first:
            self.log.critical("Stopping without acknowledging anything more: %s", error)
            await self.crash(error)

    def _crash(self, reason: BaseException) -> None:
        """Treat the failure of any timer or service like `fail_stop`: it ends the consumer's thread, which commits."""
        self._freeze(reason)
        super()._crash(reason)

    def _freeze(self, error: BaseException) -> None:
        if self._consumer is not None:
            self._consumer.frozen = True
        if self.failure is None:
            self.failure = error
            self.leaves_group = False  # a supervisor restarts the process

    async def on_stop(self) -> None:
        """Drain. If a failure interrupts that, the services must still be stopped: their tasks survive a cancellation."""
        try:
            await super().on_stop()
        except (Exception, asyncio.CancelledError) as e:
            if self.failure is None:
                raise
            self.log.debug("The failure has interrupted the drain: %r", e)

    async def run(self) -> None:
        """Start in the running event loop and wait until the app has stopped; raise the error that stopped it, if any."""
        try:
            await self.start()
            await self.wait_until_stopped()
        finally:
            await self.stop()
            if self._member_id is not None:
                self._member_id.release()
                self._member_id = None
        if self.failure is not None:
            raise self.failure

    async def stop(self) -> None:
        """Drain and stop. Repeated calls wait for the same stop. An agent must not await it."""
        if self._stopping is None:
            self._stopping = asyncio.ensure_future(self._stop_when_started())
        await asyncio.shield(self._stopping)

    async def _stop_when_started(self) -> None:
        # A service that is stopped while it connects still completes the connection, and never closes it.
        if self._services_started is not None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(FINISH_START_SECONDS):
                    await self._services_started.wait()
        await super().stop()

    async def on_started(self) -> None:
        """Allow a stop: the services are running, and the recovery that follows can be interrupted."""
        if self._services_started is not None:
            self._services_started.set()
        await super().on_started()

    async def _wait_for_table_recovery_completed(self) -> bool:
        """Return whether the app is stopping. Faust returns false after the stop, and then starts timers that never end."""
        return bool(await super()._wait_for_table_recovery_completed() or self.should_stop)

    async def on_started_init_extra_services(self) -> None:
        """Start the watchdog with the app's other services."""
        await super().on_started_init_extra_services()
        await self.add_runtime_dependency(Watchdog(self, self.stall_seconds, loop=self.loop, beacon=self.beacon))

    async def start(self) -> None:
        """Verify the topics, then start.

        Raises:
            ProvisioningError: a topic does not exist, or has another partition count than declared.
        """
        # Faust keeps the loop of the first thread that reads this property. Tasks in another thread's loop would never run.
        self.loop = asyncio.get_running_loop()
        await self.verify_topics()
        await asyncio.to_thread(compile_kernels)
        if self.instance_id == AUTO:
            self._member_id = await asyncio.to_thread(MemberId, member_ids_folder(self.conf.id))
        self.conf.consumer_group_instance_id = self._member_id.name if self._member_id else self.instance_id or None
        if not self.should_stop:  # otherwise its services would start and never be stopped
            self._services_started = asyncio.Event()
            try:
                await super().start()
            finally:
                self._services_started.set()

    async def verify_topics(self) -> None:
        """Compare the topics with their declaration, and store their ids.

        Raises:
            ProvisioningError: a topic does not exist, or has another partition count than declared.
            TransportError: Kafka is unavailable.
        """
        expected = dict.fromkeys(self.list_subscribed_topics()) | {t.name: t.partitions for t in self.batch_topics}
        self.topic_ids = await asyncio.to_thread(verify_topics, self.kafka, expected)

    def list_subscribed_topics(self) -> set[str]:
        """Return the batch topics, and those of per-event agents."""
        agents = [agent for agent in self.agents.values() if not isinstance(agent.channel, BatchesTopic)]
        return {topic.name for topic in self.batch_topics}.union(*(agent.get_topic_names() for agent in agents))

    async def resubscribe(
        self, topics: Sequence[BatchTopic], agent: BatchAgent, on_drained: Callable[[], None] = lambda: None
    ) -> None:
        """Continue with other batch topics, in a rebalance. ``agent`` reads the new ones. All partitions are sought again.

        It returns after ``on_drained``, which is called when the partitions are handed over and no batch is in progress.
        """
        while self._consumer is None or not self._consumer.has_joined:  # noqa: ASYNC110 — the app is still starting
            await asyncio.sleep(REJOIN_SECONDS)
        names = {topic.name for topic in topics}
        self.batch_topic_names.update(names)
        # The agent of a removed topic stays, without any batches.
        for name in sorted(names.difference(*(running.get_topic_names() for running in self.agents.values()))):
            await self.agent(self.batch_topic(name), name=f"fluvial.{name}")(agent).maybe_start()

        def switch() -> None:
            self.batch_topics = tuple(topics)
            self.batch_topic_names.intersection_update(names)
            on_drained()

        await self.consumer.rejoin(switch)


def batch_app(
    group: str,
    kafka: KafkaSettings,
    *,
    topics: Sequence[BatchTopic],
    positions: Positions | None = None,
    on_revoked: Revoked | None = None,
    gaps: GapPolicy | None = None,
    instance_id: str | None = None,
    web_port: int | None = None,
    stall_seconds: float = 120.0,
    drain_seconds: float = 30.0,
    fetch_bytes: int = 2 << 20,
    buffered_batches: int = 8,
) -> BatchApp:
    """Return a Faust app of the consumer group ``group`` that reads ``topics`` in batches.

    ``positions`` is awaited after every assignment, before anything is fetched, with all assigned partitions of batch
    topics; it returns the next offset of each partition. A partition that it omits is read from its earliest available
    record. None means the group's committed offsets (earliest where there is none). It is also awaited for partitions
    that were assigned before (Kafka's eager protocol reassigns all): their state in memory is still valid, so returning
    its offset avoids a reload. It is awaited without any partitions when no state in memory is valid any more: this
    member has no partitions, or the group continued without it while it was suspended. A `StartPosition` separates the
    offset to read from and the one that must still exist: if parts of the state have different ages, the oldest one is
    read from, and parts that start with the log do not require any offset.

    ``gaps`` defines what happens if the log lacks the next offset. By default, the app stops.

    ``on_revoked`` is awaited with the partitions that may go to another worker, and at shutdown, when no agent is processing an
    unheld batch. What it acknowledges is still committed. It may take ``drain_seconds``.

    ``instance_id`` makes the membership static: a restart within ``kafka.session_seconds`` keeps the partitions without a
    rebalance. "auto" uses an id that is free on this machine (a `MemberId`). A static member that is
    stopped leaves the group, unless ``app.leaves_group`` was set to false because it will be restarted; one that failed stays.
    ``web_port`` None means no web server. ``fetch_bytes`` limits a fetch per partition, ``buffered_batches`` the number of
    fetched batches that wait for an agent.

    If a partition has waiting records but no progress for ``stall_seconds``, the worker stops, unless it is only overloaded
    (see `fluvial.base.transport.lag`). An agent that waits on purpose (for example for a database that is down) does so in
    ``with app.expected_wait("why"):``.

    Methods of the app: ``app.batch_topic(name)`` returns the Faust topic for ``@app.agent``, ``await app.fail_stop(error)``
    stops the worker without further acknowledgements, and ``await app.run()`` starts it in the running event loop, waits until
    it has stopped, and raises the error that stopped it, if any.

    Raises:
        ProvisioningError: when the app starts: a topic does not exist or has another partition count.
        MissingOffsetsError: ends the running app: the log lacks the offset to read next.
        TransportError: ends the running app: a partition is stalled, or a drain took too long.
    """
    # Faust's decorators ask for the module of this file, for which `inspect` would resolve the paths of all modules.
    inspect.modulesbyfile[faust_base.__file__] = faust_base.__name__
    servers = bootstrap_servers(kafka)
    app = BatchApp(
        group,
        broker_consumer=[URL(f"kafka+batch://{server}") for server in servers],
        broker_producer=[URL(f"kafka://{server}") for server in servers],
        broker_credentials=_credentials(kafka),
        broker_client_id=group,
        consumer_auto_offset_reset="earliest",
        consumer_metadata_max_age_ms=30_000,  # members without partitions learn of new ones only by this
        processing_guarantee="at_least_once",
        store="memory://",
        # Faust creates this folder even if there are no tables, so all groups share one.
        datadir=str(private_folder("faust")),
        key_serializer="raw",
        value_serializer="raw",
        topic_allow_declare=False,
        topic_disable_leader=True,
        table_standby_replicas=0,
        reply_create_topic=False,
        web_enabled=web_port is not None,
        web_port=web_port or 6066,
        web_bind="127.0.0.1",  # Faust's pages have no authentication
        worker_redirect_stdouts=False,
        # Loading state may take any time, and Faust limits `positions` by this. Requests have their own limits.
        broker_request_timeout=_UNLIMITED_SECONDS,
        broker_session_timeout=kafka.session_seconds,
        # Members learn of a rebalance from the response to a heartbeat. Partitions of a stopped member wait for this.
        broker_heartbeat_interval=1.0,
        broker_rebalance_timeout=max(60.0, 3 * drain_seconds),
        # An app that is paused, because its database is unavailable, must stay in the group; the watchdog detects stalls.
        broker_max_poll_interval=_UNLIMITED_SECONDS,
        broker_commit_every=10_000,
        broker_commit_interval=2.8,
        producer_partitioner=None,
        producer_compression_type=None if kafka.compression == "none" else kafka.compression,
        producer_max_request_size=kafka.max_request_bytes,
        consumer_connections_max_idle_ms=idle_ms(kafka),
        producer_connections_max_idle_ms=idle_ms(kafka),
        Agent=FailStopAgent,
        PartitionAssignor=CompactAssignor,
        TableManager=PromptTableManager,
        Event=StrictEvent,
        Stream=AckOnResume,
        Topic=StrictTopic,
    )
    app.batch_topics = tuple(topics)
    app.batch_topic_names = {t.name for t in topics}
    app.positions = positions
    app.on_revoked = on_revoked
    app.instance_id = instance_id
    app.gaps = gaps or GapPolicy()
    app.kafka = kafka
    app.stall_seconds = stall_seconds
    app.advancing_topics = set()
    app.wide_partitions = set()
    app.drain_seconds = drain_seconds
    app.fetch_options = FetchOptions(fetch_bytes)
    app.buffered_batches = buffered_batches
    app.early_commit = Trigger(lambda: app.consumer.commit(), EARLY_COMMIT_SECONDS)
    app.task(app.early_commit.serve)
    return app


def _credentials(kafka: KafkaSettings) -> Any:
    context = ssl_context(kafka)
    if not kafka.security_protocol.startswith("SASL"):
        return None if context is None else faust.SSLCredentials(context)
    if (tokens := oauth_tokens(kafka)) is not None:
        return faust.OAuthCredentials(oauth_cb=tokens, ssl_context=context)
    username, password = credentials(kafka)
    return faust.SASLCredentials(
        username=username, password=password, mechanism=kafka.sasl_mechanism or "PLAIN", ssl_context=context
    )


def member_ids_folder(group: str) -> Path:
    """Return the folder with the member ids of a group on this machine, for this user."""
    return private_folder("members") / quote(group, safe="")
