"""Encodes the positions of a partition's views in the metadata of the workers' committed offset, and decodes them.

Here, a "position" says up to which offset a view's output is in Kafka, and which epoch it has finished. Readers need it to tell
how fresh a view is. The metadata also has a digest of the declaration of the partition's table.
"""

import asyncio
import base64
import json
import re
import zlib
from collections import deque
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import NamedTuple

from fluvial.base.formats.versions import COMMIT_METADATA
from fluvial.base.transport.groups import MAX_METADATA_BYTES

# An entry with this name, which no view has, says that other commits have the remaining views.
MORE_VIEWS = ""
_PREFIX = "views1:"
_ANY_PREFIX = re.compile(r"views(?P<version>\d+):")
# confluent-kafka takes metadata for a C string, and would read beyond its end.
_TERMINATOR = "\0"


class ViewPosition(NamedTuple):
    """Kafka has all output for the records before ``published_before``. ``epoch`` is the last finished one, or 0."""

    published_before: int
    epoch: int


def encode_positions(
    positions: Mapping[str, ViewPosition], table_digest: str = "", max_bytes: int = MAX_METADATA_BYTES
) -> str:
    """Return the metadata for positions by view. If not all fit, it has the first ones and `MORE_VIEWS`."""
    if not positions and not table_digest:
        return ""
    items = list(positions.items())
    metadata = _encode(positions, table_digest)
    while items and len(metadata) > max_bytes:
        items = items[: len(items) * 9 // 10]
        metadata = _encode(dict(items) | {MORE_VIEWS: ViewPosition(0, 0)}, table_digest)
    return metadata if len(metadata) <= max_bytes else ""


def _encode(positions: Mapping[str, ViewPosition], table_digest: str) -> str:
    content = zlib.compress(json.dumps(dict(positions), separators=(",", ":")).encode())
    return f"{_PREFIX}{table_digest}:{base64.b85encode(content).decode()}{_TERMINATOR}"


@lru_cache(1024)  # each view of a partition asks
def decode_positions(metadata: str) -> Mapping[str, ViewPosition]:
    """Return the positions in a commit's metadata, by view. The commits of earlier releases and of Kafka's tools have none."""
    if not _has_positions(metadata):
        return {}
    try:
        fields = json.loads(zlib.decompress(base64.b85decode(metadata.rpartition(":")[2].removesuffix(_TERMINATOR))))
    except ValueError, zlib.error:  # a tool has copied the commit without its end
        return {}
    return {view: ViewPosition(*numbers) for view, numbers in fields.items()}


def decode_table_digest(metadata: str) -> str:
    """Return the `TableStep.declaration_digest` of the worker that has committed, if it stores a table."""
    return metadata.removeprefix(_PREFIX).rpartition(":")[0] if _has_positions(metadata) else ""


def _has_positions(metadata: str) -> bool:
    prefix = _ANY_PREFIX.match(metadata)
    if prefix is not None:
        COMMIT_METADATA.require_version(prefix["version"], "the offsets of the worker group")
    return prefix is not None


class ConfirmedPositions:
    """The newest positions of one partition whose output Kafka has acknowledged. For use in the event loop."""

    def __init__(self, table_digest: str = "") -> None:
        self._table_digest = table_digest
        self._confirmed: Mapping[str, ViewPosition] = {}
        self._next_view = 0
        self._pending = deque[tuple[Mapping[str, ViewPosition], list[asyncio.Task[None]]]]()

    def add(self, positions: Mapping[str, ViewPosition], deliveries: Iterable[asyncio.Task[None]]) -> None:
        """Note positions that count once the ``deliveries`` of their output have ended. If one fails, commits stop."""
        self._pending.append((positions, list(deliveries)))
        self._confirm()

    def encode(self, max_bytes: int = MAX_METADATA_BYTES) -> str:
        """Return the metadata to commit. If it cannot hold all views, they take turns."""
        self._confirm()
        items = list(self._confirmed.items())
        items = items[self._next_view :] + items[: self._next_view]
        metadata = encode_positions(dict(items), self._table_digest, max_bytes)
        included_views = decode_positions(metadata).keys() - {MORE_VIEWS}
        self._next_view = (self._next_view + len(included_views)) % max(len(items), 1)
        return metadata

    def _confirm(self) -> None:
        while self._pending and all(task.done() and not task.cancelled() for task in self._pending[0][1]):
            self._confirmed, _ = self._pending.popleft()
