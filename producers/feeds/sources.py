"""Sources of social feeds: WebSockets, server-sent events, and NDJSON from files and commands.

Each call of ``messages`` opens one connection, and the connector reconnects. A "gap" is a pseudo-message which reports that
messages are missing.
"""

import asyncio
import json
import os
import signal
from collections.abc import AsyncIterator
from contextlib import aclosing, suppress
from dataclasses import replace
from hashlib import blake2b
from itertools import islice
from pathlib import Path
from typing import Any, Literal, Protocol
from urllib.parse import urlencode, urlsplit

import httpx
from httpx_sse import aconnect_sse
from websockets.asyncio.client import connect
from websockets.exceptions import ConnectionClosed, InvalidHandshake
from websockets.typing import Subprotocol

from fluvial.base.formats.avro.schema import load_schema
from fluvial.errors import FluvialError
from fluvial.producers.feeds.messages import (
    GAP_MS,
    POSTS,
    FeedMessage,
    missed_events,
    parse_jetstream,
    parse_jetstream2,
    parse_mastodon,
    parse_post,
    parse_wikimedia,
)
from fluvial.version import __version__

# A connection without messages for this long is considered dead, even if TCP reports no error.
SILENCE_SECONDS = 60.0
MAX_MESSAGE_BYTES = 4 << 20
# After a reconnect, Jetstream should resume slightly before the cursor; duplicates are recognised.
REWIND_US = 5_000_000
XRPC = Subprotocol("xrpc.v1.json")

# A command that does not end on SIGTERM is killed after this time.
ENDING_SECONDS = 5.0


class FeedBrokenError(FluvialError):
    """The connection was lost or rejected; reconnect later."""


class FeedSource(Protocol):
    """One feed. ``label`` is the name of its cursor; ``endless`` feeds never end by themselves."""

    label: str
    endless: bool

    def messages(self, cursor: str | None) -> AsyncIterator[FeedMessage]:
        """Yield the messages after ``cursor``, as far back as the feed allows.

        If messages are known to be missing, yield a "gap".

        Raises:
            FeedBrokenError: the connection ended.
        """
        ...


class JetstreamSource:
    """Bluesky's Jetstream: a WebSocket with ``cursor`` in microseconds.

    Version 2 of the protocol is ``network.bsky.jetstream.subscribeEvents``. Both accept the same cursors, so a feed can
    change the version.
    """

    endless = True

    def __init__(self, url: str, version: Literal[1, 2] = 1) -> None:
        self.label = "bluesky"
        self._url = url
        self._version = version

    async def messages(self, cursor: str | None) -> AsyncIterator[FeedMessage]:
        """Yield the messages from shortly before ``cursor`` on, and a "gap" if the server resumes far from it."""
        parameters: dict[str, str | list[str]]
        if self._version == 1:
            parameters, protocols, meaning = {"wantedCollections": POSTS}, None, parse_jetstream
        else:
            parameters, protocols, meaning = (
                {"collections": POSTS, "kinds": ["commit", "account"]},
                [XRPC],
                parse_jetstream2,
            )
        if cursor is not None:
            parameters["cursor"] = str(int(cursor) - REWIND_US)
        url = f"{self._url}?{urlencode(parameters, doseq=True)}"
        resuming, highest = cursor is not None, int(cursor or 0)
        try:
            async with connect(url, max_size=MAX_MESSAGE_BYTES, open_timeout=20, subprotocols=protocols) as socket:
                while True:
                    async with asyncio.timeout(SILENCE_SECONDS):
                        message = parse_json(await socket.recv())
                    if self._version == 2 and isinstance(message, dict) and message.get("$type") == "error":
                        raise FeedBrokenError(
                            f"{_public_url(self._url)}: {message.get('error')}: {message.get('message')}"
                        )
                    found = meaning(message)
                    if found.cursor is not None:
                        missing_us = int(found.cursor) - highest
                        if resuming and missing_us > GAP_MS * 1000:
                            yield FeedMessage(
                                "gap", None, {}, f"the feed resumes {missing_us / 1e6:.0f} s after the cursor"
                            )
                        elif resuming and -missing_us > REWIND_US + GAP_MS * 1000:
                            yield FeedMessage(
                                "gap", None, {}, f"the cursor is {-missing_us / 1e6:.0f} s ahead of the server's time"
                            )
                            highest = int(found.cursor)
                        # Messages that are repeated after the rewind are older than the cursor, which never decreases.
                        resuming, highest = False, max(highest, int(found.cursor))
                        found = replace(found, cursor=str(highest))
                    yield found
        except (OSError, TimeoutError, ConnectionClosed, InvalidHandshake) as e:
            raise FeedBrokenError(f"{_public_url(self._url)}: {type(e).__name__}: {e}") from e


class EventStreamSource:
    """A stream of server-sent events, resumed with Last-Event-ID. ``network`` selects the parser.

    A Mastodon instance may have its streaming API on another host, and redirects to it. The token is then missing, because
    it is not sent to other hosts. So the host is taken from the instance's description first.
    """

    endless = True

    def __init__(self, network: str, url: str, token: str | None = None, contact: str | None = None) -> None:
        self.label = self._network = network
        self._url = url
        self._connected = False
        # The form that Wikimedia's User-Agent policy requires.
        agent = f"fluvial/{__version__}" + (f" ({contact})" if contact else "") + f" httpx/{httpx.__version__}"
        self._headers = {"User-Agent": agent, "Accept-Encoding": "identity"}
        if token:
            self._headers["Authorization"] = f"Bearer {token}"

    async def messages(self, cursor: str | None) -> AsyncIterator[FeedMessage]:
        """Yield the messages after ``cursor``, and a "gap" if some are known to be missing."""
        headers = self._headers | ({"Last-Event-ID": cursor} if cursor else {})
        timeout = httpx.Timeout(20, read=SILENCE_SECONDS)
        try:
            async with (
                httpx.AsyncClient(timeout=timeout, follow_redirects=True) as http,
                aconnect_sse(http, "GET", await self._streaming_url(http), headers=headers) as stream,
            ):
                if stream.response.status_code != 200:
                    hint = ": a token is required" if stream.response.status_code in (401, 403) else ""
                    raise FeedBrokenError(f"{_public_url(self._url)} answers {stream.response.status_code}{hint}")
                if self._connected and not cursor:
                    yield FeedMessage(
                        "gap", None, {}, "the server cannot resume: messages between two connections are missing"
                    )
                self._connected = True
                assert isinstance(stream.response.stream, httpx.AsyncByteStream)
                stream.response.stream = _BoundedStream(stream.response.stream)
                async with aclosing(stream.aiter_sse()) as events:
                    left = cursor
                    async for event in events:
                        # Within a connection nothing is missing: a topic may have no events for an hour.
                        if left and event.id:
                            if missing := missed_events(left, event.id):
                                yield FeedMessage("gap", None, {}, f"{missing} are missing")
                            left = None
                        yield self._parse(event.event, event.data, event.id or None)
        except (httpx.HTTPError, ValueError) as e:
            raise FeedBrokenError(f"{_public_url(self._url)}: {type(e).__name__}: {e}") from e
        raise FeedBrokenError(f"{_public_url(self._url)}: the server ended the stream")

    async def _streaming_url(self, http: httpx.AsyncClient) -> str:
        """Return the URL of the stream on the host that a Mastodon instance names for streaming."""
        if self._network != "mastodon":
            return self._url
        given = urlsplit(self._url)
        answer = await http.get(given._replace(path="/api/v2/instance", query="").geturl(), headers=self._headers)
        content = parse_json(answer.content) if answer.status_code == 200 else None
        named = _value_at(content, "configuration", "urls", "streaming")
        host = urlsplit(named if isinstance(named, str) else "")
        scheme = {"wss": "https", "ws": "http"}.get(host.scheme)
        if not host.netloc or scheme is None or (scheme, given.scheme) == ("http", "https"):  # never without encryption
            return self._url
        return given._replace(scheme=scheme, netloc=host.netloc).geturl()

    def _parse(self, kind: str, data: str, cursor: str | None) -> FeedMessage:
        if self._network == "mastodon":
            parsed = data if kind == "delete" else parse_json(data)
            return parse_mastodon(kind, parsed, cursor, urlsplit(self._url).hostname or "")
        return parse_wikimedia(parse_json(data), cursor)


class _BoundedStream(httpx.AsyncByteStream):
    """Limits the size of server-sent events: the parser keeps an event in memory until its blank line."""

    def __init__(self, stream: httpx.AsyncByteStream) -> None:
        self._stream = stream

    async def __aiter__(self) -> AsyncIterator[bytes]:
        size, tail = 0, b""
        async for chunk in self._stream:
            seen = tail + chunk
            blank = max(seen.rfind(b"\n\n"), seen.rfind(b"\r\n\r\n"), seen.rfind(b"\r\r"))
            size = len(seen) - blank if blank >= 0 else size + len(chunk)
            if size > MAX_MESSAGE_BYTES:
                raise httpx.ReadError(f"an event of more than {MAX_MESSAGE_BYTES:,} bytes")
            tail = seen[-3:]
            yield chunk

    async def aclose(self) -> None:
        await self._stream.aclose()


def _value_at(content: Any, *names: str) -> Any:
    """Return a nested value of JSON objects, None if it does not exist."""
    for name in names:
        content = content.get(name) if isinstance(content, dict) else None
    return content


def _public_url(url: str) -> str:
    """Return a URL without the parts that may be secret."""
    parts = urlsplit(url)
    return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path}"


def parse_json(text: str | bytes) -> Any:
    """Parse a JSON text. Return None if it is invalid."""
    try:
        return json.loads(text)
    except ValueError, RecursionError:
        return None


class NdjsonSource:
    """NDJSON from a file or a command. A file's cursor is the number of lines read, and a digest of the last one.

    A command's cursor is the value of ``cursor_field`` in its last line. The command receives it as FLUVIAL_CURSOR when
    it is started. Without such a field, all of its output is published.
    """

    endless = False

    def __init__(
        self, label: str, *, path: Path | None = None, command: str | None = None, cursor_field: str | None = None
    ) -> None:
        self.label = label
        self._path = path
        self._command = command
        self._cursor_field = cursor_field

    async def messages(self, cursor: str | None) -> AsyncIterator[FeedMessage]:
        """Yield a message for each line after ``cursor``."""
        lines = self._from_file(self._path, cursor) if self._path is not None else self._from_command(cursor)
        async with aclosing(lines):  # type: ignore[type-var]
            async for found in lines:
                yield found

    async def _from_file(self, path: Path, cursor: str | None) -> AsyncIterator[FeedMessage]:
        with path.open("rb") as file:
            lines = enumerate(file, 1)
            if cursor is not None:
                read = int(cursor.partition(" ")[0])
                if _file_cursor(*next(islice(lines, read - 1, None), (0, b""))) != cursor:
                    yield FeedMessage("gap", None, {}, f"{path} was replaced; reading it from the start")
                    file.seek(0)
                    lines, cursor = enumerate(file, 1), None
            for number, line in lines:
                here = _file_cursor(number, line)
                if line.strip():
                    data = parse_json(line)
                    # An incomplete last line may still be written: it is read again next time.
                    whole = line.endswith(b"\n") or isinstance(data, dict)
                    yield parse_post(data, here if whole else cursor)
                cursor = here

    async def _from_command(self, cursor: str | None) -> AsyncIterator[FeedMessage]:
        process = await asyncio.create_subprocess_shell(
            self._command or "", stdout=asyncio.subprocess.PIPE, limit=MAX_MESSAGE_BYTES,
            env={**os.environ, "FLUVIAL_CURSOR": cursor or ""}, start_new_session=True,
        )  # fmt: skip
        assert process.stdout is not None
        try:
            async for line in process.stdout:
                if line.strip():
                    yield self._parse_line(parse_json(line))
            if await process.wait():
                raise FeedBrokenError(f"{self._command}: exit code {process.returncode}")
        except ValueError as e:
            raise FeedBrokenError(f"{self._command}: a line of more than {MAX_MESSAGE_BYTES:,} bytes") from e
        finally:
            # Including the shell's child processes: a chain of commands must not continue without its reader.
            for stop_signal in (signal.SIGTERM, signal.SIGKILL):
                if process.returncode is None:
                    with suppress(ProcessLookupError, TimeoutError):
                        os.killpg(process.pid, stop_signal)
                        await asyncio.wait_for(process.wait(), ENDING_SECONDS)

    def _parse_line(self, data: Any) -> FeedMessage:
        if self._cursor_field is None or not isinstance(data, dict):
            return parse_post(data, None)
        place = data.get(self._cursor_field)
        names = {f["name"] for f in load_schema("fluvial.social.SocialPost")["fields"]}
        if self._cursor_field not in names:
            data = {k: v for k, v in data.items() if k != self._cursor_field}
        return parse_post(data, None if place is None else str(place))


def _file_cursor(number: int, line: bytes) -> str:
    return f"{number} {blake2b(line.rstrip(), digest_size=8).hexdigest()}"
