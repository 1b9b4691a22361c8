"""Bundles: the records of the shared shuffle topic in a routed division.

A "piece" is a shuffled message, or a part of a large one. A "bundle" has the pieces that all views send to one receiver at one
offset of the sender, so further views only add bytes. Which views are in it depends on which run together at that moment.
Receivers therefore drop repeated pieces, and not records.
"""

import struct
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any

import numpy as np

from fluvial.base.formats.versions import SHUFFLE_MESSAGE
from fluvial.stream_apps.views.messages import shuffle
from fluvial.stream_apps.views.messages.shuffle import Piece, Routes, Sender, Sending, SentPiece, ShuffledRecords
from fluvial.stream_apps.worker.operators.batch import EVENT
from fluvial.stream_apps.worker.operators.protocol import Flow

# Precedes each piece: the line of its address, its node, its sequence, whether it is the last of its message, and its length.
_PIECE_HEADER = struct.Struct(">HhI?I")


@dataclass(slots=True)
class _Bundle:
    """A record that is being filled. ``lines`` numbers its addresses, each of which names a part and its recipients."""

    first: Sending
    partition: int
    lines: dict[str, int] = field(default_factory=dict)
    chunks: list[bytes | memoryview] = field(default_factory=list)
    size_bytes: int = 0

    def add(self, sending: Sending, piece: SentPiece) -> None:
        address = f"{sending.part} {sending.recipients}"
        line = self.lines.setdefault(address, len(self.lines))
        header = _PIECE_HEADER.pack(line, sending.node, piece.sequence, piece.is_last, len(piece.rows))
        self.chunks += (header, piece.rows)
        self.size_bytes += len(address) + len(header) + len(piece.rows)


class BundledRecords(ShuffledRecords):
    """What the views of a task send for one batch, as bundles."""

    def list_records(self) -> Iterator[tuple[int, Mapping[str, Any]]]:
        for bundle in self._fill_bundles():
            fields = {
                "event_time": bundle.first.event_time,
                "format": SHUFFLE_MESSAGE.newest,
                "sender": bundle.first.sender,
                "sender_offset": bundle.first.sender_offset,
                "addresses": "\n".join(bundle.lines),
                "pieces": b"".join(bundle.chunks),
            }
            yield bundle.partition, fields

    def _fill_bundles(self) -> Iterator[_Bundle]:
        """Yield the bundles in the order of their offsets, which preserves the order of each runner's pieces."""
        groups = defaultdict[tuple[int, int], list[_Bundle]](list)
        for sending, piece in self._records:
            bundles = groups[sending.sender_offset, piece.partition]
            if not bundles or bundles[-1].size_bytes + len(piece.rows) > shuffle.PIECE_BYTES:
                bundles.append(_Bundle(sending, piece.partition))
            bundles[-1].add(sending, piece)
        for key in sorted(groups):
            yield from groups[key]


def route_bundles(flow: Flow) -> Routes:
    """Return the pieces in a batch of bundles, by recipient and part. Raises `UnknownFormatError`."""
    routes: Routes = defaultdict(list)
    events = flow.batch.events
    rows = np.flatnonzero(flow.batch.kind == EVENT)
    for version in set(events.longs("format").values[rows].tolist()):
        SHUFFLE_MESSAGE.require_version(version, f"{flow.records.topic}[{flow.records.partition}]")
    record_rows = flow.records.offset.searchsorted(flow.batch.offset[rows])
    numbers = (rows, record_rows, events.longs("sender").values[rows], events.longs("sender_offset").values[rows])
    for row, record_row, partition, sender_offset in zip(*(column.tolist() for column in numbers), strict=True):
        addresses = _parse_addresses(events.spans("addresses").bytes_at(row) or b"")
        contents = events.spans("pieces")
        start = contents.start.item(row)
        pieces = _split_pieces(contents.buffer.data[start : start + contents.length.item(row)])
        for number, (line, node, sequence, is_last, content) in enumerate(pieces):
            position = (sender_offset, sequence)
            piece = Piece(record_row, number, Sender(node, partition), position, is_last, content, len(content))
            for address in addresses[line]:
                routes[address].append(piece)
    return routes


def _split_pieces(content: memoryview) -> Iterator[tuple[int, int, int, bool, memoryview]]:
    end = 0
    while end < len(content):
        line, node, sequence, is_last, length = _PIECE_HEADER.unpack_from(content, end)
        begin = end + _PIECE_HEADER.size
        end = begin + length
        yield line, node, sequence, is_last, content[begin:end]


@lru_cache(256)
def _parse_addresses(text: bytes) -> list[list[tuple[str, str]]]:
    """Return the keys of `Routes` for each line. Most bundles have one of a few texts."""
    lines = (line.split(" ") for line in text.decode().splitlines())
    return [[(recipient, part) for recipient in recipients.split(",")] for part, recipients in lines]
