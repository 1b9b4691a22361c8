"""The process ``fluvial feed``, which publishes the posts of a public stream to Kafka.

A "source" here is Bluesky, Mastodon, Wikimedia, or NDJSON from a file or command. This module creates the source, the missing
topics and the validators, which check, pseudonymize and encode events. It then runs a `FeedConnector`.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Literal

from fluvial.base.diagnostics import metrics
from fluvial.base.diagnostics.metrics import MetricFamily
from fluvial.base.formats.avro.schema import load_schema
from fluvial.base.transport.admin import admin_client, partition_counts
from fluvial.base.transport.publisher import Publisher, open_publisher
from fluvial.base.transport.registry import Registry, open_registry
from fluvial.deployment.monitoring.health import monitored
from fluvial.deployment.provision.key_fingerprints import claim_pseudonym_keys
from fluvial.deployment.provision.topics import ensure_topics, retention_ms, topic_spec
from fluvial.errors import PublishError, SettingsError
from fluvial.producers.convert.privacy import DELETIONS, check_private_fields, fields_of_topic, pseudonym_keys
from fluvial.producers.event_topics import EventTopic, event_topic
from fluvial.producers.feeds.connector import CURSORS_TOPIC, FeedConnector, FeedCursors
from fluvial.producers.feeds.post_table import find_post_table
from fluvial.producers.feeds.sources import EventStreamSource, FeedSource, JetstreamSource, NdjsonSource
from fluvial.producers.gateway.validation import EventValidator, event_validator
from fluvial.producers.kafka_clock import event_clock
from fluvial.services.lifecycle import stop_on_signal
from fluvial.settings import KafkaSettings, Settings
from fluvial.stream_apps.plan.graph import Catalog

log = logging.getLogger(__name__)

# After a signal, Kafka gets this long to acknowledge the remaining records.
ENDING_SECONDS = 5.0
POSTS_TOPIC = "social.posts"
JETSTREAM2 = "wss://jetstream.us-east.bsky.network/xrpc/network.bsky.jetstream.subscribeEvents"
URLS = {
    "bluesky": "wss://jetstream2.us-east.bsky.network/subscribe",
    "mastodon": "https://mastodon.social/api/v1/streaming/public",
    "wikimedia": "https://stream.wikimedia.org/v2/stream/recentchange",
}


def source_of(
    kind: str,
    *,
    name: str | None,
    url: str | None,
    token: str | None,
    path: Path | None,
    command: str | None,
    cursor_field: str | None = None,
    jetstream: Literal[1, 2] = 1,
    contact: str | None = None,
) -> FeedSource:
    """Return the source that the options of ``fluvial feed`` describe. ``kind`` is "ndjson" or a key of `URLS`.

    Raises:
        SettingsError: an option is missing, or belongs to another kind of feed.
    """
    source: FeedSource
    other = (
        {"--url": url} if kind == "ndjson" else {"--file": path, "--command": command, "--cursor-field": cursor_field}
    )
    if kind not in ("mastodon", "wikimedia"):
        other["--contact"] = contact
    if wrong := [option for option, value in other.items() if value is not None]:
        raise SettingsError(
            f"{', '.join(wrong)} cannot be used with a feed of {kind}", hint="see `fluvial feed --help`"
        )
    if kind == "ndjson":
        if (path is None) == (command is None):
            raise SettingsError("an ndjson feed needs --file or --command", hint="use one of them")
        source = NdjsonSource(
            name or (path.name if path else "command"), path=path, command=command, cursor_field=cursor_field
        )
    elif kind == "bluesky":
        source = JetstreamSource(url or (URLS[kind] if jetstream == 1 else JETSTREAM2), jetstream)
    elif kind in URLS:
        source = EventStreamSource(kind, url or URLS[kind], token, contact)
    else:
        raise SettingsError(f"unknown feed {kind}", hint=f"use {', '.join(URLS)} or ndjson")
    if name is not None:
        source.label = name
    return source


async def run_feed(
    settings: Settings,
    catalog: Catalog,
    source: FeedSource,
    report: Callable[[Counter[str]], None],
    table_name: str | None = None,
) -> FeedConnector:
    """Publish a feed until SIGINT or SIGTERM, or until the source ends; return the connector with its counts.

    ``table_name`` names a changing table that also gets the posts, edits and deletions.

    Raises:
        FluvialError: Kafka or the registry does not answer, or Kafka did not acknowledge records.
    """
    check_private_fields(settings.gateway, catalog)
    await asyncio.to_thread(claim_pseudonym_keys, settings, {*catalog.event_topics, settings.kafka.topic(POSTS_TOPIC)})
    with stop_on_signal() as stop, open_registry(settings.registry) as registry:
        table = await asyncio.to_thread(table_validators, settings, catalog, registry, table_name) if table_name else []
        await asyncio.to_thread(_create_topics, settings.kafka, catalog)
        if table and settings.kafka.topic(POSTS_TOPIC) not in catalog.event_topics:  # only that table gets posts
            posts = None
            deletions = await asyncio.to_thread(_deletion_validators, settings, registry)
        else:
            posts, deletions = await asyncio.to_thread(feed_validators, settings, catalog, registry)
        counted = await asyncio.to_thread(partition_counts, settings.kafka, {(posts or table[-1]).topic})
        clock_ms = await asyncio.to_thread(event_clock, settings.kafka, counted)
        # The order decides between the versions of a post, so no record may be stored after a lost one.
        async with open_publisher(settings.kafka, gapless=True) as publisher:
            cursors = FeedCursors(settings.kafka, publisher)
            feeder = FeedConnector(source, posts, deletions, publisher, cursors, table=table, clock_ms=clock_ms)
            async with monitored(
                settings.watch, "feed", lambda: feeder.problem, lambda: feed_metrics(source.label, feeder.counts)
            ):
                await _run_connector(feeder, publisher, stop, report)
    return feeder


async def _run_connector(
    feeder: FeedConnector, publisher: Publisher, stop: asyncio.Event, report: Callable[[Counter[str]], None]
) -> None:
    """Run until ``stop``, then end soon even if Kafka does not answer: posts after the last cursor are read again."""

    async def give_up() -> None:
        await stop.wait()
        while True:
            await asyncio.sleep(ENDING_SECONDS)
            await publisher.flush_or_abandon(0)

    giving_up = asyncio.create_task(give_up())
    try:
        await feeder.run(stop, report)
    except PublishError as e:
        if not stop.is_set():
            raise
        log.warning("%s; unacknowledged posts will be read again after the next start", e)
    finally:
        giving_up.cancel()


def feed_metrics(feed: str, counts: Mapping[str, int]) -> Iterator[MetricFamily]:
    """Yield a connector's counts as metrics."""
    outcomes = ("post", "edit", "deletion", "other", "unreadable", "rejected", "repeated")
    yield MetricFamily(metrics.FEED_POSTS, {(feed, o): counts[o] for o in outcomes})
    yield MetricFamily(metrics.FEED_BREAKS, {(feed, kind): counts[kind] for kind in ("reconnected", "gaps")})


def _create_topics(kafka: KafkaSettings, catalog: Catalog) -> None:
    """Create the feeds' own topics if they are missing: cursors, and deletions if no table stores them."""
    topics = [replace(topic_spec(kafka.topic(CURSORS_TOPIC), kafka, {"cleanup.policy": "compact"}), partitions=1)]
    if (deletions := kafka.topic(DELETIONS)) not in catalog.event_topics:
        topics.append(topic_spec(deletions, kafka, {"retention.ms": str(retention_ms(kafka.retention_hours))}))
    ensure_topics(admin_client(kafka), topics)


def feed_validators(
    settings: Settings, catalog: Catalog, registry: Registry
) -> tuple[EventValidator, list[EventValidator]]:
    """Return the validator of posts, and the validators of deletions."""
    posts = event_topic(catalog, settings.kafka.topic(POSTS_TOPIC))
    return event_validator(settings, posts, registry, settings.gateway.pseudonyms), _deletion_validators(
        settings, registry
    )


def _deletion_validators(settings: Settings, registry: Registry) -> list[EventValidator]:
    """Return validators of deletions: one for each pseudonym key.

    An author's pseudonym is the same in both topics.
    """
    pseudonyms = settings.gateway.pseudonyms
    deletions = settings.kafka.topic(DELETIONS)
    schema = load_schema("fluvial.social.PostDeletion")
    gone = EventTopic(deletions, schema, "author_id", "event_time", frozenset({"author_id", "post_id"}), declared=False)
    keys = pseudonym_keys(settings.gateway.pseudonym_keys) if fields_of_topic(pseudonyms, deletions) else (None,)
    return [event_validator(settings, gone, registry, pseudonyms, key) for key in keys]


def table_validators(settings: Settings, catalog: Catalog, registry: Registry, name: str) -> list[EventValidator]:
    """Return validators of a table of posts: one for each pseudonym key.

    Raises:
        SettingsError: the table cannot hold posts, or would store private fields in clear.
    """
    gateway = settings.gateway
    topic = find_post_table(catalog.tables, name, gateway, settings.kafka.topic(POSTS_TOPIC)).topic
    keys = pseudonym_keys(gateway.pseudonym_keys) if fields_of_topic(gateway.pseudonyms, topic) else (None,)
    return [event_validator(settings, event_topic(catalog, topic), registry, gateway.pseudonyms, key) for key in keys]
