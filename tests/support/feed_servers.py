"""Servers for the feeds' protocols that can reset, stall, truncate messages and send them twice."""

import asyncio
import json
import socket
import struct
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Literal
from urllib.parse import parse_qs, urlsplit

from websockets.asyncio.server import ServerConnection, serve

DATA = Path(__file__).parents[1] / "data" / "feeds"
SECOND_US = 1_000_000
BEGUN_US = 1_790_000_000 * SECOND_US

# What a server does after a number of messages on a connection. "serve" sends all messages and keeps it open.
FeedFault = Literal["serve", "reset", "stall", "half", "end"]


@dataclass
class RequestLog:
    """A server's URL and the requests of its clients, one entry per connection.

    ``streaming`` is the URL that it names for Mastodon's streaming API, if any.
    """

    url: str = ""
    streaming: str = ""
    headers: list[dict[str, str]] = field(default_factory=list)
    cursors: list[str | None] = field(default_factory=list)
    queries: list[dict[str, list[str]]] = field(default_factory=list)
    protocols: list[str | None] = field(default_factory=list)


def recorded_commits() -> list[dict[str, Any]]:
    """Return recorded texts as Jetstream commits, one per second. Every fifth has the same cursor as the one before."""
    found = []
    for n, text in enumerate((DATA / "tweets.txt").read_text().splitlines()):
        tags = [w.strip("#.,!?:;") for w in text.split() if w.startswith("#") and len(w) > 2]
        facets = [{"features": [{"$type": "app.bsky.richtext.facet#tag", "tag": t}]} for t in tags]
        record = {"$type": "app.bsky.feed.post", "text": text, "langs": ["en", "de"], "facets": facets}
        body = {
            "operation": "create",
            "collection": "app.bsky.feed.post",
            "rkey": f"r{n}",
            "rev": "r",
            "record": record,
        }
        at = BEGUN_US + (n - (n % 5 == 4)) * SECOND_US
        found.append({"kind": "commit", "did": f"did:plc:a{n % 17}", "time_us": at, "commit": body})
    return found


def framed(commit: dict[str, Any], seq: int) -> dict[str, Any]:
    """Convert a version 1 message to version 2 (lexicon ``network.bsky.jetstream.subscribeEvents``)."""
    seconds, micros = divmod(commit["time_us"], SECOND_US)
    at = f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%dT%H:%M:%S}.{micros:06}Z"
    kind = commit["kind"]
    more = commit["commit"] if kind == "commit" else {kind: commit[kind]}
    payload = {"$type": f"network.bsky.jetstream.subscribeEvents#{kind}", "seq": seq, "did": commit["did"], "time": at}
    return {"$type": "message", "payload": {**payload, "witnessedAt": at, **more}}


@asynccontextmanager
async def jetstream_server(
    commits: Sequence[dict[str, Any]], faults: Sequence[tuple[int, FeedFault]], *, version: int = 1, pause: float = 0.0,
) -> AsyncIterator[RequestLog]:  # fmt: skip
    """Serve commits from the cursor on. ``faults`` lists (messages before the fault, fault) per connection."""
    log = RequestLog()

    async def handler(ws: ServerConnection) -> None:
        assert ws.request is not None
        query = parse_qs(urlsplit(ws.request.path).query)
        cursor = query.get("cursor", [None])[0]
        log.cursors.append(cursor)
        log.queries.append(query)
        log.protocols.append(ws.subprotocol)
        limit, fault = faults[min(len(log.cursors), len(faults)) - 1]
        selected = [(n, c) for n, c in enumerate(commits) if cursor is None or c["time_us"] >= int(cursor)]
        for sent, (n, commit) in enumerate(selected):
            if fault != "serve" and sent == limit:
                break
            await ws.send(json.dumps(commit if version == 1 else framed(commit, n + 1)))
            await asyncio.sleep(pause)
        if fault == "reset":
            await asyncio.sleep(0.02)
            ws.transport.abort()
        elif fault == "half":
            ws.transport.write(b'\x81\x7e\x10\x00{"kind": "com')
            await asyncio.sleep(0.02)
            ws.transport.abort()
        elif fault != "end":
            await ws.wait_closed()

    protocols: Any = ["xrpc.v1.json"] if version == 2 else None
    async with serve(handler, "127.0.0.1", 0, subprotocols=protocols) as server:
        path = "subscribe" if version == 1 else "xrpc/network.bsky.jetstream.subscribeEvents"
        log.url = f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}/{path}"
        yield log


@asynccontextmanager
async def sse_server(
    events: Sequence[bytes], faults: Sequence[tuple[int, FeedFault]], *, resumes: bool = True
) -> AsyncIterator[RequestLog]:
    """Serve server-sent events in chunked HTTP. The id of event n ends in ``:n``.

    With ``resumes``, events start after the client's Last-Event-ID.
    """
    log = RequestLog()

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            head = (await reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")
        except OSError, asyncio.IncompleteReadError:
            writer.close()
            return
        headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in head[1:])}
        if head[0].split()[1] == "/api/v2/instance":
            body = json.dumps({"configuration": {"urls": {"streaming": log.streaming}}}).encode()
            status = b"200 OK" if log.streaming else b"404 Not Found"
            writer.write(
                b"HTTP/1.1 %s\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%s" % (status, len(body), body)
            )
            writer.close()
            return
        cursor = headers.get("last-event-id")
        log.cursors.append(cursor)
        log.headers.append(headers)
        limit, fault = faults[min(len(log.cursors), len(faults)) - 1]
        first = int(cursor.rpartition(":")[2].strip("]}")) + 1 if cursor and resumes else 0
        writer.write(
            b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream; charset=utf-8\r\nTransfer-Encoding: chunked\r\n\r\n"
        )
        _chunk(writer, b":)\n\n")
        with suppress(OSError):
            for sent, event in enumerate(events[first:]):
                if fault != "serve" and sent == limit:
                    break
                _chunk(writer, event[:31])
                _chunk(writer, event[31:] + (b":thump\n" if sent % 3 else b""))
                await writer.drain()
            if fault == "half":
                _chunk(writer, events[min(first + limit, len(events) - 1)][:50])
            if fault in ("half", "reset"):
                await asyncio.sleep(0.02)
                reset_on_close = struct.pack("ii", 1, 0)
                writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, reset_on_close)
            elif fault == "end":
                writer.write(b"0\r\n\r\n")
            else:
                await reader.read()
        writer.close()
        with suppress(OSError):
            await writer.wait_closed()

    server = await asyncio.start_server(handle, "127.0.0.1", 0)
    async with server:
        log.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/stream"
        yield log


def _chunk(writer: asyncio.StreamWriter, data: bytes) -> None:
    writer.write(f"{len(data):x}\r\n".encode() + data + b"\r\n")
