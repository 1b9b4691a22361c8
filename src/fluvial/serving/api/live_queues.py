"""The bounded queue of one client of a live stream, and how the client catches up when its rows do not fit.

All clients of a view share one reader of the log, the view's result topic. That reader waits for no client, so after a burst or a
reconnection a client is behind it. A separate reader then fills the client's queue from the log, at the client's pace, until it
has reached the shared reader. `fluvial.serving.api.live` takes the rows from the queue and sends them.
"""

import asyncio
import contextlib
import logging
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field

from fluvial.serving.api.live_rows import LiveBatch, LiveReader, LiveRow, Positions

log = logging.getLogger(__name__)

# A client that is behind is dropped if it takes no row for so long.
STALL_SECONDS = 10.0
# Few separate readers are open at a time. A client gives up its reader after this time, so that a slow one blocks no other.
TURN_SECONDS = 1.0


@dataclass(frozen=True, slots=True)
class PendingRows:
    """Queued rows of a partition, and the position in each partition once they are sent."""

    partition: int
    rows: Sequence[LiveRow]
    reached: dict[int, int]


@dataclass(slots=True, eq=False)
class Subscriber:
    """One client. It receives the rows of ``keys`` (empty: all) that begin with ``prefix``.

    Attributes:
        positions: by partition, the offset before which all its rows are queued or sent.
        sent: by partition, the offset before which all its rows are sent.
        rows: the number of rows in the queue ``waiting``; at most ``most_rows``.
        has_gap: whether it must be told, before its next row, that the log has lost rows.
        ended: why its stream ends; empty while it goes on.
        arrived: set to wake the sender, when there is something new to send.
        emptied: set when the sender has removed an entry from the queue.
        is_behind: set while the shared reader skips it, and a separate reader must fill its queue.
    """

    keys: frozenset[str]
    most_rows: int
    positions: dict[int, int]
    prefix: str = ""
    sent: dict[int, int] = field(default_factory=dict)
    waiting: deque[PendingRows] = field(default_factory=deque)
    rows: int = 0
    has_gap: bool = False
    ended: str = ""
    arrived: asyncio.Event = field(default_factory=asyncio.Event)
    emptied: asyncio.Event = field(default_factory=asyncio.Event)
    is_behind: asyncio.Event = field(default_factory=asyncio.Event)

    def start_at(self, positions: Positions) -> None:
        """Continue at these offsets. Its queue must be empty."""
        self.positions = dict(positions)
        self.sent = dict(positions)

    def offer(self, batch: LiveBatch) -> None:
        """Queue the matching rows of the shared reader's batch, as far as they fit."""
        if self.ended or self.is_behind.is_set():
            return
        if self.enqueue(batch, batch.select(self.keys, self.prefix)):
            self.is_behind.set()

    def enqueue(self, batch: LiveBatch, rows: Sequence[LiveRow]) -> Sequence[LiveRow]:
        """Queue some rows of a batch, and return those that do not fit."""
        room = self.most_rows - self.rows
        fitting, rest = rows[:room], rows[room:]
        if rest and not fitting:
            return rest
        self.rows += len(fitting)
        if fitting or not self.waiting:
            self.waiting.append(PendingRows(batch.partition, fitting, {}))
        # A separate reader can have been ahead of the shared one.
        reached = max(fitting[-1].next_offset if rest else batch.next_offset, self.positions.get(batch.partition, 0))
        self.waiting[-1].reached[batch.partition] = self.positions[batch.partition] = reached
        self.arrived.set()
        return rest

    async def wait_until_empty(self, seconds: float) -> bool:
        """Return whether the client takes all queued rows within some time."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while self.waiting:
                    self.emptied.clear()
                    await self.emptied.wait()
        return not self.waiting

    def end(self, why: str) -> None:
        """End the stream after the queued rows; ``why`` is dropped, failed, changed or closing."""
        self.ended = self.ended or why
        self.arrived.set()


class CatchUp:
    """Fills the queue of a subscriber whenever it is behind.

    ``goal`` is the position of the shared reader, which keeps moving. ``open_reader`` waits until it is the subscriber's turn.
    """

    def __init__(
        self,
        subscriber: Subscriber,
        goal: Positions,
        open_reader: Callable[[], AbstractAsyncContextManager[LiveReader]],
    ) -> None:
        self._subscriber = subscriber
        self._goal = goal
        self._open_reader = open_reader
        self._has_queued_gap = False

    async def run(self) -> None:
        """Run until the subscriber's stream ends."""
        subscriber = self._subscriber
        try:
            while not subscriber.ended:
                await subscriber.is_behind.wait()
                await self._wait_for_client()
                if not subscriber.ended:
                    async with self._open_reader() as reader:
                        await self._take_turn(reader)
        except Exception as error:  # noqa: BLE001 — reported to the client
            log.warning("api: a live client cannot catch up: %s", error)
            subscriber.end("failed")

    async def _wait_for_client(self) -> None:
        """Wait until the queue is empty, or drop a client that does not read."""
        subscriber = self._subscriber
        rows_before = subscriber.rows
        while not await subscriber.wait_until_empty(STALL_SECONDS):
            if subscriber.rows == rows_before:
                subscriber.end("dropped")
                return
            rows_before = subscriber.rows

    async def _take_turn(self, reader: LiveReader) -> None:
        """Queue rows from a separate reader, until the subscriber has caught up or `TURN_SECONDS` have passed."""
        await self._move_into_log(reader)
        if self._rejoin():
            return
        deadline = time.monotonic() + TURN_SECONDS
        async for batch in reader.batches(dict(self._subscriber.positions)):
            if self._subscriber.ended or not await self._queue_batch(batch, deadline):
                return
            if self._rejoin() or time.monotonic() >= deadline:
                return

    async def _move_into_log(self, reader: LiveReader) -> None:
        """Move the subscriber's positions into the range of offsets that the log has. Note a gap if it has missed rows."""
        subscriber = self._subscriber
        bounds = await reader.bounds()
        # Partitions that its last event did not include have been added since.
        starts = {partition: subscriber.positions.get(partition, 0) for partition in self._goal}
        is_of_another_log = any(p not in self._goal or at > bounds[p][1] for p, at in subscriber.positions.items())
        if is_of_another_log:
            starts = {partition: min(at, self._goal[partition]) for partition, at in starts.items()}
        gone = {partition: bounds[partition][0] for partition, at in starts.items() if at < bounds[partition][0]}
        subscriber.start_at(starts | gone)
        self._has_queued_gap = bool(gone) or is_of_another_log
        subscriber.has_gap |= self._has_queued_gap
        if subscriber.has_gap:
            subscriber.arrived.set()

    async def _queue_batch(self, batch: LiveBatch, deadline: float) -> bool:
        """Queue the subscriber's rows of a batch, and return whether all have fitted before the deadline."""
        subscriber = self._subscriber
        rows: Sequence[LiveRow] = batch.select(subscriber.keys, subscriber.prefix)
        if (
            self._has_queued_gap
        ):  # a client reads the table again after a gap, which makes up for all that it has missed
            rows = [row for row in rows if row.kind != "gap"]
        self._has_queued_gap |= batch.gap_offset is not None
        while rows := subscriber.enqueue(batch, rows):
            if not await subscriber.wait_until_empty(deadline - time.monotonic()) or subscriber.ended:
                return False
        return True

    def _rejoin(self) -> bool:
        """Hand the subscriber back to the shared reader if it has reached that one, and return whether it has."""
        subscriber = self._subscriber
        if any(subscriber.positions[partition] < at for partition, at in self._goal.items()):
            return False
        subscriber.is_behind.clear()
        subscriber.arrived.set()
        return True
