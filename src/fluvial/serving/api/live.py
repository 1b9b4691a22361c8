"""Live rows: one consumer per result topic, shared by all subscribers of its table, and a bounded queue for each of them.

Result topics are read outside of any group, decoded in a thread and encoded as JSON. A subscriber that falls behind is
notified and disconnected. With the id of its last event it can resume: the rows that it missed are read from the log by a
separate reader, up to the position of the shared one.
"""

import asyncio
import contextlib
import re
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from functools import cached_property
from typing import Literal, Protocol

from fluvial.errors import TransportError
from fluvial.formats.parsing.timestamps import iso_from_ms
from fluvial.serving.api.formats import dumps
from fluvial.serving.api.problems import ApiError

MAX_CATCHING_UP = 4
MAX_LOADING_SNAPSHOTS = 4
# After this time, a stream starts without a position: Kafka may hang for minutes.
START_SECONDS = 3.0

Positions = Mapping[int, int]
_ID = re.compile(r"\d{1,5}:\d{1,19}(,\d{1,5}:\d{1,19}){0,4095}", re.ASCII)
GAP = '{"reason":"rows after your last event are no longer in the log"}'
ERASED_GAP = '{"reason":"an erasure has removed deletions after your last event"}'
CHANGED_GAP = '{"reason":"the view has changed"}'


@dataclass(frozen=True, slots=True)
class LiveRow:
    """A row: the key of its series as text (`key_text`), the offset after it, its JSON, and the kind of its event.

    That of a view also has its ``identity`` (`ROW`) and ``version``.
    """

    key: str
    next_offset: int
    json: str
    kind: Literal["row", "delete", "gap"] = "row"
    identity: str = ""
    version: int = 0


@dataclass(frozen=True)
class LiveBatch:
    """Rows of one partition up to ``next_offset``; ``watermark_ms``: the latest end of a final window among them.

    ``gap_offset`` is the offset of the first deletion that is left out because it is erased. Clients may still have its row.
    """

    partition: int
    rows: tuple[LiveRow, ...]
    next_offset: int
    watermark_ms: int | None = None
    gap_offset: int | None = None

    def select(self, keys: frozenset[str], prefix: str) -> tuple[LiveRow, ...]:
        """Return the rows of ``keys`` (empty: all) that begin with ``prefix``, in order. All subscribers share the index."""
        rows = self._select_rows(keys, prefix)
        if self.gap_offset is None:
            return rows
        # For every key, or the gap would show which one was erased.
        before = bisect_right(rows, self.gap_offset, key=lambda row: row.next_offset)
        return (*rows[:before], LiveRow("", self.gap_offset + 1, ERASED_GAP, "gap"), *rows[before:])

    def _select_rows(self, keys: frozenset[str], prefix: str) -> tuple[LiveRow, ...]:
        if keys:
            found = [key for key in keys & self._keys if key.startswith(prefix)]
        elif prefix:
            ordered = self._sorted_keys
            end = bisect_right(ordered, prefix, key=lambda key: key[: len(prefix)])
            found = ordered[bisect_left(ordered, prefix) : end]
        else:
            return self.rows
        return tuple(self.rows[i] for i in sorted(i for key in found for i in self._rows_by_key[key]))

    @cached_property
    def _rows_by_key(self) -> dict[str, list[int]]:
        index: dict[str, list[int]] = {}
        for i, row in enumerate(self.rows):
            index.setdefault(row.key, []).append(i)
        return index

    @cached_property
    def _keys(self) -> frozenset[str]:
        return frozenset(self._rows_by_key)

    @cached_property
    def _sorted_keys(self) -> list[str]:
        return sorted(self._rows_by_key)


class LiveReader(Protocol):
    """A reader of a table's result topic."""

    async def bounds(self) -> Mapping[int, tuple[int, int]]:
        """Return the first offset of each partition, and the offset after its last record."""
        ...

    def batches(self, start: Positions) -> AsyncIterator[LiveBatch]:
        """Yield the records from these offsets on, and then new ones, indefinitely."""
        ...


class LiveSource(Protocol):
    """The source of live rows."""

    def reading(self, table: str) -> AbstractAsyncContextManager[LiveReader]:
        """Open a reader; raises `fluvial.errors.FluvialError` if Kafka does not respond."""
        ...

    def tables(self) -> Mapping[str, tuple[str, ...]]:
        """Return the tables with result topics, and the names of the parts of their keys."""
        ...

    def identify(self, table: str) -> object:
        """Return a value that differs in another source if the table's rows have another meaning or form there."""
        ...


@dataclass(frozen=True, slots=True)
class PendingRows:
    """Queued rows of a partition, and the position in each partition once they are sent."""

    partition: int
    rows: tuple[LiveRow, ...]
    reached: dict[int, int]


@dataclass(slots=True, eq=False)
class Subscriber:
    """One client: its queue and position. It receives the rows of ``keys`` (empty: all) that begin with ``prefix``."""

    keys: frozenset[str]
    most_rows: int
    positions: dict[int, int]
    waiting: deque[PendingRows] = field(default_factory=deque)
    rows: int = 0
    arrived: asyncio.Event = field(default_factory=asyncio.Event)
    ended: str = ""
    prefix: str = ""

    def offer(self, batch: LiveBatch) -> None:
        """Queue the matching rows of a batch. If there are too many, the client is disconnected after the queued rows."""
        if self.ended:
            return
        wanted = batch.select(self.keys, self.prefix)
        if self.rows + len(wanted) > self.most_rows:
            self.end("dropped")
            return
        self.rows += len(wanted)
        if wanted or not self.waiting:
            self.waiting.append(PendingRows(batch.partition, wanted, {}))
        self.waiting[-1].reached[batch.partition] = batch.next_offset
        self.arrived.set()

    def end(self, why: str) -> None:
        """End the stream after the queued rows; ``why`` is dropped, failed, changed or closing."""
        self.ended = self.ended or why
        self.arrived.set()


@dataclass(slots=True)
class _TableFeed:
    """A table with at least one client."""

    subscribers: set[Subscriber]
    started: asyncio.Event
    users: int = 0
    positions: dict[int, int] = field(default_factory=dict)
    watermark_ms: int | None = None
    error: Exception | None = None
    task: "asyncio.Task[None] | None" = None

    def join(self, subscriber: Subscriber) -> None:
        """Send all new rows to a subscriber."""
        subscriber.positions = dict(self.positions)
        self.subscribers.add(subscriber)


@dataclass(frozen=True, slots=True)
class LiveEvent:
    """A server-sent event. Some are made of a ``row``, and the last one has the reason of the ``end``, as in `Subscriber`."""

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

    def tables(self) -> Mapping[str, tuple[str, ...]]:
        """Return the tables with live rows, and the names of the parts of their keys."""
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
        """Like `subscribe`, for a client that is admitted."""
        feed = self._feed(table)
        feed.users += 1
        subscriber = Subscriber(frozenset(keys), self._queue_rows, {}, prefix=prefix)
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
                feed.join(subscriber)
            async with contextlib.aclosing(self._events(table, feed, subscriber, after)) as events:
                yield events
        finally:
            feed.users -= 1
            feed.subscribers.discard(subscriber)
            await self._leave(table, feed)

    async def replace_source(self, source: LiveSource) -> None:
        """Continue with other declarations. The streams of changed views end, because their readers know the former columns."""
        former_source = self.source
        self.source = source
        changed = [table for table in self._tables if source.identify(table) != former_source.identify(table)]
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
        try:
            async with self.source.reading(table) as reading:
                feed.positions = {p: end for p, (_, end) in (await reading.bounds()).items()}
                feed.started.set()
                async for batch in reading.batches(dict(feed.positions)):
                    if batch.watermark_ms is not None:
                        feed.watermark_ms = max(feed.watermark_ms or 0, batch.watermark_ms)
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
    ) -> AsyncGenerator[LiveEvent, None]:
        if subscriber not in feed.subscribers:
            while not feed.started.is_set():
                yield ping_event(table, None, after or {})
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(self.heartbeat_seconds):
                        await feed.started.wait()
            if feed.error is not None or self.closing:
                yield end_event("closing" if self.closing else "failed", after or {})
                return
            feed.join(subscriber)
        sent = dict(subscriber.positions)

        def heartbeat() -> LiveEvent:
            # The watermark depends on all series, also on those that the client may not read.
            return ping_event(table, None if subscriber.prefix else feed.watermark_ms, sent)

        if after is not None:
            async with self._catching_up:
                has_sent_gap = False
                async for event in self._read_missed(table, subscriber, after, sent):
                    # A client reads the table again after a gap, which makes up for all that it has missed.
                    if event.kind != "gap" or not has_sent_gap:
                        yield event
                    has_sent_gap |= event.kind == "gap"
            if any(sent[p] < at for p, at in subscriber.positions.items()):
                for event in _list_last_events(subscriber.ended, sent):
                    yield event
                return
        yield heartbeat()
        while True:
            if not subscriber.waiting and not subscriber.ended:
                subscriber.arrived.clear()
                try:
                    async with asyncio.timeout(self.heartbeat_seconds):
                        await subscriber.arrived.wait()
                except TimeoutError:
                    yield heartbeat()
                    continue
            while subscriber.waiting:
                portion = subscriber.waiting.popleft()
                for row in portion.rows:
                    subscriber.rows -= 1
                    if row.next_offset > sent[portion.partition]:
                        sent[portion.partition] = row.next_offset
                        yield LiveEvent(row.kind, row.json, event_id(sent), row)
                sent |= {partition: max(offset, sent[partition]) for partition, offset in portion.reached.items()}
            if subscriber.ended:
                for event in _list_last_events(subscriber.ended, sent):
                    yield event
                return

    async def _read_missed(
        self, table: str, subscriber: Subscriber, after: Positions, sent: dict[int, int]
    ) -> AsyncIterator[LiveEvent]:
        """Yield the rows between ``after`` and the position of the shared reader when the client subscribed."""
        goal = dict(sent)
        async with self.source.reading(table) as reading:
            bounds = await reading.bounds()
            # Partitions that the last event did not include have been added since.
            start = {p: after.get(p, 0) for p in goal if after.get(p, 0) < goal[p]}
            gone = {p: bounds[p][0] for p, at in start.items() if at < bounds[p][0]}
            is_of_another_log = any(p not in goal or at > bounds[p][1] for p, at in after.items())
            if gone or is_of_another_log:
                yield LiveEvent("gap", GAP)
            if not is_of_another_log:  # the client may be ahead of the shared reader
                sent.update(after)
            start |= gone
            sent.update(start)
            left = {p for p, at in start.items() if at < goal[p]}
            if not left:
                return
            async for batch in reading.batches({p: start[p] for p in left}):
                for row in batch.select(subscriber.keys, subscriber.prefix):
                    if row.next_offset <= goal[batch.partition]:
                        sent[batch.partition] = row.next_offset
                        yield LiveEvent(row.kind, row.json, event_id(sent), row)
                sent[batch.partition] = min(batch.next_offset, goal[batch.partition])
                if batch.next_offset >= goal[batch.partition]:
                    left.discard(batch.partition)
                if not left or subscriber.ended:
                    return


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


def ping_event(table: str, watermark_ms: int | None, sent: Positions) -> LiveEvent:
    """Return a heartbeat."""
    return LiveEvent("ping", dumps({"table": table, "watermark": _iso(watermark_ms)}), event_id(sent))


def end_event(why: str, sent: Positions) -> LiveEvent:
    """Return the last event of a stream that the server ends."""
    data = {
        "dropped": "too slow: too many rows were queued; reconnect with Last-Event-ID",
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


def _iso(ms: int | None) -> str | None:
    return None if ms is None else iso_from_ms(ms)
