"""Social feeds with local servers for their protocols: disconnects, stalls, duplicates, and cursors."""

import asyncio
import json
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from websockets.asyncio.server import ServerConnection, serve

from fluvial.base.formats.columnar.records import Spans
from fluvial.errors import PublishError
from fluvial.producers.feeds import sources
from fluvial.producers.feeds.messages import parse_jetstream, parse_mastodon, parse_post, parse_wikimedia, plain_text
from fluvial.producers.feeds.sources import EventStreamSource, JetstreamSource, NdjsonSource
from support.feeds import MemoryCursors, feeder, run_until
from support.gateway_ingest import POSTS, HeldPublisher, event_validator
from support.transport import eventually

SECOND_US = 1_000_000
BEGUN_US = 1_790_000_000 * SECOND_US


def commit(n: int, operation: str = "create", **record: Any) -> dict[str, Any]:
    """Return a message of Jetstream as in its documentation; post n is created at second n."""
    whole = {"kind": "commit", "did": f"did:plc:author{n % 3}", "time_us": BEGUN_US + n * SECOND_US}
    body = {"operation": operation, "collection": "app.bsky.feed.post", "rkey": f"post{n}", "rev": "r"}
    if operation == "create":
        body["record"] = {"$type": "app.bsky.feed.post", "text": f"post {n}", "langs": ["en"], **record}  # type: ignore[assignment]
    return {**whole, "commit": body}


def texts(publisher: HeldPublisher) -> list[int]:
    """Return the numbers of the published posts."""
    found = []
    for topic, _, value in publisher.records:
        if topic == POSTS:
            at = (value or b"").index(b"post ") + 5
            found.append(int((value or b"")[at:].split(b"\x00", 1)[0].split(b"\x02", 1)[0].decode(errors="ignore")))
    return found


Behave = Callable[[int, ServerConnection, int], Any]


@asynccontextmanager
async def jetstream_server(behave: Behave) -> AsyncIterator[tuple[str, list[str]]]:
    """Serve; ``behave(connection number, socket, first message)`` sends. Yields the URL and the requested paths."""
    paths: list[str] = []

    async def handler(socket: ServerConnection) -> None:
        assert socket.request is not None
        paths.append(socket.request.path)
        asked = socket.request.path.partition("cursor=")[2]
        first = max(0, (int(asked) - BEGUN_US) // SECOND_US + 1) if asked else 0
        await behave(len(paths) - 1, socket, first)

    async with serve(handler, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        yield f"ws://127.0.0.1:{port}/subscribe", paths


async def test_bluesky_feed_resumes_after_disconnects_without_duplicates(monkeypatch: pytest.MonkeyPatch) -> None:
    async def behave(connection: int, socket: ServerConnection, first: int) -> None:
        for n in range(first, 100):
            await socket.send(json.dumps(commit(n)))
            if connection < 3 and n == 20 * (connection + 1):
                await asyncio.sleep(0.05)
                socket.transport.abort()  # in the middle of a stream, without a close frame
                return
        await socket.wait_closed()

    publisher = HeldPublisher()
    kept = MemoryCursors(publisher)
    async with jetstream_server(behave) as (url, paths):
        feed = feeder(JetstreamSource(url), publisher, kept)
        await run_until(feed, lambda: feed.counts["post"] == 100)
    assert [int(t) for t in sorted(texts(publisher))] == list(range(100))
    assert len(paths) == 4
    assert "cursor" not in paths[0]
    assert all("cursor=" in p for p in paths[1:])
    assert feed.counts["reconnected"] == 3
    assert feed.counts["repeated"] > 0  # the rewind
    assert kept.written == sorted(kept.written, key=int)
    assert int(kept.written[-1]) == BEGUN_US + 99 * SECOND_US


async def test_gap_after_a_long_absence_is_counted() -> None:
    async def behave(connection: int, socket: ServerConnection, first: int) -> None:
        for n in range(500, 510):  # the server has nothing older
            await socket.send(json.dumps(commit(n)))
        await socket.wait_closed()

    publisher = HeldPublisher()
    kept = MemoryCursors(publisher)
    kept.written.append(str(BEGUN_US))
    async with jetstream_server(behave) as (url, _):
        feed = feeder(JetstreamSource(url), publisher, kept)
        await run_until(feed, lambda: feed.counts["post"] == 10)
    assert feed.counts["gaps"] == 1


async def test_silent_connection_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sources, "SILENCE_SECONDS", 0.1)

    async def behave(connection: int, socket: ServerConnection, first: int) -> None:
        if connection:
            await socket.send(json.dumps(commit(0)))
        await socket.wait_closed()

    publisher = HeldPublisher()
    async with jetstream_server(behave) as (url, paths):
        feed = feeder(JetstreamSource(url), publisher, MemoryCursors(publisher))
        assert feed.problem == "not connected yet"
        await run_until(feed, lambda: feed.counts["post"] == 1)
        assert feed.counts["reconnected"] >= 1
        assert len(paths) >= 2


async def test_invalid_messages_do_not_stop_a_feed() -> None:
    async def behave(connection: int, socket: ServerConnection, first: int) -> None:
        for text in (
            "{",
            "null",
            "[]",
            json.dumps({"kind": "commit"}),
            json.dumps({"kind": "identity", "time_us": 1}),
            "\0",
        ):
            await socket.send(text)
        await socket.send(json.dumps(commit(7, "delete")))
        await socket.send(json.dumps(commit(8)))
        await socket.wait_closed()

    publisher = HeldPublisher()
    async with jetstream_server(behave) as (url, _):
        feed = feeder(JetstreamSource(url), publisher, MemoryCursors(publisher))
        await run_until(feed, lambda: feed.counts["post"] == 1)
    assert feed.counts["unreadable"] == 5
    assert feed.counts["other"] == 1
    assert feed.counts["deletion"] == 1
    assert [(t, k) for t, k, _ in publisher.records] == [
        ("social.posts", b"did:plc:author2"), ("social.deletions", b"did:plc:author1"),
    ]  # fmt: skip


async def test_no_cursor_is_stored_before_kafka_acknowledges(tmp_path: Path) -> None:
    path = tmp_path / "posts.ndjson"
    post = {"author_id": "a", "network": "n", "event_time": 1_700_000_000_000, "text": "post"}
    path.write_text("".join(json.dumps({**post, "post_id": str(i), "text": f"post {i}"}) + "\n" for i in range(5)))
    publisher = HeldPublisher()
    kept = MemoryCursors(publisher)
    publisher.hold()
    running = asyncio.create_task(feeder(NdjsonSource("f", path=path), publisher, kept).run(asyncio.Event()))
    await eventually(lambda: publisher.held > 0)
    publisher.fail()
    with pytest.raises(PublishError):
        await running
    assert kept.written == []
    publisher.release()
    publisher.records.clear()
    feed = feeder(NdjsonSource("f", path=path), publisher, kept)
    await feed.run(asyncio.Event())
    assert feed.counts["post"] == 5
    assert kept.written[-1].startswith("5 ")
    with path.open("a") as file:
        file.write(json.dumps({**post, "post_id": "5", "text": "post 5 #x"}) + "\nrubbish\n")
    again = feeder(NdjsonSource("f", path=path), publisher, kept)
    await again.run(asyncio.Event())
    assert (again.counts["post"], again.counts["unreadable"]) == (1, 1)


@asynccontextmanager
async def sse_server(connections: list[bytes]) -> AsyncIterator[tuple[str, list[str | None]]]:
    """Respond to request n with bytes n, in two parts. Yields the URL and the Last-Event-ID of each request."""
    asked: list[str | None] = []

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        found = [
            line.partition(":")[2].strip() for line in head.split("\r\n") if line.lower().startswith("last-event-id")
        ]
        asked.append(found[0] if found else None)
        body = connections[min(len(asked), len(connections)) - 1]
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nConnection: close\r\n\r\n" + body[:40])
        await writer.drain()
        writer.write(body[40:])
        await writer.drain()
        writer.close()
        await writer.wait_closed()

    server = await asyncio.start_server(handle, "127.0.0.1", 0)
    async with server:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/stream", asked


def change(n: int) -> dict[str, Any]:
    return {
        "meta": {"id": f"uuid-{n}", "dt": "2026-03-01T12:00:00Z", "domain": "en.wikipedia.org"}, "type": "edit", "wiki": "enwiki",
        "user": "u", "title": f"Page {n}", "comment": "post 1 #fixed",
    }  # fmt: skip


async def test_wikimedia_feed_resumes_with_last_event_id() -> None:
    def event(n: int) -> bytes:
        return f'event: message\nid: [{{"offset": {n}}}]\ndata: {json.dumps(change(n))}\n\n'.encode()

    half = b'id: [{"offset": 3}]\ndata: {"meta": {"id": "uuid-3"'
    publisher = HeldPublisher()
    kept = MemoryCursors(publisher)
    async with sse_server([event(0) + event(1) + half, b": keep-alive\n\n" + event(1) + event(2) + event(3)]) as (
        url,
        asked,
    ):
        feed = feeder(EventStreamSource("wikimedia", url), publisher, kept)
        await run_until(feed, lambda: feed.counts["post"] == 4)
    assert asked[0] is None
    assert asked[1] == '[{"offset": 1}]'
    assert feed.counts["repeated"] >= 1
    assert len(publisher.records) == 4


def test_fields_of_a_bluesky_post() -> None:
    tag = {
        "features": [{"$type": "app.bsky.richtext.facet#tag", "tag": "Rain"}, {"$type": "app.bsky.richtext.facet#link"}]
    }
    seen = BEGUN_US // 1000 + 5_000
    message = commit(
        5, facets=[tag], tags=["Rain", "more"], createdAt="2026-09-21T13:33:25.000Z",
        reply={"parent": {"uri": "at://did:plc:x/app.bsky.feed.post/abc"}},
    )  # fmt: skip
    found = parse_jetstream(message)
    assert (found.kind, found.cursor) == ("post", str(BEGUN_US + 5 * SECOND_US))
    assert found.fields == {
        "post_id": "did:plc:author2/post5", "author_id": "did:plc:author2", "network": "bluesky",
        "event_time": found.fields["event_time"],
        "text": "post 5", "language": "en", "hashtags": ["Rain", "more"], "reply_to": "did:plc:x/abc",
    }  # fmt: skip
    assert seen - 86_400_000 <= found.fields["event_time"] <= seen
    for lie in ("2030-01-01T00:00:00Z", "1999-01-01T00:00:00Z", "yesterday", "2026-09-21T13:33:25", None):
        assert parse_jetstream(commit(5, createdAt=lie)).fields["event_time"] == seen


def test_fields_of_a_mastodon_post() -> None:
    data = {
        "id": "9", "created_at": "2026-03-01T12:00:00.000Z",
        "content": "<p>It is <b>raining</b> &amp; cold<br>here</p><p>#Rain</p>",
        "account": {"acct": "alice"}, "language": "en", "tags": [{"name": "rain"}], "in_reply_to_id": "8",
    }  # fmt: skip
    found = parse_mastodon("update", data, None, "m.example")
    assert found.fields["text"] == "It is raining & cold\nhere\n#Rain"
    assert (found.fields["post_id"], found.fields["reply_to"]) == ("m.example/9", "m.example/8")
    assert found.fields["hashtags"] == ["rain"]
    assert found.fields["author_id"] == "alice@m.example"
    data["account"] = {"acct": "bob@other.example"}
    assert parse_mastodon("update", data, None, "m.example").fields["author_id"] == "bob@other.example"
    assert parse_mastodon("delete", "9", None, "m.example").fields["post_id"] == "m.example/9"
    assert parse_mastodon("update", {}, None, "h").kind == "unreadable"
    assert parse_mastodon("notification", {}, None, "h").kind == "other"
    assert plain_text("no tags") == "no tags"
    assert plain_text("<p>write &amp;lt; for &lt;</p>") == "write &lt; for <"


def test_fields_of_a_wikimedia_edit() -> None:
    found = parse_wikimedia(change(1), "c")
    assert (found.kind, found.fields["hashtags"], found.fields["network"]) == ("post", ["fixed"], "enwiki")
    assert parse_wikimedia({**change(1), "type": "log"}, "c").kind == "other"
    assert parse_wikimedia({"meta": {"domain": "canary"}}, "c").kind == "other"
    assert parse_wikimedia(None, "c").kind == "unreadable"


@pytest.mark.parametrize(
    ("text", "tags"),
    [
        ("a #b c", ["b"]),
        ("#Grüße #2026 #v2", ["Grüße", "v2"]),
        ("a#b http://x/#y &#39;", []),
        ("#one#two", ["one"]),
        ("(#in)", ["in"]),
    ],
)
def test_hashtags_are_extracted_from_text(text: str, tags: list[str]) -> None:
    assert parse_post({"text": text}, None).fields["hashtags"] == tags


def test_empty_batch_is_valid() -> None:
    assert isinstance(event_validator(POSTS).from_objects([], 0).values, Spans)


def test_line_of_ndjson_can_delete_a_post() -> None:
    post = {"post_id": "1", "network": "n", "event_time": 5}
    deletion = parse_post(post | {"text": "#gone", "deleted": True}, "c")
    assert (deletion.kind, deletion.fields) == ("deletion", post | {"author_id": "unknown"})
    assert parse_post(post | {"deleted": False}, "c") == parse_post(post, "c")
    assert parse_post({"post_id": 1, "deleted": True}, "c").kind == "unreadable"
