"""Parses the messages of Bluesky, Mastodon, Wikimedia and NDJSON feeds to the `FeedMessage` that the connector publishes."""

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from html.parser import HTMLParser
from typing import Any, Literal

from fluvial.base.formats.parsing.timestamps import EPOCH, ms_from_datetime
from fluvial.producers.convert.hashtags import hashtags_in_text, normalise_hashtags

Kind = Literal["post", "edit", "deletion", "other", "unreadable", "gap"]
# The name of the edited section in the comment of an edit.
SECTION = re.compile(r"/\*.*?\*/")
# The author of a deleted post if a feed does not name it.
UNKNOWN = "unknown"
# The end of the ``post_id`` in a deletion of all posts of an author.
ALL_POSTS = "/*"
POSTS = "app.bsky.feed.post"
MAX_AGE = timedelta(days=1)
# If there is more time than this between a cursor and the next message, messages are missing.
GAP_MS = 60_000


@dataclass(frozen=True, slots=True)
class FeedMessage:
    """One message of a feed: its kind, its fields (of SocialPost or PostDeletion), and the cursor after it.

    An "edit" has the fields of the edited post, and the time at which it was ``changed``.

    A "gap" is not a message. It means that the feed lacks earlier messages; ``reason`` describes them.
    """

    kind: Kind
    cursor: str | None
    fields: Mapping[str, Any]
    reason: str = ""


def parse_jetstream(message: Any) -> FeedMessage:
    """Parse a message of Bluesky's Jetstream (version 1). Its cursor is ``time_us``.

    A deleted account is a deletion of all its posts: the ``post_id`` ends in ``/*``.
    """
    try:
        cursor = str(int(message["time_us"]))
        kind, commit = message.get("kind"), message.get("commit")
        if kind not in ("commit", "account"):
            return FeedMessage("other", cursor, {})
        seen = datetime.fromtimestamp(int(cursor) / 1e6, UTC)
        author = message["did"]
        if kind == "account" and message["account"].get("status") == "deleted":
            everything = {
                "post_id": f"{author}{ALL_POSTS}",
                "author_id": author,
                "network": "bluesky",
                "event_time": ms_from_datetime(seen),
            }
            return FeedMessage("deletion", cursor, everything)
        if kind != "commit" or commit["collection"] != POSTS:
            return FeedMessage("other", cursor, {})
        known = {"post_id": f"{author}/{commit['rkey']}", "author_id": author, "network": "bluesky"}
        if commit["operation"] == "delete":
            return FeedMessage("deletion", cursor, {**known, "event_time": ms_from_datetime(seen)})
        if commit["operation"] not in ("create", "update"):
            return FeedMessage("other", cursor, {})
        record = commit["record"]
        facets = [f for facet in record.get("facets") or () for f in facet.get("features") or ()]
        tags = [f["tag"] for f in facets if f.get("$type") == "app.bsky.richtext.facet#tag"]
        languages = record.get("langs") or [None]
        post = {
            **known, "event_time": ms_from_datetime(_plausible_time(record.get("createdAt"), seen)),
            "text": record.get("text", ""),
            "language": languages[0], "hashtags": normalise_hashtags([*tags, *(record.get("tags") or ())]),
            "reply_to": _post_id(((record.get("reply") or {}).get("parent") or {}).get("uri")),
        }  # fmt: skip
        if commit["operation"] == "update":
            return FeedMessage("edit", cursor, post | {"changed": ms_from_datetime(seen)})
        return FeedMessage("post", cursor, post)
    except (KeyError, TypeError, ValueError, AttributeError, OverflowError) as e:
        return FeedMessage("unreadable", None, {}, _parse_error(e))


def parse_jetstream2(message: Any) -> FeedMessage:
    """Parse a frame of version 2 of Bluesky's Jetstream.

    This is ``network.bsky.jetstream.subscribeEvents`` with subprotocol ``xrpc.v1.json``. The cursor is the time at
    which the server received the event, in microseconds, as in version 1. An "info" frame means that the server could
    not resume at the requested cursor.
    """
    try:
        payload = message["payload"]
        kind = payload["$type"].rpartition("#")[2]
        if kind == "info":
            return FeedMessage("gap", None, {}, f"{payload['name']}: {payload.get('message', '')}".rstrip(": "))
        at = datetime.fromisoformat(payload.get("witnessedAt") or payload["time"])
        event = {"kind": kind, "did": payload["did"], "time_us": (at - EPOCH) // timedelta(microseconds=1)}
        return parse_jetstream({**event, "commit": payload, "account": payload.get("account")})
    except (KeyError, TypeError, ValueError, AttributeError) as e:
        return FeedMessage("unreadable", None, {}, _parse_error(e))


def parse_mastodon(event: str, data: Any, cursor: str | None, host: str) -> FeedMessage:
    """Parse an event of Mastodon's streaming API: ``update`` is a post, ``status.update`` an edit, ``delete`` has an id."""
    try:
        if event == "delete":
            now = ms_from_datetime(datetime.now(UTC))
            fields = {"post_id": f"{host}/{data}", "author_id": UNKNOWN, "network": "mastodon", "event_time": now}
            return FeedMessage("deletion", cursor, fields)
        if event not in ("update", "status.update"):
            return FeedMessage("other", cursor, {})
        reply = data.get("in_reply_to_id")
        name = data["account"]["acct"]  # a server omits its own name for local accounts
        post = {
            "post_id": f"{host}/{data['id']}", "author_id": name if "@" in name else f"{name}@{host}", "network": "mastodon",
            "event_time": data["created_at"], "text": plain_text(data["content"]), "language": data.get("language"),
            "hashtags": normalise_hashtags([t["name"] for t in data.get("tags") or ()]),
            "reply_to": None if reply is None else f"{host}/{reply}",
        }  # fmt: skip
        if event == "status.update":
            return FeedMessage("edit", cursor, post | {"changed": data.get("edited_at") or data["created_at"]})
        return FeedMessage("post", cursor, post)
    except (KeyError, TypeError, ValueError, AttributeError) as e:
        return FeedMessage("unreadable", cursor, {}, _parse_error(e))


def parse_wikimedia(data: Any, cursor: str | None) -> FeedMessage:
    """Parse an event of Wikimedia's ``recentchange`` stream: the comment of an edit is a post, with its hashtags."""
    try:
        if data.get("meta", {}).get("domain") == "canary" or data.get("type") not in ("edit", "new"):
            return FeedMessage("other", cursor, {})
        post = {
            "post_id": data["meta"]["id"], "author_id": data["user"], "network": data["wiki"],
            "event_time": data["meta"]["dt"], "text": data.get("comment", ""), "language": None,
            "hashtags": hashtags_in_text(SECTION.sub(" ", data.get("comment", ""))), "reply_to": None,
        }  # fmt: skip
        return FeedMessage("post", cursor, post)
    except (KeyError, TypeError, ValueError, AttributeError) as e:
        return FeedMessage("unreadable", cursor, {}, _parse_error(e))


def missed_events(before: str | None, after: str | None) -> str | None:
    """Describe what is missing between two event ids of Wikimedia. None: nothing is missing, or it is unknown.

    An id is a JSON list of positions, one per topic and partition, each with an ``offset`` (−1 if there is none) or a
    ``timestamp`` in epoch ms.
    """
    try:
        places = {(p["topic"], p["partition"]): p for p in json.loads(before or "[]")}
        for place in json.loads(after or "[]"):
            last = places.get((place["topic"], place["partition"]), {})
            step = place.get("offset", -1) - last.get("offset", -1)
            if min(place.get("offset", -1), last.get("offset", -1)) >= 0 and step > 1:
                return f"{step - 1} events of {place['topic']}"
            late_ms = place.get("timestamp", 0) - last.get("timestamp", 0)
            if place.get("timestamp") and last.get("timestamp") and late_ms > GAP_MS:
                return f"{late_ms // 1000} s of {place['topic']}"
    except KeyError, TypeError, ValueError, AttributeError:
        pass
    return None


def parse_post(data: Any, cursor: str | None) -> FeedMessage:
    """Parse a line with the fields of a SocialPost. Without ``hashtags``, they are taken from the text.

    With ``"deleted": true``, it is the deletion of that post, and only needs the fields of a PostDeletion.
    """
    if not isinstance(data, dict):
        return FeedMessage("unreadable", cursor, {}, "not a JSON object")
    if data.get("deleted") is True:
        if not isinstance(data.get("post_id"), str):
            return FeedMessage("unreadable", cursor, {}, "a deletion needs a text as its post_id")
        fields = {name: data.get(name) for name in ("post_id", "network", "event_time")}
        return FeedMessage("deletion", cursor, fields | {"author_id": data.get("author_id") or UNKNOWN})
    if data.get("deleted") is False:
        data = {name: value for name, value in data.items() if name != "deleted"}
    text = data.get("text")
    if "hashtags" not in data and isinstance(text, str):
        data = {**data, "hashtags": hashtags_in_text(text)}
    return FeedMessage("post", cursor, data)


class _TextExtractor(HTMLParser):
    def __init__(self) -> None:
        super().__init__(convert_charrefs=True)
        self.parts: list[str] = []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        if tag in ("br", "p") and self.parts:
            self.parts.append("\n")

    def handle_data(self, data: str) -> None:
        self.parts.append(data)


def plain_text(content: str) -> str:
    """Return the text of a post in HTML: paragraphs and breaks become line breaks."""
    parser = _TextExtractor()
    parser.feed(content)
    parser.close()
    return "".join(parser.parts).strip()


def _plausible_time(created: Any, seen: datetime) -> datetime:
    """Return a post's own time if it lies within the day before its receipt, otherwise the time of receipt."""
    try:
        at = datetime.fromisoformat(created)
    except TypeError, ValueError:
        return seen
    return at if at.tzinfo is not None and seen - MAX_AGE <= at <= seen else seen


def _post_id(uri: Any) -> str | None:
    """Return did/rkey of an at:// address of a post."""
    parts = uri.removeprefix("at://").split("/") if isinstance(uri, str) else []
    return f"{parts[0]}/{parts[2]}" if len(parts) == 3 else None


def _parse_error(e: Exception) -> str:
    """Return why a message cannot be parsed. The text of a ValueError is omitted, since it quotes the message."""
    return type(e).__name__ if isinstance(e, ValueError) else f"{type(e).__name__}: {e}"
