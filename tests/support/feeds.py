"""A feed connector without Kafka. Tests provide its publisher and cursors."""

import asyncio
from collections.abc import Callable

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import StaticSchemas, load_schema, read_datum
from fluvial.producers.convert.privacy import NO_PRIVACY_RULES, PrivacyRules
from fluvial.producers.feeds.connector import FeedConnector
from fluvial.producers.feeds.sources import FeedSource
from fluvial.producers.gateway.validation import EventValidator
from support.gateway_ingest import POSTS, HeldPublisher, event_validator
from support.transport import eventually


def deletions(privacy: PrivacyRules = NO_PRIVACY_RULES) -> EventValidator:
    """Return the validator of post deletions."""
    schema = load_schema("fluvial.social.PostDeletion")
    return EventValidator(
        "social.deletions", schema, key="author_id", event_time="event_time", not_empty=frozenset({"author_id"}),
        encoder=Encoder(schema, 1), decoder=Decoder(schema, StaticSchemas({1: schema})), max_ahead_ms=10**15, privacy=privacy,
    )  # fmt: skip


class MemoryCursors:
    """Stores cursors in memory and asserts that all records are acknowledged before a cursor is written."""

    def __init__(self, publisher: HeldPublisher) -> None:
        self.written: list[str] = []
        self._publisher = publisher

    async def read(self, name: str) -> str | None:
        """Return the last written cursor."""
        return self.written[-1] if self.written else None

    async def write(self, name: str, cursor: str) -> None:
        assert self._publisher.held == 0, "the cursor was written before the records were acknowledged"
        self.written.append(cursor)


def feeder(
    source: FeedSource, publisher: HeldPublisher, cursors: MemoryCursors, privacy: PrivacyRules = NO_PRIVACY_RULES
) -> FeedConnector:
    """Return a feed connector that retries after a short time."""
    return FeedConnector(
        source, event_validator(POSTS, privacy), [deletions()], publisher, cursors, retry_seconds=(0.01, 0.05)  # type: ignore[arg-type]
    )  # fmt: skip


async def run_until(feed: FeedConnector, done: Callable[[], bool]) -> None:
    """Run the feed until ``done`` returns true, then stop it gracefully."""
    stop = asyncio.Event()
    running = asyncio.create_task(feed.run(stop))
    await eventually(lambda: done() or running.done())
    stop.set()
    await running


def published(publisher: HeldPublisher, topic: str) -> list[dict[str, object]]:
    """Return the events published to a topic, in order."""
    schema = load_schema("fluvial.social.SocialPost" if topic == POSTS else "fluvial.social.PostDeletion")
    return [read_datum(value or b"", schema) for t, _, value in publisher.records if t == topic]
