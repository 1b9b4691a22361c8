"""Stores the gateway's responses to requests with an idempotency key, each for at least ten minutes. No I/O.

Tables recognise a retry by the retry ids in its records' headers. This store also keeps the retry out of the topic, for the sake
of the topic's other readers.

Nothing is evicted early: that would publish a retry twice. Instead, memory is reserved before a batch is published, and a sender
whose share is used up is refused. The share is a dynamic threshold, as in the shared buffers of network switches: a sender may
use up to a multiple of the memory that is still free. So whoever uses most is refused first, and some always remains for others.

10,000 requests a second are six million responses. Python objects would take more than a gigabyte, so the usual response is an
entry of 20 bytes in a byte string. The responses of one minute are a "generation", which is dropped as a whole, and is unrelated
to the generation of a view's rows.
"""

import json
import secrets
import struct
import time
import zlib
from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from hashlib import blake2b

from fluvial.base.formats.columnar.records import I64, Spans
from fluvial.base.transport.outgoing import Record
from fluvial.base.transport.row_headers import list_retry_ids
from fluvial.producers.gateway.event_numbers import EventNumbers
from fluvial.producers.gateway.record_notes import HeaderColumns, hash_origin
from fluvial.producers.gateway.validation import RejectedEvent

# The name of the HTTP header, and of gRPC's metadata.
IDEMPOTENCY_KEY = "idempotency-key"
RETENTION_SECONDS = 600.0
GENERATION_SECONDS = 60.0
# A sender may use this multiple of the free memory: three quarters of all, if it is alone.
FREE_MEMORY_FACTOR = 3

_DIGEST_BYTES = 12
# The digest of a request's key, the checksum of its content, and the number of accepted events.
_ENTRY = struct.Struct(f"<{_DIGEST_BYTES}sII")
_BUCKETS = 1 << 14
# The Python objects of a sender in one generation, and those of a response with details.
_SENDER_BYTES, _DETAILS_BYTES = 200, 1_000
# The bytes of a record in a list, and those of the value of a header.
_RECORD_BYTES, _HEADER_BYTES = 130, 50


@dataclass(frozen=True, slots=True)
class RequestId:
    """The idempotency ``key`` of a request, and the CRC-32 of its content, which reveals a key that is used again by mistake.

    A sender that may divide its events differently in a retry also gives them ``event_numbers``.
    """

    key: str
    checksum: int
    event_numbers: EventNumbers | None = None

    def for_part(self, name: str) -> "RequestId":
        """Return the id of one of several batches that the request has."""
        return RequestId(f"{self.key}\n{name}", self.checksum)

    def list_retry_ids(self, sender: str, indexes: I64) -> list[bytes]:
        """Return the retry ids of the request's events at some indexes."""
        if self.event_numbers is None:
            return list_retry_ids(hash_origin(sender, self.key, self.checksum), indexes)
        return list_retry_ids(hash_origin(self.event_numbers.source), self.event_numbers.numbers[indexes])


@dataclass(frozen=True, slots=True)
class KeysAndValues:
    """The keys and values of many records."""

    keys: Spans
    values: Spans

    def __len__(self) -> int:
        return len(self.values)


# For a few records, columns would cost more than they save.
RecordContents = KeysAndValues | list[Record]


@dataclass(slots=True)
class Records:
    """Records to publish: their keys and values, and for each header its value in each record."""

    contents: RecordContents
    headers: HeaderColumns

    def __len__(self) -> int:
        return len(self.contents)


def _measure_memory(records: Records) -> int:
    contents = records.contents
    size = len(records) * len(records.headers) * _HEADER_BYTES
    if isinstance(contents, list):
        return size + sum(_RECORD_BYTES + len(key or b"") + len(value or b"") for key, value in contents)
    return size + sum(
        one.buffer.nbytes + one.start.nbytes + one.length.nbytes for one in (contents.keys, contents.values)
    )


@dataclass(frozen=True, slots=True)
class StoredResponse:
    """The response to a request.

    Attributes:
        checksum: the CRC-32 of the request's content.
        rejections: the rejected events as compressed JSON; empty for none.
        unacknowledged: after a partial failure, the records that a retry has to publish before it gets this response.
    """

    checksum: int
    accepted: int
    rejections: bytes = b""
    unacknowledged: Records | None = None

    @property
    def has_details(self) -> bool:
        """Whether it has rejections or unacknowledged records, which do not fit into the entry of 20 bytes."""
        return bool(self.rejections) or self.unacknowledged is not None

    @property
    def size(self) -> int:
        """The bytes that it takes in a `ResponseStore`."""
        if not self.has_details:
            return _ENTRY.size
        record_bytes = 0 if self.unacknowledged is None else _measure_memory(self.unacknowledged)
        return _ENTRY.size + _DETAILS_BYTES + len(self.rejections) + record_bytes


def compress_rejections(rejected: Sequence[RejectedEvent]) -> bytes:
    """Return rejected events in a compact form, which is empty for none. Their reasons are usually equal."""
    if not rejected:
        return b""
    return zlib.compress(json.dumps([(event.index, event.kind, event.reason) for event in rejected]).encode(), 1)


def decompress_rejections(rejections: bytes) -> tuple[RejectedEvent, ...]:
    """Undo `compress_rejections`."""
    return tuple(RejectedEvent(*event) for event in json.loads(zlib.decompress(rejections))) if rejections else ()


@dataclass(slots=True)
class _Generation:
    """The responses that were stored until ``end``. The beginning of a digest chooses the bucket with its entry."""

    end: float
    buckets: list[bytes] = field(default_factory=lambda: [b""] * _BUCKETS)
    detailed_responses: dict[bytes, StoredResponse] = field(default_factory=dict)
    bytes_by_sender: Counter[str] = field(default_factory=Counter)


class ResponseStore:
    """Keeps responses in up to ``max_bytes``. A sender is the name of an API key, or of a token's subject."""

    def __init__(self, max_bytes: int, clock: Callable[[], float] = time.monotonic) -> None:
        self._max_bytes = max_bytes
        self._clock = clock
        # Senders cannot choose their buckets, or the digests of others.
        self._secret = secrets.token_bytes(16)
        self._generations: deque[_Generation] = deque()  # newest first
        self._bytes_by_sender: Counter[str] = Counter()
        self._used_bytes = 0

    @property
    def used_bytes(self) -> int:
        """The bytes of all responses and reservations."""
        self._expire()
        return self._used_bytes

    @property
    def largest_share(self) -> int:
        """The bytes that a sender can reserve if there is no other."""
        return self._max_bytes * FREE_MEMORY_FACTOR // (FREE_MEMORY_FACTOR + 1)

    def compute_digest(self, sender: str, topic: str, key: str) -> bytes:
        """Return what identifies a request: each sender has its own idempotency keys for each topic."""
        text = f"{len(sender)} {len(topic)} {sender}{topic}{key}".encode(errors="surrogatepass")
        return blake2b(text, digest_size=_DIGEST_BYTES, key=self._secret).digest()

    def find(self, digest: bytes) -> StoredResponse | None:
        """Return the newest response to a request."""
        self._expire()
        bucket = _choose_bucket(digest)
        for generation in self._generations:
            entries = generation.buckets[bucket]
            if (start := entries.rfind(digest)) >= 0:
                _, checksum, accepted = _ENTRY.unpack_from(entries, start)
                return generation.detailed_responses.get(digest) or StoredResponse(checksum, accepted)
        return None

    def reserve(self, sender: str, size: int) -> bool:
        """Reserve bytes for a sender. Return false, and reserve nothing, if they exceed its share."""
        free_bytes = self._max_bytes - self.used_bytes - size
        if self._bytes_by_sender[sender] + size > FREE_MEMORY_FACTOR * free_bytes:
            return False
        self._charge(sender, size)
        return True

    def release(self, sender: str, size: int) -> None:
        """Give back reserved bytes."""
        self._charge(sender, -size)

    def add(self, sender: str, digest: bytes, response: StoredResponse) -> None:
        """Store a response. It cannot be refused any more, so the sender must have reserved enough for it."""
        now = self._clock()
        if not self._generations or now >= self._generations[0].end:
            self._generations.appendleft(_Generation(now + GENERATION_SECONDS))
        generation = self._generations[0]
        generation.buckets[_choose_bucket(digest)] += _ENTRY.pack(digest, response.checksum, response.accepted)
        if response.has_details:
            generation.detailed_responses[digest] = response
        else:
            generation.detailed_responses.pop(digest, None)
        size = response.size + (0 if sender in generation.bytes_by_sender else _SENDER_BYTES)
        generation.bytes_by_sender[sender] += size
        self._charge(sender, size)

    def _expire(self) -> None:
        while self._generations and self._clock() >= self._generations[-1].end + RETENTION_SECONDS:
            for sender, size in self._generations.pop().bytes_by_sender.items():
                self.release(sender, size)

    def _charge(self, sender: str, size: int) -> None:
        self._used_bytes += size
        self._bytes_by_sender[sender] += size
        if not self._bytes_by_sender[sender]:
            del self._bytes_by_sender[sender]


def _choose_bucket(digest: bytes) -> int:
    return (digest[0] << 8 | digest[1]) % _BUCKETS
