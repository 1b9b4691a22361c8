"""Views over the table of a feed follow edits and deletions."""

import asyncio
from types import SimpleNamespace

import pytest

from fluvial import Declaration
from fluvial.base.formats.avro.schema import read_datum
from fluvial.errors import SettingsError
from fluvial.producers.feeds.connector import FeedConnector
from fluvial.producers.feeds.messages import POSTS, parse_jetstream, parse_mastodon
from fluvial.producers.feeds.post_table import find_post_table
from fluvial.services.feed import table_validators
from fluvial.settings import GatewaySettings, load_settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.testing import run
from support.feeds import MemoryCursors, deletions, published
from support.gateway_ingest import HeldPublisher, event_validator
from support.markdown import DOCS, Section, list_blocks
from support.settings import configured

GUIDE_SQL = list_blocks(Section(DOCS / "reference" / "sources.md", "Social feeds"), "sql")[0]
NOON_US = 1_709_294_400_000_000


def bluesky(second, operation, author, post, *tags):
    commit = {"collection": POSTS, "operation": operation, "rkey": post, "record": {"tags": tags}}
    return parse_jetstream(
        {"time_us": NOON_US + second * 10**6, "kind": "commit", "did": f"did:plc:{author}", "commit": commit}
    )


def mastodon(event, post, tag, edited_at=None):
    times = {"created_at": "2024-03-01T12:00:00Z", "edited_at": edited_at}
    status = {"id": post, "account": {"acct": "eve"}, "content": "", "tags": [{"name": tag}], **times}
    return parse_mastodon(event, status, None, "m.example")


@pytest.mark.slow
def test_the_view_of_the_guide_counts_only_current_posts(tmp_path):
    declaration = Declaration.from_sql(GUIDE_SQL)
    catalog = Catalog([declaration])
    keys = tmp_path / "keys"
    settings = configured(load_settings(environ={}), gateway={"pseudonyms": "posts:author_id", "pseudonym_keys": keys})
    registry = SimpleNamespace(schema_id=lambda *_: 1, by_id=lambda _: catalog.schema_of("posts"))
    publisher = HeldPublisher()

    def feed(*messages):
        async def read_messages(cursor):
            for message in messages:
                yield message

        source = SimpleNamespace(label="test", endless=False, messages=read_messages)
        table = table_validators(settings, catalog, registry, "posts")
        connector = FeedConnector(
            source, event_validator("social.posts"), [deletions()], publisher, MemoryCursors(publisher), table=table
        )
        asyncio.run(connector.run(asyncio.Event()))
        assert not connector.reasons

    original = bluesky(1, "create", "ada", "1", "snow")
    feed(original, bluesky(2, "create", "ada", "2", "fog"), bluesky(3, "create", "ben", "1", "hail"))
    feed(mastodon("update", "1", "sun"), mastodon("update", "2", "wind"), bluesky(4, "update", "ada", "1", "rain"))
    keys.write_text(f"{keys.read_text()}second {'ab' * 32}\n")
    feed(
        original,
        bluesky(5, "delete", "ada", "2"),
        parse_jetstream(
            {"time_us": NOON_US, "kind": "account", "did": "did:plc:ben", "account": {"status": "deleted"}}
        ),
        mastodon("status.update", "1", "rain", "2024-03-01T13:00:00Z"),
        parse_mastodon("delete", "2", None, "m.example"),
    )

    rows = [read_datum(value, catalog.schema_of("posts")) for topic, _, value in publisher.records if topic == "posts"]
    assert run(declaration, {"posts": rows}).rows == [{"hashtag": "rain", "posts": 2}]
    assert "did:plc" not in str(rows)
    assert "rain" not in str(published(publisher, "social.posts"))


@pytest.mark.parametrize(
    ("sql", "message"),
    [
        (GUIDE_SQL, "author_id is private"),
        ("CREATE TABLE posts (post_id TEXT PRIMARY KEY, author_id TEXT);", "lacks changed, is_deleted"),
        ("CREATE TABLE other (post_id TEXT PRIMARY KEY);", "no such table"),
    ],
    ids=["privacy", "columns", "name"],
)
def test_a_table_that_cannot_hold_posts_is_refused(sql, message):
    tables = {table.name: table for table in Declaration.from_sql(sql).tables}
    with pytest.raises(SettingsError, match=message):
        find_post_table(tables, "posts", GatewaySettings(), "social.posts")
