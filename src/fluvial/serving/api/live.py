"""Live streams for ``/v1/live``: sends the changed rows of views to clients as server-sent events.

A ``table`` here is the name of a view, and the log is its result topic. Each view with clients has a "feed": one shared reader of
that topic, outside of any consumer group. The feed offers its rows, already encoded as JSON, to the bounded queue of each client
(a `Subscriber`).

The id of an event is the client's "position": the next offset in each partition. A subscriber that falls behind, or that resumes
with such an id, catches up with a separate reader (`live_queues`). A "gap" event tells it that rows were missed.
"""

import asyncio
import contextlib
import re
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Iterator, Mapping
from dataclasses import dataclass, field

from fluvial.base.output.json_values import dumps
from fluvial.errors import TransportError
from fluvial.serving.api.live_queues import CatchUp, Subscriber
from fluvial.serving.api.live_rows import LiveReader, LiveRow, LiveSource, Positions
from fluvial.serving.api.problems import ApiError

MAX_CATCHING_UP = 4
MAX_LOADING_SNAPSHOTS = 4
# After this time, a stream starts without a position: Kafka may hang for minutes.
START_SECONDS = 3.0
# Writing to a client that reads quickly never waits. So a stream lets other requests run after so many rows.
ROWS_WITHOUT_PAUSE = 200

_ID = re.compile(r"\d{1,5}:\d{1,19}(,\d{1,5}:\d{1,19}){0,4095}", re.ASCII)
GAP = '{"reason":"rows after your last event are no longer in the log"}'
CHANGED_GAP = '{"reason":"the view has changed"}'


@dataclass(slots=True)
class _TableFeed:
    """The shared reader of a view that has at least one client.

    ``positions`` has the reader's next offset in each partition, once ``started`` is set. ``users`` counts the clients, including
    those that are not yet among the ``subscribers``.
    """

    subscribers: set[Subscriber]
    started: asyncio.Event
    users: int = 0
    positions: dict[int, int] = field(default_factory=dict)
    error: Exception | None = None
    task: "asyncio.Task[None] | None" = None

    def join(self, subscriber: Subscriber, after: Positions | None) -> None:
        """Send all new rows to a subscriber, and before them those that follow ``after``."""
        subscriber.start_at(self.positions if after is None else after)
        if after is not None:
            subscriber.is_behind.set()
        self.subscribers.add(subscriber)


@dataclass(frozen=True, slots=True)
class LiveEvent:
    """A server-sent event.

    Attributes:
        row: the row or deletion that the event carries, if any.
        end: in the last event of a stream, why it ends: dropped, failed, changed or closing.
    """

    kind: str
    data: str
    id: str = ""
    row: LiveRow | None = None
    end: str = ""

    @property
    def text(self) -> str:
        """The event as sent; its data are JSON without line breaks."""
        return f"{f'id: {self.id}{chr(10)}' if self.id else ''}event: {self.kind}\ndata: {self.data}\n\n"


class LiveHub:
    """All live streams of this process."""

    def __init__(self, source: LiveSource, *, max_subscribers: int, queue_rows: int, heartbeat_seconds: float) -> None:
        self.source = source
        self._max = max_subscribers
        self._queue_rows = queue_rows
        self.heartbeat_seconds = heartbeat_seconds
        self._tables: dict[str, _TableFeed] = {}
        self._subscribers = 0
        self._catching_up = asyncio.Semaphore(MAX_CATCHING_UP)
        self.snapshot_slots = asyncio.Semaphore(MAX_LOADING_SNAPSHOTS)
        self.closing = False

    @property
    def subscribers(self) -> int:
        """Number of clients."""
        return self._subscribers

    @property
    def free_places(self) -> int:
        """The number of further clients that may connect."""
        return self._max - self._subscribers

    def tables(self) -> Mapping[str, tuple[str, ...]]:
        """Return the views that can be streamed, each with the names of its key columns."""
        return self.source.tables()

    @contextlib.asynccontextmanager
    async def subscribe(
        self, table: str, keys: Iterable[str], after: Positions | None, *, prefix: str = ""
    ) -> AsyncIterator[AsyncIterator[LiveEvent]]:
        """Subscribe to the events of a table, from now on or after ``after``; only for keys that begin with ``prefix``.

        Raises:
            ApiError: there are too many clients, or Kafka does not respond.
        """
        with self.admit():
            async with self.follow(table, keys, after, prefix) as events:
                yield events

    @contextlib.contextmanager
    def admit(self) -> Iterator[None]:
        """Count a client during a block.

        Raises:
            ApiError: there are too many.
        """
        if self.closing or self._subscribers >= self._max:
            raise ApiError(
                "busy",
                f"{self._subscribers:,} clients are connected to /v1/live",
                retry_after_seconds=5,
                hint="poll /v1/query, or retry later",
            )
        self._subscribers += 1
        try:
            yield
        finally:
            self._subscribers -= 1

    @contextlib.asynccontextmanager
    async def follow(
        self, table: str, keys: Iterable[str], after: Positions | None, prefix: str
    ) -> AsyncIterator[AsyncIterator[LiveEvent]]:
        """Provide the events of a table to a client that `admit` has already counted.

        The client gets the rows of ``keys`` (empty: all) that begin with ``prefix``, from the position ``after`` or else from now
        on.
        """
        feed = self._feed(table)
        feed.users += 1
        subscriber = Subscriber(frozenset(keys), self._queue_rows, {}, prefix=prefix)
        catch_up = asyncio.create_task(CatchUp(subscriber, feed.positions, lambda: self._read_in_turn(table)).run())
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(START_SECONDS):
                    await feed.started.wait()
            if feed.error is not None or self.closing:
                raise ApiError(
                    "unavailable",
                    f"live rows of {table} are not available now",
                    retry_after_seconds=5,
                    hint="retry later",
                ) from feed.error
            if feed.started.is_set():
                feed.join(subscriber, after)
            async with contextlib.aclosing(self._events(table, feed, subscriber, after)) as events:
                yield events
        finally:
            feed.users -= 1
            feed.subscribers.discard(subscriber)
            await _cancelled(catch_up)
            await self._leave(table, feed)

    async def replace_source(self, source: LiveSource) -> None:
        """Continue with other declarations. The streams of changed views end, because their readers know the old columns."""
        previous_source = self.source
        self.source = source
        changed = [table for table in self._tables if source.identify(table) != previous_source.identify(table)]
        for feed in [self._tables.pop(table) for table in changed]:
            feed.error = TransportError("the view has changed")
            for subscriber in feed.subscribers:
                subscriber.end("changed")
            await _cancelled(feed.task)
            feed.started.set()

    async def close(self) -> None:
        """End all streams and readers."""
        self.closing = True
        for feed in list(self._tables.values()):
            for subscriber in feed.subscribers:
                subscriber.end("closing")
            await _cancelled(feed.task)
        self._tables.clear()

    def _feed(self, table: str) -> _TableFeed:
        found = self._tables.get(table)
        if found is None:
            found = self._tables[table] = _TableFeed(set(), asyncio.Event())
            found.task = asyncio.create_task(self._read(table, found))
        return found

    async def _leave(self, table: str, feed: _TableFeed) -> None:
        if not feed.users and self._tables.get(table) is feed:
            del self._tables[table]
            await _cancelled(feed.task)

    async def _read(self, table: str, feed: _TableFeed) -> None:
        """Run a feed: read the result topic from its end, and offer each batch to all subscribers."""
        try:
            async with self.source.reading(table) as reading:
                feed.positions |= {p: end for p, (_, end) in (await reading.bounds()).items()}
                feed.started.set()
                async for batch in reading.batches(dict(feed.positions)):
                    feed.positions[batch.partition] = batch.next_offset
                    for subscriber in list(feed.subscribers):
                        subscriber.offer(batch)
        except Exception as e:  # noqa: BLE001 — reported to the clients
            feed.error = e
        finally:
            feed.started.set()
            for subscriber in feed.subscribers:
                subscriber.end("failed")
            if self._tables.get(table) is feed and feed.error is not None:
                del self._tables[table]

    async def _events(
        self, table: str, feed: _TableFeed, subscriber: Subscriber, after: Positions | None
    ) -> AsyncGenerator[LiveEvent]:
        """Yield the events of one subscriber: its queued rows, gaps and heartbeats, until its stream ends."""
        if subscriber not in feed.subscribers:
            while not feed.started.is_set():
                yield ping_event(table, after or {})
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(self.heartbeat_seconds):
                        await feed.started.wait()
            if feed.error is not None or self.closing:
                yield end_event("closing" if self.closing else "failed", after or {})
                return
            feed.join(subscriber, after)
        if after is None:
            yield ping_event(table, subscriber.sent)
        is_resuming = after is not None
        while True:
            subscriber.arrived.clear()
            if subscriber.has_gap:
                subscriber.has_gap = False
                yield LiveEvent("gap", GAP)
            elif subscriber.waiting:
                # The portion stays in the queue while it is sent, so that the queue is only empty when all rows are sent.
                portion, sent = subscriber.waiting[0], subscriber.sent
                for number, row in enumerate(portion.rows, 1):
                    subscriber.rows -= 1
                    if row.next_offset > sent[portion.partition]:
                        sent[portion.partition] = row.next_offset
                        yield LiveEvent(row.kind, row.json, event_id(sent), row)
                    if number % ROWS_WITHOUT_PAUSE == 0:
                        await asyncio.sleep(0)
                sent |= portion.reached
                subscriber.waiting.popleft()
                subscriber.emptied.set()
            elif subscriber.ended:
                for event in _list_last_events(subscriber.ended, subscriber.sent):
                    yield event
                return
            elif is_resuming and not subscriber.is_behind.is_set():
                is_resuming = False
                yield ping_event(table, subscriber.sent)
            else:
                try:
                    async with asyncio.timeout(self.heartbeat_seconds):
                        await subscriber.arrived.wait()
                except TimeoutError:
                    yield ping_event(table, subscriber.sent)

    @contextlib.asynccontextmanager
    async def _read_in_turn(self, table: str) -> AsyncIterator[LiveReader]:
        async with self._catching_up, self.source.reading(table) as reader:
            yield reader


async def _cancelled(task: "asyncio.Task[None] | None") -> None:
    if task is not None and task is not asyncio.current_task():
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


def parse_last_event_id(text: str) -> Positions:
    """Parse a Last-Event-ID: ``partition:offset``, comma separated.

    Raises:
        ApiError: it was not created by this API.
    """
    if not _ID.fullmatch(text):
        raise ApiError(
            "bad-parameter", "Last-Event-ID was not created by this API", where="Last-Event-ID", hint="omit it"
        )
    pairs = (part.split(":") for part in text.split(","))
    return {int(p): min(int(offset), 2**63 - 1) for p, offset in pairs}


def event_id(sent: Positions) -> str:
    """Return the id of an event: the sent offset of each partition."""
    return ",".join(f"{p}:{offset}" for p, offset in sorted(sent.items()))


def ping_event(table: str, sent: Positions) -> LiveEvent:
    """Return a heartbeat."""
    return LiveEvent("ping", dumps({"table": table}), event_id(sent))


def end_event(why: str, sent: Positions) -> LiveEvent:
    """Return the last event of a stream that the server ends."""
    data = {
        "dropped": "too slow: the queued rows were not read; reconnect with Last-Event-ID",
        "failed": "the log cannot be read now; reconnect with Last-Event-ID",
        "changed": "the view has changed; reconnect with Last-Event-ID",
        "closing": "the API is shutting down; reconnect with Last-Event-ID",
    }[why]
    return LiveEvent("dropped", f'{{"reason":"{data}"}}', event_id(sent), end=why)


def _list_last_events(why: str, sent: Positions) -> list[LiveEvent]:
    gaps = [LiveEvent("gap", CHANGED_GAP)] if why == "changed" else []
    return [*gaps, end_event(why, sent)]


def revoked_event(reason: str) -> LiveEvent:
    """Return the last event of a stream whose client has lost access; its last id remains valid for another API key."""
    return LiveEvent("revoked", dumps({"reason": reason}))
