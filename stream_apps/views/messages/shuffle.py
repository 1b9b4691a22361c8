"""Carries the changes of exchanges through a shuffle topic, exactly once.

What a sender publishes is a function of its log, and its publisher leaves no gaps. So after a crash, or beside a worker that has
lost the partition, records are only ever repeated. A record is new if it follows the last one of its sender.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np
import pyarrow as pa

from fluvial.formats.columnar.columns import longs, repeat_text, spans_from_strings
from fluvial.formats.columnar.records import I64, Column, EventColumns
from fluvial.formats.versions import SHUFFLE_MESSAGE
from fluvial.stream_apps.checkpoints.snapshots import State, part_of
from fluvial.stream_apps.operators.batch import EVENT, StageBatch
from fluvial.stream_apps.operators.protocol import Arrays, CollectedRecords, TopicColumns
from fluvial.stream_apps.views.plan.nodes import ID, SIGN, Exchange
from fluvial.stream_apps.views.storage.file_format import is_arrow_stream
from fluvial.stream_apps.views.storage.hashing import hash_rows
from fluvial.stream_apps.views.storage.segments import serialize_rows

# Well below Kafka's limit for a record. A row may be larger than this.
PIECE_BYTES = 512 << 10
ROWS_PER_STREAM = 20_000
# A barrier is a stream with only its epoch, any horizon and any checksum, as big-endian numbers. Every Arrow stream is longer.
_NUMBER_BYTES = 8


@dataclass(frozen=True, slots=True)
class Piece:
    """The part of a record that `cut_pieces` decides; see `SHUFFLE_SCHEMA`."""

    partition: int
    rows: bytes
    is_last: bool


@dataclass(frozen=True, slots=True)
class Stream:
    """What a sender has put into an exchange. ``row`` is that of its last piece in the batch."""

    row: int
    exchange: int
    sender: int
    content: pa.Buffer

    @property
    def epoch(self) -> int | None:
        """The epoch that it ends, if it is a barrier."""
        is_barrier = self.content.size in (_NUMBER_BYTES, 2 * _NUMBER_BYTES, 3 * _NUMBER_BYTES)
        return int.from_bytes(self.content.to_pybytes()[:_NUMBER_BYTES]) if is_barrier else None

    @property
    def horizon_ms(self) -> int:
        """Of a barrier, the horizon of the table that has sent it, or 0."""
        return int.from_bytes(self.content.to_pybytes()[_NUMBER_BYTES : 2 * _NUMBER_BYTES])

    @property
    def checksum(self) -> int:
        """Of a barrier, what `ShuffleChecksums` expects of the rows that its receiver has got, or 0."""
        return int.from_bytes(self.content.to_pybytes()[2 * _NUMBER_BYTES :])

    def require_known_kind(self) -> None:
        """Raise `UnknownFormatError` unless it is a purge, a barrier or rows."""
        if self.content.size and self.epoch is None and not is_arrow_stream(self.content):
            location = f"the shuffle topic, from partition {self.sender}"
            raise SHUFFLE_MESSAGE.build_error(location, "neither rows nor a barrier")


def list_purge_pieces(partitions: int) -> list[Piece]:
    """Return the records that make all receivers purge their stores."""
    return [Piece(partition, b"", is_last=True) for partition in range(partitions)]


def list_barrier_pieces(epoch: int, partitions: int, horizon_ms: int = 0, checksums: Sequence[int] = ()) -> list[Piece]:
    """Return the records that end an epoch for all receivers."""
    content = epoch.to_bytes(_NUMBER_BYTES) + (horizon_ms.to_bytes(_NUMBER_BYTES) if horizon_ms or checksums else b"")
    endings = [checksum.to_bytes(_NUMBER_BYTES) for checksum in checksums] or [b""] * partitions
    return [Piece(partition, content + ending, is_last=True) for partition, ending in enumerate(endings)]


@dataclass(frozen=True, slots=True)
class Sending:
    """The records of one refresh for one exchange.

    Attributes:
        origin: the numeric fields in which all of them agree.
        recipients: further views that share the part add themselves, until the batch ends.
    """

    origin: Mapping[str, int]
    part: str
    recipients: Sequence[str]
    pieces: Sequence[Piece]


@dataclass
class ShuffledRecords(CollectedRecords):
    """What the views of a partition send for one batch."""

    topic: str
    is_shared: bool
    sendings: list[Sending] = field(default_factory=list)

    def as_columns(self) -> TopicColumns:
        sendings = [sending for sending in self.sendings for _ in sending.pieces]
        pieces = [piece for sending in self.sendings for piece in sending.pieces]
        numbers = {name: [sending.origin[name] for sending in sendings] for name in sendings[0].origin}
        numbers["sequence"] = [number for sending in self.sendings for number in range(len(sending.pieces))]
        numbers["is_last"] = [piece.is_last for piece in pieces]
        columns: dict[str, Column] = {name: longs(np.array(values, np.int64)) for name, values in numbers.items()}
        columns["rows"] = spans_from_strings([piece.rows for piece in pieces])
        if self.is_shared:
            columns["part"] = spans_from_strings([sending.part for sending in sendings])
            columns["recipients"] = spans_from_strings([",".join(sending.recipients) for sending in sendings])
        return TopicColumns(self.topic, repeat_text(None, len(pieces)), columns, [piece.partition for piece in pieces])


def choose_partitions(exchange: Exchange, changes: pa.Table, partitions: int) -> I64:
    """Return the receiver of each change. Without a key, all go to partition 0."""
    return hash_rows(changes, exchange.key) % partitions


def cut_pieces(exchange: Exchange, changes: pa.Table, partitions: int) -> Iterator[Piece]:
    """Yield the records for some changes."""
    targets = choose_partitions(exchange, changes, partitions)
    changes = changes.select([ID, SIGN, *exchange.columns]).combine_chunks()
    # Workers with the same digest must send the same bytes, but may have numbered the columns differently.
    changes = changes.rename_columns([""] * changes.num_columns)
    for partition in np.flatnonzero(np.bincount(targets)).tolist():
        numbers = np.flatnonzero(targets == partition)
        for first in range(0, len(numbers), ROWS_PER_STREAM):
            stream = serialize_rows(changes.take(numbers[first : first + ROWS_PER_STREAM]))
            for begin in range(0, len(stream), PIECE_BYTES):
                end = min(begin + PIECE_BYTES, len(stream))
                yield Piece(partition, stream[begin:end].to_pybytes(), end == len(stream))


def name_recipient(view: str, generation: int) -> str:
    """Return how records of the shared topic name a view that reads them."""
    return f"{view}@{generation}"


def route_records(batch: StageBatch) -> dict[tuple[str, str], list[int]]:
    """Return the rows of a batch of the shared topic, by recipient and part."""
    routes = defaultdict[tuple[str, str], list[int]](list)
    recipients = batch.events.spans("recipients")
    parts = batch.events.spans("part")
    for row in np.flatnonzero(batch.kind == EVENT).tolist():
        part = (parts.bytes_at(row) or b"").decode()
        for recipient in (recipients.bytes_at(row) or b"").decode().split(","):
            routes[recipient, part].append(row)
    return routes


class Receiver:
    """Drops repeated records of one partition, and puts the pieces of the others together."""

    def __init__(self) -> None:
        # By exchange and sender: the offset and sequence of the last record, and the pieces of an incomplete stream.
        self._newest: dict[tuple[int, int], tuple[int, int]] = {}
        self._incomplete: dict[tuple[int, int], list[bytes]] = {}

    def receive(self, records: EventColumns, rows: I64) -> tuple[list[Stream], int]:
        """Return the streams that some records complete, and how many records were repeated."""
        streams = []
        repeated = 0
        fields = [
            records.longs(name).values[rows].tolist()
            for name in ("node", "sender", "sender_offset", "sequence", "is_last")
        ]
        for row, node, sender, offset, sequence, is_last in zip(rows.tolist(), *fields, strict=True):
            if (offset, sequence) <= self._newest.get((node, sender), (-1, -1)):
                repeated += 1
                continue
            self._newest[node, sender] = (offset, sequence)
            pieces = [*self._incomplete.pop((node, sender), []), records.spans("rows").bytes_at(row) or b""]
            if is_last:
                stream = Stream(row, node, sender, pa.py_buffer(b"".join(pieces)))
                stream.require_known_kind()
                streams.append(stream)
            else:
                self._incomplete[node, sender] = pieces
        return streams, repeated

    def state(self) -> State:
        """Return the state, for a checkpoint."""
        newest = np.array([(*origin, *place) for origin, place in self._newest.items()], np.int64).reshape(-1, 4)
        streams = {
            f"incomplete.{node}.{sender}": np.frombuffer(b"".join(pieces), np.uint8)
            for (node, sender), pieces in self._incomplete.items()
        }
        return {"newest": newest, **streams}

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        self._newest = {
            (node, sender): (offset, sequence) for node, sender, offset, sequence in arrays["newest"].tolist()
        }
        for name, stream in part_of("incomplete", arrays).items():
            node, sender = map(int, name.split("."))
            self._incomplete[node, sender] = [stream.tobytes()]
