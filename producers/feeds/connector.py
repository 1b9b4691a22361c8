"""The connector of a social feed: it reads messages, publishes them in batches, and reconnects after failures.

The connector stores its cursor only after a batch is published. Cursors are in a compacted topic, so that any machine can take
over.
"""

import asyncio
import json
import logging
import random
import time
from collections import Counter, OrderedDict
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

from fluvial.base.formats.versions import FEED_CURSOR
from fluvial.base.transport.control import ControlTopic
from fluvial.base.transport.publisher import ProducerRecord, Publisher
from fluvial.errors import FluvialError
from fluvial.producers.feeds.messages import ALL_POSTS, UNKNOWN, FeedMessage
from fluvial.producers.feeds.post_table import as_row
from fluvial.producers.feeds.sources import FeedBrokenError, FeedSource
from fluvial.producers.gateway.validation import EventValidator, ValidatedBatch
from fluvial.settings import KafkaSettings

log = logging.getLogger(__name__)

BATCH_POSTS = 500
BATCH_SECONDS = 1.0
MAX_RECENT_POSTS = 50_000
MAX_REASONS = 1_000
RETRY_SECONDS = (0.5, 60.0)

CURSORS_TOPIC = "fluvial.feeds.cursors"


class FeedCursors:
    """Stores the latest cursor of each feed, by the feed's name."""

    def __init__(self, kafka: KafkaSettings, publisher: Publisher) -> None:
        self._topic = ControlTopic(kafka, kafka.topic(CURSORS_TOPIC), _encode_cursor, _decode_cursor, is_required=True)
        self._publisher = publisher

    async def write(self, name: str, cursor: str) -> None:
        """Store a feed's cursor. Returns when Kafka has acknowledged it.

        Raises:
            PublishError: Kafka did not acknowledge it.
        """
        record = ProducerRecord(name.encode(), self._topic.encode(cursor), partition=0)
        await (await self._publisher.publish_records(self._topic.name, [record]))

    async def read(self, name: str) -> str | None:
        """Return a feed's latest cursor, or None if it has none.

        Raises:
            TransportError: Kafka does not respond, or the topic does not exist.
        """
        return await asyncio.to_thread(self._topic.read_newest, name)


def _encode_cursor(cursor: str) -> bytes:
    return json.dumps({"cursor": cursor, "written": datetime.now(UTC).isoformat(timespec="milliseconds")}).encode()


def _decode_cursor(value: bytes) -> str:
    return str(FEED_CURSOR.parse(value, CURSORS_TOPIC)["cursor"])


class FeedConnector:
    """Publishes the messages of one source to the topics of posts and deletions, and optionally to a changing table.

    A cursor is stored only after Kafka has acknowledged everything before it. Messages that a feed repeats are recognised here as
    long as they are in memory, and later by workers, by ``post_id``.

    ``posts``, ``deletions`` and ``table`` validate and encode the events of these three targets. ``posts`` is None if only the
    table gets posts. The other two have one validator for each pseudonym key, the current one last, because the author of a
    deleted account has another pseudonym with each key.

    Attributes:
        counts: has the keys post, edit, deletion, other, unreadable, rejected, repeated, reconnected and gaps.
        reasons: counts why messages were rejected or unreadable.
        problem: the reason why no messages arrive, or None.
    """

    def __init__(
        self,
        source: FeedSource,
        posts: EventValidator | None,
        deletions: Sequence[EventValidator],
        publisher: Publisher,
        cursors: FeedCursors,
        *,
        table: Sequence[EventValidator] = (),
        retry_seconds: tuple[float, float] = RETRY_SECONDS,
        clock_ms: Callable[[], int] = lambda: time.time_ns() // 1_000_000,
    ) -> None:
        self._source = source
        self._posts = posts
        self._deletions = deletions
        self._table = table
        self._publisher = publisher
        self._cursors = cursors
        self._clock_ms = clock_ms
        self._retry_seconds = retry_seconds
        self._recent: OrderedDict[str, str] = OrderedDict()
        self.counts: Counter[str] = Counter()
        self.reasons: Counter[str] = Counter()
        self.problem: str | None = "not connected yet"

    async def run(self, stop: asyncio.Event, report: Callable[[Counter[str]], None] = lambda _: None) -> None:
        """Run until ``stop`` is set or the source ends.

        Raises:
            PublishError: Kafka did not acknowledge a batch. Run it again; no messages are lost.
        """
        cursor = await self._cursors.read(self._source.label)
        delay, longest = self._retry_seconds
        while not stop.is_set():
            try:
                async for batch in self._batches(cursor, stop):
                    cursor = await self._publish(batch, cursor)
                    self.problem = None
                    report(self.counts)
                    delay = self._retry_seconds[0]
                if not self._source.endless or stop.is_set():
                    return
            except FeedBrokenError as e:
                self.counts["reconnected"] += 1
                self.problem = e.message
                log.warning("%s; reconnecting", e.message)
            with suppress(TimeoutError):
                await asyncio.wait_for(stop.wait(), delay * random.uniform(0.5, 1.0))  # noqa: S311 – jitter
            delay = min(longest, 2 * delay)

    async def _batches(self, cursor: str | None, stop: asyncio.Event) -> AsyncIterator[list[FeedMessage]]:
        """Yield messages in batches, limited by number and time; after an error, first those received before it."""
        batch: list[FeedMessage] = []
        stopping = asyncio.ensure_future(stop.wait())
        async with aclosing(self._source.messages(cursor)) as found:  # type: ignore[type-var]
            following = asyncio.ensure_future(anext(found))
            until = time.monotonic() + BATCH_SECONDS
            try:
                while True:
                    left = max(0.0, until - time.monotonic()) if batch else None
                    await asyncio.wait({following, stopping}, timeout=left, return_when=asyncio.FIRST_COMPLETED)
                    if following.done():
                        try:
                            batch.append(following.result())
                        except StopAsyncIteration:
                            break
                        except FluvialError:
                            if batch:
                                yield batch
                            raise
                        following = asyncio.ensure_future(anext(found))
                    if stopping.done():
                        break
                    if batch and (len(batch) >= BATCH_POSTS or time.monotonic() >= until):
                        yield batch
                        batch, until = [], time.monotonic() + BATCH_SECONDS
                if batch:
                    yield batch
            finally:
                stopping.cancel()
                following.cancel()
                await asyncio.gather(following, return_exceptions=True)

    async def _publish(self, batch: list[FeedMessage], cursor: str | None) -> str | None:
        """Publish a batch, store its last cursor, and return the cursor from which to resume."""
        posts = [f for f in batch if f.kind == "post" and self._is_new(f)]
        self._count("post", posts, await self._publish_events(self._posts or self._table[-1], posts))
        gone = [f for f in batch if f.kind == "deletion" and self._is_new(f)]
        self._count("deletion", gone, await self._publish_events(self._deletions[-1], gone))
        accounts = [f for f in gone if f.fields["post_id"].endswith(ALL_POSTS)]
        for earlier in self._deletions[:-1]:
            await self._publish_events(earlier, accounts)
        edits = [message for message in batch if message.kind == "edit"]
        if self._table:
            unwritten = [*posts, *gone] if self._posts else gone
            accepted = [message for message in unwritten if _name(message) in self._recent]
            await self._publish_rows(accepted, edits, accounts)
        elif edits:
            self.counts["other"] += len(edits)
        for f in batch:
            if f.kind in ("other", "unreadable"):
                self.counts[f.kind] += 1
                if f.reason:
                    self._count_reason(f.reason)
            elif f.kind == "gap":
                self.counts["gaps"] += 1
                log.warning("%s: gap: %s", self._source.label, f.reason)
        after = next((f.cursor for f in reversed(batch) if f.cursor is not None), cursor)
        if after is not None and after != cursor:
            await self._cursors.write(self._source.label, after)
        return after

    async def _publish_rows(
        self, messages: list[FeedMessage], edits: list[FeedMessage], accounts: list[FeedMessage]
    ) -> None:
        """Write to the table. ``accounts`` are those of the posts and deletions in ``messages`` that delete an account."""
        *earlier_validators, validator = self._table
        self._count_rejected(messages, await self._publish_events(validator, messages))
        self._count("edit", edits, await self._publish_events(validator, edits))
        for number, earlier in enumerate(earlier_validators):
            # Each pseudonym of the author needs a row, and so a primary key, of its own.
            renamed = [
                replace(account, fields={**account.fields, "post_id": f"{number}/{account.fields['post_id']}"})
                for account in accounts
            ]
            await self._publish_events(earlier, renamed)

    async def _publish_events(self, validator: EventValidator, found: list[FeedMessage]) -> ValidatedBatch | None:
        """Publish messages, and return when Kafka has acknowledged them."""
        if not found:
            return None
        events = [as_row(f, validator.table.types) if validator.table else self._complete_fields(f) for f in found]
        checked = await asyncio.to_thread(validator.from_objects, events, self._clock_ms())
        await (await self._publisher.publish(checked.topic, checked.keys, checked.values))
        return checked

    def _count(self, kind: str, found: list[FeedMessage], checked: ValidatedBatch | None) -> None:
        if checked is not None:
            self.counts[kind] += checked.accepted
        self._count_rejected(found, checked)

    def _count_rejected(self, messages: list[FeedMessage], checked: ValidatedBatch | None) -> None:
        if checked is None:
            return
        self.counts["rejected"] += len(checked.rejected)
        for r in checked.rejected:
            self._count_reason(r.reason)
            self._recent.pop(_name(messages[r.index]), None)  # it may be corrected and sent again

    def _count_reason(self, reason: str) -> None:
        self.reasons[reason if reason in self.reasons or len(self.reasons) < MAX_REASONS else "others"] += 1

    def _complete_fields(self, found: FeedMessage) -> dict[str, Any]:
        """Return the fields. For a deletion without an author, add the author if the post is still in memory."""
        fields = dict(found.fields)
        if found.kind == "deletion" and fields["author_id"] == UNKNOWN:
            fields["author_id"] = self._recent.get(f"post {fields['post_id']}") or UNKNOWN
        return fields

    def _is_new(self, found: FeedMessage) -> bool:
        """Return whether a message is not among the recent ones, and remember it with its author."""
        if not isinstance(found.fields.get("post_id"), str):
            return True  # the validation rejects it with a reason
        name = _name(found)
        if name in self._recent:
            self._recent.move_to_end(name)
            self.counts["repeated"] += 1
            return False
        self._recent[name] = str(found.fields.get("author_id"))
        if len(self._recent) > MAX_RECENT_POSTS:
            self._recent.popitem(last=False)
        return True


def _name(found: FeedMessage) -> str:
    return f"{found.kind} {found.fields.get('post_id')}"
