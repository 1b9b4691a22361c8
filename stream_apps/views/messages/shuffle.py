"""The messages of exchanges, and how a shuffle topic carries them exactly once.

What a sender publishes is a function of its log, and its publisher leaves no gaps. So after a crash, or beside a worker that has
lost the partition, messages are only ever repeated. They travel in pieces, and a piece is new if it follows the last one of its
sender. In division 0, each piece is a record; for later divisions, see `bundles`.

`runtime.exchanges` sends and receives them. A "message" has changes, a barrier or a purge.
"""

import struct
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from fluvial.base.formats.avro.schema import DatumWriter
from fluvial.base.formats.columnar.integers import find_remainders
from fluvial.base.formats.columnar.records import I64
from fluvial.base.formats.versions import SHUFFLE_MESSAGE
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.stream_apps.checkpoints.snapshots import State, part_of, rows_as_array
from fluvial.stream_apps.plan.views.nodes import ID, SIGN, Exchange
from fluvial.stream_apps.views.messages.marks import ErasureMark
from fluvial.stream_apps.views.storage.file_format import is_arrow_stream, serialize_taken
from fluvial.stream_apps.views.storage.hashing import hash_rows
from fluvial.stream_apps.worker.operators.batch import EVENT
from fluvial.stream_apps.worker.operators.protocol import Arrays, CollectedRecords, EncodedRecords, Flow

# Well below Kafka's limit for a record. A row may be larger than this.
PIECE_BYTES = 512 << 10
ROWS_PER_STREAM = 20_000
# A barrier is encoded as its first one, two or three fields, as big-endian numbers. Every Arrow stream is longer.
_BARRIER_LAYOUTS = {8: ">Q", 16: ">QQ", 24: ">QQQ"}
_MARK_PREFIX = b'{"column":'
# The cached Avro writers, by the name and the id of their schema.
_WRITERS: dict[tuple[str, int], DatumWriter] = {}


@dataclass(frozen=True, slots=True)
class Changes:
    """Added and removed rows, as an Arrow stream."""

    stream: pa.Buffer


@dataclass(frozen=True, slots=True)
class Purge:
    """The message after the removals of an erasure. The receiver must rewrite the files that still have those rows.

    Attributes:
        mark: the erasure mark, if the receiver must also remove its orphans. `dataflow.erasures` explains them.
        remaining_rows: all rows with the id that the sender still has for this receiver, as an Arrow stream.
    """

    mark: ErasureMark | None = None
    remaining_rows: pa.Buffer | None = None


@dataclass(frozen=True, slots=True)
class Barrier:
    """Ends an epoch for one sender.

    Attributes:
        horizon_ms: the horizon of the table that has sent it, or 0.
        checksum: what `ShuffleChecksums` expects of the rows that the receiver has got, in a view with functions.
    """

    epoch: int
    horizon_ms: int = 0
    checksum: int | None = None


Message = Changes | Purge | Barrier


class Sender(NamedTuple):
    """A source of ordered messages. ``channel`` is the input of the dataflow that they are for."""

    channel: int
    partition: int = 0


class Sending(NamedTuple):
    """The fields of `PlannedView.shuffle_schema` that are equal in all records of one refresh and one exchange."""

    event_time: int
    generation: int
    node: int
    sender: int
    sender_offset: int
    part: str
    recipients: str


class SentPiece(NamedTuple):
    """The receiver of a piece, and its other fields."""

    partition: int
    sequence: int
    rows: memoryview
    is_last: bool


@dataclass(slots=True, eq=False)
class Piece:
    """A message, or a part of a large one, in a fetched batch. All its recipients get the same object.

    Attributes:
        row: the index of its record in `Flow.records`.
        number: how many pieces precede it in that record.
        position: the offset at which its sender has sent it, and its sequence number there.
        size_bytes: how many bytes it counts towards the next refresh.
    """

    row: int
    number: int
    sender: Sender
    position: tuple[int, int]
    is_last: bool
    content: memoryview
    size_bytes: int


# The pieces of a batch, by recipient and by the name of the view whose plan has sent them.
Routes = dict[tuple[str, str], list[Piece]]


def encode_message(message: Message) -> bytes:
    """Return the bytes of a message."""
    match message:
        case Changes(stream):
            return bytes(stream)
        case Purge():
            return encode_purge(message)
    if message.checksum is not None:
        return struct.pack(">QQQ", message.epoch, message.horizon_ms, message.checksum)
    if message.horizon_ms:
        return struct.pack(">QQ", message.epoch, message.horizon_ms)
    return struct.pack(">Q", message.epoch)


def encode_purge(purge: Purge) -> bytes:
    """Return a line with the purge's mark, followed by its remaining rows. A purge without a mark is encoded as no bytes."""
    return b"" if purge.mark is None else purge.mark.to_json() + b"\n" + bytes(purge.remaining_rows or b"")


def decode_purge(content: bytes) -> Purge:
    """Return the purge that `encode_purge` has encoded."""
    mark, _, remaining_rows = content.partition(b"\n")
    return Purge(
        ErasureMark.from_json(mark) if mark else None, pa.py_buffer(remaining_rows) if remaining_rows else None
    )


def decode_message(content: bytes, sender: Sender) -> Message:
    """Return the message that `encode_message` has encoded. Raises `UnknownFormatError` for any other bytes."""
    if not content:
        return Purge()
    if layout := _BARRIER_LAYOUTS.get(len(content)):
        return Barrier(*struct.unpack(layout, content))
    if is_arrow_stream(stream := pa.py_buffer(content)):
        return Changes(stream)
    if content.startswith(_MARK_PREFIX):
        return decode_purge(content)
    location = f"the shuffle topic, from partition {sender.partition}"
    raise SHUFFLE_MESSAGE.build_error(location, "neither rows nor a barrier")


def choose_partitions(exchange: Exchange, changes: pa.Table, partitions: int) -> I64:
    """Return the receiver of each change. Without a key, all go to partition 0."""
    if partitions == 1:
        return np.zeros(len(changes), np.int64)
    return find_remainders(hash_rows(changes, exchange.key), partitions)


def partition_changes(exchange: Exchange, changes: pa.Table, partitions: int) -> Iterator[tuple[int, Changes]]:
    """Yield the messages for some changes, as pairs of the receiving partition and the message."""
    targets = choose_partitions(exchange, changes, partitions)
    changes = _select_sent(exchange, changes)
    for partition in np.bincount(targets).nonzero()[0].tolist():
        [numbers] = (targets == partition).nonzero()
        for first in range(0, len(numbers), ROWS_PER_STREAM):
            yield partition, Changes(serialize_taken(changes, numbers[first : first + ROWS_PER_STREAM]))


def partition_remaining_rows(
    exchange: Exchange, mark: ErasureMark, remaining_rows: pa.Table | None, partitions: int
) -> Iterator[tuple[int, Purge]]:
    """Yield a purge for every receiver, as pairs of the partition and the purge with that partition's remaining rows."""
    streams = {}
    if remaining_rows is not None:
        targets = choose_partitions(exchange, remaining_rows, partitions)
        rows = _select_sent(exchange, remaining_rows)
        streams = {one: serialize_taken(rows, np.flatnonzero(targets == one)) for one in np.unique(targets).tolist()}
    for partition in range(partitions):
        yield partition, Purge(mark, streams.get(partition))


def _select_sent(exchange: Exchange, changes: pa.Table) -> pa.Table:
    changes = changes.select([ID, SIGN, *exchange.columns]).combine_chunks()
    # Workers with the same digest must send the same bytes, but may have numbered the columns differently.
    return changes.rename_columns([""] * changes.num_columns)


@dataclass
class ShuffledRecords(CollectedRecords):
    """What the views of a partition send for one batch."""

    topic: str
    schema: Mapping[str, Any]
    _records: list[tuple[Sending, SentPiece]] = field(default_factory=list)

    def add(self, sending: Sending, messages: Iterable[tuple[int, Message]]) -> None:
        """Add messages, given as pairs of the receiving partition and the message. A large message takes several pieces."""
        first = len(self._records)
        for partition, message in messages:
            content = memoryview(message.stream if isinstance(message, Changes) else encode_message(message))
            for begin in range(0, max(len(content), 1), PIECE_BYTES):
                end = begin + PIECE_BYTES
                piece = SentPiece(partition, len(self._records) - first, content[begin:end], end >= len(content))
                self._records.append((sending, piece))

    def encode(self, schema_id: int) -> EncodedRecords:
        """Encode one record at a time. They are few or large, so the fixed cost of columns would not pay."""
        key = self.schema["name"], schema_id
        if key not in _WRITERS:
            _WRITERS[key] = DatumWriter(self.schema, schema_id)
        write = _WRITERS[key].write
        records = [ProducerRecord(None, write(fields), partition=receiver) for receiver, fields in self.list_records()]
        return EncodedRecords(self.topic, records)

    def list_records(self) -> Iterator[tuple[int, Mapping[str, Any]]]:
        """Yield the receiver of each record, and at least the fields of the schema."""
        for sending, piece in self._records:
            fields = sending._asdict()
            fields.update(sequence=piece.sequence, rows=bytes(piece.rows), is_last=piece.is_last)
            yield piece.partition, fields


def name_recipient(view: str, generation: int) -> str:
    """Return how records of the shared topic name a view that reads them."""
    return f"{view}@{generation}"


def parse_recipient(recipient: str) -> tuple[str, int]:
    """Return the view and the generation that `name_recipient` has combined."""
    view, _, generation = recipient.rpartition("@")
    return view, int(generation)


def read_pieces(flow: Flow) -> Iterator[tuple[int, Piece]]:
    """Yield the pieces of a batch that has one in each record, as pairs of the record's row in `Flow.batch` and the piece."""
    events = flow.batch.events
    rows = np.flatnonzero(flow.batch.kind == EVENT)
    record_rows = flow.records.offset.searchsorted(flow.batch.offset[rows])
    contents = events.spans("rows")
    buffer = contents.buffer.data
    columns = [rows, record_rows, flow.records.value.length[record_rows], contents.start[rows], contents.length[rows]]
    columns += [events.longs(name).values[rows] for name in ("node", "sender", "sender_offset", "sequence", "is_last")]
    records = zip(*(column.tolist() for column in columns), strict=True)
    for row, record_row, size_bytes, start, length, node, partition, sender_offset, sequence, is_last in records:
        content = buffer[start : start + length]
        sender = Sender(node, partition)
        yield row, Piece(record_row, 0, sender, (sender_offset, sequence), bool(is_last), content, size_bytes)


def route_records(flow: Flow) -> Routes:
    """Return the pieces in a batch of the shared shuffle topic of division 0, by recipient and part."""
    routes: Routes = defaultdict(list)
    recipients = flow.batch.events.spans("recipients")
    parts = flow.batch.events.spans("part")
    for row, piece in read_pieces(flow):
        part = (parts.bytes_at(row) or b"").decode()
        for recipient in (recipients.bytes_at(row) or b"").decode().split(","):
            routes[recipient, part].append(piece)
    return routes


class _LastPiece(NamedTuple):
    """The last piece of a sender. It is a row of the stored array ``newest``."""

    channel: int
    partition: int
    sender_offset: int
    sequence: int


class Receiver:
    """Drops the repeated pieces for one runner, and puts the others together."""

    def __init__(self) -> None:
        self._positions: dict[Sender, tuple[int, int]] = {}
        self._incomplete: dict[Sender, list[bytes]] = {}

    def receive(self, pieces: Iterable[Piece]) -> dict[int, list[tuple[Sender, Message]]]:
        """Return the messages that each record completes, by its row. Records without a new piece are left out."""
        by_row: dict[int, list[tuple[Sender, Message]]] = {}
        for piece in pieces:
            sender = piece.sender
            if piece.position <= self._positions.get(sender, ()):
                continue
            self._positions[sender] = piece.position
            messages = by_row.setdefault(piece.row, [])
            if piece.is_last:
                content = b"".join([*self._incomplete.pop(sender, ()), piece.content])
                messages.append((sender, decode_message(content, sender)))
            else:
                self._incomplete.setdefault(sender, []).append(bytes(piece.content))
        return by_row

    def state(self) -> State:
        """Return the state, for a checkpoint."""
        last_pieces = [(*sender, *position) for sender, position in self._positions.items()]
        state: State = {"newest": rows_as_array(_LastPiece, last_pieces)}
        for sender, pieces in self._incomplete.items():
            state[f"incomplete.{sender.channel}.{sender.partition}"] = np.frombuffer(b"".join(pieces), np.uint8)
        return state

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        pieces = map(_LastPiece._make, arrays["newest"].tolist())
        self._positions = {Sender(one.channel, one.partition): (one.sender_offset, one.sequence) for one in pieces}
        for name, content in part_of("incomplete", arrays).items():
            self._incomplete[Sender(*map(int, name.split(".")))] = [content.tobytes()]
