"""The messages of exchanges, and how a shuffle topic carries them exactly once.

What a sender publishes is a function of its log, and its publisher leaves no gaps. So after a crash, or beside a worker that has
lost the partition, records are only ever repeated. A record is new if it follows the last one of its sender.
"""

import struct
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from fluvial.formats.columnar.columns import longs, repeat_text, spans_from_strings
from fluvial.formats.columnar.records import I64, Column, EventColumns
from fluvial.formats.versions import SHUFFLE_MESSAGE
from fluvial.stream_apps.checkpoints.snapshots import State, pack_rows, part_of
from fluvial.stream_apps.operators.batch import EVENT, StageBatch
from fluvial.stream_apps.operators.protocol import Arrays, CollectedRecords, TopicColumns
from fluvial.stream_apps.views.plan.nodes import ID, SIGN, Exchange
from fluvial.stream_apps.views.storage.file_format import is_arrow_stream, serialize_taken
from fluvial.stream_apps.views.storage.hashing import hash_rows

# Well below Kafka's limit for a record. A row may be larger than this.
PIECE_BYTES = 512 << 10
ROWS_PER_STREAM = 20_000
# A barrier has its first one, two or three fields, as big-endian numbers. Every Arrow stream is longer.
_BARRIER_LAYOUTS = {8: ">Q", 16: ">QQ", 24: ">QQQ"}
# The rows of a batch, by recipient and by the name of the view whose plan has sent them.
Routes = dict[tuple[str, str], list[int]]


@dataclass(frozen=True, slots=True)
class Changes:
    """Added and removed rows, as an Arrow stream."""

    stream: pa.Buffer


@dataclass(frozen=True, slots=True)
class Purge:
    """The message after the removals of an erasure. The receiver must rewrite the files that still have those rows."""


@dataclass(frozen=True, slots=True)
class Barrier:
    """Ends an epoch for one sender.

    Attributes:
        horizon_ms: that of the table that has sent it, or 0.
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


class _Piece(NamedTuple):
    """The partition of a record, and its other fields."""

    partition: int
    sequence: int
    rows: bytes
    is_last: bool


def encode_message(message: Message) -> bytes:
    """Return the bytes of a message."""
    match message:
        case Changes(stream):
            return bytes(stream)
        case Purge():
            return b""
    if message.checksum is not None:
        return struct.pack(">QQQ", message.epoch, message.horizon_ms, message.checksum)
    if message.horizon_ms:
        return struct.pack(">QQ", message.epoch, message.horizon_ms)
    return struct.pack(">Q", message.epoch)


def decode_message(content: bytes, sender: Sender) -> Message:
    """Undo `encode_message`, or raise `UnknownFormatError`."""
    if not content:
        return Purge()
    if layout := _BARRIER_LAYOUTS.get(len(content)):
        return Barrier(*struct.unpack(layout, content))
    if is_arrow_stream(stream := pa.py_buffer(content)):
        return Changes(stream)
    location = f"the shuffle topic, from partition {sender.partition}"
    raise SHUFFLE_MESSAGE.build_error(location, "neither rows nor a barrier")


def choose_partitions(exchange: Exchange, changes: pa.Table, partitions: int) -> I64:
    """Return the receiver of each change. Without a key, all go to partition 0."""
    return hash_rows(changes, exchange.key) % partitions if partitions > 1 else np.zeros(len(changes), np.int64)


def partition_changes(exchange: Exchange, changes: pa.Table, partitions: int) -> Iterator[tuple[int, Changes]]:
    """Yield the messages for some changes, each after its receiver."""
    targets = choose_partitions(exchange, changes, partitions)
    changes = changes.select([ID, SIGN, *exchange.columns]).combine_chunks()
    # Workers with the same digest must send the same bytes, but may have numbered the columns differently.
    changes = changes.rename_columns([""] * changes.num_columns)
    for partition in np.bincount(targets).nonzero()[0].tolist():
        [numbers] = (targets == partition).nonzero()
        for first in range(0, len(numbers), ROWS_PER_STREAM):
            yield partition, Changes(serialize_taken(changes, numbers[first : first + ROWS_PER_STREAM]))


@dataclass
class ShuffledRecords(CollectedRecords):
    """What the views of a partition send for one batch."""

    topic: str
    schema: Mapping[str, Any]
    _records: list[tuple[Sending, _Piece]] = field(default_factory=list)

    def add(self, sending: Sending, messages: Iterable[tuple[int, Message]]) -> None:
        """Add messages, each after its receiver. A large one takes several records."""
        first = len(self._records)
        for partition, message in messages:
            content = encode_message(message)
            for begin in range(0, max(len(content), 1), PIECE_BYTES):
                end = begin + PIECE_BYTES
                piece = _Piece(partition, len(self._records) - first, content[begin:end], end >= len(content))
                self._records.append((sending, piece))

    def as_columns(self) -> TopicColumns:
        rows = [(*sending, *piece) for sending, piece in self._records]
        fields = dict(zip((*Sending._fields, *_Piece._fields), zip(*rows, strict=True), strict=True))
        columns = {one["name"]: _as_column(fields[one["name"]]) for one in self.schema["fields"]}
        return TopicColumns(self.topic, repeat_text(None, len(rows)), columns, fields["partition"])


def _as_column(values: Sequence[Any]) -> Column:
    return spans_from_strings(values) if isinstance(values[0], str | bytes) else longs(np.array(values, np.int64))


def name_recipient(view: str, generation: int) -> str:
    """Return how records of the shared topic name a view that reads them."""
    return f"{view}@{generation}"


def parse_recipient(recipient: str) -> tuple[str, int]:
    """Undo `name_recipient`."""
    view, _, generation = recipient.rpartition("@")
    return view, int(generation)


def route_records(batch: StageBatch) -> Routes:
    """Return whom the records of a batch of the shared topic are for."""
    routes: Routes = defaultdict(list)
    recipients = batch.events.spans("recipients")
    parts = batch.events.spans("part")
    for row in np.flatnonzero(batch.kind == EVENT).tolist():
        part = (parts.bytes_at(row) or b"").decode()
        for recipient in (recipients.bytes_at(row) or b"").decode().split(","):
            routes[recipient, part].append(row)
    return routes


class _LastRecord(NamedTuple):
    """The last record of a sender. It is a row of the stored array ``newest``, and later records compare greater."""

    channel: int
    partition: int
    sender_offset: int
    sequence: int


class Receiver:
    """Drops repeated records of one partition, and puts the pieces of the others together."""

    def __init__(self) -> None:
        self._last_records: dict[Sender, _LastRecord] = {}
        self._incomplete: dict[Sender, list[bytes]] = {}

    def receive(self, records: EventColumns, rows: I64) -> tuple[dict[int, tuple[Sender, Message]], int]:
        """Return the messages that some records complete, by the row of the last piece, and how many records were repeated."""
        messages = {}
        repeated = 0
        names = ("is_last", "node", "sender", "sender_offset", "sequence")
        columns = [records.longs(name).values[rows].tolist() for name in names]
        for row, is_last, *fields in zip(rows.tolist(), *columns, strict=True):
            record = _LastRecord(*fields)
            sender = Sender(record.channel, record.partition)
            if sender in self._last_records and record <= self._last_records[sender]:
                repeated += 1
                continue
            self._last_records[sender] = record
            self._incomplete.setdefault(sender, []).append(records.spans("rows").bytes_at(row) or b"")
            if is_last:
                messages[row] = (sender, decode_message(b"".join(self._incomplete.pop(sender)), sender))
        return messages, repeated

    def state(self) -> State:
        """Return the state, for a checkpoint."""
        state: State = {"newest": pack_rows(_LastRecord, self._last_records.values())}
        for sender, pieces in self._incomplete.items():
            state[f"incomplete.{sender.channel}.{sender.partition}"] = np.frombuffer(b"".join(pieces), np.uint8)
        return state

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        records = map(_LastRecord._make, arrays["newest"].tolist())
        self._last_records = {Sender(record.channel, record.partition): record for record in records}
        for name, content in part_of("incomplete", arrays).items():
            self._incomplete[Sender(*map(int, name.split(".")))] = [content.tobytes()]
