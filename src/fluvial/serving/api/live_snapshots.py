"""Live streams that begin with the current rows of a view.

    result topic   ───────────┬───────────────────────┬──────────────▶
                      the sink's commit,        the end of the log,
                      before the table is read  after that

The log is the result topic. The view's Cassandra table has all records before the commit, and perhaps any later ones. Merging it
with the records from the commit to the end gives the view as of that end, however far the sink lags. That is the "snapshot" here.
The changes continue from there, without those that are not newer than what the client has: a restarted worker repeats some.

A stream has one snapshot. If it cannot go on, such as after a rebuild, it ends, and the client reconnects for another.
"""

import asyncio
import logging
import sqlite3
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Sequence
from contextlib import aclosing, asynccontextmanager, closing
from dataclasses import dataclass
from typing import Protocol

from fluvial.base.formats.row_versions import generation_of, last_version
from fluvial.base.output.json_values import dumps
from fluvial.errors import FluvialError
from fluvial.serving.api.live import LiveEvent, LiveHub, event_id, parse_last_event_id, ping_event
from fluvial.serving.api.live_rows import LiveRow, Positions
from fluvial.serving.api.row_versions import RowVersions, SnapshotTooLargeError

log = logging.getLogger(__name__)

# How long a stream may stay with the replaced version of a view after the switch, apart from the wait for its next event.
GENERATION_SECONDS = 2.0
CHANGED = "the view has changed"
MISSED = "changes are no longer in the log"


class StreamEndedError(Exception):
    """A stream cannot go on. The client gets the reason."""


@dataclass(frozen=True, slots=True)
class ViewGeneration:
    """The newest generation of a view. While it ``is_held``, readers still get the rows of the previous one."""

    number: int
    is_held: bool = False


class StoredView(Protocol):
    """What a snapshot needs apart from the result topic. All methods block, and raise a `FluvialError` without an answer."""

    def read_sink_positions(self) -> Positions:
        """Return the offsets in the result topic before which all records are in the table."""
        ...

    def read_generation(self, max_age_seconds: float) -> ViewGeneration:
        """Return the view's generation, as it was at most ``max_age_seconds`` ago."""
        ...

    def read_rows(self) -> Iterator[Sequence[LiveRow]]:
        """Yield the table's rows with their versions, at least those that the client asks for.

        Raises:
            StreamEndedError: the table has other columns than the declaration.
        """
        ...


class SnapshotStream:
    """The events of one client: ``snapshot``, the current rows, ``ready``, and then the changes.

    It gets the rows of ``keys`` (empty: all) that begin with ``prefix``.
    """

    def __init__(self, hub: LiveHub, view: str, stored: StoredView, keys: Sequence[str], prefix: str = "") -> None:
        self._hub = hub
        self._source = hub.source
        self._view = view
        self._stored = stored
        self._keys = frozenset(keys)
        self._prefix = prefix
        # The generation of the snapshot. Later versions belong to a rebuild, including its deletions of this generation's rows.
        self._generation = 0
        self._awaits_switch = False

    @asynccontextmanager
    async def subscribe(self) -> AsyncIterator[AsyncIterator[LiveEvent]]:
        """Provide the events.

        Raises:
            ApiError: there are too many clients.
        """
        with self._hub.admit(), closing(RowVersions()) as versions:
            async with aclosing(self._report_end(versions)) as events:
                yield events

    async def _report_end(self, versions: RowVersions) -> AsyncGenerator[LiveEvent]:
        try:
            async with aclosing(self._send_all(versions)) as events:
                async for event in events:
                    yield event
        except StreamEndedError as error:
            yield _dropped_event(str(error))
        except SnapshotTooLargeError as error:
            yield LiveEvent("refused", dumps({"reason": f"{error.message}; {error.hint}"}))
        except (FluvialError, sqlite3.Error) as error:
            log.warning("api: live stream of %s: %s", self._view, error)
            yield _dropped_event("the rows cannot be read now")

    async def _send_all(self, versions: RowVersions) -> AsyncGenerator[LiveEvent]:
        loading = asyncio.create_task(self._load(versions))
        try:
            while not (await asyncio.wait([loading], timeout=self._hub.heartbeat_seconds))[0]:
                self._check_running()
                yield ping_event(self._view, {})
        finally:
            loading.cancel()
        positions = loading.result()
        yield LiveEvent("snapshot", dumps({"table": self._view}))
        row_count = 0
        while (page := await asyncio.to_thread(versions.take_page)) is not None:
            self._check_running()
            row_count += len(page)
            for json in page:
                yield LiveEvent("row", json)
        yield LiveEvent("ready", dumps({"table": self._view, "rows": row_count}), event_id(positions))
        # A client that has stopped reading for a while continues from the log. Dropping it would cost another snapshot.
        while True:
            self._check_running()
            async with self._hub.follow(self._view, self._keys, positions, self._prefix) as events:
                async for event in events:
                    positions = parse_last_event_id(event.id) if event.kind == "dropped" else positions
                    if await self._should_send(event, versions):
                        yield event

    def _check_running(self) -> None:
        if self._hub.closing:
            raise StreamEndedError("the API is shutting down")
        if self._hub.source.identify(self._view) != self._source.identify(self._view):
            raise StreamEndedError(CHANGED)

    async def _load(self, versions: RowVersions) -> Positions:
        """Fill the snapshot, and return the position in the log after it."""
        async with self._hub.snapshot_slots:
            generation = await asyncio.to_thread(self._stored.read_generation, 0)
            self._awaits_switch = generation.is_held
            self._generation = generation.number - 1 if generation.is_held else generation.number
            committed = await asyncio.to_thread(self._stored.read_sink_positions)
            pages = self._stored.read_rows()
            while (rows := await asyncio.to_thread(next, pages, None)) is not None:
                await asyncio.to_thread(self._merge, versions, rows)
            ends = await self._merge_log(versions, committed)
            if await asyncio.to_thread(self._stored.read_generation, 0) != generation:
                raise StreamEndedError(CHANGED)
            return ends

    async def _merge_log(self, versions: RowVersions, committed: Positions) -> Positions:
        """Add the records that the table may have lacked, and return the ends of the log."""
        async with self._source.reading(self._view) as reader:
            bounds = await reader.bounds()
            if any(committed.get(partition, first) < first for partition, (first, _) in bounds.items()):
                raise StreamEndedError(MISSED)
            starts = {partition: committed.get(partition, first) for partition, (first, _) in bounds.items()}
            ends = {partition: end for partition, (_, end) in bounds.items()}
            unread = {partition for partition, end in ends.items() if starts[partition] < end}
            if not unread:
                return ends
            async for batch in reader.batches({partition: starts[partition] for partition in unread}):
                if batch.gap_offset is not None:
                    raise StreamEndedError(MISSED)
                rows = [row for row in batch.rows if row.next_offset <= ends[batch.partition]]
                await asyncio.to_thread(self._merge, versions, rows)
                if batch.next_offset >= ends[batch.partition]:
                    unread.discard(batch.partition)
                if not unread:
                    break
        return ends

    def _merge(self, versions: RowVersions, rows: Sequence[LiveRow]) -> None:
        """Add the client's rows among ``rows`` to the snapshot, except those of a rebuild that readers do not get yet."""
        if self._awaits_switch:
            rows = [row for row in rows if not self._is_of_rebuild(row)]
        else:  # workers may have a higher `worker.generation` than this process
            self._generation = max([self._generation, *(generation_of(row.version) for row in rows)])
        versions.merge(row for row in rows if self._is_selected(row))

    def _is_selected(self, row: LiveRow) -> bool:
        return (not self._keys or row.key in self._keys) and row.key.startswith(self._prefix)

    def _is_of_rebuild(self, row: LiveRow) -> bool:
        return row.version >= last_version(self._generation)

    async def _should_send(self, event: LiveEvent, versions: RowVersions) -> bool:
        """Return whether the client gets an event of the shared reader.

        Raises:
            StreamEndedError: it needs another snapshot.
        """
        if event.kind == "gap":
            self._check_running()
            raise StreamEndedError(MISSED)
        if event.row is not None and self._is_of_rebuild(event.row):
            await self._check_held(GENERATION_SECONDS if self._awaits_switch else 0)
            self._awaits_switch = True
            return False
        if self._awaits_switch:
            await self._check_held(GENERATION_SECONDS)
        if event.kind == "dropped":
            if event.end == "failed":
                raise StreamEndedError("the log cannot be read now")
            return False
        return event.row is None or versions.admit(event.row)

    async def _check_held(self, max_age_seconds: float) -> None:
        """End the stream unless readers still get the rows from before the rebuild."""
        if not (await asyncio.to_thread(self._stored.read_generation, max_age_seconds)).is_held:
            raise StreamEndedError(CHANGED)


def _dropped_event(reason: str) -> LiveEvent:
    return LiveEvent("dropped", dumps({"reason": f"{reason}; reconnect for a new snapshot"}))
