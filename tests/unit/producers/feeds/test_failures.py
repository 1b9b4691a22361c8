"""Feeds in unusual cases: incomplete lines, wrong clocks, stuck commands, corrected posts, authors in post ids."""

import asyncio
import json
import os
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from fluvial.base.formats.avro.schema import load_schema
from fluvial.base.transport.control import ControlTopic
from fluvial.producers.convert.privacy import PrivacyRules, PseudonymKey, topic_privacy_rules
from fluvial.producers.feeds import sources
from fluvial.producers.feeds.connector import FeedCursors
from fluvial.producers.feeds.messages import FeedMessage, parse_jetstream, parse_jetstream2
from fluvial.producers.feeds.sources import EventStreamSource, JetstreamSource, NdjsonSource
from fluvial.services import feed as feeding
from fluvial.settings import GatewaySettings, KafkaSettings, Settings
from fluvial.stream_apps.plan.graph import Catalog
from support.feed_servers import BEGUN_US, SECOND_US, jetstream_server, recorded_commits, sse_server
from support.feeds import MemoryCursors, deletions, feeder, published, run_until
from support.gateway_ingest import POSTS, HeldPublisher
from support.transport import eventually

pytestmark = pytest.mark.slow

POST = {"author_id": "a", "network": "n", "event_time": 1_700_000_000_000, "text": "x"}


def line(post_id: str, **changed: Any) -> str:
    return json.dumps({**POST, "post_id": post_id, **changed}) + "\n"


async def test_incomplete_last_line_is_read_again_when_complete(tmp_path: Path) -> None:
    path, publisher = tmp_path / "posts", HeldPublisher()
    kept, second = MemoryCursors(publisher), line("2")
    path.write_text(line("1") + second[:20])
    await feeder(NdjsonSource("f", path=path), publisher, kept).run(asyncio.Event())
    with path.open("a") as file:
        file.write(second[20:])
    await feeder(NdjsonSource("f", path=path), publisher, kept).run(asyncio.Event())
    assert [p["post_id"] for p in published(publisher, POSTS)] == ["1", "2"]


async def test_replaced_file_is_read_from_the_start(tmp_path: Path) -> None:
    path, publisher = tmp_path / "posts", HeldPublisher()
    kept = MemoryCursors(publisher)
    for first, n, gaps in ((0, 5, 0), (10, 9, 1), (30, 2, 1), (30, 4, 0)):
        path.write_text("".join(line(str(i)) for i in range(first, first + n)))
        feed = feeder(NdjsonSource("f", path=path), publisher, kept)
        await feed.run(asyncio.Event())
        assert feed.counts["gaps"] == gaps
    wanted = [*range(5), *range(10, 19), *range(30, 34)]
    assert [p["post_id"] for p in published(publisher, POSTS)] == [str(i) for i in wanted]


async def test_corrected_version_of_a_rejected_post_is_accepted(tmp_path: Path) -> None:
    path, publisher = tmp_path / "posts", HeldPublisher()
    nameless = json.dumps(POST) + "\n"
    path.write_text(line("1", event_time="soon") + 2 * nameless)
    with path.open("a") as file:
        file.write("".join(json.dumps({"at": n}) + "\n" for n in range(500)))
        file.write(line("1"))
    feed = feeder(NdjsonSource("f", path=path), publisher, MemoryCursors(publisher))
    await feed.run(asyncio.Event())
    assert (feed.counts["post"], feed.counts["rejected"], feed.counts["repeated"]) == (1, 503, 0)


async def test_command_that_ignores_sigterm_is_killed(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(sources, "ENDING_SECONDS", 0.2)
    publisher, pid = HeldPublisher(), tmp_path / "pid"
    command = f"trap '' TERM; echo $$ > {pid}; echo '{line('1').strip()}'; while :; do sleep 1; done"
    feed = feeder(NdjsonSource("c", command=command), publisher, MemoryCursors(publisher))
    await run_until(feed, lambda: feed.counts["post"] == 1)
    # The feed waits only ENDING_SECONDS for the killed process, so poll until the pid no longer exists.
    with pytest.raises(ProcessLookupError):
        await eventually(lambda: os.kill(int(pid.read_text()), 0))


async def test_feed_stops_on_request_while_kafka_is_unavailable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feeding, "ENDING_SECONDS", 0.05)
    (tmp_path / "posts").write_text(line("1"))
    publisher, stop = HeldPublisher(), asyncio.Event()
    kept = MemoryCursors(publisher)
    publisher.hold()
    feed = feeder(NdjsonSource("f", path=tmp_path / "posts"), publisher, kept)
    running = asyncio.create_task(feeding._run_connector(feed, publisher, stop, lambda _: None))  # type: ignore[arg-type]
    await eventually(lambda: publisher.held == 1)
    stop.set()
    await asyncio.wait_for(running, 30)
    assert (kept.written, feed.counts["post"]) == ([], 0)


async def test_cursor_ahead_of_the_server_is_a_gap_and_is_replaced() -> None:
    publisher = HeldPublisher()
    kept = MemoryCursors(publisher)
    kept.written.append(str(BEGUN_US + 10**9 * SECOND_US))

    class Live(JetstreamSource):
        """Sends current messages for a cursor in the future, as the real server does."""

        async def messages(self, cursor: str | None) -> AsyncIterator[FeedMessage]:
            self._url += "?cursor=0&"
            async for f in super().messages(cursor):
                yield f

    async with jetstream_server(recorded_commits()[:10], [(0, "serve")]) as asked:
        feed = feeder(Live(asked.url), publisher, kept)
        await run_until(feed, lambda: feed.counts["post"] == 10)
    assert feed.counts["gaps"] == 1
    assert int(kept.written[-1]) < BEGUN_US + 20 * SECOND_US


async def test_deleted_cursor_resets_only_its_feed(monkeypatch: pytest.MonkeyPatch) -> None:
    log = [("a", b'{"cursor": "1"}'), ("b", b'{"cursor": "2"}'), ("a", None)]
    monkeypatch.setattr(ControlTopic, "_read_records", lambda _: log)
    cursors = FeedCursors(KafkaSettings(), None)  # type: ignore[arg-type]
    assert [await cursors.read(name) for name in "ab"] == [None, "2"]


async def test_logs_and_counters_contain_no_secrets_or_messages(caplog: pytest.LogCaptureFixture) -> None:
    assert "alice" not in parse_jetstream({"time_us": "alice"}).reason
    assert "alice" not in parse_jetstream2({"payload": {"$type": "x#commit", "time": "alice", "did": 1}}).reason
    publisher = HeldPublisher()
    async with sse_server([b""], [(0, "end")]) as asked:
        source = EventStreamSource("mastodon", asked.url.replace("//", "//me:word@") + "?access_token=secret")
        feed = feeder(source, publisher, MemoryCursors(publisher))
        await run_until(feed, lambda: feed.counts["reconnected"] > 0)
    assert "127.0.0.1" in caplog.text
    assert "secret" not in caplog.text + str(feed.problem)
    assert "word" not in caplog.text + str(feed.problem)


async def test_bluesky_post_ids_hide_authors_and_survive_key_rotation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = Settings(gateway=GatewaySettings(pseudonym_keys=tmp_path / "keys"))

    def privacy(s: Settings, into: Any, _: Any, pseudonyms: str, key: PseudonymKey | None = None) -> PrivacyRules:
        return topic_privacy_rules(s.gateway, into.topic, into.schema, pseudonyms, key=key)

    monkeypatch.setattr(feeding, "event_validator", privacy)
    post = SimpleNamespace(topic=POSTS, schema=load_schema("fluvial.social.SocialPost"))
    monkeypatch.setattr(feeding, "event_topic", lambda *_: post)
    commits = recorded_commits()[:2]
    did = commits[0]["did"]
    commits[1]["commit"]["record"]["reply"] = {"parent": {"uri": f"at://{did}/app.bsky.feed.post/r0"}}
    deletion_message = {**commits[0], "commit": {**commits[0]["commit"], "operation": "delete"}}
    account = {"kind": "account", "did": did, "time_us": BEGUN_US, "account": {"status": "deleted"}}
    ids = set()
    for rotated in range(2):
        publisher = HeldPublisher()
        of_posts: Any
        theirs: Any
        of_posts, theirs = feeding.feed_validators(settings, Catalog(()), None)  # type: ignore[arg-type]
        assert len(theirs) == 1 + rotated
        feed = feeder(JetstreamSource("ws://x"), publisher, MemoryCursors(publisher), of_posts)
        feed._deletions = [deletions(p) for p in theirs]
        await feed._publish([parse_jetstream(m) for m in (*commits, deletion_message, account)], None)
        first, second = published(publisher, POSTS)
        tombstone, *accounts = published(publisher, "social.deletions")
        assert first["post_id"] == second["reply_to"] == tombstone["post_id"]
        assert len(accounts) == 1 + rotated
        assert str(accounts[0]["post_id"]).endswith("/*")
        assert not any(did in str(e[f]) for e in (first, second, *accounts) for f in ("post_id", "reply_to") if f in e)
        ids.add(first["post_id"])
        with settings.gateway.pseudonym_keys.open("a") as file:
            file.write("b " + "0f" * 32 + "\n")
    assert len(ids) == 1
